//! Volumes without parity (k+0): damage is an error for the blocks concerned and for no others, and I/O waits for a
//! drive that is offline.

use std::collections::BTreeSet;
use std::time::Duration;

use weft_block::{BlockDevice, BlockError, Durability};
use weft_buffer::Bytes;
use weft_proto::id::DriveId;
use weft_proto::units::{Lba, LbaRange};
use weft_volume::settings::GarbageMax;
use weft_volume::testing::drive::{Health, SimDrive};
use weft_volume::testing::world::InFlight;

use crate::common::{Fabric, Owner, Spec};

const BLOCKS: u64 = 2048;

/// A 3+0 volume on four drives, whose engine takes no checkpoint by itself.
fn fabric() -> Fabric {
    let mut spec = Spec::new(3, 0, 4);
    spec.blocks = BLOCKS;
    spec.settings.log_budget_bytes = 64 << 20;
    spec.settings.garbage_max = GarbageMax::always(0.2);
    Fabric::new(2, spec)
}

fn contents(lba: u64) -> Bytes {
    (lba + 1).to_le_bytes().repeat(512).into()
}

/// Writes the blocks `from..to`, `step` at a time.
fn fill(fabric: &Fabric, owner: &Owner, from: u64, to: u64, step: u64) {
    let engine = owner.host.engine.clone();
    fabric.run(owner, async move {
        for start in (from..to).step_by(step as usize) {
            let data: Vec<Bytes> = (start..start + step).map(contents).collect();
            engine
                .write(Lba(start), &data, Durability::Durable)
                .await
                .expect("space");
        }
    });
}

/// Reads the blocks up to `end`, and returns those that fail. All others must be correct.
fn unreadable(fabric: &Fabric, owner: &Owner, end: u64) -> Vec<u64> {
    let engine = owner.host.engine.clone();
    fabric.run(owner, async move {
        let mut failed = Vec::new();
        for lba in 0..end {
            match engine
                .read(LbaRange {
                    start: Lba(lba),
                    count: 1,
                })
                .await
            {
                Ok(data) => assert!(data == contents(lba), "block {lba} has wrong data"),
                Err(BlockError::Unrecovered { .. }) => failed.push(lba),
                Err(error) => panic!("block {lba}: {error}"),
            }
        }
        failed
    })
}

/// Finds the only copy of a host's block: its drive, and its address there.
fn locate(fabric: &Fabric, lba: u64) -> (std::rc::Rc<SimDrive>, u64) {
    let wanted = contents(lba);
    let mut copies = Vec::new();
    for drive in fabric.world.all_drives() {
        let blocks = 0..u64::from(drive.spec().size_mib) * 256;
        let found = blocks.filter(|block| drive.holds(*block) && drive.peek(*block) == wanted);
        copies.extend(found.map(|block| (drive.clone(), block)));
    }
    assert_eq!(copies.len(), 1, "copies of block {lba}");
    copies.remove(0)
}

/// Damages blocks 5, 40 and 70, each in another way.
fn damage(fabric: &Fabric) -> [u64; 3] {
    let [flipped, lost, failing] = [5, 40, 70].map(|lba| locate(fabric, lba));
    flipped.0.flip_bit(flipped.1, 77);
    lost.0.lose(lost.1, 1);
    failing.0.set_read_error(failing.1);
    [5, 40, 70]
}

#[test]
fn a_large_write_is_spread_over_the_drives_and_stored_once() {
    let fabric = fabric();
    let owner = fabric.open();
    fill(&fabric, &owner, 0, 96, 96);
    let drives: BTreeSet<DriveId> = [0, 48, 95].map(|lba| locate(&fabric, lba).0.id()).into();
    assert_eq!(drives.len(), 3);
    assert_eq!(owner.host.engine.stats().drive_parity_bytes, 0);
}

#[test]
fn a_damaged_block_is_an_error_until_it_is_written_again() {
    let fabric = fabric();
    let owner = fabric.open();
    fill(&fabric, &owner, 0, 128, 16);
    let damaged = damage(&fabric);
    assert_eq!(unreadable(&fabric, &owner, 128), damaged);
    for lba in damaged {
        fill(&fabric, &owner, lba, lba + 1, 1);
    }
    assert_eq!(unreadable(&fabric, &owner, 128), [0; 0]);
}

#[test]
fn damage_in_the_log_costs_a_takeover_only_the_damaged_blocks() {
    let fabric = fabric();
    let owner = fabric.open();
    fill(&fabric, &owner, 0, 128, 16);
    let damaged = damage(&fabric);
    // The header of a stripe's first shard precedes its first block. Another shard has a copy.
    let (drive, block) = locate(&fabric, 16);
    drive.lose(block - 1, 1);
    fabric.crash(InFlight::Lost);
    for _ in 0..2 {
        let owner = fabric.open();
        assert_eq!(unreadable(&fabric, &owner, 128), damaged);
        fabric.crash(InFlight::Lost);
    }
}

