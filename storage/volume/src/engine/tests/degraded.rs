//! Columns that fail, stall, return wrong data or are missing.

use std::collections::BTreeSet;
use std::time::Duration;

use super::*;
use crate::band::BandState;
use crate::engine::read;

const GEOMETRY: Geometry = Geometry { k: 4, m: 2 };

#[test]
fn every_block_reads_with_any_m_drives_dead() {
    let mut fixture = Fixture::new(6, 128, GEOMETRY, 32 * MIB);
    let writes: Vec<(u64, u64)> = (0..150).map(|lba| (lba, lba + 1)).collect();
    fixture.write_all(&writes);
    for lba in 150..170 {
        fixture.write(lba, &[lba + 1]).unwrap();
    }
    for first in 1..=6 {
        for second in first..=6 {
            fixture.set_health(first, Health::Dead);
            fixture.set_health(second, Health::Dead);
            fixture.check_all();
            fixture.set_health(first, Health::Serving);
            fixture.set_health(second, Health::Serving);
        }
    }
    assert!(fixture.engine.stats().reconstructed > 0);
}

#[test]
fn a_long_read_returns_its_shards_as_segments_also_with_drives_dead() {
    let mut fixture = Fixture::new(6, 128, GEOMETRY, 32 * MIB);
    let fills = Vec::from_iter(1..=256);
    fixture.write(0, &fills).unwrap();
    let segments = |fixture: &Fixture| {
        let range = LbaRange {
            start: Lba(0),
            count: 256,
        };
        let segments = fixture.run(fixture.engine.read_segments(range)).unwrap();
        let blocks = segments.iter().flat_map(|segment| segment.chunks(BLOCK_BYTES));
        assert!(
            blocks
                .map(<[u8]>::to_vec)
                .eq(fixture.model.values().map(|fill| block(*fill).to_vec()))
        );
        segments.len()
    };
    assert_eq!(segments(&fixture), 8);
    fixture.set_health(1, Health::Dead);
    fixture.set_health(4, Health::Dead);
    assert_eq!(segments(&fixture), 8);
    assert!(fixture.engine.stats().reconstructed > 0);
    // Short extents are copied into one buffer.
    fixture.write_all(&Vec::from_iter((0..256).step_by(4).map(|lba| (lba, lba + 1000))));
    assert_eq!(segments(&fixture), 1);
}

#[test]
fn a_drive_that_fails_in_the_middle_of_writes_costs_no_write() {
    for health in [Health::Dead, Health::Stalled] {
        let mut fixture = Fixture::new(6, 256, GEOMETRY, 32 * MIB);
        fixture.write(0, &[1]).unwrap();
        let futures: Vec<_> = (0..200u64)
            .map(|lba| {
                fixture
                    .engine
                    .write(Lba(lba), &[block(lba + 5)], Durability::Cached)
            })
            .collect();
        let writes = fixture
            .world
            .start(fixture.owner.incarnation, futures_util::future::join_all(futures));
        fixture.world.run_for(Duration::from_micros(50)).unwrap();
        fixture.set_health(2, health);
        fixture.set_health(5, health);
        fixture.world.run_until(|| writes.is_done()).unwrap();
        assert!(writes.take().unwrap().iter().all(Result::is_ok));
        fixture.model.extend((0..200).map(|lba| (lba, lba + 5)));
        fixture.check_all();
        let stats = fixture.engine.stats();
        assert!(stats.stripes_abandoned > 0, "{stats:?}");
        fixture.fail_over();
        fixture.check_all();
        fixture.set_health(2, Health::Serving);
        fixture.set_health(5, Health::Serving);
        fixture.write(300, &[3]).unwrap();
        fixture.check_all();
    }
}

/// Stripes are abandoned because a drive hangs, and their blocks are written again while older stripes are still open. A
/// crash then leaves abandoned stripes at or below the end of the epoch, whose blocks were rewritten above that end. With one
/// more drive gone, the abandoned stripes cannot be decoded, and recovery does not need them.
#[test]
fn what_was_abandoned_below_the_end_of_an_epoch_and_lies_above_it_is_recovered() {
    for stalled_after in (2..60).step_by(3) {
        for crashed_after in 1..60 {
            let mut fixture = Fixture::new(3, 64, Geometry { k: 2, m: 1 }, 32 * MIB);
            fixture.write(0, &[1]).unwrap();
            let began = fixture.world.effects();
            for task in 0..6u64 {
                let engine = fixture.engine.clone();
                drop(fixture.world.start(fixture.owner.incarnation, async move {
                    for lba in (task..).step_by(6) {
                        let _ = engine
                            .write(Lba(lba), &[block(lba + 5)], Durability::Cached)
                            .await;
                    }
                }));
            }
            let reached = |effects| fixture.world.effects() >= effects;
            fixture
                .world
                .run_until(|| reached(began + stalled_after))
                .unwrap();
            fixture.set_health(2, Health::Stalled);
            let stripes = fixture.engine.stats().stripes_abandoned;
            fixture
                .world
                .run_until(|| fixture.engine.stats().stripes_abandoned > stripes)
                .unwrap();
            let began = fixture.world.effects();
            fixture
                .world
                .run_until(|| reached(began + crashed_after))
                .unwrap();
            fixture.world.crash(fixture.owner.incarnation, InFlight::Lost);
            fixture.set_health(2, Health::Serving);
            fixture.set_health(1, Health::Dead);
            let opened = fixture.try_fail_over();
            assert_eq!(opened, Ok(()), "{stalled_after}, {crashed_after}");
        }
    }
}

