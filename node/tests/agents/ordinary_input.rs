//! Input as people and other systems write it, repeated commands, and volumes whose names change hands.

mod configuration;

use std::rc::Rc;

use serde_json::{Value, json};
use weft_block::Device;
use weft_initiator::Controller;
use weft_message::assert_says;
use weft_node::local_cluster::Agents;

use crate::common::{
    HOSTNQN, cluster, connect, connect_by, expect_chunk, expect_error, expect_refusal, folder, on_host,
    path_options, volume_with, write_chunk,
};
use crate::guests::serves;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn info(agents: &Agents, noun: &str, name: &str) -> Value {
    agents.weft_json(&[noun, "show", name]).unwrap()["info"].take()
}

#[test]
fn commands_take_ordinary_input_and_may_be_repeated() {
    let folder = folder();
    let agents = cluster(folder.path(), 3, 256);
    let run = |line: &str| agents.weft_json(&words(line)).unwrap();
    for existed in [false, true] {
        let pool = run("pool create Fast_1 --ec 2+1 --domain NODE --if-not-exists");
        let volume = run("volume create vm_1 --size 1.5Gi --pool Fast_1 --if-not-exists");
        assert_eq!(pool, json!({ "pool": "Fast_1", "existed": existed }));
        assert_eq!(
            volume,
            json!({ "volume": "vm_1", "bytes": 3 << 29, "ec": "2+1", "existed": existed })
        );
    }
    expect_refusal(&agents, "volume create vm_1 --size 1.5Gi --pool Fast_1", 4, "");
    expect_refusal(
        &agents,
        "volume create vm_1 --size 2g --ec 1+1 --if-not-exists",
        4,
        "its size is 1.5 GiB, not 2 GiB; its pool is Fast_1, not default; its erasure code is 2+1, not 1+1",
    );
    expect_refusal(
        &agents,
        "pool create Fast_1 --ec 2+1 --domain rack --if-not-exists",
        4,
        "its failure domain is node, not rack",
    );

    run(&format!("volume attach vm_1 --host {HOSTNQN}\r\n"));
    assert_eq!(info(&agents, "volume", "vm_1")["allowed_hosts"], json!([HOSTNQN]));
    for (verb, code) in [("attach", 2), ("detach", 3)] {
        let message = expect_refusal(
            &agents,
            &format!("volume {verb} vm_1 --host nqn.a\x1b[2J"),
            code,
            "",
        );
        assert!(!message.contains('\x1b'), "{message:?}");
        assert_says!(message, r"nqn.a\u{1b}[2J");
    }
    let detached = run(&format!("volume detach vm_1 --host {HOSTNQN}\r"));
    assert_eq!(detached["disconnected_from"], json!([]));

    for noun in ["node", "drive", "pool", "volume"] {
        let is_same = |agents: &Agents| {
            let listed = &run(&format!("{noun} list"))[0]["info"];
            *listed == info(agents, noun, listed["name"].as_str().unwrap())
        };
        agents.wait_until("list and show agree", is_same).unwrap();
    }
}

