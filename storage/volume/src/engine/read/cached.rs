//! Serves the hosts' reads of rotating drives through the node's [read cache](crate::read_cache).
//!
//! Whatever goes wrong here leaves the read to the usual path, so a bad line never counts against a drive.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;

use weft_buffer::{Bytes, BytesMut};
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange};

use super::column::read_rows;
use crate::band::BandState;
use crate::engine::shared::Core;
use crate::entry::MapEntry;
use crate::map::HOST_LBA_END;
use crate::read_cache::{LINE_ROWS, Line, Lookup, ReadCache};

/// Consecutive reads of so many blocks are a scan, which would only displace what is read again: 1 MiB.
const SCAN_BLOCKS: u64 = 256;

/// Runs of reads that are followed at once.
const RUNS_MAX: usize = 16;

/// The latest runs of consecutive reads, the most recent first.
#[derive(Default)]
pub(super) struct Runs(RefCell<VecDeque<Range<u64>>>);

impl Runs {
    /// Notes a host's read.
    pub(super) fn note(&self, range: LbaRange) {
        let mut runs = self.0.borrow_mut();
        let continued = runs
            .iter()
            .position(|run| run.end == range.start.0)
            .and_then(|index| runs.remove(index));
        runs.truncate(RUNS_MAX - 1);
        runs.push_front(continued.map_or(range.start.0, |run| run.start)..range.start.0 + range.count);
    }

    /// Whether `lba` is at the head of a scan.
    fn is_scanned(&self, lba: Lba) -> bool {
        let runs = self.0.borrow();
        let run = runs.iter().find(|run| run.contains(&lba.0));
        run.is_some_and(|run| run.end - run.start >= SCAN_BLOCKS)
    }
}

/// Returns the cache, if the block at `lba` in `band` is read through it.
#[inline]
pub(super) fn cache_for(core: &Core, band: &BandState, lba: Lba) -> Option<Rc<ReadCache>> {
    if !band.has_hdd.get() || lba >= HOST_LBA_END {
        return None;
    }
    core.read_cache.clone().filter(|cache| cache.works())
}

/// Returns `count` rows from that of `first` on, whose block is `lba`, if they are intact. Lines that the cache lacks are read
/// whole from their drive, and added to it.
pub(super) async fn read(
    core: &Rc<Core>,
    cache: &Rc<ReadCache>,
    band: &Rc<BandState>,
    (lba, first): (Lba, MapEntry),
    count: u32,
    is_intact: impl Fn(&Bytes) -> bool,
) -> Option<Bytes> {
    let rows = first.row..first.row + count;
    let starts = (rows.start - rows.start % LINE_ROWS..rows.end).step_by(LINE_ROWS as usize);
    let line_at = |start| Line::of(band.id, first.column, start);
    let counters = &core.counters;
    let mut bytes = BytesMut::with_capacity(count as usize * BLOCK_BYTES);
    let mut missed = Vec::new();
    for start in starts.clone() {
        let wanted = rows.start.max(start) - start..rows.end.min(start + LINE_ROWS) - start;
        match cache.read(line_at(start), wanted.clone()).await {
            Lookup::Hit(part) => bytes.extend_from_slice(&part),
            Lookup::Failed => {
                counters.cache_failures.add(1);
                return None;
            }
            Lookup::Miss if core.read.runs.is_scanned(lba) => return None,
            Lookup::Miss => {
                counters.cache_misses.add(missed.is_empty().into());
                if !band.is_written_below(first.column, start + LINE_ROWS) {
                    return None;
                }
                let line = read_rows(core, band, first.column, start, LINE_ROWS)
                    .await?
                    .ok()?;
                bytes.extend_from_slice(
                    &line[wanted.start as usize * BLOCK_BYTES..wanted.end as usize * BLOCK_BYTES],
                );
                missed.push((line_at(start), line));
            }
        }
    }
    let bytes = bytes.freeze();
    if !is_intact(&bytes) {
        counters.cache_failures.add(missed.is_empty().into());
        starts.for_each(|start| cache.remove(line_at(start)));
        return None;
    }
    counters.cache_hits.add(missed.is_empty().into());
    for (line, contents) in missed {
        cache.insert(line, contents);
    }
    Some(bytes)
}
