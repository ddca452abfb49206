//! The write path, from a queued block to a durable stripe.
//!
//! [`host`] queues host commands after their [`preparation`], and [`root`] writes a checkpoint's root. [`append`] forms stripes from the queues of
//! two [`stream`]s, at a time that [`group_commit`] chooses. Each goes to a [`head`], whose bands [`band_prefetch`]
//! provides. [`encoding`] computes their shards, and [`in_flight`] writes them and enters their blocks into the map.
//! [`yielding`] sends the stripes of background work.
//!
//! With a fast tier, those stripes go there. The capacity tier gets only [`segment`]s: the copies of two more streams, and
//! the host writes that [`bypass`] sends.

mod admission;
mod append;
mod band_prefetch;
mod bypass;
mod cut;
mod encoding;
mod group_commit;
mod head;
mod host;
mod in_flight;
mod lookahead;
mod narrow;
mod packing;
mod preparation;
mod reservation;
mod root;
mod segment;
mod shard_writes;
mod strays;
mod stream;
mod vacate;
mod work;
mod yielding;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use weft_proto::band::{BandPurpose, Geometry, Tier};
use weft_proto::id::{BandId, Sequence, StripeNumber};
use weft_proto::units::BLOCK_BYTES;

use crate::band::BandState;
use crate::engine::shared::Core;
use crate::entry::ColumnSet;
use crate::seams::Timestamp;
use crate::settings::Settings;
use crate::stripes::StripeNumbers;
use crate::sync::Notify;

use band_prefetch::{next_band, request_band};
use group_commit::GroupCommit;
use head::{Head, HeadId};
use preparation::Preparation;
use segment::Segments;
use stream::Stream;

pub(super) use admission::admit;
pub(super) use append::{append_loop, enqueue};
pub(super) use band_prefetch::return_unused_bands;
pub(super) use cut::{hold, release, wait_for_writes_below};
pub(super) use host::{Part, submit};
pub(super) use reservation::{reserve_for_copies, return_idle_bands};
pub(super) use root::{wait_closed, write_root};
pub(super) use segment::{Route, enqueue_for_segment};
pub(super) use shard_writes::{split_into_writes, write_rows};
pub(super) use strays::return_stray_bands;
pub(super) use vacate::vacate;
pub(super) use work::{BlockWork, Delivery, Op, PageAppend, Target, Work, ZeroWork};

/// State of the write path.
pub(crate) struct WriteState {
    host: Stream,
    internal: Stream,
    segments: Segments,
    /// In the order of [`HeadId::ALL`].
    heads: [Head; HeadId::ALL.len()],
    group_commit: GroupCommit,
    preparation: Preparation,
    /// Host work that waits for the end of a [`hold`].
    held: RefCell<Option<Vec<Work>>>,
    /// Host work that [`admission`] has not passed yet, in its order.
    unadmitted: RefCell<VecDeque<Work>>,
    /// By how many bytes the overwrites in a closed pool have been longer than the blocks that they replace.
    overwrite_growth: Cell<i64>,
    /// The geometry of the last band that was granted in the volume's own pool.
    granted_geometry: Cell<Option<Geometry>>,
    /// Full bands that stay unsealed to carry the lease, while no head has another band that takes stripes.
    retired: RefCell<Vec<Rc<BandState>>>,
    /// Bands that [`vacate()`] is making the streams leave.
    vacating: RefCell<BTreeSet<BandId>>,
    numbers: RefCell<StripeNumbers>,
    /// The counter of the last sequence assigned.
    sequence_counter: Cell<u64>,
    /// When the last stripe completed. Every write being acknowledged was durable by then.
    completed_at: Cell<Timestamp>,
    /// Wakes the append loop.
    wakeup: Rc<Notify>,
    /// No host has written in this epoch, and no band is requested before it is needed.
    is_dormant: Cell<bool>,
    /// A task waits to return the host stream's surplus of bands.
    watches_surplus: Cell<bool>,
    /// A timer is running for the hosts' next stripe.
    is_delayed: Cell<bool>,
    taken: Cell<narrow::Taken>,
}

