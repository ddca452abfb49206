//! The commands of a volume's data services.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use weft_proto::compression::Compression;
use weft_proto::filter::FilterId;
use weft_proto::id::{Epoch, NodeId, PoolId, SnapshotId, VolumeId};
use weft_proto::nqn::Nqn;
use weft_proto::nvme::reservation::table::{Notice, ReservationTable};

use super::pools::NewVolume;
use super::replication::ReplicationCommand;
use crate::labels::{LabelChanges, Selector};
use crate::map::hosts::ManagedAdapter;
use crate::map::options::StoredOptions;
use crate::map::qos::{PartialQos, Qos};
use crate::map::schedules::BackupSchedule;
use crate::map::services::{Base, Lease, WrappedKey};
use crate::model::record::{Obstacle, PassResult};

/// A change of a volume's data services.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(
    missing_docs,
    reason = "fields are documented where their names do not say it all"
)]
pub enum ServiceCommand {
    /// Requests a snapshot of one volume, or of several volumes at the same point in time.
    CreateSnapshot(NewSnapshot),
    /// The owner has cut a snapshot of a group, and holds its volume's writes back.
    HoldSnapshot {
        volume: VolumeId,
        epoch: Epoch,
        snapshot: SnapshotId,
    },
    /// The owner has published a root that names the snapshot.
    ConfirmSnapshot {
        volume: VolumeId,
        epoch: Epoch,
        snapshot: SnapshotId,
    },
    /// The owner cannot take the snapshot. The snapshot's whole group is aborted.
    AbortSnapshot {
        volume: VolumeId,
        epoch: Epoch,
        snapshot: SnapshotId,
    },
    /// Deletes a snapshot that has no clones.
    DeleteSnapshot { volume: VolumeId, snapshot: SnapshotId },
    /// Allows or forbids a host to read a snapshot.
    SetSnapshotHost {
        volume: VolumeId,
        snapshot: SnapshotId,
        host: Nqn,
        allowed: bool,
    },
    /// Gives a volume without hosts the contents of its snapshot, from its next epoch on.
    Revert {
        volume: VolumeId,
        snapshot: SnapshotId,
        /// The request ID, drawn by the proposer. Never 0.
        request: u64,
    },
    /// The owner has published a root with the revert.
    ConfirmRevert {
        volume: VolumeId,
        epoch: Epoch,
        request: u64,
    },
    /// Sets how many snapshots the schedule of this interval keeps. 0 removes the schedule and leaves its snapshots.
    SetSchedule {
        volume: VolumeId,
        every_seconds: u64,
        keep: u32,
    },
    /// Adds a volume that starts with the contents of a snapshot. Replies [`crate::Reply::Volume`].
    Clone {
        volume: VolumeId,
        snapshot: SnapshotId,
        new: Box<NewVolume>,
        /// The clone's own key. Required if the snapshot is encrypted.
        key: Option<WrappedKey>,
    },
    /// Adds an encrypted volume. Replies [`crate::Reply::Volume`].
    CreateEncrypted { new: Box<NewVolume>, key: WrappedKey },
    /// Makes all owners wrap their volumes' keys with this cluster key.
    SetClusterKey { id: String },
    /// The owner has wrapped the volume's key with the current cluster key.
    Rewrap {
        volume: VolumeId,
        epoch: Epoch,
        key: WrappedKey,
    },
    /// The owner has published a root with this wrapping.
    ConfirmKey {
        volume: VolumeId,
        epoch: Epoch,
        key: WrappedKey,
    },
    /// Makes a clone copy the blocks that it still reads from its base.
    Flatten { volume: VolumeId },
    /// The owner has published a root that needs no base.
    ConfirmFlatten { volume: VolumeId, epoch: Epoch },
    /// Sets the codec of a volume's later writes.
    SetCompression {
        volume: VolumeId,
        compression: Compression,
    },
    /// Sets the compression of the volumes that are created in a pool from now on.
    SetPoolCompression { pool: PoolId, compression: Compression },
    /// Replaces a volume's limits and weight.
    SetQos { volume: VolumeId, qos: Qos },
    /// The owner has applied a host's reservation command, with this result.
    SetReservations {
        volume: VolumeId,
        epoch: Epoch,
        /// One above the serial number of the table to which the command was applied.
        serial: u64,
        table: ReservationTable,
        notices: Vec<Notice>,
    },
    /// Sets for how long a pool keeps the volumes that are deleted from now on.
    SetTrashPeriod { pool: PoolId, seconds: u64 },
    /// Moves a volume to the trash, and detaches its hosts.
    Trash {
        volume: VolumeId,
        /// The proposer's clock, in seconds since 1970.
        at: u64,
    },
    /// Brings a volume back from the trash.
    Restore { volume: VolumeId, name: String },
    /// Permanently deletes a volume in the trash, unless the volume has been restored.
    Purge { volume: VolumeId },
    /// Changes the limits and the weight for which a value is given. Level 7.
    ChangeQos {
        volume: VolumeId,
        max_iops: Option<u64>,
        max_bytes_per_second: Option<u64>,
        burst_ms: Option<u64>,
        weight: Option<u32>,
    },
    /// Stops a flattening. The clone keeps its base, and the blocks that were already copied. Level 7.
    CancelFlatten { volume: VolumeId },
    /// Changes the holds on snapshots. Level 7.
    Hold(HoldCommand),
    /// Changes an unfinished volume. Level 7.
    Fill(FillCommand),
    /// Changes the schedules of backups, or records their results. Level 7.
    Backup(BackupCommand),
    /// An administrator's [`Self::ChangeQos`]: its values also become the volume's ceiling. Level 7.
    SetQosCeiling { volume: VolumeId, change: PartialQos },
    /// Changes labels, or the schedules that select by them. Level 7.
    Label(LabelCommand),
    /// Changes de-duplication. Level 7.
    Dedup(DedupCommand),
    /// The leader records the filters that a node's agent reports. Level 7.
    SetNodeFilters {
        node: NodeId,
        filters: BTreeSet<FilterId>,
    },
    /// Adds, changes or removes an adapter that is managed over the network. Level 7.
    SetAdapter {
        name: String,
        adapter: Option<ManagedAdapter>,
    },
    /// Changes the further settings that are set in `chosen`. Level 8.
    SetExtraOptions { volume: VolumeId, chosen: StoredOptions },
    /// Starts or stops the work that closes a gap in a volume's protection. The leader proposes it. Level 8.
    Gap(GapCommand),
    /// Changes a replication, or takes one of its steps. Level 8.
    Replication(ReplicationCommand),
}

