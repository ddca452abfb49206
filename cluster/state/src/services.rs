//! The data services of a volume: snapshots, a clone's base, encryption, compression, limits, reservations, and the trash.
//! Level 5.
//!
//! The state holds the requests, and the volume's owner carries out and confirms each request. This module does not know
//! where data lies. `docs/design/snapshots.md`.

mod compression;
mod filling;
mod filters;
mod holds;
mod lease;
mod qos;
pub mod replication;
mod reservations;
pub(crate) mod schedule;
mod selections;
mod snapshots;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use weft_message::Message;
use weft_proto::compression::Compression;
use weft_proto::filter::FilterId;
use weft_proto::id::{Epoch, NodeId, PoolId, SnapshotId, VolumeId};
use weft_proto::nqn::Nqn;
use weft_proto::nvme::reservation::table::{Notice, ReservationTable};

pub use crate::model::backups::{
    BackupCommand, BackupOutcome, BackupRules, BackupSchedule, BackupScope, BackupStatus, RepositoryStatus,
    Retention,
};
pub use crate::model::clones::{Base, CHAIN_FLATTENED_ABOVE};
pub(crate) use crate::model::dedup::stores_are_private;
pub use crate::model::dedup::{DedupCommand, Obstacle, PassResult, Sharing, Store};
pub use crate::model::keys::WrappedKey;
pub use crate::model::purpose::{Purpose, Snapshot};
pub use crate::model::record::Services;
pub use crate::model::trash::Trashed;
pub use filling::{FillCommand, Filling};
pub(crate) use filters::check_new_filters;
pub(crate) use holds::{HOLDS_MAX, held_snapshots_stay};
pub use holds::{Hold, HoldCommand};
pub use lease::Lease;
pub use qos::{PartialQos, Qos};
pub use reservations::{REGISTRANTS_MAX, Reservations};
pub(crate) use schedule::SCHEDULES_MAX;
pub use schedule::{Schedule, format_interval};
pub(crate) use selections::selected_schedules_are_current;
pub use selections::{LabelCommand, SELECTED_SCHEDULES_MAX, Selection};
pub use snapshots::{
    GROUP_VOLUMES_MAX, NewSnapshot, Revert, SNAPSHOTS_MAX, SNAPSHOTS_PER_VOLUME_MAX, SnapshotState,
};

use crate::command::NewVolume;
use crate::invariants::Violation;
use crate::map::Volume;
use crate::model::{GapCommand, Kind, Operation};
use crate::replay::OldFeature;
use crate::settings::StoredOptions;
use crate::{ClusterMap, ClusterState, Command, Refusal, Reply};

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
    /// Adds a volume that starts with the contents of a snapshot. Replies [`Reply::Volume`].
    Clone {
        volume: VolumeId,
        snapshot: SnapshotId,
        new: Box<NewVolume>,
        /// The clone's own key. Required if the snapshot is encrypted.
        key: Option<WrappedKey>,
    },
    /// Adds an encrypted volume. Replies [`Reply::Volume`].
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
        adapter: Option<crate::adapters::ManagedAdapter>,
    },
    /// Changes the further settings that are set in `chosen`. Level 8.
    SetExtraOptions { volume: VolumeId, chosen: StoredOptions },
    /// Starts or stops the work that closes a gap in a volume's protection. The leader proposes it. Level 8.
    Gap(GapCommand),
    /// Changes a replication, or takes one of its steps. Level 8.
    Replication(replication::ReplicationCommand),
}

impl From<ServiceCommand> for Command {
    fn from(command: ServiceCommand) -> Self {
        Self::Service(command)
    }
}

