//! Lists of rows of numbers in the blocks of a store.
//!
//! A list is a sequence of frames, each a length of 4 bytes and a [table](crate::map::packed). It ends at the first
//! frame that is empty, malformed or lost, so blocks that were never written are an empty list.

use std::rc::Rc;

use weft_block::{BlockError, Io};
use weft_buffer::{AlignedBuf, Bytes};
use weft_proto::dedup::STORE_BYTES;
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange};

use super::workspace::Workspace;
use crate::error::VolumeError;
use crate::map::packed::{self, Table};

const FRAME_ROWS: usize = 512;
const FRAME_BYTES_MAX: usize = 64 << 10;
const LENGTH_BYTES: usize = 4;

const READ_BLOCKS: u64 = 16;
const WRITE_BYTES: usize = 256 << 10;

/// The most that a [`Reader`] holds: a frame's rows, its bytes, and those of one read.
pub(super) const READER_BYTES: usize = 160 << 10;

/// Reads blocks of a store.
pub(super) type Source = Rc<dyn Fn(LbaRange) -> Io<Bytes>>;

/// Appends rows to a list.
pub(super) struct Writer<'a, const N: usize> {
    workspace: &'a Workspace<'a>,
    next_block: u64,
    rows: Vec<[u64; N]>,
    bytes: Vec<u8>,
}

impl<'a, const N: usize> Writer<'a, N> {
    pub(super) fn new(workspace: &'a Workspace<'a>, start: u64) -> Self {
        Self {
            workspace,
            next_block: start,
            rows: Vec::new(),
            bytes: Vec::new(),
        }
    }

    pub(super) async fn push(&mut self, row: [u64; N]) -> Result<(), VolumeError> {
        self.rows.push(row);
        if self.rows.len() == FRAME_ROWS {
            self.end_frame();
            if self.bytes.len() >= WRITE_BYTES {
                self.write(WRITE_BYTES).await?;
            }
        }
        Ok(())
    }

    /// Writes the rest, and returns the first block behind the list.
    pub(super) async fn finish(mut self) -> Result<u64, VolumeError> {
        if !self.rows.is_empty() {
            self.end_frame();
        }
        let length = (self.bytes.len() + LENGTH_BYTES).next_multiple_of(BLOCK_BYTES);
        self.bytes.resize(length, 0);
        self.write(length).await?;
        Ok(self.next_block)
    }

    fn end_frame(&mut self) {
        let mut table = Vec::new();
        packed::encode(&mut table, &self.rows);
        self.rows.clear();
        self.bytes.extend((table.len() as u32).to_le_bytes());
        self.bytes.extend(table);
    }

    async fn write(&mut self, length: usize) -> Result<(), VolumeError> {
        let mut data = AlignedBuf::new(length);
        data.copy_from_slice(&self.bytes[..length]);
        self.bytes.drain(..length);
        self.workspace.write(self.next_block, &[data.freeze()]).await?;
        self.next_block += (length / BLOCK_BYTES) as u64;
        Ok(())
    }
}

/// Reads the rows of a list in order.
pub(super) struct Reader<const N: usize> {
    source: Source,
    /// `None` at the end of the list.
    next_block: Option<u64>,
    bytes: Vec<u8>,
    rows: std::vec::IntoIter<[u64; N]>,
}

impl<const N: usize> Reader<N> {
    pub(super) fn new(source: Source, start: u64) -> Self {
        Self {
            source,
            next_block: Some(start),
            bytes: Vec::new(),
            rows: Vec::new().into_iter(),
        }
    }

    pub(super) async fn next(&mut self) -> Result<Option<[u64; N]>, VolumeError> {
        if self.rows.len() == 0 && self.next_block.is_some() {
            let rows = self.read_frame().await?.unwrap_or_default();
            if rows.is_empty() {
                self.next_block = None;
            }
            self.rows = rows.into_iter();
        }
        Ok(self.rows.next())
    }

    async fn read_frame(&mut self) -> Result<Option<Vec<[u64; N]>>, VolumeError> {
        self.fill(LENGTH_BYTES).await?;
        let length = self
            .bytes
            .first_chunk()
            .map(|length| u32::from_le_bytes(*length) as usize);
        let Some(length) = length.filter(|length| *length <= FRAME_BYTES_MAX) else {
            return Ok(None);
        };
        let end = LENGTH_BYTES + length;
        self.fill(end).await?;
        let table = self
            .bytes
            .get(LENGTH_BYTES..end)
            .and_then(|mut table| Table::take(&mut table).ok());
        let rows = table.map(|table| table.take(FRAME_ROWS).collect());
        self.bytes.drain(..end.min(self.bytes.len()));
        Ok(rows)
    }

    /// Reads until `length` bytes are at hand, or no more can be read.
    async fn fill(&mut self, length: usize) -> Result<(), VolumeError> {
        let is_inside = |block: &u64| block + READ_BLOCKS <= STORE_BYTES / BLOCK_BYTES as u64;
        while self.bytes.len() < length
            && let Some(start) = self.next_block.filter(is_inside)
        {
            let range = LbaRange {
                start: Lba(start),
                count: READ_BLOCKS,
            };
            match (self.source)(range).await {
                Ok(bytes) => self.bytes.extend_from_slice(&bytes),
                Err(BlockError::Unrecovered { .. }) => break,
                Err(_) => return Err(VolumeError::StoreUnavailable),
            }
            self.next_block = Some(start + READ_BLOCKS);
        }
        Ok(())
    }
}
