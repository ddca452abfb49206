//! Which nodes can serve a share, and whether its server has the present clients.

use weft_proto::id::NodeId;
use weft_proto::space::Admission;

use super::{Share, ShareOffer};
use crate::ClusterMap;
use crate::map::{NodeState, Volume};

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

    /// Whether the share `volume` has no room for the writes of a mount. Its present server can still serve reads and deletions.
    #[must_use]
    pub fn is_too_full_to_mount(&self, volume: &Volume) -> bool {
        let pool = self.pools.get(&volume.pool);
        let pressure = pool.and_then(|pool| self.pressure_on(volume, pool));
        pressure.is_some_and(|pressure| pressure.admission == Admission::Full)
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
