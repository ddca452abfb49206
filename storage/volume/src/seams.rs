//! What the engine needs from outside. `incarnation` implements it over the drives of the cluster and the metadata
//! service, all but [`Env`], which the agent has; tests implement it over memory and a simulated clock.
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

/// Nanoseconds on a monotonic clock with an arbitrary origin, the same for everything in one process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Timestamp(pub u64);

impl Timestamp {
    /// This much later.
    #[must_use]
    pub fn after(self, duration: Duration) -> Self {
        Self(
            self.0
                .saturating_add(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)),
        )
    }

    /// How long ago `earlier` was then.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

/// Clock, timers, tasks and randomness of the thread the engine lives on.
pub trait Env {
    /// Now.
    fn now(&self) -> Timestamp;
    /// Now, or when the batch of commands began that is being handled: cheaper, and never for a lease.
    fn recent(&self) -> Timestamp {
        self.now()
    }
    /// Completes at or after `deadline`.
    fn sleep_until(&self, deadline: Timestamp) -> PooledFuture<()>;
    /// Lets hosts have their turn, if it is time for that. Long computations ask every few microseconds.
    fn give_way(&self) -> PooledFuture<()> {
        PooledFuture::new(crate::sync::yield_now())
    }
    /// Completes when whatever has arrived meanwhile has had its turn. `None` unless this thread looks for arrivals again and
    /// again anyway: nobody keeps it awake by this.
    fn look(&self) -> Option<PooledFuture<()>> {
        None
    }
    /// Whether a computation should go to [`Self::hand_over`]. `is_large` says that it takes much longer than that does.
    fn hands_over(&self, _is_large: bool) -> bool {
        false
    }
    /// Has a computation run on any thread, after any delay.
    fn hand_over(&self, job: Job) {
        job.run();
    }
    /// Runs a task on this thread until it ends.
    fn spawn(&self, task: LocalBoxFuture<'static, ()>);
    /// A random number, seeded in tests.
    fn random_u64(&self) -> u64;
}

/// The drives of the cluster as this node reaches them: local or over the fabric, with the incarnation's identity.
pub trait Drives {
    /// `None` while the drive is unreachable or unknown. Offsets are the drive namespace's own.
    fn device(&self, drive: DriveId) -> Option<Device>;

    /// Returns the class and the indirection unit of `drive`, reachable or not.
    fn media(&self, _drive: DriveId) -> Media {
        Media::default()
    }

    /// Returns the cache for the hosts' reads of rotating drives, if this node has one.
    fn read_cache(&self) -> Option<Rc<crate::read_cache::ReadCache>> {
        None
    }
}

/// How long the word of the drives is good for, from when they were asked: an owner that has heard nothing since then
/// answers no host. Its successor waits as long after its fence. The successor adds [`LEASE_DRIFT`] and the owner takes
/// it off.
pub const LEASE: Duration = Duration::from_secs(1);

/// How far the clocks of two servers may drift apart during a [`LEASE`].
pub const LEASE_DRIFT: Duration = Duration::from_millis(10);

/// What the lease knows of each drive (`docs/design/overview.md`, "The owner's lease").
pub trait Lease {
    /// When the last check of this incarnation's registration on `drive` that succeeded was **sent**.
    fn confirmed_at(&self, drive: DriveId) -> Option<Timestamp>;
}

/// The metadata service, as the engine uses it: per band and per root, never per I/O.
///
/// Every call carries (volume, epoch) and is refused when stale. Implementations retry until they have an
/// answer from a leader; a lost answer is retried with the same content, and the service recognises it.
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

    /// Does [`Self::grant_bands`] in the volume's fast pool.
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

    /// Records a checkpoint, by compare-and-swap; answers the new root version.
    fn publish_root(&self, update: RootUpdate) -> LocalBoxFuture<'static, Result<u64, DirectoryError>>;

    /// Ends `recovered` at `ended_at` and makes `update.epoch` the serving epoch, in one command.
    /// Until it is committed nothing of the new epoch counts.
    fn finish_takeover(
        &self,
        update: RootUpdate,
        recovered: Option<Epoch>,
        ended_at: StripeNumber,
    ) -> LocalBoxFuture<'static, Result<u64, DirectoryError>>;

    /// The volume's bands as they are now: chunks may have been replaced by a rebuild.
    fn bands(&self, volume: VolumeId) -> LocalBoxFuture<'static, Result<Vec<Band>, DirectoryError>>;

    /// Asks for a fresh chunk for an attempt to rebuild `column` of `band`, which the caller knows at `version`. A call
    /// after [`DirectoryError::Unavailable`] is another attempt, with another chunk; the earlier one is given up.
    fn grant_replacement(
        &self,
        volume: VolumeId,
        epoch: Epoch,
        band: BandId,
        column: u8,
        version: u64,
    ) -> LocalBoxFuture<'static, Result<Replacement, DirectoryError>>;

