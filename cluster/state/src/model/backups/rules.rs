//! Retention follows the backup: a backup records the schedules under which it was taken, and only they let it expire.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::map::schedules::{BackupSchedule, Retention};
use crate::map::{ClusterMap, Volume};

const OWN: &str = "volume";

/// The schedules under which a backup was taken, by what they belong to: `volume`, `pool:ID` or `selector:SELECTOR`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct BackupRules(BTreeMap<String, BackupSchedule>);

impl BackupRules {
    /// Whether no schedule is recorded, as in a backup by hand or by a release without level 8.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl BackupRules {
    /// No schedule.
    pub const NONE: &'static Self = &Self(BTreeMap::new());

    /// Whether both name the same schedules, which an operator may have edited in between.
    #[must_use]
    pub fn has_same_owners(&self, other: &Self) -> bool {
        self.0.keys().eq(other.0.keys())
    }

    /// Returns the names of the schedules that other volumes may have too, as far as those names begin with `prefix`.
    #[must_use]
    pub fn shared_by(&self, prefix: &str) -> Vec<String> {
        let names = self
            .0
            .keys()
            .filter(|name| *name != OWN && name.starts_with(prefix));
        names.cloned().collect()
    }

    /// Returns the longest interval among the schedules, in seconds.
    #[must_use]
    pub fn longest_interval(&self) -> u64 {
        let intervals = self.0.values().map(|schedule| schedule.every_seconds);
        intervals.max().unwrap_or(0)
    }
}

impl ClusterMap {
    /// Returns all schedules for `repository` that could cover `volume`, and whether each does now.
    fn rules_for(
        &self,
        volume: &Volume,
        repository: &str,
    ) -> impl Iterator<Item = (String, BackupSchedule, bool)> {
        let services = &volume.services;
        let own = services.backup_schedules.get(repository).copied();
        let of_pools = self.pools.values().filter_map(move |pool| {
            let schedule = pool.backup_schedules.get(repository)?;
            Some((format!("pool:{}", pool.id.0), *schedule, pool.id == volume.pool))
        });
        let selected = self.selections.iter().filter_map(move |(selector, selection)| {
            let schedule = selection.backups.get(repository)?;
            Some((
                format!("selector:{selector}"),
                *schedule,
                selector.matches(&services.labels),
            ))
        });
        let shared = of_pools.chain(selected);
        let shared = shared.map(move |(name, schedule, covers)| (name, schedule, covers && own.is_none()));
        own.map(|schedule| (OWN.to_owned(), schedule, true))
            .into_iter()
            .chain(shared)
    }

    /// Returns the schedules under which `volume` is backed up to `repository` now.
    #[must_use]
    pub fn backup_rules(&self, volume: &Volume, repository: &str) -> BackupRules {
        let covering = self.rules_for(volume, repository).filter(|(.., covers)| *covers);
        BackupRules(covering.map(|(name, schedule, _)| (name, schedule)).collect())
    }

    /// Returns the schedules for `repository` that `volume` would have in any pool, with any labels.
    #[must_use]
    pub fn possible_backup_rules(&self, volume: &Volume, repository: &str) -> BackupRules {
        let rules = self.rules_for(volume, repository);
        BackupRules(rules.map(|(name, schedule, _)| (name, schedule)).collect())
    }

    /// Returns the retention of a backup of `volume` that was taken under `rules`. The volume's `present` schedule can only
    /// keep the backup longer. A rule that still exists counts as it is now, since an operator who edits a rule means its
    /// backups too.
    #[must_use]
    pub fn retention_under(
        &self,
        rules: &BackupRules,
        volume: &Volume,
        repository: &str,
        present: BackupSchedule,
    ) -> Retention {
        let mut rules = rules.0.clone();
        for (name, schedule, covers) in self.rules_for(volume, repository) {
            if covers {
                // The present schedule includes this rule.
                rules.remove(&name);
            } else {
                rules.entry(name).and_modify(|recorded| *recorded = schedule);
            }
        }
        rules
            .into_values()
            .fold(present, BackupSchedule::covering)
            .retention
    }
}