impl ServiceCommand {
    pub(crate) fn acts(&self) -> Acts {
        match self {
            Self::HoldSnapshot { volume, epoch, .. }
            | Self::ConfirmSnapshot { volume, epoch, .. }
            | Self::AbortSnapshot { volume, epoch, .. }
            | Self::ConfirmRevert { volume, epoch, .. }
            | Self::Rewrap { volume, epoch, .. }
            | Self::ConfirmKey { volume, epoch, .. }
            | Self::SetReservations { volume, epoch, .. }
            | Self::ConfirmFlatten { volume, epoch } => Acts::AsOwner(*volume, *epoch),
            Self::CreateSnapshot(new) => Acts::OnVolumes(new.volumes.keys().copied().collect()),
            Self::DeleteSnapshot { volume, .. }
            | Self::SetSnapshotHost { volume, .. }
            | Self::Revert { volume, .. }
            | Self::SetSchedule { volume, .. }
            | Self::Clone { volume, .. }
            | Self::Flatten { volume }
            | Self::CancelFlatten { volume }
            | Self::SetCompression { volume, .. }
            | Self::SetQos { volume, .. }
            | Self::SetExtraOptions { volume, .. }
            | Self::ChangeQos { volume, .. }
            | Self::Trash { volume, .. }
            | Self::Restore { volume, .. }
            | Self::Purge { volume } => Acts::OnVolumes(vec![*volume]),
            Self::Hold(command) => command.acts(),
            Self::Fill(command) => command.acts(),
            Self::Label(command) => command.acts(),
            Self::Dedup(command) => command.acts(),
            Self::SetTrashPeriod { .. }
            | Self::SetQosCeiling { .. }
            | Self::SetNodeFilters { .. }
            | Self::SetAdapter { .. }
            | Self::Backup(_)
            | Self::Gap(_)
            | Self::Replication(_)
            | Self::SetPoolCompression { .. }
            | Self::SetClusterKey { .. }
            | Self::CreateEncrypted { .. } => Acts::AsAdministrator,
        }
    }
}

/// On whose behalf a [`ServiceCommand`] acts, which decides who may send the command.
pub(crate) enum Acts {
    AsOwner(VolumeId, Epoch),
    OnVolumes(Vec<VolumeId>),
    AsAdministrator,
}

/// A request for a snapshot, or for a group of snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewSnapshot {
    /// The name on each volume.
    pub name: String,
    /// The volumes, each with the UUID of its snapshot, which the proposer draws.
    pub volumes: BTreeMap<VolumeId, [u8; 16]>,
    /// The proposer's clock, in seconds since 1970.
    pub at: u64,
    /// The interval of the schedule that makes the request, if any.
    pub schedule: Option<u64>,
}

