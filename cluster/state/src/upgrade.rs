//! Raising the [level](crate::level), the migration to the floor, and changes of the [constants](crate::constants).

use std::collections::{BTreeMap, BTreeSet};

use weft_proto::id::{HostId, IncarnationId, NodeId};

use crate::constants::Constant;
use crate::{ClusterMap, ClusterState, Command, Feature, Level, Refusal, Reply, invalid};

impl ClusterMap {
    /// Whether the cluster may use `feature`.
    #[must_use]
    pub fn supports(&self, feature: Feature) -> bool {
        self.level.supports(feature)
    }

    /// Checks that the cluster may use `feature`.
    pub fn require(&self, feature: Feature) -> Result<(), Refusal> {
        self.level.require(feature)
    }

    /// Checks that a command of level `needed` may be used.
    pub fn require_level(&self, needed: Level) -> Result<(), Refusal> {
        self.level.require_level(needed)
    }

    /// The command that raises the level, given the highest level that each incarnation has reported.
    ///
    /// # Errors
    /// [`Refusal::NodesNotUpgraded`] unless every node runs an incarnation that supports `level`.
    pub fn propose_level(
        &self,
        level: Level,
        reported: &BTreeMap<IncarnationId, Level>,
    ) -> Result<Command, Refusal> {
        let supporting = reported.iter().filter(|(_, max)| **max >= level);
        let supported_by = supporting.map(|(incarnation, _)| *incarnation).collect();
        self.check_all_support(level, &supported_by)?;
        Ok(Command::RaiseLevel { level, supported_by })
    }

    /// Checks that every node's live incarnation is in `supported_by`. A node that is down fails the check, because it may
    /// come back with an older release.
    fn check_all_support(&self, level: Level, supported_by: &BTreeSet<IncarnationId>) -> Result<(), Refusal> {
        let supports = |incarnation| self.is_live(incarnation) && supported_by.contains(&incarnation);
        let lacking = self
            .nodes
            .values()
            .filter(|node| !node.incarnation.is_some_and(supports));
        let nodes: Vec<NodeId> = lacking.map(|node| node.id).collect();
        if nodes.is_empty() {
            return Ok(());
        }
        Err(Refusal::NodesNotUpgraded { level, nodes })
    }
}

impl ClusterState {
    /// Raises the level. Checks `supported_by` again, since a node may have joined or been rolled back after the leader
    /// collected the reports.
    pub(super) fn raise_level(
        &mut self,
        level: Level,
        supported_by: &BTreeSet<IncarnationId>,
    ) -> Result<Reply, Refusal> {
        if level <= self.map.level {
            return Ok(Reply::Unchanged);
        }
        self.map.check_all_support(level, supported_by)?;
        self.map.level = level;
        self.map_changed();
        Ok(Reply::Applied)
    }

    /// Refuses an agent whose release is too old for the cluster's level.
    ///
    /// At level 0 no agent may be refused, because the first release drops the `max_level` field. The refusal is a variant
    /// that the first release can decode and print.
    pub(super) fn check_agent_level(&self, max_level: Level) -> Result<(), Refusal> {
        if max_level >= self.map.level {
            return Ok(());
        }
        let reason = format!(
            "the cluster is at level {}, and this agent's release supports level {max_level} at most; \
             install the release that the other nodes run",
            self.map.level
        );
        Err(invalid("release", &reason))
    }

    /// Returns the log entry that raises the cluster to the floor, whichever nodes are down. No agent of an older release
    /// may be running.
    ///
    /// The previous release runs at the floor, so it has to apply the entry in the same way, and its `RaiseLevel` needs a
    /// live incarnation of every node. Each node that is down therefore gets an incarnation that ends within the entry.
    pub fn migration(&self) -> Result<Command, Refusal> {
        let map = &self.map;
        let live = |incarnation: Option<IncarnationId>| incarnation.filter(|id| map.is_live(*id));
        let down = map.nodes.values().filter(|node| live(node.incarnation).is_none());
        let stand_ins = Vec::from_iter(down.zip((self.next.incarnation..).map(IncarnationId)));
        let running = map.nodes.values().filter_map(|node| live(node.incarnation));
        let raise = Command::RaiseLevel {
            level: Level::FLOOR,
            supported_by: running.chain(stand_ins.iter().map(|(_, id)| *id)).collect(),
        };
        map.require_current(&raise)?;
        let starts = stand_ins.iter().map(|(node, id)| Command::StartIncarnation {
            node: node.id,
            host_id: HostId([0; 16]),
            key: id.0,
            max_level: Level::FLOOR,
        });
        let ends = stand_ins
            .iter()
            .map(|(_, id)| Command::MarkDead { incarnation: *id });
        Ok(Command::Batch(starts.chain([raise]).chain(ends).collect()))
    }

    pub(super) fn set_constant(&mut self, constant: Constant, value: u64) -> Result<Reply, Refusal> {
        let (field, accepted) = self.map.constants.field(constant);
        if !accepted.contains(&value) {
            let reason = format!("{} to {}, not {value}", accepted.start(), accepted.end());
            return Err(invalid(&format!("{constant:?}"), &reason));
        }
        if std::mem::replace(field, value) == value {
            return Ok(Reply::Unchanged);
        }
        self.map_changed();
        Ok(Reply::Applied)
    }
}
