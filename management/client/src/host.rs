//! Access to volumes for NVMe/TCP hosts.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use schemars::JsonSchema;
use serde::Serialize;
use weft_proto::fabrics::TransportType;
use weft_proto::id::NodeId;
use weft_proto::nqn::{self, Nqn};
use weft_state::map::Node;
use weft_state::map::Volume;
use weft_state::names::shell_word;
use weft_state::secrets::{Holder, Kind, Kinds, SecretSet};
use weft_state::{ClusterMap, Command};

use crate::owners::Owners;
use crate::plan::APPLIED;
use crate::volume::volume_named;
use crate::{Client, Error, Result, parse};

/// The IANA port of NVMe/TCP.
const NVME_TCP_PORT: u16 = 4420;

/// A host and the volumes that the host may use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct HostAccess {
    /// The host NQN.
    #[schemars(with = "String")]
    pub host: Nqn,
    /// The names of the volumes.
    pub volumes: Vec<String>,
}

/// A host or guest that is connected to a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct ConnectedHost {
    /// The host NQN.
    #[schemars(with = "String")]
    pub host: Nqn,
    /// The names of the nodes to which the host is connected.
    pub nodes: Vec<String>,
}

/// A volume that a host may now connect to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct HostAttachment {
    /// The volume's [`connect_lines`], with the options for the host's secrets. The lines refer to each secret by its
    /// [`secret_variable`].
    pub connect: Vec<String>,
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
    pub(crate) fn new(map: &ClusterMap, volume: &Volume, name: String, subnqn: Nqn, host: Nqn) -> Self {
        let status = map.secrets.get(&Holder::Host(host.clone()));
        let secrets = status
            .map(|status| status.required.kinds.clone())
            .unwrap_or_default();
        let lines = connect_lines_to(map, volume, &subnqn).into_iter();
        let options = connect_options(&secrets, &host, &subnqn);
        let rdma_addresses = rdma_addresses(map, volume, &host).unwrap_or_default();
        let rdma_line = |address: &SocketAddr| {
            connect_line(TransportType::Rdma, &address.to_string(), &subnqn) + &options
        };
        Self {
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
        }
    }

    /// Returns the attachment with the paths of `transport` in `connect` and `addresses`.
    #[must_use]
    pub fn over(mut self, transport: TransportType) -> Self {
        if transport == TransportType::Rdma {
            self.connect.clone_from(&self.rdma_connect);
            self.addresses.clone_from(&self.rdma_addresses);
        }
        self
    }

    /// Returns all commands to run on the host, with `secrets` in place of their variables.
    #[must_use]
    pub fn commands(&self, secrets: &SecretSet) -> Vec<String> {
        let fill = |line: &String| {
            secrets.iter().fold(line.clone(), |line, (kind, secret)| {
                line.replace(&reference(*kind), secret.expose())
            })
        };
        self.prepare.iter().chain(&self.connect).map(fill).collect()
    }
}

/// Returns the name of the shell variable that stands for a secret in commands.
#[must_use]
pub fn secret_variable(kind: Kind) -> &'static str {
    match kind {
        Kind::Host => "DHCHAP_SECRET",
        Kind::Controller => "DHCHAP_CTRL_SECRET",
        Kind::TlsPsk => "TLS_KEY",
    }
}

fn reference(kind: Kind) -> String {
    format!("\"${}\"", secret_variable(kind))
}

/// Returns the options of `nvme connect` for these secrets.
fn connect_options(secrets: &Kinds, host: &Nqn, subnqn: &Nqn) -> String {
    let options = secrets.iter().map(|kind| match kind {
        Kind::Host => format!(" --dhchap-secret {}", reference(*kind)),
        Kind::Controller => format!(" --dhchap-ctrl-secret {}", reference(*kind)),
        // Without the serial, Linux takes at each reconnect any key whose identity begins with the host's and the
        // subsystem's NQN. That may be a former key, or the key of a volume with a longer name.
        Kind::TlsPsk => format!(" --tls_key {} --tls", key_serial(host, subnqn)),
    });
    options.collect()
}

/// Returns the command that derives the TLS key for one subsystem, and prints its identity.
fn check_key_line(host: &Nqn, subnqn: &Nqn) -> String {
    format!(
        "nvme check-tls-key --keydata {} --hostnqn '{}' --subsysnqn {} --identity 1",
        reference(Kind::TlsPsk),
        host.as_str().replace('\'', r"'\''"),
        shell_word(&subnqn.to_string())
    )
}