/// A hypervisor pauses all processors. The owner must not suspect drives that were paused along with the owner.
#[test]
fn an_owner_that_stood_still_does_not_blame_its_drives() {
    let mut fixture = Fixture::new(6, 128, GEOMETRY, 32 * MIB);
    fixture.write(0, &[1]).unwrap();
    let before = fixture.engine.stats();
    let write = fixture.start_write(1, 2);
    let read = fixture.world.start(
        fixture.owner.incarnation,
        fixture.engine.read(LbaRange {
            start: Lba(0),
            count: 1,
        }),
    );
    fixture.world.run_for(Duration::from_micros(1)).unwrap();
    for drive in 1..=6 {
        fixture.set_health(drive, Health::Stalled);
    }
    fixture.world.pause(fixture.owner.incarnation);
    fixture.world.run_for(Duration::from_secs(1)).unwrap();
    fixture.world.resume(fixture.owner.incarnation);
    fixture.world.run_for(Duration::from_millis(100)).unwrap();
    assert!(!write.is_done() && !read.is_done(), "both were under way");
    for drive in 1..=6 {
        fixture.set_health(drive, Health::Serving);
    }
    fixture
        .world
        .run_until(|| write.is_done() && read.is_done())
        .unwrap();
    assert_eq!(write.take().unwrap(), Ok(()));
    assert_eq!(read.take().unwrap(), Ok(block(1)));
    let after = fixture.engine.stats();
    assert_eq!(after.stripes_abandoned, before.stripes_abandoned);
    assert_eq!(after.drives_suspected, before.drives_suspected);
}

#[test]
fn below_one_plus_m_columns_writes_wait_and_go_on_by_themselves() {
    let mut fixture = Fixture::new(6, 128, GEOMETRY, 32 * MIB);
    fixture.write(0, &[1]).unwrap();
    for drive in 1..=4 {
        fixture.set_health(drive, Health::Dead);
    }
    let write = fixture.start_write(1, 2);
    fixture.world.run_for(Duration::from_secs(20)).unwrap();
    assert!(!write.is_done(), "a write neither fails nor weakens");
    for drive in 1..=4 {
        fixture.set_health(drive, Health::Serving);
    }
    fixture.world.run_until(|| write.is_done()).unwrap();
    assert_eq!(write.take().unwrap(), Ok(()));
    fixture.model.insert(1, 2);
    fixture.check(0, 2);
}

#[test]
fn a_drive_that_was_unreachable_is_in_service_a_moment_after_it_returns() {
    for offline_seconds in [3, 8, 17, 40] {
        let mut fixture = Fixture::new(6, 128, GEOMETRY, 32 * MIB);
        fixture.write(0, &[1]).unwrap();
        fixture.set_health(3, Health::Stalled);
        fixture.write(1, &[2; 64]).unwrap();
        fixture.set_health(3, Health::Dead);
        fixture
            .world
            .run_for(Duration::from_secs(offline_seconds))
            .unwrap();
        assert_eq!(fixture.engine.stats().drives_suspect, 1);
        fixture.set_health(3, Health::Serving);
        fixture.world.run_for(Duration::from_millis(1100)).unwrap();
        assert_eq!(
            fixture.engine.stats().drives_suspect,
            0,
            "after {offline_seconds} s"
        );
    }
}

#[test]
fn a_flipped_bit_is_noticed_served_around_and_repaired() {
    let mut fixture = Fixture::new(6, 128, GEOMETRY, 32 * MIB);
    let writes: Vec<(u64, u64)> = (0..64).map(|lba| (lba, lba + 1)).collect();
    fixture.write_all(&writes);
    // Every block of one drive is damaged.
    let drive = fixture.world.drive(DriveId(3));
    for at in 0..128 * 256 {
        if drive.holds(at) {
            drive.flip_bit(at, 77);
        }
    }
    fixture.check_all();
    fixture.world.run_for(Duration::from_secs(1)).unwrap();
    let stats = fixture.engine.stats();
    assert!(stats.checksum_mismatches > 0, "{stats:?}");
    assert_eq!(stats.repaired, stats.checksum_mismatches);
    fixture.check_all();
    assert_eq!(
        fixture.engine.stats().checksum_mismatches,
        stats.checksum_mismatches
    );
    fixture.fail_over();
    fixture.check_all();
}

