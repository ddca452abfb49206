//! Counts the bands that a volume has outside its own pool.

use weft_proto::band::{Band, Tier};
use weft_proto::id::VolumeId;

use crate::layout::BandSpread;
use crate::map::Volume;
use crate::replay::OldFeature;
use crate::state::Violation;
use crate::{ClusterMap, ClusterState};

impl BandSpread {
    /// Adds `band` once if `times` is 1, and takes it away if that is -1.
    fn count(&mut self, map: &ClusterMap, volume: &Volume, band: &Band, times: i64) {
        let mib = i64::from(band.chunk_size.mib()) * times;
        match map.find_tier(volume, band) {
            Some(Tier::Capacity) => {}
            Some(Tier::Fast) => {
                self.fast_mib = self
                    .fast_mib
                    .saturating_add_signed(mib * i64::from(band.geometry.n()));
            }
            None => {
                for drive in band
                    .columns
                    .iter()
                    .filter_map(|chunk| map.drives.get(&chunk.drive))
                {
                    let sum = self.displaced_mib.entry(drive.media().class).or_default();
                    *sum = sum.saturating_add_signed(mib);
                }
                self.displaced_mib.retain(|_, sum| *sum > 0);
            }
        }
    }
}

impl ClusterState {
    /// Records that `new` has taken the place of `old` among the bands of volume `id`.
    pub(crate) fn note_band_change(&mut self, id: VolumeId, old: Option<&Band>, new: Option<&Band>) {
        self.update_shapes(id, old, new);
        if self
            .map
            .volumes
            .get(&id)
            .is_some_and(|volume| volume.tiers.is_spread())
        {
            self.count_change(id, old, new);
        }
    }

    /// Records a band that a recovery has found, on whichever drives.
    pub(crate) fn note_restored_band(&mut self, band: &Band) {
        self.update_shapes(band.volume, None, Some(band));
        if self.map.has(OldFeature::Tiers) {
            self.count_change(band.volume, None, Some(band));
        }
    }

    fn count_change(&mut self, id: VolumeId, old: Option<&Band>, new: Option<&Band>) {
        let Some((volume, layout)) = self.map.volumes.get(&id).zip(self.layouts.get(&id)) else {
            return;
        };
        let mut spread = layout.spread.clone();
        old.iter()
            .for_each(|band| spread.count(&self.map, volume, band, -1));
        new.iter()
            .for_each(|band| spread.count(&self.map, volume, band, 1));
        self.set_spread(id, spread);
    }

    /// Call it after the pools of volume `id`, or their drives, have changed.
    pub(crate) fn recount_spread(&mut self, id: VolumeId) {
        if let Some(volume) = self.map.volumes.get(&id) {
            self.set_spread(id, self.count_spread(volume));
        }
    }

    fn count_spread(&self, volume: &Volume) -> BandSpread {
        let mut spread = BandSpread::default();
        for record in self
            .layouts
            .get(&volume.id)
            .iter()
            .flat_map(|layout| layout.bands.values())
        {
            spread.count(&self.map, volume, &record.band, 1);
        }
        spread
    }

    /// Ends the moves that were waiting only for data in bases and stores. Until then a move can be cancelled.
    pub(crate) fn end_finished_moves(&mut self) {
        let moving = self.volumes_with_origin().into_iter();
        let moving = moving.filter(|volume| !volume.tiers.is_displaced && volume.tiers.next_pool.is_none());
        let finished = moving.filter(|volume| !self.map.reads_from_former_pool(volume));
        let finished = finished.filter(|_| self.map.has(OldFeature::Protection));
        for id in Vec::from_iter(finished.map(|volume| volume.id)) {
            if let Some(volume) = self.any_volume_mut(id) {
                volume.tiers.origin = None;
            }
        }
    }

    fn set_spread(&mut self, id: VolumeId, spread: BandSpread) {
        let old = self.map.volumes[&id].tiers;
        let mut new = old;
        new.is_displaced = !spread.displaced_mib.is_empty();
        new.origin = old.origin.filter(|_| {
            new.is_displaced
                || new.next_pool.is_some()
                || self.map.reads_from_former_pool(&self.map.volumes[&id])
        });
        self.layout_mut(id).spread = spread;
        if new != old
            && let Some(volume) = self.any_volume_mut(id)
        {
            volume.tiers = new;
            self.map_changed();
        }
    }
}

/// Each volume's spread is what a count of its bands gives, and the map says whether some are displaced.
pub(crate) fn spreads_are_current(state: &ClusterState) -> Vec<Violation> {
    let volumes = state
        .map
        .volumes
        .values()
        .filter(|_| state.map.has(OldFeature::Tiers));
    volumes
        .filter_map(|volume| {
            let recorded = &state.layouts.get(&volume.id)?.spread;
            let counted = state.count_spread(volume);
            let is_current =
                *recorded == counted && volume.tiers.is_displaced != counted.displaced_mib.is_empty();
            (!is_current).then(|| {
                format!(
                    "{} has {counted:?}, not {recorded:?} and {:?}",
                    volume.id, volume.tiers
                )
            })
        })
        .collect()
}
