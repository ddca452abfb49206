//! Gets a new epoch its first band in a pool that has none left, by giving back bands that hold nothing.
//!
//! Pools keep room for takeovers. This is for a pool that an earlier release, or a series of crashes, has filled. A volume
//! without such bands waits for space, and health says so.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use weft_proto::band::BandPurpose;
use weft_proto::id::{BandId, Epoch, StripeNumber};

use crate::engine::read::ScannedStripe;
use crate::engine::shared::Core;
use crate::engine::{salvage, write};
use crate::error::VolumeError;
use crate::map::{Root, RootBandState};

/// The pause after a refusal to take the bands.
const RELEASE_RETRY: Duration = Duration::from_millis(500);

/// Returns the bands of the recovered `epoch` that were scanned from their first row, and have none of its `stripes`.
pub(super) fn unwritten(
    core: &Core,
    epoch: Epoch,
    root: Option<&Root>,
    stripes: &BTreeMap<StripeNumber, ScannedStripe>,
) -> Vec<BandId> {
    let written: BTreeSet<BandId> = stripes.values().map(|found| found.header.band).collect();
    let was_unused = |band| {
        root.and_then(|root| root.listed(band))
            .is_none_or(|listed| listed.state == RootBandState::Granted)
    };
    let bands = core.bands.borrow();
    let own = bands
        .values()
        .filter(|band| band.band.borrow().epoch == epoch)
        .map(|band| band.id);
    own.filter(|band| was_unused(*band) && !written.contains(band) && !core.map().refers_to(*band))
        .collect()
}

/// Returns all bands, if the volume is the same as a new one.
pub(super) fn all_if_empty(core: &Core) -> Option<Vec<BandId>> {
    let stats = core.map().stats();
    let is_empty = stats.runs + stats.delta_records == 0
        && core.map().layer_section().is_none()
        && !core.base.is_given()
        && salvage::root_section(core).is_none();
    is_empty.then(|| core.bands.borrow().keys().copied().collect())
}

/// Waits until the internal stream has a band, or the pool has refused one and has got the `unneeded` bands back.
pub(super) async fn obtain(core: &Rc<Core>, unneeded: Vec<BandId>) -> Result<(), VolumeError> {
    if unneeded.is_empty() || core.salvage.is_ordered() {
        return Ok(());
    }
    while core.write.unsealed_bands().next().is_none() {
        let changed = core.changed.changed();
        core.check_running()?;
        write::prefetch_band(core, BandPurpose::Internal);
        if !core.write.lacks_internal_space() {
            changed.await;
            continue;
        }
        if core
            .deps
            .directory
            .release_bands(core.volume, core.epoch, unneeded.clone())
            .await
            .is_ok()
        {
            tracing::warn!(volume = %core.volume, bands = unneeded.len(), "the pool has no band for the takeover; freed the volume's empty bands");
            core.bands.borrow_mut().retain(|band, _| !unneeded.contains(band));
            break;
        }
        core.sleep(RELEASE_RETRY).await;
    }
    Ok(())
}
