//! Delays elections on a member whose disk is slow or whose leader stalls.
//!
//! openraft's election timeouts are fixed, and short for the sake of failover. Every election but a planned transfer
//! starts with a pre-vote, and a member neither sends nor grants one while [`Pacing::allows_election`] is false. With
//! fast disks and punctual heartbeats that is never the case when a leader fails.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::types::Vote;

/// After a voter's sync the winner syncs its vote again, and the voter syncs that vote and the winner's first entry.
const SYNCS_PER_ELECTION: u32 = 3;
/// Terms without a leader before the backoff starts. A second term is common when two members campaign at once.
const TERMS_WITHOUT_BACKOFF: u32 = 2;
/// The first and the longest pause after a further term without a leader. Guessed.
const BACKOFF_MIN: Duration = Duration::from_millis(250);
const BACKOFF_MAX: Duration = Duration::from_secs(4);
/// A gap between two messages of one leader is a stall if it could have caused an election with the default timing …
const STALL_MIN: Duration = Duration::from_millis(400);
/// … and is too short for an outage.
const STALL_MAX: Duration = Duration::from_secs(2);
/// How long a stall counts. Guessed.
const STALL_MEMORY: Duration = Duration::from_secs(30);
/// How long a leader leaves the election to a successor that has accepted a transfer. Guessed: a slow sync.
const SUCCESSOR_TIME: Duration = Duration::from_secs(4);
/// Leaders whose last message is remembered. A stalled leader's next message may arrive after it was replaced.
const LEADERS_MAX: usize = 4;

/// The [`Pacing`] that a member's log and network share.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedPacing(Arc<Mutex<Pacing>>);

impl SharedPacing {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Pacing> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What one member has observed of its disk and its leaders.
#[derive(Debug, Default)]
pub(crate) struct Pacing {
    /// The last vote that was saved.
    vote: Option<Vote>,
    saving_since: Option<Instant>,
    paused_until: Option<Instant>,
    /// The vote with which this member led when a successor accepted its transfer, and the time of the acceptance.
    transferred: Option<(Vote, Instant)>,
    terms_without_leader: u32,
    /// When each leader's last AppendEntries arrived, by term and member ID.
    last_append: BTreeMap<(u64, u64), Instant>,
    /// End and length of the recent stalls, oldest first.
    stalls: VecDeque<(Instant, Duration)>,
}

impl Pacing {
    /// Notes that the log has started to sync a vote.
    pub(crate) fn saving_vote(&mut self, now: Instant) {
        self.saving_since = Some(now);
    }

    /// Notes that the vote is durable.
    pub(crate) fn saved_vote(&mut self, vote: Vote, now: Instant) {
        let sync = self
            .saving_since
            .take()
            .map_or(Duration::ZERO, |since| now - since);
        let former = self.vote.replace(vote);
        if vote.committed {
            self.terms_without_leader = 0;
        } else if former.is_none_or(|former| former.leader_id.term < vote.leader_id.term) {
            self.terms_without_leader += 1;
        }
        let doublings = self.terms_without_leader.checked_sub(TERMS_WITHOUT_BACKOFF + 1);
        let backoff = doublings.map_or(Duration::ZERO, |count| BACKOFF_MIN * 2_u32.pow(count.min(8)));
        // One sync that hung says little about the next ones.
        let pause = (sync * SYNCS_PER_ELECTION + backoff).min(BACKOFF_MAX);
        self.paused_until = Some(now + pause);
    }

    /// Notes an AppendEntries of the leader with this vote, whether or not it still leads.
    pub(crate) fn received_append(&mut self, vote: Vote, now: Instant) {
        let leader = (vote.leader_id.term, vote.leader_id.node_id);
        if let Some(previous) = self.last_append.insert(leader, now)
            && (STALL_MIN..STALL_MAX).contains(&(now - previous))
        {
            self.stalls.retain(|(end, _)| now - *end < STALL_MEMORY);
            self.stalls.push_back((now, now - previous));
        }
        if self.last_append.len() > LEADERS_MAX {
            self.last_append.pop_first();
        }
    }

    /// Notes that a successor has accepted the transfer that this member started as the leader with `vote`.
    pub(crate) fn transfer_accepted(&mut self, vote: Vote, now: Instant) {
        self.transferred = Some((vote, now));
    }

