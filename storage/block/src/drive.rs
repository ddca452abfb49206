//! A local drive: a file or a raw block device, accessed through io_uring and bypassing the page cache.
//!
//! [`Drive::open`] locks the path so that a second agent is refused, probes the file or device, and returns a
//! [`BlockDevice`] that keeps the crate's contract:
//!
//! - Reads go into reusable aligned buffers, which are returned without a copy. Writes use the caller's memory in place
//!   where it is aligned; the rest is copied once.
//! - [`Durability::Durable`] is RWF_DSYNC, which the kernel turns into FUA where the device has it; a flush is
//!   fdatasync.
//! - Discard reaches the medium: holes are punched into files, block devices get BLKDISCARD.
//! - At most `queue_depth` operations are submitted to the kernel. Further operations wait, in order.
//! - Memory that the kernel uses stays alive: an operation is kept until it has completed, even if its future or the runtime
//!   is dropped.
//! - A drive is **gone** once it has failed to make a write durable, or was removed, deleted or truncated. Every later
//!   operation fails with [`BlockError::Gone`], and [`Drive::health`] says why. The drive must be opened again to be usable.
//!
//! This module does not retry after a drive's errors, and does not interpret the data. The label is in [`crate::label`].
//!
//! A [`Drive`] belongs to one thread and to that thread's `LocalRuntime`, which runs the ring's driver. Other threads get a
//! `Drive` of their own through [`Drive::share`].

mod error;
pub mod image;
mod lock;
mod loops;
mod lun;
pub mod names;
mod operation;
mod port;
mod probe;
mod registered;
mod ring;
mod shared;
mod smart;
mod sysfs;
mod threads;
mod users;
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
use rustix::fs::{AtFlags, FallocateFlags, Statx, StatxFlags};
use tokio::sync::watch;
use tokio::task::JoinError;
use weft_buffer::{AlignedBuf, Bytes};
use weft_proto::media::Zones;
use weft_proto::units::{Lba, LbaRange, MIB};

pub use error::{DriveError, GoneReason, Health};
pub use lun::reservation::Reserved;
pub use shared::{SharedDrive, WriteSignal};
pub use sysfs::Stated;
pub use within::open_directory_within;

use crate::metrics::{DriveMetrics, Op};
use crate::reply::Receiver;
use crate::zoned::ZonedState;
use crate::{BlockDevice, BlockError, Device, DeviceInfo, Durability, Io};
use error::{Asked, is_unsupported};
use operation::{Action, Operation, PAGE_BYTES, align_pieces};
use port::{Outcome, Port};
use probe::{Access, DriveKind};
use ring::Ring;
use shared::Shared;

/// Longest transfer of any drive. Longer transfers gain nothing, because they are split again for the device.
pub const TRANSFER_BYTES_MAX: u32 = 1 << 20;

/// How a drive is opened.
#[derive(Clone, Debug)]
pub struct DriveOptions {
    /// The value of the metrics' label `drive`. With `None`, the path is used.
    pub name: Option<String>,
    /// Most operations submitted to the kernel at once. Further operations wait.
    pub queue_depth: usize,
    /// The interval between checks that the drive is still present.
    pub health_interval: Duration,
    /// How long to wait for the drive's lock. A killed agent holds the lock until its last operation has ended.
    pub lock_wait: Duration,
    /// How I/O is submitted to the kernel.
    pub engine: Engine,
}

impl Default for DriveOptions {
    fn default() -> Self {
        Self {
            name: None,
            // A guess: NVMe drives gain little from a deeper queue, and the limit bounds the latency of queueing.
            queue_depth: 128,
            health_interval: Duration::from_secs(1),
            lock_wait: Duration::from_secs(2),
            engine: Engine::Auto,
        }
    }
}

/// How I/O is submitted to the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Engine {
    /// io_uring if it is permitted. Otherwise worker threads, with a warning.
    Auto,
    /// Worker threads.
    Threads,
}

/// A handle to an open drive, which clones share. The lock is released when the last handle has been dropped and the drive's
/// operations have completed.
#[derive(Clone)]
pub struct Drive(Rc<Inner>);

struct Inner {
    shared: Arc<Shared>,
    /// The file handle that operations hold. With an `Rc`, they count their references without atomic instructions.
    file: Rc<dyn AsFd>,
    port: Rc<Port>,
}

