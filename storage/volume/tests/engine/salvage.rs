//! A volume that has lost more than m drives is salvaged: each block reads as it was written, or is listed and fails.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use weft_block::{BlockDevice as _, BlockError, Durability};
use weft_buffer::Bytes;
use weft_proto::band::{Band, Geometry};
use weft_proto::id::{BandId, ClusterId, DriveId, VolumeId};
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange};
use weft_volume::engine::{Engine, Loss, Opening, SalvageOrder, Scrubbed};
use weft_volume::entry::ColumnSet;
use weft_volume::format::header::HeaderKey;
use weft_volume::format::salvage::SalvageRecord;
use weft_volume::map::LOST_RANGES_MAX;
use weft_volume::settings::{Description, Settings, VolumeIdentity};
use weft_volume::sub_block::SubBlock;
use weft_volume::testing::World;
use weft_volume::testing::cluster::{Takeover, add_drives, take_over};
use weft_volume::testing::drive::{DriveSpec, Health};
use weft_volume::testing::rng::Rng;
use weft_volume::testing::world::InFlight;

const VOLUME: VolumeId = VolumeId(1);
const BLOCKS: u64 = 2048;

/// A block that starts with `version`. Version 0 is all zeroes.
fn block(version: u64) -> Bytes {
    Bytes::from(version.to_le_bytes().repeat(BLOCK_BYTES / 8))
}

fn range(start: u64, count: u64) -> LbaRange {
    LbaRange {
        start: Lba(start),
        count,
    }
}

/// One volume, its owner, and what its host knows.
struct Scene {
    world: Rc<World>,
    settings: Settings,
    owner: Takeover,
    engine: Engine,
    rng: Rng,
    versions: Vec<u64>,
    last_version: u64,
    /// The earlier versions of the blocks that were written after the last checkpoint.
    superseded: BTreeMap<u64, Vec<u64>>,
    dead: BTreeSet<DriveId>,
}

fn opening(owner: &Takeover, settings: &Settings) -> Opening {
    let identity = VolumeIdentity {
        cluster: ClusterId([9; 16]),
        key: HeaderKey([3; 32]),
        name: "v".into(),
    };
    let opening = Opening::new(
        owner.seams.clone(),
        settings.clone(),
        identity,
        owner.grant.clone(),
    );
    opening.describe(Description {
        name: "v".into(),
        record: Vec::new(),
    });
    opening
}

impl Scene {
    fn new(seed: u64, drives: u32, geometry: Geometry, caches_written: bool) -> Self {
        let world = World::new(seed);
        add_drives(&world, drives, &DriveSpec::new(256, 0));
        world.create_volume(VOLUME, BLOCKS * BLOCK_BYTES as u64, geometry);
        let mut settings = Settings::default();
        settings.map.caches_written = caches_written;
        let owner = take_over(&world, VOLUME).unwrap();
        let first = opening(&owner, &settings);
        let engine = world.block_on(owner.incarnation, async move { first.open().await });
        Self {
            engine: engine.unwrap().unwrap(),
            world,
            settings,
            owner,
            rng: Rng::new(seed),
            versions: vec![0; BLOCKS as usize],
            last_version: 0,
            superseded: BTreeMap::new(),
            dead: BTreeSet::new(),
        }
    }

