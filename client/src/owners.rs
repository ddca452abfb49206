//! Volume state that only the owners know: usage and leases.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use weft_proto::id::NodeId;
use weft_state::ClusterMap;
use weft_state::health::ClusterHealth;
use weft_state::map::{Phase, Volume};
use weft_state::redundancy::VolumeHealth;

use crate::agent::{self, AgentState, OwnedVolume};
use crate::view;

/// The live state of the agents that own a set of volumes.
#[derive(Default)]
pub(crate) struct Owners {
    /// One entry for each owner that is up; `None` if its agent did not reply.
    pub(crate) agents: BTreeMap<NodeId, Option<AgentState>>,
}

impl Owners {
    /// Queries the owners of `volumes` concurrently.
    pub(crate) async fn query(map: &ClusterMap, volumes: &[&Volume]) -> Self {
        let addresses: BTreeMap<NodeId, String> = volumes
            .iter()
            .filter_map(|volume| map.nodes.get(&volume.phase.owner()?.node))
            .filter(|node| view::node_is_up(node))
            .map(|node| (node.id, node.control_address.clone()))
            .collect();
        let queries = addresses
            .into_iter()
            .map(|(node, address)| async move { (node, agent::inspect(&address).await.ok()) });
        Self {
            agents: join_all(queries).await.into_iter().collect(),
        }
    }

    /// Whether the volume serves I/O: its owner is up and does not report a lost lease. An owner that did not reply
    /// counts as serving, because it may just be busy.
    pub(crate) fn is_serving(&self, volume: &Volume) -> bool {
        matches!(volume.phase, Phase::Serving { owner } if self.agents.contains_key(&owner.node))
            && self.report(volume).leased != Some(false)
    }

    /// Whether the volume serves I/O, and has enough shards to read all its data.
    pub(crate) fn is_readable(&self, volume: &Volume, health: &ClusterHealth) -> bool {
        let status = health.volumes.get(&volume.id);
        self.is_serving(volume) && status.is_none_or(|status| status.health < VolumeHealth::Unavailable)
    }

    /// What the owner reports about the volume; empty if there is no report.
    pub(crate) fn report(&self, volume: &Volume) -> OwnedVolume {
        let owner = volume.phase.owner();
        let agent = owner.and_then(|owner| self.agents.get(&owner.node)?.as_ref());
        agent
            .and_then(|agent| agent.volume(volume.id))
            .unwrap_or_default()
    }
}
