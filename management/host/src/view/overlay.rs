//! Makes a disk that can only be read writable, in memory.

use std::collections::BTreeMap;
use std::ops::Range;

use anyhow::ensure;

const BLOCK_BYTES: u64 = 4096;
const READ_BYTES_MAX: u64 = 1 << 20;

/// The largest journal of XFS has 2 GiB.
const WRITTEN_BYTES_MAX: u64 = 2 << 30;

pub(super) struct Overlay<R> {
    bytes: u64,
    read: R,
    /// The blocks that have been written, by their offsets.
    written: BTreeMap<u64, Vec<u8>>,
    failure: Option<anyhow::Error>,
}

impl<R: AsyncFnMut(Range<u64>) -> anyhow::Result<Vec<u8>>> Overlay<R> {
    pub(super) fn new(bytes: u64, read: R) -> Self {
        Self {
            bytes,
            read,
            written: BTreeMap::new(),
            failure: None,
        }
    }

    /// Returns the first reason for which a read or a write has failed.
    pub(super) fn into_failure(self) -> Option<anyhow::Error> {
        self.failure
    }

    fn noted<T>(&mut self, result: anyhow::Result<T>) -> Option<T> {
        let note = |error: anyhow::Error| {
            tracing::debug!("I/O has failed: {error:#}");
            self.failure.get_or_insert(error);
        };
        result.map_err(note).ok()
    }

    /// Returns the offset and the contents of the whole blocks that cover `range`.
    async fn blocks(&mut self, range: &Range<u64>) -> anyhow::Result<(u64, Vec<u8>)> {
        let (start, end) = (
            range.start / BLOCK_BYTES * BLOCK_BYTES,
            range.end.next_multiple_of(BLOCK_BYTES),
        );
        let mut data = Vec::new();
        for offset in (start..end).step_by(READ_BYTES_MAX as usize) {
            data.extend((self.read)(offset..end.min(offset + READ_BYTES_MAX)).await?);
        }
        for (offset, block) in self.written.range(start..end) {
            data[(offset - start) as usize..][..block.len()].copy_from_slice(block);
        }
        Ok((start, data))
    }

    /// Reads up to `length` bytes.
    pub(super) async fn read(&mut self, offset: u64, length: u64) -> Option<Vec<u8>> {
        let range = offset.min(self.bytes)..offset.saturating_add(length).min(self.bytes);
        let read = self.blocks(&range).await;
        let (start, mut data) = self.noted(read)?;
        data.truncate((range.end - start) as usize);
        data.drain(..(range.start - start) as usize);
        Some(data)
    }

    pub(super) async fn write(&mut self, offset: u64, data: &[u8]) -> Option<()> {
        let range = offset..offset.saturating_add(data.len() as u64);
        let read = async {
            ensure!(range.end <= self.bytes, "the file system writes beyond its disk");
            ensure!(
                self.written.len() as u64 * BLOCK_BYTES < WRITTEN_BYTES_MAX,
                "the file system's journal changes more than 2 GiB; restore or clone the volume instead"
            );
            self.blocks(&range).await
        };
        let read = read.await;
        let (start, mut blocks) = self.noted(read)?;
        blocks[(offset - start) as usize..][..data.len()].copy_from_slice(data);
        let offsets = (start..).step_by(BLOCK_BYTES as usize);
        self.written
            .extend(offsets.zip(blocks.chunks(BLOCK_BYTES as usize).map(<[u8]>::to_vec)));
        Some(())
    }
}
