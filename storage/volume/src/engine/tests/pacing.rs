//! Compaction and hosts in step, in a pool that states its pressure.

use std::time::Duration;

use weft_proto::band::{ChunkSize, Tier};
use weft_proto::space::Pressure;

use super::*;
use crate::engine::compaction;
use crate::scheduler::Need;

const GEOMETRY: Geometry = Geometry { k: 4, m: 2 };

/// The volume's data fills 32 bands.
const BLOCKS: u64 = 32_768;
const RESERVE_BANDS: u32 = 4;

/// Returns a volume that has been overwritten in a pool of so many `bands`.
fn aged(bands: u32) -> Fixture {
    let settings = Settings {
        chunk_size_max: ChunkSize::Mib1,
        bands_ahead_max: 8,
        ..small()
    };
    let mut fixture = Fixture::with(6, bands, GEOMETRY, BLOCKS * BLOCK_BYTES as u64, settings);
    fixture.set_reserve(RESERVE_BANDS);
    fixture.state_pressure();
    fixture.scatter(BLOCKS, |lba| lba + 1);
    fixture.load(384, 128);
    fixture
}

impl Fixture {
    fn bands_left(&self) -> u32 {
        self.world.free_mib(DriveId(1)).saturating_sub(RESERVE_BANDS)
    }

    /// Tells the engine what a pool would.
    fn state_pressure(&self) {
        let left = self.bands_left();
        self.engine.set_low_on_space(left < 6);
        self.engine.set_pressure(Pressure {
            collect_percent: match left {
                0 => 25,
                1..12 => 50,
                _ => 0,
            },
            is_short: left == 0,
            ..Pressure::default()
        });
    }

    /// Overwrites `depth` blocks at once, `rounds` times. Returns how long each round took.
    fn load(&mut self, rounds: usize, depth: usize) -> Vec<Duration> {
        let round = |_| {
            let started = self.world.now();
            self.write_at_random(BLOCKS, depth);
            self.state_pressure();
            self.world.now().since(started)
        };
        (0..rounds).map(round).collect()
    }
}

#[test]
fn hosts_slow_down_to_the_rate_of_compaction_and_do_not_stall() {
    let mut fixture = aged(56);
    let before = fixture.engine.stats();
    let rounds = fixture.load(384, 128);
    let after = fixture.engine.stats();
    assert!(after.compacted_blocks - before.compacted_blocks > 10_000);
    assert!(after.write_delay > before.write_delay);
    let mean = rounds.iter().sum::<Duration>() / rounds.len() as u32;
    let longest = rounds.into_iter().max().unwrap();
    assert!(longest < mean * 8, "{longest:?} against a mean of {mean:?}");
    fixture.check_all();
    assert_eq!(fixture.world.violations(), [""; 0]);
}

#[test]
fn compaction_gives_way_to_a_host_that_only_reads() {
    let mut fixture = aged(56);
    let moved = |fixture: &Fixture| fixture.engine.stats().compacted_blocks;
    // The pool has room again, and half of the data goes.
    fixture.engine.set_low_on_space(false);
    fixture.engine.set_pressure(Pressure::default());
    let odd = (0..BLOCKS / 2).map(|half| LbaRange {
        start: Lba(2 * half + 1),
        count: 1,
    });
    fixture.run(fixture.engine.deallocate(odd.collect())).unwrap();
    fixture.model.retain(|lba, _| lba % 2 == 0);
    fixture.checkpoint();
    // The volume is about to count as idle.
    fixture.world.run_for(Duration::from_millis(4_900)).unwrap();
    let start = moved(&fixture);
    let period = Duration::from_millis(300);
    let until = fixture.world.now().after(period);
    let engine = fixture.engine.clone();
    let reader = fixture.world.start(fixture.owner.incarnation, async move {
        while engine.0.deps.env.now() < until {
            engine
                .read(LbaRange {
                    start: Lba(0),
                    count: 1,
                })
                .await
                .unwrap();
        }
    });
    fixture.world.run_until(|| reader.is_done()).unwrap();
    let beside_reads = moved(&fixture) - start;
    // The garbage would not last for as long again, so a tenth of the time since the volume became idle stands for all.
    let resumes = || moved(&fixture) > start + beside_reads;
    fixture.world.run_until(resumes).unwrap();
    let resumed = moved(&fixture);
    fixture.world.run_for(Duration::from_millis(20)).unwrap();
    let alone = 10 * (moved(&fixture) - resumed);
    assert!(
        beside_reads > 0 && alone > 2 * beside_reads,
        "{beside_reads} blocks, then {alone}"
    );
    fixture.check_all();
}

