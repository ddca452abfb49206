//! Damage that no host has met: scrub finds and repairs it, and compaction loses nothing beside it.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use weft_proto::band::ChunkSize;
use weft_proto::id::BandId;

use super::*;
use crate::engine::{Scrubbed, compaction, read};
use crate::entry::MapEntry;
use crate::format::checksum::payload_crc;
use crate::format::header::{HeaderTemplate, ShardPart};
use crate::settings::GarbageMax;
use crate::testing::drive::{Astray, SimDrive};
use crate::testing::monitor::assert_clean;

const GEOMETRY: Geometry = Geometry { k: 4, m: 2 };

/// A block in a stripe of four data shards, in a sealed band of [`filled`].
const SEALED: u64 = 300;

/// Such a block in the band that still takes appends.
const OPEN: u64 = 2_400;

fn empty(drives: u32, geometry: Geometry) -> Fixture {
    let settings = Settings {
        chunk_size_max: ChunkSize::Mib1,
        garbage_max: GarbageMax::always(1.0),
        ..small()
    };
    Fixture::with(drives, 64, geometry, 32 * MIB, settings)
}

/// A volume with sealed and open bands, and stripes of several widths.
fn filled(drives: u32) -> Fixture {
    let mut fixture = empty(drives, GEOMETRY);
    for lba in 0..20 {
        fixture.write(lba, &[lba + 1]).unwrap();
    }
    for start in (20..2_420).step_by(40) {
        fixture.write_all(&(start..start + 40).map(|lba| (lba, lba + 1)).collect::<Vec<_>>());
    }
    fixture.checkpoint();
    fixture
}

impl Fixture {
    fn scrub(&self, band: BandId) -> Scrubbed {
        let engine = self.engine.clone();
        self.run(async move { engine.scrub_band(band).await })
            .expect("scrubbed")
    }

    /// Scrubs every band, and returns the sums.
    pub(super) fn scrub_all(&self) -> Scrubbed {
        let mut sum = Scrubbed {
            is_complete: true,
            ..Scrubbed::default()
        };
        for band in self.engine.band_usage().iter().map(|usage| usage.band.id) {
            if self.engine.0.band(band).is_none() {
                continue;
            }
            let scrubbed = self.scrub(band);
            sum.is_complete &= scrubbed.is_complete;
            sum.verified_bytes += scrubbed.verified_bytes;
            sum.repaired += scrubbed.repaired;
            sum.unrepaired += scrubbed.unrepaired;
            for (drive, shards) in scrubbed.damaged {
                *sum.damaged.entry(drive).or_default() += shards;
            }
        }
        sum
    }

    pub(super) fn entry_of(&self, lba: u64) -> MapEntry {
        let core = Rc::clone(&self.engine.0);
        let mapping = self.run(async move { core.map().lookup(Lba(lba)).await });
        mapping.unwrap().entry().expect("the block was written")
    }

    /// Returns the drive and its block at `row` of shard `index` of the stripe around `entry`.
    pub(super) fn locate(&self, entry: &MapEntry, index: usize, row: u32) -> (Rc<SimDrive>, u64) {
        let band = self.engine.0.band(entry.band).unwrap();
        let column = entry.shape().columns(band.geometry).nth(index).unwrap();
        let chunk = band.chunk(column).unwrap();
        (
            self.world.drive(chunk.drive),
            chunk.row_byte_offset(row) / BLOCK_BYTES as u64,
        )
    }

    fn header_row(&self, entry: &MapEntry) -> u32 {
        let (core, column) = (&self.engine.0, entry.start);
        let band = core.band(entry.band).unwrap();
        let is_header = |row: &u32| {
            let (drive, block) = self.locate(entry, 0, *row);
            let parsed = read::parse_header(core, &band, *row, column, &drive.peek(block));
            parsed.unwrap().is_some()
        };
        (0..entry.row).rev().find(is_header).unwrap()
    }

    /// Checks that every block reads with any two of `drives` drives dead.
    pub(super) fn check_without_any_two(&self, drives: u32) {
        for first in 1..drives {
            for second in first + 1..=drives {
                let set = |health| [first, second].map(|drive| self.set_health(drive, health));
                set(Health::Dead);
                self.check_all();
                set(Health::Serving);
            }
        }
    }
}

