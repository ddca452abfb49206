//! Which drives an incarnation connects to. In a small cluster those are all. In a large one they are those of its
//! volumes' bands and of its [working sets](weft_state::working_set), and it keeps each for as long as it lives.

use std::collections::BTreeSet;
use std::time::Duration;

use weft_proto::id::{DriveId, NodeId};
use weft_state::ClusterMap;
use weft_volume::seams::{Drives as _, Timestamp};

use super::Fabric;
use super::follower::Request;
use crate::time::sleep;

/// How long a drive is waited for after it was first wanted. Until then, attempts to register follow each other quickly.
pub(super) const CONNECT_WAIT: Duration = Duration::from_secs(1);
pub(super) const CONNECT_POLL: Duration = Duration::from_millis(10);

impl Fabric {
    /// Asks for `drives` to be [added](Self::add).
    pub fn want(&self, drives: impl IntoIterator<Item = DriveId>) {
        let (mut wanted, now) = (self.wanted.borrow_mut(), self.env.now());
        let new = BTreeSet::from_iter(drives.into_iter().filter(|drive| !wanted.contains_key(drive)));
        let since = |drive| if self.knows(drive) { Timestamp(0) } else { now };
        wanted.extend(new.iter().map(|drive| (*drive, since(*drive))));
        if !new.is_empty() && !self.delegate(|| Request::Want(new)) {
            self.wanted_more.notify_one();
        }
    }

    /// Wants the drives that `node` needs before it owns anything.
    pub fn want_initial_drives(&self, map: &ClusterMap, node: NodeId) {
        if map.registers_on_demand() {
            self.want(map.initial_drives(node));
        }
    }

    /// Whether `drive` is to be added, or has been.
    pub fn wants(&self, map: &ClusterMap, drive: DriveId) -> bool {
        !map.registers_on_demand() || self.knows(drive) || self.wanted.borrow().contains_key(&drive)
    }

    /// Completes when more drives have been wanted since the previous call. It serves one waiter.
    pub async fn wait_for_demand(&self) {
        self.wanted_more.notified().await;
    }

    /// Wants `drives`, and waits until those in service can be used or have had their time.
    pub(crate) async fn connect_to(&self, map: &ClusterMap, drives: &BTreeSet<DriveId>) {
        if !map.registers_on_demand() {
            return;
        }
        self.want(drives.iter().copied());
        for drive in drives.iter().filter_map(|id| map.drives.get(id)) {
            let until = self.wanted.borrow()[&drive.id].after(CONNECT_WAIT);
            while map.in_service(drive) && self.device(drive.id).is_none() && self.env.now() < until {
                sleep(&*self.env, CONNECT_POLL).await;
            }
        }
    }
}
