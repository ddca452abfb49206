//! Access to volumes for virtual machines, through an emulated NVMe controller on a vfio-user socket.
//!
//! The guests of each node have their own host NQN, so the state machine knows which node may serve a volume. Guests that were
//! attached below level 9 share one name for each volume instead ([`view::guest_nqn_of`]).

use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::join_all;
use schemars::JsonSchema;
use serde::Serialize;
use tokio::time::{Instant, sleep};
use weft_message::message;
use weft_proto::grpc::admin::{AttachGuestRequest, DetachGuestRequest};
use weft_proto::nqn::Nqn;
use weft_state::hosts::{HostKind, guest_of_node};
use weft_state::map::{Node, NodeState, Volume};
use weft_state::{ClusterMap, Feature};

use crate::adapter::CONNECT_WAIT;
use crate::cluster::cluster_id;
use crate::owners::Owners;
use crate::volume::volume_named;
use crate::{Client, Detachment, Error, Result, agent, poll_interval, qemu, validate, view};

/// Within this time the leader declares an agent dead that has stopped replying, also after an election. Guessed.
const DEATH_WAIT: Duration = Duration::from_secs(10);

/// A guest to attach to a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GuestSpec {
    /// Absolute path of the vfio-user socket to create on the agent's server.
    pub socket: PathBuf,
    /// Control address of the agent on the guest's server; `None` for the client's first address.
    pub agent: Option<String>,
    /// Whether to map the doorbells into the guest. The agent then polls them, which occupies a CPU core.
    pub map_doorbells: bool,
    /// Whether the guest may write beside the volume's other hosts and guests.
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
    /// volume at another path, or if the volume has another writer and `shared` is not set.
    pub async fn attach_guest(&self, volume: &str, spec: &GuestSpec) -> Result<GuestAttachment> {
        let agent = self.agent_or_first(spec.agent.as_deref())?;
        let path = validate::path(&spec.socket)?.to_owned();
        let qemu = qemu::options(&[&spec.socket], qemu::DEFAULT_MEMORY_MIB)?.arguments;
        let map = self.map_with(volume).await?;
        let volume = volume_named(&map, volume)?;
        let own = node_at(self, &map, agent).await;
        let common = view::guest_nqn_of(cluster_id(&map)?, volume);
        let mut host = match own.filter(|_| map.supports(Feature::OneWriter)) {
            Some(own) => guest_of_node(cluster_id(&map)?, own.id),
            None => common.clone(),
        };
        // A guest that is served already keeps its name.
        if volume.allowed_hosts.contains(&common)
            && !volume.allowed_hosts.contains(&host)
            && self
                .inspect_guests(agent)
                .await?
                .guests()
                .contains_key(&volume.name)
        {
            host = common.clone();
        }
        self.wait_for_withdrawal(&map, volume).await?;
        if !spec.shared {
            if host == common {
                check_no_other_guest(self, &map, volume, own).await?;
            }
            self.make_way_for_guest(&map, volume, &host).await?;
        }
        if let Some(own) = own.filter(|_| map.names_presenting_nodes()) {
            self.present(&map, volume, own.id).await?;
        }
        let was_allowed = volume.allowed_hosts.contains(&host);
        if !was_allowed {
            self.allow_host(&map, volume, &host, spec.shared).await?;
            self.confirm_writer(&map, volume, &host, Some(spec.shared))
                .await?;
        }
        let request = AttachGuestRequest {
            volume: volume.name.clone(),
            path,
            map_doorbells: spec.map_doorbells,
            has_name_of_node: host != common,
        };
        let attach = async { agent::reply(agent, self.admin(agent).await?.attach_guest(request).await) };
        if let Err(error) = attach.await {
            // Roll back the access granted above.
            if !was_allowed {
                self.disallow_host(volume, &host).await?;
            }
            return Err(error);
        }
        // The state machine cannot tell two guests with the common name apart.
        if !spec.shared
            && host == common
            && let Err(error) = check_no_other_guest(self, &map, volume, own).await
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

    /// Checks that each agent whose guest may write `volume`, except that of `host`, is dead or has no such guest.
    pub(crate) async fn check_guests_are_gone(
        &self,
        map: &ClusterMap,
        volume: &Volume,
        host: &Nqn,
    ) -> Result<()> {
        let is_guest = |other: &&Nqn| map.host_kind(other) == HostKind::Guest;
        let guests = Vec::from_iter(volume.other_writers(host).filter(is_guest));
        if guests.is_empty() {
            return Ok(());
        }
        let cluster = cluster_id(map)?;
        let has_common_name = guests.contains(&&view::guest_nqn_of(cluster, volume));
        let may_have_guest =
            |node: &Node| has_common_name || guests.contains(&&guest_of_node(cluster, node.id));
        // A guest that is being attached is allowed a moment before its agent has it.
        check_no_other_guest(self, map, volume, None).await?;
        sleep(CONNECT_WAIT).await;
        let mut silent = check_no_other_guest(self, map, volume, None).await?;
        let started = Instant::now();
        loop {
            let latest = self.map_without_volumes().await?;
            let is_up = |node: &Node| {
                latest
                    .nodes
                    .get(&node.id)
                    .is_some_and(|node| node.state == NodeState::Up)
            };
            silent.retain(|node| may_have_guest(node) && is_up(node));
            let Some(node) = silent.first() else {
                return Ok(());
            };
            if started.elapsed() > DEATH_WAIT {
                let message = format!(
                    "node {} may have a guest of volume {}: the node is up, but its agent at {} does not reply",
                    node.name, volume.name, node.control_address
                );
                return Err(Error::refused(message).with_hint(message!(
                    "stop that guest, and detach its NQN with `weft volume detach --host`"
                )));
            }
            sleep(poll_interval(started.elapsed())).await;
        }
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
        let map = self.map_with(volume).await?;
        let volume = volume_named(&map, volume)?;
        let cluster = cluster_id(&map)?;
        let name_of = |node: &Node| {
            Some(guest_of_node(cluster, node.id)).filter(|name| volume.allowed_hosts.contains(name))
        };
        let before = Owners::query_all(self, &map).await;
        let own = node_at(self, &map, agent).await;
        let host = own
            .and_then(name_of)
            .unwrap_or_else(|| view::guest_nqn_of(cluster, volume));
        let reply = agent::reply(agent, self.admin(agent).await?.detach_guest(request).await)?;
        let mut others = locate(self, &map, &volume.name).await;
        if volume.allowed_hosts.contains(&host) {
            let has_common_name = own.and_then(name_of).is_none();
            others.retain(|(node, _)| has_common_name && name_of(node).is_none());
        }
        // Both sentences are released JSON values.
        let elsewhere = match others.first() {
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
                    .with_hint(message!("select that node's agent with --agent")));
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

/// Checks that no agent has a guest of `volume`, apart from that of `own`. Returns the nodes that did not reply.
async fn check_no_other_guest<'a>(
    client: &Client,
    map: &'a ClusterMap,
    volume: &Volume,
    own: Option<&Node>,
) -> Result<Vec<&'a Node>> {
    let mut silent = Vec::new();
    for (node, socket) in locate(client, map, &volume.name).await {
        silent.extend(socket.is_none().then_some(node));
        if let Some(socket) = socket
            && own != Some(node)
        {
            return Err(Error::refused(format!(
                "node {} has a guest of volume {} at {socket}, and two guests corrupt a file system that is \
                 not made for sharing",
                node.name, volume.name
            ))
            .with_hint(message!(
                "detach it there first, or use --shared for a cluster file system"
            )));
        }
    }
    Ok(silent)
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
        .map(|node| client.inspect_guests(&node.control_address))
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
