# For `promtool test rules`. The test fills in the rules' file, and the expression that monitoring.md gives.
rule_files: [RULES]
evaluation_interval: 1m

tests:
  - interval: 1m
    input_series:
      - series: 'zkfence_outbox_dead_letters{instance="relay", zkfence_lock="outbox"}'
        values: 0 2 0 0 0 stale
      - series: 'zkfence_outbox_wait_longest_seconds{instance="relay", zkfence_lock="outbox"}'
        values: 0 540 600 660 0 stale
      - series: 'zkfence_outbox_waiting{instance="relay", zkfence_lock="outbox"}'
        values: 0 5 5 5 0 stale
    promql_expr_test:
      - {expr: ALERTS, eval_time: 0m, exp_samples: []}
      - {expr: ALERTS, eval_time: 2m, exp_samples: []}
      - {expr: ALERTS, eval_time: 4m, exp_samples: []}
      - expr: NO_RELAY
        eval_time: 4m
        exp_samples: []
      - expr: NO_RELAY
        eval_time: 5m
        exp_samples: [{labels: '{zkfence_lock="outbox"}', value: 1}]
    alert_rule_test:
      - alertname: ZkfenceOutboxDeadLetter
        eval_time: 1m
        exp_alerts:
          - exp_labels: {instance: relay, zkfence_lock: outbox, severity: critical}
            exp_annotations:
              summary: "outbox has dead letters: 2"
              description: "Runbook: zkfence docs stuck-outbox"
      - alertname: ZkfenceOutboxStalled
        eval_time: 3m
        exp_alerts:
          - exp_labels: {instance: relay, zkfence_lock: outbox, severity: warning}
            exp_annotations:
              summary: An entry of outbox has waited 11m 0s
              description: "Runbook: zkfence docs stuck-outbox"
