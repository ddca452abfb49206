//! The record of a volume's scrub passes.

use serde::{Deserialize, Serialize};
use weft_proto::id::BandId;

use super::drive::Origin;
use crate::defaults::is_default;

/// The scrub passes of one volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ScrubState {
    /// Passes started so far, which is the number of the latest.
    pub passes: u64,
    /// The pass in progress.
    pub running: Option<ScrubPass>,
    /// The last pass that verified all data that is older than its start.
    pub last: Option<ScrubPass>,
    /// A later pass, which has ended without the data on missing drives. Its owner verifies that data when the drives are back
    /// or rebuilt, and the pass then becomes `last`. Level 8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub partial: Option<ScrubPass>,
    /// The volume was recovered from the drives, and no pass has finished since. A column may be a stale or incomplete
    /// copy, so the volume may tolerate fewer failures than its bands suggest.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_unverified: bool,
}

impl ScrubState {
    /// Returns the damaged shards that could not be repaired. Only a complete pass lowers this number.
    #[must_use]
    pub fn unrepaired(&self) -> u64 {
        let passes = self.last.iter().chain(&self.partial).chain(&self.running);
        passes.map(|pass| pass.progress.unrepaired).max().unwrap_or(0)
    }

    /// Returns the damaged shards whose repair waits for missing drives.
    #[must_use]
    pub fn postponed(&self) -> u64 {
        let passes = self.partial.iter().chain(&self.running);
        passes.map(|pass| pass.progress.postponed).max().unwrap_or(0)
    }

    /// Returns the latest pass that has ended, complete or not.
    #[must_use]
    pub fn ended(&self) -> Option<ScrubPass> {
        self.partial.or(self.last)
    }

    /// Returns the pass that the owner works on.
    #[must_use]
    pub fn current(&self) -> Option<ScrubPass> {
        self.running.or(self.partial)
    }

    /// Ends the current pass with these totals.
    pub(crate) fn end(&mut self, mut pass: ScrubPass) {
        self.running = None;
        let earlier = self.partial.take();
        if pass.progress.unverified_bytes == 0 {
            self.last = Some(pass);
            self.is_unverified = false;
            return;
        }
        // The damage that an earlier partial pass has found may lie in the bands that were not verified now.
        let known = earlier.map_or(0, |earlier| earlier.progress.unrepaired);
        pass.progress.unrepaired = pass.progress.unrepaired.max(known);
        self.partial = Some(pass);
    }
}

/// One pass over all bands of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScrubPass {
    /// Counts the volume's passes, from 1.
    pub number: u64,
    /// When it started, in seconds since 1970.
    pub started_at: u64,
    /// Who started it.
    pub by: Origin,
    /// It covers the bands below this one. Later ones did not exist at its start.
    pub end: BandId,
    /// How far it is, and what it has found.
    pub progress: ScrubProgress,
}

/// The totals of a pass.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ScrubProgress {
    /// All bands up to this one have been verified.
    pub cursor: Option<BandId>,
    /// Drive space that has been verified.
    pub verified_bytes: u64,
    /// Drive space of the bands that are left.
    pub remaining_bytes: u64,
    /// Damaged shards that were repaired.
    pub repaired: u64,
    /// Damaged shards that could not be repaired.
    pub unrepaired: u64,
    /// Drive space that could not be verified, because drives are missing. Absent if 0. Level 8.
    #[serde(skip_serializing_if = "is_default")]
    pub unverified_bytes: u64,
    /// Damaged shards whose repair waits for the missing drives. Absent if 0. Level 8.
    #[serde(skip_serializing_if = "is_default")]
    pub postponed: u64,
}

impl ScrubProgress {
    /// Returns the drive space that the pass covers.
    #[must_use]
    pub fn total_bytes(&self) -> u64 {
        self.verified_bytes
            .saturating_add(self.remaining_bytes)
            .saturating_add(self.unverified_bytes)
    }
}