/// Creates a sparse file of `bytes` bytes for use as a drive.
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
    /// Opens and locks the drive at `path`. Nothing is read from a block device without zones, so only the caller's first
    /// I/O shows whether the device responds.
    pub async fn open(path: &Path, options: DriveOptions) -> Result<Self, DriveError> {
        Self::open_within(path, options, None).await
    }

    /// Like [`Drive::open`]. If `directories` are given, opens only a block device, or a file that lies under one of the
    /// directories and has no other hard link.
    pub async fn open_within(
        path: &Path,
        options: DriveOptions,
        directories: Option<&[PathBuf]>,
    ) -> Result<Self, DriveError> {
        Self::open_for(Access::Exclusive, path, options, directories).await
    }

    /// Opens the device at `path` for reading only. Takes no lock, so other users of the device are not disturbed.
    pub async fn open_read_only(path: &Path) -> Result<Self, DriveError> {
        Self::open_for(Access::ReadOnly, path, DriveOptions::default(), None).await
    }

    async fn open_for(
        access: Access,
        path: &Path,
        options: DriveOptions,
        directories: Option<&[PathBuf]>,
    ) -> Result<Self, DriveError> {
        let deadline = tokio::time::Instant::now() + options.lock_wait;
        let mut probed = loop {
            let probed = {
                let (path, directories) = (path.to_owned(), directories.map(<[_]>::to_vec));
                // The probe runs on another thread, so that a hung drive does not block this thread.
                tokio::task::spawn_blocking(move || probe::open(&path, directories.as_deref(), access))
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

    /// Returns the zone layout, or `None` unless the drive is zoned.
    #[must_use]
    pub fn zones(&self) -> Option<Zones> {
        self.0.shared.zoned.get().map(|state| state.zones())
    }

    /// Returns the kernel's name of a disk on which both block devices lie, as partitions, namespaces or logical volumes.
    #[must_use]
    pub fn disk_shared_with<'a>(&'a self, other: &'a Self) -> Option<&'a String> {
        self.0.shared.disks.intersection(&other.0.shared.disks).next()
    }

    /// Returns a handle for other threads.
    #[must_use]
    pub fn share(&self) -> SharedDrive {
        SharedDrive(Arc::clone(&self.0.shared))
    }

    /// Returns the path that was given to [`Drive::open`].
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0.shared.path
    }

    /// Returns the identity of the file or device that was opened, even if the path now leads elsewhere.
    #[must_use]
    pub fn identity(&self) -> names::Identity {
        self.0.shared.identity
    }

    /// Whether I/O bypasses the page cache.
    #[must_use]
    pub fn is_direct(&self) -> bool {
        self.0.shared.direct
    }

    /// Returns the bytes of all writes that any thread has submitted since the drive was opened.
    #[must_use]
    pub fn written_bytes(&self) -> u64 {
        self.0.shared.written_bytes.load(Relaxed)
    }

    /// Returns the properties of the medium that the device reported when it was opened.
    #[must_use]
    pub fn stated(&self) -> Stated {
        self.0.shared.stated
    }

    /// Whether worker threads do the drive's I/O, because the options ask for them or io_uring is not available.
    #[must_use]
    pub fn uses_threads(&self) -> bool {
        self.0.port.uses_threads()
    }

    /// Returns a receiver that reports when the drive is gone, and why.
    #[must_use]
    pub fn health(&self) -> watch::Receiver<Health> {
        self.0.shared.health.subscribe()
    }

    /// Waits until every submitted operation has completed. That includes operations submitted meanwhile, so the caller
    /// should stop submitting first.
    pub async fn drained(&self) {
        self.0.port.drained().await;
    }

    /// Returns the signal that reports writes to the drive's data area. The signal supports one waiter.
    #[must_use]
    pub fn write_signal(&self) -> Arc<WriteSignal> {
        Arc::clone(&self.0.shared.writes)
    }

    /// Adopts the present size of the file or device if that size is larger. Returns whether the drive has grown.
    pub fn refresh_size(&self) -> bool {
        let info = self.info();
        let blocks = self.0.present_bytes().unwrap_or(0) / u64::from(info.block_bytes);
        self.0.shared.blocks.fetch_max(blocks, Relaxed);
        blocks > info.blocks
    }

    /// Returns why this process cannot use io_uring, or `None` if io_uring works.
    #[must_use]
    pub fn io_uring_error() -> Option<std::io::Error> {
        Ring::current().err()
    }

    /// Returns the drive as a generic device. The device of a zoned drive has [its own rules](crate::zoned).
    #[must_use]
    pub fn device(&self) -> Device {
        let raw = Rc::new(self.clone());
        match self.0.shared.zoned.get() {
            Some(state) => state.device(raw),
            None => raw,
        }
    }

    /// Like [`Self::device`], for the commands of volumes: those of background work yield to the others. A zoned drive's do
    /// not, because its writes must keep their order.
    #[must_use]
    pub fn yielding_device(&self) -> Device {
        match self.0.shared.zoned.get() {
            Some(_) => self.device(),
            None => crate::priority::Yielding::device(self.device(), Arc::clone(&self.0.shared.hosts)),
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
        let ring = ring(shared.options.engine);
        let metrics = shared.access.register(|| DriveMetrics::new(&shared.name));
        Rc::new(Self {
            port: Port::new(ring, Arc::clone(&shared), align, metrics),
            file: Rc::new(Arc::clone(&shared.file)),
            shared,
        })
    }

    /// Marks the drive as gone if its file was deleted, or if the file or device has shrunk.
    fn check_presence(&self) {
        let is_unlinked = || self.cached_status().is_some_and(|status| status.stx_nlink == 0);
        if self.shared.kind == DriveKind::File && is_unlinked() {
            return self.shared.condemn(GoneReason::Unlinked);
        }
        // A device that was unplugged has size 0. Writes to it fail only with "no space", so the size has to be checked.
        let expected = self.shared.info().bytes();
        if let Some(bytes) = self.present_bytes().filter(|bytes| *bytes < expected) {
            self.shared.condemn(GoneReason::Shrunk { expected, bytes });
        }
    }

    /// Returns the kernel's copy of the file's status. A plain `fstat` would wait for the server of a network file system, and
    /// stop all drives of this thread if that server hangs.
    fn cached_status(&self) -> Option<Statx> {
        let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
        rustix::fs::statx(
            &self.shared.file,
            c"",
            flags,
            StatxFlags::NLINK | StatxFlags::SIZE,
        )
        .ok()
    }

    fn present_bytes(&self) -> Option<u64> {
        match self.shared.kind {
            DriveKind::File => Some(self.cached_status()?.stx_size),
            DriveKind::BlockDevice => probe::device_bytes(&self.shared.file).ok(),
        }
    }

    fn offset(&self, start: Lba) -> u64 {
        start.0 * u64::from(self.shared.info().block_bytes)
    }

    fn submit(&self, offset: u64, action: Action, asked: Asked, op: Op, bytes: u64) -> Receiver<Outcome> {
        let operation = Operation::new(self.file.clone(), offset, action);
        self.port.start(operation, asked, op, bytes)
    }

    fn submit_sync(&self) -> Receiver<Outcome> {
        self.submit(0, Action::Sync, Asked::Flush, Op::Flush, 0)
    }

    fn submit_write(&self, offset: u64, data: &[Bytes], durability: Durability) -> Receiver<Outcome> {
        let bytes = data.iter().map(|segment| segment.len() as u64).sum();
        let durable = durability == Durability::Durable;
        let pieces = align_pieces(data, if self.shared.direct { PAGE_BYTES } else { 1 });
        let action = Action::Write { pieces, durable };
        if offset >= self.shared.zoned.get().map_or(MIB, |state| state.data_start()) {
            self.shared.writes.set();
        }
        self.shared.written_bytes.fetch_add(bytes, Relaxed);
        // Without a volatile cache every write must be durable, because hosts then do not request durability.
        let durable = durable || !self.shared.info().volatile_write_cache;
        self.submit(offset, action, Asked::Write { durable }, Op::Write, bytes)
    }

    /// Zeroes a range of bytes by the cheapest supported method. With `deallocate`, also frees the space if possible.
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
            match completed(asked).await {
                Err(error) if is_unsupported(&error) => {}
                other => return other,
            }
        }
        // tmpfs and some other file systems support neither method, so write zeroes.
        let zeroes = AlignedBuf::zeroed(ZERO_WRITE_BYTES).freeze();
        let (mut at, end) = (offset, offset + bytes);
        while at < end {
            let len = (end - at).min(ZERO_WRITE_BYTES as u64);
            let part = &[zeroes.slice(..len as usize)];
            completed(self.submit_write(at, part, Durability::Cached)).await?;
            at += len;
        }
        Ok(())
    }
}

