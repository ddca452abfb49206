//! A tiered volume on rotating drives, with a read cache.

use std::time::Duration;

use weft_block::Device;
use weft_block::memory::MemoryDrive;
use weft_proto::compression::Compression;
use weft_proto::media::Media;

use super::*;

const BLOCKS: u64 = 4096;

/// Returns a volume whose blocks are on the rotating drives, and the device of its cache.
fn cached(compression: Compression, cache_mib: u64) -> (Fixture, Device) {
    let hdd = DriveSpec {
        media: Media::HDD,
        latency_us: (4_000, 12_000),
        ..DriveSpec::new(32, 0)
    };
    let mut fixture = Fixture::tiered(&hdd, 40, compression);
    fixture.stream(BLOCKS);
    assert_eq!(fixture.engine.tier_writes().bypassed_bytes, 0);
    fixture.wait_until_drained();
    fixture.world.crash(fixture.owner.incarnation, InFlight::Lost);
    fixture.owner = take_over(&fixture.world, VOLUME).unwrap();
    let device = MemoryDrive::device(cache_mib * MIB);
    let cache = fixture.owner.add_read_cache(device.clone());
    assert!(cache.index_bytes() as u64 <= cache_mib * MIB / 2048);
    fixture.engine = open(&fixture.world, &fixture.owner, &fixture.settings).unwrap();
    (fixture, device)
}

impl Fixture {
    /// Reads random blocks, and returns the share of hits in per cent.
    fn hit_percent(&mut self, blocks: u64, reads: u64) -> u64 {
        let (hits, misses) = self.engine.cache_hits_and_misses();
        for _ in 0..reads {
            let lba = self.rng.below(blocks - 2);
            self.check(lba, 1 + lba % 3);
        }
        let after = self.engine.cache_hits_and_misses();
        (after.0 - hits) * 100 / (after.0 - hits + after.1 - misses)
    }
}

#[test]
fn a_working_set_within_the_cache_is_read_from_it() {
    for compression in [Compression::Off, Compression::Lz4] {
        let (mut fixture, _) = cached(compression, 24);
        assert!(fixture.hit_percent(BLOCKS, 100) < 50);
        fixture.hit_percent(BLOCKS, 2_000);
        assert!(fixture.hit_percent(BLOCKS, 500) >= 98);
        assert!(fixture.engine.slow_drives().is_empty());
        fixture.write(7, &[9, 9, 9]).unwrap();
        fixture.check_all();
    }
}

#[test]
fn a_scan_does_not_displace_the_working_set() {
    let (mut fixture, _) = cached(Compression::Off, 4);
    fixture.hit_percent(512, 500);
    fixture.check_all();
    assert!(fixture.hit_percent(512, 100) >= 98);
}

#[test]
fn a_damaged_cache_costs_only_time_and_counts_against_no_drive() {
    let (mut fixture, device) = cached(Compression::Off, 24);
    fixture.hit_percent(BLOCKS, 2_000);
    for lba in (0..device.info().blocks).step_by(2) {
        fixture
            .run(device.write(Lba(lba), &[block(lba + 1)], Durability::Cached))
            .unwrap();
    }
    assert!(fixture.hit_percent(BLOCKS, 100) < 60);
    fixture.hit_percent(BLOCKS, 3_000);
    assert!(fixture.hit_percent(BLOCKS, 200) >= 95);
    assert_eq!(fixture.engine.take_drive_errors(), BTreeMap::new());
    assert_eq!(fixture.engine.0.counters.mismatches.get(), 0);
}

#[test]
fn a_cache_drive_that_hangs_or_dies_is_left_alone() {
    for health in [Health::Stalled, Health::Dead] {
        let (mut fixture, _) = cached(Compression::Off, 24);
        let drive = fixture.world.add_drive(DriveId(999), DriveSpec::new(8, 0));
        fixture.world.crash(fixture.owner.incarnation, InFlight::Lost);
        fixture.owner = take_over(&fixture.world, VOLUME).unwrap();
        fixture
            .owner
            .add_read_cache(drive.handle(fixture.owner.incarnation));
        fixture.engine = open(&fixture.world, &fixture.owner, &fixture.settings).unwrap();
        fixture.hit_percent(512, 300);
        drive.set_health(health);
        let started = fixture.world.now();
        (0..100).for_each(|lba| fixture.check(lba * 5, 1));
        assert!(fixture.world.now().since(started) < Duration::from_secs(2));
        drive.set_health(Health::Serving);
        fixture.world.run_for(Duration::from_secs(11)).unwrap();
        assert!(fixture.hit_percent(512, 100) >= 90);
    }
}
