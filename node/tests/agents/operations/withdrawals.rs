//! A host that has lost its access or its secret, while the volume's owner or a forwarder is paused.

use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use weft_auth::Keys;
use weft_block::{BlockError, Device};
use weft_initiator::{Controller, Keyring};
use weft_node::local_cluster::Agents;
use weft_proto::nqn::Nqn;
use weft_state::Command;

use super::{expect, json};
use crate::common::{
    HOSTNQN, attach, cluster, expect_chunk, folder, on_host, path_options, run, stored_volume, volume_with,
    write_chunk,
};

/// Returns a volume of n4, which has no vote, so that a pause of the owner stops no command.
fn volume_of_fourth_node(agents: &Agents) -> Nqn {
    expect(agents, "cluster set --stall-timeout 20s", 0, "");
    let subnqn = volume_with(agents, "v", "64MiB", "2+1");
    expect(agents, "volume move v --to n4", 0, "");
    subnqn
}

/// Opens one association that never connects again. A node learns of a new host or secret a moment after the command.
async fn associate(agents: &Agents, node: usize, subnqn: &Nqn, keys: &[Keys]) -> (Rc<Controller>, Device) {
    let mut options = path_options(agents.list[node].config.nvme_listen, subnqn);
    options.keyring = Some(Keyring::fixed(keys.to_vec()));
    options.kato = Duration::from_secs(60);
    for _ in 0..600 {
        if let Ok(controller) = Controller::connect(options.clone()).await {
            let namespace = controller.namespace(1).await.unwrap();
            return (controller, namespace);
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    panic!("no association with node {node}");
}

#[test]
#[ignore = ".ci/full slow"]
fn a_detach_and_the_next_attach_wait_for_a_paused_owner() {
    let directory = folder();
    let agents = cluster(directory.path(), 4, 128);
    let subnqn = volume_of_fourth_node(&agents);
    on_host(async {
        let client = weft_client::Client::new(&agents.control_addresses()[..3]).unwrap();
        let client = client
            .with_identity(agents.identity())
            .with_timeout(Duration::from_secs(2));
        let (_controller, old) = associate(&agents, 3, &subnqn, &[]).await;
        write_chunk(&old, 0, 1).await.unwrap();
        agents.pause(3).unwrap();
        for error in [
            client.detach_host("v", HOSTNQN).await.unwrap_err(),
            client.detach_host("v", HOSTNQN).await.unwrap_err(),
            client
                .attach_host("v", &"nqn.new".parse().unwrap())
                .await
                .unwrap_err(),
        ] {
            weft_message::assert_says!(error.message(), "the owner n4 has not confirmed");
        }
        agents.resume(3).unwrap();
        expect(&agents, "volume attach v --host nqn.new", 0, "");
        write_chunk(&old, 0, 2).await.unwrap_err();
        attach(&agents, "v");
        let (_controller, new) = associate(&agents, 3, &subnqn, &[]).await;
        // The owner's lease has run out during the pause. A host retries until the lease is renewed.
        for _ in 0..600 {
            if !matches!(write_chunk(&new, 1, 1).await, Err(BlockError::NotReady)) {
                break;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        expect_chunk(&new, 0, 1).await;
    });
}

/// Runs `command` after a detach that the owner cannot confirm, as an interrupted first attempt leaves it. Only the failover
/// ends the command's wait.
fn expect_wait_for_earlier_detach(directory: &Path, command: &str) {
    let agents = cluster(directory, 4, 96);
    // The command's questions to the paused owner time out after about 3 s, and must not outlast the failover.
    run(&agents, "cluster set --stall-timeout 7s");
    volume_with(&agents, "v", "16MiB", "2+1");
    run(&agents, "volume move v --to n4");
    let detach = Command::DisallowHost {
        volume: stored_volume(&agents, "v").id,
        host: HOSTNQN.parse().unwrap(),
    };
    agents.pause(3).unwrap();
    on_host(async { agents.metadata_client().propose(detach).await.unwrap() });
    run(
        &agents,
        &format!(
            "{command} --attach fuse --state-dir {}/state",
            directory.display()
        ),
    );
    assert_eq!(stored_volume(&agents, "v").withdrawal, None);
}

#[test]
#[ignore = "needs root"]
fn a_repeated_unmount_waits_for_the_detach() {
    let directory = folder();
    let command = format!("volume unmount v {}/mnt", directory.path().display());
    expect_wait_for_earlier_detach(directory.path(), &command);
}

#[test]
#[ignore = "needs root"]
fn a_repeated_unmap_waits_for_the_detach() {
    expect_wait_for_earlier_detach(folder().path(), "volume unmap v");
}

#[test]
#[ignore = ".ci/full slow"]
fn a_paused_forwarder_passes_no_write_of_a_withdrawn_secret_and_the_new_secret_keeps_its_association() {
    let directory = folder();
    let agents = cluster(directory.path(), 5, 128);
    let subnqn = volume_of_fourth_node(&agents);
    let keys = |command: &str| {
        let printed = json(&agents, &format!("host secret {command} {HOSTNQN}"));
        let host = printed["secrets"]["host"].as_str().unwrap().parse().unwrap();
        [Keys {
            host,
            controller: None,
        }]
    };
    let old_keys = keys("generate");
    let new_keys = keys("rotate");
    on_host(async {
        let (_controller, at_owner) = associate(&agents, 3, &subnqn, &old_keys).await;
        let (_controller, forwarded) = associate(&agents, 4, &subnqn, &old_keys).await;
        let (controller, new) = associate(&agents, 0, &subnqn, &new_keys).await;
        for device in [&at_owner, &forwarded, &new] {
            while write_chunk(device, 0, 1).await.is_err() {}
        }
        agents.pause(4).unwrap();
        expect(&agents, &format!("host secret finish {HOSTNQN}"), 0, "");
        write_chunk(&at_owner, 0, 2).await.unwrap_err();
        let resume = async {
            tokio::time::sleep(Duration::from_millis(200)).await;
            agents.resume(4).unwrap();
        };
        tokio::join!(write_chunk(&forwarded, 0, 3), resume).0.unwrap_err();
        while write_chunk(&new, 1, 1).await.is_err() {
            assert_eq!(controller.closed_reason(), None);
        }
        expect_chunk(&new, 0, 1).await;
    });
}