/// A read of a single block takes a shorter code path than a read of several blocks.
#[test]
fn a_single_block_is_served_around_a_drive_that_lies_fails_or_hangs() {
    for health in [Health::Serving, Health::Dead, Health::Stalled] {
        let mut fixture = Fixture::new(6, 128, GEOMETRY, 32 * MIB);
        let writes: Vec<(u64, u64)> = (0..64).map(|lba| (lba, lba + 1)).collect();
        fixture.write_all(&writes);
        let drive = fixture.world.drive(DriveId(3));
        drive.set_health(health);
        for at in (0..128 * 256).filter(|at| health == Health::Serving && drive.holds(*at)) {
            drive.flip_bit(at, 77);
        }
        for lba in 0..64 {
            fixture.check(lba, 1);
        }
        let stats = fixture.engine.stats();
        assert!(stats.reconstructed > 0, "{stats:?}");
        assert_eq!(
            stats.checksum_mismatches > 0,
            health == Health::Serving,
            "{stats:?}"
        );
        assert_eq!(stats.drives_suspected > 0, health == Health::Stalled, "{stats:?}");
    }
}

#[test]
fn a_drive_that_refuses_writes_gets_no_stripes_and_is_read() {
    refuses_writes(BlockError::WriteProtected);
    refuses_writes(BlockError::CapacityExceeded);
}

fn refuses_writes(with: BlockError) {
    let mut fixture = Fixture::new(6, 128, GEOMETRY, 32 * MIB);
    let writes: Vec<(u64, u64)> = (0..64).map(|lba| (lba, lba + 1)).collect();
    fixture.write_all(&writes);
    let before = fixture.engine.stats();
    let worn = fixture.world.drive(DriveId(3));
    worn.refuse_writes(Some(with));
    for lba in 64..144 {
        fixture.write(lba, &[lba + 1]).unwrap();
        fixture.world.run_for(Duration::from_millis(100)).unwrap();
    }
    fixture.check_all();
    let after = fixture.engine.stats();
    assert_eq!(
        after.stripes_abandoned,
        before.stripes_abandoned + 1,
        "it is found out once in eight seconds"
    );
    assert_eq!(after.reconstructed, before.reconstructed);
    // With two more drives dead, reads need the data on the worn drive.
    fixture.set_health(1, Health::Dead);
    fixture.set_health(2, Health::Dead);
    fixture.check_all();
    fixture.set_health(1, Health::Serving);
    fixture.set_health(2, Health::Serving);
    fixture.world.run_for(Duration::from_secs(60)).unwrap();
    assert_eq!(
        fixture.engine.refusing_drives(),
        [DriveId(3)],
        "an idle volume remembers"
    );
    worn.refuse_writes(None);
    fixture.world.run_for(Duration::from_secs(25)).unwrap();
    assert_eq!(fixture.engine.refusing_drives(), [], "an idle volume finds out");
    let written = worn.bytes_written();
    fixture.write_all(&writes);
    assert!(worn.bytes_written() > written, "it takes writes again");
    fixture.check_all();
}

/// A volume that lacks columns does not wait ten seconds to retry drives that have space again.
#[test]
fn drives_that_refused_writes_are_asked_again_at_once_when_they_are_needed() {
    let mut fixture = Fixture::new(6, 128, GEOMETRY, 32 * MIB);
    fixture.write(0, &[1]).unwrap();
    let full: Vec<_> = (1..=4).map(|drive| fixture.world.drive(DriveId(drive))).collect();
    full.iter()
        .for_each(|drive| drive.refuse_writes(Some(BlockError::CapacityExceeded)));
    let write = fixture.start_write(1, 2);
    fixture.world.run_for(Duration::from_secs(3)).unwrap();
    assert!(!write.is_done(), "two columns of six take nothing");
    full.iter().for_each(|drive| drive.refuse_writes(None));
    fixture.world.run_for(Duration::from_secs(2)).unwrap();
    assert_eq!(write.take(), Some(Ok(())));
    fixture.model.insert(1, 2);
    fixture.check(0, 2);
}

/// Takeovers and moves write too.
#[test]
fn a_volume_changes_owners_beside_a_drive_that_became_read_only() {
    let mut fixture = Fixture::new(6, 128, GEOMETRY, 32 * MIB);
    let writes: Vec<(u64, u64)> = (0..64).map(|lba| (lba, lba + 1)).collect();
    fixture.write_all(&writes);
    let worn = fixture.world.drive(DriveId(3));
    worn.refuse_writes(Some(BlockError::WriteProtected));
    for round in 0..4 {
        fixture.write(round, &[round + 100]).unwrap();
        if round % 2 == 0 {
            fixture.fail_over();
        } else {
            fixture.move_over();
        }
        let abandoned = fixture.engine.stats().stripes_abandoned;
        assert!(
            abandoned <= 1,
            "the new owner finds out once, not {abandoned} times"
        );
        fixture.check_all();
    }
}

