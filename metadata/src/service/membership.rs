//! Who votes: the leader brings the membership to the number of voters that the settings ask for, and replaces those
//! that are lost.
//!
//! That a change is safe is openraft's part: until it is finished it takes both a majority of the old voters and one of
//! the new ones to decide anything, so an old voter that comes back finds no majority for itself.
//! `docs/design/metadata.md`, "Voters".

mod plan;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::{BasicNode, ChangeMembers, Instant as _, RaftMetrics};
use tokio::time::Instant;
use weft_health::voters::{ENTRIES_BEHIND_MAX, Impairment, SYNC_MAX};
use weft_leader::HEARTBEAT;
use weft_proto::id::NodeId;
use weft_state::map::node_of;

use super::driver::{Driver, Leadership};
use crate::raft::TypeConfig;
use plan::{Change, next_change};

/// Between steps of a membership that is not yet as wanted.
const MEMBERSHIP_STEP: Duration = Duration::from_millis(50);
/// Between polls of the membership.
const MEMBERSHIP_TICK: Duration = HEARTBEAT.saturating_mul(2);
/// A member that has been silent for longer does not respond now. Some eight heartbeats.
const RESPONSIVE_WITHIN: Duration = Duration::from_secs(1);
/// A leader resigns when a write to its log has been pending for this long. The voters that share its trouble count as
/// impaired by then.
const RESIGN_AFTER: Duration = SYNC_MAX.saturating_mul(2);
/// A learner that has not caught up in this time is passed over for other nodes. Guessed.
const CATCH_UP_TIME: Duration = Duration::from_secs(10);

impl Driver {
    /// Brings the membership to the number of voters that the settings ask for.
    pub(super) async fn run_membership(self) {
        let mut ticks = self.rounds.every(MEMBERSHIP_TICK);
        // A group that has just formed hangs on its first member: one step follows the other at once.
        let mut go_on = false;
        // The term in which this member leads.
        let mut leads = None;
        let mut shut_down_at: Option<Instant> = None;
        // Since when each member has been one, as far as this leader has seen.
        let mut known: BTreeMap<u64, Instant> = BTreeMap::new();
        loop {
            if go_on {
                tokio::time::sleep(MEMBERSHIP_STEP).await;
            } else {
                self.wait_until_elected().await;
                ticks.tick().await;
            }
            go_on = false;
            let impaired = self.shared.read(|state| self.monitor.impaired(&state.map));
            if self.monitor.pending_sync() >= RESIGN_AFTER {
                self.resign_for_disk(&impaired).await;
            }
            let Leadership::Confirmed(term) = self.leadership().await else {
                continue;
            };
            if leads.replace(term) != Some(term) {
                known.clear();
            }
            let mut members = Members::of(
                &self.raft.metrics().borrow_watched(),
                &impaired,
                &mut known,
                self.voter_timeout,
            );
            // Servers may be off for hours. A voter's silence counts from the end of the shutdown.
            if self.shared.read(|state| state.map.shutdown.is_some()) {
                shut_down_at = Some(Instant::now());
            }
            if shut_down_at.is_some_and(|at| at.elapsed() <= self.voter_timeout) {
                members.lost.clear();
            }
            let change = self.shared.read(|state| next_change(&state.map, &members));
            let changed = match change {
                None => continue,
                Some(Change::AddLearner(member, address)) => {
                    tracing::info!(node = %node_of(member), %address, "member joins the Raft group");
                    // Blocking would hold up every other duty while the member catches up.
                    let node_at = BasicNode { addr: address };
                    self.raft.add_learner(member, node_at, false).await.map(drop)
                }
                Some(Change::Voters(voters)) => {
                    let nodes: Vec<NodeId> = voters.iter().map(|member| node_of(*member)).collect();
                    tracing::info!(?nodes, "voters of the Raft group change");
                    // Who loses its vote goes on as a learner. When it comes back it is told who votes now, and does
                    // not stand for election among those that it remembers.
                    let change = ChangeMembers::ReplaceAllVoters(voters);
                    self.raft.change_membership(change, true).await.map(drop)
                }
                Some(Change::Finish) => {
                    tracing::info!("completing the membership change that a former leader started");
                    let nothing_more = ChangeMembers::AddVoterIds(BTreeSet::new());
                    self.raft.change_membership(nothing_more, true).await.map(drop)
                }
                Some(Change::Transfer(member)) => {
                    tracing::info!(node = %node_of(member), "this node gives up its vote; transferring the leadership");
                    if let Err(error) = self.raft.trigger().transfer_leader(member).await {
                        tracing::debug!(%error, "leadership not transferred");
                    }
                    continue;
                }
                Some(Change::Remove(member)) => {
                    tracing::info!(node = %node_of(member), "member leaves the Raft group");
                    let change = ChangeMembers::RemoveNodes(BTreeSet::from([member]));
                    self.raft.change_membership(change, false).await.map(drop)
                }
            };
            match changed {
                Ok(()) => go_on = true,
                Err(error) => tracing::debug!(%error, "membership not changed"),
            }
        }
    }

