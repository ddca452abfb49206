rule_files:
  - ../weft.yml
evaluation_interval: 1m

tests:
  - name: an alert stays pending, and then firing, while the leader changes
    interval: 1m
    input_series:
      - series: weft_health_status{instance="s1"}
        values: 1x4 stale
      - series: weft_health_check{instance="s1", code="pool_full_soon", severity="warning", subject="default"}
        values: 1x4 stale
      - series: weft_health_status{instance="s2"}
        values: _x7 1x4 stale _x3 0x5
      - series: weft_health_check{instance="s2", code="pool_full_soon", severity="warning", subject="default"}
        values: _x7 1x4 stale
    alert_rule_test:
      - {alertname: WeftPoolFullSoon, eval_time: 9m, exp_alerts: []}
      - alertname: WeftPoolFullSoon
        eval_time: 10m
        exp_alerts: &full_soon
          - exp_labels: {severity: warning, subject: default}
            exp_annotations:
              summary: pool default will be full within about two weeks
              runbook: docs/operating/alerts.md#weftpoolfullsoon
      - {alertname: WeftPoolFullSoon, eval_time: 14m, exp_alerts: *full_soon}
      - {alertname: WeftPoolFullSoon, eval_time: 17m, exp_alerts: []}

  - name: a receiver fails
    interval: 1m
    input_series:
      - series: weft_health_check{instance="s1", code="receiver_failing", severity="warning", subject="chat"}
        values: 1x15
    alert_rule_test:
      - {alertname: WeftReceiverFailing, eval_time: 5m, exp_alerts: []}
      - alertname: WeftReceiverFailing
        eval_time: 11m
        exp_alerts:
          - exp_labels: {severity: warning, subject: chat}
            exp_annotations:
              summary: receiver chat cannot be notified
              runbook: docs/operating/alerts.md#weftreceiverfailing

  - name: the job of the agents covers the adapters on their servers
    interval: 1m
    input_series:
      - series: weft_agent_adapter_guests_without_path{job="weft", instance="s1"}
        values: 0 1x5
    alert_rule_test:
      - alertname: WeftGuestWithoutPath
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical, job: weft, instance: s1}
            exp_annotations:
              summary: guests of the adapter s1 cannot reach their volumes
              runbook: docs/operating/alerts.md#weftguestwithoutpath
