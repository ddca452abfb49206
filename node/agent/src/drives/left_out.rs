//! Remembers why this agent does not use a device, for `weft health`.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use weft_proto::id::DriveId;
use weft_state::report::LeftOutDevice;

/// The devices of this server that were opened and refused, by path.
#[derive(Default)]
pub(super) struct LeftOut {
    devices: RefCell<BTreeMap<PathBuf, LeftOutDevice>>,
    /// Whether a thread is looking up the paths.
    is_probing: Cell<bool>,
}

impl LeftOut {
    /// `drive` is the drive of this server that is missing because of it.
    pub(super) fn insert(&self, path: &Path, drive: Option<DriveId>, error: &anyhow::Error) {
        let device = LeftOutDevice {
            path: path.display().to_string(),
            drive,
            reason: format!("{error:#}"),
        };
        self.devices.borrow_mut().insert(path.to_owned(), device);
    }

    pub(super) fn remove(&self, path: &Path) {
        self.devices.borrow_mut().remove(path);
    }

    /// Returns the devices, and forgets those whose drive is no longer missing. A device that is gone is forgotten a moment later,
    /// since the lookup of its path may block.
    pub(super) fn current(self: &Rc<Self>, is_missing: impl Fn(DriveId) -> bool) -> Vec<LeftOutDevice> {
        let mut devices = self.devices.borrow_mut();
        devices.retain(|_, device| device.drive.is_none_or(&is_missing));
        if !devices.is_empty() && !self.is_probing.replace(true) {
            let this = Rc::clone(self);
            let mut gone = Vec::from_iter(devices.keys().cloned());
            tokio::task::spawn_local(async move {
                let probed = tokio::task::spawn_blocking(move || {
                    gone.retain(|path| !path.exists());
                    gone
                });
                probed
                    .await
                    .unwrap_or_default()
                    .iter()
                    .for_each(|path| this.remove(path));
                this.is_probing.set(false);
            });
        }
        devices.values().cloned().collect()
    }
}
