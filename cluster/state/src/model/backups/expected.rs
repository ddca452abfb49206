//! Notices a volume whose backups have stopped although no administrator has asked for that. Level 9.
//!
//! Schedules belong to a site, a pool or a selector. So a failover, a move or a change of labels can leave a volume without any.

use std::collections::BTreeSet;

use weft_proto::id::VolumeId;

use super::REPOSITORIES_MAX;
use crate::level::{Feature, Level};
use crate::map::{ClusterMap, Volume};
use crate::model::kind::Operation;
use crate::model::record::Services;
use crate::names;
use crate::refusal::Refusal;
use crate::state::ClusterState;

impl Services {
    /// Adds the repositories that the other site names. That site's input is not trusted.
    pub(crate) fn expect_backups(&mut self, repositories: &BTreeSet<String>) {
        let is_name = |name: &&String| names::check(Level::MAX, "repository", name).is_ok();
        for name in repositories.iter().filter(is_name) {
            if self.expected_backups.len() < REPOSITORIES_MAX {
                self.expected_backups.insert(name.clone());
            }
        }
    }
}

impl ClusterMap {
    /// Returns the volumes that had scheduled backups, and that no schedule covers.
    pub fn volumes_whose_backups_stopped(&self) -> impl Iterator<Item = &Volume> {
        self.volumes_for(Operation::Schedule).filter(|volume| {
            !volume.services.expected_backups.is_empty() && self.backup_schedules(volume).is_empty()
        })
    }

    /// Whether schedules cover `volume`, and it does not remember their repositories yet.
    pub(super) fn lacks_expectation(&self, volume: &Volume) -> bool {
        let covering = self.backup_schedules(volume);
        self.supports(Feature::ExpectedBackups)
            && !covering.is_empty()
            && !covering.into_keys().eq(&volume.services.expected_backups)
    }

    fn covered_by(&self, repository: &String) -> BTreeSet<VolumeId> {
        let volumes = self.existing_volumes();
        let covered = volumes.filter(|volume| self.backup_schedules(volume).contains_key(repository));
        covered.map(|volume| volume.id).collect()
    }
}

impl ClusterState {
    /// Applies an administrator's `change` of the schedules to `repository`. The volumes that leave that repository by it
    /// expect no further backups there.
    pub(crate) fn change_schedules_to(
        &mut self,
        repository: &String,
        change: impl FnOnce(&mut Self) -> Result<bool, Refusal>,
    ) -> Result<bool, Refusal> {
        let before = self.map.covered_by(repository);
        let has_changed = change(self)?;
        for id in &before - &self.map.covered_by(repository) {
            self.decline_backups(id, repository);
        }
        Ok(has_changed)
    }

    /// Returns whether the volume had expected backups to `repository`.
    pub(super) fn decline_backups(&mut self, id: VolumeId, repository: &str) -> bool {
        let is_expected = |volume: &Volume| volume.services.expected_backups.contains(repository);
        self.volume(id).is_ok_and(is_expected)
            && self
                .volume_mut(id)
                .is_ok_and(|volume| volume.services.expected_backups.remove(repository))
    }
}
