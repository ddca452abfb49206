//! Schedules of backups, and their results. Level 7.
//!
//! A schedule names a repository of the agents' configuration, so the state holds no location and no credential. The
//! leader gives each repository to one node, its *runner*, which backs up, prunes and verifies.

mod expected;
mod rules;

use std::collections::{BTreeMap, BTreeSet};

use weft_proto::id::{NodeId, PoolId, VolumeId};

use super::kind::Operation;
use super::purpose::{Purpose, is_backup_name};
use super::record::Services;
use crate::command::services::{BackupCommand, BackupOutcome, BackupScope, HoldCommand, ServiceCommand};
use crate::command::{Command, Reply};
use crate::map::schedules::{BackupSchedule, BackupStatus};
use crate::map::{ClusterMap, Volume};
use crate::names;
use crate::refusal::{Refusal, conflict};
use crate::state::ClusterState;

pub use rules::BackupRules;

/// Most repositories that schedules name.
const REPOSITORIES_MAX: usize = 8;

/// Longer messages are cut.
const MESSAGE_CHARS_MAX: usize = 300;

impl From<BackupCommand> for Command {
    fn from(command: BackupCommand) -> Self {
        ServiceCommand::Backup(command).into()
    }
}

impl Services {
    /// Returns the schedules that were set on the volume itself. [`ClusterMap::backup_schedules`] has those that cover it.
    #[must_use]
    pub fn own_backup_schedules(&self) -> &BTreeMap<String, BackupSchedule> {
        &self.backup_schedules
    }
}

impl ClusterMap {
    /// Returns the schedules that cover `volume` now, by repository. The volume's own schedules override all others.
    /// Schedules of its pool and of selectors are combined, and keep the retention of former selectors, so a change of
    /// labels deletes no backup.
    #[must_use]
    pub fn backup_schedules<'a>(&'a self, volume: &'a Volume) -> BTreeMap<&'a String, BackupSchedule> {
        if !volume.allows(Operation::Schedule) {
            return BTreeMap::new();
        }
        self.backup_schedules_in(volume, volume.pool)
    }

    /// Returns the schedules that would cover `volume` in `pool`, in a role in which schedules run: a replica after its
    /// promotion, and a deleted volume after its return from the trash.
    #[must_use]
    pub fn backup_schedules_in<'a>(
        &'a self,
        volume: &'a Volume,
        pool: PoolId,
    ) -> BTreeMap<&'a String, BackupSchedule> {
        let services = &volume.services;
        let mut all: BTreeMap<&String, BackupSchedule> = BTreeMap::new();
        let of_pool = self.pools.get(&pool).map(|pool| &pool.backup_schedules);
        let selected = self
            .selections_of(&services.labels)
            .map(|(_, selection)| &selection.backups);
        for (repository, schedule) in of_pool.into_iter().chain(selected).flatten() {
            let combined = all
                .get(repository)
                .map_or(*schedule, |known| known.covering(*schedule));
            all.insert(repository, combined);
        }
        let former = services
            .former_selectors
            .iter()
            .filter_map(|selector| self.selections.get(selector));
        for (repository, schedule) in former.flat_map(|selection| &selection.backups) {
            if let Some(known) = all.get_mut(repository) {
                known.retention = known.covering(*schedule).retention;
            }
        }
        all.extend(
            services
                .backup_schedules
                .iter()
                .map(|(repository, schedule)| (repository, *schedule)),
        );
        all
    }

    /// Returns each volume that is backed up, with the repository's name, the schedule and its results.
    pub fn scheduled_backups(
        &self,
    ) -> impl Iterator<Item = (&Volume, &String, BackupSchedule, &BackupStatus)> {
        self.existing_volumes().flat_map(move |volume| {
            self.backup_schedules(volume)
                .into_iter()
                .filter_map(move |(repository, schedule)| {
                    Some((
                        volume,
                        repository,
                        schedule,
                        volume.services.backups.get(repository)?,
                    ))
                })
        })
    }

    fn scheduled_repositories(&self) -> BTreeSet<&String> {
        let of_pools = self.pools.values().map(|pool| &pool.backup_schedules);
        let of_volumes = self
            .existing_volumes()
            .map(|volume| &volume.services.backup_schedules);
        let selected = self.selections.values().map(|selection| &selection.backups);
        of_pools
            .chain(of_volumes)
            .chain(selected)
            .flat_map(BTreeMap::keys)
            .collect()
    }

    fn untracked_volumes(&self) -> impl Iterator<Item = &Volume> {
        self.existing_volumes().filter(|volume| {
            !self
                .backup_schedules(volume)
                .into_keys()
                .eq(volume.services.backups.keys())
                || self.lacks_expectation(volume)
        })
    }

    /// Whether [`BackupCommand::Track`] would change anything.
    pub(crate) fn has_untracked_backups(&self) -> bool {
        self.untracked_volumes().next().is_some()
            || !self
                .scheduled_repositories()
                .into_iter()
                .eq(self.repositories.keys())
    }

    /// Whether `node` is to back `volume` up, and so may read its snapshots.
    #[must_use]
    pub fn is_runner_of(&self, node: NodeId, volume: &Volume) -> bool {
        let mut repositories = self
            .backup_schedules(volume)
            .into_keys()
            .filter_map(|name| self.repositories.get(name));
        repositories.any(|repository| repository.runner == Some(node))
    }

    /// Whether `node` may send `command` as a runner. A runner may not delete a user's snapshot or lift an operator's hold.
    pub(crate) fn runner_may(&self, node: NodeId, command: &HoldCommand) -> bool {
        let may = |volume: &Volume| match command {
            HoldCommand::Add { .. } | HoldCommand::Remove { .. } => false,
            // The runner may have been replaced, or the schedule removed, since the snapshot was opened.
            HoldCommand::Close { reader, .. } => reader.starts_with("backup-"),
            _ if !self.is_runner_of(node, volume) => false,
            HoldCommand::Create { new, .. } => is_backup_name(&new.name) && new.schedule.is_none(),
            HoldCommand::Open { .. } | HoldCommand::Renew { .. } | HoldCommand::WentBack { .. } => true,
            HoldCommand::Retire { snapshot, .. } => volume
                .services
                .snapshots
                .get(snapshot)
                .is_some_and(|one| matches!(one.purpose(), Purpose::Backup | Purpose::Temporary)),
        };
        command
            .volumes()
            .iter()
            .all(|id| self.volumes.get(id).is_some_and(may))
    }
}

