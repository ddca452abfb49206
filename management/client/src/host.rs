//! Access to volumes for NVMe/TCP hosts.

mod commands;
mod proof;

use std::collections::BTreeMap;
use std::net::SocketAddr;

use schemars::JsonSchema;
use serde::Serialize;
use weft_message::message;
use weft_proto::fabrics::TransportType;
use weft_proto::id::{ClusterId, NodeId};
use weft_proto::nqn::{self, Nqn};
use weft_proto::tcp::Digests;
use weft_state::hosts::{HostKind, ProofCommand};
use weft_state::map::Node;
use weft_state::map::Volume;
use weft_state::secrets::{Holder, Kind, Kinds, SecretSet};
use weft_state::services::ServiceCommand;
use weft_state::{ClusterMap, Command, Scope};

use crate::owners::Owners;
use crate::plan::APPLIED;
use crate::volume::volume_named;
use crate::{Client, Error, Reference, Result, parse};
pub use commands::secret_variable;
use commands::{connect_line, connect_options, insert_key_line};
pub use proof::{Authentication, HostConnections, HostProof, ProofKind, Readmission, Securing};

/// A host to attach.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostSpec {
    /// The host's NQN.
    pub host: Nqn,
    /// How the host is to prove who it is, in a secure cluster.
    pub authentication: Authentication,
    /// Whether the host may write beside the volume's other hosts. `None` allows that only for a volume of Cinder, whose driver
    /// of 0.3.0 does not say when it migrates a guest.
    pub shared: Option<bool>,
    /// The digests that the host's commands ask for, on paths without TLS.
    pub digests: Digests,
}

impl From<&Nqn> for HostSpec {
    fn from(host: &Nqn) -> Self {
        Self {
            host: host.clone(),
            authentication: Authentication::Secret,
            shared: Some(false),
            digests: Digests::ALL,
        }
    }
}

/// A host and the volumes that the host may use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct HostAccess {
    /// The host NQN.
    #[schemars(with = "String")]
    pub host: Nqn,
    /// The names of the volumes.
    pub volumes: Vec<String>,
    /// What the host has to prove.
    #[serde(flatten)]
    pub proof: HostProof,
}

/// A host or guest that is connected to a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct ConnectedHost {
    /// The host NQN.
    #[schemars(with = "String")]
    pub host: Nqn,
    /// The names of the nodes to which the host is connected.
    pub nodes: Vec<String>,
}

/// A volume that a host may now connect to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct HostAttachment {
    /// The volume's [`connect_lines`], with the options for the host's secrets. The lines refer to each secret by its
    /// [`secret_variable`].
    pub connect: Vec<String>,
    /// All shell commands to run on the host, as root. They put no DH-HMAC-CHAP secret on a command line, unless the host
    /// also has a TLS key. The first sets the variable of a secret that an attachment has issued, if the caller may read it.
    pub commands: Vec<String>,
    /// What the host has to prove.
    #[serde(flatten)]
    pub proof: HostProof,
    /// The host's secrets, if the caller may read them.
    #[serde(skip)]
    pub revealed: SecretSet,
    #[serde(skip)]
    cluster: ClusterId,
    #[serde(skip)]
    transport: TransportType,
    #[serde(skip)]
    is_issued: bool,
    #[serde(skip)]
    digests: Digests,
    /// Commands to run before connecting, which put a TLS key into the kernel's keyring.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub prepare: Vec<String>,
    /// The kinds of secrets that the host has.
    #[serde(skip_serializing_if = "Kinds::is_empty")]
    pub secrets: Kinds,
    /// The host NQN.
    #[schemars(with = "String")]
    pub host: Nqn,
    /// The volume's subsystem NQN.
    #[schemars(with = "String")]
    pub subnqn: Nqn,
    /// The volume's name.
    pub volume: String,
    /// The NVMe/TCP address of each path, the owner's first.
    pub addresses: Vec<SocketAddr>,
    /// As `connect`, for the paths over RDMA. A host that must use TLS has none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub rdma_connect: Vec<String>,
    /// As `addresses`, for the paths over RDMA.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub rdma_addresses: Vec<SocketAddr>,
}

