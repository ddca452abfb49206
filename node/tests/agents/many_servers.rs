//! Clusters too large for a full mesh: agents register with drives on demand, and volumes name their presenting nodes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;

use weft_block::Device;
use weft_node::local_cluster::Agents;
use weft_state::constants::Constant;
use weft_state::map::NodeState;
use weft_state::{ClusterMap, Command};

use crate::common::{
    HOSTNQN, agents, cluster_map, connect_by, expect_chunk, folder, on_host, run, write_chunk,
};

const CHUNKS: u64 = 64;

/// Starts `nodes` agents. From the third one on they join a cluster with these `constants`.
fn large_cluster(agents: &mut Agents, nodes: usize, constants: &[(Constant, u64)]) {
    agents.form(3).unwrap();
    on_host(async {
        for &(constant, value) in constants {
            agents
                .metadata_client()
                .propose(Command::SetConstant { constant, value })
                .await
                .unwrap();
        }
    });
    while agents.list.len() < nodes {
        let index = agents.add().unwrap();
        let address = &agents.control_addresses()[index];
        let joins = |agents: &Agents| agents.weft_ok(&["join", "--agent", address]).is_ok();
        agents.wait_until("the agent joins", joins).unwrap();
    }
    agents.wait_for_drives(nodes).unwrap();
}

/// Attaches the test's host, and returns the volume on all the paths that it is told.
async fn attach(agents: &Agents, name: &str) -> (Device, usize) {
    agents.wait_until_served(name).unwrap();
    let attached = run(agents, &format!("volume attach {name} --host {HOSTNQN}"));
    let addresses: Vec<SocketAddr> = serde_json::from_value(attached["addresses"].clone()).unwrap();
    let (paths, subnqn) = (
        addresses.len(),
        attached["subnqn"].as_str().unwrap().parse().unwrap(),
    );
    (Rc::new(connect_by(addresses, &subnqn).await), paths)
}

/// Writes a volume, moves it to a node that does not know of it, clones it, loses that node, and has its drive rebuilt.
fn serves_and_heals(agents: &mut Agents, ec: &str) {
    run(agents, &format!("volume create v --size 16MiB --ec {ec}"));
    on_host(async {
        let (device, paths) = attach(agents, "v").await;
        assert_eq!(paths, 3);
        for chunk in 0..CHUNKS {
            write_chunk(&device, chunk, 1).await.unwrap();
        }
        let map = agents.metadata_client().map().await.unwrap();
        let presentation = &map.volume_named("v").unwrap().presentation;
        // The last ones do not vote.
        let stranger = map
            .nodes
            .values()
            .rfind(|node| !presentation.includes(node.id))
            .unwrap();
        run(agents, &format!("volume move v --to {}", stranger.name));
        write_chunk(&device, 0, 2).await.unwrap();
        run(agents, "snapshot create v s");
        run(agents, "volume clone v@s clone");
        let (clone, _) = attach(agents, "clone").await;
        expect_chunk(&clone, 0, 2).await;

        agents.destroy(agents.index_of(&stranger.name).unwrap()).unwrap();
        write_chunk(&device, 0, 3).await.unwrap();
        for chunk in 1..CHUNKS {
            expect_chunk(&device, chunk, 1).await;
            expect_chunk(&clone, chunk, 1).await;
        }
        let client = agents.metadata_client();
        let volume = map.volume_named("v").unwrap().id;
        let drive = client.bands(volume).await.unwrap().unwrap()[0].columns[0].drive;
        run(agents, &format!("drive out {}", map.drives[&drive].name));
        let uses_it = async || {
            let bands = client.bands(volume).await.ok().flatten();
            bands.is_none_or(|bands| {
                bands
                    .iter()
                    .flat_map(|band| &band.columns)
                    .any(|chunk| chunk.drive == drive)
            })
        };
        let rebuilt = async {
            while uses_it().await {
                tokio::time::sleep(std::time::Duration::from_millis(200)).await;
            }
        };
        tokio::time::timeout(crate::common::IO_TIMEOUT, rebuilt)
            .await
            .unwrap();
        expect_chunk(&device, 0, 3).await;
    });
    assert_eq!(agents.panics().unwrap(), [""; 0]);
}

/// Stops the leader without closing its connections, so that every agent has to search for the next one.
fn outlives_a_silent_leader(agents: &mut Agents) {
    let leader = agents.leader().unwrap();
    let address = &agents.control_addresses()[leader];
    let before = cluster_map(agents).unwrap();
    let up = |map: &ClusterMap| {
        let nodes = map.nodes.values().filter(|node| node.state == NodeState::Up);
        BTreeMap::from_iter(nodes.map(|node| (node.control_address.clone(), node.incarnation)))
    };
    let mut others = up(&before);
    others.remove(address);
    agents.pause(leader).unwrap();
    let has_settled = |agents: &Agents| {
        let up = cluster_map(agents).map(|map| up(&map)).unwrap_or_default();
        !up.contains_key(address) && others.keys().all(|other| up.contains_key(other))
    };
    agents
        .wait_until("only the former leader is down", has_settled)
        .unwrap();
    agents.kill(leader).unwrap();
    run(agents, "volume create later --size 16MiB --ec 4+2");
    on_host(async {
        let (device, _) = attach(agents, "later").await;
        write_chunk(&device, 0, 1).await.unwrap();
        expect_chunk(&device, 0, 1).await;
    });
    // Not asserted: a slow machine alone can make an agent miss its heartbeats.
    let after = up(&cluster_map(agents).unwrap());
    let restarted = others.iter().filter(|(node, id)| after.get(*node) != Some(id));
    eprintln!(
        "{} of {} agents were declared dead with the leader",
        restarted.count(),
        others.len()
    );
    assert_eq!(agents.panics().unwrap(), [""; 0]);
}

/// Returns the fewest drives that an agent is registered with, and the mean.
fn registrations(agents: &Agents) -> (usize, usize) {
    let map = cluster_map(agents).unwrap();
    let count = |id: &_| {
        map.drives
            .values()
            .filter(|drive| drive.is_registered(*id))
            .count()
    };
    let counts = Vec::from_iter(map.incarnations.keys().map(count));
    (
        *counts.iter().min().unwrap(),
        counts.iter().sum::<usize>() / counts.len(),
    )
}

#[test]
#[ignore = ".ci/full slow"]
fn agents_use_few_drives_and_know_only_their_volumes() {
    let folder = folder();
    let mut agents = agents(folder.path(), 3, 256);
    let constants = [
        (Constant::MeshNodesMax, 0),
        (Constant::PresentingNodesMax, 0),
        (Constant::WorkingSetBands, 1),
    ];
    large_cluster(&mut agents, 7, &constants);
    let (fewest, _) = registrations(&agents);
    assert!(fewest < 7, "every agent is registered everywhere");
    serves_and_heals(&mut agents, "2+2");
}

#[test]
#[ignore = ".ci/full shipped: the control threads of 48 unoptimised agents need more than two cores"]
fn a_cluster_of_48_agents_serves_and_heals() {
    let folder = folder();
    let mut agents = agents(folder.path(), 0, 256);
    agents.set_data_threads(&[1]);
    (0..3).for_each(|_| _ = agents.add().unwrap());
    large_cluster(&mut agents, 48, &[(Constant::PresentingNodesMax, 15)]);
    let (fewest, mean) = registrations(&agents);
    eprintln!("of 48 drives, an agent is registered with {fewest} at least, and {mean} on average");
    assert!(mean < 40);
    serves_and_heals(&mut agents, "4+2");
    outlives_a_silent_leader(&mut agents);
}
