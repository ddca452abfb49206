//! Large reads of a volume that was written at random, on healthy drives and on faulty drives.

use weft_proto::compression::Compression;

use super::*;
use crate::map::Mapping;

const BLOCKS: u64 = 4096;

/// Returns a volume whose blocks were written in random order, and whose map is in memory.
fn scattered(compression: Compression) -> Fixture {
    let settings = Settings {
        rewrites_scanned: false,
        compression,
        ..small()
    };
    let mut fixture = Fixture::with(6, 128, Geometry { k: 4, m: 2 }, 64 * MIB, settings);
    fixture.scatter(BLOCKS, |lba| 200 << RANDOM_WORDS_SHIFT | lba);
    fixture.check_all();
    fixture
}

/// Returns the drive of `lba`, and the block's address on that drive.
pub(super) fn location(fixture: &Fixture, lba: u64) -> (DriveId, u64) {
    let core = Rc::clone(&fixture.engine.0);
    let Ok(Mapping::Data(entry)) = fixture.run(async move { core.map().lookup(Lba(lba)).await }) else {
        panic!("block {lba} was written");
    };
    let chunk = fixture
        .engine
        .0
        .band(entry.band)
        .unwrap()
        .chunk(entry.column)
        .unwrap();
    (chunk.drive, chunk.row_byte_offset(entry.row) / BLOCK_BYTES as u64)
}

#[test]
fn a_mib_of_scattered_blocks_takes_at_most_two_commands_for_each_drive() {
    for compression in [Compression::Off, Compression::Lz4] {
        let fixture = scattered(compression);
        let before = fixture.engine.stats().drive_reads;
        fixture.check(512, 256);
        let reads = fixture.engine.stats().drive_reads - before;
        assert!(reads <= 12, "{reads} reads with {compression:?}");
    }
}

#[test]
fn one_bad_block_among_gathered_blocks_is_the_only_block_that_is_repaired() {
    for is_medium_error in [false, true] {
        let fixture = scattered(Compression::Off);
        let (drive, block) = location(&fixture, 600);
        if is_medium_error {
            fixture.world.drive(drive).set_read_error(block);
        } else {
            fixture.world.drive(drive).flip_bit(block, 77);
        }
        fixture.check(512, 256);
        fixture.world.run_for(std::time::Duration::from_secs(1)).unwrap();
        let stats = fixture.engine.stats();
        assert_eq!(
            (stats.reconstructed, stats.repaired, stats.drives_suspected),
            (1, 1, 0)
        );
        assert_eq!(stats.checksum_mismatches, u64::from(!is_medium_error));
        assert_ne!(location(&fixture, 600), (drive, block));
    }
}

#[test]
fn gathered_blocks_are_served_around_a_drive_that_fails_or_hangs() {
    for compression in [Compression::Off, Compression::Lz4] {
        for health in [Health::Dead, Health::Stalled] {
            let fixture = scattered(compression);
            let (drive, _) = location(&fixture, 600);
            fixture.set_health(drive.0, health);
            fixture.check(512, 256);
            let stats = fixture.engine.stats();
            assert!(stats.reconstructed > 0);
            // A dead drive has no device, so no command fails.
            assert_eq!(stats.drives_suspected, u64::from(health == Health::Stalled));
            fixture.check_all();
        }
    }
}

#[test]
fn a_host_read_spans_the_gaps_that_overwrites_have_left() {
    let mut fixture = scattered(Compression::Off);
    fixture.write(512, &Vec::from_iter(1..=256)).unwrap();
    // The new blocks lie far apart, as after a day of random writes.
    let overwritten = Vec::from_iter((512..768).step_by(5));
    for lba in &overwritten {
        fixture.write_all(&Vec::from_iter(
            (1024..1064).chain([*lba]).map(|other| (other, *lba)),
        ));
    }
    let reads = || {
        (1..=6)
            .map(|drive| fixture.world.drive(DriveId(drive)).reads())
            .sum::<u64>()
    };
    fixture.world.run_for(std::time::Duration::from_secs(10)).unwrap();
    fixture.check(512, 256);
    let before = reads();
    fixture.check(512, 256);
    let reads = reads() - before;
    // Without spanning, each overwritten block and each run between two of them takes a read.
    assert!(reads <= overwritten.len() as u64 + 16, "{reads} reads");
}

#[test]
fn a_bad_sector_that_holds_only_garbage_delays_only_one_host_read() {
    let mut fixture = scattered(Compression::Off);
    let fills = Vec::from_iter(1..=256);
    fixture.write(512, &fills).unwrap();
    let overwritten = Vec::from_iter((512..768).step_by(2));
    let garbage = Vec::from_iter(overwritten.iter().map(|lba| location(&fixture, *lba)));
    fixture.write_all(&Vec::from_iter(overwritten.iter().map(|lba| (*lba, *lba))));
    for (drive, block) in garbage {
        fixture.world.drive(drive).set_read_error(block);
    }
    fixture.check(512, 256);
    let stats = fixture.engine.stats();
    assert_eq!(
        (stats.reconstructed, stats.repaired, stats.drives_suspected),
        (0, 0, 0)
    );
    let before = fixture.engine.stats().drive_reads;
    fixture.check(512, 256);
    let reads = fixture.engine.stats().drive_reads - before;
    assert!(reads <= 12, "{reads} reads, so a gathered read has failed");
}
