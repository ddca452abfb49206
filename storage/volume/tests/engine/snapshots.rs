//! Snapshots and clones against a model that keeps an image for each snapshot. Hosts write and trim while snapshots are
//! taken, deleted and reverted to, bands are relocated and rebuilt, a clone is flattened, and drives and owners die.
//! Every third seed is encrypted. `WEFT_SEEDS=0..1000` runs other seeds.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{LocalBoxFuture, join_all};
use weft_block::{BlockDevice as _, BlockError, Device, Durability, Io};
use weft_buffer::Bytes;
use weft_proto::id::{ClusterId, DriveId, IncarnationId, Sequence, SnapshotId};
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange};
use weft_volume::engine::{Engine, Opening, SalvageOrder};
use weft_volume::format::header::HeaderKey;
use weft_volume::map::Changes;
use weft_volume::seams::{Base, Cipher, Env};
use weft_volume::settings::{Description, GarbageMax, VolumeIdentity};
use weft_volume::testing::cluster::take_over;
use weft_volume::testing::drive::Health;
use weft_volume::testing::monitor::assert_clean;
use weft_volume::testing::rng::Rng;
use weft_volume::testing::world::{InFlight, Stopped};

use crate::common::{Fabric, Spec, VOLUME, seeds};

const BLOCKS: u64 = 256;
const HOSTS: u64 = 4;

/// A block that consists of `version`. Version 0 is all zeroes.
fn block(version: u64) -> Bytes {
    Bytes::from(version.to_le_bytes().repeat(BLOCK_BYTES / 8))
}

fn range(start: u64, count: u64) -> LbaRange {
    let start = Lba(start);
    LbaRange { start, count }
}

/// For each block, the versions that it may have: several after a write of unknown outcome.
type Image = Vec<Vec<u64>>;

/// A base in which two blocks of three have data. It is a little shorter than its clone, and fails a read now and then.
#[derive(Default)]
struct Golden(Cell<u64>);

impl Golden {
    fn version(lba: u64) -> u64 {
        u64::from(!lba.is_multiple_of(3) && lba < BLOCKS - 8) * (1 << 40 | lba)
    }
}

impl Base for Golden {
    fn blocks(&self) -> u64 {
        BLOCKS - 8
    }

    fn read(&self, range: LbaRange) -> Io<Bytes> {
        assert!(range.start.0 + range.count <= self.blocks());
        self.0.update(|reads| reads + 1);
        if self.0.get().is_multiple_of(199) {
            return Io::ready(Err(BlockError::NotReady));
        }
        let blocks = (range.start.0..).take(range.count as usize);
        let bytes: Vec<u8> = blocks
            .flat_map(|lba| block(Self::version(lba)).to_vec())
            .collect();
        Io::ready(Ok(bytes.into()))
    }

    fn allocated(&self, from: Lba) -> LocalBoxFuture<'static, Option<Changes>> {
        let end = self.blocks().min(from.0 + 100);
        Box::pin(std::future::ready(Some(Changes {
            ranges: (from.0 < end)
                .then(|| range(from.0, end - from.0))
                .into_iter()
                .collect(),
            next: (end < self.blocks()).then_some(Lba(end)),
        })))
    }
}

/// Stands in for a cipher: its output depends on the sequence.
struct Scrambler;

impl Cipher for Scrambler {
    fn encrypt(&self, sequence: Sequence, plain: &[u8], stored: &mut [u8]) {
        let pad = (sequence.counter * 31 + sequence.epoch.0 * 7) as u8 | 1;
        stored
            .iter_mut()
            .zip(plain)
            .for_each(|(stored, plain)| *stored = plain ^ pad);
    }

    fn decrypt(&self, sequence: Sequence, stored: &[u8], plain: &mut [u8]) {
        self.encrypt(sequence, stored, plain);
    }

    fn duplicate(&self) -> Option<Box<dyn Cipher + Send>> {
        Some(Box::new(Self))
    }
}

/// What hosts and the metadata service know.
#[derive(Default)]
struct Model {
    volume: Image,
    /// The snapshots that have been cut and not deleted.
    images: BTreeMap<SnapshotId, Image>,
    /// Those of them that were confirmed.
    ready: BTreeSet<SnapshotId>,
    /// The last revert that was asked for.
    revert: Option<(u64, SnapshotId)>,
    /// A flattening was confirmed, or the volume never had a base.
    is_flat: bool,
    counter: u64,
}

