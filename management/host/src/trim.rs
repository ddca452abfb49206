//! Trims mounted file systems, so that the pool gets the space of deleted files back.

use std::fs::File;
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::Context as _;

use crate::{Host, filesystem, tools};

/// The pause between two calls of [`start_due`].
pub const CHECK_INTERVAL: Duration = Duration::from_secs(300);

/// The time between two trims of one file system.
const INTERVAL: Duration = Duration::from_secs(86_400);

/// The mount option with which util-linux leaves a file system out.
const OPT_OUT: &str = "X-fstrim.notrim";

/// Trims each mounted volume, or the volume `only`, unless its last trim was within a day. Each trim has a thread, because a trim
/// waits for as long as the volume is unavailable.
#[expect(
    clippy::disallowed_methods,
    reason = "a file keeps the time across restarts, and a jump only moves a trim"
)]
pub fn start_due(host: &Host, only: Option<&str>) {
    for volume in only.map_or_else(|| host.volumes(), |volume| vec![volume.to_owned()]) {
        let marker = host.record(&volume).trim_file();
        let trimmed_at = marker.metadata().and_then(|found| found.modified());
        let is_recent = trimmed_at.is_ok_and(|at| at.elapsed().is_ok_and(|age| age < INTERVAL));
        let options = Vec::from_iter(host.mount_options(&volume));
        if let Some(device) = host.device(&volume)
            && !is_recent
            && !filesystem::has_option(&options, OPT_OUT)
        {
            std::thread::spawn(move || {
                if let Err(error) = trim(&device, &marker) {
                    tracing::warn!(volume, "the file system was not trimmed: {error:#}");
                }
            });
        }
    }
}

/// Waits for a running trim of `volume`, which would make an unmount fail. No trim starts until the file is dropped.
#[must_use]
pub fn pause(host: &Host, volume: &str) -> Option<File> {
    let marker = File::open(host.record(volume).trim_file()).ok()?;
    marker.lock().ok().map(|()| marker)
}

/// Trims the file system on `device`, if it is mounted for writing. The time of `marker` is that of the last attempt.
#[expect(
    clippy::disallowed_methods,
    reason = "a file keeps the time across restarts, and a jump only moves a trim"
)]
fn trim(device: &Path, marker: &Path) -> anyhow::Result<()> {
    let marker = File::create(marker)?;
    marker.set_modified(SystemTime::now())?;
    // An earlier trim may still wait for the volume.
    if marker.try_lock().is_err() {
        return Ok(());
    }
    let found = tools::output(
        "findmnt",
        &[
            &"--json",
            &"--first-only",
            &"--options=rw",
            &"--output=TARGET",
            &"--source",
            &device,
        ],
    )?;
    if !found.status.success() {
        return Ok(());
    }
    let found: serde_json::Value = serde_json::from_slice(&found.stdout)?;
    let directory = found["filesystems"][0]["target"].as_str();
    let directory = directory.context("findmnt has named no directory")?;
    let report = tools::run("fstrim", &[&"--verbose", &directory])?;
    tracing::info!("{report}");
    Ok(())
}
