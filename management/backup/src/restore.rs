//! Reading a backup from its start to its end.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use tokio::sync::{OnceCell, Semaphore};

use crate::lock::Holder;
use crate::pack::{self, BLOCK_BYTES};
use crate::page::{CHUNK_BLOCKS, Object, PAGE_BYTES, Page};
use crate::repository::object_path;
use crate::{CHUNK_BYTES, DEPTH, Error, Manifest, Repository, Result};

/// After this time a restore goes on without a lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// A volume that reads as zeroes wherever nothing of the backup has been written.
#[expect(async_fn_in_trait, reason = "a restore runs on one thread")]
pub trait Sink {
    /// Writes [`CHUNK_BYTES`].
    async fn write(&self, offset: u64, data: Vec<u8>) -> Result<()>;

    /// Learns that all before the offset is written.
    fn progress(&self, _offset: u64) {}

    /// Learns that a range is damaged in the backup. Returns whether the restore goes on without it.
    fn skips(&self, _range: Range<u64>) -> bool {
        false
    }
}

/// A page whose chunks are being read. Each pack is fetched once, and its blocks are kept until their chunks take them.
struct OpenPage {
    offset: u64,
    page: Page,
    /// Set for each pack that has been fetched.
    fetched: Vec<OnceCell<()>>,
    blocks: RefCell<HashMap<usize, Vec<u8>>>,
}

