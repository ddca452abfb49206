//! Who has made a setting of a volume, so that a volume operator can neither undo nor crowd out an administrator. Level 8.
//!
//! The leader wraps a credential's command in [`Command::Authored`]. `apply` checks the command against the recorded authors
//! and the role's [share](super::shares) of each limit, and then records the new author. A command without an author comes
//! from the cluster itself or from an open cluster, and is not checked.

#[cfg(test)]
mod tests;

use weft_message::message;
use weft_proto::id::VolumeId;

use super::shares::lesser_share;
use crate::command::NewVolume;
use crate::command::security::Role;
use crate::command::services::{FillCommand, HoldCommand, LabelCommand, NewSnapshot, ServiceCommand};
use crate::labels::{self, LABELS_MAX, LabelChanges};
use crate::map::schedules::format_interval;
use crate::map::{Presentation, Volume};
use crate::replay::OldFeature;
use crate::services::{HOLDS_MAX, SCHEDULES_MAX, SNAPSHOTS_MAX, SNAPSHOTS_PER_VOLUME_MAX};
use crate::{ClusterMap, ClusterState, Command, Refusal, Reply, invalid};

pub use crate::map::security::{Author, Authors, Setting};

impl Setting<'_> {
    /// Returns the setting's value as text, or `None` if `volume` lacks the setting.
    fn value(self, volume: &Volume) -> Option<String> {
        match self {
            Self::Pin => volume.pinned.map(|node| node.to_string()),
            Self::Schedule(every) => own_keep(volume, every).map(|keep| keep.to_string()),
            Self::Label(key) => volume.services.labels.get(key).cloned(),
        }
    }
}

fn own_keep(volume: &Volume, every: u64) -> Option<u32> {
    let mut own = volume.services.own_schedules();
    own.find(|(own, _)| **own == every)
        .map(|(_, schedule)| schedule.keep)
}

impl Volume {
    /// Returns who has made `setting`, or `None` if the volume lacks the setting or its author is unknown.
    #[must_use]
    pub fn author_of(&self, setting: Setting<'_>) -> Option<Author> {
        let author = self.services.authors.get(setting)?;
        setting.value(self).map(|_| author)
    }

    /// Whether an administrator has made `setting`.
    #[must_use]
    pub fn is_administrators(&self, setting: Setting<'_>) -> bool {
        self.author_of(setting) == Some(Author::Administrator)
    }
}

impl Command {
    /// Returns the command with the author that `role` stands for, if the author matters to `apply`.
    pub(super) fn authored(self, role: &Role, map: &ClusterMap) -> Self {
        let author = match role {
            Role::Administrator => Author::Administrator,
            Role::VolumeOperator(_) | Role::ReadOnly => Author::VolumeOperator,
        };
        if map.has(OldFeature::Authors) && self.has_author() {
            return Self::Authored(author, Box::new(self));
        }
        self
    }

    fn has_author(&self) -> bool {
        !self.settings().is_empty()
            || matches!(
                self,
                Self::RequestMove { .. }
                    | Self::SetPresentation { .. }
                    | Self::Service(
                        ServiceCommand::CreateSnapshot(_)
                            | ServiceCommand::Hold(
                                HoldCommand::Create { .. }
                                    | HoldCommand::Add { .. }
                                    | HoldCommand::Open { .. }
                            )
                    )
            )
    }

    fn new_volume(&self) -> Option<&NewVolume> {
        match self {
            Self::CreateVolume(new) => Some(new),
            Self::Service(
                ServiceCommand::CreateEncrypted { new, .. }
                | ServiceCommand::Clone { new, .. }
                | ServiceCommand::Fill(FillCommand::Begin { new, .. }),
            ) => Some(new),
            _ => None,
        }
    }

    /// Returns the settings that the command makes or removes.
    fn settings(&self) -> Vec<Setting<'_>> {
        match self {
            Self::SetPin { .. } => vec![Setting::Pin],
            Self::Service(ServiceCommand::SetSchedule { every_seconds, .. }) => {
                vec![Setting::Schedule(*every_seconds)]
            }
            Self::Service(ServiceCommand::Label(LabelCommand::Change { changes, .. })) => {
                changes.keys().map(|key| Setting::Label(key)).collect()
            }
            command => {
                let keys = command.new_volume().into_iter().flat_map(|new| new.labels.keys());
                keys.map(|key| Setting::Label(key)).collect()
            }
        }
    }

    /// Returns the existing volume to which [`Self::settings`] belong.
    fn configured_volume(&self) -> Option<VolumeId> {
        match self {
            Self::SetPin { volume, .. }
            | Self::Service(
                ServiceCommand::SetSchedule { volume, .. }
                | ServiceCommand::Label(LabelCommand::Change { volume, .. }),
            ) => Some(*volume),
            _ => None,
        }
    }
}