/// On whose behalf a [`ServiceCommand`] acts, which decides who may send the command.
pub(crate) enum Acts {
    AsOwner(VolumeId, Epoch),
    OnVolumes(Vec<VolumeId>),
    AsAdministrator,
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

impl ClusterState {
    pub(crate) fn change_services(&mut self, command: ServiceCommand) -> Result<Reply, Refusal> {
        use ServiceCommand as C;
        match command.acts() {
            Acts::AsOwner(volume, epoch) => _ = self.owner_at(volume, epoch)?,
            Acts::OnVolumes(volumes) => volumes.iter().try_for_each(|id| self.check_changeable(*id))?,
            Acts::AsAdministrator => {}
        }
        match command {
            C::CreateSnapshot(new) => self.create_snapshot(&new, false),
            C::HoldSnapshot {
                volume,
                epoch,
                snapshot,
            } => Ok(self.hold_snapshot(volume, epoch, snapshot)),
            C::ConfirmSnapshot { volume, snapshot, .. } => Ok(self.confirm_snapshot(volume, snapshot)),
            C::AbortSnapshot { volume, snapshot, .. } => Ok(self.abort_snapshot(volume, snapshot)),
            C::DeleteSnapshot { volume, snapshot } => self.delete_snapshot(volume, snapshot),
            C::SetSnapshotHost {
                volume,
                snapshot,
                host,
                allowed,
            } => self.set_snapshot_host(volume, snapshot, host, allowed),
            C::Revert {
                volume,
                snapshot,
                request,
            } => self.revert(volume, snapshot, request),
            C::ConfirmRevert { volume, request, .. } => self.confirm_revert(volume, request),
            C::SetSchedule {
                volume,
                every_seconds,
                keep,
            } => self.set_schedule(volume, every_seconds, keep),
            C::Clone {
                volume,
                snapshot,
                new,
                key,
            } => self.create_clone(volume, snapshot, *new, key),
            C::CreateEncrypted { new, key } => Ok(self.create_with_key(*new, Some(key))?.0),
            C::SetClusterKey { id } => self.set_cluster_key(id),
            C::Rewrap { volume, key, .. } => self.rewrap(volume, key),
            C::ConfirmKey { volume, key, .. } => self.confirm_key(volume, &key),
            C::Flatten { volume } => self.set_flattening(volume, true),
            C::CancelFlatten { volume } => self.set_flattening(volume, false),
            C::ConfirmFlatten { volume, .. } => self.confirm_flatten(volume),
            C::SetCompression { volume, compression } => self.set_compression(volume, compression),
            C::SetPoolCompression { pool, compression } => self.set_pool_compression(pool, compression),
            C::SetQos { volume, qos } => self.set_qos(volume, qos),
            C::ChangeQos {
                volume,
                max_iops,
                max_bytes_per_second,
                burst_ms,
                weight,
            } => {
                let change = PartialQos {
                    max_iops,
                    max_bytes_per_second,
                    burst_ms,
                    weight,
                };
                self.set_qos(volume, change.applied_to(self.volume(volume)?.services.qos))
            }
            C::SetQosCeiling { volume, change } => {
                self.check_changeable(volume)?;
                self.set_qos_ceiling(volume, change)
            }
            C::SetReservations {
                volume,
                serial,
                table,
                notices,
                ..
            } => self.set_reservations(volume, serial, table, notices),
            C::SetTrashPeriod { pool, seconds } => self.set_trash_period(pool, seconds),
            C::Trash { volume, at } => self.trash(volume, at),
            C::Restore { volume, name } => self.restore_from_trash(volume, name),
            C::Purge { volume } => self.purge(volume),
            C::Hold(command) => self.change_holds(command),
            C::Fill(command) => self.change_filling(command),
            C::Backup(command) => self.change_backups(command),
            C::Label(command) => self.change_labels(command),
            C::SetNodeFilters { node, filters } => self.set_node_filters(node, filters),
            C::SetAdapter { name, adapter } => self.set_adapter(name, adapter),
            C::Dedup(command) => self.change_dedup(command),
            C::SetExtraOptions { volume, chosen } => self.set_extra_options(volume, &chosen),
            C::Gap(command) => self.close_gap(command),
            C::Replication(command) => self.change_replication(command),
        }
    }

    /// Checks that a volume may get a host or a snapshot.
    pub(crate) fn check_usable(&self, id: VolumeId) -> Result<&Volume, Refusal> {
        self.check_ready_for(id, Operation::Use)
    }

