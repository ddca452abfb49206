//! Making a backup: only the chunks that differ from its parent are read, and an interrupted one goes on where it was.

use std::ops::Range;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::{ObjectStoreExt as _, PutMode};

use crate::codec::Id;
use crate::error::if_exists;
use crate::lock::{Holder, Lock};
use crate::manifest::PAGE_CHUNKS;
use crate::repository::{COMPLETE, PARTIAL};
use crate::{CHUNK_BYTES, DEPTH, Description, Entry, Error, Manifest, Repository, Result};

/// Chunks after which the index page is stored.
const BATCH_CHUNKS: usize = 64;

/// Time after which the progress is stored again. The manifest of a large volume has some MiB.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);

/// The snapshot that a backup is made of.
#[expect(async_fn_in_trait, reason = "a backup runs on one thread")]
pub trait Source {
    /// Whether its volume still has the snapshot with this UUID.
    fn has_snapshot(&self, uuid: [u8; 16]) -> bool;
    /// Returns a page of the byte ranges from `offset` on that differ from the snapshot `since`, or without one of those
    /// that may have data. With it comes the offset of the next page, if there is one.
    async fn changes(&self, since: Option<[u8; 16]>, offset: u64) -> Result<(Vec<Range<u64>>, Option<u64>)>;
    /// Reads [`CHUNK_BYTES`].
    async fn read(&self, offset: u64) -> Result<Vec<u8>>;
    /// Learns that all before `offset` is stored.
    fn progress(&self, offset: u64);
}

impl Repository {
    /// Stores a backup, or resumes it, or returns it if it exists. With `full` every chunk is read and stored again, which
    /// also repairs the objects that other backups share with it.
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
            return Err(Error::Refused(format!(
                "volume {} is encrypted, and this repository is not; use a new one with --key-file",
                description.name.volume
            )));
        }
        self.locked(Holder::Backup, async |lock| {
            let entries = self.list(Some(&description.name.volume)).await?;
            let same_name = entries
                .iter()
                .find(|entry| entry.is_complete && entry.name == description.name);
            let mode = match same_name.map(|entry| &entry.manifest) {
                None => PutMode::Create,
                Some(Some(known)) if known.description == description && !full => return Ok(known.clone()),
                Some(Some(known)) if known.description == description => PutMode::Overwrite,
                Some(_) => {
                    let name = &description.name;
                    return Err(Error::Refused(format!(
                        "backup {name} exists, with other contents; choose a name with --name"
                    )));
                }
            };
            let mut manifest = begin(description, if full { &[] } else { &entries }, source);
            self.store_changes(&mut manifest, source, full, lock).await?;
            lock.check()?;
            self.put_manifest(COMPLETE, &manifest, mode).await?;
            if_exists(self.store.delete(&manifest.description.name.path(PARTIAL)).await)?;
            Ok(manifest)
        })
        .await
    }

    async fn store_changes(
        &self,
        manifest: &mut Manifest,
        source: &impl Source,
        overwrite: bool,
        lock: &Lock,
    ) -> Result<()> {
        let (size, mut next, mut saved_at) = (
            manifest.description.size_bytes,
            Some(manifest.done_bytes),
            None::<Instant>,
        );
        self.put_manifest(PARTIAL, manifest, PutMode::Overwrite).await?;
        while let Some(offset) = next.filter(|offset| *offset < size) {
            let ranges;
            (ranges, next) = source.changes(manifest.since, offset).await?;
            let touched = ranges
                .iter()
                .flat_map(|range| range.start / CHUNK_BYTES..range.end.min(size).div_ceil(CHUNK_BYTES));
            let mut chunks: Vec<u64> = touched
                .filter(|chunk| chunk * CHUNK_BYTES >= manifest.done_bytes)
                .collect();
            chunks.dedup();
            let of_pages = chunks.chunk_by(|one, next| one / PAGE_CHUNKS == next / PAGE_CHUNKS);
            for batch in of_pages.flat_map(|of_page| of_page.chunks(BATCH_CHUNKS)) {
                self.store_batch(manifest, batch, source, overwrite).await?;
                source.progress(manifest.done_bytes);
                if saved_at.is_none_or(|at| at.elapsed() >= SAVE_INTERVAL) {
                    lock.check()?;
                    self.put_manifest(PARTIAL, manifest, PutMode::Overwrite).await?;
                    saved_at = Some(Instant::now());
                }
            }
        }
        manifest.done_bytes = size;
        Ok(())
    }

    /// Stores some chunks of one page, and the page.
    async fn store_batch(
        &self,
        manifest: &mut Manifest,
        chunks: &[u64],
        source: &impl Source,
        overwrite: bool,
    ) -> Result<()> {
        let number = chunks[0] / PAGE_CHUNKS;
        let mut page = self.get_page(manifest.pages.get(&number).copied()).await?;
        let store = async |chunk: &u64| {
            self.put_object(source.read(chunk * CHUNK_BYTES).await?, overwrite)
                .await
        };
        let stored: Vec<(Id, u64)> = stream::iter(chunks)
            .map(store)
            .buffered(DEPTH)
            .try_collect()
            .await?;
        for (chunk, (id, bytes)) in chunks.iter().zip(stored) {
            page[(chunk % PAGE_CHUNKS) as usize] = id;
            manifest.done_bytes = (chunk + 1) * CHUNK_BYTES;
            manifest.read_bytes += CHUNK_BYTES;
            manifest.added_bytes += bytes;
        }
        match self
            .put_object(page.iter().flat_map(|id| id.0).collect(), overwrite)
            .await?
            .0
        {
            Id::ZEROES => manifest.pages.remove(&number),
            id => manifest.pages.insert(number, id),
        };
        Ok(())
    }
}

/// Returns the manifest to go on from.
fn begin(description: Description, entries: &[Entry], source: &impl Source) -> Manifest {
    let manifests = |is_complete| {
        let entries = entries
            .iter()
            .rev()
            .filter(move |entry| entry.is_complete == is_complete);
        entries.filter_map(|entry| entry.manifest.as_ref())
    };
    // A larger one is of a later snapshot, and has chunks that this one lacks.
    let mut parents = manifests(true).filter(|parent| {
        let parent = &parent.description;
        parent.volume_uuid == description.volume_uuid
            && parent.size_bytes <= description.size_bytes
            && source.has_snapshot(parent.snapshot_uuid)
    });
    let parent = parents.next();
    let since = parent.map(|parent| parent.description.snapshot_uuid);
    let name = parent.map(|parent| parent.description.name.clone());
    let interrupted =
        manifests(false).find(|partial| partial.description == description && partial.since == since);
    interrupted.cloned().unwrap_or_else(|| Manifest {
        description,
        parent: name,
        since,
        done_bytes: 0,
        read_bytes: 0,
        added_bytes: 0,
        pages: parent.map(|parent| parent.pages.clone()).unwrap_or_default(),
    })
}
