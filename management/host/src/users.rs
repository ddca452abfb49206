//! Finds out who uses a block device. QEMU and most other programs do not claim a device that they open.

use std::path::Path;

use rustix::fs::{AtFlags, CWD, FileType, StatxFlags};

use crate::tools::{attribute, device_node, entries};
use crate::{loop_device, mounts};

/// Returns the major and minor number of the block device at `path`. It does not wait for a file system that hangs.
fn number_of(path: &Path) -> Option<String> {
    let found = rustix::fs::statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE).ok()?;
    let is_device = FileType::from_raw_mode(found.stx_mode.into()) == FileType::BlockDevice;
    is_device.then(|| format!("{}:{}", found.stx_rdev_major, found.stx_rdev_minor))
}

/// Describes a user of `device` or of one of its partitions. Processes in an outer PID namespace are not found.
#[must_use]
pub fn find(device: &Path) -> Option<String> {
    let disk = Path::new("/sys/block").join(device.file_name()?);
    let partitions = entries(&disk).filter(|entry| entry.join("partition").exists());
    let parts = Vec::from_iter(partitions.chain([disk.clone()]));
    if let Some(holder) = parts.iter().flat_map(|part| entries(part.join("holders"))).next() {
        return Some(format!("the device {}", device_node(&holder).display()));
    }
    let numbers = Vec::from_iter(parts.iter().map(|part| attribute(part, "dev")));
    let is_part = |path: &Path| number_of(path).is_some_and(|number| numbers.contains(&number));
    if let Some(upper) = loop_device::over_any(|file| file.starts_with("/dev") && is_part(file)).pop() {
        return Some(format!("the device {}", upper.display()));
    }
    let has_open = |process: &Path| entries(process.join("fd")).any(|file| is_part(&file));
    if let Some(process) = entries("/proc").find(|process| has_open(process)) {
        let id = process.file_name()?.display();
        return Some(format!("process {id} ({:?})", attribute(&process, "comm")));
    }
    mounts::is_claimed(device).then(|| "a mount, or another user in the kernel".to_owned())
}
