//! How secrets change.

use std::collections::BTreeMap;

use weft_proto::id::{DriveId, MapVersion};

use super::{DH_GROUP_DEFAULT, HOLDERS_MAX, list};
use crate::command::hosts::{Secret, SecretChange, SecretCommand, SecretSet};
use crate::map::DriveState;
use crate::map::hosts::{Holder, HostRecord, Kind, Kinds, Requirement, SecretStatus};
use crate::replay::OldFeature;
use crate::state::trust::Held;
use crate::{ClusterState, Feature, Refusal, Reply, invalid};

/// More than either format needs, which is 103 bytes.
const SECRET_BYTES_MAX: usize = 128;
/// A host name and a port.
const ADDRESS_BYTES_MAX: usize = 260;
/// The DHgID of ffdhe8192.
const DH_GROUP_MAX: u8 = 5;

/// One holder's part of the state, while it is being changed.
#[derive(Clone, PartialEq)]
struct Entry {
    required: Requirement,
    current: SecretSet,
    previous: SecretSet,
}

impl Entry {
    fn new(required: Requirement) -> Self {
        Self {
            required,
            current: SecretSet::new(),
            previous: SecretSet::new(),
        }
    }

    fn empty() -> Self {
        Self::new(Requirement {
            kinds: Kinds::new(),
            dh_group: DH_GROUP_DEFAULT,
        })
    }

    fn all(&self) -> Vec<Secret> {
        self.current
            .values()
            .chain(self.previous.values())
            .cloned()
            .collect()
    }

    /// Returns the secrets that were valid before the rotation.
    fn former(&self) -> Vec<Secret> {
        let mut former = self.current.clone();
        former.extend(self.previous.clone());
        former.into_values().collect()
    }

    /// Returns the stored secrets that `secrets` would replace.
    fn replaced_by(&self, secrets: &SecretSet) -> SecretSet {
        let mut replaced = self.current.clone();
        replaced.retain(|kind, old| secrets.get(kind).is_some_and(|new| new != old));
        replaced
    }

    /// Whether a secret that proved the host `before` is invalid now, while the host still has to prove one of its kind.
    fn withdraws_from(&self, before: &Self) -> bool {
        let was_valid = before.current.iter().chain(&before.previous);
        was_valid
            .filter(|(kind, _)| **kind != Kind::Controller && self.required.kinds.contains(kind))
            .any(|(kind, secret)| {
                self.current.get(kind) != Some(secret) && self.previous.get(kind) != Some(secret)
            })
    }

    fn change(&mut self, holder: &Holder, change: SecretChange) -> Result<(), Refusal> {
        let refuse = |reason: String| Err(invalid("secrets", format!("{holder} {reason}")));
        match change {
            SecretChange::Set {
                secrets,
                replace,
                dh_group,
            } => {
                let replaced = self.replaced_by(&secrets);
                if !replaced.is_empty() {
                    if !replace {
                        let kinds = list(replaced.keys());
                        return refuse(format!(
                            "already has another {kinds}; rotate it, or replace it at once"
                        ));
                    }
                    self.previous.clear();
                }
                self.required.kinds.extend(secrets.keys());
                self.required.dh_group = dh_group.unwrap_or(self.required.dh_group);
                self.current.extend(secrets);
            }
            SecretChange::Rotate(secrets) => {
                if let Some(kind) = secrets.keys().find(|kind| !self.current.contains_key(kind)) {
                    return refuse(format!("has no {kind} to rotate; set one first"));
                }
                let replaced = self.replaced_by(&secrets);
                if replaced.is_empty() {
                    return Ok(());
                }
                if !self.previous.is_empty() {
                    return refuse("is in a rotation already; finish or cancel that first".into());
                }
                // A controller tells by the host secret which controller secret the host expects.
                if replaced.contains_key(&Kind::Controller) && !replaced.contains_key(&Kind::Host) {
                    return refuse("needs a new host secret along with a new controller secret".into());
                }
                self.previous = replaced;
                self.current.extend(secrets);
            }
            SecretChange::FinishRotation => self.previous.clear(),
            SecretChange::CancelRotation => self.current.append(&mut self.previous),
            SecretChange::Remove(kinds) => {
                self.required.kinds.retain(|kind| !kinds.contains(kind));
                self.current.retain(|kind, _| !kinds.contains(kind));
                self.previous.retain(|kind, _| !kinds.contains(kind));
            }
        }
        self.check(holder).or_else(|reason| refuse(reason.into()))
    }

