//! The owner's lease: without it, neither is a read answered nor a write acknowledged.
//!
//! A lease holds for one second (less one percent, for clocks that drift) from the **sending** of the check that
//! completed m+1 of the n drives of one of the volume's unsealed bands. A successor has fenced n−m of the same drives,
//! so the two sets meet (`docs/design/overview.md`, "The owner's lease"). Unsealed, because the chunks of a sealed band
//! may be rebuilt elsewhere and the band may be freed, and then a successor fences other drives; so the last band is
//! only sealed when another one is open.

use std::rc::Rc;

use weft_proto::deliberate::{Bug, planted};
use weft_proto::id::DriveId;

use super::{Core, Life};
use crate::band::Phase;
use crate::error::VolumeError;
use crate::seams::{LEASE, LEASE_DRIFT, Timestamp};

impl Core {
    /// Waits until an answer may be given.
    pub(crate) async fn leased(self: &Rc<Self>) -> Result<(), VolumeError> {
        loop {
            let changed = self.changed.changed();
            self.alive()?;
            if self.is_leased() || planted(Bug::AnswerWithoutLease) {
                return Ok(());
            }
            self.changed_or_retry(changed).await;
        }
    }

    /// Whether an answer may be given now.
    pub(crate) fn is_leased(&self) -> bool {
        self.is_leased_at(self.seams.env.now())
    }

    /// The same for one who has looked at the clock since what it answers was done.
    pub(crate) fn is_leased_at(&self, now: Timestamp) -> bool {
        if now.0 < self.lease_until.get() {
            return true;
        }
        let until = self.compute_lease();
        self.lease_until.set(until.0);
        if now < until {
            self.seeks_lease.set(false);
        }
        now < until
    }

    /// Looks for other drives to rest the lease on, for an engine that has been without one for a while. Hosts get no
    /// answers then, so nobody writes, and nothing else would open a band elsewhere.
    pub(crate) fn seek_lease(self: &Rc<Self>) {
        if self.life.get() == Life::Serving && !self.is_leased() {
            self.seeks_lease.set(true);
            // A band elsewhere is asked for, or opened if it is there. The answer is for who has something to write.
            let _ = self.next_band(&self.internal);
        }
    }

    /// Whether bands on `drive` are passed over because it would not give a lease.
    pub(crate) fn keeps_no_lease(&self, drive: DriveId) -> bool {
        if !self.seeks_lease.get() {
            return false;
        }
        let now = self.seams.env.now();
        let confirmed = self.seams.lease.confirmed_at(drive);
        confirmed.is_none_or(|sent| now >= sent.after(LEASE))
    }

    fn compute_lease(&self) -> Timestamp {
        let mut length = LEASE.saturating_sub(LEASE_DRIFT);
        if planted(Bug::LeaseTooLong) {
            length *= 4;
        }
        let mut best = Timestamp(0);
        // Those that are not sealed. A volume may have tens of thousands that are.
        let streams = [&self.host, &self.internal];
        let open = streams
            .iter()
            .filter_map(|stream| stream.current.borrow().clone());
        let ready = streams.iter().flat_map(|stream| stream.ready.borrow().clone());
        let full = self.full_unsealed.borrow().clone();
        for band in open.chain(ready).chain(full) {
            debug_assert!(band.phase.get() != Phase::Sealed && band.band.borrow().epoch == self.epoch);
            let mut confirmed: Vec<Timestamp> = band
                .band
                .borrow()
                .columns
                .iter()
                .filter_map(|chunk| self.seams.lease.confirmed_at(chunk.drive))
                .collect();
            confirmed.sort_unstable_by(|a, b| b.cmp(a));
            if let Some(sent) = confirmed.get(usize::from(band.geometry.m)) {
                best = best.max(sent.after(length));
            }
        }
        best
    }
}
