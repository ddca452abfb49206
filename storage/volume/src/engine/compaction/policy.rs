//! Compaction policy: which bands to empty, and when. [`super::relocation`] moves their live blocks.
//!
//! Victims are chosen by cost-benefit: (share of garbage × age) ÷ cost of reading and writing the live blocks. The next
//! checkpoint frees the emptied bands.
//!
//! Compaction starts as soon as a band request is refused for lack of space, which is at least half a band ahead of
//! need. Otherwise it starts when the share of garbage exceeds a threshold. The threshold is highest for a busy volume
//! in a pool with space, where waiting lets more blocks die. It is lowest for an idle volume in a pool that is low on
//! space, where its garbage may be what another volume needs. Compaction runs beside host I/O, in internal stripes,
//! which may use the pool's reserve. In a pool that is low on space, a busy volume also empties its cheap bands before a
//! request is refused.
//!
//! On a busy volume, regular checkpoints free the emptied bands and reveal the blocks that a TRIM killed. On an idle
//! volume, compaction publishes a checkpoint for that purpose.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use weft_proto::id::BandId;

use super::relocation::{mark_emptied, relocate_band, relocate_bands};
use super::shortage::Collector;
use crate::band::BandState;
use crate::engine::checkpoint::Purpose;
use crate::engine::shared::{Core, State};
use crate::engine::{checkpoint, health, write};
use crate::error::VolumeError;
use crate::seams::{DirectoryError, Timestamp};
use crate::sync::{Changed, timeout_at};

/// Smallest share of a band worth reclaiming when space is short: ten blocks moved for each one gained. Guessed.
const GAIN_MIN: f64 = 0.1;

/// Smallest share of a band worth reclaiming while there is space.
const GAIN_MIN_BACKGROUND: f64 = 0.25;

/// Smallest share of a band that a busy volume reclaims ahead of a refusal: one block moved for each one gained. Costlier
/// bands wait, since space that is kept free raises the cost of all compaction. Sequential writes of whole agents
/// in a half-full pool gain about a half.
const GAIN_MIN_AHEAD: f64 = 0.5;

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

/// Minimum interval between merges of the whole map, when they only look for hidden garbage or serve a search that
/// offline drives block. Guessed.
const WHOLE_MERGE_INTERVAL: Duration = Duration::from_secs(60);

/// Merge steps to spend on a band whose map blocks belong to a run that is still being written: tenths of a second.
/// Guessed.
const MERGE_STEPS_IN_NEED: usize = 128;

/// Share of the sealed bands' capacity that must be dead in unknown bands before the whole map is merged to locate it.
/// Guessed.
const HIDDEN_MIN: f64 = 0.25;

/// While space is not needed, one sealed band in this many is emptied, all in one batch: one pass over the map finds
/// the live blocks of any number of bands. The larger the batch, the younger its last bands. Guessed.
const BANDS_PER_PASS: usize = 8;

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

/// A candidate for compaction.
pub(super) struct Victim {
    pub(super) band: Rc<BandState>,
    /// [`Core::live_footprint`].
    live: u64,
}

/// A search for space after the pool refused a band. It considers only bands opened before it started, and does not
/// retry one that it failed to empty.
///
/// Success is measured by what the volume holds, not by what was freed. Relocated blocks, runs and roots take bands
/// too, so a search that only kept pace with itself would never end.
struct Search {
    /// Bytes that the volume held at the start.
    held: u64,
    /// Bands granted to the host stream at the start.
    granted: u32,
    /// Order of the youngest band at the start.
    last: u64,
    /// Bands that could not be emptied.
    seen: BTreeSet<BandId>,
    /// The bands in `seen` that hold blocks of a merge in progress.
    pending: BTreeSet<BandId>,
    /// Errors from emptying bands or merging the map.
    failures: Vec<VolumeError>,
    /// This search has merged the whole map.
    is_exact: bool,
    /// Bands emptied since the last checkpoint. `gained` is the net gain from them, in bands.
    emptied: usize,
    gained: f64,
    /// Number of emptied bands that triggers a checkpoint.
    emptied_max: usize,
}

impl Search {
    fn start(core: &Core) -> Self {
        Self {
            held: core.held_bytes(),
            granted: core.write.host_bands_granted(),
            last: core.bands_opened.get(),
            seen: BTreeSet::new(),
            pending: BTreeSet::new(),
            failures: Vec::new(),
            is_exact: false,
            emptied: 0,
            gained: 0.0,
            emptied_max: emptied_max(core),
        }
    }

    fn has_succeeded(&self, core: &Core) -> bool {
        core.write.host_bands_granted() > self.granted || core.held_bytes() < self.held
    }

    fn victims(&self, core: &Core) -> Vec<Victim> {
        let mut victims = list_victims(core);
        victims.retain(|victim| victim.band.order.get() <= self.last && !self.seen.contains(&victim.band.id));
        victims
    }

