//! Compaction, full pools, TRIM.

use weft_proto::band::BandPurpose;

use super::*;
use crate::band::{BandState, Phase};
use crate::engine::Stats;
use crate::engine::write::{BlockWork, Op, Target, Work, ZeroWork};
use crate::engine::{health, page_store, write};
use crate::map::{MAP_LBA_START, MapBlock, Mapping};

const GEOMETRY: Geometry = Geometry { k: 4, m: 2 };

/// Settings for a pool so small that a big chunk would take it whole.
pub(super) fn small_pool() -> Settings {
    Settings {
        log_budget_bytes: 8 * MIB,
        chunk_size_max: weft_proto::band::ChunkSize::Mib1,
        ..Settings::default()
    }
}

#[test]
#[ignore = ".ci/full slow"]
fn a_pool_at_eighty_percent_takes_five_times_its_size_in_overwrites() {
    // 6 drives of 24 MiB, of which user bands may take 18 on each: 4 columns of data, less a row in 33 for headers.
    let mut fixture = Fixture::with(6, 24, GEOMETRY, 256 * MIB, small_pool());
    fixture.set_reserve(4);
    let usable_blocks = 18 * 256 * 4 * 32 / 33;
    let live = usable_blocks * 8 / 10;
    let mut version = 0;
    for start in (0..live).step_by(64) {
        let writes: Vec<(u64, u64)> = (start..(start + 64).min(live))
            .map(|lba| {
                version += 1;
                (lba, version)
            })
            .collect();
        fixture.write_all(&writes);
    }
    let mut written = 0;
    while written < 5 * usable_blocks {
        let mut writes = BTreeMap::new();
        for _ in 0..128 {
            version += 1;
            writes.insert(fixture.rng.below(live), version);
        }
        written += writes.len() as u64;
        let writes: Vec<(u64, u64)> = writes.into_iter().collect();
        fixture.write_all(&writes);
    }
    fixture.check_all();
    let stats = fixture.engine.stats();
    assert!(stats.compacted_blocks > 0, "{stats:?}");
    fixture.fail_over();
    fixture.check_all();
    fixture.write(0, &[1]).unwrap();
    assert!(
        fixture.world.violations().is_empty(),
        "{:?}",
        fixture.world.violations()
    );
}

#[test]
fn an_idle_volume_does_not_compact_the_reserve_away() {
    // The log budget is never used up, so only compaction publishes roots.
    let settings = Settings {
        log_budget_bytes: 1024 * MIB,
        ..small_pool()
    };
    let mut fixture = Fixture::with(6, 48, GEOMETRY, 256 * MIB, settings);
    fixture.set_reserve(4);
    fixture.engine.set_low_on_space(true);
    // In a fuller pool the writes stall, and the collection for them leaves no garbage to the idle volume.
    let live = 44 * 1024 * 7 / 10;
    let scattered = Vec::from_iter((0..live * 2 / 5).map(|_| fixture.rng.below(live)));
    for (round, lbas) in (1..).zip(Vec::from_iter((0..live).chain(scattered)).chunks(128)) {
        let writes = BTreeMap::from_iter(lbas.iter().map(|lba| (*lba, round)));
        fixture.write_all(&Vec::from_iter(writes));
    }
    let before = fixture.engine.stats();
    fixture.world.run_for(std::time::Duration::from_secs(60)).unwrap();
    let after = fixture.engine.stats();
    assert!(after.allocated_bytes < before.allocated_bytes);
    let reserve_blocks = 4 * 4 * 256;
    assert!(after.compacted_blocks - before.compacted_blocks > 2 * reserve_blocks);
    for start in (0..2048).step_by(64) {
        fixture.write(start, &[7; 64]).unwrap();
    }
    fixture.fail_over();
    fixture.check_all();
}

/// A volume that has filled its pool, and how many blocks were taken before one write was refused.
fn full_pool() -> (Fixture, u64) {
    let mut fixture = Fixture::with(6, 16, GEOMETRY, 256 * MIB, small_pool());
    fixture.set_reserve(4);
    let mut lba = 0;
    let refused = loop {
        let fills: Vec<u64> = (lba..lba + 64).map(|lba| lba + 1).collect();
        match fixture.write(lba, &fills) {
            Ok(()) => lba += 64,
            Err(error) => break error,
        }
        assert!(lba < 256 * 256, "the pool never fills");
    };
    assert_eq!(refused, BlockError::CapacityExceeded);
    assert!(lba > 4 * 1024, "only {lba} blocks were taken");
    (fixture, lba)
}

