//! What must be known of each command before it is applied. No row has a default, so a new command does not compile
//! until it has one. The level that a command needs depends on its fields, and is in `command/level.rs`.

use super::Command;
use super::drives::{DriveCommand as Drive, HealCommand as Heal, ScanSetCommand as ScanSet};
use super::history::Sender;
use super::hosts::{HostCommand as Host, ProofCommand as Proof};
use super::nodes::{FitnessCommand as Fitness, ShutdownCommand as Shutdown, StopCommand as Stop};
use super::notifications::NotifyCommand as Notify;
use super::pools::{PlacementCommand as Placement, SpaceCommand as Space, TierCommand as Tier};
use super::recovery::{RecoveryCommand as Recovery, SalvageCommand as Salvage};
use super::replication::ReplicationCommand as Replication;
use super::security::{SecurityCommand as Security, Subject};
use super::services::{
    BackupCommand as Backup, DedupCommand as Dedup, FillCommand as Fill, GapCommand as Gap,
    HoldCommand as Hold, LabelCommand as Label, ServiceCommand as Service,
};
use super::shares::ShareChange as Share;
use crate::map::Origin;

#[derive(Clone, Copy)]
struct Row {
    /// Who usually sends the command. `None` keeps it out of the history.
    sender: Option<Sender>,
    /// The command waits for a served volume, and so is refused during a shutdown.
    needs_served_volumes: bool,
    /// `apply` compares the volumes' protection before and after. This column is replayed, so its rows never change.
    may_lower_protection: bool,
    /// The command has the time of its request, which the leader replaces by the cluster's time.
    has_request_time: bool,
}

const ROUTINE: Row = Row {
    sender: None,
    needs_served_volumes: false,
    may_lower_protection: false,
    has_request_time: false,
};
const CLUSTER: Row = Row {
    sender: Some(Sender::Cluster),
    ..ROUTINE
};
const OPERATOR: Row = Row {
    sender: Some(Sender::Operator),
    ..ROUTINE
};

impl Row {
    const fn served(self) -> Self {
        Self {
            needs_served_volumes: true,
            ..self
        }
    }

    const fn lowering(self) -> Self {
        Self {
            may_lower_protection: true,
            ..self
        }
    }

    const fn timed(self) -> Self {
        Self {
            has_request_time: true,
            ..self
        }
    }

    /// Returns the row of a command that wraps `commands`.
    fn around(commands: &[Command]) -> Self {
        let rows = || commands.iter().map(Command::row);
        Self {
            sender: rows().filter_map(|row| row.sender).max(),
            needs_served_volumes: rows().any(|row| row.needs_served_volumes),
            ..ROUTINE
        }
    }
}

impl Command {
    /// Returns who usually sends this command, or `None` if it is routine and stays out of the history.
    #[must_use]
    pub fn sender(&self) -> Option<Sender> {
        self.row().sender
    }

    /// Whether `apply` checks this command for lowerings, and accepts it within [`Command::Consented`].
    #[must_use]
    pub fn may_lower_protection(&self) -> bool {
        self.row().may_lower_protection
    }

    pub(crate) fn needs_served_volumes(&self) -> bool {
        self.row().needs_served_volumes
    }

    pub(crate) fn has_request_time(&self) -> bool {
        self.row().has_request_time
    }

