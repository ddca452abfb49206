//! What NAWUPF promises of a volume of 512-byte blocks: a write within an aligned 4 KiB is whole or absent after a power failure,
//! although the drives tear writes at every 512 bytes.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;

use weft_block::{BlockDevice as _, Durability};
use weft_proto::units::{Lba, LbaRange};
use weft_volume::sub_block::SubBlock;
use weft_volume::testing::world::{InFlight, Stopped};

use crate::common::{Fabric, Owner, Spec, seeds};

/// First sector and count of each write, all in the second 4 KiB.
const WRITES: [(usize, usize); 5] = [(8, 8), (8, 8), (9, 6), (8, 3), (8, 8)];

fn sectors(owner: &Owner) -> SubBlock {
    SubBlock::new(Rc::new(owner.host.engine.clone()), Rc::clone(&owner.host.env))
}

/// Returns the first 12 KiB after `count` writes.
fn image(count: usize) -> Vec<u8> {
    let mut image = vec![0; 24 * 512];
    for (version, (start, sectors)) in (1..).zip(&WRITES[..count]) {
        image[start * 512..][..sectors * 512].fill(version);
    }
    image
}

fn write_all(fabric: &Fabric, acknowledged: &Rc<Cell<usize>>) -> Result<(), Stopped> {
    let owner = fabric.try_open()?.unwrap();
    let (device, acknowledged) = (sectors(&owner), Rc::clone(acknowledged));
    owner.host.mark();
    fabric.world.block_on(owner.incarnation(), async move {
        for (version, (start, sectors)) in (1..).zip(WRITES) {
            let data = [vec![version; sectors * 512].into()];
            device
                .write(Lba(start as u64), &data, Durability::Durable)
                .await
                .unwrap();
            acknowledged.set(version.into());
        }
    })
}

#[test]
fn a_write_within_4_kib_is_whole_or_absent_after_a_power_failure() {
    let mut outcomes = BTreeSet::new();
    for seed in seeds(0..8) {
        let mut spec = Spec::new(2, (seed % 2) as u8, 4);
        (spec.drive.volatile_write_cache, spec.drive.tear_bytes) = (true, 512);
        let whole = Fabric::new(seed, spec.clone());
        assert!(write_all(&whole, &Rc::default()).is_ok());
        for effect in whole.mark.get() + 1..=whole.world.effects() {
            let (fabric, acknowledged) = (Fabric::new(seed, spec.clone()), Rc::default());
            fabric.world.crash_after(effect);
            assert!(write_all(&fabric, &acknowledged).is_err());
            fabric.crash(InFlight::Mixed);
            for drive in fabric.world.all_drives() {
                drive.lose_power();
            }
            let owner = fabric.open();
            let device = sectors(&owner);
            let range = LbaRange {
                start: Lba(0),
                count: 24,
            };
            let found = fabric
                .run(&owner, async move { device.read(range).await })
                .unwrap();
            let outcome = (0..=1).find(|more| found == image(acknowledged.get() + more));
            outcomes.insert(
                outcome.unwrap_or_else(|| panic!("seed {seed}, effect {effect}: a write is torn or lost")),
            );
        }
    }
    assert_eq!(
        outcomes.len(),
        2,
        "writes in flight have both landed and been lost"
    );
}
