//! Reads: the page map says where, one drive read brings it, the checksum says whether to believe it.
//!
//! A column that is out of service, fails, stalls or brings the wrong bytes is replaced by reconstruction from the same
//! row of the stripe's other columns, and the checksum proves the result. Before a mismatch is believed, the map is
//! asked again (compaction may have moved the block). The directory is asked too (a rebuild may have moved a chunk),
//! but waited for only before a block is given up: what drives can answer does not depend on the metadata service.
//!
//! One block that is where the map says takes a shorter way, [`super::block_read`], and comes here if it does not work
//! out.

use std::pin::pin;
use std::rc::Rc;

use futures_util::future::{join_all, select};
use weft_block::{BlockError, Device};
use weft_buffer::{AlignedBuf, Bytes, BytesMut, List, PooledFuture};
use weft_erasure::Codec;
use weft_proto::deliberate::{Bug, planted};
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange};

use super::encoding::ZERO_BLOCK;
use super::{Core, Life};
use crate::band::BandState;
use crate::entry::MapEntry;
use crate::error::VolumeError;
use crate::format::checksum::block_crc;
use crate::map::{HOST_LBA_END, Mapping};
use crate::sync::{all, patiently};

/// What came of asking one column.
enum Column {
    /// The rows' bytes.
    Read(Bytes),
    /// The medium says that it lost them.
    Lost,
    /// No answer, or none worth waiting for.
    Unreachable,
}

/// Blocks that one drive read brings: consecutive LBAs on consecutive rows of one column.
struct Piece {
    lba: Lba,
    entries: List<MapEntry>,
}

impl Piece {
    fn blocks(&self) -> impl Iterator<Item = (Lba, MapEntry)> {
        (self.lba.0..).map(Lba).zip(self.entries.iter().copied())
    }
}

impl Core {
    /// The blocks of `range` as of the last write that was visible when this was called, or a later one.
    pub(crate) async fn read_range(self: &Rc<Self>, range: LbaRange) -> Result<Bytes, VolumeError> {
        let mappings = self.mapped(range).await?;
        let pieces = pieces(range.start, &mappings);
        if let [only] = &pieces[..]
            && only.entries.len() == mappings.len()
        {
            return self.read_piece(only).await;
        }
        let reads = pieces.into_iter().map(|piece| {
            let core = Rc::clone(self);
            PooledFuture::new(async move { (piece.lba, core.read_piece(&piece).await) })
        });
        let read = all(reads).await;
        let mut bytes = AlignedBuf::new(mappings.len() * BLOCK_BYTES);
        let mut filled = 0;
        for (lba, piece) in read {
            let (at, piece) = ((lba.0 - range.start.0) as usize * BLOCK_BYTES, piece?);
            bytes[filled..at].fill(0);
            filled = at + piece.len();
            bytes[at..filled].copy_from_slice(&piece);
        }
        bytes[filled..].fill(0);
        Ok(bytes.freeze())
    }

    /// What the map says of `range` to a host, which waits for drives that a part of the map lies on as it does for
    /// those that its blocks lie on.
    async fn mapped(&self, range: LbaRange) -> Result<List<Mapping>, VolumeError> {
        loop {
            match self.map().lookup_range(range).await.map_err(VolumeError::from) {
                Err(error) if error.waits_for_drives() && self.life.get() != Life::Opening => {
                    self.alive()?;
                    self.sleep(self.settings.retry).await;
                }
                result => return result,
            }
        }
    }

    /// The same of one block.
    async fn mapped_block(&self, lba: Lba) -> Result<Mapping, VolumeError> {
        let found = self.mapped(LbaRange { start: lba, count: 1 }).await?;
        Ok(found.first().copied().unwrap_or(Mapping::Unwritten))
    }

    /// The blocks of `piece`, checked.
    async fn read_piece(self: &Rc<Self>, piece: &Piece) -> Result<Bytes, VolumeError> {
        let first = piece.entries[0];
        let count = piece.entries.len() as u32;
        let read = match self.band(first.band) {
            Some(band) => self.read_column(&band, first.column, first.row, count).await,
            None => Column::Unreachable,
        };
        let is_whole = |bytes: &Bytes| {
            let mut blocks = piece.blocks().zip(bytes.chunks_exact(BLOCK_BYTES));
            blocks.all(|((lba, entry), block)| self.is_sound(lba, entry, block))
        };
        match read {
            Column::Read(bytes) if is_whole(&bytes) => Ok(bytes),
            // In a box of its own: it is many times as large as a read that goes well.
            read => Box::pin(self.mend(piece, read)).await,
        }
    }

