//! Changing a volume in place: compares it with a source, and writes the blocks that differ.

use std::cell::Cell;
use std::collections::VecDeque;
use std::ops::Range;

use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use schemars::JsonSchema;
use serde::Serialize;
use weft_client::{ByteRange, CHUNK_BYTES, Client, Error, ErrorKind, Former, Result, VolumeUpdate};
use weft_message::message;
use weft_proto::contents::is_zero;
use weft_proto::id::VolumeId;
use weft_proto::units::BLOCK_BYTES;

use crate::{DEPTH, Observer};

/// What an update has done.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Updated {
    /// The size of the blocks that differed.
    pub written_bytes: u64,
    /// The snapshot that has the volume's former contents.
    pub former_snapshot: Option<String>,
}

/// An update that has begun. Call [`Update::finish`] or [`Update::abandon`].
pub(crate) struct Update {
    name: String,
    volume: VolumeUpdate,
    size_bytes: u64,
    written_bytes: Cell<u64>,
    /// [`Self::write`] has been given all before this offset.
    position: u64,
    /// Ranges of the volume that may hold data, and the offset at which their listing goes on.
    listed: VecDeque<ByteRange>,
    unlisted: Option<u64>,
}

/// Checks that hosts would see a source with blocks of `block_bytes` in the volume as they saw the source.
pub(crate) fn check_block_size(volume: &weft_state::map::Volume, block_bytes: u32) -> Result<()> {
    if volume.block_bytes == block_bytes {
        return Ok(());
    }
    Err(Error::refused(format!(
        "volume {} has blocks of {} bytes, and the source has blocks of {block_bytes}; create a new volume instead",
        volume.name, volume.block_bytes
    )))
}

impl Update {
    /// Begins after a snapshot whose name starts with `before-` and `purpose`.
    pub(crate) async fn begin(client: &Client, name: &str, purpose: &str) -> Result<Self> {
        let snapshot = format!("before-{purpose}-{}", crate::time_for_names(client).await?);
        Self::begin_at(client, name, Former::Take(&snapshot)).await
    }

    pub(crate) async fn begin_at(client: &Client, name: &str, former: Former<'_>) -> Result<Self> {
        let volume = client.begin_update(name, former).await?;
        Ok(Self {
            name: name.to_owned(),
            size_bytes: volume.contents().size_bytes(),
            volume,
            written_bytes: Cell::new(0),
            position: 0,
            listed: VecDeque::new(),
            unlisted: Some(0),
        })
    }

    pub(crate) fn volume_id(&self) -> VolumeId {
        self.volume.contents().volume_id()
    }

    pub(crate) fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    pub(crate) async fn grow_to(&mut self, end: u64) -> Result<()> {
        if end > self.size_bytes {
            self.size_bytes = end.next_multiple_of(CHUNK_BYTES);
            self.volume.grow(self.size_bytes).await?;
        }
        Ok(())
    }

    /// Writes what differs between `present` and `wanted`, which start at `offset`. Without `present` all differs.
    async fn write_differences(&self, offset: u64, present: Option<&[u8]>, wanted: &[u8]) -> Result<()> {
        // For each block that differs, whether it becomes zeroes.
        let kinds = Vec::from_iter(wanted.chunks(BLOCK_BYTES).enumerate().map(|(index, block)| {
            let is_equal = present.is_some_and(|present| present[index * BLOCK_BYTES..].starts_with(block));
            (!is_equal).then(|| is_zero(block))
        }));
        let mut start = 0;
        let runs = kinds.chunk_by(|one, next| one == next).filter_map(|run| {
            let range = start..start + run.len() * BLOCK_BYTES;
            start = range.end;
            run[0].map(|_| range)
        });
        let mut data = Vec::new();
        let ranges = Vec::from_iter(runs.map(|run| {
            data.extend_from_slice(&wanted[run.clone()]);
            ByteRange {
                offset: offset + run.start as u64,
                length: run.len() as u64,
            }
        }));
        if ranges.is_empty() {
            return Ok(());
        }
        self.written_bytes.update(|bytes| bytes + data.len() as u64);
        self.volume.contents().write_scattered(&ranges, data).await
    }

