//! The commands that change the cluster state, their replies, and the reasons for refusing them.
//!
//! A command carries every identity and random number that it needs. Sequential IDs are assigned when the command is
//! applied. Lost replies are normal, so every command is safe to repeat with the same content: if the first attempt took
//! effect, the repetition gets the same reply.

pub(crate) mod drives;
pub(crate) mod history;
pub(crate) mod hosts;
mod level;
pub(crate) mod nodes;
pub(crate) mod notifications;
pub(crate) mod pools;
pub(crate) mod recovery;
pub(crate) mod replication;
pub(crate) mod security;
pub(crate) mod services;
pub(crate) mod shares;
mod table;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use weft_placement::DriveClass;
use weft_proto::band::{Band, BandPurpose, ChunkAddress, ChunkSize, Geometry, Replacement, RootUpdate, Tier};
use weft_proto::id::{
    BandId, DriveId, DriveUuid, Epoch, HostId, IncarnationId, MapVersion, NodeId, PoolId, StripeNumber,
    VolumeId,
};
use weft_proto::media::{IndirectionUnit, Zones};
use weft_proto::nqn::Nqn;

use crate::constants::Constant;
use crate::level::Level;
use crate::map::node::FabricEndpoints;
use crate::map::scrub::ScrubProgress;
use crate::map::security::Author;
use crate::map::{Cluster, DriveHome, DriveState, Origin, Presentation, Settings};
use drives::{HealCommand, ScanSetCommand};
use history::Stamp;
use hosts::{HostCommand, SecretCommand};
use nodes::{FitnessCommand, ShutdownCommand, StopCommand};
use pools::{PlacementCommand, SpaceCommand};
use recovery::{RecoveryCommand, SalvageCommand};
use security::SecurityCommand;
use services::ServiceCommand;

pub use crate::refusal::Refusal;
pub use drives::DriveCommand;
pub use nodes::NewNode;
pub use pools::{NewPool, NewVolume};

