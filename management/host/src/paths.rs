//! Which paths a volume should have.

use std::collections::BTreeMap;
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use weft_initiator::{ConnectError, ConnectOptions, Controller, HostIdentity};
use weft_proto::fabrics::TransportType;
use weft_proto::fabrics::discovery::DiscoveryEntry;
use weft_proto::nqn::Nqn;
use weft_proto::nvme::status::Status;

use crate::{PATHS_MAX, file_name, hostid};

/// Time between two comparisons of a host's paths with the cluster; a guess.
pub(crate) const INTERVAL: Duration = Duration::from_secs(10);

/// Further time for each entry of the discovery log, so that a host reads at most 200 KiB a second.
const INTERVAL_PER_ENTRY: Duration = Duration::from_millis(5);

/// Time for one node to return its discovery log; a guess.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// The addresses of the volumes that a host may use. An agent lists the owner's first.
#[derive(Default)]
pub(crate) struct Listing(BTreeMap<(Nqn, TransportType), Vec<SocketAddr>>);

impl Listing {
    /// Asks one node after the other until one lists `subnqn`. Their ports for I/O also serve discovery.
    pub(crate) async fn read(
        host: &Nqn,
        subnqn: &Nqn,
        transport: TransportType,
        nodes: &[SocketAddr],
    ) -> Self {
        for node in nodes {
            let Some(entries) = discover(host, transport, *node).await else {
                continue;
            };
            let mut listing = Self::default();
            for (subnqn, address) in entries
                .iter()
                .filter_map(|entry| entry.subnqn().zip(entry.address_of(transport)))
            {
                listing.0.entry((subnqn, transport)).or_default().push(address);
            }
            if listing.of(subnqn, transport).is_some() {
                return listing;
            }
        }
        Self::default()
    }

    pub(crate) fn of(&self, subnqn: &Nqn, transport: TransportType) -> Option<&[SocketAddr]> {
        self.0.get(&(subnqn.clone(), transport)).map(Vec::as_slice)
    }

    /// Returns the time until the log should be read again.
    pub(crate) fn interval(&self) -> Duration {
        INTERVAL + INTERVAL_PER_ENTRY * self.0.values().map(Vec::len).sum::<usize>() as u32
    }
}

/// Returns the identity with which a machine connects under the name `host`.
#[must_use]
pub fn identity(host: &Nqn) -> HostIdentity {
    HostIdentity {
        hostnqn: host.clone(),
        hostid: hostid(host),
    }
}

async fn discover(host: &Nqn, transport: TransportType, node: SocketAddr) -> Option<Vec<DiscoveryEntry>> {
    let entries =
        weft_initiator::discover_over(weft_rdma::Verbs::for_transport(transport), node, identity(host));
    tokio::time::timeout(DISCOVERY_TIMEOUT, entries).await.ok()?.ok()
}

/// Whether at least half of `nodes` say that `host` was detached from the volume. One node may lag behind an attach.
///
/// Such a host must fail its I/O. If it waited for the next attach, its outdated cache would overwrite newer contents.
pub(crate) async fn is_detached(
    host: &Nqn,
    subnqn: &Nqn,
    transport: TransportType,
    nodes: &[SocketAddr],
) -> bool {
    let mut refusals = 0;
    for node in nodes {
        let entries = discover(host, transport, *node).await;
        if entries.is_none_or(|entries| {
            entries
                .iter()
                .any(|entry| entry.subnqn().as_ref() == Some(subnqn))
        }) {
            continue;
        }
        let options = ConnectOptions {
            rdma: weft_rdma::Verbs::for_transport(transport),
            ..ConnectOptions::new(*node, subnqn.clone(), identity(host))
        };
        match Controller::connect(options).await {
            Ok(controller) => controller.disconnect().await,
            Err(ConnectError::Refused(status)) if status.code() == Status::CONNECT_INVALID_HOST => {
                refusals += 1
            }
            Err(_) => {}
        }
    }
    refusals > 0 && 2 * refusals >= nodes.len()
}

/// Sends nothing. The bind alone would succeed for any address under `ip_nonlocal_bind`.
fn is_local(address: &SocketAddr) -> bool {
    UdpSocket::bind((address.ip(), 0)).is_ok_and(|socket| socket.connect(address).is_ok())
}

/// Returns at most [`PATHS_MAX`] of `listed`: the first, which is the owner's, this machine's, those in `open` in their
/// order, and then others.
pub(crate) fn choose(subnqn: &Nqn, listed: &[SocketAddr], open: &[SocketAddr]) -> Vec<SocketAddr> {
    let mut chosen = listed.to_vec();
    if chosen.len() > PATHS_MAX {
        chosen[1..].sort_by_cached_key(|address| {
            let position = open.iter().position(|known| known == address);
            // The hash spreads the volumes over the nodes.
            let hash = file_name(&format!("{subnqn} {address}"));
            (!is_local(address), position.unwrap_or(usize::MAX), hash)
        });
        chosen.truncate(PATHS_MAX);
    }
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_owner_the_local_node_and_open_paths_are_among_the_chosen() {
        // Documentation addresses, which no machine has.
        let mut listed = Vec::from_iter((1..=40).map(|node| SocketAddr::from(([203, 0, 113, node], 4420))));
        let local = SocketAddr::from(([127, 0, 0, 1], 4420));
        listed.push(local);
        let subnqn = "nqn.s".parse().unwrap();
        let first = choose(&subnqn, &listed, &[]);
        assert_eq!(first.len(), PATHS_MAX);
        assert_eq!(first[..2], [listed[0], local]);
        assert_ne!(choose(&"nqn.t".parse().unwrap(), &listed, &[]), first);

        let owner = listed
            .iter()
            .position(|address| !first.contains(address))
            .unwrap();
        listed.swap(0, owner);
        let second = choose(&subnqn, &listed, &first);
        assert_eq!(second[..3], [listed[0], local, first[0]]);
        assert_eq!(second[3..], first[2..7]);
        assert_eq!(choose(&subnqn, &listed[..3], &first), listed[..3]);
    }
}
