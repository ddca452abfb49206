//! A root that is too long for its own stripe keeps its body in table blocks, to which the page map does not refer.

use weft_proto::band::BandPurpose;
use weft_proto::id::SnapshotId;

use super::*;
use crate::engine::read::ScannedStripe;
use crate::engine::write::test_hooks;
use crate::map::{PageId, ROOT_INLINE_MAX};
use crate::settings::Description;

/// Publishes a root whose description has so many blocks.
fn publish_root(fixture: &Fixture, blocks: usize) {
    let published = fixture.engine.stats().checkpoints;
    fixture.engine.describe(Description {
        name: "database".into(),
        record: vec![1; blocks * BLOCK_BYTES],
    });
    let is_published = || fixture.engine.stats().checkpoints > published;
    fixture.world.run_until(is_published).unwrap();
}

/// Returns a stripe of `band` that holds nothing but table blocks.
fn table_stripe(fixture: &Fixture, band: BandId) -> ScannedStripe {
    let core = Rc::clone(&fixture.engine.0);
    let stripes = fixture.run(async move {
        let band = core.band(band).unwrap();
        let options = ScanOptions::for_headers(0, band.rows);
        read::scan_band(&core, &band, options).await.unwrap().stripes
    });
    let is_table = |lba| PageId::from_lba(lba).is_some_and(PageId::is_table);
    let has_only_tables = |found: &ScannedStripe| {
        let blocks = &found.header.blocks;
        !blocks.is_empty() && blocks.iter().all(|block| is_table(block.lba))
    };
    stripes
        .into_values()
        .find(has_only_tables)
        .expect("a stripe of table blocks")
}

#[test]
fn table_blocks_are_no_hole_while_their_root_is_published() {
    let mut fixture = Fixture::with(4, 64, Geometry { k: 2, m: 1 }, 32 * MIB, mib1());
    // This opens a host band. The root's band is sealed only if another one carries the lease.
    fixture.write(0, &[1; 64]).unwrap();
    publish_root(&fixture, 2 * ROOT_INLINE_MAX);
    let core = Rc::clone(&fixture.engine.0);
    let root = core.checkpoint.published_root().unwrap();
    // The pin keeps the band from being freed by the next root.
    let _pin = Rc::clone(&core.band(root.band).unwrap().pin);
    test_hooks::retire(&core, BandPurpose::Internal);
    let tables = table_stripe(&fixture, root.band).header;
    assert_ne!(tables.stripe, root.stripe);
    let band = fixture.band(root.band);
    for chunk in &band.columns[1..] {
        let payload = u64::from(chunk.offset_mib) * 256 + u64::from(tables.row) + 1;
        fixture.world.drive(chunk.drive).flip_bit(payload, 5);
    }

    let refused = fixture.rebuild(band.id, 1);
    assert!(
        matches!(refused, Err(VolumeError::Undecodable { stripe, .. }) if stripe == tables.stripe),
        "{refused:?}"
    );
    assert_eq!(fixture.band(band.id), band);

    publish_root(&fixture, 1);
    assert_eq!(fixture.rebuild(band.id, 1).map(|rebuilt| rebuilt.holes), Ok(1));
}

#[test]
fn a_scrub_replaces_a_damaged_table_block_that_roots_share() {
    let mut fixture = Fixture::with(3, 64, Geometry { k: 2, m: 1 }, 32 * MIB, mib1());
    fixture.engine.share_root_tables();
    fixture.write(0, &[1; 64]).unwrap();
    publish_root(&fixture, 8);
    let root = fixture.engine.0.checkpoint.published_root().unwrap();
    let tables = table_stripe(&fixture, root.band).header;
    let band = fixture.band(root.band);
    let damage = |fixture: &Fixture, column: usize| {
        let chunk = band.columns[column];
        let payload = u64::from(chunk.offset_mib) * 256 + u64::from(tables.row) + 1;
        fixture.world.drive(chunk.drive).flip_bit(payload, 5);
    };
    damage(&fixture, 0);
    let scrubbed = fixture.scrub_all();
    assert_eq!((scrubbed.damaged.len(), scrubbed.repaired), (1, 1));
    (1..3).for_each(|column| damage(&fixture, column));
    fixture.fail_over();
    fixture.check_all();
}

#[test]
fn a_snapshot_costs_no_more_among_many_and_all_survive_a_failover() {
    let mut fixture = Fixture::with(4, 64, Geometry { k: 2, m: 1 }, 32 * MIB, mib1());
    fixture.engine.share_root_tables();
    let (mut record, mut written) = (Vec::new(), Vec::new());
    for number in 1..=400 {
        fixture.write(number, &[number]).unwrap();
        record.extend((0..25).flat_map(|_| fixture.rng.next_u64().to_le_bytes()));
        let engine = fixture.engine.clone();
        engine.describe(Description {
            name: "database".into(),
            record: record.clone(),
        });
        engine.cut_snapshot(SnapshotId(number)).unwrap();
        let completed = fixture.run(async move { engine.complete_snapshot(SnapshotId(number)).await });
        completed.unwrap();
        written.push(fixture.engine.stats().drive_bytes);
    }
    let (early, late) = (written[59] - written[19], written[399] - written[359]);
    assert!(late < 2 * early, "{early} bytes, then {late}");
    fixture.check_all();
    fixture.fail_over();
    assert_eq!(fixture.engine.snapshots().len(), 400);
    fixture.check_all();
}
