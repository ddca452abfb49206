//! Prepares and closes the chunks of zoned drives (`docs/design/zones.md`).
//!
//! Both are Deallocate commands. One for a whole chunk resets its zones, and counts as the chunk's first write. One for its last
//! row finishes them, which changes no data.

use std::pin::pin;
use std::rc::Rc;

use futures_util::future::{Either, select};
use weft_block::{BlockError, Device, Io};
use weft_proto::band::{ChunkAddress, DriveClass};
use weft_proto::id::DriveId;
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange};

use super::shared::Core;
use super::{checkpoint, health};
use crate::band::{BandState, ZoneState};
use crate::sync::stall_timeout;

pub(crate) fn is_zoned(core: &Core, drive: DriveId) -> bool {
    core.deps.drives.media(drive).class == DriveClass::Zoned
}

fn deallocate_rows(device: &Device, chunk: ChunkAddress, rows: std::ops::Range<u32>) -> Io<()> {
    let block_bytes = u64::from(device.info().block_bytes);
    device.deallocate(vec![LbaRange {
        start: Lba(chunk.row_byte_offset(rows.start) / block_bytes),
        count: (rows.len() * BLOCK_BYTES) as u64 / block_bytes,
    }])
}

/// Resets the zones of a chunk of `rows` rows.
pub(crate) fn reset(device: &Device, chunk: ChunkAddress, rows: u32) -> Io<()> {
    deallocate_rows(device, chunk, 0..rows)
}

/// Finishes the zones of a chunk of `rows` rows, if its drive is zoned. If that fails, the drive does it when it needs to.
pub(crate) fn finish(core: &Core, chunk: ChunkAddress, rows: u32) {
    if is_zoned(core, chunk.drive)
        && let Some(device) = core.deps.drives.device(chunk.drive)
    {
        let finished = deallocate_rows(&device, chunk, rows - 1..rows);
        core.spawn(async move { _ = finished.await });
    }
}

/// Finishes the zones of a band that takes no more stripes, unless that was done.
pub(crate) fn finish_band(core: &Core, band: &BandState) {
    if band.zones.get() == ZoneState::Open {
        band.zones.set(ZoneState::Finished);
        for chunk in &band.band.borrow().columns {
            finish(core, *chunk, band.rows);
        }
    }
}

/// Has a root published once `band`, which has just been sealed, is closed. Only that lets its drives open other zones.
pub(crate) fn release_when_closed(core: &Rc<Core>, band: Rc<BandState>) {
    core.spawn_with(|core| async move {
        loop {
            let changed = core.changed.changed();
            if !core.is_serving() || band.is_closed() {
                return checkpoint::request_next(&core);
            }
            changed.await;
        }
    });
}

/// Starts the reset of a band that has just been opened. A column whose reset does not succeed is dropped.
pub(crate) fn prepare(core: &Rc<Core>, band: &Rc<BandState>) {
    let (skipped, _) = health::excluded_columns(core, band);
    band.zones.set(ZoneState::Resetting);
    let mut resets = Vec::new();
    for (column, chunk) in (0u8..).zip(band.band.borrow().columns.iter().copied()) {
        let device = core.deps.drives.device(chunk.drive);
        match device.filter(|_| !skipped.contains(column) && !core.is_stopped()) {
            Some(device) => {
                band.sent.submit(column);
                resets.push((column, chunk, reset(&device, chunk, band.rows)));
            }
            None => drop_column(band, column),
        }
    }
    let band = Rc::clone(band);
    core.spawn_with(|core| async move {
        let resets = resets
            .into_iter()
            .map(|(column, chunk, io)| await_reset(&core, &band, column, chunk, io));
        futures_util::future::join_all(resets).await;
        band.zones.set(ZoneState::Open);
        core.changed.notify();
        core.write.wake();
    });
}

/// Waits for the reset of one column. If it stalls, it is awaited in the background.
async fn await_reset(core: &Rc<Core>, band: &Rc<BandState>, column: u8, chunk: ChunkAddress, io: Io<()>) {
    let limit = health::stall_limit(core.settings.stall, true);
    let error = match select(io, pin!(stall_timeout(&*core.deps.env, limit))).await {
        Either::Left((result, _)) => {
            band.sent.complete(column, chunk, &result);
            result.err()
        }
        Either::Right(((), io)) => {
            let (band, changed) = (Rc::clone(band), Rc::clone(&core.changed));
            core.spawn(async move {
                band.sent.complete(column, chunk, &io.await);
                changed.notify();
            });
            Some(BlockError::Unknown)
        }
    };
    if let Some(error) = error {
        tracing::warn!(volume = %core.volume, drive = %chunk.drive, band = %band.id, %error, "zone reset failed; the band is written without this drive");
        drop_column(band, column);
        health::handle_drive_error(core, chunk.drive, &error);
    }
}

/// Ends the writes to one column of a zoned band.
pub(crate) fn drop_column(band: &BandState, column: u8) {
    band.dropped.update(|dropped| dropped.with(column));
}
