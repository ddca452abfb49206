//! Reading backups to find damage.

use std::collections::HashSet;

use futures_util::{StreamExt as _, stream};
use serde::Serialize;

use crate::codec::Id;
use crate::damage::mark_path;
use crate::page::{Object, Page};
use crate::repository::HEAD;
use crate::{BackupName, CHUNK_BYTES, Entry, Error, Repository, Result};

/// Damaged objects that are named for one backup.
const NAMED_MAX: usize = 20;

/// What was found of one backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Verified {
    /// Its name.
    #[serde(flatten)]
    pub name: BackupName,
    /// The size of its chunks that are not all zeroes.
    pub data_bytes: u64,
    /// The number of its objects that are missing or wrong.
    pub damaged: u64,
    /// The first of them, each with what is wrong.
    pub problems: Vec<String>,
    /// The damage could not be recorded in the repository, so only a full backup repairs it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_unrecorded: bool,
}

impl Verified {
    /// Returns the result for a backup whose manifest is missing.
    #[must_use]
    pub fn missing(name: BackupName) -> Self {
        Self {
            name,
            data_bytes: 0,
            damaged: 1,
            problems: vec![
                "its manifest is missing; put it back, or run `weft backup prune --forget-missing`"
                    .to_owned(),
            ],
            is_unrecorded: false,
        }
    }

    /// Counts damage, and passes other errors on.
    fn note<T>(&mut self, result: Result<T>) -> Result<Option<T>> {
        match result {
            Err(error @ Error::Damaged { .. }) => {
                self.damaged += 1;
                self.problems
                    .extend((self.problems.len() < NAMED_MAX).then(|| error.to_string()));
                Ok(None)
            }
            result => result.map(Some),
        }
    }
}

impl Repository {
    /// Reads every object of these backups, a shared one only once, and records the damage for the next backup to repair.
    /// `progress` is told the bytes read so far. A backup that is pruned meanwhile may be left out.
    pub async fn verify(&self, entries: &[Entry], mut progress: impl FnMut(u64)) -> Result<Vec<Verified>> {
        let mut pass = Pass {
            repository: self,
            marked: self.marked().await?,
            intact: HashSet::new(),
        };
        let mut results = Vec::new();
        for entry in entries {
            let mut found = Verified {
                name: entry.name.clone(),
                data_bytes: 0,
                damaged: 0,
                problems: Vec::new(),
                is_unrecorded: false,
            };
            let manifest = entry
                .manifest
                .as_ref()
                .ok_or_else(|| Error::damaged(&entry.path(), "does not match its checksum"));
            if let Some(manifest) = found.note(manifest)? {
                for id in manifest.pages.values() {
                    let page = pass
                        .record(&mut found, *id, self.get_page(Some(*id)).await)
                        .await?;
                    pass.read_objects(&mut found, &page.unwrap_or_default(), &mut progress)
                        .await?;
                }
            }
            if found.damaged == 0 || !self.was_pruned(entry).await? {
                results.push(found);
            }
        }
        Ok(results)
    }

    /// Whether the manifest of `entry` is gone, and not the whole repository with it.
    async fn was_pruned(&self, entry: &Entry) -> Result<bool> {
        Ok(self.store.length(&entry.path()).await?.is_none()
            && self.store.length(&HEAD.into()).await?.is_some())
    }
}

struct Pass<'a> {
    repository: &'a Repository,
    marked: HashSet<Id>,
    /// The fingerprints of the objects that were read.
    intact: HashSet<u64>,
}

impl Pass<'_> {
    async fn read_objects(
        &mut self,
        found: &mut Verified,
        page: &Page,
        progress: &mut impl FnMut(u64),
    ) -> Result<()> {
        found.data_bytes += page.used_chunks().count() as u64 * CHUNK_BYTES;
        let unread = page
            .objects()
            .filter(|object| !self.intact.contains(&object.id.fingerprint()));
        let unread = Vec::from_iter(unread);
        let repository = self.repository;
        let read = async |object: Object| (object.id, repository.get_object(object).await.map(drop));
        let mut reads = stream::iter(unread).map(read).buffered(repository.store.depth());
        while let Some((id, read)) = reads.next().await {
            if self.record(found, id, read).await?.is_some() {
                self.intact.insert(id.fingerprint());
            }
            progress(self.intact.len() as u64 * CHUNK_BYTES);
        }
        Ok(())
    }

    /// Counts damage, and makes the object's mark agree with `read`. The repository may be read-only.
    async fn record<T>(&mut self, found: &mut Verified, id: Id, read: Result<T>) -> Result<Option<T>> {
        let read = found.note(read)?;
        if read.is_some() && self.marked.remove(&id) {
            let _ = self.repository.store.withdraw(&mark_path(id)).await;
        } else if read.is_none() && !found.is_unrecorded && self.marked.insert(id) {
            found.is_unrecorded = self.repository.mark(id).await.is_err();
        }
        Ok(read)
    }
}
