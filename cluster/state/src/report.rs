//! The reports that agents send to the leader every second, outside the Raft log. A new leader starts without reports.
//!
//! Reports steer policies and describe health. No safety rests on them. Every field has a default, so that agents of
//! different releases understand each other.

pub(crate) mod links;
pub(crate) mod shares;
mod update;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_proto::id::{DriveId, Epoch, IncarnationId, NodeId, VolumeId};

use crate::defaults::is_default;
use crate::level::Level;
use crate::map::{Phase, Volume};
use crate::redundancy::Redundancy;
use links::{Link, Symptom};

pub use update::ReportUpdate;
pub use weft_proto::space::TierWrites;

/// Longest interval between two reports of an agent.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The leader discards a report after this time.
pub const REPORT_LIFETIME: Duration = Duration::from_secs(5);

/// A volume that has not been served for this long counts as unavailable. A failover takes one or two seconds.
pub const FAILOVER_MAX: Duration = Duration::from_secs(5);

/// The current report of each node's live incarnation.
pub type Reports = BTreeMap<NodeId, AgentReport>;

/// One agent's report on itself, its volumes and the drives.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct AgentReport {
    /// The sender.
    pub incarnation: IncarnationId,
    /// How well the cluster's drives work for this agent.
    #[serde(default)]
    pub drives: DriveObservations,
    /// The volumes that the agent serves.
    #[serde(default)]
    pub volumes: BTreeMap<VolumeId, VolumeReport>,
    /// The agent's release and resources.
    #[serde(default)]
    pub agent: AgentStatus,
    /// The drives that were out of service in the agent's map when it assessed its volumes.
    #[serde(default)]
    pub missing_drives: BTreeSet<DriveId>,
    /// The volumes, of any owner, that the agent has seen unserved for longer than [`FAILOVER_MAX`].
    #[serde(default)]
    pub unserved: BTreeSet<VolumeId>,
    /// Whether hosts of the agent's volumes have been busy in the last second.
    #[serde(default)]
    pub hosts_active: bool,
    /// Whether the agent is handing its volumes over before it exits.
    #[serde(default)]
    pub stopping: bool,
    /// Volumes of any owner to which a host is connected on this node. Forwarding agents do not count.
    #[serde(default)]
    pub connected_volumes: BTreeSet<VolumeId>,
    /// For volumes of any owner: the present epoch, and the number of commands that hosts have sent to this node in that
    /// epoch.
    #[serde(default)]
    pub host_commands: BTreeMap<VolumeId, (Epoch, u64)>,
    /// The cluster keys that volumes need and this agent does not have.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub missing_keys: BTreeSet<String>,
    /// The cluster keys that the agent has only in memory, and would lose in a restart.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unstored_keys: BTreeSet<String>,
    /// The results of the agent's probes of other nodes.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub links: BTreeMap<NodeId, Link>,
}

impl AgentReport {
    /// Copies the report without what it says about other volumes than `ids`.
    #[must_use]
    pub fn restricted_to(&self, ids: &BTreeSet<VolumeId>) -> Self {
        fn only<T: Clone>(all: &BTreeMap<VolumeId, T>, ids: &BTreeSet<VolumeId>) -> BTreeMap<VolumeId, T> {
            ids.iter()
                .filter_map(|id| Some((*id, all.get(id)?.clone())))
                .collect()
        }
        Self {
            incarnation: self.incarnation,
            drives: self.drives.clone(),
            volumes: only(&self.volumes, ids),
            agent: self.agent.clone(),
            missing_drives: self.missing_drives.clone(),
            unserved: ids & &self.unserved,
            hosts_active: self.hosts_active,
            stopping: self.stopping,
            connected_volumes: ids & &self.connected_volumes,
            host_commands: only(&self.host_commands, ids),
            missing_keys: self.missing_keys.clone(),
            unstored_keys: self.unstored_keys.clone(),
            links: self.links.clone(),
        }
    }
}