#[test]
fn a_scrub_verifies_every_byte_that_was_written_and_changes_nothing() {
    let fixture = filled(6);
    fixture.world.run_for(Duration::from_secs(10)).unwrap();
    let before = fixture.engine.stats();
    assert_eq!(before.bands_freed, 0);
    let expected = Scrubbed {
        is_complete: true,
        verified_bytes: before.drive_bytes,
        ..Scrubbed::default()
    };
    assert_eq!(fixture.scrub_all(), expected);
    let after = fixture.engine.stats();
    assert_eq!(after.drive_bytes, before.drive_bytes);
    let reads = after.drive_reads - before.drive_reads;
    assert!(reads * (128 << 10) < before.drive_bytes, "{reads} reads");
}

/// Damages one shard of the stripe around a block, and returns its drive.
type Fault = fn(&Fixture, &MapEntry) -> DriveId;

const FAULTS: [(&str, Fault); 6] = [
    ("payload", |fixture, entry| flip(fixture, entry, 1, entry.row)),
    ("parity", |fixture, entry| flip(fixture, entry, 5, entry.row)),
    ("header", |fixture, entry| {
        flip(fixture, entry, 0, fixture.header_row(entry))
    }),
    ("medium error", |fixture, entry| {
        let (drive, block) = fixture.locate(entry, 4, entry.row);
        drive.set_read_error(block);
        drive.id()
    }),
    ("lost write", |fixture, entry| {
        let row = fixture.header_row(entry);
        let (drive, block) = fixture.locate(entry, 2, row);
        drive.lose(block, u64::from(entry.row - row) + 1);
        drive.id()
    }),
    ("wrong parity with a matching checksum", miscompute_parity),
];

fn flip(fixture: &Fixture, entry: &MapEntry, index: usize, row: u32) -> DriveId {
    let (drive, block) = fixture.locate(entry, index, row);
    drive.flip_bit(block, 300 + index);
    drive.id()
}

fn miscompute_parity(fixture: &Fixture, entry: &MapEntry) -> DriveId {
    flip(fixture, entry, 5, entry.row);
    let (core, row) = (&fixture.engine.0, fixture.header_row(entry));
    let (drive, block) = fixture.locate(entry, 5, row);
    let (old, column) = (drive.peek(block), entry.shape().columns(GEOMETRY).nth(5).unwrap());
    let parsed = read::parse_header(core, &core.band(entry.band).unwrap(), row, column, &old);
    let (header, part) = parsed.unwrap().unwrap();
    let payload: Vec<_> = (1..=u64::from(header.d))
        .map(|depth| drive.peek(block + depth))
        .collect();
    let payload_crc = payload_crc(&payload.concat());
    let new = HeaderTemplate::from_parsed(&old, &core.identity.key).shard(ShardPart { payload_crc, ..part });
    for bit in (0..BLOCK_BYTES * 8).filter(|bit| (old[bit / 8] ^ new[bit / 8]) >> (bit % 8) & 1 == 1) {
        drive.flip_bit(block, bit);
    }
    drive.id()
}

#[test]
fn damage_is_repaired_without_a_host_read_and_then_m_drives_may_die() {
    for (lba, is_sealed) in [(SEALED, true), (OPEN, false)] {
        for (name, fault) in FAULTS {
            let mut fixture = filled(7);
            let entry = fixture.entry_of(lba);
            assert_eq!(entry.w, 4);
            let is_rebuilt = is_sealed && !name.starts_with("wrong parity");
            let drive = fault(&fixture, &entry);
            let scrubbed = fixture.scrub_all();
            let once = BTreeMap::from([(drive, 1)]);
            assert_eq!(scrubbed.damaged, once, "{name} at {lba}");
            assert_eq!(
                (scrubbed.repaired, scrubbed.unrepaired),
                (1, 0),
                "{name} at {lba}"
            );
            assert_eq!(fixture.engine.take_drive_errors(), once, "{name} at {lba}");
            assert_eq!(
                fixture.engine.stats().rebuilt_bytes > 0,
                is_rebuilt,
                "{name} at {lba}"
            );
            assert_eq!(fixture.scrub_all().damaged, BTreeMap::new(), "{name} at {lba}");
            assert_eq!(fixture.engine.stats().user_read_bytes, 0);
            fixture.check_without_any_two(7);
            fixture.fail_over();
            fixture.check_all();
            assert_clean(&fixture.world);
        }
    }
}

