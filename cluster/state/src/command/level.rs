//! The level of each command.

use weft_proto::band::{BandPurpose, ChunkSize, Tier};
use weft_proto::fabrics::TransportType;

use super::Command;
use super::drives::{DriveCommand, HealCommand};
use super::hosts::HostCommand;
use super::security::SecurityCommand;
use super::services::{BackupCommand, FillCommand, HoldCommand, LabelCommand, ServiceCommand};
use crate::level::{Feature, Level};
use crate::map::policy::PolicySetting;
use crate::replay::OldFeature;

impl Command {
    /// Returns the level that the cluster must have before this command may enter the Raft log. Members with an older
    /// release could not decode the command.
    #[must_use]
    pub fn level(&self) -> Level {
        // Not recursive: rustc 1.95 turns `inner.level().max(..)` in tail position into a loop with a wrong range of
        // results, and then folds the callers' comparisons away.
        let (mut level, mut pending) = (Level::INITIAL, vec![self]);
        while let Some(command) = pending.pop() {
            level = level.max(command.own_level());
            match command {
                Self::Batch(commands) => pending.extend(commands),
                Self::Record(record) => pending.push(&record.command),
                Self::Consented(command) | Self::Authored(_, command) => pending.push(command),
                _ => {}
            }
        }
        level
    }

