//! Shares: file systems that one server at a time exports over NFS. A share is a volume too, with all operations of one.

mod info;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use weft_health::ShareStatus;
use weft_message::{Reason, message};
use weft_proto::id::VolumeId;
use weft_proto::nqn::Nqn;
use weft_state::hosts::Network;
use weft_state::map::{Node, NodeState, Volume};
use weft_state::model::Operation;
use weft_state::scope::Listing;
use weft_state::services::ServiceCommand;
use weft_state::settings::StoredOptions;
use weft_state::shares::{self, Share, ShareChange, ShareClient};
use weft_state::{ClusterMap, Feature, Scope};

use crate::node::node_named;
use crate::share_protocol::share_id;
use crate::{
    Client, DeletedVolume, Error, ErrorKind, Result, VolumeSpec, format_names, poll_interval, refusal,
};

pub use info::{ShareClientInfo, ShareInfo, ShareState};

/// The least time for which a call waits for a server. It outlasts the leader's wait for a release.
const SERVER_TIMEOUT: Duration = Duration::from_secs(45);

/// How old the list of connected machines can be: the service looks once a second, and its agent reports once a second.
const CONNECTIONS_LAG: Duration = Duration::from_millis(2500);

/// Machines that may mount a share.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShareAccess {
    /// Their addresses or networks.
    pub networks: Vec<Network>,
    /// Whether they may only read.
    pub read_only: bool,
    /// Whether their root user is root on the share.
    pub trust_root: bool,
}

impl ShareAccess {
    fn clients(&self) -> Result<BTreeMap<Network, ShareClient>> {
        self.networks
            .iter()
            .try_for_each(|network| shares::check_client(*network))
            .map_err(Error::invalid)?;
        let client = ShareClient {
            is_read_only: self.read_only,
            trusts_root: self.trust_root,
            node: None,
        };
        Ok(self
            .networks
            .iter()
            .map(|network| (*network, client.clone()))
            .collect())
    }
}

/// What a Kubernetes node needs to mount a claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PublishedShare {
    /// The share's UUID, in hexadecimal.
    pub uuid: String,
    /// The share's port.
    pub port: u16,
    /// The NVMe/TCP addresses of the agents.
    pub agents: Vec<SocketAddr>,
}

fn share_named<'a>(map: &'a ClusterMap, name: &str) -> Result<(&'a Volume, &'a Share)> {
    let volume = map
        .volume_named(name)
        .filter(|volume| volume.allows(Operation::List));
    let volume =
        volume.ok_or_else(|| Error::missing("share", name).with_hint(message!("see `weft share list`")))?;
    let share = volume
        .known_share()
        .map_err(|error| refusal::to_error(&error, map))?;
    Ok((volume, share))
}

/// Returns the name of a share whose clients depend on `node`.
pub(crate) fn served_by<'a>(map: &'a ClusterMap, node: &Node) -> Option<&'a str> {
    let mut shares = map.shares().filter(|_| node.state == NodeState::Up);
    let (volume, _) = shares.find(|(_, share)| share.server == Some(node.id))?;
    Some(&volume.name)
}

impl Client {
    /// Lists the shares, ordered by name.
    pub async fn shares(&self) -> Result<Vec<ShareInfo>> {
        if !self.map_without_volumes().await?.supports(Feature::Shares) {
            return Ok(Vec::new());
        }
        let map = self.map_of(&Scope::of_list(Listing::Shares)).await?;
        let health = self.assessment_for(&map).await?;
        let listed = map.shares().filter(|(volume, _)| volume.allows(Operation::List));
        let mut all =
            Vec::from_iter(listed.map(|(volume, share)| ShareInfo::new(&map, volume, share, &health)));
        all.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(all)
    }

    /// Returns one share.
    pub async fn share(&self, name: &str) -> Result<ShareInfo> {
        let map = self.map_with(name).await?;
        let (volume, share) = share_named(&map, name)?;
        Ok(ShareInfo::new(
            &map,
            volume,
            share,
            &self.assessment_for(&map).await?,
        ))
    }

