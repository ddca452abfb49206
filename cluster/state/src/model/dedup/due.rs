//! What the leader has to do for de-duplication: start passes, and delete what no volume needs.

use std::collections::{BTreeMap, BTreeSet};

use weft_proto::band::Geometry;
use weft_proto::id::SnapshotId;
use weft_proto::space::Admission;

use crate::command::Command;
use crate::command::history::VolumeHealth;
use crate::command::services::DedupCommand;
use crate::map::{ClusterMap, Pool, Volume};
use crate::model::promise::Promises;
use crate::model::record::Store;
use crate::replay::OldFeature;
use crate::report::{Reports, owner_report};
use crate::state::ClusterState;

/// The time between two passes.
const PERIOD_SECONDS: u64 = 6 * 3600;

/// The least pause after a pass that has left work, and the pause before a pass that is expected to free space.
const RETRY_SECONDS: u64 = 300;
const HASTENED_SECONDS: u64 = 5;

/// Passes that come early take at most the time divided by this, or half of the time if the pool needs their space.
const DUTY_DIVISOR: u64 = 10;

impl Store {
    fn is_pass_due(&self, pool: &Pool, unix_now: u64) -> bool {
        let Some(last) = self.last else {
            return !self.is_running();
        };
        let frees_needed_space = self.may_have_garbage && (pool.is_low_on_space || !pool.pressure.is_none());
        let pause = if self.is_due || frees_needed_space {
            HASTENED_SECONDS
        } else if last.absent_volumes > 0 || last.lacked_room {
            RETRY_SECONDS
        } else {
            PERIOD_SECONDS
        };
        let divisor = if frees_needed_space { 1 } else { DUTY_DIVISOR };
        let pause = pause.max(last.seconds.saturating_mul(divisor).min(PERIOD_SECONDS));
        // Also after the clock was set back.
        !self.is_running() && unix_now.abs_diff(last.started_at.saturating_add(last.seconds)) >= pause
    }
}

impl ClusterState {
    /// Returns the commands that bring [`Store::is_sound`] in line with the owners' reports, and the stores' strengths with their bands.
    pub fn soundness_updates(&self, reports: &Reports) -> Vec<Command> {
        let update = |volume: &Volume| {
            let store = volume.services.store.as_ref()?;
            let is_sound = !volume.has_unrepaired()
                && owner_report(volume, reports).is_some_and(|(_, report)| {
                    report.leased && report.redundancy.health == VolumeHealth::Healthy
                });
            let survives = self.strengths_of_store(volume).map(|store| store.achieved);
            (is_sound != store.is_sound || survives != store.survives).then(|| {
                DedupCommand::SetSound {
                    store: volume.id,
                    is_sound,
                }
                .into()
            })
        };
        self.map.stores().filter_map(update).collect()
    }
}

impl ClusterMap {
    /// Whether `volume` has joined a store that may take further blocks of it.
    #[must_use]
    pub fn has_sound_store(&self, volume: &Volume) -> bool {
        let store = self
            .joined_store(volume)
            .and_then(|store| store.services.store.as_ref());
        store.is_some_and(|store| store.is_sound && self.is_strong_enough(store, volume))
    }

    pub(crate) fn due_dedup(&self, unix_now: u64) -> Vec<DedupCommand> {
        // A recovery is restoring volumes.
        if self.incarnations.is_empty() {
            return Vec::new();
        }
        let has_garbage = |store: &&Volume| {
            self.is_unused_store(store) || self.unused_store_snapshots(store).next().is_some()
        };
        let collections = self
            .stores()
            .filter(has_garbage)
            .map(|store| DedupCommand::Collect { store: store.id });
        let pools = self.pools.values().filter(|pool| pool.dedup);
        let passes = pools.filter_map(|pool| {
            Some(DedupCommand::Start {
                pool: pool.id,
                pass: self.due_pass(pool, unix_now)?,
                at: unix_now,
            })
        });
        collections.chain(passes).collect()
    }

    /// Returns the erasure code with the most parity among the volumes that may share, and from level 8 on prefers a code that survives a server. A code that stops while a server is
    /// down would stop all members, so it counts only if a member has it already, or if there is no other.
    pub(crate) fn geometry_for_store(&self, pool: &Pool) -> Option<Geometry> {
        let mut is_in_use = BTreeMap::<_, bool>::new();
        for volume in self.existing_volumes() {
            if volume.pool == pool.id && self.may_share(volume) {
                *is_in_use.entry(volume.next_placement().geometry).or_default() |=
                    self.joined_store(volume).is_some();
            }
        }
        let mut promises = Promises::new(self);
        let rank = |(geometry, is_in_use): &(Geometry, bool)| {
            let promised = promises.in_pool(pool.id, *geometry);
            let servers = if self.has(OldFeature::Protection) {
                promised.servers
            } else {
                0
            };
            (
                *is_in_use || self.takes_writes_in_an_outage(pool, *geometry),
                servers > 0,
                geometry.m,
                servers,
                geometry.k,
            )
        };
        is_in_use
            .into_iter()
            .max_by_key(rank)
            .map(|(geometry, _)| geometry)
    }

    /// Returns the number of the pass that is due in `pool`.
    fn due_pass(&self, pool: &Pool, unix_now: u64) -> Option<u64> {
        let mut volumes = self
            .existing_volumes()
            .filter(|volume| volume.pool == pool.id && self.may_share(volume));
        let Some(store) = self.store_of_pool(pool.id) else {
            let geometry = self.geometry_for_store(pool)?;
            let fits = self.widest_new_volume(pool, geometry) == usize::from(geometry.n());
            // A refusal would be repeated in each round.
            return (fits && pool.pressure.admission == Admission::Open && !pool.is_low_on_space)
                .then_some(1);
        };
        let store = store.services.store.as_ref()?;
        (store.is_pass_due(pool, unix_now) && volumes.next().is_some()).then_some(store.requested + 1)
    }

    pub(super) fn is_unused_store(&self, store: &Volume) -> bool {
        self.holds_on(store.id).next().is_none() && self.members_of(store.id).next().is_none()
    }

    /// Returns the snapshots of `store` that no volume holds, and that a newer one has replaced.
    pub(super) fn unused_store_snapshots(&self, store: &Volume) -> impl Iterator<Item = SnapshotId> {
        let ready = store
            .services
            .snapshots
            .iter()
            .filter(|(_, snapshot)| snapshot.is_ready());
        let mut older = BTreeSet::from_iter(ready.map(|(id, _)| *id));
        older.pop_last();
        if !older.is_empty() {
            for hold in self.holds_on(store.id) {
                older.remove(&hold.snapshot);
            }
        }
        older.into_iter()
    }
}
