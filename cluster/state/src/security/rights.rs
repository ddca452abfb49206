//! Which commands each role may propose, and what it may see of the map. A command that is not listed is refused.

use std::collections::BTreeSet;

use weft_proto::id::{DriveId, Epoch, HostId, IncarnationId, NodeId, PoolId, VolumeId};

use crate::command::drives::{HealCommand, ScanSetCommand};
use crate::command::hosts::{HostCommand, ProofCommand, SecretChange, SecretCommand};
use crate::command::nodes::FitnessCommand;
use crate::command::pools::SpaceCommand;
use crate::command::recovery::{RecoveryCommand, SalvageCommand};
use crate::command::security::{Role, SecurityCommand};
use crate::command::services::{Acts, BackupCommand, FillCommand, ServiceCommand};
use crate::command::shares::{ShareChange, ShareCommand};
use crate::command::{DriveCommand, NewVolume};
use crate::map::hosts::Holder;
use crate::map::{DriveHome, Origin, Volume};
use crate::{ClusterMap, Command};

impl ClusterMap {
    /// Whether the agent of `node` may propose `command`: it must be an agent's command, in that node's own name.
    #[must_use]
    pub fn node_may(&self, node: NodeId, command: &Command) -> bool {
        let is_own = |incarnation: &IncarnationId| self.is_incarnation_of(node, *incarnation);
        let owns = |volume: &VolumeId, epoch: &Epoch| self.may_act_as_owner(node, *volume, *epoch);
        let serves = |home: &DriveHome| !matches!(home, DriveHome::Node(other) if *other != node);
        let serves_drive = |drive: &DriveId| self.drives.get(drive).is_none_or(|drive| serves(&drive.home));
        match command {
            Command::Batch(commands) => commands.iter().all(|command| self.node_may(node, command)),
            Command::UpdateNode { node: named, update } => {
                *named == node && self.nodes.get(named).is_none_or(|own| own.name == update.name)
            }
            Command::StartIncarnation { node: named, .. }
            | Command::Security(
                SecurityCommand::Enroll { node: named, .. }
                | SecurityCommand::Confirm { node: named, .. }
                | SecurityCommand::SetAddresses { node: named, .. },
            ) => *named == node,
            Command::BeginTakeover {
                node: named,
                incarnation,
                ..
            } => *named == node && is_own(incarnation),
            Command::MarkDead { incarnation }
            | Command::Fitness(FitnessCommand::AnnounceStop { incarnation })
            | Command::RecordRegistrations { incarnation, .. }
            | Command::SetFabricEndpoints { by: incarnation, .. }
            | Command::Heal(HealCommand::ReleaseQuarantine { incarnation, .. })
            | Command::Drive(
                DriveCommand::Claim { by: incarnation, .. }
                | DriveCommand::Release { by: incarnation, .. }
                | DriveCommand::FinishDeallocation { by: incarnation, .. },
            ) => is_own(incarnation),
            Command::Drive(DriveCommand::BeginDeallocation { drive, by, .. }) => {
                is_own(by) && serves_drive(drive)
            }
            // It only reads the mark, which a server does before it claims a moved drive.
            Command::Drive(DriveCommand::RecordWriteMark { mark: 0, .. }) => true,
            Command::AddDrive(drive) => serves(&drive.home),
            Command::SetDriveState { drive, .. }
            | Command::ScanSet(
                ScanSetCommand::Prepare { drive, .. } | ScanSetCommand::Confirm { drive, .. },
            )
            | Command::Drive(
                DriveCommand::Grow { drive, .. }
                | DriveCommand::SetMedia { drive, .. }
                | DriveCommand::SetArray { drive, .. }
                | DriveCommand::RecordWriteMark { drive, .. }
                | DriveCommand::SetOutdated { drive, .. },
            ) => serves_drive(drive),
            // Observations of drives and hosts, which every agent uses or serves.
            Command::RecordFenced { .. }
            | Command::Host(HostCommand::Proof(ProofCommand::Seen(_)))
            | Command::ScanSet(ScanSetCommand::Request { .. })
            | Command::Heal(HealCommand::RecordDriveErrors { .. })
            | Command::Recovery(RecoveryCommand::CheckMarks(_))
            | Command::Drive(DriveCommand::CheckRecovery { .. } | DriveCommand::CheckRebuild { .. }) => true,
            Command::FinishDelete { volume, epoch, .. }
            | Command::GrantBands { volume, epoch, .. }
            | Command::ReturnBands { volume, epoch, .. }
            | Command::Space(SpaceCommand::ReleaseBands { volume, epoch, .. })
            | Command::InstallReplacement { volume, epoch, .. }
            | Command::ReturnReplacement { volume, epoch, .. }
            | Command::Handover { volume, epoch, .. }
            | Command::Surrender { volume, epoch, .. }
            | Command::ConfirmWithdrawal { volume, epoch, .. }
            | Command::RecordScrub { volume, epoch, .. }
            | Command::Salvage(
                SalvageCommand::Complete { volume, epoch, .. }
                | SalvageCommand::RecordLoss { volume, epoch, .. },
            ) => owns(volume, epoch),
            // An owner starts a pass when a read has met damage that cannot be repaired.
            Command::StartScrub {
                volume,
                by: Origin::Automatic,
                ..
            } => self
                .volumes
                .get(volume)
                .is_none_or(|found| owns(volume, &found.epoch)),
            Command::GrantReplacement { request, .. } => owns(&request.volume, &request.epoch),
            Command::PublishRoot { update } | Command::FinishTakeover { update, .. } => {
                owns(&update.volume, &update.epoch)
            }
            Command::Notify(command) => command.is_agents(),
            Command::Share(command) => self.share_server_may(node, command),
            Command::Service(ServiceCommand::Hold(command)) => self.runner_may(node, command),
            Command::Service(ServiceCommand::Replication(command)) => {
                self.replication_runner_may(node, command)
            }
            Command::Service(ServiceCommand::Backup(BackupCommand::Record { runner, .. })) => *runner == node,
            Command::Service(command) => {
                matches!(command.acts(), Acts::AsOwner(volume, epoch) if owns(&volume, &epoch))
            }
            Command::RequestMove { volume, .. } => {
                let volume = self.volumes.get(volume);
                volume.is_none_or(|volume| owns(&volume.id, &volume.epoch))
            }
            _ => false,
        }
    }

