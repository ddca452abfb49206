//! Lookups of one block through many layers.

use weft_proto::id::{BandId, Epoch, Sequence, SnapshotId};
use weft_proto::units::{Lba, LbaRange};

use super::memory::{MemoryStore, run};
use super::model::IDENTITY;
use crate::entry::{ColumnSet, MapEntry};
use crate::map::{MapSettings, PageMap};
use crate::testing::rng::Rng;

const BLOCKS: u64 = 600;

fn at(counter: u64) -> Sequence {
    let epoch = Epoch(1);
    Sequence { epoch, counter }
}

fn entry(counter: u64) -> MapEntry {
    MapEntry {
        band: BandId(1),
        row: counter as u32,
        column: 0,
        start: 0,
        w: 1,
        skipped: ColumnSet::NONE,
        sequence: at(counter),
        crc: 0,
        packing: Default::default(),
    }
}

/// A lookup of a range asks every layer.
fn assert_single_lookups_agree(map: &PageMap) {
    let (start, count) = (Lba(0), BLOCKS);
    let all = run(map.lookup_range(LbaRange { start, count })).unwrap();
    for (lba, expected) in (0..).map(Lba).zip(all.iter()) {
        assert_eq!(map.lookup_cached(lba), Some(*expected), "{lba}");
    }
}

#[test]
fn no_layer_is_passed_that_has_the_block_in_a_run_a_range_or_memory() {
    let store = MemoryStore::new(100);
    let map = PageMap::new(IDENTITY, store.handle(), MapSettings::default());
    let mut rng = Rng::new(3);
    for layer in 1..=30 {
        let mut lba = || Lba(rng.next_u64() % (BLOCKS - 10));
        for write in 0..10 {
            map.insert(lba(), entry(layer * 100 + write));
        }
        if layer % 7 == 0 {
            let (start, count) = (lba(), 10);
            map.zero_range(LbaRange { start, count }, at(layer * 100 + 10));
        }
        map.cut(SnapshotId(layer), at(layer * 100 + 100));
        assert_single_lookups_agree(&map);
        // As a replay does, this enters a block into a layer that has been written.
        map.insert(lba(), entry(layer.div_ceil(2) * 100 + 20 + layer));
        assert_single_lookups_agree(&map);
        if layer % 5 == 0 {
            map.release(SnapshotId(layer - 3));
            map.prune();
            assert_single_lookups_agree(&map);
        }
        assert!(map.freeze());
        run(map.write_frozen()).unwrap();
        assert_single_lookups_agree(&map);
    }
    let ancestors = map.current_layers().ancestors();
    let asked = (0..BLOCKS).flat_map(|lba| ancestors.that_may_have(Lba(lba)));
    // The bottom layer and the four with a range are always asked. On average a block is in less than one other layer.
    assert!(asked.count() < 6 * BLOCKS as usize);
}
