//! Access to volumes for virtual machines, through an emulated NVMe controller on a vfio-user socket.
//!
//! All guests of a volume share one host NQN ([`view::guest_nqn_of`]), whichever nodes they run on.

use std::path::{Path, PathBuf};

use futures_util::future::join_all;
use schemars::JsonSchema;
use serde::Serialize;
use weft_proto::grpc::admin::{AttachGuestRequest, DetachGuestRequest};
use weft_proto::nqn::Nqn;
use weft_state::ClusterMap;
use weft_state::map::{Node, Volume};

use crate::cluster::cluster_id;
use crate::owners::Owners;
use crate::volume::volume_named;
use crate::{Client, Detachment, Error, Result, agent, qemu, validate, view};

/// A guest to attach to a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GuestSpec {
    /// Absolute path of the vfio-user socket to create on the agent's server.
    pub socket: PathBuf,
    /// Control address of the agent on the guest's server; `None` for the client's first address.
    pub agent: Option<String>,
    /// Whether to map the doorbells into the guest. The agent then polls them, which occupies a CPU core.
    pub map_doorbells: bool,
    /// Whether to attach even if another node has a guest of the volume.
    pub shared: bool,
}

impl GuestSpec {
    /// The only guest of a volume, at `socket` on the server of the client's first address.
    #[must_use]
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        Self {
            socket: socket.into(),
            agent: None,
            map_doorbells: false,
            shared: false,
        }
    }
}

/// A volume that a guest may now connect to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct GuestAttachment {
    /// The guest's host NQN.
    #[schemars(with = "String")]
    pub host: Nqn,
    /// QEMU options for a guest with this drive and [`qemu::DEFAULT_MEMORY_MIB`], quoted for a shell.
    pub qemu: Vec<String>,
    /// Path of the vfio-user socket.
    #[serde(rename = "vfio_user")]
    pub socket: PathBuf,
    /// The volume's name.
    pub volume: String,
}

impl Client {
    /// Presents a volume as an NVMe drive on a vfio-user socket.
    ///
    /// # Errors
    /// `Invalid` for a malformed address or path. `Refused` if the agent cannot create the socket or has a guest of the
    /// volume at another path, or if another node has one and `shared` is not set.
    pub async fn attach_guest(&self, volume: &str, spec: &GuestSpec) -> Result<GuestAttachment> {
        let agent = self.agent_or_first(spec.agent.as_deref())?;
        let request = AttachGuestRequest {
            volume: volume.to_owned(),
            path: validate::path(&spec.socket)?.to_owned(),
            map_doorbells: spec.map_doorbells,
        };
        let qemu = qemu::options(&[&spec.socket], qemu::DEFAULT_MEMORY_MIB)?.arguments;
        let map = self.map().await?;
        let volume = volume_named(&map, volume)?;
        let host = view::guest_nqn_of(cluster_id(&map)?, volume);
        self.wait_for_withdrawal(&map, volume).await?;
        if !spec.shared {
            let own = node_at(self, &map, agent).await;
            check_no_other_guest(self, &map, volume, own).await?;
            self.revoke_idle_adapters(&map, volume).await?;
        }
        if map.names_presenting_nodes()
            && let Some(own) = node_at(self, &map, agent).await
        {
            self.present(&map, volume, own.id).await?;
        }
        let was_allowed = volume.allowed_hosts.contains(&host);
        if !was_allowed {
            self.allow_host(volume, &host).await?;
        }
        let attach = async { agent::reply(agent, self.admin(agent).await?.attach_guest(request).await) };
        if let Err(error) = attach.await {
            // Roll back the access granted above.
            if !was_allowed {
                self.disallow_host(volume, &host).await?;
            }
            return Err(error);
        }
        if !spec.shared
            && let Err(error) = self.confirm_only_agent(&volume.name, agent).await
        {
            self.detach_guest(&volume.name, &spec.socket, Some(agent)).await?;
            return Err(error);
        }
        Ok(GuestAttachment {
            host,
            qemu,
            socket: spec.socket.clone(),
            volume: volume.name.clone(),
        })
    }

    /// Checks that no other guest has come at the same time as that of `agent`, which has its socket.
    async fn confirm_only_agent(&self, volume: &str, agent: &str) -> Result<()> {
        let map = self.map().await?;
        let volume = volume_named(&map, volume)?;
        if crate::adapter::adapter_hosts(&map, volume).next().is_some() {
            return Err(crate::adapter::attached_meanwhile(&volume.name));
        }
        check_no_other_guest(self, &map, volume, node_at(self, &map, agent).await).await
    }

