//! Decides what a host has to prove to each of this node's subsystems.

use std::net::SocketAddr;
use std::sync::Arc;

use weft_auth::{ChapSecret, Group, Keys};
use weft_client::view;
use weft_proto::id::MapVersion;
use weft_proto::nqn::Nqn;
use weft_security::{Denial, denials};
use weft_state::ClusterMap;
use weft_state::hosts::HostKind;
use weft_state::secrets::Holder;
use weft_target::accept::ConnectNames;
use weft_target::authenticate::{Authenticator, Denied, Requirement};

use super::secrets::{Lookup, SecretCache};

/// The authenticator of this node's NVMe target.
pub(super) struct HostAuthentication(pub(super) Arc<SecretCache>);

enum Subsystem {
    Discovery,
    Drive,
    Owner,
    Volume,
}

impl Subsystem {
    /// A name that `map` does not know counts as a volume's, which is the strictest.
    fn of(map: &ClusterMap, subnqn: &Nqn) -> Self {
        let is_drive = |drive: &weft_state::map::Drive| {
            let cluster = map.cluster.as_ref();
            cluster.is_some_and(|cluster| view::drive_subnqn(cluster.id, drive.uuid) == *subnqn)
        };
        let is_snapshots_owner = |cluster: &weft_state::map::Cluster| {
            let prefix = format!("nqn.2026-11.io.weft:{}:snapshot:", cluster.id);
            subnqn.as_str().starts_with(&prefix) && subnqn.as_str().ends_with(":owner")
        };
        if *subnqn == Nqn::discovery() {
            Self::Discovery
        } else if map.volumes.values().any(|volume| volume.subnqn == *subnqn) {
            Self::Volume
        } else if map
            .volumes
            .values()
            .any(|volume| view::owner_subnqn(&volume.subnqn) == *subnqn)
            || map.cluster.as_ref().is_some_and(is_snapshots_owner)
        {
            Self::Owner
        } else if map.drives.values().any(is_drive) {
            Self::Drive
        } else {
            Self::Volume
        }
    }
}

/// Checks that a host on the network may use its name at all, whatever it goes on to prove.
pub(super) fn check_name(map: &ClusterMap, names: &ConnectNames, peer: SocketAddr) -> Result<(), Denial> {
    let ConnectNames {
        subnqn,
        hostnqn: host,
        lacks_key,
        ..
    } = names;
    let reason = match map.host_kind(host) {
        _ if *lacks_key => "that is only the public name of a host whose own name has a key",
        _ if map
            .hosts
            .get(host)
            .is_some_and(|record| !record.admits(peer.ip())) =>
        {
            "it is bound to other addresses, which `weft host list` shows"
        }
        HostKind::Guest => "that is the name of an agent's guest, which opens only its socket",
        // Discovery authenticates no host.
        _ if map.has_secrets(host) || *subnqn == Nqn::discovery() => return Ok(()),
        _ if map.requires_host_secrets => "it has no secret, which this cluster requires",
        // Its secrets go with its access, and the subsystems follow the map a moment later.
        HostKind::Adapter(_) if !map.security.is_open() && map.volumes_of(host).next().is_none() => {
            "it is not an allowed host"
        }
        HostKind::Adapter(_) | HostKind::Network => return Ok(()),
    };
    Err(Denial::Forbidden(format!(
        "host {host} at subsystem {subnqn}: {reason}"
    )))
}

/// Returns the secret with which agents connect to an owner's subsystem in the name of a host that has secrets. Without
/// it, anybody could use that subsystem to bypass the host's authentication in an open cluster.
///
/// The secret changes with each withdrawal of a secret of that host. So the owner refuses a forwarder that does not know of
/// the withdrawal, and may still serve a connection that has proved the withdrawn secret.
pub(super) fn forwarding_keys(cluster_key: &[u8], withdrawn_at: Option<MapVersion>) -> Vec<Keys> {
    let purpose = match withdrawn_at {
        None => "weft: forwarding to an owner".to_owned(),
        Some(version) => format!("weft: forwarding to an owner since {}", version.0),
    };
    vec![Keys {
        host: ChapSecret::derive(cluster_key, &purpose),
        controller: None,
    }]
}

impl Authenticator for HostAuthentication {
    fn requirement(&self, subnqn: &Nqn, hostnqn: &Nqn) -> Requirement {
        let Some(group_min) = self.0.dh_group(hostnqn) else {
            return Requirement::None;
        };
        let map = self.0.map();
        match Subsystem::of(&map, subnqn) {
            // nvme-cli does not give the kernel a secret for the well-known discovery NQN.
            Subsystem::Discovery | Subsystem::Drive => Requirement::None,
            // The key is random, so an exchange without DH gives nothing to guess from, and a failover costs no powers.
            Subsystem::Owner => {
                let status = map.secrets.get(&Holder::Host(hostnqn.clone()));
                let withdrawn_at = status.and_then(|status| status.withdrawn_at);
                let keys = map
                    .cluster
                    .iter()
                    .flat_map(|cluster| forwarding_keys(&cluster.authentication_key, withdrawn_at));
                Requirement::Chap {
                    keys: keys.collect(),
                    group_min: Group::Null,
                }
            }
            Subsystem::Volume => match self.0.chap_keys(&Holder::Host(hostnqn.clone())) {
                Lookup::NotRequired => Requirement::None,
                Lookup::Unavailable => Requirement::Unavailable,
                Lookup::Valid(keys) => Requirement::Chap { keys, group_min },
            },
        }
    }

    fn requires_tls(&self, hostnqn: &Nqn) -> bool {
        !matches!(self.0.tls_psks(hostnqn), Lookup::NotRequired)
    }

    fn denied(&self, subnqn: &Nqn, hostnqn: &Nqn, peer: SocketAddr, reason: Denied) {
        let message = format!("host {hostnqn} at subsystem {subnqn}: {reason}");
        let denial = match reason {
            // Agents are refused like this for a moment whenever their maps differ.
            Denied::NotAllowed if !matches!(Subsystem::of(&self.0.map(), subnqn), Subsystem::Volume) => {
                return;
            }
            Denied::NotAllowed => Denial::Forbidden(message),
            // A host that was just attached connects before each agent has fetched its secret. Health names a secret that is lost.
            Denied::Unavailable => Denial::NotKnownYet,
            Denied::Abandoned | Denied::Failed(_) | Denied::Rejected(_) => Denial::WrongSecret(message),
        };
        denials::record("nvme", peer, &denial);
    }
}
