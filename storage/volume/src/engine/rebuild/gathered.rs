//! Joins rebuilt shards into long writes of whole indirection units, for drives on which short ones are costly.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use weft_buffer::Bytes;
use weft_proto::band::DriveClass;
use weft_proto::media::Media;
use weft_proto::units::BLOCK_BYTES;

use crate::engine::shared::ZERO_BLOCK;

/// The rows of one chunk that are rebuilt and not yet written.
pub(super) struct Gathered {
    unit_rows: u32,
    rows: RefCell<BTreeMap<u32, Bytes>>,
    /// On a zoned drive, the row after the last that was taken. No run leaves a gap before it.
    pointer: Cell<Option<u32>>,
}

impl Gathered {
    /// Returns `None` for a drive that takes each shard by itself just as well.
    pub(super) fn for_drive(media: Media) -> Option<Self> {
        /// A rotating drive writes 64 KiB of zeroes sooner than it seeks.
        const HDD_ROWS: u32 = 16;
        let least = if media.class == DriveClass::Hdd {
            HDD_ROWS
        } else {
            1
        };
        let unit_rows = media.unit.rows().max(least);
        let is_zoned = media.class == DriveClass::Zoned;
        (unit_rows > 1 || is_zoned).then(|| Self {
            pointer: Cell::new(is_zoned.then_some(0)),
            unit_rows,
            rows: RefCell::default(),
        })
    }

    /// Adds a shard that starts at `row`.
    pub(super) fn add(&self, row: u32, shard: Vec<Bytes>) {
        let blocks = shard.iter().flat_map(|part| {
            let starts = (0..part.len()).step_by(BLOCK_BYTES);
            starts.map(|start| part.slice(start..start + BLOCK_BYTES))
        });
        self.rows.borrow_mut().extend((row..).zip(blocks));
    }

    /// Takes the rows below `end`, which is a multiple of the unit. Returns the first row and the contents of each run of
    /// units that have one. Rows of no shard are zeroes.
    pub(super) fn take_below(&self, end: u32) -> Vec<(u32, Vec<Bytes>)> {
        let later = self.rows.borrow_mut().split_off(&end);
        let mut rows = self.rows.replace(later);
        let mut runs: Vec<(u32, Vec<Bytes>)> = Vec::new();
        while let Some(next) = rows.keys().next().map(|row| row - row % self.unit_rows) {
            let first = self.pointer.get().unwrap_or(next);
            self.pointer
                .update(|pointer| pointer.map(|row| row + self.unit_rows));
            let unit = (first..first + self.unit_rows)
                .map(|row| rows.remove(&row).unwrap_or(Bytes::from_static(&ZERO_BLOCK)));
            match runs.last_mut() {
                Some((start, blocks)) if *start + blocks.len() as u32 == first => blocks.extend(unit),
                _ => runs.push((first, unit.collect())),
            }
        }
        runs
    }
}
