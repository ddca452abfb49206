//! Opening a path: what it is, how large, and which direct I/O it takes.
#![expect(unsafe_code, reason = "ioctl: the operand's type depends on the number")]

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, FileType, Mode, OFlags, StatxFlags};
use rustix::io::Errno;
use rustix::ioctl::{Getter, Opcode, ioctl, opcode as ioctl_opcode};
use weft_buffer::AlignedBuf;

use super::error::DriveError;
use super::lock;
use super::lun::Lun;
use super::names::Identity;
use super::sysfs::{Stated, command_bytes_max, device_directory, disk_directory, queue_attribute};
use super::within::open_directory_within;

/// Logical block of a file: the fabric's own block, and the page of every file system.
const FILE_BLOCK_BYTES: u32 = 4096;

/// `BLKGETSIZE64` (linux/fs.h): the operand is a 64-bit integer, though the number is made with the size of `size_t`.
const BLKGETSIZE64: Opcode = ioctl_opcode::read::<usize>(0x12, 114);

/// What a drive is opened for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    /// Reading and writing, under the drive's lock.
    Exclusive,
    /// Reading, beside any other user. The drive has no metrics.
    ReadOnly,
}

impl Access {
    /// Runs `register`, which looks up the handles of a drive's metrics.
    pub(super) fn register<T>(self, register: impl FnOnce() -> T) -> T {
        match self {
            Self::Exclusive => register(),
            Self::ReadOnly => metrics::with_local_recorder(&metrics::NoopRecorder, register),
        }
    }
}

/// What was opened. The lock is held as long as `file` is open.
#[derive(Debug)]
pub(super) struct Probed {
    pub(super) file: OwnedFd,
    pub(super) identity: Identity,
    pub(super) access: Access,
    pub(super) kind: DriveKind,
    pub(super) block_bytes: u32,
    pub(super) blocks: u64,
    /// Whether I/O passes the page cache.
    pub(super) direct: bool,
    /// The longest write that the kernel passes on as one command.
    pub(super) command_bytes_max: u32,
    pub(super) volatile_write_cache: bool,
    pub(super) stated: Stated,
    pub(super) lun: Option<Lun>,
    /// The kernel's names of the disks that hold a block device.
    pub(super) disks: std::collections::BTreeSet<String>,
    pub(super) zones: Option<super::zones::Report>,
}

/// What a drive is, as far as operations differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DriveKind {
    BlockDevice,
    File,
}

