//! The trash: deleted volumes that can still be restored.

use std::time::Duration;

use schemars::JsonSchema;
use serde::Serialize;
use weft_message::{Reason, message};
use weft_state::ClusterMap;
use weft_state::Scope;
use weft_state::map::Volume;
use weft_state::services::ServiceCommand;

use crate::{Client, Error, PoolChange, Result, format_names, validate, view};

/// A volume in the trash.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct TrashedVolume {
    /// The volume's name before the deletion.
    pub name: String,
    /// The volume's unique name in the trash.
    pub entry: String,
    /// The name of its pool.
    pub pool: String,
    /// Its size.
    pub size_bytes: u64,
    /// When the volume was deleted, in seconds since 1970.
    pub deleted_at: u64,
    /// When the volume is purged, unless a clone still depends on the volume.
    pub purge_at: u64,
    /// The volumes that read from its snapshots.
    pub clones: Vec<String>,
    /// Whether a hold on one of its snapshots delays the purge.
    pub held: bool,
}

impl TrashedVolume {
    pub(crate) fn of(map: &ClusterMap, volume: &Volume) -> Option<Self> {
        let trashed = volume.services.deletion()?;
        Some(Self {
            name: trashed.name.clone(),
            entry: volume.name.clone(),
            pool: view::pool_name(map, volume.pool),
            size_bytes: volume.size_bytes,
            deleted_at: trashed.at,
            purge_at: trashed.until,
            held: volume.is_held(),
            clones: map
                .clones_of(volume.id, None)
                .map(|clone| clone.name.clone())
                .collect(),
        })
    }
}

impl Client {
    /// Sets how long a pool keeps the volumes that are deleted from now on. With zero, their space is freed at once.
    pub async fn set_trash_period(&self, pool: &str, period: Duration) -> Result<()> {
        let change = PoolChange {
            trash_period: Some(period),
            ..PoolChange::default()
        };
        self.change_pool(pool, &change).await.map(drop)
    }

    /// Lists the volumes in the trash.
    pub async fn trash(&self) -> Result<Vec<TrashedVolume>> {
        let map = self.map().await?;
        Ok(map
            .existing_volumes()
            .filter_map(|volume| TrashedVolume::of(&map, volume))
            .collect())
    }

    /// Restores a volume from the trash, with its snapshots and without attached hosts.
    ///
    /// `name` is the volume's trash entry or its former name. Returns the name of the restored volume, which is `new_name` or
    /// else the former name, and the warnings of a rename.
    ///
    /// # Errors
    /// `Refused` if another volume has the resulting name, or if `name` is the former name of several volumes in the trash.
    pub async fn restore_volume(&self, name: &str, new_name: Option<&str>) -> Result<(String, Vec<String>)> {
        let map = self
            .map_of(&Scope::named(name).and_named(new_name.unwrap_or(name)))
            .await?;
        let (volume, entry) = trashed_named(&map, name)?;
        let name = new_name.map_or(entry.name, str::to_owned);
        new_name
            .iter()
            .try_for_each(|name| validate::name("volume name", name))?;
        if map.volume_named(&name).is_some_and(|other| other.id != volume.id) {
            return Err(Error::refused(format!("there is another volume {name}"))
                .because(Reason::NameTaken { name })
                .with_hint(message!("give a new name with --as")));
        }
        let restore = ServiceCommand::Restore {
            volume: volume.id,
            name: name.clone(),
        };
        self.propose(restore.into()).await?;
        let warnings = Vec::from_iter(volume.after_rename(&name));
        Ok((name, warnings))
    }

    /// Permanently deletes a volume in the trash, and waits until the volume is gone.
    ///
    /// # Errors
    /// `Refused` if the volume has clones, or if `name` is the former name of several volumes in the trash.
    pub async fn purge_volume(&self, name: &str) -> Result<TrashedVolume> {
        let map = self.map_of(&Scope::named(name).and_clones()).await?;
        let (volume, entry) = trashed_named(&map, name)?;
        self.propose(ServiceCommand::Purge { volume: volume.id }.into())
            .await?;
        self.wait_for_deletion(volume).await?;
        Ok(entry)
    }
}

fn trashed_named<'a>(map: &'a ClusterMap, name: &str) -> Result<(&'a Volume, TrashedVolume)> {
    let all = || {
        map.existing_volumes()
            .filter_map(|volume| Some((volume, TrashedVolume::of(map, volume)?)))
    };
    if let Some(found) = all().find(|(_, trashed)| trashed.entry == name) {
        return Ok(found);
    }
    let mut found: Vec<_> = all().filter(|(_, trashed)| trashed.name == name).collect();
    if found.len() > 1 {
        let entries: Vec<String> = found.into_iter().map(|(_, trashed)| trashed.entry).collect();
        return Err(
            Error::refused(format!("several deleted volumes were called {name}"))
                .with_hint(format!("name one of {}", format_names(&entries))),
        );
    }
    let missing = || Error::missing("deleted volume", name).with_hint(message!("see `weft trash list`"));
    found.pop().ok_or_else(missing)
}