/// The interval between attempts to take a lock that another process holds.
const LOCK_RETRY: Duration = Duration::from_millis(20);

/// The length of each write when a range has to be zeroed by writing zeroes.
const ZERO_WRITE_BYTES: usize = 256 << 10;

/// Returns the thread's io_uring, or `None` if `engine` asks for threads or io_uring is not available.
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

/// Checks every `interval` that the drive is present, until the drive is dropped or gone.
async fn watch_presence(drive: Weak<Inner>, interval: Duration) {
    loop {
        tokio::time::sleep(interval).await;
        let Some(drive) = drive.upgrade() else {
            return;
        };
        // These system calls never wait for a disk: a device's size is read without a lock, and a file's status is cached.
        drive.check_presence();
        if drive.port.check().is_err() {
            return;
        }
    }
}

/// Awaits an operation that returns no data.
async fn completed(completion: Receiver<Outcome>) -> Result<(), BlockError> {
    completion.await.map(drop)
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
        let completion = self
            .0
            .submit(self.0.offset(range.start), action, asked, Op::Read, len as u64);
        Io::running(completion)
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
        Io::running(completed(self.0.submit_write(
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
        // The steps run in a task of their own, so that they happen whether the future is polled or not.
        let steps = tokio::task::spawn_local(async move {
            drive.zero(offset, bytes, deallocate).await?;
            match durability {
                Durability::Cached => Ok(()),
                Durability::Durable => completed(drive.submit_sync()).await,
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
                completed(
                    self.0
                        .submit(offset, action, Asked::Discard, Op::Deallocate, bytes),
                )
            })
            .collect();
        Io::running(async move {
            for completion in join_all(started).await {
                match completion {
                    // Deallocate is a hint, so it succeeds even if the device does not support it.
                    Err(error) if is_unsupported(&error) => {}
                    other => other?,
                }
            }
            Ok(())
        })
    }

    fn flush(&self) -> Io<()> {
        match self.0.port.check() {
            Ok(()) => Io::running(completed(self.0.submit_sync())),
            Err(error) => Io::ready(Err(error)),
        }
    }
}
