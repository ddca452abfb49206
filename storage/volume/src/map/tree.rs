//! The tree of layers: which sequences belong to which layer, and which layers are snapshots.
//!
//! A snapshot *cuts* the top layer: later sequences go to a new top layer above the cut. So writes, replay and compaction all
//! derive a block's layer from the block's sequence. A layer without a snapshot is joined to its only child, or discarded if
//! there is no child. This module does not handle the records in the layers. `docs/design/snapshots.md` has the reasons.

use std::collections::{BTreeMap, BTreeSet};

use weft_proto::id::{Epoch, Sequence, SnapshotId};

use super::block::FormatError;
use super::delta::SEQUENCE_ZERO;
use super::packed::{self, Table};

/// The tag of the root's section. The tag is odd, so a reader that would treat all runs as one layer refuses the root.
pub const LAYERS_TAG: u16 = 19;

/// A layer of one volume. A child's number is above its parent's.
pub(crate) type LayerNumber = u64;

/// Means "no layer". The runs of discarded layers stay under this number until their records are subtracted from the counts.
pub(crate) const DISCARDED: LayerNumber = 0;

const FIRST: LayerNumber = 1;

const VOLUME_HAS_BASE: u64 = 1;
const LAYER_NEEDS_MERGE: u64 = 1;
const LAYER_HAS_LOST: u64 = 2;

/// The tree's entry for one layer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Node {
    pub(crate) parent: Option<LayerNumber>,
    pub(crate) snapshot: Option<SnapshotId>,
    /// Whether every write below the snapshot's cut has ended. Only then may the snapshot be read, or named by a root.
    pub(crate) is_complete: bool,
    /// Whether all runs of the layer are to be merged, which reveals the entries that a join has superseded.
    pub(crate) needs_merge: bool,
    /// Whether the layer has records of lost blocks with higher sequences than its children have. Such a layer is never
    /// joined to a child.
    pub(crate) has_lost: bool,
}

/// A change that [`LayerTree::prune`] has made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pruned {
    Discarded(LayerNumber),
    Joined { lower: LayerNumber, upper: LayerNumber },
}

/// The layers of a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LayerTree {
    nodes: BTreeMap<LayerNumber, Node>,
    /// The first sequence of each interval and its layer, ascending. The last interval is the top layer's.
    intervals: Vec<(Sequence, LayerNumber)>,
    /// The request number of the last revert that was carried out, or 0.
    pub(crate) reverted: u64,
    /// Blocks that no layer has are read from another volume's snapshot.
    pub(crate) has_base: bool,
}

impl Default for LayerTree {
    fn default() -> Self {
        Self {
            nodes: BTreeMap::from([(FIRST, Node::default())]),
            intervals: vec![(SEQUENCE_ZERO, FIRST)],
            reverted: 0,
            has_base: false,
        }
    }
}

impl LayerTree {
    /// Returns the first sequence of the interval that is being written, and the top layer.
    pub(crate) fn top(&self) -> (Sequence, LayerNumber) {
        *self.intervals.last().expect("there is always a top layer")
    }

    /// Returns the layer that `sequence` belongs to, or `None` if that layer was discarded.
    pub(crate) fn layer_of(&self, sequence: Sequence) -> Option<LayerNumber> {
        let behind = self.intervals.partition_point(|(first, _)| *first <= sequence);
        Some(self.intervals[behind - 1].1).filter(|layer| *layer != DISCARDED)
    }

    pub(crate) fn nodes(&self) -> &BTreeMap<LayerNumber, Node> {
        &self.nodes
    }

    pub(crate) fn update(&mut self, layer: LayerNumber, change: impl FnOnce(&mut Node)) {
        self.nodes.get_mut(&layer).map(change);
    }

    /// Returns the layer of a snapshot, whether or not the snapshot is complete.
    pub(crate) fn find(&self, snapshot: SnapshotId) -> Option<LayerNumber> {
        let found = self
            .nodes
            .iter()
            .find(|(_, node)| node.snapshot == Some(snapshot));
        found.map(|(layer, _)| *layer)
    }

