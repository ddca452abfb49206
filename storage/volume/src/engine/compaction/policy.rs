//! Compaction policy: when to empty bands. [`super::victims`] chooses them, and the next checkpoint frees them.
//!
//! Compaction starts when the share of garbage exceeds a threshold. The threshold is highest for a busy volume in a pool
//! with space, where waiting lets more blocks die. It is lowest for an idle volume in a pool that is low on space, where
//! its garbage may be what another volume needs. A busy volume in such a pool gains as much as its hosts take
//! ([`super::pacing`]), so that no band request is refused. Compaction runs beside host I/O, in internal stripes, which may
//! use the pool's reserve.
//!
//! On a busy volume, regular checkpoints free the emptied bands and reveal the blocks that a TRIM killed. On an idle
//! volume, compaction publishes a checkpoint for that purpose.

use std::rc::Rc;
use std::time::Duration;

use super::pacing::{self, Credit};
use super::relocation::{PART_ROWS, mark_emptied, relocate_band, relocate_bands};
use super::scans;
use super::shortage::Collector;
use super::victims::{choose_batch, gain, list_victims};
use crate::band::BandState;
use crate::engine::checkpoint::Purpose;
use crate::engine::shared::{Core, State};
use crate::engine::write::Route;
use crate::engine::{checkpoint, write};
use crate::error::VolumeError;
use crate::seams::{DirectoryError, Timestamp};
use crate::sync::{Changed, timeout_at};

/// Smallest share of a band worth reclaiming while there is space.
const GAIN_MIN_BACKGROUND: f64 = 0.25;

/// Smallest share of a band that is reclaimed when the pool asks early: one block moved for each one gained. Costlier
/// bands wait, since space that is kept free raises the cost of all compaction. Sequential writes of whole agents
/// in a half-full pool gain about a half.
const GAIN_MIN_AHEAD: f64 = 0.5;

/// Smallest share of a band that a busy volume reclaims in a pool that is low on space. The best band of a pool at its
/// stated capacity has about a fifth.
const GAIN_MIN_WHEN_LOW: f64 = 0.15;

/// One band in this many may be emptied and not yet freed. A checkpoint frees them all and lists every band, so a
/// larger batch means fewer checkpoints. But the relocated blocks use the pool's reserve (`weft_state::reserve` depends
/// on these numbers), so the batch is bounded for any volume size. A volume with many bands has large ones, beside
/// which a checkpoint is small.
const BANDS_PER_EMPTIED: usize = 192;

const EMPTIED_MIN: usize = 2;

const EMPTIED_MAX: usize = 5;

/// A volume counts as idle when its hosts have filled no band for this long. Guessed.
const IDLE_AFTER: Duration = Duration::from_secs(5);

/// How long to skip a band that could not be emptied, while there is space. Its drives are offline, a live block is
/// lost, or a merge in progress has blocks in it. Guessed.
const BAND_RETRY_DELAY: Duration = Duration::from_secs(10);

/// Minimum interval between merges of the whole map that look for hidden garbage. Guessed.
const WHOLE_MERGE_INTERVAL: Duration = Duration::from_secs(60);

/// Merge steps to spend on a band whose map blocks belong to a run that is still being written: tenths of a second.
/// Guessed.
const MERGE_STEPS_IN_NEED: usize = 128;

/// Share of the sealed bands' capacity that must be dead in unknown bands before the whole map is merged to locate it.
/// Guessed.
const HIDDEN_MIN: f64 = 0.25;

/// Map records that a pass visits in the time it takes to find one block in a band's headers and look it up. Measured,
/// with the whole map in memory.
const RECORDS_PER_BLOCK: u64 = 16;

/// While hosts fill bands and the pool has space, garbage is checked each time one band in this many is new. A check
/// visits all bands, and overwrites cannot create more garbage than they write. Garbage from a TRIM waits equally long,
/// or until the volume is idle.
const BANDS_PER_CHECK: usize = 16;

/// With fewer sealed bands than this, garbage alone does not start compaction.
const SEALED_BANDS_MIN: usize = 4;

/// Garbage that is worth reclaiming.
enum Garbage {
    /// The bands with the highest benefit, best first.
    In(Vec<Rc<BandState>>),
    /// There is much garbage, and only exact counts can locate it.
    Hidden,
}

