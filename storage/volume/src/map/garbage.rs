//! An estimate of the dead references to each band, by which compaction chooses its victims.
//!
//! A write does not look up the entry that it supersedes, because the lookup could wait for a map page. The old entry is
//! subtracted from its band's count only when a merge meets both entries, which is rare for the oldest run. Until then the
//! counts hide which bands are full of garbage. So when a run is written, a sample of its records is looked up in the older
//! runs, and the result is extrapolated. Sampled lookups that the cache can serve are all made; lookups that need a read are
//! sampled further.
//!
//! The estimate only guides the choice of victims. [`BandCounts`], which are never too low, decide whether a band may be
//! freed.

use std::collections::BTreeMap;
use std::rc::Rc;

use weft_proto::id::BandId;
use weft_proto::units::Lba;

use super::batch::apply_runs;
use super::block::FormatError;
use super::counts::BandCounts;
use super::leaf::Item;
use super::packed::{self, Table};
use super::pages::Pages;
use super::slot::{Cell, Slot, Slots};
use super::{PageMap, Run, run};

/// The tag of the root's section. The tag is even, because a reader may ignore the section.
pub(crate) const GARBAGE_TAG: u16 = 24;

/// One in this many blocks of a run is looked up. `SAMPLE_CLOSELY_EVERY` applies when the pool is low on space. A lookup
/// costs a tenth as much as writing a block.
const SAMPLE_EVERY: usize = 16;
const SAMPLE_CLOSELY_EVERY: usize = 4;
/// The sampling interval for lookups whose own benefit does not justify their read.
///
/// When the pool is low on space, every lookup is worth a read, because a badly chosen victim costs as much as a thousand
/// lookups.
const READ_EVERY: usize = 2;
/// A lookup that represents this many blocks is worth a read. So is any lookup while the cache has room for its map blocks.
const WORTH_A_READ: f64 = 64.0;
/// The most LBAs that are looked up in one range of zeroes.
const SAMPLES_PER_RANGE: u64 = 64;
/// The approximate limit on the lookups for one run. A large run needs no larger sample than a small run, and a checkpoint
/// waits for the lookups.
const LOOKUPS_MAX: usize = 1 << 15;
/// The most lookups for one run that count as worth a read. Further lookups that need a read are sampled by `READ_EVERY`.
const READS_MAX: usize = 1 << 13;

/// The number of lookups whose map blocks are read together.
const BATCH_LOOKUPS: usize = 512;

/// The estimated number of dead references, by band. A band that is not listed has no known dead references.
#[derive(Clone, Debug, Default)]
pub(crate) struct Garbage(BTreeMap<BandId, f64>);

impl Garbage {
    pub(crate) fn of(&self, band: BandId) -> f64 {
        self.0.get(&band).copied().unwrap_or(0.0)
    }

    /// Adds the references that a new run supersedes, as estimated by `survey`.
    pub(crate) fn add(&mut self, survey: &Survey) {
        for (sample, scale) in [(&survey.looked_up, 1.0), (&survey.read, survey.unread_scale())] {
            for (band, found) in &sample.superseded {
                *self.0.entry(*band).or_default() += found * scale;
            }
        }
    }

    /// Subtracts the dead references that a merge has removed from the band counts.
    pub(crate) fn subtract_all(&mut self, given_back: &BandCounts) {
        for (band, count) in given_back.iter() {
            if let Some(found) = self.0.get_mut(&band) {
                *found = (*found - count as f64).max(0.0);
            }
        }
    }

    /// Limits each band's estimate to the band's total number of references, as returned by `references`.
    pub(crate) fn cap(&mut self, references: impl Fn(BandId) -> u64) {
        for (band, dead) in &mut self.0 {
            *dead = dead.min(references(*band) as f64);
        }
    }

    /// Drops the estimate. Call this when the band counts are exact.
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    pub(crate) fn forget(&mut self, band: BandId) {
        self.0.remove(&band);
    }
}

impl PageMap {
    /// Returns the root's garbage section for a [`Self::snapshot`] of the same moment, or `None` if the counts are exact.
    ///
    /// Without the section, the next owner would count all garbage in the runs as live data.
    pub(crate) fn garbage_section(&self) -> Option<Vec<u8>> {
        (!self.is_merged()).then(|| {
            let garbage = self.garbage.borrow();
            let counts = self.record_counts.borrow();
            let rows = garbage.0.iter().map(|(band, dead)| [band.0, *dead as u64]);
            let rows = Vec::from_iter(rows.filter(|[band, dead]| *dead > 0 && counts.of(BandId(*band)) > 0));
            let mut section = Vec::new();
            packed::encode(&mut section, &rows);
            section
        })
    }

    /// Restores the estimate of a newly loaded map from the section in its root.
    pub(crate) fn load_garbage(&self, mut section: &[u8]) -> Result<(), FormatError> {
        let rows = Table::take(&mut section)?;
        let dead = rows.map(|[band, dead]| (BandId(band), dead.min(u32::MAX.into()) as f64));
        self.garbage.replace(Garbage(dead.collect()));
        Ok(())
    }
}