#[test]
fn recovery_needs_all_but_m_columns_and_says_which_are_missing() {
    for missing in 0..=3 {
        let mut fixture = Fixture::new(6, 128, GEOMETRY, 32 * MIB);
        for lba in 0..30 {
            fixture.write(lba, &[lba + 1]).unwrap();
        }
        for drive in 0..missing {
            fixture.set_health(2 * drive + 1, Health::Dead);
        }
        let result = fixture.try_fail_over();
        if missing <= 2 {
            result.unwrap();
            fixture.check_all();
            fixture.write(40, &[9]).unwrap();
            fixture.check_all();
        } else {
            assert!(
                matches!(result, Err(VolumeError::TooManyMissing { .. })),
                "{result:?}"
            );
        }
    }
}

#[test]
fn a_drive_that_is_offline_does_not_make_the_owner_hoard_bands() {
    let mut fixture = Fixture::new(6, 256, Geometry { k: 4, m: 2 }, 64 * MIB);
    fixture.write(0, &[1]).unwrap();
    fixture.set_health(2, Health::Dead);
    for lba in 0..300 {
        fixture.write(lba, &[lba + 2]).unwrap();
    }
    let bands = fixture.engine.stats().bands;
    assert!(bands <= 12, "{bands} bands for 300 blocks");
    fixture.check_all();
}

#[test]
fn writes_go_on_when_drives_come_back_after_too_many_were_offline() {
    let mut fixture = Fixture::new(6, 256, Geometry { k: 4, m: 2 }, 64 * MIB);
    fixture.write(0, &[1]).unwrap();
    for round in 0..4 {
        for drive in 1..=4 {
            fixture.set_health(drive, Health::Stalled);
        }
        let world = fixture.world.clone();
        let back = world.now().after(Duration::from_secs(5));
        world.at(back, None, |world| {
            for drive in 1..=4 {
                world.drive(DriveId(drive)).set_health(Health::Serving);
            }
        });
        fixture.write(round, &[round + 2]).unwrap();
    }
    fixture.check_all();
}

/// A misdirected write is missing at its target, and overwrites other blocks of the same drive. A stripe has at most one
/// shard on that drive.
#[test]
#[ignore = ".ci/full slow"]
fn a_drive_that_misdirects_writes_costs_no_read() {
    for seed in 0..300 {
        let world = World::new(seed);
        let drives = 6;
        add_drives(&world, drives, &DriveSpec::new(40, 0));
        world.create_volume(VOLUME, 16 * BLOCK_BYTES as u64, GEOMETRY);
        let settings = Settings {
            chunk_size_max: weft_proto::band::ChunkSize::Mib1,
            log_budget_bytes: MIB,
            garbage_max: crate::settings::GarbageMax::always(0.3),
            map: crate::map::MapSettings {
                cache_bytes: 64 << 10,
                runs_max: 4,
                merge_fan_in: 2,
                ..crate::map::MapSettings::default()
            },
            ..Settings::default()
        };
        let owner = take_over(&world, VOLUME).expect("not stopped");
        let engine = open(&world, &owner, &settings).expect("opens");
        let mut rng = Rng::new(seed).fork(77);
        let failed: Rc<std::cell::RefCell<Vec<String>>> = Rc::default();
        for task in 0..4 {
            let (engine, failed, mut rng) = (engine.clone(), Rc::clone(&failed), rng.fork(task));
            let env = world.env(owner.incarnation);
            drop(world.start(owner.incarnation, async move {
                for step in 0..400 {
                    let count = if rng.chance(1, 3) { rng.between(1, 8) } else { 1 };
                    let start = Lba(rng.below(16 - count + 1));
                    if rng.chance(1, 2) {
                        let data: Vec<_> = (0..count).map(|index| block(step * 100 + index + task)).collect();
                        let _ = engine.write(start, &data, Durability::Durable).await;
                    } else if rng.chance(1, 10) {
                        let _ = engine.deallocate(vec![LbaRange { start, count }]).await;
                    } else if let Err(error) = read::read_range(&engine.0, LbaRange { start, count }).await {
                        failed
                            .borrow_mut()
                            .push(format!("read of {count} at {start}: {error:?}"));
                    }
                    let pause = Duration::from_micros(rng.between(0, 3_000));
                    crate::seams::Env::sleep_until(&*env, crate::seams::Env::now(&*env).after(pause)).await;
                }
            }));
        }
        for _ in 0..4 {
            world
                .run_for(Duration::from_millis(rng.between(50, 250)))
                .unwrap();
            let (by, count) = (rng.between(1, 600), rng.between(1, 20) as u32);
            world
                .drive(DriveId(5))
                .set_astray(crate::testing::drive::Astray::Misdirected(by), count);
        }
        world.run_for(Duration::from_millis(400)).unwrap();
        assert_eq!(*failed.borrow(), Vec::<String>::new(), "seed {seed}");
    }
}

