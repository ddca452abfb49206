//! What can happen to the cluster: one enum of commands, one of replies, one of refusals.
//!
//! A command carries every identity and random number it needs; identifiers that count are assigned when it is
//! applied. Each is safe to repeat with the same content: where the first attempt has done its work, the answer is
//! the same again (a lost answer is the normal case, not the exception).

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use weft_proto::band::{Band, BandPurpose, ChunkAddress, ChunkSize, Geometry, Replacement, RootUpdate, Tier};
use weft_proto::compression::Compression;
use weft_proto::id::{
    BandId, ClusterId, DriveId, DriveUuid, Epoch, HostId, IncarnationId, NodeId, PoolId, StripeNumber,
    VolumeId,
};
use weft_proto::media::{IndirectionUnit, Zones};
use weft_proto::nqn::Nqn;

use super::constants::Constant;
use super::events::Record;
use super::healing::HealCommand;
use super::level::Level;
use super::map::{
    CLUSTER_NODES_MAX, Cluster, DomainLevel, DriveClass, DriveHome, DriveState, NODES_MAX, Origin,
    Presentation, Settings,
};
use super::recovery::RecoveryCommand;
use super::scrub::ScrubProgress;

pub use super::drives::commands::DriveCommand;

/// Everything that changes the state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Begins the cluster. Once. Identifiers and keys are drawn by the proposer.
    Init(Cluster),
    /// Changes the settings.
    SetSettings(Settings),
    /// Adds a server. Replies [`Reply::Node`].
    AddNode(NewNode),
    /// Changes a server's addresses or rack.
    UpdateNode {
        /// Which.
        node: NodeId,
        /// Name, rack and addresses as they shall be.
        update: NewNode,
    },
    /// Forgets a server. Refused while it has drives in use or owns volumes.
    RemoveNode {
        /// Which.
        node: NodeId,
    },
    /// A new life of an agent; the node's previous one is dead. Replies [`Reply::Incarnation`].
    StartIncarnation {
        /// Where.
        node: NodeId,
        /// Drawn by the agent.
        host_id: HostId,
        /// Drawn by the agent, never 0.
        key: u64,
        /// The highest level that the agent supports.
        #[serde(default)]
        max_level: Level,
    },
    /// Declares an incarnation dead.
    MarkDead {
        /// Which.
        incarnation: IncarnationId,
    },
    /// Adds a drive. Replies [`Reply::Drive`].
    AddDrive(NewDrive),
    /// Changes whether a drive serves.
    SetDriveState {
        /// Which.
        drive: DriveId,
        /// As it shall be.
        state: DriveState,
    },
    /// `incarnation` has registered with these drives.
    RecordRegistrations {
        /// Who.
        incarnation: IncarnationId,
        /// Where.
        drives: BTreeSet<DriveId>,
    },
    /// `incarnation` has been preempted on these drives, and nothing of it is in execution there.
    RecordFenced {
        /// Who.
        incarnation: IncarnationId,
        /// Where.
        drives: BTreeSet<DriveId>,
    },
    /// Adds a pool. Replies [`Reply::Pool`].
    CreatePool(NewPool),
    /// Adds a volume. Replies [`Reply::Volume`].
    CreateVolume(NewVolume),
    /// Makes a volume larger.
    ResizeVolume {
        /// Which.
        volume: VolumeId,
        /// Not below the present size.
        size_bytes: u64,
    },
    /// Gives a volume another name. Its NQN stays.
    RenameVolume {
        /// The volume.
        volume: VolumeId,
        /// A name that no other volume has.
        name: String,
    },
    /// Begins to delete a volume; ends it too where nobody can be writing.
    DeleteVolume {
        /// Which.
        volume: VolumeId,
    },
    /// Ends the deletion: the owner has stopped, or it is dead.
    FinishDelete {
        /// Which.
        volume: VolumeId,
        /// The last epoch.
        epoch: Epoch,
        /// From an owner that has stopped: the chunks that a write of it may still reach. All others of its epoch are
        /// settled. `None` from anybody who cannot know: then every chunk waits for the fencing of whoever wrote it.
        #[serde(default)]
        unsettled: Option<Vec<ChunkAddress>>,
    },
    /// Serves a host.
    AllowHost {
        /// Which volume.
        volume: VolumeId,
        /// The host's NQN.
        host: Nqn,
    },
    /// No longer serves a host.
    DisallowHost {
        /// Which volume.
        volume: VolumeId,
        /// The host's NQN.
        host: Nqn,
    },
    /// Says which nodes present a volume.
    SetPresentation {
        /// Which.
        volume: VolumeId,
        /// As it shall be.
        presentation: Presentation,
    },
    /// Adds a node to those that present a volume. Level 6.
    Present {
        /// Which.
        volume: VolumeId,
        /// Where.
        node: NodeId,
    },
    /// Grants bands where placement proposes. Replies [`Reply::Bands`].
    GrantBands {
        /// To whom.
        volume: VolumeId,
        /// The owner's.
        epoch: Epoch,
        /// Drawn by the owner: the same request is answered with the same bands.
        request: u64,
        /// Host writes leave the pool's reserve alone.
        purpose: BandPurpose,
        /// The pool that the bands are in.
        #[serde(default, skip_serializing_if = "Tier::is_capacity")]
        tier: Tier,
        /// Of all chunks.
        chunk_size: ChunkSize,
        /// One band each.
        proposals: Vec<BandProposal>,
    },
    /// Gives back bands that were never written.
    ReturnBands {
        /// Whose.
        volume: VolumeId,
        /// The owner's.
        epoch: Epoch,
        /// Which.
        bands: Vec<BandId>,
    },
    /// Grants a fresh chunk for an attempt to rebuild one column of a band. Replies [`Reply::Replacement`]. An earlier
    /// attempt's chunk for the same column is given up.
    GrantReplacement {
        /// For which column.
        request: ReplacementRequest,
        /// Where placement proposes the chunk.
        drive: DriveId,
    },
    /// Puts a rebuilt chunk in its column's place, by compare-and-swap on the band's version. Replies [`Reply::Band`].
    InstallReplacement {
        /// Whose band.
        volume: VolumeId,
        /// The owner's.
        epoch: Epoch,
        /// As granted. Every write that was sent to its chunk has completed, durably, and no other will be sent.
        replacement: Replacement,
        /// Whether every write that this owner sent to the chunk that is replaced has completed too.
        settled: bool,
    },
    /// Gives back the chunk of an attempt that ended without an installation.
    ReturnReplacement {
        /// Whose band.
        volume: VolumeId,
        /// The owner's.
        epoch: Epoch,
        /// As granted.
        replacement: Replacement,
        /// Whether every write that was sent to it has completed; otherwise it waits for the writer's fence.
        settled: bool,
    },
    /// Records a checkpoint and frees bands. Replies [`Reply::Root`].
    PublishRoot {
        /// The checkpoint.
        update: RootUpdate,
    },
    /// Gives volumes of a dead owner, or of nobody, to a live incarnation. Replies [`Reply::Takeovers`].
    BeginTakeover {
        /// To.
        node: NodeId,
        /// To.
        incarnation: IncarnationId,
        /// Each with the epoch that it is expected to be at.
        volumes: Vec<(VolumeId, Epoch)>,
    },
    /// Ends the recovered epoch and makes the new one serve. Replies [`Reply::Root`].
    FinishTakeover {
        /// The recovered root, under the new epoch.
        update: RootUpdate,
        /// As the grant said.
        recovered: Option<Epoch>,
        /// Nothing of it above this stripe is ever valid again.
        ended_at: StripeNumber,
    },
    /// An operator's wish; the owner sees it in the map and hands over. `None` withdraws it.
    RequestMove {
        /// Which.
        volume: VolumeId,
        /// The new owner.
        to: Option<NodeId>,
    },
    /// The owner ends its epoch and gives the next one to `to`. Replies [`Reply::Epoch`].
    Handover {
        /// Which.
        volume: VolumeId,
        /// The owner's, which ends.
        epoch: Epoch,
        /// Its last stripe, up to which everything is complete.
        last_stripe: StripeNumber,
        /// The chunks that a write of this owner may still reach. All others of its epoch are settled.
        unsettled: Vec<ChunkAddress>,
        /// The new owner.
        to: NodeId,
    },
    /// Several commands, applied in order, each on its own: one that is refused does not stop the next.
    /// Replies [`Reply::Batch`].
    Batch(Vec<Command>),
    /// Raises the cluster's level for good. Only the leader proposes it, by
    /// [`ClusterMap::propose_level`](crate::ClusterMap::propose_level).
    RaiseLevel {
        /// The new level.
        level: Level,
        /// The incarnations that have reported support for it. Every node must be running one of them.
        supported_by: BTreeSet<IncarnationId>,
    },
    /// Changes one of the constants that `apply` computes with. Level 1.
    SetConstant {
        /// The constant.
        constant: Constant,
        /// Its new value.
        value: u64,
    },
    /// Changes what self-healing acts on. Level 2, as are all that follow.
    Heal(HealCommand),
    /// Changes the number of voters that the leader aims at.
    SetVoters {
        /// 1, 3 or 5.
        voters: u8,
    },
    /// Changes a pool's default geometry. Its volumes keep theirs.
    SetPoolGeometry {
        /// The pool.
        pool: PoolId,
        /// For volumes that are created from now on.
        geometry: Geometry,
    },
    /// Deletes a pool that has no volumes.
    DeletePool {
        /// The pool.
        pool: PoolId,
    },
    /// Changes a volume's geometry from its next epoch on. The owner starts that epoch, and re-encodes the data.
    SetGeometry {
        /// The volume.
        volume: VolumeId,
        /// The new geometry.
        geometry: Geometry,
    },
    /// Pins a volume to a node, or lets the leader choose its owner again.
    SetPin {
        /// The volume.
        volume: VolumeId,
        /// The node that owns the volume whenever it can.
        node: Option<NodeId>,
    },
    /// Starts a scrub pass.
    StartScrub {
        /// The volume.
        volume: VolumeId,
        /// The number of the pass, one above [`ScrubState::passes`](crate::scrub::ScrubState::passes).
        pass: u64,
        /// The proposer's clock, in seconds since 1970.
        at: u64,
        /// An operator's pass replaces a periodic one, and is not spread over the period.
        by: Origin,
    },
    /// Records how far the owner is with a scrub pass.
    RecordScrub {
        /// The volume.
        volume: VolumeId,
        /// The owner's epoch.
        epoch: Epoch,
        /// The number of the pass.
        pass: u64,
        /// The totals of the pass so far.
        progress: ScrubProgress,
        /// Every band has been verified.
        finished: bool,
    },
    /// A step of giving up a volume's lost blocks. Level 3.
    Salvage(crate::salvage::SalvageCommand),
    /// A command whose effects enter the history. Only the leader proposes it, and never within a batch.
    Record(Box<Record>),
    /// Checks the state against the drives, or restores it from them.
    Recovery(RecoveryCommand),
    /// Moves or grows a drive, or tracks its write mark. Level 3.
    Drive(DriveCommand),
    /// Changes who may call a secure cluster. Level 4.
    Security(crate::security::SecurityCommand),
    /// Publishes where a node serves other nodes. Level 4.
    SetFabricEndpoints {
        /// The node's live incarnation.
        by: IncarnationId,
        /// Replaces the node's endpoints.
        endpoints: crate::endpoints::FabricEndpoints,
    },
    /// Changes the secrets of a host or an external target. Level 4.
    Secret(crate::secrets::SecretCommand),
    /// Changes a volume's snapshots, base, limits or place in the trash. Level 5.
    Service(crate::services::ServiceCommand),
    /// Changes where data may be placed. Level 7.
    Placement(crate::rule::PlacementCommand),
    /// Changes how a pool's space is used. Level 7.
    Space(crate::admission::SpaceCommand),
    /// Advances the [uptime](crate::time), and starts and ends the periods that run by it. The leader proposes it. Level 7.
    Tick {
        /// In seconds.
        uptime: u64,
        /// The cluster time.
        time: u64,
    },
    /// Changes what speaks against a node as an owner. Level 7.
    Fitness(crate::fitness::FitnessCommand),
    /// Renews a drive's scan set. Level 7.
    ScanSet(crate::scan_sets::ScanSetCommand),
    /// Attaches adapters with their secrets, or requires secrets of all hosts. Level 7.
    Host(crate::hosts::HostCommand),
    /// Takes or ends the reservation to stop nodes. Level 7.
    Stop(crate::stops::StopCommand),
}

