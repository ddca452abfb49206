//! What waits and `rebuild status` say when a copy is blocked, cancelled or replaced.

use std::process::{Child, Stdio};

use weft_node::local_cluster::Agents;

use super::{THROTTLE, UNTHROTTLE, filled, info, site, wait_until};
use crate::common::{folder, run};

/// Starts a command that waits. Its timeout ends the command after a failed test.
fn start(agents: &Agents, line: &str) -> Child {
    let mut command = agents.command(&Vec::from_iter(line.split(' ')));
    command.args(["--timeout", "10m"]);
    let command = command.stdout(Stdio::null()).stderr(Stdio::piped());
    command.spawn().unwrap()
}

#[track_caller]
fn expect_overtaken(waiting: Child, text: &str) {
    let output = waiting.wait_with_output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(4), "{}: {said}", output.status);
    weft_message::assert_says!(said, text);
}

#[test]
#[ignore = ".ci/full slow"]
fn a_copy_without_room_is_named_and_its_cancellation_ends_a_wait() {
    let folder = folder();
    let mut agents = site(folder.path(), 3, false);
    filled(&agents, "golden", 128, "--ec 3+0 --no-redundancy");
    run(&agents, "snapshot create golden s");
    run(&agents, "pool set other --quota 8MiB");
    run(&agents, "volume clone golden@s vm --pool other --ec 2+1");
    wait_until(&agents, "the status names the blocked copy", || {
        let status = agents.weft_ok(&["rebuild", "status"]).unwrap();
        status.contains("nothing is being rebuilt or moved, but") && status.contains("vm")
    });

    run(&agents, "volume flatten vm --cancel");
    run(&agents, "pool set other --quota off");
    // With its base unavailable, the copy cannot finish before the cancellation.
    agents.kill(2).unwrap();
    let waiting = start(&agents, "volume flatten vm --wait");
    wait_until(&agents, "the flattening has begun", || {
        info(&agents, "vm")["no_flatten"] != true
    });
    run(&agents, "volume flatten vm --cancel");
    expect_overtaken(waiting, "another command has cancelled the flattening");
}

#[test]
#[ignore = ".ci/full slow"]
fn a_wait_for_a_move_fails_when_another_command_has_replaced_the_move() {
    let folder = folder();
    let agents = site(folder.path(), 3, false);
    filled(&agents, "db", 512, "");
    let is_in = |pool: &str| info(&agents, "db")["pool"] == pool;
    run(&agents, THROTTLE);
    let waiting = start(&agents, "volume set db --pool other --wait");
    wait_until(&agents, "the move has begun", || is_in("other"));
    run(&agents, "volume set db --cancel-move");
    run(&agents, UNTHROTTLE);
    expect_overtaken(waiting, "the volume is in pool default");

    run(&agents, "volume set db --pool other --wait");
    run(&agents, THROTTLE);
    run(&agents, "volume set db --pool default");
    wait_until(&agents, "the move back has begun", || is_in("default"));
    let waiting = start(&agents, "volume set db --cancel-move --wait");
    wait_until(&agents, "the move is cancelled", || is_in("other"));
    run(&agents, "volume set db --pool default");
    run(&agents, UNTHROTTLE);
    expect_overtaken(waiting, "the volume is in pool default");
}
