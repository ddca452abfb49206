//! A drive of the class `zoned` as engines see it through `weft_block::zoned`: each chunk has a write pointer.

use std::collections::BTreeMap;

use weft_buffer::Bytes;
use weft_proto::band::ChunkSize;

use crate::testing::monitor::BLOCKS_PER_MIB;

/// What the zones of a drive have met.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ZoneCounts {
    /// Writes that were refused, because they lay behind a write pointer.
    pub refused: u64,
    /// Writes that lay ahead of one.
    pub gaps: u64,
    /// Most chunks that were partly written at once.
    pub open_peak: usize,
}

/// What a command means to a zoned drive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    /// It lands on the medium.
    Lands,
    /// It succeeds, and changes no block.
    Finishes,
    /// It fails.
    Refused,
}

/// The write pointers of one drive.
#[derive(Clone)]
pub(super) struct Pointers {
    rows: u64,
    /// By the first block of the chunk. A chunk that was never reset is full, as on a drive that another program has used.
    pointers: BTreeMap<u64, u64>,
    pub(super) counts: ZoneCounts,
}

impl Pointers {
    pub(super) fn new(size: ChunkSize) -> Self {
        Self {
            rows: size.rows().into(),
            pointers: BTreeMap::new(),
            counts: ZoneCounts::default(),
        }
    }

    /// Returns the first block of the chunk that has `block`, or `None` in the label.
    pub(super) fn chunk_of(&self, block: u64) -> Option<u64> {
        Some(block - block.checked_sub(BLOCKS_PER_MIB)? % self.rows)
    }

    /// Executes a write of `blocks` at `start`. Absent blocks are deallocated.
    pub(super) fn execute(&mut self, start: u64, blocks: &[Option<Bytes>]) -> Effect {
        let Some(chunk) = self.chunk_of(start) else {
            return Effect::Lands;
        };
        let (row, count) = (start - chunk, blocks.len() as u64);
        let pointer = self.pointers.get(&chunk).copied().unwrap_or(self.rows);
        if blocks.iter().all(Option::is_none) {
            if row > 0 {
                if pointer > 0 {
                    self.pointers.remove(&chunk);
                }
                return Effect::Finishes;
            }
            assert!(count.is_multiple_of(self.rows), "whole chunks are reset");
            self.pointers.extend(
                (chunk..chunk + count)
                    .step_by(self.rows as usize)
                    .map(|chunk| (chunk, 0)),
            );
            return Effect::Lands;
        }
        if row < pointer {
            self.counts.refused += 1;
            return Effect::Refused;
        }
        self.counts.gaps += u64::from(row > pointer);
        self.pointers.insert(chunk, row + count);
        let open = self
            .pointers
            .values()
            .filter(|pointer| (1..self.rows).contains(pointer));
        self.counts.open_peak = self.counts.open_peak.max(open.count());
        Effect::Lands
    }
}