    /// Creates a share, and waits until it is served. A share with these settings is completed, so the call can be repeated. Returns the
    /// share, and whether it existed.
    ///
    /// # Errors
    /// As [`Client::create_volume`]. `Refused` if the address is taken, or if the share exists and no server takes it.
    pub async fn create_share(
        &self,
        spec: &VolumeSpec,
        address: Ipv4Addr,
        access: &ShareAccess,
    ) -> Result<(ShareInfo, bool)> {
        let clients = access.clients()?;
        shares::check_address(address).map_err(Error::invalid)?;
        let mut scope = Scope::named(&spec.name);
        if self.map_without_volumes().await?.supports(Feature::Shares) {
            scope.page = Scope::of_list(Listing::Shares).page;
        }
        let map = self.map_of(&scope).await?;
        let known = map.volume_named(&spec.name);
        if let Some(difference) = known
            .and_then(Volume::share)
            .and_then(|share| difference(share, address, &clients))
        {
            let noun = "share".to_owned();
            let name = spec.name.clone();
            let hint = message!("choose another name, or see `weft share show {name}`");
            let refused = Error::refused(format!("share {name} already exists, with {difference}"));
            return Err(refused.because(Reason::Differs { noun, name }).with_hint(hint));
        }
        let is_free = map.check_address_is_free(known.map(|volume| volume.id), address);
        is_free.map_err(|error| refusal::to_error(&error, &map))?;
        let mut spec = spec.clone();
        spec.options.is_share = true;
        // XFS cannot be mounted without free space, so a thin share in a full pool could not fail over.
        if known.is_none() {
            spec.options.guarantee.get_or_insert(true);
        }
        let existed = self.create_volume_if_not_exists(&spec).await?.existed;
        let id = share_named(&self.map_with(&spec.name).await?, &spec.name)?.0.id;
        if let Err(error) = self.propose(ShareChange::SetAddress(address).of(id)).await {
            if !existed {
                let _ = self.discard_volume(&spec.name).await;
            }
            return Err(error);
        }
        self.propose(ShareChange::Allow(clients).of(id)).await?;
        let created = self.wait_for_share(id, "was created").await?;
        Ok((created, existed))
    }

    /// Gives a share that is not served its floating address.
    pub async fn set_share_address(&self, name: &str, address: Ipv4Addr) -> Result<ShareInfo> {
        let map = self.map_with(name).await?;
        let (volume, share) = share_named(&map, name)?;
        // A restored backup has its claim's labels too, so the way out is to remove the label.
        if let Some(claim) = volume.services.labels.get("claim")
            && share.address.is_none()
            && share.port.is_none()
        {
            return Err(Error::refused(format!(
                "share {name} has the label of the Kubernetes claim {claim}, whose nodes could not use an address"
            ))
            .with_hint(message!(
                "if no claim needs the share, run `weft volume set {name} --unlabel claim` first"
            )));
        }
        self.change_share(name, ShareChange::SetAddress(address), "has the address")
            .await
    }

    /// Lets machines mount a share, or changes their rights. Waits until the server enforces that.
    pub async fn allow_share_clients(&self, name: &str, access: &ShareAccess) -> Result<ShareInfo> {
        self.change_share(name, ShareChange::Allow(access.clients()?), "allows the clients")
            .await
    }