/// Makes a runner's message one bounded line.
pub(crate) fn one_line(message: String) -> String {
    let characters = message.chars().take(MESSAGE_CHARS_MAX);
    characters.map(|c| if c.is_control() { ' ' } else { c }).collect()
}

/// Applies `change` to a value that exists, and returns whether that has made a difference.
fn update<T: Clone + PartialEq>(value: Option<&mut T>, change: impl FnOnce(&mut T)) -> bool {
    value.is_some_and(|value| {
        let before = value.clone();
        change(value);
        *value != before
    })
}

impl ClusterState {
    pub(crate) fn change_backups(&mut self, command: BackupCommand) -> Result<Reply, Refusal> {
        let has_changed = match command {
            BackupCommand::Set {
                scope,
                repository,
                schedule,
            } => self.set_backup_schedule(scope, repository, schedule)?,
            BackupCommand::ForgetId { repository } => self.forget_repository_id(&repository),
            BackupCommand::Track { time } => self.track_backups(time),
            BackupCommand::Assign { repository, runner } => {
                update(self.map.repositories.get_mut(&repository), |status| {
                    status.runner = runner
                })
            }
            BackupCommand::Record {
                repository,
                runner,
                outcome,
            } => {
                let status = self.map.repositories.get(&repository);
                status.is_some_and(|status| status.runner == Some(runner))
                    && self.record_outcome(&repository, outcome)
            }
        };
        Ok(self.reply_to_change(has_changed))
    }

    pub(crate) fn check_backup_schedule(
        &self,
        repository: &str,
        schedule: Option<BackupSchedule>,
    ) -> Result<(), Refusal> {
        names::check(self.map.level, "repository", repository)?;
        if let Some(schedule) = schedule {
            schedule.check()?;
            let used = self.map.scheduled_repositories();
            if used.len() >= REPOSITORIES_MAX && !used.iter().any(|known| *known == repository) {
                return Err(conflict(format!(
                    "schedules use {REPOSITORIES_MAX} repositories already; use one of those"
                )));
            }
        }
        Ok(())
    }

