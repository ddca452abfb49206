//! A drive: a file or a raw block device, through io_uring and past the page cache.
//!
//! [`Drive::open`] locks the path (a second agent is refused), finds out what it is, and gives a
//! [`BlockDevice`] that keeps the contract:
//!
//! - Reads land in aligned buffers that are used again and are lent as they are. Writes use the caller's memory in
//!   place where it is aligned; the rest is copied once.
//! - [`Durability::Durable`] is RWF_DSYNC, which the kernel turns into FUA where the device has it; a flush is
//!   fdatasync.
//! - Discard reaches the medium: holes are punched into files, block devices get BLKDISCARD.
//! - At most `queue_depth` operations are with the kernel; more wait, in order.
//! - The kernel's memory stays alive: an operation is held until it has ended, whatever became of its future
//!   or of the runtime.
//! - A drive that failed to make a write durable, was removed, deleted or truncated is **gone**: every later
//!   operation answers [`BlockError::Gone`], and [`Drive::health`] says why. Nothing makes it good again but
//!   opening it anew.
//!
//! It does not retry a drive's errors, and knows nothing of what is stored: the label is in [`crate::label`].
//!
//! A [`Drive`] belongs to its thread, and to its `LocalRuntime`, which the ring's driver lives in. Other threads get their
//! own from [`Drive::share`].

mod error;
mod lock;
mod lun;
mod operation;
mod port;
mod probe;
mod registered;
mod ring;
mod shared;
mod smart;
mod sysfs;
mod threads;
mod within;
mod zones;

#[cfg(test)]
mod tests;

use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::join_all;
use rustix::fs::FallocateFlags;
use rustix::io::Errno;
use tokio::sync::watch;
use tokio::task::JoinError;
use weft_buffer::{AlignedBuf, Bytes};
use weft_proto::media::Zones;
use weft_proto::units::{Lba, LbaRange, MIB};

pub use error::{DriveError, GoneReason, Health};
pub use lun::Reserved;
pub use shared::{SharedDrive, WriteSignal};
pub use sysfs::Stated;
pub use within::open_directory_within;

use crate::metrics::{DriveMetrics, Op};
use crate::reply::Answer;
use crate::zoned::ZonedState;
use crate::{BlockDevice, BlockError, Device, DeviceInfo, Durability, Io};
use error::Asked;
use operation::{Action, Operation, align_pieces};
use port::{Outcome, Port};
use probe::DriveKind;
use ring::Ring;
use shared::Shared;

/// Longest transfer of any drive. Larger ones gain nothing: a device splits them again.
pub const TRANSFER_BYTES_MAX: u32 = 1 << 20;

/// How a drive is opened.
#[derive(Clone, Debug)]
pub struct DriveOptions {
    /// The value of the metrics' label `drive`. `None` takes the path.
    pub name: Option<String>,
    /// Operations with the kernel at most; more wait.
    pub queue_depth: usize,
    /// How often the drive is looked at, whether it is still there.
    pub health_interval: Duration,
    /// How long to wait for a lock: that of an agent that was just killed goes with its last operation.
    pub lock_wait: Duration,
    /// Who talks to the kernel.
    pub engine: Engine,
}

impl Default for DriveOptions {
    fn default() -> Self {
        Self {
            name: None,
            // NVMe drives gain little beyond; a guess that bounds latency behind a deep queue.
            queue_depth: 128,
            health_interval: Duration::from_secs(1),
            lock_wait: Duration::from_secs(2),
            engine: Engine::Auto,
        }
    }
}

/// Who talks to the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Engine {
    /// io_uring where it is permitted, else threads, with a warning.
    Auto,
    /// Worker threads.
    Threads,
}

/// A handle to an open drive; clones share it. The lock is given up when the last one is dropped and its
/// operations have ended. See the module.
#[derive(Clone)]
pub struct Drive(Rc<Inner>);

struct Inner {
    shared: Arc<Shared>,
    /// For operations, which count their references without atomic instructions.
    file: Rc<dyn AsFd>,
    port: Rc<Port>,
}

/// Makes a sparse file of `bytes` bytes to be a drive.
///
/// # Errors
/// [`DriveError::Open`]; also when there is something at the path already.
pub fn create_file(path: &Path, bytes: u64) -> Result<(), DriveError> {
    let failed = |source| DriveError::Open {
        path: path.to_owned(),
        source,
    };
    let file = std::fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .open(path)
        .map_err(failed)?;
    file.set_len(bytes).map_err(failed)?;
    file.sync_all().map_err(failed)
}