/// A server as the operator names it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewNode {
    /// Unique in the cluster.
    pub name: String,
    /// Failure domain above the node.
    pub rack: Option<String>,
    /// Where its agent serves gRPC, `host:port`.
    pub control_address: String,
    /// Where its agent serves NVMe/TCP, `host:port`.
    pub nvme_address: String,
    /// Drawn with its data folder, so that one who lost it is known: [`member`](crate::map::member).
    #[serde(default)]
    pub data_dir: u32,
    /// The highest level that its agent supports.
    #[serde(default)]
    pub max_level: Level,
}

/// A drive as its label describes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewDrive {
    /// The label's.
    pub uuid: DriveUuid,
    /// Unique in the cluster.
    pub name: String,
    /// Who serves it.
    pub home: DriveHome,
    /// Its class.
    pub class: DriveClass,
    /// Its indirection unit. Level 7.
    #[serde(default, skip_serializing_if = "IndirectionUnit::is_block")]
    pub indirection_unit: IndirectionUnit,
    /// Its zones, if it is of the class `zoned`. Level 7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zones: Option<Zones>,
    /// Where the chunk area begins, in MiB; at least 1.
    pub start_mib: u32,
    /// Where it ends, exclusive.
    pub end_mib: u32,
    /// Registrants the drive takes, the cluster's own included.
    pub registrants_max: u32,
}

