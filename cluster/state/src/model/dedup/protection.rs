//! Keeps a store as safe as each volume whose blocks it has.

use weft_proto::band::Geometry;
use weft_proto::deliberate::{Bug, planted};
use weft_proto::id::VolumeId;

use crate::command::Reply;
use crate::map::{ClusterMap, Volume};
use crate::model::promise::Promises;
use crate::model::protection::Assessor;
use crate::model::record::{Store, Strength};
use crate::refusal::{Refusal, conflict};
use crate::replay::OldFeature;
use crate::state::ClusterState;

/// What a store's settings promise, and what its bands survive.
#[derive(Clone, Copy)]
pub(super) struct Strengths {
    pub(super) promised: Strength,
    pub(super) achieved: Strength,
}

impl ClusterMap {
    /// Whether `store` would survive other failures with `geometry`.
    pub(super) fn has_other_strength(&self, store: &Volume, geometry: Geometry) -> bool {
        let mut promises = Promises::new(self);
        store.next_placement().geometry.m != geometry.m
            || self.has(OldFeature::Protection)
                && promises.of(store) != promises.in_pool(store.pool, geometry)
    }

    /// Whether the bands of `store` are as safe as `member` is promised. Below level 8 only the erasure codes are compared,
    /// when the member joins.
    pub(super) fn is_strong_enough(&self, store: &Store, member: &Volume) -> bool {
        let covers = |survives: Strength| survives.covers(Promises::new(self).of(member));
        !self.has(OldFeature::Protection) || store.survives.is_some_and(covers)
    }
}

impl ClusterState {
    /// Returns `None` below level 8, where only the store's settings count.
    pub(super) fn strengths_of_store(&self, store: &Volume) -> Option<Strengths> {
        self.map.has(OldFeature::Protection).then(|| {
            let mut assessor = Assessor::new(self);
            let protection = assessor.of(store);
            Strengths {
                promised: protection.promised,
                achieved: if planted(Bug::StorePromiseCounts) {
                    protection.promised
                } else {
                    protection.achieved
                },
            }
        })
    }

    pub(super) fn set_sound(&mut self, id: VolumeId, is_sound: bool) -> Result<Reply, Refusal> {
        let strengths = self.strengths_of_store(self.volume(id)?);
        let store = self.store_mut(id)?;
        let before = store.clone();
        store.is_sound = is_sound;
        store.survives = strengths.map(|store| store.achieved);
        if strengths.is_some_and(|store| store.achieved.covers(store.promised)) {
            store.is_due |= std::mem::take(&mut store.has_deferred_volumes);
        }
        let has_changed = *store != before;
        Ok(self.reply_to_change(has_changed))
    }

    /// Checks that `store` can get `geometry`: it fits, and takes no protection from a volume whose blocks the store has.
    pub(crate) fn check_store_geometry(&self, store: &Volume, geometry: Geometry) -> Result<(), Refusal> {
        let pool = self
            .map
            .pools
            .get(&store.pool)
            .ok_or(Refusal::NoSuchPool(store.pool))?;
        self.map.check_fast_parity(pool, geometry)?;
        if let Some(member) = self.member_stronger_than(store, geometry) {
            return Err(conflict(format!(
                "{} holds blocks of volume {}, which survives more failures than {geometry} does; change that volume first",
                store.name, member.name
            )));
        }
        self.check_reencoding_fits(store, geometry)
    }

    /// Volumes that are still copying their blocks back count if the store is to get less parity.
    fn member_stronger_than(&self, store: &Volume, geometry: Geometry) -> Option<&Volume> {
        let holders = self.map.existing_volumes().filter(|volume| {
            let mut holds = volume.services.sharing.holds.iter();
            holds.any(|hold| hold.volume == store.id)
        });
        let members = self.map.members_of(store.id);
        if !self.map.has(OldFeature::Protection) {
            let is_narrowed = geometry.m < store.next_placement().geometry.m;
            let mut members = members.chain(holders.filter(|_| is_narrowed));
            return members.find(|member| member.next_placement().geometry.m > geometry.m);
        }
        let mut promises = Promises::new(&self.map);
        let before = promises.of(store);
        let after = promises.in_pool(store.pool, geometry);
        members
            .chain(holders)
            .find(|member| !after.covers(promises.of(member).least(before)))
    }

    /// Notes that a root of `member` has fewer shared blocks than the root before.
    pub(crate) fn note_dropped_references(&mut self, member: VolumeId) {
        let holds = self
            .volume(member)
            .ok()
            .and_then(|member| member.services.sharing.holds.first());
        let store = holds.and_then(|hold| self.volume(hold.volume).ok());
        let is_unmarked = |store: &&Volume| {
            store
                .services
                .store
                .as_ref()
                .is_some_and(|store| !store.may_have_garbage)
        };
        if let Some(id) = store.filter(is_unmarked).map(|store| store.id)
            && self.map.has(OldFeature::StoreGarbage)
            && let Ok(store) = self.store_mut(id)
        {
            store.may_have_garbage = true;
            self.map_changed();
        }
    }
}
