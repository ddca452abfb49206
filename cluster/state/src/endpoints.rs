//! Where a node's drives and owners' subsystems are reached, if not over TCP at its NVMe address.

use std::net::SocketAddr;

use weft_proto::id::IncarnationId;

use crate::{ClusterState, Refusal, Reply, invalid};

pub use crate::map::node::FabricEndpoints;

/// Networks on which a node can serve other nodes.
pub const NETWORKS_MAX: usize = 2;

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
        if endpoints.rdma.as_ref().is_some_and(is_wildcard) {
            return Err(invalid("rdma", "an IP address and a port"));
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
            ..FabricEndpoints::default()
        };
        Command::SetFabricEndpoints { by, endpoints }
    }

    #[test]
    fn an_rdma_address_needs_its_level_and_must_be_one_that_hosts_can_use() {
        let mut cluster = Checked::cluster(2, 256, geometry(1, 1));
        let set = |address: &str| Command::SetFabricEndpoints {
            by: IncarnationId(1),
            endpoints: FabricEndpoints {
                rdma: Some(address.parse().unwrap()),
                ..FabricEndpoints::default()
            },
        };
        cluster.state.map.level = Level::SCALE;
        cluster.refuse(set("10.0.1.1:4420"));
        cluster.state.map.level = Level::SMALL_CLUSTERS;
        assert!(matches!(
            cluster.refuse(set("0.0.0.0:4420")),
            Refusal::Invalid { .. }
        ));
        assert_eq!(cluster.state.apply(set("10.0.1.1:4420")), Reply::Applied);
        assert!(cluster.state.map.nodes[&NodeId(1)].fabric.rdma.is_some());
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
