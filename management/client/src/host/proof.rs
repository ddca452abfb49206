//! What hosts have to prove, and how that changes while they are connected.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::try_join_all;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use weft_auth::Hash;
use weft_message::message;
use weft_proto::grpc::admin::InspectRequest;
use weft_proto::nqn::Nqn;
use weft_state::hosts::{CSI_PREFIX, HostKind, MOUNT_PREFIX, Network, Proof, ProofCommand};
use weft_state::secrets::{Holder, Kind, Secret, SecretChange};
use weft_state::{ClusterMap, Feature, Scope};

use super::{HostAccess, commands, host_access};
use crate::{Client, Error, ErrorKind, Result, agent, secrets, view};

/// Below the shortest pause of a host before it reconnects, so that a path which was lost is noticed.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How a host is to prove who it is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Authentication {
    /// By a DH-HMAC-CHAP secret, which the cluster issues.
    #[default]
    Secret,
    /// By connecting from one of these networks.
    From(BTreeSet<Network>),
    /// Not at all.
    Declined,
    /// By what it has, because the caller cannot pass anything on to the host. Health warns if the host has nothing.
    Unchanged,
}

impl Authentication {
    /// Returns what an operator has chosen by giving addresses, by declining, or by doing neither.
    pub fn chosen(from: impl IntoIterator<Item = Network>, is_declined: bool) -> Result<Self> {
        let from = BTreeSet::from_iter(from);
        match (from.is_empty(), is_declined) {
            (true, false) => Ok(Self::Secret),
            (true, true) => Ok(Self::Declined),
            (false, false) => Ok(Self::From(from)),
            (false, true) => Err(Error::invalid(message!(
                "give either --from or --no-authentication"
            ))),
        }
    }

    /// Returns the proof to propose, with a new secret if one is asked for.
    #[must_use]
    pub fn proof(&self) -> Option<Proof> {
        match self {
            Self::Secret => Some(Proof::Secret(new_secret())),
            Self::From(networks) => Some(Proof::From(networks.clone())),
            Self::Declined => Some(Proof::Declined),
            Self::Unchanged => None,
        }
    }
}

fn new_secret() -> Secret {
    secrets::generate(Kind::Host, Hash::Sha256).1
}

/// The strongest thing that a host has to prove.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ProofKind {
    /// A DH-HMAC-CHAP secret or a TLS key.
    Secret,
    /// Its address.
    Address,
    /// Only the key in its name.
    Name,
    /// It is the guest of an agent, and never uses the network.
    Socket,
    /// Nothing: any machine can claim its name.
    None,
}

/// What a host has to prove.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct HostProof {
    /// The strongest thing that the host has to prove.
    pub proof: ProofKind,
    /// The addresses and networks from which the host may connect. Empty if it may connect from anywhere.
    #[schemars(with = "Vec<String>")]
    pub from: BTreeSet<Network>,
}

impl HostProof {
    pub(super) fn of(map: &ClusterMap, host: &Nqn) -> Self {
        let from = map.host_record(host).from;
        let proof = match host {
            _ if map.host_kind(host) == HostKind::Guest => ProofKind::Socket,
            _ if map.has_secrets(host) => ProofKind::Secret,
            _ if !from.is_empty() => ProofKind::Address,
            _ if weft_state::hosts::is_proved_by_name(host) => ProofKind::Name,
            _ => ProofKind::None,
        };
        Self { proof, from }
    }
}

impl std::fmt::Display for HostProof {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let from = Network::list(&self.from);
        match self.proof {
            ProofKind::Secret if self.from.is_empty() => f.write_str("secret"),
            ProofKind::Secret => write!(f, "secret, from {from}"),
            ProofKind::Address => write!(f, "from {from}"),
            ProofKind::Name => f.write_str("key in its name"),
            ProofKind::Socket => f.write_str("socket"),
            ProofKind::None => f.write_str("none"),
        }
    }
}

