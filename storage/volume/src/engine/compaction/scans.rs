//! Puts ranges that hosts scan regularly in order while the hosts are idle, so that a large read takes few drive reads
//! (`docs/design/compaction.md`).
//!
//! [`disorder`] says which blocks are worth a copy. A rewrite is a relocation: it keeps the blocks' sequences and layers, so
//! snapshots share the result.

mod disorder;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use weft_proto::space::Admission;
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange};

use super::copier::CountedBy;
use super::pacing::Credit;
use super::relocation::relocate_candidates;
use crate::engine::shared::Core;
use crate::engine::{health, stats};
use crate::entry::ColumnSet;
use crate::error::VolumeError;
use crate::map::Mapping;
use crate::seams::Timestamp;

/// Reads are counted by zone. A volume has at most so many zones, of at least so many blocks.
const ZONES_MAX: u64 = 16_384;
const ZONE_BLOCKS_MIN: u64 = 256;

/// Blocks that are rewritten together, and before compaction looks for garbage again.
const BATCH_BLOCKS: u64 = 512;
const STEP_BLOCKS: u64 = 16_384;

const DAY: Duration = Duration::from_hours(24);

/// The count of a zone's reads halves after so many days, so a weekly scan is regular.
const MEMORY_DAYS: u64 = 8;

/// A zone's count stops at so many scans.
const SCANS_MAX: u64 = 4;

/// After so many scans without an idle moment, a zone is put in order beside its hosts.
const SCANS_BESIDE_HOSTS: u64 = 3;

/// A volume earns a rewrite of all its data in so many days. It can save up one such rewrite beside that day's share.
const BUDGET_DAYS: u64 = 2;

/// The regular zones are looked at again once hosts have written their size divided by this.
const WRITES_DIVISOR: u64 = 32;

/// Hosts are idle if their commands took less than this share of the last [`IDLE_SAMPLE`].
const IDLE_LOAD: f64 = 0.1;
const IDLE_SAMPLE: Duration = Duration::from_secs(1);

/// The scattered reads of one zone, in blocks.
#[derive(Default)]
struct Zone {
    blocks: u64,
    read: u64,
    /// The part of `read` since the zone was last looked at.
    read_lately: u64,
}

impl Zone {
    /// Whether the zone has been read one and a half times. The reads have then cost more than its rewrite will.
    fn is_regular(&self) -> bool {
        self.read * 2 >= self.blocks * 3
    }
}

/// The scattered reads of a volume, and the rewrites that they call for.
#[derive(Default)]
pub(crate) struct Scans {
    /// By the zone's first LBA.
    zones: RefCell<BTreeMap<u64, Zone>>,
    /// Start and end of the ranges to look at.
    due: RefCell<BTreeMap<u64, u64>>,
    /// The same for the ranges that do not wait for idle hosts.
    overdue: RefCell<BTreeMap<u64, u64>>,
    /// The bytes that hosts had written when all regular zones were last made due.
    written: Cell<u64>,
    /// The day on the engine's clock up to which the counts and the budget have aged.
    day: Cell<u64>,
    /// Rewritten blocks that the budget has not made up for.
    spent: Cell<u64>,
    rewritten_at: Cell<Option<Timestamp>>,
    /// When the hosts' load was last sampled, the sum of their latencies then, and whether they were idle before.
    sample: Cell<(Timestamp, Duration, bool)>,
}

impl Scans {
    /// Whether blocks have been rewritten after `time`.
    pub(super) fn has_rewritten_since(&self, time: Timestamp) -> bool {
        self.rewritten_at.get().is_some_and(|at| at > time)
    }
}

/// Counts a host's read from `start` on, for which the map has returned `mappings`. An export is no host's read.
#[inline]
pub(crate) fn note_read(core: &Core, start: Lba, mappings: &[Mapping]) {
    if core.settings.rewrites_scanned
        && disorder::is_scattered(mappings)
        && core.scheduler.current().is_none()
    {
        count_scattered_read(core, start.0, start.0 + mappings.len() as u64);
    }
}

fn count_scattered_read(core: &Core, start: u64, end: u64) {
    age(core, core.deps.env.recent());
    let scans = &core.compaction.scans;
    let mut zones = scans.zones.borrow_mut();
    let size = core.size_blocks();
    let zone_blocks = size.div_ceil(ZONES_MAX).next_power_of_two().max(ZONE_BLOCKS_MIN);
    for first in (start / zone_blocks * zone_blocks..end).step_by(zone_blocks as usize) {
        let zone_end = size.min(first + zone_blocks);
        let zone = zones.entry(first).or_default();
        let read = end.min(zone_end).saturating_sub(start.max(first));
        zone.blocks = zone_end.saturating_sub(first);
        zone.read = (zone.read + read).min(SCANS_MAX * zone.blocks);
        zone.read_lately = (zone.read_lately + read).min(zone.read);
        if zone.is_regular() && zone.read_lately >= zone.blocks {
            let is_overdue = zone.read_lately >= SCANS_BESIDE_HOSTS * zone.blocks;
            let mut ranges = if is_overdue { &scans.overdue } else { &scans.due }.borrow_mut();
            if ranges.is_empty() {
                core.compaction.wake();
            }
            ranges.insert(first, zone_end);
        }
    }
}

fn data_blocks(core: &Core) -> u64 {
    stats::estimate_data(core, core.map(), true).logical_bytes / BLOCK_BYTES as u64
}

