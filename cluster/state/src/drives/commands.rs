//! Drives that move to another server, grow, or come back outdated (`docs/design/drives.md`). Level 3.

use std::collections::BTreeSet;

use weft_proto::id::{DriveId, IncarnationId, NodeId, VolumeId};
use weft_proto::media::Array;

use crate::command::DriveCommand;
use crate::map::{Drive, DriveHome, DriveState};
use crate::{ClusterMap, ClusterState, Refusal, Reply, invalid};

impl ClusterMap {
    /// Returns a drive of `array` on another server than `home`. The two servers would fail together.
    #[must_use]
    pub fn lun_elsewhere(&self, array: &Array, home: &DriveHome) -> Option<&Drive> {
        let mut others = self
            .drives
            .values()
            .filter(|drive| drive.home != *home && drive.state != DriveState::Removed);
        others.find(|drive| drive.array.as_ref().is_some_and(|other| other.is_same_as(array)))
    }

    /// Whether `drive` may move to another node: its own is down, or has released it.
    #[must_use]
    pub fn is_movable(&self, drive: &Drive) -> bool {
        matches!(drive.home, DriveHome::Node(_))
            && match drive.state {
                DriveState::Online => !self.is_home_up(drive),
                DriveState::Offline | DriveState::Failed => true,
                DriveState::Removed => false,
            }
    }

    /// Whether `drive` has lost writes that scrubs have not repaired yet.
    #[must_use]
    pub fn is_outdated(&self, drive: &Drive) -> bool {
        let mut unverified = drive.unverified_volumes.iter();
        unverified.any(|volume| self.volumes.contains_key(volume))
    }
}

impl ClusterState {
    pub(crate) fn change_drive(&mut self, command: DriveCommand) -> Result<Reply, Refusal> {
        match command {
            DriveCommand::Claim { drive, from, by } => self.claim_drive(drive, from, by),
            DriveCommand::Release { drive, failed, by } => self.release_drive(drive, failed, by),
            DriveCommand::BeginDeallocation { drive, by, max_mib } => {
                self.begin_deallocation(drive, by, max_mib)
            }
            DriveCommand::FinishDeallocation { by, chunks } => self.finish_deallocation(by, &chunks),
            DriveCommand::SetArray { drive, array } => self.set_array(drive, array),
            DriveCommand::SetMedia { drive, media } => self.set_media(drive, media),
            DriveCommand::Grow { drive, end_mib } => self.grow_drive(drive, end_mib),
            DriveCommand::RecordWriteMark { drive, mark } => self.record_write_mark(drive, mark),
            DriveCommand::SetOutdated { drive, at } => self.set_outdated(drive, at),
            DriveCommand::CheckRecovery { volume, unread } => {
                Ok(Reply::AwaitedBand(self.awaited_band(volume, &unread)))
            }
            DriveCommand::CheckRebuild { volume, band, unread } => {
                Ok(Reply::AwaitedBand(self.awaited_rebuild(volume, band, &unread)))
            }
        }
    }

    fn set_array(&mut self, id: DriveId, array: Option<Array>) -> Result<Reply, Refusal> {
        let is_invalid = |name: &str| name.len() > Array::NAME_BYTES_MAX || name.contains(char::is_control);
        if array
            .as_ref()
            .is_some_and(|array| is_invalid(&array.target) || is_invalid(&array.portal))
        {
            return Err(invalid(
                "array",
                "names of up to 255 bytes, without control characters",
            ));
        }
        if self.present_drive(id)?.array.as_deref() == array.as_ref() {
            return Ok(Reply::Unchanged);
        }
        self.update_drive(id, |drive| drive.array = array.map(Box::new))
    }

    fn claim_drive(&mut self, id: DriveId, from: NodeId, by: IncarnationId) -> Result<Reply, Refusal> {
        let home = self.home_of_live(by)?;
        let drive = self.present_drive(id)?;
        if drive.home == home {
            return self.set_drive_state(id, DriveState::Online);
        }
        if let DriveHome::Node(node) = home {
            self.map.check_no_witness(node)?;
        }
        if drive.home != DriveHome::Node(from) || !self.map.is_movable(drive) {
            let uuid = drive.uuid;
            return Err(Refusal::DriveKnown { uuid, drive: id });
        }
        self.update_drive(id, |drive| (drive.home, drive.state) = (home, DriveState::Online))
    }

