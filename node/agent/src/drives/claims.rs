//! Decides whether this agent may serve a drive that it has open. A drive of another node was either moved here, or is a
//! copy (`docs/design/drives.md`, "Moved drives and copies").

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use weft_block::label::Overwrite;
use weft_message::message;
use weft_proto::id::DriveId;
use weft_state::command::{DriveCommand, Refusal};
use weft_state::map::{ClusterMap, Drive, DriveHome};

use super::local::LocalDrive;
use super::records::DriveRecords;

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
        DriveHome::External {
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
/// [`ServedElsewhere`], or the drive is external.
pub(super) fn expect_movable(map: &ClusterMap, drive: &Drive) -> anyhow::Result<()> {
    let (name, home) = (&drive.name, describe_home(map, drive));
    ensure!(
        matches!(drive.home, DriveHome::Node(_)),
        "this is drive {name} of {home}, where all nodes expect it; to use it here, drain and remove it first"
    );
    ensure!(map.is_movable(drive), ServedElsewhere::new(map, drive));
    Ok(())
}

/// Obtains the right to serve `local` as drive `id`, and returns a map that shows it. `table` is the file of its
/// reservations.
///
/// # Errors
/// As for [`expect_movable`], or `local` is an outdated copy and `overwrite` does not force its use.
pub(super) async fn claim(
    records: &DriveRecords,
    local: &LocalDrive,
    id: DriveId,
    table: &Path,
    overwrite: Overwrite,
) -> anyhow::Result<Arc<ClusterMap>> {
    let mut map = records.map();
    loop {
        let drive = map.drives.get(&id).context("the cluster map lacks the drive")?;
        let from = match drive.home {
            DriveHome::Node(node) => Some(node),
            DriveHome::External { .. } => None,
        };
        if from != Some(records.node) {
            prepare_move(records, local, &map, drive, table, overwrite).await?;
        }
        let Some(from) = from else {
            return Ok(map);
        };
        let by = records.identity.incarnation;
        match records.commit(DriveCommand::Claim { drive: id, from, by }).await {
            Ok(()) if from == records.node => return records.current_map().await,
            Ok(()) => {
                tracing::warn!(
                    drive = drive.name,
                    path = %local.path.display(),
                    from = describe_home(&map, drive),
                    "drive was moved to this server; it serves here with its data"
                );
                return records.current_map().await;
            }
            // The map has changed since it was read.
            Err(Refusal::DriveKnown { .. }) => map = records.current_map().await?,
            Err(refusal) => return Err(refusal.into()),
        }
    }
}

async fn prepare_move(
    records: &DriveRecords,
    local: &LocalDrive,
    map: &ClusterMap,
    drive: &Drive,
    table: &Path,
    overwrite: Overwrite,
) -> anyhow::Result<()> {
    expect_movable(map, drive)?;
    // Its former server may only be cut off, and still reach it.
    ensure!(
        local.drive.array().is_none() || overwrite == Overwrite::Forced,
        message!(
            "this LUN is drive {} of {}; if that server is to give it up, `weft drive add --force` moves it here with its data",
            drive.name,
            describe_home(map, drive)
        )
    );
    let marks = records.write_marks(drive.id);
    if overwrite == Overwrite::Refused && marks.is_outdated(&local.device()).await? {
        bail!(message!(
            "this is an older copy of drive {} of {}; if the original is lost, `weft drive add --force` uses \
                 the copy and repairs it",
            drive.name,
            describe_home(map, drive)
        ));
    }
    // A table from an earlier stay on this server has missed the registrations and fences since.
    discard_table(table)
}

/// Checks that `local`, which a search has found by its label, is `drive` itself. A backup or a snapshot of the drive has the
/// same label, and must not be written.
pub(super) async fn expect_original(
    records: &DriveRecords,
    local: &LocalDrive,
    drive: &Drive,
) -> anyhow::Result<()> {
    let has_key = local
        .label
        .borrow()
        .as_ref()
        .is_ok_and(|found| found.label.key.0 == records.cluster.authentication_key);
    ensure!(
        has_key,
        "its label names drive {}, but is not from this cluster",
        drive.name
    );
    ensure!(
        drive.home == DriveHome::Node(records.node),
        "it has the label of drive {} of {}; if the drive has moved here, add it with `weft drive add --path`",
        drive.name,
        describe_home(&records.map(), drive)
    );
    ensure!(
        !is_outdated(records, local, drive).await?,
        "it is an older copy of drive {}; if the original is lost, `weft drive add --path` uses the copy and repairs it",
        drive.name
    );
    Ok(())
}

/// Whether `local` lacks the last write mark of `drive`.
pub(super) async fn is_outdated(
    records: &DriveRecords,
    local: &LocalDrive,
    drive: &Drive,
) -> anyhow::Result<bool> {
    Ok(records.write_marks(drive.id).is_outdated(&local.device()).await?)
}

/// Removes the file of a drive's reservations, if there is one.
pub(super) fn discard_table(file: &Path) -> anyhow::Result<()> {
    std::fs::remove_file(file).or_else(|error| match error.kind() {
        ErrorKind::NotFound => Ok(()),
        _ => Err(error).with_context(|| format!("remove {}", file.display())),
    })
}
