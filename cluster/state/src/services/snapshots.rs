//! Snapshots, groups of snapshots that are taken at one point, and reverts.
//!
//! ```text
//! one volume:  Requested ───────────────────────────────────── confirm ─► Ready
//! a group:     Requested ─ hold ─► Held ─ all held ─► Cut ─ confirm ─► Confirmed ─ all confirmed ─► Ready
//! ```
//!
//! Aborting a snapshot that is not ready aborts its whole group.

use std::collections::BTreeSet;

use weft_message::{Reason, message};
use weft_proto::id::{Epoch, SnapshotId, VolumeId};
use weft_proto::nqn::Nqn;

use crate::command::services::NewSnapshot;
use crate::map::Volume;
use crate::map::services::{Revert, SnapshotState};
use crate::model::Operation;
use crate::model::purpose::Purpose;
use crate::model::record::{Services, Snapshot};
use crate::refusal::{busy, conflict};
use crate::replay::OldFeature;
use crate::{ClusterMap, ClusterState, Feature, Refusal, Reply, invalid, names};

/// Most snapshots of one volume.
pub const SNAPSHOTS_PER_VOLUME_MAX: usize = 1024;

/// Most snapshots in a cluster. Each is part of the map, which every agent follows.
pub const SNAPSHOTS_MAX: usize = 16_384;

/// Most volumes in a group.
pub const GROUP_VOLUMES_MAX: usize = 64;

impl Services {
    /// Returns the snapshot of this name.
    #[must_use]
    pub fn snapshot_named(&self, name: &str) -> Option<(SnapshotId, &Snapshot)> {
        let found = self.snapshots.iter().find(|(_, snapshot)| snapshot.name == name);
        found.map(|(id, snapshot)| (*id, snapshot))
    }

    /// Adds a snapshot under the next number.
    pub(crate) fn add_snapshot(&mut self, snapshot: Snapshot) {
        self.last_snapshot += 1;
        self.snapshots.insert(SnapshotId(self.last_snapshot), snapshot);
    }

    /// Returns the services as a recovery restores them from a root.
    pub(crate) fn recovered(mut self) -> Self {
        for snapshot in self.snapshots.values_mut() {
            snapshot.state = SnapshotState::Recovered;
        }
        self
    }

    /// Returns the revert that the owner has not confirmed yet.
    #[must_use]
    pub fn pending_revert(&self) -> Option<Revert> {
        self.revert.filter(|revert| !revert.is_done)
    }
}

impl ClusterMap {
    /// Returns all snapshots.
    pub fn snapshots(&self) -> impl Iterator<Item = (&Volume, SnapshotId, &Snapshot)> {
        self.existing_volumes().flat_map(|volume| {
            let snapshots = volume.services.snapshots.iter();
            snapshots.map(move |(id, snapshot)| (volume, *id, snapshot))
        })
    }

    pub(crate) fn snapshot_count(&self) -> usize {
        let volumes = self.volumes.values();
        volumes.map(|volume| volume.services.snapshots.len()).sum()
    }

    /// Checks that `volume` may have another snapshot, and the cluster `added` more.
    pub(crate) fn check_snapshot_room(&self, volume: &Volume, added: usize) -> Result<(), Refusal> {
        if volume.services.snapshots.len() >= SNAPSHOTS_PER_VOLUME_MAX {
            let name = &volume.name;
            return Err(conflict(format!(
                "volume {name} has {SNAPSHOTS_PER_VOLUME_MAX} snapshots, which is the most it can have; delete some"
            )));
        }
        let all = self.snapshot_count();
        if all + added > SNAPSHOTS_MAX {
            return Err(conflict(format!(
                "the cluster has {all} snapshots, and can have {SNAPSHOTS_MAX}; delete some"
            )));
        }
        Ok(())
    }
}

