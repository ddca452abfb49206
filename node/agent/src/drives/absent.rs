//! Keeps a drive that `weft recover` did not find from being added as an empty drive, while the cluster may need its data.

use anyhow::{Context as _, ensure};
use weft_block::label::Label;
use weft_message::message;
use weft_state::ClusterMap;
use weft_state::recovery::DriveIdentity;

use super::catalog::catalog_in;
use super::local::LocalDrive;
use crate::control::ControlPlane;

/// Refuses the drive with `label` if it may hold data that the cluster of `map` lacks.
pub(super) fn expect_not_awaited(map: &ClusterMap, label: &Label) -> anyhow::Result<()> {
    let is_own = map
        .cluster
        .as_ref()
        .is_some_and(|cluster| cluster.id == label.cluster);
    let drive = DriveIdentity {
        uuid: label.drive_uuid,
        id: label.drive,
        generation: catalog_in(label).map(|catalog| catalog.cluster.generation),
    };
    ensure!(
        !is_own || !map.awaits_drive(drive),
        message!(
            "the drive was missing when the cluster was recovered, and may hold data that the cluster lacks; to get that data \
         back, have the drive in the configuration of a running agent, and run `weft recover` again. With --force, \
         `weft join` and `weft drive add` give the data up and add an empty drive"
        )
    );
    Ok(())
}

impl LocalDrive {
    /// Does [`expect_not_awaited`] for this drive, unless `force` is set.
    pub(super) fn expect_not_awaited(&self, map: &ClusterMap, force: bool) -> anyhow::Result<()> {
        match &*self.label.borrow() {
            Ok(found) if !force => expect_not_awaited(map, &found.label)
                .with_context(|| format!("drive {}", self.drive.path().display())),
            _ => Ok(()),
        }
    }
}

impl ControlPlane {
    /// Does [`LocalDrive::expect_not_awaited`] for every open drive.
    pub(crate) async fn expect_no_awaited_drive(&self, map: &ClusterMap, force: bool) -> anyhow::Result<()> {
        let map = map.clone();
        let checked = self.data.call(async move |state| {
            let drives = state.drives.borrow();
            drives
                .iter()
                .try_for_each(|drive| drive.expect_not_awaited(&map, force))
        });
        checked.await?
    }
}
