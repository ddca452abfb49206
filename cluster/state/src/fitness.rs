//! Nodes that are up and should not own volumes: the others cannot reach them, or they keep failing
//! (`docs/design/half-alive.md`).

#[cfg(test)]
mod tests;

use crate::map::Node;
use crate::map::node::FAILURE_PENALTY;
use crate::{ClusterState, Command, Refusal, Reply};

pub use crate::command::nodes::FitnessCommand;
pub use crate::map::node::{Fitness, STEADY_TIME};
pub use crate::report::links::{Link, LinkFault, Port, Symptom};

impl Node {
    /// Counts the end of its agent, or of its reachability.
    pub(crate) fn note_failure(&mut self) {
        let was_planned = std::mem::take(&mut self.fitness.is_stopping);
        if self.maintenance_until.is_none() {
            let penalty = if was_planned {
                FAILURE_PENALTY / 2
            } else {
                FAILURE_PENALTY
            };
            self.fitness.penalty = self.fitness.penalty.saturating_add(penalty);
        }
    }
}

impl From<FitnessCommand> for Command {
    fn from(command: FitnessCommand) -> Self {
        Self::Fitness(command)
    }
}

impl ClusterState {
    pub(crate) fn change_fitness(&mut self, command: &FitnessCommand) -> Result<Reply, Refusal> {
        let id = match *command {
            FitnessCommand::SetUnreachable { node, .. } | FitnessCommand::ClearPenalty { node, .. } => node,
            FitnessCommand::AnnounceStop { incarnation } => {
                let live = self
                    .map
                    .incarnations
                    .get(&incarnation)
                    .filter(|_| self.map.is_live(incarnation));
                live.ok_or(Refusal::IncarnationIsDead(incarnation))?.node
            }
        };
        let node = self.map.nodes.get_mut(&id).ok_or(Refusal::NoSuchNode(id))?;
        let before = node.fitness;
        match *command {
            FitnessCommand::SetUnreachable { is_unreachable, .. } => {
                node.fitness.is_unreachable = is_unreachable;
                if is_unreachable && !before.is_unreachable {
                    node.note_failure();
                }
            }
            FitnessCommand::ClearPenalty { penalty, .. } if penalty == before.penalty => {
                node.fitness.penalty = 0
            }
            FitnessCommand::ClearPenalty { .. } => {}
            FitnessCommand::AnnounceStop { .. } => node.fitness.is_stopping = true,
        }
        let has_changed = node.fitness != before;
        Ok(self.reply_to_change(has_changed))
    }
}