impl ClusterState {
    pub(super) fn create_snapshot(
        &mut self,
        new: &NewSnapshot,
        is_temporary: bool,
    ) -> Result<Reply, Refusal> {
        names::check(self.map.level, "name", &new.name)?;
        let uuids: BTreeSet<[u8; 16]> = new.volumes.values().copied().collect();
        let Some(first) = uuids.first().filter(|_| uuids.len() == new.volumes.len()) else {
            return Err(invalid("volumes", "at least one, each with a UUID of its own"));
        };
        if uuids.len() > GROUP_VOLUMES_MAX {
            return Err(invalid(
                "volumes",
                format!("at most {GROUP_VOLUMES_MAX} in a group"),
            ));
        }
        // A known UUID means a repeated request. UUIDs also form NQNs, so no two snapshots may share one.
        if self
            .map
            .snapshots()
            .any(|(_, _, known)| uuids.contains(&known.uuid))
        {
            return Ok(Reply::Unchanged);
        }
        for id in new.volumes.keys() {
            let volume = if is_temporary {
                self.check_ready_for(*id, Operation::Export)?
            } else {
                self.check_usable(*id)?
            };
            if volume.services.snapshot_named(&new.name).is_some() {
                return Err(Refusal::NameTaken(format!("{}@{}", volume.name, new.name)));
            }
            self.map.check_snapshot_room(volume, uuids.len())?;
        }
        let purpose = if is_temporary {
            Purpose::Temporary
        } else {
            new.schedule.map_or(Purpose::User, Purpose::Scheduled)
        };
        let volumes = new.volumes.keys().map(|id| &self.map.volumes[id]);
        self.check_guarantees_for_snapshot(volumes.filter(|volume| volume.may_be_written_beside(purpose)))?;
        // The group ID has 53 bits, which every JSON parser keeps exactly.
        let group = (uuids.len() > 1).then(|| u128::from_be_bytes(*first) as u64 >> 11);
        for (id, uuid) in &new.volumes {
            let volume = self.volume_mut(*id)?;
            let services = &mut volume.services;
            let mut snapshot = Snapshot::requested(new.name.clone(), *uuid, new.at, volume.size_bytes);
            snapshot.group = group;
            snapshot.set_purpose(purpose);
            services.add_snapshot(snapshot);
            if let Some(schedule) = new.schedule.and_then(|every| services.schedules.get_mut(&every)) {
                schedule.last_at = new.at;
            }
        }
        Ok(self.reply_to_change(true))
    }

    pub(crate) fn snapshot_mut(&mut self, volume: VolumeId, snapshot: SnapshotId) -> Option<&mut Snapshot> {
        self.volume_mut(volume)
            .ok()?
            .services
            .snapshots
            .get_mut(&snapshot)
    }

    /// Returns a snapshot that is ready.
    pub(crate) fn ready_snapshot(&self, volume: VolumeId, id: SnapshotId) -> Result<&Snapshot, Refusal> {
        let volume = self.volume(volume)?;
        match volume.services.snapshots.get(&id) {
            Some(snapshot) if snapshot.is_ready() => Ok(snapshot),
            Some(Snapshot {
                name,
                state: SnapshotState::Recovered,
                ..
            }) => Err(busy(format!(
                "snapshot {}@{name} has been recovered, and its volume's owner has not confirmed it yet; try again",
                volume.name
            ))),
            Some(Snapshot { name, .. }) => Err(busy(format!(
                "snapshot {}@{name} is still being taken; try again",
                volume.name
            ))),
            None => Err(conflict(format!("volume {} has no snapshot {id}", volume.name))),
        }
    }

    /// Returns the snapshots of a snapshot's group that are not ready, with their states.
    fn pending_group(&self, volume: VolumeId, id: SnapshotId) -> Vec<(VolumeId, SnapshotId, SnapshotState)> {
        let own = self
            .volume(volume)
            .ok()
            .and_then(|found| found.services.snapshots.get(&id));
        let Some(own) = own.filter(|own| !own.is_ready()) else {
            return Vec::new();
        };
        if own.group.is_none() || own.state == SnapshotState::Recovered {
            return vec![(volume, id, own.state)];
        }
        let members = self.map.snapshots();
        let members = members.filter(|(_, _, other)| other.group == own.group && !other.is_ready());
        members
            .map(|(volume, id, member)| (volume.id, id, member.state))
            .collect()
    }

