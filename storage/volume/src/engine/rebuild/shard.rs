//! Reconstructs one shard of a stripe exactly, for a rebuild, which must never guess.
//!
//! A source shard counts if its header is authentic, belongs to this stripe and lies in the right column, and if its
//! payload matches the checksum in that header. Any w such shards determine the rest. A shard that cannot be verified
//! is a hole if nothing refers to its stripe, and an error otherwise.

use std::rc::Rc;

use futures_util::future::join_all;
use weft_block::BlockError;
use weft_buffer::{AlignedBuf, Bytes};
use weft_erasure::Codec;
use weft_proto::deliberate::{Bug, planted};
use weft_proto::units::BLOCK_BYTES;

use crate::band::BandState;
use crate::engine::read::ScannedStripe;
use crate::engine::shared::Core;
use crate::engine::{checkpoint, health, read};
use crate::error::VolumeError;
use crate::format::checksum::payload_crc;
use crate::format::header::{HeaderTemplate, ShardPart, StripeHeader};
use crate::map::{HOST_LBA_END, Mapping, PageState, is_map_lba};

/// The result of reading one column's shard.
enum SourceShard {
    /// Header and payload are valid.
    Whole { header: Bytes, payload: Bytes },
    /// The rows hold something else, or the medium lost them.
    Absent,
    /// The drive is out of service, failed or timed out.
    Unreachable,
}

/// Returns the header and payload of the stripe's shard on `column`. Returns `None` if the stripe cannot be decoded and
/// nothing refers to it.
pub(super) async fn reconstruct_shard(
    core: &Rc<Core>,
    band: &Rc<BandState>,
    column: u8,
    found: &ScannedStripe,
) -> Result<Option<Vec<Bytes>>, VolumeError> {
    let header = &found.header;
    let shape = header.shape;
    let Some(wanted) = shape.shard_index(band.geometry, column) else {
        return Ok(None);
    };
    // The column's own shard comes last in this order. It is read first if its drive works, as in a drain.
    let columns = health::read_order(core, band, shape, Some(wanted));
    let (others, own) = columns.split_at(columns.len() - usize::from(is_readable(core, band, column)));
    let (first, rest) = others.split_at(usize::from(shape.w).min(others.len()));
    let mut present: Vec<(u8, Bytes)> = Vec::new();
    // A surviving header. The rebuilt one is made from it, so that all headers of a stripe have the same version.
    let mut surviving = None;
    let mut unreachable = 0;
    for batch in [own, first, rest] {
        let reads = batch
            .iter()
            .map(|(index, column)| async { (*index, read_shard(core, band, *column, *index, header).await) });
        for (index, shard) in join_all(reads).await {
            match shard? {
                SourceShard::Whole { header, payload } => {
                    surviving.get_or_insert(header);
                    present.push((index, payload));
                }
                SourceShard::Absent => {}
                SourceShard::Unreachable => unreachable += 1,
            }
        }
        if let Some(surviving) = &surviving
            && let Some(payload) = solve_shard(header, wanted, &present)
        {
            let part = ShardPart {
                index: wanted,
                column,
                payload_crc: payload_crc(&payload),
            };
            let mut shard = vec![HeaderTemplate::from_parsed(surviving, &core.identity.key).shard(part)];
            if !payload.is_empty() {
                shard.push(payload);
            }
            return Ok(Some(shard));
        }
    }
    // Zero records exist only in headers, and the map cannot tell whether they are still needed.
    let needed = (unreachable > 0 && !header.zeroes.is_empty()) || is_referred_to(core, found).await?;
    if !needed {
        return Ok(None);
    }
    if unreachable > 0 {
        return Err(band.too_many_missing(unreachable));
    }
    Err(VolumeError::Undecodable {
        epoch: header.epoch,
        band: band.id,
        stripe: header.stripe,
        valid: present.len() as u8,
        needed: shape.w,
    })
}

/// Whether the drive of `column` is connected and not suspect.
pub(super) fn is_readable(core: &Core, band: &BandState, column: u8) -> bool {
    let drive = band.chunk(column).map(|chunk| chunk.drive);
    drive.is_some_and(|drive| !core.health.is_suspect(drive) && core.deps.drives.device(drive).is_some())
}

/// Reads one column's shard of a stripe, and verifies it against its own header.
async fn read_shard(
    core: &Rc<Core>,
    band: &Rc<BandState>,
    column: u8,
    index: u8,
    header: &StripeHeader,
) -> Result<SourceShard, VolumeError> {
    let bytes = match read::read_rows(core, band, column, header.row, 1 + u32::from(header.d)).await {
        Some(Ok(bytes)) => bytes,
        Some(Err(BlockError::Unrecovered { .. })) => return Ok(SourceShard::Absent),
        Some(Err(_)) | None => return Ok(SourceShard::Unreachable),
    };
    let parsed = read::parse_header(core, band, header.row, column, &bytes[..BLOCK_BYTES])?;
    let payload = bytes.slice(BLOCK_BYTES..);
    Ok(match parsed {
        Some((parsed, part))
            if parsed == *header
                && part.index == index
                && (part.payload_crc == payload_crc(&payload) || planted(Bug::RebuildUnproven)) =>
        {
            SourceShard::Whole {
                header: bytes.slice(..BLOCK_BYTES),
                payload,
            }
        }
        Some(_) | None => SourceShard::Absent,
    })
}

/// Computes the payload of shard `wanted` from the verified shards in `present`.
fn solve_shard(header: &StripeHeader, wanted: u8, present: &[(u8, Bytes)]) -> Option<Bytes> {
    if let Some((_, payload)) = present.iter().find(|(index, _)| *index == wanted) {
        return Some(payload.clone());
    }
    let shards: Vec<(u8, &[u8])> = present
        .iter()
        .map(|(index, payload)| (*index, &payload[..]))
        .collect();
    let d = usize::from(header.d);
    let mut payload = AlignedBuf::zeroed(d * BLOCK_BYTES);
    Codec::new(header.geometry.m)?
        .reconstruct(header.shape.w, &shards, &[wanted], &mut [&mut payload])
        .ok()?;
    header.matches_blocks(wanted, &payload).then(|| payload.freeze())
}

/// Whether the stripe holds anything in use: a block that the map refers to, or the root.
async fn is_referred_to(core: &Core, found: &ScannedStripe) -> Result<bool, VolumeError> {
    let header = &found.header;
    if let Some(root) = core.checkpoint.published_root()
        && (root.band, root.row, root.stripe) == (header.band, header.row, header.stripe)
    {
        return Ok(true);
    }
    for (index, record) in header.blocks.iter().enumerate() {
        let Some(location) = found.entry(index) else {
            continue;
        };
        let referred = if let Some(is_in_use) = checkpoint::is_table_in_use(core, record.lba) {
            is_in_use
        } else if is_map_lba(record.lba) {
            core.map().page_state(record.lba, &location).await? != PageState::Dead
        } else if record.lba < HOST_LBA_END {
            let mapping = core.map().lookup_beside(record.lba, record.sequence).await?;
            matches!(mapping, Some(Mapping::Data(entry)) if entry.same_place(&location))
        } else {
            false
        };
        if referred {
            return Ok(true);
        }
    }
    Ok(false)
}
