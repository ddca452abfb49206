//! Which nodes present a volume. Each of them needs one of the volume's [`NODES_MAX`] slots, which gives it a range of
//! controller IDs. In a small cluster every node has a place of its own, and presents every volume. In a large one a volume
//! names a few nodes. `docs/design/scale.md`, "Presenting nodes".

use std::collections::BTreeSet;

use weft_proto::id::{NodeId, VolumeId};

use crate::constants::NODES_MAX;
use crate::hash::mix;
use crate::map::{Node, NodeState, Presentation, Volume};
use crate::replay::OldFeature;
use crate::state::Violation;
use crate::{ClusterMap, ClusterState, Refusal, Reply, invalid};

/// Running nodes that present a volume of a large cluster: its hosts keep a path after two failures.
const PATHS: usize = 3;

/// A volume with this many nodes gets no more to replace those that are down.
const PATHS_MAX: usize = 16;

/// Nodes that are tried in the search for another rack.
const RACK_SEARCH: usize = 64;

impl ClusterMap {
    /// Whether the cluster is too large for all nodes to present a volume.
    #[must_use]
    pub fn names_presenting_nodes(&self) -> bool {
        self.has(OldFeature::PresentingNodes)
            && (self.nodes.len() as u64 > self.constants.presenting_nodes_max || self.shares_places())
    }

    fn shares_places(&self) -> bool {
        let mut places = BTreeSet::new();
        !self.nodes.keys().all(|node| places.insert(Node::place(*node)))
    }

    /// Adds running nodes to `nodes` until it has [`PATHS`] of them, in different racks where that is easy.
    fn add_paths(&self, volume: VolumeId, nodes: &mut BTreeSet<NodeId>) {
        let is_usable = |node: &&Node| node.state == NodeState::Up && !node.draining && !node.witness;
        let last = self.nodes.keys().next_back().map_or(0, |node| node.0);
        while nodes.len() < PATHS_MAX {
            let present = Vec::from_iter(nodes.iter().filter_map(|id| self.nodes.get(id)).filter(is_usable));
            if present.len() >= PATHS {
                return;
            }
            // Each from another start, so that the volumes of one node fail over to many.
            let start = NodeId((mix(volume.0, nodes.len() as u64) % (u64::from(last) + 1)) as u32);
            let ring = self.nodes.range(start..).chain(self.nodes.range(..start));
            let mut others = ring
                .map(|(_, node)| node)
                .filter(|node| is_usable(node) && !nodes.contains(&node.id));
            let is_apart = |node: &&Node| present.iter().all(|other| other.rack != node.rack);
            let apart = others.clone().take(RACK_SEARCH).find(is_apart);
            match apart.or_else(|| others.next()).map(|node| node.id) {
                Some(node) => nodes.insert(node),
                None => return,
            };
        }
    }
}

impl Volume {
    /// Returns the slot of a node that presents the volume.
    #[must_use]
    pub fn slot(&self, node: NodeId) -> u16 {
        self.slots.get(&node).copied().unwrap_or(Node::place(node))
    }

    /// Has exactly `nodes` present the volume, which must be [`NODES_MAX`] at most. Those that stay keep their slots.
    fn present_on(&mut self, nodes: BTreeSet<NodeId>) {
        let (staying, new): (Vec<NodeId>, Vec<NodeId>) = match &self.presentation {
            Presentation::All => (Vec::new(), Vec::from_iter(nodes.iter().copied())),
            Presentation::Nodes(before) => nodes.iter().partition(|node| before.contains(node)),
        };
        self.slots.retain(|node, _| staying.contains(node));
        let mut taken: BTreeSet<u16> = staying.iter().map(|node| self.slot(*node)).collect();
        for node in new {
            if !taken.insert(Node::place(node)) {
                let free = (0..NODES_MAX).find(|slot| taken.insert(*slot));
                self.slots.extend(free.map(|slot| (node, slot)));
            }
        }
        self.presentation = Presentation::Nodes(nodes);
    }
}

impl ClusterState {
    pub(super) fn set_presentation(
        &mut self,
        id: VolumeId,
        presentation: Presentation,
    ) -> Result<Reply, Refusal> {
        self.check_presentation(&presentation)?;
        if self.volume(id)?.presentation == presentation {
            return Ok(Reply::Unchanged);
        }
        if presentation == Presentation::All && self.map.names_presenting_nodes() {
            return Err(invalid(
                "presentation",
                "a list of nodes, in a cluster of this size",
            ));
        }
        let volume = self.volume_mut(id)?;
        match presentation {
            Presentation::All => (volume.presentation, volume.slots) = (Presentation::All, [].into()),
            Presentation::Nodes(nodes) => volume.present_on(nodes),
        }
        Ok(self.reply_to_change(true))
    }

