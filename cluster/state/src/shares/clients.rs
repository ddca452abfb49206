//! Where a share listens, and who may mount it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use weft_message::message;

use super::{CLAIM_PORTS, Share, ShareClient};
use crate::map::Volume;
use crate::map::network::Network;
use crate::model::Operation;
use crate::refusal::conflict;
use crate::{ClusterMap, Refusal};

/// The most addresses and networks of one share: one for each server of the largest cluster.
pub const CLIENTS_MAX: usize = 1024;

/// Checks that `address` can be that of one machine.
pub fn check_address(address: Ipv4Addr) -> Result<(), String> {
    if address.is_unspecified() || address.is_loopback() || address.is_multicast() || address.is_broadcast() {
        return Err(format!(
            "{address} cannot move between servers; choose an unused address of the servers' network"
        ));
    }
    Ok(())
}

/// Checks that the machines of `network` can be a share's clients.
pub fn check_client(network: Network) -> Result<(), String> {
    if network.first_address().is_ipv4() {
        return Ok(());
    }
    Err(format!(
        "{network} is IPv6, and shares need IPv4; give the client's IPv4 address"
    ))
}

impl ClusterMap {
    pub(super) fn set_share_address(
        &self,
        volume: &Volume,
        share: &mut Share,
        address: Ipv4Addr,
    ) -> Result<(), Refusal> {
        volume.check_allows(Operation::Configure)?;
        if share.address == Some(address) {
            return Ok(());
        }
        check_address(address).map_err(conflict)?;
        if share.port.is_some() {
            return Err(conflict(format!(
                "share {} is a Kubernetes claim, whose nodes could not use an address; clone a snapshot, and give the clone the address",
                volume.name
            )));
        }
        // A mount cannot follow to another address.
        volume.check_not_served()?;
        self.check_address_is_free(Some(volume.id), address)?;
        share.address = Some(address);
        Ok(())
    }

    pub(super) fn allow_clients(
        &self,
        volume: &Volume,
        share: &mut Share,
        clients: BTreeMap<Network, ShareClient>,
    ) -> Result<(), Refusal> {
        volume.check_allows(Operation::Configure)?;
        let name = &volume.name;
        for (network, client) in clients {
            check_client(network).map_err(conflict)?;
            match (share.address, &client.node) {
                (None, None) if share.port.is_some() => {
                    return Err(conflict(format!(
                        "share {name} is a Kubernetes claim, which allows the nodes of its pods; start a pod with the claim"
                    )));
                }
                (None, None) => {
                    return Err(conflict(message!(
                        "share {name} has no address; run `weft share set {name} --address ADDRESS` first"
                    )));
                }
                (Some(address), Some(_)) => {
                    return Err(conflict(format!(
                        "share {name} has the address {address}; use a PersistentVolume of the type nfs for it"
                    )));
                }
                (None, Some(node)) => {
                    volume.check_allows(Operation::Serve)?;
                    share.port = Some(share.port.map_or_else(|| self.free_claim_port(), Ok)?);
                    // The node may have had another address.
                    let is_same_node = |known: &ShareClient| {
                        known
                            .node
                            .as_ref()
                            .is_some_and(|known| known.plain() == node.plain())
                    };
                    share.clients.retain(|_, known| !is_same_node(known));
                }
                (Some(_), None) => {}
            }
            share.clients.insert(network, client);
        }
        if share.clients.len() > CLIENTS_MAX {
            return Err(conflict(format!(
                "share {name} would have {} addresses and networks, and {CLIENTS_MAX} is the limit; allow a network instead",
                share.clients.len()
            )));
        }
        Ok(())
    }

    fn free_claim_port(&self) -> Result<u16, Refusal> {
        let taken = BTreeSet::from_iter(self.shares().filter_map(|(_, share)| share.port));
        CLAIM_PORTS
            .into_iter()
            .find(|port| !taken.contains(port))
            .ok_or_else(|| {
                conflict(format!(
                    "{} ReadWriteMany claims have been used, which is the limit; delete some",
                    CLAIM_PORTS.len()
                ))
            })
    }
}
