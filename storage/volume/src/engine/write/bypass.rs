//! Sends host writes straight to the capacity tier: large ones, and all while the fast pool has no room.
//!
//! Both come from the front of the one host queue, whose order lets zero records be dropped.

use std::rc::Rc;
use std::time::Duration;

use weft_buffer::PooledFuture;

use super::append::{divert_reappends, fail_or_divert};
use super::band_prefetch::{NextBand, wait_for_space};
use super::head::HeadId;
use super::segment::{self, Destination, PARTS_MAX, PlannedStripe};
use super::work::Work;
use crate::engine::shared::Core;

/// Rows of the shortest segment of large writes. Its header then costs a sixteenth.
const ROWS_MIN: u32 = 16;

/// How long large writes wait for the metadata service to grant a band, before they use the fast tier.
const BAND_WAIT: Duration = Duration::from_millis(100);

/// How long small writes wait for a full fast tier, before they are padded to segments. A checkpoint usually frees bands
/// sooner.
const SPILL_AFTER: Duration = Duration::from_millis(250);

/// What has become of the front of the host queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Bypass {
    /// It has left the queue.
    Progress,
    /// It waits, and the append loop will be woken.
    Wait,
    /// It is for the fast tier.
    Declined,
}

/// Sends a segment if large writes at the front of the queue fill one.
pub(super) fn send_large_writes(core: &Rc<Core>, in_flight: &mut Vec<PooledFuture<()>>) -> Bypass {
    let queue = core.write.host.queue.borrow();
    // The watermark may be waiting for these.
    if queue.front().is_some_and(Work::is_reappend) {
        return Bypass::Declined;
    }
    if segment::holds_watermark(core) {
        return Bypass::Wait;
    }
    let segments = &core.write.segments;
    // A rotating drive would make the host wait for a seek.
    if segments.has_hdd() || !queue.front().is_some_and(Work::is_large) {
        return Bypass::Declined;
    }
    let large = queue.iter().take(PARTS_MAX).take_while(|work| work.is_large());
    let parts = Vec::from_iter(large.map(Work::length));
    // The end of a large write waits for the start of the next, but only while others are in flight.
    let may_grow = parts.len() == queue.len() && segments.of_hosts.get() > 0;
    let too_few = if may_grow { Bypass::Wait } else { Bypass::Declined };
    drop(queue);
    if parts.iter().flatten().sum::<usize>() < segments.bytes_in(ROWS_MIN) {
        return too_few;
    }
    let head = core.write.head(HeadId::Inbound);
    if segment::is_paced(core, head) {
        return Bypass::Wait;
    }
    let Some(destination) = segment::destination(core, head) else {
        return await_band(core);
    };
    segments.band_awaited_since.set(None);
    if segments.has_hdd() {
        return Bypass::Declined;
    }
    let stripes = destination
        .frame
        .plan_filled(&parts, ROWS_MIN.min(destination.rows_max()));
    send(core, &destination, &stripes, in_flight).unwrap_or(too_few)
}

/// Decides whether large writes wait for the capacity tier, which cannot take them now.
fn await_band(core: &Rc<Core>) -> Bypass {
    let segments = &core.write.segments;
    if segments.inbound.in_flight.get() > 0 {
        return Bypass::Wait;
    }
    let now = core.deps.env.now();
    segments.band_awaited_since.update(|since| since.or(Some(now)));
    let due = segments.band_awaited_since.get().unwrap_or(now).after(BAND_WAIT);
    if now >= due || core.write.head(HeadId::Inbound).no_space.get() {
        return Bypass::Declined;
    }
    segment::wake_at(core, due);
    Bypass::Wait
}

/// Handles the front of the queue if the fast pool has refused it a band. Only the capacity pool can make it fail.
pub(super) fn spill(core: &Rc<Core>, in_flight: &mut Vec<PooledFuture<()>>) -> Bypass {
    let stream = &core.write.host;
    let fast = core.write.head(HeadId::Host);
    let Some(refused_since) = fast.refused_since.get().filter(|_| fast.no_space.get()) else {
        return Bypass::Wait;
    };
    divert_reappends(core, stream);
    let parts = Vec::from_iter(stream.queue.borrow().iter().take(PARTS_MAX).map(Work::length));
    match parts.first() {
        None => return Bypass::Wait,
        Some(None) => {
            fail_or_divert(core, stream);
            return Bypass::Progress;
        }
        Some(Some(_)) => {}
    }
    let head = core.write.head(HeadId::Inbound);
    if segment::is_paced(core, head) {
        return Bypass::Wait;
    }
    let Some(destination) = segment::destination(core, head) else {
        if head.no_space.get() && matches!(wait_for_space(core, false), NextBand::Full) {
            fail_or_divert(core, stream);
            return Bypass::Progress;
        }
        return Bypass::Wait;
    };
    stream.starved_since.set(None);
    let mut stripes = destination
        .frame
        .plan_filled(&parts, ROWS_MIN.min(destination.rows_max()));
    if stripes.is_empty() && (core.is_quiescing() || core.deps.env.now() >= refused_since.after(SPILL_AFTER))
    {
        stripes = destination.frame.plan_padded(&parts);
    }
    // The refused request wakes the append loop each time that it is repeated.
    send(core, &destination, &stripes, in_flight).unwrap_or(Bypass::Wait)
}

fn send(
    core: &Rc<Core>,
    destination: &Destination,
    stripes: &[PlannedStripe],
    in_flight: &mut Vec<PooledFuture<()>>,
) -> Option<Bypass> {
    let head = core.write.head(HeadId::Inbound);
    in_flight.push(segment::send(core, &core.write.host, head, destination, stripes)?);
    Some(Bypass::Progress)
}
