//! Fences on an external target, where only a successful Preempt and Abort proves that the victim's commands have ended
//! (`docs/design/drives.md`, "Fences on external targets").
//!
//! SPDK removes the key first, waits up to ten seconds for the commands, and then fails with Command Interrupted. Every
//! later attempt, by any agent, gets a conflict at once.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{LocalBoxFuture, Shared};
use tokio::time::Instant;
use weft_incarnation::transport::{FenceError, ReservationKey};
use weft_proto::id::{DriveId, HostId, IncarnationId};
use weft_state::ClusterMap;

/// Time for the agent whose preempt removed a key to commit its fence. Each incarnation waits this much longer than the
/// next older one, so that they do not confirm a fence at the same time.
const COMMIT_GRACE: Duration = Duration::from_secs(2);

/// A fence that is being attempted.
pub(super) type Fence = LocalBoxFuture<'static, Result<(), FenceError>>;

/// The fences that are due on one external drive.
#[derive(Default)]
pub(super) struct Fences {
    victims: RefCell<BTreeMap<ReservationKey, Victim>>,
    /// Live incarnations that are older than this one.
    rank: Cell<u32>,
}

struct Victim {
    host: HostId,
    /// Runs on when its caller times out, because its success is the only proof.
    attempt: Option<Shared<Fence>>,
    /// When its key was first found missing.
    missing_since: Option<Instant>,
}

impl Fences {
    /// Takes the due fences from `map`. `own` is this incarnation.
    pub(super) fn follow(&self, map: &ClusterMap, drive: DriveId, own: IncarnationId) {
        let mut before = self.victims.take();
        let due = map.fences_due(drive).map(|dead| {
            let new = Victim {
                host: dead.host_id,
                attempt: None,
                missing_since: None,
            };
            let key = ReservationKey(dead.key);
            (key, before.remove(&key).unwrap_or(new))
        });
        self.victims.replace(due.collect());
        let older = map.incarnations.range(..own).filter(|(id, _)| map.is_live(**id));
        self.rank.set(older.count() as u32);
    }

    /// Whether the map has yet to show `victim` as fenced.
    pub(super) fn is_due(&self, victim: ReservationKey) -> bool {
        self.victims.borrow().contains_key(&victim)
    }

    /// Returns the attempt on `victim` that is running or has succeeded, and otherwise starts `fence`.
    pub(super) fn join_or_start(&self, victim: ReservationKey, fence: Fence) -> Fence {
        let mut victims = self.victims.borrow_mut();
        let Some(Victim { attempt, .. }) = victims.get_mut(&victim) else {
            return fence;
        };
        attempt.take_if(|attempt| matches!(attempt.peek(), Some(Err(_))));
        let attempt = attempt.get_or_insert_with(|| {
            let shared = fence.shared();
            tokio::task::spawn_local(shared.clone());
            shared
        });
        attempt.clone().boxed_local()
    }

    /// Notes that the key of `victim` is missing. Returns its Host Identifier once no other agent can be expected to
    /// commit the fence.
    pub(super) fn unconfirmed_host(&self, victim: ReservationKey) -> Option<HostId> {
        let mut victims = self.victims.borrow_mut();
        let victim = victims.get_mut(&victim)?;
        let since = victim.missing_since.get_or_insert_with(Instant::now);
        (since.elapsed() >= COMMIT_GRACE * (1 + self.rank.get())).then_some(victim.host)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{sleep, timeout};

    use super::*;

    const VICTIM: ReservationKey = ReservationKey(9);

    fn fences() -> Fences {
        let victim = Victim {
            host: HostId([9; 16]),
            attempt: None,
            missing_since: None,
        };
        Fences {
            victims: RefCell::new([(VICTIM, victim)].into()),
            rank: Cell::new(1),
        }
    }

    #[tokio::test(flavor = "local")]
    async fn a_late_success_counts_and_a_failure_is_retried() {
        let fences = fences();
        let conflict = || async { Err(FenceError::Conflict) }.boxed_local();
        assert!(fences.join_or_start(VICTIM, conflict()).await.is_err());
        let (complete, completed) = tokio::sync::oneshot::channel();
        let slow = fences.join_or_start(VICTIM, async { completed.await.unwrap() }.boxed_local());
        assert!(timeout(Duration::ZERO, slow).await.is_err());
        complete.send(Ok(())).unwrap();
        sleep(Duration::ZERO).await;
        assert_eq!(fences.join_or_start(VICTIM, conflict()).await, Ok(()));
    }

    #[test]
    fn a_missing_key_is_left_to_older_incarnations_first() {
        let fences = fences();
        assert_eq!(fences.unconfirmed_host(VICTIM), None);
        let since = Instant::now().checked_sub(2 * COMMIT_GRACE);
        fences
            .victims
            .borrow_mut()
            .get_mut(&VICTIM)
            .unwrap()
            .missing_since = since;
        assert_eq!(fences.unconfirmed_host(VICTIM), Some(HostId([9; 16])));
    }
}
