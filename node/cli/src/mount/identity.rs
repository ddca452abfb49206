//! The host NQN with which this machine mounts and maps volumes, and what it proves.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use sha2::{Digest as _, Sha256};
use weft_client::{Authentication, HostSpec, parse};
use weft_host::{Host, Target};
use weft_proto::fabrics::TransportType;
use weft_proto::nqn::Nqn;
use weft_security::machine;
use weft_state::hosts::{MOUNT_PREFIX, Network, OPEN_SUFFIX};
use weft_state::{ClusterMap, Feature, Scope};

use super::{host_name, secret_file};
use crate::{Result, Session};

/// Returns this machine's host NQN without a key. A hash of the machine ID distinguishes two machines with the same name. A
/// persistent mount keeps its NQN when the machine is renamed.
pub(super) fn plain_nqn(saved: Option<&Target>) -> anyhow::Result<Nqn> {
    if let Some(saved) = saved {
        return Ok(saved.host.plain());
    }
    let id = Sha256::digest([b"weft", &*std::fs::read("/etc/machine-id").unwrap_or_default()].concat());
    let id = u32::from_be_bytes([id[0], id[1], id[2], id[3]]);
    parse::nqn(&format!("{MOUNT_PREFIX}{}:{id:08x}", host_name())).map_err(anyhow::Error::msg)
}

/// Returns the public name under which the device `local` is connected, if it exists. A device whose volume does not have
/// that name among its hosts must never get access again: what it has cached may be older than the volume.
pub(super) fn name_in_use(host: &Host, local: &str, plain: &Nqn) -> Option<Nqn> {
    host.device(local)?;
    Some(host.host_nqn(local).unwrap_or_else(|| plain.clone()).public())
}

/// Returns the UUID that the firmware gives this machine. A clone of a virtual machine has the same files, and another UUID.
pub(super) fn hardware() -> Option<String> {
    let text = std::fs::read_to_string("/sys/class/dmi/id/product_uuid").ok()?;
    Some(text.trim().to_owned())
}

/// Refuses a persistent connection that was stored on the machine with the UUID `stored`, if this is another machine.
pub(super) fn check_hardware(stored: Option<&str>, command: &str) -> anyhow::Result<()> {
    anyhow::ensure!(
        stored.zip(hardware()).is_none_or(|(stored, own)| stored == own),
        "this connection was stored on another machine, which may still write the volume; if this is no clone, or the \
         original is gone, repeat `weft volume {command}`"
    );
    Ok(())
}

impl Session {
    /// Returns the strongest identity that works on this machine. The volume that is connected as `local` keeps its NQN.
    pub(super) async fn host_spec(
        &self,
        host: &Host,
        local: Option<&str>,
        plain: &Nqn,
        transport: TransportType,
    ) -> Result<HostSpec> {
        // The map of a volume has the secrets of only that volume's hosts.
        let map = &self.client.map_of(&Scope::default().and_host(plain)).await?;
        let connected = local.filter(|local| host.device(local).is_some());
        // An administrator's secrets for the plain name may include a TLS key, which a new name would do without.
        let is_plain =
            !map.supports(Feature::HostProofs) || map.has_secrets(plain) || secret_file::is_for(plain);
        let is_fuse = connected.is_some_and(|local| host.transport(local).is_none());
        let is_bound = map.issues_proofs() && !is_fuse && !host.can_authenticate(transport);
        let name = match connected {
            Some(local) => host.host_nqn(local).unwrap_or_else(|| plain.clone()),
            None if is_plain => plain.clone(),
            // Each credential creates a host of its own. So does each boot and each clone, whose mount therefore fences the
            // original. Each kind of proof has its name, so that the volumes can change to a secret one by one.
            None => {
                let credential = self.client.presented_credential().filter(|_| map.issues_proofs());
                let token = credential.map(|credential| credential.key().to_token());
                let parts = [token, hardware(), Some(host.boot_key()?)];
                let key = String::from_iter(parts.into_iter().flatten());
                let kind = if is_bound {
                    ":at"
                } else if map.issues_proofs() {
                    ""
                } else {
                    OPEN_SUFFIX
                };
                plain
                    .with_key(key.as_bytes(), kind)
                    .map_err(anyhow::Error::from)?
            }
        };
        let mut spec = HostSpec::from(&name);
        if is_bound {
            spec.authentication = Authentication::From(self.own_addresses(map).await);
        }
        Ok(spec)
    }

    /// Returns the addresses from which the nodes see this machine connect.
    async fn own_addresses(&self, map: &ClusterMap) -> BTreeSet<Network> {
        let ports = map
            .nodes
            .values()
            .flat_map(|node| [node.nvme_address.parse::<SocketAddr>().ok(), node.fabric.rdma]);
        let routed = ports
            .flatten()
            .filter_map(|port| machine::address_towards(port).ok());
        // It differs from the others behind a NAT.
        let seen = self.client.address_as_seen(map).await;
        routed.chain(seen).map(Network::from).collect()
    }
}