impl HostAttachment {
    /// Describes how `host` connects to the subsystem `subnqn`, which belongs to `volume` or to one of the volume's
    /// snapshots. `name` is the name of that volume or snapshot.
    fn new(
        map: &ClusterMap,
        volume: &Volume,
        name: String,
        subnqn: Nqn,
        host: Nqn,
        digests: Digests,
    ) -> Result<Self> {
        let status = map.secrets.get(&Holder::Host(host.clone()));
        let secrets = status
            .map(|status| status.required.kinds.clone())
            .unwrap_or_default();
        let digests = if secrets.contains(&Kind::TlsPsk) {
            Digests::NONE
        } else {
            digests
        };
        let lines = connect_lines_to(map, volume, &subnqn, digests).into_iter();
        let options = connect_options(&secrets, &host, &subnqn);
        let rdma_addresses = rdma_addresses(map, volume, &host).unwrap_or_default();
        let rdma_line = |address: &SocketAddr| {
            connect_line(TransportType::Rdma, &address.to_string(), &subnqn, digests) + &options
        };
        Ok(Self {
            commands: Vec::new(),
            proof: HostProof::of(map, &host),
            revealed: SecretSet::new(),
            cluster: crate::cluster::cluster_id(map)?,
            transport: TransportType::Tcp,
            is_issued: map.host_record(&host).is_issued,
            digests,
            connect: lines.map(|line| line + &options).collect(),
            rdma_connect: rdma_addresses.iter().map(rdma_line).collect(),
            rdma_addresses,
            prepare: Vec::from_iter(
                secrets
                    .contains(&Kind::TlsPsk)
                    .then(|| insert_key_line(&host, &subnqn)),
            ),
            secrets,
            host,
            subnqn,
            volume: name,
            addresses: addresses(map, volume)
                .filter_map(|address| address.parse().ok())
                .collect(),
        })
    }

    /// Returns the attachment with the paths of `transport` in `connect`, `commands` and `addresses`.
    #[must_use]
    pub fn over(mut self, transport: TransportType) -> Self {
        if transport == TransportType::Rdma {
            self.connect.clone_from(&self.rdma_connect);
            self.addresses.clone_from(&self.rdma_addresses);
        }
        self.transport = transport;
        // Results end up in logs, which is no place for the secrets that an administrator keeps.
        let shown = if self.is_issued {
            self.revealed.clone()
        } else {
            SecretSet::new()
        };
        self.commands = self.commands_with(&shown);
        self
    }

    /// Returns all commands to run on the host. The first ones set the variables of `secrets`, unless the host has a TLS key.
    #[must_use]
    pub fn commands_with(&self, secrets: &SecretSet) -> Vec<String> {
        if self.secrets.contains(&Kind::TlsPsk) {
            // nvme-cli takes the key only as an argument, so a variable would hide nothing. Each line works by itself.
            let lines = self.prepare.iter().chain(&self.connect);
            return lines.map(|line| commands::with_values(line, secrets)).collect();
        }
        let mut lines = Vec::from_iter(commands::assignments(secrets));
        if self.proof.proof == ProofKind::Address {
            lines.push(format!("modprobe nvme-{}", self.transport));
        }
        if self.secrets.is_empty() {
            lines.extend(self.connect.iter().cloned());
        } else {
            lines.extend((!secrets.contains_key(&Kind::Host)).then(|| commands::load_line(self.cluster)));
            lines.extend(commands::store_lines(self.cluster, &self.host));
            lines.extend(commands::kernel_lines(
                self.transport,
                &self.addresses,
                &self.subnqn,
                &self.host,
                &self.secrets,
                self.digests,
            ));
        }
        lines
    }
}

/// A host or guest that was detached from a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Detachment {
    /// The host NQN of the host or guest.
    #[schemars(with = "String")]
    pub host: Nqn,
    /// Set if a guest's NQN keeps its access because another node may have a guest of the volume. Names that node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kept: Option<String>,
    /// The volume's name.
    pub volume: String,
    /// The nodes through which the host or guest was connected. Those connections are closed.
    pub disconnected_from: Vec<String>,
    /// The nodes that are up and did not report their connections.
    pub connections_unknown: Vec<String>,
}

impl Client {
    /// Lists the hosts and guests that may use at least one volume, ordered by NQN.
    pub async fn hosts(&self) -> Result<Vec<HostAccess>> {
        Ok(host_access(&self.map().await?))
    }

