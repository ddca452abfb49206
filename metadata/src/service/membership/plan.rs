//! Chooses the next change of the Raft membership. Pure.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use weft_state::map::{ClusterMap, DriveHome, DriveState, Node, NodeState, Origin};

use super::Members;
use crate::service::voters_among;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Change {
    AddLearner(u64, String),
    Voters(BTreeSet<u64>),
    /// Completes the change of voters that is in progress.
    Finish,
    /// Passes the leadership to this voter.
    Transfer(u64),
    Remove(u64),
}

/// Returns the next step towards the wanted voters.
///
/// - Members come as learners first and vote when they have caught up, so that no vote depends on one that has nothing
///   yet.
/// - A majority of the new voters responds now. Else the change would stop everything until the others are back.
/// - A leader that loses its vote passes the leadership on: first if a voter stays, otherwise afterwards.
pub(super) fn next_change(map: &ClusterMap, members: &Members) -> Option<Change> {
    let target = usize::from(map.cluster.as_ref()?.settings.voters);
    if members.changing {
        return Some(Change::Finish);
    }
    let nodes: BTreeMap<u64, &Node> = map.nodes.values().map(|node| (node.member(), node)).collect();
    // A leader that is removed goes like everybody else: openraft has it hand over then.
    if let Some(gone) = members.learners.iter().find(|member| !nodes.contains_key(member)) {
        return Some(Change::Remove(*gone));
    }
    let voters = Choice::new(map, members, &nodes).wanted(target);
    let mut staying = voters.intersection(&members.voters);
    if !voters.contains(&members.leader)
        && nodes.contains_key(&members.leader)
        && let Some(successor) =
            staying.find(|member| members.ready.contains(member) && !nodes[member].draining)
    {
        return Some(Change::Transfer(*successor));
    }
    let mut added = voters.difference(&members.voters);
    if let Some(first) = added.clone().find(|member| !members.learners.contains(member)) {
        return Some(Change::AddLearner(*first, nodes[first].control_address.clone()));
    }
    let responsive = voters.intersection(&members.ready).count();
    let can_decide = responsive * 2 > voters.len() && added.all(|member| members.ready.contains(member));
    (voters != members.voters && can_decide).then_some(Change::Voters(voters))
}

/// The wanted voters, while they are worked out from the present ones.
struct Choice<'a> {
    members: &'a Members,
    nodes: &'a BTreeMap<u64, &'a Node>,
    voters: BTreeSet<u64>,
    /// The members that could get a vote.
    spare: BTreeSet<u64>,
}

impl<'a> Choice<'a> {
    /// Starts without the voters that have been removed or given up, whether or not they can be replaced.
    fn new(map: &ClusterMap, members: &'a Members, nodes: &'a BTreeMap<u64, &'a Node>) -> Self {
        let (mut voters, mut spare) = (BTreeSet::new(), BTreeSet::new());
        for (member, node) in nodes {
            if !members.voters.contains(member) {
                let is_fit = node.state == NodeState::Up && !node.draining && !members.lost.contains(member);
                spare.extend(is_fit.then_some(*member));
            } else if members.ready.contains(member) || !is_given_up(map, node) {
                voters.insert(*member);
            }
        }
        Self {
            members,
            nodes,
            voters,
            spare,
        }
    }

    fn wanted(mut self, target: usize) -> BTreeSet<u64> {
        while self.voters.len() > target {
            self.demote();
        }
        // Only odd numbers are aimed at: a second voter of two would only add a way to fail.
        let size = voters_among(target, self.voters.len() + self.spare.len()).unwrap_or(0);
        while self.voters.len() < size {
            self.promote();
        }
        // Without a replacement a lost voter keeps its vote, since it may come back.
        while !self.spare.is_empty() && self.voters.iter().any(|member| self.is_leaving(member)) {
            self.demote();
            self.promote();
        }
        // So does a draining one, which still adds a failure to spare, unless its removal would end the majority.
        let draining = |choice: &Self| {
            choice
                .voters
                .iter()
                .filter(|member| choice.nodes[member].draining)
                .count()
        };
        while draining(&self) < self.voters.len() && 2 * draining(&self) >= self.voters.len() {
            self.demote();
        }
        self.spread_over_racks();
        self.voters
    }

    /// Whether a voter should give its vote to another member. A node in maintenance is expected back.
    fn is_leaving(&self, member: &u64) -> bool {
        let node = self.nodes[member];
        node.draining || self.members.lost.contains(member) && node.maintenance_until.is_none()
    }

    /// Counts the other voters in a member's rack. A node without a rack is alone in its own.
    fn rack_mates(&self, member: &u64) -> usize {
        let rack = &self.nodes[member].rack;
        let others = self.voters.iter().filter(|voter| *voter != member);
        others
            .filter(|voter| rack.is_some() && self.nodes[voter].rack == *rack)
            .count()
    }

    fn demote(&mut self) {
        let worst = self.voters.iter().copied().max_by_key(|member| {
            let node = self.nodes[member];
            (
                node.draining,
                self.is_leaving(member),
                !self.members.ready.contains(member),
                node.maintenance_until.is_some(),
                *member != self.members.leader,
                self.rack_mates(member),
                // The oldest of several lost nodes, and otherwise the newest node.
                self.members.lost.contains(member).then_some(Reverse(node.id)),
                node.id,
            )
        });
        self.voters.retain(|member| Some(*member) != worst);
    }

    fn best_spare(&self) -> Option<u64> {
        self.spare.iter().copied().min_by_key(|member| {
            (
                self.members.stalled.contains(member),
                self.nodes[member].maintenance_until.is_some(),
                self.rack_mates(member),
                !self.members.ready.contains(member),
                !self.members.learners.contains(member),
                self.nodes[member].id,
            )
        })
    }

    fn promote(&mut self) {
        if let Some(best) = self.best_spare() {
            self.spare.remove(&best);
            self.voters.insert(best);
        }
    }

    /// Moves one vote from a crowded rack to an emptier one, if nothing else is to be changed and all voters respond.
    fn spread_over_racks(&mut self) {
        let Members {
            leader,
            ready,
            stalled,
            ..
        } = self.members;
        if self.voters != self.members.voters || !self.voters.is_subset(ready) {
            return;
        }
        let is_in_service = |member: &u64| self.nodes[member].maintenance_until.is_none();
        let others = self
            .voters
            .iter()
            .copied()
            .filter(|member| member != leader && is_in_service(member));
        let crowded = others.max_by_key(|member| (self.rack_mates(member), self.nodes[member].id));
        let spare = self
            .best_spare()
            .filter(|member| !stalled.contains(member) && is_in_service(member));
        if let (Some(crowded), Some(spare)) = (crowded, spare)
            && self.rack_mates(&spare) < self.rack_mates(&crowded)
        {
            self.voters.remove(&crowded);
            self.voters.insert(spare);
        }
    }
}

/// Whether a node is down and an operator does not expect it back: it is draining, or all its drives are marked out.
fn is_given_up(map: &ClusterMap, node: &Node) -> bool {
    let drives = map.drives.values();
    let drives =
        drives.filter(|drive| drive.home == DriveHome::Node(node.id) && drive.state != DriveState::Removed);
    let is_out = drives
        .map(|drive| drive.out == Some(Origin::Operator))
        .reduce(|all, out| all && out);
    node.state == NodeState::Down
        && node.maintenance_until.is_none()
        && (node.draining || is_out == Some(true))
}
