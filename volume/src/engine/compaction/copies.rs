//! Registry of the blocks that compaction and repair are relocating.
//!
//! A copy is registered by LBA before it is looked up, and any newer version that becomes visible afterwards supersedes
//! it. So no stripe formed after a TRIM became visible holds an older copy, which is why zero records can be dropped.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use weft_block::BlockError;
use weft_buffer::Shared;
use weft_proto::deliberate::{Bug, planted};
use weft_proto::id::Sequence;
use weft_proto::units::Lba;

use crate::engine::write::Op;
use crate::entry::MapEntry;
use crate::map::Generation;

/// A block that is being relocated.
pub(crate) struct BlockCopy {
    pub(super) lba: Lba,
    /// The version being copied; `None` until the lookup returns.
    sequence: Cell<Option<Sequence>>,
    /// The highest version that became visible since the copy was registered.
    newest: Cell<Option<Sequence>>,
    /// The operation that this copy is one part of.
    pub(super) group: RefCell<Shared<Op>>,
}

impl BlockCopy {
    pub(super) fn new(lba: Lba, group: &Shared<Op>) -> Rc<Self> {
        Rc::new(Self {
            lba,
            sequence: Cell::new(None),
            newest: Cell::new(None),
            group: RefCell::new(Shared::clone(group)),
        })
    }

    /// Records the version that the lookup returned.
    pub(crate) fn set_sequence(&self, sequence: Sequence) {
        self.sequence.set(Some(sequence));
    }

    /// Reports to the copy's operation that it will not be written.
    pub(crate) fn fail(&self, error: BlockError) {
        self.group.borrow().fail(error);
    }

    /// Whether a newer version is visible.
    pub(crate) fn is_superseded(&self) -> bool {
        self.sequence.get().is_some()
            && self.newest.get() > self.sequence.get()
            && !planted(Bug::CopyWinsOverNewer)
    }
}

/// A live block: a lookup in map generation `seen` or later returned `expected`.
pub(crate) struct LiveBlock {
    pub(crate) copy: Rc<BlockCopy>,
    pub(crate) expected: MapEntry,
    pub(crate) seen: Generation,
}

/// The registered copies, by LBA.
#[derive(Default)]
pub(crate) struct Copies(RefCell<BTreeMap<u64, Vec<Rc<BlockCopy>>>>);

impl Copies {
    /// Registers a block that may be relocated.
    pub(crate) fn register(&self, lba: Lba, group: &Shared<Op>) -> Rc<BlockCopy> {
        let copy = BlockCopy::new(lba, group);
        let mut copies = self.0.borrow_mut();
        copies.entry(lba.0).or_default().push(Rc::clone(&copy));
        copy
    }

    /// Removes a queued copy that has been written or superseded, and completes its part of the operation.
    pub(crate) fn complete(&self, copy: &Rc<BlockCopy>) {
        self.unregister(copy);
        copy.group.borrow().part_done();
    }

    /// Removes a copy from the registry.
    pub(super) fn unregister(&self, copy: &Rc<BlockCopy>) {
        let mut copies = self.0.borrow_mut();
        if let Some(of_lba) = copies.get_mut(&copy.lba.0) {
            of_lba.retain(|other| !Rc::ptr_eq(other, copy));
            if of_lba.is_empty() {
                copies.remove(&copy.lba.0);
            }
        }
    }

    /// Records that version `sequence` of these blocks has become visible, which supersedes copies of older versions. A
    /// late version that is older than a copy's source does not affect it.
    pub(crate) fn supersede(&self, start: u64, count: u64, sequence: Sequence) {
        let copies = self.0.borrow();
        if copies.is_empty() {
            return;
        }
        let of_range = copies.range(start..start.saturating_add(count));
        for copy in of_range.flat_map(|(_, of_lba)| of_lba) {
            copy.newest.set(copy.newest.get().max(Some(sequence)));
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }
}