impl WriteState {
    #[cfg(test)]
    pub(crate) fn unopened_host_bands(&self) -> usize {
        self.head(HeadId::Host).ready.borrow().len()
    }

    pub(crate) fn new(settings: &Settings, geometry: Geometry) -> Self {
        Self {
            host: Stream::new(BandPurpose::User, settings.stripes_in_flight_max),
            internal: Stream::new(BandPurpose::Internal, settings.internal_stripes_in_flight_max),
            segments: Segments::new(settings, geometry),
            heads: HeadId::ALL.map(|id| match &settings.fast_tier {
                Some(fast) if !id.takes_segments() => Head::new(id, Tier::Fast, fast.geometry),
                _ => Head::new(id, Tier::Capacity, geometry),
            }),
            group_commit: GroupCommit::default(),
            preparation: Preparation::default(),
            held: RefCell::default(),
            unadmitted: RefCell::default(),
            overwrite_growth: Cell::new(0),
            granted_geometry: Cell::new(None),
            retired: RefCell::default(),
            vacating: RefCell::default(),
            numbers: RefCell::default(),
            sequence_counter: Cell::new(0),
            completed_at: Cell::new(Timestamp(0)),
            wakeup: Rc::default(),
            is_dormant: Cell::new(settings.starts_with_one_band),
            watches_surplus: Cell::new(false),
            is_delayed: Cell::new(false),
            taken: Cell::default(),
        }
    }

    fn stream(&self, purpose: BandPurpose) -> &Stream {
        match purpose {
            BandPurpose::User | BandPurpose::Overdue => &self.host,
            BandPurpose::Internal | BandPurpose::Relocation => &self.internal,
        }
    }

    fn head(&self, id: HeadId) -> &Head {
        &self.heads[id as usize]
    }

    /// Returns the heads that take new data.
    fn host_heads(&self) -> impl Iterator<Item = &Head> {
        self.heads.iter().filter(|head| head.id.purpose().is_for_hosts())
    }

    fn streams(&self) -> [&Stream; 4] {
        [
            &self.host,
            &self.internal,
            &self.segments.inbound,
            &self.segments.compacted,
        ]
    }

    /// Returns the stream whose stripes `head` takes.
    fn stream_of(&self, head: &Head) -> &Stream {
        match head.id {
            HeadId::Host | HeadId::Narrow => &self.host,
            HeadId::Internal => &self.internal,
            HeadId::Inbound => &self.segments.inbound,
            HeadId::Compacted => &self.segments.compacted,
        }
    }

    /// Makes the append loop check whether it can form a stripe.
    pub(crate) fn wake(&self) {
        self.wakeup.notify();
    }

    /// Fails all queued work, for an engine that stops.
    pub(crate) fn fail_queued(&self) {
        self.streams().into_iter().for_each(Stream::fail_all);
        self.preparation.fail_all();
        for work in self
            .held
            .take()
            .into_iter()
            .flatten()
            .chain(self.unadmitted.take())
        {
            work.fail(weft_block::BlockError::NotReady);
        }
    }

    /// Tells group commit that a host has sent a read where it might have sent a write.
    pub(crate) fn note_host_read(&self) {
        self.group_commit.replaced();
    }

