//! The page map of a volume: LBA → where the block lies, which version it is, its checksum.
//!
//! ```text
//!   insert, zero_range ─► delta ──freeze──► frozen ──write_frozen──► run ─┐
//!                          (memory)          (memory)                    │ merge_step
//!   lookup: delta, frozen, then runs from the newest to the oldest ◄─────┘
//! ```
//!
//! Each layer has a delta and runs of its own, and a lookup goes from the top layer to its ancestors. The cache,
//! the run numbers and the counts of the bands are common to all.
//!
//! Promises:
//!
//! - **A write never waits for a map page.** `insert`, `zero_range` and `relocate` touch memory only.
//! - **The highest sequence of an LBA wins** within a layer, in whatever order inserts come, across delta and runs; of equal
//!   sequences the newer copy. So a recovery may replay stripes in any order.
//! - **Memory is bounded** by the cache and by what changed since the last checkpoint, not by the volume.
//! - **Band counts are never lower than the truth**, so a band without references can be freed; see
//!   [`PageMap::refers_to`].
//!
//! It reads no clock, spawns nothing and does no I/O but through [`PageStore`]. It does not know stripes, when to
//! checkpoint, or when to merge: the engine decides that. `docs/format/checkpoint.md` has what it stores.

mod address;
mod batch;
mod bits;
mod block;
mod cache;
mod changes;
mod checkpoint;
mod counts;
mod delta;
mod filter;
mod filters;
mod fold;
mod garbage;
mod index;
mod layers;
mod leaf;
mod leaves;
mod lookup;
mod lost;
mod merge;
mod moving;
pub(crate) mod packed;
mod page;
mod pages;
mod reference;
mod residents;
mod root;
mod root_format;
mod root_stripe;
mod run;
mod savings;
mod slot;
mod store;
mod superseded;
mod sweep;
#[cfg(test)]
mod tests;
mod tree;
mod writer;
mod zeroes;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use futures_util::lock::Mutex;
use weft_proto::deliberate::{Bug, planted};
use weft_proto::id::{BandId, Sequence};
use weft_proto::units::{Lba, LbaRange};

use crate::entry::MapEntry;

use address::RUNS;
use counts::BandCounts;
use delta::SEQUENCE_ZERO;
use filter::Filter;
use garbage::Garbage;
use layers::{Layer, Layers};
use merge::Merge;
use pages::Pages;
use tree::{DISCARDED, LayerNumber};
use writer::PendingCounts;

pub(crate) use address::PageId;
pub use address::{HOST_LBA_END, MAP_LBA_START, ROOT_LBA_START, is_map_lba};
pub use block::{FormatError, MapIdentity};
pub use cache::CacheStats;
pub use changes::{Changes, Neighbours};
pub(crate) use garbage::GARBAGE_TAG;
pub(crate) use lost::lost_sequence;
pub use lost::{LOST_RANGES_MAX, LostRanges};
pub use merge::MergeProgress;
pub use moving::PageState;
pub use reference::Reference;
pub(crate) use reference::Versions;
pub use root::{Root, RootBand, RootBandState};
pub use root_stripe::{ROOT_BLOCKS_MAX, ROOT_INLINE_MAX, RootHead};
pub use run::RunDescriptor;
pub use savings::SAVINGS_TAG;
pub use slot::Mapping;
pub use store::{MapBlock, MapError, PageStore};
pub(crate) use sweep::SweepOptions;
pub use tree::{LAYERS_TAG, LayerTable};

/// Inserts that are put off at most: the blocks of a full stripe.
const PUT_OFF_MAX: usize = 128;

/// Limits of a page map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MapSettings {
    /// Bytes of leaves, index blocks and filters kept in memory.
    pub cache_bytes: usize,
    /// Whether the blocks of a new run are kept in the cache as far as it has room. Hosts, the next merge and compaction
    /// would each read them back, one command at a time; tests of faults want just that.
    pub caches_written: bool,
    /// Runs above which a merge is due whatever their sizes.
    pub runs_max: usize,
    /// Runs of about one size that are merged at once.
    pub merge_fan_in: usize,
    /// Moved map blocks above which their index blocks are rewritten: each is a line of every root.
    pub moved_max: usize,
}