impl Drive {
    /// Opens and locks the drive at `path`. Of a block device without zones nothing is read: whether one answers is for its reader to
    /// find out.
    ///
    /// # Errors
    /// [`DriveError`]: what stands in the way, with the path.
    pub async fn open(path: &Path, options: DriveOptions) -> Result<Self, DriveError> {
        Self::open_within(path, options, None).await
    }

    /// As [`Drive::open`]. If `directories` are given, it opens only a block device, or a file that lies under one of them
    /// and has no other name.
    ///
    /// # Errors
    /// [`DriveError`].
    pub async fn open_within(
        path: &Path,
        options: DriveOptions,
        directories: Option<&[PathBuf]>,
    ) -> Result<Self, DriveError> {
        let deadline = tokio::time::Instant::now() + options.lock_wait;
        let mut probed = loop {
            let probed = {
                let (path, directories) = (path.to_owned(), directories.map(<[_]>::to_vec));
                // Whatever the drive does, this thread goes on.
                tokio::task::spawn_blocking(move || probe::open(&path, directories.as_deref()))
            };
            let failed = |panic: JoinError| DriveError::Open {
                path: path.to_owned(),
                source: panic.into(),
            };
            if let Some(probed) = probed.await.map_err(failed)?? {
                break probed;
            }
            if tokio::time::Instant::now() >= deadline {
                return Err(DriveError::Locked {
                    path: path.to_owned(),
                });
            }
            tokio::time::sleep(LOCK_RETRY).await;
        };
        let interval = options.health_interval;
        let report = probed.zones.take();
        let drive = Self(Inner::start(Shared::new(path.to_owned(), probed, options)));
        if let Some(report) = report {
            let shared = &drive.0.shared;
            let state = ZonedState::open(&drive, &shared.name, &report.zones, report.open_max).await;
            let state = state.map_err(|source| DriveError::Zones {
                path: path.to_owned(),
                source,
            })?;
            shared.zoned.get_or_init(|| state);
        }
        tokio::task::spawn_local(watch_presence(Rc::downgrade(&drive.0), interval));
        Ok(drive)
    }

    /// Returns how the drive is divided, if it is zoned.
    #[must_use]
    pub fn zones(&self) -> Option<Zones> {
        self.0.shared.zoned.get().map(|state| state.zones())
    }

    /// Returns a handle for other threads.
    #[must_use]
    pub fn share(&self) -> SharedDrive {
        SharedDrive(Arc::clone(&self.0.shared))
    }

    /// As given to [`Drive::open`].
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0.shared.path
    }

    /// Whether I/O passes the page cache by.
    #[must_use]
    pub fn is_direct(&self) -> bool {
        self.0.shared.direct
    }

    /// Returns the bytes of all writes that were submitted since it was opened, on any thread.
    #[must_use]
    pub fn written_bytes(&self) -> u64 {
        self.0.shared.written_bytes.load(Relaxed)
    }

    /// Returns what the device stated of its medium when it was opened.
    #[must_use]
    pub fn stated(&self) -> Stated {
        self.0.shared.stated
    }

    /// Whether worker threads do its I/O, because they were asked to or io_uring is not permitted.
    #[must_use]
    pub fn uses_threads(&self) -> bool {
        self.0.port.uses_threads()
    }

    /// Tells when the drive is gone, and why.
    #[must_use]
    pub fn health(&self) -> watch::Receiver<Health> {
        self.0.shared.health.subscribe()
    }

    /// Waits until every operation that was started has ended. Operations started meanwhile are waited for
    /// too: stop asking first.
    pub async fn drained(&self) {
        self.0.port.drained().await;
    }

    /// Returns the signal of writes. It serves one waiter.
    #[must_use]
    pub fn write_signal(&self) -> Arc<WriteSignal> {
        Arc::clone(&self.0.shared.writes)
    }

    /// Adopts the present size of the file or device if it has grown, and returns whether it has.
    pub fn refresh_size(&self) -> bool {
        let info = self.info();
        let blocks = self.0.present_bytes().unwrap_or(0) / u64::from(info.block_bytes);
        self.0.shared.blocks.fetch_max(blocks, Relaxed);
        blocks > info.blocks
    }

    /// The drive as any device. That of a zoned drive has [its own rules](crate::zoned).
    #[must_use]
    pub fn device(&self) -> Device {
        let raw = Rc::new(self.clone());
        match self.0.shared.zoned.get() {
            Some(state) => state.device(raw),
            None => raw,
        }
    }
}