    /// Allows a host to connect to `VOLUME`, or to read `VOLUME@SNAPSHOT`. Succeeds if the host is already allowed.
    ///
    /// In a secure cluster a host without another volume gets the proof that `host` asks for, by default a secret. The
    /// result says what the host has to prove. White space after the NQN is dropped. When this call succeeds, hosts that were
    /// detached earlier can no longer change the volume.
    ///
    /// # Errors
    /// `Invalid` if the NQN has a control character. `Refused` if the volume has another writer, and `host` is not shared.
    pub async fn attach_host(&self, name: &str, host: impl Into<HostSpec>) -> Result<HostAttachment> {
        self.attach(name, host.into()).await
    }

    async fn attach(&self, name: &str, spec: HostSpec) -> Result<HostAttachment> {
        let host = parse::nqn(spec.host.as_str()).map_err(Error::invalid)?.public();
        let map = self.map_of(&Scope::named(name).and_host(&host)).await?;
        let (volume, snapshot) = Reference::parse(name)?.resolve(&map)?;
        let shared = spec.shared.or((!volume.is_of_cinder()).then_some(false));
        if snapshot.is_none() {
            map.check_writer(volume, &host, shared)?;
            self.wait_for_withdrawal(&map, volume).await?;
        }
        let takes_proof = map.issues_proofs() && map.host_kind(&host) == HostKind::Network;
        if let Authentication::From(networks) = &spec.authentication
            && takes_proof
            && host.keyed_suffix().is_none()
            && map.volumes_of(&host).all(|own| own.id == volume.id)
            && map.volumes_of(&host).next().is_some()
            && map.host_record(&host).from != *networks
            // Only an administrator can ask, and a node that is down has no connections.
            && let Ok(connections) = self.host_connections(&map, &host, false).await
        {
            proof::check_addresses(&host, &connections, networks)?;
        }
        let command = match (spec.authentication.proof().filter(|_| takes_proof), snapshot) {
            (Some(proof), _) => ProofCommand::Attach {
                volume: volume.id,
                snapshot,
                host: host.clone(),
                proof,
                operator: None,
                shared,
            }
            .into(),
            (None, Some(snapshot)) => ServiceCommand::SetSnapshotHost {
                volume: volume.id,
                snapshot,
                host: host.clone(),
                allowed: true,
            }
            .into(),
            (None, None) => Command::AllowHost {
                volume: volume.id,
                host: host.clone(),
                shared: map.stated_sharing(shared),
            },
        };
        if takes_proof || snapshot.is_some() || !volume.allowed_hosts.contains(&host) {
            self.propose(command).await?;
        }
        if snapshot.is_none() && !volume.allowed_hosts.contains(&host) {
            self.confirm_writer(&map, volume, &host, shared).await?;
        }
        // A volume operator sees the secrets of only those hosts that have its volumes.
        let mut after = None;
        if !map.security.is_open() {
            after = Some(
                self.map_of(&Scope::of([volume.id]).and_host(&host))
                    .await
                    .map_err(|error| error.with_detail(APPLIED))?,
            );
        }
        let after = after.as_ref().unwrap_or(&map);
        let subnqn = match snapshot {
            Some(snapshot) => volume.services.snapshots[&snapshot].subnqn(crate::cluster::cluster_id(&map)?),
            None => volume.subnqn.clone(),
        };
        let attached = HostAttachment::new(after, volume, name.to_owned(), subnqn, host, spec.digests)?;
        let revealed = self.with_secrets(after, attached).await;
        revealed.map_err(|error| error.with_detail(APPLIED))
    }

    /// Says again how a host connects to a volume to which it is attached, with the secrets that the caller may read.
    ///
    /// # Errors
    /// `NotFound` if the host is not attached.
    pub async fn host_attachment(&self, name: &str, host: &str) -> Result<HostAttachment> {
        let map = self.map_with(name).await?;
        let volume = volume_named(&map, name)?;
        let host = allowed_host(volume, host)
            .ok_or_else(|| Error::missing("host", host))?
            .clone();
        let map = self.map_of(&Scope::of([volume.id]).and_host(&host)).await?;
        let digests = HostSpec::from(&host).digests;
        let attached = HostAttachment::new(
            &map,
            volume,
            name.to_owned(),
            volume.subnqn.clone(),
            host,
            digests,
        )?;
        self.with_secrets(&map, attached).await
    }

