//! Access to volumes for the guests of a `weft adapter`. Each attachment is a host of its own.

mod attach;
mod handle;
mod registry;
mod secrets;

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use tokio::time::sleep;
use weft_message::message;
use weft_proto::fabrics::TransportType;
use weft_proto::id::{ClusterId, HostId};
use weft_proto::nqn::Nqn;
use weft_state::ClusterMap;
use weft_state::Scope;
use weft_state::hosts::HostKind;
use weft_state::map::{Node, Volume};
use weft_state::secrets::SecretSet;

use crate::cluster::cluster_id;
use crate::guest::node_at;
use crate::owners::Owners;
use crate::volume::volume_named;
use crate::{Client, Error, Result, validate};
pub use attach::{AdapterAttachment, AdapterDetachment, AdapterSocket};
pub use handle::AdapterHandle;
pub use registry::{AdapterInfo, AdapterSocketInfo, RemovedAdapter};

/// How long an adapter or an agent must stay without its guest to lose its access to another guest.
pub(crate) const CONNECT_WAIT: Duration = Duration::from_secs(1);

/// One socket of one adapter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdapterSpec {
    /// The adapter's name, which is part of its host NQNs.
    pub name: String,
    /// Differs for each socket of each adapter, and never changes.
    pub id: [u8; 16],
    /// Whether the volume's other guests keep their access.
    pub shared: bool,
    /// Control address of the agent on the adapter's server. `None` looks for a node with an address of this machine.
    pub agent: Option<String>,
    /// Whether a new attachment in a secure cluster gets a TLS key. The adapter has to support TLS.
    pub tls: bool,
    /// The transport of the adapter's paths. RDMA has no TLS.
    pub transport: TransportType,
    /// The adapter is on another machine than this client, so without `agent` no node is preferred.
    pub is_remote: bool,
}

impl AdapterSpec {
    /// The only guest of its volume.
    #[must_use]
    pub fn new(name: impl Into<String>, id: [u8; 16]) -> Self {
        Self {
            name: name.into(),
            id,
            shared: false,
            agent: None,
            tls: false,
            transport: TransportType::Tcp,
            is_remote: false,
        }
    }

    fn host(&self, cluster: ClusterId, volume: &Volume) -> Result<(Nqn, HostId)> {
        validate::name("adapter name", &self.name)?;
        let id = u128::from_be_bytes(self.id) ^ u128::from_be_bytes(volume.uuid);
        let nqn = format!(
            "nqn.2026-11.io.weft:{cluster}:adapter:{}:{:016x}",
            self.name, id as u64
        );
        let nqn = nqn
            .parse()
            .map_err(|_| Error::invalid(format!("adapter name {} is too long", self.name)))?;
        Ok((nqn, HostId(id.to_be_bytes())))
    }
}

/// What an adapter needs to reach a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdapterAccess {
    /// The volume.
    pub volume: Volume,
    /// The attachment's host NQN.
    pub host: Nqn,
    /// Its Host Identifier.
    pub hostid: HostId,
    /// Its secrets, in a secure cluster.
    pub secrets: SecretSet,
    /// The addresses of the nodes that present the volume.
    pub addresses: Vec<SocketAddr>,
    /// The one of them on the adapter's server.
    pub local: Option<SocketAddr>,
    /// Whether the host had access before.
    pub was_allowed: bool,
    /// What the operator should know.
    pub warnings: Vec<String>,
}

impl Client {
    /// Lets an adapter's socket use a volume. Unless it is shared, adapters that are not connected lose their access.
    ///
    /// # Errors
    /// `Refused` if the volume has another guest, the cluster's upgrade is not finished, or a new attachment in a secure
    /// cluster cannot get secrets.
    pub async fn allow_adapter(&self, volume: &str, spec: &AdapterSpec) -> Result<AdapterAccess> {
        let map = self.map_with(volume).await?;
        let volume = volume_named(&map, volume)?;
        let (host, hostid) = spec.host(cluster_id(&map)?, volume)?;
        // A host that is not attached yet may have secrets too.
        let map = self.map_of(&Scope::of([volume.id]).and_host(&host)).await?;
        let address = |node: &Node| node.nvme_address.parse::<SocketAddr>().ok();
        self.check_transport(&volume.name, &host, spec.transport).await?;
        let own = match &spec.agent {
            Some(agent) => {
                let unknown = || {
                    Error::invalid(format!("no node of this cluster is at {agent}"))
                        .with_hint(message!("see `weft node list`"))
                };
                Some(node_at(self, &map, agent).await.ok_or_else(unknown)?)
            }
            None if spec.is_remote => None,
            None => local_node(&map),
        };
        let volume = &match own {
            Some(own) => self.present(&map, volume, own.id).await?,
            None => volume.clone(),
        };
        let nodes = map.nodes.values().filter(|node| volume.is_presented_by(node));
        let path = |node: &Node| match spec.transport {
            TransportType::Tcp => address(node),
            TransportType::Rdma => node.fabric.rdma,
        };
        let addresses: Vec<SocketAddr> = nodes.filter_map(path).collect();
        let local = own
            .and_then(path)
            .filter(|own| spec.agent.is_some() || addresses.contains(own));
        let was_allowed = volume.allowed_hosts.contains(&host);
        let mut warnings = Vec::new();
        if !was_allowed {
            self.wait_for_withdrawal(&map, volume).await?;
        }
        if !was_allowed && !spec.shared {
            for former in self.make_way_for_guest(&map, volume, &host).await? {
                warnings.push(format!("{former} was not connected, and has lost its access"));
            }
        }
        let secrets = if map.security.is_open() {
            self.allow_host(&map, volume, &host, spec.shared).await?;
            SecretSet::new()
        } else if was_allowed && !map.has_secrets(&host) {
            // Secrets that the adapter did not get would lock a running guest out.
            let remedy = map.how_to_add_secret(&host);
            warnings.push(format!(
                "{host} has no secret, so any machine can claim that name; {remedy}"
            ));
            SecretSet::new()
        } else {
            self.allow_with_secrets(
                &map,
                volume,
                &host,
                spec.tls && spec.transport.is_tcp() && !was_allowed,
                spec.shared,
            )
            .await?
        };
        let is_encrypted = secrets.contains_key(&weft_state::secrets::Kind::TlsPsk);
        if was_allowed && !secrets.is_empty() && spec.transport.is_tcp() && spec.tls != is_encrypted {
            warnings.push(if is_encrypted {
                "the existing attachment keeps TLS; detach the volume first to turn TLS off".to_owned()
            } else {
                "the existing attachment has no TLS; `weft adapter secure` adds TLS".to_owned()
            });
        }
        if !was_allowed {
            self.confirm_writer(&map, volume, &host, Some(spec.shared))
                .await?;
        }
        Ok(AdapterAccess {
            volume: volume.clone(),
            host,
            hostid,
            secrets,
            addresses,
            local,
            was_allowed,
            warnings,
        })
    }

