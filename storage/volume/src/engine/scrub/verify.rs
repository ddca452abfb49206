//! Finds the stripes of a band and verifies their shards. It changes nothing, and does not ask what is in use.

use std::rc::Rc;

use weft_buffer::{AlignedBuf, Bytes};
use weft_erasure::Codec;
use weft_proto::units::BLOCK_BYTES;

use super::rows::Rows;
use crate::band::BandState;
use crate::engine::background;
use crate::engine::read::{self, Coverage};
use crate::engine::shared::Core;
use crate::entry::ColumnSet;
use crate::error::VolumeError;
use crate::format::checksum::{content_crc, followed_by_block, payload_crc};
use crate::format::header::StripeHeader;

/// What a pass over the rows of a band has found.
pub(super) struct Verification {
    /// Stripes with shards that are missing or wrong, and the columns of those shards.
    pub(super) incomplete: Vec<(StripeHeader, ColumnSet)>,
    pub(super) coverage: Coverage,
    pub(super) unreachable: ColumnSet,
    /// Columns with a medium error or a damaged header outside all known stripes.
    pub(super) unexplained: ColumnSet,
    /// A parity shard matches its checksum, and not its data.
    pub(super) has_wrong_parity: bool,
    /// Bytes of valid shards.
    pub(super) valid_bytes: u64,
    pub(super) read_bytes: u64,
}

/// One pass over the rows of a band.
struct Walk<'a> {
    core: &'a Rc<Core>,
    band: &'a Rc<BandState>,
    rows: Rows,
    found: Verification,
}

/// Verifies every stripe of `band` that is closed at the call.
pub(super) async fn verify_band(core: &Rc<Core>, band: &Rc<BandState>) -> Result<Verification, VolumeError> {
    let (is_closed, closed_through) = (band.is_closed(), core.write.closed_through());
    let window = band.band.borrow().window_rows;
    // In a band that takes appends, no stripe starts more than a window after the end of the one before.
    let mut end = match band.writer.borrow() {
        _ if is_closed => band.rows,
        writer if writer.is_untouched() => 0,
        writer => writer.append_row().saturating_add(window),
    };
    let mut walk = Walk {
        core,
        band,
        rows: Rows::new(band),
        found: Verification {
            incomplete: Vec::new(),
            coverage: Coverage::new(band),
            unreachable: ColumnSet::NONE,
            unexplained: ColumnSet::NONE,
            has_wrong_parity: false,
            valid_bytes: 0,
            read_bytes: 0,
        },
    };
    let mut row = 0;
    while row < end.min(band.rows) {
        walk.read_through(row).await?;
        for column in 0..band.geometry.n() {
            let Some((header, block)) = walk.new_stripe_at(row, column)? else {
                continue;
            };
            walk.found.coverage.add(&header);
            if is_closed || header.stripe <= closed_through {
                let last = row + u32::from(header.d);
                end = end.max((last + 1).saturating_add(window));
                walk.read_through(last).await?;
                walk.verify_stripe(header, &block);
                core.deps.env.give_way().await;
            }
        }
        walk.note_unexplained(row);
        walk.rows.advance();
        row += 1;
    }
    walk.found.unreachable = walk.rows.unreachable;
    Ok(walk.found)
}

