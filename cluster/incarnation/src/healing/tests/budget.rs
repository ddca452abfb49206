//! The rates that the budget allows, in simulated time.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use weft_state::healing::Policy;
use weft_volume::seams::{Env, Pace, Timestamp};
use weft_volume::testing::World;

use crate::healing::budget::{Budget, Limits};

const STEP_BYTES: u64 = 128 << 10;

/// Runs 32 workers for ten seconds over a link that carries one step in `step_time`. Returns the rate in MiB/s, and the
/// longest step of the second half.
fn run(limits: Limits, step_time: Duration) -> (u64, Duration) {
    let world = World::new(1);
    let process = world.incarnation();
    let env: Rc<dyn Env> = world.env(process);
    let work = async move {
        let budget = Budget::new(Rc::clone(&env));
        budget.set_limits(limits);
        let (begin, link_free_at) = (env.now(), Cell::new(Timestamp(0)));
        let (bytes, longest) = (Cell::new(0), Cell::new(Duration::ZERO));
        let worker = async |_| {
            while env.now().since(begin) < Duration::from_secs(10) {
                let started = budget.start_step().await;
                link_free_at.set(link_free_at.get().max(started).after(step_time));
                env.sleep_until(link_free_at.get()).await;
                budget.end_step(started, STEP_BYTES);
                bytes.set(bytes.get() + STEP_BYTES);
                if started.since(begin) > Duration::from_secs(5) {
                    longest.set(longest.get().max(env.now().since(started)));
                }
            }
        };
        join_all((0..32).map(worker)).await;
        let rate = bytes.get() as f64 / env.now().since(begin).as_secs_f64();
        ((rate / f64::from(1 << 20)).round() as u64, longest.get())
    };
    world.block_on(process, work).unwrap()
}

fn limits(hosts_active: bool, urgent: bool, min: u64, max: u64) -> Limits {
    let policy = Policy {
        rebuild_min_mib_per_second: min,
        rebuild_max_mib_per_second: max,
        ..Policy::default()
    };
    Limits {
        policy,
        hosts_active,
        urgent,
    }
}

#[test]
fn the_rate_follows_the_hosts_and_the_policy() {
    // The link carries 125 MiB/s.
    for (limits, expected) in [
        (limits(false, false, 16, 0), 124..=125),
        (limits(true, false, 16, 0), 24..=26),
        (limits(true, true, 16, 0), 124..=125),
        (limits(true, false, 60, 0), 59..=63),
        (limits(false, false, 16, 40), 39..=41),
        (limits(true, false, 16, 4), 4..=4),
    ] {
        let (rate, _) = run(limits, Duration::from_millis(1));
        assert!(expected.contains(&rate), "{rate} MiB/s under {limits:?}");
    }
}

#[test]
fn a_slow_link_is_not_flooded_until_commands_time_out() {
    let (rate, longest) = run(limits(false, false, 16, 0), Duration::from_millis(40));
    assert_eq!(rate, 3);
    assert!(longest <= Duration::from_millis(200), "{longest:?}");
}
