//! One stripe on its way: encoded, sent to w+m drives, and complete, or abandoned at the first column that fails.
//!
//! Complete means durable on every column. Only then do its blocks become visible and its writes are acknowledged.
//! An abandoned stripe keeps its number open until each of its parts is in another stripe that is complete.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use futures_util::FutureExt;
use weft_block::{BlockError, Device, Durability, Io};
use weft_buffer::{Bytes, List, PooledFuture};
use weft_proto::band::{BandPurpose, ChunkAddress, Geometry, RootPointer};
use weft_proto::deliberate::{Bug, planted};
use weft_proto::id::{DriveId, StripeNumber};
use weft_proto::units::{BLOCK_BYTES, Lba};

use super::append::{Plan, Stream};
use super::copies::Live;
use super::encoding::{Encoding, Shard};
use super::work::{Abandoned, BlockWork, Target, Work, ZeroWork};
use super::{Core, Life};
use crate::band::{BandState, Reservation};
use crate::entry::{ColumnSet, MapEntry};
use crate::format::header::{BlockRecord, StripeHeader, ZeroRecord};
use crate::metrics::SentBytes;
use crate::sync::{patience, yield_now};

/// Blocks from which on a stripe's data leaves before its parity is computed. A guess: that takes some microseconds then,
/// which is more than the two further turns of the thread.
const DATA_FIRST_BLOCKS: usize = 32;

/// A stripe that was sent.
struct Flight {
    number: StripeNumber,
    band: Rc<BandState>,
    purpose: BandPurpose,
    place: Reservation,
    d: u32,
    blocks: List<BlockWork>,
    zeroes: List<ZeroWork>,
}

/// The answer of one column.
type Answer = (u8, ChunkAddress, Result<(), BlockError>);

impl Core {
    /// Sends one stripe of `plan`'s shape with these blocks and zero records in it, unless there are none. What it answers
    /// has to be polled to its end.
    #[must_use]
    pub(crate) fn send_stripe(
        self: &Rc<Self>,
        stream: &Stream,
        band: &Rc<BandState>,
        skipped: ColumnSet,
        plan: Plan,
        (blocks, zeroes): (List<BlockWork>, List<ZeroWork>),
    ) -> Option<PooledFuture<()>> {
        if blocks.is_empty() && zeroes.is_empty() {
            return None;
        }
        // Where all blocks have died the records go out alone: as copies of a header, whatever shape the blocks would
        // have taken.
        let (w, d) = if blocks.is_empty() {
            (1, 0)
        } else {
            (plan.w, plan.d)
        };
        let reappends = blocks.iter().any(|block| !block.was_in.is_empty())
            || zeroes.iter().any(|record| !record.was_in.is_empty());
        let (number, closed_through) = {
            let mut numbers = self.numbers.borrow_mut();
            let number = numbers.next(reappends);
            (number, numbers.closed_through())
        };
        let place = band.writer.borrow_mut().reserve(number, w, d + 1, skipped);
        let header = StripeHeader {
            cluster: self.identity.cluster,
            volume: self.volume,
            layer: self.layer,
            epoch: self.epoch,
            band: band.id,
            stripe: number,
            closed_through,
            row: place.row,
            d: d as u16,
            geometry: band.geometry,
            shape: place.shape,
            blocks: blocks.iter().map(BlockWork::record).collect(),
            zeroes: zeroes
                .iter()
                .map(|record| ZeroRecord {
                    range: record.range,
                    sequence: record.sequence,
                })
                .collect(),
        };
        let encoding = Encoding::new(&header, &self.identity.key, &blocks);
        let bytes = self.count_stripe(band.geometry, w, d, &blocks);
        self.checkpoints.written(bytes, self);
        stream.in_flight.set(stream.in_flight.get() + 1);
        let flight = Flight {
            number,
            band: Rc::clone(band),
            purpose: stream.purpose,
            place,
            d,
            blocks,
            zeroes,
        };
        let mut writes = ShardWrites(List::with_capacity(usize::from(w + band.geometry.m)));
        self.send_shards(&flight, encoding.data(), &mut writes);
        let core = Rc::clone(self);
        // All shards of several stripes leave together: drives are at one while this thread is at the next.
        let is_alone = stream.in_flight.get() == 1 && stream.queue.borrow().is_empty();
        if flight.blocks.len() >= DATA_FIRST_BLOCKS && is_alone {
            return Some(PooledFuture::new(core.fly_data_first(flight, encoding, writes)));
        }
        self.send_shards(&flight, &encoding.parity(), &mut writes);
        Some(PooledFuture::new(core.fly(flight, writes)))
    }

