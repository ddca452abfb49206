//! Registry of the blocks that compaction and repair are relocating.
//!
//! A copy is registered by LBA before it is looked up, and any newer version of its layer that becomes visible afterwards
//! supersedes it. So no stripe formed after a TRIM became visible holds an older copy of the same layer, which is why
//! zero records can be dropped. A join of two layers breaks that for the copies that are registered at the time.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;

use foldhash::fast::FixedState;
use weft_block::BlockError;
use weft_buffer::Shared;
use weft_proto::deliberate::{Bug, planted};
use weft_proto::id::Sequence;
use weft_proto::units::Lba;

use crate::engine::shared::Core;
use crate::engine::write::{Delivery, Op};
use crate::entry::MapEntry;
use crate::map::{Generation, PageMap};

/// A block that is being relocated.
pub(crate) struct BlockCopy {
    pub(super) lba: Lba,
    /// The version being copied.
    sequence: Sequence,
    /// A higher version of its layer has become visible since the copy was registered.
    is_superseded: Cell<bool>,
    /// Layers have been joined since it was registered.
    predates_join: Cell<bool>,
    /// The operation that this copy is one part of.
    pub(super) group: RefCell<Shared<Op>>,
}

impl BlockCopy {
    pub(super) fn new(lba: Lba, sequence: Sequence, group: &Shared<Op>) -> Rc<Self> {
        Rc::new(Self {
            lba,
            sequence,
            is_superseded: Cell::new(false),
            predates_join: Cell::new(false),
            group: RefCell::new(Shared::clone(group)),
        })
    }

    /// Reports to the copy's operation that it will not be written.
    pub(crate) fn fail(&self, error: BlockError) {
        self.group.borrow().fail(error);
    }

    /// Whether its relocation waits for it.
    pub(crate) fn is_awaited(&self) -> bool {
        self.group.borrow().is_flushed()
    }

    /// Returns how its relocation wants it written.
    pub(crate) fn delivery(&self) -> Delivery {
        self.group.borrow().delivery.get()
    }

    /// Whether a newer version is visible.
    pub(crate) fn is_superseded(&self) -> bool {
        self.is_superseded.get() && !planted(Bug::CopyWinsOverNewer)
    }
}

/// A live block: a lookup in map generation `seen` or later returned `expected`.
pub(crate) struct LiveBlock {
    pub(crate) copy: Rc<BlockCopy>,
    pub(crate) expected: MapEntry,
    pub(crate) seen: Generation,
    /// The value of [`PageMap::own_changes`] before the lookup of a host block.
    pub(crate) own_changes: u64,
}

impl LiveBlock {
    /// Returns the latest generation for which the lookup of a host block that is not superseded still holds. Any newer
    /// version that hosts have written would have superseded it.
    pub(crate) fn confirmed(&self, map: &PageMap) -> Generation {
        if map.own_changes() == self.own_changes {
            map.generation()
        } else {
            self.seen
        }
    }
}

/// The registered copies, by LBA. Every write of a host looks its block up here.
#[derive(Default)]
pub(crate) struct Copies(RefCell<HashMap<u64, Vec<Rc<BlockCopy>>, FixedState>>);

impl Copies {
    /// Registers a version of a block that may be relocated.
    pub(crate) fn register(&self, lba: Lba, sequence: Sequence, group: &Shared<Op>) -> Rc<BlockCopy> {
        let copy = BlockCopy::new(lba, sequence, group);
        let mut copies = self.0.borrow_mut();
        copies.entry(lba.0).or_default().push(Rc::clone(&copy));
        copy
    }

    /// Removes a queued copy that has been written or superseded, and completes its part of the operation.
    pub(crate) fn complete(&self, copy: &Rc<BlockCopy>) {
        self.unregister(copy);
        copy.group.borrow().part_done();
    }

    /// Removes a queued copy for which there is no room, and fails its operation.
    pub(crate) fn refuse(&self, copy: &Rc<BlockCopy>) {
        self.unregister(copy);
        copy.fail(BlockError::CapacityExceeded);
    }

    /// Removes a copy from the registry.
    pub(crate) fn unregister(&self, copy: &Rc<BlockCopy>) {
        let mut copies = self.0.borrow_mut();
        if let Some(of_lba) = copies.get_mut(&copy.lba.0) {
            of_lba.retain(|other| !Rc::ptr_eq(other, copy));
            if of_lba.is_empty() {
                copies.remove(&copy.lba.0);
            }
        }
        if copies.is_empty() {
            copies.shrink_to_fit();
        }
    }

    /// Records that version `sequence` of these blocks has become visible, which supersedes copies of older versions. A
    /// late version that is older than a copy's source does not affect it.
    pub(crate) fn supersede(&self, core: &Core, start: u64, count: u64, sequence: Sequence) {
        let copies = self.0.borrow();
        if copies.is_empty() {
            return;
        }
        let mark = |copy: &Rc<BlockCopy>| {
            let is_beside =
                || core.map().in_one_layer(sequence, copy.sequence) || planted(Bug::SupersedeAcrossLayers);
            if sequence > copy.sequence && is_beside() {
                copy.is_superseded.set(true);
            }
        };
        let range = start..start.saturating_add(count);
        if count <= copies.len() as u64 {
            range.filter_map(|lba| copies.get(&lba)).flatten().for_each(mark);
        } else {
            let all = copies.values().flatten();
            all.filter(|copy| range.contains(&copy.lba.0)).for_each(mark);
        }
    }

    /// Records that layers have been joined.
    pub(crate) fn note_join(&self) {
        for copy in self.0.borrow().values().flatten() {
            copy.predates_join.set(true);
        }
    }

    /// Whether a copy from before the last join may still enter a stripe.
    pub(crate) fn any_predates_join(&self) -> bool {
        self.0
            .borrow()
            .values()
            .flatten()
            .any(|copy| copy.predates_join.get())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }
}