impl Model {
    fn next(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }
}

#[derive(Clone)]
struct Owner {
    incarnation: IncarnationId,
    env: Rc<dyn Env>,
    engine: Engine,
    model: Rc<RefCell<Model>>,
}

impl Owner {
    /// Writes or trims. No other command is in flight for these blocks.
    async fn change(&self, range: LbaRange, trims: bool) -> Result<(), BlockError> {
        let lbas = range.start.0 as usize..(range.start.0 + range.count) as usize;
        let version = if trims { 0 } else { self.model.borrow_mut().next() };
        self.model.borrow_mut().volume[lbas.clone()]
            .iter_mut()
            .for_each(|versions| versions.push(version));
        let data = vec![block(version); lbas.len()];
        match trims {
            true => self.engine.deallocate(vec![range]).await?,
            false => self.engine.write(range.start, &data, Durability::Durable).await?,
        }
        self.model.borrow_mut().volume[lbas].fill(vec![version]);
        Ok(())
    }

    /// Reads and compares. What was read once must be read from then on.
    async fn compare(&self, view: Option<SnapshotId>, range: LbaRange) -> Result<(), BlockError> {
        let device: Device = match view {
            Some(snapshot) => self.engine.snapshot_device(snapshot, BLOCKS * BLOCK_BYTES as u64),
            None => Rc::new(self.engine.clone()),
        };
        let bytes = device.read(range).await?;
        let model = &mut *self.model.borrow_mut();
        let Some(image) = view.map_or(Some(&mut model.volume), |snapshot| {
            model.images.get_mut(&snapshot)
        }) else {
            return Ok(());
        };
        for (lba, found) in (range.start.0..).zip(bytes.chunks(BLOCK_BYTES)) {
            let version = u64::from_le_bytes(found[..8].try_into().unwrap());
            let allowed = std::mem::replace(&mut image[lba as usize], vec![version]);
            assert!(
                allowed.contains(&version) && block(version) == found,
                "block {lba} of {view:?} is {version}, not one of {allowed:?}"
            );
        }
        Ok(())
    }

    async fn host(self, number: u64, mut rng: Rng) {
        let share = BLOCKS / HOSTS;
        loop {
            let count = 1 << rng.below(6);
            let own = range(number * share + rng.below(share - count + 1), count);
            let snapshot = self.any_snapshot(&mut rng);
            let result = match rng.below(10) {
                0..=4 => self.change(own, false).await,
                5 | 6 => self.change(own, true).await,
                7 => self.compare(None, own).await,
                _ => self.compare(snapshot, own).await,
            };
            match result {
                Ok(()) | Err(BlockError::CapacityExceeded | BlockError::NotReady) => {}
                Err(error) => panic!("{error}"),
            }
            self.pause(&mut rng, 500).await;
        }
    }

    async fn pause(&self, rng: &mut Rng, micros_max: u64) {
        let pause = Duration::from_micros(rng.between(1, micros_max));
        self.env.sleep_until(self.env.now().after(pause)).await;
    }

    fn any_snapshot(&self, rng: &mut Rng) -> Option<SnapshotId> {
        let ready = &self.model.borrow().ready;
        ready.iter().nth(rng.index(ready.len().max(1))).copied()
    }

    async fn take_snapshot(&self, hold: Option<&mut Rng>) -> SnapshotId {
        let snapshot = SnapshotId(self.model.borrow_mut().next());
        self.engine.cut_snapshot(snapshot).unwrap();
        let image = self.model.borrow().volume.clone();
        self.model.borrow_mut().images.insert(snapshot, image);
        if let Some(rng) = hold {
            let _hold = self.engine.hold_writes();
            self.pause(rng, 3000).await;
        }
        self.engine.complete_snapshot(snapshot).await.unwrap();
        self.model.borrow_mut().ready.insert(snapshot);
        snapshot
    }

    fn delete(&self, snapshot: SnapshotId) {
        let mut model = self.model.borrow_mut();
        model.ready.remove(&snapshot);
        model.images.remove(&snapshot);
        self.engine.delete_snapshot(snapshot);
    }

