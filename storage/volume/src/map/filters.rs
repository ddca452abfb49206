//! Decides which runs have a [`Filter`], within a share of the map's memory.
//!
//! Filters exist only in memory. A run gets its filter while it is written. One that was loaded gets it from its leaves,
//! in the background, once lookups have read enough of them to pay for that. A run without a filter is searched.

use std::rc::Rc;

use super::filter::Filter;
use super::leaves::Leaves;
use super::tree::DISCARDED;
use super::{PageMap, Run};

/// Filters take up to the map's memory divided by this.
const MEMORY_DIVISOR: usize = 2;

/// Leaves that are read in bulk for the cost of one that a lookup waits for. Guessed.
const LEAVES_PER_SEARCH: u64 = 16;

/// In a map with several layers, small filters are sized for twice their records, up to so many. A lookup passes many of them,
/// and their false matches add up.
const DOUBLED_RECORDS_MAX: u64 = 4096;

/// A filter that is being built from the leaves of its run.
pub(super) struct Building {
    run: Rc<Run>,
    leaves: Leaves,
    filter: Filter,
}

impl Run {
    /// Whether the run may have a record for any LBA of `start..end`.
    #[inline]
    pub(super) fn may_have(&self, start: u64, end: u64) -> bool {
        let filter = self.filter.borrow();
        filter.as_ref().is_none_or(|filter| filter.may_have(start, end))
    }

    fn filter_bytes(&self) -> usize {
        self.filter.borrow().as_ref().map_or(0, Filter::bytes)
    }
}

impl PageMap {
    /// Tells the map the size of the volume, which decides the kind of a filter.
    pub(crate) fn set_blocks(&self, blocks: u64) {
        self.blocks.set(blocks);
    }

    /// Returns an empty filter for a new run of up to `records`. The oldest run of all ends every search anyway, unless a
    /// base follows it.
    pub(super) fn new_filter(&self, records: u64, is_oldest: bool) -> Option<Filter> {
        if is_oldest && !self.has_base() {
            return None;
        }
        self.filter_for(records, self.filter_bytes_max())
    }

    fn filter_for(&self, records: u64, bytes_max: usize) -> Option<Filter> {
        let doubled = u64::from(self.is_layered()) * (2 * records).min(DOUBLED_RECORDS_MAX);
        let filter = |records| Filter::new(records, self.blocks.get(), bytes_max);
        filter(records.max(doubled)).or_else(|| filter(records))
    }

    fn filter_bytes_max(&self) -> usize {
        self.memory_max.get() / MEMORY_DIVISOR
    }

    /// Halves or drops the largest filters until all fit, and gives the cache the rest of the memory. Call it after runs or
    /// the limit have changed.
    pub(super) fn share_memory(&self) {
        self.layers.borrow().forget_ancestors();
        let runs = self.runs.borrow();
        let mut used: usize = runs.values().map(|run| run.filter_bytes()).sum();
        while used > self.filter_bytes_max()
            && let Some(largest) = runs.values().max_by_key(|run| run.filter_bytes())
        {
            used -= largest.filter_bytes();
            largest
                .filter
                .replace(largest.filter.take().and_then(Filter::halve));
            largest.searches.set(0);
            largest.has_lost_filter.set(true);
            used += largest.filter_bytes();
        }
        self.filter_bytes.set(used);
        self.pages.set_cache_limit(self.memory_max.get() - used);
    }

    /// Enters about `blocks` leaves into a filter. Returns `false` if there is nothing to do now.
    pub(super) async fn build_filter(&self, blocks: usize) -> bool {
        let is_in_use = |building: &Building| self.run(building.run.descriptor.number).is_some();
        let building = self.building.take().filter(is_in_use);
        let Some(mut building) = building.or_else(|| self.start_filter()) else {
            return false;
        };
        for _ in 0..blocks {
            match building.leaves.next().await {
                Ok(Some(leaf)) => {
                    for item in (0..leaf.len()).map(|slot| leaf.item(slot)) {
                        building.filter.push(item.lba, item.count);
                    }
                }
                Ok(None) => {
                    building.run.filter.replace(Some(building.filter));
                    self.share_memory();
                    return true;
                }
                // The lookups and merges that need the block report it.
                Err(_) => {
                    building.run.searches.set(0);
                    building.run.has_lost_filter.set(true);
                    return false;
                }
            }
        }
        self.building.replace(Some(building));
        true
    }

    /// Starts the filter of the smallest run that needs one, if it fits.
    fn start_filter(&self) -> Option<Building> {
        let layers = self.layers.borrow();
        let oldest = layers.chain.last()?.runs().last().cloned();
        let is_passed = |run: &Rc<Run>| {
            let is_oldest = oldest.as_ref().is_some_and(|oldest| Rc::ptr_eq(oldest, run));
            (!is_oldest || self.has_base()) && run.layer.get() != DISCARDED && !run.lost.get()
        };
        // A lookup may pass a thousand layers, which is slow even if all are cached.
        let pays = |run: &Run| {
            run.searches.get() * LEAVES_PER_SEARCH >= u64::from(run.descriptor.leaves)
                || self.is_layered() && !run.has_lost_filter.get()
        };
        let runs = self.runs.borrow();
        let run = runs
            .values()
            .filter(|run| run.filter.borrow().is_none() && is_passed(run) && pays(run))
            .min_by_key(|run| run.descriptor.records)?;
        let room = self.filter_bytes_max().saturating_sub(self.filter_bytes.get());
        Some(Building {
            filter: self.filter_for(run.descriptor.records, room)?,
            leaves: Leaves::new(Rc::clone(&self.pages), run.descriptor),
            run: Rc::clone(run),
        })
    }
}
