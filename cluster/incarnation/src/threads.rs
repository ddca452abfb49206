//! The data threads of one incarnation: which of them runs a volume, and the little that they ask of each other.
//! `docs/design/data-thread.md`, "Several threads".

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

use dashmap::DashMap;
use tokio::sync::{mpsc, oneshot};
use weft_proto::id::{DriveId, NodeId, VolumeId};
use weft_state::ClusterMap;
use weft_state::healing::QuarantinedChunk;
use weft_state::working_set::mix;

/// Most data threads of an agent.
pub const THREADS_MAX: usize = 16;

/// What the threads share.
#[derive(Debug)]
pub struct Threads {
    /// A volume keeps its thread for as long as the incarnation lives, so no epoch gets two engines.
    volumes: DashMap<VolumeId, usize>,
    inboxes: Vec<mpsc::UnboundedSender<Question>>,
    /// One bit for each thread, by [`Activity`].
    active: [AtomicU32; 3],
}

/// One of them.
pub struct Thread {
    index: usize,
    all: Arc<Threads>,
    inbox: Cell<Option<mpsc::UnboundedReceiver<Question>>>,
    /// Counts the volumes that have been assigned, by their owner at the time.
    assigned: RefCell<BTreeMap<Option<NodeId>, u64>>,
}

impl std::fmt::Debug for Thread {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "thread {} of {}", self.index, self.all.count())
    }
}

/// Asks which of these chunks of one drive no write of a thread can reach any more.
#[derive(Debug)]
pub(crate) struct Question {
    pub(crate) drive: DriveId,
    pub(crate) chunks: Vec<QuarantinedChunk>,
    pub(crate) reply: oneshot::Sender<Vec<QuarantinedChunk>>,
}

/// What threads share a limit of their node for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Activity {
    Owning,
    Healing,
    ServingHosts,
}

impl Threads {
    /// How many there are.
    #[must_use]
    pub fn count(&self) -> usize {
        self.inboxes.len()
    }

    /// Returns the thread that presents `volume`, and that serves it if this node owns it. A volume has none before it has
    /// an owner or a host.
    #[must_use]
    pub fn thread_of(&self, volume: VolumeId) -> Option<usize> {
        match self.count() {
            1 => Some(0),
            _ => self.volumes.get(&volume).map(|thread| *thread),
        }
    }
}

impl Thread {
    /// Returns the threads of a new incarnation.
    ///
    /// # Panics
    /// Unless `count` is 1 to [`THREADS_MAX`].
    #[must_use]
    pub fn group(count: usize) -> Vec<Self> {
        assert!((1..=THREADS_MAX).contains(&count), "{count} data threads");
        let (inboxes, receivers): (_, Vec<_>) = (0..count).map(|_| mpsc::unbounded_channel()).unzip();
        let all = Arc::new(Threads {
            volumes: DashMap::new(),
            inboxes,
            active: Default::default(),
        });
        let thread = |(index, inbox)| Self {
            index,
            all: Arc::clone(&all),
            inbox: Cell::new(Some(inbox)),
            assigned: RefCell::default(),
        };
        receivers.into_iter().enumerate().map(thread).collect()
    }

    /// Counts from 0.
    #[must_use]
    pub fn index(&self) -> usize {
        self.index
    }

    /// Returns what the threads share.
    #[must_use]
    pub fn all(&self) -> &Arc<Threads> {
        &self.all
    }

    /// Whether `volume` is this thread's.
    #[must_use]
    pub fn runs(&self, volume: VolumeId) -> bool {
        self.all.thread_of(volume) == Some(self.index)
    }

    /// Gives a thread to those of `volumes` that need one. Only the first thread does so, before any thread acts on `map`.
    pub fn assign(&self, map: &ClusterMap, volumes: impl IntoIterator<Item = VolumeId>) {
        let count = self.all.count() as u64;
        for id in volumes.into_iter().filter(|_| self.index == 0 && count > 1) {
            let Some(volume) = map.volumes.get(&id) else {
                self.all.volumes.remove_if(&id, |_, _| !map.is_partial);
                continue;
            };
            let owner = volume.phase.owner().map(|owner| owner.node);
            let is_needed =
                owner.is_some() || !volume.allowed_hosts.is_empty() || !volume.services.snapshots.is_empty();
            if !is_needed || self.all.volumes.contains_key(&id) {
                continue;
            }
            // Each owner's volumes take the threads in turn. Every round starts elsewhere, because the leader hands them
            // out in turn too when that owner dies.
            let mut assigned = self.assigned.borrow_mut();
            let number = assigned.entry(owner).or_default();
            let start = mix(owner.map_or(0, |node| node.0.into()), *number / count) % count;
            let thread = (start + *number) % count;
            *number += 1;
            self.all.volumes.insert(id, thread as usize);
        }
    }

    /// Notes whether this thread is active, and returns how many threads are.
    pub(crate) fn count_active(&self, activity: Activity, is_active: bool) -> u32 {
        let (bits, own) = (&self.all.active[activity as usize], 1 << self.index);
        match is_active {
            true => bits.fetch_or(own, Relaxed) | own,
            false => bits.fetch_and(!own, Relaxed) & !own,
        }
        .count_ones()
    }

    pub(crate) fn take_inbox(&self) -> Option<mpsc::UnboundedReceiver<Question>> {
        self.inbox.take()
    }

    /// Returns those of `chunks` that no write of any other thread can reach.
    pub(crate) async fn drained_on_others(
        &self,
        drive: DriveId,
        mut chunks: Vec<QuarantinedChunk>,
    ) -> Vec<QuarantinedChunk> {
        for (_, inbox) in self
            .all
            .inboxes
            .iter()
            .enumerate()
            .filter(|(index, _)| *index != self.index)
        {
            let (reply, drained) = oneshot::channel();
            // A thread that has ended proves nothing.
            let _ = inbox.send(Question { drive, chunks, reply });
            chunks = drained.await.unwrap_or_default();
        }
        chunks
    }
}
