//! Holds, which keep a snapshot and its volume from being deleted. Level 7.
//!
//! A reader's hold has a [`Lease`]. An operator's hold lasts until it is released.

use weft_message::{Reason, message};
use weft_proto::id::{SnapshotId, VolumeId};

use crate::command::services::{HoldCommand, NewSnapshot, ServiceCommand};
use crate::map::Volume;
use crate::map::services::{Hold, Lease};
use crate::model::purpose::Purpose;
use crate::model::record::Snapshot;
use crate::refusal::{busy, conflict};
use crate::state::Violation;
use crate::{ClusterMap, ClusterState, Command, Refusal, Reply, names};

/// Most holds on the snapshots of one volume, of readers and of operators each.
pub(crate) const HOLDS_MAX: usize = 64;

impl From<HoldCommand> for Command {
    fn from(command: HoldCommand) -> Self {
        ServiceCommand::Hold(command).into()
    }
}

impl Snapshot {
    /// Returns the names of the holds that do not expire.
    pub fn operator_holds(&self) -> impl Iterator<Item = &String> {
        let lasting = self.holds.iter().filter(|(_, hold)| hold.lease.is_none());
        lasting.map(|(name, _)| name)
    }

    /// Checks that no hold keeps this snapshot of the volume called `volume`.
    pub(crate) fn check_not_held(&self, volume: &str) -> Result<(), Refusal> {
        let snapshot = format!("{volume}@{}", self.name);
        if let Some(hold) = self.operator_holds().next() {
            let who = if self.holds[hold].is_administrators {
                ", as an administrator"
            } else {
                ""
            };
            return Err(conflict(message!(
                "snapshot {snapshot} has the hold {hold}; run `weft snapshot release {snapshot} {hold}` first{who}"
            ).because(Reason::InUse { noun: "snapshot".into(), name: snapshot.clone() })));
        }
        self.holds.keys().next().map_or(Ok(()), |reader| {
            Err(busy(message!(
                "snapshot {snapshot} is being read; try again later, or stop the reader with \
                 `weft snapshot release {snapshot} {reader}`"
            )))
        })
    }
}

impl Volume {
    /// Whether one of its snapshots has a hold.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.services
            .snapshots
            .values()
            .any(|snapshot| !snapshot.holds.is_empty())
    }

    /// Counts the holds of readers, or else those of operators.
    pub(crate) fn hold_count(&self, of_readers: bool) -> usize {
        let snapshots = self.services.snapshots.values();
        let holds = snapshots.flat_map(|snapshot| snapshot.holds.values());
        holds.filter(|hold| hold.lease.is_some() == of_readers).count()
    }

    fn check_room_for(&self, hold: Hold) -> Result<(), Refusal> {
        if self.hold_count(hold.lease.is_some()) < HOLDS_MAX {
            return Ok(());
        }
        let name = &self.name;
        Err(conflict(message!(
            "volume {name} has {HOLDS_MAX} such holds, which is the most it can have; see `weft snapshot list {name}`"
        )))
    }
}

impl ClusterMap {
    /// Returns the temporary snapshots of `volume` that nothing uses.
    pub(super) fn unused_temporary_snapshots(&self, volume: &Volume) -> impl Iterator<Item = SnapshotId> {
        let snapshots = volume.services.snapshots.iter();
        snapshots
            .filter(|(_, one)| {
                one.purpose() == Purpose::Temporary && one.holds.is_empty() && one.allowed_hosts.is_empty()
            })
            .map(|(id, _)| *id)
            .filter(|id| {
                volume
                    .services
                    .pending_revert()
                    .is_none_or(|revert| revert.snapshot != *id)
            })
            .filter(|id| self.clones_of(volume.id, Some(*id)).next().is_none())
    }
}

const NEW_READER: Hold = Hold {
    lease: Some(Lease(0)),
    is_administrators: false,
};

impl ClusterState {
    pub(super) fn change_holds(&mut self, command: HoldCommand) -> Result<Reply, Refusal> {
        match command {
            HoldCommand::Create {
                new,
                reader,
                is_temporary,
            } => self.create_held(&new, &reader, is_temporary),
            HoldCommand::Add {
                volume,
                snapshot,
                name,
                by_administrator,
            } => {
                let hold = Hold {
                    lease: None,
                    is_administrators: by_administrator,
                };
                self.add_hold(volume, snapshot, name, hold)
            }
            HoldCommand::Open {
                volume,
                snapshot,
                reader,
            } => self.add_hold(volume, snapshot, reader, NEW_READER),
            HoldCommand::Renew {
                volume,
                snapshots,
                reader,
            } => self.renew_holds(volume, &snapshots, &reader),
            HoldCommand::Remove {
                volume,
                snapshot,
                name,
                by_administrator,
            } => self.remove_hold(volume, snapshot, &name, by_administrator),
            HoldCommand::Close {
                volume,
                reader,
                expired,
            } => self.release_snapshots(volume, |_, one| {
                let lease = one.holds.get(&reader).and_then(|hold| hold.lease);
                lease.is_some()
                    && (expired.is_none() || expired == lease)
                    && one.holds.remove(&reader).is_some()
            }),
            HoldCommand::WentBack { volume, snapshot } => self.note_rollback(volume, snapshot),
            HoldCommand::Retire { volume, snapshot } => self.release_snapshots(volume, |id, one| {
                id == snapshot && one.point().is_none() && one.set_purpose(Purpose::Temporary)
            }),
        }
    }

