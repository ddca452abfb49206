//! Moves a column of a band without parity: its rows are copied as they are.
//!
//! Nothing could repair a damaged shard, so verifying would only keep the intact blocks beside it from moving. And a
//! stripe may have a single header, whose loss would hide blocks that the map still finds. A damaged block stays
//! damaged, and its checksum still rejects it on every read.

use std::rc::Rc;

use weft_block::BlockError;
use weft_buffer::Bytes;

use super::fill::write_run;
use super::{Attempt, check_band_unchanged};
use crate::band::BandState;
use crate::engine::shared::{Core, ZERO_BLOCK};
use crate::engine::{background, read};
use crate::error::VolumeError;

/// Rows per read and write: 256 KiB, so that a host's command does not wait long behind one.
const COPY_ROWS: u32 = 64;

/// Copies the column from its own drive into the attempt's chunk.
pub(super) async fn copy_column(
    core: &Rc<Core>,
    band: &Rc<BandState>,
    attempt: &Attempt,
) -> Result<(), VolumeError> {
    for row in (0..band.rows).step_by(COPY_ROWS as usize) {
        let mut step = background::step(core).await;
        let rows = read_batch(core, band, attempt.replacement.column, row).await?;
        check_band_unchanged(core, band, Some(&attempt.replacement))?;
        step.bytes = rows.iter().map(|part| part.len() as u64).sum();
        write_run(core, attempt, row, rows, true).await?;
        attempt.count_shard();
        core.deps.env.give_way().await;
    }
    Ok(())
}

/// Reads the rows from `first` on. A row that the medium has lost is returned as zeroes.
async fn read_batch(
    core: &Rc<Core>,
    band: &Rc<BandState>,
    column: u8,
    first: u32,
) -> Result<Vec<Bytes>, VolumeError> {
    let read = async |row, count| match read::read_rows(core, band, column, row, count).await {
        Some(Ok(bytes)) => Ok(Some(bytes)),
        Some(Err(BlockError::Unrecovered { .. })) => Ok(None),
        Some(Err(_)) | None => Err(band.too_many_missing(1)),
    };
    let count = COPY_ROWS.min(band.rows - first);
    if let Some(bytes) = read(first, count).await? {
        return Ok(vec![bytes]);
    }
    let mut rows = Vec::new();
    for row in first..first + count {
        rows.push(read(row, 1).await?.unwrap_or(Bytes::from_static(&ZERO_BLOCK)));
    }
    Ok(rows)
}
