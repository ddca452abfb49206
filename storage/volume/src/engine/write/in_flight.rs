//! Stripes in flight: each is encoded, written to w+m drives, and then completed, or abandoned when a column fails.
//!
//! A stripe is complete when it is durable on every column. Only then do its blocks become visible and its writes get
//! acknowledged. An abandoned stripe keeps its number open until each of its parts (blocks and zero records) has been
//! written again in a complete stripe.

use std::cell::Cell;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt as _;
use weft_block::BlockError;
use weft_buffer::{List, PooledFuture};
use weft_proto::band::{BandPurpose, RootPointer};
use weft_proto::deliberate::{Bug, planted};
use weft_proto::id::{DriveId, StripeNumber};
use weft_proto::units::BLOCK_BYTES;

use super::append::Plan;
use super::encoding::{Encoding, Shard};
use super::shard_writes::{ShardCompletion, ShardWrites};
use super::stream::Stream;
use super::work::{Abandoned, BlockWork, Delivery, Target, Work, ZeroWork};
use super::{packing, yielding};
use crate::band::{BandState, Reservation};
use crate::engine::compaction::LiveBlock;
use crate::engine::shared::{Core, State};
use crate::engine::space::accounting;
use crate::engine::{background, checkpoint, health, zones};
use crate::entry::{ColumnSet, MapEntry};
use crate::format::header::{BlockRecord, StripeHeader, ZeroRecord, position};
use crate::format::packing::Position;
use crate::metrics::SentBytes;
use crate::seams::Timestamp;
use crate::sync::{StallTimer, yield_now};

/// From this many blocks on, a stripe's data shards are submitted before its parity is computed. The parity then takes
/// several microseconds to compute, which is more than two extra event-loop iterations. Guessed.
const DATA_FIRST_BLOCKS: usize = 32;

/// A stripe that has been submitted to its drives.
pub(super) struct InFlightStripe {
    number: StripeNumber,
    band: Rc<BandState>,
    /// Identifies the stream that takes the stripe's parts back if the stripe is abandoned.
    purpose: BandPurpose,
    reservation: Reservation,
    d: u32,
    blocks: List<BlockWork>,
    zeroes: List<ZeroWork>,
    positions: List<Position>,
}

/// Submits one stripe with the shape of `plan`, unless there is no block and no zero record. The caller must poll the
/// returned future to completion.
#[must_use]
pub(super) fn send_stripe(
    core: &Rc<Core>,
    stream: &Stream,
    band: &Rc<BandState>,
    skipped: ColumnSet,
    plan: Plan,
    (blocks, zeroes): (List<BlockWork>, List<ZeroWork>),
) -> Option<PooledFuture<()>> {
    if blocks.is_empty() && zeroes.is_empty() {
        return None;
    }
    // If all blocks were superseded, the zero records go out alone as copies of a header, whatever the plan says.
    let (w, d) = if blocks.is_empty() {
        (1, 0)
    } else {
        (plan.w, plan.d)
    };
    let (stripe, encoding) = form_stripe(core, stream.purpose, band, skipped, (w, d), (blocks, zeroes));
    stream.in_flight.set(stream.in_flight.get() + 1);
    if stripe.yields() {
        return Some(PooledFuture::new(yielding::write(
            Rc::clone(core),
            stripe,
            encoding,
        )));
    }
    let mut writes = ShardWrites::with_capacity(usize::from(w + band.geometry.m));
    send_shards(core, &stripe, encoding.data(), &mut writes);

    if encoding.computes_parity() && core.deps.env.hands_over(stripe.blocks.len() >= DATA_FIRST_BLOCKS) {
        let (job, loan) = encoding.lend();
        core.deps.env.hand_over(job);
        let core = Rc::clone(core);
        return Some(PooledFuture::new(async move {
            let (encoding, parity) = loan.await;
            send_parity(&core, &stripe, &encoding.shards_of(parity), &mut writes);
            drop(encoding);
            await_stripe(core, stripe, writes).await;
        }));
    }
    // With several stripes, all shards are submitted together: drives work on one stripe while this thread encodes the
    // next.
    let is_alone = stream.in_flight.get() == 1 && stream.queue.borrow().is_empty();
    if stripe.blocks.len() >= DATA_FIRST_BLOCKS && is_alone {
        return Some(PooledFuture::new(await_stripe_data_first(
            Rc::clone(core),
            stripe,
            encoding,
            writes,
        )));
    }
    send_shards(core, &stripe, &encoding.parity(), &mut writes);
    Some(PooledFuture::new(await_stripe(Rc::clone(core), stripe, writes)))
}