#[test]
fn stripes_that_are_abandoned_again_and_again_do_not_fill_the_window_for_good() {
    // The volume is so large that chunks grow past 1 MiB. With chunks of 1 MiB, the window is the whole band.
    let mut fixture = Fixture::new(6, 512, GEOMETRY, 4 << 30);
    let core = Rc::clone(&fixture.engine.0);
    let mut lba = 0;
    while core
        .write
        .current_band(weft_proto::band::BandPurpose::User)
        .is_none_or(|band| band.rows <= 256)
    {
        let writes: Vec<(u64, u64)> = (lba..lba + 512).map(|lba| (lba, lba + 1)).collect();
        fixture.write_all(&writes);
        lba += 512;
    }
    let futures: Vec<_> = (0..512u64)
        .map(|lba| {
            fixture
                .engine
                .write(Lba(lba), &[block(lba + 7)], Durability::Cached)
        })
        .collect();
    let writes = fixture
        .world
        .start(fixture.owner.incarnation, futures_util::future::join_all(futures));
    for _ in 0..4 {
        fixture
            .world
            .run_until(|| core.write.host_stripes_in_flight() > 0)
            .unwrap();
        for drive in 1..=6 {
            fixture.set_health(drive, Health::Stalled);
        }
        fixture.world.run_for(Duration::from_millis(400)).unwrap();
        for drive in 1..=6 {
            fixture.set_health(drive, Health::Serving);
        }
    }
    fixture.world.run_for(Duration::from_secs(10)).unwrap();
    assert!(writes.is_done(), "{:?}", fixture.engine.stats());
    assert!(writes.take().unwrap().iter().all(Result::is_ok));
    fixture.model.extend((0..512).map(|lba| (lba, lba + 7)));
    fixture.check_all();
    fixture.fail_over();
    fixture.check_all();
}

/// Two of the stripe's three headers are on drives that come back, and the third header is a bad sector.
#[test]
fn an_acknowledged_stripe_is_waited_for_when_no_header_of_it_can_be_read_for_now() {
    waits_for_a_stripe_with_a_bad_sector(0);
}

/// As above, but the third header can be read, and the payload sector after that header is bad.
#[test]
fn an_acknowledged_stripe_is_waited_for_when_the_payload_in_reach_is_lost() {
    waits_for_a_stripe_with_a_bad_sector(1);
}

/// Two of a stripe's three shards are on drives that come back. The third shard has a bad sector, `behind_header` blocks
/// after its header.
fn waits_for_a_stripe_with_a_bad_sector(behind_header: u64) {
    let mut fixture = Fixture::new(6, 128, GEOMETRY, 32 * MIB);
    fixture.write(0, &[1]).unwrap();
    let holds = |fixture: &Fixture, drive: u32| {
        let drive = fixture.world.drive(DriveId(drive));
        (0..128 * 256).filter(|at| drive.holds(*at)).collect::<Vec<u64>>()
    };
    let before: Vec<Vec<u64>> = (1..=6).map(|drive| holds(&fixture, drive)).collect();
    fixture.write(1, &[2]).unwrap();
    let mut offline = Vec::new();
    for drive in 1..=6 {
        let new = holds(&fixture, drive);
        let header = new.iter().find(|at| !before[drive as usize - 1].contains(at));
        match header {
            Some(_) if offline.len() < 2 => offline.push(drive),
            Some(header) => fixture
                .world
                .drive(DriveId(drive))
                .set_read_error(*header + behind_header),
            None => {}
        }
    }
    assert_eq!(offline.len(), 2, "1 + m shards");
    for drive in &offline {
        fixture.set_health(*drive, Health::Dead);
    }
    let opened = fixture.try_fail_over();
    assert!(
        matches!(opened, Err(VolumeError::TooManyMissing { missing: 3, .. })),
        "{opened:?}"
    );
    for drive in &offline {
        fixture.set_health(*drive, Health::Serving);
    }
    fixture.fail_over();
    fixture.check_all();
}