#[test]
fn a_mismatch_counts_as_repaired_if_a_scrub_or_a_host_replaces_the_block_first() {
    for by_scrub in [true, false] {
        let mut fixture = filled(7);
        let entry = fixture.entry_of(OPEN);
        let mut columns = entry.shape().columns(GEOMETRY);
        let shard = columns.position(|column| column == entry.column).unwrap();
        flip(&fixture, &entry, shard, entry.row);

        // The read is suspended between the mismatch and its own repair.
        let core = Rc::clone(&fixture.engine.0);
        let mut read = Some(Box::pin(async move {
            read::read_entry(&core, Lba(OPEN), entry).await
        }));
        let engine = fixture.engine.clone();
        let suspended = fixture.run(poll_fn(move |context| {
            assert!(read.as_mut().unwrap().as_mut().poll(context).is_pending());
            match engine.stats().checksum_mismatches {
                0 => Poll::Pending,
                _ => Poll::Ready(read.take().unwrap()),
            }
        }));
        if by_scrub {
            assert_eq!(fixture.scrub(entry.band).repaired, 1);
        } else {
            fixture.write(OPEN, &[7]).unwrap();
        }
        assert_ne!(fixture.entry_of(OPEN), entry);

        fixture.run(suspended).unwrap();
        fixture.world.run_for(Duration::from_secs(1)).unwrap();
        fixture.check_all();
        let stats = fixture.engine.stats();
        assert_eq!(
            (stats.checksum_mismatches, stats.repaired),
            (1, 1),
            "by scrub: {by_scrub}"
        );
    }
}

#[test]
fn damage_on_more_than_m_columns_is_repaired_by_relocation() {
    let fixture = filled(6);
    let entry = fixture.entry_of(SEALED);
    let header = fixture.header_row(&entry);
    for index in 0..6 {
        flip(&fixture, &entry, index, header + 1 + index as u32);
    }
    let scrubbed = fixture.scrub_all();
    assert_eq!((scrubbed.repaired, scrubbed.unrepaired), (6, 0));
    fixture.check_without_any_two(6);
}

#[test]
fn a_block_whose_headers_are_all_damaged_is_found_through_the_map() {
    let fixture = filled(6);
    let entry = fixture.entry_of(3);
    for index in 0..3 {
        flip(&fixture, &entry, index, entry.row - 1);
    }
    assert_eq!(fixture.scrub_all().repaired, 1);
    assert_ne!(fixture.entry_of(3).band, entry.band);
    fixture.check_all();
}

#[test]
fn a_damaged_root_is_replaced() {
    let mut fixture = filled(6);
    let root = fixture.engine.0.checkpoint.published_root().unwrap();
    let chunk = fixture
        .engine
        .0
        .band(root.band)
        .unwrap()
        .chunk(root.start)
        .unwrap();
    let block = chunk.row_byte_offset(root.row + 1) / BLOCK_BYTES as u64;
    fixture.world.drive(chunk.drive).flip_bit(block, 9);
    assert_eq!(fixture.scrub_all().repaired, 1);
    assert_ne!(fixture.engine.0.checkpoint.published_root(), Some(root));
    fixture.fail_over();
    fixture.check_all();
}

#[test]
fn lost_blocks_are_reported_until_a_host_rewrites_them_and_their_neighbours_are_saved() {
    let mut fixture = filled(7);
    let entry = fixture.entry_of(SEALED);
    let is_in_row = |lba: &u64| {
        let other = fixture.entry_of(*lba);
        (other.band, other.row) == (entry.band, entry.row)
    };
    let row: Vec<u64> = (SEALED - 40..SEALED + 40).filter(is_in_row).collect();
    for index in 0..3 {
        flip(&fixture, &entry, index, entry.row);
    }
    for _ in 0..2 {
        let scrubbed = fixture.scrub_all();
        assert_eq!((scrubbed.repaired, scrubbed.unrepaired), (0, 3));
    }
    assert_eq!(fixture.engine.take_drive_errors().values().sum::<u64>(), 3);
    assert_ne!(fixture.entry_of(row[3]).band, entry.band);
    for lba in &row[..3] {
        assert!(matches!(
            fixture.read(*lba, 1),
            Err(BlockError::Unrecovered { .. })
        ));
        fixture.write(*lba, &[77]).unwrap();
    }
    assert_eq!(fixture.scrub_all().unrepaired, 0);
    fixture.check_all();
}

