//! What an engine needs from outside, so that its instructions can be counted: a clock that stands still, tasks without
//! a runtime, devices that never wait, and a directory in memory that never reuses a chunk.

use std::cell::RefCell;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::StreamExt as _;
use futures_util::future::{LocalBoxFuture, pending};
use futures_util::stream::FuturesUnordered;
use weft_block::memory::MemoryDrive;
use weft_buffer::PooledFuture;
use weft_proto::band::{BandPurpose, ChunkSize, EpochGrant, Geometry};
use weft_proto::id::{ClusterId, DriveId, VolumeId};
use weft_proto::units::MIB;
use weft_volume::engine::Engine;
use weft_volume::format::header::HeaderKey;
use weft_volume::memory_directory::{ChunkAllocator, MemoryDirectory};
use weft_volume::scheduler::Scheduler;
use weft_volume::seams::{Directory, Drives, Env, Lease, Seams, Timestamp};
use weft_volume::settings::{GarbageMax, Settings, VolumeIdentity};

const GEOMETRY: Geometry = Geometry { k: 4, m: 2 };

/// Of each device: for all the writes of a benchmark.
const DEVICE_BYTES: u64 = 256 * MIB;

/// The engine's clock, executor and lease, with its directory.
pub(crate) struct World {
    directory: Rc<MemoryDirectory<BumpAllocator>>,
    tasks: RefCell<FuturesUnordered<LocalBoxFuture<'static, ()>>>,
    spawned: RefCell<Vec<LocalBoxFuture<'static, ()>>>,
    scheduler: Rc<Scheduler>,
}

impl World {
    pub(crate) fn new() -> Rc<Self> {
        let devices = (0..GEOMETRY.n()).map(|_| MemoryDrive::device(DEVICE_BYTES));
        // The first MiB of each device is reserved for the label.
        let allocator = BumpAllocator { next_mib: 1 };
        Rc::new(Self {
            directory: Rc::new(MemoryDirectory::new(GEOMETRY, devices.collect(), allocator)),
            tasks: RefCell::default(),
            spawned: RefCell::default(),
            scheduler: Rc::default(),
        })
    }

    /// A new volume.
    pub(crate) fn open(self: &Rc<Self>, size_bytes: u64) -> Engine {
        let seams = Seams {
            env: Rc::clone(self) as Rc<dyn Env>,
            drives: Rc::clone(&self.directory) as Rc<dyn Drives>,
            lease: Rc::clone(self) as Rc<dyn Lease>,
            directory: Rc::clone(&self.directory) as Rc<dyn Directory>,
        };
        let identity = VolumeIdentity {
            cluster: ClusterId([7; 16]),
            key: HeaderKey([9; 32]),
            name: "bench".into(),
        };
        let grant = EpochGrant::first(VolumeId(1), size_bytes, GEOMETRY);
        // No checkpoint and no compaction comes in between: one write is like the next.
        let settings = Settings {
            log_budget_bytes: u64::MAX,
            garbage_max: GarbageMax::always(1.0),
            ..Settings::default()
        };
        self.run(Engine::open(seams, settings, identity, grant)).unwrap()
    }

    /// Runs `future` to its end, and every task as far as it gets.
    pub(crate) fn run<T>(&self, future: impl Future<Output = T>) -> T {
        let woken = Arc::new(Woken(AtomicBool::new(true)));
        let waker = Waker::from(Arc::clone(&woken));
        let mut context = Context::from_waker(&waker);
        let mut future = pin!(future);
        loop {
            if let Poll::Ready(output) = future.as_mut().poll(&mut context) {
                return output;
            }
            let spawned = self.spawned.take();
            let went_on = woken.0.swap(false, Ordering::Relaxed) || !spawned.is_empty();
            assert!(went_on, "everything waits for something that does not come");
            let mut tasks = self.tasks.borrow_mut();
            tasks.extend(spawned);
            while let Poll::Ready(Some(())) = tasks.poll_next_unpin(&mut context) {}
        }
    }
}

/// Whether a task has been woken.
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Env for World {
    fn now(&self) -> Timestamp {
        Timestamp(1 << 40)
    }

    fn sleep_until(&self, _: Timestamp) -> PooledFuture<()> {
        PooledFuture::new(pending())
    }

    fn spawn(&self, task: LocalBoxFuture<'static, ()>) {
        self.spawned.borrow_mut().push(task);
    }

    fn scheduler(&self) -> Rc<Scheduler> {
        Rc::clone(&self.scheduler)
    }

    fn random_u64(&self) -> u64 {
        4
    }
}

impl Lease for World {
    fn confirmed_at(&self, _: DriveId) -> Option<Timestamp> {
        Some(self.now())
    }
}

/// Allocates chunks in ascending order and never reuses one, so that every write goes to untouched memory.
struct BumpAllocator {
    next_mib: u32,
}

impl ChunkAllocator for BumpAllocator {
    fn allocate(&mut self, size: ChunkSize, _: BandPurpose) -> Option<u32> {
        let end_mib = self.next_mib + size.mib();
        (u64::from(end_mib) * MIB <= DEVICE_BYTES).then(|| std::mem::replace(&mut self.next_mib, end_mib))
    }

    fn release(&mut self, _: u32, _: ChunkSize) {}
}
