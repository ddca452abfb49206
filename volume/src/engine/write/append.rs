//! The batcher: from what waits to stripes.
//!
//! A stripe is formed when a slot of the pipeline is free, from everything that waits or is about to arrive
//! ([`super::gathering`]): at depth 1 that is one block and m copies of it, at depth it is k wide. Of the shapes that carry
//! the blocks, the one that takes the fewest rows of its band per block is taken, and of equal ones the one that
//! writes fewer.
//!
//! Order: what waits is taken first come, first served, so a stripe never holds an older version of a block than
//! an earlier stripe of the same stream did, re-appended stripes aside.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use weft_block::BlockError;
use weft_buffer::{List, PooledFuture};
use weft_proto::band::BandPurpose;

use super::supply::NextBand;
use super::work::{BlockWork, Work, ZeroWork};
use super::{Core, Life};
use crate::band::BandState;
use crate::entry::ColumnSet;
use crate::format::header::{BLOCKS_MAX, StripeHeader};
use crate::seams::Timestamp;

/// One queue of work with the band it goes to. Host and internal work are apart because only the latter may use
/// the pool's reserve, and because blocks that survived a compaction should not lie among hot ones.
pub(crate) struct Stream {
    pub(crate) purpose: BandPurpose,
    pub(crate) queue: RefCell<VecDeque<Work>>,
    pub(crate) in_flight: Cell<usize>,
    pub(crate) in_flight_max: usize,
    pub(crate) current: RefCell<Option<Rc<BandState>>>,
    /// Granted and not opened yet.
    pub(crate) ready: RefCell<VecDeque<Rc<BandState>>>,
    /// A grant is being asked for.
    pub(crate) asking: Cell<bool>,
    /// Somebody looks in a moment whether drives are back.
    pub(crate) looking: Cell<bool>,
    /// The directory said that the pool has no space for this purpose.
    pub(crate) no_space: Cell<bool>,
    /// Since when work has waited for space.
    pub(crate) starved_since: Cell<Option<Timestamp>>,
    /// Bands granted so far.
    pub(crate) granted: Cell<u32>,
    /// Of them, those that were given back because too many of their drives were away.
    pub(crate) given_back: Cell<u32>,
    /// Since when none of those that are ready has been of use: their drives are away.
    pub(crate) useless_since: Cell<Option<Timestamp>>,
    /// When the last band was opened.
    pub(crate) opened_at: Cell<Timestamp>,
}

/// What a stripe would look like.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) w: u8,
    pub(crate) d: u32,
    pub(crate) blocks: usize,
}

impl Stream {
    pub(crate) fn new(purpose: BandPurpose, in_flight_max: usize) -> Self {
        Self {
            purpose,
            queue: RefCell::default(),
            in_flight: Cell::new(0),
            in_flight_max: in_flight_max.max(1),
            current: RefCell::default(),
            ready: RefCell::default(),
            asking: Cell::new(false),
            looking: Cell::new(false),
            no_space: Cell::new(false),
            starved_since: Cell::new(None),
            granted: Cell::new(0),
            given_back: Cell::new(0),
            useless_since: Cell::new(None),
            opened_at: Cell::new(Timestamp(0)),
        }
    }

    /// Ends everything that waits.
    pub(crate) fn fail_all(&self) {
        for work in self.queue.take() {
            work.fail(BlockError::NotReady);
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.in_flight.get() == 0 && self.queue.borrow().is_empty()
    }
}

impl Core {
    pub(crate) fn stream(&self, purpose: BandPurpose) -> &Stream {
        match purpose {
            BandPurpose::User => &self.host,
            BandPurpose::Internal => &self.internal,
        }
    }

    /// Adds work at the end of a queue.
    pub(crate) fn enqueue(&self, purpose: BandPurpose, work: Work) {
        if self.is_over() {
            work.fail(BlockError::NotReady);
            return;
        }
        self.stream(purpose).queue.borrow_mut().push_back(work);
        self.pump.notify();
    }

    /// Forms stripes for as long as the engine lives, and sees each to its end: they are too few, and too short-lived, for
    /// a task each.
    pub(crate) async fn append_loop(self: Rc<Self>) {
        let mut flights = Vec::new();
        while !self.is_over() {
            let mut pump = self.pump.changed();
            self.form_stripes(BandPurpose::Internal, &mut flights);
            let mut look = self.gather();
            if look.is_none() {
                self.form_stripes(BandPurpose::User, &mut flights);
            }
            poll_fn(|context| {
                // Asked first: the hosts of a stripe that ends now have their turn before the next one is formed.
                let pumped = match &mut look {
                    Some(look) => look.poll_unpin(context),
                    None => pump.poll_unpin(context),
                };
                flights.retain_mut(|flight| flight.poll_unpin(context).is_pending());
                pumped
            })
            .await;
        }
        join_all(flights).await;
    }