    /// Returns `layer` and its ancestors, from the top down.
    pub(crate) fn chain(&self, layer: LayerNumber) -> impl Iterator<Item = LayerNumber> {
        std::iter::successors(Some(layer), |layer| self.nodes.get(layer)?.parent)
    }

    pub(crate) fn children(&self, layer: LayerNumber) -> impl Iterator<Item = LayerNumber> {
        let above = self.nodes.range(layer + 1..);
        above.filter_map(move |(child, node)| (node.parent == Some(layer)).then_some(*child))
    }

    /// Returns the layers that are in the chain of `one` or of `other` but not in both, in ascending order.
    pub(crate) fn between(&self, one: LayerNumber, other: LayerNumber) -> Vec<LayerNumber> {
        let (one, other): (BTreeSet<_>, BTreeSet<_>) =
            (self.chain(one).collect(), self.chain(other).collect());
        one.symmetric_difference(&other).copied().collect()
    }

    /// Starts a new top layer above `parent`, for the sequences from `first` on.
    pub(crate) fn branch(&mut self, parent: LayerNumber, first: Sequence) {
        let (top_first, top) = self.top();
        assert!(first > top_first, "each interval has a sequence");
        self.update(top, |node| node.needs_merge = true);
        let node = Node {
            parent: Some(parent),
            ..Node::default()
        };
        self.nodes.insert(top + 1, node);
        self.intervals.push((first, top + 1));
    }

    /// Discards or joins the layers that are neither a snapshot nor the top. A join is postponed if `may_join` returns
    /// `false`.
    pub(crate) fn prune(&mut self, may_join: impl Fn(LayerNumber) -> bool) -> Vec<Pruned> {
        let top = self.top().1;
        let hidden = self.nodes.iter().rev();
        let hidden = hidden.filter(|(layer, node)| node.snapshot.is_none() && **layer != top);
        // From the top down: a discarded child may leave its parent with one child, or none.
        let hidden: Vec<(LayerNumber, Node)> = hidden.map(|(layer, node)| (*layer, *node)).collect();
        let mut changes = Vec::new();
        for (lower, node) in hidden {
            let heir = match self.children(lower).take(2).collect::<Vec<_>>()[..] {
                [] => {
                    changes.push(Pruned::Discarded(lower));
                    DISCARDED
                }
                [upper] if !node.has_lost && may_join(lower) => {
                    self.update(upper, |child| {
                        (child.parent, child.needs_merge) = (node.parent, true)
                    });
                    changes.push(Pruned::Joined { lower, upper });
                    upper
                }
                _ => continue,
            };
            self.nodes.remove(&lower);
            for (_, layer) in self.intervals.iter_mut().filter(|(_, layer)| *layer == lower) {
                *layer = heir;
            }
        }
        self.intervals.dedup_by_key(|(_, layer)| *layer);
        changes
    }

    /// Forgets the intervals of discarded layers. Call this only when no stripe with a block of these layers can still be
    /// completed or replayed. Otherwise the block would enter another layer.
    pub(crate) fn forget_discarded(&mut self) {
        self.intervals.retain(|(_, layer)| *layer != DISCARDED);
        self.intervals.dedup_by_key(|(_, layer)| *layer);
    }

