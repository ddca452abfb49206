//! Shares: volumes that one server at a time exports over NFS (`docs/design/shares.md`). Level 9.
//!
//! Two servers never write at once, because each change of the server detaches the volume's host, and a server mounts only after
//! the owner has confirmed that [withdrawal](crate::withdrawal).

mod clients;
mod service;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::ops::Range;

use weft_message::{Reason, message};
use weft_proto::id::{NodeId, VolumeId};
use weft_proto::nqn::Nqn;

use crate::hosts::{Proof, is_proved_by_name};
use crate::map::{Node, Volume, host_part};
use crate::model::Operation;
use crate::refusal::{busy, conflict};
use crate::state::Violation;
use crate::{ClusterMap, ClusterState, Command, Refusal, Reply, invalid};

pub use crate::command::shares::{ShareChange, ShareCommand};
pub use crate::map::share::{Share, ShareClient};
pub use crate::report::shares::{ShareOffer, ShareReport, ShareService};
pub use clients::{CLIENTS_MAX, check_address, check_client};

/// The port of a share with a floating address.
pub const NFS_PORT: u16 = 2049;

/// The ports of claims. They lie below Kubernetes' node ports and Linux's ephemeral ports.
pub const CLAIM_PORTS: Range<u16> = 20500..21500;

/// The smallest share. `mkfs.xfs` refuses less.
pub const SHARE_BYTES_MIN: u64 = 300 << 20;

/// How the plain host NQN of a share's server begins. The node's name follows.
pub const SERVER_PREFIX: &str = "nqn.2026-11.io.weft:share-server:";

impl From<ShareCommand> for Command {
    fn from(command: ShareCommand) -> Self {
        Self::Share(command)
    }
}

impl ShareChange {
    /// Returns the command that makes this change to the share `volume`.
    #[must_use]
    pub fn of(self, volume: VolumeId) -> Command {
        ShareCommand { volume, change: self }.into()
    }
}

impl Node {
    /// Returns the address at which the node serves claims: that of its control port, if it is an IPv4 address.
    #[must_use]
    pub fn share_address(&self) -> Option<Ipv4Addr> {
        host_part(&self.control_address).parse().ok()
    }
}

impl Share {
    /// Returns where the share listens while `server` serves it.
    #[must_use]
    pub fn endpoint_on(&self, server: &Node) -> Option<SocketAddrV4> {
        match self.address {
            Some(address) => Some(SocketAddrV4::new(address, NFS_PORT)),
            None => Some(SocketAddrV4::new(server.share_address()?, self.port?)),
        }
    }
}

impl Volume {
    /// Returns the record of a share.
    #[must_use]
    pub fn share(&self) -> Option<&Share> {
        self.services.share.as_deref()
    }

    /// Returns the IDs of the Kubernetes nodes that may mount this share.
    pub fn share_nodes(&self) -> impl Iterator<Item = &Nqn> {
        let clients = self.share().into_iter().flat_map(|share| share.clients.values());
        clients.filter_map(|client| client.node.as_ref())
    }

    /// Whether this is a share that should have a server. A share that no machine may mount needs none.
    #[must_use]
    pub fn needs_server(&self) -> bool {
        let is_wanted = |share: &Share| !share.is_stopped && !share.clients.is_empty();
        self.share().is_some_and(is_wanted) && self.allows(Operation::Serve) && !self.services.is_in_flux()
    }

    /// Checks that no client of a share has its contents, or is about to get them.
    pub fn check_not_served(&self) -> Result<(), Refusal> {
        let name = &self.name;
        let Some(share) = self.share() else { return Ok(()) };
        let refusal = if !self.needs_server() {
            return match share.server {
                Some(_) => Err(busy(format!("share {name} is still stopping; try again"))),
                None => Ok(()),
            };
        } else if share.address.is_some() {
            message!(
                "share {name} is served; unmount it on its clients, and run `weft share stop {name}` first"
            )
        } else {
            message!("share {name} is served; stop the pods of its claim first")
        };
        Err(conflict(refusal.because(Reason::InUse {
            noun: "share".into(),
            name: name.clone(),
        })))
    }

    /// Returns the record of a share, or else the refusal of a command for shares.
    pub fn known_share(&self) -> Result<&Share, Refusal> {
        let refusal = || {
            message!(
                "{} is a volume, and not a share; see `weft share list`",
                self.name
            )
        };
        self.share().ok_or_else(|| conflict(refusal()))
    }
}

