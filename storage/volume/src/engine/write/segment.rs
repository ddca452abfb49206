//! Writes segments, the only writes that a capacity tier gets (`docs/design/tiers.md`).
//!
//! A segment is consecutive stripes on all of a band's columns in service, sent as one command for each. It ends at a
//! multiple of the drives' indirection unit. Its stripes complete or are abandoned together, and the parts of abandoned ones
//! go to the fast tier.

mod plan;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use weft_block::BlockError;
use weft_block::priority::Background;
use weft_buffer::{Bytes, PooledFuture};
use weft_proto::band::{BandPurpose, Geometry, Tier};
use weft_proto::id::StripeNumber;
use weft_proto::units::BLOCK_BYTES;

use super::append::dequeue_parts;
use super::band_prefetch::{NextBand, next_band, retire_band};
use super::head::{Head, HeadId};
use super::in_flight::{InFlightStripe, await_writes, discard_copy, finish_stripes, form_stripe};
use super::shard_writes::{ShardWrites, rows_of, split_into_writes};
use super::stream::Stream;
use super::work::{Target, Work};
use crate::band::BandState;
use crate::engine::compaction;
use crate::engine::shared::Core;
use crate::entry::ColumnSet;
use crate::metrics::SentBytes;
use crate::seams::Timestamp;
use crate::settings::Settings;

pub(super) use plan::{Frame, PlannedStripe};

/// Rows of a full segment on flash: 256 KiB for each drive, so that four are in flight within a band's window.
const FLASH_ROWS: u32 = 64;

/// The same on rotating drives: 1 MiB, whose transfer takes about as long as the seek before it.
const HDD_ROWS: u32 = 256;

/// Queued parts that one segment is planned from, at most. So many blocks of 512 bytes fill 1 MiB on 16 drives.
pub(super) const PARTS_MAX: usize = 32_768;

/// Copies that the pool has refused a band for this long fail, so that their relocation ends.
const COPY_WAIT: Duration = Duration::from_secs(4);

/// What relocated host blocks mean to the volume's own pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// They are new to it, and leave its reserve as hosts do.
    Inbound,
    /// They move within it, and free more than they take.
    Compacted,
}

impl Route {
    /// Returns the route of the blocks in `band`.
    pub(crate) fn of(band: &BandState) -> Self {
        if band.is_inbound() {
            Self::Inbound
        } else {
            Self::Compacted
        }
    }

    pub(super) fn head(self) -> HeadId {
        match self {
            Self::Inbound => HeadId::Inbound,
            Self::Compacted => HeadId::Compacted,
        }
    }
}

/// The band that was last written or tried, from which the length of the next segment is guessed.
#[derive(Clone, Copy)]
struct LastBand {
    w: u8,
    unit_rows: u32,
    has_hdd: bool,
}

/// State of the writes to the capacity tier.
pub(super) struct Segments {
    /// The copies for each head. Segments of host writes count as in flight here too.
    pub(super) inbound: Stream,
    pub(super) compacted: Stream,
    last: Cell<LastBand>,
    /// The first stripe of each segment in flight, and the value of [`payload_bytes`] when it was sent.
    in_flight: RefCell<BTreeMap<StripeNumber, u64>>,
    /// Those of them that carry host writes.
    pub(super) of_hosts: Cell<usize>,
    /// The time at which the earliest running timer wakes the append loop.
    timer: Cell<Option<Timestamp>>,
    /// Since when large writes have been waiting for a band.
    pub(super) band_awaited_since: Cell<Option<Timestamp>>,
}

impl Segments {
    pub(super) fn new(settings: &Settings, geometry: Geometry) -> Self {
        // Abandoned copies go to the internal stream.
        let stream = || Stream::new(BandPurpose::Internal, settings.internal_stripes_in_flight_max);
        Self {
            inbound: stream(),
            compacted: stream(),
            last: Cell::new(LastBand {
                w: geometry.k,
                unit_rows: 1,
                has_hdd: false,
            }),
            in_flight: RefCell::default(),
            of_hosts: Cell::new(0),
            timer: Cell::new(None),
            band_awaited_since: Cell::new(None),
        }
    }

    /// Whether the capacity tier has rotating drives, as far as the last band tells.
    pub(super) fn has_hdd(&self) -> bool {
        self.last.get().has_hdd
    }

    /// Returns about the data of a segment of `rows` rows, or of one unit if that is more.
    pub(super) fn bytes_in(&self, rows: u32) -> usize {
        let LastBand { w, unit_rows, .. } = self.last.get();
        usize::from(w) * (rows.max(unit_rows) as usize - 1) * BLOCK_BYTES
    }

    /// Returns about the data of a full segment.
    pub(super) fn full_bytes(&self) -> usize {
        self.bytes_in(full_rows(self.has_hdd()))
    }
}

