//! Changes of labels, and the schedules that select volumes by them. Level 7.
//!
//! A selector's schedules of snapshots are copied into the volumes that it selects, where they run like their own.

use std::collections::BTreeMap;

use weft_proto::id::VolumeId;

use super::schedule::check_schedule;
use crate::command::services::{LabelCommand, ServiceCommand};
use crate::labels::{self, IN_DOUBT, LabelChanges, Labels, Selector};
use crate::map::schedules::{Schedule, Selection};
use crate::map::security::{Author, Setting};
use crate::model::Operation;
use crate::model::purpose::Purpose;
use crate::model::record::Services;
use crate::refusal::conflict;
use crate::replay::OldFeature;
use crate::state::Violation;
use crate::{ClusterMap, ClusterState, Command, Feature, Refusal, Reply};

/// Most schedules of all selectors together. They are part of the catalog on every drive.
pub const SELECTED_SCHEDULES_MAX: usize = 64;

impl From<LabelCommand> for Command {
    fn from(command: LabelCommand) -> Self {
        ServiceCommand::Label(command).into()
    }
}

impl ClusterMap {
    /// Returns the selectors that select a volume with `labels`, and their schedules.
    pub fn selections_of<'a>(
        &'a self,
        labels: &'a Labels,
    ) -> impl Iterator<Item = (&'a Selector, &'a Selection)> {
        self.selections
            .iter()
            .filter(|(selector, _)| selector.matches(labels))
    }

    /// Returns `services` with the schedules of snapshots that its labels select. Of the selectors' schedules with one
    /// interval, the schedule that keeps most applies. A volume's own schedule goes first, unless a volume operator has set it
    /// and it keeps fewer snapshots.
    pub(crate) fn with_selected_schedules(&self, mut services: Services) -> Services {
        if !services.kind().allows(Operation::Change) {
            return services;
        }
        let mut wanted: BTreeMap<u64, u32> = BTreeMap::new();
        for (every, keep) in self
            .selections_of(&services.labels)
            .flat_map(|(_, selection)| &selection.snapshots)
        {
            let most = wanted.entry(*every).or_default();
            *most = (*most).max(*keep);
        }
        for (every, keep) in &wanted {
            let setting = Setting::Schedule(*every);
            let keeps_fewer = services.schedules.get(every).is_some_and(|own| own.keep < *keep);
            if keeps_fewer && services.authors.get(setting) == Some(Author::VolumeOperator) {
                services.authors.set(setting, None);
                services.selected_schedules.insert(*every);
            }
        }
        for every in std::mem::take(&mut services.selected_schedules) {
            let former = services.schedules.remove(&every);
            if let Some((former, keep)) = former.zip(wanted.remove(&every)) {
                services.schedules.insert(every, Schedule { keep, ..former });
                services.selected_schedules.insert(every);
            }
        }
        wanted.retain(|every, _| !services.schedules.contains_key(every));
        for (every, keep) in wanted {
            let last_at = services.last_scheduled_at(every);
            services.schedules.insert(every, Schedule { keep, last_at });
            services.selected_schedules.insert(every);
        }
        services.former_selectors.retain(|selector| {
            let has_backups = self
                .selections
                .get(selector)
                .is_some_and(|selection| !selection.backups.is_empty());
            has_backups && !selector.matches(&services.labels)
        });
        services
    }
}

impl Services {
    /// If another schedule has taken over an interval and keeps fewer snapshots than there are, those snapshots stay until
    /// an operator deletes them, as they do when a schedule is removed.
    fn release_surplus_snapshots(&mut self, before: &Self, chosen: Option<u64>) {
        for (every, schedule) in &self.schedules {
            let keeps_fewer = before
                .schedules
                .get(every)
                .is_none_or(|old| schedule.keep < old.keep);
            let taken = Vec::from_iter(
                self.snapshots
                    .values_mut()
                    .filter(|one| one.schedule() == Some(*every)),
            );
            if keeps_fewer && chosen != Some(*every) && taken.len() > schedule.keep as usize {
                for snapshot in taken {
                    snapshot.set_purpose(Purpose::Released);
                }
            }
        }
    }
}