impl Default for MapSettings {
    fn default() -> Self {
        Self {
            cache_bytes: 32 << 20,
            caches_written: true,
            runs_max: 16,
            merge_fan_in: 4,
            moved_max: 1024,
        }
    }
}

/// Counts freezes, and for blocks of the map itself changes of where they are looked for: what an answer of a lookup is
/// still worth when a copy of the block is relocated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Generation(u64);

/// Figures of a page map.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MapStats {
    /// Blocks and ranges changed since the last freeze.
    pub delta_records: usize,
    /// Blocks and ranges frozen and not yet written.
    pub frozen_records: usize,
    /// Runs.
    pub runs: usize,
    /// Records in all runs, superseded ones included.
    pub run_records: u64,
    /// Blocks of all runs.
    pub run_blocks: u64,
    /// Map blocks that lie elsewhere than their index says.
    pub moved_blocks: usize,
    /// The cache.
    pub cache: CacheStats,
}

/// A run, and in which bands its blocks lie.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunRoot {
    /// The run.
    pub run: RunDescriptor,
    /// Blocks by band.
    pub page_counts: Vec<(BandId, u64)>,
}

/// What a root says of the page map.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MapRoot {
    /// Layer by layer, and in each from the newest to the oldest.
    pub runs: Vec<RunRoot>,
    /// Map blocks that lie elsewhere than their index says.
    pub moved: Vec<(Lba, MapEntry)>,
    /// Records of the runs by band: an upper bound of the live blocks.
    pub record_counts: Vec<(BandId, u64)>,
    /// The number of the next run.
    pub run_next: u32,
}

/// A run in use.
#[derive(Debug)]
struct Run {
    descriptor: RunDescriptor,
    layer: Cell<LayerNumber>,
    page_counts: RefCell<BandCounts>,
    filter: RefCell<Option<Filter>>,
    /// Reads that lookups have needed in it, since its filter last shrank.
    searches: Cell<u64>,
    /// Its filter had to shrink, or could not be built.
    has_lost_filter: Cell<bool>,
    /// Whether an index block was rewritten since the map was loaded.
    folded: Cell<bool>,
    /// A block of it is lost, as a merge has found: it is merged no more.
    lost: Cell<bool>,
}

impl Run {
    fn new(descriptor: RunDescriptor, page_counts: BandCounts, filter: Option<Filter>) -> Rc<Self> {
        Rc::new(Self {
            descriptor,
            layer: Cell::new(DISCARDED),
            page_counts: RefCell::new(page_counts),
            filter: RefCell::new(filter),
            searches: Cell::new(0),
            has_lost_filter: Cell::new(false),
            folded: Cell::new(false),
            lost: Cell::new(false),
        })
    }
}

/// The page map of one volume. See the module.
pub struct PageMap {
    settings: MapSettings,
    pages: Rc<Pages>,
    /// The limit for the cache and the filters together, and what the filters take.
    memory_max: Cell<usize>,
    filter_bytes: Cell<usize>,
    building: Cell<Option<filters::Building>>,
    /// The size of the volume, if it is known.
    blocks: Cell<u64>,
    /// Counts the calls of [`Self::mark_lost`].
    lost_marks: Cell<u64>,
    layers: RefCell<Layers>,
    /// Blocks that belong in the deltas, in order.
    put_off: RefCell<Vec<(Lba, MapEntry)>>,
    /// The runs of all layers, by number.
    runs: RefCell<BTreeMap<u32, Rc<Run>>>,
    /// Of the blocks of these runs.
    page_counts: RefCell<BandCounts>,
    /// No frozen or written record has a higher sequence.
    sequence_frozen: Cell<Sequence>,
    /// Counts freezes.
    generation: Cell<u64>,
    /// The last freeze that has become a run.
    installed: Cell<u64>,
    /// Of the records of all runs.
    record_counts: RefCell<BandCounts>,
    /// Of those, what is dead already: an estimate.
    garbage: RefCell<Garbage>,
    surveys_closely: Cell<bool>,
    /// Of the blocks of unfinished runs.
    pending_counts: PendingCounts,
    /// Bands without a live block, and the generation in which that was said.
    evacuated: RefCell<BTreeMap<BandId, u64>>,
    run_next: Cell<u32>,
    /// Merges between two steps, those of newer runs later; locked during one.
    merges: Mutex<Vec<Merge>>,
    /// Locked while what was frozen is being written.
    writing: Mutex<()>,
    /// Numbers of unfinished runs, a merge's that is between steps included.
    unfinished: RefCell<Vec<u32>>,
}

