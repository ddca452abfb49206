//! `chaos --cluster` against a cluster on loopback, with the test as its operator.

use std::io::{BufRead as _, BufReader, Lines};
use std::path::Path;
use std::process::{Child, ChildStderr, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value as Json;
use weft_node::local_cluster::{Agents, Options};

const CHAOS: &str = env!("CARGO_BIN_EXE_chaos");

/// Ends the run if the test fails first.
struct Run {
    child: Child,
    progress: Lines<BufReader<ChildStderr>>,
}

impl Run {
    fn start(address: &str, arguments: &[&str]) -> Self {
        let mut command = Command::new(CHAOS);
        command
            .args([
                "--cluster",
                address,
                "--json",
                "--pool",
                "small",
                "--duration",
                "5m",
            ])
            .args(arguments);
        let mut child = command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let progress = BufReader::new(child.stderr.take().unwrap()).lines();
        Self { child, progress }
    }

    /// Reads the run's progress up to a line with `text`, and returns that line.
    fn expect(&mut self, text: &str) -> String {
        let mut lines = self
            .progress
            .by_ref()
            .map(Result::unwrap)
            .inspect(|line| eprintln!("{line}"));
        lines
            .find(|line| line.contains(text))
            .unwrap_or_else(|| panic!("the run ended without saying `{text}`"))
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn volume_names(agents: &Agents) -> Vec<String> {
    let volumes = agents.weft_json(&["volume", "list"]).unwrap();
    let volumes = volumes.as_array().unwrap().iter();
    volumes
        .map(|volume| volume["info"]["name"].as_str().unwrap().to_owned())
        .collect()
}

fn new_agents(directory: &Path) -> Agents {
    let options = Options {
        program: CHAOS.into(),
        keep: false,
        drives: 1,
        drive_bytes: 512 << 20,
        engine: Default::default(),
        fabric: Default::default(),
        first_address: None,
        namespaces: Vec::new(),
    };
    Agents::new(directory, options).unwrap()
}

#[test]
fn a_cluster_that_requires_host_secrets_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let mut agents = new_agents(directory.path());
    agents.set_secure(true);
    agents.add().unwrap();
    agents.form(1).unwrap();
    agents
        .weft_ok(&["security", "set", "--require-host-secrets", "on"])
        .unwrap();
    let template = agents.command(&[]);
    let credentials = template
        .get_envs()
        .filter_map(|(name, value)| Some((name, value?)));
    let output = Command::new(CHAOS)
        .args(["--duration", "1s", "--cluster", &agents.control_addresses()[0]])
        .envs(credentials)
        .output()
        .unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{error}");
    assert!(error.contains("the hosts of weft-chaos have none"), "{error}");
    assert!(volume_names(&agents).is_empty());
}

#[test]
fn a_run_reports_the_operators_fault_and_deletes_only_its_own_volumes_when_interrupted() {
    let directory = tempfile::tempdir().unwrap();
    let mut agents = new_agents(directory.path());
    for _ in 0..4 {
        agents.add().unwrap();
    }
    agents.form(3).unwrap();
    agents
        .weft_ok(&["pool", "create", "small", "--ec", "2+1"])
        .unwrap();
    let other = "chaos-scratch-00000000-0";
    agents
        .weft_ok(&["volume", "create", other, "--size", "16MiB", "--pool", "small"])
        .unwrap();
    let address = agents.control_addresses().swap_remove(0);

    let mut too_large = Run::start(&address, &["--data", "1GiB"]);
    too_large.expect("use less --data");
    assert_eq!(too_large.child.wait().unwrap().code(), Some(1));
    assert_eq!(volume_names(&agents), [other]);

    let mut run = Run::start(&address, &["--data", "8MiB"]);
    run.expect("is healthy");
    let scratch = volume_names(&agents).pop().unwrap();
    let owner = agents.owner(&scratch).unwrap();
    agents
        .wait_until("the hosts read", |agents| {
            agents.metric(owner, "weft_volume_user_read_bytes_total", "") > Some(1e6)
        })
        .unwrap();
    agents.kill(owner).unwrap();
    run.expect(&format!("pause: hosts of {scratch}"));
    kill_process(Pid::from_child(&run.child), Signal::INT).unwrap();
    run.expect(&format!("deleted {scratch}"));
    let report: Json = serde_json::from_reader(run.child.stdout.take().unwrap()).unwrap();
    assert!(run.child.wait().unwrap().success(), "{report}");
    assert_eq!(report["data_bytes_verified"], 8 << 20);
    assert!(
        report["notes"].to_string().contains("have no secrets"),
        "{report}"
    );
    assert!(
        report["distributions"]["failover_ms"]["count"].as_u64() >= Some(1),
        "{report}"
    );
    assert_eq!(volume_names(&agents), [other]);
}