    fn is_sound(&self, lba: Lba, entry: MapEntry, block: &[u8]) -> bool {
        block_crc(self.volume, lba, entry.sequence, block) == entry.crc || planted(Bug::ForgetChecksum)
    }

    /// The blocks of a piece that its column did not bring, or not all of them sound.
    async fn mend(self: &Rc<Self>, piece: &Piece, mut read: Column) -> Result<Bytes, VolumeError> {
        let mut mended = BytesMut::with_capacity(piece.entries.len() * BLOCK_BYTES);
        for (lba, entry) in piece.blocks() {
            let block = match &mut read {
                Column::Read(bytes) => match bytes.split_to(BLOCK_BYTES) {
                    block if self.is_sound(lba, entry, &block) => block,
                    _ => self.mismatch(lba, entry).await?,
                },
                Column::Lost | Column::Unreachable => self.recover_block(lba, entry).await?,
            };
            mended.extend_from_slice(&block);
        }
        Ok(mended.freeze())
    }

    /// One block by its entry, checked. For the page map and for compaction.
    pub(crate) async fn read_entry(self: &Rc<Self>, lba: Lba, entry: MapEntry) -> Result<Bytes, VolumeError> {
        let piece = Piece {
            lba,
            entries: [entry].into(),
        };
        self.read_piece(&piece).await
    }

    /// The drive's bytes are not what the map says.
    async fn mismatch(self: &Rc<Self>, lba: Lba, entry: MapEntry) -> Result<Bytes, VolumeError> {
        self.still_owner().await?;
        if let Some(band) = self.band(entry.band)
            && let Column::Read(bytes) = self.read_column(&band, entry.column, entry.row, 1).await
            && block_crc(self.volume, lba, entry.sequence, &bytes) == entry.crc
        {
            return Ok(bytes);
        }
        if self.still_maps(lba, &entry).await? {
            tracing::warn!(volume = %self.volume, %lba, band = %entry.band, column = entry.column, row = entry.row, "checksum mismatch");
            self.counters.mismatches.add(1);
        }
        let bytes = self.recover_block(lba, entry).await?;
        self.repair(lba, entry, bytes.clone());
        Ok(bytes)
    }

    /// Before bad bytes are believed: they may be a successor's, in a chunk that is not ours any more.
    async fn still_owner(self: &Rc<Self>) -> Result<(), VolumeError> {
        match self.life.get() {
            // No lease yet, and none needed: nothing is answered before the takeover is committed.
            Life::Opening => Ok(()),
            Life::Serving | Life::Quiescing | Life::Closed | Life::Fenced => self.leased().await,
        }
    }

    /// Whether the map still means this copy of `lba`. Map blocks are asked for by their place.
    async fn still_maps(&self, lba: Lba, entry: &MapEntry) -> Result<bool, VolumeError> {
        if lba >= HOST_LBA_END {
            return Ok(true);
        }
        Ok(self.mapped_block(lba).await? == Mapping::Data(*entry))
    }

    /// The block without its own column; or, if the map means another copy of it by now, that one.
    async fn recover_block(self: &Rc<Self>, lba: Lba, entry: MapEntry) -> Result<Bytes, VolumeError> {
        let mut entry = entry;
        let mut refreshed = false;
        loop {
            let changed = self.changed.changed();
            if lba < HOST_LBA_END {
                match self.mapped_block(lba).await? {
                    Mapping::Data(found) if found == entry => {}
                    Mapping::Data(found) => {
                        entry = found;
                        let Some(band) = self.band(found.band) else {
                            continue;
                        };
                        if let Column::Read(bytes) = self.read_column(&band, found.column, found.row, 1).await
                            && block_crc(self.volume, lba, found.sequence, &bytes) == found.crc
                        {
                            return Ok(bytes);
                        }
                    }
                    Mapping::Zero(_) | Mapping::Unwritten => return Ok(Bytes::from_static(&ZERO_BLOCK)),
                }
            }
            let Some(band) = self.band(entry.band) else {
                return Err(VolumeError::UnknownBand { band: entry.band });
            };
            self.refresh_soon();
            match self.reconstruct(&band, lba, &entry).await {
                Ok(bytes) => {
                    self.counters.reconstructed.add(1);
                    return Ok(bytes);
                }
                // A chunk of them may be elsewhere by now.
                Err(VolumeError::BlockLost { .. }) if !refreshed => {
                    self.refresh_bands().await;
                    refreshed = true;
                    continue;
                }
                // Every column answered and they do not add up: waiting would not help.
                Err(error @ VolumeError::BlockLost { .. }) => {
                    self.still_owner().await?;
                    return Err(error);
                }
                // Of those who ask for a block of the map only a host waits, in `mapped`: a root, a move and compaction
                // can do without.
                Err(error) if self.life.get() == Life::Opening || lba >= HOST_LBA_END => return Err(error),
                Err(_) => {}
            }
            self.alive()?;
            self.changed_or_retry(changed).await;
        }
    }

