//! How a host of a secure cluster proves who it is, and who may decide that. Level 9.
//!
//! A proof covers all volumes of its host. So an attachment gives a proof only to a host that has no other volume, and only
//! [`ProofCommand::Secure`] changes what a host in use has to prove.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use weft_message::message;
use weft_proto::id::{MapVersion, PoolId, SnapshotId, VolumeId};
use weft_proto::nqn::Nqn;

use super::{CSI_PREFIX, HostKind, is_proved_by_name};
use crate::command::hosts::{
    HostCommand, Proof, ProofCommand, Secret, SecretChange, SecretCommand, Sighting,
};
use crate::command::security::Role;
use crate::defaults::is_default;
use crate::map::hosts::{Holder, HostRecord, Kind};
use crate::map::network::Network;
use crate::map::security::Phase;
use crate::{ClusterMap, ClusterState, Command, Feature, Refusal, Reply, invalid};

/// The most addresses and networks of one host. Guessed.
pub const NETWORKS_MAX: usize = 16;

/// The most addresses that are remembered of a host with a secret: one for each of its paths.
const SEEN_MAX: usize = 8;

impl From<ProofCommand> for Command {
    fn from(command: ProofCommand) -> Self {
        HostCommand::Proof(command).into()
    }
}

impl Command {
    /// Sets which volume operator has sent the attachments in this command, or `None` for an administrator.
    pub fn set_operator(&mut self, name: Option<&str>) {
        match self {
            Self::Batch(commands) => commands.iter_mut().for_each(|command| command.set_operator(name)),
            Self::Consented(command) => command.set_operator(name),
            Self::Host(HostCommand::Proof(ProofCommand::Attach { operator, .. })) => {
                *operator = name.map(str::to_owned);
            }
            _ => {}
        }
    }
}

impl ClusterMap {
    /// Returns the record of `host`, which is empty for most names.
    #[must_use]
    pub fn host_record(&self, host: &Nqn) -> HostRecord {
        self.hosts.get(host).cloned().unwrap_or_default()
    }

    /// Whether nothing proves that a machine which connects under the name `host` is that host.
    #[must_use]
    pub fn lacks_proof(&self, host: &Nqn) -> bool {
        let is_bound = self.hosts.get(host).is_some_and(|record| !record.from.is_empty());
        !self.has_secrets(host) && !is_bound && !is_proved_by_name(host)
    }

    /// Whether a new attachment of a host gets a proof.
    #[must_use]
    pub fn issues_proofs(&self) -> bool {
        self.supports(Feature::HostProofs) && self.security.phase == Phase::Required
    }

    /// Whether [`ProofCommand::Readmit`] lets `host` in again. A host with a TLS key would not connect without that
    /// key, and an adapter not without its secrets.
    #[must_use]
    pub fn can_readmit(&self, host: &Nqn) -> bool {
        let status = self.secrets.get(&Holder::Host(host.clone()));
        let is_lost = status.is_some_and(|status| {
            status.lost.contains(&Kind::Host) && !status.required.kinds.contains(&Kind::TlsPsk)
        });
        let record = self.hosts.get(host);
        let has_addresses = record.is_some_and(|record| !record.seen.is_empty() || !record.from.is_empty());
        is_lost && self.host_kind(host) == HostKind::Network && (has_addresses || is_proved_by_name(host))
    }

    /// Checks that a volume of `pool` does not come within reach of the volume operator that has created `host`.
    pub(super) fn check_creator(&self, host: &Nqn, pool: PoolId) -> Result<(), Refusal> {
        // Whatever its creator knows, a host with a key is reached only from the machine that has the key.
        let record = self.hosts.get(host).filter(|_| host.keyed_suffix().is_none());
        let Some(creator) = record.and_then(|record| record.creator.as_ref()) else {
            return Ok(());
        };
        if self.volumes_of(host).any(|volume| volume.pool == pool) {
            return Ok(());
        }
        Err(Refusal::Conflict(message!(
            "the credential `{creator}` has created host {host} and can pose as it, so it would reach this volume of \
             another pool; as an administrator, run `weft host secure {}` first",
            host
        )))
    }
}

/// What a command does to a host's secrets.
enum SecretStep {
    Keep,
    Issue(Secret),
    Drop,
}

