//! A pass over the whole map in the order of LBAs, which goes on where a map block is lost.
//!
//! A lost map block may have held a record for any LBA that it covers, with any sequence up to the highest of its run.
//! So these LBAs are lost, unless another source has a record that would have won against all of those.

use std::collections::VecDeque;
use std::rc::Rc;

use weft_proto::id::{Epoch, SnapshotId};

use super::address::PageId;
use super::checkpoint::Unfinished;
use super::counts::BandCounts;
use super::delta::Delta;
use super::layers::Layer;
use super::leaf::Item;
use super::lost::{LostRanges, is_lost_sequence, lost_sequence};
use super::page::Page;
use super::run::{Descent, RunDescriptor, Step};
use super::slot::{Cell, Slot};
use super::store::MapError;
use super::tree::DISCARDED;
use super::writer::RunWriter;
use super::{PageMap, Run};
use crate::entry::MapEntry;
use crate::sync::yield_now;

/// Leaves between two yields to other tasks. A pass over a cached map waits for nothing else.
const LEAVES_PER_YIELD: u64 = 32;

/// How a pass decides what is lost.
#[derive(Clone, Copy)]
pub(crate) struct SweepOptions<'a> {
    /// The volume's size in blocks, where the range of a lost map block ends at the latest.
    pub(crate) blocks: u64,
    /// Whether the block at this location, of a host or of the map, can be neither read nor reconstructed.
    pub(crate) is_lost: &'a dyn Fn(&MapEntry) -> bool,
    /// The map of the previous epoch, whose cache may have the only copy of a map block.
    pub(crate) predecessor: Option<&'a PageMap>,
}

/// The delta, the frozen delta, or a run.
struct Source {
    /// The place of its layer among those of the pass.
    depth: usize,
    /// The next records, ascending.
    items: VecDeque<Item>,
    /// `items` is one made-up record that stands for a lost map block.
    is_hole: bool,
    run: Option<RunDescriptor>,
    /// The first LBA of the run that has not been loaded.
    loaded: u64,
    /// The index blocks on the way to the last leaf. They bypass the cache, from which they could evict an only copy.
    path: Vec<(PageId, Page)>,
}

/// Adjacent blocks with one verdict.
#[derive(Clone, Copy)]
pub(super) struct Extent {
    pub(super) start: u64,
    pub(super) count: u64,
    /// `None` if they are lost.
    pub(super) cell: Option<Cell>,
}

pub(super) struct Sweep<'a> {
    map: &'a PageMap,
    /// From the top down.
    layers: Rc<[Rc<Layer>]>,
    options: SweepOptions<'a>,
    /// From the newest to the oldest.
    sources: Vec<Source>,
    /// The map's layout when the sources were chosen.
    layout: u64,
    /// The first LBA without a verdict.
    next: u64,
    leaves: u64,
}

impl<'a> Sweep<'a> {
    /// Starts at `from`, with `layers` as they are now. The result is void if they are pruned meanwhile.
    pub(super) fn new(
        map: &'a PageMap,
        layers: Rc<[Rc<Layer>]>,
        options: SweepOptions<'a>,
        from: u64,
    ) -> Self {
        map.catch_up();
        let mut sources = Vec::new();
        for (depth, layer) in layers.iter().enumerate() {
            let source = |items, run| Source {
                depth,
                items,
                is_hole: false,
                run,
                loaded: from,
                path: Vec::new(),
            };
            let in_memory =
                |delta: &Delta| source(delta.items().filter(|item| item.end() > from).collect(), None);
            sources.push(in_memory(&layer.delta.borrow()));
            sources.extend(layer.frozen.borrow().as_deref().map(in_memory));
            let runs = layer.runs();
            sources.extend(
                runs.iter()
                    .map(|run| source(VecDeque::new(), Some(run.descriptor))),
            );
        }
        Self {
            map,
            layers,
            options,
            sources,
            layout: map.pages.layout(),
            next: from,
            leaves: 0,
        }
    }

    /// Returns the next blocks that have a record or are lost. It may be called again after an error.
    pub(super) async fn next(&mut self) -> Result<Option<Extent>, MapError> {
        let blocks = self.options.blocks;
        let is_exhausted = |source: &Source| source.items.is_empty() && source.loaded < blocks;
        while let Some(index) = self.sources.iter().position(is_exhausted) {
            self.load(index).await?;
        }
        Ok(self.decide())
    }