    /// Whether no work is queued or in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.streams().into_iter().all(Stream::is_idle)
            && self.preparation.is_empty()
            && self.held.borrow().is_none()
            && self.unadmitted.borrow().is_empty()
    }

    /// Whether stripes are waiting for offline drives.
    pub(crate) fn lacks_columns(&self) -> bool {
        self.streams().iter().any(|stream| stream.recheck_scheduled.get())
    }

    /// Returns the last stripe number assigned.
    pub(crate) fn last_stripe(&self) -> StripeNumber {
        self.numbers.borrow().last()
    }

    /// Returns the highest number up to which all stripes are closed.
    pub(crate) fn closed_through(&self) -> StripeNumber {
        self.numbers.borrow().closed_through()
    }

    /// Records that the epoch's final root has been captured.
    pub(crate) fn set_final(&self) {
        self.numbers.borrow_mut().set_final();
    }

    /// Returns the last stripe that re-appended parts of an abandoned one.
    pub(crate) fn last_reappending_stripe(&self) -> StripeNumber {
        self.numbers.borrow().reappended()
    }

    /// Returns the number of bands granted to the host stream.
    pub(crate) fn host_bands_granted(&self) -> u32 {
        self.host_heads().map(|head| head.granted.get()).sum()
    }

    /// Returns when the host stream last opened a band.
    pub(crate) fn host_band_opened_at(&self) -> Timestamp {
        let times = self.host_heads().map(|head| head.opened_at.get());
        times.fold(Timestamp(0), Timestamp::max)
    }

    /// Does [`Self::host_band_opened_at`] for the fast tier alone.
    pub(crate) fn fast_band_opened_at(&self) -> Timestamp {
        self.head(HeadId::Host).opened_at.get()
    }

    /// Whether the fast pool has refused the last request of a head.
    pub(crate) fn lacks_fast_space(&self) -> bool {
        self.heads
            .iter()
            .any(|head| head.tier == Tier::Fast && head.no_space.get())
    }

    /// Returns how much data to queue at once, so that no segment has to wait for more.
    pub(crate) fn segment_bytes(&self) -> usize {
        self.segments.full_bytes()
    }

    /// Whether host writes are waiting for space in the volume's own pool.
    pub(crate) fn is_host_waiting_for_space(&self) -> bool {
        self.host.starved_since.get().is_some()
    }

    /// Returns for how long host writes have been waiting for a band.
    pub(crate) fn host_wait(&self, now: Timestamp) -> Duration {
        self.host
            .starved_since
            .get()
            .map_or(Duration::ZERO, |since| now.since(since))
    }

    /// Returns the drive space that hosts can write without another grant.
    pub(crate) fn host_room_bytes(&self) -> u64 {
        let room = |band: Rc<BandState>| {
            let rows = band.writer.borrow().rows_left(band.geometry.n(), ColumnSet::NONE);
            u64::from(rows) * u64::from(band.geometry.n()) * BLOCK_BYTES as u64
        };
        self.host_heads().flat_map(Head::bands).map(room).sum()
    }

    /// Whether the pool has refused the internal stream's last request.
    pub(crate) fn lacks_internal_space(&self) -> bool {
        self.head(HeadId::Internal).no_space.get()
    }

    /// Returns the geometry of the last band that was granted.
    pub(crate) fn granted_geometry(&self) -> Option<Geometry> {
        self.granted_geometry.get()
    }

    pub(crate) fn queued_host_parts(&self) -> usize {
        self.host.queue.borrow().len() + self.unadmitted.borrow().len() + self.preparation.len()
    }

    pub(crate) fn stripes_in_flight(&self) -> usize {
        self.streams().iter().map(|stream| stream.in_flight.get()).sum()
    }

    /// Returns the bands that are not sealed, without visiting the band table: it may hold tens of thousands.
    pub(crate) fn unsealed_bands(&self) -> impl Iterator<Item = Rc<BandState>> {
        let of_heads = self.heads.iter().flat_map(Head::bands);
        of_heads.chain(self.retired.borrow().clone())
    }
}

/// Requests a band for a stream in the background, ahead of its first write.
pub(crate) fn prefetch_band(core: &Rc<Core>, purpose: BandPurpose) {
    request_band(core, core.write.head(HeadId::of(purpose)));
}

/// Opens or requests a band for the internal stream, as if it had a stripe to write.
pub(crate) fn open_internal_band(core: &Rc<Core>) {
    next_band(core, core.write.head(HeadId::Internal));
}

/// Assigns the next sequence. Sequences never repeat: the epoch belongs to this engine, and the counter only grows.
pub(crate) fn next_sequence(core: &Core) -> Sequence {
    let counter = core.write.sequence_counter.get() + 1;
    core.write.sequence_counter.set(counter);
    Sequence {
        epoch: core.epoch,
        counter,
    }
}

/// Returns the last sequence assigned.
pub(crate) fn last_sequence(core: &Core) -> Sequence {
    Sequence {
        epoch: core.epoch,
        counter: core.write.sequence_counter.get(),
    }
}

#[cfg(test)]
pub(super) mod test_hooks;
