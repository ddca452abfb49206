//! A volume that an import or a restore changes in place. No host can attach it until the change is finished.

use weft_message::{Reason, message};
use weft_state::Feature;
use weft_state::map::Volume;
use weft_state::model::Operation;
use weft_state::services::FillCommand;
use weft_state::{Command, Scope};

use crate::snapshot::snapshot_named;
use crate::volume::volume_named;
use crate::{Client, Contents, Error, Result};

/// The snapshot that has a volume's contents from before an update.
#[derive(Clone, Copy, Debug)]
pub enum Former<'a> {
    /// A new snapshot of this name, unless an unfinished update has taken one.
    Take(&'a str),
    /// This snapshot, which the volume must equal. An unfinished update that began there is undone.
    Existing(&'a str),
}

/// An update in place. The volume stays closed unless [`Self::finish`] is called.
#[derive(Debug)]
pub struct VolumeUpdate {
    client: Client,
    /// As it was at the start.
    volume: Volume,
    contents: Contents,
    former: Option<String>,
}

impl Client {
    /// Returns the volume `name`, if it can be updated now.
    ///
    /// # Errors
    /// `Refused` if the volume is attached or a replica, or the cluster's upgrade is not finished.
    pub async fn updatable_volume(&self, name: &str) -> Result<Volume> {
        let map = self.map_with(name).await?;
        map.require(Feature::Updates)?;
        let volume = volume_named(&map, name)?;
        volume.check_allows(Operation::Use)?;
        volume.check_not_served()?;
        if let Some(host) = volume.allowed_hosts.first() {
            let noun = "volume".into();
            return Err(Error::refused(format!("volume {name} is attached"))
                .because(Reason::InUse { noun, name: name.to_owned() })
                .with_hint(message!(
                    "stop its hosts and guests and detach each first, as with `weft volume detach {name} --host {host}`"
                )));
        }
        Ok(volume.clone())
    }

    /// Closes the volume `name` for an update, or takes its unfinished update over.
    ///
    /// # Errors
    /// As [`Self::updatable_volume`]. `Refused` if the volume differs from [`Former::Existing`].
    pub async fn begin_update(&self, name: &str, former: Former<'_>) -> Result<VolumeUpdate> {
        let mut volume = self.updatable_volume(name).await?;
        let former = match (former, volume.services.update) {
            (Former::Take(_), Some(update)) => update.former,
            (Former::Take(snapshot), None) => self.snapshot_volumes(&[volume.id], snapshot).await?[0].0,
            (Former::Existing(snapshot), update) => {
                let (id, _) = snapshot_named(&volume, snapshot)?;
                if update.is_some_and(|update| update.former == id) {
                    self.revert_volume(name, snapshot).await?;
                } else {
                    self.check_equal(name, snapshot).await?;
                }
                id
            }
        };
        let writer = rand::random_range(1..1 << 53);
        let begin = FillCommand::BeginUpdate {
            volume: volume.id,
            writer,
            former,
        };
        self.propose(begin.into()).await?;
        let map = self.map_of(&Scope::of([volume.id])).await?;
        volume = map.volumes.get(&volume.id).cloned().unwrap_or(volume);
        let mut contents = Contents::new(self, &volume, None);
        contents.writer = writer;
        // This succeeds once the owner knows the writer, and no write of an earlier one can land after a comparison.
        contents.write(0, Vec::new()).await?;
        Ok(VolumeUpdate {
            client: self.clone(),
            former: volume
                .services
                .snapshots
                .get(&former)
                .map(|snapshot| snapshot.name.clone()),
            volume,
            contents,
        })
    }

    async fn check_equal(&self, name: &str, snapshot: &str) -> Result<()> {
        let since = self.contents(&format!("{name}@{snapshot}")).await?;
        if self.contents(name).await?.differs_from(&since).await? {
            return Err(Error::refused(format!(
                "volume {name} has been written since snapshot {snapshot}, to which the changes apply"
            ))
            .with_hint(message!(
                "give those writes up with `weft snapshot revert {name}@{snapshot}`"
            )));
        }
        Ok(())
    }
}

impl VolumeUpdate {
    /// Returns the handle through which the volume is read and written. A write of only zeroes frees their space.
    #[must_use]
    pub fn contents(&self) -> &Contents {
        &self.contents
    }

    /// Returns the name of the snapshot with the former contents, unless it has been deleted.
    #[must_use]
    pub fn former(&self) -> Option<&str> {
        self.former.as_deref()
    }

    /// Returns the volume as it is now, if this is still its update.
    ///
    /// # Errors
    /// `Refused` if the volume was reverted meanwhile, or another update has taken over.
    pub async fn volume(&self) -> Result<Volume> {
        let map = self.client.map_of(&Scope::of([self.volume.id])).await?;
        let volume = map.volumes.get(&self.volume.id).cloned();
        let volume =
            volume.ok_or_else(|| Error::refused(format!("volume {} has been deleted", self.volume.name)))?;
        volume.check_updated_by(self.contents.writer)?;
        Ok(volume)
    }

    /// Gives the volume at least this size.
    ///
    /// # Errors
    /// As [`Self::volume`], and `Refused` above the largest size.
    pub async fn grow(&self, size_bytes: u64) -> Result<()> {
        if self.volume().await?.size_bytes >= size_bytes {
            return Ok(());
        }
        let volume = self.volume.id;
        self.client
            .propose(Command::ResizeVolume { volume, size_bytes })
            .await
            .map(drop)
    }

    /// Opens the volume again.
    ///
    /// # Errors
    /// As [`Self::volume`].
    pub async fn finish(&self) -> Result<()> {
        let volume = self.volume.id;
        let writer = self.contents.writer;
        self.client
            .propose(FillCommand::FinishUpdate { volume, writer }.into())
            .await
            .map(drop)
    }
}
