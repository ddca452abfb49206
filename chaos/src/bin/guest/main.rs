//! The tests with Linux guests in QEMU. Run them with `chaos/guest/test`, or `guest PATH-OF-WEFT`.
//!
//! - `multipath`: the Linux kernel's own multipath, with the owner stopped during writes. The writes that are left in the
//!   owner's sockets never land.
//! - `boot`: an operating system that boots from a volume, by UEFI and by BIOS.
//! - `standstill`: a guest's drive whose volume stalls for longer than Linux's I/O timeout.
//! - `drives`: volumes as NVMe drives of a guest, through emulated controllers: four at once, resets, fio with verify while
//!   a storage node is killed, mkfs.ext4, and a second boot that finds all data.
//! - `nvmet`: the Linux kernel's nvmet as an external drive. Without reservations it is refused by name. With reservations
//!   it completes a 4+2 that five nodes cannot hold, is used again after it has lost its reservations, and serves its shards
//!   while two nodes are down.
//! - `secrets`, `nvmet-secrets`: DH-HMAC-CHAP with Linux as the host, and as an external target.
//! - `follow`: a volume that follows its guest: hot-plug, resize, move.
//! - `host`: the Linux kernel as a host: discovery, connect, `nvme list`, `nvme id-ctrl`, fio with verify, mkfs.ext4,
//!   write, disconnect, reconnect, fsck, compare.
//! - `tls`: the Linux kernel as a host with a right, a wrong and no pre-shared key.
//! - `tls-keys`: the printed commands, `weft volume mount` and the manual's rotation, through restarts of the agents.
//! - `paths`: the paths of `weft volume mount` while nodes come and go.
//! - `proofs`: hosts get a secret or an address under I/O, connect by the printed lines, and reconnect as after a reboot.
//! - `power`: a server with systemd that mounts its own volumes is shut down, and loses its power.
//! - `adapter`, `migration`: guests of `weft adapter` under fio with verify, through faults, an upgrade and a live
//!   migration.
//! - `ocfs2`: two guests share a file system, and fence each other with reservations.
//! - `csi`: the node service of the CSI driver connects a volume with the kernel's NVMe/TCP host.
//! - `iscsi`: agents in a guest use LUNs of LIO: reservations, an outage in mid-write, a new session and a forced move.
//! - `zns`, `null-blk`: agents in a guest use zoned drives through a restart, a rebuild, `weft recover` and an erasure.
//! - `rdma`: agents in a guest serve Linux's host over Soft-RoCE while an owner is killed, and use nvmet-rdma as a drive.
//! - `rdma-loss`: two agents keep their association, and complete each write in time, while their link drops packets.
//! - `debian`: the package is installed as the manual says, on several kinds of NVMe drive, which are reset, pulled and reordered.
//! - `apparmor`: libvirt on Debian 12 starts a confined domain on its own socket, to which the profile of another domain has no right.
//! - `protection`, `frozen-queue`: an agent in a guest has a drive with protection information, and a drive that hangs.
//! - `local-host`: Linux writes from huge pages to an agent on the same kernel.
//! - `digests`: Linux writes with digests from a buffer that changes meanwhile.
//! - `smart`: an agent in a guest reports the SMART data of an NVMe drive.
//!
//! `guest PATH-OF-WEFT NAME…` runs only the named tests. `GUEST_KERNEL=6.1` or `6.12` selects an older kernel.

mod adapter;
mod apparmor;
mod authentication;
mod beside;
mod boot;
mod csi;
mod debian;
mod drive_faults;
mod follow;
mod iscsi;
mod map;
mod network;
mod nvme;
mod ocfs2;
mod power;
mod rdma;
mod rdma_loss;
mod smart;
mod tls;
mod zoned;

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use weft_block::{Device, Durability};
use weft_buffer::Bytes;
use weft_chaos::guest::{self, Drives, Nvmet};
use weft_initiator::{ConnectOptions, HostIdentity, Multipath, MultipathOptions};
use weft_node::config::{EngineConfig, FabricConfig};
use weft_node::local_cluster::{Agents, Options};
use weft_proto::id::HostId;
use weft_proto::nqn::Nqn;
use weft_proto::units::{Lba, LbaRange};