    fn check(&self, holder: &Holder) -> Result<(), &'static str> {
        let has = |kind| self.required.kinds.contains(&kind);
        let host = self.current.get(&Kind::Host);
        if has(Kind::Controller) && !has(Kind::Host) {
            return Err("cannot have a controller secret without a host secret");
        }
        if host.is_some() && host == self.current.get(&Kind::Controller) {
            return Err("needs a controller secret that differs from its host secret");
        }
        if self.required.dh_group > DH_GROUP_MAX {
            return Err("cannot use an unknown DH group");
        }
        if let Holder::Target { address, .. } = holder {
            if has(Kind::TlsPsk) {
                return Err("cannot have a TLS PSK, because agents do not use TLS with external drives");
            }
            if address.len() > ADDRESS_BYTES_MAX {
                return Err("needs an address of at most 260 bytes");
            }
        }
        let is_well_formed = self.current.iter().all(|(kind, secret)| {
            let prefix = if *kind == Kind::TlsPsk {
                "NVMeTLSkey-1:"
            } else {
                "DHHC-1:"
            };
            // Clients put the text into shell commands.
            let is_plain = |c: char| c.is_ascii_alphanumeric() || "-:+/=".contains(c);
            let text = secret.expose();
            text.starts_with(prefix) && text.len() <= SECRET_BYTES_MAX && text.chars().all(is_plain)
        });
        is_well_formed
            .then_some(())
            .ok_or("needs secrets in the formats of nvme-cli")
    }
}

impl ClusterState {
    pub(crate) fn change_secrets(&mut self, command: SecretCommand) -> Result<Reply, Refusal> {
        let SecretCommand { holder, change } = command;
        let before = match (self.map.secrets.get(&holder), self.secrets.get(&holder)) {
            (Some(status), Some(held)) => Entry {
                required: status.required.clone(),
                current: held.current.clone(),
                previous: held.previous.clone(),
            },
            _ => Entry::empty(),
        };
        let mut entry = before.clone();
        entry.change(&holder, change)?;
        let is_new = before.required.kinds.is_empty();
        if entry == before || is_new && entry.required.kinds.is_empty() {
            return Ok(Reply::Unchanged);
        }
        if let Holder::Host(host) = &holder
            && self.map.requires_host_secrets
            && entry.required.kinds.is_empty()
            && self.map.volumes_of(host).next().is_some()
        {
            let reason = format!("{holder} is attached, and this cluster requires a secret; detach it first");
            return Err(invalid("secrets", &reason));
        }
        let counted = self.secrets.keys().filter(|known| self.map.is_in_catalog(known));
        if is_new && self.map.is_in_catalog(&holder) && counted.count() >= HOLDERS_MAX {
            let reason = format!("at most {HOLDERS_MAX} hosts and targets can have them; remove unused ones");
            return Err(invalid("secrets", &reason));
        }
        let withdraws = entry.withdraws_from(&before) && self.map.has(OldFeature::Withdrawals);
        let exposed_at = self.map.secrets.get(&holder).and_then(|status| {
            // During a rotation, a removed node has known the new secrets only if they are older than the removal.
            let is_rotation_later = status.exposed_at < Some(status.version) && !before.previous.is_empty();
            let known = if is_rotation_later {
                before.former()
            } else {
                before.all()
            };
            let is_valid = |secret: &Secret| entry.all().contains(secret);
            status.exposed_at.filter(|_| known.iter().any(is_valid))
        });
        let is_gone = entry.required.kinds.is_empty();
        let has_new = !entry.current.values().all(|secret| before.all().contains(secret));
        let is_replaced = entry.previous.is_empty() && has_new;
        let ends_rotation =
            !before.previous.is_empty() && entry.previous.is_empty() && entry.current == before.current;
        self.store_secrets(holder.clone(), entry);
        if let Some(status) = self.map.secrets.get_mut(&holder) {
            status.exposed_at = exposed_at;
        }
        if let Holder::Host(host) = &holder {
            let mut record = self.map.host_record(host);
            // Weft's own tools need the secrets of a host with a key, also those that an administrator has chosen.
            let has_key = host.keyed_suffix().is_some();
            record.is_disowned |= has_new && !has_key && record.creator.is_some();
            if ends_rotation && !has_key {
                (record.creator, record.is_disowned) = (None, false);
            }
            if withdraws || is_gone {
                record.seen.clear();
            }
            if is_replaced || is_gone {
                // An administrator has chosen these secrets, so they are not the creator's to read or to drop.
                let creator = record.creator.filter(|_| !record.from.is_empty() && is_gone);
                record = HostRecord {
                    is_disowned: record.is_disowned && creator.is_some(),
                    creator,
                    from: record.from,
                    seen: record.seen,
                    ..HostRecord::default()
                };
            }
            self.set_host_record(host, record);
        }
        if let Holder::Host(host) = &holder
            && let Some(status) = self.map.secrets.get_mut(&holder).filter(|_| withdraws)
        {
            status.withdrawn_at = Some(status.version);
            self.begin_withdrawals_of(host);
        }
        Ok(self.reply_to_change(true))
    }

