//! The traits through which the engine reaches the outside. The agent implements [`Env`]. `incarnation` implements the
//! drives, the lease and the directory over the cluster. Tests implement the traits over memory and a simulated clock.
//!
//! Architecture invariant: this crate reads no clock, draws no randomness, opens nothing and spawns on no
//! runtime of its own.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use weft_block::jobs::Job;
use weft_block::{Device, Io};
use weft_buffer::{Bytes, PooledFuture};
use weft_proto::band::{Band, BandPurpose, ChunkSize, Replacement, RootUpdate};
use weft_proto::id::{BandId, DriveId, Epoch, Sequence, StripeNumber, VolumeId};
use weft_proto::media::Media;
use weft_proto::units::{Lba, LbaRange};

use crate::map::Changes;
use crate::scheduler::Scheduler;

/// Nanoseconds on a monotonic clock with an arbitrary origin, the same for everything in one process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Timestamp(pub u64);

impl Timestamp {
    /// Returns the time `duration` later.
    #[must_use]
    pub fn after(self, duration: Duration) -> Self {
        Self(
            self.0
                .saturating_add(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)),
        )
    }

    /// Returns the time `duration` earlier, or the origin.
    #[must_use]
    pub fn before(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(Self(0).after(duration).0))
    }

    /// Returns the time from `earlier` to `self`, or zero if `earlier` is later.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

/// The clock, timers, tasks and randomness of the thread that runs the engine.
pub trait Env {
    /// Returns the current time.
    fn now(&self) -> Timestamp;
    /// Returns the current time, or the start of the batch of commands being handled. Cheaper, but never valid for a lease.
    fn recent(&self) -> Timestamp {
        self.now()
    }
    /// Completes at or after `deadline`.
    fn sleep_until(&self, deadline: Timestamp) -> PooledFuture<()>;
    /// Yields to the commands of hosts, if the time slice is used up. Long computations call this every few microseconds.
    fn give_way(&self) -> PooledFuture<()> {
        PooledFuture::new(crate::sync::yield_now())
    }
    /// Returns a future that completes once the thread has polled for new arrivals and handled them. Returns `None` unless
    /// the thread is busy-polling anyway, so that the caller cannot keep the thread awake.
    fn next_poll(&self) -> Option<PooledFuture<()>> {
        None
    }
    /// Whether a computation should go to [`Self::hand_over`]. `is_large` says that it takes much longer than a handover.
    fn hands_over(&self, _is_large: bool) -> bool {
        false
    }
    /// Runs `job` on any thread, after any delay.
    fn hand_over(&self, job: Job) {
        job.run();
    }
    /// Returns the scheduler of this thread's background work, the same one at each call.
    fn scheduler(&self) -> Rc<Scheduler>;
    /// Runs a task on this thread until it ends.
    fn spawn(&self, task: LocalBoxFuture<'static, ()>);
    /// Returns a random number. Tests seed the generator.
    fn random_u64(&self) -> u64;
}

/// This node's access to the drives of the cluster, locally or over the fabric, with the incarnation's identity.
pub trait Drives {
    /// Returns `None` while the drive is unreachable or unknown. The device's offsets are those of the drive's namespace.
    fn device(&self, drive: DriveId) -> Option<Device>;

    /// Returns the class and the indirection unit of `drive`, reachable or not.
    fn media(&self, _drive: DriveId) -> Media {
        Media::default()
    }

