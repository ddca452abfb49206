//! Decides how this node reaches each other node. A pure function of the map, the configuration and the phase.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use weft_common::config::fabric::Transport;
use weft_proto::id::NodeId;
use weft_state::ClusterMap;
use weft_state::map::{Node, NodeState};
use weft_state::security::Phase;

/// The way to one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Plan {
    pub(super) node: NodeId,
    pub(super) name: String,
    /// At least one, the preferred one first.
    pub(super) addresses: Vec<SocketAddr>,
    /// Whether to use `transport`, or plain TCP without a handshake.
    pub(super) is_secure: bool,
    /// [`Transport::Tcp`] is an offer, which the other node may reply to with TLS.
    pub(super) transport: Transport,
    /// Where the queue pairs go if both nodes have chosen RDMA. `addresses` then only issue tickets.
    pub(super) rdma: Option<SocketAddr>,
}

impl Plan {
    /// Splits it into plans of one address each.
    pub(super) fn for_each_address(mut self) -> impl Iterator<Item = Self> {
        let addresses = std::mem::take(&mut self.addresses);
        addresses.into_iter().map(move |address| Self {
            addresses: vec![address],
            ..self.clone()
        })
    }
}

/// By the node's NVMe address, under which drives and routes know it.
pub(super) type Plans = BTreeMap<SocketAddr, Plan>;

pub(super) fn plans(map: &ClusterMap, own: Transport, phase: Phase) -> Plans {
    let mut nodes: Vec<&Node> = map.nodes.values().collect();
    // A new server may have taken the address of one that is down. The last entry wins.
    nodes.sort_by_key(|node| node.state == NodeState::Up);
    let plans = nodes.into_iter().filter_map(|node| {
        let nvme = node.nvme_address.parse().ok()?;
        let rdma = node
            .fabric
            .rdma
            .filter(|_| own == Transport::Rdma && node.fabric.rdma_for_nodes);
        let plan = Plan {
            rdma,
            node: node.id,
            name: node.name.clone(),
            addresses: match &node.fabric.addresses[..] {
                [] => vec![nvme],
                addresses => addresses.to_vec(),
            },
            is_secure: phase >= Phase::Switching,
            transport: match own {
                Transport::Quic if !node.fabric.quic => Transport::Tls,
                Transport::Rdma if rdma.is_none() => Transport::Tls,
                own => own,
            },
        };
        Some((nvme, plan))
    });
    plans.collect()
}