/// The guest's host NQN, as `chaos/guest/init` writes it.
const GUEST_HOSTNQN: &str = "nqn.2014-08.org.nvmexpress:uuid:6b1f2c3d-0000-4000-8000-000000000001";

/// A test, which takes the path of the `weft` binary.
type Test = fn(&Path) -> anyhow::Result<()>;

/// The name, title and function of each test. The longest tests come first, so that none is left to run alone at the end.
const TESTS: [(&str, &str, Test); 31] = [
    ("apparmor", "libvirt's domains under AppArmor", apparmor::test),
    ("debian", "the package on Debian 12", debian::test),
    ("zns", "ZNS drives with zones of a real size", zoned::zns),
    ("null-blk", "small zones that fill up", zoned::null_blk),
    ("rdma", "NVMe over Soft-RoCE", rdma::test),
    ("rdma-loss", "Soft-RoCE over a lossy link", rdma_loss::test),
    ("power", "mounts through a shutdown and a power cut", power::test),
    (
        "tls-keys",
        "TLS through restarts, a rotation and used-up keys",
        tls::keys,
    ),
    ("iscsi", "iSCSI LUNs as drives", iscsi::test),
    ("paths", "paths that follow the cluster", network::paths),
    ("proofs", "hosts that prove who they are", network::proofs),
    (
        "multipath",
        "the Linux kernel with several paths, owners stopped and resumed",
        linux_fails_over,
    ),
    ("boot", "an operating system that boots from a volume", boot::test),
    (
        "standstill",
        "a drive whose volume stands still",
        volume_stands_still,
    ),
    (
        "adapter",
        "a guest that outlives its agent",
        adapter::outlives_its_agent,
    ),
    ("migration", "a guest that migrates under load", adapter::migrates),
    ("map", "two guests that map one volume", map::test),
    ("ocfs2", "two guests on one volume", ocfs2::test),
    ("csi", "the CSI driver with the kernel's multipath", csi::test),
    ("drives", "volumes as drives of a guest", volumes_are_drives),
    ("nvmet", "nvmet as a third-party drive", nvmet_is_a_drive),
    (
        "secrets",
        "the Linux kernel authenticates as a host",
        authentication::linux_host,
    ),
    (
        "nvmet-secrets",
        "agents authenticate to nvmet",
        authentication::nvmet_target,
    ),
    ("follow", "a volume that follows its guest", follow::test),
    ("host", "the Linux kernel as a host", linux_is_a_host),
    ("digests", "a writer that changes its buffer", buffers_change),
    ("tls", "the Linux kernel as a host with TLS", tls::test),
    (
        "protection",
        "a drive with protection information",
        drive_faults::protection,
    ),
    (
        "frozen-queue",
        "a drive that hangs beside a healthy drive",
        drive_faults::hang,
    ),
    (
        "local-host",
        "a host on its agent's kernel",
        drive_faults::local_host,
    ),
    ("smart", "an agent reads a drive's SMART data", smart::test),
];

/// These tests run only if they are named. Their agents share emulated CPUs, where unoptimised builds miss their
/// heartbeats.
const NEED_OPTIMISED_BINARY: [&str; 4] = ["rdma", "rdma-loss", "debian", "apparmor"];