    #[rustfmt::skip]
    #[deny(clippy::wildcard_enum_match_arm)]
    fn row(&self) -> Row {
        match self {
            Self::Batch(commands) => Row::around(commands),
            Self::Consented(command) | Self::Authored(_, command) => Row::around(std::slice::from_ref(command)),
            Self::Service(command) => service_row(command),
            Self::Share(command) => match command.change {
                Share::SetAddress(_) | Share::Allow(_) | Share::Deny(_) | Share::SetStopped(_) => OPERATOR,
                Share::Move { .. } | Share::Assign { .. } | Share::Release { .. } => CLUSTER,
                Share::Attach { .. } => ROUTINE,
            },

            Self::CreateVolume(_) | Self::RequestMove { to: Some(_), .. } => OPERATOR.served(),
            Self::SetGeometry { .. } | Self::SetPoolGeometry { .. }
            | Self::Placement(Placement::SetRule { .. } | Placement::SetMinParity { .. } | Placement::Tier(
                Tier::SetClasses { .. } | Tier::SetFastPool { .. } | Tier::MoveVolume { .. } | Tier::CancelMove { .. }
            )) => OPERATOR.lowering(),
            Self::Heal(Heal::SetDraining { draining: true, .. } | Heal::SetNodeDraining { draining: true, .. }) => {
                CLUSTER.lowering()
            }
            Self::StartScrub { by: Origin::Automatic, .. } => ROUTINE.timed(),
            Self::StartScrub { .. } => OPERATOR.timed(),
            Self::RecordScrub { progress, finished, .. } if *finished || progress.unrepaired > 0 => CLUSTER,

            Self::Init(_) | Self::Record(_) | Self::RaiseLevel { .. } | Self::Tick { .. } | Self::SetFabricEndpoints { .. }
            | Self::RecordRegistrations { .. } | Self::RecordFenced { .. } | Self::RecordScrub { .. }
            | Self::GrantBands { .. } | Self::ReturnBands { .. } | Self::PublishRoot { .. }
            | Self::GrantReplacement { .. } | Self::InstallReplacement { .. } | Self::ReturnReplacement { .. }
            | Self::FinishTakeover { .. } | Self::FinishDelete { .. } | Self::ConfirmWithdrawal { .. }
            | Self::ScanSet(ScanSet::Request { .. } | ScanSet::Prepare { .. } | ScanSet::Confirm { .. })
            | Self::Placement(Placement::FinishSeparation { .. } | Placement::RecordWitnessed { .. })
            | Self::Space(Space::SetStall { .. } | Space::ReleaseBands { .. })
            | Self::Drive(Drive::RecordWriteMark { .. } | Drive::CheckRecovery { .. } | Drive::CheckRebuild { .. })
            | Self::Heal(Heal::RecordDriveErrors { .. } | Heal::ReleaseQuarantine { .. })
            | Self::Recovery(Recovery::RestoreBands(_))
            | Self::Notify(Notify::Delivered { .. } | Notify::Failed { .. })
            // Nodes' certificates are renewed routinely, and such events would push other events out of the history.
            | Self::Security(Security::Certify { subject: Subject::Node(_), .. } | Security::SetAddresses { .. }) => ROUTINE,

            Self::AddNode(_) | Self::UpdateNode { .. } | Self::StartIncarnation { .. } | Self::MarkDead { .. }
            | Self::AddDrive(_) | Self::SetDriveState { .. }
            | Self::BeginTakeover { .. } | Self::RequestMove { to: None, .. } | Self::Handover { .. } | Self::Surrender { .. }
            | Self::Shutdown(Shutdown::Resume { decided_on: Some(_) })
            | Self::Salvage(Salvage::Complete { .. } | Salvage::RecordLoss { .. })
            | Self::Recovery(Recovery::CheckMarks(_)) | Self::Notify(Notify::Update(_) | Notify::Leaderless { .. })
            | Self::Fitness(Fitness::SetUnreachable { .. } | Fitness::ClearPenalty { .. } | Fitness::AnnounceStop { .. })
            | Self::Drive(
                Drive::Claim { .. } | Drive::Release { .. } | Drive::Grow { .. } | Drive::SetOutdated { .. }
                | Drive::SetMedia { .. } | Drive::SetArray { .. }
                | Drive::BeginDeallocation { .. } | Drive::FinishDeallocation { .. }
            )
            | Self::Heal(
                Heal::SetOut { .. } | Heal::SetDraining { .. } | Heal::SetNodeDraining { .. } | Heal::SetMaintenance { .. }
                | Heal::ExpireMaintenance { .. } | Heal::SetCondition { .. } | Heal::SetPolicy { .. }
            )
            | Self::Security(
                Security::Enable { .. } | Security::Enroll { .. } | Security::Confirm { .. } | Security::Join { .. }
                | Security::Certify { .. } | Security::AddCredential { .. } | Security::RevokeCredential { .. }
                | Security::AddToken { .. } | Security::RemoveTokens(_) | Security::RevokeNode(_) | Security::Rotate { .. }
                | Security::SetNodeLifetime(_) | Security::ConfirmPrograms | Security::SetPrivateMetrics(_)
                | Security::SetReplicated { .. }
            ) => CLUSTER,

            Self::SetSettings(_) | Self::SetConstant { .. } | Self::SetVoters { .. } | Self::RemoveNode { .. }
            | Self::CreatePool(_) | Self::DeletePool { .. }
            | Self::ResizeVolume { .. } | Self::RenameVolume { .. } | Self::DeleteVolume { .. } | Self::SetPin { .. }
            | Self::AllowHost { .. } | Self::DisallowHost { .. } | Self::SetPresentation { .. } | Self::Present { .. }
            | Self::Secret(_) | Self::Notify(Notify::Add { .. } | Notify::Remove { .. } | Notify::Mute { .. })
            | Self::Shutdown(Shutdown::Begin | Shutdown::Resume { decided_on: None })
            | Self::Stop(Stop::Reserve { .. } | Stop::Release { .. })
            | Self::Salvage(Salvage::Preview { .. } | Salvage::Start { .. })
            | Self::Recovery(Recovery::RestoreCluster(_) | Recovery::RestoreVolume(_))
            | Self::Space(Space::SetQuota { .. } | Space::SetRebuildRoom { .. })
            | Self::Placement(
                Placement::CreatePool { .. } | Placement::CreateAutomaticPool(_) | Placement::SetWitness { .. }
                | Placement::Tier(Tier::CreatePool { .. })
            )
            | Self::Host(
                Host::AllowAdapter { .. } | Host::SecureAdapter { .. } | Host::RequireSecrets(_)
                | Host::Proof(Proof::Attach { .. } | Proof::Secure { .. } | Proof::Seen(_) | Proof::Readmit)
            ) => OPERATOR,
        }
    }
}

