//! The runner of one peer's replications: decides when each group is attended to (`docs/design/replication.md`).
//!
//! The groups and their progress are in the cluster map, so another node goes on where this node has stopped.

mod copy;
mod cycle;
mod window;

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::{Duration, Instant};

use tokio::task::{AbortHandle, JoinSet};
use weft_client::{Client, Result};
use weft_proto::id::{NodeId, VolumeId};
use weft_state::Scope;
use weft_state::scope::Listing;
use weft_state::services::replication::{Group, Plan};

use cycle::{Attempt, Ending};
use window::Window;

/// The groups that are attended to at once. Guessed.
const ATTEMPTS_MAX: usize = 16;

/// The first copies among the attempts. A first copy may take days, and must leave room for the other groups' cycles.
const FIRST_COPIES_MAX: usize = 4;

/// The pause after a failure doubles within this range.
const RETRY_PAUSE_MIN: Duration = Duration::from_secs(2);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(30);

/// How often a group that has nothing to copy asks whether the other site's role has changed.
const WATCH_INTERVAL: Duration = Duration::from_secs(10);

/// The pause between two reads of the map is a multiple of the time that a read takes, within this range.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(500);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(10);
const POLL_FACTOR: u32 = 20;

/// What the attempts of one peer share.
struct Link {
    own: Client,
    peer: String,
    /// Returns a client of the peer, with the credential that its file has now.
    open: Box<dyn Fn() -> Result<Client>>,
    window: Window,
}

/// The state of a group on which an attempt depends. An attempt is aborted when this state changes.
#[derive(PartialEq, Eq)]
struct Premise {
    plan: Plan,
    members: Vec<VolumeId>,
    is_replica: bool,
}

struct Tracked {
    premise: Premise,
    /// The running attempt, and whether it is a first copy.
    running: Option<(AbortHandle, bool)>,
    /// When and how the last attempt has ended.
    last: Option<(Instant, Ending)>,
    /// The last request before the start of that attempt.
    attempted_request: u64,
    retry_pause: Duration,
}

impl Tracked {
    fn is_due(&self, group: &Group<'_>, unix_now: u64) -> bool {
        let is_unsettled = !group.is_primary() && group.unsettled_member().is_some();
        if self.running.is_some() || group.plan().is_paused || is_unsettled {
            return false;
        }
        let is_requested = !group.has_completed(group.requested());
        match self.last {
            Some((at, Ending::Failed)) => {
                group.requested() > self.attempted_request || at.elapsed() >= self.retry_pause
            }
            Some((at, Ending::Idle)) => is_requested || at.elapsed() >= WATCH_INTERVAL,
            Some((_, Ending::Copied)) | None => {
                let every = group.plan().every_seconds;
                // Not `<`: a clock that ran ahead must not stop the cycles once it is corrected.
                let is_current = group
                    .recovery_point()
                    .is_some_and(|(_, point)| point.created_at / every == unix_now / every);
                let is_steady = group.is_replica() && group.yielded().is_none() && !group.is_copying();
                is_requested || !is_current || !is_steady || group.record.error.is_some()
            }
        }
    }
}

struct Runner {
    link: Rc<Link>,
    node: NodeId,
    groups: BTreeMap<String, Tracked>,
    attempts: JoinSet<Ending>,
    /// The attempts that were due in the last map, and have found no room yet.
    waiting: VecDeque<Waiting>,
}

struct Waiting {
    group: String,
    request: u64,
    is_first_copy: bool,
    attempt: Attempt,
}

/// Runs the replications from `peer` as the node `node`, until it is dropped. It spawns local tasks.
pub async fn run_replications(
    client: Client,
    node: NodeId,
    peer: &str,
    open: Box<dyn Fn() -> Result<Client>>,
) {
    let mut runner = Runner {
        link: Rc::new(Link {
            own: client,
            peer: peer.to_owned(),
            open,
            window: Window::new(),
        }),
        node,
        groups: BTreeMap::new(),
        attempts: JoinSet::new(),
        waiting: VecDeque::new(),
    };
    loop {
        let started = Instant::now();
        let mut pause = POLL_INTERVAL_MIN;
        match runner.start_due().await {
            Ok(()) => pause = (POLL_FACTOR * started.elapsed()).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX),
            Err(error) => tracing::debug!(peer, %error, "no cycle was started; retrying"),
        }
        // Reading all groups after each attempt would make a round's cost grow with its square.
        let mut pause = std::pin::pin!(tokio::time::sleep(pause));
        loop {
            tokio::select! {
                Some(ended) = runner.attempts.join_next_with_id() => {
                    let (id, ending) = ended.unwrap_or_else(|error| (error.id(), Ending::Failed));
                    runner.end(id, ending);
                }
                () = &mut pause => break,
            }
            if runner.waiting.is_empty() {
                break;
            }
            runner.start_waiting();
        }
    }
}

