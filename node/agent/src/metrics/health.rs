//! The metrics of the cluster's health and of single volumes.
//!
//! They are written anew for each scrape and never recorded, so a series ends as soon as its volume is deleted or
//! moves, its check passes, or this agent stops leading.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;

use metrics_exporter_prometheus::formatting::{sanitize_label_value, write_help_line, write_type_line};
use weft_health::ClusterHealth;
use weft_proto::id::VolumeId;
use weft_state::ClusterMap;
use weft_state::map::{Drive, DriveCondition, DriveState};
use weft_state::redundancy::VolumeHealth;
use weft_state::report::AgentReport;
use weft_volume::engine::HostIo;

/// Most volumes for which an owner exports series, up to eleven for each.
const OWNED_VOLUMES_MAX: usize = 250;
/// Most volumes for which the leader exports series, two for each.
const ASSESSED_VOLUMES_MAX: usize = 1000;

weft_proto::metrics! {
    STATUS = "weft_health_status", Gauge, "", [],
        "Verdict of `weft health`: 0 ok, 1 warning, 2 error. Only the leader exports this metric.";
    CHECK = "weft_health_check", Gauge, "", ["code", "severity", "subject"],
        "1 for each volume, drive, node or pool that a check of `weft health` names, up to 100 for each check. \
         Only the leader exports this metric.";
    VOLUMES = "weft_health_volumes", Gauge, "volumes", ["health"],
        "Volumes by health: healthy, degraded, critical, unavailable or lost. Only the leader exports this metric.";
    RECOVERY_REMAINING = "weft_recovery_remaining_bytes", Gauge, "bytes", ["kind"],
        "Chunks that are left to move, by kind: rebuild, drain, reencode, rebalance, or waiting (on absent \
         drives that are not out yet). Only the leader exports this metric.";
    RECOVERY_RATE = "weft_recovery_bytes_per_second", Gauge, "bytes per second", [],
        "Rate at which all owners have moved chunks in the last five seconds. Only the leader exports this metric.";
    DRIVE_CONDITION = "weft_drive_condition", Gauge, "", ["drive", "condition"],
        "1 for each drive, with its condition as the cluster sees it: normal, slow, unreachable, absent, failed \
         or node_down. Only the leader exports this metric.";
    DRIVE_LEAVING = "weft_drive_leaving", Gauge, "", ["drive"],
        "1 if a drive is out, failed or being drained, otherwise 0. Only the leader exports this metric.";
    DRIVE_DATA_MISSING = "weft_drive_data_missing", Gauge, "", ["drive"],
        "1 while a drive is missing and volumes have data on it that is not rebuilt yet, otherwise 0. Only the \
         leader exports this metric.";
    POOL_TOTAL = "weft_pool_total_bytes", Gauge, "bytes", ["pool"],
        "Data that hosts can store on a pool's drives in service, without parity. Only the leader exports this metric.";
    POOL_STORED = "weft_pool_stored_bytes", Gauge, "bytes", ["pool"],
        "Data that hosts have stored in a pool, without parity. Only the leader exports this metric.";
    POOL_FREE = "weft_pool_free_bytes", Gauge, "bytes", ["pool"],
        "Data that hosts can still add to a pool, without parity. Only the leader exports this metric.";
    POOL_GUARANTEED = "weft_pool_guaranteed_bytes", Gauge, "bytes", ["pool"],
        "Data for which a pool has set space aside, and which guaranteed volumes have not stored yet. Only the leader exports this metric.";
    POOL_OUTAGE = "weft_pool_outage_bytes", Gauge, "bytes", ["pool"],
        "Data that hosts can go on overwriting in a pool while one server is down. Only the leader exports this metric.";
    POOL_REBUILD_ROOM = "weft_pool_rebuild_room_bytes", Gauge, "bytes", ["pool"],
        "The part of a pool's capacity that a rebuild would need. Only the leader exports this metric.";
    POOL_PROVISIONED = "weft_pool_provisioned_bytes", Gauge, "bytes", ["pool"],
        "Sum of the sizes of a pool's volumes. Only the leader exports this metric.";
    POOL_GROWTH = "weft_pool_growth_bytes_per_day", Gauge, "bytes per day", ["pool"],
        "Data by which a pool grows in a day, once it has two days of history. Only the leader exports this metric.";
    POOL_FULL_IN = "weft_pool_full_in_seconds", Gauge, "seconds", ["pool"],
        "Time until a growing pool is full, if that is less than ten years. Only the leader exports this metric.";
    POOL_TIER_FILL = "weft_pool_tier_fill_ratio", Gauge, "", ["pool", "tier"],
        "Share of the drives that is allocated, for a pool with a fast pool, by tier: fast or capacity. Only the leader \
         exports this metric.";
    POOL_SHARED = "weft_pool_shared_bytes", Gauge, "bytes", ["pool"],
        "Space that a pool's shared blocks would take in their volumes, without parity. Overwriting them needs it again. \
         Only the leader exports this metric, for pools with de-duplication.";
    POOL_SAVED = "weft_pool_dedup_saved_bytes", Gauge, "bytes", ["pool"],
        "Space that de-duplication saves in a pool, without parity. Only the leader exports this metric.";
    VOLUME_HEALTH = "weft_volume_health", Gauge, "", ["volume"],
        "Health of a volume: 0 healthy, 1 degraded, 2 critical, 3 unavailable, 4 lost. The leader exports this metric \
         for up to 1,000 volumes, the least healthy first.";
    VOLUME_SPARE = "weft_volume_failures_to_spare", Gauge, "failure domains", ["volume"],
        "Further failure domains that a volume can lose. The leader exports this metric for up to 1,000 volumes, the \
         least healthy first.";
    MAY_FAIL = "weft_health_may_fail", Gauge, "failures", ["unit", "outcome"],
        "Further `racks`, `servers` or `drives` that may fail with the data of every volume `intact`, or with every volume \
         `served`. Only the leader exports this metric.";
    CLOCK_OFFSET = "weft_node_clock_offset_seconds", Gauge, "seconds", ["server"],
        "How far a node's clock is ahead of the cluster time, to within two seconds. Only the leader exports this metric.";
    BACKUP_TIME = "weft_backup_newest_timestamp_seconds", Gauge, "seconds", ["volume", "repository"],
        "The time that a volume's newest scheduled backup holds, or 0 if it has none yet. The leader exports up to \
         1,000, the oldest first.";
    BACKUP_FAILING = "weft_backup_failing", Gauge, "", ["volume", "repository"],
        "1 if a volume's last scheduled backup or verification has failed, or its repository cannot be opened, \
         otherwise 0. The leader exports this metric for the same volumes.";
    REPLICATION_LAG = "weft_replication_lag_seconds", Gauge, "seconds", ["replication"],
        "The age of a replication's recovery point, at the site of the replicas. The leader exports up to 1,000, the oldest \
         first. A replication has no series before its first copy has finished.";
    REPLICATION_LEFT = "weft_replication_left_bytes", Gauge, "bytes", ["replication"],
        "The data that a replication's running cycle has left to copy. The leader exports this metric at the site of the replicas.";
    REPLICATION_RATE = "weft_replication_bytes_per_second", Gauge, "bytes", ["replication"],
        "The rate of a replication's running cycle, or 0 between cycles. The leader exports this metric at the site of the replicas.";
    SHARE_SERVING = "weft_share_serving", Gauge, "", ["share"],
        "1 if a share that should be served is served, otherwise 0. The leader exports this metric for up to 1,000 shares, those that \
         are not served first.";
    SHARE_SIZE = "weft_share_size_bytes", Gauge, "bytes", ["share"],
        "The size of a served share's file system. Only the leader exports this metric.";
    SHARE_USED = "weft_share_used_bytes", Gauge, "bytes", ["share"],
        "The used part of a served share's file system. Only the leader exports this metric.";
    SHARE_CLIENTS = "weft_share_connected_clients", Gauge, "machines", ["share"],
        "The machines that are connected to a served share. Only the leader exports this metric.";
    HOST_COMMANDS = "weft_volume_host_commands_total", Counter, "commands", ["volume", "op"],
        "Reads and writes that a volume completed since this agent took it over. An owner exports this metric for its \
         250 oldest volumes.";
    HOST_BYTES = "weft_volume_host_bytes_total", Counter, "bytes", ["volume", "op"],
        "Bytes of a volume's reads and writes. An owner exports this metric for its 250 oldest volumes.";
    HOST_SECONDS = "weft_volume_host_seconds_total", Counter, "seconds", ["volume", "op"],
        "Sum of the latencies of a volume's reads and writes at its owner, with the wait for a limit. An owner exports this metric for its 250 \
         oldest volumes.";
    VOLUME_SIZE = "weft_volume_size_bytes", Gauge, "bytes", ["volume"],
        "Size of a volume. An owner exports this metric for its 250 oldest volumes.";
    VOLUME_STORED = "weft_volume_stored_bytes", Gauge, "bytes", ["volume"],
        "Estimate of the data that hosts have stored in a volume, after compression and without parity. An owner \
         exports this metric for its 250 oldest volumes.";
    VOLUME_LOGICAL = "weft_volume_logical_bytes", Gauge, "bytes", ["volume"],
        "Estimate of a volume's data before compression. An owner exports this metric for those of its 250 oldest volumes \
         that have had compression.";
    VOLUME_ALLOCATED = "weft_volume_allocated_bytes", Gauge, "bytes", ["volume"],
        "Drive space of a volume, with parity and garbage. An owner exports this metric for its 250 oldest volumes.";
    VOLUME_SNAPSHOTS = "weft_volume_snapshots", Gauge, "snapshots", ["volume"],
        "Snapshots of a volume that has had any. An owner exports this metric for its 250 oldest volumes.";
    HOST_DELAYED = "weft_volume_delayed_commands_total", Counter, "commands", ["volume"],
        "Commands that have waited for a volume's limit or share since this agent took it over. An owner exports this metric for \
         its 250 oldest volumes, once one has waited or a limit is set.";
    SHUT_DOWN = "weft_cluster_shut_down", Gauge, "", [],
        "1 if the cluster is shut down by this agent's last map, otherwise 0. The alerts about missing agents are silent then.";
    WITHOUT_PATH = "weft_agent_adapter_guests_without_path", Gauge, "", [],
        "Virtual machines of the adapter on this agent's server that have no usable path to their volume. Those guests wait.";
    VOLUMES_OMITTED = "weft_agent_volumes_without_metrics", Gauge, "volumes", [],
        "Volumes that this agent serves beyond the 250 for which it exports series.";
}

