//! `weft demo`: a whole cluster under failures, on one machine, with real processes and real sockets.
//!
//! A cluster of agents on loopback addresses, a 4+2 volume, and a plain NVMe/TCP host with multipath that reaches
//! data only through sockets. While its reads and writes are outstanding a storage node and then the owner get
//! SIGKILL; the volume moves; a node is added; a snapshot is cloned; a tiered volume is written; all agents are killed at once and restarted. Then a node is lost
//! for good and rebuilt, and m more are lost. Every byte is compared.

mod clone;
mod host;
mod input;
mod load;
mod loss;
mod report;
mod scrape;
mod tiers;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use futures_util::future::join_all;
use indicatif::{ProgressBar, ProgressStyle};
use weft_cli::{DemoArgs, Exit, print_all};
use weft_client::{Client, VolumeSpec, view};
use weft_common::signals::{Interrupted, Signals};
use weft_metadata::MetadataClient;
use weft_proto::units::Lba;
use weft_state::ClusterMap;
use weft_state::map::{DriveHome, Phase, Volume};

use crate::config::EngineConfig;
use crate::local_cluster::{Agents, Options};
use host::Host;
use input::Input;
use load::{Load, Probe};
use report::Report;
use scrape::Samples;

/// Number of Raft voters in the metadata service: enough to lose m of them.
const VOTERS: u32 = 5;

/// The volume's name.
const VOLUME: &str = "demo";

/// Timeout of each step. It is generous, because a slow machine is not a failure.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// Timeout of a host command, including its retries.
const COMMAND_TIMEOUT: Duration = STEP_TIMEOUT;

/// Time to wait for outstanding commands, which may be stuck, before reporting a failure.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

/// Blocks at the volume's end that only probes use.
const PROBE_BLOCKS: u64 = 4;

/// Runs the demo; prints a summary, or one JSON line. Returns the exit code.
pub(crate) async fn run(args: DemoArgs, json: bool) -> u8 {
    let began = Instant::now();
    let mut report = Report {
        optimised: !cfg!(debug_assertions),
        ..Report::default()
    };
    let outcome = demo(&args, &mut report, json).await;
    report.seconds = began.elapsed().as_secs_f64();
    if let Err(error) = &outcome {
        report.error = Some(format!("{error:#}"));
    }
    if json {
        print_all(&format!(
            "{}\n",
            serde_json::to_string(&report).unwrap_or_else(|error| format!("{{\"error\":\"{error}\"}}"))
        ));
    } else if report.nodes > 0 {
        print_all(&format!("\n{}\n", report.summary()));
    }
    match outcome {
        Ok(()) => {
            eprintln!("verified: every byte came back");
            Exit::Success.code()
        }
        Err(error) => {
            eprintln!("weft demo: {error:#}");
            Exit::Failed.code()
        }
    }
}

/// The state that all steps share.
struct Demo<'a> {
    agents: Agents,
    client: Client,
    /// For the drives' usage and the volume's health, which are polled.
    metadata: MetadataClient,
    host: Host,
    load: Rc<Load>,
    bar: ProgressBar,
    report: &'a mut Report,
    probe_block: u64,
}

