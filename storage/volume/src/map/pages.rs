//! Reads map blocks through the cache, from their current locations.
//!
//! A pointer in an index block holds the location at which a child was written. If compaction has moved the child since, the
//! table of moved blocks overrides the pointer. The table is part of every root, and shrinks when runs are merged away or
//! their index is rewritten.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use futures_util::FutureExt;
use futures_util::future::{LocalBoxFuture, Shared, WeakShared, join_all};
use weft_buffer::Bytes;

use crate::entry::MapEntry;

use super::MapSettings;
use super::address::PageId;
use super::block::MapIdentity;
use super::cache::{Cache, CacheStats};
use super::page::Page;
use super::run::RunDescriptor;
use super::store::{MapError, PageStore};

type ReadPage = LocalBoxFuture<'static, Result<Page, MapError>>;

/// Removes a read from the reads in flight when the read completes, or when its last waiter is dropped.
struct UnderWay {
    pages: Rc<Pages>,
    id: PageId,
}

impl Drop for UnderWay {
    fn drop(&mut self) {
        self.pages.reading.borrow_mut().remove(&self.id);
    }
}

/// The source of map blocks: the cache, the table of moved blocks and the store.
pub(crate) struct Pages {
    pub(crate) identity: MapIdentity,
    pub(crate) store: Rc<dyn PageStore>,
    cache: RefCell<Cache>,
    caches_written: bool,
    /// Reads in flight, so that concurrent lookups of one block share one read.
    ///
    /// The references are weak because a read refers to `Pages`: a strong reference to an abandoned read would keep the whole
    /// map in memory.
    reading: RefCell<BTreeMap<PageId, WeakShared<ReadPage>>>,
    moved: RefCell<BTreeMap<PageId, MapEntry>>,
    /// Counts the changes after which a block that was read earlier may point to a location that has been freed.
    layout: Cell<u64>,
}

impl Pages {
    pub(crate) fn new(identity: MapIdentity, store: Rc<dyn PageStore>, settings: &MapSettings) -> Self {
        Self {
            identity,
            store,
            cache: RefCell::new(Cache::new(settings.cache_bytes)),
            caches_written: settings.caches_written,
            reading: RefCell::default(),
            moved: RefCell::default(),
            layout: Cell::new(0),
        }
    }

    /// Returns the current location of the block `id`, which was written at `place`.
    pub(crate) fn place(&self, id: PageId, place: MapEntry) -> MapEntry {
        self.moved.borrow().get(&id).copied().unwrap_or(place)
    }

    pub(crate) fn moved_to(&self, id: PageId) -> Option<MapEntry> {
        self.moved.borrow().get(&id).copied()
    }

    pub(crate) fn set_moved(&self, id: PageId, place: MapEntry) {
        self.moved.borrow_mut().insert(id, place);
    }

    pub(crate) fn clear_moved(&self, id: PageId) {
        self.moved.borrow_mut().remove(&id);
    }

    pub(crate) fn moved(&self) -> Vec<(PageId, MapEntry)> {
        self.moved
            .borrow()
            .iter()
            .map(|(id, place)| (*id, *place))
            .collect()
    }

    /// Returns the count of retired runs and rewritten index blocks. A failed lookup restarts if the count has changed.
    pub(crate) fn layout(&self) -> u64 {
        self.layout.get()
    }

    /// Forgets a run that is no longer part of the map.
    pub(crate) fn retire(&self, run: &RunDescriptor) {
        self.layout.set(self.layout.get() + 1);
        self.moved.borrow_mut().retain(|id, _| id.run != run.number);
        let mut cache = self.cache.borrow_mut();
        if run.blocks() < cache.len() as u64 {
            run.ids().for_each(|id| cache.remove(id));
        } else {
            cache.remove_run(run.number);
        }
    }

    /// Returns the block if it is in the cache.
    pub(crate) fn cached(&self, id: PageId) -> Option<Page> {
        self.look(id, Page::clone)
    }

    /// Calls `see` on the block if it is in the cache. This avoids a clone: a lookup visits several blocks, and each clone
    /// would update a reference count that is in no processor cache.
    pub(crate) fn look<T>(&self, id: PageId, see: impl FnOnce(&Page) -> T) -> Option<T> {
        self.cache.borrow_mut().find(id).map(see)
    }

