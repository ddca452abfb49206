//! The exclusive lock on a drive: a second agent is refused, by name.
//!
//! A file is locked with flock. A block device is opened exclusively (O_EXCL) instead, which also conflicts with a
//! mounted file system and a volume manager. It gets no flock, because udev skips a device while one is held.
//!
//! Both kinds of lock belong to the open file, and every operation in flight holds a reference to that. So when an agent
//! is killed, the kernel releases the lock only when its last operation has ended, and a successor may have to wait.

use std::os::fd::AsFd;

use rustix::fs::FlockOperation;
use rustix::io::Errno;

/// Tries to lock `file`; `false` if somebody else holds the lock.
pub(super) fn try_lock(file: impl AsFd) -> Result<bool, Errno> {
    match rustix::fs::flock(file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(true),
        Err(Errno::WOULDBLOCK) => Ok(false),
        Err(errno) => Err(errno),
    }
}
