//! The scrub state of a volume. The leader or an operator starts a pass, and the owner records its progress.

use serde::{Deserialize, Serialize};
use weft_proto::id::{BandId, Epoch, VolumeId};

use crate::map::Origin;
use crate::{ClusterState, Refusal, Reply};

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
    fn end(&mut self, mut pass: ScrubPass) {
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
    #[serde(skip_serializing_if = "is_zero")]
    pub unverified_bytes: u64,
    /// Damaged shards whose repair waits for the missing drives. Absent if 0. Level 8.
    #[serde(skip_serializing_if = "is_zero")]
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

fn is_zero(count: &u64) -> bool {
    *count == 0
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
        if let Some(current) = scrub.current()
            && current.number == pass
            && current.progress.cursor <= progress.cursor
        {
            let current = ScrubPass { progress, ..current };
            if finished {
                scrub.end(current);
            } else if scrub.running.is_some() {
                scrub.running = Some(current);
            }
        }
        let changed = *scrub != before;
        if scrub.last != before.last {
            self.change_drives(
                |drive| drive.unverified_volumes.contains(&id),
                |drive| _ = drive.unverified_volumes.remove(&id),
            );
        }
        Ok(self.reply_to_change(changed))
    }
}

#[cfg(test)]
mod tests {
    use weft_proto::id::DriveId;

    use super::*;
    use crate::command::DriveCommand;
    use crate::tests::{Checked, geometry};
    use crate::{Command, Level};

    const VOLUME: VolumeId = VolumeId(1);
    const DRIVE: DriveId = DriveId(1);

    fn finish(pass: u64, unverified_bytes: u64, unrepaired: u64) -> Command {
        Command::RecordScrub {
            volume: VOLUME,
            epoch: Epoch(1),
            pass,
            progress: ScrubProgress {
                unverified_bytes,
                unrepaired,
                ..ScrubProgress::default()
            },
            finished: true,
        }
    }

    #[test]
    fn a_partial_pass_ends_but_clears_nothing_until_the_rest_is_verified() {
        let mut cluster = Checked::cluster(2, 64, geometry(1, 1));
        assert_eq!(cluster.volume("v"), VOLUME);
        cluster.serve(VOLUME, 1);
        cluster.state.map.level = Level::SMALL_CLUSTERS;
        assert!(matches!(
            cluster.refuse(finish(1, 9, 0)),
            Refusal::NeedsLevel { .. }
        ));
        cluster.state.map.level = Level::MAX;
        cluster.state.volume_mut(VOLUME).unwrap().scrub.is_unverified = true;
        let scrub = |cluster: &Checked| cluster.state.map.volumes[&VOLUME].scrub;
        let is_outdated =
            |cluster: &Checked| cluster.state.map.is_outdated(&cluster.state.map.drives[&DRIVE]);
        // Each mark starts a pass.
        let outdated = Command::Drive(DriveCommand::SetOutdated { drive: DRIVE, at: 9 });
        cluster.accept(outdated.clone());
        cluster.accept(finish(1, 9, 3));
        cluster.accept(outdated);
        assert_eq!(
            cluster.accept(finish(1, 0, 0)),
            Reply::Unchanged,
            "a later pass runs"
        );
        cluster.accept(finish(2, 9, 0));
        let partial = scrub(&cluster);
        assert!(partial.running.is_none() && partial.last.is_none());
        assert_eq!(partial.partial.map(|pass| pass.number), Some(2));
        assert_eq!(partial.unrepaired(), 3);
        assert!(partial.is_unverified && is_outdated(&cluster));

        cluster.accept(finish(2, 0, 0));
        let complete = scrub(&cluster);
        assert_eq!(complete.last.map(|pass| pass.number), Some(2));
        assert!(complete.partial.is_none() && complete.unrepaired() == 0);
        assert!(!complete.is_unverified && !is_outdated(&cluster));
        assert_eq!(cluster.accept(finish(2, 9, 0)), Reply::Unchanged);
    }
}
