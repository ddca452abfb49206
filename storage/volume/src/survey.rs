//! Scans a drive for the stripes of a cluster, without knowing its bands (`docs/design/recovery.md`).
//!
//! Every block is read, because a column's first header may be in any row, and a header from an earlier use of a chunk
//! says nothing about what follows it.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use futures_util::future::LocalBoxFuture;
use futures_util::{FutureExt as _, StreamExt as _};
use weft_block::{BlockError, Device};
use weft_buffer::Bytes;
use weft_proto::band::{FoundChunk, RootPointer};
use weft_proto::id::{BandId, ClusterId, StripeNumber};
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange, MIB};

use crate::format::checksum::{followed_by_block, payload_crc};
use crate::format::header::{BLOCKS_MAX, HeaderError, HeaderKey, ShardPart, StripeHeader};
use crate::map::{HOST_LBA_END, ROOT_LBA_START};

const BLOCKS_PER_MIB: u64 = MIB / BLOCK_BYTES as u64;

/// Reads in flight, of up to 1 MiB each.
const READS: usize = 8;

/// Why a drive could not be scanned. Blocks that the medium has lost are no error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SurveyError {
    /// The drive failed a read.
    #[error(transparent)]
    Io(#[from] BlockError),
    /// A newer release has written to the drive.
    #[error("it has stripes of version {0}, which this release cannot read; use the release that wrote them")]
    UnknownVersion(u16),
}

/// Returns what the range `mib` of `device` holds of the cluster's bands. The range must not cut through a chunk.
pub fn scan(
    device: Device,
    cluster: ClusterId,
    key: HeaderKey,
    mib: Range<u32>,
) -> LocalBoxFuture<'static, Result<Vec<FoundChunk>, SurveyError>> {
    async move {
        let blocks = u64::from(mib.start) * BLOCKS_PER_MIB..u64::from(mib.end) * BLOCKS_PER_MIB;
        let step =
            (u64::from(device.info().transfer_bytes_max) / BLOCK_BYTES as u64).clamp(1, BLOCKS_PER_MIB);
        let starts = blocks.clone().step_by(step as usize);
        let reads = starts.map(|start| read_blocks(&device, start..blocks.end.min(start + step)));
        let mut reads = futures_util::stream::iter(reads).buffered(READS).fuse();
        let mut window = VecDeque::new();
        let mut found = Found::default();
        let mut at = blocks.start;
        while at < blocks.end {
            while window.len() <= BLOCKS_MAX
                && let Some(read) = reads.next().await
            {
                window.extend(read?);
            }
            let passed = found.examine(&window, at, cluster, &key)?;
            window.drain(..passed);
            at += passed as u64;
        }
        Ok(found.0.into_values().collect())
    }
    .boxed_local()
}

/// Reads 4 KiB blocks. Those that the medium has lost are `None`.
async fn read_blocks(device: &Device, blocks: Range<u64>) -> Result<Vec<Option<Bytes>>, BlockError> {
    let per_block = BLOCK_BYTES as u64 / u64::from(device.info().block_bytes);
    let read = async |start: u64, count: u64| {
        let range = LbaRange {
            start: Lba(start * per_block),
            count: count * per_block,
        };
        match device.read(range).await {
            Ok(bytes) => Ok(Some(bytes)),
            Err(BlockError::Unrecovered { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    };
    if let Some(mut bytes) = read(blocks.start, blocks.end - blocks.start).await? {
        return Ok(blocks.map(|_| Some(bytes.split_to(BLOCK_BYTES))).collect());
    }
    let mut single = Vec::new();
    for block in blocks {
        single.push(read(block, 1).await?);
    }
    Ok(single)
}

/// The chunks found so far, by offset, band and column.
#[derive(Default)]
struct Found(BTreeMap<(u32, BandId, u8), FoundChunk>);

impl Found {
    /// Examines the first block of `window`, which is block `at` of the drive. Returns how many blocks that accounts for.
    fn examine(
        &mut self,
        window: &VecDeque<Option<Bytes>>,
        at: u64,
        cluster: ClusterId,
        key: &HeaderKey,
    ) -> Result<usize, SurveyError> {
        let Some(Some(block)) = window.front() else {
            return Ok(1);
        };
        let (header, part) = match StripeHeader::parse_anywhere(block, key, cluster) {
            Ok(parsed) => parsed,
            Err(HeaderError::Version(version)) => return Err(SurveyError::UnknownVersion(version)),
            Err(_) => return Ok(1),
        };
        let start = at.checked_sub(header.row.into());
        let Some(start) = start.filter(|start| start.is_multiple_of(BLOCKS_PER_MIB)) else {
            // A misdirected write.
            return Ok(1);
        };
        let d = usize::from(header.d);
        let crc = (1..=d).try_fold(0, |crc, index| {
            Some(followed_by_block(crc, payload_crc(window.get(index)?.as_ref()?)))
        });
        let is_intact = crc == Some(part.payload_crc);
        self.add((start / BLOCKS_PER_MIB) as u32, &header, part, is_intact);
        // Intact payload is skipped, since a host may have stored a copy of a real header.
        Ok(if is_intact { 1 + d } else { 1 })
    }

    fn add(&mut self, offset_mib: u32, header: &StripeHeader, part: ShardPart, is_intact: bool) {
        let chunk = self
            .0
            .entry((offset_mib, header.band, part.column))
            .or_insert_with(|| FoundChunk {
                volume: header.volume,
                layer: header.layer,
                epoch: header.epoch,
                band: header.band,
                geometry: header.geometry,
                column: part.column,
                offset_mib,
                shards: 0,
                rows: 0,
                columns_used: 0,
                first_stripe: header.stripe,
                last_plain_stripe: StripeNumber(0),
                closed_through: StripeNumber(0),
                host_blocks_end: 0,
                roots: Vec::new(),
                first_row: header.row,
            });
        chunk.shards += u32::from(is_intact);
        chunk.rows = chunk.rows.max(header.row + 1 + u32::from(header.d));
        for column in header.shape.columns(header.geometry) {
            chunk.columns_used |= 1 << column;
        }
        chunk.first_stripe = chunk.first_stripe.min(header.stripe);
        chunk.closed_through = chunk.closed_through.max(header.closed_through);
        for block in header.blocks.iter().filter(|block| block.lba < HOST_LBA_END) {
            chunk.host_blocks_end = chunk.host_blocks_end.max(block.lba.0 + 1);
        }
        if header
            .blocks
            .first()
            .is_some_and(|block| block.lba == ROOT_LBA_START)
        {
            let pointer = RootPointer {
                band: header.band,
                row: header.row,
                start: header.shape.start,
                w: header.shape.w,
                d: header.d,
                stripe: header.stripe,
            };
            chunk.roots.push((pointer, is_intact));
        } else {
            chunk.last_plain_stripe = chunk.last_plain_stripe.max(header.stripe);
        }
    }
}