/// The connections of one host to the volumes of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostConnections {
    /// Where they come from.
    pub addresses: BTreeSet<IpAddr>,
    /// Their numbers. An agent gives each connection a higher one than the last.
    pub numbers: BTreeSet<u64>,
}

/// A connected host that is being given a secret. [`Client::finish_securing`] requires the secret.
#[derive(Debug, Serialize)]
pub struct Securing {
    /// The host's NQN.
    pub host: Nqn,
    /// The shell commands to run on the host, as root. They have the secret.
    pub commands: Vec<String>,
    #[serde(skip)]
    secret: Secret,
    /// The number of the host's latest connection at the beginning, for each node to which the host was connected.
    #[serde(skip)]
    latest: BTreeMap<String, u64>,
    /// Where the host was connected from at the beginning.
    #[serde(skip)]
    addresses: BTreeSet<IpAddr>,
    /// Whether the host has a secret that stays valid until the end.
    #[serde(skip)]
    is_rotation: bool,
}

/// What [`Client::readmit_hosts`] has done.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Readmission {
    /// The hosts that may connect again.
    pub readmitted: Vec<HostAccess>,
    /// The attached hosts that are still refused, because they need TLS or have never connected. Health says what to do.
    pub refused: Vec<HostAccess>,
}

impl Client {
    /// Returns the connections of `host` at each node, by the node's name. Fails unless every node replies, or
    /// without `needs_all` every node that is up.
    pub(super) async fn host_connections(
        &self,
        map: &ClusterMap,
        host: &Nqn,
        needs_all: bool,
    ) -> Result<Vec<(String, HostConnections)>> {
        let asked = map
            .nodes
            .values()
            .filter(|node| !node.witness && (needs_all || view::node_is_up(node)))
            .map(async |node| {
                let address = &node.control_address;
                if !view::node_is_up(node) {
                    let message = format!(
                        "node {} is down, so a path to it would keep the host's former options",
                        node.name
                    );
                    return Err(Error::refused(message).with_hint("start its agent, or remove the node"));
                }
                let request = InspectRequest {
                    host: host.as_str().to_owned(),
                    ..InspectRequest::default()
                };
                let reply = agent::reply(address, self.admin(address).await?.inspect(request).await)?;
                let malformed =
                    |error| Error::new(ErrorKind::Other, format!("the agent at {address}: {error}"));
                Ok((
                    node.name.clone(),
                    serde_json::from_str(&reply.json).map_err(malformed)?,
                ))
            });
        try_join_all(Vec::from_iter(asked)).await
    }

    /// Returns a map in which the proof of `host` can be changed from here.
    async fn map_for_securing(&self, host: &Nqn) -> Result<ClusterMap> {
        let map = self.secure_map(Some(&Scope::of_host(host))).await?;
        map.require(Feature::HostProofs)?;
        if map.volumes_of(host).next().is_none() {
            return Err(
                Error::missing("attached host", host.as_str()).with_hint(message!("see `weft host list`"))
            );
        }
        Ok(map)
    }

    /// Binds an attached host to `networks`, and drops its secret. Its connections stay.
    ///
    /// # Errors
    /// `Refused` if the host is connected from another address, or a node is down.
    pub async fn bind_host(&self, host: &Nqn, networks: BTreeSet<Network>) -> Result<HostProof> {
        let map = self.map_for_securing(host).await?;
        check_not_plain_csi(&map, host)?;
        check_addresses(host, &self.host_connections(&map, host, true).await?, &networks)?;
        self.set_proof(host, Proof::From(networks)).await
    }

    /// Lets an attached host connect without any proof, and ends health's warning about that.
    pub async fn decline_proof(&self, host: &Nqn) -> Result<HostProof> {
        self.map_for_securing(host).await?;
        self.set_proof(host, Proof::Declined).await
    }

    async fn set_proof(&self, host: &Nqn, proof: Proof) -> Result<HostProof> {
        self.propose(
            ProofCommand::Secure {
                host: host.clone(),
                proof,
            }
            .into(),
        )
        .await?;
        Ok(HostProof::of(
            &self.map_of(&Scope::default().and_host(host)).await?,
            host,
        ))
    }