    async fn operator(self, mut rng: Rng) {
        loop {
            self.pause(&mut rng, 10_000).await;
            let count = self.model.borrow().ready.len() as u64;
            match self.any_snapshot(&mut rng) {
                Some(snapshot) if rng.below(8) < count => self.delete(snapshot),
                _ => drop(self.take_snapshot(rng.chance(1, 3).then_some(&mut rng)).await),
            }
        }
    }

    /// Does what the healer does, more often. Any of it may fail while a drive is offline.
    async fn healer(self, mut rng: Rng) {
        loop {
            self.pause(&mut rng, 5000).await;
            let bands = self.engine.band_usage();
            let band = &bands[rng.index(bands.len())].band;
            match rng.below(40) {
                0 if self.engine.flatten().await.is_ok() => self.model.borrow_mut().is_flat = true,
                1..=2 => drop(self.engine.rebuild(band.id, rng.below(3) as u8).await),
                3..=4 => drop(self.engine.scrub_band(band.id).await),
                5..=12 => self.engine.seal_bands(&BTreeSet::from([band.id])),
                _ => drop(self.engine.relocate(band.id).await),
            }
        }
    }

    /// Compares everything, and checks that the map lists every block in which two states differ.
    async fn verify(self) {
        let snapshots: Vec<SnapshotId> = self.model.borrow().ready.iter().copied().collect();
        let views: Vec<Option<SnapshotId>> = snapshots.iter().copied().map(Some).chain([None]).collect();
        for view in &views {
            let reads = (0..BLOCKS)
                .step_by(32)
                .map(|start| self.compare(*view, range(start, 32)));
            assert_eq!(
                join_all(reads).await.into_iter().find_map(Result::err),
                None,
                "{view:?}"
            );
        }
        for (since, until) in views
            .iter()
            .flat_map(|since| views.iter().map(move |until| (*since, *until)))
        {
            let (mut listed, mut from) = (BTreeSet::new(), Some(Lba(0)));
            while let Some(start) = from {
                let page = self.engine.changes(since, until, start).await.unwrap();
                listed.extend(
                    page.ranges
                        .iter()
                        .flat_map(|range| (range.start.0..).take(range.count as usize)),
                );
                from = page.next;
            }
            let model = self.model.borrow();
            let new = until.map_or(&model.volume, |snapshot| &model.images[&snapshot]);
            for lba in (0..BLOCKS).filter(|lba| !listed.contains(lba)) {
                let old = since.map_or(0, |snapshot| model.images[&snapshot][lba as usize][0]);
                assert_eq!(
                    new[lba as usize],
                    [old],
                    "block {lba} from {since:?} to {until:?}"
                );
            }
        }
        for since in views {
            for until in &snapshots {
                self.verify_differences(since, *until).await;
            }
        }
    }

    /// Applies the differences to a copy of `since`, or to garbage, and expects `until`.
    async fn verify_differences(&self, since: Option<SnapshotId>, until: SnapshotId) {
        let wanted = self.model.borrow().images[&until].clone();
        let garbage = || vec![vec![u64::MAX]; wanted.len()];
        let mut copy = since.map_or_else(garbage, |since| self.model.borrow().images[&since].clone());
        let blocks = |range: &LbaRange| (range.start.0 as usize..).take(range.count as usize);
        let mut from = Some(Lba(0));
        while let Some(start) = from {
            let page = self.engine.differences(since, until, start).await.unwrap();
            for lba in page.data.ranges.iter().flat_map(blocks) {
                copy[lba].clone_from(&wanted[lba]);
            }
            for lba in page.zeroes.iter().flat_map(blocks) {
                copy[lba] = vec![0];
            }
            from = page.data.next;
        }
        assert_eq!(copy, wanted, "from {since:?} to {until:?}");
    }
}

struct Scene {
    fabric: Fabric,
    model: Rc<RefCell<Model>>,
}

impl Scene {
    fn new(seed: u64, spec: Spec, is_clone: bool) -> Self {
        let version = |lba| vec![u64::from(is_clone) * Golden::version(lba)];
        let model = Model {
            volume: (0..spec.blocks).map(version).collect(),
            is_flat: !is_clone,
            ..Model::default()
        };
        Self {
            fabric: Fabric::new(seed, spec),
            model: Rc::new(RefCell::new(model)),
        }
    }