    /// Puts a rebuilt chunk in its column's place, by compare-and-swap on the band's version; answers the band as it is
    /// then. Every write that was sent to the chunk has completed, durably, and no other will be sent. `settled` says
    /// whether every write of this epoch to the chunk that is replaced has completed too.
    fn install_replacement(
        &self,
        volume: VolumeId,
        epoch: Epoch,
        replacement: Replacement,
        settled: bool,
    ) -> LocalBoxFuture<'static, Result<Band, DirectoryError>>;

    /// Gives back the chunk of an attempt that ends without an installation. `settled` says whether every write that
    /// was sent to it has completed.
    fn return_replacement(
        &self,
        volume: VolumeId,
        epoch: Epoch,
        replacement: Replacement,
        settled: bool,
    ) -> LocalBoxFuture<'static, Result<(), DirectoryError>>;

    /// Returns bands that were granted and never written.
    fn return_bands(
        &self,
        volume: VolumeId,
        epoch: Epoch,
        bands: Vec<BandId>,
    ) -> LocalBoxFuture<'static, Result<(), DirectoryError>>;

    /// Frees bands of earlier epochs that hold nothing, while the volume opens. If they are all its bands, it loses its
    /// root too.
    fn release_bands(
        &self,
        _volume: VolumeId,
        _epoch: Epoch,
        _bands: Vec<BandId>,
    ) -> LocalBoxFuture<'static, Result<(), DirectoryError>> {
        Box::pin(std::future::ready(Err(DirectoryError::Unavailable)))
    }

    /// Returns a band that a recovery must not decide on without the `unread` drives, because other drives of it are
    /// outdated. Call it after the scan: a drive is known to be outdated before it serves.
    fn awaited_band(
        &self,
        _volume: VolumeId,
        _unread: Vec<DriveId>,
    ) -> LocalBoxFuture<'static, Option<BandId>> {
        Box::pin(std::future::ready(None))
    }

    /// Returns whether a rebuild in `band` must wait for the `unread` drives, for the same reason.
    fn rebuild_waits(
        &self,
        _volume: VolumeId,
        _band: BandId,
        _unread: Vec<DriveId>,
    ) -> LocalBoxFuture<'static, bool> {
        Box::pin(std::future::ready(false))
    }
}

/// Encrypts and decrypts whole blocks. The same sequence never comes with other contents.
pub trait Cipher {
    /// Fills `stored` with the ciphertext of `plain`.
    fn encrypt(&self, sequence: Sequence, plain: &[u8], stored: &mut [u8]);
    /// Undoes [`Self::encrypt`].
    fn decrypt(&self, sequence: Sequence, stored: &[u8], plain: &mut [u8]);
    /// Returns a copy for another thread. Without one, the volume's blocks are encrypted on its own thread.
    fn duplicate(&self) -> Option<Box<dyn Cipher + Send>> {
        None
    }
}

/// The snapshot that a clone was made from, wherever it is served. Its blocks have 4 KiB.
pub trait Base {
    /// Returns its size in blocks.
    fn blocks(&self) -> u64;
    /// Reads at most [`BASE_READ_BLOCKS`]. The caller retries after any error but [`Unrecovered`](weft_block::BlockError::Unrecovered).
    fn read(&self, range: LbaRange) -> Io<Bytes>;
    /// Returns a page of the blocks from `from` on that may have data, or `None` if it does not respond.
    fn allocated(&self, from: Lba) -> LocalBoxFuture<'static, Option<Changes>>;
}

/// Longest read of a [`Base`], in blocks.
pub const BASE_READ_BLOCKS: u64 = 128;

/// Limits the load of a rebuild. A step is the copy of one shard, or the scan of some rows for headers.
pub trait Pace {
    /// Completes when another step may start, and returns that time.
    fn start_step(&self) -> LocalBoxFuture<'_, Timestamp>;
    /// Ends the step that began at `started` and has written `bytes`. Called once for each step.
    fn end_step(&self, started: Timestamp, bytes: u64);
}

/// Why the metadata service did not do it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DirectoryError {
    /// The epoch is no longer the volume's: stop serving.
    #[error("epoch {epoch} is stale, the volume is at {current}")]
    Stale {
        /// The caller's.
        epoch: Epoch,
        /// The volume's.
        current: Epoch,
    },
    /// The root is not the one that was expected.
    #[error("root version {expected} expected, {current} found")]
    RootConflict {
        /// The caller's.
        expected: u64,
        /// The volume's.
        current: u64,
    },
    /// The band was freed, a column of it was replaced, or the attempt to rebuild it was given up: look again.
    #[error("band {band} has changed: it was freed, a column was replaced, or its rebuild was aborted")]
    BandChanged {
        /// Which.
        band: BandId,
    },
    /// No space for the purpose asked.
    #[error("no space left in the pool")]
    NoSpace,
    /// Fewer healthy failure domains than 1 + m.
    #[error("{available} failure domains available, {needed} needed")]
    TooFewDomains {
        /// Domains with space and in service.
        available: u32,
        /// 1 + m.
        needed: u32,
    },
    /// The volume is being deleted or does not exist.
    #[error("no such volume")]
    NoSuchVolume,
    /// No answer; the caller may repeat the same request.
    #[error("metadata service unreachable")]
    Unavailable,
}

/// Everything one engine is given.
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
