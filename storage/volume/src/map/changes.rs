//! What layers hold, from the map alone: the blocks in which two snapshots differ, and those that only one has.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use weft_proto::id::{Sequence, SnapshotId};
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange};

use super::PageMap;
use super::layers::Layer;
use super::reference::Reference;
use super::slot::Cell;
use super::store::MapError;
use super::sweep::{Extent, Sweep, SweepOptions};
use super::tree::LayerNumber;
use crate::entry::MapEntry;

/// A page of changes ends when one layer has given so many ranges, or has had so many records looked at.
const PAGE_RANGES: usize = if cfg!(test) { 7 } else { 4096 };
const PAGE_RECORDS: usize = if cfg!(test) { 100 } else { 1 << 20 };

/// Ranges that are dropped between two checkpoints: as many records as a log budget brings.
const DROPPED_RANGES: usize = if cfg!(test) { 7 } else { 1 << 15 };

/// A page of the blocks that may differ.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// Ascending, and neither overlapping nor adjacent.
    pub ranges: Vec<LbaRange>,
    /// Where the next page begins, unless this is the last.
    pub next: Option<Lba>,
}

impl Changes {
    /// Returns the blocks of both pages, which begin at the same LBA, as far as both reach.
    #[must_use]
    pub fn union(mut self, other: Self) -> Self {
        let next = self.next.into_iter().chain(other.next).min();
        let end = next.map_or(u64::MAX, |next| next.0);
        self.ranges.extend(other.ranges);
        self.ranges.sort_unstable_by_key(|range| range.start);
        let mut union = Self {
            ranges: Vec::new(),
            next,
        };
        for range in self.ranges.iter().take_while(|range| range.start.0 < end) {
            union.push(range.start.0, end.min(range.start.0 + range.count));
        }
        union
    }

    fn push(&mut self, start: u64, end: u64) {
        match self.ranges.last_mut() {
            Some(last) if start <= last.start.0 + last.count => {
                last.count = last.count.max(end - last.start.0)
            }
            _ => self.ranges.push(LbaRange {
                start: Lba(start),
                count: end - start,
            }),
        }
    }
}

/// A page of the blocks that may differ, split by what the newer state holds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Differences {
    /// The blocks that may have data, and the end of the page.
    pub data: Changes,
    /// The blocks that read as zeroes. Ascending, and apart from `data`.
    pub zeroes: Vec<LbaRange>,
}

impl Differences {
    /// Splits the page `all` by the page `data`, which begins at the same LBA.
    #[must_use]
    pub fn split(all: Changes, data: Changes) -> Self {
        let next = all.next.into_iter().chain(data.next).min();
        let shorten = |page: Changes| {
            page.union(Changes {
                ranges: Vec::new(),
                next,
            })
        };
        let data = shorten(data);
        let mut zeroes = Changes::default();
        let mut written = data.ranges.iter().peekable();
        for range in shorten(all).ranges {
            let end = range.start.0 + range.count;
            let mut start = range.start.0;
            while start < end {
                while written
                    .next_if(|data| data.start.0 + data.count <= start)
                    .is_some()
                {}
                let (gap_end, resumed) = written
                    .peek()
                    .map_or((end, end), |data| (data.start.0, data.start.0 + data.count));
                if start < gap_end {
                    zeroes.push(start, gap_end.min(end));
                }
                start = resumed;
            }
        }
        Self {
            data,
            zeroes: zeroes.ranges,
        }
    }
}

/// A layer with its parent and children. While they stay the same, what it alone holds changes only by host writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Neighbours {
    layer: LayerNumber,
    parent: Option<LayerNumber>,
    children: Vec<LayerNumber>,
    /// One of the children is being written.
    pub has_top: bool,
}

/// A pass over one layer that is asked for LBAs in ascending order.
struct Keys<'a> {
    sweep: Sweep<'a>,
    current: Option<Extent>,
}

impl Keys<'_> {
    async fn has(&mut self, lba: u64) -> Result<bool, MapError> {
        while self
            .current
            .is_some_and(|extent| extent.start + extent.count <= lba)
        {
            self.current = self.sweep.next().await?;
        }
        Ok(self.current.is_some_and(|extent| extent.start <= lba))
    }
}