impl ClusterState {
    /// Whether the volume operator with the credential `name` may read and change the proof of `host`.
    ///
    /// A host with a key passes to any credential that has the pools of all its volumes. So a driver keeps its hosts when
    /// its credential is replaced, and a secret alone opens nothing there.
    pub(super) fn has_say_over(&self, host: &Nqn, name: &str) -> bool {
        let Some(record) = self.map.hosts.get(host).filter(|record| record.creator.is_some()) else {
            return false;
        };
        let is_creator = record.creator.as_deref() == Some(name) && !record.is_disowned;
        let role = self.security.trust.credentials.get(name).map(|grant| &grant.role);
        let has_all_pools = matches!(role, Some(Role::VolumeOperator(pools))
            if self.map.volumes_of(host).all(|volume| pools.contains(&volume.pool)));
        if host.keyed_suffix().is_some() {
            is_creator || has_all_pools
        } else {
            is_creator && has_all_pools
        }
    }

    /// Records that the holder of a revoked credential still knows the secrets of the hosts that it has created. The
    /// caller says that the map changed.
    pub(crate) fn disown_hosts(&mut self, name: &str) {
        let version = MapVersion(self.map.version.0 + 1);
        let created = self
            .map
            .hosts
            .iter_mut()
            .filter(|(_, record)| record.creator.as_deref() == Some(name));
        for (host, record) in created {
            record.is_disowned = true;
            // The key of a Kubernetes node never leaves that node.
            let is_out_of_reach = host.as_str().starts_with(CSI_PREFIX) && host.keyed_suffix().is_some();
            let status = self.map.secrets.get_mut(&Holder::Host(host.clone()));
            if let Some(status) = status.filter(|status| status.lost.is_empty() && !is_out_of_reach) {
                status.exposed_at = Some(version);
            }
        }
    }

    pub(super) fn change_proofs(&mut self, command: ProofCommand) -> Result<Reply, Refusal> {
        if !self.map.issues_proofs() {
            return Err(invalid(
                "cluster",
                message!("it is open to everybody; run `weft security enable` first"),
            ));
        }
        match command {
            ProofCommand::Attach {
                volume,
                snapshot,
                host,
                proof,
                operator,
                shared,
            } => {
                if snapshot.is_none() {
                    self.admit_writer(volume, &host, shared)?;
                }
                self.attach(volume, snapshot, host, proof, operator)
            }
            ProofCommand::Secure { host, proof } => self.secure(host, proof),
            ProofCommand::Seen(sightings) => Ok(self.record_sightings(sightings)),
            ProofCommand::Readmit => self.readmit(),
        }
    }

    pub(crate) fn attach(
        &mut self,
        id: VolumeId,
        snapshot: Option<SnapshotId>,
        host: Nqn,
        proof: Proof,
        operator: Option<String>,
    ) -> Result<Reply, Refusal> {
        self.check_provable(&host, &proof)?;
        let volume = self.check_usable(id)?;
        let is_allowed = match snapshot {
            Some(snapshot) => self.ready_snapshot(id, snapshot)?.allowed_hosts.contains(&host),
            None => volume.allowed_hosts.contains(&host),
        };
        let before = self.map.host_record(&host);
        let attachments = self.map.volumes_of(&host).flat_map(|volume| volume.all_hosts());
        let others = attachments.filter(|other| **other == host).count() - usize::from(is_allowed);
        let usage = match (others, is_allowed) {
            (0, false) => Usage::Idle,
            (0, true) => Usage::OnlyHere,
            _ => Usage::Elsewhere,
        };
        let has_say = operator
            .as_ref()
            .is_some_and(|name| self.has_say_over(&host, name));
        let (mut record, step) = self.plan_proof(&host, &proof, operator, usage)?;
        if !is_allowed && !has_say && usage != Usage::Idle {
            // Two drivers may attach one machine. Each names the machine's addresses, and then neither may add any.
            let vouches = matches!(&proof, Proof::From(networks) if !self.map.has_secrets(&host)
                && !before.from.is_empty()
                && before.from.iter().all(|bound| networks.iter().any(|given| given.covers(*bound))));
            match self.map.check_creator(&host, volume.pool) {
                Err(_) if vouches => (record.creator, record.is_disowned) = (None, false),
                checked => checked?,
            }
        }
        let has_secret = match step {
            SecretStep::Keep => self.map.has_secrets(&host),
            SecretStep::Issue(_) => true,
            SecretStep::Drop => false,
        };
        if !has_secret && (!is_allowed || self.map.has_secrets(&host)) {
            self.map.check_secret_is_optional(&host)?;
        }
        let has_changed = self.store_proof(&host, record, step)?;
        match snapshot {
            _ if is_allowed => {}
            Some(snapshot) => self.snapshot_mut(id, snapshot).into_iter().for_each(|snapshot| {
                snapshot.allowed_hosts.insert(host.clone());
            }),
            None => drop(self.volume_mut(id)?.allowed_hosts.insert(host)),
        }
        Ok(self.reply_to_change(has_changed || !is_allowed))
    }

