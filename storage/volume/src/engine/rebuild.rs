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

mod control;
mod copy;
mod fill;
mod gathered;
mod late_writes;
mod shard;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use weft_block::reply::Oneshot;
use weft_proto::band::Replacement;
use weft_proto::id::BandId;

use crate::band::BandState;
use crate::engine::read;
use crate::engine::shared::{Core, State};
use crate::error::VolumeError;
use crate::seams::DirectoryError;

use fill::fill_chunk;
use late_writes::{AttemptWrites, LateWrites};

/// The rebuilds in progress.
#[derive(Default)]
pub(crate) struct RebuildState {
    steps: RefCell<BTreeMap<BandId, Step>>,
    late_writes: LateWrites,
    /// Columns for which a chunk was refused, and none granted since. A late copy of the request may have got one.
    refused: RefCell<BTreeSet<(BandId, u8)>>,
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
    writes: Rc<AttemptWrites>,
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
    if band.is_dead() {
        return Err(band.too_many_missing(band.given_up.get().count()));
    }
    let lock = BandLock::acquire(core, id).ok_or(VolumeError::RebuildUnderWay { band: id })?;
    let writes = core.rebuild.late_writes.start_attempt();
    let replacement = request_replacement(core, &band, column).await?;
    writes.chunk.set(Some(replacement.chunk));
    let attempt = Attempt {
        replacement,
        writes,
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
            tracing::debug!(volume = %core.volume, band = %id, column, ?done, "column rebuilt and installed");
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
            Ok(replacement) => {
                core.rebuild.refused.borrow_mut().remove(&(band.id, column));
                return Ok(replacement);
            }
            Err(DirectoryError::Unavailable) => core.sleep(core.settings.retry * 5).await,
            Err(error) => {
                core.rebuild.refused.borrow_mut().insert((band.id, column));
                return Err(map_refusal(core, error).await);
            }
        }
    }
}

/// Ends the attempts that late copies of refused requests may have started. The directory lists none of them, but a new
/// grant for a column ends the earlier one, and so does freeing the band.
async fn end_stray_attempts(core: &Rc<Core>) {
    for (id, column) in core.rebuild.refused.take() {
        let Some(band) = core.band(id) else { continue };
        let Some(_lock) = BandLock::acquire(core, id) else {
            core.rebuild.refused.borrow_mut().insert((id, column));
            continue;
        };
        if let Ok(replacement) = request_replacement(core, &band, column).await {
            let directory = &core.deps.directory;
            let returned = directory.return_replacement(core.volume, core.epoch, replacement, true);
            if let Err(error) = returned.await {
                core.check_epoch_ended(&error);
            }
        }
    }
}

/// Requests the installation. After the first request, only a refusal proves that it will not happen.
async fn install(core: &Rc<Core>, band: &Rc<BandState>, attempt: &Attempt) -> Result<(), Failure> {
    let replacement = attempt.replacement;
    check_band_unchanged(core, band, Some(&replacement)).map_err(Failure::NotInstalled)?;
    let old = band.chunk(replacement.column);
    core.rebuild.late_writes.replacing(band, replacement.column);
    core.rebuild.set_step(band.id, Step::Installing);
    loop {
        // The directory tracks in-doubt writes of earlier epochs.
        let drained = band.band.borrow().epoch == core.epoch
            && band.sent.is_drained()
            && old.is_none_or(|old| band.sent.is_known(old));
        let result = core
            .deps
            .directory
            .install_replacement(core.volume, core.epoch, replacement, drained)
            .await;
        match result {
            Ok(now) => {
                if let Some(old) = old {
                    // The old chunk has left the band, and the directory knows whether it is in doubt.
                    band.sent.forget(old);
                }
                if band.band.borrow().version < now.version {
                    *band.band.borrow_mut() = Rc::new(now);
                    core.classify(band, Some(band.tier.get()));
                }
                crate::engine::checkpoint::column_replaced(core, band);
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
