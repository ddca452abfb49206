//! What backs a loop device. The path in sysfs is not enough: the file may have other names, or be deleted.
#![expect(unsafe_code, reason = "ioctl: the operand's type depends on the number")]

use std::fs::File;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use rustix::ioctl::{Getter, Opcode, ioctl};

use super::names::{Identity, device_node};
use super::sysfs::{attribute, entries};

/// `LOOP_GET_STATUS64` (linux/loop.h).
const GET_STATUS: Opcode = 0x4c05;

/// `struct loop_info64`, as 64-bit words.
type Status = [u64; 29];

/// The kernel asks the backing file's file system for the status. A file system that stays silent for so long has no file of a
/// drive that has just been opened. Guessed.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// A loop device that is attached.
pub(super) struct Loop {
    /// The device's directory in sysfs, without symbolic links.
    pub(super) directory: PathBuf,
    pub(super) backing: Identity,
    /// A path that leads to the backing file, if this process has one.
    pub(super) backing_path: Option<PathBuf>,
    /// The part of the backing file that the device presents.
    bytes: Range<u64>,
}

impl Loop {
    /// Blocks while the backing file's file system hangs.
    pub(super) fn at(directory: &Path) -> Option<Self> {
        let path = PathBuf::from(attribute(directory, "loop/backing_file")?);
        let at_path = Identity::at(&path);
        // A container may lack the device's node, and a user the permission.
        let backing = ask_backing(directory).or(at_path)?;
        let number = |name| attribute(directory, name)?.parse::<u64>().ok();
        let start = number("loop/offset").unwrap_or(0);
        let length = number("loop/sizelimit").filter(|length| *length > 0);
        Some(Self {
            directory: directory.canonicalize().ok()?,
            backing,
            backing_path: (at_path == Some(backing)).then_some(path),
            bytes: start..start.saturating_add(length.unwrap_or(u64::MAX)),
        })
    }

    /// Returns the loop devices of this machine, except those that hang.
    pub(super) fn all() -> std::io::Result<Vec<Self>> {
        let (sender, found) = mpsc::channel();
        for directory in entries("/sys/block").filter(|directory| directory.join("loop").exists()) {
            let sender = sender.clone();
            std::thread::Builder::new()
                .spawn(move || Self::at(&directory).map(|device| sender.send(device).is_ok()))?;
        }
        drop(sender);
        let deadline = Instant::now() + STATUS_TIMEOUT;
        let next = || found.recv_timeout(deadline.saturating_duration_since(Instant::now()));
        Ok(std::iter::from_fn(|| next().ok()).collect())
    }

    /// Whether the two devices present separate parts of one backing file.
    pub(super) fn lies_beside(&self, other: &Self) -> bool {
        self.backing == other.backing
            && (self.bytes.end <= other.bytes.start || other.bytes.end <= self.bytes.start)
    }
}

fn ask_backing(directory: &Path) -> Option<Identity> {
    let device = File::open(device_node(directory)?).ok()?;
    // SAFETY: the command writes a `struct loop_info64`, which has the size of `Status`.
    let status = unsafe { ioctl(&device, Getter::<GET_STATUS, Status>::new()) }.ok()?;
    Some(match status {
        [device, inode, 0, ..] => Identity::File { device, inode },
        [_, _, number, ..] => Identity::Device(number),
    })
}