    fn run<T: 'static>(&self, future: impl Future<Output = T> + 'static) -> T {
        self.world.block_on(self.owner.incarnation, future).unwrap()
    }

    fn set(&mut self, lba: u64, version: u64) {
        let former = std::mem::replace(&mut self.versions[lba as usize], version);
        self.superseded.entry(lba).or_default().push(former);
    }

    fn write(&mut self, start: u64, count: u64) {
        let mut data = Vec::new();
        for lba in start..start + count {
            self.last_version += 1;
            self.set(lba, self.last_version);
            data.push(block(self.last_version));
        }
        self.run(self.engine.write(Lba(start), &data, Durability::Cached))
            .unwrap();
    }

    fn trim(&mut self, start: u64, count: u64) {
        (start..start + count).for_each(|lba| self.set(lba, 0));
        self.run(self.engine.deallocate(vec![range(start, count)]))
            .unwrap();
    }

    /// Writes and trims at random below `end`, in stripes of all widths.
    fn churn(&mut self, commands: u32, end: u64) {
        for _ in 0..commands {
            let count = [1, 2, 9, 64][self.rng.index(4)];
            let start = self.rng.below(end - count);
            match self.rng.chance(1, 8) {
                true => self.trim(start, count),
                false => self.write(start, count),
            }
        }
    }

    fn checkpoint(&mut self) {
        let engine = self.engine.clone();
        self.run(async move { engine.checkpoint().await }).unwrap();
        self.superseded.clear();
    }

    fn kill(&mut self, drives: impl IntoIterator<Item = DriveId>) {
        for drive in drives {
            self.world.drive(drive).set_health(Health::Dead);
            self.dead.insert(drive);
        }
    }

    fn band(&self, is_wanted: impl Fn(&Band) -> bool) -> Band {
        self.world.bands_of(VOLUME).into_iter().find(is_wanted).unwrap()
    }

    fn crash_owner(&mut self) {
        self.world.crash(self.owner.incarnation, InFlight::Mixed);
        self.owner = take_over(&self.world, VOLUME).unwrap();
    }

    fn hand_over(&mut self) {
        let engine = self.engine.clone();
        let quiesced = self.run(async move { engine.quiesce().await }).unwrap();
        let epoch = self.engine.epoch();
        self.world
            .hand_over(VOLUME, epoch, quiesced.last, &quiesced.in_doubt)
            .unwrap();
        self.owner = take_over(&self.world, VOLUME).unwrap();
    }

    fn fail_over(&mut self) {
        self.crash_owner();
        let opening = opening(&self.owner, &self.settings);
        self.engine = self.run(async move { opening.open().await }).unwrap();
    }

    /// Returns what the salvage of the new owner's grant would lose, or `None` if the root is lost.
    fn preview(&self) -> Option<Loss> {
        let (opening, drives) = (opening(&self.owner, &self.settings), self.dead.clone());
        let effects = self.world.effects();
        let loss = self.run(async move {
            let result = opening.preview_salvage(drives).await;
            result.map_err(|error| assert!(opening.has_lost_root(&error), "{error}"))
        });
        assert_eq!(self.world.effects(), effects, "a preview writes nothing");
        loss.ok()
    }

    fn salvaging(&self, predecessor: Option<Engine>) -> Opening {
        let opening = opening(&self.owner, &self.settings);
        opening.salvage(SalvageOrder {
            request: 1,
            drives: self.dead.clone(),
            predecessor,
        });
        opening
    }

    fn salvage(&mut self, predecessor: Option<Engine>) {
        let opening = self.salvaging(predecessor);
        self.engine = self.run(async move { opening.open().await }).unwrap();
    }

    fn loss(&self) -> Loss {
        let engine = self.engine.clone();
        self.run(async move { engine.loss().await }).unwrap()
    }

    fn wait_for_evacuation(&self) {
        let is_dead = |band: &Band| {
            let lost = band
                .columns
                .iter()
                .filter(|chunk| self.dead.contains(&chunk.drive));
            lost.count() > usize::from(band.geometry.m)
        };
        while self.world.bands_of(VOLUME).iter().any(is_dead) {
            assert!(self.world.now().0 < 300_000_000_000, "dead bands stay");
            self.world.run_for(Duration::from_millis(100)).unwrap();
        }
    }

    /// Reads every block, checks it against what was written and what is listed, and returns those that fail.
    fn check(&mut self) -> BTreeSet<u64> {
        let (loss, seed) = (self.loss(), self.world.seed());
        let mut failed = BTreeSet::new();
        for lba in 0..BLOCKS {
            match self.run(self.engine.read(range(lba, 1))) {
                Ok(bytes) => {
                    let version = u64::from_le_bytes(bytes[..8].try_into().unwrap());
                    let is_older = self
                        .superseded
                        .get(&lba)
                        .is_some_and(|older| older.contains(&version));
                    let expected = &mut self.versions[lba as usize];
                    assert!(
                        version == *expected || loss.writes_vanished && is_older,
                        "seed {seed}: block {lba}"
                    );
                    assert!(bytes == block(version));
                    *expected = version;
                }
                Err(error) => {
                    assert_eq!(error, BlockError::Unrecovered { start: Lba(lba) }, "seed {seed}");
                    failed.insert(lba);
                }
            }
        }
        self.superseded.clear();
        let ranges = &loss.lost.ranges;
        let listed: BTreeSet<u64> = ranges
            .iter()
            .flat_map(|range| range.start.0..range.start.0 + range.count)
            .collect();
        assert_eq!(loss.lost.blocks, failed.len() as u64, "seed {seed}");
        assert!(
            ranges.len() <= LOST_RANGES_MAX && failed.is_subset(&listed),
            "seed {seed}"
        );
        assert!(ranges.len() == LOST_RANGES_MAX || failed == listed, "seed {seed}");
        assert_eq!(self.world.violations(), Vec::<String>::new(), "seed {seed}");
        failed
    }

    /// Checks that the salvaged volume keeps its lost blocks until they are written or trimmed, and no longer.
    fn check_life_after_salvage(&mut self) {
        let lost = self.check();
        // Before the dead bands are empty, and after.
        self.fail_over();
        self.wait_for_evacuation();
        assert_eq!(self.check(), lost);
        let good: Vec<u64> = (0..BLOCKS).filter(|lba| !lost.contains(lba)).collect();
        // Enough runs that the oldest one is merged, which drops zero records.
        for _ in 0..12 {
            for lba in good.iter().step_by(4) {
                self.trim(*lba, 1);
            }
            self.checkpoint();
        }
        self.hand_over();
        let next = opening(&self.owner, &self.settings);
        self.engine = self.run(async move { next.open().await }).unwrap();
        assert_eq!(self.check(), lost);
        for lba in &lost {
            match lba % 2 {
                0 => self.write(*lba, 1),
                _ => self.trim(*lba, 1),
            }
        }
        self.superseded.clear();
        self.fail_over();
        assert_eq!(self.check(), BTreeSet::new());
    }

    /// Fills a volume at random, and kills m + 1 drives of one of its bands.
    fn after_losses(seed: u64) -> Self {
        let (drives, k, m) = [(5, 2, 1), (9, 4, 2), (4, 1, 1), (4, 2, 0)][seed as usize % 4];
        let mut scene = Self::new(seed, drives, Geometry { k, m }, seed.is_multiple_of(3));
        for _ in 0..3 {
            scene.churn(50, BLOCKS);
            scene.checkpoint();
        }
        scene.churn(40, BLOCKS);
        let mut bands = scene.world.bands_of(VOLUME);
        let band = bands.swap_remove(scene.rng.index(bands.len()));
        scene.kill(band.columns[..=usize::from(m)].iter().map(|chunk| chunk.drive));
        scene
    }
}