    /// One block of a stripe that the map does not know (yet), checked.
    pub(crate) async fn read_unmapped(
        self: &Rc<Self>,
        lba: Lba,
        entry: &MapEntry,
    ) -> Result<Bytes, VolumeError> {
        let band = self
            .band(entry.band)
            .ok_or(VolumeError::UnknownBand { band: entry.band })?;
        if let Column::Read(bytes) = self.read_column(&band, entry.column, entry.row, 1).await
            && block_crc(self.volume, lba, entry.sequence, &bytes) == entry.crc
        {
            return Ok(bytes);
        }
        self.reconstruct(&band, lba, entry).await
    }

    async fn reconstruct(
        self: &Rc<Self>,
        band: &Rc<BandState>,
        lba: Lba,
        entry: &MapEntry,
    ) -> Result<Bytes, VolumeError> {
        let geometry = band.geometry;
        let shape = entry.shape();
        if !shape.fits(geometry) {
            return Err(VolumeError::BlockLost {
                lba,
                present: 0,
                needed: entry.w,
            });
        }
        let wanted = shape.shard_index(geometry, entry.column);
        let order = self.sources(band, shape, wanted);
        let mut present: Vec<(u8, Bytes)> = Vec::new();
        let mut unreachable = 0;
        // The first w others; then all that is left, the block's own column too.
        let (first, rest) = order.split_at(usize::from(entry.w).min(order.len()));
        for batch in [first, rest] {
            let reads = batch.iter().map(|(index, column)| async {
                let read = self.read_column(band, *column, entry.row, 1).await;
                (*index, read)
            });
            for (index, read) in join_all(reads).await {
                match read {
                    Column::Read(bytes) => present.push((index, bytes)),
                    Column::Lost => {}
                    Column::Unreachable => unreachable += 1,
                }
            }
            let Some(wanted) = wanted else { break };
            if let Some(found) = solve(entry, lba, self, geometry.m, wanted, &present) {
                return Ok(found);
            }
        }
        if unreachable > 0 {
            return Err(band.too_many_missing(unreachable));
        }
        Err(VolumeError::BlockLost {
            lba,
            present: present.len() as u8,
            needed: entry.w,
        })
    }

    /// Rows of one column, within the stall time.
    async fn read_column(self: &Rc<Self>, band: &Rc<BandState>, column: u8, row: u32, count: u32) -> Column {
        match self.read_rows(band, column, row, count).await {
            Some(Ok(bytes)) => Column::Read(bytes),
            Some(Err(BlockError::Unrecovered { .. })) => Column::Lost,
            Some(Err(_)) | None => Column::Unreachable,
        }
    }

    /// The same, with the drive's own error; `None` when the drive is out of service or stalls.
    pub(crate) async fn read_rows(
        self: &Rc<Self>,
        band: &Rc<BandState>,
        column: u8,
        row: u32,
        count: u32,
    ) -> Option<Result<Bytes, BlockError>> {
        let chunk = band.chunk(column)?;
        let (device, range) = self.rows(band, column, row, count)?;
        let _pin = Rc::clone(&band.pin);
        // A chunk may have moved to a drive with shorter transfers than what the stripe was written with.
        let rows_max = (device.info().transfer_bytes_max / BLOCK_BYTES as u32).max(1);
        if count > rows_max {
            let mut bytes = BytesMut::with_capacity(count as usize * BLOCK_BYTES);
            for first in (0..count).step_by(rows_max as usize) {
                let part = self.read_rows(band, column, row + first, rows_max.min(count - first));
                match Box::pin(part).await? {
                    Ok(part) => bytes.extend_from_slice(&part),
                    Err(error) => return Some(Err(error)),
                }
            }
            return Some(Ok(bytes.freeze()));
        }
        self.counters.drive_reads.add(1);
        match patiently(&*self.seams.env, self.settings.read_stall, device.read(range)).await {
            Some(Ok(bytes)) if bytes.len() == count as usize * BLOCK_BYTES => Some(Ok(bytes)),
            Some(Ok(_)) => None,
            Some(Err(error)) => {
                if !self.is_over() {
                    self.drive_error(chunk.drive, &error);
                }
                Some(Err(error))
            }
            None => {
                self.suspect(chunk.drive);
                None
            }
        }
    }

