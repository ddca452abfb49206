//! Tells the owner whether an engine is idle, so that the owner's periodic checks can leave the engine out
//! (`docs/design/idle.md`).

use std::collections::BTreeSet;

use futures_util::FutureExt as _;
use futures_util::future::{LocalBoxFuture, select};
use weft_proto::id::DriveId;

use super::{Engine, lease};

impl Engine {
    /// Completes at the engine's next activity: a command, a change of its bands, drives or state, or damage that it finds.
    /// Reads are noticed only when they renew the lease, which is at least once in every [`LEASE`](crate::seams::LEASE).
    /// Call it from one task only, since the engine keeps the waker of each task that has waited.
    #[must_use = "the future does nothing else"]
    pub fn next_activity(&self) -> LocalBoxFuture<'static, ()> {
        let core = &self.0;
        let found = select(core.lease.next_use(), core.health.damage.next_finding());
        select(core.changed.changed(), found).map(drop).boxed_local()
    }

    /// Returns the drives on which the lease rests, or `None` if the engine has work or trouble. Until
    /// [`Self::next_activity`], the engine has its lease for as long as all these drives confirm the registration.
    #[must_use]
    pub fn lease_drives_if_idle(&self) -> Option<BTreeSet<DriveId>> {
        let core = &self.0;
        let is_idle = core.is_serving()
            && core.health.excluded_count() == 0
            && core.write.queued_host_parts() + core.write.stripes_in_flight() == 0
            && self.loss_changes().is_none()
            && lease::is_valid(core);
        is_idle.then(|| {
            let mut drives = BTreeSet::new();
            for band in core.write.unsealed_bands() {
                drives.extend(band.band.borrow().columns.iter().map(|chunk| chunk.drive));
            }
            drives
        })
    }
}
