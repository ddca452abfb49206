//! The commands of a replication between two sites.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use weft_message::Message;
use weft_proto::id::{ClusterId, NodeId, VolumeId};

use super::pools::NewVolume;
use crate::defaults::is_default;
use crate::labels::{Labels, Selector};
use crate::level::{Feature, Level};
use crate::map::qos::{PartialQos, Qos};
use crate::map::replication::{Cycle, PointId};
use crate::map::services::WrappedKey;
use crate::replay::OldFeature;

/// A volume that is created as a replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "as in `Replication`")]
pub struct NewReplica {
    pub new: NewVolume,
    pub key: Option<WrappedKey>,
    pub group: String,
    pub lineage: [u8; 16],
    pub partner: ClusterId,
    pub every_seconds: u64,
}

/// The values of a [`Plan`](crate::services::replication::Plan) to change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "as in `Plan`")]
pub struct PlanChange {
    pub peer: Option<String>,
    pub every_seconds: Option<u64>,
    pub max_bytes_per_second: Option<u64>,
    pub is_paused: Option<bool>,
    /// Level 9.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selector: Option<Selector>,
}

/// What a replica takes from its source at the end of a cycle.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "as in `Services` and `Replication`")]
pub struct Finished {
    pub labels: Labels,
    pub qos: Qos,
    pub qos_ceiling: PartialQos,
    pub term: u64,
    /// Level 9.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub expected_backups: BTreeSet<String>,
    /// Level 9.
    #[serde(default, skip_serializing_if = "is_default")]
    pub taken_points: u64,
}

/// How a runner's attempt has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The other site has nothing to copy.
    Idle,
    /// The other site is demoted at this point, which the group has.
    Final(PointId),
    /// The attempt has failed for this reason.
    Failed(Message),
    /// Why a selected volume has got no replica, or `None` if each has one. The attempt goes on. Level 9.
    Uncovered(Option<Message>),
}

/// A change of replication. `seed` is random, and yields the UUIDs of the new snapshots. The leader sets `at`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(
    missing_docs,
    reason = "fields are documented where their names do not say it all"
)]
pub enum ReplicationCommand {
    /// Adds a replica to a group that has no peer yet, or that follows a selector. Replies [`crate::Reply::Volume`].
    Add(Box<NewReplica>),
    /// Changes the settings of a group.
    Set { group: String, change: PlanChange },
    /// Requests a cycle, unless a cycle with this number or a higher number has been requested.
    Sync {
        group: String,
        request: u64,
        is_full: bool,
    },
    /// Closes the primaries of `term` to hosts, and requests their final point.
    Demote {
        group: String,
        term: u64,
        point: PointId,
        seed: [u8; 16],
        at: u64,
    },
    /// Reverts a group to its recovery point, which must be `point`, and makes the group the primary of `term`.
    Promote {
        group: String,
        point: PointId,
        term: u64,
        is_forced: bool,
    },
    /// Takes volumes out of their group. A replica becomes an ordinary volume at its recovery point, or is deleted if it has
    /// never had a point. A replica that leaves the other members of a group with a selector gives up its name and the selector's
    /// labels, so that an old copy cannot pass for its source.
    Remove {
        group: String,
        volumes: BTreeSet<VolumeId>,
    },

    /// The leader chooses the runner of a peer.
    Assign { peer: String, runner: Option<NodeId> },

    /// The runner starts or resumes a cycle, and grows each replica to the given size.
    Begin {
        group: String,
        /// The group's term and [last writer](crate::services::replication::Replica::last_writer) when the runner decided, so that a delayed copy of
        /// the command is refused.
        follows: (u64, u64),
        /// The progress in these cycles is ignored.
        cycles: BTreeMap<VolumeId, (Cycle, u64)>,
    },
    /// The runner records, for some members, the offset below which they equal the target, and the data that is left.
    Progress {
        group: String,
        writer: u64,
        members: BTreeMap<VolumeId, (u64, Option<u64>)>,
        bytes_per_second: u64,
    },
    /// The runner has copied everything. Ends its writes, and requests the snapshots of the target.
    Finish {
        group: String,
        writer: u64,
        members: BTreeMap<VolumeId, Finished>,
        seed: [u8; 16],
    },
    /// The runner records how an attempt has ended that started after `request`.
    Report {
        group: String,
        request: u64,
        outcome: Outcome,
    },

    /// The second site requests a point of primaries. The first point enrols the volumes in a group.
    Take {
        group: String,
        partner: ClusterId,
        every_seconds: u64,
        /// The group's selector. Level 9.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        selector: Option<Selector>,
        /// The number of each volume's last snapshot. Otherwise a delayed copy of the command could take a deleted point again,
        /// with other contents.
        volumes: BTreeMap<VolumeId, u64>,
        point: PointId,
        seed: [u8; 16],
        at: u64,
    },
    /// The second site no longer needs these points of primaries.
    Retire { points: BTreeSet<(VolumeId, PointId)> },
    /// The second site says that it has the primaries of `term` for these volumes. Level 9.
    Contest { volumes: BTreeSet<VolumeId>, term: u64 },
}

impl ReplicationCommand {
    pub(crate) fn level(&self) -> Level {
        match self {
            Self::Contest { .. } => Feature::ContestedPrimaries.level(),
            Self::Set {
                change: PlanChange {
                    selector: Some(_), ..
                },
                ..
            }
            | Self::Take {
                selector: Some(_), ..
            }
            | Self::Report {
                outcome: Outcome::Uncovered(_),
                ..
            } => Feature::ReplicationSelectors.level(),
            Self::Finish { members, .. }
                if members.values().any(|source| !source.expected_backups.is_empty()) =>
            {
                Feature::ExpectedBackups.level()
            }
            Self::Finish { members, .. } if members.values().any(|source| source.taken_points > 0) => {
                Feature::Doubts.level()
            }
            _ => OldFeature::Replication.level(),
        }
    }
}
