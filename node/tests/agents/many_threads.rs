//! Agents with several data threads. Most other tests run on such agents too.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use weft_block::Durability;
use weft_buffer::Bytes;
use weft_node::config::fabric::{HandOver, Transport};
use weft_node::local_cluster::Agents;
use weft_proto::units::{Lba, LbaRange};

use crate::common::{
    CHUNK_BLOCKS, agents, attach, cluster_map, connect, expect_chunk, folder, metric, on_host, run,
    volume_with, write_chunk,
};

const THREADS: usize = 3;

/// Returns the threads on which a node serves volumes.
fn threads_in_use(agents: &Agents, node: &str) -> BTreeSet<u64> {
    let shown = run(agents, &format!("node show {node}"));
    assert_eq!(shown["live"]["data_threads"], THREADS);
    let volumes = shown["live"]["volumes"].as_object().unwrap().values();
    volumes.map(|volume| volume["thread"].as_u64().unwrap()).collect()
}

#[test]
#[ignore = ".ci/full slow"]
fn volumes_and_their_clones_spread_over_the_threads_and_fail_over() {
    let folder = folder();
    let mut agents = agents(folder.path(), 0, 1024);
    agents.set_data_threads(&[THREADS]);
    agents.set_secure(true);
    (0..3).for_each(|_| _ = agents.add().unwrap());
    agents.form(3).unwrap();
    let base = volume_with(&agents, "base", "8MiB", "2+1");
    on_host(async { write_chunk(&connect(&agents, &base).await, 0, 1).await.unwrap() });
    run(&agents, "snapshot create base s");
    // Three for each node, and so one for each thread there.
    let names = Vec::from_iter((0..3 * THREADS).map(|index| format!("clone{index}")));
    for name in &names {
        run(&agents, &format!("volume clone base@s {name}"));
        agents.wait_until_served(name).unwrap();
    }
    let subnqns = Vec::from_iter(names.iter().map(|name| attach(&agents, name)));
    for node in ["n1", "n2", "n3"] {
        assert_eq!(threads_in_use(&agents, node).len(), THREADS, "{node}");
    }
    let map = cluster_map(&agents).unwrap();
    assert!(
        map.drives.values().all(|drive| drive.registrations.len() == 3),
        "one for each agent"
    );
    on_host(async {
        let mut devices = Vec::new();
        for (subnqn, round) in subnqns.iter().zip(2..) {
            let device = connect(&agents, subnqn).await;
            expect_chunk(&device, 0, 1).await;
            write_chunk(&device, 1, round).await.unwrap();
            devices.push((device, round));
        }
        agents.kill(agents.owner("base").unwrap()).unwrap();
        for (device, round) in &devices {
            write_chunk(device, 2, *round).await.unwrap();
            for (chunk, round) in [(0, 1), (1, *round), (2, *round)] {
                expect_chunk(device, chunk, round).await;
            }
        }
    });
    assert_eq!(agents.panics().unwrap(), [""; 0]);
}