/// The inputs of one scrape.
pub(crate) struct Snapshot {
    pub(crate) map: Arc<ClusterMap>,
    /// The agent's latest report, and the counters of the volumes in it.
    pub(crate) owned: Option<(AgentReport, BTreeMap<VolumeId, HostIo>)>,
    /// The cluster's health, if this agent leads.
    pub(crate) health: Option<ClusterHealth>,
    /// The guests of this server's adapter that have no path, if an adapter replies.
    pub(crate) guests_without_path: Option<usize>,
}

/// The lines of each metric.
#[derive(Default)]
struct Series(BTreeMap<&'static str, String>);

impl Series {
    /// Adds one series. `values` are those of the metric's labels, in the order of its declaration.
    fn add(&mut self, name: &'static str, values: &[&str], value: impl Display) {
        let metric = METRICS.iter().find(|metric| metric.name == name);
        let labels = metric.into_iter().flat_map(|metric| metric.labels).zip(values);
        let labels: Vec<_> = labels
            .map(|(label, value)| format!("{label}=\"{}\"", sanitize_label_value(value)))
            .collect();
        *self.0.entry(name).or_default() += &match labels[..] {
            [] => format!("{name} {value}\n"),
            _ => format!("{name}{{{}}} {value}\n", labels.join(",")),
        };
    }
}

impl Snapshot {
    /// Returns the series in Prometheus' text format.
    pub(super) fn render(&self) -> String {
        let mut series = Series::default();
        if self.map.cluster.is_some() {
            series.add(SHUT_DOWN, &[], u8::from(self.map.shutdown.is_some()));
        }
        if let Some(guests) = self.guests_without_path {
            series.add(WITHOUT_PATH, &[], guests);
        }
        if let Some((report, host_io)) = &self.owned {
            self.add_owned(&mut series, report, host_io);
        }
        if let Some(health) = &self.health {
            add_verdict(&mut series, health);
            self.add_volumes(&mut series, health);
            self.add_drives_and_pools(&mut series, health);
            self.add_backups(&mut series);
            self.add_replications(&mut series);
            self.add_shares(&mut series, health);
            for (id, offset) in &health.clock_offsets {
                if let Some(node) = self.map.nodes.get(id) {
                    series.add(CLOCK_OFFSET, &[&node.name], offset);
                }
            }
        }
        let mut text = String::new();
        for metric in METRICS {
            if let Some(lines) = series.0.get(metric.name) {
                write_help_line(&mut text, metric.name, None, None, metric.help);
                write_type_line(&mut text, metric.name, None, None, &metric.kind.to_string());
                text += lines;
                text.push('\n');
            }
        }
        text
    }

    /// Whether a recorded line is about a pool that has been deleted. The recorder never forgets a series.
    pub(super) fn is_of_deleted_pool(&self, line: &str) -> bool {
        let labels = line.strip_prefix("weft_metadata_pool_");
        let pool = labels.and_then(|labels| labels.split_once("pool=\"")?.1.split('"').next());
        pool.is_some_and(|pool| self.map.pool_named(pool).is_none())
    }

    fn add_owned(&self, series: &mut Series, report: &AgentReport, host_io: &BTreeMap<VolumeId, HostIo>) {
        let omitted = report.volumes.len().saturating_sub(OWNED_VOLUMES_MAX);
        series.add(VOLUMES_OMITTED, &[], omitted);
        for (id, reported) in report.volumes.iter().take(OWNED_VOLUMES_MAX) {
            let (Some(volume), Some(io)) = (self.map.volumes.get(id), host_io.get(id)) else {
                continue;
            };
            let name = volume.name.as_str();
            for (op, commands, bytes, time) in [
                ("read", io.reads, io.read_bytes, io.read_time),
                ("write", io.writes, io.write_bytes, io.write_time),
            ] {
                series.add(HOST_COMMANDS, &[name, op], commands);
                series.add(HOST_BYTES, &[name, op], bytes);
                series.add(HOST_SECONDS, &[name, op], time.as_secs_f64());
            }
            series.add(VOLUME_SIZE, &[name], volume.size_bytes);
            series.add(VOLUME_STORED, &[name], reported.stored_bytes);
            series.add(VOLUME_ALLOCATED, &[name], reported.allocated_bytes);
            let services = &volume.services;
            if services.was_compressed {
                series.add(VOLUME_LOGICAL, &[name], reported.logical_bytes);
            }
            if services.last_snapshot > 0 {
                series.add(VOLUME_SNAPSHOTS, &[name], services.snapshots.len());
            }
            if reported.delayed_commands > 0 || services.qos != Default::default() {
                series.add(HOST_DELAYED, &[name], reported.delayed_commands);
            }
        }
    }

    fn add_backups(&self, series: &mut Series) {
        let mut backups = Vec::from_iter(self.map.scheduled_backups());
        backups.sort_by_key(|(.., status)| status.last_at);
        for (volume, repository, _, status) in backups.into_iter().take(ASSESSED_VOLUMES_MAX) {
            let is_closed = self
                .map
                .repositories
                .get(repository)
                .is_some_and(|status| status.error.is_some());
            let labels = [volume.name.as_str(), repository];
            series.add(BACKUP_TIME, &labels, status.last_at.unwrap_or(0));
            series.add(
                BACKUP_FAILING,
                &labels,
                u8::from(is_closed || status.error.is_some() || status.damage.is_some()),
            );
        }
    }

    fn add_replications(&self, series: &mut Series) {
        let now = weft_security::unix_now();
        let mut groups = self.map.replication_groups();
        groups.retain(|group| !group.is_primary());
        groups.sort_by_key(|group| Reverse(group.lag_seconds(now)));
        for group in groups.iter().take(ASSESSED_VOLUMES_MAX) {
            let labels = [group.name()];
            let is_running = group.is_copying() && !group.plan().is_paused && group.record.error.is_none();
            let rate = group.replicas().map(|replica| replica.bytes_per_second).max();
            if let Some(lag) = group.lag_seconds(now) {
                series.add(REPLICATION_LAG, &labels, lag);
            }
            if let Some(left) = group.left_bytes() {
                series.add(REPLICATION_LEFT, &labels, left);
            }
            series.add(
                REPLICATION_RATE,
                &labels,
                rate.filter(|_| is_running).unwrap_or(0),
            );
        }
    }

    fn add_shares(&self, series: &mut Series, health: &ClusterHealth) {
        let mut shares = Vec::from_iter(&health.shares.statuses);
        shares.sort_by_key(|(_, status)| status.is_serving);
        for (id, status) in shares.into_iter().take(ASSESSED_VOLUMES_MAX) {
            let Some(volume) = self.map.volumes.get(id) else {
                continue;
            };
            let labels = [volume.name.as_str()];
            series.add(SHARE_SERVING, &labels, u8::from(status.is_serving));
            if status.is_serving && status.total_bytes > 0 {
                series.add(SHARE_SIZE, &labels, status.total_bytes);
                series.add(SHARE_USED, &labels, status.used_bytes);
                series.add(SHARE_CLIENTS, &labels, status.connected.len());
            }
        }
    }

    fn add_volumes(&self, series: &mut Series, health: &ClusterHealth) {
        use VolumeHealth::{Critical, Degraded, Healthy, Lost, Unavailable};
        for state in [Healthy, Degraded, Critical, Unavailable, Lost] {
            let count = health
                .volumes
                .values()
                .filter(|status| status.health == state)
                .count();
            series.add(VOLUMES, &[state.label()], count);
        }
        if let Some(tolerance) = health.may_fail() {
            for (outcome, failures) in [("intact", tolerance.intact), ("served", tolerance.served)] {
                series.add(MAY_FAIL, &["racks", outcome], failures.racks);
                series.add(MAY_FAIL, &["servers", outcome], failures.servers);
                series.add(MAY_FAIL, &["drives", outcome], failures.drives);
            }
        }
        let mut volumes: Vec<_> = health.volumes.iter().collect();
        volumes.sort_by_key(|(_, status)| Reverse(status.health));
        for (id, status) in volumes.into_iter().take(ASSESSED_VOLUMES_MAX) {
            if let Some(volume) = self.map.volumes.get(id) {
                series.add(VOLUME_HEALTH, &[&volume.name], status.health as u8);
                series.add(VOLUME_SPARE, &[&volume.name], status.failures_to_spare);
            }
        }
    }

    fn add_drives_and_pools(&self, series: &mut Series, health: &ClusterHealth) {
        for drive in self
            .map
            .drives
            .values()
            .filter(|drive| drive.state != DriveState::Removed)
        {
            let name = drive.name.as_str();
            series.add(DRIVE_CONDITION, &[name, self.condition(drive)], 1);
            series.add(DRIVE_LEAVING, &[name], u8::from(drive.is_leaving()));
            series.add(
                DRIVE_DATA_MISSING,
                &[name],
                u8::from(health.missing_drives.contains(&drive.id)),
            );
        }
        for (id, tiers) in &health.tiers {
            if let Some(pool) = self.map.pools.get(id) {
                for (tier, percent) in [("fast", tiers.fast_percent), ("capacity", tiers.capacity_percent)] {
                    series.add(POOL_TIER_FILL, &[&pool.name, tier], f64::from(percent) / 100.0);
                }
            }
        }
        for (id, savings) in &health.savings {
            if let Some(pool) = self.map.pools.get(id) {
                series.add(POOL_SHARED, &[&pool.name], savings.shared_bytes);
                series.add(POOL_SAVED, &[&pool.name], savings.saved_bytes);
            }
        }
        for (id, capacity) in &health.pools {
            if let Some(pool) = self.map.pools.get(id) {
                series.add(POOL_TOTAL, &[&pool.name], capacity.total_bytes);
                series.add(POOL_STORED, &[&pool.name], capacity.stored_bytes);
                series.add(POOL_FREE, &[&pool.name], capacity.free_bytes);
                series.add(POOL_GUARANTEED, &[&pool.name], capacity.guaranteed_bytes);
                series.add(POOL_OUTAGE, &[&pool.name], capacity.outage_bytes.unwrap_or(0));
                series.add(
                    POOL_REBUILD_ROOM,
                    &[&pool.name],
                    capacity.rebuild_room_bytes().unwrap_or(0),
                );
                series.add(POOL_PROVISIONED, &[&pool.name], capacity.provisioned_bytes);
                if let Some(bytes) = capacity.growth_bytes_per_day {
                    series.add(POOL_GROWTH, &[&pool.name], bytes);
                }
                if let Some(seconds) = capacity.full_in_seconds {
                    series.add(POOL_FULL_IN, &[&pool.name], seconds);
                }
            }
        }
    }

    fn condition(&self, drive: &Drive) -> &'static str {
        match (drive.state, drive.condition) {
            (DriveState::Failed | DriveState::Removed, _) => "failed",
            (DriveState::Offline, _) => "absent",
            (_, DriveCondition::Unreachable) => "unreachable",
            _ if !self.map.in_service(drive) => "node_down",
            (_, DriveCondition::Slow) => "slow",
            (_, DriveCondition::Normal) => "normal",
        }
    }
}

