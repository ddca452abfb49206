//! What the engine knows of its pool's space, between the write path, checkpoints and compaction.
//!
//! The pool's [`Pressure`] decides when writes fail, from the usage that [`accounting`] publishes
//! (`docs/design/capacity.md`). An agent always passes it on. Only tests and benchmarks serve hosts without it.

pub(super) mod accounting;

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use weft_proto::space::{Admission, Pressure, Stall};

use super::checkpoint::{self, Purpose};
use super::{Engine, Opening};
use crate::error::VolumeError;
use crate::metrics::SentBytes;
use crate::seams::Timestamp;
use crate::sync::{Changed, Notify};

/// How long the pool may take to notice the space that a TRIM or a deleted snapshot has freed. Guessed.
const RELEASE_DELAY: Duration = Duration::from_secs(1);

/// Hosts count as stalled once they have waited this long for a band.
pub(super) const STALLED_AFTER: Duration = Duration::from_secs(1);

/// And for this long after a write has failed for lack of one.
const FAILURE_REMEMBERED: Duration = Duration::from_secs(5);

/// Near the pool's limit, a background copy publishes its usage after so many bytes on the drives.
const COPY_LOG_BYTES: u64 = 1 << 20;

/// What a pool has told the engine, and what the engine has asked of compaction.
#[derive(Default)]
pub(crate) struct Space {
    wanted: Cell<bool>,
    /// Number of visible TRIMs. `trims_counted` of them are in a run of the map, and so in its counts.
    trims: Cell<u64>,
    trims_counted: Cell<u64>,
    /// The pool as a whole is low on space.
    low: Cell<bool>,
    /// Notified when bands of this volume were freed.
    freed: Rc<Notify>,
    pressure: Cell<Option<Pressure>>,
    /// When the pool's admission last changed.
    admission_since: Cell<Option<Timestamp>>,
    /// When a TRIM or the deletion of a snapshot last freed data.
    released_at: Cell<Option<Timestamp>>,
    /// When a write last failed for lack of a band.
    failed_at: Cell<Option<Timestamp>>,
    accounting: accounting::Accounting,
}

impl Opening {
    /// Does [`Engine::set_pressure`] before the first root is written.
    pub fn set_pressure(&self, pressure: Pressure) {
        let core = self.core();
        core.space.set_low(pressure.is_short);
        core.space.set_pressure(pressure, core.deps.env.now());
    }
}

impl Engine {
    /// Tells the engine what its pool asks of it. From the first call on its roots carry its usage, and the pool decides
    /// when writes fail.
    pub fn set_pressure(&self, pressure: Pressure) {
        let core = &self.0;
        if core.space.set_pressure(pressure, core.deps.env.now()) {
            core.changed.notify();
            core.compaction.wake();
            core.write.wake();
        }
    }

    /// Whether hosts have been waiting for a band for some time, or have just failed for lack of one.
    #[must_use]
    pub fn waits_for_space(&self) -> bool {
        let core = &self.0;
        let now = core.deps.env.now();
        let has_failed = core
            .space
            .failed_at
            .get()
            .is_some_and(|at| now < at.after(FAILURE_REMEMBERED));
        has_failed || core.write.host_wait(now) >= STALLED_AFTER
    }

    /// Returns a counter that rises whenever hosts get a band, or the engine does work that may free one.
    #[must_use]
    pub fn space_progress(&self) -> u64 {
        let counters = &self.0.counters;
        u64::from(self.0.write.host_bands_granted())
            + counters.compacted.get()
            + counters.bands_freed.get()
            + counters.rebuilt.get()
            + (counters.bytes(SentBytes::Map) >> 20)
    }

    /// Checks that the pool has room for a background copy, such as an import. Call it before each write, and
    /// [`Self::account_for_copy`] after it.
    ///
    /// # Errors
    /// [`VolumeError::PoolFull`] if the rest of the pool is kept for hosts.
    pub fn check_room_for_copy(&self) -> Result<(), VolumeError> {
        if self.0.space.admission().refuses_copies() {
            return Err(VolumeError::PoolFull);
        }
        Ok(())
    }