async fn demo(args: &DemoArgs, report: &mut Report, json: bool) -> anyhow::Result<()> {
    let path = match &args.input {
        Some(path) => path.clone(),
        None => Input::default_path()?,
    };
    let input = Input::open(&path)?;
    report.input = path.display().to_string();
    report.input_bytes = input.bytes();
    let raw = u64::from(args.nodes * args.drives) * args.drive_size;
    ensure!(
        input.bytes() * 3 < raw,
        "an input of {} bytes does not fit on {} drives of {} bytes with 4+2 parity and room for recovery; \
         increase --drive-size",
        input.bytes(),
        args.nodes * args.drives,
        args.drive_size
    );
    // From here on a signal is handled, so that the demo's files and processes are cleaned up.
    let mut signals = Signals::listen()?;
    let directory = match &args.dir {
        Some(path) => {
            let mut found = std::fs::read_dir(path).into_iter().flatten();
            ensure!(
                found.next().is_none(),
                "--dir {} is not empty and may hold an earlier cluster; use a new or empty directory",
                path.display()
            );
            Directory::Given(path.clone())
        }
        None => Directory::Temporary(
            tempfile::Builder::new()
                .prefix("weft-demo-")
                .tempdir()
                .context("create a temporary directory")?,
        ),
    };
    let options = Options {
        program: std::env::current_exe().context("find the weft binary")?,
        keep: args.keep,
        drives: args.drives,
        drive_bytes: args.drive_size,
        engine: EngineConfig::default(),
        fabric: Default::default(),
        first_address: None,
        namespaces: Vec::new(),
    };
    let mut agents = Agents::new(directory.path(), options)?;
    agents.add_drive_directory(&std::path::absolute(directory.path())?);
    say(
        json,
        &format!(
            "{} nodes with {} drives each in {}",
            args.nodes,
            args.drives,
            directory.path().display()
        ),
    );
    for _ in 0..args.nodes {
        agents.add()?;
    }
    agents.set_secure(true);
    let begin = async {
        // Blocking is harmless here, because no other task has started.
        agents.form(VOTERS)?;
        let client = Client::new(agents.control_addresses())?.with_identity(agents.identity());
        let volume = create_volume(&client, input.bytes()).await?;
        let host = Host::connect(&client, &volume, &agents).await?;
        Ok((client, host))
    };
    let (client, host) = signals
        .interrupt(begin)
        .await
        .map_err(|error| explain(&mut agents, error))?;
    let probe_block = load::span_bytes(input.bytes()) / 4096;
    let bar = progress_bar(input.bytes(), json);
    let load = Load::new(host.device(), input);
    let tasks = load.start();
    let mut demo = Demo {
        metadata: agents.metadata_client().with_deadline(STEP_TIMEOUT),
        agents,
        client,
        host,
        load,
        bar,
        report,
        probe_block,
    };
    let outcome = signals.interrupt(demo.run_steps(json, args.keep)).await;
    demo.load.stop();
    let drain_timeout = match &outcome {
        Ok(()) => COMMAND_TIMEOUT,
        Err(error) if error.is::<Interrupted>() => Duration::ZERO,
        Err(_) => DRAIN_TIMEOUT,
    };
    let _ = tokio::time::timeout(drain_timeout, join_all(tasks)).await;
    demo.report.io_errors = demo.load.io_errors.get();
    demo.report.host_retries += demo.host.retries();
    demo.bar.finish_and_clear();
    outcome.map_err(|error| explain(&mut demo.agents, error))?;
    if args.keep {
        print_keep(&demo, directory.keep()).await?;
        demo.agents.release();
    }
    Ok(())
}