    /// Removes addresses or networks from a share's clients, and waits until the server enforces that.
    ///
    /// # Errors
    /// `Refused` if a network would stay allowed as part of another, or covers others that would stay.
    pub async fn deny_share_clients(&self, name: &str, networks: &[Network]) -> Result<ShareInfo> {
        let map = self.map_with(name).await?;
        let (_, share) = share_named(&map, name)?;
        if share.port.is_some() {
            return Err(Error::refused(format!(
                "share {name} is a Kubernetes claim, which allows the nodes of its pods"
            ))
            .with_hint("stop the claim's pods on that node"));
        }
        let denied = BTreeSet::from_iter(networks.iter().copied());
        for network in denied
            .iter()
            .filter(|network| !share.clients.contains_key(network))
        {
            let near = share
                .clients
                .keys()
                .filter(|other| other.covers(*network) || network.covers(**other));
            let near = Network::list(near.filter(|other| !denied.contains(other)));
            if !near.is_empty() {
                return Err(Error::refused(format!(
                    "share {name} has no entry for {network}, which overlaps with {near}"
                ))
                .with_hint(message!(
                    "deny those entries, and allow the machines that should stay"
                )));
            }
        }
        for (network, own) in share
            .clients
            .iter()
            .filter(|(network, _)| denied.contains(network))
        {
            let wider = share
                .clients
                .iter()
                .filter(|(other, _)| !denied.contains(other) && other.covers(*network));
            if let Some((other, rights)) = wider.max_by_key(|(other, _)| other.prefix_len())
                && (own.is_read_only && !rights.is_read_only || !own.trusts_root && rights.trusts_root)
            {
                return Err(Error::refused(format!(
                    "{network} would gain rights on share {name}, as part of {other}"
                ))
                .with_hint(message!(
                    "deny that entry too, or give the rights with `weft share allow {name} {network}`"
                )));
            }
        }
        self.change_share(name, ShareChange::Deny(denied), "no longer allows the clients")
            .await
    }

    /// Takes a share out of service or back into service, and waits for its server.
    ///
    /// # Errors
    /// `Refused` if machines are connected to a share that is to stop, unless `force` is set.
    pub async fn set_share_stopped(&self, name: &str, is_stopped: bool, force: bool) -> Result<ShareInfo> {
        if is_stopped && !force {
            self.check_share_unused(name, "stop").await?;
        }
        let done = if is_stopped { "is stopped" } else { "is started" };
        self.change_share(name, ShareChange::SetStopped(is_stopped), done)
            .await
    }

    /// Judges by a report from after this call began, so a mount or an unmount just before the call counts.
    async fn check_share_unused(&self, name: &str, verb: &str) -> Result<()> {
        let mut share = self.share(name).await?;
        if share.state == ShareState::Serving && share.address.is_some() {
            tokio::time::sleep(CONNECTIONS_LAG).await;
            share = self.share(name).await?;
        }
        check_unused(&share, verb)
    }

    /// Grows a share, and waits until its file system has grown.
    pub async fn resize_share(&self, name: &str, size_bytes: u64) -> Result<ShareInfo> {
        let id = share_named(&self.map_with(name).await?, name)?.0.id;
        self.resize_volume(name, size_bytes).await?;
        self.wait_for_share(id, "has the new size").await
    }

    /// Has the node `to` serve a share, and waits for that. The share is not pinned there.
    pub async fn move_share(&self, name: &str, to: &str) -> Result<ShareInfo> {
        let map = self.map_with(name).await?;
        let (volume, share) = share_named(&map, name)?;
        let node = node_named(&map, to)?.id;
        let health = self.assessment_for(&map).await?;
        let leaving = map
            .is_leaving_shares(node)
            .then(|| "the node is being drained, or is about to stop".to_owned());
        let obstacle = map
            .share_obstacle(share, node, health.shares.offers.get(&node))
            .or(leaving);
        if let Some(obstacle) = obstacle.filter(|_| volume.needs_server()) {
            return Err(
                Error::refused(format!("node {to} cannot serve share {name}: {obstacle}"))
                    .with_hint(message!("choose a standby that `weft share show {name}` names")),
            );
        }
        if share.server.is_some_and(|server| server != node) && map.is_too_full_to_mount(volume) {
            return Err(Error::refused(format!(
                "share {name} is thin and its pool is full, so no other node could mount it"
            ))
            .with_hint("delete files or other data, add drives, or raise the pool's quota"));
        }
        let generation = share.generation;
        let moved = self
            .change_share(
                name,
                ShareChange::Move { generation, to: node },
                "was asked to move",
            )
            .await?;
        match &moved.server {
            Some(server) if server != to => Err(Error::refused(format!(
                "{to} has not taken share {name}, so {server} serves it"
            ))
            .with_hint("see the log of the service weft-share on that node")),
            _ => Ok(moved),
        }
    }

