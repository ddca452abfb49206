//! What the servers of a cluster agree on, and what a leader decides: pure, deterministic, without a clock.
//!
//! [`ClusterState`] changes by [`ClusterState::apply`] alone. Equal states that apply equal commands are equal
//! again, on every voter and at every replay: nothing here reads a clock, draws a random number or iterates over
//! anything unordered.
//!
//! - [`map`]: what every agent follows; [`layout`] and [`space`]: what only voters hold;
//! - [`delta`]: how agents follow the map without copying it; `journal`, `sums`: what keeps a command's work small;
//! - [`scope`]: the part of the map that a client asks for;
//! - [`command`]: what can happen, what is answered and why it is refused;
//! - `nodes`, `drives`, `volumes`, `ownership`, `bands`, `rebuild`: how each command is applied;
//! - `presentation`, [`working_set`]: which nodes present a volume and which drives a node uses, in a large cluster;
//! - [`level`], [`constants`]: what keeps `apply` the same across releases;
//! - [`healing`], [`scrub`]: the state of self-healing; [`redundancy`]: how many failures a volume can still take;
//! - [`report`]: what agents tell the leader outside the log; [`health`], [`capacity`]: what operators are told;
//! - [`recovery`]: noticing that the state is older than the drives, and restoring it from them;
//! - [`security`]: who may call a secure cluster, and what each role may do;
//! - [`hosts`], [`secrets`]: who may use a volume, and how they prove it;
//! - `model`: a volume's kind, sources and protection; [`settings`]: the options that a user chooses for a volume;
//! - [`services`]: snapshots, clones, limits and the trash;
//! - [`events`]: the cluster's recent history;
//! - [`rule`]: which drives a band may use together; [`reserve`]: the space that host writes never get;
//! - [`classes`]: which drives a pool takes; [`tiers`]: fast pools, and moves between pools;
//! - [`admission`]: who gets a pool's space, and when its volumes collect garbage;
//! - [`invariants`]: what is true after every command, each as one function;
//! - [`propose`]: which drives a band should take; [`leader`]: who is dead, and who should own what.
//!
//! `apply` decides no policy: it checks what the last two proposed against what is true when it is committed. How
//! servers come to agree is the metadata service's job, and the simulator's.
//!
//! The reasons are in `docs/design/metadata.md`; what must always hold is in `docs/design/overview.md`.

pub mod adapters;
pub mod admission;
pub mod capacity;
pub mod classes;
pub mod command;
pub mod constants;
pub mod copy;
pub mod deallocation;
pub mod delta;
pub mod endpoints;
pub mod events;
pub mod fitness;
pub mod healing;
pub mod health;
pub mod hosts;
pub mod invariants;
pub mod labels;
pub mod layout;
pub mod leader;
pub mod level;
pub mod map;
pub mod model;
pub mod names;
pub mod propose;
pub mod recovery;
pub mod redundancy;
mod replay;
pub mod report;
pub mod reserve;
pub mod rule;
pub mod salvage;
pub mod scan_sets;
pub mod scope;
pub mod scrub;
pub mod secrets;
pub mod security;
pub mod services;
pub mod settings;
pub mod shutdown;
pub mod space;
pub mod stops;
pub mod subsystems;
pub mod tiers;
pub mod time;
pub mod withdrawal;
pub mod working_set;
mod zones;

mod bands;
mod drives;
mod journal;
mod nodes;
mod ownership;
mod pools;
mod presentation;
mod rebuild;
mod sums;
#[cfg(test)]
pub(crate) mod tests;
mod volumes;
mod witness;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use weft_message::Message;
use weft_proto::deliberate::{Bug, planted};
use weft_proto::id::{DriveId, Epoch, PoolId, VolumeId};

pub use bands::BandPage;
pub use command::{Command, Refusal, Reply};
pub use level::{Feature, Level};
pub use map::ClusterMap;
pub use scope::Scope;

use layout::{DriveChunks, VolumeLayout};
use map::{Owner, Volume};
use model::Operation;

/// Everything the Raft group agrees on.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ClusterState {
    /// What every agent follows.
    pub map: ClusterMap,
    /// Chunks, by drive. A removed drive has none.
    pub chunks: BTreeMap<DriveId, DriveChunks>,
    /// Bands and roots, by volume.
    pub layouts: BTreeMap<VolumeId, VolumeLayout>,
    /// The next identifiers.
    pub next: NextIds,
    /// Recent events.
    #[serde(default)]
    pub history: events::History,
    /// The NQNs of deleted volumes. Stored with the map, whose changes include every deletion.
    #[serde(default, skip_serializing_if = "subsystems::RetiredNqns::is_empty")]
    pub retired_nqns: subsystems::RetiredNqns,
    /// Authorities and registered keys. Stored with the map, which changes with them.
    #[serde(default, skip_serializing_if = "security::Security::is_unused")]
    pub security: security::Security,
    /// The secrets of hosts and external targets. Stored with the map, which changes whenever they do.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: secrets::Secrets,
    /// Parts changed since they were last taken.
    #[serde(skip)]
    touched: Touched,
    #[serde(skip)]
    journal: journal::Derived<journal::Journal>,
    #[serde(skip)]
    sums: journal::Derived<sums::Sums>,
    #[serde(skip)]
    shapes: journal::Derived<model::ShapeCounts>,
}

