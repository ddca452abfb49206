//! De-duplication: a pool's store, its passes, and the holds of its members. Level 7 (`docs/design/dedup.md`).
//!
//! The store is a volume that only this module changes. A snapshot of the store is deleted only when no volume holds that
//! snapshot. A hold ends only when the owner of the holding volume releases the hold, or when that volume is deleted.

mod commands;
mod due;
mod protection;
#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};
use weft_proto::id::{PoolId, VolumeId};

use crate::invariants::Violation;
use crate::map::Volume;
use crate::model::{Kind, Operation, Strength};
use crate::services::{Base, Services};
use crate::{ClusterMap, ClusterState};

pub use commands::DedupCommand;

/// The state of a pool's store of shared blocks, and of its passes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Store {
    /// The number of the last pass that was requested.
    pub requested: u64,
    /// When that pass was requested, in seconds since 1970.
    pub requested_at: u64,
    /// The number of the last pass that has finished.
    pub finished: u64,
    /// The bytes that the running pass has listed and copied.
    pub done_bytes: u64,
    /// The result of the last pass.
    pub last: Option<PassResult>,
    /// A member was deleted or has got more parity, so the next pass should not wait for its period.
    pub is_due: bool,
    /// The store's owner last reported full redundancy and no damage.
    ///
    /// Only then may volumes drop their own copies of blocks. A successful read proves nothing, because an owner goes on
    /// serving from its memory the blocks that the drives have lost.
    pub is_sound: bool,
    /// The failures that the store's bands could survive when the leader last examined them. A member drops its own copies
    /// of blocks only if this strength covers the member's promise. Level 8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub survives: Option<Strength>,
    /// A member has dropped shared blocks since the last pass started, so a pass may free space. Level 8.
    #[serde(skip_serializing_if = "crate::map::is_default")]
    pub may_have_garbage: bool,
    /// A volume has not joined because the store's bands were still too weak, so a pass is due once the bands are rewritten.
    /// Level 8.
    #[serde(skip_serializing_if = "crate::map::is_default")]
    pub has_deferred_volumes: bool,
}

impl Store {
    /// Whether a pass is running or waits for the store's owner.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.requested > self.finished
    }
}

/// The result of a de-duplication pass.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PassResult {
    /// When the pass was requested, in seconds since 1970.
    pub started_at: u64,
    /// How long the pass took.
    pub seconds: u64,
    /// The shared data in the store after the pass, before compression.
    pub data_bytes: u64,
    /// The size of the shared data after compression, in thousandths of its original size, if known.
    pub stored_per_mille: Option<u16>,
    /// The data that the pass read to compute fingerprints. The fingerprints of all other data were already known.
    pub hashed_bytes: u64,
    /// The number of volumes that did not respond or could not be read.
    pub absent_volumes: u32,
    /// The pool had no room for some of the duplicates.
    pub lacked_room: bool,
}

/// A volume's state in de-duplication.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Sharing {
    /// Counts the changes that owners have made to the other fields, so that a delayed command changes nothing.
    pub serial: u64,
    /// The store that the volume has joined.
    pub(crate) store: Option<VolumeId>,
    /// The snapshots of stores that the volume keeps from being deleted. The volume's root names at most one of these
    /// snapshots.
    pub(super) holds: Vec<Base>,
    /// The UUID of the store's last snapshot whose matches the volume has processed.
    pub matched: Option<[u8; 16]>,
    /// Why the owner cannot copy shared blocks back into the volume.
    pub obstacle: Option<Obstacle>,
}

impl Sharing {
    /// Returns the store that the volume has joined, even if it has to leave that store.
    #[must_use]
    pub fn joined(&self) -> Option<VolumeId> {
        self.store
    }

    /// Returns the held snapshots of stores. [`ClusterMap::all_sources`] has all volumes that hold the volume's bytes.
    pub fn held_snapshots(&self) -> impl Iterator<Item = &Base> {
        self.holds.iter()
    }
}

/// Why shared blocks cannot be copied back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Obstacle {
    /// The pool has no room for the copies.
    NoRoom,
    /// The store has lost some of the shared blocks.
    LostBlocks,
}

impl Obstacle {
    /// Describes the obstacle for an operator.
    #[must_use]
    pub fn describe(self) -> &'static str {
        match self {
            Self::NoRoom => "the pool has no room for copies of its shared blocks",
            Self::LostBlocks => "some of its shared blocks are lost",
        }
    }
}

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
