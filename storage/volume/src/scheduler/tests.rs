//! The rates and the order that the scheduler allows, in simulated time.

use std::cell::Cell;
use std::rc::Rc;

use futures_util::FutureExt as _;
use futures_util::future::{join, join_all};

use super::*;
use crate::seams::Env;
use crate::testing::World;

const STEP_BYTES: u64 = 128 << 10;
const MILLISECOND: Duration = Duration::from_millis(1);

fn simulate<T: 'static>(test: impl AsyncFnOnce(Rc<dyn Env>) -> T + 'static) -> T {
    let world = World::new(1);
    let process = world.incarnation();
    let env: Rc<dyn Env> = world.env(process);
    world.block_on(process, async move { test(env).await }).unwrap()
}

async fn sleep(env: &Rc<dyn Env>, time: Duration) {
    env.sleep_until(env.now().after(time)).await;
}

/// Sends commands of 100 µs with `gap` between them, until `end`. `is_waiting` is set during each.
async fn host(env: &Rc<dyn Env>, gap: Duration, end: Timestamp, is_waiting: &Cell<bool>) {
    let latency = Duration::from_micros(100);
    while env.now() < end {
        env.scheduler().note_arrival(env.now(), 4096);
        is_waiting.set(true);
        sleep(env, latency).await;
        is_waiting.set(false);
        env.scheduler().note_completion(env.now(), latency);
        sleep(env, gap).await;
    }
}

/// Runs 32 workers of healing for ten seconds over a link that carries one step in `step_time`. Returns the rate in MiB/s,
/// and the longest step of the second half.
fn heal(limits: Limits, step_time: Duration) -> (u64, Duration) {
    simulate(async move |env| {
        let scheduler = env.scheduler();
        scheduler.set_limits(limits);
        let (begin, link_free_at) = (env.now(), Cell::new(Timestamp(0)));
        let (bytes, longest) = (Cell::new(0), Cell::new(Duration::ZERO));
        let worker = async |_| {
            while env.now().since(begin) < Duration::from_secs(10) {
                let mut step = scheduler.step(&*env).await;
                let _turn = scheduler.turn(&env, Class::Healing, Need::Normal).await;
                let started = env.now();
                link_free_at.set(link_free_at.get().max(started).after(step_time));
                env.sleep_until(link_free_at.get()).await;
                step.bytes = STEP_BYTES;
                bytes.set(bytes.get() + STEP_BYTES);
                if started.since(begin) > Duration::from_secs(5) {
                    longest.set(longest.get().max(env.now().since(started)));
                }
            }
        };
        join_all((0..32).map(worker)).await;
        let rate = bytes.get() as f64 / env.now().since(begin).as_secs_f64();
        ((rate / f64::from(1 << 20)).round() as u64, longest.get())
    })
}

fn limits(hosts_are_busy: bool, is_healing_urgent: bool, rate_min: u64, rate_max: u64) -> Limits {
    Limits {
        rate_min,
        rate_max,
        hosts_are_busy,
        is_healing_urgent,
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
        let (rate, _) = heal(limits, MILLISECOND);
        assert!(expected.contains(&rate), "{rate} MiB/s under {limits:?}");
    }
}

#[test]
fn a_slow_link_is_not_flooded_until_commands_time_out() {
    let (rate, longest) = heal(limits(false, false, 16, 0), Duration::from_millis(40));
    assert_eq!(rate, 3);
    assert!(longest <= Duration::from_millis(200), "{longest:?}");
}

/// What the commands of some work came to in a second.
#[derive(Default)]
struct Observed {
    commands: Cell<u32>,
    in_flight: Cell<u32>,
    most_in_flight: Cell<u32>,
    /// Commands that started while the host waited.
    intrusions: Cell<u32>,
    /// Gaps of over 10 ms between two commands.
    pauses: Cell<u32>,
    started_at: Cell<Timestamp>,
}

/// Runs eight workers of each of `works`, whose commands take 130 µs, beside a host with `gap` between its commands.
fn beside_host(gap: Option<Duration>, works: &'static [(Class, Need)]) -> Vec<Observed> {
    simulate(async move |env| {
        let (scheduler, is_waiting) = (env.scheduler(), Cell::new(false));
        let end = env.now().after(Duration::from_secs(1));
        let observed = Vec::from_iter(works.iter().map(|_| Observed::default()));
        let worker = async |index: usize| {
            let ((class, need), seen) = (works[index % works.len()], &observed[index % works.len()]);
            while env.now() < end {
                let _turn = scheduler.turn(&env, class, need).await;
                if env.now() < end {
                    let gap = env.now().since(seen.started_at.replace(env.now()));
                    seen.pauses
                        .update(|count| count + u32::from(gap > 10 * MILLISECOND));
                    seen.commands.update(|count| count + 1);
                    seen.intrusions
                        .update(|count| count + u32::from(is_waiting.get()));
                    seen.most_in_flight
                        .update(|most| most.max(seen.in_flight.get() + 1));
                }
                seen.in_flight.update(|count| count + 1);
                sleep(&env, Duration::from_micros(130)).await;
                seen.in_flight.update(|count| count - 1);
            }
        };
        let host = host(
            &env,
            gap.unwrap_or_default(),
            gap.map_or(env.now(), |_| end),
            &is_waiting,
        );
        join(host, join_all((0..8 * works.len()).map(worker))).await;
        observed
    })
}

