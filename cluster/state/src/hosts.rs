//! Which hosts may use a volume, and which of them must have a secret (`docs/design/security.md`, "Hosts").

mod proof;
#[cfg(test)]
mod tests;
mod writers;

use std::collections::BTreeSet;

use weft_message::{Message, message};
use weft_proto::id::{PoolId, VolumeId};
use weft_proto::nqn::Nqn;

use crate::command::hosts::{SecretChange, SecretCommand, SecretSet};
use crate::map::Volume;
use crate::map::hosts::{Holder, Kind};
use crate::replay::OldFeature;
use crate::state::Violation;
use crate::state::trust::Secrets;
use crate::{ClusterMap, ClusterState, Command, Refusal, Reply, invalid};

pub use crate::command::hosts::{HostCommand, Proof, ProofCommand, Sighting};
pub use crate::map::hosts::HostRecord;
pub use crate::map::network::Network;
pub use proof::NETWORKS_MAX;
pub use writers::guest_of_node;

/// How the plain host NQN of a Kubernetes node begins.
pub const CSI_PREFIX: &str = "nqn.2026-11.io.weft:csi:";

/// How the plain host NQN of `weft volume mount` and `weft volume map` begins.
pub const MOUNT_PREFIX: &str = "nqn.2026-11.io.weft:host:";

/// What follows the key in the host NQN of a mount or a mapping that was made in an open cluster. Such a key only tells a clone
/// from its original.
pub const OPEN_SUFFIX: &str = ":open";

/// Whether the public name `host` stands for a key that proves who the host is.
#[must_use]
pub fn is_proved_by_name(host: &Nqn) -> bool {
    host.keyed_suffix().is_some_and(|suffix| suffix != OPEN_SUFFIX)
}

/// What a host NQN stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostKind<'a> {
    /// The guest of an agent. Its name opens a socket of that agent, and nothing on the network.
    Guest,
    /// One attachment of the adapter with this name.
    Adapter(&'a str),
    /// Any other NVMe/TCP host.
    Network,
}

impl From<HostCommand> for Command {
    fn from(command: HostCommand) -> Self {
        Self::Host(command)
    }
}

impl Volume {
    /// Returns its hosts and those of its snapshots. A host may come several times.
    pub fn all_hosts(&self) -> impl Iterator<Item = &Nqn> {
        let snapshots = self.services.snapshots.values();
        let readers = snapshots.flat_map(|snapshot| &snapshot.allowed_hosts);
        self.allowed_hosts.iter().chain(readers)
    }

    pub(crate) fn has_host(&self, host: &Nqn) -> bool {
        let mut snapshots = self.services.snapshots.values();
        self.allowed_hosts.contains(host) || snapshots.any(|snapshot| snapshot.allowed_hosts.contains(host))
    }
}

