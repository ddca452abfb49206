//! Reads rows of one column of a band from its drive, with a timeout and without verifying them.

use std::rc::Rc;
use std::time::Duration;

use weft_block::{BlockError, Device, Io};
use weft_buffer::{Bytes, BytesMut};
use weft_proto::id::{BandId, DriveId};
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange};

use crate::band::BandState;
use crate::engine::shared::Core;
use crate::engine::{background, health};
use crate::entry::MapEntry;
use crate::sync::with_stall_timeout;

/// One read in this many is timed, to find slow drives. A prime, so that it does not fall in step with the columns.
const READS_PER_SAMPLE: u64 = 7;

/// The timeout of a read that has to tell a bad sector from a stalled drive. A drive retries a bad sector for seconds
/// before it reports the error. This is the usual I/O timeout of a Linux host.
pub(crate) const PATIENT_TIMEOUT: Duration = Duration::from_secs(30);

/// The result of reading one column.
pub(super) enum Column {
    /// The contents of the rows.
    Read(Bytes),
    /// The drive reported a medium error.
    Lost,
    /// The drive is out of service, failed or timed out.
    Unreachable,
}

/// Reads rows of one column and classifies the result.
pub(super) async fn read_column(
    core: &Rc<Core>,
    band: &Rc<BandState>,
    column: u8,
    row: u32,
    count: u32,
) -> Column {
    match read_rows(core, band, column, row, count).await {
        Some(Ok(bytes)) => Column::Read(bytes),
        Some(Err(BlockError::Unrecovered { .. })) => Column::Lost,
        Some(Err(_)) | None => Column::Unreachable,
    }
}

/// Reads from `column` the bytes that lie beside the block at `entry`, or that are this block.
pub(super) async fn read_stored(
    core: &Rc<Core>,
    band: &Rc<BandState>,
    column: u8,
    entry: &MapEntry,
) -> Column {
    let rows = entry.packing.rows();
    match read_column(core, band, column, entry.row, rows).await {
        Column::Read(bytes) => Column::Read(bytes.slice(entry.packing.bytes())),
        Column::Lost if rows > 1 => {
            // Only the read of a single row records a medium error.
            for row in entry.row..entry.row + rows {
                read_rows(core, band, column, row, 1).await;
            }
            Column::Lost
        }
        failed => failed,
    }
}

/// Reads rows of one column. Returns `None` if the drive is out of service or times out.
pub(crate) fn read_rows(
    core: &Rc<Core>,
    band: &Rc<BandState>,
    column: u8,
    row: u32,
    count: u32,
) -> impl Future<Output = Option<Result<Bytes, BlockError>>> {
    read_rows_within(core, band, column, row, count, read_limit(core, band))
}

/// Returns the timeout of a read from `band`. Without parity, no other drive could serve the read sooner.
pub(super) fn read_limit(core: &Core, band: &BandState) -> Duration {
    let limit = health::stall_limit(core.settings.read_stall, band.has_hdd.get());
    if band.geometry.m == 0 {
        limit.max(PATIENT_TIMEOUT)
    } else {
        limit
    }
}

/// Does [`read_rows`], and waits for as long as a drive may take to report a medium error.
pub(crate) fn read_rows_patiently(
    core: &Rc<Core>,
    band: &Rc<BandState>,
    column: u8,
    row: u32,
    count: u32,
) -> impl Future<Output = Option<Result<Bytes, BlockError>>> {
    read_rows_within(core, band, column, row, count, PATIENT_TIMEOUT)
}