fn add_verdict(series: &mut Series, health: &ClusterHealth) {
    series.add(STATUS, &[], health.status as u8);
    for check in &health.checks {
        for subject in &check.subjects {
            series.add(CHECK, &[&check.code, check.severity.label(), subject], 1);
        }
    }
    let recovery = &health.recovery;
    for (kind, bytes) in [
        ("rebuild", recovery.progress.rebuild_bytes),
        ("drain", recovery.progress.drain_bytes),
        ("reencode", recovery.progress.reencode_bytes),
        ("rebalance", recovery.progress.rebalance_bytes),
        ("waiting", recovery.waiting_bytes),
    ] {
        series.add(RECOVERY_REMAINING, &[kind], bytes);
    }
    series.add(RECOVERY_RATE, &[], recovery.bytes_per_second);
}

#[cfg(test)]
mod tests {
    use weft_health::{RaftView, assess};
    use weft_proto::band::Geometry;
    use weft_proto::id::{Epoch, IncarnationId, LayerId, PoolId};
    use weft_state::ClusterState;
    use weft_state::map::{Phase, Presentation, Volume};
    use weft_state::report::{Reports, VolumeReport};

    use super::*;

    fn volume(id: u64) -> Volume {
        Volume {
            id: VolumeId(id),
            name: format!("v{id}"),
            pool: PoolId(1),
            size_bytes: 1 << 30,
            block_bytes: 4096,
            geometry: Geometry { k: 2, m: 1 },
            uuid: [0; 16],
            subnqn: format!("nqn.2026-01.example:{id}").parse().unwrap(),
            allowed_hosts: [].into(),
            presentation: Presentation::All,
            slots: BTreeMap::new(),
            layer: LayerId(id),
            epoch: Epoch(0),
            phase: Phase::Unowned,
            preferred: None,
            move_to: None,
            pinned: None,
            next_geometry: None,
            geometry_since: None,
            scrub: weft_state::scrub::ScrubState::default(),
            salvage: Default::default(),
            withdrawal: None,
            services: Default::default(),
            tiers: Default::default(),
        }
    }