/// A sample of the entries in older runs that the records of a new run supersede.
#[derive(Default)]
pub(crate) struct Survey {
    /// Whether the pool is low on space, so that every lookup of the sample is worth a read.
    closely: bool,
    /// One in this many blocks is looked up.
    blocks_every: usize,
    /// One in this many ranges of zeroes is looked up.
    ranges_every: usize,
    /// The most LBAs that are looked up in one range of zeroes.
    places_max: u64,
    blocks_seen: usize,
    ranges_seen: usize,
    /// The number of lookups so far that were worth a read.
    reads: usize,
    /// Results that need no further scaling: the cache served these lookups, or they were worth a read.
    looked_up: Sample,
    /// Results of the lookups that were not worth a read, but were made as a sample of all such lookups.
    read: Sample,
    /// The number of lookups that needed a read and were not worth it, whether or not they were made.
    unread: usize,
    unread_blocks: f64,
    /// Lookups that wait for [`Self::read_batch`], in the order of their LBAs.
    batch: Vec<Deferred>,
}

/// A lookup that has to read.
struct Deferred {
    item: Item,
    lba: Lba,
    /// The number of blocks that the lookup represents.
    blocks: f64,
    is_worth_a_read: bool,
}

#[derive(Default)]
struct Sample {
    /// The number of blocks that the lookups represent.
    blocks: f64,
    superseded: BTreeMap<BandId, f64>,
}

impl Survey {
    /// Creates the survey for a run of `records` records.
    pub(crate) fn new(closely: bool, records: usize) -> Self {
        let every = records.div_ceil(LOOKUPS_MAX).max(1);
        let least = if closely {
            SAMPLE_CLOSELY_EVERY
        } else {
            SAMPLE_EVERY
        };
        Self {
            closely,
            blocks_every: every.max(least),
            ranges_every: every,
            places_max: ((LOOKUPS_MAX / records.max(1)) as u64).clamp(1, SAMPLES_PER_RANGE),
            ..Self::default()
        }
    }

    /// Takes the next record of the new run, and looks the record up in the `older` runs if it is in the sample.
    pub(crate) fn look(&mut self, item: &Item, older: &[Rc<Run>], pages: &Rc<Pages>) {
        match item.cell {
            Cell::Data(_) => {
                self.blocks_seen += 1;
                if self.blocks_seen.is_multiple_of(self.blocks_every) {
                    self.look_up(item, item.lba, self.blocks_every as f64, older, pages);
                }
            }
            Cell::Zero(_) => {
                self.ranges_seen += 1;
                if !self.ranges_seen.is_multiple_of(self.ranges_every) {
                    return;
                }
                let samples = item.count.min(self.places_max);
                let each = item.count as f64 / samples as f64;
                for sample in 0..samples {
                    let lba = item.lba + (sample as f64 * each) as u64;
                    self.look_up(item, lba, each * self.ranges_every as f64, older, pages);
                }
            }
        }
    }

    fn look_up(&mut self, item: &Item, lba: u64, blocks: f64, older: &[Rc<Run>], pages: &Rc<Pages>) {
        let mut slot = [Slot::default()];
        let mut slots = Slots::new(Lba(lba), &mut slot);
        let in_memory = older.iter().all(|run| {
            !run.may_improve(&slots) || run::apply_cached(&run.descriptor, pages, &mut slots) == Ok(true)
        });
        if in_memory {
            self.looked_up.enter(item, &slot[0], blocks);
            return;
        }
        let worth_a_read =
            (self.closely || blocks >= WORTH_A_READ || pages.has_room()) && self.reads < READS_MAX;
        if !worth_a_read {
            self.unread_blocks += blocks;
            self.unread += 1;
            if self.unread % READ_EVERY != 1 {
                return;
            }
        }
        self.reads += usize::from(worth_a_read);
        self.batch.push(Deferred {
            item: *item,
            lba: Lba(lba),
            blocks,
            is_worth_a_read: worth_a_read,
        });
    }

    pub(crate) fn is_batch_full(&self) -> bool {
        self.batch.len() >= BATCH_LOOKUPS
    }

    /// Makes the lookups that have to read. If a map block cannot be read, only the lookups that already have a final result
    /// are counted. The error is left to the reads and merges that need the block.
    pub(crate) async fn read_batch(&mut self, older: &[Rc<Run>], pages: &Rc<Pages>) {
        let batch = std::mem::take(&mut self.batch);
        if batch.is_empty() {
            return;
        }
        let lbas = Vec::from_iter(batch.iter().map(|lookup| lookup.lba));
        let mut slots = vec![Slot::default(); batch.len()];
        let is_complete = apply_runs(older, pages, &lbas, &mut slots).await.is_ok();
        for (lookup, slot) in batch.iter().zip(&slots) {
            let sample = if lookup.is_worth_a_read {
                &mut self.looked_up
            } else {
                &mut self.read
            };
            if is_complete || slot.is_settled() {
                sample.enter(&lookup.item, slot, lookup.blocks);
            }
        }
    }

    /// Returns the factor that extrapolates the `read` sample to all lookups that were not worth a read.
    fn unread_scale(&self) -> f64 {
        self.unread_blocks / self.read.blocks.max(1.0)
    }
}

impl Sample {
    fn enter(&mut self, item: &Item, found: &Slot, blocks: f64) {
        self.blocks += blocks;
        let Some(Cell::Data(before)) = found.best() else {
            return;
        };
        let dead = match item.cell {
            // A record from a replay may be older than the entry in the older runs. Then the new record is dead.
            Cell::Data(entry) if before.sequence > entry.sequence => entry.band,
            Cell::Zero(sequence) if before.sequence > sequence => return,
            Cell::Data(_) | Cell::Zero(_) => before.band,
        };
        *self.superseded.entry(dead).or_default() += blocks;
    }
}
