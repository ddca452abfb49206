//! Secure clusters: how they are made, how nodes get in, and how certificates change under I/O.

mod refusals;

use std::fs;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Output;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use serde_json::Value;
use weft_node::local_cluster::Agents;
use weft_proto::nqn::Nqn;
use weft_security::{Credential, unix_now};

use crate::common::{
    agents, connect, connect_by, expect_chunk, folder, on_host, secure_cluster, volume_with, write_chunk,
};

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Runs `weft` as a user who has no credentials but those in `arguments`.
fn as_other(agents: &Agents, arguments: &[&str]) -> Output {
    let mut command = agents.command(arguments);
    command.env("XDG_CONFIG_HOME", agents.config_home().with_file_name("other"));
    command.output().unwrap()
}

#[track_caller]
fn expect_failure(output: &Output, code: i32, text: &str) {
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    weft_message::assert_says!(stderr(output), text);
}

pub(crate) fn node_credential(agents: &Agents, node: usize) -> Credential {
    Credential::load(&agents.list[node].config.data_dir.join("security/node.pem")).unwrap()
}

pub(crate) fn create_credential(agents: &Agents, name: &str, options: &[&str]) -> String {
    let path = agents
        .config_home()
        .with_file_name(format!("{name}.pem"))
        .display()
        .to_string();
    agents
        .weft_ok(&[&["credential", "create", name, "--out", &path], options].concat())
        .unwrap();
    path
}

fn stored_credential(agents: &Agents) -> PathBuf {
    let mut files = fs::read_dir(agents.config_home().join("weft/credentials")).unwrap();
    files.next().unwrap().unwrap().path()
}

fn wait_until_listening(agents: &Agents, node: usize) {
    let address = agents.list[node].config.control_listen;
    agents
        .wait_until("the agent listens", |_| TcpStream::connect(address).is_ok())
        .unwrap();
}

fn restart_with(agents: &mut Agents, node: usize, more_configuration: &str) {
    agents.kill(node).unwrap();
    let path = agents.list[node].config.data_dir.with_file_name("agent.toml");
    fs::write(&path, fs::read_to_string(&path).unwrap() + more_configuration).unwrap();
    agents.start(node).unwrap();
    wait_until_listening(agents, node);
}

