//! Noticing that the state is older than the drives, and restoring it from them (`docs/design/recovery.md`).

mod absence;
mod catalog;
mod restore;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use weft_message::message;
use weft_proto::band::GrantMark;
use weft_proto::deliberate::{Bug, planted};
use weft_proto::id::DriveId;

use crate::command::DriveCommand;
use crate::replay::OldFeature;
use crate::{ClusterMap, ClusterState, Command, Refusal, Reply, invalid};

pub use crate::command::recovery::{
    Catalog, CatalogDrive, CatalogNode, RecoveryCommand, RestoredCluster, RestoredVolume, VolumeRecord,
};
pub use crate::map::cluster::{Absence, Outdated};
pub use absence::DriveIdentity;

impl ClusterMap {
    /// Refuses all but the commands by which agents start and report, once the state is known to be outdated.
    pub(crate) fn require_current(&self, command: &Command) -> Result<(), Refusal> {
        let is_harmless = matches!(
            command,
            Command::AddNode(_)
                | Command::UpdateNode { .. }
                | Command::StartIncarnation { .. }
                | Command::MarkDead { .. }
                | Command::SetDriveState { .. }
                | Command::Drive(DriveCommand::Claim { .. } | DriveCommand::Release { .. })
                | Command::RecordRegistrations { .. }
                | Command::RecordFenced { .. }
                | Command::Security(_)
                | Command::Tick { .. }
        );
        match &self.outdated {
            Some(outdated) if !is_harmless => {
                let reason = message!(
                    "it is older than drive {}; {}",
                    outdated.drive,
                    Outdated::remedy()
                );
                Err(invalid("metadata", &reason))
            }
            _ => Ok(()),
        }
    }
}

impl ClusterState {
    pub(super) fn recovery(&mut self, command: RecoveryCommand) -> Result<Reply, Refusal> {
        match command {
            RecoveryCommand::CheckMarks(marks) => Ok(self.check_marks(&marks)),
            RecoveryCommand::RestoreCluster(cluster) => self.restore_cluster(*cluster),
            RecoveryCommand::RestoreVolume(volume) => self.restore_volume(*volume),
            RecoveryCommand::RestoreBands(bands) => self.restore_bands(bands),
        }
    }

    pub(crate) fn generation(&self) -> u64 {
        self.map.cluster.as_ref().map_or(0, |cluster| cluster.generation)
    }

    /// Compares drive by drive. The cluster's counter would not do: it could pass the mark of a drive that comes late.
    fn check_marks(&mut self, marks: &BTreeMap<DriveId, GrantMark>) -> Reply {
        self.map.outdated = marks.iter().find_map(|(id, found)| {
            let known = GrantMark {
                generation: self.generation(),
                serial: self.chunks.get(id)?.last_serial,
            };
            let drive = self.map.drives.get(id)?.name.clone();
            let is_newer = *found > known && !planted(Bug::TrustOutdatedMetadata);
            is_newer.then_some(Outdated {
                drive,
                found: *found,
                known,
            })
        });
        self.reply_to_change(self.map.outdated.is_some())
    }

    /// Returns the serial number of the latest grant, or 0 below level 3.
    pub(super) fn last_serial(&self) -> u64 {
        if self.map.has(OldFeature::GrantMarks) {
            self.next.band - 1
        } else {
            0
        }
    }

    /// Records that the latest grant has a chunk on `drive`.
    pub(super) fn note_grant(&mut self, drive: DriveId) {
        let serial = self.last_serial();
        if let Some(chunks) = self.chunks_mut(drive) {
            chunks.last_serial = serial;
        }
    }
}
