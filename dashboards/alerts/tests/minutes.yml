# Tests of the alerts that fire within minutes, for `promtool test rules`. Each alert fires once and is silent once.
rule_files: [../weft.yml]
evaluation_interval: 1m
tests:
  # The leader is the only survivor.
  - interval: 1m
    input_series:
      - { series: 'weft_raft_is_leader{instance="a"}', values: '1x4 0x5' }
      - { series: 'weft_raft_is_leader{instance="b"}', values: '0x4 stale' }
    alert_rule_test:
      - { alertname: WeftNoLeader, eval_time: 4m, exp_alerts: [] }
      - alertname: WeftNoLeader
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations: { summary: "the metadata service has no leader", runbook: "docs/operating/alerts.md#weftnoleader" }

  # No agent responds.
  - interval: 1m
    input_series:
      - { series: 'weft_raft_is_leader{instance="a"}', values: '1x4 stale' }
    alert_rule_test:
      - alertname: WeftNoLeader
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations: { summary: "the metadata service has no leader", runbook: "docs/operating/alerts.md#weftnoleader" }

  - interval: 1m
    input_series:
      - { series: 'weft_raft_applied_index{instance="a"}', values: '0x10' }
      - { series: 'weft_raft_applied_index{instance="b"}', values: '0+500x10' }
    alert_rule_test:
      - { alertname: WeftMemberBehind, eval_time: 2m, exp_alerts: [] }
      - alertname: WeftMemberBehind
        eval_time: 4m
        exp_alerts:
          - exp_labels: { instance: a, severity: warning }
            exp_annotations: { summary: "a is 2000 Raft log entries behind", runbook: "docs/operating/alerts.md#weftmemberbehind" }

  - interval: 1m
    input_series:
      - { series: 'weft_raft_log_flush_seconds_bucket{instance="a", le="0.1"}', values: '0+60x10 600x20' }
      - { series: 'weft_raft_log_flush_seconds_bucket{instance="a", le="0.3"}', values: '0+60x31' }
      - { series: 'weft_raft_log_flush_seconds_bucket{instance="a", le="+Inf"}', values: '0+60x31' }
    alert_rule_test:
      - { alertname: WeftLogFlushSlow, eval_time: 10m, exp_alerts: [] }
      - alertname: WeftLogFlushSlow
        eval_time: 25m
        exp_alerts:
          - exp_labels: { instance: a, severity: warning }
            exp_annotations: { summary: "a takes 298ms to flush its Raft log", runbook: "docs/operating/alerts.md#weftlogflushslow" }

  - interval: 1m
    input_series:
      - { series: 'weft_metadata_incarnations_declared_dead_total{instance="a", cause="silent"}', values: '0x14 1x80' }
    alert_rule_test:
      - { alertname: WeftIncarnationDied, eval_time: 14m, exp_alerts: [] }
      - alertname: WeftIncarnationDied
        eval_time: 17m
        exp_alerts:
          - exp_labels: { cause: silent, severity: warning }
            exp_annotations: { summary: "1 agents were declared dead (silent)", runbook: "docs/operating/alerts.md#weftincarnationdied" }

  - interval: 1m
    input_series:
      - { series: 'up{instance="a", job="weft"}', values: '1 0x10' }
      - { series: 'up{instance="b", job="other"}', values: '0x11' }
    alert_rule_test:
      - { alertname: WeftAgentDown, eval_time: 5m, exp_alerts: [] }
      - alertname: WeftAgentDown
        eval_time: 6m
        exp_alerts:
          - exp_labels: { instance: a, job: weft, severity: warning }
            exp_annotations: { summary: "a has been unreachable for five minutes", runbook: "docs/operating/alerts.md#weftagentdown" }

  # The drive is replaced after 5 minutes, and its data is rebuilt after 10.
  - interval: 1m
    input_series:
      - { series: 'weft_block_drive_gone{instance="a", drive="/dev/sdb"}', values: '0 1x3 0x10' }
      - { series: 'weft_drive_condition{instance="b", drive="n1-d0", condition="failed"}', values: '_ 1x14' }
      - { series: 'weft_drive_data_missing{instance="b", drive="n1-d0"}', values: '0 1x8 0x5' }
      - { series: 'weft_drive_condition{instance="b", drive="n2-d0", condition="node_down"}', values: '1x15' }
      - { series: 'weft_drive_data_missing{instance="b", drive="n2-d0"}', values: '1x15' }
    alert_rule_test:
      - { alertname: WeftDriveGone, eval_time: 0m, exp_alerts: [] }
      - alertname: WeftDriveGone
        eval_time: 2m
        exp_alerts:
          - exp_labels: { instance: a, drive: "/dev/sdb", severity: critical }
            exp_annotations: { summary: "drive /dev/sdb of a is gone", runbook: "docs/operating/alerts.md#weftdrivegone" }
          - exp_labels: { drive: n1-d0, severity: critical }
            exp_annotations: { summary: "drive n1-d0 is gone, and the drive's data is not rebuilt yet", runbook: "docs/operating/alerts.md#weftdrivegone" }
      - alertname: WeftDriveGone
        eval_time: 7m
        exp_alerts:
          - exp_labels: { drive: n1-d0, severity: critical }
            exp_annotations: { summary: "drive n1-d0 is gone, and the drive's data is not rebuilt yet", runbook: "docs/operating/alerts.md#weftdrivegone" }
      - { alertname: WeftDriveGone, eval_time: 12m, exp_alerts: [] }

  - interval: 1m
    input_series:
      - { series: 'weft_block_errors_total{instance="a", drive="d", op="read"}', values: '0x14 3x80' }
    alert_rule_test:
      - { alertname: WeftDriveErrors, eval_time: 14m, exp_alerts: [] }
      - alertname: WeftDriveErrors
        eval_time: 17m
        exp_alerts:
          - exp_labels: { instance: a, drive: d, severity: warning }
            exp_annotations: { summary: "drive d of a failed 3 operations", runbook: "docs/operating/alerts.md#weftdriveerrors" }

  - interval: 1m
    input_series:
      - { series: 'weft_block_operation_seconds_bucket{instance="a", drive="d", op="write", le="0.3"}', values: '0+60x10 600x20' }
      - { series: 'weft_block_operation_seconds_bucket{instance="a", drive="d", op="write", le="0.5"}', values: '0+60x31' }
      - { series: 'weft_block_operation_seconds_bucket{instance="a", drive="d", op="write", le="+Inf"}', values: '0+60x31' }
    alert_rule_test:
      - { alertname: WeftDriveSlow, eval_time: 10m, exp_alerts: [] }
      - alertname: WeftDriveSlow
        eval_time: 25m
        exp_alerts:
          - exp_labels: { instance: a, drive: d, severity: warning }
            exp_annotations: { summary: "p99 write latency of drive d of a is 498ms", runbook: "docs/operating/alerts.md#weftdriveslow" }

  - interval: 1m
    input_series:
      - { series: 'weft_target_reservation_conflicts_total{instance="a"}', values: '0+1x20' }
      # Two takeovers.
      - { series: 'weft_target_reservation_conflicts_total{instance="b"}', values: '0x3 1x2 3x20' }
    alert_rule_test:
      - { alertname: WeftFencedWriter, eval_time: 4m, exp_alerts: [] }
      - alertname: WeftFencedWriter
        eval_time: 10m
        exp_alerts:
          - exp_labels: { instance: a, severity: warning }
            exp_annotations: { summary: "a keeps rejecting commands with Reservation Conflict", runbook: "docs/operating/alerts.md#weftfencedwriter" }

  - interval: 1m
    input_series:
      - { series: 'weft_agent_host_errors_total{instance="a"}', values: '0x14 2x80' }
    alert_rule_test:
      - { alertname: WeftHostErrors, eval_time: 14m, exp_alerts: [] }
      - alertname: WeftHostErrors
        eval_time: 17m
        exp_alerts:
          - exp_labels: { instance: a, severity: critical }
            exp_annotations: { summary: "2 host commands failed on a", runbook: "docs/operating/alerts.md#wefthosterrors" }

  - interval: 1m
    input_series:
      - { series: 'weft_target_connections_terminated_total{instance="a"}', values: '0x14 5x14 25x14' }
    alert_rule_test:
      - { alertname: WeftMalformedPdus, eval_time: 17m, exp_alerts: [] }
      - alertname: WeftMalformedPdus
        eval_time: 32m
        exp_alerts:
          - exp_labels: { instance: a, severity: warning }
            exp_annotations: { summary: "a terminated 20 connections because of malformed PDUs", runbook: "docs/operating/alerts.md#weftmalformedpdus" }

  - interval: 1m
    input_series:
      - { series: 'weft_volume_checksum_mismatches_total{instance="a"}', values: '0x14 2x80' }
    alert_rule_test:
      - { alertname: WeftChecksumMismatch, eval_time: 14m, exp_alerts: [] }
      - alertname: WeftChecksumMismatch
        eval_time: 17m
        exp_alerts:
          - exp_labels: { instance: a, severity: warning }
            exp_annotations: { summary: "a read 2 blocks that did not match their checksum", runbook: "docs/operating/alerts.md#weftchecksummismatch" }

  - interval: 1m
    input_series:
      - { series: 'weft_volume_checksum_mismatches_total{instance="a"}', values: '0x60 5x30' }
      - { series: 'weft_volume_repaired_blocks_total{instance="a"}', values: '0x60 1x30' }
      - { series: 'weft_volume_checksum_mismatches_total{instance="b"}', values: '0x60 5x30' }
      - { series: 'weft_volume_repaired_blocks_total{instance="b"}', values: '0x60 5x30' }
      # A handover has met damage, and has left the repair to a later read.
      - { series: 'weft_volume_checksum_mismatches_total{instance="c"}', values: '0x60 5x30' }
      - { series: 'weft_volume_repaired_blocks_total{instance="c"}', values: '0x60 1x30' }
      - { series: 'weft_volume_deferred_repairs_total{instance="c"}', values: '0x60 4x30' }
    alert_rule_test:
      - { alertname: WeftNotRepaired, eval_time: 65m, exp_alerts: [] }
      - alertname: WeftNotRepaired
        eval_time: 75m
        exp_alerts:
          - exp_labels: { instance: a, severity: warning }
            exp_annotations: { summary: "a has not repaired 4 blocks that did not match their checksum", runbook: "docs/operating/alerts.md#weftnotrepaired" }

  - interval: 1m
    input_series:
      - { series: 'weft_pool_total_bytes{instance="a", pool="p"}', values: '100x20' }
      - { series: 'weft_pool_total_bytes{instance="a", pool="q"}', values: '100x20' }
      - { series: 'weft_health_check{instance="a", code="pool_nearly_full", severity="warning", subject="p"}', values: '1x20' }
    alert_rule_test:
      - { alertname: WeftPoolFilling, eval_time: 9m, exp_alerts: [] }
      - alertname: WeftPoolFilling
        eval_time: 10m
        exp_alerts:
          - exp_labels: { pool: p, severity: warning }
            exp_annotations: { summary: "pool p is nearly full", runbook: "docs/operating/alerts.md#weftpoolfilling" }

  - interval: 1m
    input_series:
      - { series: 'weft_volume_capacity_exceeded_blocks_total{instance="a"}', values: '0x14 8x80' }
      - { series: 'weft_health_check{instance="a", code="pool_full", severity="error", subject="p"}', values: '_x14 1x30' }
    alert_rule_test:
      - { alertname: WeftPoolFull, eval_time: 13m, exp_alerts: [] }
      - alertname: WeftPoolFull
        eval_time: 17m
        exp_alerts:
          - exp_labels: { instance: a, severity: critical }
            exp_annotations: { summary: "a rejected writes of 8 blocks because the pool is full", runbook: "docs/operating/alerts.md#weftpoolfull" }
          - exp_labels: { subject: p, severity: critical }
            exp_annotations: { summary: "pool p is full", runbook: "docs/operating/alerts.md#weftpoolfull" }
      - alertname: WeftPoolFull
        eval_time: 30m
        exp_alerts:
          - exp_labels: { subject: p, severity: critical }
            exp_annotations: { summary: "pool p is full", runbook: "docs/operating/alerts.md#weftpoolfull" }

  - interval: 1m
    input_series:
      - { series: 'weft_agent_silenced_volumes{instance="a"}', values: '0 2x5' }
    alert_rule_test:
      - { alertname: WeftVolumeSilenced, eval_time: 0m, exp_alerts: [] }
      - alertname: WeftVolumeSilenced
        eval_time: 2m
        exp_alerts:
          - exp_labels: { instance: a, severity: critical }
            exp_annotations: { summary: "a has lost the lease on 2 volumes because the drives do not respond", runbook: "docs/operating/alerts.md#weftvolumesilenced" }

  - interval: 1m
    input_series:
      - { series: 'weft_agent_opening_volumes{instance="a"}', values: '0 2x5' }
    alert_rule_test:
      - { alertname: WeftVolumeNotOpen, eval_time: 1m, exp_alerts: [] }
      - alertname: WeftVolumeNotOpen
        eval_time: 2m
        exp_alerts:
          - exp_labels: { instance: a, severity: critical }
            exp_annotations: { summary: "a owns 2 volumes that do not open", runbook: "docs/operating/alerts.md#weftvolumenotopen" }

  - interval: 1m
    input_series:
      - { series: 'weft_volume_suspect_drives{instance="a"}', values: '0 2x5' }
    alert_rule_test:
      - { alertname: WeftDriveSuspect, eval_time: 2m, exp_alerts: [] }
      - alertname: WeftDriveSuspect
        eval_time: 3m
        exp_alerts:
          - exp_labels: { instance: a, severity: warning }
            exp_annotations: { summary: "volumes on a exclude 2 suspect drives", runbook: "docs/operating/alerts.md#weftdrivesuspect" }

  - interval: 1m
    input_series:
      - { series: 'weft_volume_user_bytes_total{instance="a"}', values: '0+600000000x60' }
      - { series: 'weft_volume_checkpoints_total{instance="a"}', values: '0x60' }
      - { series: 'weft_volume_user_bytes_total{instance="b"}', values: '0+600000000x60' }
      - { series: 'weft_volume_checkpoints_total{instance="b"}', values: '0+1x60' }
    alert_rule_test:
      - { alertname: WeftNoCheckpoints, eval_time: 5m, exp_alerts: [] }
      - alertname: WeftNoCheckpoints
        eval_time: 45m
        exp_alerts:
          - exp_labels: { instance: a, severity: warning }
            exp_annotations: { summary: "volumes on a receive writes but complete no checkpoints", runbook: "docs/operating/alerts.md#weftnocheckpoints" }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="metadata_outdated", severity="error", subject="d1"}', values: '_ 1x1' }
    alert_rule_test:
      - { alertname: WeftMetadataOutdated, eval_time: 0m, exp_alerts: [] }
      - alertname: WeftMetadataOutdated
        eval_time: 1m
        exp_alerts:
          - exp_labels: { subject: d1, severity: critical }
            exp_annotations: { summary: "the metadata is older than drive d1, and no volume is served", runbook: "docs/operating/alerts.md#weftmetadataoutdated" }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="volume_lost", severity="error", subject="v1"}', values: '_ 1x1' }
    alert_rule_test:
      - { alertname: WeftVolumeLost, eval_time: 0m, exp_alerts: [] }
      - alertname: WeftVolumeLost
        eval_time: 1m
        exp_alerts:
          - exp_labels: { subject: v1, severity: critical }
            exp_annotations: { summary: "volume v1 has lost data", runbook: "docs/operating/alerts.md#weftvolumelost" }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="volume_unavailable", severity="error", subject="v1"}', values: '_ 1x2' }
    alert_rule_test:
      - { alertname: WeftVolumeUnavailable, eval_time: 1m, exp_alerts: [] }
      - alertname: WeftVolumeUnavailable
        eval_time: 2m
        exp_alerts:
          - exp_labels: { subject: v1, severity: critical }
            exp_annotations: { summary: "volume v1 is unavailable", runbook: "docs/operating/alerts.md#weftvolumeunavailable" }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="data_damaged", severity="error", subject="v1"}', values: '_ 1x1' }
    alert_rule_test:
      - { alertname: WeftDataDamaged, eval_time: 0m, exp_alerts: [] }
      - alertname: WeftDataDamaged
        eval_time: 1m
        exp_alerts:
          - exp_labels: { subject: v1, severity: critical }
            exp_annotations: { summary: "volume v1 has damage that could not be repaired", runbook: "docs/operating/alerts.md#weftdatadamaged" }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="secret_lost", severity="error", subject="nqn.h"}', values: '_ 1x1' }
    alert_rule_test:
      - { alertname: WeftSecretLost, eval_time: 0m, exp_alerts: [] }
      - alertname: WeftSecretLost
        eval_time: 1m
        exp_alerts:
          - exp_labels: { subject: nqn.h, severity: critical }
            exp_annotations: { summary: "the secrets of nqn.h were lost in a recovery, so connections fail", runbook: "docs/operating/alerts.md#weftsecretlost" }

  # The leader changes meanwhile.
  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="volume_critical", severity="warning", subject="v1"}', values: '_ 1 1 stale' }
      - { series: 'weft_health_check{instance="b", code="volume_critical", severity="warning", subject="v1"}', values: '_x3 1x5' }
    alert_rule_test:
      - { alertname: WeftVolumeCritical, eval_time: 5m, exp_alerts: [] }
      - alertname: WeftVolumeCritical
        eval_time: 6m
        exp_alerts:
          - exp_labels: { subject: v1, severity: critical }
            exp_annotations: { summary: "volume v1 has no failure to spare", runbook: "docs/operating/alerts.md#weftvolumecritical" }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="volume_degraded", severity="warning", subject="v1"}', values: '_ 1x31' }
    alert_rule_test:
      - { alertname: WeftVolumeDegraded, eval_time: 30m, exp_alerts: [] }
      - alertname: WeftVolumeDegraded
        eval_time: 31m
        exp_alerts:
          - exp_labels: { subject: v1, severity: warning }
            exp_annotations: { summary: "volume v1 is degraded", runbook: "docs/operating/alerts.md#weftvolumedegraded" }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="healing_blocked", severity="warning", subject="v1"}', values: '_ 1x6' }
    alert_rule_test:
      - { alertname: WeftHealingBlocked, eval_time: 5m, exp_alerts: [] }
      - alertname: WeftHealingBlocked
        eval_time: 6m
        exp_alerts:
          - exp_labels: { subject: v1, severity: warning }
            exp_annotations: { summary: "the data of volume v1 cannot be rebuilt or moved", runbook: "docs/operating/alerts.md#wefthealingblocked" }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="node_down", severity="warning", subject="n1"}', values: '_ 1x11' }
    alert_rule_test:
      - { alertname: WeftNodeDown, eval_time: 10m, exp_alerts: [] }
      - alertname: WeftNodeDown
        eval_time: 11m
        exp_alerts:
          - exp_labels: { subject: n1, severity: warning }
            exp_annotations: { summary: "node n1 is down", runbook: "docs/operating/alerts.md#weftnodedown" }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="drive_failed", severity="warning", subject="d1"}', values: '_ 1x11' }
      - { series: 'weft_health_check{instance="a", code="drive_absent", severity="warning", subject="d2"}', values: '_ 1x11' }
    alert_rule_test:
      - { alertname: WeftDriveFailed, eval_time: 10m, exp_alerts: [] }
      - alertname: WeftDriveFailed
        eval_time: 11m
        exp_alerts:
          - exp_labels: { subject: d1, severity: warning }
            exp_annotations: { summary: "drive d1 has failed or is absent", runbook: "docs/operating/alerts.md#weftdrivefailed" }
          - exp_labels: { subject: d2, severity: warning }
            exp_annotations: { summary: "drive d2 has failed or is absent", runbook: "docs/operating/alerts.md#weftdrivefailed" }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="drive_unreachable", severity="warning", subject="d1"}', values: '_ 1x3' }
      - { series: 'weft_health_check{instance="a", code="drive_path_down", severity="warning", subject="d2"}', values: '_ 1x3' }
    alert_rule_test:
      - { alertname: WeftDriveUnreachable, eval_time: 2m, exp_alerts: [] }
      - alertname: WeftDriveUnreachable
        eval_time: 3m
        exp_alerts:
          - exp_labels: { subject: d1, severity: warning }
            exp_annotations: { summary: "agents cannot reach drive d1", runbook: "docs/operating/alerts.md#weftdriveunreachable" }
          - exp_labels: { subject: d2, severity: warning }
            exp_annotations: { summary: "agents cannot reach drive d2", runbook: "docs/operating/alerts.md#weftdriveunreachable" }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="drive_slow", severity="warning", subject="d1"}', values: '_ 1x11' }
      - { series: 'weft_health_check{instance="a", code="drive_errors", severity="warning", subject="d2"}', values: '_ 1x11' }
    alert_rule_test:
      - { alertname: WeftDriveUnhealthy, eval_time: 10m, exp_alerts: [] }
      - alertname: WeftDriveUnhealthy
        eval_time: 11m
        exp_alerts:
          - exp_labels: { subject: d1, severity: warning }
            exp_annotations: { summary: "drive d1 is slow or beyond its error budget", runbook: "docs/operating/alerts.md#weftdriveunhealthy" }
          - exp_labels: { subject: d2, severity: warning }
            exp_annotations: { summary: "drive d2 is slow or beyond its error budget", runbook: "docs/operating/alerts.md#weftdriveunhealthy" }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="agent_not_reporting", severity="warning", subject="n1"}', values: '_ 1x6' }
    alert_rule_test:
      - { alertname: WeftAgentNotReporting, eval_time: 5m, exp_alerts: [] }
      - alertname: WeftAgentNotReporting
        eval_time: 6m
        exp_alerts:
          - exp_labels: { subject: n1, severity: warning }
            exp_annotations: { summary: "node n1 sends no health reports", runbook: "docs/operating/alerts.md#weftagentnotreporting" }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="raft_stopped", severity="warning", subject="n1"}', values: '_ 1x6' }
      - { series: 'weft_health_check{instance="a", code="voter_down", severity="warning", subject="n2"}', values: '_ 1x6' }
      - { series: 'weft_health_check{instance="a", code="voter_lagging", severity="warning", subject="n3"}', values: '_ 1x6' }
    alert_rule_test:
      - { alertname: WeftVoterUnhealthy, eval_time: 5m, exp_alerts: [] }
      - alertname: WeftVoterUnhealthy
        eval_time: 6m
        exp_alerts:
          - exp_labels: { subject: n1, severity: warning }
            exp_annotations: { summary: "the Raft member on n1 is down, lags or cannot persist", runbook: "docs/operating/alerts.md#weftvoterunhealthy" }
          - exp_labels: { subject: n2, severity: warning }
            exp_annotations: { summary: "the Raft member on n2 is down, lags or cannot persist", runbook: "docs/operating/alerts.md#weftvoterunhealthy" }
          - exp_labels: { subject: n3, severity: warning }
            exp_annotations: { summary: "the Raft member on n3 is down, lags or cannot persist", runbook: "docs/operating/alerts.md#weftvoterunhealthy" }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="no_voter_to_spare", severity="warning", subject="n1"}', values: '_ 1x6' }
    alert_rule_test:
      - { alertname: WeftNoVoterToSpare, eval_time: 5m, exp_alerts: [] }
      - alertname: WeftNoVoterToSpare
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations: { summary: "the cluster loses the Raft leader if one more voter fails", runbook: "docs/operating/alerts.md#weftnovotertospare" }

  # A note raises no alert.
  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="too_few_voters", severity="warning", subject="1 of 3"}', values: '_ 1x11' }
      - { series: 'weft_health_check{instance="a", code="too_few_voters", severity="note", subject="other"}', values: '1x12' }
    alert_rule_test:
      - { alertname: WeftTooFewVoters, eval_time: 10m, exp_alerts: [] }
      - alertname: WeftTooFewVoters
        eval_time: 11m
        exp_alerts:
          - exp_labels: { code: too_few_voters, subject: "1 of 3", severity: warning }
            exp_annotations: { summary: "the cluster has 1 of 3 configured voters", runbook: "docs/operating/alerts.md#wefttoofewvoters" }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="data_dir_full", severity="error", subject="n1"}', values: '_ 1x2' }
    alert_rule_test:
      - { alertname: WeftDataDirFull, eval_time: 1m, exp_alerts: [] }
      - alertname: WeftDataDirFull
        eval_time: 2m
        exp_alerts:
          - exp_labels: { subject: n1, severity: critical }
            exp_annotations: { summary: "the data directory of n1 is full", runbook: "docs/operating/alerts.md#weftdatadirfull" }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="data_dir_nearly_full", severity="warning", subject="n1"}', values: '_ 1x11' }
    alert_rule_test:
      - { alertname: WeftDataDirFilling, eval_time: 10m, exp_alerts: [] }
      - alertname: WeftDataDirFilling
        eval_time: 11m
        exp_alerts:
          - exp_labels: { subject: n1, severity: warning }
            exp_annotations: { summary: "the data directory of n1 is nearly full", runbook: "docs/operating/alerts.md#weftdatadirfilling" }

  # A note raises no alert.
  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="pool_overcommitted", severity="warning", subject="p1"}', values: '_ 1x61' }
      - { series: 'weft_health_check{instance="a", code="pool_overcommitted", severity="note", subject="other"}', values: '1x62' }
    alert_rule_test:
      - { alertname: WeftPoolOvercommitted, eval_time: 60m, exp_alerts: [] }
      - alertname: WeftPoolOvercommitted
        eval_time: 61m
        exp_alerts:
          - exp_labels: { subject: p1, severity: warning }
            exp_annotations: { summary: "pool p1 is filling up and is smaller than its volumes", runbook: "docs/operating/alerts.md#weftpoolovercommitted" }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="quarantine_large", severity="warning", subject="p1"}', values: '_ 1x31' }
    alert_rule_test:
      - { alertname: WeftQuarantineLarge, eval_time: 30m, exp_alerts: [] }
      - alertname: WeftQuarantineLarge
        eval_time: 31m
        exp_alerts:
          - exp_labels: { subject: p1, severity: warning }
            exp_annotations: { summary: "pool p1 has much space in quarantine", runbook: "docs/operating/alerts.md#weftquarantinelarge" }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="volume_unverified", severity="warning", subject="v1"}', values: '_ 1x61' }
    alert_rule_test:
      - { alertname: WeftVolumeUnverified, eval_time: 60m, exp_alerts: [] }
      - alertname: WeftVolumeUnverified
        eval_time: 61m
        exp_alerts:
          - exp_labels: { subject: v1, severity: warning }
            exp_annotations: { summary: "volume v1 was recovered, and the scrub has not finished", runbook: "docs/operating/alerts.md#weftvolumeunverified" }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="scrub_overdue", severity="warning", subject="v1"}', values: '_ 1x61' }
    alert_rule_test:
      - { alertname: WeftScrubOverdue, eval_time: 60m, exp_alerts: [] }
      - alertname: WeftScrubOverdue
        eval_time: 61m
        exp_alerts:
          - exp_labels: { subject: v1, severity: warning }
            exp_annotations: { summary: "volume v1 has not been verified within the scrub period", runbook: "docs/operating/alerts.md#weftscruboverdue" }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="drive_outdated", severity="warning", subject="d1"}', values: '_ 1x3' }
    alert_rule_test:
      - { alertname: WeftDriveOutdated, eval_time: 1m, exp_alerts: [] }
      - alertname: WeftDriveOutdated
        eval_time: 2m
        exp_alerts:
          - exp_labels: { subject: d1, severity: warning }
            exp_annotations: { summary: "drive d1 lacks recent writes", runbook: "docs/operating/alerts.md#weftdriveoutdated" }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="drive_smart", severity="warning", subject="d1"}', values: '_ 1x6' }
      - { series: 'weft_adapter_guests_without_path{instance="b"}', values: '0 0 2 2 2 0' }
    alert_rule_test:
      - { alertname: WeftDriveSmartWarning, eval_time: 5m, exp_alerts: [] }
      - alertname: WeftDriveSmartWarning
        eval_time: 6m
        exp_alerts:
          - exp_labels: { subject: d1, severity: warning }
            exp_annotations: { summary: "drive d1 reports wear, media errors or a critical warning", runbook: "docs/operating/alerts.md#weftdrivesmartwarning" }
      - { alertname: WeftGuestWithoutPath, eval_time: 2m, exp_alerts: [] }
      - alertname: WeftGuestWithoutPath
        eval_time: 3m
        exp_alerts:
          - exp_labels: { instance: b, severity: critical }
            exp_annotations: { summary: "guests of the adapter b cannot reach their volumes", runbook: "docs/operating/alerts.md#weftguestwithoutpath" }

  - interval: 1m
    input_series:
      - { series: 'weft_task_failures{instance="b"}', values: '0 0 1 2 2' }
      - { series: 'weft_health_check{instance="a", code="task_failed", severity="warning", subject="n1"}', values: '_ _ _ 1 1' }
    alert_rule_test:
      - { alertname: WeftTaskFailed, eval_time: 1m, exp_alerts: [] }
      - alertname: WeftTaskFailed
        eval_time: 3m
        exp_alerts:
          - exp_labels: { instance: b, severity: warning }
            exp_annotations: { summary: "a vital task of b has failed", runbook: "docs/operating/alerts.md#wefttaskfailed" }
      - { alertname: WeftTaskKeepsFailing, eval_time: 3m, exp_alerts: [] }
      - alertname: WeftTaskKeepsFailing
        eval_time: 4m
        exp_alerts:
          - exp_labels: { subject: n1, severity: critical }
            exp_annotations: { summary: "the agent on n1 runs without a vital task", runbook: "docs/operating/alerts.md#wefttaskkeepsfailing" }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="fast_pool_down", severity="warning", subject="p1"}', values: '_ 1x11' }
    alert_rule_test:
      - { alertname: WeftFastPoolDown, eval_time: 10m, exp_alerts: [] }
      - alertname: WeftFastPoolDown
        eval_time: 11m
        exp_alerts:
          - exp_labels: { subject: p1, severity: warning }
            exp_annotations: { summary: "fast pool p1 takes no writes", runbook: "docs/operating/alerts.md#weftfastpooldown" }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="fast_pool_small", severity="warning", subject="p1"}', values: '_ 1x31' }
    alert_rule_test:
      - { alertname: WeftFastPoolSmall, eval_time: 30m, exp_alerts: [] }
      - alertname: WeftFastPoolSmall
        eval_time: 31m
        exp_alerts:
          - exp_labels: { subject: p1, severity: warning }
            exp_annotations: { summary: "fast pool p1 is too small for the pools behind it", runbook: "docs/operating/alerts.md#weftfastpoolsmall" }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="zones_short", severity="warning", subject="p1"}', values: '_ 1x31' }
    alert_rule_test:
      - { alertname: WeftZonesShort, eval_time: 30m, exp_alerts: [] }
      - alertname: WeftZonesShort
        eval_time: 31m
        exp_alerts:
          - exp_labels: { subject: p1, severity: warning }
            exp_annotations: { summary: "the drives of zoned pool p1 allow too few open zones for its volumes", runbook: "docs/operating/alerts.md#weftzonesshort" }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="drive_class_refused", severity="warning", subject="d1"}', values: '_ 1x31' }
    alert_rule_test:
      - { alertname: WeftDriveClassRefused, eval_time: 30m, exp_alerts: [] }
      - alertname: WeftDriveClassRefused
        eval_time: 31m
        exp_alerts:
          - exp_labels: { subject: d1, severity: warning }
            exp_annotations: { summary: "drive d1 cannot take its configured class", runbook: "docs/operating/alerts.md#weftdriveclassrefused" }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="drive_unused", severity="warning", subject="d1"}', values: '_ 1x31' }
    alert_rule_test:
      - { alertname: WeftDriveUnused, eval_time: 30m, exp_alerts: [] }
      - alertname: WeftDriveUnused
        eval_time: 31m
        exp_alerts:
          - exp_labels: { subject: d1, severity: info }
            exp_annotations: { summary: "no pool takes drive d1", runbook: "docs/operating/alerts.md#weftdriveunused" }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="drive_array_shared", severity="warning", subject="d1"}', values: '_ 1x31' }
    alert_rule_test:
      - { alertname: WeftArrayShared, eval_time: 30m, exp_alerts: [] }
      - alertname: WeftArrayShared
        eval_time: 31m
        exp_alerts:
          - exp_labels: { subject: d1, severity: warning }
            exp_annotations: { summary: "drive d1 shares its array with another server", runbook: "docs/operating/alerts.md#weftarrayshared" }