/// A change of holds. A reader uses one name for all its holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields' names say what they are")]
pub enum HoldCommand {
    /// Asks for a snapshot that `reader` holds from the start.
    Create {
        new: NewSnapshot,
        reader: String,
        is_temporary: bool,
    },
    /// Adds an operator's hold.
    Add {
        volume: VolumeId,
        snapshot: SnapshotId,
        name: String,
        /// The leader sets it from the sender's role.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        by_administrator: bool,
    },
    /// Removes a hold of either kind.
    Remove {
        volume: VolumeId,
        snapshot: SnapshotId,
        name: String,
        /// The leader sets it from the sender's role.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        by_administrator: bool,
    },
    /// Adds a reader's hold.
    Open {
        volume: VolumeId,
        snapshot: SnapshotId,
        reader: String,
    },
    /// Renews a reader's holds. It is refused unless the reader has all of them.
    Renew {
        volume: VolumeId,
        snapshots: Vec<SnapshotId>,
        reader: String,
    },
    /// Removes a reader's holds. With `expired`, only those whose lease still has that value.
    Close {
        volume: VolumeId,
        reader: String,
        expired: Option<Lease>,
    },
    /// Makes a snapshot temporary, and deletes the volume's temporary snapshots that are not in use.
    Retire { volume: VolumeId, snapshot: SnapshotId },
    /// A reader has found a backup of this snapshot, from a history that the volume has left. Level 9.
    WentBack { volume: VolumeId, snapshot: SnapshotId },
}

impl HoldCommand {
    pub(crate) fn volumes(&self) -> Vec<VolumeId> {
        match self {
            Self::Create { new, .. } => new.volumes.keys().copied().collect(),
            Self::Add { volume, .. }
            | Self::Remove { volume, .. }
            | Self::Open { volume, .. }
            | Self::Renew { volume, .. }
            | Self::Close { volume, .. }
            | Self::WentBack { volume, .. }
            | Self::Retire { volume, .. } => vec![*volume],
        }
    }

    pub(super) fn acts(&self) -> Acts {
        Acts::OnVolumes(self.volumes())
    }
}

/// A step in the life of an unfinished volume, or of an update in place.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "as in `Filling`")]
pub enum FillCommand {
    /// Adds the volume under `temporary_name`. Replies [`crate::Reply::Volume`].
    Begin {
        new: Box<NewVolume>,
        key: Option<WrappedKey>,
        temporary_name: String,
        source: Option<[u8; 16]>,
        writer: u64,
    },
    /// Renews the lease and records the progress.
    Renew {
        volume: VolumeId,
        writer: u64,
        done_bytes: u64,
    },
    /// Ends a writer's work. With `expired`, only if its lease still has that value.
    Stop {
        volume: VolumeId,
        writer: u64,
        expired: Option<Lease>,
    },
    /// Gives a volume without a writer a new one.
    Resume { volume: VolumeId, writer: u64 },
    /// Makes it an ordinary volume.
    Finish { volume: VolumeId, writer: u64 },
    /// Closes a volume that has no hosts, for `writer` to change it. Replaces the writer of an unfinished update.
    BeginUpdate {
        volume: VolumeId,
        writer: u64,
        former: SnapshotId,
    },
    /// Opens the volume again.
    FinishUpdate { volume: VolumeId, writer: u64 },
}

impl FillCommand {
    pub(super) fn acts(&self) -> Acts {
        match self {
            Self::Begin { .. } => Acts::AsAdministrator,
            Self::Renew { volume, .. }
            | Self::Stop { volume, .. }
            | Self::Resume { volume, .. }
            | Self::Finish { volume, .. }
            | Self::BeginUpdate { volume, .. }
            | Self::FinishUpdate { volume, .. } => Acts::OnVolumes(vec![*volume]),
        }
    }
}

/// A change of labels, or of the schedules that select by them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields' names say what they are")]
pub enum LabelCommand {
    /// Sets and removes labels of a volume. Its others stay.
    Change { volume: VolumeId, changes: LabelChanges },
    /// Does [`ServiceCommand::SetSchedule`] for a selector.
    SetSnapshots {
        selector: Selector,
        every_seconds: u64,
        keep: u32,
    },
    /// Sets or removes a selector's schedule of backups.
    SetBackups {
        selector: Selector,
        repository: String,
        schedule: Option<BackupSchedule>,
    },
}

impl LabelCommand {
    pub(super) fn acts(&self) -> Acts {
        match self {
            Self::Change { volume, .. } => Acts::OnVolumes(vec![*volume]),
            Self::SetSnapshots { .. } | Self::SetBackups { .. } => Acts::AsAdministrator,
        }
    }
}