#[test]
fn work_waits_for_a_hosts_command_and_pauses_by_the_hosts_load() {
    let (quiet, busy) = (Some(20 * MILLISECOND), Some(Duration::from_micros(10)));
    let commands = |gap, works| {
        let seen = &beside_host(gap, works)[0];
        (
            seen.commands.get() / 1000,
            seen.most_in_flight.get(),
            seen.intrusions.get() > 0,
        )
    };
    assert_eq!(
        commands(None, &[(Class::Compaction, Need::Normal)]),
        (61, 8, false)
    );
    assert_eq!(
        commands(quiet, &[(Class::Compaction, Need::Normal)]),
        (15, 2, false)
    );
    assert_eq!(commands(busy, &[(Class::Transfer, Need::Normal)]), (8, 2, false));
    assert_eq!(
        commands(busy, &[(Class::Compaction, Need::Behind)]),
        (9, 2, false)
    );
    assert_eq!(
        commands(busy, &[(Class::Compaction, Need::Urgent)]),
        (61, 8, true)
    );
}

#[test]
fn compaction_that_is_not_behind_works_in_rare_bursts_beside_a_busy_host() {
    let seen = &beside_host(
        Some(Duration::from_micros(10)),
        &[(Class::Compaction, Need::Normal)],
    )[0];
    // Without a host there are 61,000.
    let commands = seen.commands.get();
    assert!((1500..3000).contains(&commands), "{commands} commands");
    assert!(
        seen.most_in_flight.get() == 8 && (6..=12).contains(&seen.pauses.get()),
        "{} pauses",
        seen.pauses.get()
    );
}

#[test]
fn an_earlier_class_goes_first_and_no_class_starves() {
    let works = &[(Class::Transfer, Need::Normal), (Class::Compaction, Need::Normal)];
    let seen = beside_host(Some(20 * MILLISECOND), works);
    let (transfer, compaction) = (seen[0].commands.get(), seen[1].commands.get());
    assert!(
        compaction >= 200 && transfer > 10 * compaction,
        "{transfer} and {compaction} commands"
    );
}

#[test]
fn the_long_pauses_of_compaction_do_not_stop_a_transfer() {
    let busy = Some(Duration::from_micros(10));
    let alone = beside_host(busy, &[(Class::Transfer, Need::Normal)])[0]
        .commands
        .get();
    let works = &[(Class::Transfer, Need::Normal), (Class::Compaction, Need::Normal)];
    let beside = beside_host(busy, works)[0].commands.get();
    assert!(
        beside * 10 > alone * 8,
        "{alone} commands alone, and {beside} beside compaction"
    );
}

#[test]
fn a_command_that_hangs_or_is_given_up_holds_up_no_other() {
    let waited = simulate(async |env| {
        let scheduler = env.scheduler();
        let turn = || scheduler.turn(&env, Class::Transfer, Need::Normal);
        // Neither the host's command nor those of the work ever complete.
        scheduler.note_arrival(env.now(), 4096);
        let mut unpolled = Box::pin(turn());
        assert!((&mut unpolled).now_or_never().is_none());
        assert!(turn().now_or_never().is_none());
        let (begin, mut hung) = (env.now(), Vec::new());
        for _ in 0..5 {
            hung.push(turn().await);
        }
        env.now().since(begin)
    });
    assert_eq!(waited, 3 * MILLISECOND);
}

#[test]
fn the_commands_of_background_work_do_not_count_as_those_of_hosts() {
    simulate(async |env| {
        let scheduler = env.scheduler();
        let read = async || scheduler.note_arrival(env.now(), 4096);
        let has_small_steps = || scheduler.has_small_steps(Class::Scrub, Need::Normal, env.now());
        scheduler.run(Class::Transfer, read()).await;
        assert_eq!((scheduler.host_bytes(), has_small_steps()), (0, false));
        read().await;
        assert_eq!((scheduler.host_bytes(), has_small_steps()), (4096, true));
        sleep(&env, 100 * MILLISECOND).await;
        assert!(!has_small_steps());
    });
}
