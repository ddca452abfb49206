//! Which of many entries memory knows to be superseded: what compaction asks of a victim's blocks, of which most are.
//!
//! A lookup of each would go down every run from its top. Here the entries come in the order of their LBAs, and each
//! run is gone through once, with the leaf of the last result at hand: a band's blocks are several in each leaf unless
//! its volume is much larger than its bands.
//!
//! Promise: what is said to be superseded is, for ever, because versions only rise. What is not said to be may be
//! superseded all the same: by what is not in the cache, by a copy of the same version, or since.

use weft_proto::id::Sequence;
use weft_proto::units::Lba;

use crate::entry::MapEntry;

use super::PageMap;
use super::delta::SEQUENCE_ZERO;
use super::layers::Layer;
use super::leaf::Leaf;
use super::page::Page;
use super::pages::Pages;
use super::run::{Descent, RunDescriptor, Step, version_at};

impl PageMap {
    /// Those of `entries`, whose LBAs ascend, that memory does not know to be superseded.
    pub fn perhaps_live(&self, entries: &[(Lba, MapEntry)]) -> impl Iterator<Item = (Lba, MapEntry)> {
        let versions: Vec<_> = entries
            .iter()
            .map(|(lba, entry)| (*lba, entry.sequence))
            .collect();
        let marked = entries.iter().zip(self.superseded(&versions));
        marked
            .filter(|(_, superseded)| !superseded)
            .map(|(entry, _)| *entry)
    }

    /// Marks those of `entries`, whose LBAs ascend, of which memory knows a higher version in their layer, and those of
    /// discarded layers.
    #[must_use]
    pub(crate) fn superseded(&self, entries: &[(Lba, Sequence)]) -> Vec<bool> {
        debug_assert!(entries.is_sorted_by_key(|(lba, _)| *lba));
        let layers = self.current_layers();
        if layers.tree.top().0 == SEQUENCE_ZERO {
            return self.superseded_in(&layers.chain[0], entries);
        }
        let mut superseded = vec![true; entries.len()];
        for (layer, indexes) in self.group_by_layer(entries) {
            let its_entries: Vec<_> = indexes.iter().map(|index| entries[*index]).collect();
            let marks = self.superseded_in(&layers.all[&layer], &its_entries);
            for (index, mark) in indexes.into_iter().zip(marks) {
                superseded[index] = mark;
            }
        }
        superseded
    }

    fn superseded_in(&self, layer: &Layer, entries: &[(Lba, Sequence)]) -> Vec<bool> {
        let mut superseded = vec![false; entries.len()];
        let (delta, frozen) = (layer.delta.borrow(), layer.frozen.borrow());
        for changes in [&*delta].into_iter().chain(frozen.as_deref()) {
            self.supersede_by(entries, &mut superseded, changes.sequence_max(), |lba| {
                changes.get(lba).map(|(cell, _)| cell.sequence())
            });
        }
        for run in layer.runs.borrow().iter() {
            let mut sweep = Sweep::new(&run.descriptor, &self.pages);
            self.supersede_by(entries, &mut superseded, run.descriptor.sequence_max, |lba| {
                run.may_have(lba.0, lba.0 + 1).then(|| sweep.version(lba.0))?
            });
        }
        superseded
    }

    /// Marks those that are not marked yet and for which a source, whose highest version is `highest`, has a higher
    /// one.
    fn supersede_by(
        &self,
        entries: &[(Lba, Sequence)],
        superseded: &mut [bool],
        highest: Sequence,
        mut version: impl FnMut(Lba) -> Option<Sequence>,
    ) {
        for ((lba, sequence), superseded) in entries.iter().zip(superseded) {
            if !*superseded && *sequence < highest {
                *superseded = version(*lba).is_some_and(|version| version > *sequence);
            }
        }
    }
}

/// One run, asked for LBAs in ascending order.
struct Sweep<'a> {
    run: &'a RunDescriptor,
    pages: &'a Pages,
    /// The leaf that covers LBAs below `end`, and its first LBA; without one nobody does.
    leaf: Option<(Leaf, u64)>,
    end: u64,
}

impl<'a> Sweep<'a> {
    fn new(run: &'a RunDescriptor, pages: &'a Pages) -> Self {
        Self {
            run,
            pages,
            leaf: None,
            end: 0,
        }
    }

    /// The version of `lba` that the run has, if it has one and the cache knows.
    fn version(&mut self, lba: u64) -> Option<Sequence> {
        if lba >= self.end {
            self.descend(lba);
        }
        let (leaf, first) = self.leaf.as_ref()?;
        version_at(leaf, lba, *first, self.end)
    }

    fn descend(&mut self, lba: u64) {
        // A damaged block covers nothing but this LBA.
        (self.leaf, self.end) = (None, lba + 1);
        let mut descent = Descent::new(self.run, lba);
        while let Some(page) = self.pages.cached(descent.needs().0) {
            match (descent.take(&page), page) {
                (Ok(Step::Down), _) => {}
                (Ok(Step::Nothing { end }), _) => {
                    self.end = end;
                    return;
                }
                (Ok(Step::Leaf { first, end }), Page::Leaf(leaf)) => {
                    (self.leaf, self.end) = (Some((leaf, first)), end);
                    return;
                }
                (Ok(Step::Leaf { .. }) | Err(_), _) => return,
            }
        }
        self.end = descent.end();
    }
}
