# Tests of the alerts on servers that are shared with workloads, for `promtool test rules`.
rule_files: [../weft.yml]
evaluation_interval: 1m
tests:
  # A note raises no alert.
  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="agent_starved", severity="note", subject="x"}', values: '1x4 stale' }
      - { series: 'weft_health_check{instance="a", code="agent_starved", severity="warning", subject="x"}', values: '_x5 1x2' }
    alert_rule_test:
      - { alertname: WeftAgentStarved, eval_time: 5m, exp_alerts: [] }
      - alertname: WeftAgentStarved
        eval_time: 6m
        exp_alerts:
          - exp_labels: { subject: x, severity: warning }
            exp_annotations: { summary: "the agent on x is starved of CPU or memory", runbook: "docs/operating/alerts.md#weftagentstarved" }

  # The disks of most voters hang.
  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="no_working_majority", severity="error", subject="x"}', values: '_ 1x2' }
    alert_rule_test:
      - { alertname: WeftNoWorkingMajority, eval_time: 1m, exp_alerts: [] }
      - alertname: WeftNoWorkingMajority
        eval_time: 2m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations: { summary: "too few voters can store a Raft entry", runbook: "docs/operating/alerts.md#weftnoworkingmajority" }

  # A disk hangs for a minute.
  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="system_disk_stalled", severity="warning", subject="x"}', values: '_ 1x2' }
    alert_rule_test:
      - { alertname: WeftSystemDiskStalled, eval_time: 1m, exp_alerts: [] }
      - alertname: WeftSystemDiskStalled
        eval_time: 2m
        exp_alerts:
          - exp_labels: { subject: x, severity: warning }
            exp_annotations: { summary: "the disk of the data directory of x does not complete writes", runbook: "docs/operating/alerts.md#weftsystemdiskstalled" }

  # Both HDDs exceed the threshold of flash.
  - interval: 1m
    input_series:
      - { series: 'weft_block_operation_seconds_bucket{instance="a", drive="busy", op="write", le="0.3"}', values: '0x20' }
      - { series: 'weft_block_operation_seconds_bucket{instance="a", drive="busy", op="write", le="2"}', values: '0+60x20' }
      - { series: 'weft_block_operation_seconds_bucket{instance="a", drive="busy", op="write", le="10"}', values: '0+60x20' }
      - { series: 'weft_block_operation_seconds_bucket{instance="a", drive="busy", op="write", le="+Inf"}', values: '0+60x20' }
      - { series: 'weft_block_operation_seconds_bucket{instance="a", drive="slow", op="write", le="0.3"}', values: '0x20' }
      - { series: 'weft_block_operation_seconds_bucket{instance="a", drive="slow", op="write", le="2"}', values: '0x20' }
      - { series: 'weft_block_operation_seconds_bucket{instance="a", drive="slow", op="write", le="10"}', values: '0+60x20' }
      - { series: 'weft_block_operation_seconds_bucket{instance="a", drive="slow", op="write", le="+Inf"}', values: '0+60x20' }
      - { series: 'weft_drive_is_hdd{instance="a", drive="busy"}', values: '1x20' }
      - { series: 'weft_drive_is_hdd{instance="a", drive="slow"}', values: '1x20' }
    alert_rule_test:
      - alertname: WeftDriveSlow
        eval_time: 15m
        exp_alerts:
          - exp_labels: { instance: a, drive: slow, severity: warning }
            exp_annotations: { summary: "p99 write latency of drive slow of a is 9.92s", runbook: "docs/operating/alerts.md#weftdriveslow" }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="adapter_down", severity="warning", subject="x"}', values: '1x8' }
    alert_rule_test:
      - { alertname: WeftAdapterDown, eval_time: 4m, exp_alerts: [] }
      - alertname: WeftAdapterDown
        eval_time: 5m
        exp_alerts:
          - exp_labels: { subject: x, severity: warning }
            exp_annotations: { summary: "adapter x does not reply at its management address", runbook: "docs/operating/alerts.md#weftadapterdown" }
