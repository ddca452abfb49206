//! Rewrites ranges that hosts scan repeatedly in the order of their LBAs, so that a large read takes few drive reads
//! (`docs/design/compaction.md`).
//!
//! A rewrite is a relocation: it keeps the blocks' sequences and layers, so snapshots share the result.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use weft_proto::space::Admission;
use weft_proto::units::{Lba, LbaRange};

use super::copier::CountedBy;
use super::pacing;
use super::relocation::relocate_candidates;
use crate::engine::health;
use crate::engine::shared::Core;
use crate::entry::{ColumnSet, MapEntry};
use crate::error::VolumeError;
use crate::map::Mapping;
use crate::seams::Timestamp;

/// Blocks are *scattered* if they lie in so many extents at least, with fewer than so many blocks each on average.
const EXTENTS_MIN: usize = 4;
const EXTENT_BLOCKS_MIN: usize = 8;

/// A stripe stores its compressed blocks behind the others, so neighbours can be a shard's depth apart.
const PACKED_DISTANCE_ROWS: u32 = 32;

/// Reads are counted by zone. A volume has at most so many zones, of at least so many blocks.
const ZONES_MAX: u64 = 16_384;
const ZONE_BLOCKS_MIN: u64 = 256;

/// Blocks that are rewritten together, and before compaction looks for garbage again.
const BATCH_BLOCKS: u64 = 512;
const STEP_BLOCKS: u64 = 16_384;

/// Reads count for this long, and at most the volume's size is rewritten in this time.
const PERIOD: Duration = Duration::from_hours(24);

/// The scattered reads of a volume.
#[derive(Default)]
pub(crate) struct Scans {
    /// Blocks of scattered reads in this period, by the first LBA of their zone.
    zones: RefCell<BTreeMap<u64, u64>>,
    /// Start and end of the ranges to rewrite.
    due: RefCell<BTreeMap<u64, u64>>,
    period_end: Cell<Option<Timestamp>>,
    /// Blocks rewritten in this period.
    rewritten: Cell<u64>,
    rewritten_at: Cell<Option<Timestamp>>,
}

impl Scans {
    pub(super) fn has_due(&self) -> bool {
        !self.due.borrow().is_empty()
    }

    /// Whether blocks have been rewritten after `time`.
    pub(super) fn has_rewritten_since(&self, time: Timestamp) -> bool {
        self.rewritten_at.get().is_some_and(|at| at > time)
    }
}

fn is_scattered(mappings: &[Mapping]) -> bool {
    let follows = |last: &MapEntry, next: &MapEntry| {
        let is_packed = last.packing.is_compressed() || next.packing.is_compressed();
        let is_near =
            next.row == last.row + 1 || is_packed && next.row.abs_diff(last.row) <= PACKED_DISTANCE_ROWS;
        is_near && (next.band, next.column) == (last.band, last.column)
    };
    let mut last = None;
    let mut extents = 0;
    let mut blocks = 0;
    for mapping in mappings {
        if let Mapping::Data(entry) = mapping {
            extents += usize::from(last.replace(entry).is_none_or(|last| !follows(last, entry)));
            blocks += 1;
        }
    }
    extents >= EXTENTS_MIN && blocks < extents * EXTENT_BLOCKS_MIN
}

/// Counts a host's read from `start` on, for which the map has returned `mappings`.
#[inline]
pub(crate) fn note_read(core: &Core, start: Lba, mappings: &[Mapping]) {
    if mappings.len() >= EXTENT_BLOCKS_MIN && core.settings.rewrites_scanned && is_scattered(mappings) {
        count_scattered_read(core, start.0, start.0 + mappings.len() as u64);
    }
}

/// A zone is due once it has been read one and a half times. So the reads have cost more than its rewrite will.
fn count_scattered_read(core: &Core, start: u64, end: u64) {
    let scans = &core.compaction.scans;
    let mut zones = scans.zones.borrow_mut();
    let now = core.deps.env.recent();
    if scans.period_end.get().is_none_or(|end| now >= end) {
        scans.period_end.set(Some(now.after(PERIOD)));
        scans.rewritten.set(0);
        zones.clear();
    }
    let size = core.size_blocks();
    if scans.rewritten.get() >= size {
        return;
    }
    let zone_blocks = size.div_ceil(ZONES_MAX).next_power_of_two().max(ZONE_BLOCKS_MIN);
    for zone in (start / zone_blocks * zone_blocks..end).step_by(zone_blocks as usize) {
        let zone_end = size.min(zone + zone_blocks);
        let read = zones.entry(zone).or_default();
        *read += end.min(zone_end).saturating_sub(start.max(zone));
        if *read * 2 >= zone_end.saturating_sub(zone) * 3 {
            zones.remove(&zone);
            if !scans.has_due() {
                core.compaction.wake();
            }
            scans.due.borrow_mut().insert(zone, zone_end);
        }
    }
}

/// Whether a range is due, and the pool has room for the garbage that its rewrite leaves.
pub(super) fn is_rewrite_due(core: &Core) -> bool {
    core.compaction.scans.has_due() && !core.space.is_low() && core.space.admission() == Admission::Open
}

/// Whether all drives of these blocks are in service. During an outage the copies would
/// take more space, and might survive less than their sources.
fn are_drives_in_service(core: &Core, mappings: &[Mapping]) -> bool {
    let bands = BTreeSet::from_iter(mappings.iter().filter_map(|mapping| Some(mapping.entry()?.band)));
    let mut bands = bands.into_iter().filter_map(|band| core.band(band));
    bands.all(|band| health::excluded_columns(core, &band).0 == ColumnSet::NONE)
}

/// Rewrites some of the ranges that are due. A range that fails is forgotten until it is scanned again.
pub(super) async fn rewrite(core: &Rc<Core>) -> Result<(), VolumeError> {
    let scans = &core.compaction.scans;
    let pace = pacing::start_without_gain(core);
    let mut visited = 0;
    while visited < STEP_BLOCKS && is_rewrite_due(core) {
        core.check_serving()?;
        core.deps.env.give_way().await;
        let Some((start, end)) = scans.due.borrow_mut().pop_first() else {
            break;
        };
        let count = BATCH_BLOCKS.min(end.saturating_sub(start));
        visited += count;
        let mappings = core
            .map()
            .lookup_range(LbaRange {
                start: Lba(start),
                count,
            })
            .await?;
        if is_scattered(&mappings) && are_drives_in_service(core, &mappings) {
            let blocks = (start..).zip(&mappings[..]);
            let blocks =
                Vec::from_iter(blocks.filter_map(|(lba, mapping)| Some((Lba(lba), mapping.entry()?))));
            let moved = blocks.len() as u64;
            relocate_candidates(core, blocks, pace, CountedBy::Relocation).await?;
            scans.rewritten_at.set(Some(core.deps.env.now()));
            core.counters.rewritten.add(moved);
            scans.rewritten.update(|rewritten| rewritten + moved);
        }
        if scans.rewritten.get() >= core.size_blocks() {
            scans.due.take();
        } else if start + count < end {
            scans.due.borrow_mut().insert(start + count, end);
        }
    }
    Ok(())
}