    /// Returns the cache for the hosts' reads from rotating drives, if this node has such a cache.
    fn read_cache(&self) -> Option<Rc<crate::read_cache::ReadCache>> {
        None
    }
}

/// How long the drives' confirmation of a registration is valid, from when the check was sent. An owner without a newer
/// confirmation completes no command of a host. Its successor waits as long after its fence. The successor adds
/// [`LEASE_DRIFT`] to this time, and the owner subtracts it.
pub const LEASE: Duration = Duration::from_millis(917);

/// How far a server's clock may be off after a [`LEASE`]. An NTP daemon slews the monotonic clock: chrony by 8.3 % by default,
/// and Linux allows 10 % through the tick and 0.05 % through the frequency (adjtimex(2)).
pub const LEASE_DRIFT: Duration = Duration::from_millis(93);
const _: () = assert!(LEASE_DRIFT.as_micros() * 10_000 >= LEASE.as_micros() * 1005);

/// The results of the lease checks on each drive (`docs/design/overview.md`, "The owner's lease").
pub trait Lease {
    /// Returns when the last successful check of this incarnation's registration on `drive` was **sent**.
    fn confirmed_at(&self, drive: DriveId) -> Option<Timestamp>;
}

/// The metadata service, as the engine uses it: per band and per root, never per I/O.
///
/// Every change carries (volume, epoch), and is refused if the epoch is stale. Implementations retry until a leader replies.
/// After a lost reply they repeat the same request, which the service recognises as a repetition.
pub trait Directory {
    /// Asks for `count` fresh bands for `epoch`. Their number, width and chunk size may differ from the request.
    fn grant_bands(
        &self,
        volume: VolumeId,
        epoch: Epoch,
        chunk_size: ChunkSize,
        count: u32,
        purpose: BandPurpose,
    ) -> LocalBoxFuture<'static, Result<Vec<Band>, DirectoryError>>;

    /// Like [`Self::grant_bands`], in the volume's fast pool.
    fn grant_fast_bands(
        &self,
        _volume: VolumeId,
        _epoch: Epoch,
        _chunk_size: ChunkSize,
        _count: u32,
        _purpose: BandPurpose,
    ) -> LocalBoxFuture<'static, Result<Vec<Band>, DirectoryError>> {
        Box::pin(std::future::ready(Err(DirectoryError::Unavailable)))
    }

    /// Records a checkpoint by compare-and-swap, and returns the new root version.
    fn publish_root(&self, update: RootUpdate) -> LocalBoxFuture<'static, Result<u64, DirectoryError>>;

    /// Ends epoch `recovered` at stripe `ended_at` and makes `update.epoch` the serving epoch, in one command. Until that
    /// command is committed, nothing that the new epoch has written is valid.
    fn finish_takeover(
        &self,
        update: RootUpdate,
        recovered: Option<Epoch>,
        ended_at: StripeNumber,
    ) -> LocalBoxFuture<'static, Result<u64, DirectoryError>>;

    /// Returns the volume's bands as they are now. A rebuild may have replaced chunks since the grant.
    fn bands(&self, volume: VolumeId) -> LocalBoxFuture<'static, Result<Vec<Band>, DirectoryError>>;

    /// Asks for a fresh chunk for an attempt to rebuild `column` of `band`, which the caller knows at `version`. A call
    /// after [`DirectoryError::Unavailable`] starts another attempt with another chunk, and aborts the earlier attempt.
    fn grant_replacement(
        &self,
        volume: VolumeId,
        epoch: Epoch,
        band: BandId,
        column: u8,
        version: u64,
    ) -> LocalBoxFuture<'static, Result<Replacement, DirectoryError>>;

    /// Installs a rebuilt chunk as its column, by compare-and-swap on the band's version, and returns the updated band.
    /// Every write to the new chunk must have completed durably, and no further write may be sent. `drained` says whether
    /// every write of this epoch to the replaced chunk has completed with a known outcome.
    fn install_replacement(
        &self,
        volume: VolumeId,
        epoch: Epoch,
        replacement: Replacement,
        drained: bool,
    ) -> LocalBoxFuture<'static, Result<Band, DirectoryError>>;

    /// Gives back the chunk of an attempt that ends without an installation. `drained` says whether every write to the chunk
    /// has completed with a known outcome.
    fn return_replacement(
        &self,
        volume: VolumeId,
        epoch: Epoch,
        replacement: Replacement,
        drained: bool,
    ) -> LocalBoxFuture<'static, Result<(), DirectoryError>>;

    /// Gives back bands that were granted and never written.
    fn return_bands(
        &self,
        volume: VolumeId,
        epoch: Epoch,
        bands: Vec<BandId>,
    ) -> LocalBoxFuture<'static, Result<(), DirectoryError>>;

