//! Deleting backups, and the objects that no backup needs.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use futures_util::future::try_join_all;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::path::Path;
use serde::Serialize;
use weft_message::{Message, message};

use crate::codec::Id;
use crate::damage::mark_path;
use crate::lock::{Holder, Lock};
use crate::repository::{COMPLETE, OBJECTS, PARTIAL};
use crate::roster::{self, ROSTER};
use crate::store::{DELETE_BATCH, File, Store, listed};
use crate::{BackupName, DEPTH, Entry, Error, Repository, Result};

/// What a prune has deleted, or would delete.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Pruned {
    /// The backups.
    pub deleted: Vec<BackupName>,
    /// The size of the objects.
    pub freed_bytes: u64,
    /// Why no object was deleted: a backup with a damaged index is left, or a retention has found no backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub obstacle: Option<Message>,
    /// The damaged backups that stay.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub damaged: Vec<BackupName>,
}

/// The objects of one folder, in nine bytes each. Two that share a fingerprint only keep each other.
struct Folder {
    /// Sorted, and without empty files.
    fingerprints: Vec<u64>,
    is_needed: Vec<bool>,
    /// It has empty or temporary files.
    has_leftovers: bool,
}

/// All objects, by the first byte of their IDs.
struct Inventory(BTreeMap<u8, Folder>);

impl Inventory {
    fn find(&self, id: &Id) -> Option<usize> {
        self.0
            .get(&id.0[0])?
            .fingerprints
            .binary_search(&id.fingerprint())
            .ok()
    }

    fn set_needed(&mut self, id: &Id) {
        if let Some(index) = self.find(id) {
            self.0
                .entry(id.0[0])
                .and_modify(|folder| folder.is_needed[index] = true);
        }
    }

    fn has_objects(&self) -> bool {
        self.0.values().any(|folder| !folder.fingerprints.is_empty())
    }

    fn is_needed(&self, id: &Id) -> bool {
        self.find(id)
            .is_some_and(|index| self.0[&id.0[0]].is_needed[index])
    }
}

fn folder_path(first_byte: u8) -> Path {
    Path::from_iter([OBJECTS, &format!("{first_byte:02x}")])
}

impl Repository {
    /// Deletes the backups that `choose` picks from all, and then every object that no other one needs. The entries say
    /// which backups are known to be damaged, or lack an object.
    ///
    /// # Errors
    /// `Refused`, with nothing deleted, if the index of a backup that stays is damaged: its objects are unknown. If
    /// another damaged backup was chosen, only the manifests are deleted. Also `Refused` while a backup is
    /// [missing](Self::list_with_missing), unless [`Self::forgetting_missing`] was called.
    pub async fn prune(
        &self,
        choose: impl FnOnce(&[Entry]) -> Result<Vec<&Entry>>,
        dry_run: bool,
    ) -> Result<Pruned> {
        let mut choose = Some(choose);
        self.prune_locked(
            |entries| choose.take().expect("it is called once")(entries),
            false,
            dry_run,
        )
        .await
    }

    /// Does [`Self::prune`] for a retention. Before a backup is deleted, what the next one has in its place is read. If that
    /// is damaged, `choose` is asked again.
    pub async fn expire(
        &self,
        choose: impl FnMut(&[Entry]) -> Result<Vec<&Entry>>,
        dry_run: bool,
    ) -> Result<Pruned> {
        self.prune_locked(choose, true, dry_run).await
    }

    async fn prune_locked(
        &self,
        choose: impl FnMut(&[Entry]) -> Result<Vec<&Entry>>,
        is_retention: bool,
        dry_run: bool,
    ) -> Result<Pruned> {
        if dry_run {
            return self.prune_with(None, choose, is_retention).await;
        }
        self.store.use_reserve().await?;
        let pruned = self
            .locked(Holder::Prune, async |lock| {
                self.prune_with(Some(lock), choose, is_retention).await
            })
            .await;
        self.store.prepare().await;
        pruned
    }