/// What a schedule covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupScope {
    /// One volume. A volume's own schedule overrides its pool's schedule for the same repository.
    Volume(VolumeId),
    /// Each volume of a pool, including volumes that are created later.
    Pool(PoolId),
}

/// What a runner has done.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "as in `BackupStatus`")]
pub enum BackupOutcome {
    /// The runner has opened the repository with this ID, or has failed to.
    Opened(Result<String, String>),
    /// The point in time of the volume's newest backup (0 if there is none), or why an attempt failed.
    Stored(VolumeId, Result<u64, String>),
    /// The runner has pruned the repository, or has failed to.
    Pruned { error: Option<String> },
    /// The runner has checked a volume's backups for damage. `verified_at` is set if it has read everything.
    Checked {
        volume: VolumeId,
        verified_at: Option<u64>,
        damage: Option<String>,
    },
}

/// A change of backup schedules or their results.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields' names say what they are")]
pub enum BackupCommand {
    /// Sets or removes a schedule.
    Set {
        scope: BackupScope,
        repository: String,
        schedule: Option<BackupSchedule>,
    },
    /// Lets the runner use or create another repository under this name.
    ForgetId { repository: String },
    /// Adds and removes the statuses of volumes and repositories, as the schedules need them.
    Track { time: u64 },
    /// Chooses a repository's runner.
    Assign {
        repository: String,
        runner: Option<NodeId>,
    },
    /// Records a result, unless `runner` has been replaced.
    Record {
        repository: String,
        runner: NodeId,
        outcome: BackupOutcome,
    },
}

/// A change of de-duplication.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(
    missing_docs,
    reason = "fields are documented where their names do not say it all"
)]
pub enum DedupCommand {
    /// Turns it on for a pool, or off if the pool has room for the copies.
    SetPool { pool: PoolId, is_on: bool },
    /// Asks for a pass, unless the pool's store has got a request with this number. The pool's volumes join the store, which
    /// is created if necessary.
    Start {
        pool: PoolId,
        pass: u64,
        /// The proposer's clock, in seconds since 1970.
        at: u64,
    },
    /// The store's owner is this far with a pass.
    Progress {
        volume: VolumeId,
        epoch: Epoch,
        done_bytes: u64,
    },
    /// The store's owner has finished a pass, and asks for a snapshot of the store.
    Finish {
        volume: VolumeId,
        epoch: Epoch,
        pass: u64,
        result: PassResult,
        /// The UUID of the snapshot, which the owner generates.
        uuid: [u8; 16],
    },
    /// A member's owner holds one more snapshot. `serial` is one above that of the [`crate::services::Sharing`] that it has seen.
    Hold {
        volume: VolumeId,
        epoch: Epoch,
        serial: u64,
        snapshot: Base,
    },
    /// A member's owner has published a root that needs at most the snapshots with these UUIDs.
    Release {
        volume: VolumeId,
        epoch: Epoch,
        serial: u64,
        keep: Vec<[u8; 16]>,
    },
    /// A member's owner has gone through the matches of the snapshot with this UUID.
    Matched {
        volume: VolumeId,
        epoch: Epoch,
        serial: u64,
        uuid: [u8; 16],
    },
    /// A member's owner cannot copy its shared blocks back.
    Stalled {
        volume: VolumeId,
        epoch: Epoch,
        serial: u64,
        obstacle: Obstacle,
    },
    /// Deletes the snapshots of a store that are no longer needed, or the store itself. The leader proposes it.
    Collect { store: VolumeId },
    /// Sets [`crate::services::Store::is_sound`], and from level 8 on records what the store's bands survive. The leader proposes it.
    SetSound { store: VolumeId, is_sound: bool },
}

impl DedupCommand {
    pub(crate) fn acts(&self) -> Acts {
        match *self {
            Self::SetPool { .. } | Self::Start { .. } | Self::Collect { .. } | Self::SetSound { .. } => {
                Acts::AsAdministrator
            }
            Self::Progress { volume, epoch, .. }
            | Self::Finish { volume, epoch, .. }
            | Self::Hold { volume, epoch, .. }
            | Self::Release { volume, epoch, .. }
            | Self::Matched { volume, epoch, .. }
            | Self::Stalled { volume, epoch, .. } => Acts::AsOwner(volume, epoch),
        }
    }
}

/// A decision of the leader about a gap. `apply` checks that the decision is still due. Level 8.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GapCommand {
    /// Flattens a clone whose base will not meet the clone's settings.
    Flatten(VolumeId),
    /// Stops a flattening that the leader has started, because it is no longer needed or allowed.
    StopFlattening(VolumeId),
    /// Makes a member copy its blocks back from a store that cannot get the member's protection.
    LeaveStore(VolumeId),
}