#[test]
fn a_served_volume_is_salvaged_after_a_hand_over_and_no_write_vanishes() {
    let mut with_loss = 0;
    for seed in 0..12 {
        let mut scene = Scene::after_losses(seed);
        let (former, drives) = (scene.engine.clone(), scene.dead.clone());
        let preview = scene
            .run(async move { former.preview_salvage(&drives).await })
            .unwrap();
        scene.hand_over();
        scene.salvage(Some(scene.engine.clone()));
        let loss = scene.loss();
        assert_eq!(
            (&loss.lost, loss.writes_vanished),
            (&preview.lost, false),
            "seed {seed}"
        );
        with_loss += u32::from(loss.lost.blocks > 0);
        scene.check_life_after_salvage();
    }
    assert!(with_loss >= 8, "{with_loss}");
}

#[test]
fn a_blocked_takeover_is_salvaged_or_says_that_the_root_is_lost() {
    let (mut roots_lost, mut with_loss, mut vanished, mut complete) = (0, 0, 0, 0);
    for seed in 100..132 {
        let mut scene = Scene::after_losses(seed);
        scene.crash_owner();
        // The salvage must not wait for the drives that it gives up. Such a wait means that writes may have vanished.
        scene.world.set_awaits_unread(seed % 2 == 1);
        let Some(preview) = scene.preview() else {
            let (opening, effects) = (scene.salvaging(None), scene.world.effects());
            let has_lost_root = async move {
                opening
                    .open()
                    .await
                    .is_err_and(|error| opening.has_lost_root(&error))
            };
            assert!(scene.run(has_lost_root) && scene.world.effects() == effects);
            roots_lost += 1;
            continue;
        };
        scene.salvage(None);
        scene.world.set_awaits_unread(false);
        let loss = scene.loss();
        assert_eq!(
            (&loss.lost, loss.writes_vanished),
            (&preview.lost, preview.writes_vanished),
            "seed {seed}"
        );
        with_loss += u32::from(loss.lost.blocks > 0);
        vanished += u32::from(loss.writes_vanished);
        complete += u32::from(!loss.writes_vanished);
        scene.check_life_after_salvage();
        assert_eq!(scene.loss().writes_vanished, loss.writes_vanished);
    }
    let counts = [roots_lost, with_loss, vanished, complete];
    assert!(counts.iter().all(|count| *count > 0), "{counts:?}");
}

