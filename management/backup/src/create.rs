//! Making a backup: only what differs from its parent is read, and an interrupted one goes on where it was.

use std::ops::Range;
use std::time::{Duration, Instant};

use weft_message::message;

use crate::lock::{Holder, Lock};
use crate::repository::{COMPLETE, PARTIAL};
use crate::upload::Upload;
use crate::{BackupName, Description, Entry, Error, Manifest, Origin, Repository, Result};

/// How long a backup waits for a prune to end.
const PRUNE_WAIT: Duration = Duration::from_secs(20);

/// The snapshot that a backup is made of.
#[expect(async_fn_in_trait, reason = "a backup runs on one thread")]
pub trait Source {
    /// Whether its volume still has the snapshot with this UUID.
    fn has_snapshot(&self, uuid: [u8; 16]) -> bool;
    /// Returns a page of the byte ranges from `offset` on that differ from the snapshot `since`, or without one of those
    /// that may have data. With it comes the offset of the next page, if there is one.
    async fn changes(&self, since: Option<[u8; 16]>, offset: u64) -> Result<(Vec<Range<u64>>, Option<u64>)>;
    /// Whether increments may store single blocks, which raises the repository to format 2.
    fn may_patch(&self) -> bool;
    /// Returns the contents of `ranges` one after the other. They add up to at most [`CHUNK_BYTES`](crate::CHUNK_BYTES),
    /// and without [`Self::may_patch`] they are one chunk.
    async fn read(&self, ranges: &[Range<u64>]) -> Result<Vec<u8>>;
    /// Waits until so many bytes may be written to the repository.
    async fn pace(&self, _bytes: u64) {}
    /// Learns that all before `offset` is stored.
    fn progress(&self, offset: u64);
    /// Returns where it comes from.
    fn origin(&self) -> Option<Origin> {
        None
    }
    /// Checks that the snapshots have existed during all earlier calls.
    async fn confirm(&self) -> Result<()> {
        Ok(())
    }
}

impl Repository {
    /// Stores a backup, or resumes it, or returns it if it exists. Chunks that are known to be damaged are read and
    /// stored again, and with `full` all are. That also repairs the backups that share them.
    ///
    /// # Errors
    /// `Refused` if another snapshot has a backup of this name, or an encrypted volume would be stored as plaintext.
    pub async fn create(
        &self,
        description: Description,
        source: &impl Source,
        full: bool,
    ) -> Result<Manifest> {
        if description.encrypted && !self.is_encrypted() {
            return Err(Error::Refused(message!(
                "volume {} is encrypted, and this repository is not; use a new one with --key-file",
                description.name.volume
            )));
        }
        self.store.prepare().await;
        let started = Instant::now();
        loop {
            let create = async |lock: &Lock| self.create_with(lock, description.clone(), source, full).await;
            match self.locked(Holder::Backup, create).await {
                Err(error) if error.is_locked() && started.elapsed() < PRUNE_WAIT => {
                    tokio::time::sleep(Duration::from_secs(1)).await
                }
                result => return result,
            }
        }
    }

    async fn create_with(
        &self,
        lock: &Lock,
        description: Description,
        source: &impl Source,
        full: bool,
    ) -> Result<Manifest> {
        let entries = self.list(Some(&description.name.volume)).await?;
        let empty = Manifest::empty(description, source.origin(), full);
        let name = &empty.description.name;
        let known = match entries
            .iter()
            .find(|entry| entry.is_complete && entry.name == *name)
        {
            None => None,
            Some(Entry {
                manifest: Some(known),
                ..
            }) if known.is_same_backup(&empty) => Some(known),
            Some(_) => return Err(name_taken(name)),
        };
        let mut manifest = known
            .filter(|_| !full)
            .cloned()
            .unwrap_or_else(|| begin(&empty, &entries, source));
        match Upload::new(self, source, lock, manifest.is_full)
            .await?
            .complete(&mut manifest)
            .await
        {
            // The parent cannot be trusted.
            Err(Error::Damaged { .. }) => {
                manifest = empty.clone();
                Upload::new(self, source, lock, full)
                    .await?
                    .complete(&mut manifest)
                    .await?;
            }
            result => result?,
        }
        source.confirm().await?;
        lock.check()?;
        match known {
            Some(known) if *known == manifest => {}
            Some(_) => self.put_manifest(COMPLETE, &manifest).await?,
            None => self.publish(&manifest).await?,
        }
        // The backup is complete without it, and a prune adds it too.
        let _ = self.add_to_roster(name).await;
        let is_abandoned = |partial: &Manifest| {
            let description = &partial.description;
            description.volume_uuid == empty.description.volume_uuid
                && description.snapshot_number < empty.description.snapshot_number
                && !source.has_snapshot(description.snapshot_uuid)
        };
        let abandoned = entries
            .iter()
            .filter(|entry| !entry.is_complete && entry.manifest.as_ref().is_some_and(is_abandoned));
        // The backup is complete even if this fails, and a prune deletes them too.
        let _ = self
            .store
            .delete(abandoned.map(Entry::path).chain([name.path(PARTIAL)]).collect())
            .await;
        Ok(manifest)
    }

    async fn publish(&self, manifest: &Manifest) -> Result<()> {
        let name = &manifest.description.name;
        self.store
            .write_new(&name.path(COMPLETE), self.encode_manifest(manifest))
            .await?;
        match self.get_manifest(COMPLETE, name).await? {
            Some(stored) if stored.is_same_backup(manifest) => Ok(()),
            Some(_) => Err(name_taken(name)),
            None => Err(Error::damaged(
                &name.path(COMPLETE),
                "was written, and is missing",
            )),
        }
    }

    /// Deletes the record of a backup that is not going to be resumed. Its objects stay until the next prune.
    pub async fn abandon(&self, name: &BackupName) -> Result<()> {
        self.store.delete(vec![name.path(PARTIAL)]).await
    }
}

fn name_taken(name: &BackupName) -> Error {
    Error::Refused(message!(
        "backup {name} exists, with other contents; choose a name with --name"
    ))
}

/// Returns the manifest to go on from.
fn begin(empty: &Manifest, entries: &[Entry], source: &impl Source) -> Manifest {
    let manifests = |is_complete| {
        let entries = entries
            .iter()
            .rev()
            .filter(move |entry| entry.is_complete == is_complete);
        entries.filter_map(|entry| entry.manifest.as_ref())
    };
    let interrupted = manifests(false).find(|partial| {
        partial.is_same_backup(empty)
            && partial.since.is_none_or(|uuid| source.has_snapshot(uuid))
            && (partial.is_full || !empty.is_full)
    });
    // A larger one is of a later snapshot, and has chunks that this one lacks.
    let parent = manifests(true).find(
        |Manifest {
             description: parent, ..
         }| {
            !empty.is_full
                && parent.volume_uuid == empty.description.volume_uuid
                && parent.size_bytes <= empty.description.size_bytes
                && source.has_snapshot(parent.snapshot_uuid)
        },
    );
    interrupted.cloned().unwrap_or_else(|| Manifest {
        parent: parent.map(|parent| parent.description.name.clone()),
        since: parent.map(|parent| parent.description.snapshot_uuid),
        pages: parent.map(|parent| parent.pages.clone()).unwrap_or_default(),
        ..empty.clone()
    })
}
