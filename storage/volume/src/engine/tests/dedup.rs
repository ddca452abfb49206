//! Passes of de-duplication, and a volume that follows them. The store is a second volume of the same world.

use std::cell::{Cell, RefCell};

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use weft_block::{Device, Io};
use weft_proto::dedup::STORE_BYTES;
use weft_proto::id::SnapshotId;

use super::*;
use crate::dedup::{BlockPage, Blocks, Duty, Outcome, Pass, StoreSnapshot, Version};
use crate::map::Changes;
use crate::seams::Base;

const STORE: VolumeId = VolumeId(8);
const GEOMETRY: Geometry = Geometry { k: 2, m: 1 };

/// Without memory, every sort goes through the store, and every page of changes is a pass over the map.
const DUTY: Duty<'static> = Duty {
    is_wanted: &|| true,
    memory_bytes: 0,
};

/// A block's fingerprint is its fill modulo `modulus`.
struct Local {
    engine: Engine,
    is_store: bool,
    is_readable: bool,
    modulus: u64,
}

impl Blocks for Local {
    fn list(&self, from: Lba) -> LocalBoxFuture<'static, Option<BlockPage>> {
        let engine = self.engine.clone();
        let is_store = self.is_store;
        async move {
            let page = if is_store {
                engine.list_store_blocks(from)
            } else {
                engine.list_blocks(from)
            };
            page.await.ok()
        }
        .boxed_local()
    }

    fn fingerprints(&self, versions: Vec<Version>) -> LocalBoxFuture<'static, Option<Vec<u64>>> {
        let modulus = self.modulus;
        let hash = move |block: &Bytes| {
            let hash = blake3::hash(block);
            u64::from_le_bytes(*hash.as_bytes().first_chunk().unwrap()) % modulus + 1
        };
        self.read(versions)
            .map(move |blocks| Some(blocks?.iter().map(hash).collect()))
            .boxed_local()
    }

    fn read(&self, versions: Vec<Version>) -> LocalBoxFuture<'static, Option<Vec<Bytes>>> {
        let engine = self.is_readable.then(|| self.engine.clone());
        async move {
            let blocks = engine?.read_versions(&versions).await.ok()?;
            Some(blocks.into_iter().map(Option::unwrap_or_default).collect())
        }
        .boxed_local()
    }
}

struct Reader(RefCell<Option<Device>>);

impl Base for Reader {
    fn blocks(&self) -> u64 {
        STORE_BYTES / BLOCK_BYTES as u64
    }

    fn read(&self, range: LbaRange) -> Io<Bytes> {
        let device = self.0.borrow();
        device
            .as_ref()
            .map_or(Io::ready(Err(BlockError::NotReady)), |device| device.read(range))
    }

    fn allocated(&self, _: Lba) -> LocalBoxFuture<'static, Option<Changes>> {
        unreachable!("a store is not flattened")
    }
}

struct Pool {
    member: Fixture,
    store: Engine,
    /// The snapshot of the last pass, which the member now refers to.
    snapshot: SnapshotId,
    reader: Rc<Reader>,
    modulus: u64,
    is_member_readable: bool,
}

impl Pool {
    fn new(modulus: u64) -> Self {
        let member = Fixture::new(3, 512, GEOMETRY, 256 * MIB);
        member.world.create_volume(STORE, STORE_BYTES, GEOMETRY);
        let owner = take_over(&member.world, STORE).expect("not stopped");
        Self {
            store: open(&member.world, &owner, &member.settings).expect("opens"),
            member,
            snapshot: SnapshotId(0),
            reader: Rc::new(Reader(RefCell::default())),
            modulus,
            is_member_readable: true,
        }
    }

    /// Writes `count` blocks from `start` on, whose fills `fill` returns for their index.
    fn fill(&mut self, start: u64, count: u64, fill: impl Fn(u64) -> u64) {
        for indexes in Vec::from_iter(0..count).chunks(256) {
            let fills = Vec::from_iter(indexes.iter().map(|index| fill(*index)));
            self.member.write(start + indexes[0], &fills).unwrap();
        }
    }

    /// Runs a pass, and has the member follow it.
    fn pass(&mut self) -> Outcome {
        let local = |engine: &Engine, is_store: bool| -> Rc<dyn Blocks> {
            let engine = engine.clone();
            let modulus = self.modulus;
            Rc::new(Local {
                engine,
                is_store,
                is_readable: is_store || self.is_member_readable,
                modulus,
            })
        };
        let own = local(&self.store, true);
        let members = [(VOLUME, local(&self.member.engine, false))].into();
        let store = self.store.clone();
        let outcome = self.member.run(async move {
            let pass = Pass {
                store: &store,
                own,
                members,
                duty: &DUTY,
                done_bytes: &Cell::new(0),
            };
            pass.run().await
        });
        self.follow();
        let outcome = outcome.unwrap();
        let estimate = self.store.stats().logical_bytes;
        assert!(
            estimate >= outcome.data_bytes * 3 / 4,
            "the store counts as {estimate} bytes"
        );
        outcome
    }

