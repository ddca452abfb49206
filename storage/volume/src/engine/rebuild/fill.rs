//! Fills the chunk of a rebuild attempt: finds the stripes, reconstructs the column's shards and writes them.

use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::{Either, select};
use weft_block::{BlockError, Device, Io};
use weft_buffer::Bytes;
use weft_proto::band::Replacement;
use weft_proto::deliberate::{Bug, planted};
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange};

use super::gathered::Gathered;
use super::shard::{is_readable, reconstruct_shard};
use super::{Attempt, Rebuilt, check_band_unchanged};
use crate::band::BandState;
use crate::engine::read::{ScanOptions, ScannedStripe};
use crate::engine::shared::Core;
use crate::engine::{background, health, read, write, zones};
use crate::error::VolumeError;
use crate::sync::{stall_timeout, with_stall_timeout};

/// Rows scanned at once, which bounds the number of headers in memory.
const WINDOW_ROWS: u32 = 256;

impl Attempt {
    pub(super) fn count_shard(&self) {
        self.done.update(|done| Rebuilt {
            shards: done.shards + 1,
            ..done
        });
    }
}

/// Writes every shard of the column into the attempt's chunk.
pub(super) async fn fill_chunk(
    core: &Rc<Core>,
    band: &Rc<BandState>,
    attempt: &Attempt,
) -> Result<(), VolumeError> {
    let chunk = attempt.replacement.chunk;
    if zones::is_zoned(core, chunk.drive) {
        check_band_unchanged(core, band, Some(&attempt.replacement))?;
        let device = device_of(core, attempt)?;
        let limit = health::stall_limit(core.settings.stall, true);
        let reset = track(core, attempt, zones::reset(&device, chunk, band.rows), limit).await;
        reset.map_err(|error| not_written(attempt, error))?;
    }
    let filled = write_shards(core, band, attempt).await;
    zones::finish(core, chunk, band.rows);
    filled
}

async fn write_shards(core: &Rc<Core>, band: &Rc<BandState>, attempt: &Attempt) -> Result<(), VolumeError> {
    if band.geometry.m == 0 {
        return super::copy::copy_column(core, band, attempt).await;
    }
    let column = attempt.replacement.column;
    let gathered = Gathered::for_drive(core.deps.drives.media(attempt.replacement.chunk.drive));
    let mut unread = BTreeSet::new();
    for from in (0..band.rows).step_by(WINDOW_ROWS as usize) {
        let stripes = {
            let _step = background::step(core).await;
            check_band_unchanged(core, band, Some(&attempt.replacement))?;
            let options = ScanOptions::for_headers(from, from.saturating_add(WINDOW_ROWS));
            let scanned = read::scan_band(core, band, options).await?;
            unread.extend(scanned.unread);
            scanned.stripes
        };
        let mut shards = futures_util::stream::iter(stripes.into_values())
            .filter(|found| {
                let shape = found.header.shape;
                std::future::ready(shape.shard_index(band.geometry, column).is_some())
            })
            .map(|found| rebuild_shard(core, band, attempt, found, gathered.as_ref()))
            .buffer_unordered(core.settings.internal_stripes_in_flight_max.max(1));
        // Drain the stream even after an error: a dropped write has no known outcome.
        while shards.next().await.is_some() {}
        drop(shards);
        if let Some(error) = attempt.failed.take()
            && !planted(Bug::InstallDespiteError)
        {
            return Err(error);
        }
        // A shard whose header lies in this window may reach into the next.
        for (row, rows) in gathered
            .iter()
            .flat_map(|gathered| gathered.take_below(from + WINDOW_ROWS))
        {
            check_band_unchanged(core, band, Some(&attempt.replacement))?;
            write_run(core, attempt, row, rows, is_readable(core, band, column)).await?;
        }
        // Yield to host I/O.
        core.deps.env.give_way().await;
    }
    // A stripe that outdated drives have lost was not found, and its last shards may be on the drives that were not read.
    let directory = &core.deps.directory;
    if !unread.is_empty()
        && directory
            .rebuild_waits(core.volume, band.id, Vec::from_iter(unread))
            .await
        && !planted(Bug::RebuildFromOutdatedDrive)
    {
        return Err(band.too_many_missing(band.geometry.m + 1));
    }
    Ok(())
}

/// Rebuilds one stripe's shard, unless the attempt has failed, and writes it or adds it to those that are `gathered`. An
/// error fails the attempt.
async fn rebuild_shard(
    core: &Rc<Core>,
    band: &Rc<BandState>,
    attempt: &Attempt,
    found: ScannedStripe,
    gathered: Option<&Gathered>,
) {
    let has_failed = || attempt.failed.borrow().is_some();
    if has_failed() {
        return;
    }
    let mut step = background::step(core).await;
    let column = attempt.replacement.column;
    let result = async {
        check_band_unchanged(core, band, Some(&attempt.replacement))?;
        let Some(shard) = reconstruct_shard(core, band, column, &found).await? else {
            attempt.done.update(|done| Rebuilt {
                holes: done.holes + 1,
                ..done
            });
            return Ok(());
        };
        check_band_unchanged(core, band, Some(&attempt.replacement))?;
        if has_failed() {
            return Ok(());
        }
        step.bytes = shard.iter().map(|part| part.len() as u64).sum();
        // The installation frees the old chunk. If that is still readable, a silently lost write would cost redundancy.
        let read_back = is_readable(core, band, column);
        attempt.count_shard();
        match gathered {
            Some(gathered) => {
                gathered.add(found.header.row, shard);
                Ok(())
            }
            None => write_run(core, attempt, found.header.row, shard, read_back).await,
        }
    };
    if let Err(error) = result.await {
        attempt.failed.borrow_mut().get_or_insert(error);
    }
}

