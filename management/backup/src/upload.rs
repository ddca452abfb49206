//! Storing the objects of one backup. Reads, chunks, packs and pages are all in flight at once.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashSet};
use std::ops::Range;
use std::pin::pin;
use std::time::{Duration, Instant};

use futures_util::future::{ready, try_join_all};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use rand::seq::IteratorRandom as _;
use tokio::sync::Semaphore;

use crate::codec::Id;
use crate::damage::mark_path;
use crate::lock::Lock;
use crate::pack::{self, BLOCK_BYTES};
use crate::page::{PAGE_BYTES, Page, blocks_of};
use crate::plan::{self, Step};
use crate::repository::{PARTIAL, object_path};
use crate::{CHUNK_BYTES, DEPTH, Error, Manifest, Repository, Result, Source};

const BLOCK: u64 = BLOCK_BYTES as u64;

/// Steps after which the index page is stored, so that the progress can be.
const BATCH_STEPS: usize = 64;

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

/// The changed blocks of index pages, by the pages' numbers.
type Changes = BTreeMap<u64, Vec<Range<usize>>>;

/// The work on one index page.
struct Plan {
    number: u64,
    /// With the steps that have been stored.
    page: RefCell<Page>,
    steps: Vec<Step>,
}

/// A step whose object has been stored.
struct Stored<'p> {
    plan: &'p Plan,
    index: usize,
    id: Id,
    read_bytes: u64,
    added_bytes: u64,
}

/// Consecutive stored steps of one page, and the encoding of that page with them.
#[derive(Default)]
struct Batch {
    number: u64,
    page: Vec<u8>,
    done_bytes: u64,
    read_bytes: u64,
    added_bytes: u64,
}

impl Batch {
    /// Returns the batch if `stored` completes it.
    fn add(&mut self, stored: &Stored<'_>) -> Option<Self> {
        let Plan { number, page, steps } = stored.plan;
        let mut page = page.borrow_mut();
        match &steps[stored.index] {
            Step::Chunk(chunk) => page.set_chunk(*chunk, stored.id),
            Step::Pack(blocks) => page.add_pack(stored.id, blocks),
        }
        self.read_bytes += stored.read_bytes;
        self.added_bytes += stored.added_bytes;
        let next = steps.get(stored.index + 1);
        let done = next.map_or(PAGE_BYTES, |next| next.first_chunk() as u64 * CHUNK_BYTES);
        (next.is_none() || (stored.index + 1).is_multiple_of(BATCH_STEPS)).then(|| Self {
            number: *number,
            page: page.encode(),
            done_bytes: number * PAGE_BYTES + done,
            ..std::mem::take(self)
        })
    }
}

