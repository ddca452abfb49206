//! Rebuilds one column of one sealed band, shard by shard, into a new chunk that then replaces the old one.
//!
//! ```text
//! grant ──► for each window of rows: scan, reconstruct the shards, write them ──► install
//!                        │ any error
//!                        └──► return (or leave) the chunk; nothing has changed
//! ```
//!
//! A shard is rebuilt byte for byte, header and payload, and only if w other shards of its stripe verify it, or if the
//! old one is still readable (see [`shard`]). A hole stays a hole. Every write goes to the chunk granted to this
//! attempt, never to an address of the band. All writes are durable before the installation is requested, and none is
//! submitted afterwards. The attempt fails at a stripe that cannot be verified and that the map refers to.
//!
//! This module does not choose a column, retry, wait for drives, or delay a checkpoint that frees the band meanwhile.
//!
//! It holds the headers of one window of rows and a few stripes in memory. `docs/design/rebuild.md` shows why no
//! chunk is reused while a rebuild may still write to it.

mod shard;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use futures_util::StreamExt as _;
use weft_block::BlockError;
use weft_block::reply::Oneshot;
use weft_buffer::Bytes;
use weft_proto::band::Replacement;
use weft_proto::deliberate::{Bug, planted};
use weft_proto::id::BandId;
use weft_proto::units::BLOCK_BYTES;

use crate::band::BandState;
use crate::engine::read::{ScanOptions, ScannedStripe};
use crate::engine::shared::{Core, State};
use crate::engine::{health, read, write};
use crate::error::VolumeError;
use crate::seams::DirectoryError;
use crate::sync::with_stall_timeout;

use shard::reconstruct_shard;

/// Rows scanned at once, which bounds the number of headers in memory.
const WINDOW_ROWS: u32 = 256;

/// The rebuilds in progress.
#[derive(Default)]
pub(crate) struct RebuildState {
    steps: RefCell<BTreeMap<BandId, Step>>,
}

/// How far the rebuild of a band's column is.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    /// The new chunk is being requested or filled. The band is unchanged.
    Filling,
    /// The installation was requested and has no reply yet. The old chunk may already have been reused.
    Installing,
}

impl RebuildState {
    /// Whether a chunk of `band` may have been replaced without the engine knowing yet.
    pub(crate) fn is_installing(&self, band: BandId) -> bool {
        self.steps.borrow().get(&band) == Some(&Step::Installing)
    }

    fn set_step(&self, band: BandId, step: Step) {
        self.steps.borrow_mut().insert(band, step);
    }
}

/// Statistics of one rebuild.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rebuilt {
    /// Shards written.
    pub shards: u64,
    /// Bytes written, including headers.
    pub bytes: u64,
    /// Stripes that were skipped because they cannot be decoded and nothing refers to them: abandoned or dropped ones.
    pub holes: u64,
}

/// One rebuild attempt: its chunk, and the outcome of its writes so far.
struct Attempt {
    replacement: Replacement,
    done: Cell<Rebuilt>,
    /// Every write that was submitted has a known outcome.
    outcomes_known: Cell<bool>,
    /// The first error. No write is submitted after it.
    failed: RefCell<Option<VolumeError>>,
}

/// Holds a band's entry in [`RebuildState`], so that only one of its columns is rebuilt at a time.
struct BandLock {
    core: Rc<Core>,
    band: BandId,
}

impl BandLock {
    /// Returns `None` if a column of `band` is already being rebuilt.
    fn acquire(core: &Rc<Core>, band: BandId) -> Option<Self> {
        let is_free = !core.rebuild.steps.borrow().contains_key(&band);
        is_free.then(|| {
            core.rebuild.set_step(band, Step::Filling);
            Self {
                core: Rc::clone(core),
                band,
            }
        })
    }
}

impl Drop for BandLock {
    fn drop(&mut self) {
        self.core.rebuild.steps.borrow_mut().remove(&self.band);
    }
}

/// Runs one attempt of [`super::Engine::rebuild`].
pub(crate) async fn rebuild_column(core: &Rc<Core>, id: BandId, column: u8) -> Result<Rebuilt, VolumeError> {
    core.check_serving()?;
    let band = core.band(id).ok_or(VolumeError::UnknownBand { band: id })?;
    if !band.is_closed() {
        return Err(VolumeError::NotSealed { band: id });
    }
    if column >= band.geometry.n() {
        return Err(VolumeError::NoSuchColumn { band: id, column });
    }
    let lock = BandLock::acquire(core, id).ok_or(VolumeError::RebuildUnderWay { band: id })?;
    let replacement = request_replacement(core, &band, column).await?;
    let attempt = Attempt {
        replacement,
        done: Cell::default(),
        outcomes_known: Cell::new(true),
        failed: RefCell::default(),
    };
    let filled = fill_chunk(core, &band, &attempt).await;
    let reply = Rc::new(Oneshot::default());
    let sender = Rc::clone(&reply);
    // Spawned, so that it finishes even if the caller drops this future. A requested installation may still be
    // committed, and scans cannot trust the band until the outcome is known.
    core.spawn_with(|core| async move {
        let result = finish_rebuild(&core, &band, &attempt, filled).await;
        drop(lock);
        sender.complete(result);
    });
    reply.wait().await
}