/// The block's stripe has more damage than redundancy covers. All other work continues.
#[test]
fn a_block_that_is_lost_keeps_no_other_garbage_and_stops_no_move() {
    let settings = Settings {
        log_budget_bytes: 8 * MIB,
        chunk_size_max: weft_proto::band::ChunkSize::Mib1,
        ..Settings::default()
    };
    let mut fixture = Fixture::with(6, 24, GEOMETRY, 256 * MIB, settings);
    fixture.set_reserve(4);
    let live = 12_000;
    for start in (0..live).step_by(64) {
        let writes: Vec<(u64, u64)> = (start..start + 64).map(|lba| (lba, lba + 1)).collect();
        fixture.write_all(&writes);
    }
    let core = Rc::clone(&fixture.engine.0);
    let lost = fixture.run({
        let core = Rc::clone(&core);
        async move { core.map().lookup(Lba(0)).await }
    });
    let Ok(crate::map::Mapping::Data(lost)) = lost else {
        panic!("block 0 was written");
    };
    let band = core.band(lost.band).unwrap();
    for column in lost.shape().columns(GEOMETRY) {
        let chunk = band.chunk(column).unwrap();
        let at = chunk.row_byte_offset(lost.row) / BLOCK_BYTES as u64;
        // Flipping the same bit in every column would cancel out.
        fixture.world.drive(chunk.drive).flip_bit(at, usize::from(column));
    }
    drop(band);
    assert!(matches!(fixture.read(0, 1), Err(BlockError::Unrecovered { .. })));
    // The other blocks in the same row of the stripe are lost too. They are among the first 64 blocks, which the test no
    // longer reads.
    fixture.model.retain(|lba, _| *lba >= 64);
    for version in 2..40 {
        let writes: BTreeMap<u64, u64> = (0..512)
            .map(|index| (64 + fixture.rng.below(live - 64), version * 100_000 + index))
            .collect();
        fixture.write_all(&writes.into_iter().collect::<Vec<_>>());
    }
    let stats = fixture.engine.stats();
    assert!(stats.compacted_blocks > 0 && stats.bands_freed > 0, "{stats:?}");
    fixture.move_over();
    for lba in (64..live).step_by(64) {
        fixture.check(lba, 64.min(live - lba));
    }
}

/// Reads single blocks and a range, because they take different code paths.
#[test]
fn a_damaged_block_is_served_while_the_metadata_service_does_not_respond() {
    let mut fixture = Fixture::new(6, 128, GEOMETRY, 32 * MIB);
    let writes: Vec<(u64, u64)> = (0..64).map(|lba| (lba, lba + 1)).collect();
    fixture.write_all(&writes);
    fixture.world.run_for(Duration::from_millis(100)).unwrap();
    let drive = fixture.world.drive(DriveId(3));
    for at in (0..128 * 256).filter(|at| drive.holds(*at)) {
        drive.flip_bit(at, 77);
    }
    fixture.world.configure_metadata(MetadataSpec {
        latency_us: (600_000_000, 600_000_000),
        ..Default::default()
    });
    let ranges = (0..64).map(|lba| (lba, 1)).chain([(0, 64)]);
    let reads: Vec<_> = ranges
        .map(|(start, count)| {
            fixture.engine.read(LbaRange {
                start: Lba(start),
                count,
            })
        })
        .collect();
    let reads = fixture
        .world
        .start(fixture.owner.incarnation, futures_util::future::join_all(reads));
    fixture.world.run_for(Duration::from_secs(5)).unwrap();
    assert!(reads.is_done(), "{:?}", fixture.engine.stats());
    assert!(reads.take().unwrap().iter().all(Result::is_ok));
    fixture.check_all();
    assert!(fixture.engine.stats().checksum_mismatches > 0);
}

/// Merges keep reading the lost block, and keep failing.
#[test]
fn a_block_of_the_map_that_is_lost_stops_no_checkpoint() {
    let mut fixture = Fixture::new(6, 128, GEOMETRY, 32 * MIB);
    let write = |fixture: &mut Fixture, from: u64| {
        let writes: Vec<(u64, u64)> = (from..from + 64).map(|lba| (lba, lba + 1)).collect();
        fixture.write_all(&writes);
        fixture.checkpoint();
    };
    write(&mut fixture, 0);
    let core = Rc::clone(&fixture.engine.0);
    let top = core.map().snapshot().runs[0].run.top;
    let band = core.band(top.band).unwrap();
    for column in top.shape().columns(GEOMETRY) {
        let chunk = band.chunk(column).unwrap();
        let at = chunk.row_byte_offset(top.row) / BLOCK_BYTES as u64;
        // Flipping the same bit in every column would cancel out.
        fixture.world.drive(chunk.drive).flip_bit(at, usize::from(column));
    }
    drop(band);
    for round in 1..=8 {
        write(&mut fixture, round * 64);
    }
    for lba in (64..9 * 64).step_by(64) {
        fixture.check(lba, 64);
    }
}