    /// What to wait for before the hosts' next stripe is formed, if more of it is likely to come.
    fn gather(&self) -> Option<PooledFuture<()>> {
        let (env, gathering) = (&self.seams.env, &self.gathering);
        match self.host.queue.borrow().len() {
            0 => {}
            BLOCKS_MAX.. => gathering.filled(),
            _ => {
                if gathering.goes_on(|| env.now())
                    && let Some(look) = env.look()
                {
                    return Some(look);
                }
                gathering.end();
            }
        }
        None
    }

    fn form_stripes(self: &Rc<Self>, purpose: BandPurpose, flights: &mut Vec<PooledFuture<()>>) {
        let stream = self.stream(purpose);
        while stream.in_flight.get() < stream.in_flight_max {
            self.drop_dead(stream);
            if stream.queue.borrow().is_empty() {
                return;
            }
            let (band, skipped, transfer) = match self.next_band(stream) {
                NextBand::Ready(band, skipped, transfer) => (band, skipped, transfer),
                NextBand::Wait => return,
                NextBand::Full => {
                    self.fail_or_divert(stream);
                    continue;
                }
            };
            let (blocks, zeroes) = waiting(stream, BLOCKS_MAX);
            let Some(plan) = plan(&band, skipped, transfer, blocks, zeroes) else {
                return;
            };
            let work = self.take(stream, plan.blocks);
            flights.extend(self.send_stripe(stream, &band, skipped, plan, work));
        }
    }

    /// Takes `blocks` blocks, and the zero records before the one after them, from the front of the queue.
    fn take(self: &Rc<Self>, stream: &Stream, blocks: usize) -> (List<BlockWork>, List<ZeroWork>) {
        let (blocks, zeroes) = waiting(stream, blocks);
        let parts = blocks + zeroes;
        let (mut blocks, mut zeroes, mut dead) = (List::with_capacity(blocks), List::new(), List::new());
        stream
            .queue
            .borrow_mut()
            .drain(..parts)
            .for_each(|work| match work {
                // Killed while it waited: a stripe formed now must not hold it.
                Work::Block(block) if block.target.is_dead() => dead.push(block),
                Work::Block(block) => blocks.push(block),
                Work::Zeroes(record) => zeroes.push(record),
            });
        for block in dead {
            self.block_dropped(block);
        }
        (blocks, zeroes)
    }

    /// Takes copies that are not wanted any more from the front of the queue.
    fn drop_dead(self: &Rc<Self>, stream: &Stream) {
        loop {
            let dead = {
                let mut queue = stream.queue.borrow_mut();
                match queue.front() {
                    Some(Work::Block(block)) if block.target.is_dead() => queue.pop_front(),
                    _ => None,
                }
            };
            match dead {
                Some(Work::Block(block)) => {
                    self.block_dropped(block);
                    // It may have been the last that a stripe was kept open for.
                    self.changed.notify();
                }
                _ => return,
            }
        }
    }

    /// The pool is full: a write at the front fails; a zero record goes on from the reserve. Before a move the host is
    /// told to repeat the write, at the next owner, who may find space.
    fn fail_or_divert(self: &Rc<Self>, stream: &Stream) {
        let Some(work) = stream.queue.borrow_mut().pop_front() else {
            return;
        };
        match work {
            Work::Block(block) if block.was_in.is_empty() => {
                if self.is_leaving() {
                    block.target.fail(BlockError::NotReady);
                } else {
                    self.counters.full.add(1);
                    block.target.fail(BlockError::CapacityExceeded);
                }
            }
            // What was in a stripe before is written all the same: it may have become durable already.
            work @ (Work::Block(_) | Work::Zeroes(_)) => {
                self.enqueue(BandPurpose::Internal, work);
            }
        }
    }

    /// What was in an abandoned stripe goes on from the reserve, while the pool grants hosts nothing: that stripe stays
    /// open until then, and H below it, for which the very checkpoint waits that would free space.
    pub(super) fn divert_promised(&self, stream: &Stream) {
        let promised: Vec<Work> = {
            // They stand at the front, where `abandon` puts them.
            let mut queue = stream.queue.borrow_mut();
            let count = queue.iter().take_while(|work| work.is_promised()).count();
            queue.drain(..count).collect()
        };
        for work in promised {
            self.enqueue(BandPurpose::Internal, work);
        }
    }