/// Installs the chunk if it was filled, and otherwise returns it to the pool.
async fn finish_rebuild(
    core: &Rc<Core>,
    band: &Rc<BandState>,
    attempt: &Attempt,
    filled: Result<(), VolumeError>,
) -> Result<Rebuilt, VolumeError> {
    let result = match filled {
        Ok(()) => install(core, band, attempt).await,
        Err(error) => Err(Failure::NotInstalled(error)),
    };
    let (id, column) = (band.id, attempt.replacement.column);
    match result {
        Ok(()) => {
            let done = attempt.done.get();
            core.counters.rebuilt.add(done.bytes);
            tracing::info!(volume = %core.volume, band = %id, column, ?done, "column rebuilt and installed");
            Ok(done)
        }
        Err(Failure::NotInstalled(error)) => {
            tracing::warn!(volume = %core.volume, band = %id, column, %error, "column rebuild failed; the band is unchanged");
            return_replacement(core, attempt).await;
            Err(error)
        }
        // The chunk may be installed now or later, so this engine must not return it.
        Err(Failure::InDoubt(error)) => Err(error),
    }
}

async fn request_replacement(
    core: &Rc<Core>,
    band: &Rc<BandState>,
    column: u8,
) -> Result<Replacement, VolumeError> {
    loop {
        check_band_unchanged(core, band, None)?;
        let version = band.band.borrow().version;
        let result = core
            .deps
            .directory
            .grant_replacement(core.volume, core.epoch, band.id, column, version)
            .await;
        match result {
            Ok(replacement) => return Ok(replacement),
            Err(DirectoryError::Unavailable) => core.sleep(core.settings.retry * 5).await,
            Err(error) => return Err(map_refusal(core, error).await),
        }
    }
}

/// Writes every shard of the column into the attempt's chunk.
async fn fill_chunk(core: &Rc<Core>, band: &Rc<BandState>, attempt: &Attempt) -> Result<(), VolumeError> {
    let column = attempt.replacement.column;
    for from in (0..band.rows).step_by(WINDOW_ROWS as usize) {
        check_band_unchanged(core, band, Some(&attempt.replacement))?;
        let options = ScanOptions::for_headers(from, from.saturating_add(WINDOW_ROWS));
        let stripes = read::scan_band(core, band, options).await?;
        let mut shards = futures_util::stream::iter(stripes.into_values())
            .filter(|found| {
                let shape = found.header.shape;
                std::future::ready(shape.shard_index(band.geometry, column).is_some())
            })
            .map(|found| rebuild_shard(core, band, attempt, found))
            .buffer_unordered(core.settings.internal_stripes_in_flight_max.max(1));
        // Drain the stream even after an error: a dropped write has no known outcome.
        while shards.next().await.is_some() {}
        drop(shards);
        if let Some(error) = attempt.failed.take()
            && !planted(Bug::InstallDespiteError)
        {
            return Err(error);
        }
        // Yield to host I/O.
        core.deps.env.give_way().await;
    }
    Ok(())
}

/// Rebuilds one stripe's shard, unless the attempt has failed. An error fails the attempt.
async fn rebuild_shard(core: &Rc<Core>, band: &Rc<BandState>, attempt: &Attempt, found: ScannedStripe) {
    if attempt.failed.borrow().is_some() {
        return;
    }
    let result = async {
        check_band_unchanged(core, band, Some(&attempt.replacement))?;
        let row = found.header.row;
        let Some(shard) = reconstruct_shard(core, band, attempt.replacement.column, &found).await? else {
            let done = attempt.done.get();
            attempt.done.set(Rebuilt {
                holes: done.holes + 1,
                ..done
            });
            return Ok(());
        };
        check_band_unchanged(core, band, Some(&attempt.replacement))?;
        write_shard(core, attempt, row, shard).await
    };
    if let Err(error) = result.await {
        attempt.failed.borrow_mut().get_or_insert(error);
    }
}