impl Inner {
    fn start(shared: Arc<Shared>) -> Rc<Self> {
        let align = if shared.direct {
            shared.block_bytes as usize
        } else {
            1
        };
        let (ring, metrics) = (ring(shared.options.engine), DriveMetrics::new(&shared.name));
        Rc::new(Self {
            port: Port::new(ring, Arc::clone(&shared), align, metrics),
            file: Rc::new(Arc::clone(&shared.file)),
            shared,
        })
    }

    /// Looks whether the drive is still there, in full.
    fn check_presence(&self) {
        let is_unlinked = || rustix::fs::fstat(&self.shared.file).is_ok_and(|stat| stat.st_nlink == 0);
        if self.shared.kind == DriveKind::File && is_unlinked() {
            return self.shared.condemn(GoneReason::Unlinked);
        }
        // A device that was pulled has no size any more. (Writes to it fail with "no space", so the
        // size has to be looked at.)
        let expected = self.shared.info().bytes();
        if let Some(bytes) = self.present_bytes().filter(|bytes| *bytes < expected) {
            self.shared.condemn(GoneReason::Shrunk { expected, bytes });
        }
    }

    fn present_bytes(&self) -> Option<u64> {
        match self.shared.kind {
            DriveKind::File => u64::try_from(rustix::fs::fstat(&self.shared.file).ok()?.st_size).ok(),
            DriveKind::BlockDevice => probe::device_bytes(&self.shared.file).ok(),
        }
    }

    fn offset(&self, start: Lba) -> u64 {
        start.0 * u64::from(self.shared.info().block_bytes)
    }

    fn submit(&self, offset: u64, action: Action, asked: Asked, op: Op, bytes: u64) -> Answer<Outcome> {
        let operation = Operation::new(self.file.clone(), offset, action);
        self.port.start(operation, asked, op, bytes)
    }

    fn submit_sync(&self) -> Answer<Outcome> {
        self.submit(0, Action::Sync, Asked::Flush, Op::Flush, 0)
    }

    fn submit_write(&self, offset: u64, data: &[Bytes], durability: Durability) -> Answer<Outcome> {
        let bytes = data.iter().map(|segment| segment.len() as u64).sum();
        let durable = durability == Durability::Durable;
        let pieces = if self.shared.direct {
            align_pieces(
                data,
                self.shared.memory_align,
                self.shared.info().block_bytes as usize,
            )
        } else {
            align_pieces(data, 1, 1)
        };
        let action = Action::Write { pieces, durable };
        if offset >= self.shared.zoned.get().map_or(MIB, |state| state.data_start()) {
            self.shared.writes.set();
        }
        self.shared.written_bytes.fetch_add(bytes, Relaxed);
        // Without a volatile cache every write promises durability, so hosts do not ask for it.
        let durable = durable || !self.shared.info().volatile_write_cache;
        self.submit(offset, action, Asked::Write { durable }, Op::Write, bytes)
    }

    /// Zeroes a range of bytes by the best means there are. `deallocate`: frees its space, if possible.
    async fn zero(&self, offset: u64, bytes: u64, deallocate: bool) -> Result<(), BlockError> {
        let punch = Action::Allocate {
            mode: FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
            bytes,
        };
        let zero = match self.shared.kind {
            DriveKind::File => Action::Allocate {
                mode: FallocateFlags::ZERO_RANGE | FallocateFlags::KEEP_SIZE,
                bytes,
            },
            DriveKind::BlockDevice => Action::ZeroOut { bytes },
        };
        let means = if deallocate { vec![punch, zero] } else { vec![zero] };
        for action in means {
            let asked = self.submit(offset, action, Asked::Discard, Op::WriteZeroes, bytes);
            match answered(asked).await {
                Err(error) if is_unsupported(&error) => {}
                other => return other,
            }
        }
        // tmpfs and others know no cheaper way.
        let zeroes = AlignedBuf::zeroed(ZERO_WRITE_BYTES).freeze();
        let (mut at, end) = (offset, offset + bytes);
        while at < end {
            let len = (end - at).min(ZERO_WRITE_BYTES as u64);
            let part = &[zeroes.slice(..len as usize)];
            answered(self.submit_write(at, part, Durability::Cached)).await?;
            at += len;
        }
        Ok(())
    }
}

/// Between two looks at a lock that somebody holds.
const LOCK_RETRY: Duration = Duration::from_millis(20);

/// A transfer of zeroes, where they have to be written.
const ZERO_WRITE_BYTES: usize = 256 << 10;

