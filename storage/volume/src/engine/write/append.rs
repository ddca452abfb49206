//! Forms stripes from queued work.
//!
//! A stripe is formed when a pipeline slot is free, from all work that is queued or about to arrive
//! ([`super::group_commit`]). At queue depth 1 that is one block and m copies of it; at higher depths the stripe is k
//! wide. Of the shapes that can carry the blocks, the one that uses the fewest band rows per block wins, and on a tie
//! the one that writes less.
//!
//! Each queue is FIFO, so a stripe never holds an older version of a block than an earlier stripe of the same stream.
//! Stripes that re-append an abandoned one are the exception.

use std::future::poll_fn;
use std::rc::Rc;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use weft_block::BlockError;
use weft_buffer::{List, PooledFuture};
use weft_proto::band::BandPurpose;
use weft_proto::units::BLOCK_BYTES;

use super::band_prefetch::{NextBand, next_band};
use super::bypass::{self, Bypass};
use super::head::HeadId;
use super::in_flight::{discard_copy, send_stripe};
use super::stream::Stream;
use super::work::{BlockWork, Work, ZeroWork};
use super::{narrow, packing, segment};
use crate::band::BandState;
use crate::engine::compaction;
use crate::engine::shared::Core;
use crate::entry::ColumnSet;
use crate::format::header::{BLOCKS_MAX, StripeHeader};
use crate::seams::Timestamp;

/// Blocks per shard beyond which a stripe without parity grows in width. A header then costs an eighth. Guessed.
const SHARD_BLOCKS_WITHOUT_PARITY: usize = 8;

/// The shape of a planned stripe, and the number of blocks that it carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Plan {
    pub(super) w: u8,
    pub(super) d: u32,
    pub(super) blocks: usize,
}

/// Appends `work` to a stream's queue, or fails it if the engine has stopped.
pub(crate) fn enqueue(core: &Core, purpose: BandPurpose, work: Work) {
    if core.is_stopped() {
        work.fail(BlockError::NotReady);
        return;
    }
    core.write.stream(purpose).queue.borrow_mut().push_back(work);
    core.write.wake();
}

/// Forms stripes until the engine stops, and polls each to completion. Stripes are too few and too short-lived to be
/// worth a task each.
pub(crate) async fn append_loop(core: Rc<Core>) {
    let mut in_flight = Vec::new();
    while !core.is_stopped() {
        let mut wakeup = core.write.wakeup.changed();
        form_stripes(&core, BandPurpose::Internal, &mut in_flight);
        if core.has_fast_tier() {
            segment::form_segments(&core, &mut in_flight);
        }
        let mut more_writes = poll_for_more_writes(&core);
        if more_writes.is_none() {
            form_stripes(&core, BandPurpose::User, &mut in_flight);
        }
        poll_fn(|context| {
            // Polled before the stripes, so that the hosts of a stripe that completes now run before the next stripe is
            // formed.
            let woken = match &mut more_writes {
                Some(more_writes) => more_writes.poll_unpin(context),
                None => wakeup.poll_unpin(context),
            };
            in_flight.retain_mut(|stripe| stripe.poll_unpin(context).is_pending());
            woken
        })
        .await;
    }
    join_all(in_flight).await;
}

/// Returns a future to await before forming the next host stripe, if more writes are likely to join it.
fn poll_for_more_writes(core: &Core) -> Option<PooledFuture<()>> {
    let (env, group_commit) = (&core.deps.env, &core.write.group_commit);
    match core.write.host.queue.borrow().len() {
        0 => {}
        BLOCKS_MAX.. => group_commit.filled(),
        _ => {
            if group_commit.keeps_polling(|| env.now())
                && let Some(poll) = env.next_poll()
            {
                return Some(poll);
            }
            group_commit.end();
        }
    }
    None
}

fn form_stripes(core: &Rc<Core>, purpose: BandPurpose, in_flight: &mut Vec<PooledFuture<()>>) {
    let stream = core.write.stream(purpose);
    let head = core.write.head(HeadId::of(purpose));
    while stream.in_flight.get() < stream.in_flight_max {
        drop_superseded(core, stream);
        if stream.queue.borrow().is_empty() {
            return;
        }
        if purpose == BandPurpose::User && waits_for_preparation(core, stream) {
            return;
        }
        let may_bypass = purpose == BandPurpose::User && core.has_fast_tier();
        if may_bypass {
            match bypass::send_large_writes(core, in_flight) {
                Bypass::Progress => continue,
                Bypass::Wait => return,
                Bypass::Declined => {}
            }
        }
        if purpose == BandPurpose::User
            && let Some(due) = compaction::delays_hosts_until(core, head.tier)
        {
            return wake_at(core, due);
        }
        let (blocks, zeroes, is_packed) = count_queued(stream, BLOCKS_MAX);
        let reappends = stream.queue.borrow().front().is_some_and(Work::is_reappend);
        // The bands of a fast tier are emptied in their order, whatever they hold.
        let is_narrow =
            !may_bypass && HeadId::choose(purpose, head.geometry, blocks, reappends) == HeadId::Narrow;
        let next = is_narrow.then(|| narrow::next_band(core)).flatten();
        let (band, skipped, transfer) = match next.unwrap_or_else(|| next_band(core, head)) {
            NextBand::Ready(band, skipped, transfer) => (band, skipped, transfer),
            NextBand::Wait if may_bypass && bypass::spill(core, in_flight) == Bypass::Progress => continue,
            NextBand::Wait => return,
            NextBand::Full => {
                fail_or_divert(core, stream);
                continue;
            }
        };
        let plan = match is_packed {
            false => plan_stripe(&band, skipped, transfer, blocks, zeroes),
            true => {
                let lengths = queued_lengths(stream, blocks);
                choose_shape(&band, skipped, transfer, blocks, |w, d_max| {
                    packing::fit(&lengths, w, d_max)
                })
            }
        };
        let Some(plan) = plan else {
            return;
        };
        let work = dequeue(core, stream, plan.blocks);
        in_flight.extend(send_stripe(core, stream, &band, skipped, plan, work));
        if purpose == BandPurpose::User {
            let taken = u64::from(plan.w + band.geometry.m) * u64::from(plan.d + 1);
            compaction::charge(core, head.tier, taken);
            narrow::note_stripe(core, &band, taken, is_narrow);
        }
    }
}