/// TRIM brings back the space of a pool that was filled with `taken` blocks.
fn recovers_with_trim(mut fixture: Fixture, taken: u64) {
    let range = |start, count| LbaRange {
        start: Lba(start),
        count,
    };
    // What was refused may have been written in part: those blocks are nobody's.
    fixture
        .run(fixture.engine.deallocate(vec![range(taken, 64)]))
        .unwrap();
    fixture.check_all();
    fixture
        .run(fixture.engine.deallocate(vec![range(0, taken / 2)]))
        .unwrap();
    for trimmed in 0..taken / 2 {
        fixture.model.insert(trimmed, 0);
    }
    fixture.check_all();
    let mut tries = 0;
    while fixture.write(taken, &[1, 2, 3]).is_err() {
        tries += 1;
        assert!(tries < 50, "space does not come back");
        fixture
            .world
            .run_for(std::time::Duration::from_millis(200))
            .unwrap();
    }
    for again in (0..taken / 4).step_by(64) {
        let fills: Vec<u64> = (again..again + 64).map(|lba| lba + 7).collect();
        fixture.write(again, &fills).unwrap();
    }
    fixture.check_all();
    fixture.fail_over();
    fixture.check_all();
}

#[test]
fn a_full_pool_refuses_only_what_needs_space_and_recovers_with_trim() {
    let (fixture, taken) = full_pool();
    recovers_with_trim(fixture, taken);
}

#[test]
fn who_was_refused_space_is_not_refused_again_when_others_have_given_some_back() {
    let (mut fixture, taken) = full_pool();
    fixture.world.run_for(std::time::Duration::from_secs(1)).unwrap();
    fixture.set_reserve(1);
    assert_eq!(fixture.write(taken, &[1]), Ok(()));
}

#[test]
fn a_full_pool_is_read_and_trimmed_though_no_band_takes_appends() {
    let (fixture, taken) = full_pool();
    // What the internal stream last had to write filled its band, and nothing asks for another.
    let core = Rc::clone(&fixture.engine.0);
    core.space.set_low(true);
    for stream in [BandPurpose::User, BandPurpose::Internal] {
        while write::test_hooks::open_ready(&core, stream) {}
    }
    write::test_hooks::retire(&core, BandPurpose::User);
    write::test_hooks::retire(&core, BandPurpose::Internal);
    fixture.world.run_for(std::time::Duration::from_secs(2)).unwrap();
    let unsealed = |band: &&Rc<BandState>| band.phase.get() != Phase::Sealed;
    assert_eq!(core.bands.borrow().values().filter(unsealed).count(), 1);
    assert!(fixture.engine.is_leased());
    recovers_with_trim(fixture, taken);
}

#[test]
fn narrow_stripes_of_a_quiet_host_are_made_wide() {
    let mut fixture = Fixture::with(6, 128, GEOMETRY, 64 * MIB, small_pool());
    for lba in 0..3000 {
        fixture.write(lba, &[lba + 1]).unwrap();
    }
    fixture.world.run_for(std::time::Duration::from_secs(5)).unwrap();
    fixture.checkpoint();
    fixture.checkpoint();
    fixture.check_all();
    let stats = fixture.engine.stats();
    assert!(stats.compacted_blocks > 0, "{stats:?}");
    assert!(stats.bands_freed > 0, "{stats:?}");
}

