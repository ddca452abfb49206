//! The persisted list of local drives that were added with `weft drive add`, so that the configuration need not name
//! them.

use std::path::Path;
use std::sync::{Mutex, PoisonError};

use weft_common::config::DriveConfig;
use weft_common::state_file;

/// The file's name in the data directory.
pub(crate) const FILE: &str = "drives.json";

/// Serializes changes, each of which reads and rewrites the whole file.
static UPDATE_LOCK: Mutex<()> = Mutex::new(());

/// Reads the list. A missing file means an empty list.
///
/// # Errors
/// The file exists but cannot be read or parsed.
pub(crate) fn read(file: &Path) -> anyhow::Result<Vec<DriveConfig>> {
    let drives: Vec<DriveConfig> = state_file::read(file)?.unwrap_or_default();
    // The cluster map has what was given when each was added.
    Ok(drives
        .into_iter()
        .map(|drive| DriveConfig::new(drive.path))
        .collect())
}

/// Adds a drive, replacing any entry with the same path. Blocks on the disk.
///
/// # Errors
/// The file cannot be read or written.
pub(crate) fn add(file: &Path, added: DriveConfig) -> anyhow::Result<()> {
    let _guard = UPDATE_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let mut drives = read(file)?;
    drives.retain(|drive| drive.path != added.path);
    drives.push(DriveConfig::new(added.path));
    state_file::write(file, &serde_json::to_vec_pretty(&drives)?)
}

/// Removes the entry for `path`, if there is one. Blocks on the disk.
///
/// # Errors
/// The file cannot be read or written.
pub(crate) fn forget(file: &Path, path: &Path) -> anyhow::Result<()> {
    let _guard = UPDATE_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let mut drives = read(file)?;
    let before = drives.len();
    drives.retain(|drive| drive.path != path);
    if drives.len() == before {
        return Ok(());
    }
    state_file::write(file, &serde_json::to_vec_pretty(&drives)?)
}
