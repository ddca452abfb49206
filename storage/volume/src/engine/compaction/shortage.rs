//! Collects garbage for a pool that is short of bands, whichever volume needs them.
//!
//! The pool names the share of garbage from which a band is worth emptying. So the work falls to the volumes where it is
//! cheapest, busy or idle.

use std::rc::Rc;
use std::time::Duration;

use weft_proto::band::Tier;
use weft_proto::space::Stall;

use super::pacing;
use super::policy::{compact, emptied_max};
use super::victims::{best_victim, list_victims};
use crate::band::BandState;
use crate::engine::checkpoint::{self, Purpose};
use crate::engine::shared::Core;
use crate::engine::snapshots::host_changes;
use crate::engine::space::STALLED_AFTER;
use crate::engine::write;
use crate::error::VolumeError;
use crate::seams::DirectoryError;

/// The least gain while hosts are stalled, in percent. A full pool has twice as much garbage, and the partial stripes of
/// a relocation waste half as much.
const STALLED_PERCENT: u8 = 4;
/// The least gain for a volume that was refused a band although its pool has enough.
const REFUSED_PERCENT: u8 = 25;

/// How long to skip a band that could not be emptied.
const BAND_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The longest time for which the hosts' overwrites stay out of the garbage counts.
const REVEAL_INTERVAL: Duration = Duration::from_secs(1);

/// One step of the collection.
pub(super) enum Step {
    Empty(Rc<BandState>),
    /// Frees the emptied bands, and shows what hosts have overwritten.
    Publish,
}

/// The progress of the collection.
///
/// Copies and roots fill bands too. Those count only after the volume has shrunk or hosts have written, so a collection
/// that only keeps pace with itself ends.
#[derive(Default)]
pub(super) struct Collector {
    /// The order of the youngest band that counts.
    last: u64,
    /// The bytes held, the value of [`host_changes`] and the least gain when that was set.
    held: u64,
    changes: u64,
    percent: u8,
    /// The value of [`host_changes`] at the last root of the collection.
    published: u64,
    /// The pool has refused the room for the last relocation.
    was_refused: bool,
}

impl Collector {
    /// Returns the next step, if the pool needs bands and this volume can free some.
    pub(super) fn plan(&mut self, core: &Rc<Core>) -> Option<Step> {
        let pressure = core.space.pressure().unwrap_or_default();
        let now = core.deps.env.now();
        let is_stalled = pressure.stall != Stall::None || core.write.host_wait(now) >= STALLED_AFTER;
        let is_wanted = core.space.is_wanted() || core.write.is_host_waiting_for_space();
        core.space.clear_request();
        let percent = if is_stalled {
            STALLED_PERCENT
        } else if pressure.is_short {
            pressure.collect_percent
        } else if is_wanted {
            REFUSED_PERCENT
        } else {
            self.percent = 0;
            return None;
        };
        let held = core.held_bytes();
        let changes = host_changes(core);
        if held < self.held || changes != self.changes || percent != self.percent {
            *self = Self {
                last: core.bands_opened.get(),
                held,
                changes,
                percent,
                ..*self
            };
        }
        let counts = |band: &BandState| band.order.get() <= self.last && !band.is_inbound();
        let is_emptied = |band: &BandState| core.compaction.progress(band.id).is_emptied;
        let is_unneeded = |band: &&Rc<BandState>| {
            counts(band) && band.is_closed() && band.is_idle() && core.map().references(band.id) == 0
        };
        let unneeded = Vec::from_iter(core.bands.borrow().values().filter(is_unneeded).cloned());
        let mut victims = list_victims(core);
        victims.retain(|victim| {
            counts(&victim.band) && core.compaction.progress(victim.band.id).retry_at <= now
        });
        let victim = best_victim(core, victims, f64::from(percent) / 100.0);

        let is_batch_done = victim.is_none() || self.was_refused || unneeded.len() >= emptied_max(core);
        if unneeded.iter().any(|band| is_batch_done || !is_emptied(band)) {
            return Some(Step::Publish);
        }
        if let Some(band) = victim {
            return Some(Step::Empty(band));
        }
        let captured_at = core.checkpoint.started_at();
        let is_outdated =
            core.write.host_band_opened_at() > captured_at || now >= captured_at.after(REVEAL_INTERVAL);
        if changes != self.published && is_outdated {
            return Some(Step::Publish);
        }
        write::return_idle_bands(core, Tier::Capacity, is_stalled);
        None
    }

    pub(super) async fn run(&mut self, core: &Rc<Core>, step: Step) -> Result<(), VolumeError> {
        let was_refused = std::mem::take(&mut self.was_refused);
        let Step::Empty(band) = step else {
            self.published = host_changes(core);
            return checkpoint::run(core, Purpose::Ordinary).await.map(drop);
        };
        match compact(core, &band, pacing::start(core, std::slice::from_ref(&band))).await {
            Ok(_) if core.band(band.id).is_none() || core.compaction.progress(band.id).is_emptied => Ok(()),
            // The first refusal costs no pause, since a root may be all that is missing.
            Err(error @ VolumeError::Directory(DirectoryError::NoSpace)) => {
                self.was_refused = true;
                if was_refused { Err(error) } else { Ok(()) }
            }
            result => {
                let retry_at = core.deps.env.now().after(BAND_RETRY_DELAY);
                core.compaction
                    .update_progress(band.id, |progress| progress.retry_at = retry_at);
                result.map(drop)
            }
        }
    }
}