    /// Encodes the root's section, or returns `None` if the root needs no section. `runs` returns the number of a layer's
    /// runs.
    pub(crate) fn encode(&self, runs: impl Fn(LayerNumber) -> usize) -> Option<Vec<u8>> {
        let is_flat = self.intervals.len() == 1 && runs(DISCARDED) == 0;
        let needs_merge = self.nodes.values().any(|node| node.needs_merge);
        if is_flat && !needs_merge && self.reverted == 0 && !self.has_base {
            return None;
        }
        let mut bytes = Vec::new();
        let flags = u64::from(self.has_base) * VOLUME_HAS_BASE;
        packed::encode(&mut bytes, &[[flags, self.reverted, runs(DISCARDED) as u64]]);
        let row = |(layer, node): (&LayerNumber, &Node)| {
            let snapshot = node.snapshot.filter(|_| node.is_complete);
            [
                *layer,
                node.parent.unwrap_or(DISCARDED),
                snapshot.map_or(0, |snapshot| snapshot.0),
                u64::from(node.needs_merge) * LAYER_NEEDS_MERGE + u64::from(node.has_lost) * LAYER_HAS_LOST,
                runs(*layer) as u64,
            ]
        };
        packed::encode(&mut bytes, &self.nodes.iter().map(row).collect::<Vec<_>>());
        let row = |(first, layer): &(Sequence, LayerNumber)| [first.epoch.0, first.counter, *layer];
        packed::encode(&mut bytes, &self.intervals.iter().map(row).collect::<Vec<_>>());
        Some(bytes)
    }

    /// Checks a tree that was read from a root for the invariants that the other methods rely on.
    fn check(&self) -> Result<(), FormatError> {
        let check = |holds: bool, field| holds.then_some(()).ok_or(FormatError::Field(field));
        let (Some((bottom, _)), Some((top, top_node))) =
            (self.nodes.first_key_value(), self.nodes.last_key_value())
        else {
            return Err(FormatError::Field("layers"));
        };
        check(*top < u64::MAX / 2 && top_node.snapshot.is_none(), "top layer")?;
        let has_place = |(layer, node): (&LayerNumber, &Node)| match node.parent {
            Some(parent) => parent < *layer && self.nodes.contains_key(&parent),
            None => self.intervals.first().is_some_and(|(_, first)| first == layer),
        };
        check(*bottom != DISCARDED && self.nodes.iter().all(has_place), "parent")?;
        let mut snapshots = BTreeSet::new();
        let mut named = self.nodes.values().filter_map(|node| node.snapshot);
        check(named.all(|snapshot| snapshots.insert(snapshot)), "snapshot")?;
        let is_known =
            |(_, layer): &(Sequence, LayerNumber)| *layer == DISCARDED || self.nodes.contains_key(layer);
        check(
            self.intervals.first() == Some(&(SEQUENCE_ZERO, *bottom))
                && self.top().1 == *top
                && self.intervals.is_sorted_by(|(one, _), (next, _)| one < next)
                && self.intervals.iter().all(is_known),
            "intervals",
        )
    }
}

/// The validated layers of a root.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LayerTable {
    pub(crate) tree: LayerTree,
    /// The number of runs of each layer, in the order in which the root lists the runs.
    pub(crate) runs: Vec<(LayerNumber, usize)>,
}

impl LayerTable {
    /// Returns the table for a root without the section: a single layer with `runs` runs.
    #[must_use]
    pub fn flat(runs: usize) -> Self {
        Self {
            tree: LayerTree::default(),
            runs: vec![(FIRST, runs)],
        }
    }

    /// Reads the section of a root that has `run_count` runs.
    ///
    /// # Errors
    /// The section is malformed, or contradicts itself or `run_count`.
    pub fn parse(mut section: &[u8], run_count: usize) -> Result<Self, FormatError> {
        let heads: Vec<[u64; 3]> = Table::take(&mut section)?.take(2).collect();
        let [[flags @ 0..=VOLUME_HAS_BASE, reverted, discarded]] = heads[..] else {
            return Err(FormatError::Field("flags of the layers"));
        };
        let count = |runs: u64| usize::try_from(runs).ok().filter(|runs| *runs <= run_count);
        let mut runs = vec![(DISCARDED, count(discarded).ok_or(FormatError::Field("runs"))?)];
        let mut nodes = BTreeMap::new();
        for [layer, parent, snapshot, flags, its_runs] in Table::take(&mut section)? {
            if flags > LAYER_NEEDS_MERGE + LAYER_HAS_LOST
                || runs.last().is_some_and(|(last, _)| *last >= layer)
            {
                return Err(FormatError::Field("layer"));
            }
            let node = Node {
                parent: (parent != DISCARDED).then_some(parent),
                snapshot: (snapshot != 0).then_some(SnapshotId(snapshot)),
                is_complete: snapshot != 0,
                needs_merge: flags & LAYER_NEEDS_MERGE != 0,
                has_lost: flags & LAYER_HAS_LOST != 0,
            };
            nodes.insert(layer, node);
            runs.push((layer, count(its_runs).ok_or(FormatError::Field("runs"))?));
        }
        let interval = |[epoch, counter, layer]: [u64; 3]| {
            let epoch = Epoch(epoch);
            (Sequence { epoch, counter }, layer)
        };
        let tree = LayerTree {
            nodes,
            intervals: Table::take(&mut section)?.map(interval).collect(),
            reverted,
            has_base: flags == VOLUME_HAS_BASE,
        };
        if !section.is_empty() || runs.iter().map(|(_, runs)| runs).sum::<usize>() != run_count {
            return Err(FormatError::Field("runs"));
        }
        tree.check()?;
        Ok(Self { tree, runs })
    }