    /// Takes a snapshot of the store, moves the member to it, and deletes the former one.
    fn follow(&mut self) {
        let old = self.snapshot;
        let new = SnapshotId(old.0 + 1);
        self.snapshot = new;
        self.reader = Rc::new(Reader(Some(self.store.snapshot_device(new, STORE_BYTES)).into()));
        let reader = Rc::clone(&self.reader);
        let store = self.store.clone();
        let engine = self.member.engine.clone();
        let follow = async move {
            store.cut_snapshot(new)?;
            store.complete_snapshot(new).await?;
            let changes = |from| {
                let store = store.clone();
                async move { store.changes(Some(old), Some(new), from).await.ok() }.boxed_local()
            };
            let snapshot = StoreSnapshot {
                volume: STORE,
                snapshot: new,
                uuid: [new.0 as u8; 16],
            };
            assert!(engine.adopt_store(snapshot, reader, &changes, &DUTY).await?);
            engine.checkpoint().await?;
            store.delete_snapshot(old);
            engine.share_matches(&DUTY).await
        };
        assert_eq!(self.member.run(follow), Ok(true));
    }

    /// Returns the exact numbers of the member's own and of its shared blocks.
    fn count(&self) -> (usize, usize) {
        let engine = self.member.engine.clone();
        self.member.run(async move {
            let mut places = Vec::new();
            let mut next = Some(Lba(0));
            while let Some(from) = next {
                let page = engine.list_blocks(from).await.unwrap();
                places.extend(page.blocks.iter().map(|block| block.place));
                next = page.next;
            }
            let shared = places
                .iter()
                .filter(|place| matches!(place, crate::dedup::Place::Store(_)))
                .count();
            (places.len() - shared, shared)
        })
    }

    fn fail_over(&mut self) {
        self.member.fail_over();
        assert_eq!(
            self.member.engine.store().map(|store| store.snapshot),
            Some(self.snapshot)
        );
        self.member.engine.connect_store(Rc::clone(&self.reader) as _);
    }
}

#[test]
fn equal_blocks_at_any_offset_are_stored_once_and_hashed_once() {
    let mut pool = Pool::new(u64::MAX);
    for start in [0, 1501, 3007] {
        pool.fill(start, 1500, |index| index + 1);
    }
    pool.fill(5000, 100, |index| index + 10_000);
    let first = pool.pass();
    assert_eq!((first.data_bytes, first.hashed_blocks), (1500 * 4096, 4600));
    assert_eq!(pool.count(), (100, 4500));
    assert_eq!(pool.member.engine.stats().shared_bytes, 4500 * 4096);
    assert!(pool.member.engine.stats().stored_bytes < 200 * 4096);
    pool.fail_over();
    pool.member.check_all();

    // A single new copy finds its match in the store, whose own blocks are hashed now.
    pool.fill(6000, 10, |index| index + 1);
    assert_eq!(pool.pass().hashed_blocks, 1510);
    assert_eq!(pool.count(), (100, 4510));
    assert_eq!(pool.pass().hashed_blocks, 0);
    pool.member.check_all();

    pool.fill(0, 6010, |_| 0);
    assert_eq!(pool.pass().data_bytes, 0);
    pool.member.check_all();
}

#[test]
fn colliding_fingerprints_share_no_different_blocks() {
    let mut pool = Pool::new(4);
    pool.fill(0, 300, |index| index + 1);
    pool.pass();
    assert_eq!(
        pool.count(),
        (296, 4),
        "only the blocks that were copied are equal to their match"
    );
    pool.member.check_all();
}

#[test]
fn blocks_that_change_in_the_store_are_copied_back_in_every_layer() {
    let mut pool = Pool::new(u64::MAX);
    pool.fill(0, 400, |index| index % 200 + 1);
    pool.pass();
    let engine = pool.member.engine.clone();
    let kept = SnapshotId(1);
    engine.cut_snapshot(kept).unwrap();
    pool.member
        .run(async move { engine.complete_snapshot(kept).await })
        .unwrap();
    pool.fill(0, 200, |index| index + 1000);

    let wrong = [block(7), block(0), block(9)];
    pool.member
        .run(pool.store.write(Lba(20), &wrong, Durability::Durable))
        .unwrap();
    pool.follow();
    assert_eq!(pool.count(), (200 + 6, 400 - 6));
    pool.fail_over();
    pool.member.check_all();
    let range = LbaRange {
        start: Lba(0),
        count: 200,
    };
    let snapshot = pool
        .member
        .run(pool.member.engine.snapshot_device(kept, 256 * MIB).read(range));
    assert!(snapshot.unwrap() == Vec::from_iter((1..=200).map(block)).concat());
}

