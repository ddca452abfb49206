//! The trash: deleted volumes that can be brought back, and those that stay for their clones.
//!
//! A volume in the trash is owned, healed and scrubbed like any other. It has no hosts, and another name, so that its own
//! is free again.

use weft_proto::id::{PoolId, VolumeId};

use super::kind::{Kind, Operation};
use super::record::Services;
use crate::command::Reply;
use crate::command::services::ServiceCommand;
use crate::map::schedules::format_interval;
use crate::map::services::Trashed;
use crate::map::{ClusterMap, Volume};
use crate::names;
use crate::refusal::{Refusal, invalid};
use crate::state::ClusterState;

const PERIOD_SECONDS_MAX: u64 = 366 * 86_400;

/// Bytes of a name that are kept before the suffix.
const STEM_BYTES: usize = 80;

impl ClusterMap {
    /// Returns a free name for a volume that gives its name up. The new name says the `reason`.
    pub(crate) fn name_aside(&self, volume: &Volume, reason: &str) -> String {
        let stem = volume.name.get(..STEM_BYTES).unwrap_or(&volume.name);
        let mut names = (1_u32..).map(|attempt| match attempt {
            1 => format!("{stem}.{reason}-{}", volume.id.0),
            _ => format!("{stem}.{reason}-{}-{attempt}", volume.id.0),
        });
        let name = names.find(|name| self.volume_named(name).is_none());
        name.expect("there are fewer volumes than names")
    }
}

impl Services {
    /// Returns what is known of the deletion of a volume in the trash.
    #[must_use]
    pub fn deletion(&self) -> Option<&Trashed> {
        self.trashed.as_ref()
    }

    /// Starts the period in the trash at `uptime`, unless it has started.
    pub(crate) fn start_trash_period(&mut self, uptime: u64) {
        if let Some(trashed) = &mut self.trashed {
            trashed.uptime.get_or_insert(uptime);
        }
    }
}

impl ClusterState {
    pub(crate) fn set_trash_period(&mut self, id: PoolId, seconds: u64) -> Result<Reply, Refusal> {
        if seconds > PERIOD_SECONDS_MAX {
            return Err(invalid(
                "period",
                format!("{} is more than 366d", format_interval(seconds)),
            ));
        }
        let pool = self.map.pools.get_mut(&id).ok_or(Refusal::NoSuchPool(id))?;
        let changed = std::mem::replace(&mut pool.trash_seconds, seconds) != seconds;
        Ok(self.reply_to_change(changed))
    }

    pub(crate) fn trash(&mut self, id: VolumeId, at: u64) -> Result<Reply, Refusal> {
        let volume = self.volume(id)?;
        if volume.kind() == Kind::Trashed {
            return Ok(Reply::Unchanged);
        }
        volume.check_allows(Operation::Write)?;
        if !volume.allows(Operation::Trash) {
            return self.delete_volume(id);
        }
        // A reader only delays the purge.
        for snapshot in volume
            .services
            .snapshots
            .values()
            .filter(|snapshot| snapshot.operator_holds().next().is_some())
        {
            snapshot.check_not_held(&volume.name)?;
        }
        let period = self
            .map
            .pools
            .get(&volume.pool)
            .map_or(0, |pool| pool.trash_seconds);
        let name = self.map.name_aside(volume, "deleted");
        self.abort_snapshots_of(id);
        self.retire_share(id)?;
        let volume = self.volume_mut(id)?;
        volume.services.trashed = Some(Trashed {
            name: std::mem::replace(&mut volume.name, name),
            at,
            until: at.saturating_add(period),
            uptime: None,
        });
        let all_hosts = Vec::from_iter(volume.all_hosts().cloned());
        let hosts = std::mem::take(&mut volume.allowed_hosts);
        for snapshot in volume.services.snapshots.values_mut() {
            snapshot.allowed_hosts.clear();
        }
        if !hosts.is_empty() {
            self.begin_withdrawal(id);
        }
        self.forget_hosts(&all_hosts);
        Ok(self.reply_to_change(true))
    }

    pub(crate) fn restore_from_trash(&mut self, id: VolumeId, name: String) -> Result<Reply, Refusal> {
        let volume = self.volume(id)?;
        if !volume.allows(Operation::Untrash) && volume.name == name {
            return Ok(Reply::Unchanged);
        }
        volume.check_allows(Operation::Untrash)?;
        names::check(self.map.level, "name", &name)?;
        if self.map.volume_named(&name).is_some_and(|other| other.id != id) {
            return Err(Refusal::NameTaken(name));
        }
        let mut restored = volume.clone();
        (restored.name, restored.services.trashed) = (name, None);
        // Getting the data back matters more, and must not break the guarantees of other volumes.
        if self.check_changed_guarantee(volume, &restored).is_err() {
            restored.services.extra.guarantee = Some(false);
        }
        *self.volume_mut(id)? = restored;
        Ok(self.reply_to_change(true))
    }

    pub(crate) fn purge(&mut self, id: VolumeId) -> Result<Reply, Refusal> {
        if let Ok(volume) = self.volume(id) {
            volume.check_allows(Operation::Untrash)?;
        }
        self.delete_volume(id)
    }
}

impl ClusterMap {
    pub(crate) fn due_purges(&self, unix_now: u64) -> impl Iterator<Item = ServiceCommand> {
        let is_over =
            move |trashed: &Trashed| trashed.until <= unix_now && self.has_reached(trashed.retained_until());
        self.existing_volumes()
            .filter(move |volume| volume.services.trashed.as_ref().is_some_and(is_over))
            .filter(|volume| !volume.is_held() && self.clones_of(volume.id, None).next().is_none())
            .map(|volume| ServiceCommand::Purge { volume: volume.id })
    }
}
