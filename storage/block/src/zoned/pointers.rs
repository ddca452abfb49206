//! The write pointers of a zoned drive, and the turns that its operations take: one at a time in each sequence, the lowest
//! offset first.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

use super::Condition;
use super::layout::{LOG_SEQUENCES, Layout};

/// How long a write waits for the one before it, which may be behind it on the network. Far less than an engine's stall time.
pub(super) const GAP_WAIT: Duration = Duration::from_millis(100);

/// The pointer of a sequence that takes no write before a reset.
pub(super) const CLOSED: u64 = u64::MAX;

/// A sequence, an offset and a ticket. Zone management has no offset, and goes first.
type Key = (usize, Option<u64>, u64);

pub(super) struct Pointers {
    /// For logs.
    pub(super) name: String,
    state: Mutex<State>,
    changed: Notify,
}

pub(super) struct State {
    /// The offset of the next write, by sequence.
    pub(super) next: Vec<u64>,
    /// The bytes that can be read, by zone.
    pub(super) filled: Vec<u64>,
    /// The zones that are partly written, each with its sequence and the ticket of its last write.
    pub(super) open: BTreeMap<usize, (usize, u64)>,
    /// The sequences in which an operation has its turn, and whether that is zone management.
    busy: BTreeMap<usize, bool>,
    queue: BTreeSet<Key>,
    tickets: u64,
}

/// An operation that waits for its turn.
pub(super) struct Queued {
    pointers: Arc<Pointers>,
    key: Key,
}

/// The exclusive use of one sequence.
pub(super) struct Turn {
    pointers: Arc<Pointers>,
    pub(super) sequence: usize,
}

/// What a write to an empty zone has to do first.
pub(super) enum Opening {
    /// Nothing: the zone counts as open now.
    Done,
    /// Finish another sequence.
    Evict(Turn),
}

impl Pointers {
    pub(super) fn new(name: &str, layout: &Layout) -> Self {
        let filled = Vec::from_iter((0..layout.zones.len()).map(|zone| reported_bytes(layout, zone)));
        let mut open = BTreeMap::new();
        let mut next = Vec::new();
        for sequence in 0..layout.sequences() {
            let zones = layout.zones_of(sequence);
            let is_open = |zone: &usize| matches!(layout.zones[*zone].condition, Condition::Written(1..));
            open.extend(zones.clone().filter(is_open).map(|zone| (zone, (sequence, 0))));
            let has_failed = zones
                .clone()
                .any(|zone| layout.zones[zone].condition == Condition::Failed);
            let filled = &filled[zones];
            let has_gap = filled
                .windows(2)
                .any(|pair| pair[0] < layout.zone_bytes && pair[1] > 0);
            next.push(if has_failed || has_gap {
                CLOSED
            } else {
                filled.iter().sum()
            });
        }
        Self {
            name: name.to_owned(),
            state: Mutex::new(State {
                next,
                filled,
                open,
                busy: BTreeMap::new(),
                queue: BTreeSet::new(),
                tickets: 0,
            }),
            changed: Notify::new(),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes that `zone` is full or empty.
    pub(super) fn note_closed(&self, zone: usize) {
        self.lock().open.remove(&zone);
        self.changed.notify_waiters();
    }

    /// Queues a write at `offset` of `sequence`.
    pub(super) fn enqueue(self: &Arc<Self>, sequence: usize, offset: u64) -> Queued {
        self.queue(sequence, Some(offset))
    }

    /// Queues a reset or a finish of `sequence`.
    pub(super) fn enqueue_action(self: &Arc<Self>, sequence: usize) -> Queued {
        self.queue(sequence, None)
    }

    fn queue(self: &Arc<Self>, sequence: usize, offset: Option<u64>) -> Queued {
        let mut state = self.lock();
        state.tickets += 1;
        let key = (sequence, offset, state.tickets);
        state.queue.insert(key);
        Queued {
            pointers: Arc::clone(self),
            key,
        }
    }

    /// Waits until `zone`, of the sequence of `turn`, can be written with at most `open_max` zones open.
    pub(super) async fn open(self: &Arc<Self>, turn: &Turn, zone: usize, open_max: u32) -> Opening {
        loop {
            let changed = self.changed.notified();
            {
                let mut state = self.lock();
                if state.open.contains_key(&zone) || state.open.len() < open_max as usize {
                    state.tickets += 1;
                    let ticket = state.tickets;
                    state.open.insert(zone, (turn.sequence, ticket));
                    return Opening::Done;
                }
                if let Some(sequence) = state.victim() {
                    state.busy.insert(sequence, true);
                    return Opening::Evict(Turn {
                        pointers: Arc::clone(self),
                        sequence,
                    });
                }
            }
            changed.await;
        }
    }
}

/// Returns the bytes of `zone` that could be read when the drive was opened.
pub(super) fn reported_bytes(layout: &Layout, zone: usize) -> u64 {
    match layout.zones[zone].condition {
        Condition::Written(bytes) => bytes,
        Condition::Conventional | Condition::Full | Condition::Failed => layout.zone_bytes,
    }
}

impl State {
    fn first_in(&self, sequence: usize) -> Option<&Key> {
        self.queue
            .range((sequence, None, 0)..(sequence + 1, None, 0))
            .next()
    }

    /// Returns the idle chunk that was written longest ago, unless another is about to be reset or finished anyway.
    fn victim(&self) -> Option<usize> {
        let is_closing = |sequence: &usize| {
            self.busy.get(sequence) == Some(&true)
                || self.first_in(*sequence).is_some_and(|key| key.1.is_none())
        };
        if self.open.values().any(|(sequence, _)| is_closing(sequence)) {
            return None;
        }
        let idle = self
            .open
            .values()
            .filter(|(sequence, _)| *sequence >= LOG_SEQUENCES && !self.busy.contains_key(sequence));
        let oldest = idle.min_by_key(|(sequence, ticket)| (self.next[*sequence] != CLOSED, *ticket));
        oldest.map(|(sequence, _)| *sequence)
    }
}

impl Queued {
    /// Waits until the operations before this one have ended, and for a while if there is a gap before it.
    pub(super) async fn turn(self) -> Turn {
        let (sequence, offset, _) = self.key;
        let mut gap_since = None;
        loop {
            let changed = pin!(self.pointers.changed.notified());
            {
                let mut state = self.pointers.lock();
                let is_next =
                    !state.busy.contains_key(&sequence) && state.first_in(sequence) == Some(&self.key);
                gap_since = is_next.then(|| gap_since.unwrap_or_else(tokio::time::Instant::now));
                let has_waited = gap_since.is_some_and(|since| since.elapsed() >= GAP_WAIT);
                if is_next && (offset <= Some(state.next[sequence]) || has_waited) {
                    state.busy.insert(sequence, offset.is_none());
                    return Turn {
                        pointers: Arc::clone(&self.pointers),
                        sequence,
                    };
                }
            }
            match gap_since {
                Some(since) => _ = tokio::time::timeout_at(since + GAP_WAIT, changed).await,
                None => changed.await,
            }
        }
    }
}

impl Drop for Queued {
    fn drop(&mut self) {
        self.pointers.lock().queue.remove(&self.key);
        self.pointers.changed.notify_waiters();
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.pointers.lock().busy.remove(&self.sequence);
        self.pointers.changed.notify_waiters();
    }
}