impl PageMap {
    /// The empty map of a new volume.
    #[must_use]
    pub fn new(identity: MapIdentity, store: Rc<dyn PageStore>, settings: MapSettings) -> Rc<Self> {
        Self::load(identity, store, settings, &MapRoot::default())
    }

    /// The map as a root of one layer has it. Reads nothing: blocks are read when they are needed.
    #[must_use]
    pub fn load(
        identity: MapIdentity,
        store: Rc<dyn PageStore>,
        settings: MapSettings,
        root: &MapRoot,
    ) -> Rc<Self> {
        Self::load_layers(
            identity,
            store,
            settings,
            root,
            &LayerTable::flat(root.runs.len()),
        )
    }

    /// Does [`Self::load`] for a root with these layers.
    #[must_use]
    pub fn load_layers(
        identity: MapIdentity,
        store: Rc<dyn PageStore>,
        settings: MapSettings,
        root: &MapRoot,
        layers: &LayerTable,
    ) -> Rc<Self> {
        let collect = |list: &[(BandId, u64)]| {
            let mut counts = BandCounts::default();
            for (band, count) in list {
                counts.add(*band, *count);
            }
            counts
        };
        let runs = root.runs.iter();
        let runs = runs.map(|run| Run::new(run.run, collect(&run.page_counts), None));
        let pages = Pages::new(identity, store, &settings);
        for (lba, place) in &root.moved {
            if let Some(id) = PageId::from_lba(*lba) {
                pages.set_moved(id, *place);
            }
        }
        let sequence_frozen = root.runs.iter().map(|run| run.run.sequence_max).max();
        let map = Rc::new(Self {
            settings,
            pages: Rc::new(pages),
            memory_max: Cell::new(settings.cache_bytes),
            filter_bytes: Cell::new(0),
            building: Cell::new(None),
            blocks: Cell::new(u64::MAX),
            lost_marks: Cell::new(0),
            layers: RefCell::new(Layers::new(layers.tree.clone())),
            put_off: RefCell::default(),
            runs: RefCell::default(),
            page_counts: RefCell::default(),
            sequence_frozen: Cell::new(sequence_frozen.unwrap_or(SEQUENCE_ZERO)),
            generation: Cell::new(0),
            installed: Cell::new(0),
            record_counts: RefCell::new(collect(&root.record_counts)),
            garbage: RefCell::default(),
            surveys_closely: Cell::new(false),
            pending_counts: PendingCounts::default(),
            evacuated: RefCell::default(),
            run_next: Cell::new(root.run_next),
            merges: Mutex::default(),
            writing: Mutex::default(),
            unfinished: RefCell::default(),
        });
        map.load_runs(layers, runs);
        map
    }

    // Changes. They touch memory only.

    /// Enters a block that has become visible, or one that a recovery found. `false` when a higher sequence is
    /// already known in memory; a higher one in a run still wins when the block is looked up.
    pub fn insert(&self, lba: Lba, entry: MapEntry) -> bool {
        debug_assert!(lba < HOST_LBA_END, "map blocks are relocated, not inserted");
        let layers = self.current_layers();
        let Some(layer) = layers.for_change(entry.sequence) else {
            return false;
        };
        let settled = entry.sequence > self.sequence_frozen.get();
        let is_newer = |(cell, _): (slot::Cell, bool)| cell.sequence() > entry.sequence;
        if !settled && frozen_cell(layer, lba).is_some_and(is_newer) {
            return false;
        }
        layer.delta.borrow_mut().insert(lba, entry, settled)
    }

