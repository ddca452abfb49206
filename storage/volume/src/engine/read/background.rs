//! Reads single blocks for background work, and reports the damage that the reads meet.
//!
//! Compaction and de-duplication free the chunks that they read, so a later scrub would not find that damage.

use std::rc::Rc;

use weft_buffer::Bytes;
use weft_proto::units::Lba;

use super::column::{Column, read_stored};
use super::reconstruct::reconstruct;
use crate::engine::lease;
use crate::engine::shared::Core;
use crate::entry::MapEntry;
use crate::error::VolumeError;
use crate::format::checksum::block_crc;

/// What was wrong with a block that has been reconstructed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Defect {
    Mismatch,
    MediumError,
}

/// Returns the stored bytes of the block at `entry`, and the defect of the block on its drive. The defect counts against the
/// drive's error budget. Neither consults the map nor waits for offline drives.
pub(crate) async fn read_in_background(
    core: &Rc<Core>,
    lba: Lba,
    entry: &MapEntry,
) -> Result<(Bytes, Option<Defect>), VolumeError> {
    let band = core
        .band(entry.band)
        .ok_or(VolumeError::UnknownBand { band: entry.band })?;
    let chunk = band.chunk(entry.column);
    let mut defect = None;
    // A mismatch has to be confirmed by a second read.
    for _ in 0..2 {
        defect = match read_stored(core, &band, entry.column, entry).await {
            Column::Read(bytes) if block_crc(core.volume, lba, entry.sequence, &bytes) == entry.crc => {
                return Ok((bytes, None));
            }
            Column::Read(_) => Some(Defect::Mismatch),
            // A column that a salvage has given up is not read at all.
            Column::Lost if band.given_up.get().contains(entry.column) => None,
            Column::Lost => Some(Defect::MediumError),
            Column::Unreachable => None,
        };
        if defect != Some(Defect::Mismatch) {
            break;
        }
    }
    let bytes = reconstruct(core, &band, lba, entry).await?;
    core.counters.reconstructed.add(1);
    // A checkpoint, a rebuild or a later owner may have given the chunk to another band.
    let is_current = core.band(band.id).is_some()
        && chunk == band.chunk(entry.column)
        && !core.rebuild.is_installing(band.id)
        && lease::is_valid(core);
    let defect = defect.filter(|_| is_current);
    if defect == Some(Defect::Mismatch)
        && let Some(chunk) = chunk
        && core.health.damage.record(band.id, chunk, entry.row)
    {
        tracing::warn!(volume = %core.volume, drive = %chunk.drive, %lba, band = %entry.band, column = entry.column, row = entry.row, "checksum mismatch in background work; the block was reconstructed");
    }
    Ok((bytes, defect))
}