impl Runner {
    fn end(&mut self, id: tokio::task::Id, ending: Ending) {
        let is_own = |tracked: &&mut Tracked| {
            tracked
                .running
                .as_ref()
                .is_some_and(|(handle, _)| handle.id() == id)
        };
        let Some(tracked) = self.groups.values_mut().find(is_own) else {
            return;
        };
        tracked.running = None;
        tracked.last = Some((Instant::now(), ending));
        tracked.retry_pause = match ending {
            Ending::Failed => (2 * tracked.retry_pause).clamp(RETRY_PAUSE_MIN, RETRY_PAUSE_MAX),
            Ending::Copied | Ending::Idle => Duration::ZERO,
        };
    }

    /// Forgets the groups that are gone or have changed, aborts their attempts, and tracks the new groups.
    fn track(&mut self, groups: &[Group<'_>]) {
        let mut former = std::mem::take(&mut self.groups);
        for group in groups {
            let premise = Premise {
                plan: group.plan().clone(),
                // An attempt changes the members of a group with a selector itself, and is refused if an operator does.
                members: if group.plan().selector.is_some() {
                    Vec::new()
                } else {
                    group.ids()
                },
                is_replica: group.is_replica(),
            };
            let is_same = former
                .get(group.name())
                .is_some_and(|tracked| tracked.premise == premise);
            let kept = is_same.then(|| former.remove(group.name())).flatten();
            let tracked = kept.unwrap_or(Tracked {
                premise,
                running: None,
                last: None,
                attempted_request: 0,
                retry_pause: Duration::ZERO,
            });
            self.groups.insert(group.name().to_owned(), tracked);
        }
        for (handle, _) in former.values().filter_map(|tracked| tracked.running.as_ref()) {
            handle.abort();
        }
    }

    async fn start_due(&mut self) -> Result<()> {
        let link = Rc::clone(&self.link);
        let map = link.own.map_of(&Scope::of_list(Listing::Replicated)).await?;
        let now = link.own.cluster_time().await?;
        let mut groups = map.replication_groups();
        groups.retain(|group| {
            group.plan().peer.as_ref() == Some(&link.peer)
                && map.replication_runner(group.record) == Some(self.node)
        });
        self.track(&groups);
        // The group that has waited longest goes first.
        groups.sort_by_key(|group| self.groups[group.name()].last.map(|(at, _)| at));
        groups.retain(|group| self.groups[group.name()].is_due(group, now));
        let due = groups.iter().map(|group| Waiting {
            group: group.name().to_owned(),
            request: group.requested(),
            is_first_copy: !group.is_primary() && group.recovery_point().is_none(),
            attempt: Attempt::new(Rc::clone(&link), group),
        });
        self.waiting = due.collect();
        self.start_waiting();
        Ok(())
    }

    fn start_waiting(&mut self) {
        loop {
            let running = self
                .groups
                .values()
                .filter_map(|tracked| tracked.running.as_ref());
            let first_copies = running.clone().filter(|(_, is_first)| *is_first).count();
            let fits = |next: &Waiting| !next.is_first_copy || first_copies < FIRST_COPIES_MAX;
            let has_room = running.count() < ATTEMPTS_MAX;
            let next = self.waiting.iter().position(fits).filter(|_| has_room);
            let Some(next) = next.and_then(|index| self.waiting.remove(index)) else {
                return;
            };
            if let Some(tracked) = self.groups.get_mut(&next.group) {
                tracked.attempted_request = next.request;
                tracked.running = Some((self.attempts.spawn_local(next.attempt.run()), next.is_first_copy));
            }
        }
    }
}
