//! Decides how many bands a volume holds before it needs them: none until its first write, and then about a second of
//! writing, so that one command of the metadata service brings several.

use std::rc::Rc;
use std::time::Duration;

use weft_proto::band::Tier;
use weft_proto::space::Admission;

use super::band_prefetch::{request_band, return_bands};
use super::head::{Head, HeadId};
use super::narrow;
use crate::engine::shared::Core;

/// How long the unopened bands of the host head should last.
const AHEAD: Duration = Duration::from_secs(1);

/// How long after its last opening a head keeps more than one unopened band.
const KEPT: Duration = Duration::from_secs(5);

/// A host head that fills at most so many bands in [`AHEAD`] is slow. An eighth of a band then outlasts a request.
const SLOW_BANDS: u32 = 2;
const SLOW_LEAD_DIVISOR: u32 = 8;

/// Adapts the number of unopened bands to a head whose last band has `lasted` so long. It doubles at most, so that a
/// short burst takes few.
pub(super) fn note_opening(core: &Core, head: &Head, lasted: Duration) {
    if head.id == HeadId::Host {
        narrow::note_host_band(core);
        let by_rate = u32::try_from(AHEAD.as_micros() / lasted.as_micros().max(1)).unwrap_or(u32::MAX);
        head.ahead
            .update(|ahead| by_rate.min(2 * ahead).min(core.settings.bands_ahead_max).max(1));
    }
}

/// Requests bands if half of the unopened ones are used. In a pool that collects garbage an unused band costs as much as a
/// full one, so slow heads request later there. A volume with a fast tier does so only in a pool that is low on space.
pub(super) fn refill(core: &Rc<Core>, head: &Head) {
    let is_due = head.ready.borrow().len() as u32 <= head.ahead.get() / 2;
    let space = core.space_of(head.tier);
    let is_fast = head.ahead.get() > SLOW_BANDS && space.pressure().is_some() && !space.is_short();
    let saves_bands = if core.has_fast_tier() {
        space.is_low()
    } else {
        space.is_collecting()
    };
    let is_early = is_fast || !saves_bands;
    let is_dormant = core.write.is_dormant.get() && !head.id.takes_segments();
    if is_due && is_early && head.id != HeadId::Narrow && !is_dormant {
        request_band(core, head);
    }
}

/// Returns how many of the `rows` of its open band a head has left when it requests the next, unless it has one by then.
#[inline]
pub(super) fn lead_rows(head: &Head, rows: u32) -> u32 {
    let is_slow = head.id == HeadId::Host && head.tier == Tier::Capacity && head.ahead.get() <= SLOW_BANDS;
    rows / if is_slow { SLOW_LEAD_DIVISOR } else { 2 }
}

/// Returns how many bands the next request asks for.
pub(super) fn bands_wanted(core: &Core, head: &Head) -> u32 {
    let ahead = if core.space_of(head.tier).is_low() || core.space.admission() != Admission::Open {
        1
    } else {
        head.ahead.get()
    };
    ahead.saturating_sub(head.ready.borrow().len() as u32).max(1)
}

/// Returns all unopened bands but one to the pool.
pub(super) fn return_surplus(core: &Rc<Core>, head: &Head) {
    head.ahead.set(1);
    let kept = head.ready.borrow().len().min(1);
    let surplus = Vec::from_iter(head.ready.borrow_mut().drain(kept..).map(|band| band.id));
    head.returned.update(|count| count + surplus.len() as u32);
    core.spawn_with(|core| async move { return_bands(&core, surplus).await });
}

/// Returns the host head's surplus once writes have stopped, or the pool is low on space.
pub(super) fn watch_surplus(core: &Rc<Core>) {
    if core.write.watches_surplus.replace(true) {
        return;
    }
    core.spawn_with(|core| async move {
        let head = core.write.head(HeadId::Host);
        while core.is_serving() && head.ready.borrow().len() > 1 {
            if core.space_of(head.tier).is_low() || core.deps.env.now() >= head.opened_at.get().after(KEPT) {
                return_surplus(&core, head);
            }
            core.sleep(AHEAD / 4).await;
        }
        core.write.watches_surplus.set(false);
    });
}

/// At the first write of an epoch, gives the host head the band that holds the root. So that write does not wait for the
/// metadata service. Returns whether it did.
pub(super) fn wake_up(core: &Rc<Core>) -> bool {
    let host = core.write.head(HeadId::Host);
    let internal = core.write.head(HeadId::Internal);
    // That band may have come from the pool's reserve, which hosts do not get.
    if !core.write.is_dormant.replace(false)
        || core.space_of(host.tier).is_low()
        || !core.write.internal.is_idle()
    {
        return false;
    }
    let band = internal
        .current
        .borrow_mut()
        .take_if(|band| !band.writer.borrow().has_open_stripes());
    let is_passed = band.is_some();
    if is_passed {
        host.current.replace(band);
        host.opened_at.set(core.deps.env.now());
        refill(core, host);
        refill(core, internal);
    }
    is_passed
}