    /// Where rows of a column are; `None` when its drive is out of service.
    pub(super) fn rows(
        &self,
        band: &BandState,
        column: u8,
        row: u32,
        count: u32,
    ) -> Option<(Device, LbaRange)> {
        let chunk = band.chunk(column)?;
        if self.health.is_suspect(chunk.drive) || row.checked_add(count)? > band.rows {
            return None;
        }
        let device = self.seams.drives.device(chunk.drive)?;
        let block_bytes = u64::from(device.info().block_bytes);
        let range = LbaRange {
            start: Lba(chunk.row_byte_offset(row) / block_bytes),
            count: u64::from(count) * BLOCK_BYTES as u64 / block_bytes,
        };
        Some((device, range))
    }

    /// Asks the directory in the background where chunks are, unless it was asked a moment ago or has not answered yet.
    fn refresh_soon(self: &Rc<Self>) {
        let due = self.refreshed.get().after(self.settings.suspect * 5);
        if self.life.get() == Life::Serving && self.seams.env.now() >= due && !self.refreshing.replace(true) {
            let core = Rc::clone(self);
            self.spawn(async move {
                select(pin!(core.refresh_bands()), pin!(core.serves_no_more())).await;
                core.refreshing.set(false);
            });
        }
    }

    /// Asks the directory where the bands' chunks are now.
    pub(crate) async fn refresh_bands(&self) {
        self.refreshed.set(self.seams.env.now());
        match self.seams.directory.bands(self.volume).await {
            Ok(bands) => {
                for band in bands {
                    if let Some(state) = self.band(band.id)
                        && state.band.borrow().version < band.version
                    {
                        *state.band.borrow_mut() = Rc::new(band);
                    }
                }
            }
            // What is known stands until there is an answer.
            Err(error) => {
                self.directory_error(&error);
            }
        }
    }
}

/// Tries the readable shards in every choice of w until the checksum agrees: one of them may be wrong itself.
fn solve(
    entry: &MapEntry,
    lba: Lba,
    core: &Core,
    m: u8,
    wanted: u8,
    present: &[(u8, Bytes)],
) -> Option<Bytes> {
    let codec = Codec::new(m)?;
    let matches = |block: &[u8]| block_crc(core.volume, lba, entry.sequence, block) == entry.crc;
    if let Some((_, block)) = present.iter().find(|(index, _)| *index == wanted)
        && matches(block)
    {
        return Some(block.clone());
    }
    let others: Vec<(u8, &[u8])> = present
        .iter()
        .filter(|(index, _)| *index != wanted)
        .map(|(index, block)| (*index, &block[..]))
        .collect();
    let w = usize::from(entry.w);
    let mut output = AlignedBuf::zeroed(BLOCK_BYTES);
    // At most 19 shards, of which at most 3 are left out: bit sets are small.
    for choice in 0u32..1 << others.len() {
        if choice.count_ones() as usize != w {
            continue;
        }
        let shards: Vec<(u8, &[u8])> = others
            .iter()
            .enumerate()
            .filter(|(index, _)| choice >> index & 1 == 1)
            .map(|(_, shard)| *shard)
            .collect();
        if codec
            .reconstruct(entry.w, &shards, &[wanted], &mut [&mut output])
            .is_ok()
            && matches(&output)
        {
            return Some(output.freeze());
        }
    }
    None
}

/// Splits a lookup's answer into drive reads. Blocks without data are left out.
fn pieces(start: Lba, mappings: &[Mapping]) -> List<Piece> {
    let mut pieces: List<Piece> = List::new();
    for (index, mapping) in mappings.iter().enumerate() {
        let Mapping::Data(entry) = mapping else {
            continue;
        };
        let lba = Lba(start.0 + index as u64);
        if let Some(last) = pieces.last_mut() {
            let length = last.entries.len() as u64;
            let first = &last.entries[0];
            if last.lba.0 + length == lba.0
                && first.band == entry.band
                && first.column == entry.column
                && u64::from(first.row) + length == u64::from(entry.row)
            {
                last.entries.push(*entry);
                continue;
            }
        }
        pieces.push(Piece {
            lba,
            entries: [*entry].into(),
        });
    }
    pieces
}
