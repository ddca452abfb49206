//! A cluster of real agents and a plain NVMe/TCP host, for the black-box tests.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use tempfile::TempDir;
use weft_block::{BlockError, Device, Durability};
use weft_buffer::Bytes;
use weft_initiator::{ConnectOptions, HostIdentity, Multipath, MultipathOptions};
use weft_message::Part;
use weft_node::config::fabric::HandOver;
use weft_node::config::{EngineConfig, FabricConfig};
use weft_node::local_cluster::{Agent, Agents, Options};
use weft_proto::id::HostId;
use weft_proto::nqn::Nqn;
use weft_proto::units::{Lba, LbaRange};

pub(crate) const HOSTNQN: &str = "nqn.2014-08.org.nvmexpress:uuid:7e570000-0000-4000-8000-000000000001";

/// The host's I/O timeout. It is as long as any other wait in these tests, because seven agents may share two busy
/// cores.
pub(crate) const IO_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the `weft` under test: the absolute path in `WEFT_TEST_PROGRAM`, or else the binary that Cargo has built.
pub(crate) fn binary() -> PathBuf {
    std::env::var_os("WEFT_TEST_PROGRAM").map_or(env!("CARGO_BIN_EXE_weft").into(), PathBuf::from)
}

/// A temporary directory for one cluster. `WEFT_KEEP=1` keeps it, with the agents' logs, for debugging.
pub(crate) fn folder() -> TempDir {
    let mut folder = tempfile::tempdir().unwrap();
    if std::env::var_os("WEFT_KEEP").is_some() {
        eprintln!("kept: {}", folder.path().display());
        folder.disable_cleanup(true);
    }
    folder
}

/// Agents that have been started and belong to no cluster yet.
pub(crate) fn agents(folder: &Path, nodes: u32, drive_mib: u64) -> Agents {
    agents_with(folder, nodes, drive_mib, engine(), FabricConfig::default())
}

/// The engine limits of these tests.
pub(crate) fn engine() -> EngineConfig {
    EngineConfig {
        log_budget_mib: 8,
        ..EngineConfig::default()
    }
}

fn agents_with(
    folder: &Path,
    nodes: u32,
    drive_mib: u64,
    engine: EngineConfig,
    fabric: FabricConfig,
) -> Agents {
    let options = Options {
        program: binary(),
        keep: false,
        drives: 1,
        drive_bytes: drive_mib << 20,
        engine,
        fabric,
        first_address: None,
        namespaces: Vec::new(),
    };
    let mut agents = Agents::new(folder, options).unwrap();
    // For a run of all tests on secure clusters.
    agents.set_secure(std::env::var_os("WEFT_TEST_SECURE").is_some());
    // So every test has connections, fences and takeovers between agents with one data thread and with several.
    agents.set_data_threads(&[2, 1, 3]);
    agents.set_hand_overs(&[HandOver::Saturated, HandOver::Saturated, HandOver::Always]);
    for _ in 0..nodes {
        agents.add().unwrap();
    }
    agents
}

/// A cluster of `nodes` nodes with one drive each.
pub(crate) fn cluster(folder: &Path, nodes: u32, drive_mib: u64) -> Agents {
    let agents = agents(folder, nodes, drive_mib);
    agents.form(3).unwrap();
    agents
}

/// Like [`cluster`], but secure.
pub(crate) fn secure_cluster(folder: &Path, nodes: u32, drive_mib: u64) -> Agents {
    let mut agents = agents(folder, nodes, drive_mib);
    agents.set_secure(true);
    agents.form(3).unwrap();
    agents
}

/// A cluster whose associations with drives outlast a node that is stopped for a while.
pub(crate) fn cluster_with_long_keep_alive(folder: &Path, nodes: u32, drive_mib: u64) -> Agents {
    let fabric = FabricConfig {
        keep_alive_ms: 60_000,
        ..FabricConfig::default()
    };
    let agents = agents_with(folder, nodes, drive_mib, engine(), fabric);
    agents.form(3).unwrap();
    agents
}

/// A cluster with other engine limits.
pub(crate) fn cluster_with(folder: &Path, nodes: u32, drive_mib: u64, engine: EngineConfig) -> Agents {
    let agents = agents_with(folder, nodes, drive_mib, engine, FabricConfig::default());
    agents.form(3).unwrap();
    agents
}

/// Creates a 4+2 volume that the test's host may use, and waits until it is served.
pub(crate) fn volume(agents: &Agents, name: &str, size: &str) -> Nqn {
    volume_with(agents, name, size, "4+2")
}