impl Walk<'_> {
    async fn read_through(&mut self, row: u32) -> Result<(), VolumeError> {
        while self.rows.end() <= row {
            self.core.check_serving()?;
            let mut step = background::step(self.core).await;
            step.bytes = self.rows.read_batch(self.core, self.band).await;
            self.found.read_bytes += step.bytes;
        }
        Ok(())
    }

    /// Returns the header at this location and its block, unless it belongs to a stripe that is known already.
    fn new_stripe_at(&self, row: u32, column: u8) -> Result<Option<(StripeHeader, Bytes)>, VolumeError> {
        let is_known = self.found.coverage.contains(row, column);
        let Some(block) = self.rows.block(row, column).filter(|_| !is_known) else {
            return Ok(None);
        };
        let parsed = read::parse_header(self.core, self.band, row, column, block)?;
        Ok(parsed.map(|(header, _)| (header, block.clone())))
    }

    fn note_unexplained(&mut self, row: u32) {
        for column in 0..self.band.geometry.n() {
            if self.found.coverage.contains(row, column) || self.rows.unreachable.contains(column) {
                continue;
            }
            let cluster = self.core.identity.cluster;
            let was_header = |block: &Bytes| StripeHeader::names(block, cluster, self.band.id, row, column);
            if self.rows.block(row, column).is_none_or(was_header) {
                self.found.unexplained = self.found.unexplained.with(column);
            }
        }
    }

    /// Verifies the shards of a stripe whose rows have been read. `header` was parsed from the block `known`.
    fn verify_stripe(&mut self, header: StripeHeader, known: &[u8]) {
        let columns: Vec<u8> = header.shape.columns(header.geometry).collect();
        let shards = columns.iter().enumerate();
        let mut payloads: Vec<Option<Vec<Bytes>>> = shards
            .map(|(index, column)| self.valid_payload(&header, known, index, *column))
            .collect();
        self.found.has_wrong_parity |= reject_wrong_parity(&header, &mut payloads);
        let mut invalid = ColumnSet::NONE;
        for (column, payload) in columns.into_iter().zip(payloads) {
            if payload.is_some() {
                self.found.valid_bytes += (1 + u64::from(header.d)) * BLOCK_BYTES as u64;
            } else if !self.rows.unreachable.contains(column) {
                invalid = invalid.with(column);
            }
        }
        if invalid != ColumnSet::NONE {
            self.found.incomplete.push((header, invalid));
        }
    }

    /// Returns the payload of shard `index` if its header is authentic and its blocks match all their checksums.
    fn valid_payload(
        &self,
        header: &StripeHeader,
        known: &[u8],
        index: usize,
        column: u8,
    ) -> Option<Vec<Bytes>> {
        let own = self.rows.block(header.row, column)?;
        let part = header.parse_sibling(known, own, &self.core.identity.key, column)?;
        let d = usize::from(header.d);
        let is_packed = !header.positions.is_empty();
        let mut crc = payload_crc(&[]);
        let mut payload = Vec::with_capacity(d);
        for (depth, row) in (0..d).zip(header.row + 1..) {
            let block = self.rows.block(row, column)?;
            let content = payload_crc(block);
            // Padding and parity have no record.
            if let Some(record) = header.blocks.get(index * d + depth).filter(|_| !is_packed)
                && content_crc(header.volume, record.lba, record.sequence, record.crc) != content
            {
                return None;
            }
            crc = followed_by_block(crc, content);
            payload.push(block.clone());
        }
        let matches_blocks =
            || !is_packed || header.matches_blocks(part.index, &AlignedBuf::gather(&payload));
        (crc == part.payload_crc && matches_blocks()).then_some(payload)
    }
}

/// Computes parity again if all data shards are valid, and removes the parity shards that differ. Parity that was wrong
/// in the writer's memory has a matching checksum. Returns whether any was removed.
fn reject_wrong_parity(header: &StripeHeader, payloads: &mut [Option<Vec<Bytes>>]) -> bool {
    let (data, parity) = payloads.split_at_mut(usize::from(header.shape.w));
    let data: Option<Vec<&[Bytes]>> = data.iter().map(Option::as_deref).collect();
    let (Some(data), Some(codec), 1..) = (data, Codec::new(header.geometry.m), header.d) else {
        return false;
    };
    let shard_bytes = usize::from(header.d) * BLOCK_BYTES;
    // Not zeroed: encoding overwrites every byte.
    let mut expected = AlignedBuf::new(parity.len() * shard_bytes);
    let mut outputs: Vec<&mut [u8]> = expected.chunks_exact_mut(shard_bytes).collect();
    codec.encode_scattered(&data, &mut outputs);
    let mut rejected = false;
    for (stored, expected) in parity.iter_mut().zip(outputs) {
        let differs = |blocks: &mut Vec<Bytes>| {
            let blocks = blocks.iter().map(|block| &block[..]);
            blocks.ne(expected.chunks_exact(BLOCK_BYTES))
        };
        rejected |= stored.take_if(differs).is_some();
    }
    rejected
}