    /// Counts what a stripe sends to drives, and answers how many bytes that is.
    fn count_stripe(&self, geometry: Geometry, w: u8, d: u32, blocks: &[BlockWork]) -> u64 {
        let counters = &self.counters;
        counters.stripe_sent(w, d);
        let block = BLOCK_BYTES as u64;
        let header = u64::from(w + geometry.m) * block;
        let parity = u64::from(geometry.m) * u64::from(d) * block;
        counters.sent(SentBytes::Header, header);
        counters.sent(SentBytes::Parity, parity);
        for alike in blocks.chunk_by(|one, next| self.kind(one) == self.kind(next)) {
            counters.sent(self.kind(&alike[0]), alike.len() as u64 * block);
        }
        // Padding is what its stripe is.
        let padding = u64::from(w) * u64::from(d) - blocks.len() as u64;
        if let Some(first) = blocks.first() {
            counters.sent(self.kind(first), padding * block);
        }
        header + parity + u64::from(w) * u64::from(d) * block
    }

    fn kind(&self, work: &BlockWork) -> SentBytes {
        match work.target {
            Target::Page(..) | Target::Root(_) => SentBytes::Map,
            Target::Copy(_) => SentBytes::Copy,
            Target::Host(_) if self.life.get() == Life::Opening || !work.was_in.is_empty() => SentBytes::Copy,
            Target::Host(_) => SentBytes::User,
        }
    }

    /// Starts the writes of these shards.
    fn send_shards(&self, flight: &Flight, shards: &[Shard], writes: &mut ShardWrites) {
        for Shard { column, pieces, .. } in shards {
            let Some(chunk) = flight.band.chunk(*column) else {
                continue;
            };
            let io: Io<()> = match self.seams.drives.device(chunk.drive) {
                Some(device) => write_rows(&device, chunk, flight.place.row, pieces),
                None => Io::ready(Err(BlockError::NotReady)),
            };
            flight.band.sent.begin(*column);
            writes.0.push(ShardWrite {
                column: *column,
                chunk,
                io,
            });
        }
    }

    /// The flight of a stripe of which only the data shards are on their way. While drives are at those this thread computes
    /// parity, and while they are at that it does what the last stripe has left to do.
    async fn fly_data_first(self: Rc<Self>, flight: Flight, encoding: Encoding, mut writes: ShardWrites) {
        // Whoever sends what was given to a drive has been woken, and comes first.
        yield_now().await;
        // An engine that has stopped may have told already which chunks it has written to. The stripe fails below.
        if !self.is_over() {
            self.send_shards(&flight, &encoding.parity(), &mut writes);
            drop(encoding);
            yield_now().await;
            self.map().catch_up();
        }
        self.fly(flight, writes).await;
    }

    async fn fly(self: Rc<Self>, flight: Flight, mut writes: ShardWrites) {
        let mut stall = pin!(patience(&*self.seams.env, self.settings.stall));
        let complete = loop {
            if writes.0.is_empty() || planted(Bug::AcknowledgeBeforeDurable) && writes.0.len() == 1 {
                break true;
            }
            if self.is_over() {
                break false;
            }
            match self.next_event(&mut writes, stall.as_mut()).await {
                Event::Answer((column, chunk, result)) => {
                    let band = &flight.band;
                    band.sent.end(column, chunk, &result);
                    match result {
                        Ok(()) => {}
                        Err(_) if planted(Bug::AcknowledgeDespiteError) => {}
                        Err(error) => {
                            let drive = chunk.drive;
                            tracing::warn!(volume = %self.volume, %drive, stripe = %flight.number, %error, "shard not written");
                            self.drive_error(drive, &error);
                            // Whatever the error says of the drive, this column did not take the shard.
                            if self.health.takes_writes(drive) {
                                self.suspect(drive);
                            }
                            break false;
                        }
                    }
                }
                Event::Changed => {
                    // Another stripe found out about a column that this one waits for: do not wait for the
                    // stall time again.
                    if !writes.drives().all(|drive| self.health.takes_writes(drive)) {
                        break false;
                    }
                }
                Event::Stalled => {
                    for drive in writes.drives() {
                        self.suspect(drive);
                    }
                    break false;
                }
            }
        };
        let stream = self.stream(flight.purpose);
        stream.in_flight.set(stream.in_flight.get() - 1);
        if !writes.0.is_empty() {
            self.drain(Rc::clone(&flight.band), writes);
        }
        if self.is_over() {
            flight.fail();
        } else if complete {
            self.complete(flight);
        } else {
            self.abandon(flight);
        }
        self.changed.notify();
        self.pump.notify();
    }