#[test]
fn a_trim_that_comes_during_a_checkpoint_is_not_freed_with_its_band() {
    // The band that takes the TRIM's record is filled, dies and is sealed while a checkpoint is under way: the
    // checkpoint's map does not have the TRIM, so its root must keep the band.
    let mut fixture = Fixture::with(6, 128, GEOMETRY, 256 * MIB, small_pool());
    for start in (0..16_384).step_by(64) {
        let fills: Vec<u64> = (start..start + 64).map(|lba| lba + 1).collect();
        fixture.write(start, &fills).unwrap();
    }
    let engine = fixture.engine.clone();
    let trim = |start, count| {
        engine.deallocate(vec![LbaRange {
            start: Lba(start),
            count,
        }])
    };
    let scratch = |at: u64| {
        let writes = (0..2048).step_by(64).map(|start| {
            let data: Vec<_> = (start..start + 64).map(|fill| block(fill + 1)).collect();
            engine.write(Lba(at + start), &data, Durability::Cached)
        });
        futures_util::future::try_join_all(writes)
    };
    // Away from the band that was open at the capture; the TRIM; and all that lies around its record dies. The first
    // writes pass the log budget, so a checkpoint captures just before the TRIM.
    let (before, trimmed, after) = (scratch(20_000), trim(0, 16_384), scratch(30_000));
    let rest = [trim(20_000, 2_048), trim(30_000, 2_048)];
    let published = engine.stats().checkpoints;
    fixture.run(async move {
        before.await.unwrap();
        trimmed.await.unwrap();
        after.await.unwrap();
        for trimmed in rest {
            trimmed.await.unwrap();
        }
    });
    for trimmed in 0..16_384 {
        fixture.model.insert(trimmed, 0);
    }
    // At the next publication: a later one would have the TRIM in its map.
    while engine.stats().checkpoints == published {
        fixture
            .world
            .run_for(std::time::Duration::from_micros(100))
            .unwrap();
    }
    fixture.fail_over();
    fixture.check_all();
}

#[test]
fn garbage_that_a_busy_volume_keeps_goes_once_it_is_quiet() {
    let mut settings = small_pool();
    settings.map.runs_max = 1; // merged at every checkpoint, so that band counts are exact
    let mut fixture = Fixture::with(6, 128, GEOMETRY, 256 * MIB, settings);
    // Everything once and, all over, twice more: two thirds are dead in the end, some of every band.
    let mut rng = Rng::new(11);
    for pass in 1..=3_u64 {
        for start in (0..4_096).step_by(64) {
            let lba = |at: u64, rng: &mut Rng| if pass == 1 { at } else { rng.below(4_096) };
            let writes: BTreeMap<u64, u64> = (start..start + 64)
                .map(|at| (lba(at, &mut rng), pass * 1_000_000 + at))
                .collect();
            fixture.write_all(&writes.into_iter().collect::<Vec<_>>());
        }
    }
    let kept = garbage_that_is_kept(&mut fixture);
    is_given_up(&mut fixture, &kept);
}

/// What an engine holds when hosts have just filled bands.
fn garbage_that_is_kept(fixture: &mut Fixture) -> Stats {
    fixture.checkpoint();
    fixture.world.run_for(std::time::Duration::from_secs(2)).unwrap();
    let kept = fixture.engine.stats();
    assert_eq!(kept.compacted_blocks, 0, "while hosts fill bands: {kept:?}");
    kept
}

/// When no host has written for a while, it holds less.
fn is_given_up(fixture: &mut Fixture, kept: &Stats) {
    fixture.world.run_for(std::time::Duration::from_secs(8)).unwrap();
    fixture.checkpoint();
    let quiet = fixture.engine.stats();
    assert!(quiet.compacted_blocks > 0, "{quiet:?}");
    assert!(
        quiet.allocated_bytes < kept.allocated_bytes,
        "{} of {} bytes are still held",
        quiet.allocated_bytes,
        kept.allocated_bytes
    );
    fixture.check_all();
}

#[test]
fn a_pool_low_on_space_makes_a_volume_give_up_garbage_that_it_would_keep() {
    let mut settings = small_pool();
    settings.map.runs_max = 1; // merged at every checkpoint, so that band counts are exact
    let mut fixture = Fixture::with(6, 128, GEOMETRY, 256 * MIB, settings);
    let write = |fixture: &mut Fixture, from: u64, version: u64| {
        for start in (from..from + 8_192).step_by(64) {
            let writes: Vec<(u64, u64)> = (start..start + 64)
                .map(|lba| (lba, version * 1_000_000 + lba + 1))
                .collect();
            fixture.write_all(&writes);
        }
    };
    write(&mut fixture, 0, 1);
    // A third of what was written is dead, spread over all bands.
    let overwrites: Vec<(u64, u64)> = (0..8_192).step_by(3).map(|lba| (lba, 2_000_000 + lba)).collect();
    for writes in overwrites.chunks(64) {
        fixture.write_all(writes);
    }
    let kept = garbage_that_is_kept(&mut fixture);
    fixture.engine.set_low_on_space(true);
    fixture.world.run_for(std::time::Duration::from_secs(2)).unwrap();
    let busy = fixture.engine.stats();
    // A band of merged runs is nearly dead, so its last map blocks may move.
    let host_blocks = |stats: &Stats| stats.compacted_blocks - busy.map.moved_blocks as u64;
    assert_eq!(host_blocks(&busy), 0, "while hosts fill bands: {busy:?}");
    is_given_up(&mut fixture, &kept);
    assert!(host_blocks(&fixture.engine.stats()) > 1_024);
}