    /// Without a lock nothing is changed.
    async fn prune_with(
        &self,
        lock: Option<&Lock>,
        mut choose: impl FnMut(&[Entry]) -> Result<Vec<&Entry>>,
        is_retention: bool,
    ) -> Result<Pruned> {
        let (mut entries, missing) = self.list_with_missing(None).await?;
        if !missing.is_empty() && !self.forgets_missing {
            return Err(roster::refusal(&missing));
        }
        let mut inventory = self.inventory().await?;
        let marked = self.marked().await?;
        let mut damaged = marked.clone();
        let mut read = HashSet::new();
        let chosen = loop {
            let found = self
                .find_damage(&mut entries, |id| {
                    damaged.contains(id) || inventory.find(id).is_none()
                })
                .await?;
            damaged.extend(found);
            let chosen = choose(&entries)?;
            let found = self
                .damage_in_successors(&entries, if is_retention { &chosen } else { &[] }, &mut read)
                .await?;
            if found.is_empty() {
                break chosen;
            }
            damaged.extend(found);
        };
        if lock.is_some() {
            // The disk may be too full for this.
            let marks = stream::iter(damaged.difference(&marked)).map(|id| self.mark(*id));
            let _ = marks.buffer_unordered(DEPTH).try_collect::<()>().await;
        }
        let manifests: HashSet<Path> = chosen.iter().map(|entry| entry.path()).collect();
        let staying = Vec::from_iter(entries.iter().filter(|entry| !manifests.contains(&entry.path())));
        let mut obsolete_marks = damaged.clone();
        let walked = self.for_each_object(&staying, |id| {
            inventory.set_needed(id);
            obsolete_marks.remove(id);
        });
        let obstacle = match walked.await {
            // Two damaged backups would otherwise keep each other from being deleted.
            Err(Error::Refused(reason)) if chosen.iter().any(|entry| !entry.is_intact()) => Some(reason),
            // Release 0.1 keeps no roster.
            Ok(())
                if is_retention && entries.is_empty() && inventory.has_objects() && !self.forgets_missing =>
            {
                Some(message!(
                    "the repository has data and no backup; check that it is whole, or free the data with `weft backup \
                 prune --forget-missing`"
                ))
            }
            result => result.map(|()| None)?,
        };
        let complete = entries.iter().filter(|entry| entry.is_complete);
        let complete = BTreeSet::from_iter(complete.map(|entry| &entry.name));
        // Credentials that may not delete leave the record of progress beside a complete backup.
        let is_backup = |entry: &&&Entry| entry.is_complete || !complete.contains(&entry.name);
        let deleted = chosen.iter().filter(is_backup).map(|entry| entry.name.clone());
        let mut pruned = Pruned {
            deleted: deleted.chain(missing).collect(),
            freed_bytes: 0,
            damaged: staying
                .iter()
                .filter(|entry| entry.is_complete && !entry.is_intact())
                .map(|entry| entry.name.clone())
                .collect(),
            obstacle,
        };
        if let Some(lock) = lock {
            // In this order, so that no deleted backup counts as missing, and none is listed whose objects are gone.
            lock.check()?;
            self.reset_roster(&staying).await?;
            lock.delete(&Vec::from_iter(manifests)).await?;
            lock.delete(&self.temporary_manifests().await?).await?;
        }
        if pruned.obstacle.is_some() {
            return Ok(pruned);
        }
        pruned.freed_bytes = self
            .delete_garbage(&inventory, &(&damaged - &obsolete_marks), lock)
            .await?;
        if let Some(lock) = lock {
            lock.delete(&Vec::from_iter(obsolete_marks.into_iter().map(mark_path)))
                .await?;
            // There may be room for it only now.
            self.reset_roster(&staying).await?;
        }
        Ok(pruned)
    }

    async fn inventory(&self) -> Result<Inventory> {
        let names = self.store.names(&OBJECTS.into()).await?;
        let first_bytes = (0..=u8::MAX).filter(|byte| names.contains(&format!("{byte:02x}")));
        let list = async |first_byte| {
            let classify = |file: File| match Id::parse(&file.name) {
                Some(id) => Some((file.bytes > 0).then(|| id.fingerprint())),
                None => file.is_temporary().then_some(None),
            };
            let files = self.store.files(&folder_path(first_byte), classify).await?;
            let mut fingerprints = Vec::from_iter(files.iter().flatten().copied());
            fingerprints.sort_unstable();
            fingerprints.dedup();
            fingerprints.shrink_to_fit();
            let folder = Folder {
                is_needed: vec![false; fingerprints.len()],
                has_leftovers: files.contains(&None),
                fingerprints,
            };
            Ok::<_, Error>((first_byte, folder))
        };
        Ok(Inventory(
            stream::iter(first_bytes)
                .map(list)
                .buffer_unordered(2 * DEPTH)
                .try_collect()
                .await?,
        ))
    }