    /// Takes the volume over, and brings its snapshots in line with the model, as an owner does with the cluster map.
    fn open(&self, salvage: Option<SalvageOrder>) -> Result<Owner, Stopped> {
        let world = &self.fabric.world;
        let takeover = take_over(world, VOLUME)?;
        let identity = VolumeIdentity {
            cluster: ClusterId([7; 16]),
            key: HeaderKey([9; 32]),
            name: "v".into(),
        };
        let opening = Opening::new(
            takeover.seams,
            self.fabric.spec.settings.clone(),
            identity,
            takeover.grant,
        );
        opening.describe(Description {
            name: "v".into(),
            record: Vec::new(),
        });
        if !self.model.borrow().is_flat {
            opening.set_base(Rc::new(Golden::default()));
        }
        if let Some((request, snapshot)) = self.model.borrow().revert {
            opening.revert(request, snapshot);
        }
        let is_encrypted = world.seed() % 3 == 2;
        if is_encrypted {
            opening.encrypt();
        }
        salvage.into_iter().for_each(|order| opening.salvage(order));
        let engine = world
            .block_on(takeover.incarnation, async move { opening.open().await })?
            .unwrap();
        assert_eq!(engine.is_locked(), is_encrypted);
        if is_encrypted {
            assert_eq!(
                engine.read(range(0, 1)).take_ready().ok(),
                Some(Err(BlockError::NotReady))
            );
            engine.unlock(Rc::new(Scrambler));
        }
        let mut model = self.model.borrow_mut();
        let found = engine.snapshots();
        assert!(
            model.ready.iter().all(|snapshot| found.contains_key(snapshot)),
            "{found:?}"
        );
        model.images.retain(|snapshot, _| found.contains_key(snapshot));
        model.ready = model.images.keys().copied().collect();
        for snapshot in found.keys().filter(|snapshot| !model.ready.contains(snapshot)) {
            engine.delete_snapshot(*snapshot);
        }
        Ok(Owner {
            incarnation: takeover.incarnation,
            env: world.env(takeover.incarnation),
            engine,
            model: Rc::clone(&self.model),
        })
    }

    fn run<T: 'static, F: Future<Output = T> + 'static>(
        &self,
        owner: &Owner,
        work: impl FnOnce(Owner) -> F,
    ) -> T {
        self.fabric
            .world
            .block_on(owner.incarnation, work(owner.clone()))
            .unwrap()
    }

    fn idle(&self) {
        self.fabric.world.run_for(Duration::from_secs(30)).unwrap();
    }
}

fn spec(k: u8, m: u8) -> Spec {
    let mut spec = Spec::new(k, m, u32::from(k + m) + 1);
    (spec.blocks, spec.drive.size_mib) = (BLOCKS, 64);
    spec.metadata.reserve_mib = 8;
    spec.settings.log_budget_bytes = 1 << 20;
    spec.settings.garbage_max = GarbageMax::always(0.3);
    spec
}

#[test]
fn snapshots_never_change_whatever_happens_around_them() {
    for seed in seeds(0..8) {
        println!("seed {seed}");
        let (k, m) = if seed % 4 == 3 { (4, 2) } else { (2, 1) };
        let scene = Scene::new(seed, spec(k, m), seed % 2 == 1);
        let (world, mut rng) = (&scene.fabric.world, Rng::new(seed).fork(99));
        let offline = world.drive(DriveId(1));
        for round in 0..8 {
            let owner = scene.open(None).unwrap();
            scene.run(&owner, Owner::verify);
            for host in 0..HOSTS {
                drop(world.start(
                    owner.incarnation,
                    owner.clone().host(host, rng.fork(round * 10 + host)),
                ));
            }
            drop(world.start(
                owner.incarnation,
                owner.clone().operator(rng.fork(round * 10 + 8)),
            ));
            drop(world.start(owner.incarnation, owner.clone().healer(rng.fork(round * 10 + 9))));
            for is_last in [false, true] {
                world.crash_after(world.effects() + rng.between(1, 1500));
                assert!(world.run_until(|| false).is_err());
                world.go_on();
                if !is_last && round >= 5 {
                    offline.set_health(Health::Dead);
                }
            }
            scene.fabric.crash(InFlight::Mixed);
            if let Some(snapshot) = owner.any_snapshot(&mut rng).filter(|_| rng.chance(1, 3)) {
                let mut model = scene.model.borrow_mut();
                (model.revert, model.volume) =
                    (Some((model.next(), snapshot)), model.images[&snapshot].clone());
            }
            // The next owner may die before it serves.
            world.crash_after(world.effects() + rng.between(1, 30));
            drop(scene.open(None));
            world.go_on();
            scene.fabric.crash(InFlight::Mixed);
        }
        scene.run(&scene.open(None).unwrap(), Owner::verify);
        assert_clean(world);
    }
}