impl Demo<'_> {
    /// Runs the steps in order.
    async fn run_steps(&mut self, json: bool, keep: bool) -> anyhow::Result<()> {
        self.load.write_up_to(10).await;
        self.check()?;

        say(json, "kill a storage node with reads and writes outstanding");
        self.load.allow_up_to(30);
        let storage = self.storage_node().await?;
        self.kill_under_load(storage)?;
        self.load.write_up_to(30).await;
        self.check()?;
        self.agents.start(storage)?;
        self.wait_until_up(storage).await?;

        say(json, "kill the owner with reads and writes outstanding");
        self.load.allow_up_to(60);
        let owner = self.owner().await?;
        let killed_at = Instant::now();
        self.kill_under_load(owner)?;
        load::round_trip(&self.host.device(), Lba(self.probe_block), 0xa5)
            .await
            .map_err(anyhow::Error::msg)?;
        self.report.failover_ms = killed_at.elapsed().as_secs_f64() * 1e3;
        self.load.write_up_to(60).await;
        self.check()?;
        self.agents.start(owner)?;
        self.wait_until_up(owner).await?;

        say(json, "move the volume under I/O");
        self.move_volume().await?;
        self.load.write_up_to(80).await;
        self.check()?;

        say(json, "add a storage node");
        self.add_node().await?;
        self.load.write_up_to(100).await;
        self.check()?;
        self.load.pause().await;
        self.measure_writes().await?;

        say(json, "take a snapshot, and read everything from a clone of it");
        self.snapshot_and_clone().await?;

        say(
            json,
            "add QLC drives and a fast tier before them, and write a volume there",
        );
        self.write_through_tiers().await?;

        say(json, "kill all agents and restart them");
        for index in 0..self.agents.list.len() {
            self.agents.kill(index)?;
        }
        for index in 0..self.agents.list.len() {
            self.agents.start(index)?;
        }
        wait_for(&self.client, "the volume is served again", |map| {
            serving(map).is_some()
        })
        .await?;

        say(json, "read everything back through a new connection");
        self.report.sha256_written = self.load.sha256_written();
        self.report.sha256_read = self.read_back().await?;
        self.scrape_all().await?;
        self.report.nodes = self.agents.list.len();
        self.check()?;

        self.lose_for_good(json).await?;
        if keep {
            self.replace_lost_nodes(json).await?;
        }
        Ok(())
    }

    /// Updates the progress bar, and fails if anything has gone wrong so far.
    fn check(&mut self) -> anyhow::Result<()> {
        self.bar.set_position(self.load.written_bytes());
        let Report {
            sha256_written,
            sha256_read,
            loss,
            ..
        } = &*self.report;
        ensure!(
            [sha256_read, &loss.sha256_read]
                .iter()
                .all(|read| read.is_empty() || *read == sha256_written),
            "the data read back differs from the data written"
        );
        self.check_host_and_agents()
    }

    /// Fails as soon as the host saw an error, a difference or a command that took too long, or an agent has ended.
    fn check_host_and_agents(&mut self) -> anyhow::Result<()> {
        if let Some(message) = self.load.failure() {
            bail!(message);
        }
        if let Some(message) = self.agents.first_dead() {
            bail!(message);
        }
        ensure!(
            self.load.slowest() <= COMMAND_TIMEOUT,
            "a host command took {:.1} s",
            self.load.slowest().as_secs_f64()
        );
        Ok(())
    }

    fn kill_under_load(&mut self, index: usize) -> anyhow::Result<()> {
        let (writes, reads) = (
            self.load.writes_outstanding.get(),
            self.load.reads_outstanding.get(),
        );
        self.agents.kill(index)?;
        let name = self.agents.list[index].config.name.clone();
        self.bar
            .suspend(|| eprintln!("  killed {name} with {writes} writes and {reads} reads outstanding"));
        self.report.killed.push(name);
        self.report.outstanding_at_kill.push(writes + reads);
        Ok(())
    }

    async fn volume(&self) -> anyhow::Result<(ClusterMap, Volume)> {
        let map = self.client.map().await.context("read the cluster map")?;
        let volume = map
            .volume_named(VOLUME)
            .context("the demo's volume no longer exists")?
            .clone();
        Ok((map, volume))
    }

    async fn owner(&self) -> anyhow::Result<usize> {
        let (map, volume) = self.volume().await?;
        let owner = volume.phase.owner().context("the volume has no owner")?;
        let name = &map
            .nodes
            .get(&owner.node)
            .context("the volume's owner is not in the cluster map")?
            .name;
        self.agents
            .index_of(name)
            .context("the volume's owner is not one of the demo's agents")
    }

    /// A node that does not own the volume.
    async fn storage_node(&self) -> anyhow::Result<usize> {
        let owner = self.owner().await?;
        (0..self.agents.list.len())
            .rev()
            .find(|index| *index != owner)
            .context("there is only one node")
    }

    async fn wait_until_up(&self, index: usize) -> anyhow::Result<()> {
        let name = self.agents.list[index].config.name.clone();
        wait_for(
            &self.client,
            &format!("{name} and its drives are online"),
            |map| {
                map.node_named(&name).is_some_and(|node| {
                    view::node_is_up(node)
                        && view::drives(map)
                            .filter(|drive| drive.home == DriveHome::Node(node.id))
                            .all(|drive| map.in_service(drive))
                })
            },
        )
        .await
    }

    async fn move_volume(&mut self) -> anyhow::Result<()> {
        let (map, volume) = self.volume().await?;
        let owner = volume.phase.owner().context("the volume has no owner")?.node;
        let target = map
            .nodes
            .values()
            .find(|node| node.id != owner && view::node_is_up(node))
            .context("no other node is up to move the volume to")?;
        self.load.allow_up_to(70);
        let before = self.scrape().await?;
        let probe = Probe::start(self.host.device(), Lba(self.probe_block + 1));
        tokio::time::sleep(Duration::from_millis(300)).await;
        probe.reset();
        let client = self.client.clone().with_timeout(STEP_TIMEOUT);
        client
            .move_volume(VOLUME, &target.name)
            .await
            .context("move the volume")?;
        tokio::time::sleep(Duration::from_millis(300)).await;
        self.report.move_pause_ms = probe.finish()?.as_secs_f64() * 1e3;
        self.load.pause().await;
        let after = self.scrape().await?;
        self.load.resume();
        let delta = |kind: &str| {
            let of = |samples: &Samples| samples.sum_where(host::DRIVE_BYTES, "kind", kind);
            (of(&after) - of(&before)).max(0.0) as u64
        };
        let total = (after.sum(host::DRIVE_BYTES) - before.sum(host::DRIVE_BYTES)).max(0.0) as u64;
        // Compaction copies blocks too, also without a move.
        let compacted_blocks =
            (after.sum(host::COMPACTED_BLOCKS) - before.sum(host::COMPACTED_BLOCKS)).max(0.0);
        self.report.move_bytes_compacted = delta("copy").min(compacted_blocks as u64 * 4096);
        self.report.move_bytes_copied = delta("copy") - self.report.move_bytes_compacted;
        self.report.move_bytes_host = delta("user");
        self.report.move_bytes_drive = total;
        self.report.move_bytes_metadata = total - delta("copy") - self.report.move_bytes_host;
        Ok(())
    }

    async fn add_node(&mut self) -> anyhow::Result<()> {
        self.report.capacity_before_bytes = self.usable_bytes().await?;
        let index = self.agents.add()?;
        self.join(index).await?;
        self.wait_until_up(index).await?;
        self.report.capacity_after_bytes = self.usable_bytes().await?;
        ensure!(
            self.report.capacity_after_bytes > self.report.capacity_before_bytes,
            "usable capacity did not grow: {} bytes before, {} after",
            self.report.capacity_before_bytes,
            self.report.capacity_after_bytes
        );
        Ok(())
    }

    /// Retries `weft join` until the agent listens, without blocking the host's commands.
    async fn join(&self, index: usize) -> anyhow::Result<()> {
        let agent = self.agents.list[index].config.control_listen.to_string();
        self.insist(&["join", "--agent", &agent]).await
    }

    async fn usable_bytes(&self) -> anyhow::Result<u64> {
        let status = self.client.status().await.context("read the status")?;
        Ok(status.pools.iter().map(|pool| pool.usable_bytes).sum())
    }

    /// Samples of all agents that run.
    async fn scrape(&self) -> anyhow::Result<Samples> {
        let mut samples = Samples::default();
        for agent in self.agents.list.iter().filter(|agent| agent.runs()) {
            samples.scrape(agent.config.metrics_listen).await?;
        }
        Ok(samples)
    }

    /// Write cost and stripe shapes. Counters end with their process, so agents that were killed are missing in them:
    /// both sides of the ratio are the engines' own counters.
    async fn measure_writes(&mut self) -> anyhow::Result<()> {
        let samples = self.scrape().await?;
        let user = samples.sum(host::USER_BYTES);
        let drives = samples.sum(host::DRIVE_BYTES);
        self.report.bytes_per_user_byte = if user > 0.0 { drives / user } else { 0.0 };
        let histogram = |label: &str| -> BTreeMap<String, u64> {
            samples
                .by_label(host::STRIPES, label)
                .into_iter()
                .map(|(key, count)| (key, count as u64))
                .collect()
        };
        self.report.stripe_width = histogram("w");
        self.report.stripe_depth = histogram("d");
        Ok(())
    }

    /// Reads the whole input back through a new connection, and returns its SHA-256.
    async fn read_back(&mut self) -> anyhow::Result<String> {
        let fresh = self.connect_host(VOLUME).await?;
        self.read_through(&fresh).await
    }

    async fn connect_host(&self, name: &str) -> anyhow::Result<Host> {
        let map = self.client.map().await.context("read the cluster map")?;
        let volume = map
            .volume_named(name)
            .with_context(|| format!("volume {name} no longer exists"))?;
        let deadline = Instant::now() + STEP_TIMEOUT;
        loop {
            // An agent accepts hosts only after it has fenced its previous incarnation.
            match Host::connect(&self.client, volume, &self.agents).await {
                Err(_) if Instant::now() < deadline => tokio::time::sleep(Duration::from_millis(100)).await,
                connected => return connected,
            }
        }
    }

    /// Reads as much as the input has, and returns its SHA-256.
    async fn read_through(&mut self, fresh: &Host) -> anyhow::Result<String> {
        self.bar.set_position(0);
        let device = fresh.device();
        let read = self.load.read_all(&device, |at| self.bar.set_position(at));
        let sha256 = read.await.context("read everything back")?;
        self.report.host_retries += fresh.retries();
        Ok(sha256)
    }

    async fn scrape_all(&mut self) -> anyhow::Result<()> {
        let samples = self.scrape().await?;
        self.report.metrics_series = samples.series_count();
        ensure!(samples.series_count() > 0, "the agents export no metrics");
        Ok(())
    }
}

