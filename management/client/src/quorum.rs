//! Whether the Raft group keeps its majority without some nodes.

use std::collections::BTreeSet;

use weft_metadata::Status;
use weft_proto::id::NodeId;
use weft_state::ClusterMap;

use crate::{Error, Result, view};

/// Explains why the group has no majority without the nodes in `absent`, if that is so.
pub(crate) fn shortfall(map: &ClusterMap, status: &Status, absent: &BTreeSet<NodeId>) -> Option<String> {
    let is_present = |id: &NodeId| !absent.contains(id) && map.nodes.get(id).is_some_and(view::node_is_up);
    let (present, missing): (Vec<NodeId>, Vec<NodeId>) = status.voters.iter().partition(|id| is_present(id));
    (present.len() <= missing.len()).then(|| {
        let missing: Vec<String> = missing.iter().map(|id| view::node_name(map, *id)).collect();
        format!(
            "the Raft group needs {} of its {} voters, and would have {} without {}",
            status.voters.len() / 2 + 1,
            status.voters.len(),
            present.len(),
            missing.join(", ")
        )
    })
}

/// Checks that the other voters can replace `node`, whose agent exits as soon as it is removed.
pub(crate) fn check_removal(map: &ClusterMap, status: &Status, node: NodeId) -> Result<()> {
    let name = view::node_name(map, node);
    if map.nodes.len() == 1 {
        return Err(Error::refused(format!("node {name} is the cluster's last node")));
    }
    match shortfall(map, status, &BTreeSet::from([node])) {
        None => Ok(()),
        Some(shortfall) => Err(Error::refused(shortfall).with_hint(format!(
            "start the nodes that are down; `weft node drain {name} --wait` passes its vote to another node that is up"
        ))),
    }
}