    /// Frees bands of earlier epochs that hold no data, while the volume opens. If these are all of the volume's bands, the
    /// volume loses its root too.
    fn release_bands(
        &self,
        _volume: VolumeId,
        _epoch: Epoch,
        _bands: Vec<BandId>,
    ) -> LocalBoxFuture<'static, Result<(), DirectoryError>> {
        Box::pin(std::future::ready(Err(DirectoryError::Unavailable)))
    }

    /// Returns a band that a recovery must not decide on without the `unread` drives, because other drives of the band are
    /// outdated. Call this after the scan: a drive is known to be outdated before it serves. If a salvage gives up the band's unread
    /// drives, it covers all such bands.
    fn awaited_band(
        &self,
        _volume: VolumeId,
        _unread: Vec<DriveId>,
    ) -> LocalBoxFuture<'static, Option<BandId>> {
        Box::pin(std::future::ready(None))
    }

    /// Returns whether a rebuild in `band` must wait for the `unread` drives, because other drives of the band are outdated.
    fn rebuild_waits(
        &self,
        _volume: VolumeId,
        _band: BandId,
        _unread: Vec<DriveId>,
    ) -> LocalBoxFuture<'static, bool> {
        Box::pin(std::future::ready(false))
    }
}

/// Encrypts and decrypts whole blocks. The engine never encrypts different contents with the same sequence.
pub trait Cipher {
    /// Fills `stored` with the ciphertext of `plain`.
    fn encrypt(&self, sequence: Sequence, plain: &[u8], stored: &mut [u8]);
    /// Undoes [`Self::encrypt`].
    fn decrypt(&self, sequence: Sequence, stored: &[u8], plain: &mut [u8]);
    /// Returns a copy of the cipher for another thread. With `None`, blocks are encrypted on the volume's own thread.
    fn duplicate(&self) -> Option<Box<dyn Cipher + Send>> {
        None
    }
}

/// The snapshot that a clone was made from, on whichever node it is served. Its blocks have 4 KiB.
pub trait Base {
    /// Returns the snapshot's size in blocks.
    fn blocks(&self) -> u64;
    /// Reads at most [`BASE_READ_BLOCKS`]. The caller retries after any error but
    /// [`Unrecovered`](weft_block::BlockError::Unrecovered).
    fn read(&self, range: LbaRange) -> Io<Bytes>;
    /// Returns one page of the list of blocks from `from` on that may have data, or `None` if the base does not respond.
    fn allocated(&self, from: Lba) -> LocalBoxFuture<'static, Option<Changes>>;
}

/// Longest read of a [`Base`], in blocks.
pub const BASE_READ_BLOCKS: u64 = 128;

/// Why a request to the metadata service failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DirectoryError {
    /// The epoch is no longer the volume's current epoch. The engine must stop serving.
    #[error("epoch {epoch} is stale, the volume is at {current}")]
    Stale {
        /// The caller's epoch.
        epoch: Epoch,
        /// The volume's current epoch.
        current: Epoch,
    },
    /// The current root is not the root that the caller expected.
    #[error("root version {expected} expected, {current} found")]
    RootConflict {
        /// The root version that the caller expected.
        expected: u64,
        /// The volume's current root version.
        current: u64,
    },
    /// The band was freed, one of its columns was replaced, or the attempt to rebuild it was aborted. Fetch the band again.
    #[error("band {band} has changed: it was freed, a column was replaced, or its rebuild was aborted")]
    BandChanged {
        /// The band that has changed.
        band: BandId,
    },
    /// The pool has no space for a request of this purpose.
    #[error("no space left in the pool")]
    NoSpace,
    /// The pool has fewer than 1 + m healthy failure domains.
    #[error("{available} failure domains available, {needed} needed")]
    TooFewDomains {
        /// The number of failure domains that are in service and have space.
        available: u32,
        /// The number of failure domains that a band needs: 1 + m.
        needed: u32,
    },
    /// The volume is being deleted or does not exist.
    #[error("no such volume")]
    NoSuchVolume,
    /// The service did not reply. The caller may repeat the same request.
    #[error("metadata service unreachable")]
    Unavailable,
}

/// The implementations of these traits that one engine uses.
#[derive(Clone)]
pub struct Seams {
    /// Clock, timers, tasks, randomness.
    pub env: Rc<dyn Env>,
    /// The drives.
    pub drives: Rc<dyn Drives>,
    /// The lease.
    pub lease: Rc<dyn Lease>,
    /// The metadata service.
    pub directory: Rc<dyn Directory>,
}