    /// Checks that a volume allows `operation`, and is not being reverted.
    fn check_ready_for(&self, id: VolumeId, operation: Operation) -> Result<&Volume, Refusal> {
        let volume = self.volume_for(id, operation)?;
        let name = &volume.name;
        if volume.services.pending_revert().is_some() {
            return Err(conflict(format!(
                "volume {name} is being reverted; try again when it serves"
            )));
        }
        Ok(volume)
    }
}

impl ClusterMap {
    /// Returns the commands that the leader has to propose at `unix_now`: for scheduled snapshots and their retention, the
    /// purge of the trash, unused temporary snapshots, the tracking of backups, and de-duplication. A command that does not
    /// take effect is returned again by the next call.
    #[must_use]
    pub fn due_services(&self, unix_now: u64) -> Vec<Command> {
        let commands = self
            .due_snapshots(unix_now)
            .into_iter()
            .chain(self.due_purges(unix_now));
        let unused = self.existing_volumes().filter_map(|volume| {
            let snapshot = self.unused_temporary_snapshots(volume).next()?;
            Some(
                HoldCommand::Retire {
                    volume: volume.id,
                    snapshot,
                }
                .into(),
            )
        });
        let track = self
            .has_untracked_backups()
            .then(|| BackupCommand::Track { time: unix_now }.into());
        let dedup = self.due_dedup(unix_now).into_iter().map(Command::from);
        commands
            .map(Command::from)
            .chain(unused)
            .chain(track)
            .chain(dedup)
            .collect()
    }

    /// Whether a period that ends at the uptime `end` is over.
    pub(crate) fn has_reached(&self, end: Option<u64>) -> bool {
        !self.has(OldFeature::Uptime) || end.is_some_and(|end| end <= self.uptime)
    }

    /// Returns the volumes that are not being deleted, including the volumes in the trash.
    pub fn existing_volumes(&self) -> impl Iterator<Item = &Volume> {
        self.volumes_for(Operation::Maintain)
    }
}

/// Returns the refusal of a command that is well-formed, but conflicts with the current state.
pub(crate) fn conflict(message: impl Into<Message>) -> Refusal {
    Refusal::Conflict(message.into())
}

/// Checks the invariants of data services. Above all, data services exist only from level 5 on, and hosts use no volume that
/// is unfinished, being reverted or in the trash.
#[must_use]
pub fn services_are_consistent(state: &ClusterState) -> Vec<Violation> {
    let mut violations = Vec::new();
    for volume in state.map.volumes.values() {
        let services = &volume.services;
        let mut check = |holds: bool, what: &str| {
            violations.extend((!holds).then(|| format!("{} {what}", volume.id)));
        };
        check(
            state.map.has(OldFeature::DataServices) || services.is_unused(),
            "has data services below level 5",
        );
        let is_closed = !services.kind().allows(Operation::Use) || services.pending_revert().is_some();
        check(
            !is_closed || volume.allowed_hosts.is_empty(),
            "has hosts that it may not have",
        );
        check(
            services.kind() != Kind::Unfinished || services.snapshots.is_empty(),
            "is in use although it is unfinished",
        );
        let names: BTreeSet<&str> = services.snapshots.values().map(|one| &*one.name).collect();
        check(
            names.len() == services.snapshots.len(),
            "has two snapshots of one name",
        );
        check(
            services.snapshots.keys().all(|id| id.0 <= services.last_snapshot),
            "reuses a snapshot's number",
        );
        check(
            services.qos_ceiling.exceeded_by(services.qos).is_none(),
            "exceeds a limit that an administrator has set",
        );
        check(
            !services.flattening.closes_gap || services.cloned_from().is_some_and(|base| base.is_flattening),
            "closes a gap without being flattened",
        );
        check(
            services.reservations.table.is_consistent(),
            "has a reservation without a holder",
        );
        let source = services.cloned_from().and_then(|base| state.map.base(&base));
        let is_exposed =
            source.is_some_and(|(source, _)| source.services.is_encrypted()) && !services.is_encrypted();
        check(!is_exposed, "is a plain clone of an encrypted volume");
        check(
            source.is_none_or(|(source, _)| services.filters.ends_with(&source.services.filters)),
            "is a clone without the filters of its base",
        );
        let is_known = |revert: Revert| services.snapshots.contains_key(&revert.snapshot);
        check(
            services.pending_revert().is_none_or(is_known),
            "is reverted to a deleted snapshot",
        );
    }
    violations
}

/// Checks that no volume loses its base, or a store's snapshot that the volume holds. Only a recovery can restore a volume
/// without these snapshots.
#[must_use]
pub fn bases_outlive_their_clones(before: &ClusterState, after: &ClusterState) -> Vec<Violation> {
    let clones = after.map.existing_volumes();
    let bases = clones.flat_map(|clone| clone.services.bases().map(|base| (clone.id, *base)));
    bases
        .filter(|(_, base)| before.map.base(base).is_some() && after.map.base(base).is_none())
        .map(|(clone, _)| format!("{clone} has lost its base"))
        .collect()
}
