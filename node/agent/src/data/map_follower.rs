//! Applies each version of the cluster map to the components of the data plane, in a fixed order.

use std::rc::Rc;
use std::sync::Arc;

use tokio::sync::watch;
use weft_common::supervisor;
use weft_proto::id::NodeId;
use weft_state::ClusterMap;

use super::guests::Guests;
use super::network::Network;
use super::shards::DataThreads;
use crate::drives::set::DriveSet;

pub(super) struct MapFollower {
    pub(super) node: NodeId,
    pub(super) threads: DataThreads,
    pub(super) network: Rc<Network>,
    pub(super) drives: Rc<DriveSet>,
    pub(super) guests: Rc<Guests>,
    /// Passes each version on to the other threads after the first has applied it.
    pub(super) followed: watch::Sender<Arc<ClusterMap>>,
    /// Whether outdated metadata has been logged.
    pub(super) was_outdated: bool,
}

impl MapFollower {
    /// Applies each new version of the cluster map, and connects to the drives that the threads ask for.
    pub(super) async fn run(mut self, mut receiver: watch::Receiver<Arc<ClusterMap>>) {
        receiver.mark_changed();
        loop {
            tokio::select! {
                changed = receiver.changed() => {
                    if changed.is_err() {
                        return supervisor::fail("map-follower", "the watch of the cluster map has ended");
                    }
                    let map = receiver.borrow_and_update().clone();
                    if !Arc::ptr_eq(&map, &self.followed.borrow()) {
                        self.apply(&map);
                    }
                }
                () = self.threads.fabric().wait_for_demand() => self.drives.follow_again(),
            }
        }
    }

    pub(super) fn apply(&mut self, map: &Arc<ClusterMap>) {
        if let Some(outdated) = map.outdated.as_ref().filter(|_| !self.was_outdated) {
            self.was_outdated = true;
            tracing::error!(
                drive = outdated.drive,
                "the metadata is older than the drives, so no volume is served; {}",
                weft_state::recovery::Outdated::remedy()
            );
        }
        self.threads.first.follow(map, |changed_volumes| {
            if changed_volumes.is_none() {
                metrics::gauge!(crate::metrics::CLUSTER_LEVEL).set(map.level.0);
                self.network.update_plans();
                self.threads.fabric().want_initial_drives(map, self.node);
                self.drives.follow(map);
            }
        });
        self.followed.send_replace(map.clone());
        self.drives.local().fence_dead(map);
        if self.guests.follow_map() {
            let guests = self.guests.clone();
            tokio::task::spawn_local(async move { guests.persist_or_warn().await });
        }
    }
}
