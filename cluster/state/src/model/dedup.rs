//! De-duplication: a pool's store, its passes, and the holds of its members. Level 7 (`docs/design/dedup.md`).
//!
//! The store is a volume that only this module changes. A snapshot of the store is deleted only when no volume holds that
//! snapshot. A hold ends only when the owner of the holding volume releases the hold, or when that volume is deleted.

mod commands;
mod due;
mod protection;
#[cfg(test)]
mod tests;

use weft_proto::id::{PoolId, VolumeId};

use super::kind::{Kind, Operation};
use super::record::Services;
use crate::map::services::Base;
use crate::map::{ClusterMap, Volume};
use crate::state::{ClusterState, Violation};

impl Services {
    /// Returns the snapshots of other volumes that the volume reads: its base, and the snapshots of a store that it holds.
    pub fn bases(&self) -> impl Iterator<Item = &Base> {
        self.base.iter().chain(&self.sharing.holds)
    }

    /// Returns the other volumes that this volume's owner has to know: the volumes of its bases, and its store.
    pub fn sources(&self) -> impl Iterator<Item = VolumeId> {
        self.bases().map(|base| base.volume).chain(self.sharing.store)
    }
}

impl Volume {
    /// Whether the volume is a pool's store of shared blocks, and not a user's volume.
    #[must_use]
    pub fn is_store(&self) -> bool {
        self.services.kind() == Kind::Store
    }

    /// Returns the last snapshot of this store, if that snapshot is ready.
    fn newest_snapshot(&self) -> Option<Base> {
        let (id, snapshot) = self.services.snapshots.last_key_value()?;
        snapshot.is_ready().then_some(Base {
            volume: self.id,
            snapshot: *id,
            uuid: snapshot.uuid,
            size_bytes: snapshot.size_bytes,
            is_flattening: false,
        })
    }
}

impl ClusterMap {
    /// Returns the volumes that are neither stores nor being deleted.
    pub fn user_volumes(&self) -> impl Iterator<Item = &Volume> {
        self.volumes_for(Operation::Change)
    }

    /// Returns the store of `pool`, if any.
    #[must_use]
    pub fn store_of_pool(&self, pool: PoolId) -> Option<&Volume> {
        self.stores().filter(|store| store.pool == pool).last()
    }

    /// Returns the stores that are not being deleted.
    pub fn stores(&self) -> impl Iterator<Item = &Volume> {
        self.volumes
            .values()
            .filter(|volume| volume.kind() == Kind::Store)
    }

    /// Whether `volume` takes part in the passes of its pool.
    #[must_use]
    pub fn may_share(&self, volume: &Volume) -> bool {
        let services = &volume.services;
        self.pools.get(&volume.pool).is_some_and(|pool| pool.dedup)
            && services.kind().allows(Operation::Share)
            && services.key.is_none()
            && !volume.is_guaranteed()
            && volume.tiers.next_pool.is_none()
    }

    /// Returns the store that `volume` has joined and does not have to leave.
    #[must_use]
    pub fn joined_store(&self, volume: &Volume) -> Option<&Volume> {
        let store = self.volumes.get(&volume.services.sharing.store?)?;
        (store.allows(Operation::Maintain) && store.pool == volume.pool && self.may_share(volume))
            .then_some(store)
    }

    /// Returns the volumes that have joined `store`, and do not have to leave.
    pub fn members_of(&self, store: VolumeId) -> impl Iterator<Item = &Volume> {
        self.existing_volumes()
            .filter(move |volume| self.joined_store(volume).is_some_and(|joined| joined.id == store))
    }

    /// Returns the snapshot from which `volume` should read its shared blocks: the newest snapshot of its store, once that
    /// snapshot is ready.
    #[must_use]
    pub fn wanted_store_snapshot(&self, volume: &Volume) -> Option<Base> {
        self.joined_store(volume)?.newest_snapshot()
    }

    /// Whether the owner of `volume` has to follow a pass, or to leave a store.
    #[must_use]
    pub fn has_sharing_work(&self, volume: &Volume) -> bool {
        let sharing = &volume.services.sharing;
        let Some(store) = self.joined_store(volume) else {
            return sharing.store.is_some() || !sharing.holds.is_empty();
        };
        let newest = store.services.snapshots.values().next_back();
        newest.is_some_and(|newest| sharing.matched != Some(newest.uuid)) || sharing.holds.len() > 1
    }

    fn holds_on(&self, store: VolumeId) -> impl Iterator<Item = &Base> {
        let holds = self
            .existing_volumes()
            .flat_map(|volume| &volume.services.sharing.holds);
        holds.filter(move |hold| hold.volume == store)
    }
}

/// Checks that only a store's members use the store, and that no encrypted volume is a member.
pub(crate) fn stores_are_private(state: &ClusterState) -> Vec<Violation> {
    let is_wrong = |volume: &&Volume| {
        let services = &volume.services;
        let shares = services.sharing.store.is_some() || !services.sharing.holds.is_empty();
        let is_used = volume.all_hosts().next().is_some()
            || services.trashed.is_some()
            || services.revert.is_some()
            || !services.schedules.is_empty();
        volume.is_store() && (is_used || shares) || shares && services.key.is_some()
    };
    let wrong = state.map.volumes.values().filter(is_wrong);
    wrong
        .map(|volume| format!("{} misuses de-duplication", volume.id))
        .collect()
}