#[rustfmt::skip]
#[deny(clippy::wildcard_enum_match_arm)]
fn service_row(command: &Service) -> Row {
    match command {
        Service::CreateSnapshot(new) if new.schedule.is_some() => ROUTINE.served().timed(),
        Service::CreateSnapshot(_) | Service::Replication(Replication::Demote { .. }) => OPERATOR.served().timed(),
        Service::Replication(Replication::Take { .. }) => ROUTINE.served().timed(),
        Service::Revert { .. } | Service::Clone { .. } | Service::CreateEncrypted { .. }
        | Service::Hold(Hold::Add { .. }) | Service::Fill(Fill::Begin { .. } | Fill::BeginUpdate { .. })
        | Service::Replication(Replication::Add(_) | Replication::Promote { .. }) => OPERATOR.served(),
        Service::Replication(Replication::Sync { .. }) => ROUTINE.served(),
        Service::Trash { .. } => OPERATOR.timed(),
        Service::Hold(Hold::Create { .. }) => ROUTINE.served().timed(),

        Service::HoldSnapshot { .. } | Service::ConfirmSnapshot { .. } | Service::ConfirmRevert { .. }
        | Service::Rewrap { .. } | Service::ConfirmKey { .. } | Service::SetReservations { .. } | Service::SetNodeFilters { .. }
        | Service::Hold(Hold::Open { .. } | Hold::Renew { .. } | Hold::Close { .. } | Hold::Retire { .. } | Hold::WentBack { .. })
        | Service::Fill(Fill::Renew { .. } | Fill::Resume { .. })
        | Service::Backup(Backup::Track { .. } | Backup::Assign { .. } | Backup::Record { .. })
        | Service::Dedup(
            Dedup::Start { .. } | Dedup::Progress { .. } | Dedup::Finish { .. } | Dedup::Hold { .. } | Dedup::Release { .. }
            | Dedup::Matched { .. } | Dedup::Stalled { .. } | Dedup::Collect { .. } | Dedup::SetSound { .. }
        )
        | Service::Replication(
            Replication::Assign { .. } | Replication::Begin { .. } | Replication::Progress { .. } | Replication::Finish { .. }
            | Replication::Report { .. } | Replication::Retire { .. } | Replication::Contest { .. }
        ) => ROUTINE,

        Service::AbortSnapshot { .. } | Service::ConfirmFlatten { .. }
        | Service::Gap(Gap::Flatten(_) | Gap::StopFlattening(_) | Gap::LeaveStore(_)) => CLUSTER,

        Service::DeleteSnapshot { .. } | Service::SetSnapshotHost { .. } | Service::SetSchedule { .. }
        | Service::Flatten { .. } | Service::CancelFlatten { .. } | Service::SetClusterKey { .. }
        | Service::SetCompression { .. } | Service::SetPoolCompression { .. } | Service::SetExtraOptions { .. }
        | Service::SetQos { .. } | Service::ChangeQos { .. } | Service::SetQosCeiling { .. } | Service::SetAdapter { .. }
        | Service::SetTrashPeriod { .. } | Service::Restore { .. } | Service::Purge { .. }
        | Service::Hold(Hold::Remove { .. })
        | Service::Fill(Fill::Stop { .. } | Fill::Finish { .. } | Fill::FinishUpdate { .. })
        | Service::Backup(Backup::Set { .. } | Backup::ForgetId { .. })
        | Service::Label(Label::Change { .. } | Label::SetSnapshots { .. } | Label::SetBackups { .. })
        | Service::Dedup(Dedup::SetPool { .. })
        | Service::Replication(Replication::Set { .. } | Replication::Remove { .. }) => OPERATOR,
    }
}
