# Generated from ../source/alerts.toml: see README.md.
groups:
  - name: weft
    rules:
      - record: weft:leader_gap
        expr: "count(last_over_time(weft_health_status[15m])) unless count(weft_health_status)"
      - alert: WeftNoLeader
        expr: "(sum(weft_raft_is_leader) < 1 or absent(weft_raft_is_leader)) unless on () ((avg(weft_cluster_shut_down) or avg(last_over_time(weft_cluster_shut_down[30d]))) > 0.5)"
        for: 15s
        labels:
          severity: critical
        annotations:
          summary: "the metadata service has no leader"
          runbook: "docs/operating/alerts.md#weftnoleader"
      - alert: WeftMemberBehind
        expr: "scalar(max(weft_raft_applied_index)) - weft_raft_applied_index > 1000 unless on () (avg(weft_cluster_shut_down) > 0.5)"
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is {{ $value }} Raft log entries behind"
          runbook: "docs/operating/alerts.md#weftmemberbehind"
      - alert: WeftLogFlushSlow
        expr: "histogram_quantile(0.99, sum by (le, instance) (rate(weft_raft_log_flush_seconds_bucket[5m]))) > 0.1"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} takes {{ $value | humanizeDuration }} to flush its Raft log"
          runbook: "docs/operating/alerts.md#weftlogflushslow"
      - alert: WeftIncarnationDied
        expr: "sum by (cause) (increase(weft_metadata_incarnations_declared_dead_total[10m])) > 0"
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanize }} agents were declared dead ({{ $labels.cause }})"
          runbook: "docs/operating/alerts.md#weftincarnationdied"
      - alert: WeftAgentDown
        expr: "up{job=\"weft\"} == 0 unless on () ((avg(weft_cluster_shut_down) or avg(last_over_time(weft_cluster_shut_down[30d]))) > 0.5)"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has been unreachable for five minutes"
          runbook: "docs/operating/alerts.md#weftagentdown"
      - alert: WeftDriveGone
        expr: "(weft_block_drive_gone == 1 or max by (drive) (weft_drive_data_missing == 1 and on (drive) weft_drive_condition{condition=~\"failed|absent\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftDriveGone\"}) and on () weft:leader_gap"
        labels:
          severity: critical
        annotations:
          summary: "drive {{ $labels.drive }} {{ with $labels.instance }}of {{ . }} is gone{{ else }}is gone, and the drive's data is not rebuilt yet{{ end }}"
          runbook: "docs/operating/alerts.md#weftdrivegone"
      - alert: WeftDriveErrors
        expr: "sum by (instance, drive) (increase(weft_block_errors_total[10m])) > 0"
        labels:
          severity: warning
        annotations:
          summary: "drive {{ $labels.drive }} of {{ $labels.instance }} failed {{ $value | humanize }} operations"
          runbook: "docs/operating/alerts.md#weftdriveerrors"
      - alert: WeftDriveSlow
        expr: "histogram_quantile(0.99, sum by (le, instance, drive) (rate(weft_block_operation_seconds_bucket{op=\"write\"}[5m]))) > 3 or (histogram_quantile(0.99, sum by (le, instance, drive) (rate(weft_block_operation_seconds_bucket{op=\"write\"}[5m]))) > 0.3 unless on (instance, drive) weft_drive_is_hdd == 1)"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "p99 write latency of drive {{ $labels.drive }} of {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          runbook: "docs/operating/alerts.md#weftdriveslow"
      - alert: WeftFencedWriter
        expr: "sum by (instance) (rate(weft_target_reservation_conflicts_total[2m])) > 0"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} keeps rejecting commands with Reservation Conflict"
          runbook: "docs/operating/alerts.md#weftfencedwriter"
      - alert: WeftHostErrors
        expr: "sum by (instance) (increase(weft_agent_host_errors_total[5m])) > 0"
        labels:
          severity: critical
        annotations:
          summary: "{{ $value | humanize }} host commands failed on {{ $labels.instance }}"
          runbook: "docs/operating/alerts.md#wefthosterrors"
      - alert: WeftMalformedPdus
        expr: "sum by (instance) (increase(weft_target_connections_terminated_total[10m])) > 10"
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} terminated {{ $value | humanize }} connections because of malformed PDUs"
          runbook: "docs/operating/alerts.md#weftmalformedpdus"
      - alert: WeftChecksumMismatch
        expr: "sum by (instance) (increase(weft_volume_checksum_mismatches_total[10m])) > 0"
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} read {{ $value | humanize }} blocks that did not match their checksum"
          runbook: "docs/operating/alerts.md#weftchecksummismatch"
      - alert: WeftNotRepaired
        expr: "sum by (instance) (increase(weft_volume_checksum_mismatches_total[1h])) - sum by (instance) (increase(weft_volume_repaired_blocks_total[1h])) - (sum by (instance) (increase(weft_volume_deferred_repairs_total[1h])) or 0 * sum by (instance) (increase(weft_volume_repaired_blocks_total[1h]))) > 1"
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has not repaired {{ $value | humanize }} blocks that did not match their checksum"
          runbook: "docs/operating/alerts.md#weftnotrepaired"
      - alert: WeftPoolFilling
        expr: "(max by (pool) (weft_pool_total_bytes) and on (pool) label_replace(weft_health_check{code=\"pool_nearly_full\"}, \"pool\", \"$1\", \"subject\", \"(.*)\")) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftPoolFilling\"}) and on () weft:leader_gap"
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "pool {{ $labels.pool }} is nearly full"
          runbook: "docs/operating/alerts.md#weftpoolfilling"
      - alert: WeftPoolFullSoon
        expr: "(max by (subject) (weft_health_check{code=\"pool_full_soon\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftPoolFullSoon\"}) and on () weft:leader_gap"
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "pool {{ $labels.subject }} will be full within about two weeks"
          runbook: "docs/operating/alerts.md#weftpoolfullsoon"
      - alert: WeftPoolFull
        expr: "(sum by (instance) (increase(weft_volume_capacity_exceeded_blocks_total[5m])) > 0 or max by (subject) (weft_health_check{code=\"pool_full\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftPoolFull\"}) and on () weft:leader_gap"
        labels:
          severity: critical
        annotations:
          summary: "{{ if $labels.subject }}pool {{ $labels.subject }} is full{{ else }}{{ $labels.instance }} rejected writes of {{ $value | humanize }} blocks because the pool is full{{ end }}"
          runbook: "docs/operating/alerts.md#weftpoolfull"
      - alert: WeftVolumeSilenced
        expr: "weft_agent_silenced_volumes > 0 unless on () (avg(weft_cluster_shut_down) > 0.5)"
        for: 5s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has lost the lease on {{ $value | humanize }} volumes because the drives do not respond"
          runbook: "docs/operating/alerts.md#weftvolumesilenced"
      - alert: WeftVolumeNotOpen
        expr: "weft_agent_opening_volumes > 0 unless on () (avg(weft_cluster_shut_down) > 0.5)"
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} owns {{ $value | humanize }} volumes that do not open"
          runbook: "docs/operating/alerts.md#weftvolumenotopen"
      - alert: WeftDriveSuspect
        expr: "weft_volume_suspect_drives > 0 unless on () (avg(weft_cluster_shut_down) > 0.5)"
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "volumes on {{ $labels.instance }} exclude {{ $value }} suspect drives"
          runbook: "docs/operating/alerts.md#weftdrivesuspect"
      - alert: WeftNoCheckpoints
        expr: "sum by (instance) (rate(weft_volume_user_bytes_total[30m])) > 1e6 unless sum by (instance) (rate(weft_volume_checkpoints_total[30m])) > 0"
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "volumes on {{ $labels.instance }} receive writes but complete no checkpoints"
          runbook: "docs/operating/alerts.md#weftnocheckpoints"
      - alert: WeftUpgradeNotFinished
        expr: "max(weft_agent_max_level) > max(weft_agent_cluster_level)"
        for: 7d
        labels:
          severity: warning
        annotations:
          summary: "an upgrade to cluster level {{ $value }} was started a week ago and is not finished"
          runbook: "docs/operating/alerts.md#weftupgradenotfinished"
      - alert: WeftMetadataOutdated
        expr: "(max by (subject) (weft_health_check{code=\"metadata_outdated\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftMetadataOutdated\"}) and on () weft:leader_gap"
        labels:
          severity: critical
        annotations:
          summary: "the metadata is older than drive {{ $labels.subject }}, and no volume is served"
          runbook: "docs/operating/alerts.md#weftmetadataoutdated"
      - alert: WeftVolumeLost
        expr: "(max by (subject) (weft_health_check{code=\"volume_lost\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftVolumeLost\"}) and on () weft:leader_gap"
        labels:
          severity: critical
        annotations:
          summary: "volume {{ $labels.subject }} has lost data"
          runbook: "docs/operating/alerts.md#weftvolumelost"
      - alert: WeftVolumeUnavailable
        expr: "(max by (subject) (weft_health_check{code=\"volume_unavailable\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftVolumeUnavailable\"}) and on () weft:leader_gap"
        for: 10s
        labels:
          severity: critical
        annotations:
          summary: "volume {{ $labels.subject }} is unavailable"
          runbook: "docs/operating/alerts.md#weftvolumeunavailable"
      - alert: WeftVolumeLocked
        expr: "(max by (subject) (weft_health_check{code=\"volume_locked\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftVolumeLocked\"}) and on () weft:leader_gap"
        for: 10s
        labels:
          severity: critical
        annotations:
          summary: "the owner of volume {{ $labels.subject }} lacks the cluster key"
          runbook: "docs/operating/alerts.md#weftvolumelocked"
      - alert: WeftBaseUnavailable
        expr: "(max by (subject) (weft_health_check{code=\"base_unavailable\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftBaseUnavailable\"}) and on () weft:leader_gap"
        for: 10s
        labels:
          severity: critical
        annotations:
          summary: "clone {{ $labels.subject }} cannot read the base volume"
          runbook: "docs/operating/alerts.md#weftbaseunavailable"
      - alert: WeftStoreUnavailable
        expr: "(max by (subject) (weft_health_check{code=\"store_unavailable\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftStoreUnavailable\"}) and on () weft:leader_gap"
        for: 10s
        labels:
          severity: critical
        annotations:
          summary: "volume {{ $labels.subject }} cannot read its shared blocks"
          runbook: "docs/operating/alerts.md#weftstoreunavailable"
      - alert: WeftFilterFailed
        expr: "(max by (subject) (weft_health_check{code=\"filter_failed\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftFilterFailed\"}) and on () weft:leader_gap"
        for: 10s
        labels:
          severity: critical
        annotations:
          summary: "the owner of volume {{ $labels.subject }} cannot run the volume's filters"
          runbook: "docs/operating/alerts.md#weftfilterfailed"
      - alert: WeftSecretLost
        expr: "(max by (subject) (weft_health_check{code=\"secret_lost\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftSecretLost\"}) and on () weft:leader_gap"
        labels:
          severity: critical
        annotations:
          summary: "the secrets of {{ $labels.subject }} were lost in a recovery, so connections fail"
          runbook: "docs/operating/alerts.md#weftsecretlost"
      - alert: WeftDataDamaged
        expr: "(max by (subject) (weft_health_check{code=~\"data_damaged|blocks_lost\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftDataDamaged\"}) and on () weft:leader_gap"
        labels:
          severity: critical
        annotations:
          summary: "volume {{ $labels.subject }} has damage that could not be repaired"
          runbook: "docs/operating/alerts.md#weftdatadamaged"
      - alert: WeftVolumeCritical
        expr: "(max by (subject) (weft_health_check{code=\"volume_critical\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftVolumeCritical\"}) and on () weft:leader_gap"
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "volume {{ $labels.subject }} has no failure to spare"
          runbook: "docs/operating/alerts.md#weftvolumecritical"
      - alert: WeftVolumeDegraded
        expr: "(max by (subject) (weft_health_check{code=~\"volume_degraded|shared_domain|no_server_to_spare\", severity=\"warning\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftVolumeDegraded\"}) and on () weft:leader_gap"
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "volume {{ $labels.subject }} is degraded"
          runbook: "docs/operating/alerts.md#weftvolumedegraded"
      - alert: WeftHealingBlocked
        expr: "(max by (subject) (weft_health_check{code=\"healing_blocked\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftHealingBlocked\"}) and on () weft:leader_gap"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "the data of volume {{ $labels.subject }} cannot be rebuilt or moved"
          runbook: "docs/operating/alerts.md#wefthealingblocked"
      - alert: WeftProtectionGap
        expr: "(max by (subject) (weft_health_check{code=\"protection_gap\", severity=\"warning\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftProtectionGap\"}) and on () weft:leader_gap"
        for: 2h
        labels:
          severity: warning
        annotations:
          summary: "the data of volume {{ $labels.subject }} has had less protection than configured for two hours"
          runbook: "docs/operating/alerts.md#weftprotectiongap"
      - alert: WeftNodeDown
        expr: "(max by (subject) (weft_health_check{code=\"node_down\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftNodeDown\"}) and on () weft:leader_gap"
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "node {{ $labels.subject }} is down"
          runbook: "docs/operating/alerts.md#weftnodedown"
      - alert: WeftMaintenanceLong
        expr: "(max by (subject) (weft_health_check{code=\"node_maintenance\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftMaintenanceLong\"}) and on () weft:leader_gap"
        for: 8h
        labels:
          severity: warning
        annotations:
          summary: "node {{ $labels.subject }} has been in maintenance for eight hours"
          runbook: "docs/operating/alerts.md#weftmaintenancelong"
      - alert: WeftDriveFailed
        expr: "(max by (subject) (weft_health_check{code=~\"drive_failed|drive_absent|drive_left_out\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftDriveFailed\"}) and on () weft:leader_gap"
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "drive {{ $labels.subject }} has failed or is absent"
          runbook: "docs/operating/alerts.md#weftdrivefailed"
      - alert: WeftDriveOutdated
        expr: "(max by (subject) (weft_health_check{code=\"drive_outdated\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftDriveOutdated\"}) and on () weft:leader_gap"
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "drive {{ $labels.subject }} lacks recent writes"
          runbook: "docs/operating/alerts.md#weftdriveoutdated"
      - alert: WeftDriveUnreachable
        expr: "(max by (subject) (weft_health_check{code=~\"drive_unreachable|drive_path_down\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftDriveUnreachable\"}) and on () weft:leader_gap"
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "agents cannot reach drive {{ $labels.subject }}"
          runbook: "docs/operating/alerts.md#weftdriveunreachable"
      - alert: WeftDriveUnhealthy
        expr: "(max by (subject) (weft_health_check{code=~\"drive_slow|drive_errors\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftDriveUnhealthy\"}) and on () weft:leader_gap"
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "drive {{ $labels.subject }} is slow or beyond its error budget"
          runbook: "docs/operating/alerts.md#weftdriveunhealthy"
      - alert: WeftDriveReadOnly
        expr: "(max by (subject) (weft_health_check{code=\"drive_read_only\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftDriveReadOnly\"}) and on () weft:leader_gap"
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "drive {{ $labels.subject }} refuses writes"
          runbook: "docs/operating/alerts.md#weftdrivereadonly"
      - alert: WeftDriveSmartWarning
        expr: "(max by (subject) (weft_health_check{code=\"drive_smart\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftDriveSmartWarning\"}) and on () weft:leader_gap"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "drive {{ $labels.subject }} reports wear, media errors or a critical warning"
          runbook: "docs/operating/alerts.md#weftdrivesmartwarning"
      - alert: WeftGuestWithoutPath
        expr: "(weft_agent_adapter_guests_without_path > 0 or weft_adapter_guests_without_path > 0) unless on () ((avg(weft_cluster_shut_down) or avg(last_over_time(weft_cluster_shut_down[30d]))) > 0.5)"
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "guests of the adapter {{ $labels.instance }} cannot reach their volumes"
          runbook: "docs/operating/alerts.md#weftguestwithoutpath"
      - alert: WeftAdapterDown
        expr: "(max by (subject) (weft_health_check{code=\"adapter_down\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftAdapterDown\"}) and on () weft:leader_gap"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "adapter {{ $labels.subject }} does not reply at its management address"
          runbook: "docs/operating/alerts.md#weftadapterdown"
      - alert: WeftDriveLeftOver
        expr: "(max by (subject) (weft_health_check{code=~\"drive_out|drive_draining|drive_drained\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftDriveLeftOver\"}) and on () weft:leader_gap"
        for: 1d
        labels:
          severity: info
        annotations:
          summary: "drive {{ $labels.subject }} has been out, draining or drained for a day"
          runbook: "docs/operating/alerts.md#weftdriveleftover"
      - alert: WeftAgentNotReporting
        expr: "(max by (subject) (weft_health_check{code=\"agent_not_reporting\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftAgentNotReporting\"}) and on () weft:leader_gap"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "node {{ $labels.subject }} sends no health reports"
          runbook: "docs/operating/alerts.md#weftagentnotreporting"
      - alert: WeftVoterUnhealthy
        expr: "(max by (subject) (weft_health_check{code=~\"raft_stopped|voter_down|voter_lagging\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftVoterUnhealthy\"}) and on () weft:leader_gap"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "the Raft member on {{ $labels.subject }} is down, lags or cannot persist"
          runbook: "docs/operating/alerts.md#weftvoterunhealthy"
      - alert: WeftNoVoterToSpare
        expr: "(max(weft_health_check{code=\"no_voter_to_spare\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftNoVoterToSpare\"}) and on () weft:leader_gap"
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "the cluster loses the Raft leader if one more voter fails"
          runbook: "docs/operating/alerts.md#weftnovotertospare"
      - alert: WeftTooFewVoters
        expr: "(max by (code, subject) (weft_health_check{code=~\"too_few_voters|no_tiebreaker\", severity=\"warning\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftTooFewVoters\"}) and on () weft:leader_gap"
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ if eq $labels.code \"no_tiebreaker\" }}the cluster of two servers has no third voter{{ else }}the cluster has {{ $labels.subject }} configured voters{{ end }}"
          runbook: "docs/operating/alerts.md#wefttoofewvoters"
      - alert: WeftTaskFailed
        expr: "weft_task_failures > 0"
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "a vital task of {{ $labels.instance }} has failed"
          runbook: "docs/operating/alerts.md#wefttaskfailed"
      - alert: WeftTaskKeepsFailing
        expr: "(max by (subject) (weft_health_check{code=\"task_failed\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftTaskKeepsFailing\"}) and on () weft:leader_gap"
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "the agent on {{ $labels.subject }} runs without a vital task"
          runbook: "docs/operating/alerts.md#wefttaskkeepsfailing"
      - alert: WeftDataDirFull
        expr: "(max by (subject) (weft_health_check{code=\"data_dir_full\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftDataDirFull\"}) and on () weft:leader_gap"
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "the data directory of {{ $labels.subject }} is full"
          runbook: "docs/operating/alerts.md#weftdatadirfull"
      - alert: WeftDataDirFilling
        expr: "(max by (subject) (weft_health_check{code=\"data_dir_nearly_full\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftDataDirFilling\"}) and on () weft:leader_gap"
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "the data directory of {{ $labels.subject }} is nearly full"
          runbook: "docs/operating/alerts.md#weftdatadirfilling"
      - alert: WeftPoolOvercommitted
        expr: "(max by (subject) (weft_health_check{code=\"pool_overcommitted\", severity=\"warning\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftPoolOvercommitted\"}) and on () weft:leader_gap"
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "pool {{ $labels.subject }} is filling up and is smaller than its volumes"
          runbook: "docs/operating/alerts.md#weftpoolovercommitted"
      - alert: WeftPoolGeometry
        expr: "(max by (subject) (weft_health_check{code=\"pool_geometry\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftPoolGeometry\"}) and on () weft:leader_gap"
        for: 1d
        labels:
          severity: info
        annotations:
          summary: "the default erasure code of pool {{ $labels.subject }} does not fit"
          runbook: "docs/operating/alerts.md#weftpoolgeometry"
      - alert: WeftQuarantineLarge
        expr: "(max by (subject) (weft_health_check{code=\"quarantine_large\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftQuarantineLarge\"}) and on () weft:leader_gap"
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "pool {{ $labels.subject }} has much space in quarantine"
          runbook: "docs/operating/alerts.md#weftquarantinelarge"
      - alert: WeftFastPoolDown
        expr: "(max by (subject) (weft_health_check{code=\"fast_pool_down\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftFastPoolDown\"}) and on () weft:leader_gap"
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "fast pool {{ $labels.subject }} takes no writes"
          runbook: "docs/operating/alerts.md#weftfastpooldown"
      - alert: WeftFastPoolSmall
        expr: "(max by (subject) (weft_health_check{code=\"fast_pool_small\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftFastPoolSmall\"}) and on () weft:leader_gap"
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "fast pool {{ $labels.subject }} is too small for the pools behind it"
          runbook: "docs/operating/alerts.md#weftfastpoolsmall"
      - alert: WeftZonesShort
        expr: "(max by (subject) (weft_health_check{code=\"zones_short\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftZonesShort\"}) and on () weft:leader_gap"
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "the drives of zoned pool {{ $labels.subject }} allow too few open zones for its volumes"
          runbook: "docs/operating/alerts.md#weftzonesshort"
      - alert: WeftDriveClassRefused
        expr: "(max by (subject) (weft_health_check{code=\"drive_class_refused\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftDriveClassRefused\"}) and on () weft:leader_gap"
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "drive {{ $labels.subject }} cannot take its configured class"
          runbook: "docs/operating/alerts.md#weftdriveclassrefused"
      - alert: WeftLunUnreserved
        expr: "(max by (subject) (weft_health_check{code=\"drive_unreserved\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftLunUnreserved\"}) and on () weft:leader_gap"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "other servers can write the LUN of drive {{ $labels.subject }}"
          runbook: "docs/operating/alerts.md#weftlununreserved"
      - alert: WeftDiskShared
        expr: "(max by (subject) (weft_health_check{code=\"drive_disk_shared\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftDiskShared\"}) and on () weft:leader_gap"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "drive {{ $labels.subject }} shares its disk with another drive"
          runbook: "docs/operating/alerts.md#weftdiskshared"
      - alert: WeftArrayShared
        expr: "(max by (subject) (weft_health_check{code=\"drive_array_shared\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftArrayShared\"}) and on () weft:leader_gap"
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "drive {{ $labels.subject }} shares its array with another server"
          runbook: "docs/operating/alerts.md#weftarrayshared"
      - alert: WeftDriveUnused
        expr: "(max by (subject) (weft_health_check{code=\"drive_unused\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftDriveUnused\"}) and on () weft:leader_gap"
        for: 30m
        labels:
          severity: info
        annotations:
          summary: "no pool takes drive {{ $labels.subject }}"
          runbook: "docs/operating/alerts.md#weftdriveunused"
      - alert: WeftClusterOpen
        expr: "(max by (subject) (weft_health_check{code=~\"cluster_open|security_unfinished\", severity=\"warning\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftClusterOpen\"}) and on () weft:leader_gap"
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "any client that reaches node {{ $labels.subject }} can read and delete all data"
          runbook: "docs/operating/alerts.md#weftclusteropen"
      - alert: WeftKeyMissing
        expr: "(max by (subject) (weft_health_check{code=\"key_missing\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftKeyMissing\"}) and on () weft:leader_gap"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "node {{ $labels.subject }} lacks a cluster key"
          runbook: "docs/operating/alerts.md#weftkeymissing"
      - alert: WeftSharedOvercommitted
        expr: "(max by (subject) (weft_health_check{code=\"shared_overcommitted\", severity=\"warning\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftSharedOvercommitted\"}) and on () weft:leader_gap"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "pool {{ $labels.subject }} has no room for overwrites of its shared blocks"
          runbook: "docs/operating/alerts.md#weftsharedovercommitted"
      - alert: WeftDedupStalled
        expr: "(max by (subject) (weft_health_check{code=\"dedup_stalled\", severity=\"warning\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftDedupStalled\"}) and on () weft:leader_gap"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "the de-duplication of {{ $labels.subject }} makes no progress"
          runbook: "docs/operating/alerts.md#weftdedupstalled"
      - alert: WeftRdmaFault
        expr: "(max by (subject) (weft_health_check{code=\"rdma_fault\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftRdmaFault\"}) and on () weft:leader_gap"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "node {{ $labels.subject }} cannot use RDMA fully"
          runbook: "docs/operating/alerts.md#weftrdmafault"
      - alert: WeftFilterMissing
        expr: "(max by (subject) (weft_health_check{code=\"filter_missing\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftFilterMissing\"}) and on () weft:leader_gap"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "node {{ $labels.subject }} lacks a filter"
          runbook: "docs/operating/alerts.md#weftfiltermissing"
      - alert: WeftWritesLost
        expr: "(max by (subject) (weft_health_check{code=\"writes_lost\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftWritesLost\"}) and on () weft:leader_gap"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "cached writes to volume {{ $labels.subject }} have failed unnoticed"
          runbook: "docs/operating/alerts.md#weftwriteslost"
      - alert: WeftVolumeInDoubt
        expr: "(max by (subject) (weft_health_check{code=\"volume_in_doubt\", severity=\"warning\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftVolumeInDoubt\"}) and on () weft:leader_gap"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "volume {{ $labels.subject }} may lack writes, so its replication and retention wait"
          runbook: "docs/operating/alerts.md#weftvolumeindoubt"
      - alert: WeftScheduleStalled
        expr: "(max by (subject) (weft_health_check{code=\"schedule_stalled\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftScheduleStalled\"}) and on () weft:leader_gap"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "the schedule of volume {{ $labels.subject }} takes no snapshots"
          runbook: "docs/operating/alerts.md#weftschedulestalled"
      - alert: WeftCertificateExpiring
        expr: "(max by (subject) (weft_health_check{code=~\"certificate_expiring|credential_expiring\", severity=\"warning\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftCertificateExpiring\"}) and on () weft:leader_gap"
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "the certificate of {{ $labels.subject }} expires soon"
          runbook: "docs/operating/alerts.md#weftcertificateexpiring"
      - alert: WeftAuthorityExposed
        expr: "(max by (subject) (weft_health_check{code=~\"authority_exposed\", severity=\"warning\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftAuthorityExposed\"}) and on () weft:leader_gap"
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "a removed node may have the key of {{ $labels.subject }}"
          runbook: "docs/operating/alerts.md#weftauthorityexposed"
      - alert: WeftSecretExposed
        expr: "(max by (subject) (weft_health_check{code=\"secret_exposed\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftSecretExposed\"}) and on () weft:leader_gap"
        for: 1d
        labels:
          severity: warning
        annotations:
          summary: "a removed node or a revoked credential has known the secret of {{ $labels.subject }}"
          runbook: "docs/operating/alerts.md#weftsecretexposed"
      - alert: WeftAccessDenied
        expr: "sum by (port) (increase(weft_access_denied_total{reason!=\"not_known_yet\"}[10m])) > 20"
        labels:
          severity: warning
        annotations:
          summary: "agents keep refusing peers at the {{ $labels.port }} port"
          runbook: "docs/operating/alerts.md#weftaccessdenied"
      - alert: WeftVolumeUnverified
        expr: "(max by (subject) (weft_health_check{code=\"volume_unverified\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftVolumeUnverified\"}) and on () weft:leader_gap"
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "volume {{ $labels.subject }} was recovered, and the scrub has not finished"
          runbook: "docs/operating/alerts.md#weftvolumeunverified"
      - alert: WeftScrubOverdue
        expr: "(max by (subject) (weft_health_check{code=\"scrub_overdue\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftScrubOverdue\"}) and on () weft:leader_gap"
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "volume {{ $labels.subject }} has not been verified within the scrub period"
          runbook: "docs/operating/alerts.md#weftscruboverdue"
      - alert: WeftSecretRotationUnfinished
        expr: "(max by (subject) (weft_health_check{code=\"secret_rotating\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftSecretRotationUnfinished\"}) and on () weft:leader_gap"
        for: 1d
        labels:
          severity: warning
        annotations:
          summary: "the former secrets of {{ $labels.subject }} are still valid a day after a rotation began"
          runbook: "docs/operating/alerts.md#weftsecretrotationunfinished"
      - alert: WeftHostWithoutSecret
        expr: "(max by (subject) (weft_health_check{code=~\"adapter_without_secret|host_readmitted|host_without_secret\", severity!=\"note\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftHostWithoutSecret\"}) and on () weft:leader_gap"
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.subject }} is attached without a secret"
          runbook: "docs/operating/alerts.md#wefthostwithoutsecret"
      - alert: WeftMixedVersions
        expr: "(max(weft_health_check{code=\"mixed_versions\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftMixedVersions\"}) and on () weft:leader_gap"
        for: 1d
        labels:
          severity: warning
        annotations:
          summary: "the agents have run different versions for a day"
          runbook: "docs/operating/alerts.md#weftmixedversions"
      - alert: WeftNoRoomForFailure
        expr: "(max by (subject) (weft_health_check{code=~\"rebuild_room_used|outage_capacity\", severity=\"warning\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftNoRoomForFailure\"}) and on () weft:leader_gap"
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "pool {{ $labels.subject }} holds more data than would fit after a failure"
          runbook: "docs/operating/alerts.md#weftnoroomforfailure"
      - alert: WeftWritesWaitForSpace
        expr: "(max by (subject) (weft_health_check{code=\"writes_wait_for_space\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftWritesWaitForSpace\"}) and on () weft:leader_gap"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "writes in pool {{ $labels.subject }} wait for compaction"
          runbook: "docs/operating/alerts.md#weftwriteswaitforspace"
      - alert: WeftCopyStalled
        expr: "(max by (subject) (weft_health_check{code=\"copy_stalled\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftCopyStalled\"}) and on () weft:leader_gap"
        for: 30m
        labels:
          severity: info
        annotations:
          summary: "the copy into volume {{ $labels.subject }} makes no progress"
          runbook: "docs/operating/alerts.md#weftcopystalled"
      - alert: WeftTooManyBands
        expr: "(max by (subject) (weft_health_check{code=\"too_many_bands\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftTooManyBands\"}) and on () weft:leader_gap"
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "volume {{ $labels.subject }} is near its largest number of bands"
          runbook: "docs/operating/alerts.md#wefttoomanybands"
      - alert: WeftSmallCluster
        expr: "(max by (subject) (weft_health_check{code=~\"no_failover|no_spare_domain\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftSmallCluster\"}) and on () weft:leader_gap"
        for: 30m
        labels:
          severity: info
        annotations:
          summary: "{{ $labels.subject }} lacks a spare server"
          runbook: "docs/operating/alerts.md#weftsmallcluster"
      - alert: WeftRoomDown
        expr: "(max by (subject) (weft_health_check{code=\"room_down\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftRoomDown\"}) and on () weft:leader_gap"
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "room {{ $labels.subject }} is down or cut off"
          runbook: "docs/operating/alerts.md#weftroomdown"
      - alert: WeftNoRoomToSpare
        expr: "(max by (subject) (weft_health_check{code=\"no_room_to_spare\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftNoRoomToSpare\"}) and on () weft:leader_gap"
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "volume {{ $labels.subject }} would stop without one of the two rooms"
          runbook: "docs/operating/alerts.md#weftnoroomtospare"
      - alert: WeftClockSkew
        expr: "(max by (subject) (weft_health_check{code=\"clock_skew\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftClockSkew\"}) and on () weft:leader_gap"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "the clock of node {{ $labels.subject }} is wrong"
          runbook: "docs/operating/alerts.md#weftclockskew"
      - alert: WeftNodeUnreachable
        expr: "(max by (subject) (weft_health_check{code=\"node_unreachable\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftNodeUnreachable\"}) and on () weft:leader_gap"
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "the data port of node {{ $labels.subject }} cannot be used"
          runbook: "docs/operating/alerts.md#weftnodeunreachable"
      - alert: WeftLinkFault
        expr: "(max by (subject) (weft_health_check{code=\"link_fault\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftLinkFault\"}) and on () weft:leader_gap"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "the link from {{ $labels.subject }} is faulty"
          runbook: "docs/operating/alerts.md#weftlinkfault"
      - alert: WeftNodeFlapping
        expr: "(max by (subject) (weft_health_check{code=\"node_flapping\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftNodeFlapping\"}) and on () weft:leader_gap"
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "node {{ $labels.subject }} keeps failing"
          runbook: "docs/operating/alerts.md#weftnodeflapping"
      - alert: WeftKeyNotStored
        expr: "(max by (subject) (weft_health_check{code=\"key_not_stored\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftKeyNotStored\"}) and on () weft:leader_gap"
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "node {{ $labels.subject }} would lose a cluster key in a restart"
          runbook: "docs/operating/alerts.md#weftkeynotstored"
      - alert: WeftRepositoryFailing
        expr: "(max by (subject) (weft_health_check{code=\"repository_failing\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftRepositoryFailing\"}) and on () weft:leader_gap"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "backup repository {{ $labels.subject }} cannot be used"
          runbook: "docs/operating/alerts.md#weftrepositoryfailing"
      - alert: WeftBackupFailed
        expr: "(max by (subject) (weft_health_check{code=\"backup_failed\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftBackupFailed\"}) and on () weft:leader_gap"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "the backup of volume {{ $labels.subject }} fails"
          runbook: "docs/operating/alerts.md#weftbackupfailed"
      - alert: WeftBackupOverdue
        expr: "(max by (subject) (weft_health_check{code=\"backup_overdue\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftBackupOverdue\"}) and on () weft:leader_gap"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "the backup of volume {{ $labels.subject }} is overdue"
          runbook: "docs/operating/alerts.md#weftbackupoverdue"
      - alert: WeftBackupsStopped
        expr: "(max by (subject) (weft_health_check{code=\"backups_stopped\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftBackupsStopped\"}) and on () weft:leader_gap"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "volume {{ $labels.subject }} is no longer backed up"
          runbook: "docs/operating/alerts.md#weftbackupsstopped"
      - alert: WeftBackupDamaged
        expr: "(max by (subject) (weft_health_check{code=\"backup_damaged\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftBackupDamaged\"}) and on () weft:leader_gap"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "volume {{ $labels.subject }} has damaged backups"
          runbook: "docs/operating/alerts.md#weftbackupdamaged"
      - alert: WeftReplicationFailing
        expr: "(max by (subject) (weft_health_check{code=\"replication_failing\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftReplicationFailing\"}) and on () weft:leader_gap"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "replication {{ $labels.subject }} fails"
          runbook: "docs/operating/alerts.md#weftreplicationfailing"
      - alert: WeftReplicationBehind
        expr: "(max by (subject) (weft_health_check{code=\"replication_behind\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftReplicationBehind\"}) and on () weft:leader_gap"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "replication {{ $labels.subject }} has missed a recovery point"
          runbook: "docs/operating/alerts.md#weftreplicationbehind"
      - alert: WeftReplicationPointOld
        expr: "(max by (subject) (weft_health_check{code=\"replication_point_old\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftReplicationPointOld\"}) and on () weft:leader_gap"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "the other site has stopped copying replication {{ $labels.subject }}"
          runbook: "docs/operating/alerts.md#weftreplicationpointold"
      - alert: WeftShareUnavailable
        expr: "(max by (subject) (weft_health_check{code=\"share_unavailable\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftShareUnavailable\"}) and on () weft:leader_gap"
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "share {{ $labels.subject }} is not served"
          runbook: "docs/operating/alerts.md#weftshareunavailable"
      - alert: WeftShareImpaired
        expr: "(max by (subject) (weft_health_check{code=\"share_impaired\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftShareImpaired\"}) and on () weft:leader_gap"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "share {{ $labels.subject }} has a fault"
          runbook: "docs/operating/alerts.md#weftshareimpaired"
      - alert: WeftShareWithoutStandby
        expr: "(max by (subject) (weft_health_check{code=\"share_without_standby\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftShareWithoutStandby\"}) and on () weft:leader_gap"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "no other node could take over share {{ $labels.subject }}"
          runbook: "docs/operating/alerts.md#weftsharewithoutstandby"
      - alert: WeftShareNearlyFull
        expr: "(max by (subject) (weft_health_check{code=\"share_nearly_full\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftShareNearlyFull\"}) and on () weft:leader_gap"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "share {{ $labels.subject }} is nearly full"
          runbook: "docs/operating/alerts.md#weftsharenearlyfull"
      - alert: WeftAgentStarved
        expr: "(max by (subject) (weft_health_check{code=\"agent_starved\", severity=\"warning\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftAgentStarved\"}) and on () weft:leader_gap"
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "the agent on {{ $labels.subject }} is starved of CPU or memory"
          runbook: "docs/operating/alerts.md#weftagentstarved"
      - alert: WeftNoWorkingMajority
        expr: "(max(weft_health_check{code=\"no_working_majority\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftNoWorkingMajority\"}) and on () weft:leader_gap"
        for: 15s
        labels:
          severity: critical
        annotations:
          summary: "too few voters can store a Raft entry"
          runbook: "docs/operating/alerts.md#weftnoworkingmajority"
      - alert: WeftSystemDiskStalled
        expr: "(max by (subject) (weft_health_check{code=\"system_disk_stalled\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftSystemDiskStalled\"}) and on () weft:leader_gap"
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "the disk of the data directory of {{ $labels.subject }} does not complete writes"
          runbook: "docs/operating/alerts.md#weftsystemdiskstalled"
      - alert: WeftClusterStillShutDown
        expr: "(avg(weft_cluster_shut_down) > 0.5 or max(weft_health_check{code=\"cluster_shut_down\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftClusterStillShutDown\"}) and on () weft:leader_gap"
        for: 1d
        labels:
          severity: warning
        annotations:
          summary: "agents have run for a day, and the cluster is still shut down"
          runbook: "docs/operating/alerts.md#weftclusterstillshutdown"
      - alert: WeftReceiverFailing
        expr: "(max by (subject) (weft_health_check{code=\"receiver_failing\"})) or max without (alertname, alertstate, severity) (ALERTS{alertname=\"WeftReceiverFailing\"}) and on () weft:leader_gap"
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "receiver {{ $labels.subject }} cannot be notified"
          runbook: "docs/operating/alerts.md#weftreceiverfailing"
