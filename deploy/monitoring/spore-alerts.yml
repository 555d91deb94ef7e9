# Prometheus alert rules. docs/reference/metrics-and-events.md describes the metrics. Diagnose with `spore risk`, `spore status` and the log.
groups:
  - name: spore
    rules:
      # Every member lists the problems of all nodes. Keep each problem once, under the node that has it.
      - record: node:spore_problem:max
        expr: label_replace(max by (cluster, code, about, severity) (spore_problem), "node", "$1", "about", "(.*)")

      # Add that node's target labels, which routes and silences match. A node without an address has no target.
      - record: node:spore_problem:labelled
        expr: >-
          node:spore_problem:max * on (cluster, node) group_left (job, instance, role, domain, ephemeral)
          topk by (cluster, node) (1, up{job=~"spore/.+"} ^ 0)
          or on (cluster, node) node:spore_problem:max

      # These rules only choose a name, a delay and a severity.
      - alert: SporeProblem
        expr: max without (severity) (node:spore_problem:labelled{severity="error", code!~"run_.*|task_stopped|at_risk|node_down|holder_full|file_unreadable|not_delivered|drained|certificate_expiring"})
        for: 2m
        labels: {severity: page}
        annotations: &problem
          summary: "{{ $labels.node }} has a problem {{ $labels.code }}{{ with $labels.name }} with {{ . }}{{ end }}"
          action: "run spore status on any node for the cause and the remedy"

      - alert: SporeWarning
        expr: max without (severity) (node:spore_problem:labelled{severity="warning", code!~"holder_full|not_delivered|drained|certificate_expiring"})
        for: 30m
        labels: {severity: warn}
        annotations: *problem

      - alert: SporeWorkEnded
        expr: max without (severity) (node:spore_problem:labelled{code="task_stopped"})
        for: 1m
        labels: {severity: page}
        annotations: *problem

      - alert: SporeAtRiskForLong
        expr: max without (severity) (node:spore_problem:labelled{code="at_risk"})
        for: 14m
        labels: {severity: page}
        annotations: *problem

      - alert: SporeMembersMissing
        expr: max without (severity) (node:spore_problem:labelled{code="node_down"})
        for: 30m
        labels: {severity: warn}
        annotations: *problem

      - alert: SporeDiskAtCap
        expr: max without (severity) (node:spore_problem:labelled{code="holder_full"})
        for: 30m
        labels: {severity: warn}
        annotations: *problem

      - alert: SporeFileUnreadable
        expr: max without (severity) (node:spore_problem:labelled{code="file_unreadable"})
        for: 1m
        labels: {severity: page}
        annotations: *problem

      - alert: SporeNotDelivered
        # One alert for the node, and one for each file if the node is scraped. A large download is no fault.
        expr: >-
          max without (severity) (node:spore_problem:labelled{code="not_delivered"})
          or spore_undelivered_seconds{code!~"in_progress|queued"} or spore_undelivered_seconds > 3600
        for: 2m
        labels: {severity: warn}
        annotations: *problem

      - alert: SporeDrainingForLong
        expr: max without (severity) (node:spore_problem:labelled{code="drained"})
        for: 6h
        labels: {severity: warn}
        annotations: *problem

      - alert: SporeCertificateExpiring
        expr: max without (severity) (node:spore_problem:labelled{code="certificate_expiring"})
        for: 1h
        labels: {severity: page}
        annotations: *problem

      # These rules need the scraper's view, or the history of a metric.
      - alert: SporeNodeDown
        expr: up{job=~"spore/.+", ephemeral="false"} == 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.node }} is in the hosts file but does not respond"
          action: "run systemctl status spore on the node; if it is lost for good, run remove.yml -e node=NODE -e lost=true"

      - alert: SporeAtRiskGrowing
        expr: spore_at_risk_bytes > 1e9 and delta(spore_at_risk_bytes[30m]) > 0 unless spore_only_copy == 1
        for: 30m
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.node }} produces data faster than it can upload: {{ $value | humanize1024 }}B at risk"
          action: "raise its bandwidth limit, or check its transfers with spore status"

      - alert: SporeAlone
        expr: spore_members_alive == 1 and spore_members_known > 1
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.node }} sees no peers, so its new artifacts are not replicated"
          action: "check the node's port and network, and run spore events on it"

      - alert: SporeNoGossip
        expr: increase(spore_session_received_bytes[15m]) == 0 and spore_members_known > 1 and spore_uptime_seconds > 900
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.node }} has received nothing from any peer for 15 minutes"
          action: "check the node's port and network, and run spore events on it"

      - alert: SporeRestarting
        expr: resets(spore_uptime_seconds[1h]) > 3
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.node }} was started {{ $value }} times within an hour"
          action: "run journalctl -u spore on the node"

      # Every member reports every run, so these rules combine the nodes.
      - alert: SporeRunAtRisk
        expr: max by (cluster, run) (spore_run_at_risk) == 1
        for: 2m
        keep_firing_for: 10m
        labels: {severity: page}
        annotations:
          summary: "the saves of the run {{ $labels.run }} are not becoming durable"
          action: "spore runs RUN shows the durable step and the reason"

      - alert: SporeRunFailed
        expr: min by (cluster, run) (spore_run_failed) == 1
        for: 10m
        labels: {severity: page}
        annotations:
          summary: "the run {{ $labels.run }} failed or lost its machine, and was not continued"
          action: "see spore runs RUN, and start the same line on any machine"

      - alert: SporeRunStoppedSaving
        expr: max by (cluster, run) (spore_run_stopped_saving) == 1
        for: 2m
        labels: {severity: warn}
        annotations:
          summary: "the run {{ $labels.run }} is running, but its next save is overdue"
          action: "check whether its command hangs; spore runs RUN shows its machine"

      - alert: SporeRunWentBackwards
        expr: max by (cluster, run) (spore_run_went_backwards * spore_run_running) == 1
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "the run {{ $labels.run }} is behind an earlier snapshot of itself"
          action: "spore restore RUN --list shows the protected snapshot, and --rollback goes back to it"
