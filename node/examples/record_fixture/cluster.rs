//! Records a cluster with two volumes, after overwrites, TRIM, compaction, a move and a takeover, killed under load.

use std::cell::{Cell, RefCell};
use std::fs;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures_util::future::try_join_all;
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use weft_block::{Device, Durability};
use weft_metadata::MetadataClient;
use weft_node::local_cluster::Agents;
use weft_proto::units::Lba;
use weft_state::{Command, Feature};

use crate::contents::{self, COMMAND_BYTES, Contents, HOSTNQN, Image, NODES};

/// Name, geometry, block size and MiB of each volume.
const VOLUMES: [(&str, &str, u32, u64); 2] = [("narrow", "2+1", 4096, 8), ("wide", "3+2", 512, 4)];

/// Writes in flight on each volume when the cluster is killed.
const QUEUE_DEPTH: u64 = 4;

/// Writes that are acknowledged under that load before the kill.
const WRITES_BEFORE_KILL: u32 = 60;

/// Empty log entries, so that the voters have cached their state in sled by the middle of the recording.
const PADDING_ENTRIES: u32 = 180;

/// Draws the commands, and numbers the writes.
struct Load {
    random: RefCell<SmallRng>,
    last_write: Cell<u32>,
}

impl Load {
    /// The blocks and the number of a write within `area`.
    fn draw(&self, image: &Image, area: Range<u64>) -> (Range<u64>, u32) {
        let mut random = self.random.borrow_mut();
        let longest = match random.random_bool(0.5) {
            true => 3,
            false => COMMAND_BYTES / u64::from(image.block_bytes),
        };
        let start = random.random_range(area.clone());
        let end = area.end.min(start + random.random_range(1..=longest));
        self.last_write.set(self.last_write.get() + 1);
        (start..end, self.last_write.get())
    }

    /// Overwrites and deallocates, one command at a time. The last eighth of the volume is never written.
    async fn churn(&self, image: &mut Image, device: &Device, commands: u32) -> anyhow::Result<()> {
        for command in 0..commands {
            let (blocks, write) = self.draw(image, 0..image.writes.len() as u64 / 8 * 7);
            let write = if command % 8 == 7 { 0 } else { write };
            image.write(device, blocks, write).await?;
        }
        Ok(())
    }

    /// Keeps one write in flight in `area`, and lists it as in doubt until it is acknowledged.
    async fn keep_writing(
        &self,
        image: &RefCell<Image>,
        device: &Device,
        area: Range<u64>,
    ) -> anyhow::Result<()> {
        loop {
            let (blocks, write) = self.draw(&image.borrow(), area.clone());
            let data = image.borrow().data(blocks.clone(), write).into();
            image.borrow_mut().in_doubt.push((blocks.clone(), write));
            device
                .write(Lba(blocks.start), &[data], Durability::Cached)
                .await?;
            let mut image = image.borrow_mut();
            image.in_doubt.retain(|(_, other)| *other != write);
            image.acknowledge(blocks, write);
        }
    }
}

/// Gives the trust list and the secrets one entry of each kind.
fn make_secure(agents: &Agents, directory: &Path) -> anyhow::Result<()> {
    let operator = directory.join("operator.pem").display().to_string();
    for command in [
        &["security", "enable"][..],
        &[
            "credential",
            "create",
            "csi",
            "--role=volume-operator",
            "--pool=default",
            "--out",
            &operator,
        ],
        &["token", "create", "--lifetime", "3650d"],
        &["security", "rotate"],
        &[
            "host",
            "secret",
            "generate",
            contents::HOST_WITH_SECRET,
            "--mutual",
        ],
    ] {
        agents.weft_ok(command)?;
    }
    Ok(())
}