    /// Takes an adapter's access to the volume with this UUID away. Returns its host NQN if it had any.
    pub async fn disallow_adapter(&self, uuid: [u8; 16], spec: &AdapterSpec) -> Result<Option<Nqn>> {
        let map = self.map_of(&Scope::of_uuid(uuid)).await?;
        let Some(volume) = map.volumes.values().find(|volume| volume.uuid == uuid) else {
            return Ok(None);
        };
        let (host, _) = spec.host(cluster_id(&map)?, volume)?;
        self.revoke_adapter(&map, volume, &host).await?;
        Ok(volume.allowed_hosts.contains(&host).then_some(host))
    }

    /// Takes the access of the volume's adapters away, and returns them.
    ///
    /// # Errors
    /// `Refused` if one is connected. Nothing has changed then.
    pub(crate) async fn revoke_idle_adapters(&self, map: &ClusterMap, volume: &Volume) -> Result<Vec<Nqn>> {
        let name_of = |host: &Nqn| match map.host_kind(host) {
            HostKind::Adapter(name) => Some(name.to_owned()),
            HostKind::Guest | HostKind::Network => None,
        };
        let adapters = Vec::from_iter(adapter_hosts(map, volume).cloned());
        if adapters.is_empty() {
            return Ok(adapters);
        }
        // One that is being attached is allowed a moment before it connects.
        for pause in [Duration::ZERO, CONNECT_WAIT] {
            sleep(pause).await;
            let connections = Owners::query_all(self, map).await.connections(map, volume);
            let mut connected = adapters
                .iter()
                .filter(|host| !connections.nodes_of(host).is_empty());
            if let Some(name) = connected.find_map(name_of) {
                let message = format!(
                    "adapter {name} has a guest of volume {}, and two guests corrupt a file system that is not made for sharing",
                    volume.name
                );
                let hint = message!(
                    "detach it there first, or use --incoming for a live migration, or --shared for a cluster file system"
                );
                return Err(Error::refused(message).with_hint(hint));
            }
        }
        for host in &adapters {
            self.revoke_adapter(map, volume, host).await?;
        }
        Ok(adapters)
    }

    async fn revoke_adapter(&self, map: &ClusterMap, volume: &Volume, host: &Nqn) -> Result<()> {
        if volume.allowed_hosts.contains(host) {
            self.disallow_host(volume, host).await?;
        } else {
            self.wait_for_withdrawal(map, volume).await?;
        }
        Ok(())
    }
}

/// Returns the attachments of adapters that may use `volume`, in ascending order.
fn adapter_hosts<'a>(map: &'a ClusterMap, volume: &'a Volume) -> impl Iterator<Item = &'a Nqn> {
    let hosts = volume.allowed_hosts.iter();
    hosts.filter(|host| matches!(map.host_kind(host), HostKind::Adapter(_)))
}

pub(crate) fn attached_meanwhile(volume: &str) -> Error {
    Error::refused(format!(
        "volume {volume} was attached to another guest at the same time"
    ))
    .with_hint(message!("see `weft volume show {volume}`"))
}

/// Returns the node whose NVMe/TCP address belongs to this machine, if exactly one does.
#[must_use]
pub fn local_node(map: &ClusterMap) -> Option<&Node> {
    let is_local = |address: SocketAddr| UdpSocket::bind((address.ip(), 0)).is_ok();
    let mut local = map
        .nodes
        .values()
        .filter(|node| node.nvme_address.parse().is_ok_and(is_local));
    local.next().filter(|_| local.next().is_none())
}
