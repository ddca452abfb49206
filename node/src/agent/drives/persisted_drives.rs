//! The drives that this server was given by command: on record, so that its configuration need not name them.

use std::path::Path;
use std::sync::{Mutex, PoisonError};

use crate::agent::state_file;
use crate::config::DriveConfig;

/// The file, in the data folder.
pub(crate) const FILE: &str = "drives.json";

/// One change at a time: each reads the file and writes it anew.
static CHANGING: Mutex<()> = Mutex::new(());

/// What is on record.
///
/// # Errors
/// The file is there and cannot be read.
pub(crate) fn read(record: &Path) -> anyhow::Result<Vec<DriveConfig>> {
    Ok(state_file::read(record)?.unwrap_or_default())
}

/// Records a drive, in place of what was added at its path before. Waits for the disk.
///
/// # Errors
/// The file system refuses.
pub(crate) fn add(record: &Path, added: DriveConfig) -> anyhow::Result<()> {
    let _changing = CHANGING.lock().unwrap_or_else(PoisonError::into_inner);
    let mut drives = read(record)?;
    drives.retain(|drive| drive.path != added.path);
    drives.push(added);
    state_file::write(record, &serde_json::to_vec_pretty(&drives)?)
}

/// Takes the drive at `path` off the record. Waits for the disk.
///
/// # Errors
/// The file system refuses.
pub(crate) fn forget(record: &Path, path: &Path) -> anyhow::Result<()> {
    let _changing = CHANGING.lock().unwrap_or_else(PoisonError::into_inner);
    let mut drives = read(record)?;
    let before = drives.len();
    drives.retain(|drive| drive.path != path);
    if drives.len() == before {
        return Ok(());
    }
    state_file::write(record, &serde_json::to_vec_pretty(&drives)?)
}