    /// As [`PageMap::insert`] for all who ask the map afterwards, but the work is put off until somebody does, or until
    /// [`PageMap::catch_up`]: its place in a large table is in no cache, and a host waits for its answer.
    pub fn insert_lazily(&self, lba: Lba, entry: MapEntry) {
        if self.put_off.borrow().len() >= PUT_OFF_MAX {
            self.catch_up();
        }
        self.put_off.borrow_mut().push((lba, entry));
    }

    /// Does what [`PageMap::insert_lazily`] has put off. For a moment in which nobody waits.
    pub fn catch_up(&self) {
        let mut put_off = self.put_off.take();
        let lbas = put_off.iter().map(|(lba, _)| *lba);
        self.layers.borrow().chain[0].delta.borrow().fetch(lbas);
        for (lba, entry) in put_off.drain(..) {
            self.insert(lba, entry);
        }
        self.put_off.replace(put_off);
    }

    /// The layers, with all that has changed since the last freeze.
    #[inline]
    fn current_layers(&self) -> std::cell::Ref<'_, Layers> {
        if !self.put_off.borrow().is_empty() {
            self.catch_up();
        }
        self.layers.borrow()
    }

    /// Makes `range` read as zeroes where it has no higher sequence: TRIM, Write Zeroes, zero blocks.
    pub fn zero_range(&self, range: LbaRange, sequence: Sequence) {
        let settled = sequence > self.sequence_frozen.get();
        if let Some(layer) = self.current_layers().for_change(sequence) {
            layer.delta.borrow_mut().zero_range(range, sequence, settled);
        }
    }

    /// Makes the block that `entry` names read as an error. No freeze has happened since it was looked up.
    pub(crate) fn mark_lost(&self, lba: Lba, entry: &MapEntry, lost: Sequence) {
        let Some(layer) = self.current_layers().for_change(entry.sequence).cloned() else {
            return;
        };
        let (range, settled) = (
            LbaRange { start: lba, count: 1 },
            lost > self.sequence_frozen.get(),
        );
        layer.delta.borrow_mut().zero_range(range, lost, settled);
        self.note_lost(&layer);
        self.lost_marks.update(|marks| marks + 1);
    }

    /// Counts the changes by which a block can be superseded although no host has written it.
    pub(crate) fn own_changes(&self) -> u64 {
        self.prunings() + self.lost_marks.get()
    }

    /// Records that `layer` has got a lost record.
    fn note_lost(&self, layer: &Layer) {
        let tree = &mut self.layers.borrow_mut().tree;
        if tree.top().1 != layer.number {
            tree.update(layer.number, |node| node.has_lost = true);
        }
    }

    /// Where the freezes stand. Taken before a lookup whose answer will be relocated.
    #[must_use]
    pub fn generation(&self) -> Generation {
        Generation(self.generation.get())
    }

    /// Whether nothing has changed since the runs of each layer were merged into one: the counts of bands are exact.
    #[must_use]
    pub fn is_exact(&self) -> bool {
        let layers = self.current_layers();
        let is_written = layers.unwritten.borrow().iter().all(|layer| layer.is_written());
        is_written && !self.has_frozen() && self.is_merged()
    }

    /// Whether no record in a run is superseded or discarded.
    pub(crate) fn is_merged(&self) -> bool {
        let layers = self.layers.borrow();
        let mut all = layers.all.values();
        all.all(|layer| layer.runs.borrow().len() <= usize::from(layer.number != DISCARDED))
    }

    /// Whether the last freeze has not been written yet.
    fn has_frozen(&self) -> bool {
        self.installed.get() < self.generation.get()
    }

    /// Enters a copy, of the same sequence, of the block that a lookup since `seen` found at `expected`. `false` when
    /// the block was overwritten, trimmed or moved meanwhile, as far as memory knows: the copy is then garbage.
    pub fn relocate(&self, lba: Lba, expected: &MapEntry, copy: MapEntry, seen: Generation) -> bool {
        debug_assert_eq!(expected.sequence, copy.sequence, "a copy keeps its sequence");
        let stands = |found: Option<(slot::Cell, bool)>| match found {
            None => true,
            Some((slot::Cell::Data(entry), _)) => {
                entry.sequence < copy.sequence
                    || (entry.sequence == copy.sequence && entry.same_place(expected))
            }
            Some((slot::Cell::Zero(sequence), _)) => sequence < copy.sequence,
        };
        let layers = self.current_layers();
        let Some(layer) = layers.for_change(copy.sequence) else {
            return false;
        };
        if planted(Bug::CopyWinsOverNewer) {
            layer.delta.borrow_mut().replace(lba, copy);
            return true;
        }
        let (in_delta, in_frozen) = (layer.delta.borrow().get(lba), frozen_cell(layer, lba));
        // What stands in the delta is newer than what is frozen.
        if !stands(in_delta) || (in_delta.is_none() && !stands(in_frozen)) {
            return false;
        }
        // Without a freeze since the lookup, everything newer than its answer is in the delta.
        let settled = seen == self.generation();
        layer.delta.borrow_mut().insert(lba, copy, settled)
    }

    // Bands.

    /// References to `band`, superseded ones that no merge has met included: an upper bound of its live blocks.
    #[must_use]
    pub fn references(&self, band: BandId) -> u64 {
        let pages = self.page_references(band);
        if self.evacuated.borrow().contains_key(&band) {
            return pages;
        }
        pages + self.record_references(band)
    }

    /// Live blocks of `band`, as far as that can be told without reading the map: for choosing what to compact. Nothing
    /// is freed because of it.
    #[must_use]
    pub fn live_estimate(&self, band: BandId) -> u64 {
        let pages = self.page_references(band);
        if self.evacuated.borrow().contains_key(&band) {
            return pages;
        }
        let dead = self.garbage.borrow().of(band) as u64;
        pages + self.record_references(band).saturating_sub(dead)
    }

    /// Blocks that are dead by the same estimate, and more than `band` has: they lie in others. A sample of a large TRIM
    /// stands for many bands, and is entered for the one it was found in.
    #[must_use]
    pub fn dead_elsewhere(&self, band: BandId) -> u64 {
        let dead = self.garbage.borrow().of(band) as u64;
        dead.saturating_sub(self.record_references(band))
    }

    /// Says whether [`PageMap::live_estimate`] is worth many reads: where space is short.
    pub fn survey_closely(&self, closely: bool) {
        self.surveys_closely.set(closely);
    }

    /// Whether a root built from [`PageMap::snapshot`] at this moment needs `band`, or what changed since does.
    ///
    /// A band may be freed with the publication of that root when this says `false` **and** nothing was appended
    /// to the band since the freeze: the map does not know which bands hold records of TRIMs that only a
    /// replay would find.
    #[must_use]
    pub fn refers_to(&self, band: BandId) -> bool {
        let said = self.evacuated.borrow().get(&band).copied();
        let outdone = said.is_some_and(|said| said < self.installed.get());
        // Map blocks are counted exactly, so no word of the engine overrides their count.
        self.page_references(band) > 0 || (!outdone && self.record_references(band) > 0)
    }

    /// Says that every host block of `band` was looked up and none is live any more: dead, or relocated and entered.
    /// What older runs still say of it will never win, and counts as nothing once the present delta has become a run.
    pub fn evacuated(&self, band: BandId) {
        let generation = self.generation.get();
        self.evacuated.borrow_mut().entry(band).or_insert(generation);
    }

    /// Forgets a band that has been freed.
    pub fn forget(&self, band: BandId) {
        self.evacuated.borrow_mut().remove(&band);
        self.record_counts.borrow_mut().forget(band);
        self.garbage.borrow_mut().forget(band);
        if self.page_counts.borrow().of(band) > 0 {
            self.page_counts.borrow_mut().forget(band);
            for run in self.runs.borrow().values() {
                run.page_counts.borrow_mut().forget(band);
            }
        }
    }

    /// References to `band` since the last freeze. What they supersede in the runs still counts as live.
    pub(crate) fn unfrozen_references(&self, band: BandId) -> u64 {
        let layers = self.current_layers();
        let unwritten = layers.unwritten.borrow();
        unwritten
            .iter()
            .map(|layer| layer.delta.borrow().counts().of(band))
            .sum()
    }

    fn record_references(&self, band: BandId) -> u64 {
        self.sum_counts(|counts| counts.of(band))
    }

    /// Adds up a figure of the counts of all records, in memory and in runs.
    fn sum_counts(&self, figure: impl Fn(&BandCounts) -> u64) -> u64 {
        let in_memory = |layer: &Rc<Layer>| {
            let frozen = layer.frozen.borrow();
            figure(layer.delta.borrow().counts())
                + frozen.as_ref().map_or(0, |frozen| figure(frozen.counts()))
        };
        let layers = self.current_layers();
        let in_memory: u64 = layers.unwritten.borrow().iter().map(in_memory).sum();
        in_memory.saturating_add(figure(&self.record_counts.borrow()))
    }

    /// Whether blocks of the map itself lie in `band`.
    #[must_use]
    pub fn has_pages_in(&self, band: BandId) -> bool {
        self.page_references(band) > 0
    }

    pub(crate) fn page_references(&self, band: BandId) -> u64 {
        self.page_counts.borrow().of(band) + self.pending_counts.borrow().of(band)
    }

    /// Counts a block of `run` for the band `to` instead of `from`.
    fn count_moved_page(&self, run: &Run, from: BandId, to: BandId) {
        let counted = run.page_counts.borrow().of(from).min(1);
        for counts in [&run.page_counts, &self.page_counts] {
            counts.borrow_mut().subtract(from, counted);
            counts.borrow_mut().add(to, 1);
        }
    }

    // Memory.

    /// Another limit of the cache than [`MapSettings::cache_bytes`]: what does not fit is dropped now.
    pub fn set_cache_limit(&self, bytes_max: usize) {
        if self.memory_max.replace(bytes_max) != bytes_max {
            self.share_memory();
        }
    }

    /// Bytes that the cache and the filters hold now.
    #[must_use]
    pub fn cached_bytes(&self) -> usize {
        self.pages.cached_bytes() + self.filter_bytes.get()
    }

    // Figures.

    /// Figures as of now.
    #[must_use]
    pub fn stats(&self) -> MapStats {
        let (layers, runs) = (self.current_layers(), self.runs.borrow());
        let unwritten = layers.unwritten.borrow();
        let frozen = |layer: &Rc<Layer>| layer.frozen.borrow().as_ref().map_or(0, |frozen| frozen.len());
        MapStats {
            delta_records: unwritten.iter().map(|layer| layer.delta.borrow().len()).sum(),
            frozen_records: unwritten.iter().map(frozen).sum(),
            runs: runs.len(),
            run_records: runs.values().map(|run| run.descriptor.records).sum(),
            run_blocks: runs.values().map(|run| run.descriptor.blocks()).sum(),
            moved_blocks: self.pages.moved().len(),
            cache: self.pages.cache_stats(),
        }
    }

    fn run(&self, number: u32) -> Option<Rc<Run>> {
        self.runs.borrow().get(&number).cloned()
    }

    /// What the next run will be called, or the next root's tables.
    pub(crate) fn next_run_number(&self) -> u32 {
        self.run_next.get()
    }

    fn next_run(&self) -> Result<u32, MapError> {
        let number = self.next_run_number();
        if number == RUNS - 1 {
            return Err(MapError::Exhausted);
        }
        self.run_next.set(number + 1);
        Ok(number)
    }
}

/// What is frozen of `lba` in `layer`, with whether it is settled.
fn frozen_cell(layer: &Layer, lba: Lba) -> Option<(slot::Cell, bool)> {
    layer.frozen.borrow().as_ref()?.get(lba)
}
