//! Fences dead incarnations on the local drives that are in service.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use weft_incarnation::local_drive;
use weft_incarnation::transport::ReservationKey;
use weft_proto::id::DriveId;
use weft_state::{ClusterMap, Command};
use weft_target::reservation::ReservedNamespace;

use super::records::DriveRecords;

/// First and longest pause before a fence that failed, or was not committed, is tried again.
const FENCE_RETRY_MIN: Duration = Duration::from_millis(100);
const FENCE_RETRY_MAX: Duration = Duration::from_secs(5);

/// The reservations of the local drives in service.
pub(super) struct LocalFences {
    records: Rc<DriveRecords>,
    namespaces: RefCell<BTreeMap<DriveId, ReservedNamespace>>,
}

impl LocalFences {
    pub(super) fn new(records: Rc<DriveRecords>) -> Rc<Self> {
        Rc::new(Self {
            records,
            namespaces: RefCell::default(),
        })
    }

    /// Adds a drive, and completes after a first attempt at the fences that are due on it.
    pub(super) async fn add(self: &Rc<Self>, drive: DriveId, namespace: ReservedNamespace) {
        self.namespaces.borrow_mut().insert(drive, namespace);
        let map = self.records.map();
        if !self.fence_local(drive, &map).await {
            tokio::task::spawn_local(self.clone().fence_with_retry(drive, map));
        }
    }

    pub(super) fn remove(&self, drive: DriveId) {
        self.namespaces.borrow_mut().remove(&drive);
    }

    /// Starts fencing dead incarnations on all local drives.
    pub(super) fn fence_dead(self: &Rc<Self>, map: &Arc<ClusterMap>) {
        let local = self.namespaces.borrow();
        for drive in local
            .keys()
            .filter(|drive| map.fences_due(**drive).next().is_some())
        {
            tokio::task::spawn_local(self.clone().fence_with_retry(*drive, map.clone()));
        }
    }

    /// Repeats [`Self::fence_local`] until it succeeds or the map changes, which starts another such task.
    async fn fence_with_retry(self: Rc<Self>, drive: DriveId, map: Arc<ClusterMap>) {
        let mut pause = FENCE_RETRY_MIN;
        while !self.fence_local(drive, &map).await {
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(FENCE_RETRY_MAX);
            if !Arc::ptr_eq(&self.records.map(), &map) {
                return;
            }
        }
    }

    /// Fences dead incarnations on a local drive and commits that to the metadata, which frees their chunks. Returns
    /// whether nothing is left to do.
    async fn fence_local(&self, drive: DriveId, map: &ClusterMap) -> bool {
        let known = self.namespaces.borrow().get(&drive).cloned();
        let Some(namespace) = known else { return true };
        let mut is_done = true;
        let mut commands = Vec::new();
        for dead in map.fences_due(drive) {
            match local_drive::fence_dead(&namespace, &self.records.cluster, ReservationKey(dead.key)).await {
                Ok(()) => commands.push(Command::RecordFenced {
                    incarnation: dead.id,
                    drives: BTreeSet::from([drive]),
                }),
                Err(error) => {
                    is_done = false;
                    tracing::error!(
                        %drive,
                        dead = %dead.id,
                        %error,
                        "cannot fence a dead incarnation on the drive; its chunks stay allocated until a retry succeeds"
                    )
                }
            }
        }
        if !commands.is_empty()
            && let Err(error) = self.records.client.propose(Command::Batch(commands)).await
        {
            tracing::warn!(
                %drive,
                %error,
                "cannot commit the drive's fences; will retry"
            );
            return false;
        }
        is_done
    }
}