/// Writes whole rows to the attempt's chunk, and waits until they are durable.
pub(super) async fn write_run(
    core: &Rc<Core>,
    attempt: &Attempt,
    row: u32,
    rows: Vec<Bytes>,
    read_back: bool,
) -> Result<(), VolumeError> {
    let chunk = attempt.replacement.chunk;
    let failed = |error| not_written(attempt, error);
    let device = device_of(core, attempt)?;
    let limit = health::stall_limit(core.settings.stall, health::is_hdd(core, chunk.drive));
    let rows_max = device.info().transfer_bytes_max / BLOCK_BYTES as u32;
    let unit_rows = core.deps.drives.media(chunk.drive).unit.rows();
    let mut at = row;
    for buffers in write::split_into_writes(rows, rows_max, unit_rows) {
        let bytes: usize = buffers.iter().map(Bytes::len).sum();
        let turn = background::turn(core).await;
        core.check_serving()?;
        let written = background::start(turn.as_ref(), || write::write_rows(&device, chunk, at, &buffers));
        let limit = background::timeout(background::yields(turn.as_ref()), limit);
        track(core, attempt, written, limit).await.map_err(failed)?;
        drop(turn);
        if read_back {
            compare(core, attempt, &device, at, &buffers)
                .await
                .map_err(failed)?;
        }
        at += (bytes / BLOCK_BYTES) as u32;
        attempt.done.update(|done| Rebuilt {
            bytes: done.bytes + bytes as u64,
            ..done
        });
    }
    Ok(())
}

fn not_written(attempt: &Attempt, error: BlockError) -> VolumeError {
    let Replacement {
        chunk, band, column, ..
    } = attempt.replacement;
    VolumeError::ReplacementNotWritten {
        band,
        column,
        drive: chunk.drive,
        error,
    }
}

fn device_of(core: &Core, attempt: &Attempt) -> Result<Device, VolumeError> {
    let device = core.deps.drives.device(attempt.replacement.chunk.drive);
    device.ok_or_else(|| not_written(attempt, BlockError::NotReady))
}

/// Waits for one write to the attempt's chunk. A write that takes longer than `limit` is awaited in the background, so that
/// its chunk can leave quarantine once it has completed.
async fn track(
    core: &Rc<Core>,
    attempt: &Attempt,
    written: Io<()>,
    limit: Duration,
) -> Result<(), BlockError> {
    let chunk = attempt.replacement.chunk;
    let writes = Rc::clone(&attempt.writes);
    writes.outstanding.update(|count| count + 1);
    match select(written, pin!(stall_timeout(&*core.deps.env, limit))).await {
        Either::Left((result, _)) => {
            writes.outstanding.update(|count| count - 1);
            if let Err(error) = &result {
                if *error == BlockError::Unknown {
                    attempt.outcomes_known.set(false);
                }
                // A zone that was finished early says nothing of its drive.
                if *error != BlockError::CapacityExceeded || !zones::is_zoned(core, chunk.drive) {
                    health::handle_drive_error(core, chunk.drive, error);
                }
            }
            result
        }
        Either::Right(((), written)) => {
            attempt.outcomes_known.set(false);
            health::mark_suspect(core, chunk.drive);
            core.spawn(async move {
                let _ = written.await;
                writes.outstanding.update(|count| count - 1);
            });
            Err(BlockError::Unknown)
        }
    }
}

/// Reads rows of the attempt's chunk and compares them with what was written. A difference counts as a medium error.
async fn compare(
    core: &Rc<Core>,
    attempt: &Attempt,
    device: &Device,
    row: u32,
    written: &[Bytes],
) -> Result<(), BlockError> {
    let chunk = attempt.replacement.chunk;
    let block_bytes = u64::from(device.info().block_bytes);
    let bytes: usize = written.iter().map(Bytes::len).sum();
    let range = LbaRange {
        start: Lba(chunk.row_byte_offset(row) / block_bytes),
        count: bytes as u64 / block_bytes,
    };
    let limit = health::stall_limit(core.settings.read_stall, health::is_hdd(core, chunk.drive));
    let turn = background::turn(core).await;
    let limit = background::timeout(background::yields(turn.as_ref()), limit);
    let read = background::start(turn.as_ref(), || device.read(range));
    let Some(read) = with_stall_timeout(&*core.deps.env, limit, read).await else {
        health::mark_suspect(core, chunk.drive);
        return Err(BlockError::NotReady);
    };
    let mut read = read.inspect_err(|error| health::handle_drive_error(core, chunk.drive, error))?;
    if read.len() == bytes && written.iter().all(|part| read.split_to(part.len()) == *part) {
        return Ok(());
    }
    Err(BlockError::Unrecovered { start: range.start })
}
