//! The read path.
//!
//! [`single_block`], [`range`] and [`packed`] read blocks through the page map, and [`scan`] and [`headers`] find stripes by their headers. Many short extents
//! are read together through [`scattered`]. The others address drives through [`mod@column`], and [`mod@reconstruct`] computes blocks from other columns. [`cached`] puts
//! the read cache before rotating drives, and [`decoding`] hands computations to other threads. [`references`] reads
//! shared blocks, and [`background`] reads blocks that are about to be moved.
//! This module completes host reads, and keeps the chunk addresses of the bands current.

mod background;
mod cached;
mod column;
mod coverage;
mod decoding;
mod headers;
mod packed;
mod range;
mod reconstruct;
mod references;
mod scan;
mod scattered;
mod single_block;

use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;

use futures_util::future::select;
use weft_block::BlockError;
use weft_proto::units::{BLOCK_BYTES, LbaRange};

use crate::engine::lease;
use crate::engine::shared::{Core, State};
use crate::error::VolumeError;
use crate::seams::Timestamp;

pub(super) use background::{Defect, read_in_background};
pub(super) use column::{PATIENT_TIMEOUT, read_rows, read_rows_patiently};
pub(super) use coverage::Coverage;
pub(super) use headers::{Headers, read_headers};
pub(super) use range::{
    lookup_view, read_entry, read_mapped, read_range, read_segments, read_unmapped, read_view,
};
pub(super) use references::{read_references, read_store};
pub(super) use scan::{ScanOptions, ScannedBand, ScannedStripe, entry_of, parse_header, scan_band};
pub(super) use scattered::read_scattered;
pub(super) use single_block::BlockRead;

/// State of the read path.
pub(crate) struct ReadState {
    /// When the chunk addresses were last requested from the directory.
    refreshed_at: Cell<Timestamp>,
    /// A background request for them is in flight.
    refreshing: Cell<bool>,
    runs: cached::Runs,
}

impl ReadState {
    pub(crate) fn new() -> Self {
        Self {
            refreshed_at: Cell::new(Timestamp(0)),
            refreshing: Cell::new(false),
            runs: cached::Runs::default(),
        }
    }
}

/// Completes a host read once the lease is valid.
pub(crate) async fn complete_host_read<T>(
    core: &Rc<Core>,
    range: LbaRange,
    result: Result<T, VolumeError>,
    arrived: Timestamp,
) -> Result<T, BlockError> {
    // Errors wait for the lease too: without it, a successor may have reused the chunk that could not be read.
    let result = lease::wait_until_valid(core).await.and(result);
    if result.is_ok() {
        count_read(core, range, arrived, core.deps.env.now());
    }
    result.map_err(|error| {
        tracing::debug!(volume = %core.volume, %error, "read failed; the host gets an error");
        error.to_block(range.start)
    })
}

fn count_read(core: &Core, range: LbaRange, arrived: Timestamp, now: Timestamp) {
    let counters = &core.counters;
    counters.user_read_bytes.add(range.count * BLOCK_BYTES as u64);
    let latency = now.since(arrived);
    counters.reads.record(latency);
    core.scheduler.note_completion(now, latency);
}

/// Refreshes the chunk addresses in the background, unless a refresh is in flight or ran recently.
fn refresh_bands_soon(core: &Rc<Core>) {
    let due = core.read.refreshed_at.get().after(core.settings.suspect * 5);
    if core.state() == State::Serving && core.deps.env.now() >= due && !core.read.refreshing.replace(true) {
        core.spawn_with(|core| async move {
            select(pin!(refresh_bands(&core)), pin!(core.stopped_serving())).await;
            core.read.refreshing.set(false);
        });
    }
}

/// Fetches the current chunk addresses of all bands from the directory.
pub(crate) async fn refresh_bands(core: &Core) {
    core.read.refreshed_at.set(core.deps.env.now());
    match core.deps.directory.bands(core.volume).await {
        Ok(bands) => {
            for band in bands {
                if let Some(state) = core.band(band.id)
                    && state.band.borrow().version < band.version
                {
                    *state.band.borrow_mut() = Rc::new(band);
                    core.classify(&state, Some(state.tier.get()));
                }
            }
        }
        // Keep the known addresses until the directory replies.
        Err(error) => {
            core.check_epoch_ended(&error);
        }
    }
}
