//! The health of a cluster: whether its data is safe, and what an operator should do (`docs/operating/health.md`).
//!
//! The leader computes the health from the state and the agents' reports. It only records the result and tells the operator.

pub mod voters;

mod adapters;
mod backups;
mod changes;
mod check;
mod dedup;
mod drives;
mod findings;
mod fitness;
mod growth;
mod nodes;
mod outage;
mod pools;
mod protection;
mod receivers;
mod replication;
mod restricted;
mod rooms;
mod secrets;
mod security;
mod services;
mod shares;
mod shutdown;
mod tiers;
mod tolerance;
mod volumes;
mod watcher;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_proto::id::{DriveId, NodeId, PoolId, VolumeId};
use weft_proto::space::TierWrites;
use weft_state::capacity::PoolCapacity;
use weft_state::map::{Volume, is_default};
use weft_state::model::{Operation, Protection};
use weft_state::recovery::Outdated;
use weft_state::redundancy::VolumeHealth;
use weft_state::report::{AgentReport, HealingProgress, IoRates, Reports};
use weft_state::time::Clocks;
use weft_state::{ClusterMap, ClusterState, Scope};

use findings::Findings;
use outage::Outage;
use tolerance::Margins;
use volumes::Volumes;

pub use check::{Check, Code, SUBJECTS_MAX, Severity};
pub use dedup::Savings;
pub use findings::CheckGroup;
pub use outage::missing_spare;
pub use shares::{ShareStatus, Shares};
pub use tiers::TierStatus;
pub use tolerance::Tolerance;
pub use watcher::{SETTLE, Watcher};

/// The verdict on a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum HealthStatus {
    /// Nothing needs attention.
    Ok,
    /// Hosts are served, and something needs attention.
    Warning,
    /// Hosts are affected, or data is damaged.
    Error,
}

impl HealthStatus {
    /// Returns the verdict that `checks` add up to.
    #[must_use]
    pub fn of(checks: &[Check]) -> Self {
        match checks.iter().map(|check| check.severity).max() {
            None | Some(Severity::Note) => Self::Ok,
            Some(Severity::Warning) => Self::Warning,
            Some(Severity::Error) => Self::Error,
        }
    }

    /// Returns the name in JSON and tables.
    #[must_use]
    pub fn label(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Warning => "warning",
            Self::Error => "error",
        }
    }
}

/// The health of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterHealth {
    /// The verdict.
    pub status: HealthStatus,
    /// The findings, most severe first. There is at most one for each code and severity.
    #[serde(default)]
    pub checks: Vec<Check>,
    /// Each volume that is not being deleted.
    #[serde(default)]
    pub volumes: BTreeMap<VolumeId, VolumeStatus>,
    /// The data that is left to move, over all volumes.
    #[serde(default)]
    pub recovery: Recovery,
    /// Host I/O, over all volumes.
    #[serde(default)]
    pub io: IoRates,
    /// The capacity of each pool.
    #[serde(default)]
    pub pools: BTreeMap<PoolId, PoolCapacity>,
    /// The drives whose absence lowers the redundancy of a volume.
    #[serde(default)]
    pub missing_drives: BTreeSet<DriveId>,
    /// The seconds by which each node's clock is ahead of the cluster time.
    #[serde(default)]
    pub clock_offsets: BTreeMap<NodeId, i64>,
    /// The tiers of each pool that has a fast pool.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tiers: BTreeMap<PoolId, TierStatus>,
    /// What de-duplication saves in each pool that has it turned on, or still has a store.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub savings: BTreeMap<PoolId, Savings>,
    /// What each volume has achieved and has been promised. Empty without a leader, and under a leader of an older release.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub protection: BTreeMap<VolumeId, Protection>,
    /// The shares that should be served. Empty without a leader.
    #[serde(default, skip_serializing_if = "is_default")]
    pub shares: Shares,
}

/// The health and the activity of one volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeStatus {
    /// The health of the volume's weakest band. A volume that is not served is at least unavailable.
    pub health: VolumeHealth,
    /// How many more failure domains may fail without making any of the volume's data unreadable.
    pub failures_to_spare: u8,
    /// The data that hosts have stored, after compression. `None` if the owner has not reported, in which case `io` and
    /// `recovery` are incomplete.
    pub stored_bytes: Option<u64>,
    /// The stored data before compression.
    pub logical_bytes: Option<u64>,
    /// The volume's data in the pool's store of shared blocks. `stored_bytes` and `logical_bytes` do not include it.
    #[serde(skip_serializing_if = "is_default")]
    pub shared_bytes: u64,
    /// Host I/O.
    pub io: IoRates,
    /// The data that is left to move.
    pub recovery: Recovery,
    /// The volume is encrypted, and its owner lacks the key.
    pub is_locked: bool,
    /// The owner cannot run the volume's filters.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_filter: bool,
    /// The volume's base, or the store of its shared blocks, is unavailable or lost.
    pub lacks_base: bool,
    /// The racks, servers and drives that may still fail. `None` without a leader, and under a leader of an older release.
    pub may_fail: Option<Tolerance>,
    /// Bytes written to each tier. Zero without a fast pool.
    #[serde(skip_serializing_if = "is_default")]
    pub written: TierWrites,
}

