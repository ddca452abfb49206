//! The commands that restore the state from the drives, or salvage a volume.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use weft_placement::DriveClass;
use weft_proto::band::{Band, Geometry, GrantMark, RootPointer};
use weft_proto::id::{
    DriveId, DriveUuid, Epoch, LayerId, MapVersion, NodeId, PoolId, StripeNumber, VolumeId,
};
use weft_proto::media::{IndirectionUnit, Zones};
use weft_proto::nqn::Nqn;

use crate::constants::Constants;
use crate::labels::Selector;
use crate::map::hosts::{Holder, HostRecord, Requirement};
use crate::map::policy::Policy;
use crate::map::salvage::{Loss, Outcome};
use crate::map::schedules::Selection;
use crate::map::{Cluster, DriveHome, Pool, Volume};
use crate::model::record::Services;

/// The commands of this module. The restoring ones are accepted only by a new generation in which no agent has started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecoveryCommand {
    /// Compares the marks that an agent has read from drives with the grants on record. Replies [`crate::Reply::Unchanged`] if
    /// the state knows of all of them.
    CheckMarks(BTreeMap<DriveId, GrantMark>),
    /// Restores nodes, drives and pools.
    RestoreCluster(Box<RestoredCluster>),
    /// Restores a volume, with the band of its root.
    RestoreVolume(Box<RestoredVolume>),
    /// Restores further bands of restored volumes.
    RestoreBands(Vec<Band>),
}

/// The part of the map that describes the cluster and seldom changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Catalog {
    /// The version of the map from which it was taken.
    pub version: MapVersion,
    /// Identity, keys and settings.
    pub cluster: Cluster,
    /// The servers.
    pub nodes: Vec<CatalogNode>,
    /// The drives that are not removed.
    pub drives: Vec<CatalogDrive>,
    /// Those of them that are out of service and hold no data, so that their absence hides nothing.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub evacuated: BTreeSet<DriveId>,
    /// The pools.
    pub pools: Vec<Pool>,
    /// The healing policy.
    pub policy: Policy,
    /// The constants of `apply`.
    pub constants: Constants,
    /// The volumes that exist.
    pub volumes: BTreeSet<VolumeId>,
    /// The parity of each of them, or of its next code if that has less. Missing drives may hide the roots that tell it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub parity: BTreeMap<VolumeId, u8>,
    /// The pool of each of them that has been in another. Missing drives may hide the roots that tell it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub moved: BTreeMap<VolumeId, PoolId>,
    /// The highest volume that is known to have existed. Those up to it that are not in `volumes` were deleted.
    pub last_volume: VolumeId,
    /// `volumes` has only those that its agent knew of.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_partial: bool,
    /// Whether the cluster requires certificates.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_secure: bool,
    /// Whether every host must have a secret.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub requires_host_secrets: bool,
    /// Whether only the roots say what hosts have to prove, and [`Self::authentication`] has only external targets.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub omits_hosts: bool,
    /// The schedules that select volumes by their labels.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub selections: BTreeMap<Selector, Selection>,
    /// Who has to authenticate. The drives hold none of the secrets. From level 7 on adapters are only in the roots of
    /// their volumes, since a label has no room for them all.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub authentication: BTreeMap<Holder, Requirement>,
}

impl Catalog {
    /// Whether the two differ in nothing but their versions.
    #[must_use]
    pub fn says_the_same(&self, other: &Self) -> bool {
        *self
            == Self {
                version: self.version,
                ..other.clone()
            }
    }

    /// Whether `volume` was deleted before this catalog was taken.
    #[must_use]
    pub fn has_deleted(&self, volume: VolumeId) -> bool {
        !self.is_partial && volume <= self.last_volume && !self.volumes.contains(&volume)
    }
}

/// A server in a [`Catalog`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "as in `Node`")]
pub struct CatalogNode {
    pub id: NodeId,
    pub name: String,
    pub rack: Option<String>,
    pub control_address: String,
    pub nvme_address: String,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
}

/// A drive in a [`Catalog`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "as in `Drive`")]
pub struct CatalogDrive {
    pub id: DriveId,
    pub uuid: DriveUuid,
    pub name: String,
    pub home: DriveHome,
    pub class: DriveClass,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_rotational: bool,
    #[serde(default, skip_serializing_if = "IndirectionUnit::is_block")]
    pub indirection_unit: IndirectionUnit,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zones: Option<Zones>,
    pub start_mib: u32,
    pub end_mib: u32,
    pub registrants_max: u32,
}

/// What a root holds of its volume besides name, size and geometry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "as in `Volume`")]
pub struct VolumeRecord {
    pub uuid: [u8; 16],
    pub subnqn: Nqn,
    pub block_bytes: u32,
    pub pool: PoolId,
    pub allowed_hosts: BTreeSet<Nqn>,
    /// The allowed hosts that have to authenticate.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub authentication: BTreeMap<Holder, Requirement>,
    /// The records of the allowed hosts. Level 9.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub hosts: BTreeMap<Nqn, HostRecord>,
    #[serde(default, skip_serializing_if = "Services::is_unused")]
    pub services: Services,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_moved: bool,
}

