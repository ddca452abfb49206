//! A merge of the whole map gives exact counts, although other merges run at the same time.

use std::cell::Cell;
use std::ops::Range;
use std::time::Duration;

use super::space::small_pool;
use super::*;
use crate::engine::checkpoint;

fn fill(fixture: &mut Fixture, lbas: Range<u64>, version: u64) {
    for lba in lbas.step_by(64) {
        fixture.write(lba, &[version; 64]).unwrap();
    }
}

#[test]
fn a_whole_merge_gets_exact_counts_although_a_background_merge_starts_first() {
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
