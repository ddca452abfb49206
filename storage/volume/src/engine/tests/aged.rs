//! What reads and relocations cost on a volume that has been overwritten at random.

use std::time::Duration;

use weft_proto::band::ChunkSize;
use weft_proto::compression::Compression;
use weft_proto::id::SnapshotId;

use super::*;
use crate::engine::compaction::{self, Credit};
use crate::map::MapSettings;
use crate::settings::GarbageMax;

const GEOMETRY: Geometry = Geometry { k: 4, m: 2 };

fn uncompacted() -> Settings {
    Settings {
        chunk_size_max: ChunkSize::Mib1,
        garbage_max: GarbageMax::always(1.0),
        ..small()
    }
}

impl Fixture {
    /// Writes each of the first `blocks` once, in random order and at depth 128.
    pub(super) fn scatter(&mut self, blocks: u64, fill: impl Fn(u64) -> u64) {
        let mut lbas = Vec::from_iter(0..blocks);
        lbas.sort_by_cached_key(|_| self.rng.next_u64());
        for batch in lbas.chunks(128) {
            self.write_all(&Vec::from_iter(batch.iter().map(|lba| (*lba, fill(*lba)))));
        }
    }

    /// Writes `depth` random ones of the first `blocks` at once.
    pub(super) fn write_at_random(&mut self, blocks: u64, depth: usize) {
        let mut writes = BTreeMap::new();
        while writes.len() < depth {
            writes.insert(self.rng.below(blocks), 1 + self.rng.below(1 << 40));
        }
        self.write_all(&Vec::from_iter(writes));
    }

    /// Reads the first `blocks` in commands of 128 KiB, lets the engine rest, and returns the reads that the drives
    /// executed for each command.
    fn read_in_order(&self, blocks: u64) -> u64 {
        let executed = || {
            self.world
                .all_drives()
                .iter()
                .map(|drive| drive.reads())
                .sum::<u64>()
        };
        let before = executed();
        (0..blocks).step_by(32).for_each(|lba| self.check(lba, 32));
        let reads = executed() - before;
        self.world.run_for(Duration::from_secs(3)).unwrap();
        reads.div_ceil(blocks / 32)
    }

    /// Returns the drive reads for each of a thousand random reads.
    fn reads_per_read(&mut self, blocks: u64) -> f64 {
        let before = self.engine.stats().drive_reads;
        for _ in 0..1000 {
            let lba = self.rng.below(blocks);
            self.check(lba, 1);
        }
        (self.engine.stats().drive_reads - before) as f64 / 1000.0
    }
}

#[test]
fn a_half_dead_band_is_relocated_with_a_read_for_ten_blocks() {
    let mut fixture = Fixture::with(6, 64, GEOMETRY, 64 * MIB, uncompacted());
    fixture.scatter(4096, |lba| lba + 1);
    let core = Rc::clone(&fixture.engine.0);
    let mut bands = Vec::from_iter(core.bands.borrow().values().cloned());
    bands.retain(|band| band.is_closed() && !band.is_padded() && !core.map().has_pages_in(band.id));
    (0..24).for_each(|_| fixture.write_at_random(4096, 128));
    fixture.checkpoint();
    fixture.world.run_for(Duration::from_secs(1)).unwrap();
    fixture.check_all();
    let before = fixture.engine.stats();
    fixture.run(async move {
        for band in &bands {
            assert!(
                compaction::relocate_band(&core, band, Credit::NONE)
                    .await
                    .unwrap()
            );
        }
    });
    let after = fixture.engine.stats();
    let moved = after.compacted_blocks - before.compacted_blocks;
    let reads = after.drive_reads - before.drive_reads;
    assert!(
        moved > 1000 && reads * 10 <= moved,
        "{reads} reads for {moved} blocks"
    );
    fixture.check_all();
    fixture.fail_over();
    fixture.check_all();
}

#[test]
fn a_read_that_misses_the_cache_reads_one_leaf_also_after_a_takeover() {
    const BLOCKS: u64 = 32_768;
    let settings = Settings {
        map: MapSettings {
            cache_bytes: 96 << 10,
            merge_fan_in: 16,
            ..MapSettings::default()
        },
        log_budget_bytes: 1024 * MIB,
        ..uncompacted()
    };
    let mut fixture = Fixture::with(6, 96, GEOMETRY, 128 * MIB, settings);
    fixture.scatter(BLOCKS, |lba| lba + 1);
    fixture.checkpoint();
    for _ in 0..6 {
        (0..16).for_each(|_| fixture.write_at_random(BLOCKS, 128));
        fixture.checkpoint();
    }
    assert!(fixture.engine.stats().map.runs >= 7);
    let reads = fixture.reads_per_read(BLOCKS);
    assert!(reads <= 2.1, "{reads} drive reads");
    assert!(fixture.engine.cached_bytes() <= 96 << 10);

    fixture.fail_over();
    fixture.reads_per_read(BLOCKS);
    let reads = fixture.reads_per_read(BLOCKS);
    assert!(
        reads <= 2.1,
        "{reads} drive reads without a write since the takeover"
    );

    fixture.engine.set_cache_limit(12 << 10);
    assert!(fixture.engine.cached_bytes() <= 12 << 10);
    fixture.check_all();
}