    /// Draws a secret for a connected host, and returns the commands with which the host takes the secret into use.
    ///
    /// # Errors
    /// `Refused` if the host is not connected, a node is down, or Weft's own tools manage the host's connections.
    pub async fn begin_securing(&self, host: &Nqn) -> Result<Securing> {
        let map = self.map_for_securing(host).await?;
        let is_managed = [CSI_PREFIX, MOUNT_PREFIX]
            .iter()
            .any(|prefix| host.as_str().starts_with(prefix));
        if is_managed || map.host_kind(host) != HostKind::Network {
            return Err(Error::refused(format!("Weft itself connects host {host}"))
                .with_hint(map.how_to_secure(host)));
        }
        if map.is_of_openstack(host) {
            return Err(Error::refused(format!("host {host} has volumes of OpenStack"))
                .with_hint(map.how_to_secure(host)));
        }
        let status = map.secrets.get(&Holder::Host(host.clone()));
        if status.is_some_and(|status| status.required.kinds != [Kind::Host].into()) {
            return Err(
                Error::refused(format!("host {host} has a controller secret or a TLS key"))
                    .with_hint(message!("change its secrets with `weft host secret rotate`")),
            );
        }
        let connections = self.host_connections(&map, host, true).await?;
        let addresses = addresses_of(&connections);
        let latest = BTreeMap::from_iter(
            connections
                .into_iter()
                .filter_map(|(node, found)| Some((node, *found.numbers.last()?))),
        );
        if latest.is_empty() {
            let shown = host.to_string();
            return Err(Error::refused(format!("host {host} is not connected, so nothing would show that it has the secret"))
                .with_hint(message!(
                    "connect it first; or run `weft host secret generate {shown}` and then `weft volume attach` for each of its volumes"
                )));
        }
        let is_rotation = status.is_some_and(|status| status.lost.is_empty());
        let mut secret = new_secret();
        if status.is_some_and(|status| !status.rotating.is_empty()) {
            // The host may have stored the secret of an interrupted attempt.
            let held = self.held_secrets(&map, &Holder::Host(host.clone())).await?;
            secret = held.current.into_values().next().unwrap_or(secret);
        }
        if is_rotation {
            self.set_proof(host, Proof::Secret(secret.clone())).await?;
        }
        let cluster = crate::cluster::cluster_id(&map)?;
        let mut lines = Vec::from_iter(commands::assignments(&[(Kind::Host, secret.clone())].into()));
        lines.extend(commands::store_lines(cluster, host));
        lines.push(commands::replace_paths(cluster, host));
        Ok(Securing {
            host: host.clone(),
            commands: lines,
            secret,
            latest,
            addresses,
            is_rotation,
        })
    }

