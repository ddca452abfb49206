//! The data services of a volume: snapshots, a clone's base, encryption, compression, limits, reservations, and the trash.
//! Level 5.
//!
//! The state holds the requests, and the volume's owner carries out and confirms each request. This module does not know
//! where data lies. `docs/design/snapshots.md`.

mod compression;
mod filling;
mod filters;
mod holds;
pub mod replication;
mod reservations;
pub(crate) mod schedule;
mod selections;
mod snapshots;
#[cfg(test)]
mod tests;
mod update;

use std::collections::BTreeSet;

use weft_proto::id::VolumeId;

use crate::command::services::Acts;
use crate::map::Volume;
use crate::model::{Kind, Operation};
use crate::refusal::{busy, conflict};
use crate::replay::OldFeature;
use crate::state::Violation;
use crate::{ClusterMap, ClusterState, Command, Refusal, Reply};

pub use crate::command::services::{
    BackupCommand, BackupOutcome, BackupScope, DedupCommand, FillCommand, HoldCommand, LabelCommand,
    NewSnapshot, ServiceCommand,
};
pub use crate::map::qos::{PartialQos, Qos};
pub use crate::map::schedules::{
    BackupSchedule, BackupStatus, RepositoryStatus, Retention, Schedule, Selection, format_interval,
};
pub use crate::map::services::{
    Base, Filling, Hold, Lease, Reservations, Revert, SnapshotState, Trashed, Update, WrappedKey,
};
pub use crate::map::time_of_day::TimeOfDay;
pub use crate::model::backups::BackupRules;
pub use crate::model::clones::CHAIN_FLATTENED_ABOVE;
pub use crate::model::purpose::Purpose;
pub use crate::model::record::{Obstacle, PassResult, Services, Sharing, Snapshot, Store};
pub(crate) use filters::check_new_filters;
pub(crate) use holds::{HOLDS_MAX, held_snapshots_stay};
pub use reservations::REGISTRANTS_MAX;
pub(crate) use schedule::SCHEDULES_MAX;
pub use selections::SELECTED_SCHEDULES_MAX;
pub(crate) use selections::selected_schedules_are_current;
pub use snapshots::{GROUP_VOLUMES_MAX, SNAPSHOTS_MAX, SNAPSHOTS_PER_VOLUME_MAX};

impl From<ServiceCommand> for Command {
    fn from(command: ServiceCommand) -> Self {
        Self::Service(command)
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

    /// Checks that a volume allows `operation`, and that its contents are whole.
    fn check_ready_for(&self, id: VolumeId, operation: Operation) -> Result<&Volume, Refusal> {
        let volume = self.check_not_reverting(id, operation)?;
        volume.check_not_updating().map(|()| volume)
    }

    /// Checks that a volume allows `operation`, and is not being reverted.
    fn check_not_reverting(&self, id: VolumeId, operation: Operation) -> Result<&Volume, Refusal> {
        let volume = self.volume_for(id, operation)?;
        let name = &volume.name;
        if volume.services.pending_revert().is_some() {
            return Err(busy(format!(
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
        let is_closed = !services.kind().allows(Operation::Use) || services.is_in_flux();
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

impl ClusterState {
    pub(super) fn set_qos(&mut self, id: VolumeId, qos: Qos) -> Result<Reply, Refusal> {
        qos.check()?;
        let volume = self.volume_mut(id)?;
        if let Some(ceiling) = volume.services.qos_ceiling.exceeded_by(qos) {
            return Err(conflict(format!(
                "an administrator has limited volume {} to {ceiling}; choose at most that, or ask an administrator",
                volume.name
            )));
        }
        let changed = std::mem::replace(&mut volume.services.qos, qos) != qos;
        Ok(self.reply_to_change(changed))
    }

    pub(super) fn set_qos_ceiling(&mut self, id: VolumeId, change: PartialQos) -> Result<Reply, Refusal> {
        let services = &mut self.volume_mut(id)?.services;
        let qos = change.applied_to(services.qos);
        qos.check()?;
        let old = services.qos_ceiling;
        let ceiling = PartialQos {
            max_iops: change.max_iops.or(old.max_iops),
            max_bytes_per_second: change.max_bytes_per_second.or(old.max_bytes_per_second),
            burst_ms: change.burst_ms.or(old.burst_ms),
            weight: change.weight.or(old.weight),
        };
        let changed = qos != services.qos || ceiling != old;
        services.qos = qos;
        services.qos_ceiling = ceiling;
        Ok(self.reply_to_change(changed))
    }
}
