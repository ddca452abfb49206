# Tests of the alerts around `weft cluster shutdown`, for `promtool test rules`.
rule_files: [../weft.yml]
evaluation_interval: 1m
tests:
  # All agents are off after a shutdown.
  - interval: 1m
    input_series:
      - { series: 'up{job="weft", instance="a"}', values: '1 1 0x30' }
      - { series: 'up{job="weft", instance="b"}', values: '1 1 0x30' }
      - { series: 'up{job="weft", instance="c"}', values: '1 1 0x30' }
      - { series: 'weft_cluster_shut_down{instance="a"}', values: '0 1 stale' }
      - { series: 'weft_cluster_shut_down{instance="b"}', values: '0 1 stale' }
      - { series: 'weft_cluster_shut_down{instance="c"}', values: '0 1 stale' }
      - { series: 'weft_raft_is_leader{instance="a"}', values: '1 1 stale' }
      - { series: 'weft_adapter_guests_without_path{instance="h"}', values: '0 1x30' }
    alert_rule_test:
      - { alertname: WeftNoLeader, eval_time: 30m, exp_alerts: [] }
      - { alertname: WeftAgentDown, eval_time: 30m, exp_alerts: [] }
      - { alertname: WeftGuestWithoutPath, eval_time: 30m, exp_alerts: [] }

  # All agents crash without a shutdown.
  - interval: 1m
    input_series:
      - { series: 'up{job="weft", instance="a"}', values: '1 1 0x30' }
      - { series: 'up{job="weft", instance="b"}', values: '1 1 0x30' }
      - { series: 'up{job="weft", instance="c"}', values: '1 1 0x30' }
      - { series: 'weft_cluster_shut_down{instance="a"}', values: '0 0 stale' }
      - { series: 'weft_cluster_shut_down{instance="b"}', values: '0 0 stale' }
      - { series: 'weft_cluster_shut_down{instance="c"}', values: '0 0 stale' }
      - { series: 'weft_raft_is_leader{instance="a"}', values: '1 1 stale' }
      - { series: 'weft_adapter_guests_without_path{instance="h"}', values: '0 1x30' }
    alert_rule_test:
      - alertname: WeftNoLeader
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations: { summary: "the metadata service has no leader", runbook: "docs/operating/alerts.md#weftnoleader" }
      - alertname: WeftAgentDown
        eval_time: 7m
        exp_alerts:
          - exp_labels: { job: weft, instance: a, severity: warning }
            exp_annotations: { summary: "a has been unreachable for five minutes", runbook: "docs/operating/alerts.md#weftagentdown" }
          - exp_labels: { job: weft, instance: b, severity: warning }
            exp_annotations: { summary: "b has been unreachable for five minutes", runbook: "docs/operating/alerts.md#weftagentdown" }
          - exp_labels: { job: weft, instance: c, severity: warning }
            exp_annotations: { summary: "c has been unreachable for five minutes", runbook: "docs/operating/alerts.md#weftagentdown" }
      - alertname: WeftGuestWithoutPath
        eval_time: 3m
        exp_alerts:
          - exp_labels: { instance: h, severity: critical }
            exp_annotations: { summary: "guests of the adapter h cannot reach their volumes", runbook: "docs/operating/alerts.md#weftguestwithoutpath" }

  # The servers return at 10, 20 and 30 minutes, and the cluster resumes at 32. All agents crash at 41.
  - interval: 1m
    input_series:
      - { series: 'up{job="weft", instance="a"}', values: '1 0x8 1x30 0x10' }
      - { series: 'up{job="weft", instance="b"}', values: '1 0x18 1x20 0x10' }
      - { series: 'up{job="weft", instance="c"}', values: '1 0x28 1x10 0x10' }
      - { series: 'weft_cluster_shut_down{instance="a"}', values: '1 stale _x8 1x21 0x8 stale' }
      - { series: 'weft_cluster_shut_down{instance="b"}', values: '1 stale _x18 1x11 0x8 stale' }
      - { series: 'weft_cluster_shut_down{instance="c"}', values: '1 stale _x28 1 1 0x8 stale' }
      - { series: 'weft_raft_is_leader{instance="a"}', values: '1 stale _x8 0x9 1x20 stale' }
    alert_rule_test:
      - { alertname: WeftNoLeader, eval_time: 9m, exp_alerts: [] }
      - { alertname: WeftAgentDown, eval_time: 9m, exp_alerts: [] }
      - { alertname: WeftNoLeader, eval_time: 19m, exp_alerts: [] }
      - { alertname: WeftAgentDown, eval_time: 19m, exp_alerts: [] }
      - { alertname: WeftNoLeader, eval_time: 29m, exp_alerts: [] }
      - { alertname: WeftAgentDown, eval_time: 29m, exp_alerts: [] }
      - { alertname: WeftNoLeader, eval_time: 40m, exp_alerts: [] }
      - { alertname: WeftAgentDown, eval_time: 40m, exp_alerts: [] }
      - alertname: WeftNoLeader
        eval_time: 42m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations: { summary: "the metadata service has no leader", runbook: "docs/operating/alerts.md#weftnoleader" }
      - alertname: WeftAgentDown
        eval_time: 46m
        exp_alerts:
          - exp_labels: { job: weft, instance: a, severity: warning }
            exp_annotations: { summary: "a has been unreachable for five minutes", runbook: "docs/operating/alerts.md#weftagentdown" }
          - exp_labels: { job: weft, instance: b, severity: warning }
            exp_annotations: { summary: "b has been unreachable for five minutes", runbook: "docs/operating/alerts.md#weftagentdown" }
          - exp_labels: { job: weft, instance: c, severity: warning }
            exp_annotations: { summary: "c has been unreachable for five minutes", runbook: "docs/operating/alerts.md#weftagentdown" }

  # An operator resumes at 20 minutes without c, whose last sample says that the cluster is shut down.
  - interval: 1m
    input_series:
      - { series: 'up{job="weft", instance="a"}', values: '1 0x8 1x20' }
      - { series: 'up{job="weft", instance="b"}', values: '1 0x8 1x20' }
      - { series: 'up{job="weft", instance="c"}', values: '1 0x30' }
      - { series: 'weft_cluster_shut_down{instance="a"}', values: '1 stale _x8 1x9 0x10' }
      - { series: 'weft_cluster_shut_down{instance="b"}', values: '1 stale _x8 1x9 0x10' }
      - { series: 'weft_cluster_shut_down{instance="c"}', values: '1 stale' }
    alert_rule_test:
      - { alertname: WeftAgentDown, eval_time: 24m, exp_alerts: [] }
      - alertname: WeftAgentDown
        eval_time: 25m
        exp_alerts:
          - exp_labels: { job: weft, instance: c, severity: warning }
            exp_annotations: { summary: "c has been unreachable for five minutes", runbook: "docs/operating/alerts.md#weftagentdown" }

  # A member lags and volumes wait, until the cluster resumes at 10 minutes and afterwards.
  - interval: 1m
    input_series:
      - { series: 'weft_cluster_shut_down{instance="a"}', values: '1x9 0x10' }
      - { series: 'weft_raft_applied_index{instance="a"}', values: '5000x20' }
      - { series: 'weft_raft_applied_index{instance="b"}', values: '1000x20' }
      - { series: 'weft_agent_silenced_volumes{instance="a"}', values: '1x20' }
      - { series: 'weft_agent_opening_volumes{instance="a"}', values: '1x20' }
      - { series: 'weft_volume_suspect_drives{instance="a"}', values: '1x20' }
    alert_rule_test:
      - { alertname: WeftMemberBehind, eval_time: 9m, exp_alerts: [] }
      - { alertname: WeftVolumeSilenced, eval_time: 9m, exp_alerts: [] }
      - { alertname: WeftVolumeNotOpen, eval_time: 9m, exp_alerts: [] }
      - { alertname: WeftDriveSuspect, eval_time: 9m, exp_alerts: [] }
      - alertname: WeftMemberBehind
        eval_time: 12m
        exp_alerts:
          - exp_labels: { instance: b, severity: warning }
            exp_annotations: { summary: "b is 4000 Raft log entries behind", runbook: "docs/operating/alerts.md#weftmemberbehind" }
      - alertname: WeftVolumeSilenced
        eval_time: 12m
        exp_alerts:
          - exp_labels: { instance: a, severity: critical }
            exp_annotations: { summary: "a has lost the lease on 1 volumes because the drives do not respond", runbook: "docs/operating/alerts.md#weftvolumesilenced" }
      - alertname: WeftVolumeNotOpen
        eval_time: 12m
        exp_alerts:
          - exp_labels: { instance: a, severity: critical }
            exp_annotations: { summary: "a owns 1 volumes that do not open", runbook: "docs/operating/alerts.md#weftvolumenotopen" }
      - alertname: WeftDriveSuspect
        eval_time: 12m
        exp_alerts:
          - exp_labels: { instance: a, severity: warning }
            exp_annotations: { summary: "volumes on a exclude 1 suspect drives", runbook: "docs/operating/alerts.md#weftdrivesuspect" }