/// A band has no more columns than there were drives when it was granted. Without a lease no host command completes, so no
/// host writes, and no write would open another band.
#[test]
fn an_idle_volume_finds_other_drives_to_rest_its_lease_on() {
    let mut fixture = Fixture::new(5, 128, Geometry { k: 1, m: 1 }, 32 * MIB);
    fixture.write(0, &[1]).unwrap();
    fixture.world.run_for(Duration::from_secs(10)).unwrap();
    let bands: Vec<BTreeSet<u32>> = {
        let bands = fixture.engine.0.bands.borrow();
        let columns = |band: &Rc<BandState>| band.band.borrow().columns.clone();
        let drives = bands.values().map(columns);
        drives
            .map(|columns| columns.iter().map(|chunk| chunk.drive.0).collect())
            .collect()
    };
    let pairs = (1..=5).flat_map(|a| (a + 1..=5).map(move |b| BTreeSet::from([a, b])));
    let left = pairs.into_iter().find(|pair| !bands.contains(pair)).unwrap();
    for lost in (1..=5).filter(|drive| !left.contains(drive)) {
        fixture.set_health(lost, Health::Dead);
    }
    fixture.world.run_for(Duration::from_secs(30)).unwrap();
    assert!(!fixture.engine.is_leased(), "nobody has looked for another band");
    for _ in 0..240 {
        fixture.engine.seek_lease();
        fixture.world.run_for(Duration::from_millis(500)).unwrap();
    }
    assert!(fixture.engine.is_leased(), "{:?}", fixture.engine.stats());
    for drive in 1..=5 {
        fixture.set_health(drive, Health::Serving);
    }
    fixture.check(0, 1);
}

/// The metadata service may go offline along with the drives, and stay offline for longer.
#[test]
fn writes_go_on_when_drives_come_back_while_a_grant_has_no_reply() {
    let mut fixture = Fixture::new(6, 128, GEOMETRY, 32 * MIB);
    fixture.write(0, &[1]).unwrap();
    fixture.world.run_for(Duration::from_millis(100)).unwrap();
    fixture.world.configure_metadata(MetadataSpec {
        latency_us: (600_000_000, 600_000_000),
        ..Default::default()
    });
    for drive in 1..=4 {
        fixture.set_health(drive, Health::Dead);
    }
    let write = fixture.start_write(1, 2);
    fixture.world.run_for(Duration::from_secs(20)).unwrap();
    assert!(!write.is_done(), "a write neither fails nor weakens");
    for drive in 1..=4 {
        fixture.set_health(drive, Health::Serving);
    }
    fixture.world.run_for(Duration::from_secs(20)).unwrap();
    assert!(write.is_done(), "{:?}", fixture.engine.stats());
    assert_eq!(write.take().unwrap(), Ok(()));
    fixture.model.insert(1, 2);
    fixture.check(0, 2);
}

/// Returns a volume whose map is unreadable except for the latest changes: more drives are offline than redundancy covers.
fn without_a_part_of_the_map() -> Fixture {
    let settings = Settings {
        map: crate::map::MapSettings {
            cache_bytes: 1,
            merge_fan_in: 2,
            ..Default::default()
        },
        ..Settings::default()
    };
    let mut fixture = Fixture::with(12, 64, GEOMETRY, 64 * MIB, settings);
    let writes: Vec<(u64, u64)> = (0..2_000).map(|lba| (lba, lba + 1)).collect();
    for writes in writes.chunks(200) {
        fixture.write_all(writes);
    }
    fixture.checkpoint();
    let core = &fixture.engine.0;
    let top = core.map().snapshot().runs[0].run.top;
    let band = core.band(top.band).unwrap();
    let others = top
        .shape()
        .columns(GEOMETRY)
        .filter(|column| *column != top.column);
    for column in std::iter::once(top.column).chain(others).take(3) {
        let drive = band.chunk(column).unwrap().drive;
        fixture.world.drive(drive).set_health(Health::Dead);
    }
    drop(band);
    // Change more blocks than the first run has, so that the two runs are due for a merge.
    let changes = (0..1_500).chain(3_000..4_000).map(|lba| (lba, lba + 7_000));
    for writes in changes.collect::<Vec<_>>().chunks(200) {
        fixture.write_all(writes);
    }
    fixture
}

#[test]
fn neither_a_root_nor_a_move_waits_for_drives_that_a_part_of_the_map_lies_on() {
    let fixture = without_a_part_of_the_map();
    let start = |engine: Engine| {
        let checkpoint = async move { engine.checkpoint().await };
        fixture.world.start(fixture.owner.incarnation, checkpoint)
    };
    let checkpoint = start(fixture.engine.clone());
    fixture.world.run_for(Duration::from_secs(10)).unwrap();
    assert!(checkpoint.is_done(), "{:?}", fixture.engine.stats());
    assert_eq!(checkpoint.take().unwrap(), Ok(()));
    let engine = fixture.engine.clone();
    let moved = async move { engine.quiesce().await };
    let moved = fixture.world.start(fixture.owner.incarnation, moved);
    fixture.world.run_for(Duration::from_secs(1)).unwrap();
    assert!(moved.is_done());
    assert!(moved.take().unwrap().is_ok());
}

