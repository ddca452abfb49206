//! Tracks whether space can be reclaimed, between the write path, checkpoints and compaction.
//!
//! When the pool has no space, compaction may still turn garbage into space. Writes that need space fail only after a
//! search has freed nothing. A TRIM or a freed band allows a new search.

use std::cell::Cell;
use std::rc::Rc;

use crate::sync::{Changed, Notify};

/// State of the search for space.
#[derive(Default)]
pub(crate) struct Space {
    wanted: Cell<bool>,
    exhausted: Cell<bool>,
    /// Number of visible TRIMs. `trims_counted` of them are in a run of the map, and so in its counts.
    trims: Cell<u64>,
    trims_counted: Cell<u64>,
    /// The pool as a whole is low on space.
    low: Cell<bool>,
    /// Notified when bands of this volume were freed.
    freed: Rc<Notify>,
}

impl Space {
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

    /// Ends a search, which has `found` space or not.
    pub(crate) fn end_search(&self, found: bool) {
        self.wanted.set(false);
        // The search has not seen the garbage from the latest TRIMs.
        let has_uncounted_trims = self.trims.get() != self.trims_counted.get();
        self.exhausted.set(!found && !has_uncounted_trims);
    }

    /// Allows a new search, after a TRIM, a grant or a freed band.
    pub(crate) fn allow_search(&self) {
        self.exhausted.set(false);
    }

    /// Records that a TRIM has become visible.
    pub(crate) fn count_trim(&self) {
        self.trims.set(self.trims.get() + 1);
        self.allow_search();
    }

    /// Whether the last search found nothing, and nothing has changed since.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.exhausted.get()
    }
}
