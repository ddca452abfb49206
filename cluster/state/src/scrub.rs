//! The scrub state of a volume. The leader or an operator starts a pass, and the owner records its progress.

use weft_proto::id::{BandId, Epoch, VolumeId};

use crate::map::Origin;
use crate::{ClusterState, Refusal, Reply};

pub use crate::map::scrub::{ScrubPass, ScrubProgress, ScrubState};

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