    fn set_backup_schedule(
        &mut self,
        scope: BackupScope,
        repository: String,
        schedule: Option<BackupSchedule>,
    ) -> Result<bool, Refusal> {
        self.check_backup_schedule(&repository, schedule)?;
        let has_changed = self.change_schedules_to(&repository, |state| {
            let schedules = match scope {
                BackupScope::Volume(id) => &mut state.volume_mut(id)?.services.backup_schedules,
                BackupScope::Pool(id) => {
                    let pool = state.map.pools.get_mut(&id);
                    &mut pool.ok_or(Refusal::NoSuchPool(id))?.backup_schedules
                }
            };
            let before = match schedule {
                Some(schedule) => schedules.insert(repository.clone(), schedule),
                None => schedules.remove(&repository),
            };
            Ok(before != schedule)
        })?;
        Ok(match (scope, schedule) {
            (BackupScope::Volume(id), None) => self.decline_backups(id, &repository) || has_changed,
            _ => has_changed,
        })
    }

    /// Forgets a repository's ID and the volumes' results, since the next repository of this name has none of the backups.
    fn forget_repository_id(&mut self, repository: &str) -> bool {
        let covered = self
            .map
            .existing_volumes()
            .filter(|volume| volume.services.backups.contains_key(repository));
        let covered = Vec::from_iter(covered.map(|volume| volume.id));
        covered.iter().for_each(|id| self.end_backups(*id, repository));
        self.map.repositories.remove(repository).is_some() || !covered.is_empty()
    }

    /// Drops a volume's results, and marks as temporary the snapshot that its next backup would have been compared with.
    fn end_backups(&mut self, id: VolumeId, repository: &str) {
        let status = self.map.repositories.get(repository);
        let prefix = status.and_then(|status| Some(format!("backup-{}-", status.id.as_ref()?)));
        if let Ok(volume) = self.volume_mut(id) {
            volume.services.backups.remove(repository);
            for snapshot in volume.services.snapshots.values_mut() {
                let is_of_repository = prefix
                    .as_ref()
                    .is_some_and(|prefix| snapshot.name.starts_with(prefix));
                if snapshot.purpose() == Purpose::Backup && is_of_repository {
                    snapshot.set_purpose(Purpose::Temporary);
                }
            }
        }
    }

    fn track_backups(&mut self, time: u64) -> bool {
        let has_changes = self.map.has_untracked_backups();
        for id in Vec::from_iter(self.map.untracked_volumes().map(|volume| volume.id)) {
            let volume = &self.map.volumes[&id];
            let wanted = BTreeSet::from_iter(self.map.backup_schedules(volume).into_keys().cloned());
            let known = BTreeSet::from_iter(volume.services.backups.keys().cloned());
            let is_new = self.map.lacks_expectation(volume);
            known
                .difference(&wanted)
                .for_each(|repository| self.end_backups(id, repository));
            if let Ok(volume) = self.volume_mut(id) {
                if is_new {
                    volume.services.expected_backups.clone_from(&wanted);
                }
                let new = BackupStatus {
                    scheduled_at: time,
                    ..BackupStatus::default()
                };
                volume
                    .services
                    .backups
                    .extend(wanted.difference(&known).map(|name| (name.clone(), new.clone())));
            }
        }
        let map = &self.map;
        let status = |name: &String| {
            (
                name.clone(),
                map.repositories.get(name).cloned().unwrap_or_default(),
            )
        };
        self.map.repositories = map.scheduled_repositories().into_iter().map(status).collect();
        has_changes
    }

    fn backup_status(&mut self, volume: VolumeId, repository: &str) -> Option<&mut BackupStatus> {
        self.volume_mut(volume).ok()?.services.backups.get_mut(repository)
    }

    fn record_outcome(&mut self, repository: &str, outcome: BackupOutcome) -> bool {
        match outcome {
            BackupOutcome::Opened(result) => update(self.map.repositories.get_mut(repository), |status| {
                status.id = status.id.take().or(result.clone().ok().map(one_line));
                status.error = result.err().map(one_line);
            }),
            BackupOutcome::Pruned { error } => update(self.map.repositories.get_mut(repository), |status| {
                status.prune_error = error.map(one_line)
            }),
            BackupOutcome::Stored(volume, result) => {
                update(self.backup_status(volume, repository), |status| {
                    status.last_at = result.clone().ok().or(status.last_at).filter(|at| *at > 0);
                    status.error = result.err().map(one_line);
                })
            }
            BackupOutcome::Checked {
                volume,
                verified_at,
                damage,
            } => update(self.backup_status(volume, repository), |status| {
                status.verified_at = verified_at.or(status.verified_at);
                status.damage = damage.map(one_line);
            }),
        }
    }
}