/// The thread's ring, if it is to be used and there is one.
fn ring(engine: Engine) -> Option<Rc<Ring>> {
    match engine {
        Engine::Threads => None,
        Engine::Auto => Ring::current()
            .inspect_err(|error| {
                tracing::warn!(%error, "io_uring is not available; drive I/O falls back to worker threads");
            })
            .ok(),
    }
}

/// Looks after a drive until it is dropped or gone.
async fn watch_presence(drive: Weak<Inner>, interval: Duration) {
    loop {
        tokio::time::sleep(interval).await;
        let Some(drive) = drive.upgrade() else {
            return;
        };
        // System calls that wait for no disk: a device is asked without a lock, and the inode of a file is open.
        drive.check_presence();
        if drive.port.check().is_err() {
            return;
        }
    }
}

fn is_unsupported(error: &BlockError) -> bool {
    let unsupported = [Errno::OPNOTSUPP, Errno::NOSYS, Errno::NOTTY];
    matches!(error, BlockError::Os { errno } if unsupported.iter().any(|known| known.raw_os_error() == *errno))
}

/// The answer of an operation that reads nothing.
async fn answered(answer: Answer<Outcome>) -> Result<(), BlockError> {
    answer.await.map(drop)
}

impl BlockDevice for Drive {
    fn info(&self) -> DeviceInfo {
        self.0.shared.info()
    }

    fn read(&self, range: LbaRange) -> Io<Bytes> {
        let checked = self.0.port.check().and_then(|()| self.info().check_read(range));
        let len = match checked {
            Ok(0) => return Io::ready(Ok(Bytes::new())),
            Ok(len) => len,
            Err(error) => return Io::ready(Err(error)),
        };
        let action = Action::Read {
            buffer: self.0.port.read_buffer(len),
            done: 0,
        };
        let asked = Asked::Read { start: range.start };
        let answer = self
            .0
            .submit(self.0.offset(range.start), action, asked, Op::Read, len as u64);
        Io::running(answer)
    }

    fn write(&self, start: Lba, data: &[Bytes], durability: Durability) -> Io<()> {
        let checked = self
            .0
            .port
            .check()
            .and_then(|()| self.info().check_write(start, data));
        match checked {
            Ok(range) if range.count == 0 => return Io::ready(Ok(())),
            Ok(_) => {}
            Err(error) => return Io::ready(Err(error)),
        }
        Io::running(answered(self.0.submit_write(
            self.0.offset(start),
            data,
            durability,
        )))
    }

    fn write_zeroes(&self, range: LbaRange, deallocate: bool, durability: Durability) -> Io<()> {
        if let Err(error) = self.0.port.check().and_then(|()| self.info().check_range(range)) {
            return Io::ready(Err(error));
        }
        if range.count == 0 {
            return Io::ready(Ok(()));
        }
        let drive = self.0.clone();
        let offset = self.0.offset(range.start);
        let bytes = range.count * u64::from(self.info().block_bytes);
        // Several steps: a task of their own, so that they happen whether the future is polled or not.
        let steps = tokio::task::spawn_local(async move {
            drive.zero(offset, bytes, deallocate).await?;
            match durability {
                Durability::Cached => Ok(()),
                Durability::Durable => answered(drive.submit_sync()).await,
            }
        });
        Io::running(async move { steps.await.unwrap_or(Err(BlockError::Unknown)) })
    }

    fn deallocate(&self, ranges: Vec<LbaRange>) -> Io<()> {
        let in_range = ranges
            .iter()
            .try_for_each(|range| self.info().check_range(*range));
        if let Err(error) = self.0.port.check().and(in_range) {
            return Io::ready(Err(error));
        }
        let started: Vec<_> = ranges
            .into_iter()
            .filter(|range| range.count > 0)
            .map(|range| {
                let bytes = range.count * u64::from(self.info().block_bytes);
                let action = match self.0.shared.kind {
                    DriveKind::File => Action::Allocate {
                        mode: FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
                        bytes,
                    },
                    DriveKind::BlockDevice => Action::Discard { bytes },
                };
                let offset = self.0.offset(range.start);
                answered(
                    self.0
                        .submit(offset, action, Asked::Discard, Op::Deallocate, bytes),
                )
            })
            .collect();
        Io::running(async move {
            for answer in join_all(started).await {
                match answer {
                    // A hint that the device cannot take has been given all the same.
                    Err(error) if is_unsupported(&error) => {}
                    other => other?,
                }
            }
            Ok(())
        })
    }

    fn flush(&self) -> Io<()> {
        match self.0.port.check() {
            Ok(()) => Io::running(answered(self.0.submit_sync())),
            Err(error) => Io::ready(Err(error)),
        }
    }
}
