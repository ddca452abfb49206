//! What a background copy tells its pool.

use std::time::Duration;

use weft_block::{BlockDevice as _, Durability};
use weft_buffer::Bytes;
use weft_proto::space::{Admission, Pressure};
use weft_proto::units::{BLOCK_BYTES, Lba};

use crate::common::{Fabric, Spec};

/// The blocks of 1 MiB.
const BLOCKS: u64 = 256;

/// Returns the number of roots that a copy of 2 MiB publishes, after the pool has stated `admissions` in turn.
fn roots_of_copy_after(admissions: &[Admission]) -> u64 {
    let mut spec = Spec::new(2, 1, 3);
    spec.blocks = 4 * BLOCKS;
    spec.drive.size_mib = 64;
    spec.settings.log_budget_bytes = 64 << 20;
    let fabric = Fabric::new(0, spec);
    let owner = fabric.open();
    let engine = &owner.host.engine;
    let copy = |start: u64, blocks: u64| {
        let engine = engine.clone();
        let work = async move {
            let data = vec![Bytes::from(vec![7; BLOCK_BYTES]); blocks as usize];
            engine.check_room_for_copy().unwrap();
            engine
                .write(Lba(start), &data, Durability::Durable)
                .await
                .unwrap();
            engine.account_for_copy().await.unwrap();
        };
        fabric.run(&owner, work);
    };
    copy(0, 1);
    for &admission in admissions {
        engine.set_pressure(Pressure {
            admission,
            ..Pressure::default()
        });
        fabric.world.run_for(Duration::from_secs(1)).unwrap();
    }
    let before = engine.stats().checkpoints;
    copy(BLOCKS, BLOCKS);
    copy(2 * BLOCKS, BLOCKS);
    engine.stats().checkpoints - before
}

#[test]
fn a_copy_publishes_its_usage_only_where_the_pool_may_be_near_its_limit() {
    use Admission::{Counting, NearLimit, Open};
    assert_eq!(roots_of_copy_after(&[Open]), 0);
    assert_eq!(roots_of_copy_after(&[Open, NearLimit]), 2);
    // The count has left out the room in the open band, which the copy then fills.
    assert_eq!(roots_of_copy_after(&[Open, Counting, Open]), 1);
}
