//! Real agents under a seeded nemesis: `chaos --minutes M --seed S [--json]`.
//!
//! Seven agents with a drive each, two 4+2 volumes. Clients record what they write and read while agents are killed,
//! stopped and resumed, a drive rots or vanishes, and owners move; and, where it is root, agents are cut off from each
//! other, a drive is full, or slow. At the end everything is healed, every block is read back through three nodes, and
//! the whole history has to be one that a correct volume could have given. The last line says how it went; the exit
//! status is non-zero if anything failed, and then the folder with logs and history is kept.
//!
//! With `--upgrade-from`, a rolling upgrade takes the place of the faults ([`weft_chaos::upgrade`]), and with
//! `--scenario` a series of permanent losses or planned changes ([`weft_chaos::scenario`]). With `--cluster` the load runs
//! against a cluster that exists.
//!
//! Unless `--weft` names another binary, this one is also the agent that it starts.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::{ArgGroup, Parser};
use serde_json::json;
use weft_chaos::checker::{self, Violation};
use weft_chaos::clients::{self, Harvest, VOLUME_BYTES, Volume, Watch};
use weft_chaos::history;
use weft_chaos::isolation::{Networks, SmallFileSystem, Throttle};
use weft_chaos::nemesis::{Nemesis, Tools};
use weft_chaos::scenario::{self, LoadSettings, Scenario, existing};
use weft_chaos::snapshots;
use weft_chaos::upgrade::Upgrade;
use weft_node::config::EngineConfig;
use weft_node::config::fabric::{HandOver, Transport};
use weft_node::local_cluster::{Agents, Options};

/// Nodes of the cluster: one more than a 4+2 band needs, so that a lost drive can be replaced in new bands.
const NODES: u32 = 7;
/// Voters: as many may be hurt at once as of a band's drives.
const VOTERS: u32 = 5;
/// Bytes of each drive file (sparse).
const DRIVE_BYTES: u64 = 768 << 20;
/// Volumes.
const VOLUMES: u16 = 2;
/// Default of `--data`.
const DATA_BYTES: u64 = 256 << 20;
/// Blocks whose violations are printed whole.
const SHOWN: usize = 4;

#[derive(Parser)]
#[command(about = "Hurts a cluster of real agents and checks every answer its hosts got")]
#[command(group(ArgGroup::new("healing").conflicts_with_all(["minutes", "upgrade_from"])))]
struct Args {
    /// How long faults are injected, in minutes.
    #[arg(long, default_value_t = 2.0)]
    minutes: f64,
    /// What decides the faults and the load.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Longest pause of a client between commands, in milliseconds: long runs need not wear out the machine.
    #[arg(long, default_value_t = clients::THINK_MAX.as_millis() as u64)]
    think_ms: u64,
    /// Print the result as one JSON object.
    #[arg(long)]
    json: bool,
    /// Keep the folder of a run that passed, too.
    #[arg(long)]
    keep: bool,
    /// Agents at loopback addresses and no faults that only root can do, even as root.
    #[arg(long)]
    loopback: bool,
    /// The transport between the agents.
    #[arg(long, value_name = "NAME", default_value = "tls", conflicts_with_all = ["upgrade_from", "cluster"])]
    transport: Transport,
    /// The `weft` program to run agents with, instead of the one in this program.
    #[arg(long)]
    weft: Option<PathBuf>,
    /// Instead of random faults, run a rolling upgrade from this older `weft` binary: forward, back and forward again.
    #[arg(long, value_name = "WEFT", conflicts_with_all = ["weft", "minutes"])]
    upgrade_from: Option<PathBuf>,
    /// Instead of random faults, run this scenario. All but `promises` have seven agents with two drives each, and end by
    /// losing two more nodes or their drives. Everything is then read back.
    #[arg(long, group = "healing")]
    scenario: Option<Scenario>,
    /// Rounds of the scenario: 1 to 32, and for operator up to 255. Default: one of each of its variants, and for
    /// rolling-restart one for each node.
    #[arg(long, requires = "scenario", conflicts_with = "cluster", value_parser = clap::value_parser!(u8).range(1..))]
    rounds: Option<u8>,
    /// Data that is written before a scenario or the load of --cluster starts, up to 1TiB. Default: 256MiB.
    #[arg(long, value_name = "SIZE", requires = "healing", value_parser = parse_data)]
    data: Option<u64>,
    /// Start no agents and inject no faults. Run the load on two scratch volumes of the cluster with these control
    /// addresses, separated by commas, and delete them at the end.
    #[arg(
        long,
        value_name = "HOST:PORT",
        value_delimiter = ',',
        group = "healing",
        requires = "duration"
    )]
    #[arg(conflicts_with_all = ["weft", "loopback"])]
    cluster: Vec<String>,
    /// How long the load of --cluster or the scenario `operator` runs, such as 90s or 10m; up to 1h.
    #[arg(long, requires = "healing", value_parser = parse_duration)]
    duration: Option<Duration>,
    /// The pool of the scratch volumes of --cluster. Default: default.
    #[arg(long, requires = "cluster", conflicts_with = "scenario")]
    pool: Option<String>,
}

