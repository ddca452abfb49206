//! The records of each layer, and the changes of the [tree](super::tree) that move them: cut, revert, join, discard.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use weft_proto::id::{Sequence, SnapshotId};

use super::ancestors::Ancestors;
use super::delta::Delta;
use super::slot::{self, Slots};
use super::tree::{DISCARDED, LayerNumber, LayerTable, LayerTree, Pruned};
use super::{PageMap, Run};

/// Runs from the newest to the oldest.
pub(super) type Runs = Rc<[Rc<Run>]>;

/// The records of one layer.
#[derive(Debug, Default)]
pub(super) struct Layer {
    pub(super) number: LayerNumber,
    /// Complete only after [`PageMap::catch_up`].
    pub(super) delta: RefCell<Delta>,
    pub(super) frozen: RefCell<Option<Rc<Delta>>>,
    /// Changed only by [`PageMap::replace_runs`].
    pub(super) runs: RefCell<Runs>,
    /// It is in [`Layers::unwritten`].
    is_listed: Cell<bool>,
}

impl Layer {
    fn new(number: LayerNumber) -> Rc<Self> {
        Rc::new(Self {
            number,
            ..Self::default()
        })
    }

    pub(super) fn runs(&self) -> Runs {
        Rc::clone(&self.runs.borrow())
    }

    pub(super) fn apply_memory(&self, slots: &mut Slots<'_>) {
        if self.is_listed.get() {
            self.delta.borrow().apply(slots);
            if let Some(frozen) = &*self.frozen.borrow() {
                frozen.apply(slots);
            }
        }
    }

    /// Whether it may have records in memory.
    pub(super) fn is_listed(&self) -> bool {
        self.is_listed.get()
    }

    /// Whether all its records are in runs.
    pub(super) fn is_written(&self) -> bool {
        self.frozen.borrow().is_none() && self.delta.borrow().is_empty()
    }
}

/// The layers of a map.
#[derive(Debug)]
pub(super) struct Layers {
    pub(super) tree: LayerTree,
    /// Those of the tree, and [`DISCARDED`].
    pub(super) all: BTreeMap<LayerNumber, Rc<Layer>>,
    /// The top layer and its ancestors, which serve the hosts' reads.
    pub(super) chain: Rc<[Rc<Layer>]>,
    /// Derived from `chain` when a lookup needs it.
    ancestors: RefCell<Option<Rc<Ancestors>>>,
    /// The first sequence of the interval that is being written.
    top_first: Sequence,
    /// The top layer, and the others that may have records in memory.
    pub(super) unwritten: RefCell<Vec<Rc<Layer>>>,
    /// Counts joins, discards and dropped blocks, after which a pass over several layers has to start again.
    pub(super) prunings: u64,
}

impl Layers {
    pub(super) fn new(tree: LayerTree) -> Self {
        let numbers = tree.nodes().keys().copied().chain([DISCARDED]);
        let mut layers = Self {
            all: numbers.map(|number| (number, Layer::new(number))).collect(),
            chain: Rc::new([]),
            ancestors: RefCell::default(),
            top_first: tree.top().0,
            unwritten: RefCell::default(),
            prunings: 0,
            tree,
        };
        layers.follow_tree();
        layers
    }

    fn follow_tree(&mut self) {
        let top;
        (self.top_first, top) = self.tree.top();
        self.all.entry(top).or_insert_with(|| Layer::new(top));
        self.chain = self.chain_of(top);
        self.list(&self.chain[0]);
        self.forget_ancestors();
    }

    pub(super) fn ancestors(&self) -> Rc<Ancestors> {
        let mut known = self.ancestors.borrow_mut();
        Rc::clone(known.get_or_insert_with(|| Rc::new(Ancestors::new(&self.chain))))
    }

    /// Call it after a change of the chain, of a layer's runs or their filters, or of the list of unwritten layers.
    pub(super) fn forget_ancestors(&self) {
        self.ancestors.take();
    }

    fn list(&self, layer: &Rc<Layer>) {
        if !layer.is_listed.replace(true) {
            self.unwritten.borrow_mut().push(Rc::clone(layer));
            self.forget_ancestors();
        }
    }

    /// Takes the layers that have no records in memory any more off the list.
    pub(super) fn unlist_written(&self) {
        self.unwritten.borrow_mut().retain(|layer| {
            let stays = Rc::ptr_eq(layer, &self.chain[0]) || !layer.is_written();
            layer.is_listed.set(stays);
            stays
        });
        self.forget_ancestors();
    }

