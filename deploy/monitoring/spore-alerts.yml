# Prometheus alert rules. docs/reference/metrics-and-events.md describes the metrics. Diagnose with `spore risk`, `spore status` and the log.
groups:
  - name: spore
    rules:
      - alert: SporeNodeDown
        expr: up{job=~"spore/.+", ephemeral="false"} == 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.node }} is in the hosts file but does not respond"
          action: "run systemctl status spore on the node; if it is lost for good, run remove.yml -e node={{ $labels.node }} -e lost=true"

      - alert: SporeWorkEnded
        expr: spore_not_running > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.node }} is running, but one of its permanent background tasks has exited"
          action: "spore status names the task; restart the agent and file a bug with its log"

      - alert: SporeAtRiskForLong
        expr: spore_at_risk_oldest_seconds > 900 unless spore_only_copy == 1
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.node }} has had an artifact at risk for {{ $value | humanizeDuration }}"
          action: "run spore risk on the node to see the reason for each artifact"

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

      - alert: SporeMembersMissing
        expr: spore_members_known - spore_members_alive > 0
        for: 30m
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.node }} sees {{ $value }} nodes as down"
          action: "spore peers lists them; remove nodes that are lost for good, so that repair begins"

      - alert: SporeDiskAtCap
        expr: spore_accepting == 0 and spore_draining == 0
        for: 30m
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.node }} accepts no replicas because its disk limit is reached"
          action: "free space, or raise max_disk_usage_percent in its hosts file entry"

      - alert: SporeFileUnreadable
        expr: spore_unreadable_paths > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "the agent on {{ $labels.node }} cannot read some files, so they have no copy"
          action: "run spore status on the node for the paths and the remedy"

      - alert: SporeNotDelivered
        # A large download takes long without any fault.
        expr: spore_undelivered_seconds{code!~"in_progress|queued"} > 120 or spore_undelivered_seconds > 3600
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.name }} has been {{ $labels.state }} on {{ $labels.node }} for {{ $value | humanizeDuration }} ({{ $labels.code }})"
          action: "run spore status on the node for the cause and the remedy"

      - alert: SporeDrainingForLong
        expr: spore_draining == 1
        for: 6h
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.node }} has been draining for hours and accepts no replicas"
          action: "stop the node, or run spore drain --undo"

      - alert: SporeCertificateExpiring
        # Certificates are renewed after two thirds of their lifetime: with 30 days left of 90, with 2.3 days left of 7.
        expr: spore_certificate_seconds{ephemeral="false"} < 20 * 86400 or spore_certificate_seconds{ephemeral="true"} < 1.5 * 86400
        for: 1h
        labels: {severity: page}
        annotations:
          summary: "the certificate of {{ $labels.node }} expires in {{ $value | humanizeDuration }} and was not renewed"
          action: "run spore renew on the node to see the error, and check that an issuer is reachable"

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
          action: "spore runs {{ $labels.run }} shows the durable step and the reason"

      - alert: SporeRunFailed
        expr: min by (cluster, run) (spore_run_failed) == 1
        for: 10m
        labels: {severity: page}
        annotations:
          summary: "the run {{ $labels.run }} failed or lost its machine, and was not continued"
          action: "see spore runs {{ $labels.run }}, and start the same line on any machine"

      - alert: SporeRunStoppedSaving
        expr: max by (cluster, run) (spore_run_stopped_saving) == 1
        for: 2m
        labels: {severity: warn}
        annotations:
          summary: "the run {{ $labels.run }} is running, but its next save is overdue"
          action: "check whether its command hangs; spore runs {{ $labels.run }} shows its machine"

      - alert: SporeRunWentBackwards
        expr: max by (cluster, run) (spore_run_went_backwards * spore_run_running) == 1
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "the run {{ $labels.run }} is behind an earlier snapshot of itself"
          action: "spore restore {{ $labels.run }} --list shows the protected snapshot, and --rollback goes back to it"