impl Repository {
    /// Runs `work`, which reads a backup. If a lock can be taken, no prune starts meanwhile.
    pub async fn without_prunes<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = Box::pin(work);
        let has_lock = Cell::new(false);
        let locked = self.locked(Holder::Backup, async |_| {
            has_lock.set(true);
            Ok(work.as_mut().await)
        });
        let mut locked = Box::pin(locked);
        let done = match tokio::time::timeout(LOCK_TIMEOUT, &mut locked).await {
            Err(_) if has_lock.get() => (&mut locked).await.ok(),
            done => done.ok().and_then(Result::ok),
        };
        drop(locked);
        match done {
            Some(done) => done,
            // The repository is read-only, full or being pruned.
            None => work.await,
        }
    }

    /// Writes the chunks from `done_bytes` on that may have data, each after it was compared with its checksum.
    ///
    /// # Errors
    /// `Damaged` at the first object that is, unless the sink skips it.
    pub async fn restore_from(&self, manifest: &Manifest, sink: &impl Sink, done_bytes: u64) -> Result<()> {
        self.without_prunes(self.write_chunks(manifest, sink, done_bytes))
            .await
    }

    /// Returns the offset and the contents of each chunk that may have data, in ascending order. `skips` is as in [`Sink`].
    pub fn contents<'a>(
        &'a self,
        manifest: &'a Manifest,
        skips: &'a dyn Fn(Range<u64>) -> bool,
    ) -> impl Stream<Item = Result<(u64, Vec<u8>)>> {
        let read = move |chunk| self.read_chunk(chunk, skips);
        self.chunks(manifest, 0, skips)
            .map(read)
            .buffered(self.store.depth())
    }

    /// Returns each chunk from `start` on that may have data. Pages are not read ahead: such a read would keep its slot of the
    /// store while nothing polls it.
    fn chunks<'a>(
        &'a self,
        manifest: &'a Manifest,
        start: u64,
        skips: &'a dyn Fn(Range<u64>) -> bool,
    ) -> impl Stream<Item = Result<(Rc<OpenPage>, usize)>> {
        let pages = manifest.pages.range(start / PAGE_BYTES..);
        let chunks = stream::iter(pages).then(move |(number, id)| async move {
            let offset = number * PAGE_BYTES;
            let wanted = start.max(offset)..manifest.description.size_bytes.min(offset + PAGE_BYTES);
            let page = match self.remembering(*id, self.get_page(Some(*id))).await {
                Err(Error::Damaged { .. }) if skips(wanted.clone()) => Page::default(),
                page => page?,
            };
            let is_wanted = |chunk: &usize| wanted.contains(&(offset + *chunk as u64 * CHUNK_BYTES));
            let chunks = Vec::from_iter(page.used_chunks().filter(is_wanted));
            let fetched = vec![OnceCell::new(); page.packs().len()];
            let open = Rc::new(OpenPage {
                offset,
                fetched,
                blocks: RefCell::default(),
                page,
            });
            Ok::<_, Error>(stream::iter(chunks).map(move |chunk| Ok((Rc::clone(&open), chunk))))
        });
        chunks.try_flatten()
    }

    /// Reads an object. Returns `None` if it is damaged.
    async fn intact(&self, object: Object) -> Result<Option<Vec<u8>>> {
        match self.remembering(object.id, self.get_object(object)).await {
            Err(Error::Damaged { .. }) => Ok(None),
            read => read.map(Some),
        }
    }

    /// Puts the blocks that the page needs of a pack into [`OpenPage::blocks`], unless the pack is damaged.
    async fn fetch_pack(&self, open: &OpenPage, index: usize) -> Result<()> {
        let fetch = async || {
            let contents = self.intact(open.page.pack(index)).await?.unwrap_or_default();
            let live = pack::blocks(&contents).filter(|(block, _)| open.page.pack_of(*block) == Some(index));
            open.blocks
                .borrow_mut()
                .extend(live.map(|(block, data)| (block, data.to_vec())));
            Ok(())
        };
        open.fetched[index].get_or_try_init(fetch).await.copied()
    }

    async fn read_chunk(
        &self,
        chunk: Result<(Rc<OpenPage>, usize)>,
        skips: &dyn Fn(Range<u64>) -> bool,
    ) -> Result<(u64, Vec<u8>)> {
        let (open, chunk) = chunk?;
        let offset = open.offset + chunk as u64 * CHUNK_BYTES;
        let zeroes = || vec![0; CHUNK_BYTES as usize];
        let base = async {
            match open.page.chunk(chunk) {
                Some(object) => self.remembering(object.id, self.get_object(object)).await,
                None => Ok(zeroes()),
            }
        };
        let packs = open
            .page
            .patches(chunk)
            .map(|(_, index)| self.fetch_pack(&open, index));
        let (base, packs) = join(base, join_all(packs)).await;
        packs.into_iter().collect::<Result<()>>()?;
        let mut data = match base {
            Err(Error::Damaged { .. }) if skips(offset..offset + CHUNK_BYTES) => {
                return Ok((offset, zeroes()));
            }
            data => data?,
        };
        for (block, index) in open.page.patches(chunk) {
            let start = block % CHUNK_BLOCKS * BLOCK_BYTES;
            let at = offset + start as u64;
            let place = &mut data[start..start + BLOCK_BYTES];
            match open.blocks.borrow_mut().remove(&block) {
                Some(patch) => place.copy_from_slice(&patch),
                None if skips(at..at + BLOCK_BYTES as u64) => place.fill(0),
                None => {
                    return Err(Error::damaged(
                        &object_path(open.page.pack(index).id),
                        "is missing or damaged",
                    ));
                }
            }
        }
        Ok((offset, data))
    }

    pub(crate) async fn write_chunks(&self, manifest: &Manifest, sink: &impl Sink, start: u64) -> Result<()> {
        let writes = Semaphore::new(DEPTH);
        let skips = |range| sink.skips(range);
        let write = async |chunk| {
            let (offset, data) = self.read_chunk(chunk, &skips).await?;
            let _slot = writes.acquire().await;
            sink.write(offset, data).await.map(|()| offset)
        };
        let chunks = self.chunks(manifest, start, &skips);
        let mut written = pin!(chunks.map(write).buffered(self.store.depth()));
        while let Some(offset) = written.try_next().await? {
            sink.progress(offset + CHUNK_BYTES);
        }
        Ok(())
    }
}