    /// Whether `incarnation` is one of `node`, or unknown. `apply` tells the sender of an unknown one that it is dead.
    #[must_use]
    pub fn is_incarnation_of(&self, node: NodeId, incarnation: IncarnationId) -> bool {
        let known = self.incarnations.get(&incarnation);
        known.is_none_or(|known| known.node == node)
    }

    /// Whether `node` owns `volume` at `epoch`, or that epoch is over. `apply` tells a former owner that it is stale.
    #[must_use]
    pub fn may_act_as_owner(&self, node: NodeId, volume: VolumeId, epoch: Epoch) -> bool {
        self.volumes.get(&volume).is_none_or(|volume| {
            epoch < volume.epoch || volume.phase.owner().is_some_and(|owner| owner.node == node)
        })
    }

    /// Whether the holder of a credential with `role` may propose `command`.
    #[must_use]
    pub fn role_may(&self, role: &Role, command: &Command) -> bool {
        match (role, command) {
            (Role::ReadOnly, _) => false,
            (_, Command::Batch(commands)) => commands.iter().all(|command| self.role_may(role, command)),
            (_, Command::Consented(command)) => self.role_may(role, command),
            (Role::VolumeOperator(pools), _) => self.is_volume_command_in(pools, command),
            (Role::Administrator, _) => is_administrators(command),
        }
    }

    fn is_volume_command_in(&self, pools: &BTreeSet<PoolId>, command: &Command) -> bool {
        let may_create = |volume: &NewVolume| {
            // Another name would let it take the place of a subsystem that is not its own.
            let own = self
                .cluster
                .as_ref()
                .map(|cluster| format!("nqn.2026-11.io.weft:{}:volume:{}", cluster.id, volume.name));
            pools.contains(&volume.pool) && Some(volume.subnqn.as_str()) == own.as_deref()
        };
        let is_own = |volume: &VolumeId| {
            let known = self.volumes.get(volume);
            // An ID above all that exist could be that of a volume which is being created.
            let is_deleted = || {
                self.volumes
                    .last_key_value()
                    .is_some_and(|(last, _)| volume < last)
            };
            known.map_or_else(is_deleted, |volume| pools.contains(&volume.pool))
        };
        match command {
            Command::CreateVolume(volume) => may_create(volume),
            Command::Service(
                ServiceCommand::CreateEncrypted { new, .. }
                | ServiceCommand::Fill(FillCommand::Begin { new, .. }),
            ) => may_create(new),
            // An address could be that of any machine in the servers' networks, so only an administrator sets one.
            Command::Share(ShareCommand {
                volume,
                change:
                    ShareChange::Allow(_)
                    | ShareChange::Deny(_)
                    | ShareChange::SetStopped(_)
                    | ShareChange::Move { .. },
            }) => is_own(volume),
            Command::Service(ServiceCommand::Clone { volume, new, .. }) => is_own(volume) && may_create(new),
            Command::Service(command) => {
                matches!(command.acts(), Acts::OnVolumes(volumes) if volumes.iter().all(is_own))
            }
            // It cannot see which hosts have secrets, so it may offer those that a host has. `admit` drops the command.
            Command::Secret(SecretCommand {
                holder,
                change:
                    SecretChange::Set {
                        secrets,
                        replace: false,
                        dh_group: None,
                    },
            }) => self.secrets.get(holder).is_some_and(|status| {
                let is_held = |kind| status.required.kinds.contains(kind) && !status.lost.contains(kind);
                secrets.keys().all(is_held)
            }),
            Command::Host(
                HostCommand::AllowAdapter { volume, .. }
                | HostCommand::SecureAdapter { volume, .. }
                | HostCommand::Proof(ProofCommand::Attach { volume, .. }),
            )
            | Command::ResizeVolume { volume, .. }
            | Command::RenameVolume { volume, .. }
            | Command::DeleteVolume { volume }
            | Command::AllowHost { volume, .. }
            | Command::DisallowHost { volume, .. }
            | Command::SetPresentation { volume, .. }
            | Command::Present { volume, .. }
            | Command::RequestMove { volume, .. }
            | Command::SetPin { volume, .. } => is_own(volume),
            _ => false,
        }
    }

