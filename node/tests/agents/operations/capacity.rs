//! Pools that fill up.

use weft_block::BlockError;
use weft_node::local_cluster::Agents;
use weft_proto::nqn::Nqn;

use super::{eventually, expect, json};
use crate::common::{
    CHUNK_BLOCKS, HOSTNQN, attach, cluster, connect, expect_chunk, folder, on_host, volume_with, write_chunk,
};

const CHUNK_BYTES: u64 = CHUNK_BLOCKS * 4096;

fn write(
    agents: &Agents,
    subnqn: &Nqn,
    chunks: impl Iterator<Item = u64>,
    round: u64,
) -> Result<(), BlockError> {
    on_host(async {
        let device = connect(agents, subnqn).await;
        for chunk in chunks {
            write_chunk(&device, chunk, round).await?;
        }
        Ok(())
    })
}

#[test]
#[ignore = ".ci/full slow"]
fn a_neighbours_garbage_is_free_space_and_a_full_pool_takes_overwrites() {
    let directory = folder();
    let agents = cluster(directory.path(), 3, 96);
    let [idle, busy] = ["idle", "busy"].map(|name| volume_with(&agents, name, "1GiB", "2+1"));
    let free = json(&agents, "status")["pools"][0]["free_for_hosts_bytes"]
        .as_u64()
        .unwrap()
        / CHUNK_BYTES;
    write(&agents, &idle, 0..free / 2, 1).unwrap();
    write(&agents, &idle, (0..free / 2).step_by(2), 2).unwrap();
    write(&agents, &busy, 0..free / 2, 1).unwrap();
    assert_eq!(
        write(&agents, &busy, free / 2..free, 1),
        Err(BlockError::CapacityExceeded)
    );
    eventually(&agents, "health", 2, "pool_full");
    write(&agents, &idle, (0..free / 2).step_by(4), 3).unwrap();
    on_host(async {
        let device = connect(&agents, &idle).await;
        for chunk in 0..free / 2 {
            expect_chunk(&device, chunk, [3, 1, 2, 1][chunk as usize % 4]).await;
        }
    });
}

#[test]
#[ignore = ".ci/full slow"]
fn a_quota_stops_new_data_and_a_deleted_branch_point_returns_its_space() {
    let directory = folder();
    let agents = cluster(directory.path(), 3, 256);
    expect(&agents, "pool set default --quota 64MiB", 0, "64 MiB");
    let subnqn = volume_with(&agents, "v", "1GiB", "2+1");
    for (round, name) in [(1, "before"), (2, "abandoned")] {
        write(&agents, &subnqn, 0..160, round).unwrap();
        expect(&agents, &format!("snapshot create v {name}"), 0, name);
    }
    eventually(&agents, &format!("volume detach v --host {HOSTNQN}"), 0, "");
    eventually(&agents, "snapshot revert v before", 0, "");
    attach(&agents, "v");
    write(&agents, &subnqn, 0..160, 3).unwrap();
    assert_eq!(
        write(&agents, &subnqn, 160..800, 3),
        Err(BlockError::CapacityExceeded)
    );
    eventually(&agents, "health", 2, "v@before");
    expect(&agents, "volume clone v@abandoned c", 4, "quota");
    for node in ["n2", "n3"] {
        expect(&agents, &format!("volume move v --to {node}"), 0, node);
        eventually(&agents, "health", 2, "pool_full");
    }
    let stored = || {
        json(&agents, "status")["pools"][0]["stored_bytes"]
            .as_u64()
            .unwrap()
    };
    let before = stored();
    expect(&agents, "snapshot delete v before", 0, "");
    agents
        .wait_until("the space is back", |_| stored() + 140 * CHUNK_BYTES < before)
        .unwrap();
    on_host(async { expect_chunk(&connect(&agents, &subnqn).await, 159, 3).await });
}
