//! Reads all columns of a band from front to back, and holds only the rows that are still needed.

use std::collections::VecDeque;
use std::rc::Rc;

use futures_util::future::join_all;
use weft_block::BlockError;
use weft_buffer::Bytes;
use weft_proto::units::BLOCK_BYTES;

use crate::band::BandState;
use crate::engine::read;
use crate::engine::shared::Core;
use crate::entry::ColumnSet;

/// Rows per read: 256 KiB. That is sequential to a drive, and a host read does not wait long behind it. Guessed.
const BATCH_ROWS: u32 = 64;

/// A window of rows of all columns.
pub(super) struct Rows {
    /// The first row that is held.
    start: u32,
    /// The first row that has not been read.
    end: u32,
    /// The blocks of each column from `start` on. `None` is a medium error.
    columns: Vec<VecDeque<Option<Bytes>>>,
    /// Columns that could not be read to the end. They are not tried again.
    pub(super) unreachable: ColumnSet,
}

impl Rows {
    pub(super) fn new(band: &BandState) -> Self {
        Self {
            start: 0,
            end: 0,
            columns: vec![VecDeque::new(); usize::from(band.geometry.n())],
            unreachable: ColumnSet::NONE,
        }
    }

    /// Returns the first row that has not been read.
    pub(super) fn end(&self) -> u32 {
        self.end
    }

    /// Reads the next batch of every reachable column, and returns the bytes read.
    pub(super) async fn read_batch(&mut self, core: &Rc<Core>, band: &Rc<BandState>) -> u64 {
        let (row, count) = (self.end, BATCH_ROWS.min(band.rows - self.end));
        let reachable = (0..band.geometry.n()).filter(|column| !self.unreachable.contains(*column));
        let reads = reachable
            .map(|column| async move { (column, read_blocks(core, band, column, row, count).await) });
        let mut bytes = 0;
        for (column, blocks) in join_all(reads).await {
            match blocks {
                Some(blocks) => {
                    bytes += (blocks.len() * BLOCK_BYTES) as u64;
                    self.columns[usize::from(column)].extend(blocks);
                }
                None => self.unreachable = self.unreachable.with(column),
            }
        }
        self.end += count;
        bytes
    }

    /// Returns a block of the window, or `None` if it could not be read.
    pub(super) fn block(&self, row: u32, column: u8) -> Option<&Bytes> {
        let blocks = &self.columns[usize::from(column)];
        blocks.get((row - self.start) as usize)?.as_ref()
    }

    /// Drops the first row of the window.
    pub(super) fn advance(&mut self) {
        self.start += 1;
        for column in &mut self.columns {
            column.pop_front();
        }
    }
}

/// Reads rows of one column, one by one after a medium error. Returns `None` if the column is unreachable.
async fn read_blocks(
    core: &Rc<Core>,
    band: &Rc<BandState>,
    column: u8,
    row: u32,
    count: u32,
) -> Option<Vec<Option<Bytes>>> {
    let mut blocks = Vec::with_capacity(count as usize);
    match read::read_rows_patiently(core, band, column, row, count).await? {
        Ok(mut bytes) => blocks.extend((0..count).map(|_| Some(bytes.split_to(BLOCK_BYTES)))),
        Err(BlockError::Unrecovered { .. }) => {
            for row in row..row + count {
                blocks.push(
                    match read::read_rows_patiently(core, band, column, row, 1).await? {
                        Ok(block) => Some(block),
                        Err(BlockError::Unrecovered { .. }) => None,
                        Err(_) => return None,
                    },
                );
            }
        }
        Err(_) => return None,
    }
    Some(blocks)
}