#[test]
fn a_snapshot_copies_nothing_and_returns_what_it_alone_holds_in_any_order() {
    for order in [[0, 1, 2], [1, 2, 0], [2, 0, 1]] {
        // An even seed, so that blocks are not compressed.
        let scene = Scene::new(2, spec(2, 1), false);
        let owner = scene.open(None).unwrap();
        let snapshots = scene.run(&owner, |owner| async move {
            let mut snapshots = Vec::new();
            for count in [BLOCKS, 100, 40] {
                owner.change(range(0, count), false).await.unwrap();
                snapshots.push(owner.take_snapshot(None).await);
            }
            owner.change(range(30, 20), true).await.unwrap();
            snapshots
        });
        assert_eq!(owner.engine.stats().drive_copy_bytes, 0);
        let exclusive = |snapshot| {
            scene.run(&owner, |owner| async move {
                owner.engine.exclusive_bytes(snapshot).await.unwrap() / 4096
            })
        };
        assert_eq!(
            snapshots.iter().copied().map(exclusive).collect::<Vec<_>>(),
            [100, 40, 10]
        );
        let host_blocks = || {
            scene.run(
                &owner,
                |owner| async move { owner.engine.checkpoint().await.unwrap() },
            );
            scene.idle();
            let stats = owner.engine.stats();
            stats.live_bytes / 4096 - stats.map.run_blocks
        };
        for index in order {
            let (before, alone) = (host_blocks(), exclusive(snapshots[index]));
            owner.delete(snapshots[index]);
            assert_eq!(host_blocks(), before - alone, "snapshot {index} of {order:?}");
            scene.run(&owner, Owner::verify);
        }
        assert_eq!(host_blocks(), BLOCKS - 20);
    }
}

#[test]
#[ignore = ".ci/full slow"]
fn a_pool_that_snapshots_have_filled_takes_writes_again_when_they_are_deleted() {
    let mut spec = spec(2, 1);
    (spec.drive.size_mib, spec.metadata.reserve_mib) = (12, 3);
    let scene = Scene::new(1, spec, false);
    let owner = scene.open(None).unwrap();
    scene.run(&owner, |owner| async move {
        let mut snapshots = Vec::new();
        while owner.change(range(0, BLOCKS), false).await != Err(BlockError::CapacityExceeded) {
            snapshots.push(owner.take_snapshot(None).await);
        }
        assert!(snapshots.len() >= 8, "{snapshots:?}");
        owner.clone().verify().await;
        snapshots
            .iter()
            .step_by(2)
            .for_each(|snapshot| owner.delete(*snapshot));
        owner.engine.checkpoint().await.unwrap();
        for _ in 0..8 {
            owner.change(range(0, BLOCKS), false).await.unwrap();
        }
        owner.verify().await;
    });
}

#[test]
fn a_revert_returns_the_space_of_what_it_undoes_and_happens_once() {
    let scene = Scene::new(1, spec(2, 1), false);
    let owner = scene.open(None).unwrap();
    let snapshot = scene.run(&owner, |owner| async move {
        owner.change(range(0, 10), false).await.unwrap();
        let snapshot = owner.take_snapshot(None).await;
        owner.change(range(0, BLOCKS), false).await.unwrap();
        owner.engine.checkpoint().await.unwrap();
        snapshot
    });
    let image = scene.model.borrow().images[&snapshot].clone();
    scene.model.borrow_mut().volume = image;
    scene.model.borrow_mut().revert = Some((7, snapshot));
    for written in [15, 20] {
        scene.fabric.crash(InFlight::Lost);
        let owner = scene.open(None).unwrap();
        scene.run(&owner, |owner| async move {
            owner.change(range(written, 5), false).await.unwrap()
        });
        scene.run(&owner, Owner::verify);
        scene.idle();
        let stats = owner.engine.stats();
        assert_eq!(
            (
                owner.engine.reverted(),
                stats.live_bytes / 4096 - stats.map.run_blocks
            ),
            (7, written)
        );
    }
}

