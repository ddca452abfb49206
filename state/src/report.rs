//! What agents tell the leader every few seconds, outside the log. A new leader starts without reports.
//!
//! Reports steer policies and describe health. No safety rests on them. Every field has a default, so that agents of
//! different releases understand each other.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use weft_proto::id::{DriveId, Epoch, IncarnationId, NodeId, VolumeId};

use crate::redundancy::Redundancy;

/// Longest interval between two reports of an agent.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The leader discards a report after this time.
pub const REPORT_LIFETIME: Duration = Duration::from_secs(5);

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
}

impl AgentReport {
    /// Returns a report with nothing in it.
    #[must_use]
    pub fn new(incarnation: IncarnationId) -> Self {
        Self {
            incarnation,
            drives: DriveObservations::default(),
            volumes: BTreeMap::new(),
        }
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