/// A change of the cluster state, as the Raft log stores it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Initialises the cluster, once. The proposer draws the identifiers and keys.
    Init(Cluster),
    /// Changes the settings.
    SetSettings(Settings),
    /// Adds a server. Replies [`Reply::Node`].
    AddNode(NewNode),
    /// Changes a server's addresses or rack.
    UpdateNode {
        /// The node to change.
        node: NodeId,
        /// The new name, rack and addresses.
        update: NewNode,
    },
    /// Removes a node. Refused while the node has drives in use or owns volumes.
    RemoveNode {
        /// The node to remove.
        node: NodeId,
    },
    /// Records a new run of an agent, and declares the node's previous incarnation dead. Replies [`Reply::Incarnation`].
    StartIncarnation {
        /// The agent's node.
        node: NodeId,
        /// The NVMe Host Identifier, drawn by the agent.
        host_id: HostId,
        /// The reservation key, drawn by the agent. Never 0.
        key: u64,
        /// The highest level that the agent supports.
        #[serde(default)]
        max_level: Level,
    },
    /// Declares an incarnation dead.
    MarkDead {
        /// The incarnation that has died.
        incarnation: IncarnationId,
    },
    /// Adds a drive. Replies [`Reply::Drive`].
    AddDrive(NewDrive),
    /// Changes whether a drive serves.
    SetDriveState {
        /// The drive to change.
        drive: DriveId,
        /// The new state.
        state: DriveState,
    },
    /// Records that `incarnation` has registered with these drives.
    RecordRegistrations {
        /// The registrant.
        incarnation: IncarnationId,
        /// The drives that have the registration.
        drives: BTreeSet<DriveId>,
    },
    /// Records that `incarnation` has been preempted on these drives, and that none of its commands is in execution there.
    RecordFenced {
        /// The fenced incarnation.
        incarnation: IncarnationId,
        /// The drives on which the fence is complete.
        drives: BTreeSet<DriveId>,
    },
    /// Adds a pool. Replies [`Reply::Pool`].
    CreatePool(NewPool),
    /// Adds a volume. Replies [`Reply::Volume`].
    CreateVolume(NewVolume),
    /// Makes a volume larger.
    ResizeVolume {
        /// The volume to grow.
        volume: VolumeId,
        /// The new size, which may not be below the present size.
        size_bytes: u64,
    },
    /// Gives a volume another name. Its NQN stays.
    RenameVolume {
        /// The volume.
        volume: VolumeId,
        /// A name that no other volume has.
        name: String,
    },
    /// Starts to delete a volume. If no owner can be writing to the volume, the deletion also finishes at once.
    DeleteVolume {
        /// The volume to delete.
        volume: VolumeId,
    },
    /// Finishes a deletion, after the owner has stopped or died.
    FinishDelete {
        /// The volume that is being deleted.
        volume: VolumeId,
        /// The volume's last epoch.
        epoch: Epoch,
        /// The chunks in doubt, which a write of the stopped owner may still reach. No write can reach the other chunks of
        /// its epoch. Other senders cannot know this and pass `None`: every chunk then waits until its writer is fenced.
        #[serde(default)]
        #[serde(rename = "unsettled")]
        in_doubt: Option<Vec<ChunkAddress>>,
    },
    /// Allows a host to use a volume.
    AllowHost {
        /// The volume.
        volume: VolumeId,
        /// The host's NQN.
        host: Nqn,
        /// Whether the host may join other writers ([`ClusterMap::check_writer`](crate::ClusterMap::check_writer)). Level 9.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        shared: Option<bool>,
    },
    /// Withdraws a host's access to a volume.
    DisallowHost {
        /// The volume.
        volume: VolumeId,
        /// The host's NQN.
        host: Nqn,
    },
    /// Sets which nodes present a volume to hosts.
    SetPresentation {
        /// The volume.
        volume: VolumeId,
        /// The new presenting nodes.
        presentation: Presentation,
    },
    /// Adds a node to those that present a volume. Level 6.
    Present {
        /// The volume.
        volume: VolumeId,
        /// The additional node.
        node: NodeId,
    },
    /// Grants bands on the drives that placement proposes. Replies [`Reply::Bands`].
    GrantBands {
        /// The volume that gets the bands.
        volume: VolumeId,
        /// The owner's epoch.
        epoch: Epoch,
        /// The request ID, drawn by the owner. A repeated request gets the same bands.
        request: u64,
        /// What the bands are for. Bands for host writes may not use the pool's reserve.
        purpose: BandPurpose,
        /// The tier whose pool the bands are in.
        #[serde(default, skip_serializing_if = "Tier::is_capacity")]
        tier: Tier,
        /// The size of every chunk of these bands.
        chunk_size: ChunkSize,
        /// One proposal for each band.
        proposals: Vec<BandProposal>,
    },
    /// Gives back bands that were never written.
    ReturnBands {
        /// The volume that has the bands.
        volume: VolumeId,
        /// The owner's epoch.
        epoch: Epoch,
        /// The bands to give back.
        bands: Vec<BandId>,
    },
    /// Grants a fresh chunk for an attempt to rebuild one column of a band. Replies [`Reply::Replacement`]. An earlier
    /// attempt for the same column is aborted, and loses its chunk.
    GrantReplacement {
        /// The column to rebuild.
        request: ReplacementRequest,
        /// The drive that placement proposes for the chunk.
        drive: DriveId,
    },
    /// Replaces a column's chunk with the rebuilt chunk, by compare-and-swap on the band's version. Replies [`Reply::Band`].
    InstallReplacement {
        /// The volume of the band.
        volume: VolumeId,
        /// The owner's epoch.
        epoch: Epoch,
        /// The replacement as granted. Every write to its chunk has completed durably, and no further write will be sent.
        replacement: Replacement,
        /// Whether every write that this owner sent to the replaced chunk has completed too.
        #[serde(rename = "settled")]
        drained: bool,
    },
    /// Gives back the chunk of a rebuild attempt that ended without being installed.
    ReturnReplacement {
        /// The volume of the band.
        volume: VolumeId,
        /// The owner's epoch.
        epoch: Epoch,
        /// The replacement as granted.
        replacement: Replacement,
        /// Whether every write to the chunk has completed. If not, the chunk stays in quarantine until its writer is fenced.
        #[serde(rename = "settled")]
        drained: bool,
    },
    /// Records a checkpoint and frees bands. Replies [`Reply::Root`].
    PublishRoot {
        /// The checkpoint.
        update: RootUpdate,
    },
    /// Gives volumes that have a dead owner, or none, to a live incarnation. Replies [`Reply::Takeovers`].
    BeginTakeover {
        /// The new owner's node.
        node: NodeId,
        /// The new owner's incarnation.
        incarnation: IncarnationId,
        /// The volumes, each with the epoch that it is expected to be at.
        volumes: Vec<(VolumeId, Epoch)>,
    },
    /// Ends the recovered epoch, and lets the new epoch serve. Replies [`Reply::Root`].
    FinishTakeover {
        /// The recovered root, under the new epoch.
        update: RootUpdate,
        /// The epoch that was recovered, as the grant of the new epoch named it.
        recovered: Option<Epoch>,
        /// The last valid stripe of the recovered epoch. No later stripe of that epoch is ever valid again.
        ended_at: StripeNumber,
    },
    /// Requests a planned move. The owner sees the request in the map and hands the volume over.
    RequestMove {
        /// The volume to move.
        volume: VolumeId,
        /// The new owner. `None` withdraws the request.
        to: Option<NodeId>,
    },
    /// The owner ends its epoch and gives the next one to `to`. Replies [`Reply::Epoch`].
    Handover {
        /// The volume to hand over.
        volume: VolumeId,
        /// The owner's epoch, which ends.
        epoch: Epoch,
        /// The last stripe of that epoch. Every stripe up to this number is complete.
        last_stripe: StripeNumber,
        /// The chunks in doubt, which a write of this owner may still reach. No write can reach its epoch's other chunks.
        #[serde(rename = "unsettled")]
        in_doubt: Vec<ChunkAddress>,
        /// The new owner.
        to: NodeId,
    },
    /// Applies several commands in order and independently: a refused command does not stop the next. Replies
    /// [`Reply::Batch`].
    Batch(Vec<Command>),
    /// Raises the cluster's level irreversibly. Only the leader proposes this command, through
    /// [`ClusterMap::propose_level`](crate::ClusterMap::propose_level).
    RaiseLevel {
        /// The new level.
        level: Level,
        /// The incarnations that have reported support for the level. Every node must be running one of them.
        supported_by: BTreeSet<IncarnationId>,
    },
    /// Changes one of the constants that `apply` computes with. Level 1.
    SetConstant {
        /// The constant.
        constant: Constant,
        /// Its new value.
        value: u64,
    },
    /// Changes what self-healing acts on. Level 2, as are the following commands that name no level.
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
        /// The geometry of volumes that are created from now on.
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
        /// Who asks. An operator's pass replaces a periodic pass, and is not spread over the scrub period.
        by: Origin,
    },
    /// Records the owner's progress in a scrub pass.
    RecordScrub {
        /// The volume.
        volume: VolumeId,
        /// The owner's epoch.
        epoch: Epoch,
        /// The number of the pass.
        pass: u64,
        /// The totals of the pass so far.
        progress: ScrubProgress,
        /// Every band has been verified, except for [`ScrubProgress::unverified_bytes`].
        finished: bool,
    },
    /// A step of a salvage, which gives up a volume's lost blocks. Level 3.
    Salvage(SalvageCommand),
    /// A command whose effects enter the history. Only the leader proposes it, and never within a batch.
    Record(Box<Record>),
    /// Checks the state against the drives, or restores the state from them. Level 3.
    Recovery(RecoveryCommand),
    /// Moves or grows a drive, or tracks its write mark. Level 3.
    Drive(DriveCommand),
    /// Changes who may call a secure cluster. Level 4.
    Security(SecurityCommand),
    /// Publishes where a node serves other nodes. Level 4.
    SetFabricEndpoints {
        /// The node's live incarnation.
        by: IncarnationId,
        /// Replaces the node's endpoints.
        endpoints: FabricEndpoints,
    },
    /// Changes the secrets of a host or an external target. Level 4.
    Secret(SecretCommand),
    /// Changes a volume's snapshots, base, limits or place in the trash. Level 5.
    Service(ServiceCommand),
    /// Changes where data may be placed. Level 7.
    Placement(PlacementCommand),
    /// Changes how a pool's space is used. Level 7.
    Space(SpaceCommand),
    /// Advances the [uptime](crate::time), and starts and ends the periods that are measured in uptime. The leader proposes
    /// this command. Level 7.
    Tick {
        /// The new uptime, in seconds.
        uptime: u64,
        /// The cluster time.
        time: u64,
    },
    /// Changes a node's fitness to own volumes. Level 7.
    Fitness(FitnessCommand),
    /// Renews a drive's scan set. Level 7.
    ScanSet(ScanSetCommand),
    /// Attaches adapters with their secrets, or requires secrets of all hosts. Level 7.
    Host(HostCommand),
    /// Takes or ends the reservation to stop nodes. Level 7.
    Stop(StopCommand),
    /// Changes the receivers of notifications, or records what they are told. Level 9.
    Notify(notifications::NotifyCommand),
    /// A command with an operator's consent that it lowers the protection or the retention of volumes. Level 8.
    Consented(Box<Command>),
    /// The owner has stopped its engine without a final root, and gives the next epoch to `to`, which replays the log.
    /// Replies [`Reply::Epoch`]. Only the owner may propose this command. Level 8.
    Surrender {
        /// The volume.
        volume: VolumeId,
        /// The owner's epoch, which may be serving or recovering.
        epoch: Epoch,
        /// The chunks in doubt, which a write of this owner may still reach.
        #[serde(rename = "unsettled")]
        in_doubt: Vec<ChunkAddress>,
        /// The new owner, which may be the same node.
        to: NodeId,
    },
    /// The owner enforces who may use the volume as of a version of the map, and the earlier commands of hosts have ended.
    /// Level 8.
    ConfirmWithdrawal {
        /// The volume.
        volume: VolumeId,
        /// The owner's epoch.
        epoch: Epoch,
        /// The version of the map.
        version: MapVersion,
    },
    /// Shuts the whole cluster down, or resumes it. Level 8.
    Shutdown(ShutdownCommand),
    /// A command with the role of its sender. Only the leader proposes it. Level 8.
    Authored(Author, Box<Command>),
    /// Changes a share. Level 9.
    Share(shares::ShareCommand),
}