    async fn next_event(
        &self,
        writes: &mut ShardWrites,
        mut stall: impl Future<Output = ()> + Unpin,
    ) -> Event {
        let mut changed = self.changed.changed();
        poll_fn(|context| {
            if let Poll::Ready(answer) = writes.poll_next(context) {
                return Poll::Ready(Event::Answer(answer));
            }
            if changed.poll_unpin(context).is_ready() {
                return Poll::Ready(Event::Changed);
            }
            stall.poll_unpin(context).map(|()| Event::Stalled)
        })
        .await
    }

    /// Keeps waiting for writes that nobody needs any more: the band is not freed before they are answered.
    fn drain(&self, band: Rc<BandState>, mut writes: ShardWrites) {
        let changed = Rc::clone(&self.changed);
        self.spawn(async move {
            while !writes.0.is_empty() {
                let (column, chunk, result) = poll_fn(|context| writes.poll_next(context)).await;
                band.sent.end(column, chunk, &result);
            }
            changed.notify();
        });
    }

    fn complete(self: &Rc<Self>, flight: Flight) {
        self.completed_at.set(self.seams.env.now());
        let columns: List<u8> = flight.place.shape.columns(flight.band.geometry).collect();
        let first = flight.blocks.first();
        if let Some(Target::Root(reply)) = first.map(|block| block.target.clone()) {
            reply.give(Ok(RootPointer {
                band: flight.band.id,
                row: flight.place.row,
                start: flight.place.shape.start,
                w: flight.place.shape.w,
                d: flight.d as u16,
                stripe: flight.number,
            }));
        }
        let Flight {
            blocks,
            zeroes,
            place,
            band,
            d,
            number,
            ..
        } = flight;
        for record in zeroes {
            self.copies
                .supersede(record.range.start.0, record.range.count, record.sequence);
            self.map().zero_range(record.range, record.sequence);
            self.checkpoints.zeroed(record.range.count, &band, self);
            self.checkpoints
                .zeroes_pending
                .borrow_mut()
                .remove(&record.sequence);
            self.space.trim();
            self.close_parts(&record.was_in);
            record.op.part_done();
        }
        for (index, block) in blocks.iter().enumerate() {
            let (shard, depth) = (index / d as usize, index % d as usize);
            let entry = MapEntry {
                band: band.id,
                row: place.row + 1 + depth as u32,
                column: columns[shard],
                start: place.shape.start,
                w: place.shape.w,
                skipped: place.shape.skipped,
                sequence: block.sequence,
                crc: block.crc,
            };
            self.block_written(block, entry, &band);
        }
        // After all of them are entered: whoever is woken, and whatever is given back, takes locked instructions, and
        // each of those waits for the stores before it.
        for block in blocks {
            if let Target::Host(op) = &block.target {
                op.part_done();
            }
        }
        band.writer.borrow_mut().complete(place.row + 1 + d);
        self.close_stripe(number, &band);
    }