fn full_rows(has_hdd: bool) -> u32 {
    if has_hdd { HDD_ROWS } else { FLASH_ROWS }
}

/// Queues a copy for the capacity tier.
pub(crate) fn enqueue_for_segment(core: &Core, route: Route, work: Work) {
    if core.is_stopped() {
        return work.fail(BlockError::NotReady);
    }
    core.write
        .stream_of(core.write.head(route.head()))
        .queue
        .borrow_mut()
        .push_back(work);
    core.write.wake();
}

/// A band that can take a segment now.
pub(super) struct Destination {
    band: Rc<BandState>,
    skipped: ColumnSet,
    /// The largest command that its drives take, in rows.
    transfer: u32,
    pub(super) frame: Frame,
}

impl Destination {
    /// Returns the rows of the longest segment that it takes.
    pub(super) fn rows_max(&self) -> u32 {
        self.frame.aligned(self.frame.rows_max)
    }
}

/// Returns where the next segment of `head` goes, unless it has to wait for a band, a drive or an earlier segment.
pub(super) fn destination(core: &Rc<Core>, head: &Head) -> Option<Destination> {
    let stream = core.write.stream_of(head);
    while stream.in_flight.get() < stream.in_flight_max {
        let NextBand::Ready(band, skipped, transfer) = next_band(core, head) else {
            return None;
        };
        let shards = band.geometry.n() - skipped.count();
        let units = band
            .band
            .borrow()
            .columns
            .iter()
            .map(|chunk| core.deps.drives.media(chunk.drive).unit)
            .max();
        let writer = band.writer.borrow();
        let wanted = Frame {
            w: shards - band.geometry.m,
            row: writer.next_row(shards, skipped)?,
            unit_rows: units.unwrap_or_default().rows(),
            rows_max: full_rows(band.has_hdd.get()).min(writer.rows_left(shards, skipped)),
        };
        core.write.segments.last.set(LastBand {
            w: wanted.w,
            unit_rows: wanted.unit_rows,
            has_hdd: band.has_hdd.get(),
        });
        let rows_max = wanted.aligned(writer.room(shards, skipped)?);
        if rows_max < wanted.aligned(wanted.rows_max) && writer.has_open_stripes() {
            return None;
        }
        drop(writer);
        if rows_max >= 2 {
            let frame = Frame { rows_max, ..wanted };
            return Some(Destination {
                band,
                skipped,
                transfer,
                frame,
            });
        }
        // Abandoned segments have used up the window, or the unit has changed.
        retire_band(core, head);
    }
    None
}

/// Sends the queued copies that fill segments, and those that a relocation waits for.
pub(super) fn form_segments(core: &Rc<Core>, in_flight: &mut Vec<PooledFuture<()>>) {
    for id in [HeadId::Compacted, HeadId::Inbound] {
        while let Some(segment) = next_segment(core, core.write.head(id)) {
            in_flight.push(segment);
        }
    }
}

fn next_segment(core: &Rc<Core>, head: &Head) -> Option<PooledFuture<()>> {
    let stream = core.write.stream_of(head);
    if stream.queue.borrow().is_empty()
        || stream.in_flight.get() >= stream.in_flight_max
        || is_paced(core, head)
    {
        return None;
    }
    let Some(destination) = destination(core, head) else {
        fail_if_hopeless(core, head);
        return None;
    };
    drop_superseded(core, stream);
    let queue = stream.queue.borrow();
    let parts = Vec::from_iter(queue.iter().take(PARTS_MAX).map(Work::length));
    let mut stripes = destination.frame.plan_filled(&parts, destination.rows_max());
    let is_awaited = |work: &Work| matches!(work, Work::Block(block) if matches!(&block.target, Target::Copy(live) if live.copy.is_awaited()));
    if stripes.is_empty() && (core.is_quiescing() || queue.iter().any(is_awaited)) {
        stripes = destination.frame.plan_padded(&parts);
    }
    drop(queue);
    send(core, stream, head, &destination, &stripes)
}

/// Removes the copies that need not be written, so that a plan holds only others.
fn drop_superseded(core: &Rc<Core>, stream: &Stream) {
    let is_dead = |work: &Work| matches!(work, Work::Block(block) if block.target.is_superseded());
    if !stream.queue.borrow().iter().any(is_dead) {
        return;
    }
    for work in stream.queue.take() {
        match work {
            Work::Block(block) if block.target.is_superseded() => discard_copy(core, block),
            work => stream.queue.borrow_mut().push_back(work),
        }
    }
}

