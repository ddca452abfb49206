//! The stored bytes after a large TRIM, which the page map samples only coarsely.

use std::time::Duration;

use weft_proto::space::Pressure;

use super::*;
use crate::settings::Description;

/// The first half of the volume, which is trimmed. The map samples its blocks at multiples of 4096.
const TRIMMED: LbaRange = LbaRange {
    start: Lba(0),
    count: 64 * 4096,
};

/// The blocks that are written in each half.
const EXTENT: u64 = 2048;

fn join_pool(engine: &Engine) {
    engine.describe(Description {
        name: identity().name,
        record: Vec::new(),
    });
    engine.set_pressure(Pressure::default());
}

#[test]
fn stored_bytes_become_exact_after_a_large_trim_also_for_the_next_owner() {
    let changes_of_owner: [fn(&mut Fixture); 3] = [|_| {}, Fixture::move_over, Fixture::fail_over];
    for (case, change_owner) in changes_of_owner.into_iter().enumerate() {
        // A sample hits the first extent, and counts it twice. All samples miss the second extent.
        for start in [0, 1] {
            let mut fixture = Fixture::new(3, 256, Geometry { k: 2, m: 1 }, 2048 * MIB);
            join_pool(&fixture.engine);
            for first in [start, TRIMMED.count] {
                for lba in (first..first + EXTENT).step_by(128) {
                    fixture.write(lba, &[lba + 1; 128]).unwrap();
                }
            }
            fixture.checkpoint();
            fixture.run(fixture.engine.deallocate(vec![TRIMMED])).unwrap();
            change_owner(&mut fixture);
            join_pool(&fixture.engine);
            fixture.world.run_for(Duration::from_secs(6)).unwrap();
            let blocks = fixture.engine.stats().stored_bytes / BLOCK_BYTES as u64;
            // The rest is the map itself.
            assert!(
                (EXTENT..EXTENT + 32).contains(&blocks),
                "case {case}, start {start}: {blocks} blocks"
            );
        }
    }
}
