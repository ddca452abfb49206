//! The page map of a volume, which maps each LBA to the block's location, sequence and checksum.
//!
//! ```text
//!   insert, zero_range ─► delta ──freeze──► frozen ──write_frozen──► run ─┐
//!                          (memory)          (memory)                    │ merge_step
//!   lookup: delta, frozen, then runs from the newest to the oldest ◄─────┘
//! ```
//!
//! Each layer has a delta and runs of its own, and a lookup goes from the top layer to its ancestors. All layers share the
//! cache, the run numbers and the reference counts of the bands.
//!
//! Guarantees:
//!
//! - **A write never waits for a map page.** `insert`, `zero_range` and `relocate` touch memory only.
//! - **The highest sequence of an LBA wins** within a layer, across delta and runs, in whatever order the inserts come. Of
//!   equal sequences, the newer copy wins. So a recovery may replay stripes in any order.
//! - **Memory is bounded** by the cache and by the changes since the last checkpoint, not by the volume's size.
//! - **A band's reference count is never too low**, so a band without references can be freed; see [`PageMap::refers_to`].
//!
//! The page map reads no clock, spawns no task, and does I/O only through [`PageStore`]. It knows nothing of stripes, and
//! the engine decides when to checkpoint and when to merge. The stored format is in `docs/format/checkpoint.md`.

mod address;
mod ancestors;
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
mod shared_tables;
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
pub use changes::Differences;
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
pub use shared_tables::SharedTables;
pub use slot::Mapping;
pub use store::{MapBlock, MapError, PageStore};
pub(crate) use sweep::SweepOptions;
pub use tree::{LAYERS_TAG, LayerTable};

/// Most deferred inserts: the blocks of one full stripe.
const PUT_OFF_MAX: usize = 128;

/// Limits of a page map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MapSettings {
    /// Most bytes of leaves, index blocks and filters that are kept in memory.
    pub cache_bytes: usize,
    /// Whether the blocks of a new run are kept in the cache, as far as it has room. Otherwise hosts, the next merge and
    /// compaction each read them back, one command at a time, which only fault tests want.
    pub caches_written: bool,
    /// With more runs than this, a merge is due whatever their sizes.
    pub runs_max: usize,
    /// The number of runs of similar size that are merged at once.
    pub merge_fan_in: usize,
    /// With more moved map blocks than this, their index blocks are rewritten, because every root lists each moved block.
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

/// Tells whether the result of a lookup is still current when a copy of the block is entered. For host blocks it counts
/// freezes. For blocks of the map itself it counts the changes of where they are looked up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Generation(u64);

/// Statistics of a page map.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MapStats {
    /// Blocks and ranges changed since the last freeze.
    pub delta_records: usize,
    /// Blocks and ranges frozen and not yet written.
    pub frozen_records: usize,
    /// The number of runs.
    pub runs: usize,
    /// Records in all runs, including superseded records.
    pub run_records: u64,
    /// Blocks of all runs.
    pub run_blocks: u64,
    /// Map blocks that have moved from the location that their index records.
    pub moved_blocks: usize,
    /// The statistics of the cache.
    pub cache: CacheStats,
}

/// A root's entry for one run: the run, and the bands that hold its blocks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunRoot {
    /// The run.
    pub run: RunDescriptor,
    /// The number of the run's blocks in each band.
    pub page_counts: Vec<(BandId, u64)>,
}

