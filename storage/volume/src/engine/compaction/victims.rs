//! Chooses the bands to empty, by cost-benefit: (share of garbage × √age) ÷ cost of reading and writing the live blocks.

use std::rc::Rc;

use crate::band::BandState;
use crate::engine::health;
use crate::engine::shared::Core;

/// While space is not needed, one sealed band in this many is emptied, all in one batch: one pass over the map finds
/// the live blocks of any number of bands. The larger the batch, the younger its last bands. Guessed.
const BANDS_PER_PASS: usize = 8;

/// A candidate for compaction.
pub(super) struct Victim {
    pub(super) band: Rc<BandState>,
    /// [`Core::live_footprint`].
    pub(super) live: u64,
}

pub(super) fn list_victims(core: &Core) -> Vec<Victim> {
    core.bands
        .borrow()
        .values()
        // Emptying any other band gains the pool nothing.
        .filter(|band| !band.is_inbound())
        .filter(|band| band.is_closed() && !core.compaction.progress(band.id).is_emptied)
        .map(|band| Victim {
            band: Rc::clone(band),
            live: core.live_footprint(band),
        })
        .collect()
}

/// Returns the victim with the best cost-benefit score among those that gain at least `gain_min`.
pub(super) fn best_victim(core: &Core, victims: Vec<Victim>, gain_min: f64) -> Option<Rc<BandState>> {
    let scored = score_victims(core, victims, gain_min);
    let best = scored.into_iter().max_by(|(a, _), (b, _)| a.total_cmp(b));
    best.map(|(_, victim)| victim.band)
}

/// Chooses the victims to empty in one batch while there is space, best first. Their live blocks fill at most one band.
pub(super) fn choose_batch(core: &Core, victims: Vec<Victim>, gain_min: f64) -> Vec<Rc<BandState>> {
    let count_max = victims.len().div_ceil(BANDS_PER_PASS);
    let mut scored = score_victims(core, victims, gain_min);
    scored.sort_unstable_by(|(a, _), (b, _)| b.total_cmp(a));
    let mut moved = 0;
    let fits = |(_, victim): &(f64, Victim)| {
        moved += victim.live;
        moved <= victim.band.capacity_blocks()
    };
    let bands = scored.into_iter().take(count_max).take_while(fits);
    bands.map(|(_, victim)| victim.band).collect()
}

/// Returns the cost-benefit score of each victim that gains at least `gain_min` of a band.
fn score_victims(core: &Core, victims: Vec<Victim>, gain_min: f64) -> Vec<(f64, Victim)> {
    let now = core.bands_opened.get() + 1;
    let oldest = victims.iter().map(|victim| victim.band.order.get()).min();
    let scored = victims.into_iter().filter_map(|victim| {
        let share = gain(&victim.band, victim.live);
        let share = if share >= gain_min {
            1.0 - (1.0 - share) * outage_cost(core, &victim.band)
        } else {
            share
        };
        // Young bands wait because their blocks still die. Padding does not grow, and displaces garbage that does.
        let order = oldest.filter(|_| victim.band.is_padded());
        let age = now.saturating_sub(order.unwrap_or(victim.band.order.get())) as f64 + 1.0;
        let score = share * age.sqrt() / (2.0 - share);
        (share >= gain_min).then_some((score, victim))
    });
    scored.collect()
}

/// Returns by what factor the blocks of `band` would take more space on the drives in service after a relocation. In a pool
/// that is low on space, a band with offline drives is worth emptying only if it has that much more garbage.
fn outage_cost(core: &Core, band: &BandState) -> f64 {
    if !core.space.is_low() || core.space.pressure().is_none() {
        return 1.0;
    }
    let offline = health::excluded_columns(core, band).0.count();
    if offline == 0 {
        return 1.0;
    }
    let new = core.write.granted_geometry().unwrap_or(core.geometry);
    let now = f64::from((band.geometry.n() - offline).max(1)) / f64::from(band.geometry.k);
    (f64::from(new.n()) / f64::from(new.k) / now).max(1.0)
}

/// Returns the share of a band that is gained by relocating its `live` blocks into full stripes.
pub(super) fn gain(band: &BandState, live: u64) -> f64 {
    let (blocks, rows) = band.geometry.full_stripe();
    let best = f64::from(band.rows) * blocks as f64 / rows as f64;
    (1.0 - live as f64 / best).max(0.0)
}
