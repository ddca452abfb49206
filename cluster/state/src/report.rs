//! What agents tell the leader every few seconds, outside the log. A new leader starts without reports.
//!
//! Reports steer policies and describe health. No safety rests on them. Every field has a default, so that agents of
//! different releases understand each other.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_proto::id::{DriveId, Epoch, IncarnationId, NodeId, VolumeId};

use crate::Level;
use crate::fitness::Link;
use crate::redundancy::Redundancy;

/// Longest interval between two reports of an agent.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The leader discards a report after this time.
pub const REPORT_LIFETIME: Duration = Duration::from_secs(5);

/// A volume that has not been served for this long counts as unavailable. A failover takes one or two seconds.
pub const FAILOVER_MAX: Duration = Duration::from_secs(5);

/// The current report of each node's live incarnation.
pub type Reports = BTreeMap<NodeId, AgentReport>;

/// The view of one agent.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct AgentReport {
    /// The sender.
    pub incarnation: IncarnationId,
    /// How the cluster's drives work for it.
    #[serde(default)]
    pub drives: DriveObservations,
    /// The volumes that it serves.
    #[serde(default)]
    pub volumes: BTreeMap<VolumeId, VolumeReport>,
    /// The agent itself.
    #[serde(default)]
    pub agent: AgentStatus,
    /// The drives that its map had out of service when it assessed its volumes.
    #[serde(default)]
    pub missing_drives: BTreeSet<DriveId>,
    /// Volumes of any owner that it has seen unserved for longer than [`FAILOVER_MAX`].
    #[serde(default)]
    pub unserved: BTreeSet<VolumeId>,
    /// Whether hosts of its volumes have been busy in the last second.
    #[serde(default)]
    pub hosts_active: bool,
    /// Whether it is handing its volumes over before it exits.
    #[serde(default)]
    pub stopping: bool,
    /// Volumes of any owner to which a host is connected on this node. Forwarding agents do not count.
    #[serde(default)]
    pub connected_volumes: BTreeSet<VolumeId>,
    /// For volumes of any owner: the present epoch, and the commands that hosts have sent to this node in it.
    #[serde(default)]
    pub host_commands: BTreeMap<VolumeId, (Epoch, u64)>,
    /// The cluster keys that volumes need and this agent does not have.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub missing_keys: BTreeSet<String>,
    /// The cluster keys that it has in memory, and would not find again after a restart.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unstored_keys: BTreeSet<String>,
    /// The other nodes that it probes.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub links: BTreeMap<NodeId, Link>,
}

/// Fills each volume's [`VolumeReport::commands_by_node`] from the reports of all nodes. An owner cannot tell the nodes
/// that forward to it apart, since they connect in the hosts' names.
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
    /// Its version and commit.
    pub version: String,
    /// The highest level that its release supports.
    pub max_level: Level,
    /// Free space in its data directory, if the file system tells.
    pub data_dir_free_bytes: Option<u64>,
    /// Why its Raft member has stopped, if it has.
    pub raft_error: Option<String>,
    /// What keeps it from using RDMA, if its configuration or an external drive needs that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rdma_error: Option<String>,
    /// The vital task that has failed and the reason, while the agent waits to restart.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failed_task: Option<String>,
    /// Its server's clock, in seconds since 1970. The leader adds the report's age.
    pub clock: Option<u64>,
    /// The names of the backup repositories in its configuration.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub repositories: BTreeSet<String>,
    /// The filters of its program.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub filters: BTreeSet<weft_proto::filter::FilterId>,
    /// Why it cannot create some of them with the parameters of volumes, by their text form.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub failing_filters: BTreeMap<String, String>,
}

impl AgentReport {
    /// Returns a report with nothing in it.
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
        self.drives.slow.append(&mut other.drives.slow);
    }
}

/// How the cluster's drives work for one agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DriveObservations {
    /// Drives with a band of a volume that the agent serves.
    pub used: BTreeSet<DriveId>,
    /// Drives that have not confirmed its registration for some seconds.
    pub unreachable: BTreeSet<DriveId>,
    /// Drives whose reads or writes fail or hang.
    pub failing: BTreeSet<DriveId>,
    /// Drives that are far slower than their peers.
    pub slow: BTreeSet<DriveId>,
    /// Devices of its own server that it refuses to use.
    pub left_out: Vec<LeftOutDevice>,
    /// What the SMART data of its own server's drives warns of.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub smart_warnings: BTreeMap<DriveId, String>,
    /// Why drives of its own server do not have the class or the indirection unit that they were given.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub refused_media: BTreeMap<DriveId, String>,
    /// The bytes that its own server's drives are written in a day.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub written_per_day: BTreeMap<DriveId, u64>,
}

/// A device that an agent has opened and refuses to use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LeftOutDevice {
    /// Its path on the agent's server.
    pub path: String,
    /// The drive of this server that is missing because of it.
    pub drive: Option<DriveId>,
    /// Why, and the way out.
    pub reason: String,
}

/// One volume, as its owner sees it.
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
    pub healing: HealingProgress,
    /// Host commands of this epoch, by the node through which they came.
    pub commands_by_node: BTreeMap<NodeId, u64>,
    /// Host I/O over the last few seconds.
    pub io: IoRates,
    /// Growth of [`HealingProgress::done_bytes`] over the last few seconds.
    pub healing_bytes_per_second: u64,
    /// An estimate of the host data, after compression and without parity.
    pub stored_bytes: u64,
    /// The same before compression.
    pub logical_bytes: u64,
    /// Drive space of its bands, with parity and garbage.
    pub allocated_bytes: u64,
    /// The part of that which its live data takes. 0 from an older release.
    pub live_bytes: u64,
    /// Whether its hosts have been waiting for a band.
    pub waits_for_space: bool,
    /// Rises whenever it gets a band, or does work that may free one.
    pub space_progress: u64,
    /// Whether it has refused a write with Capacity Exceeded in the last few seconds.
    pub out_of_space: bool,
    /// It is encrypted, and the owner lacks its key.
    pub is_locked: bool,
    /// Why the owner cannot run its filters, and so refuses its commands.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub filter_error: Option<String>,
    /// Commands that have waited for a limit or for their share, in this epoch.
    pub delayed_commands: u64,
    /// What it has written to its two tiers in this epoch, if it has two.
    #[serde(skip_serializing_if = "crate::map::is_default")]
    pub written: TierWrites,
}

pub use weft_proto::space::TierWrites;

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
    /// On drives that have failed or are out.
    pub rebuild_bytes: u64,
    /// On drives that are being drained.
    pub drain_bytes: u64,
    /// In bands of another geometry.
    pub reencode_bytes: u64,
    /// Planned moves from full drives to empty ones. An estimate, since other owners move chunks too.
    pub rebalance_bytes: u64,
    /// Moved in this epoch so far, for any of these reasons.
    pub done_bytes: u64,
    /// Why some of the remaining data cannot move now.
    pub blocked: Option<Blocked>,
}

impl HealingProgress {
    /// Returns all that is left to move.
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