/// Gives `image` a tree of snapshots, compression and limits, and puts a volume into the trash. Returns an encrypted clone.
async fn use_services(
    agents: &Agents,
    load: &Load,
    image: &mut Image,
    snapshots: &mut Vec<Image>,
) -> anyhow::Result<Image> {
    let run = |line: String| agents.weft_json(&line.split(' ').collect::<Vec<_>>());
    let attach = |name: String, like: &Image| {
        let attached = run(format!("volume attach {name} --host {HOSTNQN}"))?;
        let subnqn = attached["subnqn"].as_str().context("no subnqn")?.parse()?;
        anyhow::Ok(Image {
            name,
            subnqn,
            ..like.clone()
        })
    };
    let name = image.name.clone();
    for (snapshot, codec) in [("first", "zstd"), ("second", "lz4")] {
        run(format!("volume set {name} --compression {codec}"))?;
        run(format!("snapshot create {name} {snapshot}"))?;
        snapshots.push(attach(format!("{name}@{snapshot}"), image)?);
        load.churn(image, &contents::connect(agents, &image.subnqn).await?, 20)
            .await?;
    }
    run(format!("volume detach {name} --host {HOSTNQN}"))?;
    run(format!("snapshot revert {name} first"))?;
    *image = attach(name.clone(), &snapshots[0])?;
    run(format!("volume set {name} --max-iops 1000000 --weight 200"))?;
    run(format!("snapshot schedule set {name} --every 366d --keep 2"))?;
    run("pool set default --trash 366d".into())?;
    run("volume create deleted --size 1MiB --ec 2+1".into())?;
    run("volume delete deleted".into())?;
    let stays_a_clone = " --no-flatten";
    run(format!(
        "volume clone {name}@second clone --encrypt{stays_a_clone}"
    ))?;
    let mut clone = attach("clone".into(), &snapshots[1])?;
    let device = contents::connect(agents, &clone.subnqn).await?;
    load.churn(&mut clone, &device, 16).await?;
    Ok(clone)
}

/// Returns a copy of `snapshot` that shares its blocks through the pool's store.
fn share_blocks(agents: &Agents, snapshot: &Image) -> anyhow::Result<Image> {
    let run = |line: &str| agents.weft_json(&line.split(' ').collect::<Vec<_>>());
    run(&format!("volume clone {} copy", snapshot.name))?;
    run("volume flatten copy --wait")?;
    run("pool set default --dedup on")?;
    let status = run("dedup start --wait")?;
    ensure!(
        status[0]["shared_bytes"].as_u64() > Some(0),
        "nothing is shared: {status}"
    );
    let attached = run(&format!("volume attach copy --host {HOSTNQN}"))?;
    Ok(Image {
        name: "copy".to_owned(),
        subnqn: attached["subnqn"].as_str().context("no subnqn")?.parse()?,
        ..snapshot.clone()
    })
}

