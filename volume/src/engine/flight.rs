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
use weft_buffer::{AlignedBuf, Bytes, List, PooledFuture};
use weft_erasure::Codec;
use weft_proto::band::{BandPurpose, ChunkAddress, Geometry, RootPointer};
use weft_proto::deliberate::{Bug, planted};
use weft_proto::id::{DriveId, StripeNumber};
use weft_proto::units::{BLOCK_BYTES, Lba};

use super::append::{Plan, Stream};
use super::copies::Live;
use super::work::{Abandoned, BlockWork, Target, Work};
use super::{Core, Life};
use crate::band::{BandState, Reservation};
use crate::entry::{ColumnSet, MapEntry};
use crate::format::checksum::{ZERO_BLOCK_CRC, content_crc, exclusive_or, followed_by_block, payload_crc};
use crate::format::header::{BlockRecord, ShardPart, StripeHeader, ZeroRecord};
use crate::metrics::SentBytes;
use crate::sync::patience;

/// A payload block of zeroes: padding, and what a block without data reads as.
pub(crate) static ZERO_BLOCK: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

/// A stripe that was sent.
struct Flight {
    number: StripeNumber,
    band: Rc<BandState>,
    purpose: BandPurpose,
    place: Reservation,
    d: u32,
    blocks: List<BlockWork>,
    zeroes: List<super::work::ZeroWork>,
}

/// The answer of one column.
type Answer = (u8, ChunkAddress, Result<(), BlockError>);

impl Core {
    /// Sends one stripe of `plan`'s shape with `work` in it, unless all of that has died. What it answers has to be
    /// polled to its end.
    #[must_use]
    pub(crate) fn send_stripe(
        self: &Rc<Self>,
        stream: &Stream,
        band: &Rc<BandState>,
        skipped: ColumnSet,
        plan: Plan,
        work: impl Iterator<Item = Work>,
    ) -> Option<PooledFuture<()>> {
        let (mut blocks, mut zeroes) = (List::with_capacity(plan.blocks), List::new());
        for work in work {
            match work {
                // Killed while it waited: a stripe formed now must not hold it.
                Work::Block(block) if block.target.is_dead() => self.block_dropped(block),
                Work::Block(block) => blocks.push(block),
                Work::Zeroes(record) => zeroes.push(record),
            }
        }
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
        let shards = self.shards(&header, &blocks, d as usize);
        let bytes = self.count_stripe(band.geometry, w, d, &blocks);
        let writes = self.send_shards(band, &place, shards);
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
        Some(PooledFuture::new(Rc::clone(self).fly(flight, writes)))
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

    /// The bytes of each shard, as whole blocks: its header, its payload.
    fn shards(&self, header: &StripeHeader, blocks: &[BlockWork], d: usize) -> List<List<Bytes>> {
        let (w, m) = (usize::from(header.shape.w), usize::from(header.geometry.m));
        let template = header.template(&self.identity.key);
        let mut payloads = List::with_capacity(w + m);
        payloads.extend((0..w).map(|index| self.payload(blocks, index * d, d)));
        if w == 1 {
            // The first coefficient is 1 in every parity: copies, and no arithmetic.
            for _ in 0..m {
                let copy = payloads[0].clone();
                payloads.push(copy);
            }
        } else {
            let parity = parity(header.geometry, &payloads, d);
            payloads.extend(parity);
        }
        let columns = header.shape.columns(header.geometry);
        let shards: List<List<Bytes>> = payloads
            .into_iter()
            .zip(columns)
            .enumerate()
            .map(|(index, (payload, column))| {
                let Payload { crc, mut pieces } = payload;
                let part = ShardPart {
                    index: index as u8,
                    column,
                    payload_crc: crc,
                };
                pieces[0] = template.shard(part);
                pieces
            })
            .collect();
        assert_eq!(shards.len(), w + m, "a stripe goes out with full m or not at all");
        shards
    }

    /// The payload of a data shard: `d` blocks from the one numbered `first`, with zeroes where there are no more. Its
    /// checksum is put together from theirs.
    fn payload(&self, blocks: &[BlockWork], first: usize, d: usize) -> Payload {
        let mut payload = Payload::with_capacity(1 + d);
        for index in first..first + d {
            let (crc, bytes) = match blocks.get(index) {
                Some(block) => {
                    let crc = content_crc(self.volume, block.lba, block.sequence, block.crc);
                    (crc, block.data.clone())
                }
                None => (ZERO_BLOCK_CRC, Bytes::from_static(&ZERO_BLOCK)),
            };
            payload.crc = followed_by_block(payload.crc, crc);
            payload.pieces.push(bytes);
        }
        payload
    }

    /// Starts the writes of all shards.
    fn send_shards(
        &self,
        band: &Rc<BandState>,
        place: &Reservation,
        shards: List<List<Bytes>>,
    ) -> ShardWrites {
        let mut writes = List::with_capacity(shards.len());
        for (column, shard) in place.shape.columns(band.geometry).zip(shards) {
            let Some(chunk) = band.chunk(column) else {
                continue;
            };
            let io: Io<()> = match self.seams.drives.device(chunk.drive) {
                Some(device) => write_rows(&device, chunk, place.row, &shard),
                None => Io::ready(Err(BlockError::NotReady)),
            };
            band.sent.begin(column);
            writes.push(ShardWrite { column, chunk, io });
        }
        ShardWrites(writes)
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

/// The bytes of a shard behind its header, for which the first piece is a place.
#[derive(Clone)]
struct Payload {
    pieces: List<Bytes>,
    /// [`payload_crc`] of all pieces.
    crc: u32,
}

impl Payload {
    /// Of no bytes, with room for so many pieces, the header's included.
    fn with_capacity(pieces: usize) -> Self {
        let mut payload = Self {
            pieces: List::with_capacity(pieces),
            crc: payload_crc(&[]),
        };
        payload.pieces.push(Bytes::new());
        payload
    }
}

/// The parity shards, each in one piece.
fn parity(geometry: Geometry, data: &[Payload], d: usize) -> impl Iterator<Item = Payload> + use<> {
    let codec = Codec::new(geometry.m).expect("a Geometry has 1 to 4 parity shards");
    let shard_bytes = d * BLOCK_BYTES;
    // Of the pool: encoding writes every byte.
    let mut parity = AlignedBuf::new(usize::from(geometry.m) * shard_bytes);
    let sources: List<&[Bytes]> = data.iter().map(|payload| &payload.pieces[1..]).collect();
    let mut outputs: List<&mut [u8]> = parity.chunks_exact_mut(shard_bytes).collect();
    codec.encode_scattered(&sources, &mut outputs);
    drop(outputs);
    let parity = parity.freeze();
    let first_crc = exclusive_or(d, data.iter().map(|payload| payload.crc));
    (0..usize::from(geometry.m)).map(move |shard| {
        let bytes = parity.slice(shard * shard_bytes..(shard + 1) * shard_bytes);
        Payload {
            crc: if shard == 0 {
                first_crc
            } else {
                payload_crc(&bytes)
            },
            pieces: [Bytes::new(), bytes].into(),
        }
    })
}