/// A drive as its label describes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewDrive {
    /// The UUID in the label.
    pub uuid: DriveUuid,
    /// The drive's name, unique in the cluster.
    pub name: String,
    /// The node or external target that serves the drive.
    pub home: DriveHome,
    /// The drive's class.
    pub class: DriveClass,
    /// The drive's indirection unit. Level 7.
    #[serde(default, skip_serializing_if = "IndirectionUnit::is_block")]
    pub indirection_unit: IndirectionUnit,
    /// The zones of a drive of the class `zoned`. Level 7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zones: Option<Zones>,
    /// Where the chunk area begins, in MiB; at least 1.
    pub start_mib: u32,
    /// Where the chunk area ends, in MiB, exclusive.
    pub end_mib: u32,
    /// The most registrants that the drive accepts, including the cluster's own registration.
    pub registrants_max: u32,
}

/// An owner's request for bands, from which the leader makes a [`Command::GrantBands`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BandRequest {
    /// The volume that needs the bands.
    pub volume: VolumeId,
    /// The owner's epoch.
    pub epoch: Epoch,
    /// Drawn by the owner; a repeated request gets the same bands. Seeds the spread too.
    pub request: u64,
    /// Host writes leave the reserve alone.
    pub purpose: BandPurpose,
    /// The pool that the bands are to be in.
    #[serde(default, skip_serializing_if = "Tier::is_capacity")]
    pub tier: Tier,
    /// The size of the chunks. The leader may choose another.
    pub chunk_size: ChunkSize,
    /// Bands wanted; fewer may be granted where space ends.
    pub count: u32,
    /// Whether to refuse, with [`Refusal::AwaitsRegistration`], rather than to grant narrower bands than there would be
    /// once the owner has registered on every drive in service. An owner that has just started is better off waiting.
    pub patient: bool,
}

