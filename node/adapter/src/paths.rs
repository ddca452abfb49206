//! Which nodes an attachment connects to.

use std::net::SocketAddr;

use weft_initiator::{HostIdentity, PathState, PathStatus, discover_over};

use super::record::Record;

/// Paths of an attachment: more than a volume can lose nodes, and few enough for a large cluster.
const PATHS_MAX: usize = 6;

/// Returns the local node, the nodes that are connected, and others up to the limit. Each `round` tries other ones.
pub(super) fn choose(record: &Record, paths: &[PathStatus], round: usize) -> Vec<SocketAddr> {
    let mut addresses = record.addresses.clone();
    let start = usize::from(record.hostid.0[15]) + round * (PATHS_MAX - 1);
    addresses.rotate_left(start % record.addresses.len().max(1));
    let is_connected = |address: &SocketAddr| {
        paths
            .iter()
            .any(|path| path.address == *address && path.state == PathState::Connected)
    };
    addresses.sort_by_key(|address| (Some(*address) != record.local, !is_connected(address)));
    addresses.truncate(PATHS_MAX);
    addresses
}

/// Asks the nodes among `paths`, connected ones first, which nodes present the volume now.
pub(super) async fn current_addresses(
    record: &Record,
    mut paths: Vec<PathStatus>,
) -> Option<Vec<SocketAddr>> {
    paths.sort_by_key(|path| path.state != PathState::Connected);
    for path in paths {
        let host = HostIdentity {
            hostnqn: record.host.clone(),
            hostid: record.hostid,
        };
        let rdma = weft_rdma::Verbs::for_transport(record.transport);
        let entries = discover_over(rdma, path.address, host).await.unwrap_or_default();
        let own = entries
            .iter()
            .filter(|entry| entry.subnqn().as_ref() == Some(&record.subnqn));
        let addresses: Vec<SocketAddr> = own
            .filter_map(|entry| entry.address_of(record.transport))
            .collect();
        if !addresses.is_empty() {
            return Some(addresses);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::record::State;

    #[test]
    fn the_local_node_and_connected_ones_stay_and_all_others_get_their_turn() {
        let state: State =
            serde_json::from_str(include_str!("../../../testing/fixtures/adapter-1/adapter.json")).unwrap();
        let addresses: Vec<SocketAddr> = (1..=20).map(|port| ([127, 0, 0, 1], port).into()).collect();
        let record = Record {
            local: Some(addresses[7]),
            addresses: addresses.clone(),
            ..state.attachments[0].clone()
        };
        let connected = [PathStatus {
            address: addresses[2],
            state: PathState::Connected,
            ana: None,
            outstanding: 0,
        }];
        assert_eq!(choose(&record, &connected, 3)[..2], [addresses[7], addresses[2]]);
        let tried: BTreeSet<_> = (0..4).flat_map(|round| choose(&record, &[], round)).collect();
        assert_eq!((tried.len(), choose(&record, &[], 0).len()), (20, PATHS_MAX));
    }
}