impl ClusterState {
    pub(crate) fn apply_authored(&mut self, author: Author, command: &Command) -> Result<Reply, Refusal> {
        if !command.has_author() {
            return Err(invalid(
                "author",
                "only for a command that makes a setting or uses a limit",
            ));
        }
        if author == Author::VolumeOperator {
            self.map.check_operators_command(command)?;
        }
        let version = self.map.version;
        let configured = command.configured_volume();
        let settings = command.settings();
        let values = |state: &Self, id: Option<VolumeId>| {
            let volume = id.and_then(|id| state.map.volumes.get(&id));
            Vec::from_iter(settings.iter().map(|setting| setting.value(volume?)))
        };
        let before = values(self, configured);
        let reply = self.dispatch(command.clone())?;
        let id = match reply {
            // A repeated creation finds a volume whose labels may have other authors by now.
            Reply::Volume(created) if self.map.version != version => Some(created),
            _ => configured,
        };
        let Some(volume) = id.and_then(|id| self.volume(id).ok()) else {
            return Ok(reply);
        };
        let mut authors = volume.services.authors.clone();
        for (setting, before) in settings.iter().zip(before) {
            let after = setting.value(volume);
            // An administrator who repeats a setting takes it over. A volume operator does not.
            if after != before || author == Author::Administrator {
                // Only an administrator's labels are protected, and each record costs room in every agent's map.
                let is_recorded = author == Author::Administrator || !matches!(setting, Setting::Label(_));
                authors.set(*setting, (after.is_some() && is_recorded).then_some(author));
            }
        }
        if authors == volume.services.authors {
            return Ok(reply);
        }
        self.volume_mut(volume.id)?.services.authors = authors;
        self.map_changed();
        Ok(if reply == Reply::Unchanged {
            Reply::Applied
        } else {
            reply
        })
    }
}

fn undoes(what: &str) -> Refusal {
    Refusal::Conflict(message!(
        "an administrator has {what}; ask an administrator to change that"
    ))
}

/// Refuses a volume operator for whom `holder` would have `count` of `things`, of which the limit is `max`.
fn check_share(holder: &str, things: &str, count: usize, max: usize) -> Result<(), Refusal> {
    let share = lesser_share(max);
    if count <= share {
        return Ok(());
    }
    Err(Refusal::Conflict(message!(
        "{holder} can have {max} {things}, and only an administrator can add any beyond {share}; remove some"
    )))
}

impl ClusterMap {
    /// Refuses a volume operator's command that undoes an administrator's setting, or exceeds the role's share of a limit.
    fn check_operators_command(&self, command: &Command) -> Result<(), Refusal> {
        let check =
            |id, check: &dyn Fn(&Volume) -> Result<(), Refusal>| self.volumes.get(id).map_or(Ok(()), check);
        match command {
            Command::SetPin { volume, node } | Command::RequestMove { volume, to: node } => {
                check(volume, &|volume| self.check_pin(volume, volume.pinned == *node))
            }
            Command::SetPresentation { volume, presentation } => check(volume, &|volume| {
                self.check_pin(volume, keeps_pin(volume, presentation))
            }),
            Command::Service(ServiceCommand::SetSchedule {
                volume,
                every_seconds,
                keep,
            }) => check(volume, &|volume| {
                self.check_schedule(volume, *every_seconds, *keep)
            }),
            Command::Service(ServiceCommand::Label(LabelCommand::Change { volume, changes })) => {
                check(volume, &|volume| self.check_labels(volume, changes))
            }
            Command::Service(ServiceCommand::CreateSnapshot(new)) => self.check_new_snapshot(new),
            Command::Service(ServiceCommand::Hold(HoldCommand::Create { new, reader, .. })) => {
                self.check_new_snapshot(new)?;
                let mut volumes = new.volumes.keys();
                volumes.try_for_each(|id| check(id, &|volume| check_hold(volume, &new.name, reader, true)))
            }
            Command::Service(ServiceCommand::Hold(
                hold @ (HoldCommand::Add {
                    volume,
                    snapshot,
                    name,
                    ..
                }
                | HoldCommand::Open {
                    volume,
                    snapshot,
                    reader: name,
                }),
            )) => check(volume, &|volume| {
                let is_readers = matches!(hold, HoldCommand::Open { .. });
                let snapshot = volume.services.snapshots.get(snapshot);
                snapshot.map_or(Ok(()), |snapshot| {
                    check_hold(volume, &snapshot.name, name, is_readers)
                })
            }),
            _ => Ok(()),
        }
    }