/// The drives that placement proposes for one band.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BandProposal {
    /// The band's geometry. Its k may be smaller than the volume's, but never its m.
    pub geometry: Geometry,
    /// The k + m drives, by column, spread over failure domains as the pool's placement rule requires.
    pub drives: Vec<DriveId>,
}

/// The column for which an owner asks for a fresh chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplacementRequest {
    /// The volume of the band.
    pub volume: VolumeId,
    /// The owner's epoch.
    pub epoch: Epoch,
    /// The request ID, drawn by the owner. A repeated request gets the same chunk. The ID also seeds the choice of the
    /// drive.
    pub request: u64,
    /// The band.
    pub band: BandId,
    /// The column to rebuild.
    pub column: u8,
    /// The version of the band that the owner knows.
    pub version: u64,
}

/// The result of applying a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The command has taken effect.
    Applied,
    /// The state was already as the command asks.
    Unchanged,
    /// The node's ID, for [`Command::AddNode`].
    Node(NodeId),
    /// The incarnation's ID, for [`Command::StartIncarnation`].
    Incarnation(IncarnationId),
    /// The drive's ID, for [`Command::AddDrive`].
    Drive(DriveId),
    /// The pool's ID, for [`Command::CreatePool`].
    Pool(PoolId),
    /// The volume's ID, for [`Command::CreateVolume`].
    Volume(VolumeId),
    /// The granted bands, for [`Command::GrantBands`].
    Bands(Vec<Band>),
    /// The granted chunk, for [`Command::GrantReplacement`].
    Replacement(Replacement),
    /// The band as it is now, for [`Command::InstallReplacement`].
    Band(Band),
    /// The reply to [`Command::PublishRoot`] and [`Command::FinishTakeover`].
    Root {
        /// The version of the root that was recorded.
        version: u64,
    },
    /// Each volume's new epoch or refusal, in the order of the request, for [`Command::BeginTakeover`].
    Takeovers(Vec<(VolumeId, Result<Epoch, Refusal>)>),
    /// The new owner's epoch, for [`Command::Handover`] and a surrender.
    Epoch(Epoch),
    /// The replies to the commands of a [`Command::Batch`], in order.
    Batch(Vec<Reply>),
    /// A valid proposal that the state rejects. Nothing was changed.
    Refused(Refusal),
    /// The highest write mark that has been recorded, for [`DriveCommand::RecordWriteMark`].
    WriteMark(u64),
    /// A band whose drives the owner must wait for, if any, for [`DriveCommand::CheckRecovery`] and
    /// [`DriveCommand::CheckRebuild`].
    AwaitedBand(Option<BandId>),
    /// The scan set that has been prepared for a drive.
    ScanSet(weft_proto::scan_set::ScanSet),
    /// The reply to [`DriveCommand::BeginDeallocation`].
    Deallocation(drives::Deallocation),
}

impl Reply {
    /// Converts a refusal into an error, and returns any other reply unchanged.
    pub fn accepted(self) -> Result<Self, Refusal> {
        match self {
            Self::Refused(refusal) => Err(refusal),
            reply => Ok(reply),
        }
    }

    /// Returns the messages of the refusals in this reply, in order.
    pub fn messages_mut(&mut self) -> Vec<&mut weft_message::Message> {
        match self {
            Self::Refused(refusal) => Vec::from_iter(refusal.message_mut()),
            Self::Batch(replies) => replies.iter_mut().flat_map(Self::messages_mut).collect(),
            _ => Vec::new(),
        }
    }
}

/// A command whose effects enter the history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The time, actor and causes that the leader has added.
    pub stamp: Stamp,
    /// The command. It has the same effect and the same reply as without the stamp.
    pub command: Command,
}