fn main() -> anyhow::Result<()> {
    let mut arguments = std::env::args_os().skip(1);
    let program = arguments
        .next()
        .map(PathBuf::from)
        .context("usage: guest PATH-OF-WEFT [TEST…]")?;
    let wanted: Vec<_> = arguments.collect();
    ensure!(
        wanted
            .iter()
            .all(|wanted| TESTS.iter().any(|(name, ..)| wanted == name)),
        "the tests are {}",
        TESTS.map(|(name, ..)| name).join(", ")
    );
    let kernel = guest::prepare()?;
    let mut tests = TESTS.to_vec();
    if wanted.is_empty() {
        tests.retain(|(name, ..)| !NEED_OPTIMISED_BINARY.contains(name));
    } else {
        tests.retain(|(name, ..)| wanted.iter().any(|wanted| wanted == name));
    }
    if let [(name, title, test)] = tests[..] {
        if network::TESTS.contains(&name) {
            network::enter()?;
        }
        let began = Instant::now();
        test(&program).context(title)?;
        println!("passed: {title}, Linux {kernel}, {} s", began.elapsed().as_secs());
        return Ok(());
    }
    let names: Vec<_> = tests.iter().map(|(name, ..)| *name).collect();
    let failed = beside::run(&program, &names)?;
    println!("{} passed, {} failed", names.len() - failed.len(), failed.len());
    ensure!(failed.is_empty(), "failed: {}", failed.join(", "));
    Ok(())
}

fn cluster(program: &Path, folder: &Path, nodes: u32) -> anyhow::Result<Agents> {
    cluster_with(program, folder, nodes, FabricConfig::default())
}

fn cluster_with(program: &Path, folder: &Path, nodes: u32, fabric: FabricConfig) -> anyhow::Result<Agents> {
    let mut agents = Agents::new(
        folder,
        Options {
            program: program.to_owned(),
            keep: false,
            drives: 1,
            drive_bytes: 1 << 30,
            engine: EngineConfig::default(),
            fabric,
            first_address: Some(Ipv4Addr::LOCALHOST),
            namespaces: Vec::new(),
        },
    )?;
    for _ in 0..nodes {
        agents.add()?;
    }
    agents.form(3)?;
    Ok(agents)
}

fn linux_is_a_host(program: &Path) -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let agents = cluster(program, folder.path(), 6)?;
    let subnqn = create_disk(&agents, "256MiB")?;
    let config = &agents.list[0].config;
    guest::run(
        "host.sh",
        &[
            ("SUBNQN", &subnqn),
            ("PORT", &config.nvme_listen.port().to_string()),
            ("DISCOVERY_PORT", &config.discovery_listen.port().to_string()),
        ],
    )
}

fn buffers_change(program: &Path) -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let agents = cluster(program, folder.path(), 6)?;
    let subnqn = create_disk(&agents, "64MiB")?;
    let port = agents.list[0].config.nvme_listen.port().to_string();
    guest::run("digests.sh", &[("SUBNQN", &subnqn), ("PORT", &port)])
}

