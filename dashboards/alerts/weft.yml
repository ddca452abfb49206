# Generated from ../source/alerts.toml: see README.md.
groups:
  - name: weft
    rules:
      - alert: WeftNoLeader
        expr: "sum(weft_raft_is_leader) < 1 or absent(weft_raft_is_leader)"
        for: 15s
        labels:
          severity: critical
        annotations:
          summary: "the metadata service has no leader"
          runbook: "docs/operating/alerts.md#weftnoleader"
      - alert: WeftMemberBehind
        expr: "scalar(max(weft_raft_applied_index)) - weft_raft_applied_index > 1000"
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
        expr: "up{job=\"weft\"} == 0"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has been unreachable for five minutes"
          runbook: "docs/operating/alerts.md#weftagentdown"
      - alert: WeftDriveGone
        expr: "weft_block_drive_gone == 1"
        labels:
          severity: critical
        annotations:
          summary: "drive {{ $labels.drive }} of {{ $labels.instance }} is gone"
          runbook: "docs/operating/alerts.md#weftdrivegone"
      - alert: WeftDriveErrors
        expr: "sum by (instance, drive) (increase(weft_block_errors_total[10m])) > 0"
        labels:
          severity: warning
        annotations:
          summary: "drive {{ $labels.drive }} of {{ $labels.instance }} failed {{ $value | humanize }} operations"
          runbook: "docs/operating/alerts.md#weftdriveerrors"
      - alert: WeftDriveSlow
        expr: "histogram_quantile(0.99, sum by (le, instance, drive) (rate(weft_block_operation_seconds_bucket{op=\"write\"}[5m]))) > 0.3"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "p99 write latency of drive {{ $labels.drive }} of {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          runbook: "docs/operating/alerts.md#weftdriveslow"
      - alert: WeftFencedWriter
        expr: "sum by (instance) (rate(weft_target_reservation_conflicts_total[5m])) > 0"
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
        expr: "sum by (instance) (increase(weft_volume_checksum_mismatches_total[1h])) - sum by (instance) (increase(weft_volume_repaired_blocks_total[1h])) > 1"
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has not repaired {{ $value | humanize }} blocks that did not match their checksum"
          runbook: "docs/operating/alerts.md#weftnotrepaired"
      - alert: WeftPoolFilling
        expr: "max by (pool) (weft_metadata_pool_available_bytes / weft_metadata_pool_capacity_bytes) < 0.1"
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "pool {{ $labels.pool }} has {{ $value | humanizePercentage }} of its capacity left for host writes"
          runbook: "docs/operating/alerts.md#weftpoolfilling"
      - alert: WeftPoolFull
        expr: "sum by (instance) (increase(weft_volume_capacity_exceeded_blocks_total[5m])) > 0"
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} rejected writes of {{ $value | humanize }} blocks because the pool is full"
          runbook: "docs/operating/alerts.md#weftpoolfull"
      - alert: WeftVolumeSilenced
        expr: "weft_agent_silenced_volumes > 0"
        for: 5s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has lost the lease on {{ $value | humanize }} volumes because their drives do not respond"
          runbook: "docs/operating/alerts.md#weftvolumesilenced"
      - alert: WeftVolumeNotOpen
        expr: "weft_agent_opening_volumes > 0"
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} cannot open {{ $value | humanize }} volumes that it owns"
          runbook: "docs/operating/alerts.md#weftvolumenotopen"
      - alert: WeftDriveSuspect
        expr: "weft_volume_suspect_drives > 0"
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
