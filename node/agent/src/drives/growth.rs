//! Takes the space into use that a drive has gained: first in its label, then in the cluster's state.

use anyhow::{Context as _, anyhow};
use weft_block::label::{self, LabelError, Overwrite};
use weft_proto::id::DriveId;
use weft_proto::units::{MIB, format_bytes};
use weft_state::Feature;
use weft_state::command::DriveCommand;

use crate::data::DataPlane;

impl DataPlane {
    /// Extends drive `id` if its device has grown. Does nothing if this agent does not reach it.
    ///
    /// # Errors
    /// The new space holds data and `overwrite` does not force it, the cluster's level is too low, or I/O fails.
    pub(super) async fn grow(&self, id: DriveId, overwrite: Overwrite) -> anyhow::Result<()> {
        let local = self.local.borrow().get(&id).map(|active| active.drive.clone());
        let transport = self.remote.borrow().get(&id).cloned();
        let device = match (&local, transport) {
            (Some(local), _) => {
                if local.drive.refresh_size() {
                    self.shard.presenter.drive_resized(id);
                    for other in self.shards.others() {
                        other.send(move |shard| shard.presenter.drive_resized(id));
                    }
                }
                Some(local.device())
            }
            (None, Some(transport)) => transport.external_namespace().await,
            (None, None) => None,
        };
        let map = self.map.borrow().clone();
        let (Some(device), Some(drive)) = (device, map.drives.get(&id)) else {
            return Ok(());
        };
        let bytes = device.info().bytes();
        // The last MiB holds the label.
        if bytes / MIB <= u64::from(drive.end_mib) + 1 || map.outdated.is_some() {
            return Ok(());
        }
        let context = || format!("drive {} has grown to {}", drive.name, format_bytes(bytes));
        map.require(Feature::DriveGrowth).with_context(context)?;
        let grown = match local {
            Some(local) => local.grow(overwrite).await,
            None => {
                let mut found = label::read(&device).await.with_context(context)?;
                let grown = label::grow(&device, &mut found, overwrite).await;
                grown.map(|_| found.label.chunks_end_mib)
            }
        };
        let end_mib = grown.map_err(|error| match error {
            LabelError::Overwritten(_) => anyhow!("{error}; `weft drive add --force` overwrites it"),
            error => error.into(),
        });
        let end_mib = end_mib.with_context(context)?;
        let committed = self.commit(DriveCommand::Grow { drive: id, end_mib }).await;
        committed.with_context(context)?;
        tracing::info!(
            drive = drive.name,
            from_mib = drive.capacity_mib(),
            to_mib = end_mib - drive.start_mib,
            "drive has grown; its new space is in use"
        );
        Ok(())
    }

    /// Handles `weft drive add` for a drive that is in service. Returns whether it has grown since this agent first saw
    /// it, or since the previous such call: the periodic check may have been faster than the operator.
    pub(super) async fn grow_on_request(&self, id: DriveId, overwrite: Overwrite) -> anyhow::Result<bool> {
        self.grow(id, overwrite).await?;
        let map = self.current_map().await?;
        let end_mib = map.drives.get(&id).map_or(0, |drive| drive.end_mib);
        let before = self.upkeep.announced_end_mib.borrow_mut().insert(id, end_mib);
        Ok(before.is_some_and(|before| before < end_mib))
    }
}
