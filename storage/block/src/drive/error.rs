//! The errors of a local drive: why a drive cannot be opened, why a drive is gone, and what the kernel's error numbers mean.

use std::path::PathBuf;

use rustix::io::Errno;
use weft_proto::units::Lba;

use crate::BlockError;

/// Why a drive cannot be opened. The messages are for the operator, and each names the path.
#[derive(Debug, thiserror::Error)]
pub enum DriveError {
    /// A system call failed.
    #[error("cannot open {}", path.display())]
    Open {
        /// The path that the caller gave.
        path: PathBuf,
        /// The error of the system call.
        source: std::io::Error,
    },
    /// Another process has locked the drive, or the kernel has claimed the block device.
    #[error("{} is in use by another process (another agent, a virtual machine, or a mounted file system)", path.display())]
    Locked {
        /// The path that the caller gave.
        path: PathBuf,
    },
    /// The path is neither a file nor a block device, but for example a directory, a pipe or a terminal.
    #[error("{} is neither a file nor a block device", path.display())]
    NotADrive {
        /// The path that the caller gave.
        path: PathBuf,
    },
    /// The device has a logical block size that Weft does not support.
    #[error("{} has logical blocks of {block_bytes} bytes; 512 and 4096 are supported", path.display())]
    BlockSize {
        /// The path that the caller gave.
        path: PathBuf,
        /// The logical block size that the device reports.
        block_bytes: u32,
    },
    /// The drive is zoned, and was opened for a use that needs random writes.
    #[error("{} is a zoned drive, which accepts only sequential writes; use another drive", path.display())]
    Zoned {
        /// The path that the caller gave.
        path: PathBuf,
    },
    /// The file or device is shorter than one logical block.
    #[error("{} is empty", path.display())]
    Empty {
        /// The path that the caller gave.
        path: PathBuf,
    },
    /// The drive is zoned, and its zones cannot be used.
    #[error("cannot use the zoned drive {}", path.display())]
    Zones {
        /// The path that the caller gave.
        path: PathBuf,
        /// Why the zones cannot be used.
        source: crate::zoned::OpenError,
    },
}

/// Whether a drive is still usable, as `Drive::health` reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    /// The drive is not gone.
    Good,
    /// Every operation fails with [`BlockError::Gone`], until the drive is opened again.
    Gone(GoneReason),
}

/// Why a drive is gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GoneReason {
    /// A write that had to be durable failed, so the contents of the medium are unknown.
    #[error("a durable write failed (errno {errno})")]
    DurableWriteFailed {
        /// The kernel's error number.
        errno: i32,
    },
    /// A flush failed. The kernel reports lost writes only once, so the next flush would succeed without making them durable.
    #[error("a flush failed (errno {errno})")]
    FlushFailed {
        /// The kernel's error number.
        errno: i32,
    },
    /// The kernel reports that the device is no longer present.
    #[error("the device was removed (errno {errno})")]
    Removed {
        /// The kernel's error number.
        errno: i32,
    },
    /// The drive is shorter than when it was opened: the file was truncated, or the device was unplugged and now has size 0.
    #[error("the drive shrank from {expected} to {bytes} bytes")]
    Shrunk {
        /// The size when the drive was opened, in bytes.
        expected: u64,
        /// The present size, in bytes.
        bytes: u64,
    },
    /// The file was deleted, so everything that is written to the file is lost when the agent exits.
    #[error("the file was deleted")]
    Unlinked,
    /// A write or a discard to an iSCSI LUN failed, and the array may still execute the command. Or another server has taken
    /// the LUN.
    #[error("a command to the LUN failed, and may still take effect (errno {errno})")]
    LunInDoubt {
        /// The kernel's error number.
        errno: i32,
    },
}

/// The kind of operation that failed, with the details on which the meaning of an error number depends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Asked {
    Read { start: Lba },
    Write { durable: bool },
    Flush,
    Discard,
}

/// The error numbers of a discard or a zeroing that the device has refused. SCSI's ILLEGAL REQUEST arrives as EREMOTEIO.
const UNSUPPORTED: [Errno; 4] = [Errno::OPNOTSUPP, Errno::NOSYS, Errno::NOTTY, Errno::REMOTEIO];

/// Whether `error`, from a discard or a zeroing, means that the device does not support that operation.
pub(super) fn is_unsupported(error: &BlockError) -> bool {
    matches!(error, BlockError::Os { errno } if UNSUPPORTED.iter().any(|known| known.raw_os_error() == *errno))
}

