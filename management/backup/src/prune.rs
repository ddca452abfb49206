//! Deleting backups, and the objects that no backup needs.

use std::collections::HashSet;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::ObjectStoreExt as _;
use serde::Serialize;

use crate::codec::Id;
use crate::error::if_exists;
use crate::lock::Holder;
use crate::repository::{OBJECTS, object_path};
use crate::{BackupName, DEPTH, Entry, Error, Repository, Result};

/// What a prune has deleted, or would delete.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Pruned {
    /// The backups.
    pub deleted: Vec<BackupName>,
    /// The size of the objects.
    pub freed_bytes: u64,
}

impl Repository {
    /// Deletes the backups that `choose` picks from all, and then every object that no other one needs.
    ///
    /// # Errors
    /// `Refused`, with nothing deleted, if the index of a backup that stays is damaged: its objects are unknown.
    pub async fn prune(
        &self,
        choose: impl FnOnce(&[Entry]) -> Result<Vec<&Entry>>,
        dry_run: bool,
    ) -> Result<Pruned> {
        self.locked(Holder::Prune, async |lock| {
            let entries = self.list(None).await?;
            let chosen = choose(&entries)?;
            let (mut pages, mut needed) = (HashSet::new(), HashSet::new());
            for entry in entries
                .iter()
                .filter(|entry| chosen.iter().all(|other| other.path() != entry.path()))
            {
                let name = &entry.name;
                let damaged = || {
                    Error::Refused(format!(
                        "backup {name} is damaged; delete it with `weft backup prune {name}`"
                    ))
                };
                for id in entry
                    .manifest
                    .as_ref()
                    .ok_or_else(damaged)?
                    .pages
                    .values()
                    .filter(|id| pages.insert(**id))
                {
                    match self.get_page(Some(*id)).await {
                        Err(Error::Damaged { .. }) => return Err(damaged()),
                        page => needed.extend(page?.into_iter().chain([*id])),
                    }
                }
            }
            let mut pruned = Pruned::default();
            // First, so that no backup is listed whose objects are gone.
            for entry in chosen {
                if !dry_run {
                    if_exists(self.store.delete(&entry.path()).await)?;
                }
                pruned.deleted.push(entry.name.clone());
            }
            let (mut objects, mut garbage) = (self.store.list(Some(&OBJECTS.into())), Vec::new());
            while let Some(object) = objects.try_next().await? {
                let id = object
                    .location
                    .filename()
                    .and_then(|name| hex::FromHex::from_hex(name).ok())
                    .map(Id);
                if let Some(id) = id.filter(|id| !needed.contains(id)) {
                    pruned.freed_bytes += object.size;
                    garbage.extend((!dry_run).then_some(id));
                }
            }
            let delete = async |id| {
                lock.check()?;
                if_exists(self.store.delete(&object_path(id)).await).map(drop)
            };
            stream::iter(garbage)
                .map(delete)
                .buffer_unordered(DEPTH)
                .try_collect::<()>()
                .await?;
            Ok(pruned)
        })
        .await
    }
}
