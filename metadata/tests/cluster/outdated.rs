//! A member whose files are an older copy, and whose start has not revealed that.

use std::path::Path;

use weft_metadata::service::Exclusion;

use super::*;

fn copy(from: &Path, to: &Path) {
    let status = std::process::Command::new("cp")
        .arg("-a")
        .args([from, to])
        .status();
    assert!(status.unwrap().success());
}

/// Returns whether the member was excluded. If the leader has changed meanwhile, it only catches up.
fn restore_a_follower() -> bool {
    let mut cluster = Cluster::start(3, 3, Timing::default());
    let leader = cluster.leader();
    let (restored, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let directory = cluster.members[restored].directory.clone();
    let backup = directory.with_extension("backup");
    cluster.members[restored].kill();
    copy(&directory, &backup);
    cluster.members[restored].start(Timing::default());
    // Without the other follower, the commit proves that this one has acknowledged the entry.
    cluster.members[other].kill();
    let pool = cluster.pool();
    cluster.members[other].start(Timing::default());
    cluster.members[restored].kill();
    std::fs::remove_dir_all(&directory).unwrap();
    copy(&backup, &directory);
    cluster.members[restored].start(Timing::default());
    cluster.wait("its exclusion, or that it has caught up", |cluster| {
        !directory.exists() || cluster.members[restored].state().map.pools.contains_key(&pool)
    });
    if directory.exists() {
        return false;
    }
    let service = &cluster.members[restored].running.as_ref().unwrap().service;
    let Exclusion::Outdated { moved_to } = cluster.runtime.block_on(service.admission().excluded()) else {
        panic!("the member is not excluded as outdated");
    };
    assert!(weft_metadata::service::has_log(&moved_to));
    assert!(cluster.map().pools.contains_key(&pool));
    true
}

#[test]
fn a_follower_that_lacks_an_entry_that_it_acknowledged_leaves_raft() {
    assert!((0..5).any(|_| restore_a_follower()));
}
