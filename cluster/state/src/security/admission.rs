//! What the leader does with a command that a role may propose: it bounds what volume operators create, and tells `apply` who
//! has sent the command ([`super::authors`]). Holds and QoS limits carry their author in the form of level 7.

#[cfg(test)]
mod tests;

use weft_message::message;
use weft_proto::id::PoolId;
use weft_proto::nqn::Nqn;

use crate::command::NewVolume;
use crate::command::hosts::{HostCommand, ProofCommand};
use crate::command::security::Role;
use crate::command::services::{FillCommand, HoldCommand, ServiceCommand};
use crate::map::Volume;
use crate::map::qos::PartialQos;
use crate::model::Operation;
use crate::replay::OldFeature;
use crate::{ClusterMap, Command, Refusal};

/// Hosts that a volume operator can attach to one volume and its snapshots: one on each server of the largest cluster.
pub const HOSTS_PER_VOLUME_MAX: usize = 1024;

/// Volumes that a volume operator can have in a pool, for each node of the cluster. Guessed.
pub const VOLUMES_PER_NODE_MAX: usize = 1024;

/// Attachments that a volume operator can have in a pool, for each node of the cluster. Guessed.
pub const ATTACHMENTS_PER_NODE_MAX: usize = 4 * VOLUMES_PER_NODE_MAX;

/// What one command adds to a pool.
struct Growth<'a> {
    pool: PoolId,
    /// The volume that gets the hosts, or `None` for a new one.
    volume: Option<&'a Volume>,
    hosts: usize,
}

impl ClusterMap {
    /// Returns the command that is committed when `role` proposes `command`.
    ///
    /// # Errors
    /// A volume operator has reached a limit. Commands in flight are not counted, so it can exceed one by those. Or a
    /// volume operator would cut a pool's trash period short.
    pub fn admit(&self, role: &Role, command: Command) -> Result<Command, Refusal> {
        if matches!(role, Role::VolumeOperator(_)) {
            self.check_growth(&command)?;
            self.check_trash_is_kept(&command)?;
        }
        let admitted = |command| self.as_from(role, command).authored(role, self);
        Ok(match command {
            Command::Batch(commands) => Command::Batch(commands.into_iter().map(admitted).collect()),
            command => admitted(command),
        })
    }

    /// Checks that `command` deletes no volume for good that its pool's trash should keep.
    fn check_trash_is_kept(&self, command: &Command) -> Result<(), Refusal> {
        let id = match command {
            Command::Batch(commands) => {
                return commands.iter().try_for_each(|own| self.check_trash_is_kept(own));
            }
            Command::DeleteVolume { volume } | Command::Service(ServiceCommand::Purge { volume }) => volume,
            _ => return Ok(()),
        };
        let is_kept = |volume: &&Volume| match volume.services.deletion() {
            Some(trashed) => volume.allows(Operation::Untrash) && !self.has_reached(trashed.retained_until()),
            None => {
                let pool = self.pools.get(&volume.pool);
                volume.allows(Operation::Trash) && pool.is_some_and(|pool| pool.trash_seconds > 0)
            }
        };
        match self.volumes.get(id).filter(is_kept) {
            Some(volume) => Err(Refusal::Conflict(message!(
                "the pool's trash keeps volume {} for its period, and only an administrator can purge it earlier",
                volume.name
            ))),
            None => Ok(()),
        }
    }

    fn as_from(&self, role: &Role, mut command: Command) -> Command {
        if let Command::Service(ServiceCommand::Hold(
            HoldCommand::Add { by_administrator, .. } | HoldCommand::Remove { by_administrator, .. },
        )) = &mut command
        {
            *by_administrator = *role == Role::Administrator;
        }
        if *role != Role::Administrator {
            // A refusal would tell whether the offered secret is the right one.
            return match command {
                Command::Secret(_) => Command::Batch(Vec::new()),
                command => command,
            };
        }
        let (volume, change) = match command {
            _ if !self.has(OldFeature::QosCeilings) => return command,
            Command::Service(ServiceCommand::ChangeQos {
                volume,
                max_iops,
                max_bytes_per_second,
                burst_ms,
                weight,
            }) => {
                let change = PartialQos {
                    max_iops,
                    max_bytes_per_second,
                    burst_ms,
                    weight,
                };
                (volume, change)
            }
            // Released clients send all values, also those that the administrator has not named.
            Command::Service(ServiceCommand::SetQos { volume, qos }) => {
                let old = self.volumes.get(&volume).map(|known| known.services.qos);
                (volume, PartialQos::between(old.unwrap_or_default(), qos))
            }
            command => return command,
        };
        ServiceCommand::SetQosCeiling { volume, change }.into()
    }