    /// Loads the next leaf of a source, or notes the hole that a lost block leaves.
    async fn load(&mut self, index: usize) -> Result<(), MapError> {
        let Some(run) = self.sources[index].run else {
            self.sources[index].loaded = u64::MAX;
            return Ok(());
        };
        self.map.pages.store.give_way().await;
        self.leaves += 1;
        if self.leaves.is_multiple_of(LEAVES_PER_YIELD) {
            yield_now().await;
        }
        let from = self.sources[index].loaded;
        let mut descent = Descent::new(&run, from);
        for depth in 0.. {
            let (id, place) = descent.needs();
            let known = self.sources[index]
                .path
                .get(depth)
                .filter(|(known, _)| *known == id);
            let page = match known {
                Some((_, page)) => Some(page.clone()),
                None => self.read(id, place).await?,
            };
            if page.is_none() && self.map.pages.layout() != self.layout {
                // A merge has replaced the run, or its index was rewritten, so the block is not needed any more.
                *self = Self::new(self.map, Rc::clone(&self.layers), self.options, self.next);
                break;
            }
            let source = &mut self.sources[index];
            source.is_hole = page.is_none();
            let Some(page) = page else {
                source.loaded = descent.end().min(self.options.blocks);
                source.items.push_back(Item {
                    lba: from,
                    count: source.loaded - from,
                    cell: Cell::Zero(run.sequence_max),
                    settled: false,
                });
                break;
            };
            match descent.take(&page)? {
                Step::Down if source.path.get(depth).is_some_and(|(known, _)| *known == id) => {}
                Step::Down => {
                    source.path.truncate(depth);
                    source.path.push((id, page));
                }
                Step::Nothing { end } | Step::Leaf { end, .. } => {
                    if let Page::Leaf(leaf) = &page {
                        let items = (0..leaf.len()).map(|slot| leaf.item(slot));
                        source.items.extend(items.filter(|item| item.end() > from));
                    }
                    source.loaded = end;
                    break;
                }
            }
        }
        Ok(())
    }

    /// Returns a map block, or `None` if it is lost.
    async fn read(&self, id: PageId, place: MapEntry) -> Result<Option<Page>, MapError> {
        let pages = &self.map.pages;
        let cached = pages
            .peek(id)
            .or_else(|| self.options.predecessor?.pages.peek(id));
        if cached.is_some() || (self.options.is_lost)(&pages.place(id, place)) {
            return Ok(cached);
        }
        match pages.read(id, place).await {
            Ok(page) => Ok(Some(page)),
            Err(error) if error.waits_for_drives() => Err(error),
            Err(_) => Ok(None),
        }
    }

    /// Decides the first LBAs on which all sources stay the same. Each source has its next record loaded.
    fn decide(&mut self) -> Option<Extent> {
        let heads = || {
            let sources = self.sources.iter();
            sources.filter_map(|source| Some((source.items.front()?, source)))
        };
        let start = heads().map(|(item, _)| item.lba).min()?.max(self.next);
        let ends = heads().map(|(item, _)| if item.lba <= start { item.end() } else { item.lba });
        let end = ends.min()?;
        let (mut slot, mut hole_wins) = (Slot::default(), false);
        let mut depth = None;
        for (item, source) in heads().filter(|(item, _)| item.lba <= start) {
            if *depth.get_or_insert(source.depth) != source.depth {
                break;
            }
            let before = slot.sequence();
            slot.offer(item.cell, item.settled);
            if slot.sequence() != before {
                hole_wins = source.is_hole;
            }
        }
        for source in &mut self.sources {
            source.items.pop_front_if(|item| item.end() <= end);
        }
        self.next = end;
        let cell = slot.best().filter(|cell| match cell {
            Cell::Data(entry) => !(self.options.is_lost)(entry),
            Cell::Zero(sequence) => !hole_wins && !is_lost_sequence(*sequence),
        });
        Some(Extent {
            start,
            count: end - start,
            cell,
        })
    }
}