    fn release_drive(&mut self, id: DriveId, failed: bool, by: IncarnationId) -> Result<Reply, Refusal> {
        if self.present_drive(id)?.home != self.home_of_live(by)? {
            return Ok(Reply::Unchanged);
        }
        let state = if failed {
            DriveState::Failed
        } else {
            DriveState::Offline
        };
        self.set_drive_state(id, state)
    }

    fn grow_drive(&mut self, id: DriveId, end_mib: u32) -> Result<Reply, Refusal> {
        if end_mib <= self.present_drive(id)?.end_mib {
            return Ok(Reply::Unchanged);
        }
        if let Some(chunks) = self.chunks_mut(id) {
            chunks.space.grow(end_mib);
        }
        self.update_drive(id, |drive| drive.end_mib = end_mib)
    }

    fn record_write_mark(&mut self, id: DriveId, mark: u64) -> Result<Reply, Refusal> {
        self.present_drive(id)?;
        if mark > u64::MAX / 2 {
            return Err(invalid("mark", "less than 2^63"));
        }
        let recorded = self.chunks.get(&id).map_or(0, |chunks| chunks.write_mark);
        if mark > recorded
            && let Some(chunks) = self.chunks_mut(id)
        {
            chunks.write_mark = mark;
        }
        Ok(Reply::WriteMark(recorded.max(mark)))
    }

    fn set_outdated(&mut self, id: DriveId, at: u64) -> Result<Reply, Refusal> {
        self.present_drive(id)?;
        let using = self.layouts.iter().filter(|(_, layout)| {
            let mut columns = layout.bands.values().flat_map(|record| &record.band.columns);
            let mut granted = layout.replacements.iter();
            columns.any(|chunk| chunk.drive == id)
                || granted.any(|granted| granted.replacement.chunk.drive == id)
        });
        let mut volumes: BTreeSet<VolumeId> = using.map(|(volume, _)| *volume).collect();
        volumes.retain(|volume| self.restart_scrub(*volume, at).is_ok());
        if volumes.is_empty() {
            return Ok(Reply::Unchanged);
        }
        // An earlier salvage has decided about other writes.
        for volume in &volumes {
            self.volume_mut(*volume)?.salvage.given_up.clear();
        }
        self.update_drive(id, |drive| drive.unverified_volumes = volumes)
    }

    fn home_of_live(&self, incarnation: IncarnationId) -> Result<DriveHome, Refusal> {
        let found = self.map.incarnations.get(&incarnation);
        found
            .filter(|_| self.map.is_live(incarnation))
            .map(|found| DriveHome::Node(found.node))
            .ok_or(Refusal::IncarnationIsDead(incarnation))
    }

    pub(crate) fn present_drive(&self, id: DriveId) -> Result<&Drive, Refusal> {
        match self.map.drives.get(&id) {
            None => Err(Refusal::NoSuchDrive(id)),
            Some(drive) if drive.state == DriveState::Removed => Err(Refusal::DriveIsRemoved(id)),
            Some(drive) => Ok(drive),
        }
    }

