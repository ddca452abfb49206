//! The block-device contract, and devices that implement it.
//!
//! [`BlockDevice`] is the only interface for block I/O. `target` serves a device to hosts, `volume` builds a device from many
//! others, `initiator` presents a remote namespace as a device, and tests use devices in memory. Features that wrap I/O
//! (delay, fault injection, rate limit, cache) are decorators of a device, never flags inside a device.
//!
//! Architecture invariant: a device is a range of logical blocks. It knows nothing of stripes, volumes or NVMe queues.
//!
//! # The contract
//!
//! 1. **One thread.** A handle belongs to one `current_thread` runtime; futures are not `Send`. Only
//!    zoned drives, jobs and drives without io_uring share locks with other threads.
//! 2. **Buffers are reference-counted.** A write takes a scatter list of [`Bytes`], and the device clones the buffers that it
//!    keeps. A read returns `Bytes`, which may refer to the data where it already is (memory, a receive buffer) without a
//!    copy. The kernel or a peer may hold a buffer after the future is dropped, so a plain slice would be unsound.
//! 3. **The I/O starts when its future is created**, not when the future is first polled, so a caller may submit several
//!    operations and then wait. Dropping a future discards the result but does not cancel the I/O, which may still take
//!    effect.
//! 4. **The caller chooses durability.** A write with [`Durability::Durable`] survives a power loss once it has completed.
//!    Any other completed write does so once a later [`BlockDevice::flush`] has completed.
//! 5. **No ordering** between operations in flight. A caller that needs an order waits for the first completion. A read that
//!    overlaps a write in flight returns, for each logical block, either the old or the new bytes.
//! 6. **An outcome can be unknown.** [`BlockError::Unknown`] means that the operation may have taken effect, or may take
//!    effect later. After any other error a write has no further effect, though part of it may already have been applied.
//! 7. **Ranges are untrusted input.** An implementation checks each range and returns [`BlockError::OutOfRange`]. A bad range
//!    never causes a panic.
//!
//! Reasons and alternatives: `docs/design/data-thread.md`, "The block contract". Every implementation runs
//! `testing::conformance`. The modules `testing` and `faulty` need the feature `testing`.
//!
//! ```
//! use weft_block::{BlockError, Durability, memory::MemoryDrive};
//! use weft_proto::units::{Lba, LbaRange};
//!
//! # tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
//! let device = MemoryDrive::device(16 << 20);
//! let header = weft_buffer::Bytes::from(vec![1; 4096]);
//! let payload = weft_buffer::Bytes::from(vec![2; 8192]);
//! // Both are on their way before either is waited for.
//! let first = device.write(Lba(0), &[header.clone(), payload.clone()], Durability::Durable);
//! let second = device.write(Lba(100), &[header, payload], Durability::Durable);
//! first.await?;
//! second.await?;
//! let read = device.read(LbaRange { start: Lba(1), count: 1 }).await?;
//! assert_eq!(read[0], 2);
//! # Ok::<_, BlockError>(()) }).unwrap();
//! ```

pub mod batch;
pub mod copy;
pub mod drive;
mod extended;
#[cfg(feature = "testing")]
pub mod faulty;
pub mod gather;
pub mod huge;
mod io;
pub mod jobs;
pub mod label;
pub mod memory;
pub mod metrics;
pub mod polling;
pub mod priority;
pub mod reply;
pub mod stream;
#[cfg(feature = "testing")]
pub mod testing;
pub mod zoned;

pub use extended::{COPY_RANGES_MAX, EXTENDED_BYTES_MAX, Extended, Response};
pub use io::Io;

use std::rc::Rc;

use weft_buffer::{Bytes, List};
use weft_proto::units::{Lba, LbaRange};

/// A shared handle to any device.
pub type Device = Rc<dyn BlockDevice>;

/// The size and properties of a device. They are fixed while the handle lives, except that a namespace may grow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeviceInfo {
    /// Bytes of a logical block, 512 or 4096.
    pub block_bytes: u32,
    /// Size in logical blocks.
    pub blocks: u64,
    /// Longest single read or write, in bytes; a multiple of `block_bytes`.
    pub transfer_bytes_max: u32,
    /// Whether a power loss can lose a completed write that was not [`Durability::Durable`].
    pub volatile_write_cache: bool,
    /// Whether deallocated blocks read as zeroes.
    pub deallocated_reads_zero: bool,
}