/// Fills each volume's [`VolumeReport::commands_by_node`] from the reports of all nodes. An owner cannot tell its forwarders
/// apart, since they connect under the hosts' identities.
pub fn collect_host_commands(reports: &mut Reports) {
    let mut counts: BTreeMap<(VolumeId, Epoch), BTreeMap<NodeId, u64>> = BTreeMap::new();
    for (node, report) in &*reports {
        for (volume, (epoch, count)) in &report.host_commands {
            counts.entry((*volume, *epoch)).or_default().insert(*node, *count);
        }
    }
    for (id, volume) in reports.values_mut().flat_map(|report| &mut report.volumes) {
        if let Some(counts) = volume.epoch.and_then(|epoch| counts.remove(&(*id, epoch))) {
            volume.commands_by_node = counts;
        }
    }
}

/// The release and the resources of one agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AgentStatus {
    /// The agent's version and commit.
    pub version: String,
    /// The highest level that the agent's release supports.
    pub max_level: Level,
    /// The free space in the agent's data directory, if the file system reports it.
    pub data_dir_free_bytes: Option<u64>,
    /// Why the agent's Raft member has stopped, if it has.
    pub raft_error: Option<String>,
    /// Why the agent cannot use RDMA, if its configuration or an external drive needs RDMA.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rdma_error: Option<String>,
    /// The vital task that has failed and the reason, while the agent waits to restart.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failed_task: Option<String>,
    /// The server's clock, in seconds since 1970. The leader adds the report's age.
    pub clock: Option<u64>,
    /// The names of the backup repositories in the agent's configuration.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub repositories: BTreeSet<String>,
    /// The names of the peers in the agent's configuration.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub peers: BTreeSet<String>,
    /// The filters in the agent's binary.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub filters: BTreeSet<weft_proto::filter::FilterId>,
    /// The filters that the agent cannot create with a volume's parameters: the error, by the filter's text form.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub failing_filters: BTreeMap<String, String>,
    /// The times at which the agent could not run.
    #[serde(skip_serializing_if = "is_default")]
    pub stalls: Stalls,
    /// The write of the Raft log that the agent waits for, if the write is overdue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pending_sync: Option<PendingSync>,
    /// The managed adapters that this agent probes and cannot connect to, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub silent_adapters: BTreeMap<String, Symptom>,
    /// The report of this server's share service, if one runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub share_service: Option<shares::ShareService>,
}

/// How long an agent remembers a stall.
pub const STALL_MEMORY: Duration = Duration::from_secs(60);

/// An agent's stalls within [`STALL_MEMORY`]. A stall is a delay of one of its threads by at least half the node timeout.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Stalls {
    /// The number of stalls.
    pub count: u32,
    /// The length of the longest stall.
    pub longest_ms: u64,
}

/// A write to the data directory that has not completed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PendingSync {
    /// The data directory and its device.
    pub disk: String,
    /// How long the write has been pending.
    pub age_ms: u64,
}

impl AgentReport {
    /// Returns an empty report.
    #[must_use]
    pub fn new(incarnation: IncarnationId) -> Self {
        Self {
            missing_keys: BTreeSet::new(),
            unstored_keys: BTreeSet::new(),
            links: BTreeMap::new(),
            incarnation,
            drives: DriveObservations::default(),
            volumes: BTreeMap::new(),
            agent: AgentStatus::default(),
            missing_drives: BTreeSet::new(),
            unserved: BTreeSet::new(),
            hosts_active: false,
            stopping: false,
            connected_volumes: BTreeSet::new(),
            host_commands: BTreeMap::new(),
        }
    }

    /// Adds what another data thread of the same agent has seen of its volumes and their drives.
    pub fn merge(&mut self, mut other: Self) {
        self.volumes.append(&mut other.volumes);
        self.hosts_active |= other.hosts_active;
        self.connected_volumes.append(&mut other.connected_volumes);
        self.host_commands.append(&mut other.host_commands);
        self.drives.used.append(&mut other.drives.used);
        self.drives.unreachable.append(&mut other.drives.unreachable);
        self.drives.failing.append(&mut other.drives.failing);
        self.drives.refusing.append(&mut other.drives.refusing);
        self.drives.slow.append(&mut other.drives.slow);
    }
}