impl VolumeRecord {
    /// Returns the record of `volume`, without [`Self::authentication`] and [`Self::hosts`].
    #[must_use]
    pub fn of(volume: &Volume) -> Self {
        Self {
            uuid: volume.uuid,
            subnqn: volume.subnqn.clone(),
            block_bytes: volume.block_bytes,
            pool: volume.pool,
            allowed_hosts: volume.allowed_hosts.clone(),
            authentication: BTreeMap::new(),
            hosts: BTreeMap::new(),
            services: volume.services.for_root(),
            was_moved: volume.tiers.was_moved,
        }
    }
}

/// Everything but the volumes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredCluster {
    /// Nodes, drives, pools and policy. A node that the state has already stays as it is.
    pub catalog: Catalog,
    /// The drives that the recovery did not find. They are restored as failed.
    pub missing: BTreeSet<DriveId>,
    /// The next identifiers, above all that the drives may hold.
    pub next: NextIds,
}

/// A volume as its newest root describes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredVolume {
    /// As in the headers of its stripes.
    pub id: VolumeId,
    /// Unique among the restored volumes.
    pub name: String,
    /// Its size.
    pub size_bytes: u64,
    /// The geometry of new bands.
    pub geometry: Geometry,
    /// As in the headers of its stripes.
    pub layer: LayerId,
    /// How hosts see it.
    pub record: VolumeRecord,
    /// Above every epoch that the drives may hold.
    pub epoch: Epoch,
    /// The root. The first owner recovers the epoch of its band.
    pub root: RootPointer,
    /// The band that the root lies in.
    pub root_band: Band,
    /// The version that the root states.
    pub root_version: u64,
    /// Where earlier epochs ended.
    pub ended: Vec<(Epoch, StripeNumber)>,
    /// Why the volume may lack writes. Level 9.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub doubt: Option<Doubt>,
}

/// The next identifier of each kind. They are never reused, so they only grow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NextIds {
    /// Of a node.
    pub node: u32,
    /// Of a drive.
    pub drive: u32,
    /// Of a pool.
    pub pool: u32,
    /// Of a volume.
    pub volume: u64,
    /// Of a layer.
    pub layer: u64,
    /// Of a band.
    pub band: u64,
    /// Of an incarnation.
    pub incarnation: u64,
    /// Of a stay in quarantine. Counts from level 2 on.
    pub quarantine: u64,
}

impl Default for NextIds {
    fn default() -> Self {
        Self {
            node: 1,
            drive: 1,
            pool: 1,
            volume: 1,
            layer: 1,
            band: 1,
            incarnation: 1,
            quarantine: 1,
        }
    }
}

/// Why a volume may lack acknowledged writes, which its replica, a backup or a snapshot may still have. Level 9.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Doubt {
    /// A recovery has lacked drives.
    Recovery,
    /// A recovery has gone back to earlier contents.
    Rewind,
    /// An operator has given drives up.
    Salvage,
    /// All drives and data directories were restored from an image.
    Rollback,
}

impl Doubt {
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Recovery => "recovery",
            Self::Rewind => "rewind",
            Self::Salvage => "salvage",
            Self::Rollback => "rollback",
        }
    }
}

/// A step of a salvage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SalvageCommand {
    /// An operator asks what a salvage would lose.
    Preview {
        /// The volume.
        volume: VolumeId,
        /// The request's number: one more than [`crate::salvage::SalvageState::requests`]. With any other number the command changes
        /// nothing.
        number: u64,
    },
    /// An operator gives drives up. The new request replaces a pending request.
    Start {
        /// The volume.
        volume: VolumeId,
        /// As in [`Self::Preview`].
        number: u64,
        /// The drives of the preview. The command is refused if a preview would now name other drives.
        drives: BTreeSet<DriveId>,
        /// The epoch that was being recovered at the preview. The command is refused if that epoch has changed.
        recovers: Option<Epoch>,
        /// A node that the operator states to be powered off.
        powered_off: Option<NodeId>,
    },
    /// The owner reports the outcome of a request.
    #[serde(rename = "Answer")]
    Complete {
        /// The volume.
        volume: VolumeId,
        /// The owner's epoch.
        epoch: Epoch,
        /// The request's number. The command changes nothing unless this request is pending.
        number: u64,
        /// The request's outcome.
        outcome: Outcome,
    },
    /// The owner has counted the lost blocks again.
    RecordLoss {
        /// The volume.
        volume: VolumeId,
        /// The owner's epoch.
        epoch: Epoch,
        /// What is lost now.
        loss: Loss,
    },
}

impl SalvageCommand {
    /// Whether the command has [`Loss::damaged_snapshots`].
    pub(crate) fn names_snapshots(&self) -> bool {
        matches!(self, Self::RecordLoss { loss, .. } if loss.damaged_snapshots.is_some())
    }
}