/// Like [`volume`], with the given erasure code.
pub(crate) fn volume_with(agents: &Agents, name: &str, size: &str, ec: &str) -> Nqn {
    run_setup(
        agents,
        &[
            "volume",
            "create",
            name,
            "--size",
            size,
            "--ec",
            ec,
            "--if-not-exists",
        ],
    );
    let attached = run_setup(
        agents,
        &["volume", "attach", name, "--host", HOSTNQN, "--no-authentication"],
    );
    agents.wait_until_served(name).unwrap();
    attached["subnqn"].as_str().unwrap().parse().unwrap()
}

/// Runs an idempotent command and returns its JSON. Agents that are short of CPU may respond later than `weft` waits,
/// so the command is repeated while no leader is reachable.
fn run_setup(agents: &Agents, arguments: &[&str]) -> serde_json::Value {
    const UNREACHABLE: i32 = 5;
    let started = std::time::Instant::now();
    loop {
        let output = agents.weft(&[&["--json"], arguments].concat()).unwrap();
        if output.status.code() != Some(UNREACHABLE) || started.elapsed() > IO_TIMEOUT {
            assert!(output.status.success(), "weft {arguments:?}: {output:?}");
            return serde_json::from_slice(&output.stdout).unwrap();
        }
    }
}

/// Sum of a metric over all agents that respond.
pub(crate) fn metric(agents: &Agents, name: &str) -> f64 {
    (0..agents.list.len())
        .filter_map(|index| agents.metric(index, name, ""))
        .sum()
}

/// Runs a host's work on one thread, as a host has its own.
pub(crate) fn on_host<T>(work: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::LocalRuntime::new().unwrap();
    runtime.block_on(work)
}

/// Returns the leader's cluster map, if a leader replies.
pub(crate) fn cluster_map(agents: &Agents) -> Option<weft_state::ClusterMap> {
    on_host(async { agents.metadata_client().map().await.ok() })
}

/// Whether exactly `drives` drives are online.
pub(crate) fn online(agents: &Agents, drives: u32) -> bool {
    agents
        .weft_json(&["status"])
        .is_ok_and(|status| status["drives_online"] == drives)
}

/// Whether the agent of `node` has an incarnation that serves.
pub(crate) fn serves(agents: &Agents, node: &str) -> bool {
    agents
        .weft_json(&["node", "show", node])
        .is_ok_and(|shown| shown["live"]["incarnation"].is_string())
}

/// Asserts that no agent was fenced, unless one missed its heartbeats: a loaded machine may starve an agent for a
/// second, and fencing it is then correct.
pub(crate) fn expect_no_fencing(agents: &[Agent]) {
    let logs = agents
        .iter()
        .map(|agent| fs::read_to_string(agent.log_path()).unwrap());
    let logs = logs.collect::<String>();
    assert!(
        !logs.contains("coming back as a new incarnation") || logs.contains("\"silent\""),
        "{logs}"
    );
}

/// Connects to the volume by every path.
pub(crate) async fn connect(agents: &Agents, subnqn: &Nqn) -> Device {
    let addresses = agents.list.iter().map(|agent| agent.config.nvme_listen).collect();
    Rc::new(connect_by(addresses, subnqn).await)
}

/// Connects to the volume by these paths.
pub(crate) async fn connect_by(addresses: Vec<SocketAddr>, subnqn: &Nqn) -> Multipath {
    let options = MultipathOptions {
        retry_timeout: IO_TIMEOUT,
        ..MultipathOptions::new(path_options(addresses[0], subnqn), addresses, 1)
    };
    Multipath::connect(options).await.unwrap()
}

/// One path of the test's host to the volume.
pub(crate) fn path_options(address: SocketAddr, subnqn: &Nqn) -> ConnectOptions {
    let host = HostIdentity {
        hostnqn: HOSTNQN.parse().unwrap(),
        hostid: HostId([0x7e; 16]),
    };
    ConnectOptions::new(address, subnqn.clone(), host)
}

/// Size of one command of these tests, in blocks.
pub(crate) const CHUNK_BLOCKS: u64 = 32;

pub(crate) fn chunk_start(chunk: u64) -> Lba {
    Lba(chunk * CHUNK_BLOCKS)
}

/// The data that `round` writes to a chunk. It differs in every block, chunk and round, and is never all zeroes.
pub(crate) fn pattern(chunk: u64, round: u64) -> Bytes {
    // This crate is not optimised, and BLAKE3 is.
    let mut hasher = blake3::Hasher::new();
    hasher.update(&chunk.to_le_bytes()).update(&round.to_le_bytes());
    let mut bytes = vec![0; (CHUNK_BLOCKS * 4096) as usize];
    hasher.finalize_xof().fill(&mut bytes);
    bytes.into()
}

