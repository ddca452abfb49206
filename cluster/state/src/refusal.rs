//! The reasons for which the cluster state refuses a command.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use weft_message::{Message, Reason, message};
use weft_proto::band::Geometry;
use weft_proto::id::{BandId, ClusterId, DriveId, DriveUuid, Epoch, IncarnationId, NodeId, PoolId, VolumeId};

use crate::constants::CLUSTER_NODES_MAX;
use crate::level::Level;

/// Why the state rejects a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// `Init` came a second time with another identity.
    #[error("the cluster has been initialised as {0}")]
    AlreadyInitialised(ClusterId),
    /// Nothing works before `Init`.
    #[error("the cluster has not been initialised")]
    NotInitialised,
    /// A value is invalid, whatever the state.
    #[error("invalid {field}: {reason}")]
    Invalid {
        /// The field with the invalid value.
        field: String,
        /// What would be accepted.
        reason: Message,
    },
    /// Another object of the same kind has this name.
    #[error("the name `{0}` is taken")]
    NameTaken(String),
    /// The cluster has its maximum number of nodes.
    #[error("the cluster has as many nodes as it can have, {CLUSTER_NODES_MAX}")]
    TooManyNodes,
    /// A drive with this label is already part of the cluster.
    #[error("drive {uuid} is already part of the cluster as {drive}")]
    DriveKnown {
        /// The UUID in the label.
        uuid: DriveUuid,
        /// The ID of the known drive.
        drive: DriveId,
    },
    /// Unknown node.
    #[error("no such node: {0}")]
    NoSuchNode(NodeId),
    /// Unknown drive.
    #[error("no such drive: {0}")]
    NoSuchDrive(DriveId),
    /// Unknown pool.
    #[error("no such pool: {0}")]
    NoSuchPool(PoolId),
    /// Unknown volume, or one that is being deleted.
    #[error("no such volume: {0}")]
    NoSuchVolume(VolumeId),
    /// Unknown incarnation: it never existed, or it has been fenced everywhere and forgotten.
    #[error("no such incarnation: {0}")]
    NoSuchIncarnation(IncarnationId),
    /// The incarnation is dead and may do nothing more. Its agent must start a new incarnation.
    #[error("incarnation {0} is dead")]
    IncarnationIsDead(IncarnationId),
    /// The node has no live incarnation.
    #[error("node {0} is down")]
    NodeIsDown(NodeId),
    /// The node still has drives that hold chunks, or owns volumes.
    #[error("node {node} still has {drives} drives in use and {volumes} volumes")]
    NodeInUse {
        /// The node.
        node: NodeId,
        /// The number of its drives that hold data.
        drives: u32,
        /// The number of volumes that it owns.
        volumes: u32,
    },
    /// The drive holds data.
    #[error("drive {drive} still holds {used_mib} MiB of chunks")]
    DriveInUse {
        /// The drive.
        drive: DriveId,
        /// The size of volumes' chunks. On an external drive that is not out, chunks in quarantine count too.
        used_mib: u64,
    },
    /// A removed drive does not come back.
    #[error("drive {0} has been removed")]
    DriveIsRemoved(DriveId),
    /// The incarnation was fenced on the drive, and may not register there again.
    #[error("incarnation {incarnation} has been fenced on drive {drive}")]
    Fenced {
        /// The fenced incarnation.
        incarnation: IncarnationId,
        /// The drive.
        drive: DriveId,
    },
    /// The drive takes no more registrants.
    #[error("drive {drive} takes {max} registrants and has no room")]
    TooManyRegistrants {
        /// The drive.
        drive: DriveId,
        /// The drive's limit of registrants.
        max: u32,
    },
    /// The command comes from an owner that has been replaced.
    #[error("epoch {epoch} is stale, the volume is at {current}")]
    Stale {
        /// The caller's epoch.
        epoch: Epoch,
        /// The volume's current epoch.
        current: Epoch,
    },
    /// The command does not fit the volume's phase.
    #[error("volume {0} is in the wrong phase for this command")]
    WrongPhase(VolumeId),
    /// A takeover was requested from an owner that is not known to be dead.
    #[error("volume {volume} is owned by incarnation {incarnation}, which is live")]
    OwnerIsLive {
        /// The volume.
        volume: VolumeId,
        /// The owner.
        incarnation: IncarnationId,
    },
    /// The owner of the recovered epoch is not recorded as fenced on enough drives of this band.
    #[error("the former owner is fenced on {fenced} drives of band {band}, {needed} needed")]
    NotFenced {
        /// A band of the recovered epoch.
        band: BandId,
        /// The number of the band's drives on which that owner is fenced.
        fenced: u32,
        /// The required number, n − m.
        needed: u32,
    },
    /// The root is not the one that was expected.
    #[error("root version {expected} expected, {current} found")]
    RootConflict {
        /// The root version that the caller expected.
        expected: u64,
        /// The volume's current root version.
        current: u64,
    },
    /// A band that this volume does not have, or that this command does not apply to.
    #[error("band {0} does not belong to the volume, or is in the wrong state for this command")]
    NoSuchBand(BandId),
    /// The band is not at the expected version, because one of its columns was replaced in the meantime.
    #[error("version {expected} of band {band} expected, {current} found")]
    BandConflict {
        /// The band.
        band: BandId,
        /// The version that the caller expected.
        expected: u64,
        /// The band's current version.
        current: u64,
    },
    /// The band has no such column.
    #[error("band {band} has no column {column}")]
    NoSuchColumn {
        /// The band.
        band: BandId,
        /// The requested column.
        column: u8,
    },
    /// The rebuild attempt was aborted and has lost its chunk. The next attempt needs a fresh chunk.
    #[error("the attempt to rebuild column {column} of band {band} was aborted")]
    NoSuchReplacement {
        /// The band.
        band: BandId,
        /// The column that was being rebuilt.
        column: u8,
    },
    /// The pool has no space for bands of the requested purpose.
    #[error(
        "no space left in the pool: {free_mib} MiB can be allocated, of which {reserve_mib} MiB are reserved"
    )]
    NoSpace {
        /// The free space on drives in service that bands can use, including narrower bands.
        free_mib: u64,
        /// The reserve for compaction and takeovers, and below level 7 also for rebuilds.
        reserve_mib: u64,
    },
    /// The owner has not registered with all drives of its working set. Level 6.
    #[error("the owner has yet to register with {} drives", drives.len())]
    RegisterFirst {
        /// The drives with which the owner has not registered.
        drives: BTreeSet<DriveId>,
        /// Whether bands would be narrower without these drives. If not, the owner may ask again at once, without `patient`.
        are_needed: bool,
    },
    /// The owner asked not to get narrower bands, and wider bands will be possible as soon as it has registered with more
    /// drives.
    #[error(
        "bands of {width} data columns only: the owner has not registered on the drives for {possible} yet"
    )]
    AwaitsRegistration {
        /// The k that is possible on the drives where the owner is registered; 0 if no band is possible.
        width: u8,
        /// The k that is possible on all drives in service.
        possible: u8,
    },
    /// The pool has not enough failure domains for the geometry.
    #[error("{available} failure domains available, {needed} needed{}", suggestion(*fits))]
    TooFewDomains {
        /// The number of failure domains with drives in service.
        available: u32,
        /// The number that the geometry needs.
        needed: u32,
        /// The widest geometry that would fit: with the same m, or, for bands of a volume in use, with a smaller one.
        fits: Option<Geometry>,
    },
    /// The proposal does not fit the current state. The proposer should make a new proposal from that state.
    #[error("drive {drive} cannot take the chunk that was proposed for it")]
    ProposalConflict {
        /// The first drive that is not usable.
        drive: DriveId,
    },
    /// The size exceeds what the settings allow, or what a volume of this geometry can keep track of.
    #[error("{size_bytes} bytes are more than the largest {geometry} volume, {max_bytes}")]
    VolumeTooLarge {
        /// The volume's geometry. A wider geometry may allow a larger size.
        geometry: Geometry,
        /// The requested size.
        size_bytes: u64,
        /// The largest allowed size.
        max_bytes: u64,
    },
    /// Volumes only grow.
    #[error("volumes do not shrink: {size_bytes} bytes asked for, {current_bytes} in use")]
    WouldShrink {
        /// The requested size.
        size_bytes: u64,
        /// The volume's present size.
        current_bytes: u64,
    },
    /// A batch within a batch.
    #[error("a batch cannot hold another")]
    NestedBatch,
    /// The command needs a level that the cluster has not reached.
    #[error("this needs cluster level {needed}, and the cluster is at level {current}")]
    NeedsLevel {
        /// The feature's level.
        needed: Level,
        /// The cluster's level.
        current: Level,
    },
    /// The level cannot rise yet.
    #[error("{} nodes are down or do not support level {level}", nodes.len())]
    NodesNotUpgraded {
        /// The level that was asked for.
        level: Level,
        /// The nodes that are down or do not support the level.
        nodes: Vec<NodeId>,
    },
    /// A drain would leave a volume too few failure domains.
    #[error("volume {volume} needs {needed} failure domains for {geometry}, and {available} would remain")]
    NoSpareDomain {
        /// The volume's name.
        volume: String,
        /// The volume's geometry, or the geometry of a band that has not been re-encoded yet.
        geometry: Geometry,
        /// Failure domains in service without the drives to drain.
        available: u32,
        /// The required number, k + m.
        needed: u32,
    },
    /// The data would not fit after a drain or a change of geometry.
    #[error(
        "pool {pool} would need {needed_mib} MiB of drive space and have {available_mib} MiB; add drives or delete data first"
    )]
    WouldNotFit {
        /// The pool's name.
        pool: String,
        /// Raw capacity for the data and the internal reserve.
        needed_mib: u64,
        /// Raw capacity that bands could use.
        available_mib: u64,
    },
    /// A pool that has volumes cannot be deleted.
    #[error("pool {pool} still has {volumes} volumes; delete them first")]
    PoolInUse {
        /// The pool's name.
        pool: String,
        /// The number of its volumes, including volumes that are being deleted.
        volumes: u32,
    },
    /// The command conflicts with the state, for example with a volume's data services. The message gives the remedy.
    /// Level 5.
    #[error("{0}")]
    Conflict(Message),
    /// The drive has room, but not within its scan set. The owner asks for a new set, and tries again. Level 7.
    #[error("the scan set of {drive} has no {needed_mib} MiB of free space left")]
    AwaitsScanSet {
        /// The drive.
        drive: DriveId,
        /// The most space that the grant needs on the drive.
        needed_mib: u64,
    },
    /// The pool has room, but a drive that the grant needs is at its limit of open zones. The owner tries again. Level 7.
    #[error("drive {0} has too many open zones")]
    AwaitsZones(DriveId),
}

