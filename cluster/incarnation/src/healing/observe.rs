//! What this incarnation sees of the cluster's drives, and the report that it sends to the leader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weft_proto::id::{DriveId, VolumeId};
use weft_state::ClusterMap;
use weft_state::map::DriveState;
use weft_state::redundancy::MissingDrives;
use weft_state::report::{AgentReport, DriveObservations, VolumeReport};
use weft_volume::engine::Engine;
use weft_volume::seams::Timestamp;

use super::TICK_IDLE;
use crate::fabric::Fabric;
use crate::ownership::Ownership;

/// A drive counts as unreachable when it has confirmed no registration for this long: several lease checks, and the
/// time to connect again.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(3);

/// Observations that are this far apart show a stall of their own thread.
const STALL_AFTER: Duration = TICK_IDLE.saturating_mul(2);

/// A drive counts as failing when an engine has excluded it for this long. One stall excludes it for a second.
const FAILING_AFTER: Duration = Duration::from_secs(2);

/// Hosts count as busy above this rate, in bytes per second. Below it a rebuild hardly delays them.
const BUSY_BYTES_PER_SECOND: f64 = (1 << 20) as f64;

/// Interval over which the hosts' rate is measured.
const RATE_INTERVAL: Duration = Duration::from_millis(200);

/// The drives and hosts as this incarnation sees them.
#[derive(Default)]
pub(super) struct Observations {
    updated_at: Option<Timestamp>,
    /// Since when each drive has been expected to respond.
    expected_since: BTreeMap<DriveId, Timestamp>,
    excluded_since: BTreeMap<DriveId, Timestamp>,
    unreachable: BTreeSet<DriveId>,
    failing: BTreeSet<DriveId>,
    /// The hosts' bytes over all engines, and when they were counted.
    host_bytes: Option<(Timestamp, u64)>,
    pub(super) hosts_active: bool,
}

impl Observations {
    pub(super) fn update(
        &mut self,
        now: Timestamp,
        map: &ClusterMap,
        fabric: &Fabric,
        engines: &BTreeMap<VolumeId, Engine>,
    ) {
        let drives = map
            .drives
            .values()
            .filter(|drive| drive.state == DriveState::Online);
        let drives = drives.filter(|drive| fabric.wants(map, drive.id) && map.is_home_up(drive));
        let drives: Vec<DriveId> = drives.map(|drive| drive.id).collect();
        let drives = drives.iter().copied();
        let since = |before: &BTreeMap<DriveId, Timestamp>, drive| {
            (drive, before.get(&drive).copied().unwrap_or(now))
        };
        self.expected_since = drives
            .clone()
            .map(|drive| since(&self.expected_since, drive))
            .collect();
        // While this thread stood still, it asked no drive. So that time is no drive's silence.
        let gap = now.since(self.updated_at.replace(now).unwrap_or(now));
        if gap >= STALL_AFTER {
            for (drive, expected) in &mut self.expected_since {
                let last = fabric.heard_at(*drive).map_or(*expected, |at| at.max(*expected));
                *expected = last.after(gap.saturating_sub(TICK_IDLE)).min(now);
            }
        }
        let is_silent = |(drive, expected): &(&DriveId, &Timestamp)| {
            let last = fabric
                .heard_at(**drive)
                .map_or(**expected, |at| at.max(**expected));
            now.since(last) >= UNREACHABLE_AFTER
        };
        self.unreachable = self
            .expected_since
            .iter()
            .filter(is_silent)
            .map(|(drive, _)| *drive)
            .collect();

        let excluded = engines
            .values()
            .flat_map(|engine| engine.failing_drives(drives.clone()));
        self.excluded_since = excluded.map(|drive| since(&self.excluded_since, drive)).collect();
        let has_lasted = |(_, since): &(&DriveId, &Timestamp)| now.since(**since) >= FAILING_AFTER;
        self.failing = self
            .excluded_since
            .iter()
            .filter(has_lasted)
            .map(|(drive, _)| *drive)
            .collect();
    }

    /// Notes the `bytes` that the thread's hosts have read and written so far.
    pub(super) fn count_host_bytes(&mut self, now: Timestamp, bytes: u64) {
        let (counted_at, before) = self.host_bytes.unwrap_or((Timestamp(0), u64::MAX));
        if self.host_bytes.is_none() || now.since(counted_at) >= RATE_INTERVAL {
            let seconds = now.since(counted_at).as_secs_f64();
            self.hosts_active = bytes.saturating_sub(before) as f64 > BUSY_BYTES_PER_SECOND * seconds;
            self.host_bytes = Some((now, bytes));
        }
    }

    /// Returns the drives that this incarnation cannot read, by the map or by its own experience.
    pub(super) fn missing(&self, map: &ClusterMap) -> MissingDrives {
        let mut missing = MissingDrives::of(map);
        missing
            .missing
            .extend(self.unreachable.iter().chain(&self.failing));
        missing
    }
}

impl Ownership {
    /// Returns what this incarnation has to tell the leader about drives, redundancy and healing. It is as recent as the
    /// last step of [`Self::heal`], and visits no bands.
    #[must_use]
    pub fn report(&self) -> AgentReport {
        let healer = self.healer();
        let (observed, volumes) = (healer.observed.borrow(), healer.volumes.borrow());
        let mut report = AgentReport::new(self.parts().fabric.identity().incarnation);
        report.hosts_active = observed.hosts_active;
        report.drives = DriveObservations {
            unreachable: observed.unreachable.clone(),
            failing: observed.failing.clone(),
            slow: volumes
                .values()
                .flat_map(|volume| volume.engine.slow_drives())
                .collect(),
            refusing: volumes
                .values()
                .flat_map(|volume| volume.engine.refusing_drives())
                .collect(),
            ..DriveObservations::default()
        };
        for volume in volumes.values() {
            report.drives.used.extend(&volume.used);
        }
        let surveyed = volumes.iter().filter(|(_, volume)| volume.is_surveyed());
        let reports = surveyed.map(|(id, volume)| {
            let volume = VolumeReport {
                epoch: Some(volume.engine.epoch()),
                leased: self.is_idle(*id) || volume.engine.is_leased(),
                redundancy: volume.redundancy.clone(),
                healing: volume.reported_progress(),
                staying_drives: volume.staying_drives,
                waits_for_space: volume.engine.waits_for_space(),
                space_progress: volume.engine.space_progress(),
                written: volume.engine.tier_writes(),
                flattened_bytes: volume.engine.flattened_bytes(),
                is_flatten_stalled: volume.engine.flatten_obstacle().is_some(),
                point_bytes: self.point_bytes.borrow().get(id).copied(),
                ..VolumeReport::default()
            };
            (*id, volume)
        });
        report.volumes = reports.collect();
        report
    }
}