#[test]
fn a_busy_volume_empties_only_its_cheap_bands_when_the_pool_runs_low() {
    let mut settings = small_pool();
    settings.map.runs_max = 1;
    let mut fixture = Fixture::with(6, 128, GEOMETRY, 256 * MIB, settings);
    // Seven blocks in eight die in the first half of the bands, and one in three in the second.
    let dying = (0..16_384).filter(|lba| if *lba < 8_192 { lba % 8 != 0 } else { lba % 3 == 0 });
    for (round, lbas) in (1..).zip(Vec::from_iter((0..16_384).chain(dying)).chunks(128)) {
        fixture.write_all(&Vec::from_iter(lbas.iter().map(|lba| (*lba, round))));
    }
    let kept = garbage_that_is_kept(&mut fixture);
    let core = Rc::clone(&fixture.engine.0);
    let mut costly = core.bands.borrow().clone();
    costly.retain(|_, band| core.live_footprint(band) * 2 > band.capacity_blocks());
    fixture.engine.set_low_on_space(true);
    fixture.world.run_for(std::time::Duration::from_secs(2)).unwrap();
    let busy = fixture.engine.stats();
    assert!(
        busy.allocated_bytes + 24 * MIB <= kept.allocated_bytes,
        "{kept:?} {busy:?}"
    );
    assert!(costly.len() > 16, "{kept:?}");
    for band in costly.values() {
        assert!(
            core.live_footprint(band) * 2 > band.capacity_blocks(),
            "{} was emptied",
            band.id
        );
    }
    fixture.fail_over();
    fixture.check_all();
}

/// What an abandoned stripe held keeps `closed_through` back. Hosts get no space for it before a checkpoint frees
/// some, which waits for `closed_through`.
#[test]
fn a_checkpoint_does_not_wait_for_space_that_only_it_can_free() {
    let mut fixture = Fixture::with(6, 64, GEOMETRY, 64 * MIB, small_pool());
    fixture.write(0, &[1]).unwrap();
    fixture.set_reserve(64);
    let core = Rc::clone(&fixture.engine.0);
    let writes = (0..64u64).map(|lba| {
        let data = vec![block(lba + 5)];
        fixture.engine.write(Lba(lba), &data, Durability::Cached)
    });
    let writes = futures_util::future::join_all(writes.collect::<Vec<_>>());
    let writes = fixture.world.start(fixture.owner.incarnation, writes);
    fixture
        .world
        .run_until(|| core.write.host_stripes_in_flight() > 0)
        .unwrap();
    fixture.set_health(2, Health::Stalled);
    // They were the last ones that fitted.
    while write::test_hooks::open_ready(&core, BandPurpose::User) {}
    write::test_hooks::retire(&core, BandPurpose::User);
    let engine = fixture.engine.clone();
    let checkpoint = fixture.world.start(
        fixture.owner.incarnation,
        async move { engine.checkpoint().await },
    );
    fixture.world.run_for(std::time::Duration::from_secs(3)).unwrap();
    assert!(fixture.engine.stats().stripes_abandoned > 0);
    assert!(checkpoint.is_done(), "{:?}", fixture.engine.stats());
    fixture.world.run_until(|| writes.is_done()).unwrap();
    for (lba, written) in (0..).zip(writes.take().unwrap()) {
        match written {
            Ok(()) => drop(fixture.model.insert(lba, lba + 5)),
            Err(error) => assert_eq!(error, BlockError::CapacityExceeded),
        }
    }
    fixture.check_all();
}