/// A pool as the operator asks for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewPool {
    /// Unique in the cluster.
    pub name: String,
    /// For volumes that ask for none.
    pub geometry: Geometry,
    /// What the chunks of a band must not share.
    pub domain: DomainLevel,
    /// At least one.
    pub classes: BTreeSet<DriveClass>,
}

/// A volume as the operator asks for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewVolume {
    /// Unique in the cluster.
    pub name: String,
    /// Where its bands lie.
    pub pool: PoolId,
    /// Whole 4096-byte blocks, at least one.
    pub size_bytes: u64,
    /// 512 or 4096.
    pub block_bytes: u32,
    /// `None` takes the pool's.
    pub geometry: Option<Geometry>,
    /// Drawn by the proposer.
    pub uuid: [u8; 16],
    /// The subsystem that presents it. From level 3 on it gets a suffix if another volume has or had it.
    pub subnqn: Nqn,
    /// Hosts to serve.
    pub allowed_hosts: BTreeSet<Nqn>,
    /// Nodes that present it.
    pub presentation: Presentation,
    /// The owner of choice.
    pub preferred: Option<NodeId>,
    /// `None` takes the pool's. Level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compression: Option<Compression>,
    /// Its labels. Level 7.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: crate::labels::Labels,
    /// Its filters, each with a version. A clone gets those of its source too. Level 7.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub filters: Vec<weft_proto::filter::FilterSpec>,
}

