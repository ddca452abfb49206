//! A search for space does not miss garbage because a TRIM or a merge ran at the same time.

use std::cell::Cell;
use std::ops::Range;
use std::time::Duration;

use weft_proto::band::BandPurpose;

use super::space::small_pool;
use super::*;
use crate::engine::checkpoint;

fn trim(fixture: &mut Fixture, lbas: Range<u64>) {
    let range = LbaRange {
        start: Lba(lbas.start),
        count: lbas.end - lbas.start,
    };
    fixture.run(fixture.engine.deallocate(vec![range])).unwrap();
    fixture.model.extend(lbas.map(|lba| (lba, 0)));
}

fn fill(fixture: &mut Fixture, lbas: Range<u64>, version: u64) {
    for lba in lbas.step_by(64) {
        fixture.write(lba, &[version; 64]).unwrap();
    }
}

fn request_search(fixture: &Fixture) {
    fixture.engine.0.space.request();
    fixture.engine.0.compaction.wake();
}

/// Returns a volume without garbage whose pool grants it no more bands, and the number of blocks written. Its last host
/// band has room, so a TRIM does not wait for the end of a search.
fn nearly_full_pool() -> (Fixture, u64) {
    let mut fixture = Fixture::with(6, 16, Geometry { k: 4, m: 2 }, 256 * MIB, small_pool());
    fixture.set_reserve(4);
    let core = Rc::clone(&fixture.engine.0);
    let mut taken = 0;
    while !core.write.is_host_refused_space() {
        fill(&mut fixture, taken..taken + 64, 1);
        taken += 64;
        // The reply to a request for the next band arrives before the current one is full.
        fixture.world.run_for(Duration::from_millis(10)).unwrap();
    }
    fixture.world.run_for(Duration::from_secs(1)).unwrap();
    while !core.space.is_exhausted() {
        request_search(&fixture);
        fixture.world.run_until(|| !core.space.is_wanted()).unwrap();
    }
    (fixture, taken)
}

#[test]
fn a_trim_during_the_last_checkpoint_of_a_search_allows_another_search() {
    let (mut fixture, taken) = nearly_full_pool();
    let core = Rc::clone(&fixture.engine.0);
    // A TRIM is then much faster than the publication of a root.
    fixture.world.configure_metadata(MetadataSpec {
        reserve_mib: 4,
        latency_us: (20_000, 20_000),
        ..MetadataSpec::default()
    });
    // This gains no band, but makes the next search merge the map and publish a last root.
    trim(&mut fixture, taken..taken + 64);
    let held = core.held_bytes();
    request_search(&fixture);
    fixture.world.run_until(|| core.map().is_exact()).unwrap();
    // The last checkpoint captures the map.
    fixture.world.run_for(Duration::from_millis(5)).unwrap();

    assert!(core.space.is_wanted(), "the search has published no last root");
    let band = core.write.current_band(BandPurpose::User);
    assert!(band.is_some(), "the TRIM would wait for the search");
    trim(&mut fixture, 0..taken / 2);
    assert!(core.space.is_wanted(), "the search has ended before the TRIM");
    fixture.world.run_until(|| !core.space.is_wanted()).unwrap();
    assert!(core.space.has_uncounted_trims());
    assert_eq!(core.held_bytes(), held, "the search has found space");
    assert!(!core.space.is_exhausted());
    fill(&mut fixture, 0..taken / 4, 7);
    fixture.check_all();
}

#[test]
fn a_search_gets_exact_counts_although_a_background_merge_starts_first() {
    let mut settings = small_pool();
    settings.log_budget_bytes = 1024 * MIB;
    settings.map.merge_fan_in = 2;
    let mut fixture = Fixture::with(6, 128, Geometry { k: 4, m: 2 }, 256 * MIB, settings);
    let core = Rc::clone(&fixture.engine.0);
    // A run that is too large to take part in a background merge of the next two.
    fill(&mut fixture, 0..16_384, 1);
    fixture.checkpoint();
    fill(&mut fixture, 16_384..20_480, 2);

    // The first checkpoint of the whole merge writes the second run. Hosts fill the third while that root is published.
    let set_latency = |world: &World, latency_us| {
        world.configure_metadata(MetadataSpec {
            latency_us: (latency_us, latency_us),
            ..MetadataSpec::default()
        });
    };
    set_latency(&fixture.world, 1_000_000);
    let published = fixture.engine.stats().checkpoints;
    let met_a_merge = Rc::new(Cell::new(None));
    let merging = fixture.world.start(fixture.owner.incarnation, {
        let engine = fixture.engine.clone();
        let met_a_merge = Rc::clone(&met_a_merge);
        async move {
            let is_enough = || {
                if met_a_merge.get().is_none() && engine.stats().checkpoints == published + 2 {
                    met_a_merge.set(Some(engine.0.map().has_unfinished_runs()));
                }
                false
            };
            checkpoint::merge_whole_map(&engine.0, is_enough).await
        }
    });
    fixture.world.run_for(Duration::from_millis(100)).unwrap();
    set_latency(&fixture.world, 1);
    fill(&mut fixture, 20_480..24_576, 3);
    assert_eq!(fixture.engine.stats().checkpoints, published);

    fixture.world.run_until(|| merging.is_done()).unwrap();
    assert_eq!(merging.take(), Some(Ok(())));
    assert_eq!(met_a_merge.get(), Some(true));
    assert!(core.map().is_exact());
    fixture.check_all();
}