    /// Whether to merge the whole map so that exact counts reveal more victims. Rate-limited while drives are offline:
    /// the search repeats then, and would rewrite the map each time.
    fn may_merge(&self, core: &Core) -> bool {
        let is_exact = self.is_exact || core.map().is_exact();
        let waits = self.failures.iter().any(VolumeError::waits_for_drives);
        let is_due = core.deps.env.now() >= core.compaction.next_whole_merge.get();
        !is_exact && (is_due || !waits)
    }

    fn published(&mut self) {
        (self.emptied, self.gained) = (0, 0.0);
    }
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
            let idle_at = core.write.host_band_opened_at().after(IDLE_AFTER);
            let _ = timeout_at(&*core.deps.env, idle_at, Box::pin(changed)).await;
            continue;
        }
        core.compaction.busy.set(true);
        core.compaction
            .bands
            .borrow_mut()
            .retain(|id, _| core.band(*id).is_some());
        let result = if let Some(step) = collector.plan(core) {
            collector.run(core, step).await
        } else if core.space.is_wanted() {
            find_space(core).await
        } else if std::mem::take(&mut has_compacted) && must_free_emptied_bands(core) {
            checkpoint::run(core, Purpose::Ordinary).await.map(drop)
        } else {
            match find_garbage(core) {
                Some(Garbage::In(bands)) => {
                    has_compacted = true;
                    compact_in_background(core, &bands).await
                }
                Some(Garbage::Hidden) => {
                    let was_short = core.space.is_short();
                    let again = core.deps.env.now().after(WHOLE_MERGE_INTERVAL);
                    core.compaction.next_whole_merge.set(again);
                    checkpoint::merge_whole_map(core, || {
                        core.space.is_wanted() || core.space.is_short() && !was_short
                    })
                    .await
                }
                None => match checkpoint_due(core) {
                    Some(due) if due <= core.deps.env.now() => {
                        checkpoint::run(core, Purpose::Ordinary).await.map(drop)
                    }
                    due => {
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
/// without the reserve there is no band for the root that would free the emptied ones.
fn must_free_emptied_bands(core: &Core) -> bool {
    let bands = core.compaction.bands.borrow();
    let emptied = bands.values().filter(|progress| progress.is_emptied);
    (core.space.is_low() || is_idle(core)) && emptied.count() >= emptied_max(core)
}

/// Whether it is time to check all bands for garbage. `checked` is the value of `bands_opened` at the last check.
fn is_check_due(core: &Core, checked: u64) -> bool {
    let new = (core.bands_opened.get() - checked) as usize;
    let is_needed = core.space.is_wanted() || core.space.is_low() || is_idle(core);
    is_needed || new >= core.bands.borrow().len() / BANDS_PER_CHECK
}

/// Returns when to publish a checkpoint just to free space, if one would free any. A volume with few writes may never
/// use up its log budget, and other volumes may need the space. The delay batches TRIMs and emptied bands.
fn checkpoint_due(core: &Core) -> Option<Timestamp> {
    let frees =
        |band: &Rc<BandState>| band.is_closed() && band.is_idle() && core.map().references(band.id) == 0;
    let frees_space = core.checkpoint.hides_garbage() || core.bands.borrow().values().any(frees);
    let last = core.write.host_band_opened_at().max(core.checkpoint.started_at());
    frees_space.then(|| last.after(IDLE_AFTER))
}

/// Waits for a wake-up, or until the volume becomes idle, a band or a merge may be retried, or a checkpoint is due.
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
    let deadlines = [idle_at, band_retry, root_due, merge_retry];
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
    let is_asked = core.space.is_low()
        || core
            .space
            .pressure()
            .is_some_and(|pressure| pressure.collect_percent > 0);
    let gain_min = if garbage > most {
        GAIN_MIN_BACKGROUND
    } else if is_asked && garbage > core.settings.garbage_max.wanted * capacity {
        GAIN_MIN_AHEAD
    } else {
        return None;
    };
    let bands = choose_batch(core, victims, gain_min);
    (!bands.is_empty()).then_some(Garbage::In(bands))
}

/// Frees bands until the volume holds less than when the pool refused, the host stream has been granted a band, or
/// nothing more can be gained.
async fn find_space(core: &Rc<Core>) -> Result<(), VolumeError> {
    let mut search = Search::start(core);
    let is_dead = |victim: &Victim| !core.map().refers_to(victim.band.id);
    if list_victims(core).iter().any(is_dead) {
        // Bands without live blocks cost only a checkpoint.
        checkpoint::run(core, Purpose::Ordinary).await?;
    }
    let found = loop {
        if search.has_succeeded(core) {
            break true;
        }
        if let Some(band) = best_victim(core, search.victims(core), GAIN_MIN) {
            empty_for_search(core, &band, &mut search).await?;
        } else if search.emptied > 0 {
            checkpoint::run(core, Purpose::Ordinary).await?;
            search.published();
        } else if search.may_merge(core) {
            count_exactly(core, &mut search).await?;
        } else {
            // Search again if returning drives would cure a failure, but not if data is lost.
            match search.failures.into_iter().find(VolumeError::waits_for_drives) {
                Some(error) => return Err(error),
                None => break false,
            }
        }
    };
    tracing::debug!(volume = %core.volume, found, held = search.held, now = core.held_bytes(), "search for space finished");
    core.space.end_search(found);
    // Band requests that were refused meanwhile are retried.
    core.space.notify_freed();
    core.changed.notify();
    core.write.wake();
    Ok(())
}

/// Empties one band for a search, and publishes a checkpoint once enough has been gained.
async fn empty_for_search(
    core: &Rc<Core>,
    band: &Rc<BandState>,
    search: &mut Search,
) -> Result<(), VolumeError> {
    match compact(core, band).await {
        Ok(Some(share)) => {
            search.gained += share;
            search.emptied += 1;
            let is_enough = search.gained >= 1.0 && core.write.is_host_waiting_for_space();
            if is_enough || search.emptied >= search.emptied_max {
                checkpoint::run(core, Purpose::Ordinary).await?;
                search.published();
            }
        }
        Ok(None) => {
            search.seen.insert(band.id);
            search.pending.insert(band.id);
        }
        // Other bands can still be emptied.
        Err(error) if core.state() == State::Serving => {
            tracing::warn!(volume = %core.volume, band = %band.id, %error, "band could not be emptied; compaction skips it");
            search.seen.insert(band.id);
            search.failures.push(error);
        }
        Err(error) => return Err(error),
    }
    Ok(())
}

/// Merges the whole map for a search. Blocks that a previous owner overwrote stay hidden until their runs are merged.
async fn count_exactly(core: &Rc<Core>, search: &mut Search) -> Result<(), VolumeError> {
    search.is_exact = true;
    // The merge that had blocks in these bands will have finished.
    for band in std::mem::take(&mut search.pending) {
        search.seen.remove(&band);
    }
    let granted = search.granted;
    let merged = checkpoint::merge_whole_map(core, || core.write.host_bands_granted() > granted).await;
    let again = core.deps.env.now().after(WHOLE_MERGE_INTERVAL);
    core.compaction.next_whole_merge.set(again);
    match merged {
        Err(error) if core.state() == State::Serving => {
            tracing::warn!(volume = %core.volume, %error, "page map merge failed; the search for space continues with estimated counts");
            search.failures.push(error);
            Ok(())
        }
        merged => merged,
    }
}

/// Empties the first of `bands` while space is not yet needed, or all of them if one pass over the map is cheaper.
async fn compact_in_background(core: &Rc<Core>, bands: &[Rc<BandState>]) -> Result<(), VolumeError> {
    let defer = |band: &BandState| {
        let retry_at = core.deps.env.now().after(BAND_RETRY_DELAY);
        core.compaction
            .update_progress(band.id, |progress| progress.retry_at = retry_at);
    };
    if map_pass_is_cheaper(core, bands) {
        let _room =
            write::reserve_for_copies(core, bands.iter().map(|band| core.live_footprint(band)).sum()).await?;
        match relocate_bands(core, bands).await {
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
    let compacted = compact(core, band).await;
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
        && bands.iter().all(|band| !core.map().has_pages_in(band.id))
}

/// Relocates the live blocks of one band, and returns the share of a band gained. Returns `None` if the band cannot be
/// emptied yet, because a merge in progress has blocks in it or a map block could not be moved.
pub(super) async fn compact(core: &Rc<Core>, band: &Rc<BandState>) -> Result<Option<f64>, VolumeError> {
    let live = core.live_footprint(band);
    let share = gain(band, live);
    let _room = write::reserve_for_copies(core, live).await?;
    if relocate_band(core, band).await? {
        return Ok(mark_emptied(core, band).then_some(share));
    }
    checkpoint::merge_runs(core, MERGE_STEPS_IN_NEED).await;
    checkpoint::run(core, Purpose::Ordinary).await?;
    Ok((!core.map().has_unfinished_runs()).then_some(0.0))
}

pub(super) fn list_victims(core: &Core) -> Vec<Victim> {
    core.bands
        .borrow()
        .values()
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
fn choose_batch(core: &Core, victims: Vec<Victim>, gain_min: f64) -> Vec<Rc<BandState>> {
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
    let scored = victims.into_iter().filter_map(|victim| {
        let share = gain(&victim.band, victim.live);
        let share = if share >= gain_min {
            1.0 - (1.0 - share) * outage_cost(core, &victim.band)
        } else {
            share
        };
        let age = (now - victim.band.order.get().min(now)) as f64 + 1.0;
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
fn gain(band: &BandState, live: u64) -> f64 {
    let (blocks, rows) = band.geometry.full_stripe();
    let best = f64::from(band.rows) * blocks as f64 / rows as f64;
    (1.0 - live as f64 / best).max(0.0)
}
