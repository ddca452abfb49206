//! Tells the directory which bands a root covers, so that they leave the scan sets of their drives.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use weft_proto::id::{BandId, Epoch};
use weft_proto::scan_set::Coverage;

use crate::map::{RootBand, RootBandState};

/// Bands that one root names, which keeps its command small.
const BANDS_MAX: usize = 8192;

/// What the published roots of this epoch have covered.
#[derive(Default)]
pub(super) struct Covered {
    earlier_epochs: Cell<bool>,
    /// The bands of this epoch, and those with a replaced column, at the version that is covered.
    bands: RefCell<BTreeSet<(BandId, u64)>>,
    /// Bands of any epoch in which this one has replaced a column.
    rebuilt: RefCell<BTreeSet<BandId>>,
}

impl Covered {
    pub(super) fn note_replacement(&self, band: BandId) {
        self.rebuilt.borrow_mut().insert(band);
    }

    /// Returns what a root of `epoch` newly covers that lists `bands`.
    pub(super) fn next(&self, epoch: Epoch, bands: &[RootBand]) -> Coverage {
        let (covered, rebuilt) = (self.bands.borrow(), self.rebuilt.borrow());
        let sealed = bands
            .iter()
            .filter(|listed| listed.state == RootBandState::Sealed)
            .map(|listed| &listed.band);
        let own = sealed.filter(|band| band.epoch == epoch || rebuilt.contains(&band.id));
        Coverage {
            earlier_epochs: !self.earlier_epochs.get(),
            bands: own
                .map(|band| (band.id, band.version))
                .filter(|band| !covered.contains(band))
                .take(BANDS_MAX)
                .collect(),
        }
    }

    /// Notes a published root. Returns whether it may have left bands for the next one.
    pub(super) fn published(&self, coverage: &Coverage, freed: &[BandId]) -> bool {
        self.earlier_epochs
            .update(|before| before || coverage.earlier_epochs);
        let mut covered = self.bands.borrow_mut();
        for band in freed.iter().chain(coverage.bands.iter().map(|(band, _)| band)) {
            covered
                .extract_if((*band, 0)..=(*band, u64::MAX), |_| true)
                .for_each(drop);
        }
        covered.extend(&coverage.bands);
        for band in freed {
            self.rebuilt.borrow_mut().remove(band);
        }
        coverage.bands.len() == BANDS_MAX
    }
}