/// A mirrored volume in the last band that its pool has for hosts, and one of the two drives of that.
fn last_band_of_a_mirror() -> (Fixture, DriveId) {
    let mut fixture = Fixture::with(6, 64, Geometry { k: 1, m: 1 }, 64 * MIB, small_pool());
    fixture.write(0, &[1]).unwrap();
    fixture.set_reserve(64);
    let core = Rc::clone(&fixture.engine.0);
    while write::test_hooks::open_ready(&core, BandPurpose::User) {}
    let band = core.write.current_band(BandPurpose::User).unwrap();
    let drive = band.chunk(1).unwrap().drive;
    (fixture, drive)
}

/// The same with a band that is still there, and has lost the drives that it needs.
#[test]
fn a_full_pools_checkpoint_does_not_wait_for_drives_that_are_offline() {
    let (mut fixture, lost) = last_band_of_a_mirror();
    let core = Rc::clone(&fixture.engine.0);
    let write = fixture.engine.write(Lba(7), &[block(12)], Durability::Cached);
    let write = fixture.world.start(fixture.owner.incarnation, write);
    fixture
        .world
        .run_until(|| core.write.host_stripes_in_flight() > 0)
        .unwrap();
    fixture.set_health(lost.0, Health::Stalled);
    let engine = fixture.engine.clone();
    let checkpoint = fixture.world.start(
        fixture.owner.incarnation,
        async move { engine.checkpoint().await },
    );
    fixture.world.run_for(std::time::Duration::from_secs(3)).unwrap();
    assert!(fixture.engine.stats().stripes_abandoned > 0);
    assert!(checkpoint.is_done(), "{:?}", fixture.engine.stats());
    assert_eq!(write.take(), Some(Ok(())));
    fixture.model.insert(7, 12);
    fixture.set_health(lost.0, Health::Serving);
    fixture.check_all();
}

/// The drives may stay offline, and TRIMs, which would bring space, wait behind the write.
#[test]
fn a_full_pool_whose_last_band_has_lost_its_drives_tells_hosts_so_after_a_while() {
    let (fixture, lost) = last_band_of_a_mirror();
    fixture.set_health(lost.0, Health::Dead);
    let start = |fixture: &Fixture| {
        let write = fixture.engine.write(Lba(7), &[block(12)], Durability::Cached);
        fixture.world.start(fixture.owner.incarnation, write)
    };
    let write = start(&fixture);
    fixture.world.run_for(std::time::Duration::from_secs(5)).unwrap();
    assert!(!write.is_done(), "the drives may come back");
    fixture.world.run_for(std::time::Duration::from_secs(15)).unwrap();
    assert_eq!(write.take(), Some(Err(BlockError::CapacityExceeded)));

    let last = start(&fixture);
    fixture.world.run_for(std::time::Duration::from_secs(1)).unwrap();
    let engine = fixture.engine.clone();
    let quiesced = fixture
        .world
        .start(fixture.owner.incarnation, async move { engine.quiesce().await });
    fixture.world.run_for(std::time::Duration::from_secs(2)).unwrap();
    assert!(quiesced.is_done(), "a planned move does not wait for it");
    assert_eq!(last.take(), Some(Err(BlockError::NotReady)));
}

/// The lease rests on bands that are not sealed, and needs more than m of their drives.
#[test]
fn no_band_is_sealed_for_one_that_has_lost_too_many_drives() {
    let mut fixture = Fixture::new(6, 64, Geometry { k: 1, m: 1 }, 64 * MIB);
    fixture.write(0, &[1]).unwrap();
    fixture.checkpoint();
    let core = Rc::clone(&fixture.engine.0);
    fixture
        .world
        .run_until(|| !core.write.ready_host_bands().is_empty())
        .unwrap();
    let drive = |band: &Rc<BandState>| band.chunk(0).unwrap().drive;
    health::mark_suspect(&core, drive(&core.write.ready_host_bands()[0]));
    assert!(
        !write::test_hooks::open_ready(&core, BandPurpose::User),
        "it takes no stripe"
    );

    core.write.forget_ready_bands();
    let current = |purpose| core.write.current_band(purpose).unwrap();
    let (host, internal) = (current(BandPurpose::User), current(BandPurpose::Internal));
    health::mark_suspect(&core, drive(&host));
    write::test_hooks::retire(&core, BandPurpose::Internal);
    write::test_hooks::retire(&core, BandPurpose::User);
    assert_eq!(
        (host.phase.get(), internal.phase.get()),
        (Phase::Open, Phase::Open)
    );
}

