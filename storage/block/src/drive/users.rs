//! Finds users of a drive's bytes that the drive's [lock](super::lock) does not keep out.

use std::fs::{File, Metadata};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use super::names::device_node;
use super::probe::DriveKind;
use super::sysfs::{device_directory, entries};
use super::{Drive, lock};

/// What two names of one file or device have in common.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Identity {
    Device(u64),
    File { device: u64, inode: u64 },
}

impl Identity {
    fn of(found: &Metadata) -> Self {
        if found.file_type().is_block_device() {
            Self::Device(found.rdev())
        } else {
            Self::File {
                device: found.dev(),
                inode: found.ino(),
            }
        }
    }

    fn at(path: &Path) -> Option<Self> {
        path.metadata().ok().as_ref().map(Self::of)
    }
}

impl Drive {
    /// Whether `path` leads to this drive's file or device now.
    #[doc(hidden)]
    #[must_use]
    pub fn is_at(&self, path: &Path) -> bool {
        let own = self
            .0
            .shared
            .file
            .try_clone()
            .and_then(|file| File::from(file).metadata());
        own.is_ok_and(|own| Identity::at(path) == Some(Identity::of(&own)))
    }

    /// Returns who else uses the drive, as in "as /dev/loop0". It finds the kernel's loop devices and NVMe target, and locks on
    /// partitions of a disk or on the disk of a partition.
    ///
    /// With `counts_readers`, any other process that has the drive open counts too, as far as this process may see it.
    ///
    /// # Errors
    /// The process has no descriptor left.
    #[doc(hidden)]
    pub async fn other_user(&self, counts_readers: bool) -> std::io::Result<Option<String>> {
        let file = File::from(self.0.shared.file.try_clone()?);
        let kind = self.0.shared.kind;
        let find = move || {
            let own = Identity::of(&file.metadata()?);
            let neighbours = overlapping(own);
            let all = Vec::from_iter(
                neighbours
                    .iter()
                    .filter_map(|path| Identity::at(path))
                    .chain([own]),
            );
            let user = kernel_user(&all).or_else(|| locked_neighbour(&neighbours));
            if user.is_some() || !counts_readers {
                return Ok(user);
            }
            let is_open = || kind == DriveKind::File && lock::is_open_elsewhere(&file);
            Ok(process_user(&all).or_else(|| is_open().then(|| "by another process".to_owned())))
        };
        tokio::task::spawn_blocking(find).await?
    }
}

/// Returns the device nodes of the partitions of a disk, or of the disk of a partition.
fn overlapping(own: Identity) -> Vec<PathBuf> {
    let Identity::Device(number) = own else {
        return Vec::new();
    };
    let directory = device_directory(number);
    if directory.join("partition").exists() {
        return Vec::from_iter(device_node(&directory.join("..")));
    }
    let partitions = entries(&directory).filter(|entry| entry.join("partition").exists());
    partitions.filter_map(|entry| device_node(&entry)).collect()
}

fn locked_neighbour(neighbours: &[PathBuf]) -> Option<String> {
    let is_locked =
        |path: &&PathBuf| File::open(path).is_ok_and(|file| lock::is_range_locked(&file) == Ok(true));
    neighbours
        .iter()
        .find(is_locked)
        .map(|path| format!("by a process that has locked {}", path.display()))
}

/// Linux takes no lock for a loop device, nor for a namespace of its NVMe target.
fn kernel_user(all: &[Identity]) -> Option<String> {
    let leads_here = |attribute: PathBuf| {
        let named = std::fs::read_to_string(attribute).ok();
        named
            .and_then(|path| Identity::at(Path::new(path.trim_end_matches('\n'))))
            .is_some_and(|found| all.contains(&found))
    };
    if let Some(device) = entries("/sys/block").find(|device| leads_here(device.join("loop/backing_file"))) {
        return Some(format!("as /dev/{}", device.file_name()?.display()));
    }
    let is_enabled = |namespace: &PathBuf| {
        std::fs::read(namespace.join("enable")).is_ok_and(|flag| flag.starts_with(b"1"))
    };
    let subsystems = entries("/sys/kernel/config/nvmet/subsystems");
    let mut namespaces = subsystems
        .flat_map(|subsystem| entries(subsystem.join("namespaces")))
        .filter(is_enabled);
    let namespace = namespaces.find(|namespace| leads_here(namespace.join("device_path")))?;
    Some(format!("as {}", namespace.display()))
}

fn process_user(all: &[Identity]) -> Option<String> {
    let own = std::process::id();
    entries("/proc").find_map(|process| {
        let id = process
            .file_name()?
            .to_str()?
            .parse::<u32>()
            .ok()
            .filter(|id| *id != own)?;
        // Only block devices are looked up. A lookup of any open file could wait for a network file system that hangs, and the
        // lease finds the users of a file.
        let is_here = |descriptor: PathBuf| {
            descriptor
                .read_link()
                .is_ok_and(|target| target.starts_with("/dev"))
                && Identity::at(&descriptor).is_some_and(|found| all.contains(&found))
        };
        let name = std::fs::read_to_string(process.join("comm")).ok()?;
        // udev reads a device for a moment after each writer has closed it.
        let is_user = !name.contains("udev") && entries(process.join("fd")).any(is_here);
        is_user.then(|| format!("by process {id} ({})", name.trim_end().escape_debug()))
    })
}