/// Whether the hosts' next stripe waits for blocks that have arrived, and that other threads are preparing.
fn waits_for_preparation(core: &Core, stream: &Stream) -> bool {
    let preparation = &core.write.preparation;
    let queue = stream.queue.borrow();
    // Writes bypass a fast tier only if there are enough of them for a segment.
    let waits = (queue.len() < BLOCKS_MAX || core.has_fast_tier())
        && preparation.is_worth_waiting_for()
        && !queue.front().is_some_and(Work::is_reappend);
    if !waits {
        preparation.stop_waiting();
    }
    waits
}

/// Wakes the append loop when the hosts' next stripe is due.
fn wake_at(core: &Rc<Core>, due: Timestamp) {
    if core.write.is_delayed.replace(true) {
        return;
    }
    core.counters.write_delays.record(due.since(core.deps.env.now()));
    core.spawn_with(|core| async move {
        core.deps.env.sleep_until(due).await;
        core.write.is_delayed.set(false);
        core.write.wake();
    });
}

/// Dequeues `blocks` blocks, and the zero records that precede the next block.
fn dequeue(core: &Rc<Core>, stream: &Stream, blocks: usize) -> (List<BlockWork>, List<ZeroWork>) {
    let (blocks, zeroes, _) = count_queued(stream, blocks);
    dequeue_parts(core, stream, blocks + zeroes)
}

/// Dequeues so many blocks and zero records.
pub(super) fn dequeue_parts(
    core: &Rc<Core>,
    stream: &Stream,
    parts: usize,
) -> (List<BlockWork>, List<ZeroWork>) {
    let mut blocks = List::with_capacity(parts);
    let mut zeroes = List::new();
    let mut dead = List::new();
    stream
        .queue
        .borrow_mut()
        .drain(..parts)
        .for_each(|work| match work {
            // Superseded while queued: a stripe formed now must not hold it.
            Work::Block(block) if block.target.is_superseded() => dead.push(block),
            Work::Block(block) => blocks.push(block),
            Work::Zeroes(record) => zeroes.push(record),
        });
    for block in dead {
        discard_copy(core, block);
    }
    (blocks, zeroes)
}

/// Removes superseded copies from the front of the queue.
fn drop_superseded(core: &Rc<Core>, stream: &Stream) {
    loop {
        let dead = {
            let mut queue = stream.queue.borrow_mut();
            match queue.front() {
                Some(Work::Block(block)) if block.target.is_superseded() => queue.pop_front(),
                _ => None,
            }
        };
        match dead {
            Some(Work::Block(block)) => {
                discard_copy(core, block);
                // The copy may have been the last part that kept an abandoned stripe open.
                core.changed.notify();
            }
            _ => return,
        }
    }
}

/// Handles the front of the queue when the pool is full: a write fails, and a zero record goes to the internal stream,
/// which may use the reserve.
pub(super) fn fail_or_divert(core: &Rc<Core>, stream: &Stream) {
    let Some(work) = stream.queue.borrow_mut().pop_front() else {
        return;
    };
    match work {
        Work::Block(block) if block.abandoned_in.is_empty() => {
            core.space.note_failure(core.deps.env.now());
            refuse(core, &block);
        }
        // A block of an abandoned stripe must be written anyway: it may already be durable.
        work @ (Work::Block(_) | Work::Zeroes(_)) => {
            enqueue(core, BandPurpose::Internal, work);
        }
    }
}

/// Fails a write for lack of space. During a planned move the host is told to retry, since the next owner may find space.
pub(super) fn refuse(core: &Core, block: &BlockWork) {
    if let super::Target::Copy(live) = &block.target {
        core.compaction.copies().unregister(&live.copy);
    }
    if core.is_quiescing() {
        block.target.fail(BlockError::NotReady);
    } else {
        core.counters.full.add(1);
        block.target.fail(BlockError::CapacityExceeded);
    }
}