impl DeviceInfo {
    /// Size in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.blocks * u64::from(self.block_bytes)
    }

    /// Checks that `range` lies on the device. An empty range may start directly after the last block.
    pub fn check_range(&self, range: LbaRange) -> Result<(), BlockError> {
        if range.is_within(self.blocks) {
            return Ok(());
        }
        Err(BlockError::OutOfRange {
            start: range.start,
            count: range.count,
            blocks: self.blocks,
        })
    }

    /// Checks a read of `range`, and returns its length in bytes.
    ///
    /// # Errors
    /// [`BlockError::OutOfRange`], or [`BlockError::InvalidLength`] if the read is longer than `transfer_bytes_max`.
    pub fn check_read(&self, range: LbaRange) -> Result<usize, BlockError> {
        self.check_range(range)?;
        let bytes = range.count.saturating_mul(u64::from(self.block_bytes));
        self.check_transfer(bytes)
    }

    /// Checks a write of `data` at `start`, and returns the range that the write covers.
    ///
    /// # Errors
    /// [`BlockError::InvalidLength`] if `data` is not a whole number of blocks or is longer than `transfer_bytes_max`;
    /// otherwise [`BlockError::OutOfRange`].
    pub fn check_write(&self, start: Lba, data: &[Bytes]) -> Result<LbaRange, BlockError> {
        let bytes = data
            .iter()
            .fold(0u64, |sum, segment| sum.saturating_add(segment.len() as u64));
        self.check_transfer(bytes)?;
        let range = LbaRange {
            start,
            count: bytes / u64::from(self.block_bytes),
        };
        self.check_range(range)?;
        Ok(range)
    }

    fn check_transfer(&self, bytes: u64) -> Result<usize, BlockError> {
        let invalid = BlockError::InvalidLength {
            bytes,
            block_bytes: self.block_bytes,
        };
        if !bytes.is_multiple_of(u64::from(self.block_bytes)) || bytes > u64::from(self.transfer_bytes_max) {
            return Err(invalid);
        }
        usize::try_from(bytes).map_err(|_| invalid)
    }
}

/// Whether a completed write must survive a power loss (NVMe's FUA).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// The data may still be in a volatile cache.
    Cached,
    /// The data is on the medium.
    Durable,
}

/// A range of logical blocks that can be read and written. The crate's documentation states the contract.
pub trait BlockDevice {
    /// Returns the device's size and properties.
    fn info(&self) -> DeviceInfo;

    /// Reads `range`, and returns exactly the bytes of that range.
    fn read(&self, range: LbaRange) -> Io<Bytes>;

    /// Like [`Self::read`], but returns one or more segments, so a device that reads from several locations need not copy.
    fn read_segments(&self, range: LbaRange) -> Io<List<Bytes>> {
        let read = self.read(range);
        Io::running(async move { Ok([read.await?].into()) })
    }

    /// Reads each of `ranges`, and returns one buffer for each range. Ascending ranges need the fewest operations.
    ///
    /// An error does not say which range has failed, and may concern a gap if `gaps` allows reading gaps. After an error, read
    /// the ranges one by one.
    fn read_gathered(&self, ranges: &[LbaRange], gaps: gather::Gaps) -> Io<List<Bytes>> {
        gather::read_plainly(self, ranges, gaps)
    }

    /// Writes `data` at `start`. The buffers may have any length, but must add up to whole blocks.
    fn write(&self, start: Lba, data: &[Bytes], durability: Durability) -> Io<()>;

    /// Makes `range` read as zeroes. Also frees the space if `deallocate` is set and the device supports that.
    fn write_zeroes(&self, range: LbaRange, deallocate: bool, durability: Durability) -> Io<()>;

    /// Tells the device that the contents of `ranges` are no longer needed (TRIM). The discard is passed on to the device.
    fn deallocate(&self, ranges: Vec<LbaRange>) -> Io<()>;

    /// Makes every write that completed before this call durable.
    fn flush(&self) -> Io<()>;

    /// Executes a command that volumes support and drives do not.
    fn extended(&self, _command: &Extended) -> Io<Response> {
        Io::ready(Ok(Response::Unsupported))
    }
}

/// Why an operation failed, in terms that can be reported to a host.
///
/// A failure that the device can recover from, such as a stale band, is retried inside the device and has no variant here.
/// Only `target::status` maps these errors to NVMe statuses.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BlockError {
    /// The range ends past the device.
    #[error("{count} blocks at {start} end past the device of {blocks} blocks")]
    OutOfRange {
        /// First block of the request.
        start: Lba,
        /// Number of blocks requested.
        count: u64,
        /// Size of the device in blocks.
        blocks: u64,
    },
    /// The caller passed a length or alignment that the device does not accept.
    #[error("{bytes} bytes are not whole blocks of {block_bytes}, or more than one transfer takes")]
    InvalidLength {
        /// Length of the request in bytes.
        bytes: u64,
        /// Logical block size.
        block_bytes: u32,
    },
    /// There is no space for the write. Reads and deallocation still work.
    #[error("capacity exceeded")]
    CapacityExceeded,
    /// The blocks are lost: a checksum failed or the drive reported an error, and redundancy could not restore them.
    #[error("unrecovered read error at {start}")]
    Unrecovered {
        /// The first block that could not be read.
        start: Lba,
    },
    /// Another host holds a reservation, or this host was preempted.
    #[error("reservation conflict")]
    ReservationConflict,
    /// This path cannot serve the operation now: ownership is moving, the lease is not valid, or there is no connection. The
    /// operation had no effect, and can be retried on this path or another.
    #[error("not ready on this path")]
    NotReady,
    /// The device refuses writes.
    #[error("write protected")]
    WriteProtected,
    /// The device has failed permanently: its file has vanished, the drive was pulled, or an earlier flush failed. A drive
    /// that has failed a flush is not trusted again.
    #[error("device is gone")]
    Gone,
    /// The outcome is unknown: the operation may have happened, or may still happen.
    #[error("outcome unknown: no answer in time or connection lost")]
    Unknown,
    /// The operating system refused the operation.
    #[error("i/o error (errno {errno})")]
    Os {
        /// The error number from the kernel.
        errno: i32,
    },
}
