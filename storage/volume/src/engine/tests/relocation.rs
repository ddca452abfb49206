//! Bands that are emptied together, because the map tells what lives in all of them.

use std::collections::BTreeSet;
use std::time::Duration;

use super::*;
use crate::band::BandState;
use crate::engine::compaction;
use crate::engine::shared::Core;
use crate::settings::GarbageMax;

/// Overwritten at random until it fills many bands, none of which is compacted.
fn overwritten() -> Fixture {
    let settings = Settings {
        chunk_size_max: weft_proto::band::ChunkSize::Mib1,
        garbage_max: GarbageMax::always(1.0),
        ..small()
    };
    let mut fixture = Fixture::with(6, 128, Geometry { k: 4, m: 2 }, 64 * MIB, settings);
    let lbas: Vec<u64> = (0..4_096).collect();
    for chunk in lbas.chunks(64) {
        fixture.write_all(&chunk.iter().map(|lba| (*lba, lba + 1)).collect::<Vec<_>>());
    }
    for round in 1..=128 {
        let writes: BTreeMap<u64, u64> = (0..64)
            .map(|at| (fixture.rng.below(4_096), round * 10_000 + at))
            .collect();
        fixture.write_all(&writes.into_iter().collect::<Vec<_>>());
    }
    fixture
}

fn sealed_without_pages(core: &Core) -> Vec<Rc<BandState>> {
    let mut bands: Vec<_> = core.bands.borrow().values().cloned().collect();
    bands.retain(|band| band.is_closed() && !core.map().has_pages_in(band.id));
    assert!(bands.len() > 4, "{} bands", bands.len());
    bands
}

#[test]
fn bands_that_are_emptied_together_lose_nothing_and_are_freed() {
    let mut fixture = overwritten();
    let core = Rc::clone(&fixture.engine.0);
    let bands = sealed_without_pages(&core);
    // Hosts go on: some of what lives is overwritten before it is looked for, while it is moved, and after.
    let emptied = {
        let (core, bands) = (Rc::clone(&core), bands.clone());
        let emptied =
            async move { compaction::relocate_bands(&core, &bands, compaction::Credit::NONE).await };
        fixture.world.start(fixture.owner.incarnation, emptied)
    };
    for round in 0..40 {
        let writes: BTreeMap<u64, u64> = (0..16)
            .map(|at| (fixture.rng.below(4_096), 5_000_000 + round * 100 + at))
            .collect();
        fixture.write_all(&writes.into_iter().collect::<Vec<_>>());
    }
    fixture.world.run_until(|| emptied.is_done()).unwrap();
    assert!(
        emptied.take().unwrap().expect("drives answer"),
        "the map could tell"
    );
    assert!(fixture.engine.stats().compacted_blocks > 1_000);
    fixture.check_all();
    fixture.checkpoint();
    fixture.world.run_for(Duration::from_secs(1)).unwrap();
    let held = core.bands.borrow();
    assert!(bands.iter().all(|band| !held.contains_key(&band.id)), "freed");
    drop(held);
    fixture.check_all();
    fixture.fail_over();
    fixture.check_all();
    assert!(
        fixture.world.violations().is_empty(),
        "{:?}",
        fixture.world.violations()
    );
}

/// Blocks of different bands were once taken for neighbours by column and row alone, and each was read twice.
#[test]
fn what_lives_in_several_bands_is_read_in_few_commands() {
    let fixture = overwritten();
    let core = Rc::clone(&fixture.engine.0);
    let bands = sealed_without_pages(&core);
    let before = fixture.engine.stats();
    let emptied =
        fixture.run(async move { compaction::relocate_bands(&core, &bands, compaction::Credit::NONE).await });
    assert!(emptied.expect("drives answer"));
    let after = fixture.engine.stats();
    let moved = after.compacted_blocks - before.compacted_blocks;
    let reads = after.drive_reads - before.drive_reads;
    assert!(
        moved > 1_000 && reads < moved * 2 / 5,
        "{reads} reads for {moved} blocks"
    );
}

#[test]
fn damage_that_only_a_relocation_meets_is_reported() {
    for is_medium_error in [false, true] {
        let fixture = overwritten();
        let core = Rc::clone(&fixture.engine.0);
        let bands = sealed_without_pages(&core);
        let lba = {
            let core = Rc::clone(&core);
            let ids = BTreeSet::from_iter(bands.iter().map(|band| band.id));
            fixture.run(async move { core.map().residents(&ids).await.unwrap().unwrap()[0].0 })
        };
        let (drive, block) = gather::location(&fixture, lba.0);
        if is_medium_error {
            fixture.world.drive(drive).set_read_error(block);
        } else {
            fixture.world.drive(drive).flip_bit(block, 77);
        }
        let emptied = {
            let core = Rc::clone(&core);
            async move { compaction::relocate_bands(&core, &bands, compaction::Credit::NONE).await }
        };
        assert!(fixture.run(emptied).unwrap());
        let stats = fixture.engine.stats();
        assert_eq!((stats.reconstructed, stats.repaired), (1, 1));
        assert_eq!(stats.checksum_mismatches, u64::from(!is_medium_error));
        assert_eq!(core.health.damage.take_errors(), BTreeMap::from([(drive, 1)]));
        fixture.check_all();
    }
}

#[test]
fn a_mismatch_during_a_handover_counts_as_deferred() {
    let mut fixture = Fixture::new(6, 128, Geometry { k: 4, m: 2 }, 32 * MIB);
    fixture.write(0, &[7]).unwrap();
    let entry = fixture.entry_of(0);
    let (drive, block) = gather::location(&fixture, 0);
    fixture.world.drive(drive).flip_bit(block, 77);
    let core = Rc::clone(&fixture.engine.0);
    core.start_quiescing();
    let read = async move { crate::engine::read::read_entry(&core, Lba(0), entry).await };
    fixture.run(read).unwrap();
    let counters = &fixture.engine.0.counters;
    assert_eq!(counters.mismatches.get(), 1);
    assert_eq!(counters.repaired.get(), 0);
    assert_eq!(counters.repairs_deferred.get(), 1);
}