impl PageMap {
    /// Returns the blocks that are lost, or that [`Self::rewrite`] would mark so. Changes go on meanwhile.
    pub(crate) async fn find_lost(&self, options: SweepOptions<'_>) -> Result<LostRanges, MapError> {
        loop {
            let (chain, prunings) = (
                Rc::clone(&self.layers.borrow().chain),
                self.layers.borrow().prunings,
            );
            let mut sweep = Sweep::new(self, chain, options, 0);
            let mut lost = LostRanges::default();
            while let Some(extent) = sweep.next().await? {
                if extent.cell.is_none() {
                    lost.push(extent.start, extent.count);
                }
            }
            if self.layers.borrow().prunings == prunings {
                return Ok(lost.finish());
            }
        }
    }

    /// Whether `snapshot` has a lost block. A snapshot that is cut but not complete counts; an unknown snapshot has none.
    pub(crate) async fn has_lost_in(
        &self,
        snapshot: SnapshotId,
        options: SweepOptions<'_>,
    ) -> Result<bool, MapError> {
        loop {
            let prunings = self.prunings();
            let Some(layer) = self.layers.borrow().tree.find(snapshot) else {
                return Ok(false);
            };
            let chain = self.layers.borrow().chain_of(layer);
            let mut sweep = Sweep::new(self, chain, options, 0);
            let mut has_lost = false;
            while !has_lost && let Some(extent) = sweep.next().await? {
                has_lost = extent.cell.is_none();
            }
            if self.prunings() == prunings {
                return Ok(has_lost);
            }
        }
    }

    /// Replaces each layer by one new run, in which all that is lost has lost records of `epoch`. The counts of the
    /// bands are exact afterwards. Nothing else may use the map meanwhile, and it has no record of a write in `epoch`.
    ///
    /// `retry` is awaited when a map block is on drives that may return, and says whether to read it again.
    pub(crate) async fn rewrite(
        &self,
        options: SweepOptions<'_>,
        epoch: Epoch,
        mut retry: impl AsyncFnMut() -> bool,
    ) -> Result<(), MapError> {
        let layers: Vec<Rc<Layer>> = self.current_layers().all.values().cloned().collect();
        let mut counts = BandCounts::default();
        for layer in layers {
            let run = match layer.number {
                DISCARDED => None,
                _ => {
                    self.rewrite_layer(&layer, options, epoch, &mut retry, &mut counts)
                        .await?
                }
            };
            self.replace_runs(&layer, 0..layer.runs().len(), run);
            layer.delta.take();
            layer.frozen.take();
        }
        self.share_memory();
        self.record_counts.replace(counts);
        self.garbage.borrow_mut().clear();
        self.sequence_frozen
            .update(|highest| highest.max(lost_sequence(epoch)));
        Ok(())
    }

    /// Writes the new run of one layer, and adds its records to `counts`.
    async fn rewrite_layer(
        &self,
        layer: &Rc<Layer>,
        options: SweepOptions<'_>,
        epoch: Epoch,
        retry: &mut impl AsyncFnMut() -> bool,
        counts: &mut BandCounts,
    ) -> Result<Option<Rc<Run>>, MapError> {
        let number = self.next_run()?;
        let _unfinished = Unfinished::new(self, number);
        let mut writer = RunWriter::new(
            Rc::clone(&self.pages),
            number,
            Rc::clone(&self.pending_counts),
            None,
        );
        let mut sweep = Sweep::new(self, Rc::new([Rc::clone(layer)]), options, 0);
        // The last record is held back, because the next one may continue its range.
        let mut held: Option<Item> = None;
        loop {
            let extent = match sweep.next().await {
                Ok(Some(extent)) => extent,
                Ok(None) => break,
                Err(error) if error.waits_for_drives() && retry().await => continue,
                Err(error) => return Err(error),
            };
            if extent.cell.is_none() {
                self.note_lost(layer);
            }
            let item = Item {
                lba: extent.start,
                count: extent.count,
                cell: extent.cell.unwrap_or(Cell::Zero(lost_sequence(epoch))),
                settled: true,
            };
            if let Cell::Data(entry) = item.cell {
                counts.add_entry(&entry);
            } else if let Some(held) = held
                .as_mut()
                .filter(|held| (held.end(), held.cell) == (item.lba, item.cell))
            {
                held.count += item.count;
                continue;
            }
            if let Some(complete) = held.replace(item) {
                writer.push(&complete)?;
            }
            if writer.is_full() {
                writer.flush().await?;
            }
        }
        if let Some(last) = held {
            writer.push(&last)?;
        }
        writer.finish().await
    }
}
