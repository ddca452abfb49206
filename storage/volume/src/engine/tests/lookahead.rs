//! How many bands a volume holds before it needs them.

use std::time::Duration;

use super::*;

fn fixture() -> Fixture {
    let settings = Settings {
        bands_ahead_max: 8,
        starts_with_one_band: true,
        ..Settings::default()
    };
    Fixture::with(3, 256, Geometry { k: 2, m: 1 }, 64 * MIB, settings)
}

fn unopened_bands(fixture: &Fixture) -> usize {
    fixture.engine.0.write.unopened_host_bands()
}

fn held_bands(fixture: &Fixture) -> u64 {
    let stats = fixture.engine.stats();
    stats.allocated_bytes / (3 * MIB)
}

#[test]
fn a_volume_holds_one_band_until_it_is_written_also_after_a_takeover() {
    let mut fixture = fixture();
    for _ in 0..3 {
        fixture.world.run_for(Duration::from_secs(10)).unwrap();
        assert_eq!(held_bands(&fixture), 1);
        fixture.check(0, 8);
        fixture.fail_over();
    }
    fixture.write(0, &[1, 2, 3]).unwrap();
    fixture.fail_over();
    fixture.check_all();
}

#[test]
fn a_fast_writer_gets_bands_ahead_and_returns_them_when_it_stops() {
    let mut fixture = fixture();
    let mut ahead_max = 0;
    for start in (0..8192).step_by(128) {
        fixture
            .write(start, &Vec::from_iter(start + 1..=start + 128))
            .unwrap();
        ahead_max = ahead_max.max(unopened_bands(&fixture));
    }
    assert!((5..=8).contains(&ahead_max), "{ahead_max} bands ahead");
    assert!(unopened_bands(&fixture) > 1);
    fixture.world.run_for(Duration::from_secs(10)).unwrap();
    assert_eq!(unopened_bands(&fixture), 1);
    fixture.fail_over();
    fixture.check_all();
}