/// The state of the page map that a root records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MapRoot {
    /// The runs, layer by layer, and within each layer from the newest to the oldest.
    pub runs: Vec<RunRoot>,
    /// Map blocks that have moved from the location that their index records, with their present location.
    pub moved: Vec<(Lba, MapEntry)>,
    /// The number of records in the runs that refer to each band: an upper bound of the band's live blocks.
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
    /// The reads that lookups have needed in this run since its filter last shrank.
    searches: Cell<u64>,
    /// Whether the run's filter had to shrink, or could not be built.
    has_lost_filter: Cell<bool>,
    /// Whether an index block was rewritten since the map was loaded.
    folded: Cell<bool>,
    /// Whether a merge has found a block of this run lost. The run then takes part in no further merge.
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
    /// The memory limit for the cache and the filters together. `filter_bytes` is the part that the filters use.
    memory_max: Cell<usize>,
    filter_bytes: Cell<usize>,
    building: Cell<Option<filters::Building>>,
    /// The size of the volume, if it is known.
    blocks: Cell<u64>,
    /// Counts the calls of [`Self::mark_lost`].
    lost_marks: Cell<u64>,
    layers: RefCell<Layers>,
    /// The deferred inserts into the deltas, in order.
    put_off: RefCell<Vec<(Lba, MapEntry)>>,
    /// The runs of all layers, by number.
    runs: RefCell<BTreeMap<u32, Rc<Run>>>,
    /// The number of blocks of these runs in each band.
    page_counts: RefCell<BandCounts>,
    /// No frozen or written record has a higher sequence.
    sequence_frozen: Cell<Sequence>,
    /// Counts freezes.
    generation: Cell<u64>,
    /// The generation of the last freeze that has been written as a run.
    installed: Cell<u64>,
    /// The number of records of all runs that refer to each band.
    record_counts: RefCell<BandCounts>,
    /// An estimate of how many of those records are already dead.
    garbage: RefCell<Garbage>,
    surveys_closely: Cell<bool>,
    /// The number of blocks of unfinished runs in each band.
    pending_counts: PendingCounts,
    /// Bands without a live host block, each with the generation in which the engine reported that.
    evacuated: RefCell<BTreeMap<BandId, u64>>,
    run_next: Cell<u32>,
    /// Merges that are paused between two steps, with those of newer runs last. Locked during a step.
    merges: Mutex<Vec<Merge>>,
    /// Locked while the frozen records are being written.
    writing: Mutex<()>,
    /// The numbers of unfinished runs, including the output of a paused merge.
    unfinished: RefCell<Vec<u32>>,
}

impl PageMap {
    /// Returns the empty map of a new volume.
    #[must_use]
    pub fn new(identity: MapIdentity, store: Rc<dyn PageStore>, settings: MapSettings) -> Rc<Self> {
        Self::load(identity, store, settings, &MapRoot::default())
    }

    /// Returns the map that a root with one layer describes. This does no I/O: map blocks are read when they are needed.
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

    /// Like [`Self::load`], for a root with these layers.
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

    // Changes. These methods touch memory only.

    /// Enters a block that has become visible, or that a recovery has found. Returns `false` if a higher sequence is already
    /// known in memory. A higher sequence in a run is not noticed here, but still wins when the block is looked up.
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

    /// Like [`PageMap::insert`], but defers the work until the map is next used, or until [`PageMap::catch_up`]. An insert
    /// into a large table misses the CPU's caches, and would delay the acknowledgement that a host waits for.
    pub fn insert_lazily(&self, lba: Lba, entry: MapEntry) {
        if self.put_off.borrow().len() >= PUT_OFF_MAX {
            self.catch_up();
        }
        self.put_off.borrow_mut().push((lba, entry));
    }

    /// Applies the inserts that [`PageMap::insert_lazily`] has deferred. Best called while no host is waiting.
    pub fn catch_up(&self) {
        let mut put_off = self.put_off.take();
        let lbas = put_off.iter().map(|(lba, _)| *lba);
        self.layers.borrow().chain[0].delta.borrow().fetch(lbas);
        for (lba, entry) in put_off.drain(..) {
            self.insert(lba, entry);
        }
        self.put_off.replace(put_off);
    }

