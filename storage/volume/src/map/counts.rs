//! How many references each band has: the live counts of the space accounting.
//!
//! A count is never lower than the truth. It may be higher: a write does not look up what it supersedes in a
//! run, because that could wait for a map page; the superseded entry is given back when a merge meets both.

use std::collections::HashMap;

use foldhash::fast::FixedState;
use weft_proto::id::BandId;

use crate::entry::MapEntry;

/// By hash: every write of a host changes one or two of them. A band that is not listed has 0.
type ByBand = HashMap<BandId, u64, FixedState>;

/// References by band.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct BandCounts {
    references: ByBand,
    /// The [units](crate::format::packing::UNIT_BYTES) by which they are shorter than a row each.
    saved: ByBand,
}

#[inline]
fn add(to: &mut ByBand, band: BandId, count: u64) {
    if count > 0 {
        let sum = to.entry(band).or_default();
        *sum = sum.saturating_add(count);
    }
}

/// A band that is not listed was forgotten, with all that still names it.
#[inline]
fn subtract(from: &mut ByBand, band: BandId, count: u64) {
    if count > 0
        && let Some(found) = from.get_mut(&band)
    {
        *found = found.saturating_sub(count);
        if *found == 0 {
            from.remove(&band);
        }
    }
}

fn sorted(by_band: &ByBand) -> Vec<(BandId, u64)> {
    let mut counts: Vec<_> = by_band.iter().map(|(band, count)| (*band, *count)).collect();
    counts.sort_unstable();
    counts
}

impl BandCounts {
    pub(crate) fn add(&mut self, band: BandId, count: u64) {
        add(&mut self.references, band, count);
    }

    pub(crate) fn subtract(&mut self, band: BandId, count: u64) {
        subtract(&mut self.references, band, count);
    }

    #[inline]
    pub(crate) fn add_entry(&mut self, entry: &MapEntry) {
        self.add(entry.band, 1);
        self.add_saved(entry.band, entry.packing.saved_units());
    }

    #[inline]
    pub(crate) fn subtract_entry(&mut self, entry: &MapEntry) {
        self.subtract(entry.band, 1);
        subtract(&mut self.saved, entry.band, entry.packing.saved_units());
    }

    #[inline]
    pub(crate) fn add_saved(&mut self, band: BandId, units: u64) {
        add(&mut self.saved, band, units);
    }

    pub(crate) fn add_all(&mut self, other: &Self) {
        for (band, count) in other.iter() {
            self.add(band, count);
        }
        for (band, units) in &other.saved {
            self.add_saved(*band, *units);
        }
    }

    pub(crate) fn subtract_all(&mut self, other: &Self) {
        for (band, count) in other.iter() {
            self.subtract(band, count);
        }
        for (band, units) in &other.saved {
            subtract(&mut self.saved, *band, *units);
        }
    }

    pub(crate) fn of(&self, band: BandId) -> u64 {
        self.references.get(&band).copied().unwrap_or(0)
    }

    pub(crate) fn saved_in(&self, band: BandId) -> u64 {
        self.saved.get(&band).copied().unwrap_or(0)
    }

    pub(crate) fn forget(&mut self, band: BandId) {
        self.references.remove(&band);
        self.saved.remove(&band);
    }

    /// In ascending order of bands, as a root has them.
    pub(crate) fn sorted(&self) -> Vec<(BandId, u64)> {
        sorted(&self.references)
    }

    /// Does [`Self::sorted`] for the saved units.
    pub(crate) fn sorted_saved(&self) -> Vec<(BandId, u64)> {
        sorted(&self.saved)
    }

    /// In no particular order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (BandId, u64)> {
        self.references.iter().map(|(band, count)| (*band, *count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forgotten_band_stays_at_none() {
        let mut counts = BandCounts::default();
        counts.add(BandId(1), 3);
        counts.forget(BandId(1));
        counts.subtract(BandId(1), 2);
        assert_eq!(counts, BandCounts::default());
    }
}
