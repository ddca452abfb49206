//! Elections on slow disks, and among members that are short of CPU.

use super::*;
use crate::slow_disk::delay_syncs;

const SLOW_SYNC: Duration = Duration::from_millis(500);

/// Kills the leader after the disks of `slow` of its followers have become slow, and commits a command without it.
fn replace_the_leader(voters: u8, slow: usize) {
    let mut cluster = Cluster::start(voters.into(), voters, Timing::default());
    let leader = cluster.leader();
    let followers = (0..cluster.members.len()).filter(|index| *index != leader);
    for follower in followers.take(slow) {
        delay_syncs(&cluster.members[follower].directory, SLOW_SYNC);
    }
    cluster.members[leader].kill();
    let killed = Instant::now();
    let pool = cluster.pool();
    assert!(killed.elapsed() > SLOW_SYNC, "the syncs were not delayed");
    eprintln!("{slow} of {voters} slow: committed after {:?}", killed.elapsed());
    assert!(cluster.map().pools.contains_key(&pool));
    assert_ne!(cluster.leader(), leader);
}

#[test]
fn three_voters_with_slow_syncs_elect_a_successor() {
    replace_the_leader(3, 2);
}

#[test]
fn five_voters_with_slow_syncs_elect_a_successor() {
    replace_the_leader(5, 4);
}

#[test]
fn a_fast_and_a_slow_voter_elect_a_successor() {
    replace_the_leader(3, 1);
}

#[test]
fn elections_end_although_every_member_keeps_stalling() {
    /// Each member stalls at least four times meanwhile, always for longer than the election timeout.
    const CALM: Duration = Duration::from_secs(10);
    let cluster = Cluster::start(3, 3, Timing::default());
    let running = || {
        cluster
            .members
            .iter()
            .map(|member| member.running.as_ref().unwrap())
    };
    for (index, member) in (0..).zip(running()) {
        member.runtime.spawn(async move {
            loop {
                tokio::time::sleep(Duration::from_millis(1100 + 230 * index)).await;
                // Blocks the runtime's only worker.
                std::thread::sleep(Duration::from_millis(700));
            }
        });
    }
    let mut since = (Vec::new(), Instant::now());
    cluster.wait("one leader for ten seconds", |_| {
        let leads: Vec<bool> = running().map(|member| member.service.is_leader()).collect();
        if leads != since.0 || !leads.contains(&true) {
            since = (leads, Instant::now());
        }
        since.1.elapsed() > CALM
    });
    cluster.pool();
}
