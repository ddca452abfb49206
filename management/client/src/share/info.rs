//! A share as front ends show it.

use std::net::Ipv4Addr;

use schemars::JsonSchema;
use serde::Serialize;
use weft_health::ClusterHealth;
use weft_state::ClusterMap;
use weft_state::map::Volume;
use weft_state::model::Operation;
use weft_state::shares::Share;

use crate::view;

/// Whether clients can use a share, and if not, why.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ShareState {
    /// The NFS server replies to clients.
    Serving,
    /// A server is taking the share, or giving it up.
    Moving,
    /// The share should be served, and is not. `problem` says why.
    Unavailable,
    /// No machine may mount the share, so it needs no server.
    Idle,
    /// An operator has stopped the share.
    Stopped,
    /// The share follows another site, or is not complete, so it cannot be served yet.
    Inactive,
}

impl ShareState {
    /// Returns the name in JSON and tables.
    #[must_use]
    pub fn label(self) -> &'static str {
        match self {
            Self::Serving => "serving",
            Self::Moving => "moving",
            Self::Unavailable => "unavailable",
            Self::Idle => "idle",
            Self::Stopped => "stopped",
            Self::Inactive => "inactive",
        }
    }
}

/// An address or a network that may mount a share.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct ShareClientInfo {
    /// The address or the network.
    pub network: String,
    /// Whether the machines may only read.
    pub read_only: bool,
    /// Whether the machines' root user is root on the share, and not `nobody`.
    pub trust_root: bool,
    /// The ID of the Kubernetes node that has the address.
    pub node: Option<String>,
}

/// A file system that one server at a time exports over NFS.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct ShareInfo {
    /// The name of the share, and of its volume.
    pub name: String,
    /// Whether clients can use the share.
    pub state: ShareState,
    /// Why the share is not served, or what else is wrong.
    pub problem: Option<String>,
    /// The name of the share's pool.
    pub pool: String,
    /// The size of the share's volume.
    pub size_bytes: u64,
    /// Whether the pool has set that size aside. A thin share cannot be served from a full pool.
    pub guarantee: bool,
    /// The space that files and the file system itself take; `None` unless the share is served.
    pub used_bytes: Option<u64>,
    /// The floating address. A Kubernetes claim has none.
    pub address: Option<Ipv4Addr>,
    /// The port of a Kubernetes claim.
    pub port: Option<u16>,
    /// The command that mounts the share on a Linux client; `None` without an address.
    pub mount: Option<String>,
    /// The name of the node that serves the share.
    pub server: Option<String>,
    /// The names of the other nodes that could serve the share. Empty unless the share should be served.
    pub standbys: Vec<String>,
    /// The machines that may mount the share.
    pub clients: Vec<ShareClientInfo>,
    /// The machines that have a connection.
    pub connected: Vec<Ipv4Addr>,
}

impl ShareInfo {
    pub(super) fn new(map: &ClusterMap, volume: &Volume, share: &Share, health: &ClusterHealth) -> Self {
        let status = health
            .shares
            .statuses
            .get(&volume.id)
            .cloned()
            .unwrap_or_default();
        let state = if !volume.needs_server() && share.server.is_some() {
            ShareState::Moving
        } else if !volume.allows(Operation::Serve) || volume.services.is_in_flux() {
            ShareState::Inactive
        } else if share.is_stopped {
            ShareState::Stopped
        } else if share.clients.is_empty() {
            ShareState::Idle
        } else if status.is_serving {
            ShareState::Serving
        } else if status.problem.is_some() || map.shutdown.is_some() {
            ShareState::Unavailable
        } else {
            ShareState::Moving
        };
        let offers = health
            .shares
            .offers
            .iter()
            .filter(|(node, _)| volume.needs_server() && share.server != Some(**node));
        let standbys = offers.filter(|(node, offer)| {
            !map.is_leaving_shares(**node) && map.share_obstacle(share, **node, Some(offer)).is_none()
        });
        let clients = share.clients.iter().map(|(network, client)| ShareClientInfo {
            network: network.to_string(),
            read_only: client.is_read_only,
            trust_root: client.trusts_root,
            node: client.node.as_ref().map(ToString::to_string),
        });
        let shut_down = map.shutdown.as_ref().filter(|_| volume.needs_server());
        Self {
            name: volume.name.clone(),
            state,
            problem: status
                .problem
                .or(shut_down.map(|_| "the cluster is shut down".to_owned())),
            pool: view::pool_name(map, volume.pool),
            size_bytes: volume.size_bytes,
            guarantee: volume.is_guaranteed(),
            used_bytes: (status.total_bytes > 0).then_some(status.used_bytes),
            address: share.address,
            port: share.port,
            mount: share.address.map(|address| {
                format!(
                    "mkdir -p /mnt/{0} && mount -t nfs4 -o hard {address}:/ /mnt/{0}",
                    volume.name
                )
            }),
            server: share.server.map(|node| view::node_name(map, node)),
            standbys: standbys.map(|(node, _)| view::node_name(map, *node)).collect(),
            clients: clients.collect(),
            connected: status.connected.into_iter().collect(),
        }
    }
}
