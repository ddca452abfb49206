//! Writing a backup to a volume.

use std::cell::Cell;
use std::ops::Range;
use std::pin::pin;
use std::time::Duration;

use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use tokio::sync::Semaphore;

use crate::codec::Id;
use crate::lock::Holder;
use crate::manifest::PAGE_CHUNKS;
use crate::{CHUNK_BYTES, DEPTH, Error, Manifest, Repository, Result};

/// After this time a restore goes on without a lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// A volume that reads as zeroes wherever nothing of the backup has been written.
#[expect(async_fn_in_trait, reason = "a restore runs on one thread")]
pub trait Sink {
    /// Writes [`CHUNK_BYTES`].
    async fn write(&self, offset: u64, data: Vec<u8>) -> Result<()>;

    /// Learns that all before the offset is written.
    fn progress(&self, _offset: u64) {}

    /// Learns that a range is damaged in the backup. Returns whether the restore goes on without it.
    fn skips(&self, _range: Range<u64>) -> bool {
        false
    }
}

impl Repository {
    /// Writes the chunks from `done_bytes` on that are not all zeroes, each after it was compared with its checksum. If it
    /// can take a lock, no prune starts meanwhile.
    ///
    /// # Errors
    /// `Damaged` at the first object that is, unless the sink skips it.
    pub async fn restore_from(&self, manifest: &Manifest, sink: &impl Sink, done_bytes: u64) -> Result<()> {
        let write = || self.write_chunks(manifest, sink, done_bytes, self.store.depth());
        let has_lock = Cell::new(false);
        let locked = self.locked(Holder::Backup, async |_| {
            has_lock.set(true);
            Ok(write().await)
        });
        let mut locked = Box::pin(locked);
        match tokio::time::timeout(LOCK_TIMEOUT, &mut locked).await {
            Ok(Ok(written)) => written,
            Err(_) if has_lock.get() => locked.await?,
            // The repository is read-only, full or being pruned.
            _ => {
                drop(locked);
                write().await
            }
        }
    }

    /// Does [`Self::restore_from`] for a sink that records no progress. `written_to` is the end of the last block that an
    /// interrupted call with the same backup has written, or 0.
    ///
    /// # Errors
    /// `Damaged` at the first object that is.
    pub async fn restore(&self, manifest: &Manifest, sink: &impl Sink, written_to: u64) -> Result<()> {
        // A chunk is started only when all but the last `DEPTH` before it are written.
        let mut last = [0; DEPTH];
        let mut chunks = pin!(self.chunks_from(manifest, 0));
        while let Some((offset, _)) = chunks
            .try_next()
            .await?
            .filter(|(offset, _)| *offset < written_to)
        {
            last[0] = offset;
            last.rotate_left(1);
        }
        self.write_chunks(manifest, sink, last[0], DEPTH).await
    }

    /// Returns the offset and the ID of each chunk from `start` on. Pages are not read ahead: such a read would keep its
    /// slot of the store while nothing polls it.
    pub(crate) fn chunks_from(
        &self,
        manifest: &Manifest,
        start: u64,
    ) -> impl Stream<Item = Result<(u64, Id)>> {
        self.readable_chunks(manifest, start, |_| false)
    }

    /// Does [`Self::chunks_from`], and asks `skips` about the range of each damaged page.
    fn readable_chunks(
        &self,
        manifest: &Manifest,
        start: u64,
        skips: impl Fn(Range<u64>) -> bool + Copy,
    ) -> impl Stream<Item = Result<(u64, Id)>> {
        const PAGE_BYTES: u64 = PAGE_CHUNKS * CHUNK_BYTES;
        let pages = manifest.pages.range(start / PAGE_BYTES..);
        let chunks = stream::iter(pages).then(move |(number, id)| async move {
            let end = manifest.description.size_bytes.min((number + 1) * PAGE_BYTES);
            let page = match self.remembering(*id, self.get_page(Some(*id))).await {
                Err(Error::Damaged { .. }) if skips(start.max(number * PAGE_BYTES)..end) => Vec::new(),
                page => page?,
            };
            let chunks = manifest
                .chunks(*number, page)
                .filter(move |(offset, _)| *offset >= start);
            Ok::<_, Error>(stream::iter(chunks.map(Ok)))
        });
        chunks.try_flatten()
    }

    async fn write_chunks(
        &self,
        manifest: &Manifest,
        sink: &impl Sink,
        start: u64,
        depth: usize,
    ) -> Result<()> {
        let writes = Semaphore::new(DEPTH);
        let write = async |chunk: Result<(u64, Id)>| {
            let (offset, id) = chunk?;
            let data = match self.remembering(id, self.get_chunk(id)).await {
                Err(Error::Damaged { .. }) if sink.skips(offset..offset + CHUNK_BYTES) => return Ok(offset),
                data => data?,
            };
            let _slot = writes.acquire().await;
            sink.write(offset, data).await.map(|()| offset)
        };
        let chunks = self.readable_chunks(manifest, start, |range| sink.skips(range));
        let mut written = pin!(chunks.map(write).buffered(depth));
        while let Some(offset) = written.try_next().await? {
            sink.progress(offset + CHUNK_BYTES);
        }
        Ok(())
    }
}
