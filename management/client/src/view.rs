//! Queries on the cluster map, and the NQNs derived from names. Clients and agents must agree on both.
//!
//! The NQN functions panic if a name is longer than the cluster state allows.

use weft_proto::id::{ClusterId, DriveUuid, NodeId, PoolId};
use weft_proto::nqn::Nqn;
use weft_state::ClusterMap;
use weft_state::map::{Drive, DriveState, Node, NodeState, Volume};

/// Drives that have not been removed.
pub fn drives(map: &ClusterMap) -> impl Iterator<Item = &Drive> {
    map.drives
        .values()
        .filter(|drive| drive.state != DriveState::Removed)
}

/// The name of a node, or its ID if the map does not have it.
#[must_use]
pub fn node_name(map: &ClusterMap, node: NodeId) -> String {
    map.nodes
        .get(&node)
        .map_or_else(|| node.to_string(), |node| node.name.clone())
}

/// The name of a pool, or its ID if the map does not have it.
#[must_use]
pub fn pool_name(map: &ClusterMap, pool: PoolId) -> String {
    map.pools
        .get(&pool)
        .map_or_else(|| pool.to_string(), |pool| pool.name.clone())
}

/// Whether the node's agent has a live incarnation.
#[must_use]
pub fn node_is_up(node: &Node) -> bool {
    node.state == NodeState::Up
}

/// The host NQN of a node's agent, the same in every incarnation.
#[must_use]
pub fn node_host_nqn(cluster: ClusterId, node: &str) -> Nqn {
    nqn(&format!("nqn.2026-11.io.weft:{cluster}:node:{node}"))
}

/// The NQN of the subsystem through which a node exports a local drive.
#[must_use]
pub fn drive_subnqn(cluster: ClusterId, drive: DriveUuid) -> Nqn {
    nqn(&format!("nqn.2026-11.io.weft:{cluster}:drive:{drive}"))
}

/// The subsystem NQN that is proposed for a new volume. An existing volume's NQN is [`Volume::subnqn`], which differs if
/// the volume was renamed or its name had been used before.
#[must_use]
pub fn volume_subnqn(cluster: ClusterId, volume: &str) -> Nqn {
    nqn(&format!("nqn.2026-11.io.weft:{cluster}:volume:{volume}"))
}

/// The NQN of the subsystem on a volume's owner that other nodes forward commands to. That subsystem never forwards,
/// so forwarding cannot loop.
#[must_use]
pub fn owner_subnqn(volume_subnqn: &Nqn) -> Nqn {
    nqn(&format!("{volume_subnqn}:owner"))
}

/// The host NQN of a volume's vfio-user guests that were attached below level 9, the same on every node and after a rename.
#[must_use]
pub fn guest_nqn_of(cluster: ClusterId, volume: &Volume) -> Nqn {
    let prefix = volume_subnqn(cluster, "");
    let rest = volume.subnqn.as_str().strip_prefix(prefix.as_str());
    let first_name = rest.and_then(|rest| rest.split(':').next());
    guest_nqn(cluster, first_name.unwrap_or(&volume.name))
}

/// The guest NQN of a volume that was created under the name `volume`. See [`guest_nqn_of`].
#[must_use]
pub fn guest_nqn(cluster: ClusterId, volume: &str) -> Nqn {
    nqn(&format!("nqn.2026-11.io.weft:{cluster}:guest:{volume}"))
}

fn nqn(text: &str) -> Nqn {
    text.parse()
        .expect("a cluster id and a checked name make an NQN of less than 223 bytes")
}