impl ClusterMap {
    /// Returns the shares that are not being deleted, including replicas and those in the trash.
    pub fn shares(&self) -> impl Iterator<Item = (&Volume, &Share)> {
        let volumes = self.volumes.values();
        let shares = volumes.filter_map(|volume| Some((volume, volume.share()?)));
        shares.filter(|(volume, _)| volume.allows(Operation::Maintain))
    }

    /// Whether `node` may propose `command`: only a share's server attaches and releases the share.
    pub(crate) fn share_server_may(&self, node: NodeId, command: &ShareCommand) -> bool {
        let (ShareChange::Attach { generation, .. } | ShareChange::Release { generation }) = command.change
        else {
            return false;
        };
        // `apply` tells a former server that it is stale.
        let share = self.volumes.get(&command.volume).and_then(Volume::share);
        share.is_some_and(|share| generation < share.generation || share.server == Some(node))
    }

    /// Checks that share `id` may use `address`, which no node and no other share in service may have.
    pub fn check_address_is_free(&self, id: Option<VolumeId>, address: Ipv4Addr) -> Result<(), Refusal> {
        let has_address = |node: &&Node| {
            let own = [&node.control_address, &node.nvme_address];
            own.iter()
                .any(|own| host_part(own).parse() == Ok(IpAddr::V4(address)))
        };
        if let Some(node) = self.nodes.values().find(has_address) {
            return Err(conflict(format!(
                "{address} is the address of node {}; choose an unused address of its network",
                node.name
            )));
        }
        let is_taken = |(other, share): &(&Volume, &Share)| {
            Some(other.id) != id
                && share.address == Some(address)
                && (!share.is_stopped || share.server.is_some())
        };
        match self.shares().find(is_taken) {
            Some((other, _)) => Err(conflict(format!(
                "{address} is the address of share {}; choose another address, or stop that share",
                other.name
            ))),
            None => Ok(()),
        }
    }
}

impl ClusterState {
    pub(crate) fn change_share(
        &mut self,
        ShareCommand { volume: id, change }: ShareCommand,
    ) -> Result<Reply, Refusal> {
        let volume = self.volume_for(id, Operation::Maintain)?;
        let before = volume.known_share()?;
        let mut share = before.clone();
        match change {
            ShareChange::SetAddress(address) => self.map.set_share_address(volume, &mut share, address)?,
            ShareChange::Allow(clients) => self.map.allow_clients(volume, &mut share, clients)?,
            ShareChange::Deny(networks) => share.clients.retain(|network, _| !networks.contains(network)),
            ShareChange::SetStopped(true) => share.is_stopped = true,
            ShareChange::SetStopped(false) => {
                volume.check_allows(Operation::Configure)?;
                if let Some(address) = share.address {
                    self.map.check_address_is_free(Some(id), address)?;
                }
                share.is_stopped = false;
            }
            ShareChange::Move { generation, to } => {
                self.check_new_server(volume, generation, to)?;
                if share.server.is_none() {
                    return self.replace_server(id, Some(to));
                }
                share.successor = Some(to).filter(|to| share.server != Some(*to));
            }
            ShareChange::Assign { generation, to } => {
                match to {
                    Some(to) => self.check_new_server(volume, generation, to)?,
                    None => check_generation(volume, generation)?,
                }
                return self.replace_server(id, to);
            }
            ShareChange::Attach {
                generation,
                host,
                proof,
            } => {
                check_generation(volume, generation)?;
                return self.attach_server(id, host, proof);
            }
            ShareChange::Release { generation } if generation < share.generation => {}
            ShareChange::Release { generation } => {
                check_generation(volume, generation)?;
                let successor = share.successor.filter(|_| volume.needs_server());
                return self.replace_server(id, successor);
            }
        }
        let has_changed = share != *before;
        self.volume_mut(id)?.services.share = Some(Box::new(share));
        Ok(self.reply_to_change(has_changed))
    }

    fn check_new_server(&self, volume: &Volume, generation: u64, node: NodeId) -> Result<(), Refusal> {
        check_generation(volume, generation)?;
        self.check_node_known(node)?;
        self.map.check_no_witness(node)?;
        check_needs_server(volume)
    }

