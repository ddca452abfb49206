//! Takes the space into use that a drive has gained: first in its label, then in the cluster's state.

use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};
use weft_block::Device;
use weft_block::label::{self, LabelError, Overwrite};
use weft_message::message;
use weft_proto::id::DriveId;
use weft_proto::units::{MIB, format_bytes};
use weft_state::command::DriveCommand;

use super::local::LocalDrive;
use super::records::DriveRecords;

/// Pause after a growth that failed or was refused. Each attempt reads 2 MiB.
const GROWTH_RETRY: Duration = Duration::from_secs(30);

/// A drive whose device may have grown.
pub(super) enum Growable<'a> {
    Local(&'a LocalDrive),
    /// The whole namespace of an external drive.
    External(Device),
}

/// Extends drive `id` if its device has grown.
///
/// # Errors
/// The new space holds data and `overwrite` does not force it, or I/O fails.
pub(super) async fn grow(
    records: &DriveRecords,
    id: DriveId,
    target: Growable<'_>,
    overwrite: Overwrite,
) -> anyhow::Result<()> {
    let map = records.map();
    let Some(drive) = map.drives.get(&id) else {
        return Ok(());
    };
    let bytes = match &target {
        Growable::Local(local) => local.device().info().bytes(),
        Growable::External(device) => device.info().bytes(),
    };
    // The last MiB holds the label.
    if bytes / MIB <= u64::from(drive.end_mib) + 1 || map.outdated.is_some() {
        return Ok(());
    }
    let context = || format!("drive {} has grown to {}", drive.name, format_bytes(bytes));
    let grown = match target {
        Growable::Local(local) => local.grow(overwrite).await,
        Growable::External(device) => {
            let mut found = label::read(&device).await.with_context(context)?;
            let grown = label::grow(&device, &mut found, overwrite).await;
            grown.map(|_| found.label.chunks_end_mib)
        }
    };
    let end_mib = grown.map_err(|error| match error {
        LabelError::Overwritten(_) => anyhow!(message!("{error}; `weft drive add --force` overwrites it")),
        error => error.into(),
    });
    let end_mib = end_mib.with_context(context)?;
    let committed = records.commit(DriveCommand::Grow { drive: id, end_mib }).await;
    committed.with_context(context)?;
    tracing::info!(
        drive = drive.name,
        from_mib = drive.capacity_mib(),
        to_mib = end_mib - drive.start_mib,
        "drive has grown; its new space is in use"
    );
    Ok(())
}

/// The last failure of a drive's growth and its time, so that it is neither retried nor logged at every check.
#[derive(Default)]
pub(super) struct GrowthRetry(Option<(Instant, String)>);

impl GrowthRetry {
    /// Runs `grow` unless the previous attempt has failed recently.
    pub(super) async fn attempt(&mut self, id: DriveId, grow: impl Future<Output = anyhow::Result<()>>) {
        if self.0.as_ref().is_some_and(|(at, _)| at.elapsed() < GROWTH_RETRY) {
            return;
        }
        let error = grow.await.err();
        let error = error.map(|error| format!("{error:#}"));
        if let Some(error) = &error
            && self.0.as_ref().is_none_or(|(_, logged)| logged != error)
        {
            tracing::warn!(drive = %id, "new space stays unused: {error}");
        }
        self.0 = error.map(|error| (Instant::now(), error));
    }
}
