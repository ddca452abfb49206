//! Mount points and device nodes.

use std::fs::{self, File};
use std::io::{self, Seek as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt as _, FileTypeExt as _, MetadataExt as _};
use std::path::Path;

use anyhow::Context as _;
use rustix::fs::{AtFlags, CWD, Mode, OFlags, StatVfsMountFlags, StatxAttributes, StatxFlags};
use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags};

use crate::superblock::BLOCK_BYTES;

/// A line of the kernel's table of mounts.
pub(crate) struct Entry {
    device: u64,
    pub(crate) mount_options: String,
    /// They are common to all mounts of the file system.
    pub(crate) filesystem_options: String,
}

/// Returns the mount that holds `path`, without asking its file system.
pub(crate) fn entry(path: &Path) -> io::Result<Entry> {
    let handle = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    let details = fs::read_to_string(format!("/proc/self/fdinfo/{}", handle.as_raw_fd()))?;
    let id = details
        .lines()
        .find_map(|line| line.strip_prefix("mnt_id:"))
        .map(str::trim);
    let parse = |line: &str| {
        let fields = Vec::from_iter(line.split(' '));
        let (major, minor) = fields.get(2)?.split_once(':')?;
        Some(Entry {
            device: rustix::fs::makedev(major.parse().ok()?, minor.parse().ok()?),
            mount_options: (*fields.get(5)?).to_owned(),
            filesystem_options: (*fields.last()?).to_owned(),
        })
    };
    let table = fs::read("/proc/self/mountinfo")?;
    let table = String::from_utf8_lossy(&table);
    let line = table.lines().find(|line| line.split(' ').next() == id);
    line.and_then(parse)
        .ok_or_else(|| io::Error::other("its mount is not in /proc/self/mountinfo"))
}

/// Whether something is mounted at `path`, which need not exist. It does not wait for a file system that hangs.
pub fn is_mount_point(path: &Path) -> anyhow::Result<bool> {
    match rustix::fs::statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::empty()) {
        Ok(found) => Ok(found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT)),
        Err(Errno::NOENT | Errno::NOTDIR) => Ok(false),
        // A FUSE file without its process, or a file system that has shut down.
        Err(Errno::NOTCONN | Errno::IO) => Ok(true),
        Err(error) => Err(error).with_context(|| format!("cannot examine {}", path.display())),
    }
}

/// Sets whether the directory below a mount is immutable, so that not even root writes into it while the volume is
/// offline. Does nothing while something is mounted there.
///
/// # Errors
/// The directory is missing, or its file system has no such attribute.
pub fn seal(directory: &Path, is_sealed: bool) -> anyhow::Result<()> {
    if is_mount_point(directory)? {
        return Ok(());
    }
    let change = || {
        let opened = File::open(directory)?;
        let mut flags = rustix::fs::ioctl_getflags(&opened)?;
        flags.set(rustix::fs::IFlags::IMMUTABLE, is_sealed);
        rustix::fs::ioctl_setflags(&opened, flags)?;
        opened.sync_all()
    };
    change().with_context(|| format!("cannot change whether {} is immutable", directory.display()))
}

/// Returns the number of the block device that `path` is, or else of the one that holds it.
pub fn device_number(path: &Path) -> io::Result<u64> {
    let found = match path.metadata() {
        // XFS after a shutdown.
        Err(error) if Errno::from_io_error(&error) == Some(Errno::IO) => return Ok(entry(path)?.device),
        found => found?,
    };
    Ok(if found.file_type().is_block_device() {
        found.rdev()
    } else {
        found.dev()
    })
}

/// Returns the size of a block device.
pub fn device_bytes(device: &Path) -> anyhow::Result<u64> {
    let size = File::open(device).and_then(|mut file| file.seek(io::SeekFrom::End(0)));
    size.with_context(|| format!("cannot open {}", device.display()))
}