/// Where one band should lie.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BandProposal {
    /// May have a smaller k than the volume's, never a smaller m.
    pub geometry: Geometry,
    /// By column, k + m of them in distinct failure domains.
    pub drives: Vec<DriveId>,
}

/// The column for which an owner asks for a fresh chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplacementRequest {
    /// Whose band.
    pub volume: VolumeId,
    /// The owner's.
    pub epoch: Epoch,
    /// Drawn by the owner: the same request is answered with the same chunk. Seeds the choice too.
    pub request: u64,
    /// Which band.
    pub band: BandId,
    /// Which column of it.
    pub column: u8,
    /// The version of the band that the owner knows.
    pub version: u64,
}

/// What a command answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// Done.
    Applied,
    /// The state was already so.
    Unchanged,
    /// To [`Command::AddNode`].
    Node(NodeId),
    /// To [`Command::StartIncarnation`].
    Incarnation(IncarnationId),
    /// To [`Command::AddDrive`].
    Drive(DriveId),
    /// To [`Command::CreatePool`].
    Pool(PoolId),
    /// To [`Command::CreateVolume`].
    Volume(VolumeId),
    /// To [`Command::GrantBands`].
    Bands(Vec<Band>),
    /// To [`Command::GrantReplacement`].
    Replacement(Replacement),
    /// To [`Command::InstallReplacement`]: the band as it is now.
    Band(Band),
    /// To [`Command::PublishRoot`] and [`Command::FinishTakeover`].
    Root {
        /// Of the root that was recorded.
        version: u64,
    },
    /// To [`Command::BeginTakeover`], in the order asked.
    Takeovers(Vec<(VolumeId, Result<Epoch, Refusal>)>),
    /// To [`Command::Handover`]: the new owner's.
    Epoch(Epoch),
    /// To [`Command::Batch`], in order.
    Batch(Vec<Reply>),
    /// A valid proposal that the state rejects. Nothing was changed.
    Refused(Refusal),
    /// To [`DriveCommand::RecordWriteMark`]: the highest mark that has been recorded.
    WriteMark(u64),
    /// To [`DriveCommand::CheckRecovery`] and [`DriveCommand::CheckRebuild`]: a band whose drives have to be waited for.
    AwaitedBand(Option<BandId>),
    /// The set that has been prepared for a drive.
    ScanSet(weft_proto::scan_set::ScanSet),
    /// To [`DriveCommand::BeginDeallocation`].
    Deallocation(crate::deallocation::Deallocation),
}

