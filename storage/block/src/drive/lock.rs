//! The exclusive lock on a drive, which keeps out a second agent and other programs that lock their disks.
//!
//! A file is locked with flock. A block device is opened exclusively (O_EXCL) instead, which also conflicts with a
//! mounted file system and a volume manager. It gets no flock, because udev skips a device while one is held. Both also get a
//! byte-range lock over their whole length, since QEMU takes only that kind.
//!
//! All these locks belong to the open file, and every operation in flight holds a reference to that. So when an agent
//! is killed, the kernel releases the lock only when its last operation has ended, and a successor may have to wait.
#![expect(
    unsafe_code,
    reason = "fcntl: rustix has no locks of open file descriptions, and no leases"
)]

use std::os::fd::{AsFd, AsRawFd as _};

use rustix::fs::FlockOperation;
use rustix::io::Errno;

use super::probe::DriveKind;

/// `F_SETSIG` (asm-generic/fcntl.h).
const SET_SIGNAL: libc::c_int = 10;

/// QEMU locks this byte of an image while it may write (`RAW_LOCK_PERM_BASE` + 1 in block/file-posix.c).
const QEMU_WRITES: libc::off_t = 101;

/// A lock on this byte keeps QEMU from writing (`RAW_LOCK_SHARED_BASE` + 1).
const QEMU_MUST_NOT_WRITE: libc::off_t = 201;

/// Tries to lock `file`; `false` if another open file holds a lock.
pub(super) fn try_lock(file: impl AsFd, kind: DriveKind) -> Result<bool, Errno> {
    let flocked = match kind {
        DriveKind::File => rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive),
        DriveKind::BlockDevice => Ok(()),
    };
    match flocked.and_then(|()| lock_all_bytes(&file, libc::F_OFD_SETLK)) {
        Ok(_) => Ok(true),
        Err(Errno::WOULDBLOCK | Errno::ACCESS) => Ok(false),
        Err(errno) => Err(errno),
    }
}

/// Whether another open file holds a byte-range lock on `file`.
pub(super) fn is_range_locked(file: impl AsFd) -> Result<bool, Errno> {
    Ok(libc::c_int::from(lock_all_bytes(file, libc::F_OFD_GETLK)?.l_type) != libc::F_UNLCK)
}

/// Keeps QEMU from writing `file`, as `qemu-img` does; `false` if QEMU or an agent already may write. A file system without
/// locks tells nothing.
pub(super) fn keep_writers_out(file: impl AsFd) -> bool {
    let taken = lock_range(&file, libc::F_OFD_SETLK, libc::F_RDLCK, QEMU_MUST_NOT_WRITE, 1);
    let found = lock_range(&file, libc::F_OFD_GETLK, libc::F_WRLCK, QEMU_WRITES, 1);
    !matches!(taken, Err(Errno::WOULDBLOCK | Errno::ACCESS))
        && !found.is_ok_and(|lock| libc::c_int::from(lock.l_type) != libc::F_UNLCK)
}

/// Takes or tests a write lock on all bytes, as `command` says.
fn lock_all_bytes(file: impl AsFd, command: libc::c_int) -> Result<libc::flock, Errno> {
    lock_range(file, command, libc::F_WRLCK, 0, 0)
}

/// A `length` of 0 reaches to the end.
fn lock_range(
    file: impl AsFd,
    command: libc::c_int,
    kind: libc::c_int,
    start: libc::off_t,
    length: libc::off_t,
) -> Result<libc::flock, Errno> {
    let mut lock = libc::flock {
        l_type: kind as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: start,
        l_len: length,
        l_pid: 0,
    };
    // SAFETY: both commands take a pointer to a `struct flock`, which outlives the call.
    checked(unsafe { libc::fcntl(file.as_fd().as_raw_fd(), command, &raw mut lock) })?;
    Ok(lock)
}

/// Whether the kernel knows of another open file for the regular file `file`, in any container or in the kernel itself. It
/// refuses a write lease then. The result is `false` if the caller may take no lease.
pub(super) fn is_open_elsewhere(file: impl AsFd) -> bool {
    is_lease_refused(file, libc::F_WRLCK)
}

/// Like [`is_open_elsewhere`], but only writers count. `file` is open only for reading.
pub(super) fn is_open_for_writing(file: impl AsFd) -> bool {
    is_lease_refused(file, libc::F_RDLCK)
}

fn is_lease_refused(file: impl AsFd, kind: libc::c_int) -> bool {
    /// ext4, XFS, Btrfs, tmpfs and ZFS. A network file system also refuses a lease that its server has not delegated.
    const LOCAL_FILE_SYSTEMS: [u32; 5] = [0xef53, 0x5846_5342, 0x9123_683e, 0x0102_1994, 0x2fc1_2fc1];
    let is_local =
        rustix::fs::fstatfs(&file).is_ok_and(|found| LOCAL_FILE_SYSTEMS.contains(&(found.f_type as u32)));
    let set = |command, value: libc::c_int| {
        // SAFETY: these commands take an integer.
        checked(unsafe { libc::fcntl(file.as_fd().as_raw_fd(), command, value) })
    };
    // An open during the lease sends a signal. The default, SIGIO, would end this process, and SIGURG is ignored.
    if !is_local || set(SET_SIGNAL, libc::SIGURG).is_err() {
        return false;
    }
    set(libc::F_SETLEASE, kind).and_then(|()| set(libc::F_SETLEASE, libc::F_UNLCK)) == Err(Errno::AGAIN)
}

fn checked(result: libc::c_int) -> Result<(), Errno> {
    match result {
        -1 => Err(Errno::from_io_error(&std::io::Error::last_os_error()).unwrap_or(Errno::IO)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;

    #[test]
    fn a_drive_and_an_image_of_qemu_exclude_each_other() {
        let image = tempfile::NamedTempFile::new().unwrap();
        let open = || File::options().read(true).write(true).open(image.path()).unwrap();
        let lock_as_qemu =
            |file: &File| lock_range(file, libc::F_OFD_SETLK, libc::F_RDLCK, QEMU_WRITES, 1).map(drop);
        let qemu = open();
        lock_as_qemu(&qemu).unwrap();
        assert_eq!(is_range_locked(open()), Ok(true));
        assert_eq!(try_lock(open(), DriveKind::File), Ok(false));
        assert!(!keep_writers_out(open()));
        drop(qemu);
        let drive = open();
        assert_eq!(try_lock(&drive, DriveKind::File), Ok(true));
        assert_eq!(lock_as_qemu(&open()), Err(Errno::AGAIN));
    }
}
