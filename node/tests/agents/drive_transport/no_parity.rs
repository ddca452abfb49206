//! A volume without parity outlives a crash of its owner and the drain of one of its drives.

use super::listed;
use crate::common::{HOSTNQN, cluster, connect, expect_chunk, folder, on_host, write_chunk};

const CHUNKS: u64 = 64;

#[test]
fn a_volume_without_parity_survives_a_restart_and_a_drain() {
    let folder = folder();
    let mut agents = cluster(folder.path(), 3, 128);
    agents
        .weft_ok(&[
            "volume",
            "create",
            "v",
            "--size",
            "16MiB",
            "--ec",
            "2+0",
            "--no-redundancy",
        ])
        .unwrap();
    let attached = agents
        .weft_json(&["volume", "attach", "v", "--host", HOSTNQN])
        .unwrap();
    let subnqn = attached["subnqn"].as_str().unwrap().parse().unwrap();
    agents.wait_until_served("v").unwrap();
    on_host(async {
        let volume = connect(&agents, &subnqn).await;
        for chunk in 0..CHUNKS {
            write_chunk(&volume, chunk, 1).await.unwrap();
        }
    });

    let owner = agents.owner("v").unwrap();
    agents.kill(owner).unwrap();
    agents.start(owner).unwrap();
    agents.wait_for_drives(3).unwrap();
    let expect_data = || {
        on_host(async {
            let volume = connect(&agents, &subnqn).await;
            for chunk in 0..CHUNKS {
                expect_chunk(&volume, chunk, 1).await;
            }
        });
    };
    expect_data();

    let drives = ["n1-drive1", "n2-drive1", "n3-drive1"].into_iter();
    let fullest = drives
        .max_by_key(|name| listed(&agents, name)["allocated_bytes"].as_u64())
        .unwrap();
    agents
        .weft_ok(&["drive", "drain", fullest, "--wait", "--timeout", "120s"])
        .unwrap();
    agents.weft_ok(&["drive", "remove", fullest, "--erase"]).unwrap();
    expect_data();
}