    async fn for_each_object(&self, entries: &[&Entry], mut visit: impl FnMut(&Id)) -> Result<()> {
        let refuse = |is_affected: &dyn Fn(&Entry) -> bool| {
            let Some(Entry { name, manifest, .. }) = entries.iter().find(|entry| is_affected(entry)) else {
                return Ok(());
            };
            let repair = if manifest.is_some() {
                "check that the repository is whole and back the volume up"
            } else {
                "put its manifest back from a copy"
            };
            Err(Error::Refused(message!(
                "backup {name} is damaged, so the data that it needs is unknown; {repair}, or delete it with \
                 `weft backup prune {name}`"
            )))
        };
        refuse(&|entry| entry.manifest.is_none())?;
        let mut pages = self.pages_of(entries.iter().copied());
        while let Some((id, page)) = pages.next().await.transpose()? {
            visit(&id);
            match page {
                Some(page) => page.objects().for_each(|object| visit(&object.id)),
                None => refuse(&|entry| {
                    entry
                        .manifest
                        .iter()
                        .flat_map(|found| found.pages.values())
                        .any(|page| *page == id)
                })?,
            }
        }
        Ok(())
    }

    /// Returns what killed commands have left beside the manifests.
    async fn temporary_manifests(&self) -> Result<Vec<Path>> {
        let mut paths = Vec::new();
        if matches!(self.store, Store::Directory(_)) {
            let mut names = self.store.names(&Path::default()).await?;
            names.retain(|name| name.starts_with(&format!("{ROSTER}#")));
            paths.extend(names.iter().filter_map(|name| Path::parse(name).ok()));
        }
        for directory in [PARTIAL, COMPLETE]
            .into_iter()
            .filter(|_| matches!(self.store, Store::Directory(_)))
        {
            for volume in self.volume_folders(directory).await? {
                let folder = Path::from_iter([directory, &volume]);
                let names = self
                    .store
                    .files(&folder, |file| file.is_temporary().then_some(file.name))
                    .await?;
                paths.extend(names.iter().filter_map(|name| listed(&folder, name)));
            }
        }
        Ok(paths)
    }

    /// Lists the folders with garbage again, since the inventory has no names. Returns the size of the garbage. The
    /// `damaged` objects that backups need stay even if they are empty: another program may be copying them.
    async fn delete_garbage(
        &self,
        inventory: &Inventory,
        damaged: &HashSet<Id>,
        lock: Option<&Lock>,
    ) -> Result<u64> {
        let is_unused = |id: Id| !inventory.is_needed(&id) && !damaged.contains(&id);
        let is_garbage = |file: &&File| file.is_temporary() || Id::parse(&file.name).is_some_and(is_unused);
        let folders = inventory
            .0
            .iter()
            .filter(|(_, folder)| folder.has_leftovers || folder.is_needed.contains(&false));
        let folders = Vec::from_iter(folders.map(|(first_byte, _)| folder_path(*first_byte)));
        let mut paths = Vec::new();
        let mut freed_bytes = 0;
        let mut groups = folders.chunks(DEPTH).peekable();
        while let Some(group) = groups.next() {
            let listings = try_join_all(group.iter().map(|folder| self.store.files(folder, Some))).await?;
            for (folder, files) in group.iter().zip(listings) {
                for file in files.iter().filter(is_garbage) {
                    freed_bytes += file.bytes;
                    paths.extend(lock.and_then(|_| listed(folder, &file.name)));
                }
            }
            if let Some(lock) = lock.filter(|_| paths.len() >= DELETE_BATCH || groups.peek().is_none()) {
                let requests = stream::iter(paths.chunks(DELETE_BATCH)).map(|batch| lock.delete(batch));
                requests.buffer_unordered(DEPTH).try_collect::<()>().await?;
                paths.clear();
            }
        }
        Ok(freed_bytes)
    }
}