/// The progress of rebuilds, drains, re-encoding and rebalancing, in bytes of chunks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Recovery {
    /// The remaining bytes by kind of work, the bytes that the present owners have moved, and what blocks the work.
    pub progress: HealingProgress,
    /// The rate over the last few seconds.
    pub bytes_per_second: u64,
    /// Missing chunks that are not rebuilt yet, because their drives may still return.
    pub waiting_bytes: u64,
}

impl Recovery {
    fn total(parts: impl Iterator<Item = Self>) -> Self {
        let mut total = Self::default();
        for part in parts {
            total.progress.rebuild_bytes += part.progress.rebuild_bytes;
            total.progress.drain_bytes += part.progress.drain_bytes;
            total.progress.reencode_bytes += part.progress.reencode_bytes;
            total.progress.rebalance_bytes += part.progress.rebalance_bytes;
            total.progress.done_bytes += part.progress.done_bytes;
            total.progress.blocked = total.progress.blocked.max(part.progress.blocked);
            total.progress.is_unplanned |= part.progress.is_unplanned;
            total.bytes_per_second += part.bytes_per_second;
            total.waiting_bytes += part.waiting_bytes;
        }
        total
    }
}

/// The Raft group, as its leader sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftView {
    /// The nodes that vote, by the committed membership.
    pub voters: BTreeSet<NodeId>,
    /// Committed log entries that each follower has not stored yet. Followers that are up to date may be left out.
    pub entries_behind: BTreeMap<NodeId, u64>,
    /// The age of the oldest entry that each member has not persisted, including the leader.
    pub unpersisted_for: BTreeMap<NodeId, Duration>,
}

/// Assesses the cluster at its leader. `unix_now` counts seconds since 1970.
///
/// A volume's band directory is read only if the owner has not reported, or if a drive with chunks is missing and the
/// owner's report does not reflect that yet.
#[must_use]
pub fn assess(state: &ClusterState, reports: &Reports, raft: &RaftView, unix_now: u64) -> ClusterHealth {
    let map = &state.map;
    let mut found = Findings::default();
    check_current(map, &mut found);
    let clocks = Clocks::compare(unix_now, map, reports);
    let unix_now = clocks.time;
    nodes::check_clocks(map, &clocks, &mut found);
    let voters_to_spare = nodes::check_voters(map, reports, raft, &mut found);
    let all = Vec::from_iter(map.existing_volumes());
    let margins = Margins::new(map, reports, voters_to_spare);
    let (volumes, protection) = assess_data(state, &all, reports, margins, unix_now, &mut found);
    services::check_keys(map, reports, &mut found);
    services::check_filters(map, reports, &mut found);
    services::check_schedules(map, unix_now, &mut found);
    services::check_lost_writes(map, &mut found);
    services::check_doubts(map, &mut found);
    backups::check(map, reports, unix_now, &mut found);
    replication::check(map, reports, unix_now, &mut found);
    let shares = shares::assess(map, &all, reports, &mut found);
    let outage = Outage {
        map,
        used_mib: &|drive| Some(state.used_mib(drive)),
        needed: &volumes.needed_drives,
    };
    drives::check(outage, reports, &mut found);
    nodes::check_nodes(outage, reports, unix_now, &mut found);
    rooms::check(outage, &mut found);
    adapters::check(map, reports, &mut found);
    nodes::check_agents(map, reports, &mut found);
    fitness::check(map, reports, &mut found);
    nodes::check_releases(map, reports, &mut found);
    security::check(state, unix_now, &mut found);
    secrets::check(map, &mut found);
    receivers::check(state.notifications(), &mut found);
    let pools = pools::assess_all(state, reports, unix_now, &mut found);
    let tiers = tiers::assess_all(state, &volumes.volumes, &mut found);
    let savings = dedup::assess_all(state, &volumes.volumes, &pools, &mut found);
    shutdown::check(map, reports, &mut found);
    ClusterHealth {
        tiers,
        savings,
        protection,
        shares,
        clock_offsets: clocks.offsets,
        ..ClusterHealth::new(found, volumes, pools)
    }
}

