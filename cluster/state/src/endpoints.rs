//! Where a node's drives and owners' subsystems are reached, if not over TCP at its NVMe address.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use weft_proto::id::IncarnationId;

use crate::{ClusterState, Refusal, Reply, invalid};

/// Networks on which a node can serve other nodes.
pub const NETWORKS_MAX: usize = 2;

/// What a node offers to the other nodes. Its agent publishes this from its configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FabricEndpoints {
    /// One address for each network, the preferred one first. Without any, the node's NVMe address is used.
    pub addresses: Vec<SocketAddr>,
    /// Whether it also accepts QUIC, on the UDP ports of the same addresses.
    pub quic: bool,
}

impl FabricEndpoints {
    /// Whether the node offers only its NVMe address, as every node below level 4 does.
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

impl ClusterState {
    pub(crate) fn set_fabric_endpoints(
        &mut self,
        by: IncarnationId,
        endpoints: FabricEndpoints,
    ) -> Result<Reply, Refusal> {
        let is_wildcard = |address: &SocketAddr| address.ip().is_unspecified() || address.port() == 0;
        if endpoints.addresses.len() > NETWORKS_MAX || endpoints.addresses.iter().any(is_wildcard) {
            return Err(invalid(
                "addresses",
                "at most two, each with an IP address and a port",
            ));
        }
        // A late command of an earlier process must not undo that of the running one.
        let incarnation = self.map.incarnations.get(&by).filter(|_| self.map.is_live(by));
        let node = incarnation.and_then(|incarnation| self.map.nodes.get_mut(&incarnation.node));
        let node = node.ok_or(Refusal::IncarnationIsDead(by))?;
        if node.fabric == endpoints {
            return Ok(Reply::Unchanged);
        }
        node.fabric = endpoints;
        self.map_changed();
        Ok(Reply::Applied)
    }
}

#[cfg(test)]
mod tests {
    use weft_proto::id::NodeId;

    use super::*;
    use crate::tests::{Checked, geometry};
    use crate::{Command, Level};

    fn set(by: IncarnationId, addresses: &[&str]) -> Command {
        let endpoints = FabricEndpoints {
            addresses: addresses.iter().map(|text| text.parse().unwrap()).collect(),
            quic: true,
        };
        Command::SetFabricEndpoints { by, endpoints }
    }

    #[test]
    fn only_a_nodes_live_incarnation_publishes_usable_endpoints_at_level_4() {
        let mut cluster = Checked::cluster(2, 256, geometry(1, 1));
        let (first, two) = (IncarnationId(1), ["10.0.1.1:4421", "[fd00::1]:4421"]);
        cluster.state.map.level = Level::RECOVERY;
        cluster.refuse(set(first, &two));
        cluster.state.map.level = Level::SECURITY;
        assert_eq!(cluster.state.apply(set(first, &two)), Reply::Applied);
        assert_eq!(cluster.state.apply(set(first, &two)), Reply::Unchanged);
        assert_eq!(cluster.state.map.nodes[&NodeId(1)].fabric.addresses.len(), 2);
        assert!(cluster.state.map.nodes[&NodeId(2)].fabric.is_default());
        assert!(cluster.state.map.node_may(NodeId(1), &set(first, &two)));
        assert!(!cluster.state.map.node_may(NodeId(2), &set(first, &two)));
        for bad in [&["0.0.0.0:1"][..], &["10.0.1.1:0"], &["10.0.1.1:1"; 3]] {
            assert!(matches!(cluster.refuse(set(first, bad)), Refusal::Invalid { .. }));
        }
        cluster.start(NodeId(1));
        assert_eq!(cluster.refuse(set(first, &[])), Refusal::IncarnationIsDead(first));
    }
}