    /// Returns the map as the holder of a credential gets it: without the keys for headers and fencing, and for a volume
    /// operator without the volumes of other pools and their hosts.
    #[must_use]
    pub fn as_seen_by(mut self, role: &Role) -> Self {
        if let Some(cluster) = &mut self.cluster {
            cluster.authentication_key = [0; 32];
            (cluster.fencing_host_id, cluster.fencing_key) = (HostId([0; 16]), 0);
        }
        for incarnation in self.incarnations.values_mut() {
            (incarnation.host_id, incarnation.key) = (HostId([0; 16]), 0);
        }
        if let Role::VolumeOperator(pools) = role {
            // Their errors may name any volume.
            self.repositories.clear();
            self.adapters.clear();
            self.peers.clear();
            self.pools.retain(|pool, _| pools.contains(pool));
            self.volumes.retain(|_, volume| pools.contains(&volume.pool));
            let labels = self.volumes.values().map(|volume| &volume.services.labels);
            self.selections
                .retain(|selector, _| labels.clone().any(|labels| selector.matches(labels)));
            let hosts: BTreeSet<_> = self.volumes.values().flat_map(Volume::all_hosts).collect();
            self.secrets.retain(|holder, _| match holder {
                Holder::Host(host) => hosts.contains(host),
                Holder::Target { .. } => true,
            });
            self.hosts.retain(|host, _| hosts.contains(host));
        }
        self
    }
}

impl Command {
    /// Whether a caller without a certificate may propose this while none is required. It must not gain a credential.
    #[must_use]
    pub fn is_open_to_all(&self) -> bool {
        match self {
            Self::Batch(commands) => commands.iter().all(Self::is_open_to_all),
            Self::Record(record) => record.command.is_open_to_all(),
            Self::Consented(command) => command.is_open_to_all(),
            Self::Authored(..) => false,
            Self::Security(command) => {
                matches!(
                    command,
                    SecurityCommand::Enroll { .. } | SecurityCommand::Confirm { .. }
                )
            }
            _ => true,
        }
    }
}

/// Whether `command` is one that operators send. Those of agents and of the leader are not.
fn is_administrators(command: &Command) -> bool {
    if let Command::Service(command) = command {
        return !matches!(command.acts(), Acts::AsOwner(..));
    }
    if let Command::Share(ShareCommand { change, .. }) = command {
        return !matches!(
            change,
            ShareChange::Assign { .. } | ShareChange::Attach { .. } | ShareChange::Release { .. }
        );
    }
    if let Command::Notify(command) = command {
        return !command.is_agents();
    }
    matches!(
        command,
        Command::SetSettings(_)
            | Command::SetConstant { .. }
            | Command::SetVoters { .. }
            | Command::RemoveNode { .. }
            | Command::MarkDead { .. }
            | Command::SetDriveState { .. }
            | Command::CreatePool(_)
            | Command::SetPoolGeometry { .. }
            | Command::DeletePool { .. }
            | Command::Placement(_)
            | Command::Space(SpaceCommand::SetQuota { .. } | SpaceCommand::SetRebuildRoom { .. })
            | Command::CreateVolume(_)
            | Command::ResizeVolume { .. }
            | Command::RenameVolume { .. }
            | Command::DeleteVolume { .. }
            | Command::AllowHost { .. }
            | Command::DisallowHost { .. }
            | Command::SetPresentation { .. }
            | Command::Present { .. }
            | Command::RequestMove { .. }
            | Command::SetGeometry { .. }
            | Command::SetPin { .. }
            | Command::StartScrub { .. }
            | Command::Secret(_)
            | Command::Host(_)
            | Command::Stop(_)
            | Command::Shutdown(_)
            | Command::Heal(
                HealCommand::SetOut { .. }
                    | HealCommand::SetDraining { .. }
                    | HealCommand::SetNodeDraining { .. }
                    | HealCommand::SetMaintenance { .. }
                    | HealCommand::SetPolicy { .. }
            )
            | Command::Salvage(SalvageCommand::Preview { .. } | SalvageCommand::Start { .. })
            | Command::Recovery(
                RecoveryCommand::RestoreCluster(_)
                    | RecoveryCommand::RestoreVolume(_)
                    | RecoveryCommand::RestoreBands(_)
            )
            | Command::Security(
                SecurityCommand::RevokeCredential { .. }
                    | SecurityCommand::RemoveTokens(_)
                    | SecurityCommand::SetNodeLifetime(_)
                    | SecurityCommand::ConfirmPrograms
                    | SecurityCommand::SetPrivateMetrics(_)
                    | SecurityCommand::SetReplicated { .. }
            )
    )
}