/// Adds an agent that exited unexpectedly to the error. After an interrupt from a terminal, all agents exit anyway.
fn explain(agents: &mut Agents, error: anyhow::Error) -> anyhow::Error {
    if error.is::<Interrupted>() {
        error
    } else {
        agents.explain(error)
    }
}

async fn create_volume(client: &Client, input_bytes: u64) -> anyhow::Result<Volume> {
    let size = (load::span_bytes(input_bytes) + PROBE_BLOCKS * 4096).next_multiple_of(1 << 30);
    let spec = VolumeSpec::new(VOLUME, size);
    client.create_volume(&spec).await.context("create the volume")?;
    wait_for(client, "the volume is served", |map| serving(map).is_some()).await?;
    let map = client.map().await.context("read the cluster map")?;
    map.volume_named(VOLUME)
        .cloned()
        .context("the demo's volume no longer exists")
}

fn serving(map: &ClusterMap) -> Option<&Volume> {
    map.volume_named(VOLUME)
        .filter(|volume| matches!(volume.phase, Phase::Serving { .. }))
}

/// Waits until the cluster map satisfies `condition`.
async fn wait_for(
    client: &Client,
    what: &str,
    condition: impl Fn(&ClusterMap) -> bool,
) -> anyhow::Result<()> {
    let deadline = Instant::now() + STEP_TIMEOUT;
    loop {
        if let Ok(Ok(map)) = tokio::time::timeout(Duration::from_secs(5), client.map()).await
            && condition(&map)
        {
            return Ok(());
        }
        ensure!(
            Instant::now() < deadline,
            "timed out after {} s waiting until {what}",
            STEP_TIMEOUT.as_secs()
        );
        tokio::time::sleep(Duration::from_millis(25)).await;
    }
}