/// How well the cluster's drives work for one agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DriveObservations {
    /// Drives with a band of a volume that the agent serves.
    pub used: BTreeSet<DriveId>,
    /// Drives that have not confirmed the agent's registration for some seconds.
    pub unreachable: BTreeSet<DriveId>,
    /// Drives whose reads or writes fail or hang.
    pub failing: BTreeSet<DriveId>,
    /// Local drives that complete no read or write of the agent itself.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub hung: BTreeSet<DriveId>,
    /// Drives that are far slower than their peers.
    pub slow: BTreeSet<DriveId>,
    /// Drives that are full or write-protected.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub refusing: BTreeSet<DriveId>,
    /// Local devices that the agent refuses to use.
    pub left_out: Vec<LeftOutDevice>,
    /// The SMART warnings of local drives.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub smart_warnings: BTreeMap<DriveId, String>,
    /// Why local drives do not have the class or the indirection unit that they were given.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub refused_media: BTreeMap<DriveId, String>,
    /// Each local drive that lies on the same disk as another drive, with that drive.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub on_one_disk: BTreeMap<DriveId, DriveId>,
    /// The LUNs that cannot be reserved, and for which no operator has allowed that.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub unreserved: BTreeSet<DriveId>,
    /// The bytes written to each local drive per day.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub written_per_day: BTreeMap<DriveId, u64>,
    /// The failed drives at whose paths other drives are in service.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub replaced: BTreeSet<DriveId>,
    /// The path of each local drive in service.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub devices: BTreeMap<DriveId, String>,
}

/// A device that an agent has opened and refuses to use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LeftOutDevice {
    /// The device's path on the agent's server.
    pub path: String,
    /// The drive of this server that is missing as a result.
    pub drive: Option<DriveId>,
    /// Why the device is refused, and the remedy.
    pub reason: String,
}

/// One volume, as its owner sees it. Default values are not sent, which shortens the report on an idle volume.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeReport {
    /// The epoch that the report is about.
    pub epoch: Option<Epoch>,
    /// Whether the owner holds its lease, without which hosts wait.
    pub leased: bool,
    /// The redundancy of the bands that hold live data.
    pub redundancy: Redundancy,
    /// The data that is left to move.
    #[serde(skip_serializing_if = "is_default")]
    pub healing: HealingProgress,
    /// [`ClusterMap::staying_drives_hash`](crate::ClusterMap::staying_drives_hash) of the map for which `healing` holds.
    /// `None` without rebalancing, and from an older release.
    #[serde(skip_serializing_if = "is_default")]
    pub staying_drives: Option<u64>,
    /// The number of host commands in this epoch, by the node through which they came.
    #[serde(skip_serializing_if = "is_default")]
    pub commands_by_node: BTreeMap<NodeId, u64>,
    /// Host I/O over the last few seconds.
    #[serde(skip_serializing_if = "is_default")]
    pub io: IoRates,
    /// Growth of [`HealingProgress::done_bytes`] over the last few seconds.
    #[serde(skip_serializing_if = "is_default")]
    pub healing_bytes_per_second: u64,
    /// An estimate of the host data, after compression and without parity.
    #[serde(skip_serializing_if = "is_default")]
    pub stored_bytes: u64,
    /// The host data before compression.
    #[serde(skip_serializing_if = "is_default")]
    pub logical_bytes: u64,
    /// The drive space of the volume's bands, with parity and garbage.
    #[serde(skip_serializing_if = "is_default")]
    pub allocated_bytes: u64,
    /// The part of `allocated_bytes` that live data takes. An older release reports 0.
    #[serde(skip_serializing_if = "is_default")]
    pub live_bytes: u64,
    /// Whether host writes have been waiting for a band.
    #[serde(skip_serializing_if = "is_default")]
    pub waits_for_space: bool,
    /// A counter that rises whenever hosts get a band, or the engine does work that may free a band.
    #[serde(skip_serializing_if = "is_default")]
    pub space_progress: u64,
    /// Whether the engine has refused a write with Capacity Exceeded in the last few seconds.
    #[serde(skip_serializing_if = "is_default")]
    pub out_of_space: bool,
    /// The volume is encrypted, and the owner lacks its key.
    #[serde(skip_serializing_if = "is_default")]
    pub is_locked: bool,
    /// Why the owner cannot run the volume's filters, and so refuses host commands.
    #[serde(skip_serializing_if = "is_default")]
    pub filter_error: Option<String>,
    /// Commands that have waited for a limit or for their share, in this epoch.
    #[serde(skip_serializing_if = "is_default")]
    pub delayed_commands: u64,
    /// The offset up to which a clone has been flattened.
    #[serde(skip_serializing_if = "is_default")]
    pub flattened_bytes: u64,
    /// Flattening the clone has met an obstacle that lasts.
    #[serde(skip_serializing_if = "is_default")]
    pub is_flatten_stalled: bool,
    /// The data that only a second site's points keep, once that site has stopped replacing the points.
    #[serde(skip_serializing_if = "is_default")]
    pub point_bytes: Option<u64>,
    /// Bytes written to each tier in this epoch. Zero without a fast pool.
    #[serde(skip_serializing_if = "is_default")]
    pub written: TierWrites,
}

