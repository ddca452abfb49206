//! Storing the chunks and pages of one backup. Reads, chunks and pages are all in flight at once.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashSet};
use std::pin::pin;
use std::time::{Duration, Instant};

use futures_util::future::{ready, try_join};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use rand::seq::IteratorRandom as _;
use tokio::sync::Semaphore;

use crate::codec::Id;
use crate::damage::mark_path;
use crate::lock::Lock;
use crate::manifest::{PAGE_CHUNKS, Page};
use crate::repository::{PARTIAL, object_path};
use crate::{CHUNK_BYTES, DEPTH, Error, Manifest, Repository, Result, Source};

/// Chunks after which the index page is stored, so that the progress can be.
const BATCH_CHUNKS: usize = 64;

/// Enough to notice that a lifecycle rule or a partial copy has removed many objects.
const SAMPLE_CHUNKS: usize = 128;

/// Time after which the progress is stored again. It grows with the manifest, which has some MiB for a large volume.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) struct Upload<'a, S> {
    repository: &'a Repository,
    source: &'a S,
    lock: &'a Lock,
    /// Objects are written even if they exist.
    overwrites: bool,
    /// The objects that are known to be damaged.
    marked: RefCell<HashSet<Id>>,
    reads: Semaphore,
    save_at: Cell<Instant>,
}

/// A chunk that has been stored.
struct Stored {
    chunk: u64,
    id: Id,
    added_bytes: u64,
    /// Its page as it was before, if it is the first chunk there.
    former_page: Option<Page>,
    ends_batch: bool,
}

/// Consecutive stored chunks of one page, and that page with them.
#[derive(Clone, Default)]
struct Batch {
    page: Page,
    last_chunk: u64,
    chunks: u64,
    added_bytes: u64,
}

impl Batch {
    /// Returns the batch if `stored` completes it.
    fn add(&mut self, stored: Stored) -> Option<Self> {
        if let Some(page) = stored.former_page {
            self.page = page;
        }
        self.page[(stored.chunk % PAGE_CHUNKS) as usize] = stored.id;
        self.last_chunk = stored.chunk;
        self.chunks += 1;
        self.added_bytes += stored.added_bytes;
        stored.ends_batch.then(|| {
            std::mem::replace(
                self,
                Self {
                    page: self.page.clone(),
                    ..Self::default()
                },
            )
        })
    }
}

impl<'a, S: Source> Upload<'a, S> {
    pub(crate) async fn new(
        repository: &'a Repository,
        source: &'a S,
        lock: &'a Lock,
        overwrites: bool,
    ) -> Result<Self> {
        Ok(Self {
            repository,
            source,
            lock,
            overwrites,
            marked: RefCell::new(repository.marked().await?),
            reads: Semaphore::new(DEPTH),
            save_at: Cell::new(Instant::now()),
        })
    }

    /// Completes `manifest`, and stores its damaged chunks again.
    ///
    /// # Errors
    /// `Damaged` if a page of `manifest` is, or an inherited chunk is missing.
    pub(crate) async fn complete(&self, manifest: &mut Manifest) -> Result<()> {
        let size = manifest.description.size_bytes;
        let mut next = Some(manifest.done_bytes);
        if manifest.done_bytes < size {
            self.repository.put_manifest(PARTIAL, manifest).await?;
        }
        while let Some(offset) = next.filter(|offset| *offset < size) {
            let ranges;
            (ranges, next) = self.source.changes(manifest.since, offset).await?;
            let touched = ranges
                .iter()
                .flat_map(|range| range.start / CHUNK_BYTES..range.end.min(size).div_ceil(CHUNK_BYTES));
            let mut chunks =
                Vec::from_iter(touched.filter(|chunk| chunk * CHUNK_BYTES >= manifest.done_bytes));
            chunks.dedup();
            self.store_chunks(manifest, &chunks).await?;
        }
        manifest.done_bytes = size;
        self.repair(manifest).await?;
        self.check_sample(manifest).await
    }

    /// Looks for some inherited chunks. Looking for all would make every backup as slow as a prune.
    async fn check_sample(&self, manifest: &Manifest) -> Result<()> {
        let Some(page) = manifest
            .since
            .and(manifest.pages.values().choose(&mut rand::rng()))
        else {
            return Ok(());
        };
        let repository = self.repository;
        let chunks = repository
            .remembering(*page, repository.get_page(Some(*page)))
            .await?;
        let sample = chunks
            .into_iter()
            .filter(|id| *id != Id::ZEROES)
            .choose_multiple(&mut rand::rng(), SAMPLE_CHUNKS);
        let find = async |id| match repository.store.length(&object_path(id)).await? {
            None | Some(0) => Err(Error::damaged(&object_path(id), "is missing")),
            Some(_) => Ok(()),
        };
        stream::iter(sample)
            .map(find)
            .buffer_unordered(repository.store.depth())
            .try_collect()
            .await
    }