/// Reclaims garbage while the engine serves.
pub(crate) async fn compaction_loop(core: &Rc<Core>) {
    // Value of `bands_opened` at the last check that found nothing to reclaim.
    let mut checked = 0;
    // The last step was one of background compaction.
    let mut has_compacted = false;
    let mut collector = Collector::default();
    loop {
        // Not `core.changed`: checking all bands after every stripe would cost too much.
        let changed = core.compaction.wakeup.changed();
        if core.state() != State::Serving {
            return;
        }
        if !is_check_due(core, checked) {
            core.compaction.pacing.stop();
            let idle_at = core.write.host_band_opened_at().after(IDLE_AFTER);
            let deadline = scans::next_check(core).map_or(idle_at, |at| at.min(idle_at));
            let _ = timeout_at(&*core.deps.env, deadline, Box::pin(changed)).await;
            continue;
        }
        core.compaction.busy.set(true);
        core.compaction
            .bands
            .borrow_mut()
            .retain(|id, _| core.band(*id).is_some());
        let result = if let Some(step) = collector.plan(core) {
            collector.run(core, step).await
        } else if std::mem::take(&mut has_compacted) && must_free_emptied_bands(core) {
            checkpoint::run(core, Purpose::Ordinary).await.map(drop)
        } else {
            match find_garbage(core) {
                Some(Garbage::In(bands)) => {
                    has_compacted = true;
                    compact_in_background(core, &bands).await
                }
                Some(Garbage::Hidden) => {
                    core.compaction.pacing.stop();
                    let was_short = core.space.is_short();
                    let again = core.deps.env.now().after(WHOLE_MERGE_INTERVAL);
                    core.compaction.next_whole_merge.set(again);
                    checkpoint::merge_whole_map(core, || {
                        core.space.is_wanted() || core.space.is_short() && !was_short
                    })
                    .await
                }
                None if scans::is_rewrite_due(core) => {
                    core.compaction.pacing.stop();
                    scans::rewrite(core).await
                }
                None => match checkpoint_due(core) {
                    Some(due) if due <= core.deps.env.now() => {
                        checkpoint::run(core, Purpose::Ordinary).await.map(drop)
                    }
                    due => {
                        core.compaction.pacing.stop();
                        checked = core.bands_opened.get();
                        core.compaction.busy.set(false);
                        wait_for_garbage(core, changed, due).await;
                        continue;
                    }
                },
            }
        };
        core.compaction.busy.set(false);
        core.changed.notify();
        if let Err(error) = result {
            if core.is_stopped() {
                return;
            }
            core.compaction.pacing.stop();
            // Other volumes' relocations have the room for now.
            if error != DirectoryError::NoSpace.into() {
                tracing::warn!(volume = %core.volume, %error, "compaction failed; retrying");
            }
            core.sleep(core.settings.retry * 10).await;
        }
    }
}

/// Returns how many bands may be emptied before a root frees them.
pub(super) fn emptied_max(core: &Core) -> usize {
    (core.bands.borrow().len() / BANDS_PER_EMPTIED).clamp(EMPTIED_MIN, EMPTIED_MAX)
}

/// Whether background compaction must publish a root before it goes on. Relocated blocks may take the pool's reserve, and
/// without the reserve there is no band for the root that would free the emptied ones. And while the pool collects
/// garbage, every band that waits for a root makes the other victims denser.
fn must_free_emptied_bands(core: &Core) -> bool {
    let bands = core.compaction.bands.borrow();
    let emptied = bands.values().filter(|progress| progress.is_emptied);
    (core.space.is_collecting() || is_idle(core)) && emptied.count() >= emptied_max(core)
}

/// Whether it is time to check all bands for garbage. `checked` is the value of `bands_opened` at the last check.
fn is_check_due(core: &Core, checked: u64) -> bool {
    let new = (core.bands_opened.get() - checked) as usize;
    let is_needed = core.space.is_wanted() || core.space.is_low() || is_idle(core);
    is_needed || scans::is_rewrite_due(core) || new >= core.bands.borrow().len() / BANDS_PER_CHECK
}

/// Returns when to publish a checkpoint just to free space, if one would free any. A volume with few writes may never
/// use up its log budget, and other volumes may need the space. The delay batches TRIMs and emptied bands.
fn checkpoint_due(core: &Core) -> Option<Timestamp> {
    let frees =
        |band: &Rc<BandState>| band.is_closed() && band.is_idle() && core.map().references(band.id) == 0;
    // A rewrite's copies count as new data until a checkpoint finds their sources dead.
    let has_rewritten = core
        .compaction
        .scans
        .has_rewritten_since(core.checkpoint.started_at());
    let frees_space =
        has_rewritten || core.checkpoint.hides_garbage() || core.bands.borrow().values().any(frees);
    let last = core.write.host_band_opened_at().max(core.checkpoint.started_at());
    frees_space.then(|| last.after(IDLE_AFTER))
}

/// Waits for a wake-up, or until the volume becomes idle, a band, a merge or a rewrite may be retried, or a
/// checkpoint is due.
async fn wait_for_garbage(core: &Core, changed: Changed, root_due: Option<Timestamp>) {
    let now = core.deps.env.now();
    let idle_at = (!is_idle(core)).then(|| now.after(IDLE_AFTER));
    let band_retry = {
        let bands = core.bands.borrow();
        let retries = bands
            .values()
            .map(|band| core.compaction.progress(band.id).retry_at);
        retries.filter(|until| *until > now).min()
    };
    let merge_retry = Some(core.compaction.next_whole_merge.get()).filter(|until| *until > now);
    let deadlines = [
        idle_at,
        band_retry,
        root_due,
        merge_retry,
        scans::next_check(core),
    ];
    match deadlines.into_iter().flatten().min() {
        None => changed.await,
        Some(deadline) => {
            let _ = timeout_at(&*core.deps.env, deadline, Box::pin(changed)).await;
        }
    }
}