/// Fails the queued copies of a head without a band, if the pool has none or the engine is about to stop. Their sources stay.
fn fail_if_hopeless(core: &Core, head: &Head) {
    let stream = core.write.stream_of(head);
    let now = core.deps.env.now();
    if head.no_space.get() {
        stream.starved_since.update(|since| since.or(Some(now)));
    }
    let is_starved = stream
        .starved_since
        .get()
        .is_some_and(|since| now.since(since) >= COPY_WAIT);
    if stream.in_flight.get() > 0 || !is_starved && !core.is_quiescing() {
        return;
    }
    for work in stream.queue.take() {
        if let Work::Block(block) = work
            && let Target::Copy(live) = &block.target
        {
            core.compaction.copies().refuse(&live.copy);
        }
    }
    core.changed.notify();
}

/// Whether new data has to wait so that the capacity tier's compaction keeps up. The append loop is woken afterwards.
pub(super) fn is_paced(core: &Rc<Core>, head: &Head) -> bool {
    let due = compaction::delays_hosts_until(core, Tier::Capacity).filter(|_| head.id == HeadId::Inbound);
    due.inspect(|due| wake_at(core, *due)).is_some()
}

/// Has the append loop woken at `due`.
pub(super) fn wake_at(core: &Rc<Core>, due: Timestamp) {
    let timer = &core.write.segments.timer;
    if timer.get().is_some_and(|running| running <= due) {
        return;
    }
    timer.set(Some(due));
    core.spawn_with(|core| async move {
        core.deps.env.sleep_until(due).await;
        core.write
            .segments
            .timer
            .update(|timer| timer.filter(|running| *running != due));
        core.write.wake();
    });
}

/// Returns a counter of the bytes that a takeover reads into memory if their stripes are above the watermark.
fn payload_bytes(core: &Core) -> u64 {
    core.counters.bytes(SentBytes::User) + core.counters.bytes(SentBytes::Copy)
}

/// Whether a segment in flight has held the watermark back for a whole log budget, so that hosts must wait for it.
pub(super) fn holds_watermark(core: &Core) -> bool {
    let in_flight = core.write.segments.in_flight.borrow();
    let oldest = in_flight.values().next();
    oldest.is_some_and(|sent| payload_bytes(core) - sent > core.settings.log_budget_bytes)
}

/// Sends the planned `stripes`, if there are any, with the work at the front of `source`. The caller must poll the returned
/// future to completion.
#[must_use]
pub(super) fn send(
    core: &Rc<Core>,
    source: &Stream,
    head: &Head,
    destination: &Destination,
    stripes: &[PlannedStripe],
) -> Option<PooledFuture<()>> {
    let Destination {
        band,
        skipped,
        transfer,
        frame,
    } = destination;
    let mut columns: BTreeMap<u8, Vec<Bytes>> = BTreeMap::new();
    let mut formed = Vec::with_capacity(stripes.len());
    let mut end = frame.row;
    for planned in stripes {
        let work = dequeue_parts(core, source, planned.parts);
        let (stripe, encoding) =
            form_stripe(core, source.purpose, band, *skipped, (frame.w, planned.d), work);
        assert_eq!(stripe.row(), end, "the stripes of a segment are consecutive");
        end += planned.d + 1;
        for shard in encoding.data().iter().chain(&encoding.parity()) {
            columns
                .entry(shard.column)
                .or_default()
                .extend(shard.buffers.iter().cloned());
        }
        formed.push(stripe);
    }
    let number = formed.first()?.number();
    assert!(
        end.is_multiple_of(frame.unit_rows),
        "a segment ends with an indirection unit"
    );
    if band.is_zoned() {
        // A zone would have to be filled up to any later stripe.
        band.dropped.update(|dropped| ColumnSet(dropped.0 | skipped.0));
    }
    let mut writes = ShardWrites::with_capacity(columns.len());
    if head.id == HeadId::Inbound {
        compaction::charge(
            core,
            Tier::Capacity,
            u64::from(end - frame.row) * columns.len() as u64,
        );
    }
    let mark = formed.iter().all(InFlightStripe::yields).then(Background::begin);
    for (column, buffers) in columns {
        let mut row = frame.row;
        for command in split_into_writes(buffers, *transfer, frame.unit_rows) {
            writes.submit(core, band, column, row, &command);
            row += rows_of(&command);
        }
    }
    drop(mark);
    let segments = &core.write.segments;
    let of_hosts = usize::from(source.purpose.is_for_hosts());
    core.write.stream_of(head).in_flight.update(|count| count + 1);
    segments.of_hosts.update(|count| count + of_hosts);
    segments
        .in_flight
        .borrow_mut()
        .insert(number, payload_bytes(core));
    let core = Rc::clone(core);
    let id = head.id;
    Some(PooledFuture::new(async move {
        let outcome = await_writes(&core, &formed[0], &mut writes).await;
        let segments = &core.write.segments;
        core.write
            .stream_of(core.write.head(id))
            .in_flight
            .update(|count| count - 1);
        segments.of_hosts.update(|count| count - of_hosts);
        segments.in_flight.borrow_mut().remove(&number);
        finish_stripes(&core, formed, writes, &outcome);
    }))
}
