//! Who votes: the leader brings the membership to the number of voters that the settings ask for, and replaces those
//! that are lost.
//!
//! That a change is safe is openraft's part: until it is finished it takes both a majority of the old voters and one of
//! the new ones to decide anything, so an old voter that comes back finds no majority for itself.
//! `docs/design/metadata.md`, "Voters".

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::{BasicNode, ChangeMembers, Instant as _, RaftMetrics};
use tokio::time::{Instant, MissedTickBehavior};
use weft_proto::id::NodeId;
use weft_state::map::{ClusterMap, Node, NodeState, node_of};

use super::driver::{Driver, Leadership};
use super::voters_among;
use crate::raft::TypeConfig;

/// Between steps of a membership that is not yet as wanted.
const MEMBERSHIP_STEP: Duration = Duration::from_millis(50);
/// Between looks at the membership.
const MEMBERSHIP_TICK: Duration = Duration::from_millis(300);
/// A member that has been silent for longer does not answer now. Some eight heartbeats.
const ANSWERS: Duration = Duration::from_secs(1);
/// Entries that a member may lack and have caught up: what is written while it answers.
const LAG_MAX: u64 = 100;

impl Driver {
    /// Brings the membership to the number of voters that the settings ask for.
    pub(super) async fn run_membership(self) {
        let mut ticks = tokio::time::interval(MEMBERSHIP_TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // A group that has just formed hangs on its first member: one step follows the other at once.
        let mut go_on = false;
        // The term in which this member leads.
        let mut leads = None;
        // Since when each member has been one, as far as this leader has seen.
        let mut known: BTreeMap<u64, Instant> = BTreeMap::new();
        loop {
            if go_on {
                tokio::time::sleep(MEMBERSHIP_STEP).await;
            } else {
                ticks.tick().await;
            }
            go_on = false;
            let Leadership::Confirmed(term) = self.leadership().await else {
                continue;
            };
            if leads.replace(term) != Some(term) {
                known.clear();
            }
            let members = Members::of(
                &self.raft.metrics().borrow_watched(),
                &mut known,
                self.voter_patience,
            );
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
}

/// The membership as it is, and how its members are.
#[derive(Clone, Debug)]
struct Members {
    voters: BTreeSet<u64>,
    learners: BTreeSet<u64>,
    /// Voters are being changed: a majority of the old ones and one of the new ones is needed until that is finished.
    changing: bool,
    /// They answer, and have the log but for what is under way.
    ready: BTreeSet<u64>,
    /// They have not answered for longer than a voter is waited for.
    lost: BTreeSet<u64>,
}

impl Members {
    /// As the leader sees them, which has `known` each since then.
    fn of(metrics: &RaftMetrics<TypeConfig>, known: &mut BTreeMap<u64, Instant>, patience: Duration) -> Self {
        let membership = metrics.membership_config.membership();
        let silence = |member: &u64| {
            let answered = metrics.heartbeat.as_ref()?.get(member)?.as_ref()?;
            Some(answered.elapsed())
        };
        let lacks = |member: &u64| {
            let has = metrics.replication.as_ref()?.get(member)?.as_ref()?.index;
            Some(metrics.last_log_index?.saturating_sub(has))
        };
        let members = || membership.nodes().map(|(member, _)| *member);
        let now = Instant::now();
        *known = members()
            .map(|member| (member, known.get(&member).copied().unwrap_or(now)))
            .collect();
        let is_ready = |member: &u64| {
            let answers = silence(member).is_some_and(|silence| silence < ANSWERS);
            *member == metrics.id || answers && lacks(member).is_some_and(|entries| entries <= LAG_MAX)
        };
        let is_lost = |member: &u64| {
            *member != metrics.id && silence(member).unwrap_or_else(|| known[member].elapsed()) > patience
        };
        Self {
            voters: membership.voter_ids().collect(),
            learners: membership.learner_ids().collect(),
            changing: membership.get_joint_config().len() > 1,
            ready: members().filter(is_ready).collect(),
            lost: members().filter(is_lost).collect(),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Change {
    AddLearner(u64, String),
    Voters(BTreeSet<u64>),
    /// Of voters, which is under way.
    Finish,
    Remove(u64),
}

/// The next step towards the wanted voters.
///
/// - Only odd numbers are aimed at: a second voter of two would only add a way to fail.
/// - Members come as learners first and vote when they have caught up, so that no vote depends on one that has nothing
///   yet.
/// - Voters whose nodes have been removed lose their vote, and those that are lost give it to somebody else. Without
///   somebody else they keep it: they may come back.
/// - A majority of the new voters answers now. Else the change would stop everything until the others are back.
fn next_change(map: &ClusterMap, members: &Members) -> Option<Change> {
    let target = usize::from(map.cluster.as_ref()?.settings.voters);
    if members.changing {
        return Some(Change::Finish);
    }
    let known: BTreeMap<u64, &Node> = map.nodes.values().map(|node| (node.member(), node)).collect();
    let is_known = |member: &&u64| known.contains_key(member);
    // A leader that is removed goes like everybody else: openraft has it hand over then.
    if let Some(gone) = members.learners.iter().find(|member| !is_known(member)) {
        return Some(Change::Remove(*gone));
    }
    let mut voters: BTreeSet<u64> = members.voters.iter().filter(is_known).copied().collect();
    let mut spare: Vec<u64> = known
        .iter()
        .filter(|(member, node)| node.state == NodeState::Up && !voters.contains(member))
        .map(|(member, _)| *member)
        .filter(|member| !members.lost.contains(member))
        .collect();
    // Who is ready is not kept waiting by one that never will be.
    spare.sort_by_key(|member| {
        (
            !members.ready.contains(member),
            !members.learners.contains(member),
        )
    });
    let vacant = voters_among(target, voters.len() + spare.len())?.saturating_sub(voters.len());
    let lost: Vec<u64> = voters.intersection(&members.lost).copied().collect();
    spare.truncate(vacant + lost.len());
    for replaced in lost.iter().take(spare.len() - vacant) {
        voters.remove(replaced);
    }
    if let Some(first) = spare.iter().find(|member| !members.learners.contains(member)) {
        return Some(Change::AddLearner(*first, known[first].control_address.clone()));
    }
    voters.extend(&spare);
    let answering = voters.intersection(&members.ready).count();
    let can_decide =
        answering * 2 > voters.len() && spare.iter().all(|member| members.ready.contains(member));
    (voters != members.voters && can_decide).then_some(Change::Voters(voters))
}

#[cfg(test)]
mod tests;