fn suggestion(fits: Option<Geometry>) -> String {
    fits.map_or_else(String::new, |geometry| format!("; {geometry} would fit"))
}

impl Refusal {
    /// Returns the message that the refusal carries, if it has one.
    pub fn message_mut(&mut self) -> Option<&mut Message> {
        match self {
            Self::Conflict(message) | Self::Invalid { reason: message, .. } => Some(message),
            _ => None,
        }
    }
}

/// The refusal with its advice and its cause. Objects that the refusal knows by their IDs are named by them.
impl From<Refusal> for Message {
    fn from(refusal: Refusal) -> Self {
        match &refusal {
            Refusal::Conflict(message) => message.clone(),
            Refusal::Invalid { field, reason } => message!("invalid {field}: {reason}"),
            Refusal::TooManyNodes => message!("{refusal}; remove an unused node with `weft node remove`"),
            Refusal::NodesNotUpgraded { .. } => message!("{refusal}; `weft upgrade status` names them"),
            Refusal::NeedsLevel { needed, current } => {
                let message = message!("{refusal}; upgrade every agent, then run `weft upgrade finish`");
                message.because(Reason::NeedsLevel {
                    needed: needed.0,
                    current: current.0,
                })
            }
            &Refusal::NoSpareDomain { needed, available, .. } => message!(
                "{refusal}; add a node or drive first and wait until the drive is online, or narrow the volume with \
                 `weft volume set --ec`"
            )
            .because(Reason::TooFewDomains { needed, available }),
            &Refusal::TooFewDomains { needed, available, .. } => {
                message!("{refusal}").because(Reason::TooFewDomains { needed, available })
            }
            Refusal::NameTaken(name) => message!("{refusal}").because(Reason::NameTaken { name: name.clone() }),
            Refusal::NoSpace { .. } => message!("{refusal}").because(Reason::NoRoom { pool: None }),
            _ => message!("{refusal}"),
        }
    }
}

pub(crate) fn invalid(field: &str, reason: impl Into<Message>) -> Refusal {
    Refusal::Invalid {
        field: field.to_owned(),
        reason: reason.into(),
    }
}

/// Returns the refusal of a command that is well-formed, but conflicts with the current state.
pub(crate) fn conflict(message: impl Into<Message>) -> Refusal {
    Refusal::Conflict(message.into())
}

/// Returns the refusal of a command that can succeed once other work has ended.
pub(crate) fn busy(message: impl Into<Message>) -> Refusal {
    conflict(message.into().because(Reason::Busy))
}
