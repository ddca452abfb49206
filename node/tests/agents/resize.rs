//! Online resize: the added range can be written and read at once, through every path.

use std::time::Duration;

use crate::common::{
    CHUNK_BLOCKS, HOSTNQN, chunk_start, cluster, connect_by, folder, on_host, pattern, volume,
};
use weft_block::{BlockDevice as _, BlockError, Durability};
use weft_proto::units::{Lba, LbaRange};

/// The first chunk past 64 MiB, of 128 KiB each.
const NEW_CHUNK: u64 = 512;

#[test]
#[ignore = ".ci/full slow"]
fn a_volume_that_grows_takes_commands_past_its_former_end_by_every_path() {
    let folder = folder();
    let agents = cluster(folder.path(), 6, 256);
    let subnqn = volume(&agents, "v", "64MiB");
    on_host(async {
        let mut paths = Vec::new();
        for agent in &agents.list {
            let path = connect_by(vec![agent.config.nvme_listen], &subnqn).await;
            // A command, so that forwarders have their associations with the owner, and a size from before.
            path.write(chunk_start(0), &[pattern(0, 1)], Durability::Cached)
                .await
                .unwrap();
            let past = path.write(chunk_start(NEW_CHUNK), &[pattern(0, 1)], Durability::Cached);
            assert!(matches!(past.await, Err(BlockError::OutOfRange { .. })));
            paths.push(path);
        }
        agents
            .weft_ok(&["volume", "resize", "v", "--size", "96MiB"])
            .unwrap();
        for (number, path) in paths.iter().enumerate() {
            // Each node learns of the new size in its own time. Once it reports that size, it accepts commands up to
            // it.
            while path.info().bytes() < 96 << 20 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            let range = LbaRange {
                start: chunk_start(NEW_CHUNK + number as u64),
                count: CHUNK_BLOCKS,
            };
            let data = pattern(NEW_CHUNK, number as u64);
            path.write(range.start, std::slice::from_ref(&data), Durability::Cached)
                .await
                .unwrap();
            assert!(path.read(range).await.unwrap() == data);
        }
    });
}

#[test]
fn a_512_byte_volume_accepts_its_advertised_maximum_transfer() {
    let folder = folder();
    let agents = cluster(folder.path(), 3, 256);
    let create = ["volume", "create", "v", "--size", "64MiB", "--ec", "2+1"];
    agents
        .weft_ok(&[&create[..], &["--block-bytes", "512"]].concat())
        .unwrap();
    let attached = agents
        .weft_json(&["volume", "attach", "v", "--host", HOSTNQN])
        .unwrap();
    let subnqn = attached["subnqn"].as_str().unwrap().parse().unwrap();
    on_host(async {
        for agent in &agents.list {
            let path = connect_by(vec![agent.config.nvme_listen], &subnqn).await;
            // Not aligned to a 4 KiB block of the volume.
            let range = LbaRange {
                start: Lba(3),
                count: u64::from(path.info().transfer_bytes_max) / 512,
            };
            let data = weft_buffer::Bytes::from(vec![7; range.count as usize * 512]);
            path.write(range.start, std::slice::from_ref(&data), Durability::Cached)
                .await
                .unwrap();
            assert!(path.read(range).await.unwrap() == data);
        }
    });
}