    /// Waits until the host has replaced all its paths, and then requires the new secret.
    ///
    /// # Errors
    /// `Refused` after `timeout`, or if a path was lost or a new address has connected meanwhile. The host can then
    /// connect as before.
    pub async fn finish_securing(&self, securing: Securing, timeout: Duration) -> Result<HostProof> {
        let Securing { host, latest, .. } = &securing;
        let began = Instant::now();
        let unfinished = |reason: String| {
            Error::refused(format!("{reason}, so host {host} can still connect as before"))
                .with_hint("run this command again, and on the host what it prints")
        };
        let map = self.map_without_volumes().await?;
        loop {
            let connections = self.host_connections(&map, host, true).await?;
            check_no_newcomer(host, &securing.addresses, &connections)?;
            // The commands open each new path beside the old one. A path that was lost comes back without the secret.
            let has_lost_path = |(node, found): &&(String, HostConnections)| {
                found.numbers.is_empty() && latest.contains_key(node)
            };
            if let Some((node, _)) = connections.iter().find(has_lost_path) {
                return Err(unfinished(format!("the host has lost its path to node {node}")));
            }
            if connections
                .iter()
                .all(|(node, found)| found.numbers.iter().all(|number| Some(number) > latest.get(node)))
            {
                break;
            }
            if began.elapsed() > timeout {
                return Err(unfinished(
                    "the host has not replaced its paths in time".to_owned(),
                ));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        if !securing.is_rotation {
            return self.set_proof(host, Proof::Secret(securing.secret.clone())).await;
        }
        self.propose_secrets(&Holder::Host(host.clone()), SecretChange::FinishRotation)
            .await?;
        Ok(HostProof::of(
            &self.map_of(&Scope::default().and_host(host)).await?,
            host,
        ))
    }

    /// Lets the hosts whose secrets were lost in a recovery connect again, from their former addresses.
    pub async fn readmit_hosts(&self) -> Result<Readmission> {
        let before = self.secure_map(None).await?;
        before.require(Feature::HostProofs)?;
        self.propose(ProofCommand::Readmit.into()).await?;
        let after = self.map().await?;
        let has_lost = |map: &ClusterMap, access: &HostAccess| {
            map.secrets
                .get(&Holder::Host(access.host.clone()))
                .is_some_and(|status| !status.lost.is_empty())
        };
        let concerned = host_access(&after)
            .into_iter()
            .filter(|access| has_lost(&before, access));
        let (refused, readmitted) = concerned.partition(|access| has_lost(&after, access));
        Ok(Readmission { readmitted, refused })
    }
}

fn addresses_of(connections: &[(String, HostConnections)]) -> BTreeSet<IpAddr> {
    BTreeSet::from_iter(
        connections
            .iter()
            .flat_map(|(_, found)| &found.addresses)
            .copied(),
    )
}

/// Fails if `host` has a connection from an address that is not `known`. That connection would outlast the change
/// without having proved the new secret.
fn check_no_newcomer(
    host: &Nqn,
    known: &BTreeSet<IpAddr>,
    connections: &[(String, HostConnections)],
) -> Result<()> {
    let Some(address) = addresses_of(connections).difference(known).next().copied() else {
        return Ok(());
    };
    Err(Error::refused(format!(
        "{address} has connected as host {host} meanwhile, and would stay connected without the new secret"
    ))
    .with_hint("if that address is the host's, run this command again; otherwise detach the host"))
}

/// Fails if `host` has a connection from outside `networks`.
pub(super) fn check_addresses(
    host: &Nqn,
    connections: &[(String, HostConnections)],
    networks: &BTreeSet<Network>,
) -> Result<()> {
    let mut addresses = addresses_of(connections);
    addresses.retain(|address| !networks.iter().any(|network| network.contains(*address)));
    if !addresses.is_empty() {
        let others = Network::list(&Vec::from_iter(addresses.into_iter().map(Network::from)));
        return Err(Error::refused(format!(
            "host {host} is connected from {others}, and could not reconnect from there"
        ))
        .with_hint(message!(
            "add those addresses to --from, or detach the host if they are not its own"
        )));
    }
    Ok(())
}

/// The pods of a Kubernetes node share its addresses, and know its name.
fn check_not_plain_csi(map: &ClusterMap, host: &Nqn) -> Result<()> {
    if host.as_str().starts_with(CSI_PREFIX) && host.keyed_suffix().is_none() {
        return Err(Error::refused(format!(
            "every pod on that node could connect as {host} from the node's address"
        ))
        .with_hint(map.how_to_secure(host)));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_that_connects_while_a_host_is_secured_ends_the_attempt() {
        let host: Nqn = "nqn.2014-08.org.example:db".parse().unwrap();
        let from = |address: &str| {
            let found = HostConnections {
                addresses: [address.parse().unwrap()].into(),
                numbers: [7].into(),
            };
            ("n1".to_owned(), found)
        };
        let known = addresses_of(&[from("192.0.2.1")]);
        check_no_newcomer(&host, &known, &[from("192.0.2.1")]).unwrap();
        let refusal = check_no_newcomer(&host, &known, &[from("192.0.2.1"), from("192.0.2.2")]).unwrap_err();
        weft_message::assert_says!(refusal, "^192.0.2.2 has connected");
    }
}