    /// Tells the pool what a background copy has added, if that could be too much.
    pub async fn account_for_copy(&self) -> Result<(), VolumeError> {
        let core = &self.0;
        let may_be_near_limit =
            core.space.admission() != Admission::Open || core.space.accounting.hides_open_bands();
        if core.is_serving() && may_be_near_limit && core.checkpoint.log_bytes() >= COPY_LOG_BYTES {
            Box::pin(checkpoint::run(core, Purpose::Ordinary)).await?;
        }
        Ok(())
    }
}

impl Space {
    pub(crate) fn pressure(&self) -> Option<Pressure> {
        self.pressure.get()
    }

    /// Returns whether that is a change.
    pub(super) fn set_pressure(&self, pressure: Pressure, now: Timestamp) -> bool {
        if pressure.admission != self.admission() {
            self.admission_since.set(Some(now));
        }
        self.pressure.replace(Some(pressure)) != Some(pressure)
    }

    #[inline]
    pub(crate) fn admission(&self) -> Admission {
        self.pressure()
            .map_or(Admission::Open, |pressure| pressure.admission)
    }

    /// Whether the pool asks its volumes to collect garbage. That begins before the pool is low on space.
    pub(crate) fn is_collecting(&self) -> bool {
        self.is_low()
            || self
                .pressure()
                .is_some_and(|pressure| pressure.collect_percent > 0)
    }

    pub(crate) fn is_short(&self) -> bool {
        self.pressure().is_some_and(|pressure| pressure.is_short)
    }

    /// Whether hosts of any volume of the pool have been waiting for bands.
    pub(crate) fn is_stalled(&self) -> bool {
        self.pressure()
            .is_some_and(|pressure| pressure.stall != Stall::None)
    }

    /// Whether a closed pool may be about to open. It counts its volumes for up to `counting_max`.
    pub(crate) fn may_open(&self, now: Timestamp, counting_max: Duration) -> bool {
        let is_within =
            |since: &Cell<Option<Timestamp>>, period| since.get().is_some_and(|at| now < at.after(period));
        is_within(&self.released_at, RELEASE_DELAY)
            || self.admission() == Admission::Counting && is_within(&self.admission_since, counting_max)
    }

    pub(crate) fn note_release(&self, now: Timestamp) {
        self.released_at.set(Some(now));
    }

    pub(crate) fn note_failure(&self, now: Timestamp) {
        self.failed_at.set(Some(now));
    }

    /// Whether the map's counts lack the garbage from the latest TRIMs.
    pub(crate) fn has_uncounted_trims(&self) -> bool {
        self.trims.get() != self.trims_counted.get()
    }

    /// Whether the pool as a whole is low on space.
    pub(crate) fn is_low(&self) -> bool {
        self.low.get()
    }

    /// Records whether the pool is low on space, and returns whether that has changed.
    pub(crate) fn set_low(&self, low: bool) -> bool {
        self.low.replace(low) != low
    }

    /// Returns a future that completes at the next [`Self::notify_freed`].
    pub(crate) fn freed(&self) -> Changed {
        self.freed.changed()
    }

    /// Makes refused band requests retry now.
    pub(crate) fn notify_freed(&self) {
        self.freed.notify();
    }

    /// Returns the number of visible TRIMs.
    pub(crate) fn trims(&self) -> u64 {
        self.trims.get()
    }

    /// Records that the map's counts reflect the first `trims` TRIMs.
    pub(crate) fn set_trims_counted(&self, trims: u64) {
        self.trims_counted.set(trims);
    }

    /// Asks compaction for space, after a band request was refused.
    pub(crate) fn request(&self) {
        self.wanted.set(true);
    }

    /// Whether compaction has been asked for space.
    pub(crate) fn is_wanted(&self) -> bool {
        self.wanted.get()
    }

    /// Records that compaction has seen the [request](Self::request).
    pub(crate) fn clear_request(&self) {
        self.wanted.set(false);
    }

    /// Records that a TRIM has become visible.
    pub(crate) fn count_trim(&self) {
        self.trims.set(self.trims.get() + 1);
    }
}
