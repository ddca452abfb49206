//! Tests in a network namespace of their own, where the guest reaches each agent at the address that the cluster states.
//!
//! Their scripts act on the agents by `ask` (`chaos/guest/cluster.sh`).

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use weft_chaos::guest;
use weft_node::config::{EngineConfig, FabricConfig};
use weft_node::local_cluster::{Agents, Options};

/// The tests that need the namespace.
pub(super) const TESTS: [&str; 5] = ["csi", "map", "paths", "proofs", "tls-keys"];

const INSIDE: &str = "WEFT_TEST_IN_NAMESPACE";

/// Executes this program again in a new namespace, unless it is in one.
pub(super) fn enter() -> anyhow::Result<()> {
    if std::env::var_os(INSIDE).is_some() {
        return Ok(());
    }
    let setup = r#"ip link set lo up && ip address add 192.0.2.254/24 dev lo && exec "$@""#;
    let error = Command::new("unshare")
        .args(["--net", "sh", "-c", setup, "sh"])
        .arg(std::env::current_exe()?)
        .args(std::env::args_os().skip(1))
        .env(INSIDE, "1")
        .exec();
    Err(error).context("run unshare")
}

/// Node `nN` will be at 192.0.2.N.
pub(super) fn agents(program: &Path, folder: &Path) -> Agents {
    let options = Options {
        program: program.to_owned(),
        keep: false,
        drives: 1,
        drive_bytes: 1 << 30,
        engine: EngineConfig::default(),
        fabric: FabricConfig::default(),
        first_address: None,
        namespaces: Vec::new(),
    };
    Agents::in_subnet(folder, options, [192, 0, 2])
}

pub(super) fn form(agents: &mut Agents, nodes: u32) -> anyhow::Result<()> {
    for _ in 0..nodes {
        agents.add()?;
    }
    agents.form(3)
}

fn execute(agents: &mut Agents, request: &str) -> anyhow::Result<String> {
    let index = |agents: &Agents, name| agents.index_of(name).with_context(|| format!("no node {name}"));
    match Vec::from_iter(request.split_whitespace())[..] {
        ["weft", ref arguments @ ..] => return agents.weft_ok(arguments),
        ["log", node] => {
            return Ok(std::fs::read_to_string(
                agents.list[index(agents, node)?].log_path(),
            )?);
        }
        ["credential"] => {
            let administrator = agents.identity().credentials().pop();
            return Ok(administrator.context("the cluster is open")?.to_pem());
        }
        ["owner", volume] => return Ok(agents.list[agents.owner(volume)?].config.name.clone()),
        ["served", volume] => agents.wait_until_served(volume)?,
        ["stop", node] => agents.terminate(&[index(agents, node)?])?,
        ["start", node] => agents.start(index(agents, node)?)?,
        ["restart"] => {
            let all = 0..agents.list.len();
            all.clone().try_for_each(|index| agents.kill(index))?;
            all.clone().try_for_each(|index| agents.start(index))?;
            agents.wait_for_drives(all.len())?;
        }
        // Without drives, so that it can be removed at once.
        ["join"] => {
            agents.set_drives(0);
            let index = agents.add()?;
            let address = agents.control_addresses().swap_remove(index);
            let join = |agents: &Agents| agents.weft_ok(&["join", "--agent", &address]).is_ok();
            agents.wait_until("an agent joins", join)?;
        }
        _ => bail!("unknown request"),
    }
    Ok(String::new())
}

fn reply(agents: &mut Agents, mut guest: TcpStream) -> anyhow::Result<()> {
    let mut request = String::new();
    BufReader::new(&guest).read_line(&mut request)?;
    let reply = match execute(agents, &request) {
        Ok(output) => format!("done\n{output}"),
        Err(error) => format!("failed: {}: {error:#}\n", request.trim()),
    };
    Ok(guest.write_all(reply.as_bytes())?)
}

/// Runs a script after `cluster.sh`, in a guest that has `program`, and serves its requests.
pub(super) fn run(script: &str, program: &Path, agents: &mut Agents) -> anyhow::Result<()> {
    let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("guest");
    let mut whole = tempfile::NamedTempFile::new()?;
    for part in ["cluster.sh", script] {
        whole.write_all(&std::fs::read(scripts.join(part))?)?;
    }
    let listener = TcpListener::bind("127.0.0.1:0")?;
    listener.set_nonblocking(true)?;
    let mut guest = guest::bound(&scripts.join("run"))
        .arg(whole.path())
        .arg(format!("ASK_PORT={}", listener.local_addr()?.port()))
        .arg(format!("WEFT_CLUSTER={}", agents.control_addresses().join(",")))
        .env("GUEST_PROGRAM", program)
        .spawn()?;
    loop {
        if let Some(status) = guest.try_wait()? {
            ensure!(status.success(), "guest script {script}: {status}");
            return Ok(());
        }
        match listener.accept() {
            Ok((stream, _)) => reply(agents, stream)?,
            Err(_) => std::thread::sleep(Duration::from_millis(50)),
        }
    }
}

fn run_with_three_nodes(script: &str, program: &Path) -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let mut agents = agents(program, folder.path());
    form(&mut agents, 3)?;
    run(script, program, &mut agents)
}

pub(super) fn paths(program: &Path) -> anyhow::Result<()> {
    run_with_three_nodes("paths.sh", program)
}

pub(super) fn proofs(program: &Path) -> anyhow::Result<()> {
    run_with_three_nodes("proofs.sh", program)
}