    fn check_pin(&self, volume: &Volume, is_kept: bool) -> Result<(), Refusal> {
        match volume.pinned.and_then(|node| self.nodes.get(&node)) {
            Some(node) if !is_kept && volume.is_administrators(Setting::Pin) => {
                Err(undoes(&format!("pinned volume {} to {}", volume.name, node.name)))
            }
            _ => Ok(()),
        }
    }

    fn check_schedule(&self, volume: &Volume, every: u64, keep: u32) -> Result<(), Refusal> {
        let own = own_keep(volume, every);
        if own.unwrap_or(0) == keep {
            return Ok(());
        }
        let name = &volume.name;
        let interval = format_interval(every);
        if let Some(own) = own.filter(|_| volume.is_administrators(Setting::Schedule(every))) {
            return Err(undoes(&format!(
                "given volume {name} a snapshot every {interval}, of which {own} stay"
            )));
        }
        let selected = self.selections_of(&volume.services.labels);
        let selected =
            selected.filter_map(|(selector, selection)| Some((*selection.snapshots.get(&every)?, selector)));
        if let Some((kept, selector)) = selected.max().filter(|(kept, _)| (1..*kept).contains(&keep)) {
            return Err(Refusal::Conflict(message!(
                "an administrator's schedule for the selector {selector} keeps {kept} snapshots of volume {name} at \
                 an interval of {interval}; keep at least as many, or choose another interval"
            )));
        }
        if own.is_some() {
            return Ok(());
        }
        let count = volume.services.own_schedules().count() + 1;
        check_share(&format!("volume {name}"), "schedules", count, SCHEDULES_MAX)
    }

    /// An administrator's label is protected only while a schedule depends on it, so that drivers can maintain their labels
    /// on a volume that an administrator has restored.
    fn check_labels(&self, volume: &Volume, changes: &LabelChanges) -> Result<(), Refusal> {
        let name = &volume.name;
        let former = &volume.services.labels;
        for (key, value) in changes {
            let changed = labels::changed(former, &[(key.clone(), value.clone())].into());
            let mut left = self
                .selections_of(former)
                .filter(|(selector, _)| !selector.matches(&changed));
            if let Some((selector, _)) = left
                .next()
                .filter(|_| volume.is_administrators(Setting::Label(key)))
            {
                return Err(undoes(&format!(
                    "set the label {key} of volume {name}, which gives the volume the schedules of the selector {selector}"
                )));
            }
        }
        let count = labels::changed(former, changes).len();
        // `set_labels` has the better message beyond the limit.
        if count <= former.len() || count > LABELS_MAX {
            return Ok(());
        }
        check_share(&format!("volume {name}"), "labels", count, LABELS_MAX)
    }

    fn check_new_snapshot(&self, new: &NewSnapshot) -> Result<(), Refusal> {
        if new.schedule.is_some() {
            // Such snapshots would push a schedule's real snapshots out of its retention.
            return Err(invalid(
                "schedule",
                "only the leader takes the snapshots of a schedule",
            ));
        }
        let volumes = new.volumes.keys().filter_map(|id| self.volumes.get(id));
        // A repeated request must get its reply.
        let mut volumes = volumes.filter(|volume| volume.services.snapshot_named(&new.name).is_none());
        volumes.try_for_each(|volume| self.check_snapshot_share(volume, new.volumes.len()))
    }

    /// Checks that a volume operator may add a snapshot to `volume`, and `added` snapshots to the cluster.
    pub(crate) fn check_snapshot_share(&self, volume: &Volume, added: usize) -> Result<(), Refusal> {
        let count = volume.services.snapshots.len() + 1;
        let holder = format!("volume {}", volume.name);
        check_share(&holder, "snapshots", count, SNAPSHOTS_PER_VOLUME_MAX)?;
        check_share(
            "the cluster",
            "snapshots",
            self.snapshot_count() + added,
            SNAPSHOTS_MAX,
        )
    }
}

fn keeps_pin(volume: &Volume, presentation: &Presentation) -> bool {
    let drops = |node| volume.presentation.includes(node) && !presentation.includes(node);
    !volume.pinned.is_some_and(drops)
}

fn check_hold(volume: &Volume, snapshot: &str, hold: &str, is_readers: bool) -> Result<(), Refusal> {
    let snapshot = volume.services.snapshot_named(snapshot);
    if snapshot.is_some_and(|(_, snapshot)| snapshot.holds.contains_key(hold)) {
        return Ok(());
    }
    let things = if is_readers { "holds of readers" } else { "holds" };
    let count = volume.hold_count(is_readers) + 1;
    check_share(&format!("volume {}", volume.name), things, count, HOLDS_MAX)
}
