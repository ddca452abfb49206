//! What the share service of a node reports through its agent, and which nodes can serve a share.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};
use weft_proto::id::{NodeId, VolumeId};

use super::Share;
use crate::ClusterMap;
use crate::map::NodeState;
use crate::map::network::Network;

/// The report of one node's share service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ShareService {
    /// Which shares the service can take.
    pub offer: ShareOffer,
    /// The shares that the service works on.
    pub shares: BTreeMap<VolumeId, ShareReport>,
}

/// Which shares a service can take.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ShareOffer {
    /// Why the service can take no share.
    pub problem: Option<String>,
    /// Says which other NFS server has the port of shares with a floating address.
    pub rival: Option<String>,
    /// The service or its agent is about to exit.
    pub is_stopping: bool,
    /// The networks of the machine's interfaces.
    pub networks: BTreeSet<Network>,
}

/// One share, as its server sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ShareReport {
    /// The generation that the report is about.
    pub generation: u64,
    /// Whether the NFS server replies to clients.
    pub is_serving: bool,
    /// Why the share is not served, unless it is only starting, or what else is wrong.
    pub problem: Option<String>,
    /// The clients for which the filter and the NFS server are configured, as a [`Share::clients_digest`].
    pub clients_digest: u64,
    /// The machines that have a connection.
    pub connected: BTreeSet<Ipv4Addr>,
    /// The size of the file system.
    pub total_bytes: u64,
    /// The space that files and the file system itself take.
    pub used_bytes: u64,
    /// The size of the device when the file system was last grown.
    pub device_bytes: u64,
}

impl Share {
    /// Returns a number that changes with the clients and their rights. It is the same in every release.
    #[must_use]
    pub fn clients_digest(&self) -> u64 {
        let lines = self
            .clients
            .iter()
            .map(|(network, client)| format!("{network} {} {}\n", client.is_read_only, client.trusts_root));
        crate::hash::fnv1a(&String::from_iter(lines))
    }
}

impl ClusterMap {
    /// Says why `node` cannot serve `share`, or returns `None` if it can. `offer` is that of the node's service, if one runs.
    #[must_use]
    pub fn share_obstacle(&self, share: &Share, node: NodeId, offer: Option<&ShareOffer>) -> Option<String> {
        let Some(node) = self.nodes.get(&node).filter(|node| node.state == NodeState::Up) else {
            return Some("the node is down".to_owned());
        };
        let offer = match offer {
            _ if node.witness => return Some("the node is a witness".to_owned()),
            None => return Some("the service weft-share does not run".to_owned()),
            Some(offer) if offer.problem.is_some() => return offer.problem.clone(),
            Some(offer) if offer.is_stopping => return Some("the node is stopping".to_owned()),
            Some(offer) => offer,
        };
        let Some(address) = share.address else {
            let problem = || format!("its address {} is not IPv4", node.control_address);
            return node.share_address().is_none().then(problem);
        };
        if offer.rival.is_some() {
            return offer.rival.clone();
        }
        let is_near = offer
            .networks
            .iter()
            .any(|network| network.contains(address.into()));
        (!is_near).then(|| format!("no interface is in the network of {address}"))
    }

    /// Whether `node` is expected to stop or to leave, so that its shares should move first.
    #[must_use]
    pub fn is_leaving_shares(&self, node: NodeId) -> bool {
        let is_reserved = self
            .reserved_stop()
            .is_some_and(|stop| stop.nodes.contains_key(&node));
        let known = self.nodes.get(&node);
        is_reserved
            || known.is_none_or(|node| {
                node.draining || node.maintenance_until.is_some() || node.fitness.is_unreachable
            })
    }
}
