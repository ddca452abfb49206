//! Volumes as drives of guests, through real agents: attachments outlive an agent.

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use weft_node::local_cluster::Agents;

use crate::common::cluster;

/// Whether a server agrees on a version of vfio-user there.
pub(crate) fn serves(path: &Path) -> bool {
    let Ok(mut socket) = UnixStream::connect(path) else {
        return false;
    };
    socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    // Message 1, command 1 (version), 20 bytes, a command; version 0.1.
    let message = [1, 0, 1, 0, 20, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0];
    let mut reply = [0; 16];
    socket.write_all(&message).is_ok() && socket.read_exact(&mut reply).is_ok() && reply[8] == 1
}

#[test]
#[ignore = ".ci/full slow"]
fn a_guest_finds_its_volume_after_its_agent_was_killed_until_it_is_detached() {
    let folder = tempfile::tempdir().unwrap();
    let mut agents = cluster(folder.path(), 3, 256);
    agents
        .weft_ok(&["volume", "create", "disk", "--size", "16MiB", "--ec", "2+1"])
        .unwrap();
    let run = folder.path().join("run");
    std::fs::create_dir(&run).unwrap();
    let socket = run.join("disk.sock");
    let path = socket.display().to_string();
    let attach = ["volume", "attach", "disk", "--vfio-user", path.as_str()];
    agents.weft_ok(&attach).unwrap();
    assert!(serves(&socket));
    // After a reboot, the socket's directory may be created later than the agent starts.
    for folder_is_late in [false, true] {
        agents.kill(0).unwrap();
        assert!(!serves(&socket));
        if folder_is_late {
            std::fs::remove_dir_all(&run).unwrap();
        }
        agents.start(0).unwrap();
        if folder_is_late {
            let tried = |agents: &Agents| {
                let log = std::fs::read_to_string(agents.list[0].log_path()).unwrap();
                log.contains("cannot bind the guest's socket")
            };
            agents.wait_until("the agent has tried", tried).unwrap();
            std::fs::create_dir(&run).unwrap();
        }
        agents
            .wait_until("the socket is there again", |_| serves(&socket))
            .unwrap();
    }
    let refused = agents.weft(&attach).unwrap();
    weft_message::assert_says!(
        String::from_utf8_lossy(&refused.stderr),
        "already has a guest on this node"
    );
    agents
        .weft_ok(&["volume", "detach", "disk", "--vfio-user", &path])
        .unwrap();
    assert!(!socket.exists());
    let record = agents.list[0].config.data_dir.join("guests.json");
    assert_eq!(std::fs::read_to_string(record).unwrap(), "{}");
}

/// Attempts of a step that can fail when the machine stalls.
const ATTEMPTS: usize = 10;

#[test]
fn a_guest_keeps_its_drive_when_it_is_detached_from_another_server() {
    let folder = tempfile::tempdir().unwrap();
    let agents = cluster(folder.path(), 3, 256);
    agents
        .weft_ok(&["volume", "create", "disk", "--size", "16MiB", "--ec", "2+1"])
        .unwrap();
    let control = agents.control_addresses();
    let sockets = ["here", "there"].map(|name| folder.path().join(name));
    let on = |verb, agent: usize| {
        let path = sockets[agent].to_str().unwrap();
        agents.weft_json(&[
            "volume",
            verb,
            "disk",
            "--vfio-user",
            path,
            "--agent",
            &control[agent],
        ])
    };
    on("attach", 0).unwrap();
    let guest = format!("disk             {}", sockets[0].display());
    agents
        .wait_until("the node is shown with its guest", |agents| {
            agents
                .weft_ok(&["node", "show", "n1"])
                .is_ok_and(|shown| shown.contains(&guest))
        })
        .unwrap();
    // An agent that does not reply within two seconds, as on a stalled machine, is skipped. Retry in that case.
    let refused = (0..ATTEMPTS).find_map(|_| match on("attach", 1) {
        Err(refused) => Some(refused.to_string()),
        Ok(_) => on("detach", 1).map(|_| None).unwrap(),
    });
    let refused = refused.expect("two guests are refused");
    weft_message::assert_says!(refused, "node n1 has a guest of volume disk");
    let second = sockets[1].display();
    crate::common::run(
        &agents,
        &format!(
            "volume attach disk --shared --vfio-user {second} --agent {}",
            control[1]
        ),
    );
    let detach = |agent| on("detach", agent).unwrap();
    assert!(detach(0).get("kept").is_none());
    assert!(!sockets[0].exists() && serves(&sockets[1]));
    let detached = detach(1);
    assert!(detached.get("kept").is_none(), "{detached}");
    let volume = agents.weft_json(&["volume", "show", "disk"]).unwrap();
    assert!(!volume.to_string().contains(":guest"), "{volume}");
}

#[test]
fn an_agent_that_returns_does_not_serve_a_guest_that_was_restarted_elsewhere() {
    let folder = tempfile::tempdir().unwrap();
    let mut agents = cluster(folder.path(), 3, 128);
    crate::common::run(&agents, "volume create disk --size 16MiB --ec 2+1");
    let control = agents.control_addresses();
    let sockets = ["here", "there"].map(|name| folder.path().join(name));
    let attach = |at: usize| {
        format!(
            "volume attach disk --vfio-user {} --agent {}",
            sockets[at].display(),
            control[at + 1]
        )
    };
    crate::common::run(&agents, &attach(0));
    agents.kill(1).unwrap();
    crate::common::run(&agents, &attach(1));
    agents.start(1).unwrap();
    let persisted = agents.list[1].config.data_dir.join("guests.json");
    let has_forgotten = |_: &_| std::fs::read_to_string(&persisted).is_ok_and(|text| !text.contains("disk"));
    agents
        .wait_until("the agent has dropped its guest", has_forgotten)
        .unwrap();
    assert!(!serves(&sockets[0]) && serves(&sockets[1]));
    crate::common::expect_refusal(&agents, &attach(0), 4, "node n3 has a guest");
    crate::common::expect_refusal(&agents, "volume attach disk --host nqn.other", 4, "second writer");
}
