//! Schedules of backups, and their results.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use schemars::JsonSchema;
use serde::Serialize;
use weft_message::message;
use weft_proto::id::NodeId;
use weft_state::labels::Selector;
use weft_state::map::Volume;
use weft_state::services::{
    BackupCommand, BackupOutcome, BackupSchedule, BackupScope, BackupStatus, LabelCommand,
};
use weft_state::{ClusterMap, Command, Feature, Scope};

use crate::pool::pool_named;
use crate::volume::volume_named;
use crate::{Client, Error, Result, validate, view};

/// What a schedule of backups covers, by name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupSubject<'a> {
    /// One volume.
    Volume(&'a str),
    /// Each volume of a pool.
    Pool(&'a str),
    /// Each volume that a selector selects.
    Selector(&'a Selector),
}

impl BackupSubject<'_> {
    /// Returns the volumes that the subject needs, unless that may be all.
    fn scope(self) -> Option<Scope> {
        match self {
            Self::Volume(name) => Some(Scope::named(name)),
            Self::Pool(_) | Self::Selector(_) => None,
        }
    }
}

/// The schedule of a pool or a selector, or the schedule of one volume with its results.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct BackupScheduleInfo {
    /// The volume's name; `None` for the schedule of a pool or a selector itself.
    pub volume: Option<String>,
    /// The pool whose schedule this is; `None` for a volume's own.
    pub pool: Option<String>,
    /// The selectors whose schedules this is, or combines with that of the pool.
    pub selectors: Vec<String>,
    /// The repository's name.
    pub repository: String,
    /// The node that makes the backups.
    pub runner: Option<String>,
    /// Its intervals and its retention.
    #[serde(serialize_with = "crate::shapes::shaped::<crate::shapes::BackupRule, _, _>")]
    #[schemars(with = "crate::shapes::BackupRule")]
    pub schedule: BackupSchedule,
    /// The volume's results.
    #[serde(serialize_with = "crate::shapes::shaped_option::<crate::shapes::BackupStatusInfo, _, _>")]
    #[schemars(with = "Option<crate::shapes::BackupStatusInfo>")]
    pub status: Option<BackupStatus>,
    /// For a volume: `pending`, `ok`, `overdue`, `damaged` or `failed`.
    pub state: Option<&'static str>,
    /// What has failed or is damaged.
    pub problem: Option<String>,
}

impl BackupScheduleInfo {
    fn new(map: &ClusterMap, repository: &str, schedule: &BackupSchedule) -> Self {
        let status = map.repositories.get(repository);
        Self {
            volume: None,
            pool: None,
            selectors: Vec::new(),
            repository: repository.to_owned(),
            runner: status.and_then(|status| Some(map.nodes.get(&status.runner?)?.name.clone())),
            schedule: *schedule,
            status: None,
            state: None,
            problem: status.and_then(|status| status.error.clone()),
        }
    }

    /// Adds the volume, and what it has the schedule from.
    fn with_volume(mut self, map: &ClusterMap, volume: &Volume) -> Self {
        self.volume = Some(volume.name.clone());
        let repository = &self.repository;
        if !volume.services.own_backup_schedules().contains_key(repository) {
            let pool = map
                .pools
                .get(&volume.pool)
                .filter(|pool| pool.backup_schedules.contains_key(repository));
            self.pool = pool.map(|pool| pool.name.clone());
            let selections = map.selections_of(&volume.services.labels);
            let selections = selections.filter(|(_, selection)| selection.backups.contains_key(repository));
            self.selectors = selections.map(|(selector, _)| selector.to_string()).collect();
        }
        self
    }

    fn with_status(mut self, status: Option<&BackupStatus>, unix_now: u64) -> Self {
        self.problem = self.problem.or_else(|| status?.error.clone());
        self.state = Some(match status {
            _ if self.problem.is_some() => "failed",
            Some(status) if status.damage.is_some() => "damaged",
            Some(status) if status.is_overdue(&self.schedule, unix_now) => "overdue",
            Some(status) if status.last_at.is_some() => "ok",
            _ => "pending",
        });
        self.problem = self.problem.or_else(|| status?.damage.clone());
        Self {
            status: status.cloned(),
            ..self
        }
    }
}

impl Client {
    /// Has the cluster back `subject` up to a repository of the agents' configuration. With `is_new_repository` the name may
    /// stand for another repository than before. Returns the schedules of `subject`.
    ///
    /// # Errors
    /// `NotFound` if no node has the repository. `Refused` for values out of range.
    pub async fn set_backup_schedule(
        &self,
        subject: BackupSubject<'_>,
        repository: &str,
        schedule: BackupSchedule,
        is_new_repository: bool,
    ) -> Result<Vec<BackupScheduleInfo>> {
        let map = self.read_map(subject.scope().as_ref()).await?;
        let command = Coverage::of(&map, subject)?.command(repository, Some(schedule));
        if schedule.at.is_some() || schedule.max_bytes_per_second > 0 {
            // A leader of the previous release would drop these fields.
            map.require(Feature::BackupTimes)?;
        }
        if !map.repositories.contains_key(repository) {
            self.check_configured(&map, repository).await?;
        }
        self.propose(command).await?;
        if is_new_repository {
            let repository = repository.to_owned();
            self.propose(BackupCommand::ForgetId { repository }.into())
                .await?;
        }
        self.backup_schedules(Some(subject)).await
    }

