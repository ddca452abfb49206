//! Decides whether this agent may serve a drive that it has open. A drive of another node was either moved here, or is a
//! copy (`docs/design/drives.md`, "Moved drives and copies").

use std::io::ErrorKind;
use std::path::Path;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use weft_block::label::Overwrite;
use weft_metadata::client::ClientError;
use weft_proto::id::DriveId;
use weft_state::command::{DriveCommand, Refusal};
use weft_state::map::{ClusterMap, Drive, DriveHome};
use weft_state::{Command, Feature};
use weft_volume::seams::Lease as _;

use super::local::LocalDrive;
use crate::data::DataPlane;

/// Pause before a request to the metadata service is repeated.
const RETRY: Duration = Duration::from_millis(100);

/// Interval at which a drive that waits for its node to release it checks the map. It is longer than that of the lease
/// checks, so that each poll finds a new confirmation while the original serves.
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The map has the drive in service somewhere else.
#[derive(Debug, thiserror::Error)]
#[error(
    "this is drive {name} of {home}, which serves it: it is a copy of that drive or a second path to it; use \
     only one of them"
)]
pub(super) struct ServedElsewhere {
    pub(super) drive: DriveId,
    name: String,
    home: String,
}

impl ServedElsewhere {
    fn new(map: &ClusterMap, drive: &Drive) -> Self {
        Self {
            drive: drive.id,
            name: drive.name.clone(),
            home: describe_home(map, drive),
        }
    }
}

/// Names the node or the external namespace at which the cluster expects `drive`.
pub(super) fn describe_home(map: &ClusterMap, drive: &Drive) -> String {
    match &drive.home {
        DriveHome::Node(node) => map.nodes.get(node).map_or_else(
            || format!("node {node}"),
            |node| format!("node {} ({})", node.name, node.control_address),
        ),
        DriveHome::ThirdParty {
            address,
            subnqn,
            nsid,
            ..
        } => format!("target {address} (subsystem {subnqn}, namespace {nsid})"),
    }
}

/// Checks that `drive` may leave its home.
///
/// # Errors
/// [`ServedElsewhere`], or the drive is external, or the cluster's level is too low.
pub(super) fn expect_movable(map: &ClusterMap, drive: &Drive) -> anyhow::Result<()> {
    let (name, home) = (&drive.name, describe_home(map, drive));
    ensure!(
        matches!(drive.home, DriveHome::Node(_)),
        "this is drive {name} of {home}, where all nodes expect it; to use it here, drain and remove it first"
    );
    ensure!(
        map.supports(Feature::DriveClaims),
        "this is drive {name} of {home}, where all nodes expect it; move it back, or run `weft upgrade finish` \
         and add it here with `weft drive add`"
    );
    ensure!(map.is_movable(drive), ServedElsewhere::new(map, drive));
    Ok(())
}

impl DataPlane {
    /// Obtains the right to serve `local` as drive `id`, and returns a map that shows it. `table` is the file of its
    /// reservations.
    ///
    /// # Errors
    /// As for [`expect_movable`], or `local` is an outdated copy and `overwrite` does not force its use.
    pub(super) async fn claim(
        &self,
        local: &LocalDrive,
        id: DriveId,
        table: &Path,
        overwrite: Overwrite,
    ) -> anyhow::Result<Arc<ClusterMap>> {
        let mut map = self.map.borrow().clone();
        loop {
            let drive = map.drives.get(&id).context("the cluster map lacks the drive")?;
            let from = match drive.home {
                DriveHome::Node(node) => Some(node),
                DriveHome::ThirdParty { .. } => None,
            };
            if from != Some(self.node) {
                self.prepare_move(local, &map, drive, table, overwrite).await?;
            }
            let Some(from) = from.filter(|_| map.supports(Feature::DriveClaims)) else {
                return Ok(map);
            };
            let by = self.fabric.identity().incarnation;
            match self.commit(DriveCommand::Claim { drive: id, from, by }).await {
                Ok(()) if from == self.node => return self.current_map().await,
                Ok(()) => {
                    tracing::warn!(
                        drive = drive.name,
                        path = %local.path.display(),
                        from = describe_home(&map, drive),
                        "drive was moved to this server; it serves here with its data"
                    );
                    return self.current_map().await;
                }
                // The map has changed since it was read.
                Err(Refusal::DriveKnown { .. }) => map = self.current_map().await?,
                Err(refusal) => return Err(refusal.into()),
            }
        }
    }

    async fn prepare_move(
        &self,
        local: &LocalDrive,
        map: &ClusterMap,
        drive: &Drive,
        table: &Path,
        overwrite: Overwrite,
    ) -> anyhow::Result<()> {
        expect_movable(map, drive)?;
        let marks = self.write_marks(drive.id);
        if overwrite == Overwrite::Refused && marks.is_outdated(&local.device()).await? {
            bail!(
                "this is an older copy of drive {} of {}; if the original is lost, `weft drive add --force` uses \
                 the copy and repairs it",
                drive.name,
                describe_home(map, drive)
            );
        }
        // A table from an earlier stay on this server has missed the registrations and fences since.
        discard_table(table)
    }

    /// Puts `local` into service once its former node is down or has released it. Gives up when the original responds,
    /// which proves that `local` is a copy.
    pub(super) async fn await_release(self: Rc<Self>, local: Weak<LocalDrive>, id: DriveId) {
        self.fabric.want([id]);
        let (mut confirmed_at, mut confirmations) = (self.fabric.confirmed_at(id), 0);
        loop {
            tokio::time::sleep(RELEASE_POLL_INTERVAL).await;
            // `weft drive add` closes it to open it again.
            let Some(local) = local.upgrade() else { return };
            let map = self.map.borrow().clone();
            let is_served = |drive: &Drive| map.is_home_up(drive) && !map.is_movable(drive);
            if !map.drives.get(&id).is_some_and(is_served) {
                return Box::pin(self.add_local_or_skip(local)).await;
            }
            let latest = self.fabric.confirmed_at(id);
            confirmations += u32::from(std::mem::replace(&mut confirmed_at, latest) != latest);
            // The first may answer a check that was sent before the drive was moved.
            if confirmations >= 2 {
                return self.close(&local);
            }
        }
    }

    /// Proposes `command` until the metadata service replies.
    pub(super) async fn commit(&self, command: DriveCommand) -> Result<(), Refusal> {
        loop {
            match self.client.propose(Command::Drive(command.clone())).await {
                Ok(_) => return Ok(()),
                Err(ClientError::Refused(refusal)) => return Err(refusal),
                Err(error) => tracing::debug!(?command, %error, "cannot commit a drive's change; will retry"),
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Waits until this agent's map has everything that was committed before the call, and returns it.
    pub(super) async fn current_map(&self) -> anyhow::Result<Arc<ClusterMap>> {
        let version = loop {
            match self.client.map_without_volumes().await {
                Ok(map) => break map.version,
                Err(error) => tracing::debug!(%error, "cannot read the cluster map; will retry"),
            }
            tokio::time::sleep(RETRY).await;
        };
        let mut maps = self.map.clone();
        let map = maps.wait_for(|map| map.version >= version).await;
        Ok(map.context("follow the cluster map")?.clone())
    }
}

/// Removes the file of a drive's reservations, if there is one.
pub(super) fn discard_table(file: &Path) -> anyhow::Result<()> {
    std::fs::remove_file(file).or_else(|error| match error.kind() {
        ErrorKind::NotFound => Ok(()),
        _ => Err(error).with_context(|| format!("remove {}", file.display())),
    })
}