fn nvmet_is_a_drive(program: &Path) -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let mut agents = cluster(program, folder.path(), 5)?;
    let nsid = "1";

    let without = Nvmet::boot(768, false)?;
    let address = format!("127.0.0.1:{}", without.port);
    let add = [
        "drive",
        "add",
        "--nvme-tcp",
        &address,
        "--subnqn",
        without.subnqn,
        "--nsid",
        nsid,
        "--force",
    ];
    let refused = agents.weft(&add)?;
    let sentence = String::from_utf8_lossy(&refused.stderr).into_owned();
    ensure!(
        refused.status.code() == Some(4)
            && sentence.contains("does not support reservations")
            && sentence.contains(&address),
        "a target without reservations has to be refused by name: {} {sentence}",
        refused.status
    );
    println!("refused, as it must be: {}", sentence.trim());
    without.stop()?;

    let nvmet = Nvmet::boot(768, true)?;
    let address = format!("127.0.0.1:{}", nvmet.port);
    agents.weft_ok(&[
        "drive",
        "add",
        "--nvme-tcp",
        &address,
        "--subnqn",
        nvmet.subnqn,
        "--nsid",
        nsid,
    ])?;
    agents.wait_for_drives(6)?;
    let subnqn: Nqn = create_disk(&agents, "256MiB")?.parse()?;

    let addresses = agents
        .list
        .iter()
        .map(|agent| agent.config.nvme_listen)
        .collect::<Vec<_>>();
    let runtime = tokio::runtime::LocalRuntime::new()?;
    let host = HostIdentity {
        hostnqn: GUEST_HOSTNQN.parse()?,
        hostid: HostId([0x5a; 16]),
    };
    let connect = ConnectOptions::new(addresses[0], subnqn, host);
    runtime.block_on(async {
        let device: Device = Rc::new(Multipath::connect(MultipathOptions::new(connect, addresses, 1)).await?);
        for chunk in 0..CHUNKS {
            device
                .write(chunk_start(chunk), &[chunk_bytes(chunk)], Durability::Cached)
                .await?;
        }
        compare(&device).await?;
        let drives = agents.weft_json(&["drive", "list"])?;
        println!("drives: {drives}");
        nvmet.forget()?;
        agents.wait_until("it is not trusted", |agents| {
            all_agents_say(agents, "forgot its reservation")
        })?;
        agents.wait_until("it is trusted again", |agents| {
            all_agents_say(agents, "registered")
        })?;
        // That leaves four of a full stripe's six shards, so reads need the shard on the external drive.
        for node in [3, 4] {
            agents.kill(node)?;
        }
        compare(&device).await?;
        for node in [3, 4] {
            agents.start(node)?;
        }
        anyhow::Ok(())
    })?;
    agents.wait_for_drives(6)?;
    let status = agents.weft_json(&["status"])?;
    ensure!(
        status["pools"][0]["domains"] == 6,
        "the third-party box is no failure domain of its own: {status}"
    );
    nvmet.stop()
}

/// Whether every agent reports `standing` for the sixth drive, which is the external drive.
fn all_agents_say(agents: &Agents, standing: &str) -> bool {
    agents.list.iter().all(|agent| {
        let shown = agents.weft_json(&["node", "show", &agent.config.name]);
        shown.is_ok_and(|shown| shown["live"]["drives"]["d6"]["standing"] == standing)
    })
}

/// How often the owner is stopped.
const ROUNDS: usize = 3;

fn linux_fails_over(program: &Path) -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let agents = cluster(program, folder.path(), 7)?;
    let subnqn = create_disk(&agents, "64MiB")?;
    let ports = agents
        .list
        .iter()
        .map(|agent| Ok(guest::relay(agent.config.nvme_listen)?.to_string()))
        .collect::<anyhow::Result<Vec<_>>>()?
        .join(" ");
    let rounds = ROUNDS.to_string();
    let variables = [
        ("SUBNQN", subnqn.as_str()),
        ("PORTS", &ports),
        ("ROUNDS", &rounds),
    ];
    let mut stopped = None;
    guest::run_with_drives("multipath.sh", &variables, &Drives::default(), |line| {
        if line.starts_with("guest: writing") {
            let owner = agents.owner("disk")?;
            let written = |agents: &Agents| agents.metric(owner, "weft_volume_user_bytes_total", "");
            let before = written(&agents);
            agents.wait_until("the writes are under way", |agents| written(agents) > before)?;
            println!("the owner, {}, is stopped", agents.list[owner].config.name);
            agents.pause(owner)?;
            stopped = Some(owner);
        } else if line.starts_with("guest: overwritten") {
            let owner = stopped.take().context("nobody was stopped")?;
            println!("and resumed");
            agents.resume(owner)?;
        }
        Ok(())
    })?;
    agents.wait_for_drives(7)
}

/// The number of volumes that the guest of the test `drives` gets as drives.
const DRIVES: usize = 4;

/// The index of the drive whose doorbells are mapped.
const MAPPED: usize = 3;

