//! Writing a backup to a volume.

use std::collections::VecDeque;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use crate::{DEPTH, Manifest, Repository, Result};

/// A volume that reads as zeroes wherever nothing of the backup has been written.
#[expect(async_fn_in_trait, reason = "a restore runs on one thread")]
pub trait Sink {
    /// Writes [`CHUNK_BYTES`](crate::CHUNK_BYTES).
    async fn write(&self, offset: u64, data: Vec<u8>) -> Result<()>;
}

impl Repository {
    /// Writes the chunks that are not all zeroes, each after it was compared with its checksum. `written_to` is the end of
    /// the last block that an interrupted restore of the same backup has written, or 0.
    ///
    /// # Errors
    /// `Damaged` at the first object that is.
    pub async fn restore(&self, manifest: &Manifest, sink: &impl Sink, written_to: u64) -> Result<()> {
        // A chunk is begun only when all but the last `DEPTH` before it are written.
        let mut chunks = VecDeque::new();
        let mut pages = manifest.pages.iter().peekable();
        while let Some((number, id)) = pages.next() {
            chunks.extend(manifest.chunks(*number, self.get_page(Some(*id)).await?));
            let begun = chunks.partition_point(|(offset, _)| *offset < written_to);
            chunks.drain(..begun.saturating_sub(DEPTH));
            if pages.peek().is_none() || chunks.back().is_some_and(|(offset, _)| *offset >= written_to) {
                let write = async |(offset, id)| sink.write(offset, self.get_chunk(id).await?).await;
                stream::iter(chunks.drain(..))
                    .map(write)
                    .buffered(DEPTH)
                    .try_collect::<()>()
                    .await?;
            }
        }
        Ok(())
    }
}