/// The record of a TRIM that a full pool has sent to the reserve, before copies that compaction does not need any more.
#[test]
fn a_trims_record_goes_out_alone_when_the_blocks_of_its_stripe_have_died() {
    let mut fixture = Fixture::new(6, 128, GEOMETRY, 32 * MIB);
    fixture.write(0, &[1, 2, 3, 4]).unwrap();
    let core = Rc::clone(&fixture.engine.0);
    let op = Op::new(1);
    let record = ZeroWork {
        range: LbaRange {
            start: Lba(100),
            count: 8,
        },
        sequence: write::next_sequence(&core),
        op: op.clone(),
        abandoned_in: Vec::new(),
    };
    let group = Op::new(4);
    let read = fixture.run({
        let core = Rc::clone(&core);
        async move { core.map().lookup(Lba(0)).await }
    });
    let Ok(Mapping::Data(expected)) = read else {
        panic!("block 0 was written");
    };
    let copies = (0..4).map(|lba| {
        let copy = core
            .compaction
            .copies()
            .register(Lba(lba), expected.sequence, &group);
        core.compaction
            .copies()
            .supersede(&core, lba, 1, write::last_sequence(&core));
        let seen = core.map().generation();
        Work::Block(BlockWork {
            lba: Lba(lba),
            sequence: expected.sequence,
            crc: expected.crc,
            data: block(1),
            target: Target::Copy(Rc::new(crate::engine::compaction::LiveBlock {
                copy,
                expected,
                seen,
                own_changes: 0,
            })),
            abandoned_in: Vec::new(),
        })
    });
    for work in std::iter::once(Work::Zeroes(record)).chain(copies.collect::<Vec<_>>()) {
        write::enqueue(&core, BandPurpose::Internal, work);
    }
    assert_eq!(fixture.run(async move { op.wait().await }), Ok(()));
    assert_eq!(fixture.run(async move { group.wait().await }), Ok(()));
    fixture.check_all();
    fixture.fail_over();
    fixture.check_all();
}

/// Compaction ends with the move, so nobody would ever tell the write that there is none.
#[test]
fn a_planned_move_does_not_wait_for_a_write_that_waits_for_space() {
    let mut fixture = Fixture::with(6, 64, GEOMETRY, 64 * MIB, small_pool());
    for version in 0..2 {
        for start in (0..4_096).step_by(64) {
            let fills: Vec<u64> = (start..start + 64)
                .map(|lba| version * 10_000 + lba + 1)
                .collect();
            fixture.write(start, &fills).unwrap();
        }
    }
    fixture.set_reserve(6 * 64);
    // What was asked for before has come.
    fixture
        .world
        .run_for(std::time::Duration::from_millis(100))
        .unwrap();
    let core = Rc::clone(&fixture.engine.0);
    while write::test_hooks::open_ready(&core, BandPurpose::User) {}
    write::test_hooks::retire(&core, BandPurpose::User);
    let write = fixture.engine.write(Lba(0), &[block(7)], Durability::Cached);
    let write = fixture.world.start(fixture.owner.incarnation, write);
    fixture
        .world
        .run_until(|| core.write.is_host_refused_space())
        .unwrap();
    assert!(
        !write.is_done(),
        "it waits for space {:?} {:?}",
        write.take(),
        fixture.engine.stats()
    );
    let engine = fixture.engine.clone();
    let quiesced = fixture
        .world
        .start(fixture.owner.incarnation, async move { engine.quiesce().await });
    fixture.world.run_for(std::time::Duration::from_secs(1)).unwrap();
    assert!(quiesced.is_done(), "{:?}", fixture.engine.stats());
    assert!(quiesced.take().unwrap().is_ok());
    // So that the host repeats it where the volume is then.
    assert_eq!(write.take(), Some(Err(BlockError::NotReady)));
}