    /// Returns the record that an attachment leaves `host` with, and what becomes of the host's secret.
    fn plan_proof(
        &self,
        host: &Nqn,
        proof: &Proof,
        operator: Option<String>,
        usage: Usage,
    ) -> Result<(HostRecord, SecretStep), Refusal> {
        let known = self.map.host_record(host);
        let status = self.map.secrets.get(&Holder::Host(host.clone()));
        let is_bound = !known.from.is_empty();
        let is_new = status.is_none() && !is_bound && usage == Usage::Idle;
        let may_change = is_new || operator.as_ref().is_none_or(|name| self.has_say_over(host, name));
        // An administrator's own secrets stay until `weft host secret` removes them.
        if !may_change || status.is_some() && !known.is_issued {
            return Ok((known, SecretStep::Keep));
        }
        let fresh = HostRecord {
            creator: if is_new { operator } else { known.creator.clone() },
            is_disowned: known.is_disowned,
            ..HostRecord::default()
        };
        let step = if status.is_some() {
            SecretStep::Drop
        } else {
            SecretStep::Keep
        };
        let is_lost = status.is_some_and(|status| !status.lost.is_empty());
        // A host without a proof is connected from addresses and with options that nobody here knows.
        let is_unproved = status.is_none() && !is_bound && !known.is_declined && !is_new;
        Ok(match proof {
            Proof::Secret(secret) if is_new || is_lost && usage != Usage::Elsewhere => (
                HostRecord {
                    is_issued: true,
                    ..fresh
                },
                SecretStep::Issue(secret.clone()),
            ),
            Proof::Secret(_) => (known, SecretStep::Keep),
            Proof::From(_) if is_unproved => (known, SecretStep::Keep),
            Proof::From(networks) if usage != Usage::Elsewhere => (
                HostRecord {
                    from: networks.clone(),
                    ..fresh
                },
                step,
            ),
            // The host's other volumes keep the addresses that they are connected from.
            Proof::From(networks) if is_bound => {
                let from = &known.from | networks;
                check_networks(&from)?;
                (HostRecord { from, ..known }, SecretStep::Keep)
            }
            // Weft's own tools ask for this only if the machine can no longer prove a secret.
            Proof::From(networks) if host.keyed_suffix().is_some() => (
                HostRecord {
                    from: networks.clone(),
                    ..fresh
                },
                step,
            ),
            Proof::Declined if usage != Usage::Elsewhere || is_unproved => (
                HostRecord {
                    is_declined: true,
                    ..fresh
                },
                step,
            ),
            Proof::From(_) | Proof::Declined => (known, SecretStep::Keep),
        })
    }

    fn secure(&mut self, host: Nqn, proof: Proof) -> Result<Reply, Refusal> {
        self.check_provable(&host, &proof)?;
        if self.map.volumes_of(&host).next().is_none() {
            return Err(Refusal::Conflict(message!(
                "host {host} has no volume; it gets its proof from `weft volume attach`"
            )));
        }
        let holder = Holder::Host(host.clone());
        let status = self.map.secrets.get(&holder);
        if status.is_some_and(|status| status.required.kinds.iter().any(|kind| *kind != Kind::Host)) {
            return Err(Refusal::Conflict(message!(
                "host {host} has a controller secret or a TLS key; change its secrets with `weft host secret`"
            )));
        }
        let is_rotation = status.is_some_and(|status| status.lost.is_empty());
        let mut record = HostRecord::default();
        let step = match proof {
            Proof::Secret(secret) if is_rotation => {
                let change = SecretChange::Rotate([(Kind::Host, secret)].into());
                self.change_secrets(SecretCommand { holder, change })?;
                record = self.map.host_record(&host);
                SecretStep::Keep
            }
            Proof::Secret(secret) => {
                record.is_issued = true;
                SecretStep::Issue(secret)
            }
            Proof::From(networks) => {
                self.map.check_secret_is_optional(&host)?;
                record.from = networks;
                SecretStep::Drop
            }
            Proof::Declined => {
                self.map.check_secret_is_optional(&host)?;
                record.is_declined = true;
                SecretStep::Drop
            }
        };
        let has_changed = self.store_proof(&host, record, step)?;
        let reply = self.reply_to_change(has_changed);
        Ok(if is_rotation { Reply::Applied } else { reply })
    }

