//! The part of [`Engine`] that self-healing policies use.

use std::collections::BTreeSet;
use std::rc::Rc;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use weft_proto::band::ChunkAddress;
use weft_proto::id::{BandId, DriveId};

use super::{end_stray_attempts, late_writes};
use crate::band::{BandState, Phase};
use crate::engine::{Engine, compaction, write};
use crate::error::VolumeError;
use crate::scheduler::Class;
use crate::usage::BandUsage;

impl Engine {
    /// Returns all bands of the volume, in the order of their numbers.
    #[must_use]
    pub fn band_usage(&self) -> Vec<BandUsage> {
        let (core, map) = (&self.0, self.0.map());
        let root = core.checkpoint.published_root().map(|root| root.band);
        let usage = |state: &Rc<BandState>| {
            let sealed = state.is_closed();
            let is_being_written = state.phase.get() != Phase::Granted && !sealed;
            BandUsage {
                band: Rc::clone(&state.band.borrow()),
                sealed,
                holds_data: is_being_written || root == Some(state.id) || map.refers_to(state.id),
                holds_map: root == Some(state.id) || map.page_references(state.id) > 0,
                live_blocks: core.live_footprint(state),
            }
        };
        core.bands.borrow().values().map(usage).collect()
    }

    /// Makes the write path leave `bands`, in the background: unused ones are returned, and open ones are sealed once
    /// another band is open. It tries for some seconds, so call it again while one of them is not sealed.
    pub fn seal_bands(&self, bands: &BTreeSet<BandId>) {
        write::vacate(&self.0, bands);
    }

    /// Gives back the bands and chunks that late copies of this engine's requests were granted, and returns the number
    /// of such bands. They hold no data, but keep their drives from being removed. It lists all bands, so call it seldom.
    ///
    /// # Errors
    /// The engine has stopped serving, or the metadata service has not listed the bands.
    pub fn return_stray_grants(&self) -> LocalBoxFuture<'_, Result<usize, VolumeError>> {
        async move {
            self.0.check_serving()?;
            end_stray_attempts(&self.0).await;
            write::return_stray_bands(&self.0).await
        }
        .boxed_local()
    }

    /// Moves the live blocks of a sealed band into bands of the volume's present geometry. The next checkpoint frees
    /// it. Returns `false` if it still holds a block of the page map, which a later attempt can move.
    ///
    /// # Errors
    /// [`VolumeError::UnknownBand`], [`VolumeError::NotSealed`], or the error of a block that cannot be read.
    pub fn relocate(&self, band: BandId) -> LocalBoxFuture<'_, Result<bool, VolumeError>> {
        async move {
            self.0.check_serving()?;
            let state = self.0.band(band).ok_or(VolumeError::UnknownBand { band })?;
            if !state.is_closed() {
                return Err(VolumeError::NotSealed { band });
            }
            let blocks = self.0.live_footprint(&state) as usize;
            self.in_background(Class::Healing, blocks, compaction::empty_band(&self.0, &state))
                .await
        }
        .boxed_local()
    }

    /// Returns those of `drives` that the engine does not use, because they failed or stalled a command.
    #[must_use]
    pub fn failing_drives(&self, drives: impl Iterator<Item = DriveId>) -> Vec<DriveId> {
        let health = &self.0.health;
        if health.excluded_count() == 0 {
            return Vec::new();
        }
        drives.filter(|drive| health.is_suspect(*drive)).collect()
    }

    /// Returns the drives that are full or write-protected, by the engine's last write to each.
    #[must_use]
    pub fn refusing_drives(&self) -> Vec<DriveId> {
        self.0.health.refusing()
    }

    /// Whether a write of this engine to `chunk` is outstanding, or may still be submitted under a grant that it has
    /// requested. A write that has completed with an unknown outcome does not count.
    #[must_use]
    pub fn may_write(&self, chunk: ChunkAddress) -> bool {
        late_writes::may_write(&self.0, chunk)
    }

    /// Whether the engine has stopped, and all its writes have completed.
    #[must_use]
    pub fn has_stopped_writing(&self) -> bool {
        late_writes::have_ended(&self.0)
    }
}