    #[test]
    fn the_series_of_volumes_are_bounded_and_include_the_unhealthy_ones() {
        let ids = || (1..=1200).map(VolumeId);
        let mut state = ClusterState::default();
        state.map.volumes = ids().map(|id| (id, volume(id.0))).collect();
        let mut health = assess(&state, &Reports::new(), &RaftView::default(), 0);
        health.volumes.get_mut(&VolumeId(1200)).unwrap().health = VolumeHealth::Lost;
        let mut report = AgentReport::new(IncarnationId(1));
        report.volumes = ids().map(|id| (id, VolumeReport::default())).collect();
        let snapshot = Snapshot {
            map: Arc::new(state.map),
            owned: Some((report, ids().map(|id| (id, HostIo::default())).collect())),
            health: Some(health),
            guests_without_path: None,
        };
        let text = snapshot.render();
        let with_volume = text.lines().filter(|line| line.contains("{volume="));
        assert_eq!(
            with_volume.count(),
            9 * OWNED_VOLUMES_MAX + 2 * ASSESSED_VOLUMES_MAX
        );
        for line in [
            "weft_volume_health{volume=\"v1200\"} 4",
            "weft_health_volumes{health=\"healthy\"} 1199",
            "weft_agent_volumes_without_metrics 950",
        ] {
            assert!(text.lines().any(|found| found == line), "{line}");
        }
        assert!(snapshot.is_of_deleted_pool("weft_metadata_pool_capacity_bytes{pool=\"old\"} 1"));
        assert!(!snapshot.is_of_deleted_pool("weft_metadata_map_version 1"));
    }
}