impl PageMap {
    fn sweep_layer(&self, layer: &Rc<Layer>, blocks: u64, from: u64) -> Sweep<'_> {
        self.sweep_layers(Rc::new([Rc::clone(layer)]), blocks, from)
    }

    pub(super) fn sweep_layers(&self, layers: Rc<[Rc<Layer>]>, blocks: u64, from: u64) -> Sweep<'_> {
        let options = SweepOptions {
            blocks,
            is_lost: &|_| false,
            predecessor: None,
        };
        Sweep::new(self, layers, options, from)
    }

    /// Returns a page of the blocks within `within` that were written or trimmed between two states. A state is a
    /// snapshot, or `None` for the volume as it is. Without `since`, the blocks are those that may have data. Returns
    /// `None` if a snapshot does not exist.
    pub async fn changes(
        &self,
        since: Option<SnapshotId>,
        until: Option<SnapshotId>,
        within: std::ops::Range<u64>,
    ) -> Result<Option<Changes>, MapError> {
        loop {
            let (between, prunings) = {
                let layers = self.layers.borrow();
                let (Some(one), Some(other)) = (layers.view(since), layers.view(until)) else {
                    return Ok(None);
                };
                let mut numbers = match since {
                    Some(_) => layers.tree.between(one, other),
                    None => layers.tree.chain(other).collect(),
                };
                // The bottom layer is usually the largest, and so ends the page before the others are read in vain.
                numbers.sort_unstable();
                let between: Vec<_> = numbers
                    .iter()
                    .map(|number| Rc::clone(&layers.all[number]))
                    .collect();
                (between, layers.prunings)
            };
            let mut page = Changes::default();
            for layer in &between {
                let end = page.next.map_or(within.end, |next| next.0);
                page = page.union(self.keys(layer, within.start..end, since.is_some()).await?);
            }
            if self.layers.borrow().prunings == prunings {
                return Ok(Some(page));
            }
        }
    }

    /// Does [`Self::changes`] for two snapshots, and tells the blocks that were only trimmed from the other blocks.
    pub(crate) async fn differences(
        &self,
        since: SnapshotId,
        until: SnapshotId,
        within: std::ops::Range<u64>,
    ) -> Result<Option<Differences>, MapError> {
        loop {
            let prunings = self.prunings();
            let Some(all) = self.changes(Some(since), Some(until), within.clone()).await? else {
                return Ok(None);
            };
            let Some(between) = self.layers_between(since, until) else {
                return Ok(None);
            };
            let mut data = Changes {
                ranges: Vec::new(),
                next: all.next,
            };
            for (layer, is_abandoned) in &between {
                let end = data.next.map_or(within.end, |next| next.0);
                // Below a zero record that `until` does not see, `until` may have data.
                data = data.union(self.keys(layer, within.start..end, *is_abandoned).await?);
            }
            if self.prunings() == prunings {
                return Ok(Some(Differences::split(all, data)));
            }
        }
    }

    /// Returns the layers that only one of two snapshots sees, each with whether that snapshot is `since`.
    fn layers_between(&self, since: SnapshotId, until: SnapshotId) -> Option<Vec<(Rc<Layer>, bool)>> {
        let layers = self.layers.borrow();
        let older = layers.view(Some(since))?;
        let between = layers.tree.between(older, layers.view(Some(until))?);
        let with_side = |number: &LayerNumber| {
            let is_abandoned = layers.tree.chain(older).any(|seen| seen == *number);
            (Rc::clone(&layers.all[number]), is_abandoned)
        };
        Some(between.iter().map(with_side).collect())
    }

    /// Returns a page of the LBAs for which `layer` has a record.
    async fn keys(
        &self,
        layer: &Rc<Layer>,
        within: std::ops::Range<u64>,
        with_zeroes: bool,
    ) -> Result<Changes, MapError> {
        let mut sweep = self.sweep_layer(layer, within.end, within.start);
        let (mut page, mut records) = (Changes::default(), 0);
        while let Some(extent) = sweep.next().await?.filter(|extent| extent.start < within.end) {
            records += 1;
            if page.ranges.len() > PAGE_RANGES || records > PAGE_RECORDS {
                page.next = Some(Lba(extent.start));
                break;
            }
            if with_zeroes || !matches!(extent.cell, Some(Cell::Zero(_))) {
                page.push(extent.start, within.end.min(extent.start + extent.count));
            }
        }
        Ok(page)
    }

    /// Returns the neighbours of a snapshot's layer, if it exists.
    #[must_use]
    pub fn neighbours(&self, snapshot: SnapshotId) -> Option<Neighbours> {
        let layer = self.layers.borrow().view(Some(snapshot))?;
        Some(self.neighbours_of(layer))
    }

    /// Returns the layers of deleted snapshots that stay because several histories branch from them.
    pub(crate) fn hidden_branches(&self) -> Vec<Neighbours> {
        let layers = self.layers.borrow();
        let hidden = layers
            .tree
            .nodes()
            .iter()
            .rev()
            .filter(|(_, node)| node.snapshot.is_none());
        hidden
            .map(|(layer, _)| self.neighbours_of(*layer))
            .filter(|layer| layer.children.len() > 1)
            .collect()
    }

    /// Returns how often layers have been removed.
    pub(crate) fn prunings(&self) -> u64 {
        self.layers.borrow().prunings
    }

    fn neighbours_of(&self, layer: LayerNumber) -> Neighbours {
        let layers = self.layers.borrow();
        let children: Vec<LayerNumber> = layers.tree.children(layer).collect();
        Neighbours {
            layer,
            parent: layers.tree.nodes()[&layer].parent,
            has_top: children.contains(&layers.tree.top().1),
            children,
        }
    }

    /// Counts the blocks of a layer that all its children have superseded: those that only its snapshot holds. The
    /// volume has `blocks`. Compressed blocks count by the room that they take. Returns `None` if the layers have changed meanwhile.
    pub async fn exclusive_blocks(&self, of: &Neighbours, blocks: u64) -> Result<Option<u64>, MapError> {
        let mut bytes = 0;
        let count = |_, entry: &MapEntry| {
            if Reference::of(entry).is_none() {
                bytes += entry.packing.bytes().len() as u64;
            }
            true
        };
        let is_valid = self.visit_exclusive(of, 0..blocks, count).await?;
        Ok(is_valid.then(|| bytes.div_ceil(BLOCK_BYTES as u64)))
    }

    /// Counts the bytes that no state would see any more without the `deleted` snapshots. The volume has `blocks`. Returns
    /// `None` if the layers have changed meanwhile.
    pub(crate) async fn freed_bytes(
        &self,
        deleted: &BTreeSet<SnapshotId>,
        blocks: u64,
    ) -> Result<Option<u64>, MapError> {
        let (tree, all, prunings) = {
            let layers = self.layers.borrow();
            (layers.tree.clone(), layers.all.clone(), layers.prunings)
        };
        let is_read = |layer: LayerNumber| {
            layer == tree.top().1
                || tree.nodes()[&layer]
                    .snapshot
                    .is_some_and(|id| !deleted.contains(&id))
        };
        let own = deleted.iter().filter_map(|id| tree.find(*id));
        let unread = own.flat_map(|layer| tree.chain(layer).take_while(|layer| !is_read(*layer)));
        let mut bytes = 0;
        for layer in BTreeSet::from_iter(unread) {
            let children = |layer| Vec::from_iter(tree.children(layer));
            // Each later layer that a block may have to pass to be seen, with that layer's children.
            let mut later: BTreeMap<LayerNumber, (Keys<'_>, Vec<LayerNumber>)> = BTreeMap::new();
            let first = children(layer);
            let mut sweep = self.sweep_layer(&all[&layer], blocks, 0);
            while let Some(extent) = sweep.next().await? {
                let Some(Cell::Data(entry)) = extent.cell else {
                    continue;
                };
                let mut pending = first.clone();
                let mut is_seen = false;
                while !is_seen && let Some(next) = pending.pop() {
                    let (keys, below) = match later.entry(next) {
                        std::collections::btree_map::Entry::Occupied(known) => known.into_mut(),
                        std::collections::btree_map::Entry::Vacant(new) => {
                            let mut sweep = self.sweep_layer(&all[&next], blocks, extent.start);
                            let current = sweep.next().await?;
                            new.insert((Keys { sweep, current }, children(next)))
                        }
                    };
                    if !keys.has(extent.start).await? {
                        is_seen = is_read(next);
                        pending.extend(&*below);
                    }
                }
                if !is_seen && Reference::of(&entry).is_none() {
                    bytes += entry.packing.bytes().len() as u64;
                }
            }
        }
        Ok((self.prunings() == prunings).then_some(bytes))
    }

    /// Turns a page of the blocks `within` that all children of a [hidden branch](Self::hidden_branches) have superseded
    /// into garbage. Nothing can read them. Returns where to go on, or `None` if nothing was left or the layers have changed.
    pub(crate) async fn drop_exclusive(
        &self,
        of: &Neighbours,
        within: std::ops::Range<u64>,
    ) -> Result<Option<u64>, MapError> {
        let mut ranges: Vec<(LbaRange, Sequence)> = Vec::new();
        let collect = |lba: u64, entry: &MapEntry| {
            match ranges.last_mut() {
                Some((last, sequence)) if last.start.0 + last.count == lba => {
                    last.count += 1;
                    *sequence = entry.sequence.max(*sequence);
                }
                _ => ranges.push((
                    LbaRange {
                        start: Lba(lba),
                        count: 1,
                    },
                    entry.sequence,
                )),
            }
            ranges.len() < DROPPED_RANGES
        };
        if !self.visit_exclusive(of, within, collect).await? || ranges.is_empty() {
            return Ok(None);
        }
        self.catch_up();
        let mut layers = self.layers.borrow_mut();
        assert!(
            layers.tree.nodes()[&of.layer].snapshot.is_none(),
            "no snapshot reads these blocks"
        );
        for (range, last) in &ranges {
            // A cut takes a sequence of its own, so this one is still below every record of the children.
            let sequence = Sequence {
                counter: last.counter + 1,
                ..*last
            };
            let layer = layers.for_change(*last).filter(|layer| layer.number == of.layer);
            layer
                .expect("a record lies in the layer of its sequence")
                .delta
                .borrow_mut()
                .zero_range(*range, sequence, false);
        }
        // A lookup that has passed a child before its write would find zeroes here.
        layers.prunings += 1;
        Ok(ranges.last().map(|(range, _)| range.start.0 + range.count))
    }

    /// Has the runs of a layer merged, which shows exactly what [`Self::drop_exclusive`] has freed.
    pub(crate) fn request_merge(&self, of: &Neighbours) {
        self.layers
            .borrow_mut()
            .tree
            .update(of.layer, |node| node.needs_merge = true);
    }

    /// Passes the blocks `within` a layer that all its children have superseded to `visit`, while that returns `true`.
    /// Returns `false` if the layers have changed meanwhile.
    async fn visit_exclusive(
        &self,
        of: &Neighbours,
        within: std::ops::Range<u64>,
        mut visit: impl FnMut(u64, &MapEntry) -> bool,
    ) -> Result<bool, MapError> {
        let prunings = self.layers.borrow().prunings;
        let sweep = |layer: &LayerNumber| {
            let layer = self.layers.borrow().all.get(layer).cloned();
            Some(self.sweep_layer(&layer?, within.end, within.start))
        };
        let children: Option<Vec<Sweep<'_>>> = of.children.iter().map(sweep).collect();
        let (Some(mut own), Some(sweeps)) = (sweep(&of.layer), children) else {
            return Ok(false);
        };
        let mut children = Vec::new();
        for mut sweep in sweeps {
            let current = sweep.next().await?;
            children.push(Keys { sweep, current });
        }
        while children.iter().all(|child| child.current.is_some())
            && let Some(extent) = own.next().await?
        {
            let mut is_exclusive = matches!(extent.cell, Some(Cell::Data(_)));
            for child in &mut children {
                is_exclusive &= child.has(extent.start).await?;
            }
            if let Some(Cell::Data(entry)) = extent.cell
                && is_exclusive
                && !visit(extent.start, &entry)
            {
                break;
            }
        }
        Ok(self.layers.borrow().prunings == prunings)
    }
}
