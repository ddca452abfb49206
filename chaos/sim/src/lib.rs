//! The deterministic simulator: a whole cluster in one thread, by seed, with the same events each time.
//!
//! # What is real
//!
//! - the engine (`weft-volume`): every write, read, checkpoint, compaction and recovery, and the gate in front of it;
//! - what an incarnation does with drives and volumes (`weft-incarnation`): registrations, the lease, fences, takeover,
//!   planned moves, deletion, grants of bands, the planner of rebuilds, drains and rebalancing, scrubs;
//! - where a host's command goes, how long it may wait and when it is retried (`weft_incarnation::forwarding`);
//! - the cluster's state machine, its invariants, and the leader's decisions (`weft-state`);
//! - placement (`weft-placement`);
//! - the reservations of a drive, with the drain of Preempt and Abort, and what a target makes of the silence of a host
//!   (`weft-target`: `reservation`, `silence`);
//! - the checker that judges the hosts' histories ([`weft_volume::testing::checker`]).
//!
//! # What stands in
//!
//! - Raft: `raft` keeps its promises without its messages;
//! - the agent around these: `agent`, `client`, `reach`, `association` and `route` do in the same order and
//!   with the same times what `node/agent/src` does over tokio, gRPC and NVMe/TCP: an agent's start, its session, the
//!   way of a host's command;
//! - drives, wires, clocks and hosts: `drive`, `network`, `connection`, `process`, `host`, `multipath`, on
//!   [`weft_volume::testing`].
//!
//! What it does not do: third-party drives; NVMe and Raft as bytes; a time of day that jumps, which nobody
//! reads (see "Clocks" below).
//!
//! # What is checked
//!
//! `watch` says what is checked all the time; [`run`] checks the rest at the end: that everything is served again
//! once the faults are over, that every block can be read through several nodes, and that the history is linearizable.
//! `snapshots`, `clones` and `sharing` have checks of their own.
//! `recovery` takes all metadata away before that. `losses` then takes drives away for good, and checks that every band becomes whole.
//! On a small cluster `outages` takes its place, and destroys as much as health says may fail. `filling` first writes
//! as much as status says is free. `tiers` gives some runs a fast pool.
//!
//! # Clocks
//!
//! Every process of the simulator has one clock of its own, which goes wrong by up to half a percent and stands still
//! for nobody, a stopped process included. It is the counterpart of `CLOCK_MONOTONIC`, which is what
//! `std::time::Instant` and tokio's timers read on Linux: leases, time-outs, keep-alives and the leader's decisions
//! know no other one. The kernel never sets it: not when an operator or an NTP daemon sets the time of day, not at a
//! leap second.
//!
//! The time of day does jump, and there is no such fault here, because no safety rests on it. It dates events, scrub
//! passes and the end of a maintenance. `clippy.toml` forbids `SystemTime::now` and `elapsed` everywhere else.
//!
//! What does break a lease that is counted by `CLOCK_MONOTONIC`, and is not simulated because no promise is made for
//! it:
//!
//! - a machine that is suspended, or a guest that is: the clock does not count that time, so a lease outlasts what
//!   others waited for;
//! - a guest that is restored or moved: its monitor may set the clock forward, so a successor waits for too short a
//!   time;
//! - an NTP daemon that slews by more than the 1 % which leases allow. ntpd and systemd-timesyncd keep to half a part
//!   in a thousand; chrony may go to one part in twelve unless `maxslewrate` says less (by their manuals, not tried
//!   here).

mod agent;
mod association;
mod backups;
mod client;
mod clocks;
mod clones;
mod cluster;
mod command;
mod connection;
mod dedup;
mod drive;
mod filling;
mod host;
mod leases;
mod losses;
mod multipath;
mod nemesis;
mod network;
mod outages;
mod ownership;
mod plan;
mod process;
mod raft;
mod reach;
mod recovery;
mod resources;
mod route;
mod shape;
mod sharing;
mod snapshots;
mod steps;
mod tiers;
mod watch;
mod write_marks;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use weft_proto::id::NodeId;
use weft_volume::testing::World;
use weft_volume::testing::rng::Rng;

use cluster::Cluster;
use host::Host;
use multipath::Multipath;
use nemesis::{Nemesis, heal_all};

pub use steps::{Coverage, Fault, Step};

/// What a run has come to.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// Its seed.
    pub seed: u64,
    /// Stands for the order of all polls and the times of all answers.
    pub digest: u64,
    /// Simulated time.
    pub simulated: Duration,
    /// Times that a task ran.
    pub events: u64,
    /// Blocks of commands that the checker judged.
    pub operations: u64,
    /// Commands that metadata applied.
    pub commands: u64,
    /// Faults, and the steps that they met.
    pub coverage: Coverage,
    /// Everything that was wrong.
    pub failures: Vec<String>,
}

/// How long everything may take to be served again once the faults are over.
const HEALED: Duration = Duration::from_secs(90);

/// Whether `seed` stands for one to five servers with several drives each.
#[must_use]
pub fn is_small_cluster(seed: u64) -> bool {
    plan::Plan::draw(seed).shape.is_small()
}