/// Reads the [`BLOCK_BYTES`] at `offset` of a block device.
pub(crate) fn read_block(device: &Path, offset: u64) -> anyhow::Result<Vec<u8>> {
    let mut block = vec![0; BLOCK_BYTES as usize];
    let read = File::open(device).and_then(|file| file.read_exact_at(&mut block, offset));
    read.with_context(|| format!("cannot read {} at byte {offset}", device.display()))?;
    Ok(block)
}

/// Whether a file system in any mount namespace, or another exclusive user, holds a block device.
pub(crate) fn is_claimed(device: &Path) -> bool {
    matches!(
        rustix::fs::open(
            device,
            OFlags::RDONLY | OFlags::EXCL | OFlags::CLOEXEC,
            Mode::empty()
        ),
        Err(Errno::BUSY)
    )
}

/// Whether a device node has a bind mount. That does not keep the device, so it would lead to the next one of its number.
#[must_use]
pub fn is_bound(device: &Path) -> bool {
    let Ok(node) = device.metadata() else {
        return false;
    };
    let number = format!(
        "{}:{}",
        rustix::fs::major(node.dev()),
        rustix::fs::minor(node.dev())
    );
    let table = fs::read("/proc/self/mountinfo").unwrap_or_default();
    String::from_utf8_lossy(&table)
        .lines()
        .any(|line| match line.split(' ').collect::<Vec<_>>()[..] {
            // A container may get its device nodes as bind mounts.
            [_, _, holder, root, place, ..] => {
                holder == number
                    && Path::new(root).file_name() == device.file_name()
                    && Path::new(place) != device
            }
            _ => false,
        })
}

/// Whether the mount that holds `path` is read-only.
pub fn is_read_only(path: &Path) -> anyhow::Result<bool> {
    Ok(rustix::fs::statvfs(path)?
        .f_flag
        .contains(StatVfsMountFlags::RDONLY))
}

/// Writes what the file system at `directory` has cached.
///
/// # Errors
/// A cached write has failed since the last such call. An unmount would not tell.
pub fn sync(directory: &Path) -> io::Result<()> {
    Ok(rustix::fs::syncfs(File::open(directory)?)?)
}

/// Makes a directory or a device node appear at `target`, which is created.
pub fn bind(source: &Path, target: &Path, is_read_only: bool) -> anyhow::Result<()> {
    let bind = || {
        fs::create_dir_all(if source.is_dir() {
            target
        } else {
            target.parent().unwrap_or(target)
        })?;
        if !source.is_dir() && !target.exists() {
            File::create(target)?;
        }
        rustix::mount::mount_bind(source, target)?;
        if is_read_only {
            // A remount sets all flags of the mount, so those that it has are repeated.
            let (had, mut flags) = (
                rustix::fs::statvfs(target)?.f_flag,
                MountFlags::BIND | MountFlags::RDONLY,
            );
            flags.set(MountFlags::NOSUID, had.contains(StatVfsMountFlags::NOSUID));
            flags.set(MountFlags::NODEV, had.contains(StatVfsMountFlags::NODEV));
            flags.set(MountFlags::NOEXEC, had.contains(StatVfsMountFlags::NOEXEC));
            rustix::mount::mount_remount(target, flags, "").inspect_err(|_| drop(unmount(target)))?;
        }
        io::Result::Ok(())
    };
    bind().with_context(|| format!("cannot mount {} at {}", source.display(), target.display()))
}

/// Unmounts all that is mounted at `path`.
pub fn unmount(path: &Path) -> anyhow::Result<()> {
    while is_mount_point(path)? {
        let unmounted = rustix::mount::unmount(path, UnmountFlags::empty());
        unmounted.with_context(|| format!("cannot unmount {}", path.display()))?;
    }
    Ok(())
}

/// Removes a file or an empty directory, if it exists.
pub fn remove(path: &Path) -> anyhow::Result<()> {
    match if path.is_dir() {
        fs::remove_dir(path)
    } else {
        fs::remove_file(path)
    } {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot remove {}", path.display()))
        }
        _ => Ok(()),
    }
}