/// Returns the error for the caller, and the reason why the drive is gone if `errno` means that it is.
pub(super) fn interpret(errno: Errno, asked: Asked) -> (BlockError, Option<GoneReason>) {
    let number = errno.raw_os_error();
    let os = BlockError::Os { errno: number };
    match errno {
        Errno::NODEV | Errno::NXIO | Errno::NOMEDIUM | Errno::SHUTDOWN => {
            return (BlockError::Gone, Some(GoneReason::Removed { errno: number }));
        }
        // The block layer's name for a reservation conflict.
        Errno::BADE => return (BlockError::ReservationConflict, None),
        _ => {}
    }
    match asked {
        Asked::Read { start } => match errno {
            // The error numbers with which the block layer reports a medium error, and file systems report a bad checksum.
            Errno::IO | Errno::NODATA | Errno::ILSEQ => (BlockError::Unrecovered { start }, None),
            _ => (os, None),
        },
        Asked::Write { durable } => match errno {
            // Space is allocated before anything is written, so these errors leave no doubt about the contents of the medium.
            Errno::NOSPC | Errno::DQUOT => (BlockError::CapacityExceeded, None),
            Errno::ROFS | Errno::PERM | Errno::ACCESS => (BlockError::WriteProtected, None),
            // The request was malformed, and the kernel refused all of it.
            Errno::INVAL | Errno::OPNOTSUPP => (os, None),
            _ if durable => (
                BlockError::Gone,
                Some(GoneReason::DurableWriteFailed { errno: number }),
            ),
            Errno::TIMEDOUT | Errno::CANCELED => (BlockError::Unknown, None),
            _ => (os, None),
        },
        Asked::Flush => (BlockError::Gone, Some(GoneReason::FlushFailed { errno: number })),
        Asked::Discard => match errno {
            Errno::NOSPC | Errno::DQUOT => (BlockError::CapacityExceeded, None),
            Errno::ROFS | Errno::PERM | Errno::ACCESS => (BlockError::WriteProtected, None),
            Errno::TIMEDOUT | Errno::CANCELED => (BlockError::Unknown, None),
            _ => (os, None),
        },
    }
}

/// Like [`interpret`], for an iSCSI LUN, on which a failed command may still take effect later.
///
/// A reservation conflict on a LUN concerns this server, not the host that sent the command, so the drive is gone then too.
pub(super) fn interpret_for_lun(errno: Errno, asked: Asked) -> (BlockError, Option<GoneReason>) {
    let (error, gone) = interpret(errno, asked);
    let is_refused = matches!(error, BlockError::CapacityExceeded | BlockError::WriteProtected)
        || matches!(errno, Errno::INVAL | Errno::OPNOTSUPP)
        || asked == Asked::Discard && is_unsupported(&error);
    let is_harmless = is_refused || matches!(asked, Asked::Read { .. }) && errno != Errno::BADE;
    if gone.is_some() || is_harmless {
        return (error, gone);
    }
    (
        BlockError::Gone,
        Some(GoneReason::LunInDoubt {
            errno: errno.raw_os_error(),
        }),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lun_is_gone_after_any_command_that_may_still_change_it() {
        let is_gone = |errno, asked| interpret_for_lun(errno, asked).1.is_some();
        let read = Asked::Read { start: Lba(7) };
        for asked in [Asked::Write { durable: false }, Asked::Discard] {
            assert!(
                [Errno::IO, Errno::TIMEDOUT, Errno::NOLINK, Errno::BADE]
                    .iter()
                    .all(|errno| is_gone(*errno, asked))
            );
            assert!(!is_gone(Errno::NOSPC, asked) && !is_gone(Errno::OPNOTSUPP, asked));
        }
        assert!(!is_gone(Errno::IO, read) && is_gone(Errno::BADE, read));
    }

    #[test]
    fn a_discard_that_the_target_refuses_is_unsupported() {
        let (error, gone) = interpret_for_lun(Errno::REMOTEIO, Asked::Discard);
        assert!(is_unsupported(&error) && gone.is_none());
        assert!(
            interpret_for_lun(Errno::REMOTEIO, Asked::Write { durable: false })
                .1
                .is_some()
        );
    }

    #[test]
    fn only_a_failed_promise_of_durability_or_a_missing_device_costs_the_drive() {
        let durable = Asked::Write { durable: true };
        let cached = Asked::Write { durable: false };
        let read = Asked::Read { start: Lba(7) };
        let gone = |errno, asked| interpret(errno, asked).1.is_some();
        assert!(gone(Errno::IO, durable) && gone(Errno::IO, Asked::Flush));
        assert!(!gone(Errno::IO, cached) && !gone(Errno::IO, read));
        assert!(!gone(Errno::NOSPC, durable) && !gone(Errno::INVAL, durable));
        for asked in [durable, cached, read, Asked::Flush, Asked::Discard] {
            assert!(gone(Errno::NODEV, asked));
        }
    }

    #[test]
    fn hosts_are_told_what_the_kernel_meant() {
        let read = Asked::Read { start: Lba(7) };
        let cached = Asked::Write { durable: false };
        for (errno, asked, told) in [
            (Errno::IO, read, BlockError::Unrecovered { start: Lba(7) }),
            (Errno::NOSPC, cached, BlockError::CapacityExceeded),
            (Errno::ROFS, cached, BlockError::WriteProtected),
            (Errno::BADE, cached, BlockError::ReservationConflict),
            (Errno::TIMEDOUT, cached, BlockError::Unknown),
            (Errno::IO, cached, BlockError::Os { errno: 5 }),
        ] {
            assert_eq!(interpret(errno, asked).0, told);
        }
    }
}
