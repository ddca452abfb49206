//! Which pool each band is in, and what the engine knows of its fast pool (`docs/design/tiers.md`).

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use weft_proto::band::{DriveClass, Tier};
use weft_proto::id::BandId;
use weft_proto::space::{Pressure, TierWrites};

use super::Engine;
use super::shared::Core;
use super::space::Space;
use crate::band::{BandState, ZoneState};

/// State of the fast tier.
#[derive(Default)]
pub(crate) struct Tiers {
    fast_space: Space,
    /// The bands of the fast tier, and some that have been freed. A volume may have a hundred times as many others.
    fast_bands: RefCell<BTreeSet<BandId>>,
}

impl Core {
    #[inline]
    pub(crate) fn has_fast_tier(&self) -> bool {
        self.settings.fast_tier.is_some()
    }

    /// Returns what is known of the space of one tier.
    pub(crate) fn space_of(&self, tier: Tier) -> &Space {
        match tier {
            Tier::Capacity => &self.space,
            Tier::Fast => &self.tiers.fast_space,
        }
    }

    /// Notes what the drives of `band` are. Unless its `tier` is known, their classes tell that.
    pub(crate) fn classify(&self, band: &BandState, tier: Option<Tier>) {
        let record = band.band.borrow();
        let classes = || {
            record
                .columns
                .iter()
                .map(|chunk| self.deps.drives.media(chunk.drive).class)
        };
        band.has_hdd.set(classes().any(|class| class == DriveClass::Hdd));
        if !band.is_zoned() && classes().any(|class| class == DriveClass::Zoned) {
            band.zones.set(ZoneState::Open);
        }
        let Some(fast) = &self.settings.fast_tier else {
            return;
        };
        if tier.map_or_else(
            || classes().all(|class| fast.classes.contains(&class)),
            |tier| tier == Tier::Fast,
        ) {
            band.tier.set(Tier::Fast);
            self.tiers.fast_bands.borrow_mut().insert(band.id);
        }
    }

    /// Returns the bands of the fast tier, in the order of their grants.
    pub(crate) fn fast_bands(&self) -> Vec<Rc<BandState>> {
        let mut bands = Vec::new();
        self.tiers.fast_bands.borrow_mut().retain(|id| {
            let band = self.band(*id);
            bands.extend(band.clone());
            band.is_some()
        });
        bands
    }
}

impl Engine {
    /// Does [`Self::set_pressure`] and [`Self::set_low_on_space`] for the fast pool.
    pub fn set_fast_pressure(&self, pressure: Pressure, is_low_on_space: bool) {
        let core = &self.0;
        let space = &core.tiers.fast_space;
        if space.set_low(is_low_on_space) | space.set_pressure(pressure, core.deps.env.now()) {
            core.compaction.wake();
            core.write.wake();
        }
    }

    /// Tells the engine which bands lie outside the volume's pools. Their data counts as if it were in its own pool, and
    /// its relocation leaves that pool's reserve.
    pub fn set_displaced_bands(&self, displaced: &BTreeSet<BandId>) {
        for band in self.0.bands.borrow().values() {
            band.is_displaced.set(displaced.contains(&band.id));
        }
    }

    /// Returns the reads that the read cache has served, and those that it has not.
    #[must_use]
    pub fn cache_hits_and_misses(&self) -> (u64, u64) {
        let counters = &self.0.counters;
        (
            counters.cache_hits.get(),
            counters.cache_misses.get() + counters.cache_failures.get(),
        )
    }

    /// Returns what the engine has written to each tier. All is zero without a fast tier.
    #[must_use]
    pub fn tier_writes(&self) -> TierWrites {
        let counters = &self.0.counters;
        let [capacity_bytes, fast_bytes] = counters.tier_bytes.each_ref().map(|tally| tally.get());
        let [bypassed_bytes, buffered_bytes] = counters.tier_host_bytes.each_ref().map(|tally| tally.get());
        TierWrites {
            host_bytes: bypassed_bytes + buffered_bytes,
            bypassed_bytes,
            fast_bytes,
            capacity_bytes,
        }
    }
}
