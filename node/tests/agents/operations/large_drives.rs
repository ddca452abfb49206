//! Drives that would take hours to read.

use super::{expect, verify_data, write_data};
use crate::common::{cluster, folder, volume_with, wait_for_new_agents};

#[test]
#[ignore = ".ci/full slow"]
fn a_recovery_does_not_read_empty_terabytes() {
    let directory = folder();
    let mut agents = cluster(directory.path(), 3, 4 << 20);
    let subnqn = volume_with(&agents, "v", "100GiB", "2+1");
    write_data(&agents, &subnqn);
    // A failover, after which the root covers these bands.
    agents.kill(agents.owner("v").unwrap()).unwrap();
    verify_data(&agents, &subnqn);
    for index in 0..3 {
        let _ = agents.kill(index);
        std::fs::remove_dir_all(&agents.list[index].config.data_dir).unwrap();
    }
    for index in 0..3 {
        agents.start(index).unwrap();
    }
    wait_for_new_agents(&agents);
    expect(&agents, "recover --dry-run", 0, "complete");
    expect(&agents, "recover --yes", 0, "is recovered");
    verify_data(&agents, &subnqn);
}