    fn create_held(&mut self, new: &NewSnapshot, reader: &str, is_temporary: bool) -> Result<Reply, Refusal> {
        names::check(self.map.level, "hold", reader)?;
        for id in new.volumes.keys() {
            self.volume(*id)?.check_room_for(NEW_READER)?;
        }
        let reply = self.create_snapshot(new, is_temporary)?;
        for id in new.volumes.keys().filter(|_| reply == Reply::Applied) {
            if let Some(newest) = self.volume_mut(*id)?.services.snapshots.values_mut().next_back() {
                newest.holds.insert(reader.to_owned(), NEW_READER);
            }
        }
        Ok(reply)
    }

    fn add_hold(
        &mut self,
        volume: VolumeId,
        id: SnapshotId,
        name: String,
        hold: Hold,
    ) -> Result<Reply, Refusal> {
        names::check(self.map.level, "hold", &name)?;
        match self.ready_snapshot(volume, id)?.holds.get(&name) {
            Some(known) if known.lease.is_some() != hold.lease.is_some() => {
                return Err(Refusal::NameTaken(name));
            }
            // An administrator takes over a volume operator's hold of that name.
            Some(known) if hold.is_administrators && !known.is_administrators => {}
            Some(_) => return Ok(Reply::Unchanged),
            None => self.volume(volume)?.check_room_for(hold)?,
        }
        if let Some(snapshot) = self.snapshot_mut(volume, id) {
            snapshot.holds.insert(name, hold);
        }
        Ok(self.reply_to_change(true))
    }

    fn remove_hold(
        &mut self,
        volume: VolumeId,
        snapshot: SnapshotId,
        name: &str,
        by_administrator: bool,
    ) -> Result<Reply, Refusal> {
        let held = self.volume(volume)?.services.snapshots.get(&snapshot);
        let hold = held.and_then(|held| held.holds.get(name));
        if hold.is_some_and(|hold| hold.is_administrators) && !by_administrator {
            return Err(conflict(format!(
                "an administrator has placed the hold {name}; ask an administrator to release it"
            )));
        }
        self.release_snapshots(volume, |id, one| {
            id == snapshot && one.holds.remove(name).is_some()
        })
    }

    fn renew_holds(&mut self, id: VolumeId, held: &[SnapshotId], reader: &str) -> Result<Reply, Refusal> {
        let volume = self.volume(id)?;
        let lease = |id| volume.services.snapshots.get(id)?.holds.get(reader)?.lease;
        if held.iter().any(|id| lease(id).is_none()) {
            return Err(conflict(format!(
                "the hold on the snapshot of volume {} has expired or was released; run the command again",
                volume.name
            )));
        }
        let snapshots = self.volume_mut(id)?.services.snapshots.values_mut();
        let mut has_changed = false;
        for lease in snapshots.filter_map(|snapshot| snapshot.holds.get_mut(reader)?.lease.as_mut()) {
            lease.renew();
            has_changed = true;
        }
        Ok(self.reply_to_change(has_changed))
    }

    /// Applies `change`, which returns whether it has had an effect, and deletes the temporary snapshots that are free.
    fn release_snapshots(
        &mut self,
        volume: VolumeId,
        mut change: impl FnMut(SnapshotId, &mut Snapshot) -> bool,
    ) -> Result<Reply, Refusal> {
        let mut has_changed = false;
        for (id, snapshot) in &mut self.volume_mut(volume)?.services.snapshots {
            has_changed |= change(*id, snapshot);
        }
        has_changed |= self.delete_unused_snapshots(volume);
        Ok(self.reply_to_change(has_changed))
    }

    /// Deletes the temporary snapshots of `volume` that nothing uses, and returns whether there were any.
    pub(super) fn delete_unused_snapshots(&mut self, volume: VolumeId) -> bool {
        let found = self.volume(volume).into_iter();
        let mut has_changed = false;
        for id in Vec::from_iter(found.flat_map(|found| self.map.unused_temporary_snapshots(found))) {
            has_changed |= self.delete_snapshot(volume, id).is_ok();
        }
        has_changed
    }
}

/// A held snapshot is not deleted. Only a temporary one goes together with its last hold.
pub(crate) fn held_snapshots_stay(before: &ClusterState, after: &ClusterState) -> Vec<Violation> {
    let is_kept =
        |one: &Snapshot| one.is_ready() && one.purpose() != Purpose::Temporary && !one.holds.is_empty();
    let held = before
        .map
        .snapshots()
        .filter(|(_, _, snapshot)| is_kept(snapshot));
    held.filter(|(volume, id, _)| after.ready_snapshot(volume.id, *id).is_err())
        .map(|(volume, id, _)| format!("the held snapshot {id} of {} is gone", volume.id))
        .collect()
}
