//! Blocks that compaction and repair are moving.
//!
//! Each is registered by LBA before it is looked up, and every newer version that becomes visible from then on kills
//! it. So no stripe formed after a TRIM became visible holds an older copy, which is what lets TRIM records be
//! forgotten.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use weft_buffer::Shared;
use weft_proto::deliberate::{Bug, planted};
use weft_proto::id::Sequence;
use weft_proto::units::Lba;

use super::work::Op;
use crate::entry::MapEntry;
use crate::map::Generation;

/// A block on its way.
pub(crate) struct Copy {
    pub(crate) lba: Lba,
    /// The version that is copied, once it has been looked up.
    pub(crate) sequence: Cell<Option<Sequence>>,
    /// The highest version that became visible since the copy was registered.
    newest: Cell<Option<Sequence>>,
    /// Copies that are waited for together.
    pub(crate) group: RefCell<Shared<Op>>,
}

impl Copy {
    pub(crate) fn new(lba: Lba, group: &Shared<Op>) -> Rc<Self> {
        Rc::new(Self {
            lba,
            sequence: Cell::new(None),
            newest: Cell::new(None),
            group: RefCell::new(Shared::clone(group)),
        })
    }

    /// Whether a newer version is visible.
    pub(crate) fn is_dead(&self) -> bool {
        self.sequence.get().is_some()
            && self.newest.get() > self.sequence.get()
            && !planted(Bug::CopyWinsOverNewer)
    }
}

/// A block that was found to live: a lookup since `seen` has answered `expected`.
pub(crate) struct Live {
    pub(crate) copy: Rc<Copy>,
    pub(crate) expected: MapEntry,
    pub(crate) seen: Generation,
}

/// All of them, by LBA.
#[derive(Default)]
pub(crate) struct Copies(RefCell<BTreeMap<u64, Vec<Rc<Copy>>>>);

impl Copies {
    /// A block of which a copy may be made.
    pub(crate) fn register(&self, lba: Lba, group: &Shared<Op>) -> Rc<Copy> {
        let copy = Copy::new(lba, group);
        let mut copies = self.0.borrow_mut();
        copies.entry(lba.0).or_default().push(Rc::clone(&copy));
        copy
    }

    /// It is moved, or will not be.
    pub(crate) fn unregister(&self, copy: &Rc<Copy>) {
        let mut copies = self.0.borrow_mut();
        if let Some(of_lba) = copies.get_mut(&copy.lba.0) {
            of_lba.retain(|other| !Rc::ptr_eq(other, copy));
            if of_lba.is_empty() {
                copies.remove(&copy.lba.0);
            }
        }
    }

    /// A version of these blocks becomes visible: copies of older ones are not wanted any more. A version that comes
    /// late and is older than what a copy was made from leaves the copy alone.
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

    pub(crate) fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }
}
