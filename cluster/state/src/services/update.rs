//! Updates in place. Until one is finished, its volume holds a mixture of two states, and gets neither hosts nor snapshots.
//! Level 9.

use weft_message::{Reason, message};
use weft_proto::id::VolumeId;

use crate::map::Volume;
use crate::map::services::Update;
use crate::model::record::Services;
use crate::refusal::conflict;
use crate::{ClusterState, Refusal, Reply, invalid};

impl Services {
    /// Whether a revert or an update has begun to replace the volume's contents, and has not finished.
    #[must_use]
    pub fn is_in_flux(&self) -> bool {
        self.pending_revert().is_some() || self.update.is_some()
    }

    /// Returns the number of the import or the restore that alone may write the volume.
    #[must_use]
    pub fn writer(&self) -> Option<u64> {
        let filler = self.filling.as_ref().map(|filling| filling.writer);
        filler.or(self.update.map(|update| update.writer))
    }
}

impl Volume {
    /// Checks that the volume's unfinished update is that of `writer`.
    pub fn check_updated_by(&self, writer: u64) -> Result<(), Refusal> {
        if self.services.update.is_some_and(|update| update.writer == writer) {
            return Ok(());
        }
        Err(conflict(format!(
            "a revert, or another import or restore, has taken volume {} over",
            self.name
        )))
    }

    /// Checks that the volume has no unfinished update.
    pub(super) fn check_not_updating(&self) -> Result<(), Refusal> {
        let Some(update) = self.services.update else {
            return Ok(());
        };
        let name = &self.name;
        let former = self.services.snapshots.get(&update.former);
        let former = former.map_or("SNAPSHOT", |snapshot| &snapshot.name);
        let refusal = message!(
            "an import or a restore has changed only a part of volume {name}; let that finish, run it again, or go back \
             with `weft snapshot revert {name}@{former}`"
        );
        Err(conflict(
            refusal.because(Reason::NotAllowed { volume: name.clone() }),
        ))
    }
}

impl ClusterState {
    pub(super) fn begin_update(&mut self, id: VolumeId, update: Update) -> Result<Reply, Refusal> {
        if update.writer == 0 {
            return Err(invalid("writer", "not 0"));
        }
        if self.volume(id)?.services.update.is_none() {
            self.check_replaceable(id, update.former)?;
        }
        let before = self.volume_mut(id)?.services.update.replace(update);
        Ok(self.reply_to_change(before != Some(update)))
    }

    pub(super) fn finish_update(&mut self, id: VolumeId, writer: u64) -> Result<Reply, Refusal> {
        let volume = self.volume(id)?;
        if volume.services.update.is_none() && volume.services.updated_by == writer {
            return Ok(Reply::Unchanged);
        }
        volume.check_updated_by(writer)?;
        let services = &mut self.volume_mut(id)?.services;
        services.update = None;
        services.updated_by = writer;
        Ok(self.reply_to_change(true))
    }
}