#[test]
fn damage_that_offline_drives_could_repair_is_not_reported_as_lost() {
    let fixture = filled(6);
    let entry = fixture.entry_of(SEALED);
    flip(&fixture, &entry, 0, entry.row);
    let parity = [4, 5].map(|index| fixture.locate(&entry, index, entry.row).0);
    parity.iter().for_each(|drive| drive.set_health(Health::Dead));
    let scrubbed = fixture.scrub(entry.band);
    assert_eq!(
        (scrubbed.is_complete, scrubbed.repaired, scrubbed.unrepaired),
        (false, 0, 0)
    );
    parity.iter().for_each(|drive| drive.set_health(Health::Serving));
    let scrubbed = fixture.scrub(entry.band);
    assert_eq!(
        (scrubbed.is_complete, scrubbed.repaired, scrubbed.unrepaired),
        (true, 1, 0)
    );
    fixture.check_without_any_two(6);
}

#[test]
fn abandoned_stripes_and_offline_drives_are_no_damage() {
    let mut fixture = filled(6);
    fixture
        .world
        .drive(DriveId(2))
        .refuse_writes(Some(BlockError::WriteProtected));
    fixture.write_all(&(0..64).map(|lba| (lba, lba + 9)).collect::<Vec<_>>());
    assert!(fixture.engine.stats().stripes_abandoned > 0);
    let scrubbed = fixture.scrub_all();
    assert!(
        scrubbed.is_complete && scrubbed.damaged.is_empty(),
        "{scrubbed:?}"
    );
    fixture.set_health(4, Health::Dead);
    let band = fixture.entry_of(SEALED).band;
    assert!(!fixture.engine.is_band_reachable(band));
    let scrubbed = fixture.scrub(band);
    assert!(
        !scrubbed.is_complete && scrubbed.damaged.is_empty(),
        "{scrubbed:?}"
    );
    assert_eq!(scrubbed.unreachable_bytes, MIB);
    assert_eq!(fixture.engine.take_drive_errors(), BTreeMap::new());
}

#[test]
fn writes_compaction_and_takeovers_beside_a_scrub_are_no_damage() {
    let settings = Settings {
        chunk_size_max: ChunkSize::Mib1,
        garbage_max: GarbageMax::always(0.2),
        ..small()
    };
    let mut fixture = Fixture::with(6, 64, GEOMETRY, 32 * MIB, settings);
    for round in 1..=4 {
        let engine = fixture.engine.clone();
        let scrubs = fixture.world.start(fixture.owner.incarnation, async move {
            let mut damaged = BTreeMap::new();
            for _ in 0..20 {
                for band in engine.band_usage().iter().map(|usage| usage.band.id) {
                    match engine.scrub_band(band).await {
                        Ok(scrubbed) => damaged.extend(scrubbed.damaged),
                        Err(VolumeError::BandChanged { .. } | VolumeError::UnknownBand { .. }) => {}
                        Err(error) => panic!("{error}"),
                    }
                }
            }
            damaged
        });
        while !scrubs.is_done() {
            let count = 1 + fixture.rng.below(40);
            let writes: BTreeMap<u64, u64> = (0..count)
                .map(|at| (fixture.rng.below(2_000), round * 100 + at))
                .collect();
            fixture.write_all(&writes.into_iter().collect::<Vec<_>>());
        }
        assert_eq!(scrubs.take(), Some(BTreeMap::new()));
        let _torn: Vec<_> = (3_000..3_020).map(|lba| fixture.start_write(lba, 1)).collect();
        fixture.world.run_for(Duration::from_micros(80)).unwrap();
        fixture.fail_over();
    }
    fixture.check_all();
    assert_clean(&fixture.world);
}

#[test]
fn a_read_that_meets_a_medium_error_repairs_and_counts_one_incident() {
    for count in [1, 64] {
        let fixture = filled(6);
        let entry = fixture.entry_of(SEALED);
        let index = entry.shape().shard_index(GEOMETRY, entry.column).unwrap();
        let (drive, block) = fixture.locate(&entry, usize::from(index), entry.row);
        drive.set_read_error(block);
        let range = LbaRange {
            start: Lba(SEALED),
            count,
        };
        let reads: Vec<_> = (0..100).map(|_| fixture.engine.read(range)).collect();
        for read in fixture.run(futures_util::future::join_all(reads)) {
            assert!(read.unwrap()[..BLOCK_BYTES] == *super::block(SEALED + 1));
        }
        fixture.world.run_for(Duration::from_secs(1)).unwrap();
        assert!(!fixture.entry_of(SEALED).same_place(&entry));
        assert!(
            fixture.entry_of(SEALED + 1).band == entry.band,
            "only the bad block moves"
        );
        assert_eq!(fixture.engine.take_drive_errors(), [(drive.id(), 1)].into());
        assert_eq!(fixture.engine.take_damaged_bands(), [entry.band].into());
        fixture.check_all();
    }
}