    /// Returns the layers, after applying any deferred inserts.
    #[inline]
    fn current_layers(&self) -> std::cell::Ref<'_, Layers> {
        if !self.put_off.borrow().is_empty() {
            self.catch_up();
        }
        self.layers.borrow()
    }

    /// Makes `range` read as zeroes where it has no higher sequence. Serves TRIM, Write Zeroes and all-zero writes.
    pub fn zero_range(&self, range: LbaRange, sequence: Sequence) {
        let settled = sequence > self.sequence_frozen.get();
        if let Some(layer) = self.current_layers().for_change(sequence) {
            layer.delta.borrow_mut().zero_range(range, sequence, settled);
        }
    }

    /// Makes the block that `entry` names read as an error. No freeze may have happened since `entry` was looked up.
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

    /// Counts the changes that can supersede a block without a host's write: removals of layers, and marks of lost blocks.
    pub(crate) fn own_changes(&self) -> u64 {
        self.prunings() + self.lost_marks.get()
    }

    /// Records that `layer` has a record of a lost block.
    fn note_lost(&self, layer: &Layer) {
        let tree = &mut self.layers.borrow_mut().tree;
        if tree.top().1 != layer.number {
            tree.update(layer.number, |node| node.has_lost = true);
        }
    }

    /// Returns the current generation. Take it before the lookup of a block that will be relocated.
    #[must_use]
    pub fn generation(&self) -> Generation {
        Generation(self.generation.get())
    }

    /// Whether the bands' reference counts are exact: nothing has changed since the runs of each layer were merged into one.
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

    /// Enters `copy`, a relocated block with an unchanged sequence, which a lookup since generation `seen` found at
    /// `expected`. Returns `false` if the records in memory show that the block was overwritten, trimmed or moved meanwhile.
    /// The copy is then garbage.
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
        // A record in the delta is newer than a frozen record.
        if !stands(in_delta) || (in_delta.is_none() && !stands(in_frozen)) {
            return false;
        }
        // Without a freeze since the lookup, every record that is newer than the lookup's result is in the delta.
        let settled = seen == self.generation();
        layer.delta.borrow_mut().insert(lba, copy, settled)
    }

    // Bands.

    /// Returns an upper bound of the live blocks of `band`. It includes superseded records that no merge has removed.
    #[must_use]
    pub fn references(&self, band: BandId) -> u64 {
        let pages = self.page_references(band);
        if self.evacuated.borrow().contains_key(&band) {
            return pages;
        }
        pages + self.record_references(band)
    }

    /// Estimates the live blocks of `band` without reading the map. The estimate serves to choose bands for compaction, and
    /// never decides that a band is freed.
    #[must_use]
    pub fn live_estimate(&self, band: BandId) -> u64 {
        let pages = self.page_references(band);
        if self.evacuated.borrow().contains_key(&band) {
            return pages;
        }
        let dead = self.garbage.borrow().of(band) as u64;
        pages + self.record_references(band).saturating_sub(dead)
    }

    /// Returns by how much the estimate of dead blocks exceeds the records of `band`. These dead blocks lie in other bands:
    /// a sample from a large TRIM stands for many bands, but is counted for the band in which it was found.
    #[must_use]
    pub fn dead_elsewhere(&self, band: BandId) -> u64 {
        let dead = self.garbage.borrow().of(band) as u64;
        dead.saturating_sub(self.record_references(band))
    }

    /// Sets whether checkpoints spend more reads on an accurate [`PageMap::live_estimate`], as when space is low.
    pub fn survey_closely(&self, closely: bool) {
        self.surveys_closely.set(closely);
    }

    /// Whether `band` is needed by a root built from [`PageMap::snapshot`] now, or by a change since the freeze.
    ///
    /// A band may be freed with the publication of that root if this returns `false` **and** nothing was appended to the
    /// band since the freeze. The map does not know which bands hold TRIM records that only a replay would find.
    #[must_use]
    pub fn refers_to(&self, band: BandId) -> bool {
        let said = self.evacuated.borrow().get(&band).copied();
        let outdone = said.is_some_and(|said| said < self.installed.get());
        // Map blocks are counted exactly, so `evacuated` does not override their count.
        self.page_references(band) > 0 || (!outdone && self.record_references(band) > 0)
    }

    /// Records that every host block of `band` was looked up, and is dead or has been relocated and entered. The band's
    /// records in older runs can never win a lookup, and stop counting once the present delta has become a run.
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

    /// Returns the references to `band` since the last freeze. The records in runs that they supersede still count as live.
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

    /// Sums `figure` over the band counts of all records, in memory and in runs.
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

    /// Moves the count of one block of `run` from band `from` to band `to`.
    fn count_moved_page(&self, run: &Run, from: BandId, to: BandId) {
        let counted = run.page_counts.borrow().of(from).min(1);
        for counts in [&run.page_counts, &self.page_counts] {
            counts.borrow_mut().subtract(from, counted);
            counts.borrow_mut().add(to, 1);
        }
    }

    // Memory.

    /// Sets a memory limit in place of [`MapSettings::cache_bytes`], and evicts at once what exceeds the limit.
    pub fn set_cache_limit(&self, bytes_max: usize) {
        if self.memory_max.replace(bytes_max) != bytes_max {
            self.share_memory();
        }
    }

    /// Returns the bytes that the cache and the filters hold now.
    #[must_use]
    pub fn cached_bytes(&self) -> usize {
        self.pages.cached_bytes() + self.filter_bytes.get()
    }

    // Statistics.

    /// Returns the current statistics.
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

    /// Returns the number that the next run, or the next root's tables, will get.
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

/// Returns the frozen record of `lba` in `layer`, and whether it is settled: no older run can have a higher sequence.
fn frozen_cell(layer: &Layer, lba: Lba) -> Option<(slot::Cell, bool)> {
    layer.frozen.borrow().as_ref()?.get(lba)
}
