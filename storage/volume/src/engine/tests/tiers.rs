//! A volume with a mirror on fast drives before 4+2 on drives with an indirection unit of 64 KiB.

use std::time::Duration;

use weft_proto::band::{ChunkSize, Tier};
use weft_proto::compression::Compression;
use weft_proto::id::SnapshotId;
use weft_proto::media::Media;

use super::*;
use crate::testing::monitor::assert_clean;
use crate::testing::tiers::FIRST_FAST_DRIVE;

const GEOMETRY: Geometry = Geometry { k: 4, m: 2 };
const MIRROR: Geometry = Geometry { k: 1, m: 2 };

/// 32 MiB, which is eight bands.
const BLOCKS: u64 = 8192;

impl Fixture {
    /// Seven drives like `capacity`, and four fast ones of `fast_mib`.
    pub(super) fn tiered(capacity: &DriveSpec, fast_mib: u32, compression: Compression) -> Self {
        let world = World::new(68);
        add_drives(&world, 7, capacity);
        world.create_volume(VOLUME, 1024 * MIB, GEOMETRY);
        let settings = Settings {
            fast_tier: Some(world.add_fast_pool(VOLUME, MIRROR, 4, &DriveSpec::new(fast_mib, 0))),
            chunk_size_max: ChunkSize::Mib1,
            compression,
            ..small()
        };
        let fixture = Self::in_world(world, settings);
        fixture.set_reserve(3);
        fixture
    }

    /// Writes 64 random ones of the first `blocks`, `rounds` times. Returns how long the slowest round took.
    fn churn(&mut self, blocks: u64, rounds: usize) -> Duration {
        let round = |_| {
            let started = self.world.now();
            let writes = BTreeMap::from_iter((0..64).map(|_| (self.rng.below(blocks), self.fill(100..=700))));
            self.write_all(&Vec::from_iter(writes));
            self.world.state_pressure(&self.engine);
            self.world.now().since(started)
        };
        (0..rounds).map(round).max().unwrap_or_default()
    }

    /// Writes the first `blocks` in commands of 1 MiB, four at a time.
    pub(super) fn stream(&mut self, blocks: u64) {
        for first in (0..blocks).step_by(1024) {
            let fills = Vec::from_iter((first..first + 1024).map(|lba| (lba, self.fill(100..=700))));
            let writes = fills.chunks(256).map(|command| {
                let data = Vec::from_iter(command.iter().map(|(_, fill)| block(*fill)));
                self.engine.write(Lba(command[0].0), &data, Durability::Cached)
            });
            self.run(futures_util::future::try_join_all(writes.collect::<Vec<_>>()))
                .unwrap();
            self.model.extend(fills);
            self.world.state_pressure(&self.engine);
        }
    }

    /// Lets the time pass after which an idle volume empties its fast tier.
    pub(super) fn wait_until_drained(&self) {
        (0..11).for_each(|_| self.world.run_for(Duration::from_mins(1)).unwrap());
    }

    fn check_tiers(&self) {
        self.check_all();
        assert_eq!(self.world.wear_of(Tier::Capacity).unaligned_writes, 0);
        assert_clean(&self.world);
    }
}

fn qlc(size_mib: u32) -> DriveSpec {
    DriveSpec {
        media: Media::LARGE_QLC,
        ..DriveSpec::new(size_mib, 0)
    }
}

#[test]
fn capacity_drives_get_only_whole_units_from_destaging_compaction_takeovers_and_rebuilds() {
    for compression in [Compression::Off, Compression::Lz4] {
        let mut fixture = Fixture::tiered(&qlc(18), 12, compression);
        fixture.stream(BLOCKS);
        fixture.churn(BLOCKS, 250);
        let counters = &fixture.engine.0.counters;
        let destaged = counters.destaged.get();
        assert!(
            destaged > 5_000 && counters.compacted.get() > destaged + 1_000,
            "{destaged}"
        );
        fixture.fail_over();
        fixture.set_health(2, Health::Dead);
        let lost = fixture.lost_on(2);
        let rebuilt = lost
            .iter()
            .filter(|(band, column)| fixture.rebuild(band.id, *column).is_ok())
            .count();
        assert!(rebuilt > 2, "{rebuilt} of {}", lost.len());
        fixture.churn(BLOCKS, 30);
        fixture.set_health(3, Health::Dead);
        fixture.check_tiers();
    }
}

#[test]
fn large_writes_bypass_the_fast_tier() {
    let mut fixture = Fixture::tiered(&qlc(32), 12, Compression::Off);
    fixture.stream(2 * BLOCKS);
    let written = fixture.engine.tier_writes();
    assert_eq!(written.host_bytes, 64 * MIB);
    assert!(
        written.bypassed_bytes >= written.host_bytes * 95 / 100,
        "{written:?}"
    );
    assert!(
        written.capacity_bytes < written.host_bytes * 16 / 10,
        "{written:?}"
    );
    fixture.fail_over();
    fixture.check_tiers();
}