/// Whether `seed` fills its pool.
#[must_use]
pub fn fills_pool(seed: u64) -> bool {
    plan::Plan::draw(seed).fills
}

/// Whether `seed` has a fast pool.
#[must_use]
pub fn has_tiers(seed: u64) -> bool {
    plan::Plan::draw(seed).tiers.is_some()
}

/// Whether the capacity drives of the run of `seed` are zoned.
#[must_use]
pub fn has_zones(seed: u64) -> bool {
    plan::Plan::draw(seed).media() == weft_proto::media::Media::ZONED
}

/// Whether `seed` de-duplicates its pool.
#[must_use]
pub fn dedups(seed: u64) -> bool {
    plan::Plan::draw(seed).dedups
}

/// Whether `seed` leaves the last shards of stripes on a drive that is offline.
#[must_use]
pub fn hides_last_shards(seed: u64) -> bool {
    plan::Plan::draw(seed).hides_last_shards
}

/// Runs one seed to its end.
#[must_use]
pub fn run(seed: u64, trace: bool) -> Outcome {
    let world = World::new(seed);
    world.trace_effects(trace);
    let plan = plan::Plan::draw(seed);
    world.note(|| format!("{plan:?}"));
    if plan.hands_over {
        world.hand_over_jobs();
    }
    let cluster = Cluster::new(&world, plan);
    let hosts: Vec<Rc<Host>> = (0..cluster.plan.hosts)
        .map(|number| Host::start(&cluster, number))
        .collect();
    let rng = Rng::new(seed).fork(41);
    for (number, host) in (0..).zip(&hosts) {
        for task in 0..cluster.plan.depth {
            host.work(rng.fork(number * 16 + task), task == 0);
        }
    }
    for number in 0..cluster.plan.multipath {
        let host = Host::start(&cluster, cluster.plan.hosts + cluster.plan.deletions + number);
        let multipath = Multipath::start(&host, cluster.plan.kato);
        for task in 0..cluster.plan.lanes {
            let lane = u64::from(number) * cluster.plan.lanes + task;
            multipath.work(rng.fork(4096 + lane), lane);
        }
    }
    Nemesis::new(&cluster).schedule(&hosts[0]);
    snapshots::schedule(&cluster);
    dedup::schedule(&cluster);
    let sharing = sharing::schedule(&cluster);
    let length = cluster.plan.length + Duration::from_millis(200);
    let backup = recovery::Backup::schedule(&cluster, length);
    pass(&world, length);
    cluster.stop_working();
    let mut failures = Vec::new();
    if let Some(backup) = backup {
        failures.extend(recovery::lose_metadata(&cluster, &backup).err());
    }
    heal_all(&cluster);
    world.note(|| "all faults are over".to_owned());
    await_answers(&cluster, &mut failures);
    settle(&cluster, &hosts[0], &mut failures);
    if cluster.plan.restart_all && failures.is_empty() {
        world.note(|| "everything is killed and started again".to_owned());
        for node in cluster.nodes() {
            cluster.lose_power(node, (10, 500));
        }
        settle(&cluster, &hosts[0], &mut failures);
    }
    if cluster.plan.shape.is_small() && failures.is_empty() {
        failures.extend(outages::run(&cluster, &hosts[0]).err());
    } else if cluster.plan.damaged.is_none() && failures.is_empty() && losses::can_become_whole(&cluster) {
        match losses::lose_spare_domains(&cluster) {
            Ok(has_lost) => {
                if losses::lose_tolerated_drives(&cluster) > 0 || has_lost {
                    settle(&cluster, &hosts[0], &mut failures);
                }
            }
            Err(failure) => failures.push(failure),
        }
    }
    if cluster.plan.dedups && seed.is_multiple_of(2) && failures.is_empty() {
        failures.extend(dedup::turn_off(&cluster).err());
        settle(&cluster, &hosts[0], &mut failures);
    }
    if failures.is_empty() {
        failures.extend(snapshots::verify(&cluster));
        failures.extend(sharing.and_then(|sharing| sharing.verify(&cluster)));
    }
    let history = cluster.watch.take_history();
    failures.extend(snapshots::check_points(&cluster, &history));
    failures.extend(cluster.watch.violations());
    failures.extend(world.violations());
    failures.extend(
        weft_volume::testing::checker::check(&history)
            .iter()
            .map(ToString::to_string),
    );
    let digest = history.iter().fold(world.digest(), |digest, record| {
        (digest ^ record.completed_ns ^ record.invoked_ns.rotate_left(32)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
    });
    let mut outcome = Outcome {
        seed,
        digest,
        simulated: Duration::from_nanos(world.now().0 - 1_000_000_000),
        events: world.polls(),
        operations: history.len() as u64,
        commands: cluster.raft.applied(),
        coverage: cluster.coverage.borrow().clone(),
        failures,
    };
    cluster.dismantle();
    let left = (Rc::downgrade(&cluster), Rc::downgrade(&world));
    drop((hosts, cluster, world));
    if left.0.strong_count() > 0 || left.1.strong_count() > 0 {
        let leak = "something of it outlives the seed: two things own each other".to_owned();
        outcome.failures.push(leak);
    }
    outcome
}

/// How a planted bug was found.
#[cfg(feature = "deliberate-bugs")]
#[derive(Clone, Debug)]
pub struct FoundBug {
    /// Seeds that it took.
    pub seeds: u64,
    /// The first thing that was wrong.
    pub how: String,
}

/// Plants `bug` and runs seeds until something is wrong, with everything that happens printed if `trace` says so.
#[cfg(feature = "deliberate-bugs")]
#[must_use]
pub fn hunt(
    bug: weft_proto::deliberate::Bug,
    seeds: impl Iterator<Item = u64>,
    trace: bool,
) -> Option<FoundBug> {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    let first_failure = |seed, trace| match catch_unwind(AssertUnwindSafe(|| run(seed, trace))) {
        Ok(outcome) => outcome.failures.into_iter().next(),
        Err(panic) => Some(match panic.downcast_ref::<String>() {
            Some(message) => format!("an assertion: {message}"),
            None => "an assertion".to_owned(),
        }),
    };
    (1..).zip(seeds).find_map(|(count, seed)| {
        weft_proto::deliberate::plant(Some(bug));
        let failure = first_failure(seed, trace);
        weft_proto::deliberate::plant(None);
        let how = failure?.lines().next().unwrap_or_default().to_owned();
        if first_failure(seed, false).is_some() {
            println!("seed {seed} also fails without {bug:?}, and does not count");
            return None;
        }
        Some(FoundBug { seeds: count, how })
    })
}

/// Lets time pass.
fn pass(world: &Rc<World>, duration: Duration) {
    world.run_for(duration).expect("nobody asks the world to stop");
}

/// After the faults, and before anybody asks for anything new: hosts with several paths have an answer to everything.
fn await_answers(cluster: &Rc<Cluster>, failures: &mut Vec<String>) {
    let world = cluster.world();
    let deadline = world.now().after(HEALED);
    while cluster.lanes.get() > 0 && world.now() < deadline {
        pass(&world, Duration::from_millis(20));
    }
    if cluster.lanes.get() > 0 {
        failures.push(format!(
            "{} commands of operators or of hosts with several paths had no answer {HEALED:?} after the faults; {}",
            cluster.lanes.get(),
            cluster.inspect_engines()
        ));
    }
}

/// After the faults: every volume takes a write, and every block of it is read through two nodes.
fn settle(cluster: &Rc<Cluster>, host: &Rc<Host>, failures: &mut Vec<String>) {
    let mut nodes: Vec<NodeId> = (1..=cluster.plan.nodes).map(NodeId).collect();
    nodes.retain(|node| !cluster.is_gone(*node));
    settle_through(cluster, host, &nodes, failures);
}

fn settle_through(cluster: &Rc<Cluster>, host: &Rc<Host>, nodes: &[NodeId], failures: &mut Vec<String>) {
    let world = cluster.world();
    let done: Rc<Cell<u32>> = Rc::default();
    let failed: Rc<Cell<u32>> = Rc::default();
    let volumes = cluster.plan.volumes;
    for volume in 0..volumes {
        let (this, cluster) = (Rc::clone(host), Rc::clone(cluster));
        let (done, failed) = (Rc::clone(&done), Rc::clone(&failed));
        let nodes = nodes.to_vec();
        host.spawn(async move {
            let index = cluster.draw(0, nodes.len() as u64 - 1) as usize;
            let (first, second) = (nodes[index], nodes[(index + 1) % nodes.len()]);
            let mut served = Rc::clone(&this).write_once(volume, first, HEALED).await;
            served &= Rc::clone(&this).read_all(volume, first, HEALED).await;
            served &= this.read_all(volume, second, HEALED).await;
            if !served {
                failed.set(failed.get() + 1);
            }
            done.set(done.get() + 1);
        });
    }
    while done.get() < u32::from(volumes) {
        pass(&world, Duration::from_millis(20));
    }
    if failed.get() > 0 {
        let phases = cluster.raft.inspect(|state| {
            let volumes = state.map.volumes.values();
            let phases: Vec<String> = volumes
                .map(|volume| format!("{} {:?} {:?}", volume.id, volume.epoch, volume.phase))
                .collect();
            let pools = state.map.pools.values();
            let space: Vec<_> = pools.map(|pool| state.pool_space(pool)).collect();
            let waiting = state
                .chunks
                .values()
                .flat_map(|chunks| chunks.quarantine.values());
            let mut quarantined: BTreeMap<_, u32> = BTreeMap::new();
            for chunk in waiting {
                *quarantined.entry(chunk.writer).or_default() += chunk.size.mib();
            }
            format!(
                "{}; {space:?}; MiB in quarantine by writer: {quarantined:?}",
                phases.join(", ")
            )
        });
        failures.push(format!(
            "not everything was served {HEALED:?} after the faults: {phases}; {}",
            cluster.inspect_engines()
        ));
    }
}