    /// Returns the block if it is in the cache, without counting a hit or delaying the block's eviction.
    pub(crate) fn peek(&self, id: PageId) -> Option<Page> {
        self.cache.borrow().peek(id).cloned()
    }

    /// Caches a newly written block if it is an index block or the cache has room. Needs [`MapSettings::caches_written`].
    pub(crate) fn written(&self, id: PageId, bytes: &Bytes) {
        let mut cache = self.cache.borrow_mut();
        if self.caches_written
            && (id.level > 0 || cache.has_room())
            && let Ok(page) = Page::read(bytes.clone(), self.identity, id)
        {
            cache.insert(id, page);
        }
    }

    /// Evicts the blocks that [`Pages::written`] has cached for a run that will never be part of the map.
    pub(crate) fn abandon(&self, run: u32) {
        self.cache.borrow_mut().remove_run(run);
    }

    /// Replaces an index block in the cache with a new version that points to the current locations of its children.
    pub(crate) fn rewritten(&self, id: PageId, page: Page) {
        self.layout.set(self.layout.get() + 1);
        self.cache.borrow_mut().insert(id, page);
        self.reading.borrow_mut().remove(&id);
    }

    pub(crate) fn set_cache_limit(&self, bytes_max: usize) {
        self.cache.borrow_mut().set_limit(bytes_max);
    }

    /// Whether the cache can take another block without an eviction.
    pub(crate) fn has_room(&self) -> bool {
        self.cache.borrow().has_room()
    }

    pub(crate) fn cached_bytes(&self) -> usize {
        self.cache.borrow().resident_bytes()
    }

    pub(crate) fn cache_stats(&self) -> CacheStats {
        self.cache.borrow().stats()
    }

    /// Returns the block from the cache, or reads and caches it.
    pub(crate) async fn page(self: &Rc<Self>, id: PageId, place: MapEntry) -> Result<Page, MapError> {
        if let Some(page) = self.cached(id) {
            return Ok(page);
        }
        let found = self.reading.borrow().get(&id).and_then(WeakShared::upgrade);
        let reading = found.unwrap_or_else(|| self.begin_reading(id, place));
        reading.await
    }

    fn begin_reading(self: &Rc<Self>, id: PageId, place: MapEntry) -> Shared<ReadPage> {
        let under_way = UnderWay {
            pages: Rc::clone(self),
            id,
        };
        let reading = async move {
            let pages = &under_way.pages;
            let layout = pages.layout.get();
            let result = pages.read(id, place).await.map(|page| page.kept());
            // An index block that was rewritten meanwhile must not come back into the cache.
            if let Ok(page) = &result
                && pages.layout.get() == layout
            {
                pages.cache.borrow_mut().insert(id, page.clone());
            }
            result
        };
        let reading = reading.boxed_local().shared();
        let shared = reading.downgrade().expect("it was not polled yet");
        self.reading.borrow_mut().insert(id, shared);
        reading
    }

    /// Returns the `wanted` leaves, and how many had to be read. A leaf that was read is cached only if the cache has room.
    pub(crate) async fn pages(&self, wanted: &[(PageId, MapEntry)]) -> Result<(Vec<Page>, usize), MapError> {
        let layout = self.layout.get();
        let mut found = Vec::from_iter(wanted.iter().map(|(id, _)| self.peek(*id)));
        let missing = Vec::from_iter((0..wanted.len()).filter(|index| found[*index].is_none()));
        let places = Vec::from_iter(missing.iter().map(|index| wanted[*index]));
        let reads = places.iter().zip(self.read_many(&places).await);
        let reads = reads.map(async |((id, place), page)| match page {
            Some(page) => Ok(page),
            None => self.read(*id, *place).await,
        });
        for (index, page) in missing.iter().zip(join_all(reads).await) {
            let page = page?;
            let mut cache = self.cache.borrow_mut();
            // The run may have been retired meanwhile.
            if cache.has_room() && self.layout.get() == layout {
                cache.insert(wanted[*index].0, page.kept());
            }
            found[*index] = Some(page);
        }
        Ok((found.into_iter().flatten().collect(), missing.len()))
    }