    pub(super) fn chain_of(&self, layer: LayerNumber) -> Rc<[Rc<Layer>]> {
        let numbers = self.tree.chain(layer);
        numbers.map(|number| Rc::clone(&self.all[&number])).collect()
    }

    /// Returns the layer that has `sequence`, unless it was discarded.
    #[inline]
    pub(super) fn of(&self, sequence: Sequence) -> Option<&Rc<Layer>> {
        if sequence >= self.top_first {
            return self.chain.first();
        }
        self.all.get(&self.tree.layer_of(sequence)?)
    }

    /// Does [`Self::of`] for a caller that changes the layer's delta.
    #[inline]
    pub(super) fn for_change(&self, sequence: Sequence) -> Option<&Rc<Layer>> {
        self.of(sequence).inspect(|layer| self.list(layer))
    }

    /// Returns the layer of a complete snapshot, or the top layer for `None`.
    pub(super) fn view(&self, snapshot: Option<SnapshotId>) -> Option<LayerNumber> {
        let Some(snapshot) = snapshot else {
            return Some(self.tree.top().1);
        };
        let layer = self.tree.find(snapshot)?;
        self.tree.nodes()[&layer].is_complete.then_some(layer)
    }
}

impl PageMap {
    /// Ends the top layer before `next` and keeps it for `snapshot`. No record has that sequence or a higher one yet.
    pub fn cut(&self, snapshot: SnapshotId, next: Sequence) {
        let mut layers = self.layers.borrow_mut();
        assert!(layers.tree.find(snapshot).is_none(), "a snapshot is cut once");
        let top = layers.tree.top().1;
        layers.tree.update(top, |node| node.snapshot = Some(snapshot));
        layers.tree.branch(top, next);
        layers.follow_tree();
    }

    /// Records that every write below the cut of `snapshot` has ended. It can be read from now on, and roots name it.
    pub fn complete(&self, snapshot: SnapshotId) {
        let tree = &mut self.layers.borrow_mut().tree;
        if let Some(layer) = tree.find(snapshot) {
            tree.update(layer, |node| node.is_complete = true);
        }
    }

    /// Gives up a snapshot. Its layer goes with the next [`Self::prune`].
    pub fn release(&self, snapshot: SnapshotId) {
        let tree = &mut self.layers.borrow_mut().tree;
        if let Some(layer) = tree.find(snapshot) {
            tree.update(layer, |node| (node.snapshot, node.is_complete) = (None, false));
        }
    }

    /// Begins a new top layer on `snapshot`, from `next` on. Returns `false` if there is no such snapshot.
    pub fn revert(&self, request: u64, snapshot: SnapshotId, next: Sequence) -> bool {
        let mut layers = self.layers.borrow_mut();
        let Some(parent) = layers.view(Some(snapshot)) else {
            return false;
        };
        layers.tree.branch(parent, next);
        layers.tree.reverted = request;
        layers.follow_tree();
        true
    }

    /// Returns the request of the last [`Self::revert`], or 0.
    #[must_use]
    pub fn reverted(&self) -> u64 {
        self.layers.borrow().tree.reverted
    }

    /// Returns the snapshots, each with whether it is complete.
    #[must_use]
    pub fn snapshots(&self) -> BTreeMap<SnapshotId, bool> {
        let layers = self.layers.borrow();
        let nodes = layers.tree.nodes().values();
        nodes
            .filter_map(|node| Some((node.snapshot?, node.is_complete)))
            .collect()
    }

    /// Whether `snapshot` exists and is complete.
    #[must_use]
    pub fn has_snapshot(&self, snapshot: SnapshotId) -> bool {
        self.layers.borrow().view(Some(snapshot)).is_some()
    }

    /// Whether there is more than one layer.
    #[must_use]
    pub fn is_layered(&self) -> bool {
        self.layers.borrow().tree.nodes().len() > 1
    }

    /// Whether blocks that are [`Unwritten`](super::Mapping::Unwritten) have to be read from another volume's snapshot.
    #[must_use]
    pub fn has_base(&self) -> bool {
        self.layers.borrow().tree.has_base
    }

    /// Sets [`Self::has_base`].
    pub fn set_has_base(&self, has_base: bool) {
        self.layers.borrow_mut().tree.has_base = has_base;
    }