/// Returns a shell word that expands to the kernel's serial of the subsystem's TLS key, or to an empty string if the key is
/// missing.
///
/// A line of `/proc/keys` ends with the identity and the key's length, which is 0 for a revoked key.
fn key_serial(host: &Nqn, subnqn: &Nqn) -> String {
    let check = check_key_line(host, subnqn);
    format!(r#""$(grep -F " $({check}): " /proc/keys | awk '$NF {{print "0x" $1; exit}}')""#)
}

/// Returns the command that inserts the TLS key into the kernel's keyring, unless the key is already there. nvme-cli would
/// revoke the existing key, and the paths that use that key could not reconnect.
fn insert_key_line(host: &Nqn, subnqn: &Nqn) -> String {
    let check = check_key_line(host, subnqn);
    format!("test -n {} || {check} --insert", key_serial(host, subnqn))
}

/// A host or guest that was detached from a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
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

    /// Allows a host to connect to a volume. Succeeds if the host is already allowed.
    ///
    /// White space after the NQN is dropped. When this call succeeds, hosts that were detached earlier can no longer change
    /// the volume.
    ///
    /// # Errors
    /// `Invalid` if the NQN has a control character.
    pub async fn attach_host(&self, volume: &str, host: &Nqn) -> Result<HostAttachment> {
        let host = &parse::nqn(host.as_str()).map_err(Error::invalid)?;
        let mut map = self.map().await?;
        let volume = &volume_named(&map, volume)?.clone();
        self.wait_for_withdrawal(&map, volume).await?;
        if !volume.allowed_hosts.contains(host) {
            self.allow_host(volume, host).await?;
            map = self.map_with_host(map).await?;
        }
        Ok(HostAttachment::new(
            &map,
            volume,
            volume.name.clone(),
            volume.subnqn.clone(),
            host.clone(),
        ))
    }

    /// Like [`Client::attach_host`], but `host` must be the only host of the volume.
    ///
    /// # Errors
    /// `Refused` if another host is attached. If two hosts call this at the same time, both may be refused.
    pub async fn attach_sole_host(&self, volume: &str, host: &Nqn) -> Result<HostAttachment> {
        let check = |found: &Volume| match found.allowed_hosts.iter().find(|other| *other != host) {
            Some(other) => Err(Error::refused(format!("volume {volume} is in use by {other}"))
                .with_hint("detach it there first")),
            None => Ok(()),
        };
        let map = self.map().await?;
        let before = volume_named(&map, volume)?;
        check(before)?;
        let attached = self.attach_host(volume, host).await?;
        // If two hosts have passed the first check, the host that was attached later sees the other host here.
        let result = check(volume_named(&self.map().await?, volume)?);
        if result.is_err() && !before.allowed_hosts.contains(host) {
            self.disallow_host(before, host).await?;
        }
        result.map(|()| attached)
    }

    /// Revokes a host's access to a volume, which closes the host's connections. After success, the host can no longer
    /// change the volume.
    ///
    /// # Errors
    /// `Refused` if the volume's owner has not confirmed the revocation within the timeout.
    /// `NotFound` if the host is not attached, so that a mistyped NQN does not look like success.
    pub async fn detach_host(&self, volume: &str, host: &Nqn) -> Result<Detachment> {
        self.detach_host_named(volume, host.as_str()).await
    }

    /// As [`Client::detach_host`], with the NQN as text. An NQN that was stored with control characters may be given as
    /// it is displayed, with escape sequences.
    pub async fn detach_host_named(&self, volume: &str, host: &str) -> Result<Detachment> {
        let map = self.map().await?;
        let volume = volume_named(&map, volume)?;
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
        volume_named(&self.map().await?, &volume.name).cloned()
    }

    /// Returns a map that shows which secrets a host has, for a host that was attached after `earlier` was read.
    ///
    /// A volume operator sees the secrets of only the hosts that are attached to the operator's volumes.
    pub(crate) async fn map_with_host(&self, earlier: ClusterMap) -> Result<ClusterMap> {
        if earlier.security.is_open() {
            return Ok(earlier);
        }
        self.map().await.map_err(|error| error.with_detail(APPLIED))
    }

    pub(crate) async fn allow_host(&self, volume: &Volume, host: &Nqn) -> Result<()> {
        let (volume, host) = (volume.id, host.clone());
        self.propose(Command::AllowHost { volume, host }).await.map(drop)
    }

    pub(crate) async fn disallow_host(&self, volume: &Volume, host: &Nqn) -> Result<()> {
        let host = host.clone();
        self.propose(Command::DisallowHost {
            volume: volume.id,
            host,
        })
        .await?;
        let map = self.map().await.map_err(|error| error.with_detail(APPLIED))?;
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
        .map(|(host, volumes)| HostAccess { host, volumes })
        .collect()
}

/// Returns one `nvme connect` command for each path of a volume, the owner's first.
///
/// The commands disable the controller loss timeout (`-l -1`). Linux does not restore a path that it has removed when
/// the server returns, and removing the last path would remove the block device.
#[must_use]
pub fn connect_lines(map: &ClusterMap, volume: &Volume) -> Vec<String> {
    connect_lines_to(map, volume, &volume.subnqn)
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
            let map = self.map().await?;
            rdma_addresses(&map, volume_named(&map, volume)?, host)?;
        }
        Ok(())
    }
}

fn connect_lines_to(map: &ClusterMap, volume: &Volume, subnqn: &Nqn) -> Vec<String> {
    let line = |address| connect_line(TransportType::Tcp, address, subnqn);
    addresses(map, volume).map(line).collect()
}

fn connect_line(transport: TransportType, address: &str, subnqn: &Nqn) -> String {
    // `nvme connect` takes an IPv6 address without brackets.
    let (host, port) = match address.parse::<SocketAddr>() {
        Ok(address) => (address.ip().to_string(), address.port()),
        Err(_) => (address.to_owned(), NVME_TCP_PORT),
    };
    let host = shell_word(&host);
    let subnqn = shell_word(&subnqn.to_string());
    format!("nvme connect -t {transport} -a {host} -s {port} -n {subnqn} -k 5 -c 2 -l -1")
}