    /// Stops a share, and deletes it as [`Client::delete_volume`] does.
    ///
    /// # Errors
    /// `Refused` unless `force` is set, if machines are connected, a Kubernetes node uses the share, or it would lose snapshots.
    pub async fn delete_share(&self, name: &str, force: bool) -> Result<DeletedVolume> {
        let map = self.map_with(name).await?;
        share_named(&map, name)?;
        self.delete_volume(name, force).await
    }

    /// Has the server of a share that is about to be deleted unmount it, so that the trash has a clean file system.
    pub(crate) async fn stop_for_deletion(&self, volume: &Volume, force: bool) -> Result<()> {
        let Some(share) = volume.share().filter(|_| volume.allows(Operation::Serve)) else {
            return Ok(());
        };
        if !force {
            self.check_share_unused(&volume.name, "delete").await?;
        }
        let change = match share.address {
            Some(_) => ShareChange::SetStopped(true),
            None => ShareChange::Deny(share.clients.keys().copied().collect()),
        };
        self.propose(change.of(volume.id)).await?;
        // The deletion detaches a server that has not replied.
        let _ = self.wait_for_share(volume.id, "is stopped").await;
        Ok(())
    }

    /// Lets the Kubernetes node with the ID `node` mount a claim from `address`, and waits until the claim is served.
    pub async fn publish_share(
        &self,
        name: &str,
        node: &Nqn,
        address: Ipv4Addr,
        read_only: bool,
    ) -> Result<PublishedShare> {
        let client = ShareClient {
            is_read_only: read_only,
            trusts_root: true,
            node: Some(node.clone()),
        };
        let allow = ShareChange::Allow(BTreeMap::from([(IpAddr::V4(address).into(), client)]));
        let info = self.change_share(name, allow, "allows the node").await?;
        let map = self.map_with(name).await?;
        let (volume, share) = share_named(&map, name)?;
        let port = share
            .port
            .filter(|_| info.state == ShareState::Serving)
            .ok_or_else(|| {
                Error::refused(format!("share {name} is {}", info.state.label()))
                    .with_hint(message!("see `weft share show {name}`"))
            })?;
        let agents = map.nodes.values().filter(|node| !node.witness);
        Ok(PublishedShare {
            uuid: share_id(volume),
            port,
            agents: agents.filter_map(|node| node.nvme_address.parse().ok()).collect(),
        })
    }

    /// Removes the Kubernetes nodes whose IDs are `chosen` from the clients of a claim, and waits until the server enforces that.
    pub async fn unpublish_share(&self, name: &str, chosen: impl Fn(&Nqn) -> bool) -> Result<()> {
        let map = self.map_with(name).await?;
        let (volume, share) = share_named(&map, name)?;
        let nodes = share
            .clients
            .iter()
            .filter(|(_, client)| client.node.as_ref().is_some_and(&chosen));
        self.propose(ShareChange::Deny(nodes.map(|(network, _)| *network).collect()).of(volume.id))
            .await?;
        // A share that is not served admits no client, and its next server starts with the new list.
        match self.wait_for_share(volume.id, "no longer allows the node").await {
            Err(error) if *error.reason() != Reason::InProgress && error.kind() == ErrorKind::Refused => {
                Ok(())
            }
            waited => waited.map(drop),
        }
    }

    async fn change_share(&self, name: &str, change: ShareChange, done: &str) -> Result<ShareInfo> {
        let map = self.map_with(name).await?;
        let (volume, _) = share_named(&map, name)?;
        let admits_clients = matches!(change, ShareChange::Allow(_));
        self.propose(change.of(volume.id)).await?;
        if admits_clients && volume.services.extra.guarantee.is_none() {
            self.offer_guarantee(volume.id).await?;
        }
        self.wait_for_share(volume.id, done).await
    }

    /// Guarantees the space of a claim or a copy, which began thin. Without room for that the share stays thin, and is served.
    async fn offer_guarantee(&self, volume: VolumeId) -> Result<()> {
        let chosen = StoredOptions {
            guarantee: Some(true),
            ..StoredOptions::default()
        };
        match self
            .propose(ServiceCommand::SetExtraOptions { volume, chosen }.into())
            .await
        {
            Err(error) if error.kind() != ErrorKind::Refused => Err(error),
            _ => Ok(()),
        }
    }

