//! Choosing volumes by their labels, and the schedules of snapshots that do.

use std::time::Duration;

use schemars::JsonSchema;
use serde::Serialize;
use weft_message::message;
use weft_state::ClusterMap;
use weft_state::Scope;
use weft_state::labels::Selector;
use weft_state::map::Volume;
use weft_state::model::Operation;
use weft_state::scope::Listing;
use weft_state::services::{LabelCommand, format_interval};

use crate::{Client, Error, ErrorKind, Result, VolumeDetails};

/// A schedule of snapshots for each volume that a selector selects.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct SelectorScheduleInfo {
    /// The selector.
    pub selector: String,
    /// The interval.
    pub every_seconds: u64,
    /// How many of its snapshots stay on each volume.
    pub keep: u32,
    /// The number of volumes that it selects now.
    pub volumes: usize,
}

impl Client {
    /// Lists the volumes that `selector` selects, or for `None` all.
    pub async fn selected_volumes(&self, selector: Option<&Selector>) -> Result<Vec<VolumeDetails>> {
        let scope = selector.map(|selector| Scope::of_list(Listing::Volumes(Some(selector.clone()))));
        let map = self.read_map(scope.as_ref()).await?;
        let mut listed = Vec::from_iter(map.volumes_for(Operation::List));
        listed.retain(|volume| selector.is_none_or(|selector| selector.matches(&volume.services.labels)));
        self.details_of(&map, listed).await
    }

    /// Returns the names of the volumes that `selector` selects.
    ///
    /// # Errors
    /// `NotFound` if it selects none.
    pub async fn select(&self, selector: &Selector) -> Result<Vec<String>> {
        let map = self
            .map_of(&Scope::of_list(Listing::Volumes(Some(selector.clone()))))
            .await?;
        let names = Vec::from_iter(selected(&map, selector).map(|volume| volume.name.clone()));
        if names.is_empty() {
            let error = Error::new(ErrorKind::NotFound, format!("no volume matches {selector}"));
            return Err(error.with_hint(message!("`weft volume list` shows their labels")));
        }
        Ok(names)
    }

    /// Does [`Self::set_schedule`] for each volume that `selector` selects, now or later. Returns the selector's schedules.
    pub async fn set_selector_schedule(
        &self,
        selector: &Selector,
        every: Duration,
        keep: u32,
    ) -> Result<Vec<SelectorScheduleInfo>> {
        let map = self.map_without_volumes().await?;
        let every_seconds = every.as_secs();
        let command = weft_state::Command::from(LabelCommand::SetSnapshots {
            selector: selector.clone(),
            every_seconds,
            keep,
        });
        self.check_right(&map, &command, "change the schedules of selectors")?;
        let known = map
            .selections
            .get(selector)
            .cloned()
            .unwrap_or_default()
            .snapshots;
        if keep == 0 && !known.contains_key(&every_seconds) {
            let known = known.into_keys().map(format_interval);
            return Err(Error::not_found(
                "schedule",
                &format_interval(every_seconds),
                known,
            ));
        }
        self.propose(command).await?;
        let mut all = self.selector_schedules().await?;
        all.retain(|schedule| schedule.selector == selector.to_string());
        Ok(all)
    }

    /// Lists the selectors' schedules of snapshots.
    pub async fn selector_schedules(&self) -> Result<Vec<SelectorScheduleInfo>> {
        let map = self.map().await?;
        let mut all = Vec::new();
        for (selector, selection) in &map.selections {
            all.extend(
                selection
                    .snapshots
                    .iter()
                    .map(|(every, keep)| SelectorScheduleInfo {
                        selector: selector.to_string(),
                        every_seconds: *every,
                        keep: *keep,
                        volumes: selected(&map, selector).count(),
                    }),
            );
        }
        Ok(all)
    }
}

fn selected<'a>(map: &'a ClusterMap, selector: &'a Selector) -> impl Iterator<Item = &'a Volume> {
    map.volumes_for(Operation::Schedule)
        .filter(|volume| selector.matches(&volume.services.labels))
}

/// Returns the selector from which `volume` has its schedule of snapshots with this interval, unless that is its own.
pub(crate) fn selector_of_schedule(map: &ClusterMap, volume: &Volume, every: u64) -> Option<String> {
    let services = &volume.services;
    let selections = map.selections_of(&services.labels);
    let keeps =
        selections.filter_map(|(selector, selection)| Some((selection.snapshots.get(&every)?, selector)));
    let (_, selector) = keeps
        .max()
        .filter(|_| services.selected_schedules.contains(&every))?;
    Some(selector.to_string())
}