#[test]
#[ignore = ".ci/full slow"]
fn clones_on_all_threads_read_their_base_once() {
    const CLONES: u64 = 20;
    const CHUNKS: u64 = 8;
    const BYTES: u64 = CHUNKS * CHUNK_BLOCKS * 4096;
    let folder = folder();
    let mut agents = agents(folder.path(), 0, 4096);
    agents.set_data_threads(&[THREADS]);
    agents.add().unwrap();
    agents.form(1).unwrap();
    run(&agents, "volume create base --size 8MiB --ec 1+0 --no-redundancy");
    let base = attach(&agents, "base");
    on_host(async {
        let device = connect(&agents, &base).await;
        for chunk in 0..CHUNKS {
            write_chunk(&device, chunk, 1).await.unwrap();
        }
    });
    run(&agents, "snapshot create base s");
    let names = Vec::from_iter((0..CLONES).map(|index| format!("clone{index}")));
    for name in &names {
        run(&agents, &format!("volume clone base@s {name}"));
    }
    let subnqns = Vec::from_iter(names.iter().map(|name| attach(&agents, name)));
    on_host(async {
        let devices = join_all(subnqns.iter().map(|subnqn| connect(&agents, subnqn))).await;
        let boots = devices.iter().map(async |device| {
            for chunk in 0..CHUNKS {
                expect_chunk(device, chunk, 1).await;
            }
        });
        join_all(boots).await;
    });
    assert_eq!(threads_in_use(&agents, "n1").len(), THREADS);
    // The engines count the reads of the clones and those of the base.
    let at_base = metric(&agents, "weft_volume_user_read_bytes_total") as u64 - CLONES * BYTES;
    assert!((BYTES..=BYTES * 3 / 2).contains(&at_base), "{at_base} bytes");
    assert_eq!(
        metric(&agents, "weft_base_cache_misses_total") as u64 * 4096,
        at_base
    );
    assert_eq!(metric(&agents, "weft_base_cache_bytes") as u64, BYTES);
    for name in &names {
        run(&agents, &format!("volume delete {name} --force"));
    }
    let is_empty = |agents: &Agents| metric(agents, "weft_base_cache_bytes") == 0.0;
    agents.wait_until("the cache is empty", is_empty).unwrap();
}

/// Returns the 128 KiB that `round` writes to a place. They compress to about a half.
fn contents(place: u64, round: u64) -> Bytes {
    let word = |index: u64| (index ^ place << 20 ^ round << 40).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 36;
    (0..16 << 10)
        .flat_map(|index| word(index).to_le_bytes())
        .collect()
}

/// Returns the jobs of a kind that the running agents have had done by another thread.
fn jobs_run_by_others(agents: &Agents, kind: &str) -> f64 {
    let labels = format!("kind=\"{kind}\",thread=\"other\"");
    let of_node = |node| agents.metric(node, "weft_block_jobs_total", &labels);
    (0..agents.list.len()).filter_map(of_node).sum()
}

#[test]
#[ignore = ".ci/full slow"]
fn one_volume_uses_all_threads_and_fails_over_under_load() {
    const PLACES: u64 = 32;
    for (transport, options) in [(Transport::Tls, "--compression zstd"), (Transport::Quic, "")] {
        let folder = folder();
        let mut agents = agents(folder.path(), 0, 512);
        agents.set_data_threads(&[THREADS]);
        agents.set_hand_overs(&[HandOver::Always]);
        agents.set_transport(transport);
        agents.set_secure(true);
        (0..4).for_each(|_| _ = agents.add().unwrap());
        agents.form(3).unwrap();
        run(
            &agents,
            format!("volume create v --size 16MiB --ec 2+1 {options}").trim_end(),
        );
        let subnqn = attach(&agents, "v");
        on_host(async {
            let device = connect(&agents, &subnqn).await;
            let round = async |round| {
                let places = (0..PLACES).map(async |place| {
                    let start = Lba(place * 32);
                    let written = [contents(place, round)];
                    device.write(start, &written, Durability::Durable).await.unwrap();
                    let read = device.read(LbaRange { start, count: 32 }).await.unwrap();
                    assert!(read == written[0], "place {place} in round {round}");
                });
                join_all(places).await;
            };
            // On a busy machine jobs are taken back.
            let kinds = ["target", "initiator", "data"];
            let mut rounds = 0;
            while kinds.iter().any(|kind| jobs_run_by_others(&agents, kind) == 0.0) {
                rounds += 1;
                assert!(
                    rounds < 500,
                    "over {transport:?} some kind of job never left its thread"
                );
                round(rounds).await;
            }
            let owner = agents.owner("v").unwrap();
            let kill = async {
                tokio::time::sleep(std::time::Duration::from_millis(5)).await;
                agents.kill(owner).unwrap();
            };
            tokio::join!(round(rounds + 1), kill);
            round(rounds + 2).await;
        });
        assert_eq!(agents.panics().unwrap(), [""; 0]);
    }
}