/// Of one range the map looks at 64 places at most, and a discarded volume has more bands than that.
#[test]
fn a_volume_that_was_discarded_in_one_range_gives_back_all_its_bands() {
    let mirror = Geometry { k: 1, m: 1 };
    let mut fixture = Fixture::with(3, 320, mirror, 512 * MIB, small_pool());
    let blocks = 300 * 256;
    for start in (0..blocks).step_by(64) {
        let fills: Vec<u64> = (start..start + 64).map(|lba| lba + 1).collect();
        fixture.write(start, &fills).unwrap();
    }
    fixture.checkpoint();
    let held = fixture.engine.stats().allocated_bytes;
    let all = LbaRange {
        start: Lba(0),
        count: blocks,
    };
    fixture.run(fixture.engine.deallocate(vec![all])).unwrap();
    fixture.model.clear();
    fixture
        .world
        .run_for(std::time::Duration::from_secs(300))
        .unwrap();
    let left = fixture.engine.stats().allocated_bytes;
    assert!(left < held / 10, "{left} of {held} bytes are still held");
    fixture.check(0, 64);
}

/// Trimmed, and with no more to do: neither the log's budget nor a refusal ends what it holds for nothing.
#[test]
fn a_quiet_volume_gives_back_what_was_trimmed_and_then_rests() {
    let mut fixture = Fixture::with(6, 128, GEOMETRY, 256 * MIB, small_pool());
    for start in (0..16_384).step_by(64) {
        let fills: Vec<u64> = (start..start + 64).map(|lba| lba + 1).collect();
        fixture.write(start, &fills).unwrap();
    }
    fixture.checkpoint();
    let held = fixture.engine.stats().allocated_bytes;
    let all = LbaRange {
        start: Lba(0),
        count: 16_384,
    };
    fixture.run(fixture.engine.deallocate(vec![all])).unwrap();
    fixture.model.clear();
    fixture.engine.set_low_on_space(true);
    fixture
        .world
        .run_for(std::time::Duration::from_secs(120))
        .unwrap();
    let quiet = fixture.engine.stats();
    assert!(
        quiet.allocated_bytes < held / 2,
        "{} of {held} bytes are still held",
        quiet.allocated_bytes
    );
    fixture
        .world
        .run_for(std::time::Duration::from_secs(300))
        .unwrap();
    assert_eq!(fixture.engine.stats().checkpoints, quiet.checkpoints);
    fixture.check(0, 64);
    fixture.fail_over();
    fixture.check(0, 64);
}

/// The map counts the blocks of an append only once it has the locations of all. Until then a band that the first of
/// them have filled has no reference.
#[test]
fn a_band_is_not_freed_while_map_blocks_are_being_written_to_it() {
    let fixture = Fixture::with(6, 64, GEOMETRY, 64 * MIB, small_pool());
    let core = Rc::clone(&fixture.engine.0);
    let store = page_store::for_engine(&core);
    let lba = |index: u64| Lba(MAP_LBA_START.0 + index);
    // More than two bands hold.
    let blocks = (0..2_500).map(|index| MapBlock {
        lba: lba(index),
        data: block(index + 1),
    });
    let append = store.append(blocks.collect());

    // A band that is opened from here on holds nothing but blocks of this append.
    let first = core.write.current_band(BandPurpose::Internal).map(|band| band.id);
    let filled = || {
        let bands = core.bands.borrow();
        let filled = bands
            .values()
            .find(|band| band.is_closed() && Some(band.id) != first);
        filled.map(|band| band.id)
    };
    fixture.world.run_until(|| filled().is_some()).unwrap();
    let band = filled().unwrap();
    assert!(
        !core.write.is_idle(),
        "the rest of the append is still being written"
    );
    assert!(!core.map().refers_to(band));
    fixture.checkpoint();
    assert!(
        core.band(band).is_some(),
        "the band was freed before the map knew of its blocks"
    );

    let locations = fixture.run(append).expect("written");
    let in_band: Vec<_> = (0..)
        .zip(locations)
        .filter(|(_, location)| location.band == band)
        .collect();
    assert!(!in_band.is_empty());
    for (index, location) in in_band {
        let data = fixture.run(store.read(lba(index), location)).expect("read");
        assert!(data == block(index + 1), "map block {index}");
    }

    // The map never took these locations, so the append alone kept the band.
    fixture.checkpoint();
    assert!(core.band(band).is_none(), "the band is freed after the append");
}
