//! The record of a volume's part in a replication.

use std::fmt;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use weft_proto::id::ClusterId;

use crate::defaults::is_default;
use crate::labels::Selector;

/// Identifies a point at both sites, and on every volume of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PointId(pub u64);

impl PointId {
    /// The valid IDs, which have twelve hexadecimal digits.
    pub const RANGE: RangeInclusive<u64> = 1..=(1 << 48) - 1;
}

impl fmt::Display for PointId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "point-{:012x}", self.0)
    }
}

/// A volume's part in a replication.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replication {
    /// The name of the volume's group at this site.
    pub group: String,
    /// The UUID of the volume that was the first primary. It pairs the volumes of the two sites, whatever their names.
    pub lineage: [u8; 16],
    /// The cluster at the other site.
    pub partner: ClusterId,
    /// Rises with each promotion, and is copied with each point. A command that names an earlier term has no effect.
    pub term: u64,
    /// How the group is copied while it is a replica.
    pub plan: Plan,
    /// `None` while the volume is the primary.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica: Option<Replica>,
    /// Why the runner's last attempt has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Why a volume that the group's selector selects has no replica. Level 9.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uncovered: Option<String>,
    /// When the other site last requested a point, in seconds since 1970.
    #[serde(default, skip_serializing_if = "is_default")]
    pub last_taken_at: u64,
    /// The volume is a primary, and the other site has said that it has a primary too. Level 9.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_contested: bool,
    /// Counts the points that the other site has requested. Level 9.
    #[serde(default, skip_serializing_if = "is_default")]
    pub taken_points: u64,
    /// The last points that the volume has taken, including final points, even if they have been deleted. Level 9.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub recent_points: Vec<PointId>,
}

impl Replication {
    /// Drops what a root does not record. A root may be older or newer than the progress of a cycle.
    pub(crate) fn keep_only_role(&mut self) {
        self.error = None;
        self.uncovered = None;
        self.last_taken_at = 0;
        self.is_contested = false;
        if let Some(replica) = &mut self.replica {
            *replica = Replica {
                yielded: replica.yielded,
                needs_full_copy: replica.needs_full_copy,
                source_points: replica.source_points,
                is_joining: replica.is_joining,
                ..Replica::default()
            };
        }
    }
}

/// The settings of a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The name of the other site in the agents' configuration. Without a peer nothing is copied to this site.
    pub peer: Option<String>,
    /// The interval of the cycles. Intervals are counted from 1970, and one cycle starts in each.
    pub every_seconds: u64,
    /// The limit on the group's data on the link, or 0 for none.
    pub max_bytes_per_second: u64,
    /// Whether an operator has stopped the cycles.
    pub is_paused: bool,
    /// The labels of the volumes that belong to the group. Without a selector the members are fixed. Level 9.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selector: Option<Selector>,
}

impl Plan {
    pub(crate) fn every(every_seconds: u64) -> Self {
        Self {
            peer: None,
            every_seconds,
            max_bytes_per_second: 0,
            is_paused: false,
            selector: None,
        }
    }
}

/// The state of a volume that hosts cannot use, because it follows the other site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Replica {
    /// The final point of a demoted volume, until a newer point arrives. The other site may be promoted to this point.
    pub yielded: Option<PointId>,
    /// The point that the volume's live contents are known to equal.
    pub contents: Option<PointId>,
    /// The cycle in progress.
    pub cycle: Option<Cycle>,
    /// The writer of the last cycle that has begun.
    pub last_writer: u64,
    /// The point at which the runner has last found the other site demoted.
    pub final_point: Option<PointId>,
    /// Counts the cycles that operators have requested.
    pub requested: u64,
    /// The last request that the recovery point has completed.
    #[serde(rename = "answered")]
    pub completed: u64,
    /// The last request before an attempt that has failed.
    pub failed: u64,
    /// The next cycle copies all data, and not only the differences.
    pub needs_full_copy: bool,
    /// The group's rate in the running cycle, or else in the last cycle.
    pub bytes_per_second: u64,
    /// The source's [`Replication::taken_points`] at the last cycle. A source whose count has not risen must know that cycle's point. Level 9.
    #[serde(skip_serializing_if = "is_default")]
    pub source_points: u64,
    /// The replica has joined a running group, and lacks the group's recovery point until its first cycle ends. Level 9.
    #[serde(skip_serializing_if = "is_default")]
    pub is_joining: bool,
}

/// One volume's way from a base to a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cycle {
    /// The point that is being copied.
    pub target: PointId,
    /// The point whose differences from the target are copied. `None` for a full copy.
    pub base: Option<PointId>,
    /// When the source took the target, by this cluster's clock.
    pub taken_at: u64,
    /// The value of [`Replica::requested`] before the target was taken.
    pub request: u64,
    /// The number that the owner requires of writes. 0 once all data is copied.
    pub writer: u64,
    /// The volume equals the target below this offset.
    pub done_offset: u64,
    /// The data that is left to copy, once the runner has counted it.
    pub left_bytes: Option<u64>,
}
