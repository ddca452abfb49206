//! The queue and the bands of one append stream.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;

use weft_block::BlockError;
use weft_proto::band::BandPurpose;

use super::work::Work;
use crate::band::BandState;
use crate::seams::Timestamp;

/// A queue of work and the bands that it is appended to. Host and internal work have separate streams because only
/// internal work may use the pool's reserve, and because blocks that survived compaction should not lie among hot ones.
pub(super) struct Stream {
    pub(super) purpose: BandPurpose,
    pub(super) queue: RefCell<VecDeque<Work>>,
    pub(super) in_flight: Cell<usize>,
    pub(super) in_flight_max: usize,
    pub(super) current: RefCell<Option<Rc<BandState>>>,
    /// Bands that are granted and not yet opened.
    pub(super) ready: RefCell<VecDeque<Rc<BandState>>>,
    /// A band request to the directory is in flight.
    pub(super) requesting: Cell<bool>,
    /// Number of calls for a grant so far.
    pub(super) grant_calls: Cell<u64>,
    /// The number of the call that has no reply yet. `None` also while a refused request waits to be repeated.
    pub(super) pending_grant: Cell<Option<u64>>,
    /// A timer is running that wakes the append loop to check whether drives are back.
    pub(super) recheck_scheduled: Cell<bool>,
    /// The directory refused the last request for lack of space.
    pub(super) no_space: Cell<bool>,
    /// When queued work started to wait for space.
    pub(super) starved_since: Cell<Option<Timestamp>>,
    /// Number of bands granted so far.
    pub(super) granted: Cell<u32>,
    /// Number of granted bands that were returned because too many of their drives were offline.
    pub(super) returned: Cell<u32>,
    /// Since when no ready band has had enough drives online to take a stripe.
    pub(super) unusable_since: Cell<Option<Timestamp>>,
    /// When the last band was opened.
    pub(super) opened_at: Cell<Timestamp>,
    /// Unopened bands to hold.
    pub(super) ahead: Cell<u32>,
}

impl Stream {
    pub(super) fn new(purpose: BandPurpose, in_flight_max: usize) -> Self {
        Self {
            purpose,
            queue: RefCell::default(),
            in_flight: Cell::new(0),
            in_flight_max: in_flight_max.max(1),
            current: RefCell::default(),
            ready: RefCell::default(),
            requesting: Cell::new(false),
            grant_calls: Cell::new(0),
            pending_grant: Cell::new(None),
            recheck_scheduled: Cell::new(false),
            no_space: Cell::new(false),
            starved_since: Cell::new(None),
            granted: Cell::new(0),
            returned: Cell::new(0),
            unusable_since: Cell::new(None),
            opened_at: Cell::new(Timestamp(0)),
            ahead: Cell::new(1),
        }
    }

    /// Fails all queued work with [`BlockError::NotReady`].
    pub(super) fn fail_all(&self) {
        for work in self.queue.take() {
            work.fail(BlockError::NotReady);
        }
    }

    /// Returns its open band, and those that are ready.
    pub(super) fn bands(&self) -> impl Iterator<Item = Rc<BandState>> + use<> {
        self.current
            .borrow()
            .clone()
            .into_iter()
            .chain(self.ready.borrow().clone())
    }

    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.get() == 0 && self.queue.borrow().is_empty()
    }
}