impl ClusterState {
    pub(super) fn change_labels(&mut self, command: LabelCommand) -> Result<Reply, Refusal> {
        let has_changed = match command {
            LabelCommand::Change { volume, changes } => {
                self.volume(volume)?.check_replica_stays_selected(&changes)?;
                self.set_labels(volume, &changes)?
            }
            LabelCommand::SetSnapshots {
                selector,
                every_seconds,
                keep,
            } => {
                check_schedule(every_seconds, keep)?;
                self.change_selection(selector, (keep > 0).then_some(every_seconds), |selection| {
                    selection.snapshots.insert(every_seconds, keep);
                    selection.snapshots.retain(|_, keep| *keep > 0);
                })?
            }
            LabelCommand::SetBackups {
                selector,
                repository,
                schedule,
            } => {
                self.check_backup_schedule(&repository, schedule)?;
                self.change_schedules_to(&repository, |state| {
                    state.change_selection(selector, None, |selection| {
                        selection.backups.remove(&repository);
                        selection
                            .backups
                            .extend(schedule.map(|schedule| (repository.clone(), schedule)));
                    })
                })?
            }
        };
        Ok(self.reply_to_change(has_changed))
    }

    pub(crate) fn set_labels(&mut self, id: VolumeId, changes: &LabelChanges) -> Result<bool, Refusal> {
        let former = &self.volume(id)?.services.labels;
        let new = labels::changed(former, changes);
        let mut counted = new.clone();
        if self.map.supports(Feature::Doubts) {
            // The cluster must never lack room for this label.
            counted.retain(|key, value| key != IN_DOUBT || labels::check_value(value).is_err());
        }
        labels::check(&counted).map_err(conflict)?;
        if new == *former {
            return Ok(false);
        }
        let matched = Vec::from_iter(
            self.map
                .selections_of(former)
                .map(|(selector, _)| selector.clone()),
        );
        let services = &mut self.volume_mut(id)?.services;
        let former = std::mem::replace(&mut services.labels, new);
        services.former_selectors.extend(matched);
        self.select_schedules(id, None);
        self.leave_if_unselected(id, &former)?;
        Ok(true)
    }

    /// `chosen` is the interval for which the command gives a number of snapshots to keep.
    fn change_selection(
        &mut self,
        selector: Selector,
        chosen: Option<u64>,
        change: impl FnOnce(&mut Selection),
    ) -> Result<bool, Refusal> {
        let selections = &mut self.map.selections;
        let former = selections.get(&selector).cloned().unwrap_or_default();
        let mut new = former.clone();
        change(&mut new);
        if new == former {
            return Ok(false);
        }
        let count: usize = selections.values().map(Selection::len).sum();
        if new.len() > former.len() && count >= SELECTED_SCHEDULES_MAX {
            return Err(conflict(format!(
                "selectors have {SELECTED_SCHEDULES_MAX} schedules already; remove one first"
            )));
        }
        selections.insert(selector, new);
        selections.retain(|_, selection| selection.len() > 0);
        for id in Vec::from_iter(self.map.existing_volumes().map(|volume| volume.id)) {
            self.select_schedules(id, chosen);
        }
        Ok(true)
    }

    /// Brings a volume's copies of selectors' schedules up to date. `chosen` is as for [`Self::change_selection`].
    pub(super) fn select_schedules(&mut self, id: VolumeId, chosen: Option<u64>) {
        let Ok(volume) = self.volume(id) else { return };
        let mut services = self.map.with_selected_schedules(volume.services.clone());
        if self.map.has(OldFeature::Protection) {
            services.release_surplus_snapshots(&volume.services, chosen);
        }
        if services != volume.services
            && let Ok(volume) = self.volume_mut(id)
        {
            volume.services = services;
        }
    }
}

/// Each volume has the schedules that its labels select, and no others of selectors.
pub(crate) fn selected_schedules_are_current(state: &ClusterState) -> Vec<Violation> {
    let map = &state.map;
    map.existing_volumes()
        .filter(|volume| !map.selections.is_empty() || !volume.services.selected_schedules.is_empty())
        .filter(|volume| map.with_selected_schedules(volume.services.clone()) != volume.services)
        .map(|volume| format!("{} has other schedules than its labels select", volume.id))
        .collect()
}
