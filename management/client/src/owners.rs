//! Volume state that only the agents know: usage and leases from the owners, and connections from all of them.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use weft_health::ClusterHealth;
use weft_proto::grpc::admin::StateParts;
use weft_proto::id::NodeId;
use weft_proto::nqn::Nqn;
use weft_state::ClusterMap;
use weft_state::map::{Node, Phase, Volume};
use weft_state::redundancy::VolumeHealth;

use crate::Client;
use crate::agent_state::{AgentState, OwnedVolume};
use crate::{ConnectedHost, view};

/// The live state of the agents that own a set of volumes.
#[derive(Default)]
pub(crate) struct Owners {
    /// One entry for each queried node that is up; `None` if its agent did not reply.
    pub(crate) agents: BTreeMap<NodeId, Option<AgentState>>,
}

/// The connections of one volume.
pub(crate) struct Connections {
    /// Ordered by NQN.
    pub(crate) hosts: Vec<ConnectedHost>,
    /// Names of the nodes that did not reply, or whose release does not report connections.
    pub(crate) unknown: Vec<String>,
}

impl Connections {
    /// Returns the names of the nodes that `host` is connected to.
    pub(crate) fn nodes_of(&self, host: &Nqn) -> Vec<String> {
        let found = self.hosts.iter().find(|connected| connected.host == *host);
        found.map(|connected| connected.nodes.clone()).unwrap_or_default()
    }
}

impl Owners {
    /// Queries the owners of `volumes` concurrently.
    pub(crate) async fn query(client: &Client, map: &ClusterMap, volumes: &[&Volume]) -> Self {
        let owners = volumes
            .iter()
            .filter_map(|volume| map.nodes.get(&volume.phase.owner()?.node));
        Self::query_nodes(client, map, owners.collect()).await
    }

    /// Queries every node that is up concurrently, since a host may be connected to any.
    pub(crate) async fn query_all(client: &Client, map: &ClusterMap) -> Self {
        Self::query_nodes(client, map, map.nodes.values().collect()).await
    }

    /// Asks `nodes` about the volumes of `map`.
    async fn query_nodes(client: &Client, map: &ClusterMap, nodes: Vec<&Node>) -> Self {
        let ids = map.volumes.keys().filter(|_| map.is_partial);
        let parts = &StateParts {
            all_volumes: !map.is_partial,
            volume_ids: ids.map(|id| id.0).collect(),
            ..StateParts::default()
        };
        let addresses: BTreeMap<NodeId, String> = nodes
            .into_iter()
            .filter(|node| view::node_is_up(node))
            .map(|node| (node.id, node.control_address.clone()))
            .collect();
        let queries = addresses.into_iter().map(|(node, address)| async move {
            (
                node,
                client
                    .inspect_parts(&address, parts.clone(), map.volumes.len())
                    .await
                    .ok(),
            )
        });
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

    /// Returns the hosts that the queried nodes report as connected to `volume`.
    pub(crate) fn connections(&self, map: &ClusterMap, volume: &Volume) -> Connections {
        let (mut hosts, mut unknown) = (BTreeMap::<Nqn, Vec<String>>::new(), Vec::new());
        for (node, agent) in &self.agents {
            let name = view::node_name(map, *node);
            let Some(connected) = agent.as_ref().and_then(|agent| agent.connected_hosts(volume.id)) else {
                unknown.push(name);
                continue;
            };
            for host in connected {
                hosts.entry(host).or_default().push(name.clone());
            }
        }
        let hosts = hosts
            .into_iter()
            .map(|(host, nodes)| ConnectedHost { host, nodes })
            .collect();
        Connections { hosts, unknown }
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