#[test]
fn data_that_is_overwritten_soon_stays_off_the_capacity_drives() {
    let mut fixture = Fixture::tiered(&qlc(32), 24, Compression::Off);
    fixture.churn(256, 400);
    let written = fixture.engine.tier_writes();
    assert!(
        written.host_bytes > 80 * MIB && written.capacity_bytes == 0,
        "{written:?}"
    );
    fixture.check_tiers();
}

#[test]
fn a_full_fast_tier_slows_hosts_and_fails_no_write() {
    let mut fixture = Fixture::tiered(&qlc(32), 16, Compression::Off);
    (1..=7).for_each(|drive| fixture.world.drive(DriveId(drive)).set_slowness(30));
    fixture.churn(BLOCKS, 100);
    let slowest = fixture.churn(BLOCKS, 200);
    assert!(fixture.engine.stats().write_delay > Duration::ZERO);
    assert!(slowest < Duration::from_millis(200), "{slowest:?}");

    // As if other volumes had taken all that hosts may take of the fast pool.
    fixture.set_reserve(15);
    let bypassed = fixture.engine.tier_writes().bypassed_bytes;
    fixture.churn(BLOCKS, 30);
    assert!(fixture.engine.tier_writes().bypassed_bytes > bypassed);
    fixture.check_tiers();
}

#[test]
fn an_idle_volume_empties_the_fast_tier_and_keeps_its_snapshot() {
    let mut fixture = Fixture::tiered(&qlc(32), 24, Compression::Off);
    fixture.churn(BLOCKS, 30);
    let engine = fixture.engine.clone();
    let snapshot = SnapshotId(1);
    engine.cut_snapshot(snapshot).unwrap();
    fixture
        .run(async move { engine.complete_snapshot(snapshot).await })
        .unwrap();
    let frozen = fixture.model.clone();
    fixture.churn(BLOCKS, 30);
    assert!(fixture.engine.0.fast_bands().len() > 14);
    fixture.wait_until_drained();
    assert!(
        fixture.engine.0.fast_bands().len() <= 6,
        "{}",
        fixture.engine.0.fast_bands().len()
    );
    let device = fixture
        .engine
        .snapshot_device(snapshot, BLOCKS * BLOCK_BYTES as u64);
    for (lba, fill) in frozen {
        assert_eq!(
            fixture
                .run(device.read(LbaRange {
                    start: Lba(lba),
                    count: 1
                }))
                .unwrap(),
            block(fill)
        );
    }
    fixture.check_tiers();
}

#[test]
fn a_volume_survives_m_drives_of_each_pool() {
    let mut fixture = Fixture::tiered(&qlc(32), 16, Compression::Off);
    fixture.churn(BLOCKS, 100);
    fixture.world.drive(DriveId(1)).set_health(Health::Stalled);
    fixture.churn(BLOCKS, 50);
    for drive in [1, 2, FIRST_FAST_DRIVE] {
        fixture.set_health(drive, Health::Dead);
    }
    fixture.churn(BLOCKS, 100);
    fixture.fail_over();
    fixture.set_health(FIRST_FAST_DRIVE + 1, Health::Dead);
    fixture.check_tiers();
}

#[test]
fn a_crash_after_any_effect_of_a_destage_loses_nothing() {
    let destaging = || {
        let mut fixture = Fixture::tiered(&qlc(12), 12, Compression::Off);
        fixture.scatter(600, |lba| lba + 1);
        let pressure = weft_proto::space::Pressure {
            collect_percent: 50,
            ..Default::default()
        };
        fixture.engine.set_fast_pressure(pressure, false);
        fixture
    };
    let whole = destaging();
    let first = whole.world.effects();
    whole.world.run_for(Duration::from_millis(200)).unwrap();
    assert!(whole.engine.0.counters.destaged.get() > 400);
    for effect in first + 1..=whole.world.effects() {
        let mut fixture = destaging();
        fixture.world.crash_after(effect);
        assert!(fixture.world.run_for(Duration::from_millis(200)).is_err());
        fixture.world.go_on();
        fixture.fail_over();
        fixture.check_tiers();
    }
}

#[test]
fn a_volume_loses_its_fast_tier_and_gets_it_back_with_a_new_epoch() {
    let mut fixture = Fixture::tiered(&qlc(32), 16, Compression::Off);
    fixture.churn(BLOCKS, 60);
    let fast_tier = fixture.settings.fast_tier.take();
    fixture.fail_over();
    fixture.churn(BLOCKS, 20);
    assert!(fixture.world.wear_of(Tier::Capacity).unaligned_writes > 0);
    fixture.settings.fast_tier = fast_tier;
    fixture.move_over();
    let before = fixture.world.wear_of(Tier::Capacity);
    fixture.churn(BLOCKS, 100);
    let after = fixture.world.wear_of(Tier::Capacity);
    assert!(after.media_bytes > before.media_bytes && after.unaligned_writes == before.unaligned_writes);
    fixture.check_all();
    assert_clean(&fixture.world);
}

