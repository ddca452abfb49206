//! Reading backups to find damage.

use std::collections::HashSet;

use futures_util::{StreamExt as _, stream};
use serde::Serialize;

use crate::codec::Id;
use crate::{BackupName, CHUNK_BYTES, DEPTH, Entry, Error, Repository, Result};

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
}

impl Verified {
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
    /// Reads every object of these backups, a shared one only once. `progress` is told the bytes read so far.
    ///
    /// # Errors
    /// The store fails. Damage is no error here.
    pub async fn verify(&self, entries: &[Entry], mut progress: impl FnMut(u64)) -> Result<Vec<Verified>> {
        let (mut intact, mut results) = (HashSet::<Id>::new(), Vec::new());
        for entry in entries {
            let mut found = Verified {
                name: entry.name.clone(),
                data_bytes: 0,
                damaged: 0,
                problems: Vec::new(),
            };
            let manifest = entry
                .manifest
                .as_ref()
                .ok_or_else(|| Error::damaged(&entry.path(), "does not match its checksum"));
            if let Some(manifest) = found.note(manifest)? {
                for (number, id) in &manifest.pages {
                    let page = found.note(self.get_page(Some(*id)).await)?.unwrap_or_default();
                    let mut chunks: Vec<Id> = manifest.chunks(*number, page).map(|(_, id)| id).collect();
                    found.data_bytes += chunks.len() as u64 * CHUNK_BYTES;
                    chunks.retain(|id| !intact.contains(id));
                    let mut reads = stream::iter(chunks)
                        .map(async |id| self.get_chunk(id).await.map(|_| id))
                        .buffered(DEPTH);
                    while let Some(read) = reads.next().await {
                        intact.extend(found.note(read)?);
                        progress(intact.len() as u64 * CHUNK_BYTES);
                    }
                }
            }
            results.push(found);
        }
        Ok(results)
    }
}
