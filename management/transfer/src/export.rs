//! Reading a volume or a snapshot as a raw image. A volume is read from a temporary snapshot.

use futures_util::stream::{self, StreamExt as _};
use weft_client::{ByteRange, CHUNK_BYTES, Client, Contents, Error, Reference, Result, SnapshotReader};
use weft_proto::id::SnapshotId;

use crate::{DEPTH, Observer};

/// Ranges that lie closer than this are read together.
const GAP_BYTES_MAX: u64 = 64 << 10;

/// An image that is written from its start to its end.
#[expect(async_fn_in_trait, reason = "an export runs on one thread")]
pub trait Sink {
    /// Writes parts at their offsets, which lie behind all that was written. What is between them reads as zeroes.
    async fn write(&mut self, parts: Vec<(u64, Vec<u8>)>) -> Result<()>;
}

/// An export. Call [`Export::end`] whatever its outcome.
pub struct Export {
    snapshot: Option<SnapshotId>,
    pub(crate) reader: SnapshotReader,
    /// The logical block size that hosts see.
    pub block_bytes: u32,
}

impl Export {
    /// Prepares the export of `VOLUME` or `VOLUME@SNAPSHOT`, and changes nothing.
    pub async fn new(client: &Client, name: &str) -> Result<Self> {
        let source = Reference::parse(name)?;
        let map = client.map_with(name).await?;
        let (volume, snapshot) = source.resolve(&map)?;
        Ok(Self {
            snapshot,
            reader: SnapshotReader::new(client, volume.id, "export"),
            block_bytes: volume.block_bytes,
        })
    }

    /// Holds the snapshot, or takes a temporary one, and returns what to read.
    pub async fn open(&self) -> Result<Contents> {
        let snapshot = match self.snapshot {
            Some(id) => id,
            None => self.reader.take(None).await?,
        };
        self.reader.open(snapshot).await
    }

    /// Releases the snapshot, and deletes it if it is temporary.
    pub async fn end(self) {
        self.reader.close().await;
    }
}

/// Writes all of `contents`, reading only where there may be data. The last part is empty, and lies at the end.
pub async fn copy(contents: &Contents, sink: &mut impl Sink, observer: &impl Observer) -> Result<()> {
    copy_changes(contents, None, sink, observer).await
}

/// Does [`copy`], or with `since` writes exactly the ranges that have changed since that snapshot.
pub(crate) async fn copy_changes(
    contents: &Contents,
    since: Option<&Contents>,
    sink: &mut impl Sink,
    observer: &impl Observer,
) -> Result<()> {
    let gap_bytes = since.map_or(GAP_BYTES_MAX, |_| 0);
    let (size, mut next) = (contents.size_bytes(), Some(0));
    while let Some(offset) = next.filter(|offset| *offset < size) {
        let ranges;
        (ranges, next) = contents.changes(since, offset).await?;
        let read = async |range: ByteRange| Ok::<_, Error>((range.offset, contents.read(range).await?));
        let mut reads = stream::iter(plan_reads(&ranges, size, gap_bytes))
            .map(read)
            .buffered(DEPTH)
            .ready_chunks(DEPTH);
        while let Some(parts) = reads.next().await {
            let parts: Vec<(u64, Vec<u8>)> = parts.into_iter().collect::<Result<_>>()?;
            observer.progress(parts.last().map_or(0, |(offset, _)| *offset), Some(size));
            sink.write(parts).await?;
        }
    }
    sink.write(vec![(size, Vec::new())]).await
}

/// Covers the parts of `ranges` below `size` with few reads of at most [`CHUNK_BYTES`].
fn plan_reads(ranges: &[ByteRange], size: u64, gap_bytes: u64) -> Vec<ByteRange> {
    let mut reads: Vec<ByteRange> = Vec::new();
    for range in ranges {
        let (mut offset, end) = (range.offset, size.min(range.offset + range.length));
        while offset < end {
            let is_near = |last: &ByteRange| {
                offset <= last.offset + last.length + gap_bytes && offset < last.offset + CHUNK_BYTES
            };
            let start = reads
                .pop_if(|last| is_near(last))
                .map_or(offset, |last| last.offset);
            offset = end.min(start + CHUNK_BYTES);
            reads.push(ByteRange {
                offset: start,
                length: offset - start,
            });
        }
    }
    reads
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn near_ranges_are_read_together_and_long_ones_in_parts() {
        let kib = |ranges: &[(u64, u64)]| -> Vec<ByteRange> {
            let range = |(offset, length): &(u64, u64)| ByteRange {
                offset: offset << 10,
                length: length << 10,
            };
            ranges.iter().map(range).collect()
        };
        let reads = plan_reads(
            &kib(&[(0, 4), (8, 4), (500, 4), (512, 2048), (4000, 4000)]),
            4096 << 10,
            GAP_BYTES_MAX,
        );
        assert_eq!(
            reads,
            kib(&[(0, 12), (500, 1024), (1524, 1024), (2548, 12), (4000, 96)])
        );
    }
}
