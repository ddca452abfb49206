//! Keeps each node's [`Fitness`](weft_state::fitness::Fitness) up to date.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weft_proto::id::NodeId;
use weft_state::fitness::{FitnessCommand, STEADY_TIME};
use weft_state::map::{Drive, DriveHome, DriveState, NodeState};
use weft_state::report::Reports;
use weft_state::{ClusterMap, Command};

/// A node is reachable again when the reports have said so for this long. After a restart they say nothing for a while.
const REACHABLE_AFTER: Duration = Duration::from_secs(10);

/// The timers of one leadership.
#[derive(Debug, Default)]
pub(crate) struct FitnessTimers {
    /// Since when the reports have contradicted the map about each node's reachability, and what they say.
    disputed_since: BTreeMap<(NodeId, bool), Duration>,
    /// Since when each node has been up and reachable with its present penalty.
    steady_since: BTreeMap<(NodeId, u32), Duration>,
}

impl FitnessTimers {
    /// The reports call the nodes in `unreachable` so.
    pub(super) fn decide(
        &mut self,
        now: Duration,
        map: &ClusterMap,
        unreachable: &BTreeSet<NodeId>,
    ) -> Vec<Command> {
        let before = std::mem::take(self);
        let mut commands = Vec::new();
        let up = map.nodes.values().filter(|node| node.state == NodeState::Up);
        for (node, fitness) in up.map(|node| (node.id, node.fitness)) {
            let is_unreachable = unreachable.contains(&node);
            let penalty = fitness.penalty;
            if is_unreachable != fitness.is_unreachable {
                let since = before
                    .disputed_since
                    .get(&(node, is_unreachable))
                    .copied()
                    .unwrap_or(now);
                self.disputed_since.insert((node, is_unreachable), since);
                // An agent that has only paused gets as long as its heartbeats do.
                let delay = if is_unreachable {
                    map.policy.node_timeout()
                } else {
                    REACHABLE_AFTER
                };
                if now.saturating_sub(since) > delay {
                    commands.push(FitnessCommand::SetUnreachable { node, is_unreachable }.into());
                }
            } else if penalty > 0 && !is_unreachable {
                let since = before.steady_since.get(&(node, penalty)).copied().unwrap_or(now);
                self.steady_since.insert((node, penalty), since);
                if now.saturating_sub(since) >= STEADY_TIME {
                    commands.push(FitnessCommand::ClearPenalty { node, penalty }.into());
                }
            }
        }
        commands
    }
}

/// Returns the nodes that are up, and that most of the servers which try cannot reach.
pub(crate) fn unreachable_nodes(map: &ClusterMap, reports: &Reports) -> BTreeSet<NodeId> {
    let observers = || reports.iter().filter(|(node, _)| !map.is_witness(**node));
    let mut suspects: BTreeMap<NodeId, Vec<&Drive>> = BTreeMap::new();
    for (_, report) in observers() {
        let by_drives = report
            .drives
            .unreachable
            .iter()
            .filter_map(|id| match map.drives.get(id)?.home {
                DriveHome::Node(node) => Some(node),
                DriveHome::External { .. } => None,
            });
        let by_probes = report
            .links
            .keys()
            .copied()
            .filter(|node| report.has_lost_link(*node));
        suspects.extend(by_drives.chain(by_probes).map(|node| (node, Vec::new())));
    }
    suspects.retain(|node, _| {
        map.nodes
            .get(node)
            .is_some_and(|node| node.state == NodeState::Up)
    });
    for drive in map
        .drives
        .values()
        .filter(|drive| drive.state == DriveState::Online)
    {
        if let DriveHome::Node(node) = &drive.home
            && let (Some(working), Some(own)) = (suspects.get_mut(node), reports.get(node))
            && !own.drives.unreachable.contains(&drive.id)
            && !own.drives.failing.contains(&drive.id)
        {
            working.push(drive);
        }
    }
    suspects.retain(|node, drives| {
        let others = observers().filter(|(other, _)| *other != node);
        let votes = others.filter_map(|(_, report)| report.reaches(*node, drives));
        votes
            .map(|is_reached| if is_reached { -1 } else { 1 })
            .sum::<i32>()
            > 0
    });
    suspects.into_keys().collect()
}
