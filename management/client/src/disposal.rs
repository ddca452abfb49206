//! What a driver does with a volume that its platform has deleted.
//!
//! A platform's snapshots and clones outlive their volume, and Weft's snapshots belong to the volume. Each operation
//! succeeds if its object has gone meanwhile, because platforms repeat their requests.

use std::time::Duration;

use weft_state::Scope;
use weft_state::map::Volume;
use weft_state::security::authors::Setting;

use crate::snapshot::Clones;
use crate::{Client, ErrorKind, Result, VolumeChange};

fn unless_gone<T>(result: Result<T>) -> Result<()> {
    match result {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Turns the refusal to undo an administrator's setting into success. Such a setting must not block a deletion for ever.
fn unless_administrators<T>(volume: &Volume, setting: Setting<'_>, result: Result<T>) -> Result<()> {
    match result {
        Err(error) if error.kind() == ErrorKind::Refused && volume.is_administrators(setting) => Ok(()),
        result => unless_gone(result),
    }
}

impl Client {
    /// Deletes the disposable snapshots that nothing uses, of a volume that has to stay for its other snapshots.
    pub async fn prune_snapshots(&self, name: &str) -> Result<()> {
        let map = self.map_of(&Scope::named(name).and_clones()).await?;
        let Some(volume) = map.volume_named(name) else {
            return Ok(());
        };
        // The snapshot of its next backup shares all data with the volume, and keeps later backups incremental.
        let is_backed_up = !map.backup_schedules(volume).is_empty();
        let clones = Clones::of(&map);
        for (id, snapshot) in &volume.services.snapshots {
            let info = clones.describe(volume, *id, snapshot);
            let is_used = !info.holds.is_empty()
                || !info.clones.is_empty()
                || is_backed_up && info.internal
                || snapshot.point().is_some();
            if info.disposable && !is_used {
                unless_gone(self.delete_snapshot(name, &info.name, false).await)?;
            }
        }
        Ok(())
    }

    /// Renames a volume that only stays for its snapshots, and removes its labels and snapshot schedules.
    pub async fn retire_volume(&self, name: &str, new_name: String) -> Result<()> {
        let map = self.map_with(name).await?;
        let Some(volume) = map.volume_named(name) else {
            return Ok(());
        };
        for (every, _) in volume.services.own_schedules() {
            let removed = self.set_schedule(name, Duration::from_secs(*every), 0).await;
            unless_administrators(volume, Setting::Schedule(*every), removed)?;
        }
        // Selectors would take this volume for a later one with the same name.
        let mut change = VolumeChange::default();
        for key in volume.services.labels.keys() {
            if volume.is_administrators(Setting::Label(key)) {
                let mut alone = VolumeChange::default();
                alone.labels.insert(key.clone(), None);
                let removed = self.change_volume(name, &alone).await;
                unless_administrators(volume, Setting::Label(key), removed)?;
            } else {
                change.labels.insert(key.clone(), None);
            }
        }
        change.name = Some(new_name);
        unless_gone(self.change_volume(name, &change).await)
    }
}