fn actors_of(agents: &Agents, kind: &str) -> Vec<Value> {
    let events = agents.weft_json(&["events", "--limit", "1000"]).unwrap();
    let events = events.as_array().unwrap().iter();
    events
        .filter(|event| event["kind"] == kind)
        .map(|event| event["actor"].clone())
        .collect()
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

/// Runs `work` while a host writes and reads. No command of the host may fail.
fn under_io(agents: &Agents, subnqn: &Nqn, work: impl FnOnce() + Send) {
    let addresses = agents.list.iter().map(|agent| agent.config.nvme_listen).collect();
    let (stop, rounds) = (AtomicBool::new(false), AtomicU64::new(0));
    std::thread::scope(|scope| {
        let host = scope.spawn(|| {
            on_host(async {
                let device: weft_block::Device = std::rc::Rc::new(connect_by(addresses, subnqn).await);
                while !stop.load(Ordering::Relaxed) {
                    let round = rounds.fetch_add(1, Ordering::Relaxed);
                    write_chunk(&device, round % 16, round).await.unwrap();
                    expect_chunk(&device, round % 16, round).await;
                    tokio::time::sleep(std::time::Duration::from_millis(20)).await;
                }
            });
        });
        let wait_for_io = || {
            let before = rounds.load(Ordering::Relaxed);
            let has_gone_on = |_: &Agents| rounds.load(Ordering::Relaxed) > before + 2 || host.is_finished();
            agents.wait_until("the host has done I/O", has_gone_on)
        };
        let outcome = wait_for_io()
            .map(|()| scope.spawn(work).join())
            .map(|work| (work, wait_for_io()));
        stop.store(true, Ordering::Relaxed);
        let (work, io) = outcome.unwrap();
        work.unwrap();
        io.unwrap();
    });
}

/// `safe_defaults.rs` has the callers that need the bootstrap secret, which takes another machine or user.
#[test]
#[ignore = ".ci/full slow"]
fn nodes_join_by_an_administrator_or_a_token() {
    let directory = folder();
    let mut agents = agents(directory.path(), 4, 128);
    let addresses = agents.control_addresses();
    let file = |name: &str, text: &str| {
        fs::write(directory.path().join(name), text).unwrap();
        directory.path().join(name).display().to_string()
    };
    let secret = file("secret", "0123456789abcdefghij\n");
    for node in [0, 1] {
        restart_with(
            &mut agents,
            node,
            &format!("[join]\nbootstrap_secret_file = {secret:?}\n"),
        );
    }
    wait_until_listening(&agents, 2);
    let init = ["init", "--agent", &addresses[0], "--name", "c"];
    let run = |command: &[&str], more: &[&str]| agents.weft(&[command, more].concat()).unwrap();
    let secure = [
        &init[..],
        &["--secure", "--if-not-exists", "--bootstrap-secret-file", &secret],
    ]
    .concat();
    let created = agents.weft_json(&secure).unwrap();
    assert_eq!(mode(Path::new(created["credential"].as_str().unwrap())), 0o600);
    assert_eq!(agents.weft_json(&secure).unwrap()["already_member"], true);
    for name in ["security", "metadata"] {
        assert_eq!(mode(&agents.list[0].config.data_dir.join(name)), 0o700);
    }

    let join = |node: usize| ["join", "--agent", &addresses[node]];
    assert!(
        run(&join(1), &["--bootstrap-secret-file", &secret])
            .status
            .success()
    );
    expect_failure(&as_other(&agents, &join(2)), 4, "the cluster is secure");

    let token = |name, lifetime| {
        file(
            name,
            &agents
                .weft_ok(&["token", "create", "--lifetime", lifetime])
                .unwrap(),
        )
    };
    let (brief, once, configured) = (
        token("brief", "3s"),
        token("once", "1h"),
        token("configured", "1h"),
    );
    let by_token = |node, path: &str| as_other(&agents, &[&join(node)[..], &["--token-file", path]].concat());
    expect_failure(&by_token(2, &secret), 1, "not a join token");
    assert!(by_token(2, &once).status.success());
    wait_until_listening(&agents, 3);
    expect_failure(&by_token(3, &once), 4, "unknown, used or expired");
    let is_gone = |agents: &Agents| {
        agents
            .weft_json(&["token", "list"])
            .unwrap()
            .as_array()
            .unwrap()
            .len()
            == 3
    };
    agents.wait_until("the brief token has expired", is_gone).unwrap();
    expect_failure(&by_token(3, &brief), 4, "unknown, used or expired");
    let by_itself = format!(
        "[join]\ntoken_file = {configured:?}\ncluster = [{:?}]\n",
        addresses[1]
    );
    restart_with(&mut agents, 3, &by_itself);
    agents.wait_for_drives(4).unwrap();
    assert_eq!(actors_of(&agents, "token_created"), ["admin"; 4]);

    let logs = agents
        .list
        .iter()
        .map(|agent| fs::read_to_string(agent.log_path()).unwrap());
    let printed = logs.collect::<String>() + &agents.weft_ok(&["--json", "token", "list"]).unwrap();
    for path in [&secret, &once, &configured] {
        assert!(!printed.contains(fs::read_to_string(path).unwrap().trim()));
    }
}

#[test]
#[ignore = ".ci/full slow"]
fn an_open_cluster_becomes_secure_under_io() {
    let directory = folder();
    let mut agents = agents(directory.path(), 4, 128);
    agents.set_secure(false);
    agents.form(3).unwrap();
    let subnqn = volume_with(&agents, "a", "16MiB", "2+1");
    expect_failure(
        &agents.weft(&["credential", "list"]).unwrap(),
        4,
        "weft security enable",
    );
    under_io(&agents, &subnqn, || {
        assert_eq!(
            agents.weft_json(&["security", "enable"]).unwrap()["phase"],
            "required"
        );
        let is_refused = |address: &String| {
            !as_other(&agents, &["--cluster", address, "status"])
                .status
                .success()
        };
        assert!(agents.control_addresses().iter().all(is_refused));
    });
    expect_failure(&as_other(&agents, &["volume", "delete", "a"]), 4, "access denied");
    expect_failure(&as_other(&agents, &["security", "enable"]), 4, "access denied");
    assert_eq!(
        agents.weft_json(&["security", "enable"]).unwrap()["credential"],
        Value::Null
    );
    assert_eq!(actors_of(&agents, "security_enabled").len(), 1);
    // A restarted agent is secure by its own files.
    agents.kill(3).unwrap();
    agents.start(3).unwrap();
    agents.wait_for_drives(4).unwrap();
}

#[test]
#[ignore = ".ci/full slow"]
fn certificates_renew_and_rotate_under_io_and_a_cluster_starts_after_all_have_expired() {
    let directory = folder();
    let mut agents = secure_cluster(directory.path(), 4, 128);
    let subnqn = volume_with(&agents, "a", "16MiB", "2+1");
    let reader = create_credential(&agents, "reader", &["--role", "read-only"]);
    let authority_of = |path: &Path| Credential::load(path).unwrap().authority().to_vec();
    let first = authority_of(Path::new(&reader));
    let expiries =
        |agents: &Agents| [0, 1, 2, 3].map(|node| node_credential(agents, node).claims().expires_at);
    under_io(&agents, &subnqn, || {
        assert_eq!(agents.weft_json(&["security", "rotate"]).unwrap()["authority"], 2);
        let second = authority_of(&stored_credential(&agents));
        assert_ne!(second, first);
        let has_rotated =
            |agents: &Agents| (0..4).all(|node| node_credential(agents, node).authority() == second);
        agents
            .wait_until("all nodes have the new authority", has_rotated)
            .unwrap();
        // A credential of the former authority works, and renews itself.
        assert!(
            as_other(&agents, &["--credential", &reader, "volume", "list"])
                .status
                .success()
        );
        assert_eq!(authority_of(Path::new(&reader)), second);
        agents
            .weft_ok(&["security", "set", "--node-lifetime", "9s"])
            .unwrap();
        let is_brief = |agents: &Agents| expiries(agents).iter().all(|at| *at <= unix_now() + 9);
        agents.wait_until("the certificates are brief", is_brief).unwrap();
        let last = expiries(&agents).into_iter().max().unwrap();
        agents
            .wait_until("they have expired", |_| unix_now() > last)
            .unwrap();
    });

    (0..4).for_each(|node| agents.kill(node).unwrap());
    let last = expiries(&agents).into_iter().max().unwrap();
    // The leader may have signed later ones than the agents have stored.
    agents
        .wait_until("all certificates have expired", |_| unix_now() > last + 3)
        .unwrap();
    (0..4).for_each(|node| agents.start(node).unwrap());
    let lengthen = |agents: &Agents| {
        agents
            .weft_ok(&["security", "set", "--node-lifetime", "1h"])
            .is_ok()
    };
    agents.wait_until("there is a leader", lengthen).unwrap();
    agents
        .wait_until("all nodes have renewed", |agents| {
            expiries(agents).iter().all(|at| *at > last + 600)
        })
        .unwrap();
    agents.wait_for_drives(4).unwrap();
    on_host(async { write_chunk(&connect(&agents, &subnqn).await, 0, 1).await.unwrap() });

    fs::remove_file(stored_credential(&agents)).unwrap();
    expect_failure(&agents.weft(&["volume", "list"]).unwrap(), 4, "access denied");
    let rescue = |agents: &Agents| {
        agents.list.iter().any(|agent| {
            let config = agent.config.data_dir.with_file_name("agent.toml");
            agents
                .weft_ok(&["credential", "rescue", "--config", config.to_str().unwrap()])
                .is_ok()
        })
    };
    agents
        .wait_until("the leader has made an administrator", rescue)
        .unwrap();
    agents.weft_ok(&["credential", "revoke", "admin"]).unwrap();
    expect_failure(
        &agents.weft(&["credential", "revoke", "rescue"]).unwrap(),
        4,
        "last administrator",
    );
    assert_eq!(actors_of(&agents, "credential_revoked"), ["rescue"]);
}

#[test]
#[ignore = ".ci/full slow"]
fn a_secure_cluster_is_recovered_as_a_secure_one() {
    let directory = folder();
    let mut agents = secure_cluster(directory.path(), 3, 128);
    let subnqn = volume_with(&agents, "a", "16MiB", "2+1");
    on_host(async { write_chunk(&connect(&agents, &subnqn).await, 0, 1).await.unwrap() });
    // First one agent keeps its certificate. Then only the drives tell that the cluster was secure.
    for lost in [2, 3] {
        let former = agents.config_home().with_file_name("former.pem");
        agents.identity().credentials()[0].save(&former).unwrap();
        crate::recovery::wait_for_catalogs(&agents, "is_secure");
        for node in 0..3 {
            agents.kill(node).unwrap();
        }
        for node in 0..3 {
            if node < lost {
                fs::remove_dir_all(&agents.list[node].config.data_dir).unwrap();
            }
            agents.start(node).unwrap();
            wait_until_listening(&agents, node);
        }
        if lost < 3 {
            expect_failure(&as_other(&agents, &["recover", "--dry-run"]), 4, "no credential");
        }
        let report = agents.weft_json(&["recover", "--yes"]).unwrap();
        assert!(
            report["recovered"] == true && report["credential"].is_string(),
            "{report}"
        );
        agents.wait_for_drives(3).unwrap();
        expect_failure(&as_other(&agents, &["volume", "list"]), 4, "access denied");
        let former = Credential::load(&former).unwrap();
        assert_ne!(former.authority(), node_credential(&agents, 2).authority());
        on_host(async { expect_chunk(&connect(&agents, &subnqn).await, 0, 1).await });
    }
}