/// Numbers a stripe of `w` data shards of `d` blocks, reserves its rows, and encodes its data shards.
#[inline]
pub(super) fn form_stripe(
    core: &Core,
    purpose: BandPurpose,
    band: &Rc<BandState>,
    skipped: ColumnSet,
    (w, d): (u8, u32),
    (mut blocks, zeroes): (List<BlockWork>, List<ZeroWork>),
) -> (InFlightStripe, Encoding) {
    let positions = packing::arrange(&mut blocks, w, d);
    let reappends = blocks.iter().any(|block| !block.abandoned_in.is_empty())
        || zeroes.iter().any(|record| !record.abandoned_in.is_empty());
    let number = core.write.numbers.borrow_mut().next(reappends);
    let reservation = band.writer.borrow_mut().reserve(number, w, d + 1, skipped);
    band.appended.update(|appended| appended + blocks.len() as u64);
    let header = StripeHeader {
        cluster: core.identity.cluster,
        volume: core.volume,
        layer: core.layer,
        epoch: core.epoch,
        band: band.id,
        stripe: number,
        closed_through: core.write.closed_through(),
        complete_from: core.write.numbers.borrow().complete_from(),
        row: reservation.row,
        d: d as u16,
        geometry: band.geometry,
        shape: reservation.shape,
        blocks: blocks.iter().map(BlockWork::record).collect(),
        zeroes: zeroes
            .iter()
            .map(|record| ZeroRecord {
                range: record.range,
                sequence: record.sequence,
            })
            .collect(),
        positions,
    };
    let encoding = Encoding::new(&header, &core.identity.key, &blocks);
    let bytes = count_stripe(core, band, w, d, &blocks);
    checkpoint::count_log_bytes(core, bytes);
    for block in &blocks {
        if let Target::Host(op) = &block.target {
            op.note_sent();
        }
    }
    zeroes.iter().for_each(|record| record.op.note_sent());
    let stripe = InFlightStripe {
        number,
        band: Rc::clone(band),
        purpose,
        reservation,
        d,
        blocks,
        zeroes,
        positions: header.positions,
    };
    (stripe, encoding)
}

/// Updates the metrics for one stripe, and returns the bytes that it adds to the log. That figure counts blocks as
/// uncompressed, because the log budget also bounds the number of records in memory and in a replay.
fn count_stripe(core: &Core, band: &BandState, w: u8, d: u32, blocks: &[BlockWork]) -> u64 {
    let geometry = band.geometry;
    let counters = &core.counters;
    counters.stripe_sent(w, d);
    let block = BLOCK_BYTES as u64;
    let header = u64::from(w + geometry.m) * block;
    let parity = u64::from(geometry.m) * u64::from(d) * block;
    counters.sent(SentBytes::Header, header);
    counters.sent(SentBytes::Parity, parity);
    let mut padding = u64::from(w) * u64::from(d) * block;
    for alike in blocks.chunk_by(|one, next| traffic_kind(core, one) == traffic_kind(core, next)) {
        let bytes = alike.iter().map(|block| block.data.len() as u64).sum();
        counters.sent(traffic_kind(core, &alike[0]), bytes);
        padding -= bytes;
    }
    // Padding counts as the same kind of traffic as the stripe's first block.
    if let Some(first) = blocks.first() {
        counters.sent(traffic_kind(core, first), padding);
    }
    if core.has_fast_tier() {
        let tier = band.tier.get() as usize;
        let of_hosts = blocks
            .iter()
            .filter(|work| traffic_kind(core, work) == SentBytes::User);
        counters.tier_host_bytes[tier].add(of_hosts.count() as u64 * block);
        counters.tier_bytes[tier].add(header * u64::from(d + 1));
    }
    header + parity + padding + blocks.len() as u64 * block
}

