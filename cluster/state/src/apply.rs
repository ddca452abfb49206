//! Applies a committed command: checks its level, hands it to the rule for its kind, and updates what is derived.

use weft_proto::id::PoolId;

use crate::map::Pool;
use crate::replay::OldFeature;
use crate::state::journal::Derived;
use crate::{ClusterState, Command, Refusal, Reply};

impl ClusterState {
    /// Applies one committed command. A refusal changes nothing.
    pub fn apply(&mut self, command: Command) -> Reply {
        self.journal = Derived::default();
        self.drafts.0.clear();
        if let Command::Record(record) = command {
            return self.record(*record);
        }
        if let Command::Batch(commands) = command {
            if commands
                .iter()
                .any(|command| matches!(command, Command::Batch(_)))
            {
                return Reply::Refused(Refusal::NestedBatch);
            }
            return Reply::Batch(
                commands
                    .into_iter()
                    .map(|command| self.apply_one(command))
                    .collect(),
            );
        }
        self.apply_one(command)
    }

    fn apply_one(&mut self, command: Command) -> Reply {
        if self.map.cluster.is_none() && !matches!(command, Command::Init(_)) {
            return Reply::Refused(Refusal::NotInitialised);
        }
        let version = self.map.version;
        let result = self.dispatch(command);
        if self.map.version != version {
            self.follow_topology();
            self.end_finished_moves();
            self.update_automatic_geometries();
        }
        if result.is_ok() {
            self.update_evacuated_drives(self.map.version != version);
        }
        self.update_sums();
        match result {
            Ok(reply) => {
                self.update_pressure();
                reply
            }
            Err(refusal) => Reply::Refused(refusal),
        }
    }

    pub(crate) fn dispatch(&mut self, command: Command) -> Result<Reply, Refusal> {
        self.map.require_level(command.level())?;
        self.map.require_current(&command)?;
        if command.may_lower_protection() && self.map.has(OldFeature::Protection) {
            return self.apply_unless_lowering(command);
        }
        self.execute(command)
    }