    fn record_sightings(&mut self, sightings: Vec<Sighting>) -> Reply {
        let mut has_changed = false;
        for Sighting {
            host,
            address,
            withdrawn_at,
        } in sightings
        {
            let mut record = self.map.host_record(&host);
            let status = self.map.secrets.get(&Holder::Host(host.clone()));
            if status.is_none_or(|status| status.withdrawn_at != withdrawn_at)
                || record.seen.contains(&address)
            {
                continue;
            }
            record.seen.push(address);
            record.seen.drain(..record.seen.len().saturating_sub(SEEN_MAX));
            has_changed |= self.set_host_record(&host, record);
        }
        self.reply_to_change(has_changed)
    }

    fn readmit(&mut self) -> Result<Reply, Refusal> {
        let hosts = self.map.secrets.keys().filter_map(|holder| match holder {
            Holder::Host(host) if self.map.can_readmit(host) => Some(host.clone()),
            _ => None,
        });
        let hosts = Vec::from_iter(hosts);
        if self.map.requires_host_secrets && !hosts.is_empty() {
            return Err(Refusal::Conflict(message!(
                "this cluster requires a secret of every host; store the secrets again with `weft host secret import`, \
                 or run `weft security set --require-host-secrets off` first"
            )));
        }
        for host in &hosts {
            let known = self.map.host_record(host);
            let record = HostRecord {
                from: if known.seen.is_empty() {
                    known.from
                } else {
                    known.seen.into_iter().collect()
                },
                creator: known.creator,
                is_disowned: known.is_disowned,
                is_readmitted: true,
                ..HostRecord::default()
            };
            self.store_proof(host, record, SecretStep::Drop)?;
        }
        Ok(self.reply_to_change(!hosts.is_empty()))
    }

    fn check_provable(&self, host: &Nqn, proof: &Proof) -> Result<(), Refusal> {
        self.check_host(host)?;
        if self.map.host_kind(host) != HostKind::Network {
            return Err(invalid(
                "host NQN",
                format!("{host} is reserved for a guest or an adapter's attachment"),
            ));
        }
        match proof {
            Proof::From(networks) => check_networks(networks),
            Proof::Secret(_) | Proof::Declined => Ok(()),
        }
    }

    /// Returns whether anything has changed. The caller says that the map changed.
    fn store_proof(&mut self, host: &Nqn, record: HostRecord, step: SecretStep) -> Result<bool, Refusal> {
        let holder = Holder::Host(host.clone());
        let has_other_secrets = match step {
            SecretStep::Keep => false,
            SecretStep::Issue(secret) => self
                .reset_secrets(holder, [(Kind::Host, secret)].into())
                .map(|()| true)?,
            SecretStep::Drop => self.drop_secrets(&holder),
        };
        Ok(self.set_host_record(host, record) || has_other_secrets)
    }

    /// Returns whether the record differs from the former one. The caller says that the map changed.
    pub(crate) fn set_host_record(&mut self, host: &Nqn, record: HostRecord) -> bool {
        if is_default(&record) {
            return self.map.hosts.remove(host).is_some();
        }
        self.map.hosts.insert(host.clone(), record.clone()) != Some(record)
    }

    /// Drops the proof of a host that has lost its last volume, unless an administrator has given the host that proof by
    /// hand. The host has stored it then, and may be attached again. The caller says that the map changed.
    pub(super) fn forget_proof(&mut self, host: &Nqn) {
        let Some(record) = self.map.hosts.get(host).cloned() else {
            return;
        };
        let holder = Holder::Host(host.clone());
        let status = self.map.secrets.get(&holder);
        let is_worthless =
            status.is_some_and(|status| status.exposed_at.is_some() || !status.lost.is_empty());
        let is_automatic = record.creator.is_some() || host.keyed_suffix().is_some();
        if record.is_issued && (is_automatic || is_worthless) {
            self.drop_secrets(&holder);
        }
        if is_automatic
            || record.is_declined
            || record.is_readmitted
            || !self.map.has_secrets(host) && record.from.is_empty()
        {
            self.map.hosts.remove(host);
        }
    }
}

/// Which volumes and snapshots a host has when it is attached.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Usage {
    Idle,
    OnlyHere,
    Elsewhere,
}

fn check_networks(networks: &BTreeSet<Network>) -> Result<(), Refusal> {
    if (1..=NETWORKS_MAX).contains(&networks.len()) {
        return Ok(());
    }
    let reason = message!(
        "the host would have {}, expected 1 to {NETWORKS_MAX}; name a network instead, or set them anew with `weft host secure`",
        networks.len()
    );
    Err(invalid("addresses", &reason))
}
