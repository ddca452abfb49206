//! Remembers why this agent does not use a device, for `weft health`.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use weft_proto::id::DriveId;
use weft_state::report::LeftOutDevice;

/// The devices of this server that were opened and refused, by path.
#[derive(Default)]
pub(super) struct LeftOut(RefCell<BTreeMap<PathBuf, LeftOutDevice>>);

impl LeftOut {
    /// `drive` is the drive of this server that is missing because of it.
    pub(super) fn insert(&self, path: &Path, drive: Option<DriveId>, error: &anyhow::Error) {
        let device = LeftOutDevice {
            path: path.display().to_string(),
            drive,
            reason: format!("{error:#}"),
        };
        self.0.borrow_mut().insert(path.to_owned(), device);
    }

    pub(super) fn remove(&self, path: &Path) {
        self.0.borrow_mut().remove(path);
    }

    /// Returns the devices, and forgets those that are gone or whose drive is no longer missing.
    pub(super) fn current(&self, is_missing: impl Fn(DriveId) -> bool) -> Vec<LeftOutDevice> {
        let mut devices = self.0.borrow_mut();
        devices.retain(|path, device| device.drive.is_none_or(&is_missing) && path.exists());
        devices.values().cloned().collect()
    }
}
