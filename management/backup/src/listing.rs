//! Finding the backups of a repository, and their order.

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::path::Path;
use weft_message::message;
use weft_state::names::is_name_character;

use crate::foreign::is_foreign;
use crate::repository::{COMPLETE, PARTIAL};
use crate::{BackupName, DEPTH, Error, Manifest, Repository, Result};

/// A backup as [`Repository::list`] finds it.
#[derive(Clone, Debug)]
pub struct Entry {
    /// Its name.
    pub name: BackupName,
    /// It was finished. Otherwise it is being made, or was interrupted.
    pub is_complete: bool,
    /// `None` if that is damaged.
    pub manifest: Option<Manifest>,
    /// It needs an object that is damaged. [`Repository::recall_damage`] and a prune set this.
    pub has_damaged_object: bool,
}

impl Entry {
    pub(crate) fn path(&self) -> Path {
        self.name.path(if self.is_complete { COMPLETE } else { PARTIAL })
    }

    /// Whether it is complete, and no damage is known.
    #[must_use]
    pub fn is_intact(&self) -> bool {
        self.is_complete && self.manifest.is_some() && !self.has_damaged_object
    }

    /// Returns the UUID of its volume, which tells volumes of one name apart.
    #[must_use]
    pub fn volume_uuid(&self) -> Option<[u8; 16]> {
        Some(self.manifest.as_ref()?.description.volume_uuid)
    }

    /// Orders the backups of one volume without a clock. A recovery, which can reuse the numbers of snapshots, starts a
    /// new generation.
    #[must_use]
    pub fn sequence(&self) -> Option<[u64; 3]> {
        let Manifest {
            description, origin, ..
        } = self.manifest.as_ref()?;
        let generation = origin.as_ref().map_or(0, |origin| origin.generation);
        Some([generation, description.snapshot_number, description.created_at])
    }
}

/// Returns the name that a part of a path stands for, if it can be one of Weft's. Only `.` and `..` are encoded.
fn decode(part: &str) -> Option<String> {
    Some(part.replace("%2E", ".")).filter(|name| name.chars().all(is_name_character))
}

impl Repository {
    /// Lists the backups of the volumes with one name, or for `None` of all: by volume, and from the oldest to the newest.
    pub async fn list(&self, volume: Option<&str>) -> Result<Vec<Entry>> {
        let mut entries = Vec::new();
        // In this order a backup that is completed meanwhile is found at least once.
        for directory in [PARTIAL, COMPLETE] {
            let volumes = match volume {
                Some(volume) => vec![volume.to_owned()],
                None => self.volume_folders(directory).await?,
            };
            let names = stream::iter(volumes).map(|volume| self.backup_names(directory, volume));
            let names = names.buffered(DEPTH).try_concat().await?;
            let read = stream::iter(names).map(|name| self.entry(directory, name));
            let read: Vec<Option<Entry>> = read.buffered(self.store.depth()).try_collect().await?;
            entries.extend(read.into_iter().flatten());
        }
        entries.retain(|entry| volume.is_none_or(|volume| entry.name.volume == volume));
        entries.sort_by_cached_key(|entry| {
            (
                entry.name.volume.clone(),
                entry.volume_uuid(),
                entry.sequence(),
                entry.name.name.clone(),
            )
        });
        Ok(entries)
    }

    pub(crate) async fn volume_folders(&self, directory: &str) -> Result<Vec<String>> {
        let parts = self.store.names(&directory.into()).await?;
        Ok(parts.iter().filter_map(|part| decode(part)).collect())
    }

    async fn backup_names(&self, directory: &str, volume: String) -> Result<Vec<BackupName>> {
        let names = self
            .store
            .files(&Path::from_iter([directory, &volume]), |file| decode(&file.name))
            .await?;
        Ok(names
            .into_iter()
            .map(|name| BackupName {
                volume: volume.clone(),
                name,
            })
            .collect())
    }

    async fn entry(&self, directory: &str, name: BackupName) -> Result<Option<Entry>> {
        let manifest = match self.get_manifest(directory, &name).await {
            // A prune would take its objects for garbage.
            Ok(None)
                if self
                    .backup_names(directory, name.volume.clone())
                    .await?
                    .contains(&name) =>
            {
                return Err(Error::Refused(message!(
                    "the repository lists backup {name} and cannot find it; check its storage, and try again"
                )));
            }
            Ok(None) => return Ok(None),
            Err(Error::Damaged { .. }) if is_foreign(&name.name) || name.volume.starts_with('.') => {
                return Ok(None);
            }
            Err(Error::Damaged { .. }) => None,
            found => found?,
        };
        Ok(Some(Entry {
            name: manifest
                .as_ref()
                .map_or(name, |manifest| manifest.description.name.clone()),
            is_complete: directory == COMPLETE,
            manifest,
            has_damaged_object: false,
        }))
    }
}
