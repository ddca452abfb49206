//! The node's cache of clones' bases (`docs/design/snapshots.md`, "The cache of bases").
//!
//! A base is the snapshot from which a clone reads the blocks that it has not written. A base never changes, so no block is
//! ever invalidated. All data threads share the cache. Its lock is held for lookups and insertions, but not while a block is
//! copied.

mod blocks;

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{LocalBoxFuture, Shared};
use metrics::{Counter, Gauge, counter, gauge};
use tokio::sync::oneshot;
use weft_block::{BlockError, Io};
use weft_buffer::{AlignedBuf, Bytes};
use weft_proto::id::{SnapshotId, VolumeId};
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange};
use weft_state::services;
use weft_volume::map::Changes;
use weft_volume::seams::{Base, Env};

use crate::time::within;
use blocks::{Block, Blocks, Key};

weft_proto::metrics! {
    HITS = "weft_base_cache_hits_total", Counter, "blocks", [],
        "Blocks of 4 KiB that this agent's clones read from its cache of bases, also after waiting for \
         another clone's read.";
    MISSES = "weft_base_cache_misses_total", Counter, "blocks", [],
        "Blocks of 4 KiB that this agent's cache of bases requested from the bases' owners.";
    BYTES = "weft_base_cache_bytes", Gauge, "bytes", [],
        "Data in this agent's cache of bases. `engine.base_cache_mib` limits it.";
}

/// How long a read waits for another read that is fetching its blocks, before it asks the base itself. Guessed: far longer
/// than a busy base takes.
const MERGE_TIMEOUT: Duration = Duration::from_secs(1);

/// A snapshot's volume, number and UUID. The numbers alone can be used again after a recovery.
type Identity = (VolumeId, SnapshotId, [u8; 16]);

/// Completes when a [`Fetch`] is dropped. This future wakes its waiters in a fixed order, which tokio's `watch` does not.
type FetchEnd = Shared<oneshot::Receiver<()>>;

/// The blocks that a node's clones have read from their bases. The cache allocates memory as it fills, and frees the blocks
/// of a base when the last clone closes that base.
pub struct BaseCache {
    is_enabled: bool,
    state: Mutex<State>,
    hits: Counter,
    misses: Counter,
    bytes: Gauge,
}

#[derive(Default)]
struct State {
    bases: BTreeMap<Identity, OpenBase>,
    next_number: u64,
    blocks: Blocks,
    /// The latest fetch of each block that is being read from its base.
    fetches: BTreeMap<Key, FetchEnd>,
}

struct OpenBase {
    /// A short substitute for the base's `Identity` in block keys.
    number: u64,
    readers: usize,
}

impl BaseCache {
    /// Returns an empty cache for up to `capacity_bytes` of data. With 0, every read goes to its base.
    #[must_use]
    pub fn new(capacity_bytes: usize) -> Arc<Self> {
        let capacity = u32::try_from(capacity_bytes / BLOCK_BYTES).unwrap_or(u32::MAX);
        Arc::new(Self {
            is_enabled: capacity > 0,
            state: Mutex::new(State {
                blocks: Blocks::new(capacity),
                ..State::default()
            }),
            hits: counter!(HITS),
            misses: counter!(MISSES),
            bytes: gauge!(BYTES),
        })
    }

    /// Returns a handle through which one clone reads `base` from the cache. Misses go to `source`.
    pub fn open(
        self: &Arc<Self>,
        base: &services::Base,
        source: Rc<dyn Base>,
        env: Rc<dyn Env>,
    ) -> Rc<dyn Base> {
        if !self.is_enabled {
            return source;
        }
        let identity = (base.volume, base.snapshot, base.uuid);
        let mut state = self.lock();
        state.next_number += 1;
        let number = state.next_number;
        let open = state
            .bases
            .entry(identity)
            .or_insert(OpenBase { number, readers: 0 });
        open.readers += 1;
        Rc::new(CachedBase(Rc::new(Reader {
            cache: Arc::clone(self),
            identity,
            number: open.number,
            source,
            env,
        })))
    }

    /// Returns the size of the cached data.
    #[must_use]
    pub fn used_bytes(&self) -> usize {
        self.lock().used_bytes()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn used_bytes(&self) -> usize {
        self.blocks.len() as usize * BLOCK_BYTES
    }
}

/// One clone's use of a base. Reads in flight hold the reader too, so no block is added after its base was closed.
struct Reader {
    cache: Arc<BaseCache>,
    identity: Identity,
    number: u64,
    source: Rc<dyn Base>,
    env: Rc<dyn Env>,
}

impl Reader {
    fn key(&self, lba: u64) -> Key {
        Key {
            base: self.number,
            lba,
        }
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let mut state = self.cache.lock();
        let open = state
            .bases
            .get_mut(&self.identity)
            .expect("a reader's base is open");
        open.readers -= 1;
        if open.readers == 0 {
            state.bases.remove(&self.identity);
            state.blocks.remove_base(self.number);
            self.cache.bytes.set(state.used_bytes() as f64);
        }
    }
}

struct CachedBase(Rc<Reader>);

impl Base for CachedBase {
    fn blocks(&self) -> u64 {
        self.0.source.blocks()
    }

