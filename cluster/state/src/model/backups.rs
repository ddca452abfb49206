//! Schedules of backups, and their results. Level 7.
//!
//! A schedule names a repository of the agents' configuration, so the state holds no location and no credential. The
//! leader gives each repository to one node, its *runner*, which backs up, prunes and verifies.

mod expected;
mod rules;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use weft_message::message;
use weft_proto::id::{NodeId, PoolId, VolumeId};

use super::purpose::is_backup_name;
use crate::map::Volume;
use crate::model::Operation;
use crate::services::{HoldCommand, Purpose, ServiceCommand, Services, conflict, format_interval};
use crate::{ClusterMap, ClusterState, Command, Refusal, Reply, invalid, names};

pub use rules::BackupRules;

/// Most repositories that schedules name.
const REPOSITORIES_MAX: usize = 8;

/// Longer messages are cut.
const MESSAGE_CHARS_MAX: usize = 300;

/// Which backups of a volume are kept. A backup is kept if any rule keeps it. A rule with the value 0 keeps nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Retention {
    /// Keeps this many of the newest backups.
    pub keep: u32,
    /// Keeps the backups that are at most this many seconds older than the newest backup.
    pub keep_within_seconds: u64,
    /// Keeps the last backup of each day (UTC), for this many days that have a backup.
    pub keep_daily: u32,
    /// Keeps the last backup of each week, for this many weeks that have a backup. Weeks start on Monday.
    pub keep_weekly: u32,
    /// Keeps the last backup of each month, for this many months that have a backup.
    pub keep_monthly: u32,
}

impl Retention {
    /// Whether no rule is set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl fmt::Display for Retention {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts = [
            (self.keep, "newest"),
            (self.keep_daily, "daily"),
            (self.keep_weekly, "weekly"),
            (self.keep_monthly, "monthly"),
        ];
        let counts = counts.into_iter().filter(|(count, _)| *count > 0);
        let mut rules = Vec::from_iter(counts.map(|(count, kind)| format!("{count} {kind}")));
        if self.keep_within_seconds > 0 {
            rules.push(format!(
                "all within {}",
                format_interval(self.keep_within_seconds)
            ));
        }
        f.write_str(&rules.join(", "))
    }
}

/// How a volume, or each volume of a pool, is backed up to one repository.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSchedule {
    /// The interval of the backups. Intervals are counted from 1970, and one backup is made in each.
    pub every_seconds: u64,
    /// Which of the scheduled backups are kept.
    pub retention: Retention,
    /// The interval at which the backups are read and verified, or 0 for never.
    pub verify_every_seconds: u64,
}

impl BackupSchedule {
    /// The allowed range of the backup interval and of the verification interval.
    pub const INTERVAL_SECONDS: RangeInclusive<u64> = crate::services::schedule::INTERVAL_SECONDS;

    /// The interval of verification unless the user chooses one.
    pub const VERIFY_EVERY_SECONDS_DEFAULT: u64 = 30 * 86_400;

    /// Returns a schedule that makes, keeps and verifies at least the backups that either schedule does.
    fn covering(self, other: Self) -> Self {
        let verifications = [self.verify_every_seconds, other.verify_every_seconds].into_iter();
        let [one, another] = [self.retention, other.retention];
        Self {
            every_seconds: self.every_seconds.min(other.every_seconds),
            retention: Retention {
                keep: one.keep.max(another.keep),
                keep_within_seconds: self
                    .kept_seconds_beside(other)
                    .max(other.kept_seconds_beside(self)),
                keep_daily: one.keep_daily.max(another.keep_daily),
                keep_weekly: one.keep_weekly.max(another.keep_weekly),
                keep_monthly: one.keep_monthly.max(another.keep_monthly),
            },
            verify_every_seconds: verifications.filter(|every| *every > 0).min().unwrap_or(0),
        }
    }

    /// Whether this schedule makes and keeps at least the backups that `other` does.
    pub(crate) fn keeps_as_much_as(self, other: Self) -> bool {
        let both = self.covering(other);
        both.every_seconds == self.every_seconds && both.retention == self.retention
    }