    async fn with_secrets(&self, map: &ClusterMap, mut attached: HostAttachment) -> Result<HostAttachment> {
        if !attached.secrets.is_empty() {
            attached.revealed = match self.held_secrets(map, &Holder::Host(attached.host.clone())).await {
                Err(error) if error.is_denial() => SecretSet::new(),
                held => held?.current,
            };
        }
        Ok(attached.over(TransportType::Tcp))
    }

    /// Revokes a host's access to a volume, which closes the host's connections. After success, the host can no longer
    /// change the volume. An NQN that was stored with control characters may be given as it is displayed, with escape
    /// sequences.
    ///
    /// # Errors
    /// `Refused` if the volume's owner has not confirmed the revocation within the timeout.
    /// `NotFound` if the host is not attached, so that a mistyped NQN does not look like success.
    pub async fn detach_host(&self, volume: &str, host: &str) -> Result<Detachment> {
        let map = self.map_with(volume).await?;
        let volume = volume_named(&map, volume)?;
        if volume.share().is_some() {
            let name = &volume.name;
            return Err(
                Error::refused(format!("{name} is a share, whose only host is its server")).with_hint(
                    message!("use `weft share move {name} --to NODE`, or `weft share stop {name}`"),
                ),
            );
        }
        let Some(host) = allowed_host(volume, host) else {
            // Callers take `NotFound` to mean that an earlier detach has finished, so wait for that detach first.
            self.wait_for_withdrawal(&map, volume).await?;
            let attached = volume.allowed_hosts.iter().map(Nqn::to_string);
            return Err(Error::not_found("attached host", host, attached));
        };
        let connections = Owners::query_all(self, &map).await.connections(&map, volume);
        self.disallow_host(volume, host).await?;
        Ok(Detachment {
            host: host.clone(),
            kept: None,
            volume: volume.name.clone(),
            disconnected_from: connections.nodes_of(host),
            connections_unknown: connections.unknown,
        })
    }

    /// Adds `node` to the nodes that present the volume, in a cluster whose volumes list those nodes. Returns the updated volume.
    pub(crate) async fn present(&self, map: &ClusterMap, volume: &Volume, node: NodeId) -> Result<Volume> {
        map.check_no_witness(node)
            .map_err(|refusal| crate::refusal::to_error(&refusal, map))?;
        if volume.presentation.includes(node) || !map.names_presenting_nodes() {
            return Ok(volume.clone());
        }
        self.propose(Command::Present {
            volume: volume.id,
            node,
        })
        .await?;
        volume_named(&self.map_with(&volume.name).await?, &volume.name).cloned()
    }

    pub(crate) async fn allow_host(
        &self,
        map: &ClusterMap,
        volume: &Volume,
        host: &Nqn,
        shared: bool,
    ) -> Result<()> {
        let command = Command::AllowHost {
            volume: volume.id,
            host: host.clone(),
            shared: map.stated_sharing(Some(shared)),
        };
        self.propose(command).await.map(drop)
    }

    pub(crate) async fn disallow_host(&self, volume: &Volume, host: &Nqn) -> Result<()> {
        let host = host.clone();
        self.propose(Command::DisallowHost {
            volume: volume.id,
            host,
        })
        .await?;
        let map = self
            .map_of(&Scope::of([volume.id]))
            .await
            .map_err(|error| error.with_detail(APPLIED))?;
        self.wait_for_withdrawal(&map, volume).await
    }

    pub(crate) async fn wait_for_withdrawal(&self, map: &ClusterMap, volume: &Volume) -> Result<()> {
        self.wait_for_withdrawals(map, |found| found.id == volume.id)
            .await
    }
}

/// Finds the allowed host that `text` names. Tries the NQN as stored, then as displayed, then without surrounding white space.
pub(crate) fn allowed_host<'a>(volume: &'a Volume, text: &str) -> Option<&'a Nqn> {
    find_host(&volume.allowed_hosts, text)
}