fn parse_data(text: &str) -> Result<u64, String> {
    match weft_client::parse::size(text)? {
        bytes if bytes > scenario::DATA_BYTES_MAX => {
            Err(format!("`{text}` is too much; the maximum is 1TiB"))
        }
        bytes => Ok(bytes),
    }
}

fn parse_duration(text: &str) -> Result<Duration, String> {
    let duration = weft_client::parse::duration(text)?;
    if (Duration::from_secs(1)..=existing::DURATION_MAX).contains(&duration) {
        Ok(duration)
    } else {
        Err(format!("`{text}` is out of range; use 1s to 1h"))
    }
}

/// Whether this process is to act as `weft`: as an agent, or for `--cluster ADDRESSES [--json] COMMAND`.
fn acts_as_weft() -> bool {
    let mut arguments = std::env::args_os().skip(1);
    match arguments.next() {
        Some(first) if first == "--cluster" => {
            let command = arguments.skip(1).find(|argument| argument != "--json");
            command.is_some_and(|command| !command.as_encoded_bytes().starts_with(b"-"))
        }
        first => first.is_some_and(|first| first == "agent"),
    }
}

fn main() -> ExitCode {
    if acts_as_weft() {
        return weft_node::main();
    }
    let args = Args::parse();
    let passed = match (args.scenario, args.duration) {
        (Some(scenario), _) => run_scenario(&args, scenario),
        (None, Some(duration)) => run_on_existing_cluster(&args, duration),
        (None, None) => run(&args),
    };
    match passed {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("chaos: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Everything that is said about a run.
#[derive(Default)]
struct Report {
    faults: BTreeMap<&'static str, u64>,
    moves_finished: usize,
    snapshots_checked: u64,
    harvest: Harvest,
    violations: Vec<Violation>,
    /// Blocks that were compared with the mirror file.
    mirrored: u64,
    /// What else must not happen: agents that end, a cluster that does not heal.
    failures: Vec<String>,
}

impl Report {
    fn passed(&self) -> bool {
        self.violations.is_empty() && self.failures.is_empty() && self.harvest.io_errors.is_empty()
    }
}

fn run(args: &Args) -> anyhow::Result<bool> {
    let mut folder = tempfile::Builder::new().prefix("weft-chaos-").tempdir()?;
    eprintln!("cluster in {}, seed {}", folder.path().display(), args.seed);
    let began = Instant::now();
    let report = torment(args, folder.path(), began)?;
    let passed = report.passed();
    if !passed {
        write_history(&report.harvest, folder.path())?;
    }
    folder.disable_cleanup(args.keep || !passed);
    print(args, &report, folder.path());
    Ok(passed)
}

/// For every scenario but `operator`, whose cluster is the same after each round.
const ROUNDS_MAX: usize = 32;

fn run_scenario(args: &Args, scenario: Scenario) -> anyhow::Result<bool> {
    anyhow::ensure!(
        args.duration.is_none() || scenario == Scenario::Operator,
        "--duration applies only to the scenario `operator`; give the others --rounds"
    );
    let rounds = args.rounds.map_or(scenario.default_rounds(), usize::from);
    anyhow::ensure!(
        rounds <= ROUNDS_MAX || scenario == Scenario::Operator,
        "--rounds {rounds} is too many for this scenario; give at most {ROUNDS_MAX}"
    );
    let settings = scenario::Settings {
        scenario,
        duration: args.duration.unwrap_or_default(),
        rounds,
        program: program(args)?,
        transport: args.transport,
        loopback: args.loopback,
        load: load_settings(args),
    };
    let mut folder = tempfile::Builder::new().prefix("weft-chaos-").tempdir()?;
    eprintln!("cluster in {}, seed {}", folder.path().display(), args.seed);
    let outcome = scenario::run(&settings, folder.path());
    folder.disable_cleanup(
        args.keep
            || outcome
                .as_ref()
                .is_err_and(|error| !scenario::is_interruption(error)),
    );
    conclude(args, &outcome?, folder)
}

fn run_on_existing_cluster(args: &Args, duration: Duration) -> anyhow::Result<bool> {
    let settings = existing::Settings {
        addresses: args.cluster.clone(),
        pool: args.pool.clone().unwrap_or_else(|| "default".to_owned()),
        duration,
        load: load_settings(args),
    };
    let report = existing::run(&settings)?;
    conclude(
        args,
        &report,
        tempfile::Builder::new().prefix("weft-chaos-").tempdir()?,
    )
}

fn load_settings(args: &Args) -> LoadSettings {
    LoadSettings {
        data_bytes: args.data.unwrap_or(DATA_BYTES),
        seed: args.seed,
        think_max: Duration::from_millis(args.think_ms),
    }
}

/// Prints the report, keeps `folder` with the history if the run failed or is to be kept, and returns whether it passed.
fn conclude(args: &Args, report: &scenario::Report, mut folder: tempfile::TempDir) -> anyhow::Result<bool> {
    print_findings(&report.violations, &report.harvest, &report.failures);
    let kept = (args.keep || !report.passed()).then(|| folder.path().display().to_string());
    if let Some(kept) = &kept {
        folder.disable_cleanup(true);
        write_history(&report.harvest, folder.path())?;
        eprintln!("kept: {kept}");
    }
    if args.json {
        let mut summary = report.to_json();
        summary["folder"] = json!(kept);
        println!("{summary}");
    } else {
        print!("\n{}", report.to_text());
    }
    Ok(report.passed())
}

fn write_history(harvest: &Harvest, folder: &std::path::Path) -> std::io::Result<()> {
    let mut file = std::io::BufWriter::new(std::fs::File::create(folder.join("history.txt"))?);
    history::write_text(&harvest.history, &mut file)?;
    file.flush()
}

/// Forms the cluster, hurts it under load, heals it, reads everything back and checks.
fn torment(args: &Args, folder: &std::path::Path, began: Instant) -> anyhow::Result<Report> {
    let tools = tools(args, folder);
    let is_first_release = starts_with_first_release(args)?;
    let agents = form(args, folder, &tools, is_first_release)?;
    let volumes = create_volumes(&agents, !is_first_release)?;
    let watch = Arc::new(Watch::new(began)?);
    let until = Instant::now() + Duration::from_secs_f64(args.minutes * 60.0);
    // The first release has no snapshots.
    let operator = if is_first_release {
        None
    } else {
        let (addresses, identity) = (agents.control_addresses(), agents.identity());
        let (volumes, watch, seed) = (volumes.clone(), watch.clone(), args.seed);
        Some(std::thread::spawn(move || {
            snapshots::run(addresses, identity, &volumes, seed, &watch)
        }))
    };
    let mut nemesis = Nemesis::new(agents, &volumes, args.seed, began, until, tools);
    let nodes = nemesis.nvme_addresses();
    let hosts = {
        let (volumes, nodes, watch, seed) = (volumes.clone(), nodes.clone(), watch.clone(), args.seed);
        let think = Duration::from_millis(args.think_ms);
        std::thread::spawn(move || clients::run(&volumes, &nodes, seed, think, &watch))
    };
    let mut told = Instant::now();
    let keep_going = || {
        if told.elapsed() > Duration::from_secs(15) {
            told = Instant::now();
            let answered = watch.answered.load(Ordering::Relaxed);
            eprintln!(
                "{:9.3} s  {answered} commands answered",
                began.elapsed().as_secs_f64()
            );
        }
        !hosts.is_finished()
    };
    let raged = match &args.upgrade_from {
        Some(old) => Upgrade::new(nemesis.agents(), &volumes, old, &std::env::current_exe()?, began).run(),
        None => nemesis.rage(until, keep_going),
    };
    // The load goes on while the cluster heals, and ends on a whole one: then every command has its answer.
    let healed = raged.and_then(|()| nemesis.heal());
    watch.stop.store(true, Ordering::Relaxed);
    let mut report = Report::default();
    match hosts.join() {
        Ok(Ok(harvest)) => report.harvest = harvest,
        Ok(Err(error)) => report.failures.push(format!("the hosts: {error:#}")),
        Err(_) => report.failures.push("a host panicked".to_owned()),
    }
    match operator.map(std::thread::JoinHandle::join) {
        None => {}
        Some(Ok(Ok(found))) => {
            report.harvest.history.extend(found.history);
            report.failures.extend(found.failures);
            report.snapshots_checked = found.checked;
        }
        Some(Ok(Err(error))) => report.failures.push(format!("the snapshots: {error:#}")),
        Some(Err(_)) => report.failures.push("the check of snapshots panicked".to_owned()),
    }
    match healed {
        Ok(()) => match clients::read_back(&volumes, &nodes[..3], &watch) {
            Ok(last) => {
                report.harvest.history.extend(last.history);
                report.harvest.io_errors.extend(last.io_errors);
                report.harvest.commands += last.commands;
            }
            Err(error) => report.failures.push(format!("read back: {error:#}")),
        },
        Err(error) => report.failures.push(format!("{error:#}")),
    }
    let (mirrored, differences) = watch.mirror.result();
    report.mirrored = mirrored;
    report.failures.extend(differences);
    report.failures.append(&mut nemesis.failures);
    report.failures.extend(nemesis.panics()?);
    report.moves_finished = nemesis.moved;
    report.faults = std::mem::take(&mut nemesis.faults);
    report.violations = checker::check(&report.harvest.history);
    Ok(report)
}

/// The node whose drive has a file system of its own.
const SMALL_NODE: usize = 6;

/// What this machine lets a nemesis do besides signals. What it does not is said, and done without.
fn tools(args: &Args, folder: &std::path::Path) -> Tools {
    fn or_without<T>(what: &str, tool: anyhow::Result<T>) -> Option<T> {
        tool.inspect_err(|error| eprintln!("without {what}: {error:#}"))
            .ok()
    }
    if args.loopback || args.upgrade_from.is_some() || !rustix::process::geteuid().is_root() {
        return Tools::default();
    }
    // Its drive alone: an agent whose own files find no room is another story.
    let small = || -> anyhow::Result<SmallFileSystem> {
        let (mounted, node) = (folder.join("small"), folder.join(format!("n{}", SMALL_NODE + 1)));
        let small = SmallFileSystem::new(&mounted, DRIVE_BYTES + (64 << 20))?;
        std::fs::create_dir_all(&node)?;
        std::os::unix::fs::symlink(mounted.join("drive1.img"), node.join("drive1.img"))?;
        Ok(small)
    };
    Tools {
        networks: or_without("partitions", Networks::new(NODES as usize)),
        throttle: or_without("slow drives", Throttle::new(folder)),
        small: or_without("full drives", small()).map(|small| (SMALL_NODE, small)),
    }
}

/// The binary that the first agents run.
fn program(args: &Args) -> anyhow::Result<PathBuf> {
    match args.weft.as_ref().or(args.upgrade_from.as_ref()) {
        Some(path) => Ok(path.clone()),
        None => std::env::current_exe().context("find this program"),
    }
}

/// Whether the first release forms the cluster. It alone lacks `weft upgrade`; all later ones have level 6 or more.
fn starts_with_first_release(args: &Args) -> anyhow::Result<bool> {
    let Some(old) = &args.upgrade_from else {
        return Ok(false);
    };
    let help = std::process::Command::new(old)
        .args(["upgrade", "--help"])
        .output()
        .with_context(|| format!("run {}", old.display()))?;
    Ok(!help.status.success())
}

fn form(
    args: &Args,
    folder: &std::path::Path,
    tools: &Tools,
    is_first_release: bool,
) -> anyhow::Result<Agents> {
    let options = Options {
        program: program(args)?,
        keep: false,
        drives: 1,
        drive_bytes: DRIVE_BYTES,
        engine: EngineConfig {
            // Checkpoints, and with them compaction, every few seconds of this load.
            log_budget_mib: 8,
            ..EngineConfig::default()
        },
        fabric: Default::default(),
        first_address: None,
        namespaces: tools.networks.as_ref().map(Networks::hosts).unwrap_or_default(),
    };
    let mut agents = Agents::new(folder, options)?;
    // The first release has one data thread, and no key for it.
    if !is_first_release {
        agents.set_data_threads(&[2, 1]);
    }
    if args.upgrade_from.is_none() {
        agents.set_hand_overs(&[HandOver::Always, HandOver::Saturated, HandOver::Saturated]);
    }
    agents.set_transport(args.transport);
    for _ in 0..NODES {
        agents.add()?;
    }
    // The first release has no secure clusters.
    agents.set_secure(!is_first_release);
    agents.form(VOTERS)?;
    Ok(agents)
}

/// With `may_compress`, every second volume is compressed.
fn create_volumes(agents: &Agents, may_compress: bool) -> anyhow::Result<Vec<Volume>> {
    let size = VOLUME_BYTES.to_string();
    let mut volumes = Vec::new();
    for index in 0..VOLUMES {
        let name = format!("v{index}");
        agents.weft_ok(&["volume", "create", &name, "--size", &size, "--ec", "4+2"])?;
        if may_compress && index % 2 == 1 {
            agents.weft_ok(&["volume", "set", &name, "--compression", "lz4"])?;
        }
        let mut subnqn = None;
        for host in clients::hosts(index) {
            let host = clients::host_nqn(host).to_string();
            let attached = agents.weft_json(&["volume", "attach", &name, "--host", &host])?;
            subnqn = attached["subnqn"].as_str().map(str::to_owned);
        }
        agents.wait_until_served(&name)?;
        volumes.push(Volume {
            index,
            name,
            subnqn: subnqn.context("attach prints the subsystem")?.parse()?,
        });
    }
    Ok(volumes)
}

fn print_findings(violations: &[Violation], harvest: &Harvest, failures: &[String]) {
    for violation in violations.iter().take(SHOWN) {
        eprintln!("\nviolation: {violation}");
    }
    for sentence in harvest.io_errors.iter().take(20) {
        eprintln!("i/o error: {sentence}");
    }
    for sentence in failures {
        eprintln!("failure: {sentence}");
    }
}

fn print(args: &Args, report: &Report, folder: &std::path::Path) {
    let harvest = &report.harvest;
    print_findings(&report.violations, harvest, &report.failures);
    let kept = (args.keep || !report.passed()).then(|| folder.display().to_string());
    if let Some(kept) = &kept {
        eprintln!("kept: {kept}");
    }
    let (longest, asked) = harvest.longest;
    let summary = json!({
        "passed": report.passed(),
        "seed": args.seed,
        "minutes": args.minutes,
        "faults": report.faults,
        "moves_finished": report.moves_finished,
        "snapshots_checked": report.snapshots_checked,
        "commands": harvest.commands,
        "operations_checked": harvest.history.len(),
        "blocks_mirrored": report.mirrored,
        "unknown_outcomes": harvest.unknown,
        "plain_host_errors": harvest.plain_errors,
        "host_retries": harvest.retries,
        "violations": report.violations.len(),
        "io_errors": harvest.io_errors.len(),
        "failures": report.failures.len(),
        "longest_pause_ms": longest.as_millis(),
        "longest_pause_at_s": asked.as_secs_f64(),
        "folder": kept,
    });
    if args.json {
        println!("{summary}");
    } else if let Some(fields) = summary.as_object() {
        for (name, value) in fields {
            println!("{name:20} {value}");
        }
    }
}