    /// Gives a snapshot the state `reached`, and its whole group the state `next` once all `have_reached` it.
    fn advance(
        &mut self,
        (volume, id): (VolumeId, SnapshotId),
        reached: SnapshotState,
        have_reached: fn(SnapshotState) -> bool,
        next: SnapshotState,
    ) -> Reply {
        if let Some(snapshot) = self.snapshot_mut(volume, id) {
            snapshot.state = reached;
        }
        let group = self.pending_group(volume, id);
        if group.iter().all(|(_, _, state)| have_reached(*state)) {
            for (volume, id, _) in group {
                if let Some(member) = self.snapshot_mut(volume, id) {
                    member.state = next;
                }
            }
        }
        self.reply_to_change(true)
    }

    pub(super) fn hold_snapshot(&mut self, volume: VolumeId, epoch: Epoch, id: SnapshotId) -> Reply {
        match self.snapshot_mut(volume, id).map(|snapshot| snapshot.state) {
            Some(SnapshotState::Requested) => {
                let is_held = |state| matches!(state, SnapshotState::Held(_));
                self.advance(
                    (volume, id),
                    SnapshotState::Held(epoch),
                    is_held,
                    SnapshotState::Cut,
                )
            }
            // A repeated command. An owner knows of any earlier epoch's hold before it cuts, since its epoch was granted
            // later.
            _ => Reply::Unchanged,
        }
    }

    pub(super) fn confirm_snapshot(&mut self, volume: VolumeId, id: SnapshotId) -> Reply {
        let before = self
            .snapshot_mut(volume, id)
            .map(|snapshot| (snapshot.state, snapshot.group));
        let reply = match before {
            Some((SnapshotState::Recovered, _)) => {
                self.advance((volume, id), SnapshotState::Ready, |_| true, SnapshotState::Ready)
            }
            Some((SnapshotState::Requested, None) | (SnapshotState::Cut, _)) => {
                self.record_snapshot_size(volume, id);
                let is_confirmed = |state| state == SnapshotState::Confirmed;
                self.advance(
                    (volume, id),
                    SnapshotState::Confirmed,
                    is_confirmed,
                    SnapshotState::Ready,
                )
            }
            _ => return Reply::Unchanged,
        };
        self.follow_confirmed_point(volume, id, !matches!(before, Some((SnapshotState::Recovered, _))));
        reply
    }

    /// The owner confirms a snapshot after a root that has it, so that root's usage covers the snapshot's data.
    fn record_snapshot_size(&mut self, volume: VolumeId, id: SnapshotId) {
        let usage = self.layouts.get(&volume).and_then(|layout| layout.usage);
        let usage = usage.filter(|_| self.map.has(OldFeature::Protection));
        if let Some(snapshot) = self.snapshot_mut(volume, id) {
            snapshot.stored_bytes =
                usage.map(|usage| usage.published.stored_bytes + usage.published.shared_bytes);
        }
    }

    pub(super) fn abort_snapshot(&mut self, volume: VolumeId, id: SnapshotId) -> Reply {
        let group = self.pending_group(volume, id);
        for (volume, id, _) in &group {
            if let Ok(volume) = self.volume_mut(*volume) {
                volume.services.snapshots.remove(id);
            }
        }
        self.reply_to_change(!group.is_empty())
    }

    /// Whether `snapshot` may hold data that somebody relies on. A recovered snapshot does before its owner has confirmed it.
    pub(crate) fn is_taken(&self, snapshot: &Snapshot) -> bool {
        snapshot.is_ready()
            || snapshot.state == SnapshotState::Recovered && self.map.supports(Feature::UnservedMembers)
    }