#[test]
fn a_salvage_that_is_interrupted_at_any_write_loses_no_more_when_it_is_repeated() {
    let is_suitable = |seed: &u64| {
        let mut scene = Scene::after_losses(*seed);
        scene.crash_owner();
        scene
            .preview()
            .is_some_and(|loss| loss.writes_vanished && loss.lost.blocks > 0)
    };
    let seed = (100..).step_by(4).find(is_suitable).unwrap();
    for effects in 1.. {
        let mut scene = Scene::after_losses(seed);
        scene.crash_owner();
        let preview = scene.preview().unwrap();
        let (opening, before) = (scene.salvaging(None), scene.owner.grant.root_version);
        scene.world.crash_after(scene.world.effects() + effects);
        let _ = scene
            .world
            .block_on(scene.owner.incarnation, async move { opening.open().await });
        scene.world.go_on();
        scene.crash_owner();
        if scene.owner.grant.root_version > before {
            return assert!(effects > 3);
        }
        scene.salvage(None);
        assert_eq!(scene.loss().lost, preview.lost, "after {effects} effects");
        scene.check();
    }
}

/// Returns a 1+1 volume whose first half is written, and which has lost the drives of its page map.
fn without_its_map(caches_written: bool) -> Scene {
    let mut scene = Scene::new(1, 8, Geometry { k: 1, m: 1 }, caches_written);
    for start in (0..BLOCKS / 2).step_by(64) {
        scene.write(start, 64);
    }
    scene.checkpoint();
    // The first band is the internal one.
    scene.kill(scene.band(|_| true).columns.iter().map(|chunk| chunk.drive));
    scene.write(100, 10);
    scene.trim(200, 10);
    scene.hand_over();
    scene.salvage(Some(scene.engine.clone()));
    scene
}

#[test]
fn a_lost_map_block_loses_all_that_it_covers_unless_a_newer_record_exists() {
    let mut scene = without_its_map(false);
    let expected = [range(0, 100), range(110, 90), range(210, BLOCKS - 210)];
    assert_eq!(scene.loss().lost.ranges, expected);
    scene.check_life_after_salvage();
}

#[test]
fn a_map_block_that_only_the_former_engine_has_in_its_cache_is_not_lost() {
    let lost = without_its_map(true).check();
    assert!(lost.len() < BLOCKS as usize / 2 && lost.last() < Some(&(BLOCKS / 2)));
}

/// Returns a full 2+1 volume, and a band of host data of which only column 0 is left.
fn with_one_column_left() -> (Scene, Band) {
    let mut scene = Scene::new(1, 6, Geometry { k: 2, m: 1 }, true);
    for start in (0..BLOCKS).step_by(64) {
        scene.write(start, 64);
    }
    scene.checkpoint();
    let usage = scene.engine.band_usage();
    let full = usage.iter().find(|usage| usage.sealed && usage.live_blocks > 400);
    let band = Band::clone(&full.unwrap().band);
    scene.kill(band.columns[1..].iter().map(|chunk| chunk.drive));
    (scene, band)
}