    /// Passes the leadership on, if the other voters that work are a majority.
    async fn resign_for_disk(&self, impaired: &BTreeMap<NodeId, Impairment>) {
        let Some(voters) = settled_voters(&self.raft.metrics().borrow_watched()) else {
            return;
        };
        let mut working = voters.clone();
        working.retain(|voter| *voter != node_of(*self.raft.node_id()) && !impaired.contains_key(voter));
        if 2 * working.len() > voters.len() && self.monitor.log.blocked_for().is_zero() {
            let reason = "the disk of this node's data directory does not complete writes";
            self.clone().resign(working, reason).await;
        }
    }
}

/// Returns the nodes that vote, unless a change is under way.
pub(super) fn settled_voters(metrics: &RaftMetrics<TypeConfig>) -> Option<BTreeSet<NodeId>> {
    let stored = &metrics.membership_config;
    match stored.membership().get_joint_config().as_slice() {
        [voters] if *stored.log_id() <= metrics.last_applied => {
            Some(voters.iter().copied().map(node_of).collect())
        }
        _ => None,
    }
}

/// The membership as it is, and how its members are.
#[derive(Clone, Debug)]
struct Members {
    leader: u64,
    voters: BTreeSet<u64>,
    learners: BTreeSet<u64>,
    /// Voters are being changed: a majority of the old ones and one of the new ones is needed until that is finished.
    changing: bool,
    /// They respond, and have the log but for what is under way.
    ready: BTreeSet<u64>,
    /// The members with no reply, or with a hung disk, for longer than a voter is waited for.
    lost: BTreeSet<u64>,
    /// They are not ready, although they have been members for [`CATCH_UP_TIME`].
    stalled: BTreeSet<u64>,
}

impl Members {
    /// As the leader sees them, which has `known` each since then.
    fn of(
        metrics: &RaftMetrics<TypeConfig>,
        impaired: &BTreeMap<NodeId, Impairment>,
        known: &mut BTreeMap<u64, Instant>,
        timeout: Duration,
    ) -> Self {
        let membership = metrics.membership_config.membership();
        let silence = |member: &u64| {
            let replied_at = metrics.heartbeat.as_ref()?.get(member)?.as_ref()?;
            Some(replied_at.elapsed())
        };
        // A member whose agent has no incarnation yet can vote all the same.
        let impairment = |member: &u64| {
            impaired
                .get(&node_of(*member))
                .filter(|found| **found != Impairment::Down)
        };
        let has_log = |member: &u64| {
            let has = || Some(metrics.replication.as_ref()?.get(member)?.as_ref()?.index);
            has().is_some_and(|has| Some(has + ENTRIES_BEHIND_MAX) >= metrics.last_log_index)
        };
        let members = || membership.nodes().map(|(member, _)| *member);
        let now = Instant::now();
        *known = members()
            .map(|member| (member, known.get(&member).copied().unwrap_or(now)))
            .collect();
        let is_ready = |member: &u64| {
            let responds = silence(member).is_some_and(|silence| silence < RESPONSIVE_WITHIN);
            *member == metrics.id || responds && has_log(member) && impairment(member).is_none()
        };
        let is_lost = |member: &u64| {
            let has_hung = matches!(impairment(member), Some(Impairment::DiskStalled(age)) if *age > timeout);
            *member != metrics.id
                && (has_hung || silence(member).unwrap_or_else(|| known[member].elapsed()) > timeout)
        };
        Self {
            leader: metrics.id,
            voters: membership.voter_ids().collect(),
            learners: membership.non_write_voter_ids().collect(),
            changing: membership.get_joint_config().len() > 1,
            ready: members().filter(is_ready).collect(),
            lost: members().filter(is_lost).collect(),
            stalled: members()
                .filter(|member| !is_ready(member) && known[member].elapsed() > CATCH_UP_TIME)
                .collect(),
        }
    }
}