    /// Aborts a volume's snapshots that are being taken, so that no group waits for the volume.
    pub(crate) fn abort_snapshots_of(&mut self, id: VolumeId) {
        let snapshots = self
            .volume(id)
            .into_iter()
            .flat_map(|volume| &volume.services.snapshots);
        let pending = snapshots.filter(|(_, snapshot)| !self.is_taken(snapshot));
        for snapshot in pending.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.abort_snapshot(id, snapshot);
        }
    }

    pub(super) fn delete_snapshot(&mut self, id: VolumeId, snapshot: SnapshotId) -> Result<Reply, Refusal> {
        let volume = self.volume(id)?;
        let Some(found) = volume.services.snapshots.get(&snapshot) else {
            return Ok(Reply::Unchanged);
        };
        self.map.check_no_clones(id, Some(snapshot))?;
        self.map.check_not_recovery_point(volume, found)?;
        if volume
            .services
            .update
            .is_some_and(|update| update.former == snapshot)
        {
            volume.check_not_updating()?;
        }
        if self.is_taken(found) {
            found.check_not_held(&volume.name)?;
        }
        if volume
            .services
            .pending_revert()
            .is_some_and(|revert| revert.snapshot == snapshot)
        {
            return Err(busy(format!(
                "its volume is being reverted to snapshot {}@{}; try again afterwards",
                volume.name, found.name
            )));
        }
        if !found.is_ready() {
            return Ok(self.abort_snapshot(id, snapshot));
        }
        let deleted = self.volume_mut(id)?.services.snapshots.remove(&snapshot);
        self.forget_hosts(deleted.iter().flat_map(|deleted| &deleted.allowed_hosts));
        Ok(self.reply_to_change(true))
    }

    pub(super) fn set_snapshot_host(
        &mut self,
        volume: VolumeId,
        id: SnapshotId,
        host: Nqn,
        allowed: bool,
    ) -> Result<Reply, Refusal> {
        let is_known = self.ready_snapshot(volume, id)?.allowed_hosts.contains(&host);
        if allowed {
            self.check_not_reverting(volume, Operation::Use)?;
            self.check_host(&host)?;
        }
        if allowed && !is_known {
            self.map.check_new_host(&host, self.volume(volume)?.pool)?;
        }
        let hosts = self
            .snapshot_mut(volume, id)
            .map(|snapshot| &mut snapshot.allowed_hosts);
        let changed = hosts.is_some_and(|hosts| {
            if allowed {
                hosts.insert(host.clone())
            } else {
                hosts.remove(&host)
            }
        });
        if changed && !allowed {
            self.forget_hosts([&host]);
        }
        Ok(self.reply_to_change(changed))
    }

    pub(super) fn revert(
        &mut self,
        id: VolumeId,
        snapshot: SnapshotId,
        request: u64,
    ) -> Result<Reply, Refusal> {
        if self
            .volume(id)?
            .services
            .revert
            .is_some_and(|last| last.request == request)
        {
            return Ok(Reply::Unchanged);
        }
        if request == 0 {
            return Err(invalid("request", "not 0"));
        }
        self.check_replaceable(id, snapshot)?;
        let services = &mut self.volume_mut(id)?.services;
        services.update = None;
        services.revert = Some(Revert {
            snapshot,
            request,
            is_done: false,
        });
        Ok(self.reply_to_change(true))
    }

    /// Checks that a volume's contents may be replaced, as by a revert, and that it has `snapshot`.
    pub(super) fn check_replaceable(&self, id: VolumeId, snapshot: SnapshotId) -> Result<(), Refusal> {
        let volume = self.check_not_reverting(id, Operation::Use)?;
        self.ready_snapshot(id, snapshot)?;
        let name = &volume.name;
        volume.check_not_served()?;
        // A host's page cache would write blocks of the abandoned contents into the restored ones.
        if let Some(host) = volume.allowed_hosts.first() {
            return Err(conflict(
                message!(
                    "volume {name} is attached; stop its hosts and guests and detach each first, as with \
                 `weft volume detach {name} --host {host}`"
                )
                .because(Reason::InUse {
                    noun: "volume".into(),
                    name: name.clone(),
                }),
            ));
        }
        if !volume.services.snapshots.values().all(Snapshot::is_ready) {
            return Err(busy(format!(
                "a snapshot of volume {name} is being taken; try again"
            )));
        }
        Ok(())
    }

    pub(super) fn confirm_revert(&mut self, id: VolumeId, request: u64) -> Result<Reply, Refusal> {
        let revert = self.volume_mut(id)?.services.revert.as_mut();
        let revert = revert.filter(|revert| revert.request == request);
        let changed = revert.is_some_and(|revert| !std::mem::replace(&mut revert.is_done, true));
        Ok(self.reply_to_change(changed))
    }
}