    pub(super) fn check_presentation(&self, presentation: &Presentation) -> Result<(), Refusal> {
        let Presentation::Nodes(nodes) = presentation else {
            return Ok(());
        };
        nodes.iter().try_for_each(|node| self.check_node_known(*node))?;
        if nodes.len() > NODES_MAX.into() {
            let reason =
                format!("{NODES_MAX} nodes at most; detach all hosts once, which drops the unused ones");
            return Err(invalid("presentation", &reason));
        }
        Ok(())
    }

    pub(super) fn present(&mut self, id: VolumeId, node: NodeId) -> Result<Reply, Refusal> {
        self.check_node_known(node)?;
        let mut presentation = self.volume(id)?.presentation.clone();
        if let Presentation::Nodes(nodes) = &mut presentation {
            nodes.insert(node);
        }
        self.set_presentation(id, presentation)
    }

    /// Gives a volume that has just been added its slots. In a large cluster, "all nodes" becomes a few.
    pub(super) fn present_new_volume(&mut self, id: VolumeId) {
        let Ok(volume) = self.volume(id) else { return };
        let nodes = match &volume.presentation {
            Presentation::Nodes(nodes) => nodes.clone(),
            Presentation::All if self.map.names_presenting_nodes() => {
                let mut nodes = BTreeSet::from_iter(volume.preferred);
                self.map.add_paths(id, &mut nodes);
                nodes
            }
            Presentation::All => return,
        };
        if let Some(volume) = self.any_volume_mut(id) {
            volume.presentation = Presentation::All;
            volume.present_on(nodes);
        }
    }

    /// In a large cluster, has a volume's new `owner` present it, and replaces the paths that are down.
    pub(super) fn present_on_owner(&mut self, id: VolumeId, owner: NodeId) {
        self.change_paths(id, |_, nodes| _ = nodes.insert(owner));
    }

    /// In a large cluster, a volume that has no hosts left drops the nodes that were added for them.
    pub(super) fn drop_unused_paths(&mut self, id: VolumeId) {
        self.change_paths(id, |volume, nodes| {
            let mut snapshots = volume.services.snapshots.values();
            let is_used = !volume.allowed_hosts.is_empty()
                || snapshots.any(|snapshot| !snapshot.allowed_hosts.is_empty());
            if !is_used && nodes.len() > PATHS {
                let owner = volume.phase.owner().map(|owner| owner.node);
                nodes.retain(|node| [owner, volume.move_to, volume.pinned].contains(&Some(*node)));
            }
        });
    }

    fn change_paths(&mut self, id: VolumeId, change: impl FnOnce(&Volume, &mut BTreeSet<NodeId>)) {
        let volume = self.volume(id).ok().filter(|_| self.map.names_presenting_nodes());
        let Some((volume, Presentation::Nodes(nodes))) = volume.map(|volume| (volume, &volume.presentation))
        else {
            return;
        };
        let mut nodes = nodes.clone();
        change(volume, &mut nodes);
        self.map.add_paths(id, &mut nodes);
        if let Some(volume) = self
            .any_volume_mut(id)
            .filter(|_| nodes.len() <= NODES_MAX.into())
        {
            volume.present_on(nodes);
        }
    }

    /// Call it before a node is added whose place is taken. Volumes keep the paths that they have, and get no more.
    pub(super) fn name_presenting_nodes(&mut self) {
        let nodes = BTreeSet::from_iter(self.map.nodes.keys().copied());
        let everywhere = self.map.volumes.values();
        let everywhere = everywhere.filter(|volume| volume.presentation == Presentation::All);
        for id in Vec::from_iter(everywhere.map(|volume| volume.id)) {
            if let Some(volume) = self.any_volume_mut(id) {
                volume.presentation = Presentation::Nodes(nodes.clone());
            }
        }
    }
}

/// No two nodes that present a volume have the same slot.
#[must_use]
pub(crate) fn slots_are_unique(state: &ClusterState) -> Vec<Violation> {
    let map = &state.map;
    let shares_a_slot = |volume: &&Volume| {
        let mut slots = BTreeSet::new();
        let mut nodes = map
            .nodes
            .keys()
            .filter(|node| volume.presentation.includes(**node));
        !nodes.all(|node| slots.insert(volume.slot(*node)))
    };
    let volumes = map.volumes.values().filter(shares_a_slot);
    volumes
        .map(|volume| format!("two nodes have the same slot of {}", volume.id))
        .collect()
}
