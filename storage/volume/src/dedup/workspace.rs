//! The part of a store behind its data, where a pass keeps its lists.

use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;

use weft_block::{BlockDevice as _, BlockError, Durability};
use weft_buffer::Bytes;
use weft_proto::dedup::STORE_DATA_BLOCKS;
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange};

use super::Duty;
use super::list::{Reader, Writer};
use crate::engine::Engine;
use crate::engine::background;
use crate::error::VolumeError;
use crate::scheduler::Class;
use crate::seams::Env;

const fn region(first: u64, end: u64) -> Range<u64> {
    const UNIT: u64 = STORE_DATA_BLOCKS / 64;
    STORE_DATA_BLOCKS + first * UNIT..STORE_DATA_BLOCKS + end * UNIT
}

/// One row, which says which of the [`CATALOGS`] is complete.
pub(super) const HEADER: Range<u64> = region(0, 1);
/// A row for each volume that has matches, with the start of their list.
pub(super) const DIRECTORY: Range<u64> = region(1, 2);
pub(super) const MATCHES: Range<u64> = region(2, 8);
/// The fingerprints of the last pass, and those of this one.
pub(super) const CATALOGS: [Range<u64>; 2] = [region(8, 16), region(16, 24)];
/// The free ranges of the store's data.
pub(super) const GAPS: Range<u64> = region(24, 25);
/// The runs of external sorts.
pub(super) const RUNS: Range<u64> = region(25, 64);

/// The store as a pass writes it.
pub(super) struct Workspace<'a> {
    store: &'a Engine,
    pub(super) duty: &'a Duty<'a>,
    next_run: Cell<u64>,
    /// Whether writes may take the space that the pool keeps for hosts, because they are about to free more.
    pub(super) is_urgent: Cell<bool>,
}

impl<'a> Workspace<'a> {
    pub(super) fn new(store: &'a Engine, duty: &'a Duty<'a>) -> Self {
        Self {
            store,
            duty,
            next_run: Cell::new(RUNS.start),
            is_urgent: Cell::new(false),
        }
    }

    pub(super) fn env(&self) -> &dyn Env {
        &*self.store.0.deps.env
    }

    /// Fails once the pass has to end.
    pub(super) fn check_wanted(&self) -> Result<(), VolumeError> {
        let is_wanted = self.store.is_serving() && (self.duty.is_wanted)();
        is_wanted.then_some(()).ok_or(VolumeError::Closed)
    }

    /// Writes at most 1 MiB.
    pub(super) async fn write(&self, start: u64, data: &[Bytes]) -> Result<(), VolumeError> {
        self.check_wanted()?;
        if !self.is_urgent.get() {
            self.store.check_room_for_copy()?;
        }
        let blocks = data.iter().map(Bytes::len).sum::<usize>() / BLOCK_BYTES;
        let write = async {
            let _turn = background::turn(&self.store.0).await;
            self.store.write(Lba(start), data, Durability::Durable).await
        };
        let written = self.store.in_background(Class::Dedup, blocks, write);
        written.await.map_err(of_write)?;
        self.store.account_for_copy().await
    }

    pub(super) async fn trim(&self, ranges: &[Range<u64>]) -> Result<(), VolumeError> {
        self.check_wanted()?;
        let ranges = ranges.iter().map(|range| LbaRange {
            start: Lba(range.start),
            count: range.end - range.start,
        });
        self.store.deallocate(ranges.collect()).await.map_err(of_write)
    }

    /// Trims what has been written in these regions. The engine estimates a TRIM's garbage from a sample, and would take
    /// that of a whole region for more than the store has.
    pub(super) async fn clear(&self, regions: &[Range<u64>]) -> Result<(), VolumeError> {
        for region in regions {
            let mut next = Some(Lba(region.start));
            while let Some(from) = next.filter(|from| from.0 < region.end) {
                let page = self.store.changes(None, None, from).await?;
                let within = |range: &LbaRange| range.start.0..region.end.min(range.start.0 + range.count);
                let written =
                    Vec::from_iter(page.ranges.iter().map(within).filter(|range| !range.is_empty()));
                if !written.is_empty() {
                    self.trim(&written).await?;
                }
                next = page.next;
            }
        }
        Ok(())
    }

    pub(super) fn reader<const N: usize>(&self, start: u64) -> Reader<N> {
        let store = self.store.clone();
        Reader::new(Rc::new(move |range| store.read(range)), start)
    }

    /// Starts the next run of a sort. Only one is written at a time.
    pub(super) fn begin_run<const N: usize>(&self) -> Writer<'_, N> {
        Writer::new(self, self.next_run.get())
    }

    /// Completes a run, and returns its blocks.
    pub(super) async fn end_run<const N: usize>(
        &self,
        run: Writer<'_, N>,
    ) -> Result<Range<u64>, VolumeError> {
        let end = run.finish().await?;
        Ok(self.next_run.replace(end)..end)
    }
}

fn of_write(error: BlockError) -> VolumeError {
    match error {
        BlockError::CapacityExceeded => VolumeError::PoolFull,
        _ => VolumeError::Closed,
    }
}
