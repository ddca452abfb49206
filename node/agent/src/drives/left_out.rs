//! Remembers why this agent does not use a device, for `weft health`.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use weft_proto::id::DriveId;
use weft_state::map::{DriveHome, DriveState};
use weft_state::report::LeftOutDevice;

use crate::data::DataPlane;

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
}

impl DataPlane {
    /// Returns the devices that this agent refuses to use, and forgets those that no longer matter.
    pub(crate) fn left_out_devices(&self) -> Vec<LeftOutDevice> {
        let map = self.map.borrow().clone();
        let is_missing = |id: DriveId| {
            let drive = map
                .drives
                .get(&id)
                .filter(|_| !self.local.borrow().contains_key(&id));
            drive.is_some_and(|drive| {
                drive.home == DriveHome::Node(self.node) && drive.state != DriveState::Removed
            })
        };
        let mut local = self.upkeep.left_out.0.borrow_mut();
        local.retain(|path, device| device.drive.is_none_or(is_missing) && path.exists());
        let remote = self.remote.borrow();
        // One report of an external drive is enough.
        let kept = remote.iter().filter(|(id, _)| self.is_keeper(&map, **id));
        let external = kept.filter_map(|(id, transport)| transport.left_out(*id));
        local.values().cloned().chain(external).collect()
    }
}