pub(crate) async fn write_chunk(device: &Device, chunk: u64, round: u64) -> Result<(), BlockError> {
    device
        .write(chunk_start(chunk), &[pattern(chunk, round)], Durability::Cached)
        .await
}

pub(crate) async fn expect_chunk(device: &Device, chunk: u64, round: u64) {
    let data = device
        .read(LbaRange {
            start: chunk_start(chunk),
            count: CHUNK_BLOCKS,
        })
        .await
        .unwrap();
    assert!(
        data == pattern(chunk, round),
        "chunk {chunk} is not what round {round} wrote"
    );
}

/// Runs a command line whose arguments have no spaces, and returns its JSON.
#[track_caller]
pub(crate) fn run(agents: &Agents, line: &str) -> serde_json::Value {
    agents.weft_json(&line.split(' ').collect::<Vec<_>>()).unwrap()
}

/// Asserts that such a command line exits with `code` and says `text`. Prefer [`expect_error`].
#[track_caller]
pub(crate) fn expect_refusal(agents: &Agents, line: &str, code: i32, text: &str) -> String {
    let output = agents.weft(&line.split(' ').collect::<Vec<_>>()).unwrap();
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(code), "{line}: {said}");
    weft_message::assert_says!(said, text);
    said
}

/// Returns the exit code of such a command line, and what it prints with `--json`.
pub(crate) fn outcome(agents: &Agents, line: &str) -> (Option<i32>, serde_json::Value) {
    let output = agents
        .weft(&Vec::from_iter(["--json"].into_iter().chain(line.split(' '))))
        .unwrap();
    let printed = serde_json::from_slice(&output.stdout);
    (
        output.status.code(),
        printed.unwrap_or_else(|error| panic!("{line}: {error}: {output:?}")),
    )
}

/// Asserts that such a command line exits with `code`, and that its error has each of the `facts`: the error's code, a value
/// as `name=v`, or an advised step or option, which may lack its last words.
#[track_caller]
pub(crate) fn expect_error(agents: &Agents, line: &str, code: i32, facts: &[&str]) {
    let (exit, error) = outcome(agents, line);
    assert_eq!(exit, Some(code), "{line}: {error}");
    let advice = serde_json::from_value::<Vec<Part>>(error["advice"].clone()).unwrap();
    let advice = advice.iter().filter(|part| !matches!(part, Part::Words(_)));
    let values = error["values"].as_object().unwrap().iter();
    let values = values.map(|(name, value)| format!("{name}={value}"));
    let found = values
        .chain(advice.map(Part::to_string))
        .chain([error["code"].to_string()]);
    let found = Vec::from_iter(found.map(|fact| fact.replace(['"', '`'], "") + " "));
    for fact in facts {
        assert!(
            found.iter().any(|found| found.starts_with(&format!("{fact} "))),
            "{line}: no {fact} in {error}"
        );
    }
}

/// Waits until each agent replies that it is in no cluster.
pub(crate) fn wait_for_new_agents(agents: &Agents) {
    for address in agents.control_addresses() {
        let is_new = |_: &Agents| {
            let mut status = std::process::Command::new(binary());
            let output = status
                .args(["--json", "--cluster", &address, "status"])
                .output()
                .unwrap();
            let error = serde_json::from_slice::<serde_json::Value>(&output.stdout).unwrap();
            error["code"] == "in_no_cluster" || error["code"] == "needs_bootstrap_secret"
        };
        agents.wait_until("the agent is in no cluster", is_new).unwrap();
    }
}

/// Lets the test's host use a volume or `VOLUME@SNAPSHOT`, without a proof and beside any other host.
#[track_caller]
pub(crate) fn attach(agents: &Agents, name: &str) -> Nqn {
    let attached = run(
        agents,
        &format!("volume attach {name} --host {HOSTNQN} --no-authentication --shared"),
    );
    attached["subnqn"].as_str().unwrap().parse().unwrap()
}

/// Changes the configuration file of an agent, for its next start.
pub(crate) fn rewrite_config(
    agents: &Agents,
    folder: &Path,
    index: usize,
    change: impl Fn(&mut weft_node::config::Config),
) {
    let mut config = agents.list[index].config.clone();
    change(&mut config);
    let file = folder.join(&config.name).join("agent.toml");
    fs::write(file, toml::to_string(&config).unwrap()).unwrap();
}

/// Writes a file of keys that only its owner can read.
pub(crate) fn write_keys(file: &Path, text: impl AsRef<[u8]>) {
    weft_security::files::write_private(file, text.as_ref()).unwrap();
}

/// Returns what the cluster has stored about a volume.
pub(crate) fn stored_volume(agents: &Agents, name: &str) -> weft_state::map::Volume {
    cluster_map(agents).unwrap().volume_named(name).unwrap().clone()
}