    fn read(&self, range: LbaRange) -> Io<Bytes> {
        let mut read = Read {
            reader: Rc::clone(&self.0),
            start: range.start.0,
            blocks: vec![None; range.count as usize],
        };
        let (fetch, others) = read.look_up(Merge::Yes);
        if fetch.is_none() && others.is_empty() {
            return Io::ready(Ok(read.assemble()));
        }
        Io::running(read.finish(fetch, others))
    }

    fn allocated(&self, from: Lba) -> LocalBoxFuture<'static, Option<Changes>> {
        self.0.source.allocated(from)
    }
}

/// Whether a read may wait for blocks that other reads are already fetching.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Merge {
    Yes,
    No,
}

/// A clone's read, with the blocks that it has so far.
struct Read {
    reader: Rc<Reader>,
    start: u64,
    blocks: Vec<Option<Block>>,
}

impl Read {
    /// Takes the cached blocks, and starts a fetch for the missing ones. Returns that fetch, and the fetches of other reads
    /// that bring the remaining blocks.
    fn look_up(&mut self, merge: Merge) -> (Option<Fetch>, Vec<FetchEnd>) {
        let reader = &self.reader;
        let mut state = reader.cache.lock();
        let mut others: Vec<FetchEnd> = Vec::new();
        let mut missing: Option<LbaRange> = None;
        let mut hits = 0;
        for (lba, block) in (self.start..)
            .zip(&mut self.blocks)
            .filter(|(_, block)| block.is_none())
        {
            *block = state.blocks.get(reader.key(lba));
            if block.is_some() {
                hits += 1;
            } else if let Some(end) = state
                .fetches
                .get(&reader.key(lba))
                .filter(|_| merge == Merge::Yes)
            {
                if others.last().is_none_or(|last| !last.ptr_eq(end)) {
                    others.push(end.clone());
                }
            } else {
                // Fetch one range from the first missing block to the last, since commands cost the base more than bytes do.
                let start = missing.map_or(Lba(lba), |range| range.start);
                let count = lba + 1 - start.0;
                missing = Some(LbaRange { start, count });
            }
        }
        reader.cache.hits.increment(hits);
        let Some(range) = missing else {
            return (None, others);
        };
        let (ended, end) = oneshot::channel();
        let end = end.shared();
        // A fetch of background work may wait for its turn, and no host must wait for that.
        if reader.env.scheduler().current().is_none() {
            for lba in range.start.0..range.start.0 + range.count {
                state.fetches.insert(reader.key(lba), end.clone());
            }
        }
        // The source may be a clone on this thread, which uses the cache too.
        drop(state);
        reader.cache.misses.increment(range.count);
        let fetch = Fetch {
            reader: Rc::clone(reader),
            range,
            io: reader.source.read(range),
            end,
            _ended: ended,
        };
        (Some(fetch), others)
    }

    async fn finish(mut self, fetch: Option<Fetch>, others: Vec<FetchEnd>) -> Result<Bytes, BlockError> {
        self.receive(fetch).await?;
        if !others.is_empty() {
            let ended = async {
                for end in others {
                    _ = end.await;
                }
            };
            within(&*self.reader.env, MERGE_TIMEOUT, ended).await;
            // A fetch that failed, hangs or was dropped has cached nothing, and its error may concern other blocks.
            let (fetch, _) = self.look_up(Merge::No);
            self.receive(fetch).await?;
        }
        Ok(self.assemble())
    }

    /// Waits for this read's own fetch, and caches its blocks.
    async fn receive(&mut self, fetch: Option<Fetch>) -> Result<(), BlockError> {
        let Some(mut fetch) = fetch else { return Ok(()) };
        let bytes = (&mut fetch.io).await?;
        if bytes.len() != fetch.range.count as usize * BLOCK_BYTES {
            return Err(BlockError::InvalidLength {
                bytes: bytes.len() as u64,
                block_bytes: BLOCK_BYTES as u32,
            });
        }
        let received = Vec::from_iter(bytes.chunks(BLOCK_BYTES).map(|block| Arc::new(block.to_vec())));
        let cache = &self.reader.cache;
        let mut state = cache.lock();
        for (lba, block) in (fetch.range.start.0..).zip(received) {
            state.blocks.insert(self.reader.key(lba), Arc::clone(&block));
            self.blocks[(lba - self.start) as usize] = Some(block);
        }
        cache.bytes.set(state.used_bytes() as f64);
        // Dropping the fetch takes the lock.
        drop(state);
        Ok(())
    }

    fn assemble(&self) -> Bytes {
        let mut bytes = AlignedBuf::new(self.blocks.len() * BLOCK_BYTES);
        for (target, block) in bytes.chunks_mut(BLOCK_BYTES).zip(&self.blocks) {
            target.copy_from_slice(block.as_ref().expect("every block was cached or fetched"));
        }
        bytes.freeze()
    }
}

/// A read of the base, for which other reads may wait. Dropping the fetch wakes those reads.
struct Fetch {
    reader: Rc<Reader>,
    range: LbaRange,
    io: Io<Bytes>,
    end: FetchEnd,
    _ended: oneshot::Sender<()>,
}

impl Drop for Fetch {
    fn drop(&mut self) {
        let mut state = self.reader.cache.lock();
        for lba in self.range.start.0..self.range.start.0 + self.range.count {
            let key = self.reader.key(lba);
            if state.fetches.get(&key).is_some_and(|end| end.ptr_eq(&self.end)) {
                state.fetches.remove(&key);
            }
        }
    }
}
