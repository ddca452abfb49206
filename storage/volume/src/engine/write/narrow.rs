//! The head for the hosts' narrow stripes (`docs/design/compaction.md`).
//!
//! Their bands are mostly headers and parity, and cheap to empty. Among full stripes, that space could only be regained by
//! copying those too. No stripe waits for this head: without a band here, it goes to the host head.

use std::rc::Rc;

use weft_proto::space::Admission;

use super::band_prefetch::{NextBand, open_ready_band, request_band, retire_band};
use super::head::{Head, HeadId};
use crate::band::BandState;
use crate::engine::health;
use crate::engine::shared::Core;

/// A band is requested once narrow stripes have taken a band divided by this.
const REQUEST_DIVISOR: u64 = 4;

/// The head is worth its open band only if other stripes take at least the narrow stripes' space divided by this. Otherwise the
/// host head has hardly any others, and is as cheap to empty.
const MIX_DIVISOR: u64 = 16;

/// The blocks of bands that the hosts' stripes have taken since the head last needed a band.
#[derive(Clone, Copy, Default)]
pub(super) struct Taken {
    narrow: u64,
    wide: u64,
}

/// Returns the band for a narrow stripe, if the head has one that takes it now.
#[inline]
pub(super) fn next_band(core: &Rc<Core>) -> Option<NextBand> {
    let head = core.write.head(HeadId::Narrow);
    if head.current.borrow().is_none() && head.ready.borrow().is_empty() {
        return None;
    }
    open_band(core, head)
}

fn open_band(core: &Rc<Core>, head: &Head) -> Option<NextBand> {
    loop {
        if head.current.borrow().is_none() && !open_ready_band(core, head, 0) {
            return None;
        }
        let band = head.current.borrow().clone()?;
        let (skipped, transfer) = health::excluded_columns(core, &band);
        let room = band.writer.borrow().room(band.geometry.m + 1, skipped);
        if room.is_some_and(|rows| rows >= 2) {
            core.write.host.starved_since.set(None);
            return Some(NextBand::Ready(band, skipped, transfer.max(2)));
        }
        retire_band(core, head);
    }
}

/// Counts a stripe of hosts that has taken `blocks` of `band`.
#[inline]
pub(super) fn note_stripe(core: &Rc<Core>, band: &BandState, blocks: u64, is_narrow: bool) {
    if is_narrow {
        note_narrow_stripe(core, band, blocks);
    } else {
        core.write.taken.update(|taken| Taken {
            wide: taken.wide + blocks,
            ..taken
        });
    }
}

/// Requests a band if narrow stripes are many, and lie among others. Another open band pays only in a pool that collects
/// garbage, and must not be the one that others lack.
fn note_narrow_stripe(core: &Rc<Core>, band: &BandState, blocks: u64) {
    let is_wanted = core.space.pressure().is_some_and(|pressure| {
        pressure.collect_percent > 0 && !pressure.is_short && pressure.admission == Admission::Open
    });
    if !is_wanted {
        return;
    }
    let head = core.write.head(HeadId::Narrow);
    let mut taken = core.write.taken.get();
    taken.narrow += blocks;
    core.write.taken.set(taken);
    if taken.narrow < u64::from(band.rows) * u64::from(band.geometry.n()) / REQUEST_DIVISOR {
        return;
    }
    let is_half_used = |band: Rc<BandState>| band.writer.borrow().append_row() >= band.rows / 2;
    if taken.wide * MIX_DIVISOR < taken.narrow {
        core.write.taken.take();
    } else if head.bands().all(is_half_used) {
        core.write.taken.take();
        request_band(core, head);
    }
}

/// Records that the host head has opened a band. Narrow stripes that are spread over many need no head.
pub(super) fn note_host_band(core: &Core) {
    if core.write.head(HeadId::Narrow).current.borrow().is_none() {
        core.write.taken.take();
    }
}
