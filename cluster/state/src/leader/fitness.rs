//! Keeps each node's [`Fitness`](crate::fitness::Fitness) up to date.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weft_proto::id::NodeId;

use crate::fitness::{FitnessCommand, STEADY_TIME};
use crate::map::NodeState;
use crate::{ClusterMap, Command};

/// A node is reachable again when the reports have said so for this long. After a restart they say nothing for a while.
const REACHABLE_AFTER: Duration = Duration::from_secs(10);

/// The timers of one leadership.
#[derive(Debug, Default)]
pub(super) struct FitnessTimers {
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
