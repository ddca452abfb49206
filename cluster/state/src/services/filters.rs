//! Which nodes have the filters of a volume. Level 7.
//!
//! The map only guides the choice of owners. An owner that lacks a filter refuses the volume's commands by itself.

use std::collections::BTreeSet;

use weft_proto::filter::{self, FilterId, FilterSpec};
use weft_proto::id::NodeId;

use crate::command::services::ServiceCommand;
use crate::map::{Node, Volume};
use crate::refusal::conflict;
use crate::report::{AgentStatus, Reports};
use crate::{ClusterMap, ClusterState, Command, Refusal, Reply, invalid};

pub(crate) fn check_new_filters(filters: &[FilterSpec]) -> Result<(), Refusal> {
    filter::check(filters).map_err(conflict)?;
    if filters.iter().any(|filter| filter.version.is_none()) {
        return Err(invalid("filter", "one with a version"));
    }
    Ok(())
}

impl Node {
    /// Whether its agent has this filter.
    #[must_use]
    pub fn has_filter(&self, filter: &FilterSpec) -> bool {
        self.filters.iter().any(|id| filter.is_served_by(id))
    }

    /// Returns a filter of `volume` that its agent lacks.
    #[must_use]
    pub fn missing_filter<'a>(&self, volume: &'a Volume) -> Option<&'a FilterSpec> {
        volume
            .services
            .filters
            .iter()
            .find(|filter| !self.has_filter(filter))
    }
}

impl AgentStatus {
    /// Whether the agent has all filters of `volume`, and none has failed with its parameters.
    #[must_use]
    pub fn runs_filters_of(&self, volume: &Volume) -> bool {
        volume.services.filters.iter().all(|filter| {
            self.filters.iter().any(|id| filter.is_served_by(id))
                && !self.failing_filters.contains_key(&filter.to_string())
        })
    }
}

impl ClusterMap {
    /// Whether `node` has all filters of `volume`.
    #[must_use]
    pub fn has_filters_of(&self, node: NodeId, volume: &Volume) -> bool {
        let has_all = |node: &Node| node.missing_filter(volume).is_none();
        volume.services.filters.is_empty() || self.nodes.get(&node).is_some_and(has_all)
    }

    /// Returns the commands that bring the nodes' filters in line with their agents' reports.
    #[must_use]
    pub fn filter_updates(&self, reports: &Reports) -> Vec<Command> {
        let mut commands = Vec::new();
        for (node, report) in reports {
            if self
                .nodes
                .get(node)
                .is_some_and(|known| known.filters != report.agent.filters)
            {
                let filters = report.agent.filters.clone();
                commands.push(ServiceCommand::SetNodeFilters { node: *node, filters }.into());
            }
        }
        commands
    }
}

impl ClusterState {
    pub(super) fn set_node_filters(
        &mut self,
        id: NodeId,
        filters: BTreeSet<FilterId>,
    ) -> Result<Reply, Refusal> {
        for filter in &filters {
            filter::check_name("filter", &filter.name).map_err(conflict)?;
        }
        if filters.len() > filter::NODE_FILTERS_MAX {
            return Err(invalid(
                "filters",
                format!("at most {}", filter::NODE_FILTERS_MAX),
            ));
        }
        let node = self.map.nodes.get_mut(&id).ok_or(Refusal::NoSuchNode(id))?;
        let has_changed = node.filters != filters;
        node.filters = filters;
        Ok(self.reply_to_change(has_changed))
    }
}
