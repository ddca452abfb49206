//! Compaction: turns dead blocks into free bands.
//!
//! [`policy`] decides when to empty bands, and [`shortage`] does while the pool is short of them. [`victims`]
//! chooses the bands, and [`pacing`] keeps the work in step with hosts. [`relocation`] lists their blocks, [`liveness`] looks
//! them up, and [`copier`] moves the live ones, which [`copies`] guards against concurrent overwrites. [`on_request`]
//! relocates for healing and scrub, and [`scans`] for hosts that read sequentially. [`destage`] empties a fast tier.
//! [`references`] moves blocks to and from the pool's store.

mod copier;
mod copies;
mod destage;
mod liveness;
mod on_request;
mod pacing;
mod policy;
mod references;
mod relocation;
mod scans;
mod shortage;
mod victims;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use weft_proto::id::BandId;

use crate::seams::Timestamp;
use crate::sync::{Changed, Notify};

use copies::Copies;

pub(super) use copies::LiveBlock;
pub(super) use destage::destage_loop;
pub(super) use on_request::{empty_band, relocate_readable, salvage};
#[cfg(test)]
pub(super) use pacing::Credit;
pub(super) use pacing::{charge, delays_hosts_until, lacks_space, need};
pub(super) use policy::compaction_loop;
pub(super) use references::{enter_references, replace_references};
pub(super) use relocation::{blocks_outside, mark_emptied, repair};
#[cfg(test)]
pub(super) use relocation::{relocate_band, relocate_bands};
pub(super) use scans::note_read;

/// State of compaction and repair.
pub(crate) struct CompactionState {
    /// Wakes the compaction loop.
    wakeup: Rc<Notify>,
    /// The compaction loop is working.
    busy: Cell<bool>,
    /// Relocations on request that are running.
    requests: Cell<usize>,
    /// The whole map is not merged again for hidden garbage before this time.
    next_whole_merge: Cell<Timestamp>,
    /// The bands that compaction has tried to empty. The compaction loop removes those that were freed.
    bands: RefCell<BTreeMap<BandId, Progress>>,
    copies: Copies,
    pacing: pacing::Pacing,
    fast_pacing: pacing::Pacing,
    scans: scans::Scans,
}

/// The outcome of attempts to empty one band.
#[derive(Clone, Copy)]
struct Progress {
    /// No live block is left in the band.
    is_emptied: bool,
    /// Background compaction skips the band until this time.
    retry_at: Timestamp,
}

impl Progress {
    const NONE: Self = Self {
        is_emptied: false,
        retry_at: Timestamp(0),
    };
}

impl CompactionState {
    pub(crate) fn new() -> Self {
        Self {
            wakeup: Rc::default(),
            busy: Cell::new(false),
            requests: Cell::new(0),
            next_whole_merge: Cell::new(Timestamp(0)),
            bands: RefCell::default(),
            copies: Copies::default(),
            pacing: pacing::Pacing::new(),
            fast_pacing: pacing::Pacing::new(),
            scans: scans::Scans::default(),
        }
    }

    /// Makes the compaction loop check for work, for example because a band was sealed or space is short.
    pub(crate) fn wake(&self) {
        self.wakeup.notify();
    }

    /// Returns a future that completes at the next [`Self::wake`].
    pub(crate) fn woken(&self) -> Changed {
        self.wakeup.changed()
    }

    /// Whether no band is being emptied and no block relocated.
    pub(crate) fn is_idle(&self) -> bool {
        !self.busy.get() && self.requests.get() == 0 && self.copies.is_empty()
    }

    /// Returns the registry of blocks being relocated, which the write path must keep up to date.
    pub(crate) fn copies(&self) -> &Copies {
        &self.copies
    }

    fn progress(&self, band: BandId) -> Progress {
        self.bands.borrow().get(&band).copied().unwrap_or(Progress::NONE)
    }

    fn update_progress(&self, band: BandId, update: impl FnOnce(&mut Progress)) {
        update(self.bands.borrow_mut().entry(band).or_insert(Progress::NONE));
    }
}