    /// Returns this command's own level, ignoring the commands that it wraps.
    fn own_level(&self) -> Level {
        // No `_` arm: each new command has to state its level.
        match self {
            Self::Host(HostCommand::Proof(_)) => Feature::HostProofs.level(),
            Self::AllowHost { shared: Some(_), .. } | Self::Host(HostCommand::AllowAdapter { shared: Some(_), .. }) => {
                Feature::OneWriter.level()
            }
            Self::Placement(crate::rule::PlacementCommand::SetMinParity { .. } | crate::rule::PlacementCommand::RecordWitnessed { .. }) => Feature::Outages.level(),
            Self::Security(SecurityCommand::SetPrivateMetrics(_)) => Feature::PrivateMetrics.level(),
            Self::Security(SecurityCommand::SetAddresses { .. }) => Feature::CertifiedAddresses.level(),
            Self::Consented(_) | Self::Service(ServiceCommand::Gap(_)) => OldFeature::Protection.level(),
            Self::Service(ServiceCommand::Replication(command)) => command.level(),
            Self::Security(SecurityCommand::SetReplicated { selector: Some(_), .. }) => Feature::ReplicationSelectors.level(),
            Self::Security(SecurityCommand::AddCredential { grant, .. }) if grant.selector.is_some() => Feature::ReplicationSelectors.level(),
            Self::Security(SecurityCommand::SetReplicated { .. }) => OldFeature::Replication.level(),
            Self::Security(SecurityCommand::AddCredential { grant, .. }) if !grant.replicated.is_empty() => {
                OldFeature::Replication.level()
            }
            Self::Surrender { .. } => OldFeature::Surrender.level(),
            Self::RecordScrub { progress, .. } if progress.unverified_bytes > 0 || progress.postponed > 0 => OldFeature::PartialScrub.level(),
            Self::Salvage(command) if command.names_snapshots() => OldFeature::DamagedSnapshots.level(),
            Self::Authored(..) => OldFeature::Authors.level(),
            Self::Shutdown(_) => OldFeature::Shutdown.level(),
            Self::ConfirmWithdrawal { .. } => OldFeature::Withdrawals.level(),
            Self::Heal(HealCommand::SetPolicy { setting: PolicySetting::StallTimeoutSeconds, .. }) => OldFeature::StallTimeout.level(),
            Self::Service(ServiceCommand::SetExtraOptions { chosen, .. }) => chosen.level().max(Level::PROTECTION),
            Self::CreateVolume(new) if !new.extra.is_empty() => new.extra.level(),
            Self::Service(
                ServiceCommand::Clone { new, .. }
                | ServiceCommand::CreateEncrypted { new, .. }
                | ServiceCommand::Fill(FillCommand::Begin { new, .. }),
            ) if !new.extra.is_empty() => new.extra.level(),
            Self::Service(ServiceCommand::SetNodeFilters { .. }) => OldFeature::Filters.level(),
            Self::CreateVolume(new) if !new.filters.is_empty() => OldFeature::Filters.level(),
            Self::Service(ServiceCommand::Clone { new, .. } | ServiceCommand::CreateEncrypted { new, .. })
                if !new.filters.is_empty() => OldFeature::Filters.level(),
            Self::Service(ServiceCommand::SetAdapter { .. }) => OldFeature::ManagedAdapters.level(),
            Self::Service(
                ServiceCommand::Label(LabelCommand::SetBackups { schedule: Some(schedule), .. })
                | ServiceCommand::Backup(BackupCommand::Set { schedule: Some(schedule), .. }),
            ) if schedule.at.is_some() || schedule.max_bytes_per_second > 0 => Feature::BackupTimes.level(),
            Self::Service(ServiceCommand::Fill(FillCommand::BeginUpdate { .. } | FillCommand::FinishUpdate { .. })) => Feature::Updates.level(),
            Self::Service(ServiceCommand::Label(_)) => OldFeature::Labels.level(),
            Self::CreateVolume(new) if !new.labels.is_empty() => OldFeature::Labels.level(),
            Self::Service(ServiceCommand::Clone { new, .. } | ServiceCommand::CreateEncrypted { new, .. })
                if !new.labels.is_empty() => OldFeature::Labels.level(),
            Self::AddDrive(new) if new.class != new.class.stored() || !new.indirection_unit.is_block() || new.zones.is_some() => {
                OldFeature::Tiers.level()
            }
            Self::AddDrive(new) if new.home.transport() == TransportType::Rdma => OldFeature::Rdma.level(),
            Self::SetFabricEndpoints { endpoints, .. } if endpoints.rdma.is_some() || endpoints.rdma_for_nodes => OldFeature::Rdma.level(),
            Self::CreatePool(new) if new.classes.iter().any(|class| *class != class.stored()) => OldFeature::Tiers.level(),
            Self::GrantBands { tier: Tier::Fast, .. }
            | Self::GrantBands { chunk_size: ChunkSize::Gib1, .. }
            | Self::Heal(HealCommand::SetPolicy { setting: PolicySetting::DeallocateMibPerSecond, .. })
            | Self::Drive(
                DriveCommand::SetMedia { .. }
                | DriveCommand::SetArray { .. }
                | DriveCommand::BeginDeallocation { .. }
                | DriveCommand::FinishDeallocation { .. },
            ) => OldFeature::Tiers.level(),
            Self::CreateVolume(new) if new.compression.is_some() => Level::SERVICES,
            Self::GrantBands { purpose: BandPurpose::Overdue | BandPurpose::Relocation, .. }
            | Self::Service(ServiceCommand::CancelFlatten { .. })
            | Self::Space(_) => OldFeature::SpaceAccounting.level(),
            Self::Heal(HealCommand::SetPolicy { setting: PolicySetting::NodeTimeoutSeconds, .. })
            | Self::Fitness(_) => OldFeature::Fitness.level(),
            Self::Init(_)
            | Self::SetSettings(_)
            | Self::AddNode(_)
            | Self::UpdateNode { .. }
            | Self::RemoveNode { .. }
            | Self::StartIncarnation { .. }
            | Self::MarkDead { .. }
            | Self::AddDrive(_)
            | Self::SetDriveState { .. }
            | Self::RecordRegistrations { .. }
            | Self::RecordFenced { .. }
            | Self::CreatePool(_)
            | Self::CreateVolume(_)
            | Self::ResizeVolume { .. }
            | Self::DeleteVolume { .. }
            | Self::FinishDelete { .. }
            | Self::AllowHost { .. }
            | Self::DisallowHost { .. }
            | Self::SetPresentation { .. }
            | Self::GrantBands { .. }
            | Self::ReturnBands { .. }
            | Self::GrantReplacement { .. }
            | Self::InstallReplacement { .. }
            | Self::ReturnReplacement { .. }
            | Self::PublishRoot { .. }
            | Self::BeginTakeover { .. }
            | Self::FinishTakeover { .. }
            | Self::RequestMove { .. }
            | Self::Handover { .. }
            | Self::Batch(_)
            // Only the leader proposes `RaiseLevel`, once every member is known to decode the command.
            | Self::RaiseLevel { .. } => Level::INITIAL,
            Self::SetConstant { constant, .. } => constant.level(),
            Self::Present { .. } => Level::SCALE,
            Self::Heal(_)
            | Self::SetVoters { .. }
            | Self::SetPoolGeometry { .. }
            | Self::DeletePool { .. }
            | Self::SetGeometry { .. }
            | Self::SetPin { .. }
            | Self::StartScrub { .. }
            | Self::RecordScrub { .. }
            | Self::Record(_) => Level::HEALING,
            Self::Recovery(_) => Level::RECOVERY,
            Self::RenameVolume { .. } => Level::RECOVERY,
            Self::Salvage(_) => Level::RECOVERY,
            Self::Drive(DriveCommand::CheckRebuild { .. }) => Level::SERVICES,
            Self::Drive(_) => Level::RECOVERY,
            Self::Security(SecurityCommand::ConfirmPrograms) => OldFeature::ProgramsAuthority.level(),
            Self::Security(_) => Level::SECURITY,
            Self::SetFabricEndpoints { .. } => Level::SECURITY,
            Self::Secret(_) => Level::SECURITY,
            Self::Service(ServiceCommand::ChangeQos { .. }) => OldFeature::PartialQos.level(),
            Self::Share(_) => Feature::Shares.level(),
            Self::Notify(_) => Feature::Notifications.level(),
            Self::Stop(_) => OldFeature::StopReservations.level(),
            Self::Host(_) => OldFeature::HostAccess.level(),
            Self::Service(ServiceCommand::SetQosCeiling { .. }) => OldFeature::QosCeilings.level(),
            Self::Service(ServiceCommand::Dedup(_)) => OldFeature::Dedup.level(),
            Self::Service(ServiceCommand::Hold(HoldCommand::WentBack { .. })) => Feature::Doubts.level(),
            Self::Service(ServiceCommand::Hold(_)) => OldFeature::Holds.level(),
            Self::Service(ServiceCommand::Fill(_)) => OldFeature::UnfinishedVolumes.level(),
            Self::Service(ServiceCommand::Backup(_)) => OldFeature::BackupSchedules.level(),
            Self::Service(_) => Level::SERVICES,
            Self::ScanSet(_) => OldFeature::ScanSets.level(),
            Self::Tick { .. } => OldFeature::Uptime.level(),
            Self::Placement(_) => Level::SMALL_CLUSTERS,
        }
    }

    /// Whether this is, or contains, a [`Command::RaiseLevel`].
    #[must_use]
    pub fn raises_level(&self) -> bool {
        match self {
            Self::Batch(commands) => commands.iter().any(Self::raises_level),
            Self::Record(record) => record.command.raises_level(),
            command => matches!(command, Self::RaiseLevel { .. }),
        }
    }
}
