//! Counts damage by drive, for the drives' error budgets.
//!
//! An *incident* is damage within one MiB of one chunk. It counts once, however many blocks it covers and however often
//! they are read.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use weft_proto::band::ChunkAddress;
use weft_proto::id::{BandId, DriveId};

use crate::sync::{Changed, Notify};

/// Rows that one incident covers: 1 MiB, about the unit in which flash fails. Guessed.
const INCIDENT_ROWS: u32 = 256;

/// Incidents that are remembered. Those of the oldest bands are forgotten first, and may then count again.
const INCIDENTS_MAX: usize = 4096;

/// The damage that this engine has met.
#[derive(Default)]
pub(crate) struct Damage {
    incidents: RefCell<BTreeSet<(BandId, ChunkAddress, u32)>>,
    /// Incidents that have not been taken yet, by drive.
    unreported: RefCell<BTreeMap<DriveId, u64>>,
    /// Bands with an incident since their last scrub.
    unscrubbed: RefCell<BTreeSet<BandId>>,
    found: Rc<Notify>,
}

impl Damage {
    /// Records damage at `row` of a band's chunk. Returns whether it is a new incident.
    pub(crate) fn record(&self, band: BandId, chunk: ChunkAddress, row: u32) -> bool {
        let mut incidents = self.incidents.borrow_mut();
        let incident = (band, chunk, row / INCIDENT_ROWS);
        if incidents.contains(&incident) {
            return false;
        }
        if incidents.len() >= INCIDENTS_MAX {
            incidents.pop_first();
        }
        incidents.insert(incident);
        *self.unreported.borrow_mut().entry(chunk.drive).or_default() += 1;
        self.request_scrub(band);
        true
    }

    /// Has `band` scrubbed, which finds the row of its medium error.
    pub(crate) fn request_scrub(&self, band: BandId) {
        self.unscrubbed.borrow_mut().insert(band);
        self.found.notify();
    }

    /// Completes when there is next something to take.
    pub(crate) fn next_finding(&self) -> Changed {
        self.found.changed()
    }

    /// Returns the incidents since the last call, by drive.
    pub(crate) fn take_errors(&self) -> BTreeMap<DriveId, u64> {
        self.unreported.take()
    }

    /// Returns the bands that have had an incident since the last call, and no scrub after it.
    pub(crate) fn take_bands(&self) -> BTreeSet<BandId> {
        self.unscrubbed.take()
    }

    /// Records that a scrub has dealt with the damage in `band`.
    pub(crate) fn scrubbed(&self, band: BandId) {
        self.unscrubbed.borrow_mut().remove(&band);
    }
}