impl Reply {
    /// The refusal as an error.
    ///
    /// # Errors
    /// [`Refusal`] if this is one.
    pub fn accepted(self) -> Result<Self, Refusal> {
        match self {
            Self::Refused(refusal) => Err(refusal),
            reply => Ok(reply),
        }
    }
}

/// Why the state rejects a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// `Init` came a second time with another identity.
    #[error("the cluster has been initialised as {0}")]
    AlreadyInitialised(ClusterId),
    /// Nothing works before `Init`.
    #[error("the cluster has not been initialised")]
    NotInitialised,
    /// A value that no state would take.
    #[error("invalid {field}: {reason}")]
    Invalid {
        /// Which field.
        field: String,
        /// What would be accepted.
        reason: String,
    },
    /// Names are unique per kind.
    #[error("the name `{0}` is taken")]
    NameTaken(String),
    /// One has to be removed before another one is added.
    #[error(
        "the cluster has as many nodes as it can have: {NODES_MAX} below level 6, and {CLUSTER_NODES_MAX} from then on; \
         remove an unused node with `weft node remove`"
    )]
    TooManyNodes,
    /// A label that is already part of the cluster.
    #[error("drive {uuid} is already part of the cluster as {drive}")]
    DriveKnown {
        /// The label.
        uuid: DriveUuid,
        /// Its id.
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
    /// Unknown incarnation: it never was, or it is gone.
    #[error("no such incarnation: {0}")]
    NoSuchIncarnation(IncarnationId),
    /// A dead incarnation does nothing any more; its process must start a new one.
    #[error("incarnation {0} is dead")]
    IncarnationIsDead(IncarnationId),
    /// The node has no live incarnation.
    #[error("node {0} is down")]
    NodeIsDown(NodeId),
    /// The node still has drives that hold chunks, or owns volumes.
    #[error("node {node} still has {drives} drives in use and {volumes} volumes")]
    NodeInUse {
        /// Which.
        node: NodeId,
        /// Drives that are not removed.
        drives: u32,
        /// Volumes it owns.
        volumes: u32,
    },
    /// The drive holds data.
    #[error("drive {drive} still holds {used_mib} MiB of chunks")]
    DriveInUse {
        /// Which.
        drive: DriveId,
        /// Of volumes; at a third party's drive also what waits for the fence of its writer.
        used_mib: u64,
    },
    /// A removed drive does not come back.
    #[error("drive {0} has been removed")]
    DriveIsRemoved(DriveId),
    /// An incarnation registers once per drive; it was fenced there.
    #[error("incarnation {incarnation} has been fenced on drive {drive}")]
    Fenced {
        /// Who.
        incarnation: IncarnationId,
        /// Where.
        drive: DriveId,
    },
    /// The drive takes no more registrants.
    #[error("drive {drive} takes {max} registrants and has no room")]
    TooManyRegistrants {
        /// Which.
        drive: DriveId,
        /// Its limit.
        max: u32,
    },
    /// The command is of an owner that has been replaced.
    #[error("epoch {epoch} is stale, the volume is at {current}")]
    Stale {
        /// The caller's.
        epoch: Epoch,
        /// The volume's.
        current: Epoch,
    },
    /// The command does not fit the volume's phase.
    #[error("volume {0} is in the wrong phase for this command")]
    WrongPhase(VolumeId),
    /// A takeover from an owner that is not known to be dead.
    #[error("volume {volume} is owned by incarnation {incarnation}, which is live")]
    OwnerIsLive {
        /// Which.
        volume: VolumeId,
        /// The owner.
        incarnation: IncarnationId,
    },
    /// The recovered epoch's owner is not on record as fenced on enough drives of this band.
    #[error("the former owner is fenced on {fenced} drives of band {band}, {needed} needed")]
    NotFenced {
        /// A band of the recovered epoch.
        band: BandId,
        /// Drives it is fenced on.
        fenced: u32,
        /// n − m.
        needed: u32,
    },
    /// The root is not the one that was expected.
    #[error("root version {expected} expected, {current} found")]
    RootConflict {
        /// The caller's.
        expected: u64,
        /// The volume's.
        current: u64,
    },
    /// A band that this volume does not have, or that this command does not apply to.
    #[error("band {0} does not belong to the volume, or is in the wrong state for this command")]
    NoSuchBand(BandId),
    /// The band is not at the version that was expected: a column of it was replaced in the meantime.
    #[error("version {expected} of band {band} expected, {current} found")]
    BandConflict {
        /// Which.
        band: BandId,
        /// The caller's.
        expected: u64,
        /// The band's.
        current: u64,
    },
    /// A band without this column.
    #[error("band {band} has no column {column}")]
    NoSuchColumn {
        /// Which.
        band: BandId,
        /// Asked for.
        column: u8,
    },
    /// The chunk of an attempt that was given up: the next one takes a fresh chunk.
    #[error("the attempt to rebuild column {column} of band {band} was aborted")]
    NoSuchReplacement {
        /// Which.
        band: BandId,
        /// Its column.
        column: u8,
    },
    /// No space for the purpose asked.
    #[error(
        "no space left in the pool: {free_mib} MiB can be allocated, of which {reserve_mib} MiB are reserved"
    )]
    NoSpace {
        /// On drives in service, as far as bands reach it, narrower ones included.
        free_mib: u64,
        /// Kept for rebuild, compaction and takeover.
        reserve_mib: u64,
    },
    /// The owner has not registered with all drives of its working set. Level 6.
    #[error("the owner has yet to register with {} drives", drives.len())]
    RegisterFirst {
        /// Those that it lacks.
        drives: BTreeSet<DriveId>,
        /// Whether it would get less without them. If not, it may ask again at once, without patience.
        are_needed: bool,
    },
    /// Wider bands will be possible as soon as the owner has registered on more drives, and it asked not to get
    /// narrower ones.
    #[error(
        "bands of {width} data columns only: the owner has not registered on the drives for {possible} yet"
    )]
    AwaitsRegistration {
        /// k on the drives where it is registered; 0 for none.
        width: u8,
        /// k on all drives in service.
        possible: u8,
    },
    /// The pool has not enough failure domains for the geometry.
    #[error("{available} failure domains available, {needed} needed{}", suggestion(*fits))]
    TooFewDomains {
        /// With drives in service.
        available: u32,
        /// By the geometry.
        needed: u32,
        /// The widest geometry that would fit: with the same m, or, for bands of a volume in use, with a smaller one.
        fits: Option<Geometry>,
    },
    /// A proposal that the state cannot take as it is now: propose again from the present state.
    #[error("drive {drive} cannot take the chunk that was proposed for it")]
    ProposalConflict {
        /// The first drive that is not usable.
        drive: DriveId,
    },
    /// More than the settings allow, or than a volume of this geometry can keep account of.
    #[error("{size_bytes} bytes are more than the largest {geometry} volume, {max_bytes}")]
    VolumeTooLarge {
        /// The volume's; wider ones may be larger.
        geometry: Geometry,
        /// Asked for.
        size_bytes: u64,
        /// Allowed.
        max_bytes: u64,
    },
    /// Volumes only grow.
    #[error("volumes do not shrink: {size_bytes} bytes asked for, {current_bytes} in use")]
    WouldShrink {
        /// Asked for.
        size_bytes: u64,
        /// As it is.
        current_bytes: u64,
    },
    /// A batch within a batch.
    #[error("a batch cannot hold another")]
    NestedBatch,
    /// A feature of a level that the cluster has not reached.
    #[error(
        "this needs cluster level {needed}, and the cluster is at level {current}; upgrade every agent, then run `weft upgrade finish`"
    )]
    NeedsLevel {
        /// The feature's level.
        needed: Level,
        /// The cluster's level.
        current: Level,
    },
    /// The level cannot rise yet.
    #[error("{} nodes are down or do not support level {level}; `weft upgrade status` names them", nodes.len())]
    NodesNotUpgraded {
        /// The level that was asked for.
        level: Level,
        /// The nodes that hold it back.
        nodes: Vec<NodeId>,
    },
    /// A drain would leave a volume too few failure domains.
    #[error(
        "volume {volume} needs {needed} failure domains for {geometry}, and {available} would remain; add a node or drive first, or narrow the volume with `weft volume set --ec`"
    )]
    NoSpareDomain {
        /// The volume's name.
        volume: String,
        /// Its geometry, or that of a band that has not been re-encoded yet.
        geometry: Geometry,
        /// Failure domains in service without the drives to drain.
        available: u32,
        /// k + m.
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
        /// Its volumes, including those that are being deleted.
        volumes: u32,
    },
    /// The command does not fit the state, such as that of a volume's data services. The message names the way out. Level 5.
    #[error("{0}")]
    Conflict(String),
    /// The drive has room, but not within its scan set. The owner asks for a new set, and tries again. Level 7.
    #[error("the scan set of {drive} has no {needed_mib} MiB of free space left")]
    AwaitsScanSet {
        /// The drive.
        drive: DriveId,
        /// What the grant needs there at most.
        needed_mib: u64,
    },
    /// The pool has room, but a drive that it needs has as many open zones as it allows. The owner tries again. Level 7.
    #[error("drive {0} has too many open zones")]
    AwaitsZones(DriveId),
}

fn suggestion(fits: Option<Geometry>) -> String {
    fits.map_or_else(String::new, |geometry| format!("; {geometry} would fit"))
}