impl ClusterMap {
    /// Tells the names that this cluster gives to guests and adapters from all others.
    #[must_use]
    pub fn host_kind<'a>(&self, host: &'a Nqn) -> HostKind<'a> {
        let own = || {
            let (cluster, rest) = host
                .as_str()
                .strip_prefix("nqn.2026-11.io.weft:")?
                .split_once(':')?;
            let is_own = cluster == self.cluster.as_ref()?.id.to_string();
            rest.split_once(':').filter(|_| is_own)
        };
        match own() {
            Some(("guest", _)) => HostKind::Guest,
            Some(("adapter", rest)) => HostKind::Adapter(rest.split(':').next().unwrap_or_default()),
            _ => HostKind::Network,
        }
    }

    /// Whether `host` has secrets of any kind, even lost ones.
    #[must_use]
    pub fn has_secrets(&self, host: &Nqn) -> bool {
        self.secrets.contains_key(&Holder::Host(host.clone()))
    }

    /// Returns the volumes that `host` may use, or whose snapshots it may read.
    pub fn volumes_of<'a>(&'a self, host: &'a Nqn) -> impl Iterator<Item = &'a Volume> {
        self.volumes.values().filter(|volume| volume.has_host(host))
    }

    /// Returns the attached hosts whose name any machine can claim, each with its volumes.
    pub fn hosts_without_secret(&self) -> impl Iterator<Item = (&Nqn, &Volume)> {
        self.existing_volumes()
            .flat_map(|volume| volume.all_hosts().map(move |host| (host, volume)))
            .filter(|(host, _)| !self.has_secrets(host) && self.host_kind(host) != HostKind::Guest)
    }

    /// Returns the command that gives `host` a secret, as advice.
    #[must_use]
    pub fn how_to_add_secret(&self, host: &Nqn) -> Message {
        match self.host_kind(host) {
            HostKind::Adapter(name) => message!(
                "run `weft adapter secure` on the server of adapter {}",
                weft_proto::nqn::escape(name)
            ),
            _ => message!("run `weft host secret generate {}`", host),
        }
    }

    /// Whether `host` has no secret, and has a volume with the name and the label that the Cinder driver gives.
    #[must_use]
    pub fn is_of_openstack(&self, host: &Nqn) -> bool {
        !self.has_secrets(host) && self.volumes_of(host).any(Volume::is_of_cinder)
    }

    /// Returns how an attached host gets a proof, or a new secret, without an interruption, as advice.
    #[must_use]
    pub fn how_to_secure(&self, host: &Nqn) -> Message {
        let plain = host.plain().to_string();
        if let Some(share) = self.volumes_of(host).find(|volume| volume.share().is_some()) {
            return message!(
                "run `weft share move {} --to NODE`, since each new server gets a new proof",
                share.name
            );
        }
        if let Some(node) = plain.strip_prefix(CSI_PREFIX) {
            return message!(
                "drain the Kubernetes node {node}, whose volumes get a new proof when they are attached again"
            );
        }
        match plain
            .strip_prefix(MOUNT_PREFIX)
            .and_then(|rest| rest.rsplit_once(':'))
        {
            Some((machine, _)) => message!("run `weft host secure` on the machine {machine}, as root"),
            None if self.is_of_openstack(host) => message!(
                "run `weft host secure {} --from ADDRESS` with the host's addresses, because Nova cannot present a secret",
                plain
            ),
            None if self.host_kind(host) == HostKind::Network => {
                message!(
                    "run `weft host secure {}`, and on the host what that prints",
                    plain
                )
            }
            None => self.how_to_add_secret(host),
        }
    }

    /// Whether the secrets of `holder` come and go with an adapter's attachment. The limit on holders does not count them.
    pub fn is_managed(&self, holder: &Holder) -> bool {
        self.has(OldFeature::HostAccess)
            && matches!(holder, Holder::Host(host) if matches!(self.host_kind(host), HostKind::Adapter(_)))
    }

    /// Whether `host` is an adapter's attachment that may have one volume only, and needs a secret.
    fn is_confined_adapter(&self, host: &Nqn) -> bool {
        !self.security.is_open() && self.is_managed(&Holder::Host(host.clone()))
    }

    /// Checks a host that is added to a snapshot or a new volume of `pool`.
    pub(crate) fn check_new_host(&self, host: &Nqn, pool: PoolId) -> Result<(), Refusal> {
        self.check_creator(host, pool)?;
        if self.is_confined_adapter(host) {
            return Err(invalid(
                "host NQN",
                format!("{host} is reserved for an adapter's attachment"),
            ));
        }
        self.check_required_secret(host)
    }

    fn check_required_secret(&self, host: &Nqn) -> Result<(), Refusal> {
        if self.has_secrets(host) || self.host_kind(host) == HostKind::Guest {
            return Ok(());
        }
        self.check_secret_is_optional(host)
    }

    /// Checks that `host` may be attached without a secret.
    fn check_secret_is_optional(&self, host: &Nqn) -> Result<(), Refusal> {
        if self.requires_host_secrets {
            return Err(Refusal::Conflict(message!(
                "host {host} has no secret, which this cluster requires; as an administrator, {}",
                self.how_to_add_secret(host)
            )));
        }
        Ok(())
    }

    /// Checks that no other volume has the attachment `host`. That volume's operator could read or set its secrets.
    fn check_sole_volume(&self, volume: VolumeId, host: &Nqn) -> Result<(), Refusal> {
        if self.volumes_of(host).any(|other| other.id != volume) {
            return Err(Refusal::Conflict(message!(
                "{host} is attached to another volume; detach it there, which `weft host list` shows to an \
                 administrator"
            )));
        }
        Ok(())
    }
}