pub(crate) fn find_host<'a>(allowed: &'a std::collections::BTreeSet<Nqn>, text: &str) -> Option<&'a Nqn> {
    let (hosts, trimmed) = (|| allowed.iter(), nqn::trim(text));
    (hosts().find(|host| host.as_str() == text))
        .or_else(|| hosts().find(|host| host.to_string() == trimmed))
        .or_else(|| hosts().find(|host| nqn::trim(host.as_str()) == trimmed))
}

pub(crate) fn host_access(map: &ClusterMap) -> Vec<HostAccess> {
    let mut hosts: BTreeMap<Nqn, Vec<String>> = BTreeMap::new();
    for volume in map.volumes.values() {
        for host in &volume.allowed_hosts {
            hosts.entry(host.clone()).or_default().push(volume.name.clone());
        }
    }
    for (volume, _, snapshot) in map.snapshots() {
        for host in &snapshot.allowed_hosts {
            hosts
                .entry(host.clone())
                .or_default()
                .push(format!("{}@{}", volume.name, snapshot.name));
        }
    }
    hosts
        .into_iter()
        .map(|(host, volumes)| HostAccess {
            proof: HostProof::of(map, &host),
            host,
            volumes,
        })
        .collect()
}

/// Returns one `nvme connect` command for each path of a volume, the owner's first.
///
/// The commands disable the controller loss timeout (`-l -1`). Linux does not restore a path that it has removed when
/// the server returns, and removing the last path would remove the block device.
#[must_use]
pub fn connect_lines(map: &ClusterMap, volume: &Volume) -> Vec<String> {
    // Only a share's server may connect.
    if volume.share().is_some() {
        return Vec::new();
    }
    connect_lines_to(map, volume, &volume.subnqn, Digests::ALL)
}

/// Returns the nodes that present a volume, the owner first.
fn presenting_nodes<'a>(map: &'a ClusterMap, volume: &Volume) -> Vec<&'a Node> {
    let owner = volume.phase.owner().map(|owner| owner.node);
    let mut nodes: Vec<_> = map
        .nodes
        .values()
        .filter(|node| volume.is_presented_by(node))
        .collect();
    nodes.sort_by_key(|node| (Some(node.id) != owner, node.id));
    nodes
}

/// Returns the NVMe/TCP addresses of the nodes that present a volume, the owner's first.
fn addresses<'a>(map: &'a ClusterMap, volume: &Volume) -> impl Iterator<Item = &'a str> + use<'a> {
    presenting_nodes(map, volume)
        .into_iter()
        .map(|node| node.nvme_address.as_str())
}

/// Returns the addresses at which `host` reaches a volume over RDMA, or an error that says why there are none.
fn rdma_addresses(map: &ClusterMap, volume: &Volume, host: &Nqn) -> Result<Vec<SocketAddr>> {
    let secrets = map.secrets.get(&Holder::Host(host.clone()));
    if secrets.is_some_and(|status| status.required.kinds.contains(&Kind::TlsPsk)) {
        return Err(Error::invalid(format!(
            "host {host} must use TLS, which RDMA does not have; use TCP, or give it DH-HMAC-CHAP secrets alone"
        )));
    }
    let nodes = presenting_nodes(map, volume).into_iter();
    let addresses = Vec::from_iter(nodes.filter_map(|node| node.fabric.rdma));
    if addresses.is_empty() {
        return Err(Error::invalid(format!(
            "no node serves volume {} over RDMA; set rdma_listen in the agents' configurations, or use TCP",
            volume.name
        )));
    }
    Ok(addresses)
}

impl Client {
    /// Checks, before `host` is attached, that the host would have a path to a volume over `transport`.
    ///
    /// # Errors
    /// `Invalid` with the reason if there would be no path. `NotFound` if the transport is RDMA and the volume does not exist.
    pub async fn check_transport(&self, volume: &str, host: &Nqn, transport: TransportType) -> Result<()> {
        if transport == TransportType::Rdma {
            let map = self
                .map_of(&Scope::named(volume).and_host(&host.public()))
                .await?;
            rdma_addresses(&map, volume_named(&map, volume)?, &host.public())?;
        }
        Ok(())
    }
}

fn connect_lines_to(map: &ClusterMap, volume: &Volume, subnqn: &Nqn, digests: Digests) -> Vec<String> {
    let line = |address| connect_line(TransportType::Tcp, address, subnqn, digests);
    addresses(map, volume).map(line).collect()
}
