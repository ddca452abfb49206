//! Keeps the pool informed of the space that the volume needs.
//!
//! Each root carries the map's estimate. This module adds roots where the pool waits for a figure, and corrects the
//! estimate by a merge of the whole map where writes could fail by it, and after large TRIMs.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::select;
use weft_proto::space::{Admission, SpaceUsage, Stall};
use weft_proto::units::MIB;

use crate::engine::checkpoint::{self, Purpose};
use crate::engine::shared::Core;
use crate::engine::snapshots::{free_hidden_blocks, host_changes};
use crate::engine::stats::estimate_data;
use crate::map::{GARBAGE_TAG, Neighbours, Root};
use crate::seams::Timestamp;
use crate::sync::{Notify, timeout_at};

/// A map of up to so many records is merged in a fraction of a second, so the pool can wait for exact counts.
const SMALL_MAP_RECORDS: u64 = 1 << 19;

/// The pause after a recount: so many times its duration, and at least [`RECOUNT_PAUSE_MIN`].
const RECOUNT_PAUSE_FACTOR: u32 = 20;
const RECOUNT_PAUSE_MIN: Duration = Duration::from_secs(5);

/// A TRIM of so many blocks is large. The map samples such a range too coarsely to tell what the range held.
const LARGE_TRIM_BLOCKS: u64 = 1024;

/// The whole map is merged once large TRIMs cover as many blocks as its records divided by this. That merge writes about a
/// fortieth of the trimmed bytes (calculated).
const TRIMMED_DIVISOR: u64 = 4;

/// The pause after a root that only carries the usage.
const ROOT_PAUSE: Duration = Duration::from_millis(50);

#[derive(Default)]
pub(super) struct Accounting {
    /// What the last root said, and the number of bands that hosts had been granted by then.
    published: Cell<Option<(SpaceUsage, u32)>>,
    /// Notified after each root. It may be one that is not final, or the first without a snapshot.
    roots: Rc<Notify>,
    /// The map came from a root without garbage estimates, and has not been merged since.
    lacks_estimates: Cell<bool>,
    /// The blocks that large TRIMs may have freed, and that have not made a merge due yet.
    trimmed_blocks: Cell<u64>,
    /// Counts the merges that large TRIMs have made due. `trim_merges_done` is its value before the last merge.
    trim_merges_due: Cell<u64>,
    trim_merges_done: Cell<u64>,
    /// A merge has changed the counts since the last root.
    has_merged: Cell<bool>,
    is_recounting: Cell<bool>,
    next_recount: Cell<Option<Timestamp>>,
    /// The value of [`host_changes`] at the last merge of the whole map.
    merged_at: Cell<Option<u64>>,
    /// The same at the last recount, and the hidden branches then.
    swept: RefCell<(u64, Vec<Neighbours>)>,
}

impl Accounting {
    /// Whether the last root claimed no room in open bands, as the roots of a closed pool do. Once the pool has opened
    /// again, only another root tells the pool of data in those bands.
    pub(super) fn hides_open_bands(&self) -> bool {
        let published = self.published.get();
        published.is_some_and(|(usage, _)| usage.open_bytes == 0)
    }

    fn is_trim_merge_due(&self) -> bool {
        self.trim_merges_due.get() != self.trim_merges_done.get()
    }
}

/// What a root's usage takes from the moment of its capture.
#[derive(Clone, Copy)]
pub(crate) struct Captured {
    is_final: bool,
    host_bands: u32,
    open_bytes: u64,
}

impl Captured {
    pub(crate) fn now(core: &Core) -> Self {
        let awaits_recount = || {
            (core.space.accounting.is_recounting.get() || is_rested(core) && needs_merge(core))
                && core.map().stats().run_records <= SMALL_MAP_RECORDS
        };
        let is_closed = core.space.admission().is_closed();
        Self {
            is_final: is_closed && !awaits_recount(),
            host_bands: core.write.host_bands_granted(),
            open_bytes: if is_closed {
                0
            } else {
                core.write.host_room_bytes()
            },
        }
    }

    /// Returns the usage for a root whose run has been written.
    pub(crate) fn usage(self, core: &Core) -> Option<SpaceUsage> {
        core.space.accounting.has_merged.set(false);
        has_estimates(core).then(|| {
            let estimate = estimate_data(core, core.map(), false);
            SpaceUsage {
                stored_bytes: estimate.stored_bytes,
                live_bytes: estimate.raw_bytes,
                open_bytes: self.open_bytes,
                is_final: self.is_final,
                shared_bytes: crate::engine::sharing::shared_bytes(core),
            }
        })
    }

    pub(crate) fn published(self, core: &Core, usage: Option<SpaceUsage>) {
        core.space
            .accounting
            .published
            .set(usage.map(|usage| (usage, self.host_bands)));
        core.space.accounting.roots.notify();
    }
}

fn has_estimates(core: &Core) -> bool {
    core.space.pressure().is_some() && !core.space.accounting.lacks_estimates.get()
}

/// Loads the estimates of `root` into the map. Malformed ones count as missing.
pub(crate) fn read_root(core: &Core, root: &Root) {
    let section = root.extensions.get(&GARBAGE_TAG);
    let is_loaded = section.is_some_and(|section| core.map().load_garbage(section).is_ok());
    core.space
        .accounting
        .lacks_estimates
        .set(!is_loaded && !core.map().is_merged());
    let is_trimmed = root.extensions.contains_key(&Root::TRIMMED);
    core.space.accounting.trim_merges_due.set(is_trimmed.into());
}