#[test]
fn a_surviving_block_whose_only_shard_is_damaged_joins_the_lost_ones() {
    let (mut scene, band) = with_one_column_left();
    let chunk = band.columns[0];
    let drive = scene.world.drive(chunk.drive);
    let first_row = chunk.row_byte_offset(0) / BLOCK_BYTES as u64;
    let holds_data = |row: &u64| {
        scene
            .versions
            .iter()
            .any(|version| drive.peek(*row) == block(*version))
    };
    drive.flip_bit((first_row..).find(holds_data).unwrap(), 77);
    let (former, drives) = (scene.engine.clone(), scene.dead.clone());
    let preview = scene
        .run(async move { former.preview_salvage(&drives).await })
        .unwrap();
    scene.hand_over();
    scene.salvage(Some(scene.engine.clone()));
    scene.wait_for_evacuation();
    assert_eq!(scene.check().len() as u64, preview.lost.blocks + 1);
}

#[test]
fn a_scrub_does_not_take_the_lost_columns_for_damage() {
    let (mut scene, band) = with_one_column_left();
    scene.hand_over();
    scene.salvage(Some(scene.engine.clone()));
    let engine = scene.engine.clone();
    let scrubbed = scene.run(async move { engine.scrub_band(band.id).await });
    assert_eq!(scrubbed, Ok(Scrubbed::default()));
    assert_eq!(scene.engine.take_drive_errors(), BTreeMap::new());
}

#[test]
fn a_write_of_512_byte_blocks_replaces_the_lost_blocks_that_it_covers_whole() {
    let (mut scene, _) = with_one_column_left();
    scene.hand_over();
    scene.salvage(Some(scene.engine.clone()));
    let ranges = scene.loss().lost.ranges;
    let lost = *ranges.iter().find(|range| range.start.0 > 0).unwrap();
    let device = SubBlock::new(Rc::new(scene.engine.clone()), Rc::clone(&scene.owner.seams.env));
    let part = device.write(
        Lba(lost.start.0 * 8),
        &[Bytes::from(vec![7; 512])],
        Durability::Cached,
    );
    assert!(matches!(scene.run(part), Err(BlockError::Unrecovered { .. })));

    let sectors = range(lost.start.0 * 8 - 1, lost.count * 8 + 2);
    let data = Bytes::from(vec![7; sectors.count as usize * 512]);
    scene
        .run(device.write(sectors.start, std::slice::from_ref(&data), Durability::Cached))
        .unwrap();
    assert!(scene.run(device.read(sectors)).unwrap() == data);
    let before = scene.run(device.read(range(sectors.start.0 - 7, 7))).unwrap();
    assert!(before == block(scene.versions[lost.start.0 as usize - 1])[..7 * 512]);
}

#[test]
fn the_roots_section_has_the_documented_bytes() {
    let bytes = [1, 0, 0, 0, 1, 0, 0, 0, 5, 1, 0, 0, 0, 0, 0, 0, 6, 0, 0, 0];
    let record = SalvageRecord {
        writes_vanished: true,
        dead_bands: vec![(BandId(261), ColumnSet::NONE.with(1).with(2))],
    };
    assert_eq!(record.encode(), bytes);
    assert_eq!(SalvageRecord::parse(&bytes), Some(record));
    assert!((0..bytes.len()).all(|end| SalvageRecord::parse(&bytes[..end]).is_none()));
    assert_eq!(SalvageRecord::parse(&[&bytes[..], &[0]].concat()), None);
    assert_eq!(SalvageRecord::parse(&[2, 0, 0, 0, 0, 0, 0, 0]), None);
}

#[test]
fn only_a_snapshot_from_before_the_lost_blocks_were_rewritten_has_lost_blocks() {
    let salvaged = |seed| {
        let mut scene = Scene::after_losses(seed);
        scene.crash_owner();
        scene.preview().filter(|loss| loss.lost.blocks > 0)?;
        scene.salvage(None);
        Some(scene)
    };
    let mut scene = (100..132).step_by(4).find_map(salvaged).unwrap();
    let snapshots = [1, 2].map(weft_proto::id::SnapshotId);
    for snapshot in snapshots {
        let engine = scene.engine.clone();
        engine.cut_snapshot(snapshot).unwrap();
        scene
            .run(async move { engine.complete_snapshot(snapshot).await })
            .unwrap();
        for start in (0..BLOCKS).step_by(64) {
            scene.write(start, 64);
        }
    }
    let has_lost = snapshots.map(|snapshot| {
        let engine = scene.engine.clone();
        scene.run(async move { engine.has_lost_blocks_in(snapshot).await })
    });
    assert_eq!(has_lost, [Ok(true), Ok(false)]);
}