    /// Waits until a share's server agrees with the share's record. `done` says what the caller has changed.
    async fn wait_for_share(&self, id: VolumeId, done: &str) -> Result<ShareInfo> {
        let started = Instant::now();
        let scope = Scope::of([id]);
        // A report may be two seconds older than the change that removes its problem.
        let mut failing_since = None;
        loop {
            let map = self.map_of(&scope).await?;
            let found = map
                .volumes
                .get(&id)
                .and_then(|volume| Some((volume, volume.share()?)));
            let (volume, share) =
                found.ok_or_else(|| Error::refused("the share has been deleted meanwhile"))?;
            let health = self.assessment_of(&scope).await?;
            let info = ShareInfo::new(&map, volume, share, &health);
            let is_current = |status: &ShareStatus| {
                status.is_current && share.successor.is_none() && status.generation == share.generation
            };
            let name = &volume.name;
            match info.state {
                ShareState::Idle | ShareState::Stopped | ShareState::Inactive => return Ok(info),
                ShareState::Serving if health.shares.statuses.get(&id).is_some_and(is_current) => {
                    return Ok(info);
                }
                ShareState::Serving | ShareState::Moving | ShareState::Unavailable => {}
            }
            failing_since = info
                .problem
                .as_ref()
                .map(|_| failing_since.unwrap_or_else(Instant::now));
            if let Some(problem) = &info.problem
                && failing_since.is_some_and(|since| since.elapsed() > Duration::from_secs(3))
            {
                return Err(Error::refused(format!(
                    "share {name} {done}, but is not served as it should be: {problem}"
                ))
                .with_hint("the cluster serves the share as soon as the cause is removed"));
            }
            if started.elapsed() > self.timeout.max(SERVER_TIMEOUT) {
                return Err(Error::refused(format!(
                    "share {name} {done}, but its server has not confirmed that yet"
                ))
                .because(Reason::InProgress)
                .with_hint(message!("see `weft share show {name}`")));
            }
            tokio::time::sleep(poll_interval(started.elapsed())).await;
        }
    }
}

/// Says how `share` differs from one that is being created. An interrupted creation has not set the address or the clients yet.
fn difference(share: &Share, address: Ipv4Addr, clients: &BTreeMap<Network, ShareClient>) -> Option<String> {
    match share.address {
        Some(other) if other != address => Some(format!("the address {other}")),
        _ if !share.clients.is_empty() && share.clients != *clients => {
            Some("other clients or rights".to_owned())
        }
        _ => None,
    }
}

/// Refuses to `verb` a share that machines use. Their programs would wait for ever.
fn check_unused(share: &ShareInfo, verb: &str) -> Result<()> {
    let nodes = share
        .clients
        .iter()
        .filter(|client| client.node.is_some())
        .map(|client| client.network.clone());
    let users = BTreeSet::from_iter(share.connected.iter().map(ToString::to_string).chain(nodes));
    let noun = "share".to_owned();
    let name = share.name.clone();
    let problem = match share.state {
        _ if !users.is_empty() => format!(
            "share {name} is in use by {}",
            format_names(&Vec::from_iter(users))
        ),
        // Only a server knows the connections.
        ShareState::Moving | ShareState::Unavailable if !share.clients.is_empty() => {
            format!(
                "share {name} is {}, and machines may be waiting for it",
                share.state.label()
            )
        }
        _ => return Ok(()),
    };
    Err(Error::refused(problem)
        .because(Reason::InUse { noun, name })
        .with_hint(message!(
            "unmount it there first, or {verb} it with --force, and their programs will wait"
        )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_may_have_a_prefix_and_must_be_one_that_can_move() {
        for text in ["10.0.0.50", " 10.0.0.50/24 "] {
            assert_eq!(crate::parse::share_address(text), Ok(Ipv4Addr::new(10, 0, 0, 50)));
        }
        for text in [
            "",
            "nas",
            "10.0.0.50/33",
            "10.0.0.50/",
            "fd00::1",
            "127.0.0.1",
            "0.0.0.0",
        ] {
            assert!(crate::parse::share_address(text).is_err(), "{text}");
        }
    }
}