pub(crate) fn root_sections(core: &Core) -> Vec<(u16, Vec<u8>)> {
    let mut sections = Vec::new();
    if has_estimates(core) {
        sections.extend(core.map().garbage_section().map(|section| (GARBAGE_TAG, section)));
        if core.space.accounting.is_trim_merge_due() {
            sections.push((Root::TRIMMED, Vec::new()));
        }
    }
    sections
}

/// Records that a range of `blocks` blocks has been zeroed in the map.
pub(crate) fn note_zeroed(core: &Core, blocks: u64) {
    if blocks < LARGE_TRIM_BLOCKS {
        return;
    }
    let state = &core.space.accounting;
    let stats = core.map().stats();
    let records = stats.run_records + (stats.delta_records + stats.frozen_records) as u64;
    state.trimmed_blocks.update(|sum| sum + blocks.min(records));
    if state.trimmed_blocks.get() >= LARGE_TRIM_BLOCKS.max(records / TRIMMED_DIVISOR) {
        state.trimmed_blocks.set(0);
        state.trim_merges_due.update(|due| due + 1);
        core.compaction.wake();
    }
}

pub(crate) fn note_merge(core: &Core) {
    core.space.accounting.has_merged.set(true);
}

/// Starts the recounts and publishes the roots that are due, while the engine serves.
pub(crate) async fn accounting_loop(core: Rc<Core>) {
    let state = &core.space.accounting;
    while core.is_serving() {
        let woken = select(core.compaction.woken(), state.roots.changed());
        let has_new_branches = core.map().hidden_branches() != state.swept.borrow().1;
        let has_old_sweep =
            !state.swept.borrow().1.is_empty() && state.swept.borrow().0 != host_changes(&core);
        let wants_recount = has_old_sweep || needs_merge(&core);
        if (has_new_branches || wants_recount && is_rested(&core)) && !state.is_recounting.replace(true) {
            core.spawn_with(recount);
        }
        if is_root_due(&core) {
            if let Err(error) = checkpoint::run(&core, Purpose::Ordinary).await {
                tracing::debug!(volume = %core.volume, %error, "the volume's usage was not published; retrying");
            }
            core.sleep(ROOT_PAUSE).await;
            continue;
        }
        match state
            .next_recount
            .get()
            .filter(|_| wants_recount && !is_rested(&core))
        {
            Some(due) => _ = timeout_at(&*core.deps.env, due, Box::pin(woken)).await,
            None => _ = woken.await,
        }
    }
}

fn is_rested(core: &Core) -> bool {
    core.space
        .accounting
        .next_recount
        .get()
        .is_none_or(|due| core.deps.env.now() >= due)
}

fn needs_merge(core: &Core) -> bool {
    let state = &core.space.accounting;
    core.space.pressure().is_some_and(|pressure| {
        let matters = pressure.admission >= Admission::HostsOnly || pressure.stall != Stall::None;
        state.lacks_estimates.get()
            || state.is_trim_merge_due()
            || matters && state.merged_at.get() != Some(host_changes(core)) && !core.map().is_exact()
    })
}

fn is_root_due(core: &Core) -> bool {
    let state = &core.space.accounting;
    let Some((published, host_bands)) = state.published.get() else {
        return has_estimates(core);
    };
    let admission = core.space.admission();
    if admission == Admission::Open {
        return false;
    }
    let is_counted = published.is_final && host_bands == core.write.host_bands_granted();
    let has_shrunk = || estimate_data(core, core.map(), false).raw_bytes + MIB < published.live_bytes;
    admission == Admission::Counting && !is_counted && Captured::now(core).is_final
        || admission >= Admission::HostsOnly && core.space.has_uncounted_trims()
        || state.has_merged.take() && has_shrunk()
}

/// Finds the garbage that the estimates miss.
async fn recount(core: Rc<Core>) {
    let state = &core.space.accounting;
    let started = core.deps.env.now();
    let changes = host_changes(&core);
    state.swept.replace((changes, core.map().hidden_branches()));
    let prunings = core.map().prunings();
    let mut result = free_hidden_blocks(&core).await;
    // The removal of any layer ends a sweep early.
    if result.is_err() || core.map().prunings() != prunings {
        state.swept.borrow_mut().0 = u64::MAX;
    } else if core.is_serving() && needs_merge(&core) {
        let trim_merges = state.trim_merges_due.get();
        result = checkpoint::merge_whole_map(&core, || false).await;
        if result.is_ok() {
            state.trim_merges_done.set(trim_merges);
            state.lacks_estimates.set(false);
            state.merged_at.set(Some(changes));
        }
    }
    if let Err(error) = result {
        tracing::debug!(volume = %core.volume, %error, "the volume's garbage was not counted; retrying");
    }
    let now = core.deps.env.now();
    state.next_recount.set(Some(
        now.after(RECOUNT_PAUSE_MIN.max(now.since(started) * RECOUNT_PAUSE_FACTOR)),
    ));
    state.is_recounting.set(false);
    core.compaction.wake();
}