/// Host I/O, measured at the volumes' owners.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct IoRates {
    /// Read commands.
    pub reads_per_second: u64,
    /// Write commands.
    pub writes_per_second: u64,
    /// Bytes read.
    pub read_bytes_per_second: u64,
    /// Bytes written.
    pub write_bytes_per_second: u64,
    /// Mean latency of the reads; 0 without reads.
    pub read_latency_micros: u64,
    /// Mean latency of the writes; 0 without writes.
    pub write_latency_micros: u64,
}

impl IoRates {
    /// Adds up rates, and weights each latency by its number of commands.
    #[must_use]
    pub fn total(parts: impl IntoIterator<Item = Self>) -> Self {
        let mut total = Self::default();
        let (mut read_micros, mut write_micros) = (0, 0);
        for part in parts {
            total.reads_per_second += part.reads_per_second;
            total.writes_per_second += part.writes_per_second;
            total.read_bytes_per_second += part.read_bytes_per_second;
            total.write_bytes_per_second += part.write_bytes_per_second;
            read_micros += part.read_latency_micros * part.reads_per_second;
            write_micros += part.write_latency_micros * part.writes_per_second;
        }
        total.read_latency_micros = read_micros / total.reads_per_second.max(1);
        total.write_latency_micros = write_micros / total.writes_per_second.max(1);
        total
    }
}

/// The data that a volume's owner has to move, in bytes of chunks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HealingProgress {
    /// Chunks on drives that have failed or are out.
    pub rebuild_bytes: u64,
    /// Chunks on drives that are being drained.
    pub drain_bytes: u64,
    /// Chunks of bands that have another geometry than the volume.
    pub reencode_bytes: u64,
    /// Chunks that are planned to move from full drives to empty drives. An estimate, since other owners move chunks too.
    pub rebalance_bytes: u64,
    /// Chunks moved so far in this epoch, for any of these reasons.
    pub done_bytes: u64,
    /// Why some of the remaining data cannot move now.
    pub blocked: Option<Blocked>,
    /// The owner has not yet planned the rebalancing for the present drives and volumes, so `rebalance_bytes` may be too low.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_unplanned: bool,
}

impl HealingProgress {
    /// Returns the total that is left to move.
    #[must_use]
    pub fn remaining_bytes(&self) -> u64 {
        self.rebuild_bytes + self.drain_bytes + self.reencode_bytes + self.rebalance_bytes
    }
}

/// Why data cannot move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Blocked {
    /// Every failure domain in service already holds a column of the band.
    NoSpareDomain,
    /// The drives that could take the chunk are full.
    NoSpace,
    /// Too many columns of the band are missing.
    TooManyMissing,
    /// Live data of the band is damaged beyond repair.
    Damaged,
}

/// Returns the report of the agent that serves `volume`, and its part about the present epoch.
pub fn owner_report<'a>(
    volume: &Volume,
    reports: &'a Reports,
) -> Option<(&'a AgentReport, &'a VolumeReport)> {
    let Phase::Serving { owner } = volume.phase else {
        return None;
    };
    let agent = reports.get(&owner.node)?;
    let report = agent.volumes.get(&volume.id)?;
    (agent.incarnation == owner.incarnation && report.epoch == Some(owner.epoch)).then_some((agent, report))
}