/// Writes a shard to the attempt's chunk, and waits until it is durable.
async fn write_shard(
    core: &Rc<Core>,
    attempt: &Attempt,
    row: u32,
    shard: Vec<Bytes>,
) -> Result<(), VolumeError> {
    let Replacement {
        chunk, band, column, ..
    } = attempt.replacement;
    let failed = |error| VolumeError::ReplacementNotWritten {
        band,
        column,
        drive: chunk.drive,
        error,
    };
    let device = core
        .deps
        .drives
        .device(chunk.drive)
        .ok_or_else(|| failed(BlockError::NotReady))?;
    let rows_max = (device.info().transfer_bytes_max as usize / BLOCK_BYTES).max(1);
    let mut at = row;
    for buffers in split_into_writes(shard, rows_max) {
        let bytes: usize = buffers.iter().map(Bytes::len).sum();
        let written = write::write_rows(&device, chunk, at, &buffers);
        match with_stall_timeout(&*core.deps.env, core.settings.stall, written).await {
            Some(Ok(())) => {}
            Some(Err(error)) => {
                if error == BlockError::Unknown {
                    attempt.outcomes_known.set(false);
                }
                health::handle_drive_error(core, chunk.drive, &error);
                return Err(failed(error));
            }
            None => {
                // The write is still in flight, and its outcome will never be known.
                attempt.outcomes_known.set(false);
                health::mark_suspect(core, chunk.drive);
                return Err(failed(BlockError::Unknown));
            }
        }
        at += (bytes / BLOCK_BYTES) as u32;
        let done = attempt.done.get();
        attempt.done.set(Rebuilt {
            bytes: done.bytes + bytes as u64,
            ..done
        });
    }
    let done = attempt.done.get();
    attempt.done.set(Rebuilt {
        shards: done.shards + 1,
        ..done
    });
    Ok(())
}

/// Requests the installation. After the first request, only a refusal proves that it will not happen.
async fn install(core: &Rc<Core>, band: &Rc<BandState>, attempt: &Attempt) -> Result<(), Failure> {
    let replacement = attempt.replacement;
    check_band_unchanged(core, band, Some(&replacement)).map_err(Failure::NotInstalled)?;
    let old = band.chunk(replacement.column);
    core.rebuild.set_step(band.id, Step::Installing);
    loop {
        // The directory tracks in-doubt writes of earlier epochs.
        let settled = band.band.borrow().epoch == core.epoch
            && band.sent.is_drained()
            && old.is_none_or(|old| band.sent.is_known(old));
        let result = core
            .deps
            .directory
            .install_replacement(core.volume, core.epoch, replacement, settled)
            .await;
        match result {
            Ok(now) => {
                if let Some(old) = old {
                    // The old chunk has left the band, and the directory knows whether it is in doubt.
                    band.sent.forget(old);
                }
                if band.band.borrow().version < now.version {
                    *band.band.borrow_mut() = Rc::new(now);
                }
                core.changed.notify();
                return Ok(());
            }
            Err(DirectoryError::Unavailable) => {
                core.check_running().map_err(Failure::InDoubt)?;
                core.sleep(core.settings.retry * 5).await;
            }
            Err(error) => {
                core.rebuild.set_step(band.id, Step::Filling);
                return Err(Failure::NotInstalled(map_refusal(core, error).await));
            }
        }
    }
}

async fn return_replacement(core: &Rc<Core>, attempt: &Attempt) {
    if core.state() == State::Fenced {
        return;
    }
    let result = core
        .deps
        .directory
        .return_replacement(
            core.volume,
            core.epoch,
            attempt.replacement,
            attempt.outcomes_known.get(),
        )
        .await;
    if let Err(error) = result {
        // The next attempt or the end of the epoch releases the chunk.
        core.check_epoch_ended(&error);
    }
}

/// Converts a refusal by the directory into the caller's error.
async fn map_refusal(core: &Rc<Core>, error: DirectoryError) -> VolumeError {
    if let DirectoryError::BandChanged { band } = error {
        read::refresh_bands(core).await;
        return VolumeError::BandChanged { band };
    }
    match core.check_epoch_ended(&error) {
        Some(over) => over,
        None => VolumeError::Directory(error),
    }
}

/// Fails unless the engine is serving and still holds `band`, at the version that the attempt was granted for.
fn check_band_unchanged(
    core: &Core,
    band: &Rc<BandState>,
    attempt: Option<&Replacement>,
) -> Result<(), VolumeError> {
    core.check_serving()?;
    let held = core.band(band.id).is_some_and(|held| Rc::ptr_eq(&held, band));
    let version = band.band.borrow().version;
    if held && attempt.is_none_or(|attempt| attempt.version == version) {
        Ok(())
    } else {
        Err(VolumeError::BandChanged { band: band.id })
    }
}

/// Why an attempt ended without a confirmed installation.
enum Failure {
    /// The installation was not requested, or was refused.
    NotInstalled(VolumeError),
    /// The installation was requested, and may have been or may yet be committed.
    InDoubt(VolumeError),
}

/// Splits a shard into writes of at most `rows_max` blocks.
fn split_into_writes(shard: Vec<Bytes>, rows_max: usize) -> Vec<Vec<Bytes>> {
    let bytes: usize = shard.iter().map(Bytes::len).sum();
    if bytes <= rows_max * BLOCK_BYTES {
        return vec![shard];
    }
    shard
        .into_iter()
        .flat_map(|part| {
            let starts = (0..part.len()).step_by(rows_max * BLOCK_BYTES);
            starts
                .map(|start| vec![part.slice(start..part.len().min(start + rows_max * BLOCK_BYTES))])
                .collect::<Vec<_>>()
        })
        .collect()
}