    async fn check_configured(&self, map: &ClusterMap, repository: &str) -> Result<()> {
        let hint = "add its name and location under [[api.repository]] in the agents' configuration, and run `systemctl reload weft` there";
        if validate::name("repository name", repository).is_err() {
            return Err(
                Error::invalid("a schedule takes the name of a repository, and no location").with_hint(hint),
            );
        }
        let nodes = map
            .nodes
            .values()
            .filter(|node| view::node_is_up(node) && !node.witness);
        let agents = join_all(nodes.map(|node| self.inspect(&node.control_address))).await;
        let known = BTreeSet::from_iter(
            agents
                .iter()
                .flatten()
                .filter_map(|agent| agent.repositories())
                .flatten(),
        );
        // An agent that does not tell may have it. Health says so if it does not.
        if known.contains(repository)
            || agents
                .iter()
                .any(|agent| !agent.as_ref().is_ok_and(|agent| agent.repositories().is_some()))
        {
            return Ok(());
        }
        Err(Error::not_found("repository", repository, known.iter()).with_hint(hint))
    }

    /// Removes a schedule, or accepts that a volume's backups have stopped. The backups stay.
    /// Returns the remaining schedules of `subject`.
    pub async fn remove_backup_schedule(
        &self,
        subject: BackupSubject<'_>,
        repository: &str,
    ) -> Result<Vec<BackupScheduleInfo>> {
        let map = self.read_map(subject.scope().as_ref()).await?;
        let scope = Coverage::of(&map, subject)?;
        let command = scope.command(repository, None);
        self.check_right(&map, &command, "change backup schedules")?;
        let none = BTreeMap::new();
        let own = match scope {
            Coverage::Object(BackupScope::Volume(id)) => map.volumes[&id].services.own_backup_schedules(),
            Coverage::Object(BackupScope::Pool(id)) => &map.pools[&id].backup_schedules,
            Coverage::Selector(selector) => {
                map.selections.get(selector).map_or(&none, |known| &known.backups)
            }
        };
        let declines = map.volumes_whose_backups_stopped().any(|volume| {
            scope == Coverage::Object(BackupScope::Volume(volume.id))
                && volume.services.expected_backups.contains(repository)
        });
        if !own.contains_key(repository) && !declines {
            return Err(Error::not_found("backup schedule", repository, own.keys())
                .with_hint(message!("see `weft backup schedule list`; a pool's schedule is removed with `weft backup schedule remove --pool POOL`")));
        }
        self.propose(command).await?;
        self.backup_schedules(Some(subject)).await
    }

    /// Lists the schedules of pools and selectors, and then each volume that is backed up. `None` stands for all.
    pub async fn backup_schedules(
        &self,
        subject: Option<BackupSubject<'_>>,
    ) -> Result<Vec<BackupScheduleInfo>> {
        let map = self
            .read_map(subject.and_then(BackupSubject::scope).as_ref())
            .await?;
        let scope = subject.map(|subject| Coverage::of(&map, subject)).transpose()?;
        let is_listed = |own| scope.is_none_or(|scope| scope == own);
        let now = self.cluster_time().await?;
        let mut all = Vec::new();
        for pool in map.pools.values() {
            let schedules = pool.backup_schedules.iter();
            let listed = schedules.filter(|_| is_listed(Coverage::Object(BackupScope::Pool(pool.id))));
            all.extend(listed.map(|(repository, schedule)| BackupScheduleInfo {
                pool: Some(pool.name.clone()),
                ..BackupScheduleInfo::new(&map, repository, schedule)
            }));
        }
        for (selector, selection) in &map.selections {
            let listed = selection
                .backups
                .iter()
                .filter(|_| is_listed(Coverage::Selector(selector)));
            all.extend(listed.map(|(repository, schedule)| BackupScheduleInfo {
                selectors: vec![selector.to_string()],
                ..BackupScheduleInfo::new(&map, repository, schedule)
            }));
        }
        for volume in map
            .existing_volumes()
            .filter(|volume| scope.is_none_or(|scope| scope.covers(volume)))
        {
            all.extend(
                map.backup_schedules(volume)
                    .into_iter()
                    .map(|(repository, schedule)| {
                        BackupScheduleInfo::new(&map, repository, &schedule)
                            .with_volume(&map, volume)
                            .with_status(volume.services.backups.get(repository), now)
                    }),
            );
        }
        Ok(all)
    }

    /// Records what the node `runner` has done. It is for agents.
    pub async fn record_backup_outcome(
        &self,
        repository: &str,
        runner: NodeId,
        outcome: BackupOutcome,
    ) -> Result<()> {
        self.propose(
            BackupCommand::Record {
                repository: repository.to_owned(),
                runner,
                outcome,
            }
            .into(),
        )
        .await
        .map(drop)
    }
}

/// A [`BackupSubject`] that exists.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Coverage<'a> {
    Object(BackupScope),
    Selector(&'a Selector),
}

impl<'a> Coverage<'a> {
    fn of(map: &ClusterMap, subject: BackupSubject<'a>) -> Result<Self> {
        Ok(match subject {
            BackupSubject::Volume(name) => Self::Object(BackupScope::Volume(volume_named(map, name)?.id)),
            BackupSubject::Pool(name) => Self::Object(BackupScope::Pool(pool_named(map, name)?.id)),
            BackupSubject::Selector(selector) => Self::Selector(selector),
        })
    }

    fn covers(self, volume: &Volume) -> bool {
        match self {
            Self::Object(BackupScope::Volume(id)) => volume.id == id,
            Self::Object(BackupScope::Pool(id)) => volume.pool == id,
            Self::Selector(selector) => selector.matches(&volume.services.labels),
        }
    }

    fn command(self, repository: &str, schedule: Option<BackupSchedule>) -> Command {
        let repository = repository.to_owned();
        match self {
            Self::Object(scope) => BackupCommand::Set {
                scope,
                repository,
                schedule,
            }
            .into(),
            Self::Selector(selector) => {
                let selector = selector.clone();
                LabelCommand::SetBackups {
                    selector,
                    repository,
                    schedule,
                }
                .into()
            }
        }
    }
}