/// The next identifier of each kind. They are never reused, so they only grow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NextIds {
    /// Of a node.
    pub node: u32,
    /// Of a drive.
    pub drive: u32,
    /// Of a pool.
    pub pool: u32,
    /// Of a volume.
    pub volume: u64,
    /// Of a layer.
    pub layer: u64,
    /// Of a band.
    pub band: u64,
    /// Of an incarnation.
    pub incarnation: u64,
    /// Of a stay in quarantine. Counts from level 2 on.
    pub quarantine: u64,
}

impl Default for NextIds {
    fn default() -> Self {
        Self {
            node: 1,
            drive: 1,
            pool: 1,
            volume: 1,
            layer: 1,
            band: 1,
            incarnation: 1,
            quarantine: 1,
        }
    }
}

/// Parts of the state that a store has to write again. Not part of the state itself.
#[derive(Clone, Debug, Default)]
pub struct Touched {
    /// The map or the next identifiers.
    pub map: bool,
    /// Chunks of these drives.
    pub drives: BTreeSet<DriveId>,
    /// Layouts of these volumes.
    pub volumes: BTreeSet<VolumeId>,
    /// The head of the history.
    pub history: bool,
    /// The events with these sequence numbers, which were added or dropped.
    pub events: BTreeSet<u64>,
}

impl Touched {
    /// Adds the parts of `other`.
    pub fn merge(&mut self, other: &Self) {
        self.map |= other.map;
        self.drives.extend(&other.drives);
        self.volumes.extend(&other.volumes);
        self.history |= other.history;
        self.events.extend(&other.events);
    }
}

impl PartialEq for Touched {
    // Two states are equal whatever has been stored of them.
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Touched {}

impl ClusterState {
    /// Applies one committed command. A refusal changes nothing.
    pub fn apply(&mut self, command: Command) -> Reply {
        self.journal = journal::Derived::default();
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

    fn dispatch(&mut self, command: Command) -> Result<Reply, Refusal> {
        self.map.require_level(command.level())?;
        self.map.require_current(&command)?;
        if command.may_lower_protection() && self.map.has(replay::OldFeature::Protection) {
            return self.apply_unless_lowering(command);
        }
        self.execute(command)
    }

    fn execute(&mut self, command: Command) -> Result<Reply, Refusal> {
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
            Command::CreatePool(new) => self.add_pool(map::Pool::new(PoolId(self.next.pool), new)),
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
                unsettled,
            } => self.finish_delete(volume, epoch, unsettled.as_deref()),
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
                settled,
            } => self.install_replacement(volume, epoch, &replacement, settled),
            Command::ReturnReplacement {
                volume,
                epoch,
                replacement,
                settled,
            } => self.return_replacement(volume, epoch, &replacement, settled),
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
                unsettled,
                to,
            } => self.handover(volume, epoch, last_stripe, &unsettled, to),
            Command::Surrender {
                volume,
                epoch,
                unsettled,
                to,
            } => self.surrender(volume, epoch, &unsettled, to),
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
            Command::Stop(command) => self.change_stop(command),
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

    /// The parts changed since the last call.
    pub fn take_touched(&mut self) -> Touched {
        std::mem::take(&mut self.touched)
    }

    /// The volume, unless it is being deleted.
    fn volume(&self, id: VolumeId) -> Result<&Volume, Refusal> {
        self.map
            .volumes
            .get(&id)
            .filter(|volume| volume.allows(Operation::Maintain))
            .ok_or(Refusal::NoSuchVolume(id))
    }

    /// The same, to change it. The caller says that the map changed.
    fn volume_mut(&mut self, id: VolumeId) -> Result<&mut Volume, Refusal> {
        self.any_volume_mut(id)
            .filter(|volume| volume.allows(Operation::Maintain))
            .ok_or(Refusal::NoSuchVolume(id))
    }

    /// The one gate of every owner's command: the epoch is the volume's, and its holder is live.
    fn owner_at(&self, id: VolumeId, epoch: Epoch) -> Result<Owner, Refusal> {
        let volume = self.volume(id)?;
        let stale = Refusal::Stale {
            epoch,
            current: volume.epoch,
        };
        let owner = volume.phase.owner().ok_or(stale.clone())?;
        if planted(Bug::AcceptStaleEpoch) {
            return Ok(owner);
        }
        if volume.epoch != epoch || owner.epoch != epoch {
            return Err(stale);
        }
        if !self.map.is_live(owner.incarnation) {
            return Err(Refusal::IncarnationIsDead(owner.incarnation));
        }
        Ok(owner)
    }

    fn layout_mut(&mut self, volume: VolumeId) -> &mut VolumeLayout {
        self.touched.volumes.insert(volume);
        self.sums.0.stale_volumes.insert(volume);
        self.layouts.entry(volume).or_default()
    }

    fn chunks_mut(&mut self, drive: DriveId) -> Option<&mut DriveChunks> {
        self.touched.drives.insert(drive);
        self.sums.0.stale_chunks.insert(drive);
        self.chunks.get_mut(&drive)
    }

    /// Returns the reply to a command that has `changed` the map, or has found it as it should be.
    fn reply_to_change(&mut self, changed: bool) -> Reply {
        if !changed {
            return Reply::Unchanged;
        }
        self.map_changed();
        Reply::Applied
    }

    /// Every change of the map ends here, so that its version counts changes.
    fn map_changed(&mut self) {
        self.map.version.0 += 1;
        self.touched.map = true;
    }
}

fn invalid(field: &str, reason: impl Into<Message>) -> Refusal {
    Refusal::Invalid {
        field: field.to_owned(),
        reason: reason.into(),
    }
}