fn volumes_are_drives(program: &Path) -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let mut agents = cluster(program, folder.path(), 7)?;
    let mut sockets = Vec::new();
    for number in 0..DRIVES {
        let name = format!("disk{number}");
        agents.weft_ok(&["volume", "create", &name, "--size", "128MiB", "--ec", "4+2"])?;
        // One drive has its doorbells in a page that QEMU maps. It gets its own agent, which should see no doorbell writes.
        let (agent, doorbells): (_, &[_]) = match number {
            MAPPED => (1, &["--map-doorbells"]),
            _ => (0, &[]),
        };
        sockets.push(attach_guest_with(
            &agents,
            folder.path(),
            &name,
            agent,
            doorbells,
        )?);
    }
    let serial = serial(&agents, "disk0")?;
    let options = vm_options(&agents, &sockets)?;
    let attached = Drives {
        options: &options,
        more: &[],
        firmware: None,
    };
    let drives = DRIVES.to_string();
    let variables = |boot| {
        [
            ("DRIVES", drives.as_str()),
            ("SERIAL", serial.as_str()),
            ("BOOT", boot),
        ]
    };
    let killed = agents.list.len() - 1;
    guest::run_with_drives("vfio.sh", &variables("1"), &attached, |line| {
        if line == "guest: writing" {
            println!("a storage node is killed");
            agents.kill(killed)?;
        }
        Ok(())
    })?;
    let trapped = |agent| {
        let trapped = agents.metric(agent, "weft_target_doorbells_trapped_total", "");
        trapped.context("an agent's metrics")
    };
    let (by_message, mapped) = (trapped(0)?, trapped(1)?);
    println!(
        "doorbells that trapped: {by_message} of three drives, {mapped} of the one whose doorbells are mapped"
    );
    // QEMU briefly removes the mapping on a line interrupt, which happens before the driver has set up its vectors.
    ensure!(
        mapped < 100.0,
        "mapped doorbells trap: {mapped} of a thousand commands"
    );
    agents.start(killed)?;
    guest::run_with_drives("vfio.sh", &variables("2"), &attached, |_| Ok(()))?;
    let path = sockets[0].display().to_string();
    agents.weft_ok(&["volume", "detach", "disk0", "--vfio-user", &path])?;
    ensure!(!sockets[0].exists(), "a detached volume leaves no socket");
    Ok(())
}

/// How long the servers stay paused after the guest's first reset. So many are paused that the volume cannot be read. The
/// guest's commands time out after two seconds.
const STANDSTILL: Duration = Duration::from_secs(30);

fn volume_stands_still(program: &Path) -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let agents = cluster(program, folder.path(), 7)?;
    agents.weft_ok(&["volume", "create", "disk", "--size", "64MiB", "--ec", "4+2"])?;
    let socket = attach_guest(&agents, folder.path(), "disk", 0)?;
    let options = vm_options(&agents, &[socket])?;
    let attached = Drives {
        options: &options,
        more: &[],
        firmware: None,
    };
    // The voters keep running, and so does the guest's agent, to which QEMU would not reconnect.
    let mut others = 3..7;
    guest::run_with_drives("standstill.sh", &[], &attached, |line| match line {
        "guest: standing still" => others.clone().try_for_each(|other| agents.pause(other)),
        "guest: was reset" => {
            std::thread::sleep(STANDSTILL);
            others.try_for_each(|other| agents.resume(other))
        }
        _ => Ok(()),
    })
}

/// Creates the volume `disk`, attaches it to the guest as a host, and waits until it is served. Returns the subsystem NQN.
fn create_disk(agents: &Agents, size: &str) -> anyhow::Result<String> {
    agents.weft_ok(&["volume", "create", "disk", "--size", size, "--ec", "4+2"])?;
    attach_host(agents, "disk")
}

/// Attaches a volume to the guest as a host, and waits until it is served. Returns the subsystem NQN.
fn attach_host(agents: &Agents, volume: &str) -> anyhow::Result<String> {
    let attached = agents.weft_json(&["volume", "attach", volume, "--host", GUEST_HOSTNQN])?;
    let subnqn = attached["subnqn"]
        .as_str()
        .context("attach prints the subsystem")?;
    agents.wait_until_served(volume)?;
    Ok(subnqn.to_owned())
}