async fn read_rows_within(
    core: &Rc<Core>,
    band: &Rc<BandState>,
    column: u8,
    row: u32,
    count: u32,
    limit: Duration,
) -> Option<Result<Bytes, BlockError>> {
    let chunk = band.chunk(column)?;
    if band.given_up.get().contains(column) {
        return Some(Err(BlockError::Unrecovered { start: Lba(0) }));
    }
    let (device, range) = locate_rows(core, band, column, row, count)?;
    let _pin = Rc::clone(&band.pin);
    // A rebuild may have moved the chunk to a drive with a smaller maximum transfer size.
    let rows_max = command_rows_max(core, band, device.info().transfer_bytes_max);
    if count > rows_max {
        let mut bytes = BytesMut::with_capacity(count as usize * BLOCK_BYTES);
        for first in (0..count).step_by(rows_max as usize) {
            let part = read_rows_within(
                core,
                band,
                column,
                row + first,
                rows_max.min(count - first),
                limit,
            );
            match Box::pin(part).await? {
                Ok(part) => bytes.extend_from_slice(&part),
                Err(error) => return Some(Err(error)),
            }
        }
        return Some(Ok(bytes.freeze()));
    }
    match timed_read(core, chunk.drive, band.id, limit, || device.read(range)).await {
        Some(Ok(bytes)) if bytes.len() == count as usize * BLOCK_BYTES => Some(Ok(bytes)),
        Some(Ok(_)) | None => None,
        Some(Err(error)) => {
            if !core.is_stopped() {
                health::handle_drive_error(core, chunk.drive, &error);
            }
            // Callers read row by row after a medium error, which tells where it is.
            let is_bad_row = count == 1 && matches!(error, BlockError::Unrecovered { .. });
            if is_bad_row && core.health.damage.record(band.id, chunk, row) {
                tracing::warn!(volume = %core.volume, drive = %chunk.drive, band = %band.id, column, row, "medium error; the block is reconstructed and rewritten if it is in use");
            }
            Some(Err(error))
        }
    }
}

/// Returns the most rows of a read from `band`, of which the drive takes `bytes_max`. A rotating drive spends its time
/// seeking, so smaller commands would help no host.
#[inline]
pub(super) fn command_rows_max(core: &Core, band: &BandState, bytes_max: u32) -> u32 {
    let rows = (bytes_max / BLOCK_BYTES as u32).max(1);
    if background::has_small_steps(core) && !band.has_hdd.get() {
        rows.min(background::STEP_ROWS)
    } else {
        rows
    }
}

/// Runs the read that `start` submits to `drive`, in its turn if the caller is background work. Returns `None`, and suspects the drive, if the read times out.
pub(super) async fn timed_read<T: 'static>(
    core: &Rc<Core>,
    drive: DriveId,
    band: BandId,
    limit: Duration,
    start: impl FnOnce() -> Io<T>,
) -> Option<Result<T, BlockError>> {
    let turn = background::turn(core).await;
    core.counters.drive_reads.add(1);
    // A command that yields at its drive says nothing of the drive's speed.
    let is_sampled = core.counters.drive_reads.get().is_multiple_of(READS_PER_SAMPLE)
        && !background::yields(turn.as_ref());
    let started = is_sampled.then(|| core.deps.env.recent());
    let limit = background::timeout(background::yields(turn.as_ref()), limit);
    let mut read = background::start(turn.as_ref(), start);
    let completion = with_stall_timeout(&*core.deps.env, limit, &mut read).await;
    match (&completion, started) {
        (Some(Ok(_)), Some(started)) => health::sample_read(core, drive, started, core.deps.env.recent()),
        (None, _) => health::note_stalled_read(core, drive, band, read),
        _ => {}
    }
    completion
}

/// Returns the device and LBA range of rows of a column, or `None` if its drive is out of service.
pub(super) fn locate_rows(
    core: &Core,
    band: &BandState,
    column: u8,
    row: u32,
    count: u32,
) -> Option<(Device, LbaRange)> {
    let chunk = band.chunk(column)?;
    if core.health.is_suspect(chunk.drive) || row.checked_add(count)? > band.rows {
        return None;
    }
    let device = core.deps.drives.device(chunk.drive)?;
    let block_bytes = u64::from(device.info().block_bytes);
    let range = LbaRange {
        start: Lba(chunk.row_byte_offset(row) / block_bytes),
        count: u64::from(count) * BLOCK_BYTES as u64 / block_bytes,
    };
    Some((device, range))
}