    pub(crate) fn execute(&mut self, command: Command) -> Result<Reply, Refusal> {
        match command {
            Command::Consented(command) => self.apply_consented(*command),
            Command::Authored(author, command) => self.apply_authored(author, &command),
            Command::Init(cluster) => self.init(cluster),
            Command::SetSettings(settings) => self.set_settings(settings),
            Command::AddNode(new) => self.add_node(new),
            Command::UpdateNode { node, update } => self.update_node(node, update),
            Command::RemoveNode { node } => self.remove_node(node),
            Command::StartIncarnation {
                node,
                host_id,
                key,
                max_level,
            } => self.start_incarnation(node, host_id, key, max_level),
            Command::MarkDead { incarnation } => self.mark_dead(incarnation),
            Command::AddDrive(new) => self.add_drive(new),
            Command::SetDriveState { drive, state } => self.set_drive_state(drive, state),
            Command::RecordRegistrations { incarnation, drives } => {
                self.record_registrations(incarnation, &drives)
            }
            Command::RecordFenced { incarnation, drives } => self.record_fenced(incarnation, &drives),
            Command::CreatePool(new) => self.add_pool(Pool::new(PoolId(self.next.pool), new)),
            Command::CreateVolume(new) => self.create_volume(new),
            Command::ResizeVolume { volume, size_bytes } => self.resize_volume(volume, size_bytes),
            Command::RenameVolume { volume, name } => self.rename_volume(volume, name),
            Command::DeleteVolume { volume } => {
                self.volume(volume)
                    .map_or(Ok(()), |found| found.check_deletable(&self.map))?;
                self.delete_volume(volume)
            }
            Command::FinishDelete {
                volume,
                epoch,
                in_doubt,
            } => self.finish_delete(volume, epoch, in_doubt.as_deref()),
            Command::AllowHost { volume, host, shared } => self.allow_host(volume, host, shared),
            Command::DisallowHost { volume, host } => self.disallow_host(volume, &host),
            Command::SetPresentation { volume, presentation } => self.set_presentation(volume, presentation),
            Command::Present { volume, node } => self.present(volume, node),
            Command::GrantBands {
                volume,
                epoch,
                request,
                purpose,
                tier,
                chunk_size,
                proposals,
            } => self.grant_bands(volume, epoch, request, (tier, purpose), chunk_size, &proposals),
            Command::ReturnBands { volume, epoch, bands } => self.return_bands(volume, epoch, &bands),
            Command::GrantReplacement { request, drive } => self.grant_replacement(&request, drive),
            Command::InstallReplacement {
                volume,
                epoch,
                replacement,
                drained,
            } => self.install_replacement(volume, epoch, &replacement, drained),
            Command::ReturnReplacement {
                volume,
                epoch,
                replacement,
                drained,
            } => self.return_replacement(volume, epoch, &replacement, drained),
            Command::PublishRoot { update } => self.publish_root(&update),
            Command::BeginTakeover {
                node,
                incarnation,
                volumes,
            } => self.begin_takeover(node, incarnation, &volumes),
            Command::FinishTakeover {
                update,
                recovered,
                ended_at,
            } => self.finish_takeover(&update, recovered, ended_at),
            Command::RequestMove { volume, to } => self.request_move(volume, to),
            Command::Handover {
                volume,
                epoch,
                last_stripe,
                in_doubt,
                to,
            } => self.handover(volume, epoch, last_stripe, &in_doubt, to),
            Command::Surrender {
                volume,
                epoch,
                in_doubt,
                to,
            } => self.surrender(volume, epoch, &in_doubt, to),
            Command::ConfirmWithdrawal {
                volume,
                epoch,
                version,
            } => self.confirm_withdrawal(volume, epoch, version),
            Command::RaiseLevel { level, supported_by } => self.raise_level(level, &supported_by),
            Command::SetConstant { constant, value } => self.set_constant(constant, value),
            Command::Drive(command) => self.change_drive(command),
            Command::Heal(command) => self.heal(command),
            Command::SetVoters { voters } => self.set_voters(voters),
            Command::SetPoolGeometry { pool, geometry } => self.set_pool_geometry(pool, geometry),
            Command::DeletePool { pool } => self.delete_pool(pool),
            Command::SetGeometry { volume, geometry } => self.set_geometry(volume, geometry),
            Command::SetPin { volume, node } => self.set_pin(volume, node),
            Command::StartScrub { volume, pass, at, by } => self.start_scrub(volume, pass, at, by),
            Command::RecordScrub {
                volume,
                epoch,
                pass,
                progress,
                finished,
            } => self.record_scrub(volume, epoch, pass, progress, finished),
            Command::Recovery(command) => self.recovery(command),
            Command::Salvage(command) => self.salvage(command),
            Command::Security(command) => self.change_security(command),
            Command::SetFabricEndpoints { by, endpoints } => self.set_fabric_endpoints(by, endpoints),
            Command::Secret(command) => self.change_secrets(command),
            Command::Shutdown(command) => Ok(self.change_shutdown(command)),
            Command::Share(command) => self.change_share(command),
            Command::Stop(command) => self.change_stop(command),
            Command::Notify(command) => self.change_notifications(command),
            Command::Host(command) => self.change_hosts(command),
            Command::Service(command) => self.change_services(command),
            Command::Placement(command) => self.change_placement(command),
            Command::Space(command) => self.change_space(command),
            Command::Fitness(command) => self.change_fitness(&command),
            Command::ScanSet(command) => self.change_scan_set(&command),
            Command::Tick { uptime, time } => Ok(self.tick(uptime, time)),
            Command::Batch(_) | Command::Record(_) => Err(Refusal::NestedBatch),
        }
    }
}