/// Returns `None` if another process holds the lock. If `directories` are given, a file has to lie under one of them.
pub(super) fn open(
    path: &Path,
    directories: Option<&[PathBuf]>,
    access: Access,
) -> Result<Option<Probed>, DriveError> {
    let refused = |source: io::Error| DriveError::Open {
        path: path.to_owned(),
        source,
    };
    let failed = |errno: Errno| refused(errno.into());
    let kind = match FileType::from_raw_mode(rustix::fs::stat(path).map_err(failed)?.st_mode) {
        FileType::RegularFile => DriveKind::File,
        FileType::BlockDevice => DriveKind::BlockDevice,
        _ => {
            return Err(DriveError::NotADrive {
                path: path.to_owned(),
            });
        }
    };
    let flags = OFlags::CLOEXEC
        | match (access, kind) {
            (Access::ReadOnly, _) => OFlags::RDONLY,
            (Access::Exclusive, DriveKind::File) => OFlags::RDWR,
            (Access::Exclusive, DriveKind::BlockDevice) => OFlags::RDWR | OFlags::EXCL,
        };
    let confined = directories.filter(|_| kind == DriveKind::File);
    let confined = confined.map(|directories| confine(path, directories));
    let confined = confined.transpose().map_err(refused)?;
    let open = |flags| match &confined {
        Some((directory, name)) => {
            rustix::fs::openat(directory, name, flags | OFlags::NOFOLLOW, Mode::empty())
        }
        None => rustix::fs::open(path, flags, Mode::empty()),
    };
    let (file, mut direct) = match open(flags | OFlags::DIRECT) {
        Ok(file) => (file, true),
        // tmpfs before Linux 6.6, and file systems that never learnt it.
        Err(Errno::INVAL) => (open(flags).map_err(failed)?, false),
        Err(Errno::BUSY) if kind == DriveKind::BlockDevice => return Ok(None),
        Err(errno) => return Err(failed(errno)),
    };
    if access == Access::Exclusive && !lock::try_lock(&file, kind).map_err(failed)? {
        return Ok(None);
    }
    // Again, on what was opened: the path may lead elsewhere by now.
    let stat = rustix::fs::fstat(&file).map_err(failed)?;
    let opened = FileType::from_raw_mode(stat.st_mode);
    if (opened == FileType::BlockDevice) != (kind == DriveKind::BlockDevice) {
        return Err(refused(io::Error::other(
            "it was replaced while it was being opened; try again",
        )));
    }
    if confined.is_some() && stat.st_nlink > 1 {
        return Err(refused(not_allowed(
            "the file has another hard link, which may lie outside the agent's drive_directories; remove it"
                .to_owned(),
        )));
    }
    let (block_bytes, bytes) = match kind {
        DriveKind::File => (FILE_BLOCK_BYTES, u64::try_from(stat.st_size).unwrap_or(0)),
        DriveKind::BlockDevice => (
            rustix::fs::ioctl_blksszget(&file).map_err(failed)?,
            device_bytes(&file).map_err(failed)?,
        ),
    };
    if !matches!(block_bytes, 512 | 4096) {
        return Err(DriveError::BlockSize {
            path: path.to_owned(),
            block_bytes,
        });
    }
    let lun = match kind {
        DriveKind::File => None,
        DriveKind::BlockDevice => Lun::find(&device_directory(stat.st_rdev)).map_err(refused)?,
    };
    let queue = |attribute: &str| match kind {
        DriveKind::File => None,
        DriveKind::BlockDevice => queue_attribute(&disk_directory(stat.st_rdev), attribute),
    };
    let is_zoned = queue("zoned").as_deref() == Some("host-managed");
    let zones = is_zoned.then(|| super::zones::report(&file, &disk_directory(stat.st_rdev)));
    let zones = zones.transpose().map_err(failed)?;
    let blocks = bytes / u64::from(block_bytes);
    if blocks == 0 {
        return Err(DriveError::Empty {
            path: path.to_owned(),
        });
    }
    if direct && !takes_direct_io(&file, kind, block_bytes) {
        direct = false;
        let buffered = rustix::fs::fcntl_getfl(&file).map_err(failed)? - OFlags::DIRECT;
        rustix::fs::fcntl_setfl(&file, buffered).map_err(failed)?;
    }
    if !direct && access == Access::Exclusive {
        tracing::warn!(
            drive = %path.display(),
            "the file system does not support direct I/O; this drive uses the page cache"
        );
    }
    // One that loses what it holds with power. Yes, where nobody can tell: what lies below a file is not ours to know.
    let volatile_write_cache = queue("write_cache").as_deref() != Some("write through");
    Ok(Some(Probed {
        file,
        identity: Identity::of(&stat),
        access,
        kind,
        block_bytes,
        blocks,
        direct,
        command_bytes_max: command_bytes_max(queue),
        volatile_write_cache,
        zones,
        lun,
        disks: match kind {
            DriveKind::File => Default::default(),
            DriveKind::BlockDevice => super::sysfs::lowest_disks(device_directory(stat.st_rdev)),
        },
        stated: match kind {
            DriveKind::File => Stated::default(),
            DriveKind::BlockDevice => Stated::read(&disk_directory(stat.st_rdev)),
        },
    }))
}

/// Returns the directory that really holds the file at `path`, and its name there.
fn confine(path: &Path, directories: &[PathBuf]) -> io::Result<(OwnedFd, PathBuf)> {
    let resolved = path.canonicalize()?;
    let (parent, name) = resolved.parent().zip(resolved.file_name()).ok_or(Errno::ISDIR)?;
    let directory = open_directory_within(parent, directories)?.ok_or_else(|| {
        not_allowed(format!(
            "a secure cluster accepts only block devices, and files under the agent's drive_directories = \
             {directories:?}; move the file there, or add {} to that key and restart the agent",
            parent.display()
        ))
    })?;
    Ok((directory, name.into()))
}

fn not_allowed(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, reason)
}

/// The size of a block device as it is now: none, for one that was pulled.
///
/// Not by seeking to its end: that waits for everybody who reads the device through the page cache, and so for a medium
/// that does not complete them.
pub(super) fn device_bytes(device: &OwnedFd) -> Result<u64, Errno> {
    // SAFETY: the operand of this number is one 64-bit integer, only written.
    unsafe { ioctl(device, Getter::<BLKGETSIZE64, u64>::new()) }
}

/// Whether direct I/O works in blocks of `block_bytes`.
fn takes_direct_io(file: &OwnedFd, kind: DriveKind, block_bytes: u32) -> bool {
    // A block device takes its own blocks, and may hang.
    if kind == DriveKind::BlockDevice {
        return true;
    }
    let told = rustix::fs::statx(file, c"", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN);
    if let Ok(told) = told
        && told.stx_mask & StatxFlags::DIOALIGN.bits() != 0
        && (told.stx_dio_offset_align == 0 || !block_bytes.is_multiple_of(told.stx_dio_offset_align))
    {
        return false;
    }
    // Some file systems take the flag and refuse the I/O. Other errors are left to the first real operation.
    let mut trial = AlignedBuf::new(block_bytes as usize);
    rustix::io::pread(file, &mut trial[..], 0) != Err(Errno::INVAL)
}