    /// Encodes the section again, or returns `None` if the root needs no section.
    #[must_use]
    pub fn encode(&self) -> Option<Vec<u8>> {
        let runs: BTreeMap<LayerNumber, usize> = self.runs.iter().copied().collect();
        self.tree.encode(|layer| runs.get(&layer).copied().unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(counter: u64) -> Sequence {
        let epoch = Epoch(1);
        Sequence { epoch, counter }
    }

    /// Snapshots 1 and 2 in a row, a revert to 1, and snapshot 3.
    fn branched() -> LayerTree {
        let mut tree = LayerTree::default();
        for (snapshot, parent, first) in [
            (Some(1), 1, 10),
            (Some(2), 2, 20),
            (None, 1, 30),
            (Some(3), 4, 40),
        ] {
            tree.update(tree.top().1, |node| {
                (node.snapshot, node.is_complete) = (snapshot.map(SnapshotId), snapshot.is_some());
            });
            tree.branch(parent, at(first));
        }
        tree
    }

    #[test]
    fn a_layer_with_two_children_stays_until_one_is_gone() {
        let mut tree = branched();
        assert_eq!(tree.between(2, 5), [2, 4, 5]);
        tree.update(1, |node| node.snapshot = None);
        assert_eq!(tree.prune(|_| true), [Pruned::Discarded(3)]);
        assert_eq!(tree.layer_of(at(29)), None);
        tree.update(2, |node| node.snapshot = None);
        let joined = Pruned::Joined { lower: 1, upper: 4 };
        assert_eq!(tree.prune(|_| true), [Pruned::Discarded(2), joined]);
        let layers = [9, 10, 30, 40].map(|counter| tree.layer_of(at(counter)));
        assert_eq!(layers, [Some(4), None, Some(4), Some(5)]);
        tree.forget_discarded();
        assert_eq!(tree.intervals, [(SEQUENCE_ZERO, 4), (at(40), 5)]);
        assert_eq!(tree.check(), Ok(()));
    }

    #[test]
    fn a_root_names_only_complete_snapshots() {
        let mut tree = branched();
        tree.update(4, |node| node.is_complete = false);
        let table = LayerTable::parse(&tree.encode(|_| 2).unwrap(), 12).unwrap();
        tree.update(4, |node| node.snapshot = None);
        assert_eq!(table.tree, tree);
        assert_eq!(LayerTree::default().encode(|layer| layer as usize), None);
    }

    #[test]
    fn a_damaged_section_is_refused_or_consistent() {
        let bytes = branched().encode(|_| 1).unwrap();
        assert!(LayerTable::parse(&bytes, 5).is_err());
        for bit in 0..bytes.len() * 8 {
            assert!(LayerTable::parse(&bytes[..bit / 8], 6).is_err());
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            if let Ok(LayerTable { mut tree, .. }) = LayerTable::parse(&damaged, 6) {
                tree.prune(|_| true);
                tree.forget_discarded();
                assert_eq!(tree.check(), Ok(()), "bit {bit}");
            }
        }
    }
}