fn traffic_kind(core: &Core, work: &BlockWork) -> SentBytes {
    match work.target {
        Target::Page(..) | Target::Root(_) => SentBytes::Map,
        Target::Copy(_) => SentBytes::Copy,
        Target::Host(_) if core.state() == State::Opening || !work.abandoned_in.is_empty() => SentBytes::Copy,
        Target::Host(_) => SentBytes::User,
    }
}

/// Submits the writes of `shards`.
pub(super) fn send_shards(core: &Core, stripe: &InFlightStripe, shards: &[Shard], writes: &mut ShardWrites) {
    for Shard { column, buffers, .. } in shards {
        writes.submit(core, &stripe.band, *column, stripe.reservation.row, buffers);
    }
}

/// Submits the parity shards of a stripe whose data shards were submitted earlier. A stopped engine may already have
/// reported which chunks it wrote to, so it must not submit more writes. `finish_stripes` then fails the stripe.
fn send_parity(core: &Core, stripe: &InFlightStripe, shards: &[Shard], writes: &mut ShardWrites) {
    if !core.is_stopped() {
        send_shards(core, stripe, shards, writes);
    }
}

/// Drives a stripe of which only the data shards have been submitted. This thread computes parity while the drives write the
/// data, and applies the previous stripe's deferred map inserts while the drives write the parity.
async fn await_stripe_data_first(
    core: Rc<Core>,
    stripe: InFlightStripe,
    encoding: Encoding,
    mut writes: ShardWrites,
) {
    // Let the tasks that transmit the submitted writes run first.
    yield_now().await;
    send_parity(&core, &stripe, &encoding.parity(), &mut writes);
    drop(encoding);
    if !core.is_stopped() {
        yield_now().await;
        core.map().catch_up();
    }
    await_stripe(core, stripe, writes).await;
}

async fn await_stripe(core: Rc<Core>, stripe: InFlightStripe, mut writes: ShardWrites) {
    let outcome = await_writes(&core, &stripe, &mut writes).await;
    finish_stripe(&core, stripe, writes, &outcome);
}

/// Does [`finish_stripes`] for a stripe of [`send_stripe`].
#[inline]
pub(super) fn finish_stripe(core: &Rc<Core>, stripe: InFlightStripe, writes: ShardWrites, outcome: &Outcome) {
    core.write
        .stream(stripe.purpose)
        .in_flight
        .update(|count| count - 1);
    finish_stripes(core, [stripe], writes, outcome);
}

/// The result of the writes of a stripe, or of a segment.
pub(super) struct Outcome {
    pub(super) is_complete: bool,
    /// When the writes started, or `None` if their time says nothing of the drives.
    started: Option<Timestamp>,
    /// The latency of each write, if the writes were timed.
    latencies: Option<List<(DriveId, Duration)>>,
}

impl Outcome {
    /// Returns the result of writes that have yielded to other commands.
    pub(super) fn untimed(is_complete: bool) -> Self {
        Self {
            is_complete,
            started: None,
            latencies: None,
        }
    }
}

