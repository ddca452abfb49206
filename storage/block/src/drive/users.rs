//! Finds users of a drive's bytes that the drive's [lock](super::lock) does not keep out.

use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

use rustix::fs::SeekFrom;
use rustix::io::Errno;

use super::names::{Identity, device_node};
use super::sysfs::{device_directory, entries, whole_disk};
use super::{Drive, lock};

/// A file or device that has some of a drive's bytes.
struct Layer {
    path: PathBuf,
    identity: Identity,
}

impl Layer {
    fn at(path: PathBuf) -> Option<Self> {
        Identity::at(&path).map(|identity| Self { path, identity })
    }

    /// Whether `path` leads to this layer. A path with another file name is not looked up, since it may lie on a network file system
    /// that hangs.
    fn is_at(&self, path: &Path) -> bool {
        (path.starts_with("/dev") || path.file_name() == self.path.file_name())
            && Identity::at(path) == Some(self.identity)
    }
}

impl Drive {
    /// Returns who else uses the drive, as in "as /dev/loop0". It finds the kernel's loop devices and NVMe target, and locks on a
    /// disk's partitions, on a partition's disk, and on what backs a loop device.
    ///
    /// With `counts_readers`, any other process that has the drive open counts too, as far as this process may see it.
    ///
    /// # Errors
    /// The process has no descriptor left.
    #[doc(hidden)]
    pub async fn other_user(&self, counts_readers: bool) -> std::io::Result<Option<String>> {
        let file = File::from(self.0.shared.file.try_clone()?);
        let identity = self.identity();
        let find = move || {
            let path = std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).unwrap_or_default();
            let mut layers = vec![Layer { path, identity }];
            let mut own_loops = Vec::new();
            add_overlapping(identity, &mut layers, &mut own_loops);
            let user = kernel_user(&layers, &own_loops).or_else(|| locked_layer(&layers[1..]));
            if user.is_some() || !counts_readers {
                return user;
            }
            process_user(&layers)
                .or_else(|| is_file_in_use(&file, identity).then(|| "by another process".to_owned()))
        };
        Ok(tokio::task::spawn_blocking(find).await?)
    }
}

/// A file that consists only of holes has nothing to lose.
fn is_file_in_use(file: &File, identity: Identity) -> bool {
    matches!(identity, Identity::File { .. })
        && rustix::fs::seek(file, SeekFrom::Data(0)) != Err(Errno::NXIO)
        && lock::is_open_elsewhere(file)
}

fn attribute(directory: &Path, name: &str) -> Option<String> {
    let text = std::fs::read_to_string(directory.join(name)).ok()?;
    Some(text.trim_end_matches('\n').to_owned())
}

/// Adds the partitions of a disk or the disk of a partition, and what backs a loop device. `own_loops` gets the sysfs directories
/// of the loop devices on that way.
fn add_overlapping(own: Identity, layers: &mut Vec<Layer>, own_loops: &mut Vec<PathBuf>) {
    let Identity::Device(number) = own else { return };
    let directory = device_directory(number);
    let disk = whole_disk(directory.clone());
    let mut others = Vec::from_iter(entries(&directory).filter(|entry| entry.join("partition").exists()));
    others.extend((disk != directory).then(|| disk.clone()));
    layers.extend(others.iter().filter_map(|other| Layer::at(device_node(other)?)));
    if let Some(backing) = attribute(&disk, "loop/backing_file").and_then(|path| Layer::at(path.into())) {
        own_loops.extend(disk.canonicalize());
        let identity = backing.identity;
        layers.push(backing);
        add_overlapping(identity, layers, own_loops);
    }
}

fn locked_layer(layers: &[Layer]) -> Option<String> {
    let is_locked =
        |layer: &&Layer| File::open(&layer.path).is_ok_and(|file| lock::is_range_locked(&file) == Ok(true));
    let layer = layers.iter().find(is_locked)?;
    Some(format!("by a process that has locked {}", layer.path.display()))
}

/// Whether two loop devices, given by their sysfs directories, use separate parts of one backing file.
fn are_disjoint(first: &Path, second: &Path) -> bool {
    let number = |device, name| {
        attribute(device, name)
            .and_then(|text| text.parse::<u64>().ok())
            .unwrap_or(0)
    };
    let ends_before = |lower, upper| {
        let length = number(lower, "loop/sizelimit");
        length > 0 && number(lower, "loop/offset") + length <= number(upper, "loop/offset")
    };
    attribute(first, "loop/backing_file") == attribute(second, "loop/backing_file")
        && (ends_before(first, second) || ends_before(second, first))
}

/// Linux takes no lock for a loop device, nor for a namespace of its NVMe target.
fn kernel_user(layers: &[Layer], own_loops: &[PathBuf]) -> Option<String> {
    let leads_here = |directory: &Path, name| {
        attribute(directory, name)
            .is_some_and(|path| layers.iter().any(|layer| layer.is_at(Path::new(&path))))
    };
    let is_other = |device: &PathBuf| {
        own_loops
            .iter()
            .all(|own| own != device && !are_disjoint(own, device))
    };
    let mut devices = entries("/sys/block")
        .filter_map(|device| device.canonicalize().ok())
        .filter(is_other);
    if let Some(device) = devices.find(|device| leads_here(device, "loop/backing_file")) {
        return Some(format!("as /dev/{}", device.file_name()?.display()));
    }
    let subsystems = entries("/sys/kernel/config/nvmet/subsystems");
    let namespace = subsystems
        .flat_map(|subsystem| entries(subsystem.join("namespaces")))
        .find(|namespace| {
            attribute(namespace, "enable").as_deref() == Some("1") && leads_here(namespace, "device_path")
        })?;
    Some(format!("as {}", namespace.display()))
}

/// Finds a process that has a block device of the drive open, or what backs its loop device.
fn process_user(layers: &[Layer]) -> Option<String> {
    // The lease finds the users of a file, also in other containers.
    if matches!(layers[0].identity, Identity::File { .. }) {
        return None;
    }
    let own = std::process::id();
    entries("/proc").find_map(|process| {
        let id = process
            .file_name()?
            .to_str()?
            .parse::<u32>()
            .ok()
            .filter(|id| *id != own)?;
        let is_here = |descriptor: PathBuf| {
            descriptor
                .read_link()
                .is_ok_and(|target| layers.iter().any(|layer| layer.is_at(&target)))
        };
        let name = attribute(&process, "comm")?;
        // udev reads a device for a moment after each writer has closed it.
        let is_user = !name.contains("udev") && entries(process.join("fd")).any(is_here);
        is_user.then(|| format!("by process {id} ({})", name.escape_debug()))
    })
}