fn progress_bar(bytes: u64, json: bool) -> ProgressBar {
    if json {
        return ProgressBar::hidden();
    }
    let style = ProgressStyle::with_template("  {bar:40} {bytes}/{total_bytes} {bytes_per_sec}")
        .unwrap_or_else(|_| ProgressStyle::default_bar());
    ProgressBar::new(bytes).with_style(style)
}

fn say(json: bool, text: &str) {
    if json {
        tracing::info!("{text}");
    } else {
        eprintln!("· {text}");
    }
}

/// The directory of the cluster's files.
enum Directory {
    Given(PathBuf),
    Temporary(tempfile::TempDir),
}

impl Directory {
    fn path(&self) -> &Path {
        match self {
            Self::Given(path) => path,
            Self::Temporary(directory) => directory.path(),
        }
    }

    /// Keeps the directory after the demo exits.
    fn keep(self) -> PathBuf {
        match self {
            Self::Given(path) => path,
            Self::Temporary(directory) => directory.keep(),
        }
    }
}

async fn print_keep(demo: &Demo<'_>, directory: PathBuf) -> anyhow::Result<()> {
    let (map, _) = demo.volume().await?;
    let addresses = map.nodes.values().map(|node| node.control_address.as_str());
    let cluster = addresses.collect::<Vec<_>>().join(",");
    eprintln!("\nthe cluster keeps running in {}", directory.display());
    let program = std::env::current_exe()?;
    let weft = format!("{} --cluster {cluster}", program.display());
    let stored = std::fs::read_dir(demo.agents.config_home().join("weft/credentials"))?;
    let credential = stored
        .flatten()
        .next()
        .context("the administrator's credential is missing")?;
    eprintln!("  export WEFT_CREDENTIAL={}", credential.path().display());
    eprintln!("  {weft} status");
    eprintln!("to connect this machine (add --from 127.0.0.1 if its kernel has no NVMe authentication):");
    eprintln!("  {weft} volume attach {VOLUME} --host \"$(cat /etc/nvme/hostnqn)\" | sudo sh");
    eprintln!(
        "stop it with: pkill -f 'weft agent --config {}'",
        directory.display()
    );
    Ok(())
}