/// Completes or abandons `stripes`, which were written together. `writes` holds their shard writes that are still in flight.
#[inline]
pub(super) fn finish_stripes(
    core: &Rc<Core>,
    stripes: impl IntoIterator<Item = InFlightStripe, IntoIter: DoubleEndedIterator>,
    writes: ShardWrites,
    outcome: &Outcome,
) {
    let mut stripes = stripes.into_iter().peekable();
    if let Some(first) = stripes.peek().filter(|_| !writes.is_empty()) {
        drain_writes(core, Rc::clone(&first.band), writes);
    }
    if core.is_stopped() {
        stripes.for_each(|stripe| stripe.fail());
    } else if outcome.is_complete {
        stripes.for_each(|stripe| complete_stripe(core, stripe));
        if let Some(started) = outcome.started {
            let latencies = outcome.latencies.as_ref().map_or(&[][..], |list| &list[..]);
            health::sample_stripe(core, core.write.completed_at.get().since(started), latencies);
        }
    } else {
        // In reverse order, because each stripe puts its parts at the front of the queue.
        stripes.rev().for_each(|stripe| abandon_stripe(core, stripe));
    }
    core.changed.notify();
    core.write.wake();
}

/// Waits until all `writes` are durable, or a write has failed or stalled. `first` is the first stripe being written.
#[inline]
pub(super) async fn await_writes(
    core: &Rc<Core>,
    first: &InFlightStripe,
    writes: &mut ShardWrites,
) -> Outcome {
    let band = &first.band;
    let started = core.deps.env.now();
    let yields = first.yields();
    let limit = health::stall_limit(core.settings.stall, band.has_hdd.get());
    let mut stall = StallTimer::new(&*core.deps.env, started, background::timeout(yields, limit));
    let mut latencies: Option<List<(DriveId, Duration)>> = core.health.slow.times_shards().then(List::new);
    let is_complete = loop {
        if writes.is_empty() || planted(Bug::AcknowledgeBeforeDurable) && writes.len() == 1 {
            break true;
        }
        if core.is_stopped() {
            break false;
        }
        match next_event(core, writes, &mut stall).await {
            Event::Completion((column, chunk, result)) => {
                band.sent.complete(column, chunk, &result);
                match result {
                    Ok(()) => {
                        core.health.note_written(chunk.drive);
                        if let Some(latencies) = &mut latencies {
                            latencies.push((chunk.drive, core.deps.env.now().since(started)));
                        }
                    }
                    Err(_) if planted(Bug::AcknowledgeDespiteError) => {}
                    Err(BlockError::CapacityExceeded) if band.is_zoned() => {
                        // The drive has finished the zone early, or has filled these rows. The drive itself is healthy.
                        tracing::info!(volume = %core.volume, drive = %chunk.drive, band = %band.id, "a zone takes no more writes; the band is written without it");
                        zones::drop_column(band, column);
                        break false;
                    }
                    Err(error) => {
                        let drive = chunk.drive;
                        tracing::warn!(volume = %core.volume, %drive, stripe = %first.number, %error, "shard write failed; its stripe is written again without this drive");
                        health::handle_drive_error(core, drive, &error);
                        // Whatever the error means for the drive, this column did not store the shard.
                        if core.health.takes_writes(drive) {
                            health::mark_suspect(core, drive);
                        }
                        break false;
                    }
                }
            }
            Event::Changed => {
                // If another stripe has found one of these drives faulty, do not wait out the drive's timeout again.
                if !writes.drives().all(|drive| core.health.takes_writes(drive)) {
                    break false;
                }
            }
            Event::Stalled => {
                for drive in writes.drives() {
                    health::mark_suspect(core, drive);
                }
                break false;
            }
        }
    };
    Outcome {
        is_complete,
        started: (!yields).then_some(started),
        latencies,
    }
}

async fn next_event(core: &Core, writes: &mut ShardWrites, stall: &mut StallTimer) -> Event {
    let mut changed = core.changed.changed();
    poll_fn(|context| {
        if let Poll::Ready(completion) = writes.poll_next(context) {
            return Poll::Ready(Event::Completion(completion));
        }
        if changed.poll_unpin(context).is_ready() {
            return Poll::Ready(Event::Changed);
        }
        stall.poll(&*core.deps.env, context).map(|()| Event::Stalled)
    })
    .await
}