impl ClusterState {
    pub(crate) fn change_hosts(&mut self, command: HostCommand) -> Result<Reply, Refusal> {
        match command {
            HostCommand::AllowAdapter {
                volume,
                host,
                secrets,
                shared,
            } => {
                self.admit_writer(volume, &host, shared)?;
                self.allow_adapter(volume, host, secrets)
            }
            HostCommand::SecureAdapter {
                volume,
                host,
                secrets,
            } => self.secure_adapter(volume, host, secrets),
            HostCommand::RequireSecrets(is_required) => self.require_secrets(is_required),
            HostCommand::Proof(command) => self.change_proofs(command),
        }
    }

    /// Released clients send what was typed. Such a name would never match a host's.
    pub(crate) fn check_host(&self, host: &Nqn) -> Result<(), Refusal> {
        if self.map.has(OldFeature::HostNqnCheck) && host.to_string() != host.as_str() {
            let reason = format!("`{host}` has a control character or ends with white space; remove that");
            return Err(invalid("host NQN", &reason));
        }
        Ok(())
    }

    pub(crate) fn allow_host(
        &mut self,
        id: VolumeId,
        host: Nqn,
        shared: Option<bool>,
    ) -> Result<Reply, Refusal> {
        self.check_host(&host)?;
        self.admit_writer(id, &host, shared)?;
        if self.check_usable(id)?.allowed_hosts.contains(&host) {
            return Ok(Reply::Unchanged);
        }
        if self.map.is_confined_adapter(&host) {
            self.map.check_sole_volume(id, &host)?;
            if !self.map.has_secrets(&host) {
                return Err(Refusal::Conflict(message!(
                    "an adapter's attachment needs a secret; attach it with a `weft` command of the agents' release"
                )));
            }
        }
        self.map.check_required_secret(&host)?;
        self.map.check_creator(&host, self.volume(id)?.pool)?;
        self.volume_mut(id)?.allowed_hosts.insert(host);
        Ok(self.reply_to_change(true))
    }

    pub(crate) fn disallow_host(&mut self, id: VolumeId, host: &Nqn) -> Result<Reply, Refusal> {
        if !self.volume_mut(id)?.allowed_hosts.remove(host) {
            return Ok(Reply::Unchanged);
        }
        self.begin_withdrawal(id);
        self.forget_hosts([host]);
        self.drop_unused_paths(id);
        Ok(self.reply_to_change(true))
    }

    fn check_adapter(&self, id: VolumeId, host: &Nqn, secrets: &SecretSet) -> Result<(), Refusal> {
        self.check_host(host)?;
        if !self.map.is_confined_adapter(host) || !secrets.contains_key(&Kind::Host) {
            return Err(invalid(
                "attachment",
                "an adapter's host NQN and a host secret, in a secure cluster",
            ));
        }
        self.map.check_sole_volume(id, host)
    }

    fn allow_adapter(&mut self, id: VolumeId, host: Nqn, secrets: SecretSet) -> Result<Reply, Refusal> {
        if self.check_usable(id)?.allowed_hosts.contains(&host) {
            return self.secure_adapter(id, host, secrets);
        }
        self.check_adapter(id, &host, &secrets)?;
        self.reset_secrets(Holder::Host(host.clone()), secrets)?;
        self.volume_mut(id)?.allowed_hosts.insert(host);
        Ok(self.reply_to_change(true))
    }

