# Input for `promtool test rules`. Each failure mode has one node that must trigger the matching alert. A healthy node and
# a node that has just recovered must trigger none. Samples are one minute apart.
rule_files: [../../deploy/monitoring/spore-alerts.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="spore/gone", node="gone", ephemeral="false"}', values: "1x10 0x600"}
      - {series: 'up{job="spore/spot-gone", node="spot-gone", ephemeral="true"}', values: "1x10 0x600"}
      - {series: 'spore_problem{node="well", about="works", code="task_stopped", severity="error"}', values: "_x11 1x600"}
      - {series: 'spore_problem{node="well", about="stuck", code="at_risk", severity="error"}', values: "_x11 1x600"}
      - {series: 'spore_problem{node="well", about="alone", code="node_down", severity="error"}', values: "_x11 1x600"}
      - {series: 'spore_problem{node="full", about="alone", code="node_down", severity="error"}', values: "_x11 1x600"}
      - {series: 'spore_problem{node="well", about="full", code="holder_full", severity="error"}', values: "_x11 1x600"}
      - {series: 'spore_problem{node="well", about="drained", code="drained", severity="warning"}', values: "_x11 1x600"}
      - {series: 'spore_problem{node="well", about="expiring", code="certificate_expiring", severity="warning"}', values: "_x11 1x600"}
      - {series: 'spore_problem{node="well", about="keeper", code="backup_failing", severity="error"}', values: "_x11 1x600"}
      - {series: 'spore_problem{node="well", about="edited", code="config_not_applied", severity="warning"}', values: "_x11 1x600"}
      - {series: 'spore_at_risk_bytes{node="slow"}', values: "0+100000000x610"}
      - {series: 'spore_members_alive{node="alone"}', values: "5x10 1x600"}
      - {series: 'spore_members_known{node="alone"}', values: "5x610"}
      - {series: 'spore_session_received_bytes{node="deaf"}', values: "0+900x100 90000x510"}
      - {series: 'spore_members_known{node="deaf"}', values: "5x610"}
      - {series: 'spore_uptime_seconds{node="deaf"}', values: "0+60x610"}
      - {series: 'spore_uptime_seconds{node="restarts"}', values: "0 60 0 60 0 60 0 60 0 60 0 60 0 60x600"}
      - {series: 'up{job="spore/well", node="well", ephemeral="false"}', values: "1x610"}
      - {series: 'spore_at_risk_bytes{node="well"}', values: "2000000000x5 0x605"}
      - {series: 'spore_members_alive{node="well"}', values: "5x100 4x5 5x505"}
      - {series: 'spore_members_known{node="well"}', values: "5x610"}
      - {series: 'spore_session_received_bytes{node="well"}', values: "0+900x610"}
      - {series: 'spore_uptime_seconds{node="well"}', values: "0+60x610"}
    promql_expr_test:
      - expr: count by (alertname, node) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="SporeRestarting", node="restarts"}', value: 1}
      - expr: count by (alertname, node) (ALERTS{alertstate="firing"})
        eval_time: 10h
        exp_samples:
          - {labels: '{alertname="SporeAlone", node="alone"}', value: 1}
          - {labels: '{alertname="SporeAtRiskForLong", node="stuck"}', value: 1}
          - {labels: '{alertname="SporeAtRiskGrowing", node="slow"}', value: 1}
          - {labels: '{alertname="SporeCertificateExpiring", node="expiring"}', value: 1}
          - {labels: '{alertname="SporeDiskAtCap", node="full"}', value: 1}
          - {labels: '{alertname="SporeDrainingForLong", node="drained"}', value: 1}
          - {labels: '{alertname="SporeMembersMissing", node="alone"}', value: 1}
          - {labels: '{alertname="SporeNoGossip", node="deaf"}', value: 1}
          - {labels: '{alertname="SporeNodeDown", node="gone"}', value: 1}
          - {labels: '{alertname="SporeProblem", node="keeper"}', value: 1}
          - {labels: '{alertname="SporeWarning", node="edited"}', value: 1}
          - {labels: '{alertname="SporeWorkEnded", node="works"}', value: 1}
  - interval: 1m
    input_series:
      - {series: 'spore_run_at_risk{node="a", run="refused"}', values: "0x10 1x50"}
      - {series: 'spore_run_at_risk{node="b", run="refused"}', values: "0x10 1x50"}
      - {series: 'spore_run_failed{node="a", run="crashed"}', values: "0x10 1x50"}
      - {series: 'spore_run_failed{node="cut-off", run="well"}', values: "1x60"}
      - {series: 'spore_run_failed{node="a", run="well"}', values: "0x52 1x3 0x5"}
      - {series: 'spore_run_stopped_saving{node="a", run="hung"}', values: "0x10 1x50"}
      - {series: 'spore_run_went_backwards{node="a", run="restarted"}', values: "0x10 1x50"}
      - {series: 'spore_run_running{node="a", run="restarted"}', values: "1x60"}
      - {series: 'spore_run_at_risk{node="a", run="well"}', values: "0x60"}
    promql_expr_test:
      - expr: count by (alertname, run) (ALERTS{alertstate="firing"})
        eval_time: 1h
        exp_samples:
          - {labels: '{alertname="SporeRunAtRisk", run="refused"}', value: 1}
          - {labels: '{alertname="SporeRunFailed", run="crashed"}', value: 1}
          - {labels: '{alertname="SporeRunStoppedSaving", run="hung"}', value: 1}
          - {labels: '{alertname="SporeRunWentBackwards", run="restarted"}', value: 1}
  - interval: 1m
    input_series:
      - {series: 'spore_problem{node="well", about="full", code="not_delivered", severity="error"}', values: "1x10"}
      - {series: 'spore_problem{node="well", about="private", code="file_unreadable", severity="error"}', values: "1x10"}
      - {series: 'spore_problem{node="well", about="brief", code="file_unreadable", severity="error"}', values: "_x10 1"}
    promql_expr_test:
      - expr: count by (alertname, node) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="SporeNotDelivered", node="full"}', value: 1}
          - {labels: '{alertname="SporeFileUnreadable", node="private"}', value: 1}
  # An alert has the labels of the node that has the problem, also if observers disagree or a node is scraped twice.
  - interval: 1m
    input_series:
      - {series: 'up{job="spore/a", node="a", role="training"}', values: "1x40"}
      - {series: 'up{job="spore/b", node="b", role="selfplay", instance="old"}', values: "0x40"}
      - {series: 'up{job="spore/b", node="b", role="selfplay", instance="new"}', values: "0x40"}
      - {series: 'spore_problem{node="a", role="training", about="b", code="holder_full", severity="error"}', values: "1x40"}
      - {series: 'spore_problem{node="c", about="b", code="holder_full", severity="warning"}', values: "1x40"}
      - {series: 'spore_problem{node="a", role="training", about="b", code="wal_full", severity="error"}', values: "1x40"}
      - {series: 'spore_problem{node="a", role="training", about="nat", code="wal_full", severity="error"}', values: "1x40"}
    promql_expr_test:
      - expr: count by (alertname, node, role) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="SporeDiskAtCap", node="b", role="selfplay"}', value: 1}
          - {labels: '{alertname="SporeProblem", node="b", role="selfplay"}', value: 1}
          - {labels: '{alertname="SporeProblem", node="nat"}', value: 1}
