//! A run under a seeded nemesis, or under a rolling upgrade in its place.
//!
//! Seven agents with a drive each, two 4+2 volumes. Clients record what they write and read while agents are killed,
//! stopped and resumed, a drive rots or vanishes, and owners move; and, where it is root, agents are cut off from each
//! other, a drive is full, or slow. At the end everything is healed, every block is read back through three nodes, and
//! the whole history has to be one that a correct volume could have given.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use serde_json::json;
use weft_node::config::EngineConfig;
use weft_node::config::fabric::HandOver;
use weft_node::local_cluster::{Agents, Options};

use super::{Args, print_findings, program, write_history};
use crate::checker::{self, Violation};
use crate::clients::{self, Harvest, VOLUME_BYTES, Volume, Watch};
use crate::interrupt::Interrupts;
use crate::isolation::{Networks, SmallFileSystem, Throttle};
use crate::nemesis::{Nemesis, Tools};
use crate::snapshots;
use crate::upgrade::Upgrade;

/// Nodes of the cluster: one more than a 4+2 band needs, so that a lost drive can be replaced in new bands.
const NODES: u32 = 7;
/// Voters: as many may be hurt at once as of a band's drives.
const VOTERS: u32 = 5;
/// Bytes of each drive file (sparse).
const DRIVE_BYTES: u64 = 768 << 20;
/// Volumes.
const VOLUMES: u16 = 2;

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

pub(super) fn run(args: &Args) -> anyhow::Result<bool> {
    // A wrong `--weft` must not leave an empty directory behind.
    program(args)?;
    let mut folder = tempfile::Builder::new().prefix("weft-chaos-").tempdir()?;
    eprintln!("cluster in {}, seed {}", folder.path().display(), args.seed);
    let began = Instant::now();
    let outcome = torment(args, folder.path(), began);
    // If the cluster fails to form, only the agents' logs say why.
    let has_failed = outcome
        .as_ref()
        .is_err_and(|error| !crate::scenario::is_interruption(error));
    folder.disable_cleanup(args.keep || has_failed);
    let report = outcome?;
    let passed = report.passed();
    if !passed {
        write_history(&report.harvest, folder.path())?;
    }
    folder.disable_cleanup(args.keep || !passed);
    print(args, &report, folder.path());
    Ok(passed)
}

/// Forms the cluster, hurts it under load, heals it, reads everything back and checks.
fn torment(args: &Args, folder: &std::path::Path, began: Instant) -> anyhow::Result<Report> {
    // A signal must not end the process, which would leave namespaces and a mount behind.
    let interrupts = Interrupts::listen()?;
    let tools = tools(args, folder);
    let is_first_release = starts_with_first_release(args)?;
    let agents = form(args, folder, &tools, is_first_release)?;
    let volumes = create_volumes(args, &agents, !is_first_release)?;
    let watch = Arc::new(Watch::new(began)?);
    let until = Instant::now() + Duration::from_secs_f64(args.minutes * 60.0);
    // This release's client manages no cluster below the floor.
    let is_below_floor = is_first_release
        || agents.weft_json(&["upgrade", "status"])?["level"].as_u64()
            < Some(weft_state::Level::FLOOR.0.into());
    let operator = if is_below_floor {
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
            let completed = watch.completed.load(Ordering::Relaxed);
            eprintln!(
                "{:9.3} s  {completed} commands answered",
                began.elapsed().as_secs_f64()
            );
        }
        !hosts.is_finished() && interrupts.count() == 0
    };
    let raged = match &args.upgrade_from {
        Some(old) => Upgrade::new(nemesis.agents(), &volumes, old, &args.own_weft, began).run(),
        None => nemesis.rage(until, keep_going),
    };
    if let Err(interrupted) = interrupts.check() {
        watch.stop.store(true, Ordering::Relaxed);
        return Err(interrupted.into());
    }
    // The load goes on while the cluster heals, and ends on a whole one: then every command has its completion.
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
    // The first release has no secure clusters.
    agents.set_secure(!is_first_release);
    for _ in 0..NODES {
        agents.add()?;
    }
    agents.form(VOTERS)?;
    Ok(agents)
}

/// With `may_compress`, every second volume is compressed.
fn create_volumes(args: &Args, agents: &Agents, may_compress: bool) -> anyhow::Result<Vec<Volume>> {
    let size = VOLUME_BYTES.to_string();
    let mut volumes = Vec::new();
    for index in 0..VOLUMES {
        let name = format!("v{index}");
        agents.weft_ok(&["volume", "create", &name, "--size", &size, "--ec", "4+2"])?;
        if may_compress && index % 2 == 1 {
            agents.weft_ok(&["volume", "set", &name, "--compression", "lz4"])?;
        }
        let mut subnqn = None;
        for number in clients::hosts(index) {
            let host = clients::host_nqn(number).to_string();
            let mut attach = vec!["volume", "attach", &name, "--host", &host];
            // An earlier release shares a volume without being asked.
            attach.extend(args.upgrade_from.is_none().then_some("--shared"));
            let attached = agents.weft_json(&attach)?;
            if attached["proof"] == "secret" {
                let shown = agents.weft_json(&["host", "secret", "show", &host])?;
                clients::set_secret(
                    number,
                    shown["secrets"]["host"].as_str().context("no host secret")?,
                )?;
            }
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
