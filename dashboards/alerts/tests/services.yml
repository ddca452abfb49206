# The alerts of data services. Each fires after its delay, and ends with its health check.
rule_files:
  - ../weft.yml

evaluation_interval: 1m

tests:
  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="volume_locked", severity="error", subject="s"}', values: '1x8 stale' }
    alert_rule_test:
      - { alertname: WeftVolumeLocked, eval_time: 0m, exp_alerts: [] }
      - alertname: WeftVolumeLocked
        eval_time: 7m
        exp_alerts:
          - exp_labels: { subject: s, severity: critical }
            exp_annotations: { summary: "the owner of volume s lacks the cluster key", runbook: "docs/operating/alerts.md#weftvolumelocked" }
      - { alertname: WeftVolumeLocked, eval_time: 20m, exp_alerts: [] }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="base_unavailable", severity="error", subject="s"}', values: '1x8 stale' }
    alert_rule_test:
      - { alertname: WeftBaseUnavailable, eval_time: 0m, exp_alerts: [] }
      - alertname: WeftBaseUnavailable
        eval_time: 7m
        exp_alerts:
          - exp_labels: { subject: s, severity: critical }
            exp_annotations: { summary: "clone s cannot read the base volume", runbook: "docs/operating/alerts.md#weftbaseunavailable" }
      - { alertname: WeftBaseUnavailable, eval_time: 20m, exp_alerts: [] }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="key_missing", severity="warning", subject="s"}', values: '1x8 stale' }
    alert_rule_test:
      - { alertname: WeftKeyMissing, eval_time: 0m, exp_alerts: [] }
      - alertname: WeftKeyMissing
        eval_time: 7m
        exp_alerts:
          - exp_labels: { subject: s, severity: warning }
            exp_annotations: { summary: "node s lacks a cluster key", runbook: "docs/operating/alerts.md#weftkeymissing" }
      - { alertname: WeftKeyMissing, eval_time: 20m, exp_alerts: [] }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="schedule_stalled", severity="warning", subject="s"}', values: '1x8 stale' }
    alert_rule_test:
      - { alertname: WeftScheduleStalled, eval_time: 0m, exp_alerts: [] }
      - alertname: WeftScheduleStalled
        eval_time: 7m
        exp_alerts:
          - exp_labels: { subject: s, severity: warning }
            exp_annotations: { summary: "the schedule of volume s takes no snapshots", runbook: "docs/operating/alerts.md#weftschedulestalled" }
      - { alertname: WeftScheduleStalled, eval_time: 20m, exp_alerts: [] }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="key_not_stored", severity="warning", subject="s"}', values: '1x8 stale' }
    alert_rule_test:
      - alertname: WeftKeyNotStored
        eval_time: 7m
        exp_alerts:
          - exp_labels: { subject: s, severity: critical }
            exp_annotations: { summary: "node s would lose a cluster key in a restart", runbook: "docs/operating/alerts.md#weftkeynotstored" }
      - { alertname: WeftKeyNotStored, eval_time: 20m, exp_alerts: [] }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="repository_failing", severity="warning", subject="s"}', values: '1x8 stale' }
    alert_rule_test:
      - alertname: WeftRepositoryFailing
        eval_time: 7m
        exp_alerts:
          - exp_labels: { subject: s, severity: warning }
            exp_annotations: { summary: "backup repository s cannot be used", runbook: "docs/operating/alerts.md#weftrepositoryfailing" }
      - { alertname: WeftRepositoryFailing, eval_time: 20m, exp_alerts: [] }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="backup_failed", severity="warning", subject="s"}', values: '1x8 stale' }
    alert_rule_test:
      - alertname: WeftBackupFailed
        eval_time: 7m
        exp_alerts:
          - exp_labels: { subject: s, severity: warning }
            exp_annotations: { summary: "the backup of volume s fails", runbook: "docs/operating/alerts.md#weftbackupfailed" }
      - { alertname: WeftBackupFailed, eval_time: 20m, exp_alerts: [] }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="backup_overdue", severity="warning", subject="s"}', values: '1x8 stale' }
    alert_rule_test:
      - alertname: WeftBackupOverdue
        eval_time: 7m
        exp_alerts:
          - exp_labels: { subject: s, severity: warning }
            exp_annotations: { summary: "the backup of volume s is overdue", runbook: "docs/operating/alerts.md#weftbackupoverdue" }
      - { alertname: WeftBackupOverdue, eval_time: 20m, exp_alerts: [] }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="replication_failing", severity="warning", subject="s"}', values: '1x8 stale' }
    alert_rule_test:
      - alertname: WeftReplicationFailing
        eval_time: 7m
        exp_alerts:
          - exp_labels: { subject: s, severity: warning }
            exp_annotations: { summary: "replication s fails", runbook: "docs/operating/alerts.md#weftreplicationfailing" }
      - { alertname: WeftReplicationFailing, eval_time: 20m, exp_alerts: [] }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="replication_behind", severity="warning", subject="s"}', values: '1x8 stale' }
    alert_rule_test:
      - alertname: WeftReplicationBehind
        eval_time: 7m
        exp_alerts:
          - exp_labels: { subject: s, severity: warning }
            exp_annotations: { summary: "replication s has missed a recovery point", runbook: "docs/operating/alerts.md#weftreplicationbehind" }
      - { alertname: WeftReplicationBehind, eval_time: 20m, exp_alerts: [] }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="replication_point_old", severity="warning", subject="s"}', values: '1x8 stale' }
    alert_rule_test:
      - alertname: WeftReplicationPointOld
        eval_time: 7m
        exp_alerts:
          - exp_labels: { subject: s, severity: warning }
            exp_annotations: { summary: "the other site has stopped copying replication s", runbook: "docs/operating/alerts.md#weftreplicationpointold" }
      - { alertname: WeftReplicationPointOld, eval_time: 20m, exp_alerts: [] }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="share_unavailable", severity="error", subject="s"}', values: '1x8 stale' }
    alert_rule_test:
      - alertname: WeftShareUnavailable
        eval_time: 7m
        exp_alerts:
          - exp_labels: { subject: s, severity: critical }
            exp_annotations: { summary: "share s is not served", runbook: "docs/operating/alerts.md#weftshareunavailable" }
      - { alertname: WeftShareUnavailable, eval_time: 20m, exp_alerts: [] }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="share_impaired", severity="warning", subject="s"}', values: '1x8 stale' }
    alert_rule_test:
      - alertname: WeftShareImpaired
        eval_time: 7m
        exp_alerts:
          - exp_labels: { subject: s, severity: warning }
            exp_annotations: { summary: "share s has a fault", runbook: "docs/operating/alerts.md#weftshareimpaired" }
      - { alertname: WeftShareImpaired, eval_time: 20m, exp_alerts: [] }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="share_without_standby", severity="warning", subject="s"}', values: '1x8 stale' }
    alert_rule_test:
      - alertname: WeftShareWithoutStandby
        eval_time: 7m
        exp_alerts:
          - exp_labels: { subject: s, severity: warning }
            exp_annotations: { summary: "no other node could take over share s", runbook: "docs/operating/alerts.md#weftsharewithoutstandby" }
      - { alertname: WeftShareWithoutStandby, eval_time: 20m, exp_alerts: [] }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="share_nearly_full", severity="warning", subject="s"}', values: '1x8 stale' }
    alert_rule_test:
      - alertname: WeftShareNearlyFull
        eval_time: 7m
        exp_alerts:
          - exp_labels: { subject: s, severity: warning }
            exp_annotations: { summary: "share s is nearly full", runbook: "docs/operating/alerts.md#weftsharenearlyfull" }
      - { alertname: WeftShareNearlyFull, eval_time: 20m, exp_alerts: [] }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="backup_damaged", severity="warning", subject="s"}', values: '1x8 stale' }
    alert_rule_test:
      - alertname: WeftBackupDamaged
        eval_time: 7m
        exp_alerts:
          - exp_labels: { subject: s, severity: warning }
            exp_annotations: { summary: "volume s has damaged backups", runbook: "docs/operating/alerts.md#weftbackupdamaged" }
      - { alertname: WeftBackupDamaged, eval_time: 20m, exp_alerts: [] }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="store_unavailable", severity="error", subject="s"}', values: '1x8 stale' }
    alert_rule_test:
      - { alertname: WeftStoreUnavailable, eval_time: 0m, exp_alerts: [] }
      - alertname: WeftStoreUnavailable
        eval_time: 7m
        exp_alerts:
          - exp_labels: { subject: s, severity: critical }
            exp_annotations: { summary: "volume s cannot read its shared blocks", runbook: "docs/operating/alerts.md#weftstoreunavailable" }
      - { alertname: WeftStoreUnavailable, eval_time: 20m, exp_alerts: [] }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="shared_overcommitted", severity="warning", subject="s"}', values: '1x8 stale' }
      - { series: 'weft_health_check{instance="a", code="shared_overcommitted", severity="note", subject="other"}', values: '1x20' }
    alert_rule_test:
      - { alertname: WeftSharedOvercommitted, eval_time: 0m, exp_alerts: [] }
      - alertname: WeftSharedOvercommitted
        eval_time: 7m
        exp_alerts:
          - exp_labels: { subject: s, severity: warning }
            exp_annotations: { summary: "pool s has no room for overwrites of its shared blocks", runbook: "docs/operating/alerts.md#weftsharedovercommitted" }
      - { alertname: WeftSharedOvercommitted, eval_time: 20m, exp_alerts: [] }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="dedup_stalled", severity="warning", subject="s"}', values: '1x8 stale' }
      - { series: 'weft_health_check{instance="a", code="dedup_stalled", severity="note", subject="other"}', values: '1x20' }
    alert_rule_test:
      - { alertname: WeftDedupStalled, eval_time: 0m, exp_alerts: [] }
      - alertname: WeftDedupStalled
        eval_time: 7m
        exp_alerts:
          - exp_labels: { subject: s, severity: warning }
            exp_annotations: { summary: "the de-duplication of s makes no progress", runbook: "docs/operating/alerts.md#weftdedupstalled" }
      - { alertname: WeftDedupStalled, eval_time: 20m, exp_alerts: [] }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="rdma_fault", severity="warning", subject="s"}', values: '1x8 stale' }
    alert_rule_test:
      - { alertname: WeftRdmaFault, eval_time: 0m, exp_alerts: [] }
      - alertname: WeftRdmaFault
        eval_time: 7m
        exp_alerts:
          - exp_labels: { subject: s, severity: warning }
            exp_annotations: { summary: "node s cannot use RDMA fully", runbook: "docs/operating/alerts.md#weftrdmafault" }
      - { alertname: WeftRdmaFault, eval_time: 20m, exp_alerts: [] }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="filter_failed", severity="error", subject="s"}', values: '1x8 stale' }
    alert_rule_test:
      - { alertname: WeftFilterFailed, eval_time: 0m, exp_alerts: [] }
      - alertname: WeftFilterFailed
        eval_time: 7m
        exp_alerts:
          - exp_labels: { subject: s, severity: critical }
            exp_annotations: { summary: "the owner of volume s cannot run the volume's filters", runbook: "docs/operating/alerts.md#weftfilterfailed" }
      - { alertname: WeftFilterFailed, eval_time: 20m, exp_alerts: [] }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="filter_missing", severity="warning", subject="s"}', values: '1x8 stale' }
    alert_rule_test:
      - { alertname: WeftFilterMissing, eval_time: 0m, exp_alerts: [] }
      - alertname: WeftFilterMissing
        eval_time: 7m
        exp_alerts:
          - exp_labels: { subject: s, severity: warning }
            exp_annotations: { summary: "node s lacks a filter", runbook: "docs/operating/alerts.md#weftfiltermissing" }
      - { alertname: WeftFilterMissing, eval_time: 20m, exp_alerts: [] }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="backups_stopped", severity="warning", subject="s"}', values: '1x8 stale' }
    alert_rule_test:
      - alertname: WeftBackupsStopped
        eval_time: 7m
        exp_alerts:
          - exp_labels: { subject: s, severity: warning }
            exp_annotations: { summary: "volume s is no longer backed up", runbook: "docs/operating/alerts.md#weftbackupsstopped" }
      - { alertname: WeftBackupsStopped, eval_time: 20m, exp_alerts: [] }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="drive_disk_shared", severity="warning", subject="d1"}', values: '1x8 stale' }
    alert_rule_test:
      - alertname: WeftDiskShared
        eval_time: 7m
        exp_alerts:
          - exp_labels: { subject: d1, severity: warning }
            exp_annotations: { summary: "drive d1 shares its disk with another drive", runbook: "docs/operating/alerts.md#weftdiskshared" }
      - { alertname: WeftDiskShared, eval_time: 20m, exp_alerts: [] }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="drive_unreserved", severity="warning", subject="d1"}', values: '1x8 stale' }
    alert_rule_test:
      - alertname: WeftLunUnreserved
        eval_time: 7m
        exp_alerts:
          - exp_labels: { subject: d1, severity: warning }
            exp_annotations: { summary: "other servers can write the LUN of drive d1", runbook: "docs/operating/alerts.md#weftlununreserved" }
      - { alertname: WeftLunUnreserved, eval_time: 20m, exp_alerts: [] }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="writes_lost", severity="warning", subject="d1"}', values: '1x8 stale' }
    alert_rule_test:
      - alertname: WeftWritesLost
        eval_time: 7m
        exp_alerts:
          - exp_labels: { subject: d1, severity: warning }
            exp_annotations: { summary: "cached writes to volume d1 have failed unnoticed", runbook: "docs/operating/alerts.md#weftwriteslost" }
      - { alertname: WeftWritesLost, eval_time: 20m, exp_alerts: [] }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="drive_read_only", severity="warning", subject="d1"}', values: '1x8 stale' }
    alert_rule_test:
      - alertname: WeftDriveReadOnly
        eval_time: 7m
        exp_alerts:
          - exp_labels: { subject: d1, severity: warning }
            exp_annotations: { summary: "drive d1 refuses writes", runbook: "docs/operating/alerts.md#weftdrivereadonly" }
      - { alertname: WeftDriveReadOnly, eval_time: 20m, exp_alerts: [] }

  - interval: 1m
    input_series:
      - { series: 'weft_health_check{instance="a", code="volume_in_doubt", severity="warning", subject="d1"}', values: '1x8 stale' }
    alert_rule_test:
      - alertname: WeftVolumeInDoubt
        eval_time: 7m
        exp_alerts:
          - exp_labels: { subject: d1, severity: warning }
            exp_annotations: { summary: "volume d1 may lack writes, so its replication and retention wait", runbook: "docs/operating/alerts.md#weftvolumeindoubt" }
      - { alertname: WeftVolumeInDoubt, eval_time: 20m, exp_alerts: [] }