/// Leaves the drives, the data directories and `contents.json` in `directory`.
pub(crate) async fn record(weft: &Path, directory: &Path, subnet: [u8; 3]) -> anyhow::Result<()> {
    let mut agents = Agents::in_subnet(directory, contents::options(weft.to_owned()), subnet);
    let key_file = directory.join(contents::KEY_FILE);
    weft_security::files::write_private(&key_file, "f1".repeat(32).as_bytes())?;
    agents.set_key_file(&key_file);
    for _ in 0..NODES {
        agents.add()?;
    }
    agents.form(3)?;
    let client = MetadataClient::new(agents.control_addresses());
    for _ in 0..PADDING_ENTRIES {
        client.propose(Command::Batch(Vec::new())).await?;
    }
    let level = client.map().await?.level;
    make_secure(&agents, directory)?;
    if level.supports(Feature::HostProofs) {
        // The recording host keeps what it has, which is an address, when it gets its further volumes.
        agents.weft_ok(&[
            "volume",
            "create",
            "hosts",
            "--size",
            "1MiB",
            "--ec",
            "2+1",
            "--guarantee",
        ])?;
        for (host, options) in [
            (HOSTNQN, &["--from", "127.0.0.0/8"][..]),
            ("nqn.2026-11.org.example:issued", &[]),
            ("nqn.2026-11.org.example:declined", &["--no-authentication"]),
        ] {
            agents.weft_ok(
                &[
                    &["volume", "attach", "hosts", "--shared", "--host", host],
                    options,
                ]
                .concat(),
            )?;
        }
        agents.weft_ok(&["security", "set", "--private-metrics", "on"])?;
        crate::shares::create(&agents)?;
    }
    let load = Load {
        random: RefCell::new(SmallRng::seed_from_u64(1)),
        last_write: Cell::new(0),
    };
    let mut volumes = Vec::new();
    for (name, geometry, block_bytes, mib) in VOLUMES {
        let mut image = create(&agents, name, geometry, block_bytes, mib)?;
        let device = contents::connect(&agents, &image.subnqn).await?;
        let compacted = |agents: &Agents| {
            let counts =
                (0..NODES).filter_map(|node| agents.metric(node, "weft_volume_compacted_blocks_total", ""));
            counts.sum::<f64>()
        };
        let before = compacted(&agents);
        for round in 0.. {
            ensure!(round < 20, "volume {name} was never compacted");
            load.churn(&mut image, &device, 150).await?;
            tokio::time::sleep(Duration::from_secs(1)).await;
            if compacted(&agents) > before {
                break;
            }
        }
        println!("{name}: {} blocks compacted", compacted(&agents) - before);

        let owner = agents.owner(name)?;
        agents.kill(owner)?;
        load.churn(&mut image, &device, 30).await?;
        ensure!(agents.owner(name)? != owner, "volume {name} was not taken over");
        agents.start(owner)?;
        agents.wait_for_drives(NODES)?;
        let restarted = agents.list[owner].config.name.clone();
        agents.weft_ok(&["volume", "move", name, "--to", &restarted])?;
        load.churn(&mut image, &device, 30).await?;
        image.verify(&device).await?;
        volumes.push(RefCell::new(image));
    }
    let mut snapshots = Vec::new();
    let clone = use_services(&agents, &load, volumes[0].get_mut(), &mut snapshots).await?;
    volumes.push(RefCell::new(clone));
    volumes.push(RefCell::new(share_blocks(&agents, &snapshots[1])?));
    agents.weft_ok(&["snapshot", "hold", "narrow@first", "audit"])?;
    crate::replication::replicate(&agents, "wide").await?;
    kill_under_load(&mut agents, &load, &volumes).await?;

    for agent in &agents.list {
        let node = directory.join(&agent.config.name);
        // These two name paths of the recording machine.
        fs::remove_file(node.join("agent.toml"))?;
        fs::remove_file(node.join("agent.log"))?;
        // An archive cannot hold a socket.
        let _ = fs::remove_file(node.join("data/shares.sock"));
        // The cache of the state is named after the boot of the machine; the test names it after its own.
        let state = node.join("data/metadata/state");
        let boot = fs::read_dir(&state)?.next().context("no stored state")??;
        fs::rename(boot.path(), state.join("boot"))?;
    }
    let volumes = volumes.into_iter().map(RefCell::into_inner).collect();
    let contents = serde_json::to_vec(&Contents {
        subnet,
        volumes,
        snapshots,
    })?;
    Ok(fs::write(directory.join("contents.json"), contents)?)
}

fn create(agents: &Agents, name: &str, geometry: &str, block_bytes: u32, mib: u64) -> anyhow::Result<Image> {
    let (size, block) = (format!("{mib}MiB"), block_bytes.to_string());
    agents.weft_ok(&[
        "volume",
        "create",
        name,
        "--size",
        &size,
        "--ec",
        geometry,
        "--block-bytes",
        &block,
    ])?;
    let attached = agents.weft_json(&["volume", "attach", name, "--host", HOSTNQN])?;
    agents.wait_until_served(name)?;
    Ok(Image {
        name: name.to_owned(),
        subnqn: attached["subnqn"].as_str().context("no subnqn")?.parse()?,
        block_bytes,
        writes: vec![0; ((mib << 20) / u64::from(block_bytes)) as usize],
        in_doubt: Vec::new(),
    })
}

async fn kill_under_load(agents: &mut Agents, load: &Load, volumes: &[RefCell<Image>]) -> anyhow::Result<()> {
    let mut devices = Vec::new();
    for image in volumes {
        let subnqn = image.borrow().subnqn.clone();
        devices.push(contents::connect(agents, &subnqn).await?);
    }
    let writers = volumes.iter().zip(&devices).flat_map(|(image, device)| {
        let blocks = image.borrow().writes.len() as u64 / 8;
        (0..QUEUE_DEPTH).map(move |area| load.keep_writing(image, device, area * blocks..(area + 1) * blocks))
    });
    let enough = load.last_write.get() + WRITES_BEFORE_KILL;
    let kill = async {
        while load.last_write.get() < enough {
            tokio::task::yield_now().await;
        }
        (0..NODES).try_for_each(|node| agents.kill(node))
    };
    tokio::select! {
        failed = try_join_all(writers) => failed.map(drop),
        killed = kill => killed,
    }
}