/// Adds a range of bytes.
fn add_change(changes: &mut Changes, Range { mut start, end }: Range<u64>) {
    while start < end {
        let number = start / PAGE_BYTES;
        let base = number * PAGE_BYTES;
        let blocks = (start - base) / BLOCK..(end - base).min(PAGE_BYTES).div_ceil(BLOCK);
        changes
            .entry(number)
            .or_default()
            .push(blocks.start as usize..blocks.end as usize);
        start = base + PAGE_BYTES;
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

    /// Completes `manifest`, and stores its damaged data again.
    ///
    /// # Errors
    /// `Damaged` if a page of `manifest` is, or an inherited object is missing.
    pub(crate) async fn complete(&self, manifest: &mut Manifest) -> Result<()> {
        let size = manifest.description.size_bytes;
        let mut next = Some(manifest.done_bytes);
        if manifest.done_bytes < size {
            self.repository.put_manifest(PARTIAL, manifest).await?;
        }
        let start = manifest.done_bytes;
        let mut changes = Changes::new();
        while let Some(offset) = next.filter(|offset| *offset < size) {
            let ranges;
            (ranges, next) = self.source.changes(manifest.since, offset).await?;
            for range in ranges {
                add_change(&mut changes, range.start.max(start)..range.end.min(size));
            }
            // A page is planned when all its changes are known.
            let open = next
                .filter(|next| *next < size)
                .map_or(u64::MAX, |next| next / PAGE_BYTES);
            let later = changes.split_off(&open);
            self.store_changes(manifest, std::mem::replace(&mut changes, later))
                .await?;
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
        let page = repository
            .remembering(*page, repository.get_page(Some(*page)))
            .await?;
        let sample = page
            .objects()
            .map(|object| object.id)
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
        self.source.pace(bytes).await;
        store.write(&object_path(id), stored).await?;
        if self.marked.borrow_mut().remove(&id) {
            let _ = store.withdraw(&mark_path(id)).await;
        }
        Ok((id, bytes))
    }

    async fn store_step<'p>(&self, plan: &'p Plan, index: usize) -> Result<Stored<'p>> {
        let bytes_of = |blocks: Range<usize>| {
            let base = plan.number * PAGE_BYTES;
            base + blocks.start as u64 * BLOCK..base + blocks.end as u64 * BLOCK
        };
        let ranges = match &plan.steps[index] {
            Step::Chunk(chunk) => vec![bytes_of(blocks_of(*chunk))],
            Step::Pack(blocks) => {
                let runs = blocks.chunk_by(|one, next| one + 1 == *next);
                runs.map(|run| bytes_of(run[0]..run[0] + run.len())).collect()
            }
        };
        let slot = self.reads.acquire().await;
        let mut data = self.source.read(&ranges).await?;
        drop(slot);
        let read_bytes = data.len() as u64;
        if let Step::Pack(blocks) = &plan.steps[index] {
            self.repository.allow_packs().await?;
            data = pack::encode(blocks, data);
        }
        let (id, added_bytes) = self.put(data).await?;
        Ok(Stored {
            plan,
            index,
            id,
            read_bytes,
            added_bytes,
        })
    }

    /// Stores the changes of whole pages, and replaces the objects of those pages that are known to be damaged.
    async fn store_changes(&self, manifest: &mut Manifest, changes: Changes) -> Result<()> {
        let repository = self.repository;
        let may_patch = manifest.since.is_some() && self.source.may_patch();
        for group in Vec::from_iter(changes).chunks(repository.store.depth()) {
            let plan = async |(number, changed): &(u64, Vec<Range<usize>>)| {
                let id = manifest.pages.get(number).copied();
                let page = repository
                    .remembering(id.unwrap_or(Id::ZEROES), repository.get_page(id))
                    .await?;
                Ok::<_, Error>(Plan {
                    number: *number,
                    steps: plan::steps(&page, changed, &self.marked.borrow(), may_patch),
                    page: RefCell::new(page),
                })
            };
            let plans = try_join_all(group.iter().map(plan)).await?;
            self.carry_out(manifest, &plans).await?;
        }
        Ok(())
    }

    async fn carry_out(&self, manifest: &mut Manifest, plans: &[Plan]) -> Result<()> {
        let steps = plans
            .iter()
            .flat_map(|plan| (0..plan.steps.len()).map(move |index| (plan, index)));
        let mut open = Batch::default();
        let mut has_failed = false;
        let batches = stream::iter(steps)
            .map(|(plan, index)| self.store_step(plan, index))
            .buffered(self.repository.store.depth())
            .filter_map(|stored| {
                has_failed |= stored.is_err();
                ready(
                    stored
                        .map(|stored| if has_failed { None } else { open.add(&stored) })
                        .transpose(),
                )
            });
        let put_page = async |batch: Result<Batch>| {
            let mut batch = batch?;
            let (id, _) = self.put(std::mem::take(&mut batch.page)).await?;
            Ok::<_, Error>((batch, id))
        };
        // Without a limit, so that the chunks are always polled: they hold slots of the store, which a page may wait for.
        // Those slots keep the pages few.
        let mut pages = pin!(batches.map(put_page).buffered(usize::MAX));
        while let Some((batch, id)) = pages.try_next().await? {
            match id {
                Id::ZEROES => manifest.pages.remove(&batch.number),
                id => manifest.pages.insert(batch.number, id),
            };
            manifest.done_bytes = batch
                .done_bytes
                .min(manifest.description.size_bytes)
                .max(manifest.done_bytes);
            manifest.read_bytes += batch.read_bytes;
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

    /// Reads the data that the backup has inherited in a damaged state.
    async fn repair(&self, manifest: &mut Manifest) -> Result<()> {
        if self.marked.borrow().is_empty() {
            return Ok(());
        }
        let pages = manifest.pages.keys().map(|number| (*number, Vec::new()));
        let pages = Changes::from_iter(pages);
        self.store_changes(manifest, pages).await
    }
}
