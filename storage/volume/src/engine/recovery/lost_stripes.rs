//! Notices stripes of the recovered epoch that have lost all their headers.
//!
//! Only its headers name a stripe's blocks, so any block could read as an older version. The volume therefore stays closed
//! until an operator accepts the loss by a salvage.

use std::collections::BTreeMap;

use weft_proto::id::{Epoch, StripeNumber};

use crate::band::BandState;
use crate::engine::read::{ScannedBand, ScannedStripe};
use crate::engine::shared::Core;
use crate::error::VolumeError;
use crate::map::Root;

/// Fails if a header proves that a stripe was complete which is neither in the map of `root` nor among `stripes`.
pub(super) fn check_numbers(
    core: &Core,
    root: &Root,
    stripes: &BTreeMap<StripeNumber, ScannedStripe>,
) -> Result<(), VolumeError> {
    let first_open = root.complete.0 + 1;
    // The other stripes before `stripe_next` may have been closed at the capture, in rows that are not scanned.
    let is_lost = |number: &u64| {
        (*number == first_open || *number >= root.stripe_next.0)
            && !stripes.contains_key(&StripeNumber(*number))
    };
    // Both ends of the headers' ranges only rise.
    let mut unchecked = first_open;
    for header in stripes.values().map(|found| &found.header) {
        let Some(first) = header.complete_from else {
            continue;
        };
        if let Some(stripe) = (unchecked.max(first.0)..=header.closed_through.0).find(is_lost) {
            tracing::warn!(volume = %core.volume, epoch = %root.epoch, stripe, "a complete stripe has no readable header");
            return refuse_unless_salvaged(core, root.epoch);
        }
        unchecked = unchecked.max(header.closed_through.0 + 1);
    }
    Ok(())
}

/// Fails if a medium error may hide the only header of a stripe. With parity, errors in one row of more than m drives point
/// to a write that a power loss has torn.
pub(super) fn check_band(core: &Core, band: &BandState, scanned: &ScannedBand) -> Result<(), VolumeError> {
    if band.geometry.m > 0 || !scanned.may_hide_stripe {
        return Ok(());
    }
    let epoch = band.band.borrow().epoch;
    tracing::warn!(volume = %core.volume, %epoch, band = %band.id, "a medium error may hide the only header of a stripe");
    refuse_unless_salvaged(core, epoch)
}

fn refuse_unless_salvaged(core: &Core, epoch: Epoch) -> Result<(), VolumeError> {
    if !core.salvage.is_ordered() {
        return Err(VolumeError::StripeLost { epoch });
    }
    core.salvage.note_vanished_writes();
    Ok(())
}