#[test]
fn a_move_does_not_wait_for_what_compaction_asks_of_a_map_on_drives_that_are_offline() {
    let fixture = without_a_part_of_the_map();
    let core = &fixture.engine.0;
    core.space.request();
    core.compaction.wake();
    fixture.world.run_for(Duration::from_secs(1)).unwrap();
    let engine = fixture.engine.clone();
    let moved = async move { engine.quiesce().await };
    let moved = fixture.world.start(fixture.owner.incarnation, moved);
    fixture.world.run_for(Duration::from_secs(1)).unwrap();
    assert!(moved.is_done());
    assert!(moved.take().unwrap().is_ok());
}

#[test]
fn a_host_waits_for_drives_that_a_part_of_the_map_lies_on() {
    let fixture = without_a_part_of_the_map();
    for count in [1, 8] {
        let range = LbaRange {
            start: Lba(1_800),
            count,
        };
        let read = fixture.engine.read(range);
        let read = fixture.world.start(fixture.owner.incarnation, read);
        fixture.world.run_for(Duration::from_secs(5)).unwrap();
        assert!(!read.is_done());
        drop(read);
    }
    for drive in 1..=12 {
        fixture.set_health(drive, Health::Serving);
    }
    fixture.check_all();
}

/// The root is so long that most of it is spilled into separate blocks, which are read before the map exists.
#[test]
fn damage_that_is_met_while_a_volume_is_opened_is_read_around() {
    let named = VolumeIdentity {
        name: "n".repeat(200_000),
        ..identity()
    };
    for drive in 1..=6 {
        let mut fixture = Fixture::new(6, 128, GEOMETRY, 32 * MIB);
        let writes: Vec<(u64, u64)> = (0..64).map(|lba| (lba, lba + 1)).collect();
        fixture.write_all(&writes);
        for _ in 0..2 {
            fixture.world.crash(fixture.owner.incarnation, InFlight::Mixed);
            fixture.owner = take_over(&fixture.world, VOLUME).expect("not stopped");
            let opened = open_as(&fixture.world, &fixture.owner, &fixture.settings, named.clone());
            fixture.engine = opened.expect("opens");
            let drive = fixture.world.drive(DriveId(drive));
            for at in (0..128 * 256).filter(|at| drive.holds(*at)) {
                drive.flip_bit(at, 77);
            }
        }
        fixture.check_all();
    }
}

/// The block's payload is intact, so the block stays readable. One header of its stripe is damaged, and the other header is
/// on a drive that comes back.
#[test]
fn a_band_is_not_emptied_under_a_block_whose_header_cannot_be_read_for_now() {
    const MIRROR: Geometry = Geometry { k: 1, m: 1 };
    let in_magic = 5;
    let in_table = 192 * 8 + 5;
    for bit in [in_magic, in_table] {
        let settings = Settings {
            log_budget_bytes: 4 * MIB,
            chunk_size_max: weft_proto::band::ChunkSize::Mib1,
            garbage_max: crate::settings::GarbageMax::always(0.1),
            ..Settings::default()
        };
        let mut fixture = Fixture::with(4, 64, MIRROR, 32 * MIB, settings);
        fixture.write(0, &[1]).unwrap();
        let core = Rc::clone(&fixture.engine.0);
        let entry = core.map().lookup_cached(Lba(0)).and_then(|found| found.entry());
        let entry = entry.expect("block 0 was written");
        let band = core.band(entry.band).unwrap();
        let other = entry
            .shape()
            .columns(MIRROR)
            .find(|column| *column != entry.column);
        let (own, other) = (
            band.chunk(entry.column).unwrap(),
            band.chunk(other.unwrap()).unwrap(),
        );
        drop(band);
        fixture.set_health(other.drive.0, Health::Dead);
        let header = own.row_byte_offset(entry.row - 1) / BLOCK_BYTES as u64;
        fixture.world.drive(own.drive).flip_bit(header, bit);
        let overwrite = |fixture: &mut Fixture, round: u64| {
            for version in 1..=40 {
                let version = round * 100 + version;
                let writes: Vec<(u64, u64)> = (64..128).map(|lba| (lba, version * 1000 + lba)).collect();
                fixture.write_all(&writes);
            }
        };
        overwrite(&mut fixture, 1);
        fixture.world.run_for(Duration::from_secs(20)).unwrap();
        fixture.checkpoint();
        fixture.checkpoint();
        let stats = fixture.engine.stats();
        assert!(stats.bands_freed > 0, "{stats:?}");
        fixture.set_health(other.drive.0, Health::Serving);
        fixture.check(0, 1);
        overwrite(&mut fixture, 2);
        fixture.world.run_for(Duration::from_secs(60)).unwrap();
        fixture.checkpoint();
        fixture.checkpoint();
        assert!(
            core.band(entry.band).is_none(),
            "emptied once both headers can be read"
        );
        fixture.check_all();
    }
}
