//! Lookups of many scattered blocks at once, for compaction and for the estimate of garbage.
//!
//! Each run is passed once in the order of LBAs. The leaves that the cache lacks are read together, and evict nothing.

use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::slice;

use weft_proto::id::Sequence;
use weft_proto::units::Lba;

use super::address::PageId;
use super::pages::Pages;
use super::run::{self, Descent, Step};
use super::slot::{Mapping, Slot, Slots};
use super::store::MapError;
use super::tree::LayerNumber;
use super::{PageMap, Run};
use crate::entry::MapEntry;

/// Leaves that are read at once: half a MiB.
const LEAVES_AT_ONCE: usize = 128;

/// A leaf that covers some of the LBAs.
struct Needed {
    id: PageId,
    place: MapEntry,
    /// The LBAs that it covers.
    covers: Range<u64>,
    /// Its part of the open lookups.
    open: Range<usize>,
}

impl PageMap {
    /// Does [`Self::lookup_beside`] for each of `versions`, whose LBAs ascend.
    pub(crate) async fn lookup_all_beside(
        &self,
        versions: &[(Lba, Sequence)],
    ) -> Result<Vec<Option<Mapping>>, MapError> {
        'again: loop {
            let layout = self.pages.layout();
            let prunings = self.prunings();
            let mut found = vec![None; versions.len()];
            for (layer, indexes) in self.group_by_layer(versions) {
                // The layer's records may have moved while others were searched.
                if self.prunings() != prunings {
                    continue 'again;
                }
                let layer = Rc::clone(&self.current_layers().all[&layer]);
                let lbas = Vec::from_iter(indexes.iter().map(|index| versions[*index].0));
                let mut slots = vec![Slot::default(); lbas.len()];
                for (lba, slot) in lbas.iter().zip(&mut slots) {
                    layer.apply_memory(&mut Slots::new(*lba, slice::from_mut(slot)));
                }
                match apply_runs(&layer.runs(), &self.pages, &lbas, &mut slots).await {
                    Ok(()) => {}
                    // A run was merged away under the lookup, and its blocks may be gone.
                    Err(_) if self.pages.layout() != layout => continue 'again,
                    Err(error) => return Err(error),
                }
                for (index, slot) in indexes.into_iter().zip(slots) {
                    found[index] = Some(slot.mapping());
                }
            }
            return Ok(found);
        }
    }

    /// Returns the indexes of `versions` by layer, without those of discarded layers.
    pub(super) fn group_by_layer(&self, versions: &[(Lba, Sequence)]) -> BTreeMap<LayerNumber, Vec<usize>> {
        let layers = self.current_layers();
        let mut by_layer: BTreeMap<LayerNumber, Vec<usize>> = BTreeMap::new();
        for (index, (_, sequence)) in versions.iter().enumerate() {
            if let Some(layer) = layers.of(*sequence) {
                by_layer.entry(layer.number).or_default().push(index);
            }
        }
        by_layer
    }
}

/// Offers each of `slots` what `runs` know of its LBA. `lbas` ascend, and `runs` are from the newest to the oldest.
pub(super) async fn apply_runs(
    runs: &[Rc<Run>],
    pages: &Rc<Pages>,
    lbas: &[Lba],
    slots: &mut [Slot],
) -> Result<(), MapError> {
    debug_assert!(lbas.is_sorted());
    for run in runs {
        pages.store.give_way().await;
        let is_open = |index: &usize| {
            let lba = lbas[*index].0;
            slots[*index].is_open(run.descriptor.sequence_max) && run.may_have(lba, lba + 1)
        };
        let open = Vec::from_iter((0..lbas.len()).filter(is_open));
        let needed = find_leaves(
            run,
            pages,
            &Vec::from_iter(open.iter().map(|index| lbas[*index].0)),
        )
        .await?;
        for needed in needed.chunks(LEAVES_AT_ONCE) {
            let places = Vec::from_iter(needed.iter().map(|leaf| (leaf.id, leaf.place)));
            let (leaves, read) = pages.pages(&places).await?;
            run.searches.update(|searches| searches + read as u64);
            for (
                Needed {
                    covers, open: own, ..
                },
                leaf,
            ) in needed.iter().zip(leaves)
            {
                for index in &open[own.clone()] {
                    let lba = lbas[*index];
                    let mut slot = Slots::new(lba, slice::from_mut(&mut slots[*index]));
                    run::offer(&leaf, &mut slot, covers.start, covers.end, lba.0, lba.0 + 1);
                }
            }
            pages.store.give_way().await;
        }
    }
    Ok(())
}

/// Returns the leaves of `run` that cover `lbas`, which ascend.
async fn find_leaves(run: &Run, pages: &Rc<Pages>, lbas: &[u64]) -> Result<Vec<Needed>, MapError> {
    let mut needed = Vec::new();
    let mut next = 0;
    while let Some(lba) = lbas.get(next) {
        let mut descent = Descent::new(&run.descriptor, *lba);
        let leaf = loop {
            let (id, place) = descent.needs();
            if id.level == 0 {
                break Some((id, place));
            }
            let step = match pages.look(id, |page| descent.take(page)) {
                Some(step) => step,
                None => descent.take(&pages.page(id, place).await?),
            };
            if let Step::Nothing { .. } = step? {
                break None;
            }
        };
        let covers = descent.first()..descent.end();
        let count = lbas[next..].iter().take_while(|lba| **lba < covers.end).count();
        let open = next..next + count.max(1);
        next = open.end;
        needed.extend(leaf.map(|(id, place)| Needed {
            id,
            place,
            covers,
            open,
        }));
    }
    Ok(needed)
}
