//! The scrub state of a volume. The leader or an operator starts a pass, and the owner records its progress.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_proto::id::{BandId, Epoch, VolumeId};

use crate::map::Origin;
use crate::{ClusterState, Refusal, Reply};

/// The scrub passes of one volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ScrubState {
    /// Passes started so far, which is the number of the latest.
    pub passes: u64,
    /// The pass in progress.
    pub running: Option<ScrubPass>,
    /// The last pass that finished. All data that is older than its start has been verified.
    pub last: Option<ScrubPass>,
    /// The volume was recovered from the drives, and no pass has finished since. A column may be a stale or incomplete
    /// copy, so the volume may tolerate fewer failures than its bands suggest.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_unverified: bool,
}

impl ScrubState {
    /// Whether the last pass or the running one has found damage that it could not repair.
    #[doc(hidden)]
    #[must_use]
    pub fn has_unrepaired(&self) -> bool {
        let mut passes = self.last.iter().chain(&self.running);
        passes.any(|pass| pass.progress.unrepaired > 0)
    }
}

/// One pass over all bands of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ScrubPass {
    /// Counts the volume's passes, from 1.
    pub number: u64,
    /// When it started, in seconds since 1970.
    pub started_at: u64,
    /// Who started it.
    pub by: Origin,
    /// It covers the bands below this one. Later ones did not exist at its start.
    #[schemars(with = "u64")]
    pub end: BandId,
    /// How far it is, and what it has found.
    pub progress: ScrubProgress,
}

/// The totals of a pass.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ScrubProgress {
    /// All bands up to this one have been verified.
    #[schemars(with = "Option<u64>")]
    pub cursor: Option<BandId>,
    /// Drive space of the bands that have been verified.
    pub verified_bytes: u64,
    /// Drive space of the bands that are left.
    pub remaining_bytes: u64,
    /// Damaged shards that were repaired.
    pub repaired: u64,
    /// Damaged shards that could not be repaired.
    pub unrepaired: u64,
}

impl ClusterState {
    pub(super) fn start_scrub(
        &mut self,
        id: VolumeId,
        pass: u64,
        at: u64,
        by: Origin,
    ) -> Result<Reply, Refusal> {
        let end = BandId(self.next.band);
        let scrub = &mut self.volume_mut(id)?.scrub;
        // Another number is a repetition, or has lost a race. Either way a pass has started since the proposer looked.
        let starts =
            Some(pass) == scrub.passes.checked_add(1) && scrub.running.is_none_or(|running| running.by < by);
        if starts {
            scrub.passes = pass;
            scrub.running = Some(ScrubPass {
                number: pass,
                started_at: at,
                by,
                end,
                progress: ScrubProgress::default(),
            });
        }
        Ok(self.reply_to_change(starts))
    }

    /// Starts a pass at full speed, in place of any that is running.
    pub(super) fn restart_scrub(&mut self, id: VolumeId, at: u64) -> Result<(), Refusal> {
        let scrub = &mut self.volume_mut(id)?.scrub;
        scrub.running = None;
        let pass = scrub.passes.saturating_add(1);
        self.start_scrub(id, pass, at, Origin::Operator).map(drop)
    }

    pub(super) fn record_scrub(
        &mut self,
        id: VolumeId,
        epoch: Epoch,
        pass: u64,
        progress: ScrubProgress,
        finished: bool,
    ) -> Result<Reply, Refusal> {
        self.owner_at(id, epoch)?;
        let scrub = &mut self.volume_mut(id)?.scrub;
        let before = *scrub;
        if let Some(running) = &mut scrub.running
            && running.number == pass
            && running.progress.cursor <= progress.cursor
        {
            running.progress = progress;
            if finished {
                scrub.last = scrub.running.take();
                scrub.is_unverified = false;
            }
        }
        let changed = *scrub != before;
        if changed && finished {
            self.change_drives(
                |drive| drive.unverified_volumes.contains(&id),
                |drive| _ = drive.unverified_volumes.remove(&id),
            );
        }
        Ok(self.reply_to_change(changed))
    }
}
