//! Makes the heads leave bands that are not sealed, so that those can be rebuilt or freed. An idle volume would never
//! seal the band that holds its root.

use std::collections::BTreeSet;
use std::rc::Rc;

use weft_proto::id::BandId;

use super::band_prefetch::{
    open_ready_band, request_healthier_band, retire_band, return_bands, seal_retired_bands,
};
use super::head::{Head, HeadId};
use crate::band::BandState;
use crate::engine::shared::Core;

/// Attempts after which the caller has to ask again. Each may ask the metadata service for a band.
const ATTEMPTS_MAX: u32 = 20;

/// Starts to leave `bands` in the background.
pub(crate) fn vacate(core: &Rc<Core>, bands: &BTreeSet<BandId>) {
    let mut vacating = core.write.vacating.borrow_mut();
    let is_running = !vacating.is_empty();
    vacating.extend(bands);
    if is_running || bands.is_empty() {
        return;
    }
    core.spawn_with(|core| async move {
        for attempt in 1..=ATTEMPTS_MAX {
            if !core.is_serving() || try_to_vacate(&core) {
                break;
            }
            core.sleep(core.settings.retry * attempt).await;
        }
        core.write.vacating.take();
    });
}

/// Returns whether none of the bands is unsealed any more.
fn try_to_vacate(core: &Rc<Core>) -> bool {
    let bands = core.write.vacating.borrow().clone();
    let is_listed = |band: &Rc<BandState>| bands.contains(&band.id);
    for head in core.write.heads.iter().rev() {
        return_ready_bands(core, head, is_listed);
        let is_open = head.current.borrow().as_ref().is_some_and(is_listed);
        // A retired band is sealed as soon as another band can carry the lease.
        let needs_successor = head.id == HeadId::Internal
            && core.write.retired.borrow().iter().any(is_listed)
            && !seal_retired_bands(core);
        if is_open && (head.id == HeadId::Narrow || head.id.takes_segments()) {
            retire_band(core, head);
        } else if (is_open || needs_successor) && !open_ready_band(core, head, 0) {
            request_healthier_band(core, head);
            // A full pool grants hosts nothing, and the internal band carries the lease alone.
            if head.no_space.get() && head.id == HeadId::Host {
                retire_band(core, head);
            }
        }
    }
    core.write.wake();
    !core.write.unsealed_bands().any(|band| is_listed(&band))
}

fn return_ready_bands(core: &Rc<Core>, head: &Head, is_listed: impl Fn(&Rc<BandState>) -> bool) {
    let unused: Vec<BandId> = head
        .ready
        .borrow()
        .iter()
        .filter(|band| is_listed(band))
        .map(|band| band.id)
        .collect();
    if unused.is_empty() {
        return;
    }
    let is_zoned = head.bands().any(|band| band.is_zoned());
    head.ready.borrow_mut().retain(|band| !is_listed(band));
    head.returned.update(|count| count + unused.len() as u32);
    core.spawn_with(|core| async move { return_bands(&core, unused).await });
    if !is_zoned {
        super::lookahead::refill(core, head);
    }
}