#[test]
fn compaction_in_a_low_pool_gives_way_to_the_hosts_of_a_neighbour() {
    let moved_in_100_ms = |neighbour_is_busy: bool| {
        let fixture = aged(56);
        fixture.engine.set_low_on_space(true);
        fixture.engine.set_pressure(Pressure {
            collect_percent: 50,
            ..Pressure::default()
        });
        let has_no_debt = || compaction::need(&fixture.engine.0, Tier::Capacity) == Need::Normal;
        fixture.world.run_until(has_no_debt).unwrap();
        let before = fixture.engine.stats().compacted_blocks;
        let step = Duration::from_millis(1);
        for _ in 0..100 {
            if neighbour_is_busy {
                let env = &fixture.owner.seams.env;
                env.scheduler().note_arrival(env.now(), 4096);
                env.scheduler().note_completion(env.now(), step);
            }
            fixture.world.run_for(step).unwrap();
        }
        fixture.engine.stats().compacted_blocks - before
    };
    let alone = moved_in_100_ms(false);
    let beside_neighbour = moved_in_100_ms(true);
    assert!(
        beside_neighbour > 0 && alone > 4 * beside_neighbour,
        "{alone} blocks alone, {beside_neighbour} beside a neighbour"
    );
}

#[test]
fn narrow_stripes_get_bands_of_their_own_which_a_takeover_replays() {
    let mut fixture = aged(68);
    let core = Rc::clone(&fixture.engine.0);
    let mut separated = 0;
    for _ in 0..40 {
        for depth in [128].into_iter().chain([1; 32]) {
            let before = core.write.narrow_band().map(|band| (band.appended.get(), band));
            fixture.load(1, depth);
            let added = before.map_or(0, |(appended, band)| band.appended.get() - appended);
            assert!(added <= 4, "{added} blocks of a write at depth {depth}");
            separated += u64::from(depth == 1) * added;
        }
    }
    assert!(separated > 40 * 32 * 2 / 3, "{separated} narrow stripes");
    fixture.fail_over();
    fixture.check_all();
    assert_eq!(fixture.world.violations(), [""; 0]);
}

#[test]
fn a_volume_with_only_narrow_stripes_holds_no_band_for_others() {
    let mut fixture = aged(68);
    fixture.load(1200, 1);
    let core = Rc::clone(&fixture.engine.0);
    assert!(core.space.is_collecting() && core.write.narrow_band().is_none());
    fixture.fail_over();
    fixture.check_all();
}

#[test]
fn writes_go_on_when_a_drive_of_the_narrow_band_stalls() {
    let mut fixture = aged(68);
    while fixture.engine.0.write.narrow_band().is_none() {
        fixture.load(1, 16);
        fixture.load(16, 1);
        assert!(fixture.engine.stats().user_bytes < 4 * BLOCKS * BLOCK_BYTES as u64);
    }
    fixture.set_health(2, Health::Stalled);
    fixture.load(200, 1);
    assert!(fixture.engine.stats().stripes_abandoned > 0);
    fixture.set_health(2, Health::Serving);
    fixture.fail_over();
    fixture.check_all();
    assert_eq!(fixture.world.violations(), [""; 0]);
}