fn rewriting(compression: Compression) -> Fixture {
    let settings = Settings {
        rewrites_scanned: true,
        compression,
        ..uncompacted()
    };
    Fixture::with(6, 64, GEOMETRY, 16 * MIB, settings)
}

#[test]
fn a_range_that_is_scanned_repeatedly_is_put_in_order_once() {
    for compression in [Compression::Off, Compression::Lz4] {
        let mut fixture = rewriting(compression);
        fixture.scatter(4096, |lba| (100 + lba % 400) << RANDOM_WORDS_SHIFT | lba);
        assert!(fixture.read_in_order(2048) > 28);
        assert_eq!(fixture.engine.stats().defragmented_blocks, 0, "one scan");
        fixture.read_in_order(2048);
        for _ in 0..3 {
            let reads = fixture.read_in_order(2048);
            assert!(reads <= 4, "{reads} drive reads with {compression:?}");
        }
        assert_eq!(fixture.engine.stats().defragmented_blocks, 2048);
        fixture.fail_over();
        fixture.check_all();
        assert_eq!(fixture.world.violations(), [""; 0]);
    }
}

#[test]
fn a_rewrite_keeps_snapshots_and_takes_no_space_for_them() {
    let mut fixture = rewriting(Compression::Off);
    fixture.scatter(2048, |lba| lba + 1);
    let engine = fixture.engine.clone();
    engine.cut_snapshot(SnapshotId(1)).unwrap();
    fixture
        .run(async move { engine.complete_snapshot(SnapshotId(1)).await })
        .unwrap();
    fixture.write_at_random(2048, 128);
    (0..2).for_each(|_| _ = fixture.read_in_order(2048));
    assert!(fixture.read_in_order(2048) <= 4);
    fixture.world.run_for(Duration::from_secs(5)).unwrap();
    let stated = fixture.engine.stats().stored_bytes / BLOCK_BYTES as u64;
    assert!(
        (2048..2400).contains(&stated),
        "{stated} blocks of data are stated"
    );
    let engine = fixture.engine.clone();
    fixture
        .run(async move { crate::engine::checkpoint::merge_whole_map(&engine.0, || false).await })
        .unwrap();
    let blocks = fixture.engine.stats().live_bytes / BLOCK_BYTES as u64;
    assert!(
        (2048 + 128..2048 + 160).contains(&blocks),
        "{blocks} blocks, with the map"
    );
    let snapshot = fixture.engine.snapshot_device(SnapshotId(1), 16 * MIB);
    for lba in 0..2048 {
        let range = LbaRange {
            start: Lba(lba),
            count: 1,
        };
        assert!(
            fixture.run(snapshot.read(range)).unwrap() == block(lba + 1),
            "block {lba}"
        );
    }
}

#[test]
fn rewrites_wait_for_drives_and_space_and_keep_to_their_budget() {
    let mut fixture = rewriting(Compression::Off);
    let rewritten = |fixture: &Fixture| {
        (0..3).for_each(|_| _ = fixture.read_in_order(4096));
        fixture.engine.stats().defragmented_blocks
    };
    fixture.scatter(4096, |lba| lba + 1);
    fixture.set_health(2, Health::Dead);
    assert_eq!(rewritten(&fixture), 0);
    fixture.set_health(2, Health::Serving);
    fixture.engine.set_low_on_space(true);
    assert_eq!(rewritten(&fixture), 0);
    fixture.engine.set_low_on_space(false);
    assert_eq!(rewritten(&fixture), 4096);
    fixture.scatter(4096, |lba| lba + 2);
    assert_eq!(rewritten(&fixture), 4096 + 2048, "a rewrite and a day's share");
    (0..24 * 12).for_each(|_| fixture.world.run_for(Duration::from_mins(5)).unwrap());
    assert_eq!(rewritten(&fixture), 8192, "half in a day");
}

#[test]
fn the_overwritten_blocks_of_a_regular_scan_are_put_in_order_before_the_next_scan() {
    let mut fixture = rewriting(Compression::Off);
    let rewritten = |fixture: &Fixture| fixture.engine.stats().defragmented_blocks;
    fixture.scatter(4096, |lba| lba + 1);
    (0..2).for_each(|_| _ = fixture.read_in_order(4096));
    assert_eq!(rewritten(&fixture), 4096);
    (0..24 * 12).for_each(|_| fixture.world.run_for(Duration::from_mins(5)).unwrap());
    (0..7).for_each(|_| fixture.write_at_random(4096, 128));
    assert_eq!(rewritten(&fixture), 4096, "the host is busy");
    fixture.world.run_for(Duration::from_secs(10)).unwrap();
    let copies = rewritten(&fixture) - 4096;
    assert!((600..1000).contains(&copies), "{copies} copies for 896 writes");
    let reads = fixture.read_in_order(4096);
    assert!(reads <= 4, "{reads} drive reads for 128 KiB");
    assert_eq!(rewritten(&fixture), 4096 + copies);
    fixture.check_all();
}

#[test]
fn a_host_that_never_rests_gets_order_after_its_third_scan() {
    let mut fixture = rewriting(Compression::Off);
    fixture.scatter(4096, |lba| lba + 1);
    let after_scan = || {
        (0..4096).step_by(32).for_each(|lba| fixture.check(lba, 32));
        fixture.engine.stats().defragmented_blocks > 0
    };
    let [first, second, _, fourth] = [(); 4].map(|()| after_scan());
    assert_eq!([first, second, fourth], [false, false, true]);
}
