//! Racks as failure domains.

use super::{eventually, expect, verify_data, write_data};
use crate::common::{agents, attach, folder, rewrite_config};

#[test]
#[ignore = ".ci/full slow"]
fn a_pool_of_racks_serves_through_the_loss_of_a_rack() {
    let directory = folder();
    let mut agents = agents(directory.path(), 6, 256);
    for index in 0..6 {
        agents.kill(index).unwrap();
        let rack = format!("rack{}", index / 2);
        rewrite_config(&agents, directory.path(), index, |config| {
            config.rack.clone_from(&rack)
        });
        agents.start(index).unwrap();
    }
    // The first rack has two of the first three voters.
    agents.form(3).unwrap();
    expect(&agents, "pool create racks --ec 2+1 --domain rack", 0, "racks");
    expect(&agents, "volume create v --size 32MiB --pool racks", 0, "v");
    let subnqn = attach(&agents, "v");
    expect(&agents, "volume move v --to n1", 0, "n1");
    write_data(&agents, &subnqn);
    for rack in ["n1 n2", "n3 n4", "n5 n6"] {
        eventually(&agents, &format!("node ok-to-stop {rack}"), 0, "");
    }
    expect(&agents, "node ok-to-stop n1 n2 n3", 1, "volume v");

    agents.destroy(0).unwrap();
    agents.destroy(1).unwrap();
    verify_data(&agents, &subnqn);
    write_data(&agents, &subnqn);
    verify_data(&agents, &subnqn);
}