    fn update_drive(&mut self, id: DriveId, update: impl FnOnce(&mut Drive)) -> Result<Reply, Refusal> {
        update(self.drive_mut(id).ok_or(Refusal::NoSuchDrive(id))?);
        self.map_changed();
        Ok(Reply::Applied)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::healing::HealCommand;
    use crate::map::Origin;
    use crate::salvage::{Loss, Outcome, SalvageCommand};
    use crate::scrub::ScrubProgress;
    use crate::tests::Checked;
    use crate::{Command, Level};

    const DRIVE: DriveId = DriveId(2);

    /// Node 1 serves a volume from drives 1 and 2.
    fn cluster() -> (Checked, VolumeId) {
        let (cluster, volume, _) = Checked::serving();
        (cluster, volume)
    }

    fn claim(from: u32, by: u64) -> Command {
        let (drive, from, by) = (DRIVE, NodeId(from), IncarnationId(by));
        Command::Drive(DriveCommand::Claim { drive, from, by })
    }

    fn release(by: u64) -> Command {
        let (drive, failed, by) = (DRIVE, false, IncarnationId(by));
        Command::Drive(DriveCommand::Release { drive, failed, by })
    }

    fn drive(cluster: &Checked) -> &Drive {
        &cluster.state.map.drives[&DRIVE]
    }

    #[test]
    fn a_drive_moves_only_from_a_node_that_does_not_serve_it() {
        let (mut cluster, _) = cluster();
        assert!(matches!(cluster.refuse(claim(2, 3)), Refusal::DriveKnown { .. }));
        cluster.accept(release(2));
        assert!(
            matches!(cluster.refuse(claim(3, 3)), Refusal::DriveKnown { .. }),
            "a stale map"
        );
        assert_eq!(cluster.accept(claim(2, 3)), Reply::Applied);
        assert_eq!(cluster.accept(claim(2, 3)), Reply::Unchanged);
        assert_eq!(drive(&cluster).home, DriveHome::Node(NodeId(3)));

        // The former node can neither take it offline nor take it back.
        assert_eq!(cluster.accept(release(2)), Reply::Unchanged);
        assert!(matches!(cluster.refuse(claim(3, 2)), Refusal::DriveKnown { .. }));
        assert_eq!(drive(&cluster).state, DriveState::Online);

        let incarnation = IncarnationId(3);
        cluster.accept(Command::MarkDead { incarnation });
        assert_eq!(
            cluster.refuse(claim(3, 3)),
            Refusal::IncarnationIsDead(incarnation)
        );
        cluster.accept(claim(3, 2));
        assert_eq!(drive(&cluster).home, DriveHome::Node(NodeId(2)));
    }

    #[test]
    fn a_drive_grows_from_level_3_on_and_never_shrinks() {
        let grow = |end_mib| {
            Command::Drive(DriveCommand::Grow {
                drive: DRIVE,
                end_mib,
            })
        };
        let (mut cluster, ..) = Checked::serving_at(Level::HEALING);
        assert!(matches!(cluster.refuse(grow(513)), Refusal::NeedsLevel { .. }));
        cluster.state.map.level = Level::RECOVERY;
        cluster.accept(grow(513));
        assert_eq!(cluster.accept(grow(300)), Reply::Unchanged);
        assert_eq!(drive(&cluster).capacity_mib(), 512);
        assert_eq!(cluster.state.chunks[&DRIVE].space.capacity_mib(), 512);
    }

    #[test]
    fn the_recorded_write_mark_only_rises() {
        let (mut cluster, _) = cluster();
        let replies = [0, 5, 3, 0].map(|mark| {
            cluster.accept(Command::Drive(DriveCommand::RecordWriteMark {
                drive: DRIVE,
                mark,
            }))
        });
        assert_eq!(replies, [0, 5, 5, 5].map(Reply::WriteMark));
    }

    #[test]
    fn a_recovery_waits_for_an_unread_drive_while_the_other_copy_is_outdated() {
        let (mut cluster, volume) = cluster();
        let incarnation = IncarnationId(1);
        cluster.accept(Command::MarkDead { incarnation });
        cluster.begin(volume, 3).unwrap();
        let waits = |cluster: &mut Checked, unread: u32| {
            let unread = [DriveId(unread)].into();
            cluster.accept(Command::Drive(DriveCommand::CheckRecovery { volume, unread }))
                != Reply::AwaitedBand(None)
        };
        assert!(!waits(&mut cluster, 1));
        cluster.accept(Command::Drive(DriveCommand::SetOutdated { drive: DRIVE, at: 9 }));
        assert!(waits(&mut cluster, 1) && !waits(&mut cluster, 2));
        let (drives, out, by) = ([DriveId(1)].into(), true, Origin::Operator);
        cluster.accept(Command::Heal(HealCommand::SetOut { drives, out, by }));
        assert!(waits(&mut cluster, 1), "only a salvage ends the wait");
        cluster.state.map.level = Level::FLOOR;
        assert!(!waits(&mut cluster, 1));
    }

    #[test]
    fn a_rebuild_waits_for_an_unread_drive_while_the_other_copy_is_outdated() {
        let (mut cluster, volume) = cluster();
        cluster.state.map.level = Level::SERVICES;
        let band = *cluster.state.layouts[&volume].bands.keys().next().unwrap();
        let waits = |cluster: &mut Checked| {
            let unread = [DriveId(1)].into();
            cluster.accept(Command::Drive(DriveCommand::CheckRebuild {
                volume,
                band,
                unread,
            })) == Reply::AwaitedBand(Some(band))
        };
        assert!(!waits(&mut cluster));
        cluster.accept(Command::Drive(DriveCommand::SetOutdated { drive: DRIVE, at: 9 }));
        assert!(waits(&mut cluster));
        let (drives, out, by) = ([DriveId(1)].into(), true, Origin::Operator);
        cluster.accept(Command::Heal(HealCommand::SetOut { drives, out, by }));
        assert!(!waits(&mut cluster));
    }

    #[test]
    fn only_a_salvage_gives_up_the_writes_that_an_outdated_drive_lacks() {
        let unread = BTreeSet::from([DriveId(1)]);
        for (is_served, state) in [
            (true, DriveState::Offline),
            (false, DriveState::Offline),
            (false, DriveState::Failed),
        ] {
            let (mut cluster, volume) = cluster();
            let band = *cluster.state.layouts[&volume].bands.keys().next().unwrap();
            if !is_served {
                let incarnation = IncarnationId(1);
                cluster.accept(Command::MarkDead { incarnation });
                cluster.begin(volume, 3).unwrap();
            }
            let waits = |cluster: &Checked| {
                let state = &cluster.state;
                state
                    .awaited_band(volume, &unread)
                    .or(state.awaited_rebuild(volume, band, &unread))
                    .is_some()
            };
            cluster.accept(Command::Drive(DriveCommand::SetOutdated { drive: DRIVE, at: 9 }));
            cluster.accept(Command::SetDriveState {
                drive: DriveId(1),
                state,
            });
            cluster.accept(Command::Heal(HealCommand::SetOut {
                drives: unread.clone(),
                out: true,
                by: Origin::Operator,
            }));
            cluster.accept(Command::Salvage(SalvageCommand::Preview { volume, number: 1 }));
            assert!(waits(&cluster));
            let health = crate::health::assess(&cluster.state, &Default::default(), &Default::default(), 9);
            let advice = Vec::from_iter(health.checks.iter().map(|check| &*check.action)).join("\n");
            weft_message::assert_says!(advice, "volume salvage", "!drive remove");

            let found = cluster.state.map.volumes[&volume].clone();
            cluster.accept(Command::Salvage(SalvageCommand::Start {
                volume,
                number: 2,
                drives: unread.clone(),
                recovers: found.salvage.pending.unwrap().recovers,
                powered_off: None,
            }));
            assert!(waits(&cluster));
            cluster.accept(Command::Salvage(SalvageCommand::Complete {
                volume,
                epoch: found.epoch,
                number: 2,
                outcome: Outcome::Done(Loss::default()),
            }));
            assert!(!waits(&cluster) && cluster.state.map.volumes[&volume].services.is_in_doubt());
            cluster.accept(Command::Drive(DriveCommand::SetOutdated { drive: DRIVE, at: 10 }));
            assert!(waits(&cluster));
        }
    }

    #[test]
    fn an_outdated_drive_counts_no_errors_until_a_later_scrub_has_finished() {
        let (mut cluster, volume) = cluster();
        let outdated = |drive| Command::Drive(DriveCommand::SetOutdated { drive, at: 9 });
        let epoch = cluster.state.map.volumes[&volume].epoch;
        let finish = |pass| Command::RecordScrub {
            volume,
            epoch,
            pass,
            progress: ScrubProgress::default(),
            finished: true,
        };
        let errors = Command::Heal(HealCommand::RecordDriveErrors {
            drive: DRIVE,
            total: 500,
        });
        assert_eq!(
            cluster.accept(outdated(DriveId(3))),
            Reply::Unchanged,
            "it has no chunks"
        );
        cluster.accept(outdated(DRIVE));
        cluster.accept(outdated(DRIVE));
        cluster.accept(finish(1));
        cluster.accept(errors.clone());
        assert!(cluster.state.map.is_outdated(drive(&cluster)));
        assert_eq!(drive(&cluster).errors, 0);

        cluster.accept(finish(2));
        cluster.accept(errors);
        assert!(!cluster.state.map.is_outdated(drive(&cluster)));
        assert_eq!(drive(&cluster).errors, 500);
    }
}
