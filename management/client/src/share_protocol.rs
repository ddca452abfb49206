//! What agents tell the two ends of a share.
//!
//! The share service connects to a socket of its machine's agent, and both send lines of JSON. The first line is a
//! [`Request`]. A Kubernetes node finds the servers of its claims in the NVMe discovery log, as [`Listed`] entries.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use weft_proto::id::{NodeId, VolumeId};
use weft_proto::nqn::Nqn;
use weft_state::ClusterMap;
use weft_state::hosts::Network;
use weft_state::map::{NodeState, Volume};
use weft_state::shares::{ShareChange, ShareClient};

/// Calls `open` with a path of the socket in the agent's `data_dir`. The path is short enough for a socket, however long `data_dir` is.
///
/// An abstract socket would be open to every container on the host's network, and could be taken by any user.
pub fn at_socket<T>(data_dir: &Path, open: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
    let directory = std::fs::File::open(data_dir)?;
    open(format!("/proc/self/fd/{}/shares.sock", directory.as_raw_fd()).as_ref())
}

/// What the service asks of its agent.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    /// From now on the agent sends [`Duties`], and the service sends [reports](weft_state::shares::ShareService), each at least
    /// once a second.
    Follow,
    /// The agent proposes the change. The reply is a `Result<(), String>`.
    Change(VolumeId, ShareChange),
    /// The reply is a `Result<Vec<Range<u64>>, String>` with the byte ranges of the volume that may hold data.
    DataRanges(VolumeId),
}

/// The shares of which a node is the server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Duties {
    /// The shares.
    pub shares: BTreeMap<VolumeId, Duty>,
    /// The age of the last report that the leader has accepted from the agent.
    pub confirmed_ago: Option<Duration>,
}

/// One share that a node has to serve or release.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Duty {
    /// The share's name.
    pub name: String,
    /// The volume's UUID.
    pub uuid: [u8; 16],
    /// The share's generation.
    pub generation: u64,
    /// The node's ID.
    pub node: NodeId,
    /// The control address of the node's agent.
    pub agent: Option<SocketAddr>,
    /// The floating address.
    pub address: Option<Ipv4Addr>,
    /// Where the NFS server listens.
    pub endpoint: SocketAddrV4,
    /// The machines that may mount the share.
    pub clients: BTreeMap<Network, ShareClient>,
    /// The digest of `clients`.
    pub clients_digest: u64,
    /// The share has a successor, or is no longer in service.
    pub must_release: bool,
    /// The volume's size.
    pub size_bytes: u64,
    /// The volume's subsystem.
    pub subnqn: Nqn,
    /// The addresses of the volume's paths on the nodes that are up, the owner's first.
    pub paths: Vec<SocketAddr>,
    /// The volume's host.
    pub host: Option<Nqn>,
    /// Whether `host` has to prove a secret.
    pub has_secret: bool,
    /// Whether the owner has confirmed that no former host can write.
    pub is_fenced: bool,
}

impl Duty {
    /// Returns the duty of `node` for `volume`, if the node is its server.
    #[must_use]
    pub fn of(map: &ClusterMap, volume: &Volume, node: NodeId) -> Option<Self> {
        let share = volume.share().filter(|share| share.server == Some(node))?;
        let server = map.nodes.get(&node)?;
        let mut presenting = Vec::from_iter(map.nodes.values().filter(|node| volume.is_presented_by(node)));
        let owner = volume.phase.owner().map(|owner| owner.node);
        // A connect waits for each node that is down. The repair of paths adds those later.
        presenting.retain(|node| node.state == NodeState::Up);
        presenting.sort_by_key(|node| Some(node.id) != owner);
        let host = volume.allowed_hosts.first().cloned();
        Some(Self {
            name: volume.name.clone(),
            uuid: volume.uuid,
            generation: share.generation,
            node,
            agent: server.control_address.parse().ok(),
            address: share.address,
            endpoint: share.endpoint_on(server)?,
            clients: share.clients.clone(),
            clients_digest: share.clients_digest(),
            must_release: share.successor.is_some() || !volume.needs_server(),
            size_bytes: volume.size_bytes,
            subnqn: volume.subnqn.clone(),
            paths: presenting
                .iter()
                .filter_map(|node| node.nvme_address.parse().ok())
                .collect(),
            has_secret: host.as_ref().is_some_and(|host| map.has_secrets(host)),
            host,
            is_fenced: volume.withdrawal.is_none(),
        })
    }

    /// Whether this is a later version of the `former` duty, which needs no new attachment.
    #[must_use]
    pub fn continues(&self, former: &Self) -> bool {
        (self.uuid, self.generation, self.endpoint) == (former.uuid, former.generation, former.endpoint)
    }
}

const LISTED_PREFIX: &str = "nqn.2026-11.io.weft:share:";

/// Returns the host NQN under which the Kubernetes node with this address reads the discovery log.
#[must_use]
pub fn client_nqn(address: Ipv4Addr) -> Nqn {
    let name = format!("nqn.2026-11.io.weft:share-client:{address}");
    name.parse().expect("an address makes a short NQN")
}

/// What the address of an entry in a Kubernetes node's discovery log is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Listed {
    /// The NFS server of a share.
    Server {
        /// The share's UUID, in hexadecimal.
        uuid: String,
        /// The share's generation.
        generation: u64,
    },
    /// A share that allows the node, and has no server. The entry's address means nothing.
    Unserved {
        /// The share's UUID, in hexadecimal.
        uuid: String,
    },
    /// An agent that the node can ask too.
    Agent,
}

impl Listed {
    /// The agents that are listed with each share.
    const AGENTS: usize = 2;

    /// Returns the entries that the nodes of the claim `volume` are shown.
    #[must_use]
    pub fn entries(map: &ClusterMap, volume: &Volume) -> Vec<(Nqn, SocketAddr)> {
        let Some(share) = volume.share().filter(|share| share.port.is_some()) else {
            return Vec::new();
        };
        // All shares list the same agents, so that a node's list of agents settles.
        let agents = map.nodes.values().filter(|node| !node.witness).rev();
        let agents = agents.filter_map(|node| Some(("agent".to_owned(), node.nvme_address.parse().ok()?)));
        let agents: Vec<(String, SocketAddr)> = agents.take(Self::AGENTS).collect();
        let id = share_id(volume);
        let own = match share
            .server
            .and_then(|node| share.endpoint_on(map.nodes.get(&node)?))
        {
            Some(endpoint) => Some((format!("{id}:{}", share.generation), endpoint.into())),
            None => agents.first().map(|(_, any)| (format!("{id}:none"), *any)),
        };
        let all = agents.into_iter().chain(own);
        all.filter_map(|(name, address)| Some((format!("{LISTED_PREFIX}{name}").parse().ok()?, address)))
            .collect()
    }

    /// Reads the subsystem NQN of an entry.
    #[must_use]
    pub fn parse(subnqn: &Nqn) -> Option<Self> {
        let name = subnqn.as_str().strip_prefix(LISTED_PREFIX)?;
        if name == "agent" {
            return Some(Self::Agent);
        }
        let (uuid, generation) = name.split_once(':')?;
        if generation == "none" {
            return Some(Self::Unserved {
                uuid: uuid.to_owned(),
            });
        }
        Some(Self::Server {
            uuid: uuid.to_owned(),
            generation: generation.parse().ok()?,
        })
    }
}

/// Returns a share's UUID in hexadecimal.
pub(crate) fn share_id(volume: &Volume) -> String {
    format!("{:032x}", u128::from_be_bytes(volume.uuid))
}
