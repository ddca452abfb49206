//! A pool that fills up: what needs space is refused with Capacity Exceeded, everything else works, and at 80 % it
//! takes overwrites and kills without end.

use std::cell::Cell;
use std::time::{Duration, Instant};

use crate::common::{
    CHUNK_BLOCKS, IO_TIMEOUT, chunk_start, cluster, connect, expect_chunk, folder, on_host, volume,
    write_chunk,
};
use futures_util::future::join_all;
use weft_block::BlockError;
use weft_node::local_cluster::Agents;
use weft_proto::units::LbaRange;

/// A share of what volumes can use, by the metrics.
fn left_for_hosts(agents: &Agents) -> Option<f64> {
    let metric = |name| agents.metric(0, name, "default");
    let available = metric("weft_metadata_pool_available_bytes")?;
    let capacity = metric("weft_metadata_pool_capacity_bytes")?;
    (capacity > 0.0).then(|| available / capacity)
}

#[test]
#[ignore = ".ci/full slow"]
fn a_full_pool_refuses_what_needs_space_and_takes_it_again_after_trim() {
    let folder = folder();
    let agents = cluster(folder.path(), 6, 128);
    let subnqn = volume(&agents, "v", "2GiB");
    on_host(async {
        let device = connect(&agents, &subnqn).await;
        let mut written = 0;
        let full = loop {
            match write_chunk(&device, written, 1).await {
                Ok(()) => written += 1,
                // Its path was lost meanwhile.
                Err(BlockError::Unknown) => {}
                Err(error) => break error,
            }
            assert!(written < 16_384, "the pool never became full");
        };
        assert_eq!(full, BlockError::CapacityExceeded);
        let began = Instant::now();
        while left_for_hosts(&agents).is_none_or(|left| left > 0.05) {
            assert!(
                began.elapsed() < IO_TIMEOUT,
                "the metrics do not say that it is full"
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        assert!(
            written * CHUNK_BLOCKS * 4096 > 100 << 20,
            "full after {written} chunks only"
        );
        for chunk in (0..written).step_by(7) {
            expect_chunk(&device, chunk, 1).await;
        }
        let half = written / 2;
        let range = LbaRange {
            start: chunk_start(0),
            count: half * CHUNK_BLOCKS,
        };
        for start in (0..range.count).step_by(65_536) {
            let part = LbaRange {
                start: weft_proto::units::Lba(start),
                count: (range.count - start).min(65_536),
            };
            device.deallocate(vec![part]).await.unwrap();
        }
        // Space returns by compaction; until then writes that need it are still refused.
        let mut progressed = Instant::now();
        let mut chunk = 0;
        while chunk < half / 2 {
            match write_chunk(&device, chunk, 2).await {
                Ok(()) => {
                    chunk += 1;
                    progressed = Instant::now();
                }
                Err(BlockError::CapacityExceeded | BlockError::Unknown) => {
                    assert!(
                        progressed.elapsed() < IO_TIMEOUT,
                        "space did not return after TRIM"
                    );
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
                Err(error) => panic!("{error}"),
            }
        }
        for chunk in 0..half / 2 {
            expect_chunk(&device, chunk, 2).await;
        }
        for chunk in half..written {
            expect_chunk(&device, chunk, 1).await;
        }
    });
}

/// Writers of a small pool, each with chunks of its own and one write at a time.
const WRITERS: u64 = 8;

#[test]
#[ignore = ".ci/full soak"]
fn a_small_pool_survives_five_times_its_capacity_and_kills_at_80_percent_full() {
    let folder = folder();
    let mut agents = cluster(folder.path(), 7, 72);
    let subnqn = volume(&agents, "v", "1GiB");
    let status = agents.weft_json(&["status"]).unwrap();
    // All data shards outside the reserve, which is more than status promises to hosts.
    let mib = |field: &str| status["pools"][0][field].as_u64().unwrap() >> 20;
    let usable = ((mib("raw_bytes") / 6 * 6 - mib("reserved_bytes")) << 20) / 6 * 4;
    let chunks = usable * 8 / 10 / (CHUNK_BLOCKS * 4096);
    let total = 5 * usable / (CHUNK_BLOCKS * 4096);
    let written = Cell::new(0);
    let killed_after = Cell::new(None);
    on_host(async {
        let device = connect(&agents, &subnqn).await;
        let write = async |writer: u64| {
            let own: Vec<u64> = (writer..chunks).step_by(WRITERS as usize).collect();
            let mut rounds = vec![0; own.len()];
            let mut state = 7 + writer;
            for step in 0..(total / WRITERS) as usize {
                state = state
                    .wrapping_mul(6_364_136_223_846_793_005)
                    .wrapping_add(1_442_695_040_888_963_407);
                let place = if step < own.len() {
                    step
                } else {
                    (state >> 33) as usize % own.len()
                };
                rounds[place] += 1;
                let begun = Instant::now();
                while let Err(error) = write_chunk(&device, own[place], rounds[place]).await {
                    // Space comes back no sooner than the agent that was killed, whose drives have it.
                    let may_pass = killed_after
                        .get()
                        .is_some_and(|after| written.get() < after + 100);
                    assert!(may_pass && begun.elapsed() < IO_TIMEOUT, "{error}");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
                written.set(written.get() + 1);
            }
            for (chunk, round) in own.iter().zip(rounds) {
                expect_chunk(&device, *chunk, round).await;
            }
        };
        let kill = async {
            while written.get() < total / 2 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            let owner = agents.owner("v").unwrap();
            agents.kill(owner).unwrap();
            agents.start(owner).unwrap();
            killed_after.set(Some(written.get()));
        };
        tokio::join!(join_all((0..WRITERS).map(write)), kill);
    });
}