fn zoned(size_mib: u32, size: ChunkSize) -> DriveSpec {
    DriveSpec {
        media: Media::ZONED,
        zoned_size: Some(size),
        ..DriveSpec::new(size_mib, 0)
    }
}

impl Fixture {
    /// Checks that no write has lain beside a write pointer, and that no drive has had more than `open` chunks partly written.
    fn check_zones(&self, open: usize) {
        for counts in self
            .world
            .all_drives()
            .iter()
            .filter_map(|drive| drive.zone_counts())
        {
            assert!(
                (counts.refused, counts.gaps) == (0, 0) && counts.open_peak <= open,
                "{counts:?}"
            );
        }
        self.check_tiers();
    }
}

#[test]
fn zones_are_written_at_their_pointers_through_compaction_moves_outages_and_rebuilds() {
    for compression in [Compression::Off, Compression::Lz4] {
        let mut fixture = Fixture::tiered(&zoned(18, ChunkSize::Mib1), 12, compression);
        fixture.stream(BLOCKS);
        fixture.churn(BLOCKS, 250);
        let counters = &fixture.engine.0.counters;
        assert!(counters.compacted.get() > counters.destaged.get() + 1_000);
        fixture.move_over();
        fixture.churn(BLOCKS, 30);
        fixture.fail_over();
        for health in [Health::Dead, Health::Serving] {
            fixture.set_health(4, health);
            fixture.churn(BLOCKS, 30);
        }
        fixture.set_health(2, Health::Dead);
        let lost = fixture.lost_on(2);
        let rebuilt = lost
            .iter()
            .filter(|(band, column)| fixture.rebuild(band.id, *column).is_ok());
        assert!(rebuilt.count() > 2);
        fixture.churn(BLOCKS, 30);
        fixture.set_health(3, Health::Dead);
        fixture.check_zones(4);
    }
}

#[test]
fn a_chunk_of_a_gibibyte_is_written_recovered_scanned_rebuilt_and_relocated_beyond_row_65535() {
    const LARGE: u64 = 68 * 1024;
    let world = World::new(68);
    add_drives(&world, 3, &zoned(1 + 2048, ChunkSize::Gib1));
    world.create_volume(VOLUME, 1024 * MIB, Geometry { k: 1, m: 1 });
    let settings = Settings {
        fast_tier: Some(world.add_fast_pool(VOLUME, MIRROR, 3, &DriveSpec::new(64, 0))),
        ..Settings::default()
    };
    let mut fixture = Fixture::in_world(world, settings);
    // Only one block in 64 has contents of its own, which keeps the test small.
    let filler = block(1);
    for first in (0..LARGE).step_by(256) {
        let fills = BTreeMap::from_iter((first..first + 256).step_by(64).map(|lba| (lba, lba + 2)));
        let data = Vec::from_iter(
            (first..first + 256).map(|lba| fills.get(&lba).map_or(filler.clone(), |fill| block(*fill))),
        );
        fixture
            .run(fixture.engine.write(Lba(first), &data, Durability::Cached))
            .unwrap();
        let rest = Vec::from_iter(fills.keys().map(|lba| LbaRange {
            start: Lba(lba + 1),
            count: 63,
        }));
        fixture.run(fixture.engine.deallocate(rest)).unwrap();
        fixture.model.extend(fills);
    }
    fixture.fail_over();
    let core = Rc::clone(&fixture.engine.0);
    let band = core
        .bands
        .borrow()
        .values()
        .find(|band| band.is_zoned())
        .cloned()
        .unwrap();
    let (map, ids) = (Rc::clone(core.map()), [band.id].into());
    let residents = fixture
        .run(async move { map.residents(&ids).await })
        .unwrap()
        .unwrap();
    assert!(residents.iter().any(|(_, entry)| entry.row > 65_535));
    let chunk = band.chunk(0).unwrap();
    let device = core.deps.drives.device(chunk.drive).unwrap();
    let written = chunk.offset_mib..chunk.offset_mib + 320;
    let scan = crate::survey::scan(device, core.identity.cluster, core.identity.key, written);
    let found = fixture.run(scan).unwrap();
    let last_row = residents.iter().map(|(_, entry)| entry.row).max().unwrap();
    assert_eq!(Vec::from_iter(found.iter().map(|chunk| chunk.band)), [band.id]);
    assert!(found[0].rows > last_row, "the scan ends at row {}", found[0].rows);
    fixture.set_health(chunk.drive.0, Health::Dead);
    fixture.rebuild(band.id, 0).unwrap();
    fixture.move_over();
    fixture.check_all();
    let core = Rc::clone(&fixture.engine.0);
    let band = core.band(band.id).unwrap();
    let is_emptied = fixture.run(async move {
        let credit = crate::engine::compaction::Credit::NONE;
        crate::engine::compaction::relocate_band(&core, &band, credit)
            .await
            .unwrap()
            && core.map().residents(&[band.id].into()).await.unwrap().is_some()
            && crate::engine::compaction::mark_emptied(&core, &band)
    });
    assert!(is_emptied);
    fixture.check_zones(2);
}
