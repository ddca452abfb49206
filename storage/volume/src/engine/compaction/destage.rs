//! Empties the fast tier into the capacity tier, the oldest bands first (`docs/design/tiers.md`).
//!
//! It starts as late as the fast pool allows, because a block that is overwritten meanwhile never reaches the capacity
//! tier. It runs beside the compaction of the capacity tier, which has to make room for it.

use std::rc::Rc;
use std::time::Duration;

use weft_proto::band::Tier;

use super::copier::CountedBy;
use super::pacing;
use super::relocation::{list_candidates, mark_emptied, relocate_windows};
use super::victims::gain;
use crate::band::BandState;
use crate::engine::checkpoint::{self, Purpose};
use crate::engine::shared::Core;
use crate::engine::snapshots::host_changes;
use crate::engine::write;
use crate::error::VolumeError;
use crate::seams::DirectoryError;
use crate::sync::timeout_at;

/// Live blocks from which a batch takes no further band. The padding of its last segment is then about 1 %.
const BATCH_BLOCKS: u64 = 4096;

/// A batch, and the emptied bands that one root frees, are the fast tier's bands divided by this.
const BANDS_PER_BATCH: usize = 16;

/// Bands with less to gain stay. Only the page map stays in the fast tier.
const GAIN_MIN: f64 = 0.5;

/// A volume whose hosts have filled no band for this long leaves the fast tier to the next burst of writes. Guessed.
const DRAIN_AFTER: Duration = Duration::from_secs(600);

/// How long to skip a band that could not be emptied.
const BAND_RETRY_DELAY: Duration = Duration::from_secs(1);

enum Step {
    Empty(Vec<Rc<BandState>>),
    /// Frees the emptied bands.
    Publish,
}

/// The progress of destaging. Roots and map blocks fill fast bands too. Those count only after the tier has shrunk or hosts
/// have written, so that destaging does not keep itself busy.
#[derive(Default)]
struct Destager {
    /// The order of the youngest band that counts.
    last: u64,
    /// The number of bands and the value of [`host_changes`] when that was set.
    seen: Option<(usize, u64)>,
    /// A band is skipped for now.
    has_deferred: bool,
}

/// Destages while the engine serves.
pub(crate) async fn destage_loop(core: Rc<Core>) {
    let mut destager = Destager::default();
    while core.is_serving() {
        let woken = core.compaction.woken();
        let Some(step) = destager.plan(&core) else {
            core.compaction.fast_pacing.stop();
            let now = core.deps.env.now();
            let drain_at = Some(core.write.fast_band_opened_at().after(DRAIN_AFTER)).filter(|at| *at > now);
            let deadline = if destager.has_deferred {
                now.after(BAND_RETRY_DELAY)
            } else {
                drain_at.unwrap_or(now.after(DRAIN_AFTER))
            };
            let _ = timeout_at(&*core.deps.env, deadline, Box::pin(woken)).await;
            continue;
        };
        core.compaction.requests.update(|count| count + 1);
        let has_advanced = match step {
            Step::Empty(bands) => empty(&core, &bands).await.map(|()| true),
            Step::Publish => checkpoint::run(&core, Purpose::Ordinary)
                .await
                .map(|freed| freed > 0),
        };
        core.compaction.requests.update(|count| count - 1);
        core.changed.notify();
        match has_advanced {
            Ok(true) => continue,
            Ok(false) | Err(VolumeError::Directory(DirectoryError::NoSpace)) => {}
            Err(_) if !core.is_serving() => return,
            Err(error) => tracing::warn!(volume = %core.volume, %error, "destaging failed; retrying"),
        }
        core.sleep(core.settings.retry).await;
    }
}

impl Destager {
    fn plan(&mut self, core: &Rc<Core>) -> Option<Step> {
        let now = core.deps.env.now();
        let space = core.space_of(Tier::Fast);
        let is_urgent = space.is_short() || core.write.lacks_fast_space();
        space.clear_request();
        let is_asked = is_urgent
            || space.is_low()
            || space
                .pressure()
                .is_some_and(|pressure| pressure.collect_percent > 0);
        let is_idle = now >= core.write.fast_band_opened_at().after(DRAIN_AFTER);
        let mut bands = core.fast_bands();
        let count = bands.len();
        self.has_deferred = false;
        if !is_asked && !is_idle && count <= core.settings.fast_bands_max {
            return None;
        }
        let changes = host_changes(core);
        if self
            .seen
            .is_none_or(|(before, seen)| count < before || changes != seen)
        {
            self.last = core.bands_opened.get();
            self.seen = Some((count, changes));
        }
        bands.retain(|band| band.order.get() <= self.last && band.is_closed());
        let map = core.map();
        let unneeded = bands
            .extract_if(.., |band| map.references(band.id) == 0)
            .filter(|band| band.is_idle())
            .count();
        bands.retain(|band| gain(band, map.page_references(band.id)) >= GAIN_MIN);
        self.has_deferred = bands
            .extract_if(.., |band| core.compaction.progress(band.id).retry_at > now)
            .count()
            > 0;

        let batch_max = count.div_ceil(BANDS_PER_BATCH);
        if unneeded >= batch_max || unneeded > 0 && (is_urgent || bands.is_empty()) {
            return Some(Step::Publish);
        }
        if bands.is_empty() {
            if is_urgent {
                write::return_idle_bands(core, Tier::Fast, true);
            }
            return None;
        }
        let mut live = 0;
        let is_wanted = |band: &Rc<BandState>| {
            let is_short = live < BATCH_BLOCKS;
            live += core.live_footprint(band);
            is_short
        };
        Some(Step::Empty(
            bands.into_iter().take(batch_max).take_while(is_wanted).collect(),
        ))
    }
}

/// Relocates the live blocks of `bands` together, so that only the last segment is padded.
async fn empty(core: &Rc<Core>, bands: &[Rc<BandState>]) -> Result<(), VolumeError> {
    let credit = pacing::start_destaging(core, bands);
    let mut listed = Vec::new();
    let mut windows = Vec::new();
    let mut result = Ok(());
    for band in bands {
        match list_candidates(core, band).await {
            Ok(Some(own)) => {
                listed.push(band);
                windows.extend(own);
            }
            Ok(None) => {}
            Err(error) => result = Err(error),
        }
    }
    match relocate_windows(core, windows, credit, CountedBy::Relocation).await {
        Ok(_) => listed.retain(|band| mark_emptied(core, band)),
        // One lost block must not keep the other bands of its batch.
        Err(error) if listed.len() > 1 && error != DirectoryError::NoSpace.into() && core.is_serving() => {
            for band in bands {
                result = result.and(Box::pin(empty(core, std::slice::from_ref(band))).await);
            }
            return result;
        }
        Err(error) => {
            listed.clear();
            result = Err(error);
        }
    }
    let retry_at = core.deps.env.now().after(BAND_RETRY_DELAY);
    for band in bands
        .iter()
        .filter(|band| !listed.iter().any(|emptied| emptied.id == band.id))
    {
        core.compaction
            .update_progress(band.id, |progress| progress.retry_at = retry_at);
    }
    result
}