    /// Whether two sequences are of one layer, so that the higher one makes garbage of the lower.
    #[must_use]
    pub fn in_one_layer(&self, one: Sequence, other: Sequence) -> bool {
        let tree = &self.layers.borrow().tree;
        tree.layer_of(one) == tree.layer_of(other)
    }

    /// Discards and joins the layers that no snapshot needs. Returns whether any were joined: a copy that was looked up
    /// before may then be older than a zero record of its layer.
    ///
    /// Call it right before [`Self::freeze`], so that a copy in flight does not enter the joined layer as settled.
    pub fn prune(&self) -> bool {
        self.catch_up();
        assert!(!self.has_frozen(), "layers change only while nothing is frozen");
        let changes = {
            let Layers { tree, all, .. } = &mut *self.layers.borrow_mut();
            // Only blocks move to the other delta. Zero records are written as a run first.
            tree.prune(|lower| !all[&lower].delta.borrow().has_zeroes())
        };
        for change in &changes {
            let (Pruned::Discarded(lower) | Pruned::Joined { lower, .. }) = *change;
            let lower = self.layers.borrow_mut().all.remove(&lower);
            let lower = lower.expect("each layer of the tree has records");
            let (delta, older) = (lower.delta.take(), lower.runs.take());
            let layers = self.layers.borrow();
            let (heir, runs) = match change {
                Pruned::Discarded(_) => {
                    let heir = &layers.all[&DISCARDED];
                    (heir, [older, heir.runs()].concat())
                }
                Pruned::Joined { upper, .. } => {
                    let heir = &layers.all[upper];
                    layers.list(heir);
                    for item in delta.items() {
                        if let slot::Cell::Data(entry) = item.cell {
                            let lba = weft_proto::units::Lba(item.lba);
                            heir.delta.borrow_mut().insert(lba, entry, false);
                        }
                    }
                    (heir, [heir.runs(), older].concat())
                }
            };
            runs.iter().for_each(|run| run.layer.set(heir.number));
            heir.runs.replace(runs.into());
        }
        if !changes.is_empty() {
            let mut layers = self.layers.borrow_mut();
            layers.prunings += 1;
            layers.follow_tree();
        }
        changes
            .iter()
            .any(|change| matches!(change, Pruned::Joined { .. }))
    }

    /// Whether [`Self::prune`] would change anything.
    #[must_use]
    pub fn can_prune(&self) -> bool {
        self.is_layered() && !self.layers.borrow().tree.clone().prune(|_| true).is_empty()
    }

    /// Forgets which sequences belonged to discarded layers. Call it when no stripe is in flight, and no replay will see
    /// one that was written so far.
    pub fn forget_discarded(&self) {
        let mut layers = self.layers.borrow_mut();
        layers.tree.forget_discarded();
        layers.follow_tree();
    }

    /// Returns the section that goes with [`Self::snapshot`] of the same moment, unless the root can do without.
    #[must_use]
    pub fn layer_section(&self) -> Option<Vec<u8>> {
        let layers = self.layers.borrow();
        layers.tree.encode(|layer| layers.all[&layer].runs.borrow().len())
    }

    /// Gives the layers of a new map their `runs`.
    pub(super) fn load_runs(&self, table: &LayerTable, mut runs: impl Iterator<Item = Rc<Run>>) {
        for (layer, count) in &table.runs {
            let layer = Rc::clone(&self.layers.borrow().all[layer]);
            self.replace_runs(&layer, 0..0, runs.by_ref().take(*count));
        }
    }

    /// Puts `new` in the place of the runs `old` of a layer, which nothing refers to any more.
    pub(super) fn replace_runs(
        &self,
        layer: &Layer,
        old: std::ops::Range<usize>,
        new: impl IntoIterator<Item = Rc<Run>>,
    ) {
        let (mut by_number, mut page_counts) = (self.runs.borrow_mut(), self.page_counts.borrow_mut());
        let new: Vec<Rc<Run>> = new.into_iter().collect();
        for run in &new {
            run.layer.set(layer.number);
            page_counts.add_all(&run.page_counts.borrow());
            by_number.insert(run.descriptor.number, Rc::clone(run));
        }
        let mut runs = layer.runs.borrow().to_vec();
        for run in runs.splice(old, new) {
            page_counts.subtract_all(&run.page_counts.borrow());
            by_number.remove(&run.descriptor.number);
            self.pages.retire(&run.descriptor);
        }
        layer.runs.replace(runs.into());
        self.layers.borrow().forget_ancestors();
    }
}