/// Moves the parts of abandoned stripes to the internal stream while the pool grants hosts nothing. An abandoned stripe
/// holds `closed_through` back until they are written, and the checkpoint that would free space waits for that.
pub(super) fn divert_reappends(core: &Core, stream: &Stream) {
    let reappends: Vec<Work> = {
        // `abandon_stripe` puts them at the front.
        let mut queue = stream.queue.borrow_mut();
        let count = queue.iter().take_while(|work| work.is_reappend()).count();
        queue.drain(..count).collect()
    };
    for work in reappends {
        enqueue(core, BandPurpose::Internal, work);
    }
}

/// Counts the blocks and zero records at the front of the queue that fit one header, up to `blocks_max` blocks. Also
/// returns whether one of these blocks is compressed.
fn count_queued(stream: &Stream, blocks_max: usize) -> (usize, usize, bool) {
    count_parts(stream.queue.borrow().iter().map(Work::length), blocks_max)
}

/// Does [`count_queued`] for parts that are given by their [`Work::length`].
#[inline]
pub(super) fn count_parts(
    parts: impl Iterator<Item = Option<usize>>,
    blocks_max: usize,
) -> (usize, usize, bool) {
    let (mut blocks, mut zeroes, mut is_packed) = (0, 0, false);
    for part in parts {
        let next = match part {
            Some(length) => (blocks + 1, zeroes, is_packed || length < BLOCK_BYTES),
            None => (blocks, zeroes + 1, is_packed),
        };
        if next.0 > blocks_max || !StripeHeader::has_room_if(next.2, next.0, next.1) {
            break;
        }
        (blocks, zeroes, is_packed) = next;
    }
    (blocks, zeroes, is_packed)
}

/// Returns the stored lengths of the first `blocks` blocks of the queue.
fn queued_lengths(stream: &Stream, blocks: usize) -> List<usize> {
    let queue = stream.queue.borrow();
    queue.iter().filter_map(Work::length).take(blocks).collect()
}

/// Plans a stripe of uncompressed blocks and zero records. Returns `None` if no row is free.
pub(super) fn plan_stripe(
    band: &BandState,
    skipped: ColumnSet,
    transfer: u32,
    blocks: usize,
    zeroes: usize,
) -> Option<Plan> {
    if blocks == 0 {
        debug_assert!(zeroes > 0, "a stripe carries something");
        return (band.writer.borrow().room(1 + band.geometry.m, skipped)? >= 1).then_some(Plan {
            w: 1,
            d: 0,
            blocks: 0,
        });
    }
    let blocks = blocks.min(BLOCKS_MAX);
    choose_shape(band, skipped, transfer, blocks, |w, d_max| {
        let d = d_max.min((blocks as u32).div_ceil(u32::from(w)));
        (d, blocks.min(d as usize * usize::from(w)))
    })
}

/// Chooses the shape that uses the fewest band rows per block. That counts the rows written, and a share of the
/// adjacent columns that are too few for another such stripe: the next stripe starts below them, and a wasted row costs
/// a full pool as much as a written one. `fit` is as [`packing::fit`].
fn choose_shape(
    band: &BandState,
    skipped: ColumnSet,
    transfer: u32,
    blocks: usize,
    fit: impl Fn(u8, u32) -> (u32, usize),
) -> Option<Plan> {
    let writer = band.writer.borrow();
    let m = band.geometry.m;
    let healthy = band.geometry.n() - skipped.count();
    // A stripe wider than the number of blocks would only be padded.
    let w_max = band.geometry.k.min(healthy.checked_sub(m)?).min(blocks as u8);
    // Without parity one deep shard would always be cheapest, but it uses one drive and has one header.
    let w_wanted = match m {
        0 => blocks.div_ceil(SHARD_BLOCKS_WITHOUT_PARITY).max(2) as u8,
        _ => 1,
    };
    let mut best: Option<((u8, u64, u64), Plan)> = None;
    for w in 1..=w_max {
        let room = writer.room(w + m, skipped).unwrap_or(0).min(transfer);
        if room <= 1 {
            continue;
        }
        let (d, carried) = fit(w, room - 1);
        // Costs are per block, in units of 2^-16. `abreast` stripes of this width fit side by side.
        let abreast = healthy / (w + m);
        let per_block = |columns: u64| ((u64::from(d + 1) * columns) << 16) / carried as u64;
        let taken = per_block(u64::from(healthy)) / u64::from(abreast);
        let cost = (w_wanted.saturating_sub(w), taken, per_block(u64::from(w + m)));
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
        let plan = plan_stripe(&band, ColumnSet::NONE, 256, blocks, 0).unwrap();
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
        // No stripe could use the column beside w = 3, but w = 4 uses it too, and fills it with zeroes.
        assert_eq!(shape(3), (3, 1));
        assert_eq!(shape(6), (3, 2));
    }

    #[test]
    fn zero_records_alone_are_copies_of_a_header() {
        assert_eq!(shape(3), (3, 1));
        let band = open_band(ChunkSize::Mib1, 256);
        let plan = plan_stripe(&band, ColumnSet::NONE, 256, 0, 3);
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