/// Assesses only the volumes of `scope`, and returns only their findings. `reports` returns the agents' reports about the
/// given volumes, or about all.
pub fn assess_scope(
    state: &ClusterState,
    scope: &Scope,
    reports: impl Fn(Option<&BTreeSet<VolumeId>>) -> Reports,
    raft: &RaftView,
    unix_now: u64,
) -> ClusterHealth {
    let map = &state.map;
    let mut chosen = state.volumes_in(scope, |_| true);
    chosen.retain(|volume| volume.allows(Operation::Maintain));
    let assess_with = |reports: &Reports| {
        let mut found = Findings::default();
        let unix_now = Clocks::compare(unix_now, map, reports).time;
        let voters_to_spare = nodes::check_voters(map, reports, raft, &mut Findings::default());
        let margins = Margins::new(map, reports, voters_to_spare);
        let (volumes, protection) = assess_data(state, &chosen, reports, margins, unix_now, &mut found);
        let pools = map.pools.values().filter(|_| scope.has_pools);
        let mut pools = BTreeMap::from_iter(pools.map(|pool| (pool.id, state.pool_capacity(pool, reports))));
        growth::forecast(state, &mut pools, unix_now);
        let shares = shares::assess(map, &chosen, reports, &mut found);
        ClusterHealth {
            protection,
            shares,
            ..ClusterHealth::new(found, volumes, pools)
        }
    };
    if !scope.has_pools {
        let health = assess_with(&reports(Some(&chosen.iter().map(|volume| volume.id).collect())));
        // Whether a gap can close depends on the room that all volumes leave.
        if health.protection.values().all(|verdict| verdict.gaps.is_empty()) {
            return health;
        }
    }
    assess_with(&reports(None))
}

/// Assesses the data of the `chosen` volumes, which must be in the order of their IDs and include their sources.
fn assess_data(
    state: &ClusterState,
    chosen: &[&Volume],
    reports: &Reports,
    margins: Margins<'_>,
    unix_now: u64,
    found: &mut Findings,
) -> (Volumes, BTreeMap<VolumeId, Protection>) {
    let mut volumes = volumes::assess_all(state, chosen, reports, margins, unix_now, found);
    dedup::check_members(state, chosen, &mut volumes.volumes, found);
    protection::inherit(state, chosen, &mut volumes.volumes, found);
    let protection = state.protections_of(chosen, reports);
    protection::count_copies(&protection, &mut volumes.volumes);
    protection::check_gaps(&state.map, &protection, |_| true, found);
    if state.map.shutdown.is_some() {
        volumes.missing_drives.clear();
        volumes
            .volumes
            .values_mut()
            .for_each(|status| status.may_fail = None);
    }
    (volumes, protection)
}

/// Assesses what the agent of `node` knows without a leader: the volumes that it serves, its own resources, and the
/// nodes and drives as its last map had them.
#[must_use]
pub fn assess_agent(map: &ClusterMap, node: NodeId, report: &AgentReport, unix_now: u64) -> ClusterHealth {
    let reports = Reports::from([(node, report.clone())]);
    let mut found = Findings::default();
    check_current(map, &mut found);
    let volumes = volumes::assess_reported(map, &reports, unix_now, &mut found);
    let outage = Outage {
        map,
        used_mib: &|_| None,
        needed: &volumes.needed_drives,
    };
    drives::check(outage, &reports, &mut found);
    nodes::check_nodes(outage, &reports, unix_now, &mut found);
    nodes::check_agents(map, &reports, &mut found);
    fitness::check(map, &reports, &mut found);
    shutdown::check(map, &reports, &mut found);
    ClusterHealth::new(found, volumes, BTreeMap::new())
}

fn check_current(map: &ClusterMap, found: &mut Findings) {
    if let Some(outdated) = &map.outdated {
        found.add(
            Code::MetadataOutdated,
            Severity::Error,
            &outdated.drive,
            "",
            Outdated::remedy(),
        );
    }
}

impl ClusterHealth {
    /// Returns the failures that all volumes tolerate, or `None` if there is no volume or that is unknown.
    #[must_use]
    pub fn may_fail(&self) -> Option<Tolerance> {
        let all = self.volumes.values().map(|volume| volume.may_fail);
        all.reduce(|least, next| Some(least?.least(next?)))?
    }

    fn new(found: Findings, volumes: Volumes, pools: BTreeMap<PoolId, PoolCapacity>) -> Self {
        let checks = found.into_checks();
        let Volumes {
            volumes,
            missing_drives,
            ..
        } = volumes;
        Self {
            status: HealthStatus::of(&checks),
            checks,
            recovery: Recovery::total(volumes.values().map(|volume| volume.recovery)),
            io: IoRates::total(volumes.values().map(|volume| volume.io)),
            volumes,
            pools,
            missing_drives,
            clock_offsets: BTreeMap::new(),
            tiers: BTreeMap::new(),
            savings: BTreeMap::new(),
            protection: BTreeMap::new(),
            shares: Shares::default(),
        }
    }
}