/// Attaches a volume to a guest by vfio-user at an agent, and waits until it is served. Returns the socket's path.
fn attach_guest(agents: &Agents, folder: &Path, volume: &str, agent: usize) -> anyhow::Result<PathBuf> {
    attach_guest_with(agents, folder, volume, agent, &[])
}

/// Like `attach_guest`, with further options of `weft volume attach`.
fn attach_guest_with(
    agents: &Agents,
    folder: &Path,
    volume: &str,
    agent: usize,
    options: &[&str],
) -> anyhow::Result<PathBuf> {
    let socket = folder.join(format!("{volume}-{agent}.sock"));
    let path = socket.display().to_string();
    let control = &agents.control_addresses()[agent];
    let attach = [
        "volume",
        "attach",
        volume,
        "--vfio-user",
        &path,
        "--agent",
        control,
    ];
    let attached = agents.weft_json(&[&attach, options].concat())?;
    ensure!(
        attached["qemu"].to_string().contains("vfio-user-pci"),
        "attach prints the options of QEMU: {attached}"
    );
    agents.wait_until_served(volume)?;
    Ok(socket)
}

/// Returns the QEMU options for a guest with these drives, as `weft vm qemu` prints them.
fn vm_options(agents: &Agents, sockets: &[PathBuf]) -> anyhow::Result<String> {
    let paths: Vec<_> = sockets.iter().map(|path| path.display().to_string()).collect();
    let mut arguments = vec!["vm", "qemu", "--memory-mib", "1536"];
    arguments.extend(paths.iter().map(String::as_str));
    agents.weft_ok(&arguments)
}

/// The serial number that a volume's controllers show.
fn serial(agents: &Agents, volume: &str) -> anyhow::Result<String> {
    let shown = agents.weft_json(&["volume", "show", volume])?;
    let uuid = shown["info"]["uuid"].as_str().context("a volume has a uuid")?;
    Ok(uuid.replace('-', "").chars().take(20).collect())
}

const CHUNKS: u64 = 256;
const CHUNK_BLOCKS: u64 = 16;

fn chunk_start(chunk: u64) -> Lba {
    Lba(chunk * CHUNK_BLOCKS)
}

fn chunk_bytes(chunk: u64) -> Bytes {
    let byte = |index: u64| (index.wrapping_mul(2_654_435_761).wrapping_add(chunk * 97) >> 7) as u8;
    (0..CHUNK_BLOCKS * 4096).map(byte).collect::<Vec<u8>>().into()
}

async fn compare(device: &Device) -> anyhow::Result<()> {
    for chunk in 0..CHUNKS {
        let data = device
            .read(LbaRange {
                start: chunk_start(chunk),
                count: CHUNK_BLOCKS,
            })
            .await?;
        ensure!(data == chunk_bytes(chunk), "chunk {chunk} differs");
    }
    Ok(())
}

/// Returns the configuration of an agent inside a guest, as a `printf` format. `drives` must be such a format too.
fn agent_config(name: &str, address: &str, drives: &str) -> String {
    let ports = [
        ("control", 7420),
        ("nvme", 4420),
        ("discovery", 8009),
        ("metrics", 9420),
    ];
    let listeners = ports
        .map(|(key, port)| format!(r#"{key}_listen = "{address}:{port}"\n"#))
        .concat();
    format!(
        r#"name = "{name}"\ndata_dir = "/tmp/{name}"\n{listeners}{drives}[fabric]\npolling_us = 0\nkeep_alive_ms = 10000\n"#
    )
}

/// Runs a command, which must print `text`.
fn expect(guest: &mut guest::Shell, command: &str, text: &str) -> anyhow::Result<()> {
    let said = guest.run(command)?;
    ensure!(said.contains(text), "{command}: {said}");
    Ok(())
}