#[test]
fn a_host_of_a_deleted_volume_cannot_reach_its_successor() {
    let folder = folder();
    let agents = cluster(folder.path(), 3, 256);
    // The longest name gives the longest NQNs.
    let name = format!("pvc-{}", "X".repeat(124));
    let cluster = agents.weft_json(&["status"]).unwrap()["cluster"].take();
    let old = volume_with(&agents, &name, "16m", "2+1");
    assert_eq!(
        old.as_str(),
        format!("nqn.2026-11.io.weft:{}:volume:{name}", cluster.as_str().unwrap())
    );
    agents.weft_ok(&["volume", "delete", &name, "--force"]).unwrap();
    let new = volume_with(&agents, &name, "16m", "2+1");
    assert_ne!(new, old);
    // Through a node that forwards, and so uses the owner's subsystem too.
    let through = &agents.list[(agents.owner(&name).unwrap() + 1) % 3].config;
    on_host(async {
        let device: Device = Rc::new(connect_by(vec![through.nvme_listen], &new).await);
        write_chunk(&device, 0, 1).await.unwrap();
        expect_chunk(&device, 0, 1).await;
        assert!(
            Controller::connect(path_options(through.nvme_listen, &old))
                .await
                .is_err()
        );

        // Without keep-alives, since this thread blocks on commands.
        let mut options = path_options(through.nvme_listen, &new);
        options.kato = std::time::Duration::ZERO;
        let _connected = Controller::connect(options).await.unwrap();
        let line = format!("{HOSTNQN} through {}\n", through.name);
        let shows = |agents: &Agents| {
            agents
                .weft_ok(&["volume", "show", &name])
                .unwrap()
                .contains(&line)
        };
        agents.wait_until("the host is shown", shows).unwrap();
        let text = agents
            .weft_ok(&["volume", "detach", &name, "--host", HOSTNQN])
            .unwrap();
        // An agent that is too slow to report is named as well.
        assert!(text.contains(&through.name), "{text}");
        assert_says!(text, "connected through");
        let is_idle = |agents: &Agents| {
            let info = info(agents, "volume", &name);
            info["connected_hosts"] == json!([]) && info["connections_unknown"] == json!([])
        };
        agents.wait_until("the host is cut off", is_idle).unwrap();
    });
}

#[test]
#[ignore = ".ci/full slow"]
fn a_renamed_volume_keeps_its_nqn_its_data_and_its_guest() {
    let folder = folder();
    let mut agents = cluster(folder.path(), 3, 256);
    let subnqn = volume_with(&agents, "a", "16m", "2+1");
    on_host(async { write_chunk(&connect(&agents, &subnqn).await, 0, 1).await.unwrap() });
    let socket = folder.path().join("guest.sock");
    let path = socket.to_str().unwrap();
    agents
        .weft_ok(&["volume", "attach", "a", "--shared", "--vfio-user", path])
        .unwrap();

    let renamed = agents.weft_json(&words("volume rename a b")).unwrap();
    assert_eq!(
        renamed,
        json!({ "volume": "b", "previous_name": "a", "subnqn": subnqn })
    );
    let has_metric = |agents: &Agents, label| {
        (0..3).any(|index| {
            agents
                .metric(index, "weft_volume_size_bytes", label)
                .is_some_and(|bytes| bytes > 0.0)
        })
    };
    let follows = |agents: &Agents| {
        let guests = agents.weft_json(&words("node show n1")).unwrap()["live"]["guests"].take();
        guests == json!({ "b": path }) && has_metric(agents, "\"b\"") && !has_metric(agents, "\"a\"")
    };
    agents
        .wait_until("the guest and the metrics have the new name", follows)
        .unwrap();
    assert!(serves(&socket));
    let events = agents.weft_ok(&words("events b")).unwrap();
    assert_says!(events, "changed its name from a to b");

    // While the guest's agent is down, another volume takes the name that the agent has persisted.
    agents.kill(0).unwrap();
    agents.weft_ok(&words("volume rename b c")).unwrap();
    for name in ["a", "b"] {
        agents
            .weft_ok(&["volume", "create", name, "--size", "16m", "--ec", "2+1"])
            .unwrap();
        assert_ne!(info(&agents, "volume", name)["subnqn"], json!(subnqn));
    }
    expect_error(&agents, "volume rename a c", 4, &["name_taken", "name=c"]);
    agents.start(0).unwrap();
    agents
        .wait_until("the guest's socket is back", |_| serves(&socket))
        .unwrap();
    on_host(async { expect_chunk(&connect(&agents, &subnqn).await, 0, 1).await });
    expect_refusal(&agents, &format!("volume detach b --vfio-user {path}"), 4, "");
    agents
        .weft_ok(&["volume", "detach", "c", "--vfio-user", path])
        .unwrap();
    assert!(!socket.exists());

    agents
        .weft_ok(&["volume", "attach", "c", "--shared", "--vfio-user", path])
        .unwrap();
    agents.weft_ok(&words("volume delete c --force")).unwrap();
    agents
        .wait_until("the deleted volume's socket is gone", |_| !socket.exists())
        .unwrap();
}