/// Awaits writes whose result is no longer needed, because the band must not be freed before they complete.
fn drain_writes(core: &Core, band: Rc<BandState>, mut writes: ShardWrites) {
    let changed = Rc::clone(&core.changed);
    core.spawn(async move {
        while !writes.is_empty() {
            let (column, chunk, result) = poll_fn(|context| writes.poll_next(context)).await;
            band.sent.complete(column, chunk, &result);
        }
        changed.notify();
    });
}

fn complete_stripe(core: &Rc<Core>, stripe: InFlightStripe) {
    core.write.completed_at.set(core.deps.env.now());
    let columns: List<u8> = stripe.reservation.shape.columns(stripe.band.geometry).collect();
    let first = stripe.blocks.first();
    if let Some(Target::Root(reply)) = first.map(|block| block.target.clone()) {
        reply.complete(Ok(RootPointer {
            band: stripe.band.id,
            row: stripe.reservation.row,
            start: stripe.reservation.shape.start,
            w: stripe.reservation.shape.w,
            d: stripe.d as u16,
            stripe: stripe.number,
        }));
    }
    let InFlightStripe {
        blocks,
        zeroes,
        reservation,
        band,
        d,
        number,
        positions,
        ..
    } = stripe;
    for record in zeroes {
        core.compaction
            .copies()
            .supersede(core, record.range.start.0, record.range.count, record.sequence);
        // First, because the range replaces the records that are still in memory.
        accounting::note_zeroed(core, record.range.count);
        core.map().zero_range(record.range, record.sequence);
        checkpoint::zero_record_visible(core, record.sequence, record.range.count, &band);
        core.space.count_trim();
        close_parts(core, &record.abandoned_in);
        record.op.part_done();
    }
    for (index, block) in blocks.iter().enumerate() {
        let position = position(&positions, d as usize, index);
        let entry = MapEntry {
            band: band.id,
            row: reservation.row + 1 + u32::from(position.depth),
            column: columns[usize::from(position.shard)],
            start: reservation.shape.start,
            w: reservation.shape.w,
            skipped: reservation.shape.skipped,
            sequence: block.sequence,
            crc: block.crc,
            packing: position.packing,
        };
        make_visible(core, block, entry, &band);
    }
    // Acknowledge only after all blocks are in the map: wake-ups and frees use locked instructions, and each locked
    // instruction waits for the stores before it.
    for block in blocks {
        if let Target::Host(op) = &block.target {
            op.part_done();
        }
    }
    band.writer.borrow_mut().complete(reservation.row + 1 + d);
    close_stripe(core, number, &band);
}

/// Puts the stripe's parts back at the front of the queue. The stripe's number stays open until all parts are written again.
fn abandon_stripe(core: &Rc<Core>, stripe: InFlightStripe) {
    core.counters.abandoned.add(1);
    core.write.numbers.borrow_mut().abandon(stripe.number);
    let is_root = |block: &BlockWork| matches!(block.target, Target::Root(_));
    let (roots, blocks): (Vec<_>, Vec<_>) = stripe.blocks.into_iter().partition(is_root);
    for root in roots {
        // Nothing refers to a root before it is published, so the checkpoint simply writes another root.
        root.target.fail(BlockError::Unknown);
    }
    let parts = blocks.len() + stripe.zeroes.len();
    if parts == 0 {
        close_stripe(core, stripe.number, &stripe.band);
        return;
    }
    let abandoned = Rc::new(Abandoned {
        number: stripe.number,
        band: stripe.band,
        remaining: Cell::new(parts),
    });
    let blocks = blocks.into_iter().map(Work::Block);
    let zeroes = stripe.zeroes.into_iter().map(Work::Zeroes);
    let stream = core.write.stream(stripe.purpose);
    let again: Vec<Work> = blocks
        .chain(zeroes)
        .map(|mut work| {
            match &mut work {
                Work::Block(block) => block.abandoned_in.push(Rc::clone(&abandoned)),
                Work::Zeroes(record) => record.abandoned_in.push(Rc::clone(&abandoned)),
            }
            work
        })
        .collect();
    let mut queue = stream.queue.borrow_mut();
    for work in again.into_iter().rev() {
        queue.push_front(work);
    }
}

