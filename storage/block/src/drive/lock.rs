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

/// Takes or tests a write lock on all bytes, as `command` says.
fn lock_all_bytes(file: impl AsFd, command: libc::c_int) -> Result<libc::flock, Errno> {
    let mut lock = libc::flock {
        l_type: libc::F_WRLCK as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: 0,
        l_len: 0,
        l_pid: 0,
    };
    // SAFETY: both commands take a pointer to a `struct flock`, which outlives the call.
    checked(unsafe { libc::fcntl(file.as_fd().as_raw_fd(), command, &raw mut lock) })?;
    Ok(lock)
}

/// Whether the kernel knows of another open file for the regular file `file`, in any container or in the kernel itself. It
/// refuses a write lease then. The result is `false` if the caller may take no lease.
pub(super) fn is_open_elsewhere(file: impl AsFd) -> bool {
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
    set(libc::F_SETLEASE, libc::F_WRLCK).and_then(|()| set(libc::F_SETLEASE, libc::F_UNLCK))
        == Err(Errno::AGAIN)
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
        // QEMU takes a read lock on byte 101 for its permission to write.
        let lock_as_qemu = |file: &File| {
            let lock = libc::flock {
                l_type: libc::F_RDLCK as libc::c_short,
                l_whence: 0,
                l_start: 101,
                l_len: 1,
                l_pid: 0,
            };
            // SAFETY: the command takes a pointer to a `struct flock`.
            checked(unsafe { libc::fcntl(file.as_raw_fd(), libc::F_OFD_SETLK, &raw const lock) })
        };
        let qemu = open();
        lock_as_qemu(&qemu).unwrap();
        assert_eq!(is_range_locked(open()), Ok(true));
        assert_eq!(try_lock(open(), DriveKind::File), Ok(false));
        drop(qemu);
        let drive = open();
        assert_eq!(try_lock(&drive, DriveKind::File), Ok(true));
        assert_eq!(lock_as_qemu(&open()), Err(Errno::AGAIN));
    }
}
