//! Nodes: the servers that run an agent.

use schemars::JsonSchema;
use serde::Serialize;
use weft_message::message;
use weft_metadata::VolumeCounts;
use weft_state::map::Node;
use weft_state::rule::PlacementCommand;
use weft_state::{ClusterMap, Command};

use crate::agent_state::{AgentState, DriveConnection, OwnedVolume};
use crate::{Client, Error, ErrorKind, NodeInfo, Result, quorum, view};

/// A node in a list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct NodeSummary {
    /// The node's entry in the cluster map.
    #[serde(skip)]
    pub node: Node,
    /// Whether it has drives, and all of them are out.
    #[serde(skip)]
    pub out: bool,
    /// Number of its local drives.
    #[serde(skip)]
    pub drives: usize,
    /// Number of volumes that it owns.
    #[serde(skip)]
    pub volumes: usize,
    /// The node in its documented JSON shape.
    pub info: NodeInfo,
}

/// A node with the live state of its agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct NodeDetails {
    /// The agent's state; `None` if it is unreachable.
    pub live: Option<AgentState>,
    /// The node's entry in the cluster map.
    #[serde(skip)]
    pub node: Node,
    /// As [`NodeSummary::out`].
    #[serde(skip)]
    pub out: bool,
    /// The agent's drive connections from `live`, each with the drive's name.
    #[serde(skip)]
    pub drives: Vec<(String, DriveConnection)>,
    /// The agent's volumes from `live`, each with the volume's name.
    #[serde(skip)]
    pub volumes: Vec<(String, OwnedVolume)>,
    /// As [`NodeSummary::info`].
    pub info: NodeInfo,
}

/// A node or drive that was removed from the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Removed {
    /// Its name.
    #[serde(rename = "removed")]
    pub name: String,
}

impl Client {
    /// Lists all nodes.
    pub async fn nodes(&self) -> Result<Vec<NodeSummary>> {
        let (map, counts) = self.map_and_counts().await?;
        Ok(map
            .nodes
            .values()
            .map(|node| NodeSummary::new(&map, &counts, node))
            .collect())
    }

    /// Returns one node.
    pub async fn node_info(&self, name: &str) -> Result<NodeInfo> {
        let (map, counts) = self.map_and_counts().await?;
        Ok(NodeInfo::new(&map, &counts, node_named(&map, name)?))
    }

    /// Returns one node, with the live state of its agent if that is reachable.
    pub async fn node(&self, name: &str) -> Result<NodeDetails> {
        let map = self.map().await?;
        let node = node_named(&map, name)?;
        let live = match self
            .inspect_parts(&node.control_address, crate::WHOLE_STATE, map.volumes.len())
            .await
        {
            Err(error) if error.kind() == ErrorKind::Unreachable => None,
            result => Some(result?),
        };
        Ok(NodeDetails::new(&map, node, live))
    }

    /// Makes a node a witness, which only votes, or an ordinary node again.
    ///
    /// # Errors
    /// If the node has drives or guests, a volume is pinned to it, or no other node has a key that a volume needs.
    pub async fn set_witness(&self, name: &str, witness: bool) -> Result<NodeInfo> {
        let details = self.node(name).await?;
        let guest = details.live.and_then(|agent| agent.guests().into_keys().next());
        if let Some(volume) = guest.filter(|_| witness) {
            let message =
                format!("a virtual machine on {name} uses volume {volume}, and a witness serves no volumes");
            return Err(Error::refused(message).with_hint("detach it first"));
        }
        let node = details.node.id;
        if witness && !details.node.witness {
            self.check_not_last_key_holder(&self.map().await?, node).await?;
        }
        self.propose(PlacementCommand::SetWitness { node, witness }.into())
            .await?;
        Ok(NodeInfo {
            witness,
            ..details.info
        })
    }

    /// Removes a node and its drives from the cluster.
    ///
    /// # Errors
    /// `Refused` if the node owns a volume or serves a share, one of its drives holds data, the Raft group needs its vote, or no other node has a key that a volume needs.
    pub async fn remove_node(&self, name: &str) -> Result<Removed> {
        let map = self.map().await?;
        let node = node_named(&map, name)?;
        if let Some(share) = crate::share::served_by(&map, node) {
            return Err(
                Error::refused(format!("node {name} serves share {share}")).with_hint(message!(
                    "run `weft share move {share} --to NODE`, or `weft share stop {share}`"
                )),
            );
        }
        let node = node.id;
        quorum::check_removal(&map, &self.voter_status().await?, node)?;
        self.check_not_last_key_holder(&map, node).await?;
        self.propose(Command::RemoveNode { node }).await?;
        Ok(Removed {
            name: name.to_owned(),
        })
    }
}

impl NodeSummary {
    pub(crate) fn new(map: &ClusterMap, counts: &VolumeCounts, node: &Node) -> Self {
        let info = NodeInfo::new(map, counts, node);
        Self {
            node: node.clone(),
            out: info.out,
            drives: info.drives,
            volumes: info.volumes,
            info,
        }
    }
}

impl NodeDetails {
    pub(crate) fn new(map: &ClusterMap, node: &Node, live: Option<AgentState>) -> Self {
        let drives = view::drives(map)
            .filter_map(|drive| Some((drive.name.clone(), live.as_ref()?.drive(drive.id)?)))
            .collect();
        let volumes = map
            .volumes
            .values()
            .filter_map(|volume| Some((volume.name.clone(), live.as_ref()?.volume(volume.id)?)))
            .collect();
        let info = NodeInfo::new(map, &VolumeCounts::of(map.volumes.values()), node);
        Self {
            live,
            out: info.out,
            info,
            node: node.clone(),
            drives,
            volumes,
        }
    }
}

/// Finds a node by name. IDs are not accepted, because `n3` can be the name of one node and the ID of another.
pub(crate) fn node_named<'a>(map: &'a ClusterMap, name: &str) -> Result<&'a Node> {
    map.node_named(name)
        .ok_or_else(|| Error::not_found("node", name, map.nodes.values().map(|node| &node.name)))
}