    /// Gives `holder` exactly these secrets. The caller says that the map changed.
    pub(crate) fn reset_secrets(&mut self, holder: Holder, secrets: SecretSet) -> Result<(), Refusal> {
        let mut entry = Entry::empty();
        let change = SecretChange::Set {
            secrets,
            replace: false,
            dh_group: None,
        };
        entry.change(&holder, change)?;
        self.store_secrets(holder, entry);
        Ok(())
    }

    /// The caller says that the map changed.
    fn store_secrets(&mut self, holder: Holder, entry: Entry) {
        let Entry {
            required,
            current,
            previous,
        } = entry;
        if required.kinds.is_empty() {
            self.drop_secrets(&holder);
            return;
        }
        let version = MapVersion(self.map.version.0 + 1);
        let lost = required.kinds.iter().filter(|kind| !current.contains_key(kind));
        let status = SecretStatus {
            lost: lost.copied().collect(),
            rotating: previous.keys().copied().collect(),
            required,
            version,
            withdrawn_at: self
                .map
                .secrets
                .get(&holder)
                .and_then(|former| former.withdrawn_at),
            exposed_at: None,
        };
        self.map.secrets.insert(holder.clone(), status);
        let held = Held {
            current,
            previous,
            version,
        };
        self.secrets.insert(holder, held);
    }

    /// Returns whether `holder` had secrets. The caller says that the map changed.
    pub(crate) fn drop_secrets(&mut self, holder: &Holder) -> bool {
        self.secrets.remove(holder);
        self.map.secrets.remove(holder).is_some()
    }

    /// Records that a node has left with what every agent knows: the secrets and the cluster key. The caller says that the
    /// map changed.
    pub(crate) fn expose_secrets(&mut self) {
        // In an open cluster anybody can read them.
        if !self.map.supports(Feature::ExposedSecrets) || self.map.security.is_open() {
            return;
        }
        let version = MapVersion(self.map.version.0 + 1);
        let known = self
            .map
            .secrets
            .values_mut()
            .filter(|status| status.lost != status.required.kinds);
        known.for_each(|status| status.exposed_at = Some(version));
        self.map.exposed_cluster_key.clone_from(&self.map.cluster_key);
        self.history.head.notifications.expose_secrets();
        self.touched.history = true;
        let idle = Vec::from_iter(self.map.hosts.keys().cloned());
        self.forget_hosts(&idle);
    }

    /// Restores what the drives say about who has to authenticate. The secrets themselves are lost. The caller says
    /// that the map changed.
    pub(crate) fn restore_requirements(&mut self, requirements: BTreeMap<Holder, Requirement>) {
        for (holder, required) in requirements {
            if self.map.has(OldFeature::HostSecrets) && !self.secrets.contains_key(&holder) {
                self.store_secrets(holder, Entry::new(required));
            }
        }
    }

    /// Drops the secrets of a removed drive's target if it has no other drives. The caller says that the map changed.
    pub(crate) fn forget_target_of(&mut self, removed: DriveId) {
        let drives = &self.map.drives;
        let Some(target) = drives
            .get(&removed)
            .and_then(|drive| Holder::of_drive(&drive.home))
        else {
            return;
        };
        let mut remaining = drives.values().filter(|drive| drive.state != DriveState::Removed);
        if remaining.all(|drive| Holder::of_drive(&drive.home).as_ref() != Some(&target)) {
            self.drop_secrets(&target);
        }
    }
}
