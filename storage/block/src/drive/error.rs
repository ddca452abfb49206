//! What a drive did: why one cannot be opened, why one is gone, and what its error numbers mean.

use std::path::PathBuf;

use rustix::io::Errno;
use weft_proto::units::Lba;

use crate::BlockError;

/// Why a drive cannot be opened. For the operator: each names the path.
#[derive(Debug, thiserror::Error)]
pub enum DriveError {
    /// The system call's answer.
    #[error("cannot open {}", path.display())]
    Open {
        /// As given.
        path: PathBuf,
        /// As the kernel said.
        source: std::io::Error,
    },
    /// Another process has locked the drive, or the kernel has claimed the block device.
    #[error("{} is in use by another process (another agent, a virtual machine, or a mounted file system)", path.display())]
    Locked {
        /// As given.
        path: PathBuf,
    },
    /// A folder, a pipe, a terminal.
    #[error("{} is neither a file nor a block device", path.display())]
    NotADrive {
        /// As given.
        path: PathBuf,
    },
    /// The device has a logical block size the fabric cannot use.
    #[error("{} has logical blocks of {block_bytes} bytes; 512 and 4096 are supported", path.display())]
    BlockSize {
        /// As given.
        path: PathBuf,
        /// As the device reports.
        block_bytes: u32,
    },
    /// It has zones, and was opened for a use that needs writes anywhere.
    #[error("{} is a zoned drive, which accepts only sequential writes; use another drive", path.display())]
    Zoned {
        /// As given.
        path: PathBuf,
    },
    /// Not one whole logical block long.
    #[error("{} is empty", path.display())]
    Empty {
        /// As given.
        path: PathBuf,
    },
    /// It has zones that cannot be used.
    #[error("cannot use the zoned drive {}", path.display())]
    Zones {
        /// As given.
        path: PathBuf,
        /// Why not.
        source: crate::zoned::OpenError,
    },
}

/// Whether a drive can be trusted, as its watch tells.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    /// No reason to doubt it.
    Good,
    /// Every operation answers [`BlockError::Gone`], until the drive is opened anew.
    Gone(GoneReason),
}

/// Why a drive is gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GoneReason {
    /// A write that had to be durable failed: what is on the medium is unknown.
    #[error("a durable write failed (errno {errno})")]
    DurableWriteFailed {
        /// As the kernel gave it.
        errno: i32,
    },
    /// A flush failed. The kernel reports such a loss once; the next flush would succeed and mean nothing.
    #[error("a flush failed (errno {errno})")]
    FlushFailed {
        /// As the kernel gave it.
        errno: i32,
    },
    /// The device answers that it is not there.
    #[error("the device was removed (errno {errno})")]
    Removed {
        /// As the kernel gave it.
        errno: i32,
    },
    /// The drive is shorter than it was when it was opened: a file was truncated, a device was pulled (and
    /// has 0 bytes then).
    #[error("the drive shrank from {expected} to {bytes} bytes")]
    Shrunk {
        /// Bytes when opened.
        expected: u64,
        /// Bytes now.
        bytes: u64,
    },
    /// The file has no name any more: what is written to it is lost when the agent ends.
    #[error("the file was deleted")]
    Unlinked,
    /// A write or a discard to an iSCSI LUN failed, and the array may still carry it out. Or another server has taken the LUN.
    #[error("a command to the LUN failed, and may still take effect (errno {errno})")]
    LunInDoubt {
        /// As the kernel gave it.
        errno: i32,
    },
}

/// What was asked, as far as the meaning of an error depends on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Asked {
    Read { start: Lba },
    Write { durable: bool },
    Flush,
    Discard,
}

/// The error numbers of a discard or a zeroing that the device has refused. SCSI's ILLEGAL REQUEST arrives as EREMOTEIO.
const UNSUPPORTED: [Errno; 4] = [Errno::OPNOTSUPP, Errno::NOSYS, Errno::NOTTY, Errno::REMOTEIO];

/// Whether `error`, of a discard or a zeroing, means that the device does not do that.
pub(super) fn is_unsupported(error: &BlockError) -> bool {
    matches!(error, BlockError::Os { errno } if UNSUPPORTED.iter().any(|known| known.raw_os_error() == *errno))
}

/// What an error number means for the caller, and for the drive.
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
            // What the block layer makes of a medium error, and file systems of a bad checksum.
            Errno::IO | Errno::NODATA | Errno::ILSEQ => (BlockError::Unrecovered { start }, None),
            _ => (os, None),
        },
        Asked::Write { durable } => match errno {
            // Space is found before anything is written, so these leave no doubt about what is on the medium.
            Errno::NOSPC | Errno::DQUOT => (BlockError::CapacityExceeded, None),
            Errno::ROFS | Errno::PERM | Errno::ACCESS => (BlockError::WriteProtected, None),
            // Malformed on our side and refused as a whole.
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

/// Does [`interpret`] for an iSCSI LUN, on which a failed command may take effect later. A conflict is about this server
/// there, and not about the sender of the command.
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