/// Whether the host stream has opened no band for [`IDLE_AFTER`].
fn is_idle(core: &Core) -> bool {
    core.deps.env.now() >= core.write.host_band_opened_at().after(IDLE_AFTER)
}

/// Returns the garbage to reclaim, if its share exceeds the threshold.
fn find_garbage(core: &Core) -> Option<Garbage> {
    let now = core.deps.env.now();
    let mut victims = list_victims(core);
    victims.retain(|victim| core.compaction.progress(victim.band.id).retry_at <= now);
    let (mut capacity, mut live, mut elsewhere) = (0, 0, 0);
    for victim in &victims {
        capacity += victim.band.capacity_blocks();
        live += victim.live;
        elsewhere += core.map().dead_elsewhere(victim.band.id);
    }
    let garbage_max = core
        .settings
        .garbage_max
        .now(core.space.is_low(), is_idle(core), victims.len());
    if victims.len() < SEALED_BANDS_MIN {
        return None;
    }
    let (garbage, elsewhere) = ((capacity - live) as f64, elsewhere as f64);
    let (most, capacity) = (garbage_max * capacity as f64, capacity as f64);
    let is_hidden = garbage + elsewhere > most && elsewhere > HIDDEN_MIN * capacity;
    let may_merge = !core.map().is_exact() && now >= core.compaction.next_whole_merge.get();
    // Merge first: blocks that are dead in unknown bands count as live, and would be relocated.
    if is_hidden && may_merge {
        return Some(Garbage::Hidden);
    }
    let pressure = core
        .space
        .pressure()
        .filter(|_| core.space.is_low() && !is_idle(core));
    let gain_min = if let Some(pressure) = pressure {
        // A pool that is short names its price, and has cheaper garbage than that elsewhere.
        let percent = if pressure.is_short {
            pressure.collect_percent
        } else {
            0
        };
        GAIN_MIN_WHEN_LOW.max(f64::from(percent) / 100.0)
    } else if garbage > most {
        GAIN_MIN_BACKGROUND
    } else if core.space.is_collecting() && garbage > core.settings.garbage_max.wanted * capacity {
        GAIN_MIN_AHEAD
    } else {
        return None;
    };
    let bands = choose_batch(core, victims, gain_min);
    (!bands.is_empty()).then_some(Garbage::In(bands))
}

/// Empties the first of `bands` while space is not yet needed, or all of them if one pass over the map is cheaper.
async fn compact_in_background(core: &Rc<Core>, bands: &[Rc<BandState>]) -> Result<(), VolumeError> {
    let defer = |band: &BandState| {
        let retry_at = core.deps.env.now().after(BAND_RETRY_DELAY);
        core.compaction
            .update_progress(band.id, |progress| progress.retry_at = retry_at);
    };
    if map_pass_is_cheaper(core, bands) {
        let live = bands.iter().map(|band| core.live_footprint(band)).sum();
        let _room = write::reserve_for_copies(core, live, Route::Compacted).await?;
        match relocate_bands(core, bands, pacing::start(core, bands)).await {
            Ok(true) => return Ok(()),
            // Fall back to the band's headers.
            Ok(false) => {}
            Err(error) => {
                bands.iter().for_each(|band| defer(band));
                return Err(error);
            }
        }
    }
    let Some(band) = bands.first() else {
        return Ok(());
    };
    let compacted = compact(core, band, pacing::start(core, &bands[..1])).await;
    if !matches!(
        compacted,
        Ok(Some(_)) | Err(VolumeError::Directory(DirectoryError::NoSpace))
    ) {
        defer(band);
    }
    compacted.map(drop)
}

fn map_pass_is_cheaper(core: &Core, bands: &[Rc<BandState>]) -> bool {
    let blocks: u64 = bands.iter().map(|band| band.capacity_blocks()).sum();
    core.map().stats().run_records <= RECORDS_PER_BLOCK * blocks
        && bands
            .iter()
            .all(|band| band.rows <= PART_ROWS && !core.map().has_pages_in(band.id))
}

/// Relocates the live blocks of one band, and returns the share of a band gained. Returns `None` if the band cannot be
/// emptied yet, because a merge in progress has blocks in it or a map block could not be moved.
pub(super) async fn compact(
    core: &Rc<Core>,
    band: &Rc<BandState>,
    credit: Credit,
) -> Result<Option<f64>, VolumeError> {
    let live = core.live_footprint(band);
    let share = gain(band, live);
    let _room = write::reserve_for_copies(core, live, Route::of(band)).await?;
    if relocate_band(core, band, credit).await? {
        return Ok(mark_emptied(core, band).then_some(share));
    }
    checkpoint::merge_runs(core, MERGE_STEPS_IN_NEED).await;
    checkpoint::run(core, Purpose::Ordinary).await?;
    Ok((!core.map().has_unfinished_runs()).then_some(0.0))
}