    /// Returns the age up to which this schedule's backups must stay when it is combined with `other`. If `other` is more
    /// frequent, its backups would use up the count `keep`, so that count is converted to an age.
    fn kept_seconds_beside(self, other: Self) -> u64 {
        let by_number = self.every_seconds * u64::from(self.retention.keep);
        let by_number = if other.every_seconds < self.every_seconds {
            by_number
        } else {
            0
        };
        by_number.max(self.retention.keep_within_seconds)
    }

    fn check(&self) -> Result<(), Refusal> {
        let verification = Some(self.verify_every_seconds).filter(|every| *every > 0);
        [self.every_seconds]
            .into_iter()
            .chain(verification)
            .try_for_each(crate::services::schedule::check_interval)?;
        if self.retention.is_empty() {
            return Err(invalid(
                "retention",
                message!("say which backups stay, such as with --keep 7"),
            ));
        }
        Ok(())
    }
}

/// The results of one volume's backups to one repository. Times are seconds since 1970.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupStatus {
    /// When a schedule began to cover the volume.
    pub scheduled_at: u64,
    /// The point in time whose data the newest scheduled backup holds.
    pub last_at: Option<u64>,
    /// Why the last attempt has failed.
    pub error: Option<String>,
    /// When the volume's backups were last verified.
    pub verified_at: Option<u64>,
    /// The damage that the last check found, or why the check failed.
    pub damage: Option<String>,
}

impl BackupStatus {
    /// Whether the volume has missed a whole interval of `schedule`.
    #[must_use]
    pub fn is_overdue(&self, schedule: &BackupSchedule, unix_now: u64) -> bool {
        let every = schedule.every_seconds;
        let due_at = self
            .last_at
            .map_or(self.scheduled_at, |at| (at - at % every).saturating_add(every));
        // A minute covers a failover.
        unix_now > due_at.saturating_add(every + 60)
    }
}

/// A repository that schedules name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RepositoryStatus {
    /// The node that makes the backups to this repository.
    pub runner: Option<NodeId>,
    /// The repository's ID, once a runner has opened it. The ID distinguishes the repository from an empty mount point.
    pub id: Option<String>,
    /// Why the last attempt to open the repository failed.
    pub error: Option<String>,
    /// Why the last prune has failed.
    pub prune_error: Option<String>,
}

/// What a schedule covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupScope {
    /// One volume. A volume's own schedule overrides its pool's schedule for the same repository.
    Volume(VolumeId),
    /// Each volume of a pool, including volumes that are created later.
    Pool(PoolId),
}

/// What a runner has done.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "as in `BackupStatus`")]
pub enum BackupOutcome {
    /// The runner has opened the repository with this ID, or has failed to.
    Opened(Result<String, String>),
    /// The point in time of the volume's newest backup (0 if there is none), or why an attempt failed.
    Stored(VolumeId, Result<u64, String>),
    /// The runner has pruned the repository, or has failed to.
    Pruned { error: Option<String> },
    /// The runner has checked a volume's backups for damage. `verified_at` is set if it has read everything.
    Checked {
        volume: VolumeId,
        verified_at: Option<u64>,
        damage: Option<String>,
    },
}

/// A change of backup schedules or their results.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields' names say what they are")]
pub enum BackupCommand {
    /// Sets or removes a schedule.
    Set {
        scope: BackupScope,
        repository: String,
        schedule: Option<BackupSchedule>,
    },
    /// Lets the runner use or create another repository under this name.
    ForgetId { repository: String },
    /// Adds and removes the statuses of volumes and repositories, as the schedules need them.
    Track { time: u64 },
    /// Chooses a repository's runner.
    Assign {
        repository: String,
        runner: Option<NodeId>,
    },
    /// Records a result, unless `runner` has been replaced.
    Record {
        repository: String,
        runner: NodeId,
        outcome: BackupOutcome,
    },
}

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