/// Makes a durable block visible. The caller acknowledges host writes.
fn make_visible(core: &Rc<Core>, block: &BlockWork, entry: MapEntry, band: &BandState) {
    match &block.target {
        Target::Host(_) => {
            core.compaction
                .copies()
                .supersede(core, block.lba.0, 1, block.sequence);
            core.map().insert_lazily(block.lba, entry);
        }
        Target::Page(..) => block.target.page_done(entry, band),
        Target::Copy(live) => {
            let LiveBlock {
                copy, expected, seen, ..
            } = &**live;
            if crate::map::is_map_lba(block.lba) {
                core.map().relocate_page(block.lba, expected, entry, *seen);
            } else if !copy.is_superseded() {
                core.map()
                    .relocate(block.lba, expected, entry, live.confirmed(core.map()));
            }
            core.compaction.copies().complete(copy);
        }
        Target::Root(_) => {}
    }
    close_parts(core, &block.abandoned_in);
}

/// Discards a copy that a newer durable version has superseded.
pub(super) fn discard_copy(core: &Rc<Core>, block: BlockWork) {
    if let Target::Copy(live) = &block.target {
        core.compaction.copies().complete(&live.copy);
    }
    close_parts(core, &block.abandoned_in);
}

fn close_parts(core: &Core, abandoned_in: &[Rc<Abandoned>]) {
    for abandoned in abandoned_in {
        let remaining = abandoned.remaining.get() - 1;
        abandoned.remaining.set(remaining);
        if remaining == 0 {
            close_stripe(core, abandoned.number, &abandoned.band);
        }
    }
}

fn close_stripe(core: &Core, number: StripeNumber, band: &BandState) {
    core.write.numbers.borrow_mut().close(number);
    band.writer.borrow_mut().close(number);
}

/// An event that a stripe in flight reacts to.
enum Event {
    /// A shard write has completed.
    Completion(ShardCompletion),
    /// The state of the engine or of a drive has changed.
    Changed,
    /// The drive's timeout has expired.
    Stalled,
}

impl InFlightStripe {
    pub(super) fn row(&self) -> u32 {
        self.reservation.row
    }

    pub(super) fn number(&self) -> StripeNumber {
        self.number
    }

    /// Whether hosts may overtake the stripe's shards. It looks at one block of a stripe of hosts.
    #[inline]
    pub(super) fn yields(&self) -> bool {
        let first = self.blocks.first();
        first.is_some_and(|block| block.delivery() != Delivery::Direct) && self.delivery() != Delivery::Direct
    }

    /// Whether a column of the stripe has left service since the stripe was formed.
    pub(super) fn has_lost_column(&self, core: &Core) -> bool {
        let (excluded, _) = health::excluded_columns(core, &self.band);
        let mut columns = self.reservation.shape.columns(self.band.geometry);
        columns.any(|column| excluded.contains(column))
    }

    /// Returns how the stripe may go to its drives: as its most urgent part. Zones need their writes in order, and rotating
    /// drives would take too long one after the other.
    pub(super) fn delivery(&self) -> Delivery {
        let parts = self.blocks.iter().map(BlockWork::delivery);
        match parts.min() {
            Some(_) if !self.zeroes.is_empty() || self.band.is_zoned() => Delivery::Direct,
            Some(delivery) if self.band.has_hdd.get() => delivery.min(Delivery::Yielding),
            delivery => delivery.unwrap_or(Delivery::Direct),
        }
    }

    fn fail(&self) {
        for block in &self.blocks {
            block.target.fail(BlockError::NotReady);
        }
        for record in &self.zeroes {
            record.op.fail(BlockError::NotReady);
        }
    }
}

impl BlockWork {
    fn record(&self) -> BlockRecord {
        BlockRecord {
            lba: self.lba,
            sequence: self.sequence,
            crc: self.crc,
        }
    }
}
