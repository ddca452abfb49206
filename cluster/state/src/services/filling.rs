//! Unfinished volumes, which an import or a restore fills. Level 7.
//!
//! Such a volume has a temporary name, one writer, and neither hosts nor snapshots. So it holds only what was copied.

use weft_proto::id::VolumeId;

use crate::command::NewVolume;
use crate::command::services::{FillCommand, ServiceCommand};
use crate::map::services::{Filling, Lease, Update, WrappedKey};
use crate::model::Kind;
use crate::refusal::conflict;
use crate::{ClusterState, Command, Refusal, Reply, invalid, names};

impl From<FillCommand> for Command {
    fn from(command: FillCommand) -> Self {
        ServiceCommand::Fill(command).into()
    }
}

impl ClusterState {
    pub(super) fn change_filling(&mut self, command: FillCommand) -> Result<Reply, Refusal> {
        match command {
            FillCommand::Begin {
                new,
                key,
                temporary_name,
                source,
                writer,
            } => {
                let filling = Filling {
                    name: new.name.clone(),
                    source,
                    done_bytes: 0,
                    writer,
                    lease: Lease::default(),
                };
                self.begin_filling(
                    NewVolume {
                        name: temporary_name,
                        ..*new
                    },
                    key,
                    filling,
                )
            }
            FillCommand::Renew {
                volume,
                writer,
                done_bytes,
            } => {
                let filling = self.filling_of(volume, writer)?;
                filling.lease.renew();
                filling.done_bytes = filling.done_bytes.max(done_bytes);
                Ok(self.reply_to_change(true))
            }
            FillCommand::Stop {
                volume,
                writer,
                expired,
            } => self.stop_filling(volume, writer, expired),
            FillCommand::Resume { volume, writer } if self.filling_of(volume, writer).is_ok() => {
                Ok(Reply::Unchanged)
            }
            FillCommand::Resume { volume, writer } => {
                self.filling_of(volume, 0)?.writer = writer;
                Ok(self.reply_to_change(true))
            }
            FillCommand::Finish { volume, writer } => self.finish_filling(volume, writer),
            FillCommand::BeginUpdate {
                volume,
                writer,
                former,
            } => self.begin_update(volume, Update { writer, former }),
            FillCommand::FinishUpdate { volume, writer } => self.finish_update(volume, writer),
        }
    }

    fn filling_of(&mut self, id: VolumeId, writer: u64) -> Result<&mut Filling, Refusal> {
        let filling = self
            .volume_mut(id)
            .ok()
            .and_then(|volume| volume.services.filling.as_mut());
        filling.filter(|filling| filling.writer == writer).ok_or_else(|| {
            conflict(
                "the unfinished volume was deleted, timed out or was taken over; run the command again"
                    .to_owned(),
            )
        })
    }

    fn begin_filling(
        &mut self,
        new: NewVolume,
        key: Option<WrappedKey>,
        filling: Filling,
    ) -> Result<Reply, Refusal> {
        if let Some(known) = self.created_by(&new) {
            return Ok(Reply::Volume(known));
        }
        names::check(self.map.level, "name", &filling.name)?;
        if filling.writer == 0 || !new.allowed_hosts.is_empty() {
            return Err(invalid("unfinished volume", "a writer, and no hosts"));
        }
        if self.map.volume_named(&filling.name).is_some() {
            return Err(Refusal::NameTaken(filling.name));
        }
        let (reply, is_new) = self.create_with_key(new, key)?;
        if let Reply::Volume(id) = reply
            && is_new
        {
            self.volume_mut(id)?.services.filling = Some(filling);
        }
        Ok(reply)
    }

    fn stop_filling(&mut self, id: VolumeId, writer: u64, expired: Option<Lease>) -> Result<Reply, Refusal> {
        let filling = self.filling_of(id, writer).ok();
        let Some(filling) =
            filling.filter(|filling| writer != 0 && expired.is_none_or(|lease| lease == filling.lease))
        else {
            return Ok(Reply::Unchanged);
        };
        if filling.source.is_none() {
            return self.delete_volume(id);
        }
        filling.writer = 0;
        Ok(self.reply_to_change(true))
    }

    fn finish_filling(&mut self, id: VolumeId, writer: u64) -> Result<Reply, Refusal> {
        if self
            .volume(id)
            .is_ok_and(|volume| volume.kind() != Kind::Unfinished)
        {
            return Ok(Reply::Unchanged);
        }
        let name = self.filling_of(id, writer)?.name.clone();
        if self.map.volume_named(&name).is_some() {
            return Err(Refusal::NameTaken(name));
        }
        let volume = self.volume_mut(id)?;
        volume.name = name;
        volume.services.filling = None;
        Ok(self.reply_to_change(true))
    }
}