    /// Applies `change` to whole blocks within one chunk.
    pub(crate) async fn patch(&self, range: Range<u64>, change: impl FnOnce(&mut [u8])) -> Result<()> {
        let (offset, length) = (range.start, range.end - range.start);
        let present = self.volume.contents().read(ByteRange { offset, length }).await?;
        let mut wanted = present.clone();
        change(&mut wanted);
        self.write_differences(offset, Some(&present), &wanted).await
    }

    async fn replace(&self, offset: u64, wanted: Option<Vec<u8>>) -> Result<()> {
        let length = CHUNK_BYTES;
        let present = match self.volume.contents().read(ByteRange { offset, length }).await {
            // The data is lost, which may be the reason for this update.
            Err(error) if error.kind() == ErrorKind::Other => None,
            read => Some(read?),
        };
        let wanted = wanted.unwrap_or_else(|| vec![0; CHUNK_BYTES as usize]);
        self.write_differences(offset, present.as_deref(), &wanted).await
    }

    /// Returns the offsets of the chunks in `gap` in which the volume may have data. Gaps must ascend.
    async fn used_chunks(&mut self, gap: Range<u64>) -> Result<Vec<u64>> {
        let mut chunks = Vec::new();
        while !gap.is_empty() {
            let Some(range) = self.listed.front() else {
                let Some(offset) = self.unlisted.filter(|offset| *offset < gap.end) else {
                    break;
                };
                let (ranges, next) = self
                    .volume
                    .contents()
                    .changes(None, offset.max(gap.start))
                    .await?;
                (self.listed, self.unlisted) = (ranges.into(), next);
                continue;
            };
            let end = range.offset + range.length;
            let first = range.offset.max(gap.start) / CHUNK_BYTES;
            chunks.extend((first..end.min(gap.end).div_ceil(CHUNK_BYTES)).map(|chunk| chunk * CHUNK_BYTES));
            if end > gap.end {
                break;
            }
            self.listed.pop_front();
        }
        chunks.dedup();
        Ok(chunks)
    }

    /// Gives the volume `chunks`, which ascend behind all earlier ones, and zeroes everywhere else up to `end`.
    pub(crate) async fn write(&mut self, chunks: Vec<(u64, Vec<u8>)>, end: u64) -> Result<()> {
        self.grow_to(end).await?;
        let mut work = Vec::new();
        for (offset, data) in chunks {
            let stale = self.used_chunks(self.position..offset).await?;
            work.extend(stale.into_iter().map(|offset| (offset, None)));
            work.push((offset, Some(data)));
            self.position = offset + CHUNK_BYTES;
        }
        let end = self.position.max(end / CHUNK_BYTES * CHUNK_BYTES);
        let stale = self.used_chunks(self.position..end).await?;
        work.extend(stale.into_iter().map(|offset| (offset, None)));
        self.position = end;
        let writes = stream::iter(work).map(|(offset, data)| self.replace(offset, data));
        writes.buffer_unordered(DEPTH).try_collect().await
    }

    /// Does [`Self::finish`] for a source of `bytes` that [`Self::write`] has been given. The rest of the volume becomes zeroes.
    pub(crate) async fn finish_disk(&mut self, bytes: u64) -> Result<Updated> {
        self.grow_to(bytes).await?;
        self.write(Vec::new(), self.size_bytes).await?;
        self.finish().await
    }

    pub(crate) async fn finish(&self) -> Result<Updated> {
        self.volume.finish().await?;
        Ok(Updated {
            written_bytes: self.written_bytes.get(),
            former_snapshot: self.volume.former().map(str::to_owned),
        })
    }

    /// Tells the user how to resume or undo the update, unless a revert or another update has replaced it.
    pub(crate) async fn abandon(&self, observer: &dyn Observer) {
        let name = match self.volume.volume().await {
            Ok(volume) => volume.name,
            Err(error) if error.kind() == ErrorKind::Refused => return,
            Err(_) => self.name.clone(),
        };
        let former = self.volume.former().unwrap_or("SNAPSHOT");
        observer.note(&message!(
            "volume {name} is partly changed, and admits no host; run the command again, or go back with `weft snapshot \
             revert {name}@{former}`"
        ));
    }
}