    /// Whether the volume is about to have another owner.
    pub(super) fn is_leaving(&self) -> bool {
        self.life.get() == Life::Quiescing
    }

    /// Whether new host work is accepted.
    pub(crate) fn accepts(&self) -> bool {
        self.life.get() == Life::Serving
    }
}

/// How much of the queue's front fits one header with no more than so many blocks, counted as blocks and zero records.
fn waiting(stream: &Stream, blocks_max: usize) -> (usize, usize) {
    let (mut blocks, mut zeroes) = (0, 0);
    for work in stream.queue.borrow().iter() {
        let next = match work {
            Work::Block(_) => (blocks + 1, zeroes),
            Work::Zeroes(_) => (blocks, zeroes + 1),
        };
        if next.0 > blocks_max || !StripeHeader::has_room(next.0, next.1) {
            break;
        }
        (blocks, zeroes) = next;
    }
    (blocks, zeroes)
}

/// The shape that takes the fewest rows of the band per block: those it writes, and its part of those beside it that
/// are too few columns for another such stripe, since the next one starts below them. A row that is lost costs a full
/// pool as much as one that is written. `None` when not even one row is free.
pub(crate) fn plan(
    band: &BandState,
    skipped: ColumnSet,
    transfer: u32,
    blocks: usize,
    zeroes: usize,
) -> Option<Plan> {
    let writer = band.writer.borrow();
    let m = band.geometry.m;
    if blocks == 0 {
        debug_assert!(zeroes > 0, "a stripe carries something");
        return (writer.room(1 + m, skipped)? >= 1).then_some(Plan {
            w: 1,
            d: 0,
            blocks: 0,
        });
    }
    let blocks = blocks.min(BLOCKS_MAX);
    let healthy = band.geometry.n() - skipped.count();
    // Wider than there are blocks it would only be padded.
    let w_max = band.geometry.k.min(healthy.checked_sub(m)?).min(blocks as u8);
    let mut best: Option<((u64, u64), Plan)> = None;
    for w in 1..=w_max {
        let room = writer.room(w + m, skipped).unwrap_or(0).min(transfer);
        let d = room.saturating_sub(1).min((blocks as u32).div_ceil(u32::from(w)));
        if d == 0 {
            continue;
        }
        let carried = blocks.min(d as usize * usize::from(w));
        // Per block, in 2^16ths. So many stripes of this width stand side by side.
        let abreast = healthy / (w + m);
        let per_block = |columns: u64| ((u64::from(d + 1) * columns) << 16) / carried as u64;
        let taken = per_block(u64::from(healthy)) / u64::from(abreast);
        let cost = (taken, per_block(u64::from(w + m)));
        let plan = Plan {
            w,
            d,
            blocks: carried,
        };
        if best.is_none_or(|(lowest, _)| cost < lowest) {
            best = Some((cost, plan));
        }
    }
    best.map(|(_, plan)| plan)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::band::tests::open_band;
    use weft_proto::band::ChunkSize;

    fn shape(blocks: usize) -> (u8, u32) {
        let band = open_band(ChunkSize::Mib8, 256);
        let plan = plan(&band, ColumnSet::NONE, 256, blocks, 0).unwrap();
        assert_eq!(plan.blocks, blocks);
        (plan.w, plan.d)
    }

    #[test]
    fn stripes_widen_with_what_waits() {
        assert_eq!(shape(1), (1, 1));
        assert_eq!(shape(4), (4, 1));
        assert_eq!(shape(32), (4, 8));
        assert_eq!(shape(128), (4, 32));
    }

    #[test]
    fn rows_that_no_other_stripe_can_use_are_counted() {
        // Two columns would be left beside two rows of w = 2; two stripes of w = 1 stand side by side.
        assert_eq!(shape(2), (1, 2));
        // 60 rows are written either way, and w = 3 leaves a column of 12.
        assert_eq!(shape(33), (4, 9));
        // Nobody could use the rows beside w = 3, but w = 4 takes them too, and fills them with zeroes.
        assert_eq!(shape(3), (3, 1));
        assert_eq!(shape(6), (3, 2));
    }

    #[test]
    fn zero_records_alone_are_copies_of_a_header() {
        assert_eq!(shape(3), (3, 1));
        let band = open_band(ChunkSize::Mib1, 256);
        let plan = plan(&band, ColumnSet::NONE, 256, 0, 3);
        assert_eq!(
            plan,
            Some(Plan {
                w: 1,
                d: 0,
                blocks: 0
            })
        );
    }
}
