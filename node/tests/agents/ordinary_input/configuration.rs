//! An agent whose configuration has wildcards, host names and relative paths.

use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use weft_message::assert_says;

use crate::common::{HOSTNQN, binary, folder, on_host, path_options};
use crate::external_drives::{ExternalTarget, SUBNQN};

/// `weft`, run in `directory`.
fn weft(directory: &Path, line: &str) -> Command {
    let mut command = Command::new(binary());
    command
        .current_dir(directory)
        .env("HOME", directory.join("home"))
        .args(line.split(' '));
    command
}

fn json_of(directory: &Path, line: &str) -> (bool, Value) {
    let output = weft(directory, line).arg("--json").output().unwrap();
    (
        output.status.success(),
        serde_json::from_slice(&output.stdout).unwrap(),
    )
}

/// Repeats a command until it succeeds with a result that `is_wanted`.
fn wait_for(directory: &Path, line: &str, is_wanted: impl Fn(&Value) -> bool) -> Value {
    let start = Instant::now();
    loop {
        match json_of(directory, line) {
            (true, result) if is_wanted(&result) => return result,
            (_, result) => assert!(start.elapsed() < Duration::from_secs(120), "{line}: {result}"),
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// An agent that is killed when this is dropped.
struct Agent(Child);

impl Agent {
    fn start(directory: &Path, config: &str) -> Self {
        let log = fs::File::create(directory.join("agent.log")).unwrap();
        let mut command = weft(directory, &format!("agent --exit-with-stdin --config {config}"));
        Self(command.stdin(Stdio::piped()).stderr(log).spawn().unwrap())
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn an_agent_serves_under_advertised_names_and_finds_its_data() {
    let folder = folder();
    let root = &folder.path().canonicalize().unwrap();
    fs::create_dir(root.join("etc")).unwrap();
    fs::File::create(root.join("etc/d1.img"))
        .unwrap()
        .set_len(256 << 20)
        .unwrap();
    let sockets = [(); 4].map(|()| TcpListener::bind("0.0.0.0:0").unwrap());
    let [control, nvme, discovery, external] = sockets.map(|socket| socket.local_addr().unwrap().port());
    let name = format!("Node1.{}.example.org", "x".repeat(110));
    let config = format!(
        "name = '{name}'\ndata_dir = '~/weft'\ncontrol_listen = '0.0.0.0:{control}'\ncontrol_advertise = 'localhost'\n\
         nvme_listen = '0.0.0.0:{nvme}'\nnvme_advertise = '127.0.0.2'\ndiscovery_listen = 'localhost:{discovery}'\n\
         metrics_listen = 'localhost:0'\n[[drive]]\npath = 'd1.img'\nclass = 'TLC'\n"
    );
    fs::write(root.join("etc/agent.toml"), config).unwrap();
    let (is_valid, checked) = json_of(root, "config check etc/agent.toml");
    assert!(is_valid && !root.join("home").exists(), "{checked}");
    assert_eq!(checked["config"]["data_dir"], json!(root.join("home/weft")));

    let _target = ExternalTarget::start(SocketAddr::from(([127, 0, 0, 1], external)));
    let agent = Agent::start(root, "etc/agent.toml");
    let ask = |line: &str, is_wanted: &dyn Fn(&Value) -> bool| {
        wait_for(root, &format!("--cluster localhost:{control} {line}"), is_wanted)
    };
    let run = |line: &str| ask(line, &|_| true);
    run(&format!(
        "init --agent localhost:{control} --name Prod_1 --voters 1 --open"
    ));
    let node = run(&format!("node show {name}"));
    assert_eq!(node["info"]["control_address"], format!("localhost:{control}"));
    run(&format!(
        "drive add --nvme-tcp localhost:{external} --subnqn {SUBNQN} --nsid 1"
    ));
    assert_eq!(
        run("drive show localhost-1")["info"]["external"]["address"],
        format!("localhost:{external}")
    );
    let uses_both_drives = |node: &Value| {
        ["d1", "d2"]
            .iter()
            .all(|id| node["live"]["drives"][id]["reachable"] == true)
    };
    ask(&format!("node show {name}"), &uses_both_drives);
    run("volume create v --size 16m --ec 1+1");
    let attached = run(&format!("volume attach v --host {HOSTNQN}"));
    let line = attached["connect"][0].as_str().unwrap();
    assert!(line.contains(&format!("-a 127.0.0.2 -s {nvme} ")), "{line}");
    ask("volume show v", &|volume| volume["info"]["state"] == "serving");
    let address = SocketAddr::from(([127, 0, 0, 1], discovery));
    let host = path_options(address, &SUBNQN.parse().unwrap()).host;
    let entries = on_host(weft_initiator::discover(address, host)).unwrap();
    assert_eq!(
        entries[0].socket_addr(),
        Some(SocketAddr::from(([127, 0, 0, 2], nvme)))
    );

    // An agent that overlooked the data of the first release would start empty.
    drop(agent);
    fs::rename(root.join("home"), root.join("~")).unwrap();
    let mut agent = Agent::start(root, "etc/agent.toml");
    assert!(!agent.0.wait().unwrap().success());
    let log = fs::read_to_string(root.join("agent.log")).unwrap();
    assert_says!(log, format!("{}/~/weft holds data", root.display()));
    assert!(!root.join("home").exists());
}

#[test]
fn a_check_tells_an_invalid_file_from_an_unprepared_machine() {
    let folder = folder();
    let check = |lines: &str| {
        fs::write(
            folder.path().join("a.toml"),
            format!("name = 'n'\ndata_dir = '/x'\n{lines}"),
        )
        .unwrap();
        json_of(folder.path(), "config check a.toml")
    };
    let (is_valid, result) = check("[[drive]]\npath = 'absent.img'\n[[drive]]\npath = 'a.toml'");
    let warnings = result["warnings"].to_string();
    assert!(is_valid, "{result}");
    assert_says!(warnings, "absent.img: No such file");
    assert_says!(warnings, "needs at least 66 MiB");
    fs::write(folder.path().join("wrong"), "hidden").unwrap();
    let (is_valid, result) = check(
        "metrics_security = 'TLS'\n[fabric]\ntransport = 'Quic'\n[guests]\nsocket_directories = ['absent']\n\
         [join]\ntoken_file = 'wrong'\ncluster = ['127.0.0.1:7420']\nbootstrap_secret_file = 'wrong'\n\
         [encryption]\nkey_file = 'wrong'\nkey_command = ['cat key']\n\
         [[api.repository]]\nname = 'nas'\nlocation = 'absent/backups'\nkey_file = 'absent.key'",
    );
    assert!(
        is_valid && result["config"]["fabric"]["transport"] == "quic",
        "{result}"
    );
    let warnings = result["warnings"].as_array().unwrap().iter();
    let keys =
        Vec::from_iter(warnings.map(|warning| warning.as_str().unwrap().split([':', ' ']).next().unwrap()));
    assert_eq!(
        keys,
        [
            "guests.socket_directories",
            "join.token_file",
            "join.bootstrap_secret_file",
            "encryption.key_file",
            "encryption.key_command",
            "api.repository.key_file",
            "api.repository.location",
        ]
    );
    assert!(!result.to_string().contains("hidden"), "{result}");
    for (lines, hint) in [
        ("metrics_security = 'ssl'", "expected one of `auto`, `none`"),
        ("metrics_listen = '0.0.0.0:7420'", "the same port"),
        ("[[drive]]\npath = 'd'\n[[drive]]\npath = './d'", "listed twice"),
        ("rakc = 'r'", "did you mean `rack`"),
    ] {
        let (is_valid, result) = check(lines);
        assert!(!is_valid, "{result}");
        assert_says!(result["error"].as_str().unwrap(), hint);
    }
}