    fn secure_adapter(&mut self, id: VolumeId, host: Nqn, secrets: SecretSet) -> Result<Reply, Refusal> {
        let volume = self.volume(id)?;
        if !volume.allowed_hosts.contains(&host) {
            let name = &volume.name;
            return Err(Refusal::Conflict(message!(
                "{host} is no longer attached to volume {name}"
            )));
        }
        self.check_adapter(id, &host, &secrets)?;
        self.change_secrets(SecretCommand {
            holder: Holder::Host(host),
            change: SecretChange::Set {
                secrets,
                replace: false,
                dh_group: None,
            },
        })
    }

    /// Drops what came with the attachments of those of `hosts` that have no volume left. The caller says that the map
    /// changed.
    pub(crate) fn forget_hosts<'a>(&mut self, hosts: impl IntoIterator<Item = &'a Nqn>) {
        for host in hosts {
            let holder = Holder::Host(host.clone());
            let is_managed = self.map.is_managed(&holder);
            if (is_managed || self.map.hosts.contains_key(host)) && self.map.volumes_of(host).next().is_none()
            {
                if is_managed {
                    self.drop_secrets(&holder);
                }
                self.forget_proof(host);
            }
        }
    }

    /// Returns the secrets of a volume's hosts. The volume operator with the credential `operator` gets those of the hosts
    /// that it has created, and those of the adapters that have no other volume.
    #[must_use]
    pub fn secrets_of_hosts(&self, id: VolumeId, operator: Option<&str>) -> Secrets {
        let may_read = |host: &&Nqn| {
            operator.is_none_or(|name| self.has_say_over(host, name))
                || self.map.is_confined_adapter(host) && self.map.check_sole_volume(id, host).is_ok()
        };
        let hosts = self.volume(id).into_iter().flat_map(Volume::all_hosts);
        hosts
            .filter(may_read)
            .filter_map(|host| self.secrets.get_key_value(&Holder::Host(host.clone())))
            .map(|(holder, held)| (holder.clone(), held.clone()))
            .collect()
    }

    fn require_secrets(&mut self, is_required: bool) -> Result<Reply, Refusal> {
        if self.map.requires_host_secrets == is_required {
            return Ok(Reply::Unchanged);
        }
        if self.map.security.is_open() {
            return Err(invalid(
                "cluster",
                message!("it is open to everybody; run `weft security enable` first"),
            ));
        }
        let lacking: BTreeSet<&Nqn> = self.map.hosts_without_secret().map(|(host, _)| host).collect();
        if let Some(host) = lacking.first().filter(|_| is_required) {
            return Err(Refusal::Conflict(message!(
                "attached hosts without a secret would be locked out at their next reconnect: {}, such as {host}; \
                 `weft host list` shows them",
                lacking.len()
            )));
        }
        self.map.requires_host_secrets = is_required;
        Ok(self.reply_to_change(true))
    }
}

/// In a cluster that requires secrets, no command leaves a further attached host without one. Only a recovery can.
pub(crate) fn required_secrets_stay(before: &ClusterState, after: &ClusterState) -> Vec<Violation> {
    let is_recovery = |volume: &Volume| !before.map.volumes.contains_key(&volume.id) && volume.epoch.0 > 0;
    if !after.map.requires_host_secrets {
        return Vec::new();
    }
    let known: BTreeSet<&Nqn> = before.map.hosts_without_secret().map(|(host, _)| host).collect();
    after
        .map
        .hosts_without_secret()
        .filter(|(host, volume)| {
            !(is_recovery(volume) || before.map.requires_host_secrets && known.contains(host))
        })
        .map(|(host, volume)| format!("{host} of {} lacks the required secret", volume.id))
        .collect()
}

/// A volume operator's proof does not outlive its host's last volume. Otherwise it could wait for a volume of another pool.
pub(crate) fn created_hosts_have_volumes(state: &ClusterState) -> Vec<Violation> {
    let created = state
        .map
        .hosts
        .iter()
        .filter(|(_, record)| record.creator.is_some());
    let mut idle = BTreeSet::from_iter(created.map(|(host, _)| host));
    if !idle.is_empty() {
        for host in state.map.volumes.values().flat_map(Volume::all_hosts) {
            idle.remove(host);
        }
    }
    idle.into_iter()
        .map(|host| format!("{host} has a creator and no volume"))
        .collect()
}