    /// Stores an object unless it is there. Returns its ID, and the bytes that were stored.
    async fn put(&self, plain: Vec<u8>) -> Result<(Id, u64)> {
        let encode = self.repository.with_codec(move |codec| {
            plain
                .iter()
                .any(|byte| *byte != 0)
                .then(|| (codec.id(&plain), codec.encode(&plain)))
        });
        let Some((id, stored)) = encode.await else {
            return Ok((Id::ZEROES, 0));
        };
        let store = &self.repository.store;
        let bytes = stored.len() as u64;
        let is_marked = self.marked.borrow().contains(&id);
        if !self.overwrites && !is_marked && store.length(&object_path(id)).await? == Some(bytes) {
            return Ok((id, 0));
        }
        store.write(&object_path(id), stored).await?;
        if self.marked.borrow_mut().remove(&id) {
            let _ = store.delete(vec![mark_path(id)]).await;
        }
        Ok((id, bytes))
    }

    async fn put_chunk(&self, offset: u64) -> Result<(Id, u64)> {
        let slot = self.reads.acquire().await;
        let data = self.source.read(offset).await?;
        drop(slot);
        self.put(data).await
    }

    /// Stores `chunks[index]`. `former` is the ID of its page.
    async fn store_chunk(&self, chunks: &[u64], index: usize, former: Option<Id>) -> Result<Stored> {
        let chunk = chunks[index];
        let shares_page = |other: usize| {
            chunks
                .get(other)
                .is_some_and(|other| other / PAGE_CHUNKS == chunk / PAGE_CHUNKS)
        };
        let read_page = async {
            if index > 0 && shares_page(index - 1) {
                return Ok(None);
            }
            self.repository
                .remembering(former.unwrap_or(Id::ZEROES), self.repository.get_page(former))
                .await
                .map(Some)
        };
        let ((id, added_bytes), former_page) =
            try_join(self.put_chunk(chunk * CHUNK_BYTES), read_page).await?;
        let ends_batch = (index + 1).is_multiple_of(BATCH_CHUNKS) || !shares_page(index + 1);
        Ok(Stored {
            chunk,
            id,
            added_bytes,
            former_page,
            ends_batch,
        })
    }

    async fn store_chunks(&self, manifest: &mut Manifest, chunks: &[u64]) -> Result<()> {
        let Some((first, last)) = chunks.first().zip(chunks.last()) else {
            return Ok(());
        };
        let former = manifest.pages.range(first / PAGE_CHUNKS..=last / PAGE_CHUNKS);
        let former: BTreeMap<u64, Id> = former.map(|(number, id)| (*number, *id)).collect();
        let mut open = Batch::default();
        let mut has_failed = false;
        let batches = stream::iter(0..chunks.len())
            .map(|index| self.store_chunk(chunks, index, former.get(&(chunks[index] / PAGE_CHUNKS)).copied()))
            .buffered(self.repository.store.depth())
            .filter_map(|stored| {
                has_failed |= stored.is_err();
                ready(
                    stored
                        .map(|stored| if has_failed { None } else { open.add(stored) })
                        .transpose(),
                )
            });
        let put_page = async |batch: Result<Batch>| {
            let batch = batch?;
            let (id, _) = self.put(batch.page.iter().flat_map(|id| id.0).collect()).await?;
            Ok::<_, Error>((batch, id))
        };
        // Without a limit, so that the chunks are always polled: they hold slots of the store, which a page may wait for.
        // Those slots keep the pages few.
        let mut pages = pin!(batches.map(put_page).buffered(usize::MAX));
        while let Some((batch, id)) = pages.try_next().await? {
            let number = batch.last_chunk / PAGE_CHUNKS;
            match id {
                Id::ZEROES => manifest.pages.remove(&number),
                id => manifest.pages.insert(number, id),
            };
            manifest.done_bytes = (batch.last_chunk + 1) * CHUNK_BYTES;
            manifest.read_bytes += batch.chunks * CHUNK_BYTES;
            manifest.added_bytes += batch.added_bytes;
            self.source.progress(manifest.done_bytes);
            self.save_if_due(manifest).await?;
        }
        Ok(())
    }

    async fn save_if_due(&self, manifest: &Manifest) -> Result<()> {
        self.lock.check()?;
        let started = Instant::now();
        if started >= self.save_at.get() {
            self.repository.put_manifest(PARTIAL, manifest).await?;
            self.save_at
                .set(started + SAVE_INTERVAL.max(20 * started.elapsed()));
        }
        Ok(())
    }

    /// Reads the chunks that the backup has inherited in a damaged state.
    async fn repair(&self, manifest: &mut Manifest) -> Result<()> {
        if self.marked.borrow().is_empty() {
            return Ok(());
        }
        let chunks = self.repository.chunks_from(manifest, 0);
        let damaged = chunks.try_filter(|(_, id)| ready(self.marked.borrow().contains(id)));
        let store_again = async |(offset, id): (u64, Id)| match self.put_chunk(offset).await? {
            (stored, added_bytes) if stored == id => Ok(added_bytes),
            _ => Err(Error::damaged(&object_path(id), "differs from the snapshot")),
        };
        let added: Vec<u64> = damaged
            .map_ok(store_again)
            .try_buffer_unordered(self.repository.store.depth())
            .try_collect()
            .await?;
        manifest.read_bytes += added.len() as u64 * CHUNK_BYTES;
        manifest.added_bytes += added.iter().sum::<u64>();
        Ok(())
    }
}