    /// Removes a guest's drive, and revokes the guest NQN's access unless another node may have a guest of the volume.
    ///
    /// `agent` is the control address of the agent on the guest's server; `None` for the client's first address.
    ///
    /// # Errors
    /// `Invalid` for a malformed address or path. `Refused` if that agent has no guest of the volume.
    pub async fn detach_guest(&self, volume: &str, socket: &Path, agent: Option<&str>) -> Result<Detachment> {
        let agent = self.agent_or_first(agent)?;
        let request = DetachGuestRequest {
            volume: volume.to_owned(),
            path: validate::path(socket)?.to_owned(),
        };
        let map = self.map().await?;
        let volume = volume_named(&map, volume)?;
        let host = view::guest_nqn_of(cluster_id(&map)?, volume);
        let before = Owners::query_all(self, &map).await;
        let own = node_at(self, &map, agent).await;
        let reply = agent::reply(agent, self.admin(agent).await?.detach_guest(request).await)?;
        // Both sentences are released JSON values.
        let elsewhere = match locate(self, &map, &volume.name).await.first() {
            Some((node, Some(socket))) => Some(format!("node {} has a guest of it at {socket}", node.name)),
            Some((node, None)) => Some(format!(
                "node {} does not say whether it has a guest of it",
                node.name
            )),
            None => None,
        };
        if !reply.was_there {
            let no_guest = format!("volume {} has no guest on the agent at {agent}", volume.name);
            if let Some(elsewhere) = &elsewhere {
                return Err(Error::refused(format!("{no_guest}, and {elsewhere}"))
                    .with_hint("select that node's agent with --agent"));
            }
            // Access without any guest is left by an interrupted detach, which this call completes.
            if !volume.allowed_hosts.contains(&host) {
                self.wait_for_withdrawal(&map, volume).await?;
                return Err(Error::refused(no_guest));
            }
        }
        // Revoking the shared NQN would disconnect the guest on the other node.
        if elsewhere.is_none() {
            self.disallow_host(volume, &host).await?;
        }
        let connections = before.connections(&map, volume);
        let mut disconnected_from = connections.nodes_of(&host);
        if elsewhere.is_some() {
            disconnected_from.retain(|name| own.is_some_and(|own| own.name == *name));
        }
        Ok(Detachment {
            disconnected_from,
            connections_unknown: connections.unknown,
            host,
            kept: elsewhere,
            volume: volume.name.clone(),
        })
    }
}

/// What the NQNs of `weft volume mount` and of the CSI driver's nodes begin with.
const MOUNTING_HOSTS: [&str; 2] = [weft_state::hosts::MOUNT_PREFIX, weft_state::hosts::CSI_PREFIX];

/// Checks that no agent has a guest of `volume`, apart from that of `own`, and that Weft has not mounted it on a host.
pub(crate) async fn check_no_other_guest(
    client: &Client,
    map: &ClusterMap,
    volume: &Volume,
    own: Option<&Node>,
) -> Result<()> {
    let has_mounted = |host: &&Nqn| {
        MOUNTING_HOSTS
            .iter()
            .any(|prefix| host.as_str().starts_with(prefix))
    };
    if let Some(host) = volume.allowed_hosts.iter().find(has_mounted) {
        return Err(Error::refused(format!(
            "host {host} has mounted volume {}, and a guest beside it corrupts a file system that is not made for \
             sharing",
            volume.name
        ))
        .with_hint("unmount or detach it there first, or use --shared for a cluster file system"));
    }
    for (node, socket) in locate(client, map, &volume.name).await {
        // An unreachable node does not block the attachment: it may be dead, with its guest restarting here.
        if let Some(socket) = socket
            && own != Some(node)
        {
            return Err(Error::refused(format!(
                "node {} has a guest of volume {} at {socket}, and two guests corrupt a file system that is \
                 not made for sharing",
                node.name, volume.name
            ))
            .with_hint("detach it there first, or use --shared for a cluster file system"));
        }
    }
    Ok(())
}

/// Returns the node whose agent is at `address`, which may be another name or address than the one it advertises.
pub(crate) async fn node_at<'a>(client: &Client, map: &'a ClusterMap, address: &str) -> Option<&'a Node> {
    if let Some(node) = map.nodes.values().find(|node| node.control_address == address) {
        return Some(node);
    }
    let agent = agent::inspect_patiently(address, client.identity()).await.ok()?;
    let incarnation = agent.incarnation()?;
    let mut nodes = map.nodes.values();
    nodes.find(|node| node.incarnation.is_some_and(|id| id.to_string() == incarnation))
}

/// Returns the nodes that have a guest of `volume`, each with its socket path, and the unreachable nodes with `None`.
pub(crate) async fn locate<'a>(
    client: &Client,
    map: &'a ClusterMap,
    volume: &str,
) -> Vec<(&'a Node, Option<String>)> {
    let queries: Vec<_> = map
        .nodes
        .values()
        .map(|node| client.inspect(&node.control_address))
        .collect();
    let replies = join_all(queries).await;
    map.nodes
        .values()
        .zip(replies)
        .filter_map(|(node, reply)| match reply {
            Ok(agent) => Some((node, Some(agent.guests().remove(volume)?))),
            Err(_) => Some((node, None)),
        })
        .collect()
}