    /// Reads blocks in a few commands, bypassing the cache. Returns `None` for each block that needs [`Self::read`] instead.
    pub(crate) async fn read_many(&self, wanted: &[(PageId, MapEntry)]) -> Vec<Option<Page>> {
        if wanted.len() <= 1 {
            return vec![None; wanted.len()];
        }
        let places = wanted
            .iter()
            .map(|(id, place)| (id.lba(), self.place(*id, *place)));
        let read = self.store.read_many(places.collect()).await;
        let parse =
            |((id, _), bytes): (&(PageId, _), Option<Bytes>)| Page::read(bytes?, self.identity, *id).ok();
        wanted.iter().zip(read).map(parse).collect()
    }

    /// Reads the block, bypassing the cache. This suits callers that read every block once.
    pub(crate) async fn read(&self, id: PageId, place: MapEntry) -> Result<Page, MapError> {
        loop {
            let place = self.place(id, place);
            match self.store.read(id.lba(), place).await {
                Ok(bytes) => {
                    return Page::read(bytes, self.identity, id)
                        .map_err(|reason| MapError::damaged(id, reason));
                }
                // The block moved during the read, and its old location may have been freed.
                Err(_) if self.place(id, place) != place => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use weft_block::BlockError;
    use weft_proto::id::{BandId, Epoch, LayerId, Sequence, VolumeId};
    use weft_proto::units::Lba;

    use super::*;
    use crate::entry::ColumnSet;
    use crate::format::checksum::block_crc;
    use crate::map::index::{Child, Index};
    use crate::map::{MapBlock, PageStore};

    const IDENTITY: MapIdentity = MapIdentity {
        volume: VolumeId(1),
        layer: LayerId(1),
    };

    /// A misdirected write can put a map block of one run at the location of another run's block.
    #[test]
    fn a_map_block_of_another_run_in_its_place_has_another_checksum() {
        let id = |run| PageId {
            run,
            level: 1,
            position: 0,
        };
        let sequence = |counter| Sequence {
            epoch: Epoch(1),
            counter,
        };
        let place = |crc| MapEntry {
            band: BandId(1),
            row: 1,
            column: 0,
            start: 0,
            w: 1,
            skipped: ColumnSet::NONE,
            sequence: sequence(20),
            crc,
            packing: Default::default(),
        };
        let children = [Child::new(3, place(9))];
        let page = |run| Index::encode(IDENTITY, id(run), &children);
        let crc = |bytes: &[u8]| block_crc(VolumeId(1), id(7).lba(), sequence(20), bytes);
        assert_ne!(page(6), page(7));
        // Header and records each end with a crc32c, so stripes of version 1 give both blocks the same checksum.
        assert_ne!(crc(&page(6)), crc(&page(7)));
    }

    /// A store whose reads never complete.
    struct Silent;

    impl PageStore for Silent {
        fn append(
            &self,
            _blocks: Vec<MapBlock>,
        ) -> LocalBoxFuture<'static, Result<Vec<MapEntry>, BlockError>> {
            unreachable!("nothing is written")
        }

        fn read(&self, _lba: Lba, _place: MapEntry) -> LocalBoxFuture<'static, Result<Bytes, BlockError>> {
            std::future::pending().boxed_local()
        }
    }

    /// A read is abandoned, for example, when an owner is fenced while it reads its map.
    #[test]
    fn a_read_that_nobody_waits_for_keeps_nothing_in_memory() {
        let pages = Rc::new(Pages::new(IDENTITY, Rc::new(Silent), &MapSettings::default()));
        let place = MapEntry {
            band: BandId(1),
            row: 1,
            column: 0,
            start: 0,
            w: 1,
            skipped: ColumnSet::NONE,
            sequence: Sequence {
                epoch: Epoch(1),
                counter: 20,
            },
            crc: 9,
            packing: Default::default(),
        };
        let id = |position| PageId {
            run: 1,
            level: 0,
            position,
        };
        for position in 0..3 {
            assert!(pages.page(id(position), place).now_or_never().is_none());
        }
        assert_eq!(pages.reading.borrow().len(), 0, "abandoned reads are forgotten");
        let left = Rc::downgrade(&pages);
        drop(pages);
        assert_eq!(left.strong_count(), 0, "and keep nothing");
    }
}