#[test]
fn a_read_waits_for_the_store_and_fails_on_wrong_bytes() {
    let mut pool = Pool::new(u64::MAX);
    pool.fill(0, 2, |_| 5);
    pool.pass();
    let device = pool.reader.0.take();
    let range = LbaRange {
        start: Lba(1),
        count: 1,
    };
    let read = pool.member.engine.read(range);
    let read = pool.member.world.start(pool.member.owner.incarnation, read);
    let env = Rc::clone(&pool.member.owner.seams.env);
    pool.member
        .run(env.sleep_until(env.now().after(std::time::Duration::from_secs(5))));
    assert!(!read.is_done());
    pool.reader.0.replace(device);
    pool.member.world.run_until(|| read.is_done()).unwrap();
    assert_eq!(read.take(), Some(Ok(block(5))));

    pool.member
        .run(pool.store.write(Lba(0), &[block(6)], Durability::Durable))
        .unwrap();
    pool.reader.0.replace(Some(Rc::new(pool.store.clone())));
    assert_eq!(
        pool.member.read(1, 1),
        Err(BlockError::Unrecovered { start: Lba(1) })
    );
}

#[test]
fn a_volume_that_leaves_needs_no_store() {
    let mut pool = Pool::new(u64::MAX);
    pool.member
        .engine
        .set_compression(weft_proto::compression::Compression::Lz4);
    pool.fill(0, 600, |index| index % 300 + 1);
    pool.pass();
    let engine = pool.member.engine.clone();
    assert_eq!(
        pool.member.run(async move { engine.leave_store(&DUTY).await }),
        Ok(true)
    );
    pool.member.checkpoint();
    pool.member.fail_over();
    assert_eq!((pool.member.engine.store(), pool.count()), (None, (600, 0)));
    pool.member.check_all();
}

#[test]
fn blocks_on_offline_drives_do_not_count_as_gone() {
    let mut pool = Pool::new(u64::MAX);
    pool.fill(0, 300, |index| index + 1);
    let engine = pool.member.engine.clone();
    let page = pool.member.run(async move { engine.list_blocks(Lba(0)).await });
    let versions = Vec::from_iter(page.unwrap().blocks.iter().map(|block| block.version));
    for drive in [DriveId(1), DriveId(2)] {
        pool.member.world.drive(drive).set_health(Health::Dead);
    }
    let engine = pool.member.engine.clone();
    let read = pool
        .member
        .run(async move { engine.read_versions(&versions).await });
    assert!(
        matches!(read, Err(VolumeError::TooManyMissing { .. })),
        "{:?}",
        read.err()
    );
}

#[test]
fn a_volume_that_cannot_be_read_counts_as_absent() {
    let mut pool = Pool::new(u64::MAX);
    pool.fill(0, 600, |index| index % 300 + 1);
    pool.is_member_readable = false;
    assert_eq!(pool.pass().absent_volumes, 1);
    assert_eq!(pool.count(), (600, 0));
    pool.is_member_readable = true;
    assert_eq!(pool.pass().absent_volumes, 0);
    assert_eq!(pool.count(), (0, 600));
}

#[test]
fn shared_blocks_count_although_the_sample_of_a_trim_takes_all_for_dead() {
    let mut pool = Pool::new(u64::MAX);
    // A large run, with which the next checkpoint does not merge its own.
    pool.fill(0, 2000, |index| index + 10);
    pool.fill(2000, 600, |_| 5);
    pool.pass();
    // Its first block is shared, and stands for 900 others.
    let trimmed = LbaRange {
        start: Lba(2500),
        count: 60_000,
    };
    let engine = pool.member.engine.clone();
    let (estimate, shared_bytes) = pool.member.run(async move {
        engine.deallocate(vec![trimmed]).await.unwrap();
        engine.checkpoint().await.unwrap();
        (engine.0.map().shared_blocks(), engine.stats().shared_bytes)
    });
    assert_eq!(pool.count(), (2000, 500));
    assert_eq!(estimate, 0, "the sample has to err for this test");
    assert_ne!(shared_bytes, 0);
}

#[test]
fn shared_bytes_become_exact_after_a_large_trim() {
    let mut pool = Pool::new(u64::MAX);
    for start in [1, 60_000] {
        pool.fill(start, 1000, |index| index + 1);
    }
    pool.pass();
    assert_eq!(pool.count(), (0, 2000));
    let member = &pool.member;
    member.engine.set_pressure(weft_proto::space::Pressure::default());
    let trimmed = LbaRange {
        start: Lba(0),
        count: 50_000,
    };
    member.run(member.engine.deallocate(vec![trimmed])).unwrap();
    member.world.run_for(std::time::Duration::from_secs(6)).unwrap();
    assert_eq!(member.engine.stats().shared_bytes, 1000 * BLOCK_BYTES as u64);
}