    /// The blocks go first in the queue again, with what they owe to this stripe's number.
    fn abandon(self: &Rc<Self>, flight: Flight) {
        self.counters.abandoned.add(1);
        let is_root = |block: &BlockWork| matches!(block.target, Target::Root(_));
        let (roots, blocks): (Vec<_>, Vec<_>) = flight.blocks.into_iter().partition(is_root);
        for root in roots {
            // Nothing refers to a root before it is published; the checkpoint writes another one.
            root.target.fail(BlockError::Unknown);
        }
        let parts = blocks.len() + flight.zeroes.len();
        if parts == 0 {
            self.close_stripe(flight.number, &flight.band);
            return;
        }
        let abandoned = Rc::new(Abandoned {
            number: flight.number,
            band: flight.band,
            remaining: Cell::new(parts),
        });
        let blocks = blocks.into_iter().map(Work::Block);
        let zeroes = flight.zeroes.into_iter().map(Work::Zeroes);
        let stream = self.stream(flight.purpose);
        let again: Vec<Work> = blocks
            .chain(zeroes)
            .map(|mut work| {
                match &mut work {
                    Work::Block(block) => block.was_in.push(Rc::clone(&abandoned)),
                    Work::Zeroes(record) => record.was_in.push(Rc::clone(&abandoned)),
                }
                work
            })
            .collect();
        let mut queue = stream.queue.borrow_mut();
        for work in again.into_iter().rev() {
            queue.push_front(work);
        }
    }

    /// Makes a durable block visible. A host is answered by the caller.
    fn block_written(self: &Rc<Self>, block: &BlockWork, entry: MapEntry, band: &BandState) {
        match &block.target {
            Target::Host(_) => {
                self.copies.supersede(block.lba.0, 1, block.sequence);
                self.map().insert_lazily(block.lba, entry);
            }
            Target::Page(..) => block.target.page_done(entry, band),
            Target::Copy(live) => {
                let Live { copy, expected, seen } = &**live;
                if crate::map::is_map_lba(block.lba) {
                    self.map().relocate_page(block.lba, expected, entry, *seen);
                } else if !copy.is_dead() {
                    self.map().relocate(block.lba, expected, entry, *seen);
                }
                self.copies.unregister(copy);
                copy.group.borrow().part_done();
            }
            Target::Root(_) => {}
        }
        self.close_parts(&block.was_in);
    }

    /// A copy that is not wanted any more: a newer version is durable.
    pub(crate) fn block_dropped(self: &Rc<Self>, block: BlockWork) {
        if let Target::Copy(live) = &block.target {
            self.copies.unregister(&live.copy);
            live.copy.group.borrow().part_done();
        }
        self.close_parts(&block.was_in);
    }

    fn close_parts(&self, was_in: &[Rc<Abandoned>]) {
        for abandoned in was_in {
            let remaining = abandoned.remaining.get() - 1;
            abandoned.remaining.set(remaining);
            if remaining == 0 {
                self.close_stripe(abandoned.number, &abandoned.band);
            }
        }
    }

    fn close_stripe(&self, number: StripeNumber, band: &BandState) {
        self.numbers.borrow_mut().close(number);
        band.writer.borrow_mut().close(number);
    }
}

/// The write of one shard.
struct ShardWrite {
    column: u8,
    chunk: ChunkAddress,
    io: Io<()>,
}

/// The writes of a stripe that have no answer yet. They are few: to ask each is cheaper than to learn which one woke us.
struct ShardWrites(List<ShardWrite>);

impl ShardWrites {
    fn drives(&self) -> impl Iterator<Item = DriveId> {
        self.0.iter().map(|write| write.chunk.drive)
    }

    /// The next answer. Pending for ever where there are no writes.
    fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Answer> {
        for (index, write) in self.0.iter_mut().enumerate() {
            if let Poll::Ready(result) = write.io.poll_unpin(context) {
                let write = self.0.remove(index);
                return Poll::Ready((write.column, write.chunk, result));
            }
        }
        Poll::Pending
    }
}

/// What a flight waits for.
enum Event {
    /// A column has answered.
    Answer(Answer),
    /// Something about the engine or a drive.
    Changed,
    /// Some columns have taken too long.
    Stalled,
}

/// Writes whole rows of a chunk, durably.
pub(super) fn write_rows(device: &Device, chunk: ChunkAddress, row: u32, data: &[Bytes]) -> Io<()> {
    let info = device.info();
    let durability = if info.volatile_write_cache {
        Durability::Durable
    } else {
        Durability::Cached
    };
    let start = Lba(chunk.row_byte_offset(row) / u64::from(info.block_bytes));
    device.write(start, data, durability)
}

impl Flight {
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