    fn growth(&self, command: &Command) -> Option<Growth<'_>> {
        let created = |new: &NewVolume| {
            // A repetition adds nothing, and must get its reply.
            self.volume_named(&new.name).is_none().then_some(Growth {
                pool: new.pool,
                volume: None,
                hosts: new.allowed_hosts.len(),
            })
        };
        let attached = |volume, is_known: &dyn Fn(&Volume) -> bool| {
            let volume = self.volumes.get(volume).filter(|volume| !is_known(volume))?;
            Some(Growth {
                pool: volume.pool,
                volume: Some(volume),
                hosts: 1,
            })
        };
        let has_reader = |volume: &Volume, snapshot, host: &Nqn| {
            let snapshot = volume.services.snapshots.get(snapshot);
            snapshot.is_some_and(|snapshot| snapshot.allowed_hosts.contains(host))
        };
        match command {
            Command::CreateVolume(new) => created(new),
            Command::Service(
                ServiceCommand::CreateEncrypted { new, .. }
                | ServiceCommand::Clone { new, .. }
                | ServiceCommand::Fill(FillCommand::Begin { new, .. }),
            ) => created(new),
            Command::AllowHost { volume, host, .. }
            | Command::Host(
                HostCommand::AllowAdapter { volume, host, .. }
                | HostCommand::Proof(ProofCommand::Attach {
                    volume,
                    snapshot: None,
                    host,
                    ..
                }),
            ) => attached(volume, &|volume| volume.allowed_hosts.contains(host)),
            Command::Service(ServiceCommand::SetSnapshotHost {
                volume,
                snapshot,
                host,
                allowed: true,
            })
            | Command::Host(HostCommand::Proof(ProofCommand::Attach {
                volume,
                snapshot: Some(snapshot),
                host,
                ..
            })) => attached(volume, &|volume| has_reader(volume, snapshot, host)),
            _ => None,
        }
    }

    /// Counts all that a batch adds against each of its volumes and pools.
    fn check_growth(&self, command: &Command) -> Result<(), Refusal> {
        let commands = match command {
            Command::Batch(commands) => commands,
            command => std::slice::from_ref(command),
        };
        let growths = Vec::from_iter(commands.iter().filter_map(|command| self.growth(command)));
        let new_hosts: usize = growths.iter().map(|growth| growth.hosts).sum();
        let new_volumes = growths.iter().filter(|growth| growth.volume.is_none()).count();
        for growth in &growths {
            let hosts = growth.volume.map_or(0, |volume| volume.all_hosts().count());
            if hosts + new_hosts > HOSTS_PER_VOLUME_MAX {
                return Err(Refusal::Conflict(message!(
                    "a volume operator can attach at most {HOSTS_PER_VOLUME_MAX} hosts to a volume and its \
                     snapshots; detach some"
                )));
            }
        }
        let pools = self.pools.values();
        for pool in pools.filter(|pool| growths.iter().any(|growth| growth.pool == pool.id)) {
            let volumes = self.volumes.values().filter(|volume| volume.pool == pool.id);
            let hosts = volumes.clone().flat_map(Volume::all_hosts).count();
            for (what, present, added, per_node, remedy) in [
                (
                    "volumes",
                    volumes.count(),
                    new_volumes,
                    VOLUMES_PER_NODE_MAX,
                    "delete some, and have an administrator purge the trash",
                ),
                (
                    "attachments",
                    hosts,
                    new_hosts,
                    ATTACHMENTS_PER_NODE_MAX,
                    "detach some",
                ),
            ] {
                let max = per_node * self.nodes.len();
                if added > 0 && present + added > max {
                    return Err(Refusal::Conflict(message!(
                        "pool {} has {present} {what}, and a volume operator can have {max} there ({per_node} for \
                         each node); {remedy}",
                        pool.name
                    )));
                }
            }
        }
        Ok(())
    }
}