#[test]
fn a_read_waits_for_its_drive_and_writes_use_the_others() {
    for health in [Health::Dead, Health::Stalled] {
        let fabric = fabric();
        let owner = fabric.open();
        fill(&fabric, &owner, 0, 96, 96);
        let (offline, _) = locate(&fabric, 0);
        offline.set_health(health);
        let engine = owner.host.engine.clone();
        let reading = fabric.world.start(owner.incarnation(), async move {
            let read = engine
                .read(LbaRange {
                    start: Lba(0),
                    count: 1,
                })
                .await;
            assert!(read == Ok(contents(0)));
        });
        fill(&fabric, &owner, 96, 192, 32);
        fabric.world.run_for(Duration::from_secs(20)).expect("no stop");
        assert!(!reading.is_done());
        offline.set_health(Health::Serving);
        fabric.world.run_until(|| reading.is_done()).expect("no stop");
        assert_eq!(unreadable(&fabric, &owner, 192), [0; 0]);
    }
}

#[test]
fn a_takeover_waits_for_every_drive_of_the_log() {
    let fabric = fabric();
    let owner = fabric.open();
    fill(&fabric, &owner, 0, 96, 32);
    let (offline, _) = locate(&fabric, 0);
    fabric.crash(InFlight::Lost);
    offline.set_health(Health::Dead);
    let refused = fabric.try_open().expect("no stop").err();
    assert!(refused.is_some_and(|error| error.waits_for_drives()));
    fabric.crash(InFlight::Lost);
    offline.set_health(Health::Serving);
    assert_eq!(unreadable(&fabric, &fabric.open(), 96), [0; 0]);
}

#[test]
fn a_drained_column_keeps_every_readable_block() {
    let fabric = fabric();
    let owner = fabric.open();
    fill(&fabric, &owner, 0, 1, 1);
    fill(&fabric, &owner, 1, 1025, 64);
    let damaged = damage(&fabric);
    // The only header of the first stripe.
    let (drive, block) = locate(&fabric, 0);
    drive.lose(block - 1, 1);
    let engine = owner.host.engine.clone();
    let before = engine.sealed_bands().remove(0);
    let band = before.id;
    fabric.run(&owner, async move {
        for column in 0..3 {
            engine.rebuild(band, column).await.expect("its drive works");
        }
    });
    let after = owner.host.engine.sealed_bands().remove(0);
    assert_eq!(after.version, before.version + 3);
    for chunk in before
        .columns
        .iter()
        .filter(|chunk| !after.columns.contains(chunk))
    {
        fabric
            .world
            .drive(chunk.drive)
            .lose(u64::from(chunk.offset_mib) * 256, 256);
    }
    assert_eq!(unreadable(&fabric, &owner, 1025), damaged);
}

#[test]
fn a_column_whose_drive_is_offline_is_not_replaced() {
    let fabric = fabric();
    let owner = fabric.open();
    fill(&fabric, &owner, 0, 1024, 64);
    let engine = owner.host.engine.clone();
    let band = engine.sealed_bands().remove(0);
    let offline = fabric.world.drive(band.columns[0].drive);
    offline.set_health(Health::Dead);
    let rebuilt = fabric.run(&owner, async move { engine.rebuild(band.id, 0).await });
    assert!(rebuilt.is_err_and(|error| error.waits_for_drives()));
    offline.set_health(Health::Serving);
    assert_eq!(unreadable(&fabric, &owner, 1024), [0; 0]);
}

#[test]
fn compaction_continues_beside_damaged_blocks() {
    let fabric = fabric();
    let owner = fabric.open();
    fill(&fabric, &owner, 0, 1, 1);
    fill(&fabric, &owner, 1, 2, 1);
    fill(&fabric, &owner, 2, BLOCKS, 62);
    let (drive, block) = locate(&fabric, 0);
    drive.lose(block - 1, 1);
    let (drive, block) = locate(&fabric, 1000);
    drive.flip_bit(block, 0);
    // Twice the size of the pool, over half of each band.
    for _ in 0..32 {
        for start in (8..BLOCKS).step_by(64) {
            fill(&fabric, &owner, start, start + 32, 32);
        }
    }
    let stats = owner.host.engine.stats();
    assert!(stats.compacted_blocks > 0 && stats.bands_freed > 0, "{stats:?}");
    // Compaction may miss a block whose only header is lost.
    let mut failed = unreadable(&fabric, &owner, BLOCKS);
    failed.retain(|lba| *lba != 0);
    assert_eq!(failed, [1000]);
}
