//! Damage to the log of a crashed owner: a block reads as written or fails, or the volume stays closed.

use std::collections::BTreeSet;

use super::*;
use crate::engine::SalvageOrder;
use crate::settings::Description;
use crate::testing::drive::SimDrive;

const NO_PARITY: Geometry = Geometry { k: 3, m: 0 };

/// The block of the last stripe of [`overwritten`].
const LAST: u64 = 7;

/// Returns a volume whose blocks up to [`LAST`] were overwritten after the last checkpoint, each by one narrow stripe.
fn overwritten(geometry: Geometry) -> Fixture {
    let mut fixture = Fixture::new(4, 64, geometry, 32 * MIB);
    fixture.write(0, &[1; LAST as usize + 1]).unwrap();
    fixture.checkpoint();
    for lba in 0..=LAST {
        fixture.write(lba, &[lba + 2]).unwrap();
    }
    fixture
}

/// Returns the drive and the address of the header of shard `index`, in the stripe of `lba`.
fn header_of(fixture: &Fixture, lba: u64, index: usize) -> (Rc<SimDrive>, u64) {
    let entry = fixture.entry_of(lba);
    fixture.locate(&entry, index, entry.row - 1)
}

/// Checks that the volume opens only by a salvage, which warns, and that only block `lost` is outdated then.
fn check_needs_salvage(mut fixture: Fixture, lost: u64) {
    let epoch = fixture.engine.epoch();
    assert_eq!(fixture.try_fail_over(), Err(VolumeError::StripeLost { epoch }));
    let opening = Opening::new(
        fixture.owner.seams.clone(),
        fixture.settings.clone(),
        identity(),
        fixture.owner.grant.clone(),
    );
    opening.describe(Description {
        name: identity().name,
        record: Vec::new(),
    });
    opening.salvage(SalvageOrder {
        request: 1,
        drives: BTreeSet::new(),
        predecessor: None,
    });
    fixture.engine = fixture.run(async move { opening.open().await }).unwrap();
    let engine = fixture.engine.clone();
    let loss = fixture.run(async move { engine.loss().await }).unwrap();
    assert!(loss.writes_vanished);
    fixture.model.insert(lost, 1);
    fixture.check_all();
}

#[test]
fn a_stripe_that_later_headers_prove_complete_cannot_vanish() {
    for geometry in [NO_PARITY, Geometry { k: 2, m: 1 }] {
        for lba in [0, LAST - 1] {
            let fixture = overwritten(geometry);
            for index in 0..=usize::from(geometry.m) {
                let (drive, header) = header_of(&fixture, lba, index);
                drive.lose(header, 2);
            }
            check_needs_salvage(fixture, lba);
        }
    }
}

#[test]
fn a_medium_error_in_the_only_header_of_the_last_stripe_needs_a_salvage() {
    let fixture = overwritten(NO_PARITY);
    let (drive, header) = header_of(&fixture, LAST, 0);
    drive.set_read_error(header);
    check_needs_salvage(fixture, LAST);
}

#[test]
fn a_medium_error_in_the_data_of_the_last_stripe_fails_that_block() {
    let mut fixture = overwritten(NO_PARITY);
    let (drive, header) = header_of(&fixture, LAST, 0);
    drive.set_read_error(header + 1);
    for _ in 0..2 {
        fixture.fail_over();
        let failure = BlockError::Unrecovered { start: Lba(LAST) };
        assert_eq!(fixture.read(LAST, 1), Err(failure));
        fixture.check(0, LAST);
    }
    fixture.write(LAST, &[99]).unwrap();
    fixture.check_all();
}

#[test]
fn an_abandoned_stripe_without_a_header_is_no_loss() {
    let mut fixture = overwritten(NO_PARITY);
    let (drive, _) = header_of(&fixture, LAST, 0);
    drive.refuse_writes(Some(BlockError::WriteProtected));
    for lba in 0..64 {
        fixture.write(lba, &[lba + 100]).unwrap();
    }
    assert!(fixture.engine.stats().stripes_abandoned > 0);
    drive.refuse_writes(None);
    fixture.fail_over();
    fixture.check_all();
}

#[test]
fn a_crash_after_the_final_root_is_no_loss() {
    let mut fixture = overwritten(NO_PARITY);
    let engine = fixture.engine.clone();
    fixture.run(async move { engine.quiesce().await }).unwrap();
    fixture.fail_over();
    fixture.check_all();
}