/// Forgets old reads, and renews the budget, for the days that have passed.
fn age(core: &Core, now: Timestamp) {
    let scans = &core.compaction.scans;
    let today = now.since(Timestamp(0)).as_secs() / DAY.as_secs();
    let last = scans.day.get();
    if today <= last {
        return;
    }
    scans.day.set(today);
    let earned = data_blocks(core) * (today - last) / BUDGET_DAYS;
    scans.spent.update(|spent| spent.saturating_sub(earned));
    let halvings = (today / MEMORY_DAYS - last / MEMORY_DAYS).min(63);
    scans.zones.borrow_mut().retain(|_, zone| {
        zone.read >>= halvings;
        zone.read > 0
    });
}

/// Makes the regular zones due if hosts have written enough. Returns whether a range is due, and the pool has room for the
/// garbage that its rewrite leaves.
fn has_work(core: &Core) -> bool {
    let scans = &core.compaction.scans;
    if scans.zones.borrow().is_empty() || core.space.is_low() || core.space.admission() != Admission::Open {
        return false;
    }
    let mut due = scans.due.borrow_mut();
    let written = core.counters.user_bytes.get();
    if due.is_empty() && written > scans.written.get() {
        age(core, core.deps.env.now());
        let zones = scans.zones.borrow();
        let regular = zones.iter().filter(|(_, zone)| zone.is_regular());
        let blocks: u64 = regular.clone().map(|(_, zone)| zone.blocks).sum();
        if written - scans.written.get() >= blocks * BLOCK_BYTES as u64 / WRITES_DIVISOR {
            scans.written.set(written);
            due.extend(regular.map(|(first, zone)| (*first, first + zone.blocks)));
        }
    }
    !due.is_empty() || !scans.overdue.borrow().is_empty()
}

fn are_hosts_idle(core: &Core) -> bool {
    let (scans, now) = (&core.compaction.scans, core.deps.env.now());
    let (sampled_at, before, were_idle) = scans.sample.get();
    let total = core.counters.reads.sum() + core.counters.writes.sum();
    let elapsed = now.since(sampled_at);
    // After a long gap the mean says nothing of the present.
    let is_quiet = total.saturating_sub(before) < IDLE_SAMPLE.mul_f64(IDLE_LOAD) && elapsed < 2 * IDLE_SAMPLE;
    if elapsed < IDLE_SAMPLE {
        return were_idle && is_quiet;
    }
    scans.sample.set((now, total, is_quiet));
    is_quiet
}

/// Whether ranges are to be rewritten now.
pub(super) fn is_rewrite_due(core: &Core) -> bool {
    has_work(core) && (!core.compaction.scans.overdue.borrow().is_empty() || are_hosts_idle(core))
}

/// Returns when to call [`is_rewrite_due`] again, if ranges wait for idle hosts.
pub(super) fn next_check(core: &Core) -> Option<Timestamp> {
    has_work(core).then(|| core.compaction.scans.sample.get().0.after(IDLE_SAMPLE))
}

/// Whether all drives of these blocks are in service. During an outage the copies would
/// take more space, and might survive less than their sources.
fn are_drives_in_service(core: &Core, mappings: &[Mapping]) -> bool {
    let bands = BTreeSet::from_iter(mappings.iter().filter_map(|mapping| Some(mapping.entry()?.band)));
    let mut bands = bands.into_iter().filter_map(|band| core.band(band));
    bands.all(|band| health::excluded_columns(core, &band).0 == ColumnSet::NONE)
}

/// Takes the next batch of the ranges that are due. It may span adjacent zones.
fn take_batch(scans: &Scans) -> Option<LbaRange> {
    let has_overdue = !scans.overdue.borrow().is_empty();
    let mut due = if has_overdue { &scans.overdue } else { &scans.due }.borrow_mut();
    let mut zones = scans.zones.borrow_mut();
    let start = *due.first_key_value()?.0;
    let (mut end, limit) = (start, start + BATCH_BLOCKS);
    while end < limit
        && let Some(range_end) = due.remove(&end)
    {
        if let Some(zone) = zones.get_mut(&end) {
            zone.read_lately = 0;
        }
        end = range_end.min(limit);
        if range_end > limit {
            due.insert(limit, range_end);
        }
    }
    Some(LbaRange {
        start: Lba(start),
        count: end - start,
    })
}

/// Rewrites some of the ranges that are due. A range that fails, or is beyond the budget, is forgotten until it is scanned
/// again.
pub(super) async fn rewrite(core: &Rc<Core>) -> Result<(), VolumeError> {
    let scans = &core.compaction.scans;
    age(core, core.deps.env.now());
    let data = data_blocks(core).min(core.size_blocks());
    let budget = data + data / BUDGET_DAYS;
    for _ in 0..STEP_BLOCKS / BATCH_BLOCKS {
        core.check_serving()?;
        core.deps.env.give_way().await;
        let Some(range) = is_rewrite_due(core).then(|| take_batch(scans)).flatten() else {
            break;
        };
        if scans.spent.get() >= budget {
            continue;
        }
        let mappings = core.map().lookup_range(range).await?;
        let blocks = disorder::worth_copying(range.start, &mappings);
        if !blocks.is_empty() && are_drives_in_service(core, &mappings) {
            let moved = blocks.len() as u64;
            relocate_candidates(core, blocks, Credit::NONE, CountedBy::Relocation).await?;
            scans.rewritten_at.set(Some(core.deps.env.now()));
            core.counters.rewritten.add(moved);
            scans.spent.update(|spent| spent + moved);
        }
    }
    Ok(())
}