#[test]
fn a_clone_without_its_base_waits_and_a_flattened_one_needs_none() {
    let scene = Scene::new(1, spec(2, 1), true);
    let owner = scene.open(None).unwrap();
    scene.run(&owner, |owner| async move {
        owner.change(range(0, 8), true).await.unwrap();
        owner.take_snapshot(None).await;
        owner.change(range(4, 8), false).await.unwrap();
    });
    scene.fabric.crash(InFlight::Lost);
    scene.model.borrow_mut().is_flat = true;
    let owner = scene.open(None).unwrap();
    let waiting = scene
        .fabric
        .world
        .start(owner.incarnation, owner.engine.read(range(20, 1)));
    scene.run(&owner, |owner| async move {
        owner.compare(None, range(0, 12)).await.unwrap();
        owner.engine.flatten().await.unwrap_err();
        assert_eq!(
            owner.engine.flatten_obstacle(),
            None,
            "the base may only be failing over"
        );
        owner
            .env
            .sleep_until(owner.env.now().after(Duration::from_secs(10)))
            .await;
        owner.engine.flatten().await.unwrap_err();
        let obstacle = owner.engine.flatten_obstacle().unwrap();
        assert!(obstacle.contains("base does not respond"), "{obstacle}");
    });
    scene.idle();
    assert!(!waiting.is_done());
    for is_flat in [false, true] {
        scene.fabric.crash(InFlight::Lost);
        scene.model.borrow_mut().is_flat = is_flat;
        let owner = scene.open(None).unwrap();
        assert_eq!(owner.engine.has_base(), !is_flat);
        scene.run(&owner, |owner| async move {
            while owner.engine.flatten().await.is_err() {}
        });
        assert_eq!(owner.engine.flatten_obstacle(), None);
        scene.run(&owner, Owner::verify);
    }
}

#[test]
fn a_salvage_marks_the_lost_blocks_of_a_snapshot_and_spares_their_later_versions() {
    let mut spec = Spec::new(2, 1, 6);
    (spec.blocks, spec.drive.size_mib) = (BLOCKS, 64);
    let scene = Scene::new(1, spec, false);
    let owner = scene.open(None).unwrap();
    scene.run(&owner, |owner| async move {
        owner.change(range(0, BLOCKS), false).await.unwrap()
    });
    let bands = owner.engine.band_usage();
    let band = &bands.iter().max_by_key(|band| band.live_blocks).unwrap().band;
    let drives: BTreeSet<DriveId> = band.columns.iter().map(|chunk| chunk.drive).collect();
    // Everything else goes to the other drives.
    drives
        .iter()
        .for_each(|drive| scene.fabric.world.drive(*drive).set_health(Health::Dead));
    let snapshot = scene.run(&owner, |owner| async move {
        let snapshot = owner.take_snapshot(None).await;
        owner.change(range(0, 100), false).await.unwrap();
        snapshot
    });
    let quiesced = scene.run(
        &owner,
        |owner| async move { owner.engine.quiesce().await.unwrap() },
    );
    let world = &scene.fabric.world;
    world
        .hand_over(VOLUME, owner.engine.epoch(), quiesced.last, &quiesced.in_doubt)
        .unwrap();
    let order = SalvageOrder {
        request: 1,
        drives,
        predecessor: None,
    };
    let owner = scene.open(Some(order)).unwrap();
    for is_deleted in [false, true] {
        scene.idle();
        scene.run(&owner, |owner| async move {
            assert_eq!(
                owner.engine.loss().await.unwrap().lost.ranges,
                [range(100, BLOCKS - 100)]
            );
            owner.compare(None, range(0, 100)).await.unwrap();
            let old = owner.compare(Some(snapshot), range(0, 1)).await;
            assert_eq!(
                matches!(old, Err(BlockError::Unrecovered { .. })),
                !is_deleted,
                "{old:?}"
            );
            owner.delete(snapshot);
        });
    }
}
