//! The record of a volume.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use weft_proto::band::Geometry;
use weft_proto::id::{Epoch, IncarnationId, LayerId, MapVersion, NodeId, PoolId, VolumeId};
use weft_proto::nqn::Nqn;

use super::salvage::SalvageState;
use super::scrub::ScrubState;
use crate::defaults::is_default;
use crate::model::record::Services;

/// A volume: what hosts see, and who owns it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    /// The volume's ID, which is never reused.
    pub id: VolumeId,
    /// The volume's name, unique in the cluster.
    pub name: String,
    /// The pool that holds the volume's bands.
    pub pool: PoolId,
    /// The size that hosts see, in bytes; a multiple of [`Volume::block_bytes`].
    pub size_bytes: u64,
    /// Logical block size presented, 512 or 4096.
    pub block_bytes: u32,
    /// The geometry that the volume requests for new bands.
    pub geometry: Geometry,
    /// The namespace's UUID.
    pub uuid: [u8; 16],
    /// The NQN of the subsystem that presents the volume. It is the same on every path.
    pub subnqn: Nqn,
    /// The hosts that may use the volume. An empty set allows no host.
    pub allowed_hosts: BTreeSet<Nqn>,
    /// The nodes that present the volume.
    pub presentation: Presentation,
    /// The slots of the presenting nodes whose [default slot](crate::map::Node::place) was taken. Level 6.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub slots: BTreeMap<NodeId, u16>,
    /// The layer that takes new writes.
    pub layer: LayerId,
    /// The last epoch granted; 0 before the first.
    pub epoch: Epoch,
    /// The volume's owner, and the phase of its ownership.
    pub phase: Phase,
    /// The node that should become the first owner. Spreading does not move the volume away from this node.
    pub preferred: Option<NodeId>,
    /// The target of a requested move, until the owner has handed the volume over.
    pub move_to: Option<NodeId>,
    /// The node to which an operator has pinned the volume. Balancing leaves a pinned volume alone, and the leader moves the
    /// volume back to this node after a failure.
    #[serde(default)]
    pub pinned: Option<NodeId>,
    /// The geometry that the volume gets with its next epoch.
    #[serde(default)]
    pub next_geometry: Option<Geometry>,
    /// The first epoch with the present geometry, if the geometry was ever changed. Older bands are re-encoded.
    #[serde(default)]
    pub geometry_since: Option<Epoch>,
    /// The last scrub pass, and the pass in progress.
    #[serde(default)]
    pub scrub: ScrubState,
    /// The salvage of the volume: the lost blocks that an operator has given up.
    #[serde(default, skip_serializing_if = "SalvageState::is_unused")]
    pub salvage: SalvageState,
    /// A host has lost its access or a secret, and the owner has not confirmed that yet. Level 8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub withdrawal: Option<Withdrawal>,
    /// The volume's data services, such as snapshots, its base and its limits. Level 5.
    #[serde(default, skip_serializing_if = "Services::is_unused")]
    pub services: Services,
    /// The volume's fast tier, and its move to another pool. Level 7.
    #[serde(default, skip_serializing_if = "is_default")]
    pub tiers: VolumeTiers,
}

/// Which nodes present a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Presentation {
    /// Every node.
    All,
    /// Only these nodes.
    Nodes(BTreeSet<NodeId>),
}

impl Presentation {
    /// Whether `node` presents the volume.
    #[must_use]
    pub fn includes(&self, node: NodeId) -> bool {
        match self {
            Self::All => true,
            Self::Nodes(nodes) => nodes.contains(&node),
        }
    }
}

/// The owner of a volume, and the phase of its ownership.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// The volume has never had an owner.
    Unowned,
    /// `owner` fences its predecessor, loads the root and recovers. Nothing of the new epoch counts yet.
    Recovering {
        /// The owner of the new epoch.
        owner: Owner,
        /// The last epoch that served, which must be recovered. `None` for a volume that was never opened, and after a
        /// handover.
        recover: Option<Epoch>,
    },
    /// `owner` serves hosts.
    Serving {
        /// The owner of the current epoch.
        owner: Owner,
    },
    /// The volume disappears once `owner` has stopped sending writes, or at once if there is no owner.
    Deleting {
        /// The owner that may still be sending writes.
        owner: Option<Owner>,
    },
}

impl Phase {
    /// Returns the holder of the current epoch, if any.
    #[must_use]
    pub fn owner(self) -> Option<Owner> {
        match self {
            Self::Unowned => None,
            Self::Recovering { owner, .. } | Self::Serving { owner } => Some(owner),
            Self::Deleting { owner } => owner,
        }
    }
}

/// The holder of an epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// The volume's epoch that this owner holds.
    pub epoch: Epoch,
    /// The owner's node.
    pub node: NodeId,
    /// The owner's incarnation.
    pub incarnation: IncarnationId,
}

/// A pool, and the geometry of one volume's bands in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// The pool.
    pub pool: PoolId,
    /// The geometry.
    pub geometry: Geometry,
}

/// The pools in which a volume has or will get bands, other than the volume's own pool.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeTiers {
    /// The fast tier of the present epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fast: Option<Placement>,
    /// The pool that the volume gets with its next epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_pool: Option<PoolId>,
    /// The volume's pool and geometry before the move that is in progress.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<Placement>,
    /// Some of the volume's bands are displaced.
    #[serde(skip_serializing_if = "is_default")]
    pub is_displaced: bool,
    /// The volume has been in another pool, whose drives may still have old roots.
    #[serde(skip_serializing_if = "is_default")]
    pub was_moved: bool,
}

impl VolumeTiers {
    /// Whether the volume may have bands outside its own pool.
    #[must_use]
    pub fn is_spread(&self) -> bool {
        self.fast.is_some() || self.is_displaced
    }
}

/// The withdrawals that a volume's owner still has to confirm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Withdrawal {
    /// The version of the map with the latest withdrawal.
    pub requested: MapVersion,
    /// The version up to which the withdrawals are confirmed.
    pub confirmed: MapVersion,
}
