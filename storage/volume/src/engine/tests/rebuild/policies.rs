//! What healing policies use of the engine: leaving open bands, safe moves, and the knowledge of late writes.

use std::collections::BTreeSet;
use std::time::Duration;

use super::*;
use crate::testing::drive::Astray;

impl Fixture {
    fn pass(&self, seconds: u64) {
        self.world
            .run_for(Duration::from_secs(seconds))
            .expect("not stopped");
    }

    /// Returns a sealed band with data, and the drives that it does not use.
    fn band_and_spare_drives(&self, drives: u32) -> (Band, Vec<u32>) {
        let usage = self
            .engine
            .band_usage()
            .into_iter()
            .find(|usage| usage.sealed && usage.live_blocks > 100);
        let band = Band::clone(&usage.expect("a full band").band);
        let is_spare = |drive: &u32| band.columns.iter().all(|chunk| chunk.drive != DriveId(*drive));
        let spare = (1..=drives).filter(is_spare).collect();
        (band, spare)
    }
}

#[test]
fn an_idle_volume_leaves_its_open_bands_and_keeps_its_lease() {
    let mut fixture = filled(7, Geometry { k: 4, m: 2 });
    let unsealed = |fixture: &Fixture| -> BTreeSet<BandId> {
        let bands = fixture.engine.band_usage().into_iter();
        bands
            .filter(|usage| !usage.sealed)
            .map(|usage| usage.band.id)
            .collect()
    };
    fixture.pass(1);
    let before = unsealed(&fixture);
    assert!(before.len() >= 3, "{before:?}");
    fixture.engine.seal_bands(&before);
    fixture.pass(2);
    assert!(unsealed(&fixture).is_disjoint(&before) && fixture.engine.is_leased());
    fixture.fail_over();
    fixture.check_all();
}

#[test]
fn a_move_to_a_drive_that_silently_drops_a_write_is_not_installed() {
    let fixture = filled(4, Geometry { k: 2, m: 1 });
    fixture.pass(1);
    let (band, spare) = fixture.band_and_spare_drives(4);
    fixture.world.drive(DriveId(spare[0])).set_astray(Astray::Lost, 1);
    let result = fixture.rebuild(band.id, 0);
    assert!(
        matches!(result, Err(VolumeError::ReplacementNotWritten { .. })),
        "{result:?}"
    );
    assert_eq!(fixture.band(band.id), band);
}

#[test]
fn a_move_reads_the_columns_own_shards() {
    let fixture = filled(7, Geometry { k: 4, m: 2 });
    let (band, _) = fixture.band_and_spare_drives(7);
    let reads_to_replace = || {
        let before = fixture.engine.stats().drive_reads;
        fixture.rebuild(band.id, 0).expect("replaced");
        fixture.engine.stats().drive_reads - before
    };
    let moved = reads_to_replace();
    fixture.set_health(fixture.band(band.id).columns[0].drive.0, Health::Dead);
    let rebuilt = reads_to_replace();
    assert!(
        moved < rebuilt,
        "{moved} reads for a move, {rebuilt} for a rebuild"
    );
}

#[test]
fn a_chunk_counts_as_written_to_until_a_stalled_write_has_completed() {
    let fixture = filled(4, Geometry { k: 2, m: 1 });
    fixture.pass(1);
    let (band, spare) = fixture.band_and_spare_drives(4);
    let chunks = || {
        (1..64).map(|offset_mib| ChunkAddress {
            drive: DriveId(spare[0]),
            offset_mib,
        })
    };
    let written_to = || chunks().filter(|chunk| fixture.engine.may_write(*chunk)).count();
    fixture.set_health(spare[0], Health::Stalled);
    fixture.rebuild(band.id, 0).expect_err("its drive hangs");
    fixture.engine.abort();
    fixture.pass(5);
    assert_eq!((written_to(), fixture.engine.has_stopped_writing()), (1, false));
    fixture.set_health(spare[0], Health::Serving);
    fixture.pass(1);
    assert_eq!((written_to(), fixture.engine.has_stopped_writing()), (0, true));
}
