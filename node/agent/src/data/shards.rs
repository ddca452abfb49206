//! The ways to the [`Shard`] of each data thread, and the registry that says which of them serves a subsystem.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use dashmap::DashMap;
use futures_util::future::join_all;
use weft_common::data_thread::{DataThread, Inbox};
use weft_incarnation::fabric::Fabric;
use weft_incarnation::threads::Threads;
use weft_proto::id::VolumeId;
use weft_proto::nqn::Nqn;
use weft_state::ClusterMap;

use super::shard::Shard;

/// A thread counts as stuck when it has not responded for this many intervals in a row. They are counted, so that a pause
/// of the whole process is not held against it.
const STUCK_INTERVALS: u32 = 10;
const STUCK_INTERVAL: Duration = Duration::from_secs(1);

/// Shared by the data threads and the control plane. It is read for each Connect, and never for a command.
pub(crate) struct Shards {
    handles: Vec<DataThread<Shard>>,
    threads: Arc<Threads>,
    /// One bit for each thread that has the subsystem. Two may for a moment, if a new volume has a deleted one's NQN.
    subsystems: DashMap<Nqn, u32>,
}

impl Shards {
    pub(super) fn new(threads: Arc<Threads>) -> (Arc<Self>, Vec<Inbox<Shard>>) {
        let (handles, inboxes) = (0..threads.count()).map(|_| DataThread::unstarted()).unzip();
        let shards = Self {
            handles,
            threads,
            subsystems: DashMap::new(),
        };
        (Arc::new(shards), inboxes)
    }

    pub(crate) fn count(&self) -> usize {
        self.handles.len()
    }

    /// Returns all but the first, which the data plane calls directly.
    pub(crate) fn others(&self) -> &[DataThread<Shard>] {
        &self.handles[1..]
    }

    pub(crate) fn of_volume(&self, volume: VolumeId) -> Option<&DataThread<Shard>> {
        self.handles.get(self.threads.thread_of(volume)?)
    }

    /// Returns the shard that has `subnqn`, unless that is the first one or none.
    pub(super) fn other_with(&self, subnqn: &Nqn) -> Option<DataThread<Shard>> {
        let index = self.subsystems.get(subnqn)?.trailing_zeros() as usize;
        self.handles.get(index).filter(|_| index > 0).cloned()
    }

    pub(super) fn add_subsystem(&self, subnqn: &Nqn, thread: usize) {
        if self.count() > 1 {
            *self.subsystems.entry(subnqn.clone()).or_default() |= 1 << thread;
        }
    }

    pub(super) fn remove_subsystem(&self, subnqn: &Nqn, thread: usize) {
        self.subsystems.remove_if_mut(subnqn, |_, threads| {
            *threads &= !(1 << thread);
            *threads == 0
        });
    }

    /// Returns what `ask` gives on each shard but the first.
    pub(super) async fn ask_others<T: Send + 'static>(
        &self,
        ask: impl Fn(&Shard) -> T + Clone + Send + 'static,
    ) -> Vec<T> {
        let calls = self.others().iter().map(|shard| {
            let ask = ask.clone();
            shard.call(async move |shard| ask(&shard))
        });
        join_all(calls).await.into_iter().flatten().collect()
    }

    /// Completes when another thread than the first is stuck or has ended. The first would go on renewing the lease for
    /// volumes that nobody serves.
    pub(super) async fn wait_until_one_is_stuck(&self) {
        if self.count() == 1 {
            return std::future::pending().await;
        }
        let mut missed = 0;
        while missed < STUCK_INTERVALS {
            let mut interval = std::pin::pin!(tokio::time::sleep(STUCK_INTERVAL));
            missed = tokio::select! {
                replies = self.ask_others(|_| ()) => if replies.len() == self.others().len() { 0 } else { missed + 1 },
                () = &mut interval => missed + 1,
            };
            interval.await;
        }
    }
}

/// All data threads as the first one sees them: it calls its own shard directly.
#[derive(Clone)]
pub(crate) struct DataThreads {
    pub(crate) first: Rc<Shard>,
    pub(crate) all: Arc<Shards>,
}

impl DataThreads {
    /// Returns the first thread's fabric, which registers and fences for all threads.
    pub(crate) fn fabric(&self) -> &Rc<Fabric> {
        &self.first.fabric
    }

    /// Returns the map that the first thread has applied.
    pub(crate) fn applied_map(&self) -> Arc<ClusterMap> {
        self.first.followed.borrow().clone()
    }

    /// Runs `work` on the first thread now, and sends it to the others.
    pub(crate) fn on_each(&self, work: impl Fn(&Shard) + Copy + Send + 'static) {
        work(&self.first);
        for other in self.all.others() {
            other.send(move |shard| work(&shard));
        }
    }
}