/// One drive acknowledged a shard and never wrote it, and the drive with the other copy is offline. So no header tells
/// of the block.
#[test]
fn compaction_keeps_a_band_whose_only_good_copy_of_a_block_is_offline() {
    const MIRROR: Geometry = Geometry { k: 1, m: 1 };
    let mut fixture = empty(4, MIRROR);
    fixture.write(1, &[1]).unwrap();
    let first = fixture.entry_of(1);
    let (liar, good) = (fixture.locate(&first, 0, 0).0, fixture.locate(&first, 1, 0).0);
    liar.set_astray(Astray::Lost, 1);
    fixture.write(0, &[2]).unwrap();
    for lba in 2..300 {
        fixture.write(lba, &[lba]).unwrap();
    }
    let empty_band = |fixture: &Fixture| {
        let core = Rc::clone(&fixture.engine.0);
        let band = core.band(first.band).unwrap();
        let emptied = fixture.run(async move { compaction::empty_band(&core, &band).await });
        fixture.checkpoint();
        emptied
    };
    good.set_health(Health::Dead);
    let emptied = empty_band(&fixture);
    assert!(
        matches!(emptied, Err(VolumeError::TooManyMissing { .. })),
        "{emptied:?}"
    );
    good.set_health(Health::Serving);
    fixture.check_all();

    // Once the block is dead, the band is freed although the drive stays offline.
    good.set_health(Health::Dead);
    fixture.write(0, &[3]).unwrap();
    assert_eq!(empty_band(&fixture), Ok(true));
    assert!(fixture.engine.0.band(first.band).is_none());
    fixture.check_all();
    assert_clean(&fixture.world);
}

#[test]
fn a_scrub_repairs_a_sector_that_takes_a_second_to_fail() {
    for lba in [SEALED, OPEN] {
        let fixture = filled(6);
        let entry = fixture.entry_of(lba);
        let (drive, block) = fixture.locate(&entry, 0, entry.row);
        drive.set_read_error(block);
        drive.set_error_latency(Duration::from_secs(1));
        let scrubbed = fixture.scrub(entry.band);
        assert!(scrubbed.is_complete, "{scrubbed:?}");
        assert_eq!(scrubbed.damaged, [(drive.id(), 1)].into());
        assert_eq!(scrubbed.repaired, 1);
        fixture.world.run_for(Duration::from_secs(10)).unwrap();
        fixture.check_without_any_two(6);
    }
}

#[test]
fn a_read_of_a_slowly_failing_sector_has_its_band_scrubbed_and_leaves_the_drive_in_service() {
    for count in [1, 4] {
        let fixture = filled(6);
        let entry = fixture.entry_of(SEALED);
        let (drive, block) = fixture.locate(&entry, 0, entry.row);
        drive.set_read_error(block);
        drive.set_error_latency(Duration::from_secs(4));
        fixture.check(SEALED, count);
        fixture.world.run_for(Duration::from_millis(20)).unwrap();
        assert_eq!(fixture.engine.stats().drives_suspect, 0);
        fixture.world.run_for(Duration::from_secs(5)).unwrap();
        assert_eq!(Vec::from_iter(fixture.engine.take_damaged_bands()), [entry.band]);
        assert_eq!(fixture.scrub(entry.band).repaired, 1);
    }
}

#[test]
fn without_parity_a_sector_that_takes_a_second_to_fail_is_an_error_and_is_reported() {
    let mut fixture = empty(3, Geometry { k: 3, m: 0 });
    fixture.write(0, &Vec::from_iter(1..=48)).unwrap();
    let entry = fixture.entry_of(0);
    let (drive, block) = fixture.locate(&entry, 0, entry.row);
    drive.set_read_error(block);
    drive.set_error_latency(Duration::from_secs(1));
    let scrubbed = fixture.scrub(entry.band);
    assert!(scrubbed.is_complete, "{scrubbed:?}");
    assert_eq!(scrubbed.unrepaired, 1);
    assert_eq!(fixture.read(0, 1), Err(BlockError::Unrecovered { start: Lba(0) }));
    fixture.check(1, 47);
}
