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
use super::leaf::Item;
use super::leaves::Leaves;
use super::slot::Cell;
use super::store::MapError;

/// Leaves gone through before other tasks have their turn, even where the store does not give way: a pass over a cached
/// map waits for nothing else.
const LEAVES_PER_TURN: usize = 32;
/// Records that are asked about together.
const BATCH: usize = 512;

impl PageMap {
    /// Hosts' blocks in `bands`, which take no more: every one that lives, and few others. Blocks of the map itself are not
    /// among them. `None` if the map changed too much meanwhile to tell.
    ///
    /// # Errors
    /// A block of the map cannot be read, or is damaged.
    pub async fn residents(
        &self,
        bands: &BTreeSet<BandId>,
    ) -> Result<Option<Vec<(Lba, MapEntry)>>, MapError> {
        let layout = self.pages.layout();
        let counted: u64 = bands.iter().map(|band| self.record_references(*band)).sum();
        let mut residents = Residents {
            map: self,
            bands,
            seen: 0,
            batch: Vec::new(),
            found: Vec::new(),
        };
        // All of this is of one moment: what is frozen stays in memory until it is a run.
        residents.take_changes(&self.delta().borrow());
        if let Some(frozen) = &*self.frozen.borrow() {
            residents.take_changes(frozen);
        }
        let runs = Rc::clone(&self.runs.borrow());
        let mut passed = 0;
        for run in runs.iter() {
            let mut leaves = Leaves::new(Rc::clone(&self.pages), run.descriptor);
            loop {
                match leaves.next().await {
                    Ok(Some(leaf)) => residents.take(leaf.items_in(bands)),
                    Ok(None) => break,
                    // A run was merged away under the pass, and its blocks may be gone.
                    Err(_) if self.pages.layout() != layout => return Ok(None),
                    Err(error) => return Err(error),
                }
                passed += 1;
                if passed % LEAVES_PER_TURN == 0 {
                    yield_now().await;
                }
            }
            residents.sort_out();
        }
        debug_assert_eq!(residents.seen, counted, "records in {bands:?}");
        Ok((residents.seen >= counted).then_some(residents.found))
    }
}

/// What a pass has found.
struct Residents<'a> {
    map: &'a PageMap,
    bands: &'a BTreeSet<BandId>,
    /// Records that name one of the bands.
    seen: u64,
    /// The last of them, by LBA.
    batch: Vec<(Lba, MapEntry)>,
    /// Of those before, what memory does not know to be superseded.
    found: Vec<(Lba, MapEntry)>,
}

impl Residents<'_> {
    fn take_changes(&mut self, delta: &Delta) {
        // Seldom: what changes names bands that take more.
        if self.bands.iter().any(|band| delta.counts().of(*band) > 0) {
            self.take(delta.items());
            self.sort_out();
        }
    }

    /// Takes the records of blocks in the bands, of `items` that lie behind those of the batch.
    fn take(&mut self, items: impl Iterator<Item = Item>) {
        for item in items {
            if let Cell::Data(entry) = item.cell
                && self.bands.contains(&entry.band)
            {
                self.batch.push((Lba(item.lba), entry));
            }
        }
        if self.batch.len() >= BATCH {
            self.sort_out();
        }
    }

    fn sort_out(&mut self) {
        self.seen += self.batch.len() as u64;
        self.found.extend(self.map.perhaps_live(&self.batch));
        self.batch.clear();
    }
}