    /// Starts the next generation, and detaches the former server.
    pub(crate) fn replace_server(&mut self, id: VolumeId, server: Option<NodeId>) -> Result<Reply, Refusal> {
        if let Some(share) = &mut self.volume_mut(id)?.services.share {
            share.generation += 1;
            share.server = server;
            share.successor = None;
        }
        self.detach_servers(id, None)?;
        Ok(self.reply_to_change(true))
    }

    /// Detaches the volume's hosts except `kept`. The caller says that the map changed.
    fn detach_servers(&mut self, id: VolumeId, kept: Option<&Nqn>) -> Result<(), Refusal> {
        let hosts = &mut self.volume_mut(id)?.allowed_hosts;
        let detached = Vec::from_iter(hosts.extract_if(.., |host| Some(host) != kept));
        if !detached.is_empty() {
            self.begin_withdrawal(id);
            self.forget_hosts(&detached);
        }
        Ok(())
    }

    fn attach_server(&mut self, id: VolumeId, host: Nqn, proof: Proof) -> Result<Reply, Refusal> {
        let volume = self.volume(id)?;
        check_needs_server(volume)?;
        if volume.known_share()?.server.is_none() {
            return Err(Refusal::WrongPhase(id));
        }
        if volume.allowed_hosts.contains(&host) {
            return Ok(Reply::Unchanged);
        }
        // With another host's name, a node would learn or replace that host's proof.
        if !host.as_str().starts_with(SERVER_PREFIX)
            || !is_proved_by_name(&host)
            || self.map.volumes_of(&host).next().is_some()
        {
            return Err(invalid("host NQN", "a new name of a share's server, with a key"));
        }
        self.check_guarantee_for_host(volume, &host)?;
        if self.map.issues_proofs() {
            self.attach(id, None, host.clone(), proof, None)?;
        } else {
            self.check_host(&host)?;
            self.map.check_new_host(&host, volume.pool)?;
            self.volume_mut(id)?.allowed_hosts.insert(host.clone());
        }
        self.detach_servers(id, Some(&host))?;
        Ok(self.reply_to_change(true))
    }

    /// Takes a share that goes to the trash out of service, and frees its address and its port.
    pub(crate) fn retire_share(&mut self, id: VolumeId) -> Result<(), Refusal> {
        if let Some(share) = &mut self.volume_mut(id)?.services.share {
            share.clients.retain(|_, client| client.node.is_none());
            **share = Share {
                port: None,
                is_stopped: share.address.is_some(),
                generation: share.generation + 1,
                ..share.settings()
            };
        }
        Ok(())
    }
}

fn check_generation(volume: &Volume, generation: u64) -> Result<(), Refusal> {
    if volume.known_share()?.generation == generation {
        return Ok(());
    }
    Err(busy(format!(
        "share {} has got another server meanwhile; try again",
        volume.name
    )))
}

fn check_needs_server(volume: &Volume) -> Result<(), Refusal> {
    if volume.needs_server() {
        return Ok(());
    }
    Err(conflict(message!(
        "share {0} is not in service; see `weft share show {0}`",
        volume.name
    )))
}

/// A share has at most one host, and no two shares in service listen at the same place.
#[must_use]
pub fn shares_have_one_server(state: &ClusterState) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut endpoints = BTreeSet::new();
    for (volume, share) in state.map.shares() {
        if volume.allowed_hosts.len() > 1 {
            violations.push(format!("share {} has several hosts", volume.id));
        }
        if volume.needs_server() && !endpoints.insert((share.address, share.port)) {
            violations.push(format!(
                "share {} has the address or the port of another share",
                volume.id
            ));
        }
    }
    violations
}

/// No host of a share outlasts its server's generation.
#[must_use]
pub fn former_servers_are_detached(before: &ClusterState, after: &ClusterState) -> Vec<Violation> {
    let is_unfenced = |(volume, share): &(&Volume, &Share)| {
        let Some(former) = before.map.volumes.get(&volume.id) else {
            return false;
        };
        let has_moved = former
            .share()
            .is_some_and(|former| former.generation != share.generation);
        let keeps_host = !former.allowed_hosts.is_disjoint(&volume.allowed_hosts);
        has_moved && keeps_host
    };
    let unfenced = after.map.shares().filter(is_unfenced);
    unfenced
        .map(|(volume, _)| {
            format!(
                "share {} has another server, and the former server's host",
                volume.id
            )
        })
        .collect()
}
