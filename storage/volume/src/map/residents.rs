//! Which blocks live in some bands, as the map has it: one pass over all of it, for as many bands as one likes.
//!
//! The other way is to read the headers of a band and to ask of each of its blocks whether it lives. That takes as long
//! for a large map as for a small one, and is better for few bands of a large volume.
//!
//! Promise: of bands that take no more blocks it misses none that is live when it ends. Every record that names a band is
//! counted, so a pass knows how many it has to see.

use std::collections::BTreeSet;
use std::rc::Rc;

use weft_proto::id::BandId;
use weft_proto::units::Lba;

use crate::entry::MapEntry;
use crate::sync::yield_now;

use super::PageMap;
use super::delta::Delta;
use super::leaf::{Item, Leaf};
use super::leaves::Leaves;
use super::slot::Cell;
use super::store::MapError;

/// Leaves gone through before other tasks have their turn, even where the store does not give way: a pass over a cached
/// map waits for nothing else.
const LEAVES_PER_ITERATION: usize = 32;

impl PageMap {
    /// Hosts' blocks in `bands`, which take no more: every one that lives, and few others. Blocks of the map itself are not
    /// among them. `None` if the map changed too much meanwhile to tell.
    pub async fn residents(
        &self,
        bands: &BTreeSet<BandId>,
    ) -> Result<Option<Vec<(Lba, MapEntry)>>, MapError> {
        self.residents_where(bands, &|_| true).await
    }

    /// Does [`Self::residents`], and keeps only the blocks whose place `is_wanted`.
    pub(crate) async fn residents_where(
        &self,
        bands: &BTreeSet<BandId>,
        is_wanted: &dyn Fn(&MapEntry) -> bool,
    ) -> Result<Option<Vec<(Lba, MapEntry)>>, MapError> {
        let layout = self.pages.layout();
        let counted: u64 = bands.iter().map(|band| self.record_references(*band)).sum();
        let mut residents = Residents {
            map: self,
            is_wanted,
            bands: bands.iter().copied().collect(),
            seen: 0,
            found: Vec::new(),
        };
        // All of this is of one moment: what is frozen stays in memory until it is a run.
        let unwritten = self.current_layers().unwritten.borrow().clone();
        for layer in unwritten {
            residents.take_changes(&layer.delta.borrow());
            if let Some(frozen) = &*layer.frozen.borrow() {
                residents.take_changes(frozen);
            }
        }
        let runs: Vec<_> = self.runs.borrow().values().rev().cloned().collect();
        let mut passed = 0;
        for run in runs {
            let mut leaves = Leaves::new(Rc::clone(&self.pages), run.descriptor);
            loop {
                match leaves.next().await {
                    Ok(Some(leaf)) => residents.take_leaf(&leaf),
                    Ok(None) => break,
                    // A run was merged away under the pass, and its blocks may be gone.
                    Err(_) if self.pages.layout() != layout => return Ok(None),
                    Err(error) => return Err(error),
                }
                passed += 1;
                if passed % LEAVES_PER_ITERATION == 0 {
                    yield_now().await;
                }
            }
        }
        debug_assert_eq!(residents.seen, counted, "records in {bands:?}");
        Ok((residents.seen >= counted).then_some(residents.found))
    }
}

/// What a pass has found.
struct Residents<'a> {
    map: &'a PageMap,
    is_wanted: &'a dyn Fn(&MapEntry) -> bool,
    /// They ascend.
    bands: Vec<BandId>,
    /// Records that name one of the bands.
    seen: u64,
    /// Those of them that memory does not know to be superseded.
    found: Vec<(Lba, MapEntry)>,
}

impl Residents<'_> {
    fn take_changes(&mut self, delta: &Delta) {
        // Seldom: what changes names bands that take more.
        if self.bands.iter().any(|band| delta.counts().of(*band) > 0) {
            let is_in_bands = |(_, entry): &(Lba, MapEntry)| self.bands.binary_search(&entry.band).is_ok();
            let blocks: Vec<_> = delta.items().filter_map(block).filter(is_in_bands).collect();
            self.seen += blocks.len() as u64;
            let live = self.map.perhaps_live(&blocks);
            self.found
                .extend(live.filter(|(_, entry)| (self.is_wanted)(entry)));
        }
    }

    /// Most records are superseded, and of those no more than the version is unpacked.
    fn take_leaf(&mut self, leaf: &Leaf) {
        let slots = leaf.slots_in(&self.bands);
        let version = |slot: &usize| (Lba(leaf.lba(*slot)), leaf.version(*slot).1);
        let versions: Vec<_> = slots.iter().map(version).collect();
        self.seen += slots.len() as u64;
        let marked = slots.into_iter().zip(self.map.superseded(&versions));
        let others = marked.filter(|(_, superseded)| !superseded);
        let live = others.filter_map(|(slot, _)| block(leaf.item(slot)));
        self.found
            .extend(live.filter(|(_, entry)| (self.is_wanted)(entry)));
    }
}

fn block(item: Item) -> Option<(Lba, MapEntry)> {
    match item.cell {
        Cell::Data(entry) => Some((Lba(item.lba), entry)),
        Cell::Zero(_) => None,
    }
}