    /// Whether this member must not campaign, because its successor may still be syncing its own vote. openraft's leader
    /// campaigns after one election timeout, and would win the leadership back from every successor with a slower disk.
    pub(crate) fn awaits_successor(&self, now: Instant) -> bool {
        self.transferred
            .is_some_and(|(vote, at)| self.vote == Some(vote) && now - at < SUCCESSOR_TIME)
    }

    /// Time since the last AppendEntries of the latest leader; `None` if there was none.
    pub(crate) fn leader_silence(&self, now: Instant) -> Option<Duration> {
        self.last_append.last_key_value().map(|(_, last)| now - *last)
    }

    /// Whether this member may start or support an election now.
    pub(crate) fn allows_election(&self, now: Instant) -> bool {
        let recent = self.stalls.iter().filter(|(end, _)| now - *end < STALL_MEMORY);
        let mut lengths: Vec<Duration> = recent.map(|(_, length)| *length).collect();
        lengths.sort_unstable();
        // The second longest, so that a single pause does not delay the next failover.
        let timeout = lengths
            .iter()
            .nth_back(1)
            .map_or(Duration::ZERO, |stall| *stall * 2);
        self.saving_since.is_none()
            && self.paused_until.is_none_or(|until| until <= now)
            && self.leader_silence(now).is_none_or(|silence| silence >= timeout)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the time that lies so many milliseconds after a fixed start.
    fn clock() -> impl Fn(u64) -> Instant {
        let start = Instant::now();
        move |ms| start + Duration::from_millis(ms)
    }

    #[test]
    fn failovers_on_fast_disks_are_not_delayed_however_many_there_are() {
        let (at, mut pacing) = (clock(), Pacing::default());
        for term in 1..20 {
            let start = term * 1000;
            for vote in [Vote::new(term, 1), Vote::new_committed(term, 1)] {
                pacing.saving_vote(at(start));
                pacing.saved_vote(vote, at(start + 2));
            }
            for beat in 0..4 {
                pacing.received_append(Vote::new_committed(term, 1), at(start + 10 + beat * 130));
            }
            assert!(pacing.allows_election(at(start + 401)), "term {term}");
        }
    }

    #[test]
    fn a_slow_sync_pauses_elections_for_three_more() {
        let (at, mut pacing) = (clock(), Pacing::default());
        pacing.saving_vote(at(0));
        assert!(!pacing.allows_election(at(499)));
        pacing.saved_vote(Vote::new(1, 1), at(500));
        assert!(!pacing.allows_election(at(1999)));
        assert!(pacing.allows_election(at(2000)));
    }

    #[test]
    fn a_leader_awaits_its_successor_until_the_next_vote_or_a_limit() {
        let (at, mut pacing) = (clock(), Pacing::default());
        pacing.saved_vote(Vote::new_committed(1, 1), at(0));
        pacing.transfer_accepted(Vote::new_committed(1, 1), at(1000));
        assert!(pacing.awaits_successor(at(4999)));
        assert!(pacing.allows_election(at(1001)), "other voters may campaign");
        assert!(!pacing.awaits_successor(at(5000)));
        pacing.saved_vote(Vote::new(2, 2), at(1100));
        assert!(!pacing.awaits_successor(at(1100)));
    }

    #[test]
    fn terms_without_a_leader_back_off_up_to_a_limit() {
        let (at, mut pacing) = (clock(), Pacing::default());
        for (term, pause) in (1..).zip([0, 0, 250, 500, 1000, 2000, 4000, 4000]) {
            let start = term * 10_000;
            pacing.saved_vote(Vote::new(term, 1), at(start));
            assert!(
                pause == 0 || !pacing.allows_election(at(start + pause - 1)),
                "term {term}"
            );
            assert!(pacing.allows_election(at(start + pause)), "term {term}");
        }
        pacing.saved_vote(Vote::new_committed(8, 1), at(90_000));
        pacing.saved_vote(Vote::new(9, 1), at(91_000));
        assert!(pacing.allows_election(at(91_000)));
    }

    #[test]
    fn repeated_stalls_lengthen_the_timeout_until_they_are_forgotten() {
        let (at, mut pacing) = (clock(), Pacing::default());
        let leader = Vote::new_committed(1, 1);
        pacing.received_append(leader, at(0));
        pacing.received_append(leader, at(900));
        assert!(pacing.allows_election(at(901)), "one stall changes nothing");
        pacing.received_append(leader, at(1600));
        assert!(!pacing.allows_election(at(2999)));
        assert!(pacing.allows_election(at(3000)));
        pacing.received_append(leader, at(40_000));
        assert!(pacing.allows_election(at(40_001)));
    }
}
