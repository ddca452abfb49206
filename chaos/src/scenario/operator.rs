//! Several operators run random commands at once, while their commands get signals and agents are killed.
//!
//! Exit code 0 must mean the right bytes, a refusal must change nothing, and in the end all space must be back.
//! The pools have a fast tier, de-duplication and a trash. After the last round, [`trials`] tests the verdicts on volumes.

mod commands;
mod footprint;
mod image;
mod shell;
mod trials;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, ensure};
use rand::Rng as _;
use serde_json::Value as Json;
use weft_node::config::{ApiConfig, RepositoryConfig};
use weft_node::local_cluster::Agents;

use super::cluster::Cluster;
use commands::Operator;
use footprint::Footprint;
use shell::Shell;

const OPERATORS: usize = 3;

/// Room on each drive for the operators' volumes, each of which takes a few bands.
pub(super) const DRIVE_BYTES: u64 = 512 << 20;

/// So many of the first agents are never killed, since a restart would hide a leak.
const SPARED: usize = 2;

/// The start of the names of the operators' volumes.
const PREFIX: &str = "op";

/// The operators' files, in the cluster's directory.
const REPOSITORY: &str = "repository";
const BACKUP_KEY: &str = "backup.key";
const CLUSTER_KEYS: &str = "cluster.keys";
const IMAGES: &str = "images";

/// Gives the agents that are added later a cluster key and a repository.
pub(super) fn configure(agents: &mut Agents, directory: &Path) -> anyhow::Result<()> {
    fs::create_dir(directory.join(IMAGES))?;
    fs::write(directory.join(BACKUP_KEY), "b5".repeat(32))?;
    weft_security::files::write_private(&directory.join(CLUSTER_KEYS), key(0).as_bytes())?;
    agents.set_key_file(&directory.join(CLUSTER_KEYS));
    let repository = RepositoryConfig {
        no_encrypt: false,
        append_only: false,
        name: REPOSITORY.to_owned(),
        location: directory.join(REPOSITORY).display().to_string(),
        key_file: Some(directory.join(BACKUP_KEY)),
    };
    agents.set_api(ApiConfig {
        repositories: vec![repository],
        ..ApiConfig::default()
    });
    Ok(())
}

fn key(number: usize) -> String {
    format!(
        "{:064x}\n",
        (number as u128 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835)
    )
}

/// Runs `rounds` rounds, and further ones until `duration` has passed.
pub(super) fn run(
    cluster: &mut Cluster,
    directory: &Path,
    rounds: usize,
    duration: Duration,
) -> anyhow::Result<()> {
    let started = Instant::now();
    let shell = Shell::new(cluster, directory)?;
    for line in [
        "pool set default --dedup on --trash 1h",
        "pool set other --trash 1h",
    ] {
        shell.insist(line, None)?;
    }
    let mut footprint = Footprint::default();
    let mut round = 0;
    let mut compared = 0;
    while round < rounds || started.elapsed() < duration {
        compared += operate(cluster, &shell, round, &mut footprint)?;
        rotate_key(cluster, directory, round)?;
        delete_all(cluster, &shell, directory)?;
        round += 1;
        let figures = footprint.measure(&cluster.agents, SPARED)?;
        cluster.say(&format!("after round {round} an agent has up to {figures}"));
    }
    cluster.note(format!(
        "in {round} rounds, {compared} volumes, snapshots, exports and restores had the right bytes"
    ));
    if round >= footprint::ROUNDS_MIN {
        cluster.note(format!(
            "peaks of an agent in the thirds of the run: {}",
            footprint.check()?
        ));
    } else if !duration.is_zero() {
        cluster.note(format!(
            "growth was not judged, which needs {} rounds",
            footprint::ROUNDS_MIN
        ));
    }
    trials::run(cluster, &shell)?;
    delete_all(cluster, &shell, directory)?;
    cluster.baseline().map(drop)
}

/// Has each operator take all steps. Returns the number of images that they have compared.
fn operate(
    cluster: &mut Cluster,
    shell: &Shell,
    round: usize,
    footprint: &mut Footprint,
) -> anyhow::Result<usize> {
    let threads = Vec::from_iter((0..OPERATORS).map(|number| {
        let operator = Operator::new(
            shell.clone(),
            format!("{PREFIX}{round}-{number}"),
            cluster.random.random(),
        );
        std::thread::spawn(move || operator.run())
    }));
    let disturbed = disturb(cluster, footprint, || {
        threads.iter().all(|thread| thread.is_finished())
    });
    shell.set_stopped(disturbed.is_err());
    let results = Vec::from_iter(
        threads
            .into_iter()
            .map(|thread| thread.join().map_err(|_| anyhow!("an operator has panicked"))?),
    );
    disturbed?;
    results.into_iter().sum()
}

/// Kills and restarts one agent after another.
fn disturb(
    cluster: &mut Cluster,
    footprint: &mut Footprint,
    is_over: impl Fn() -> bool,
) -> anyhow::Result<()> {
    while !is_over() {
        let next = Instant::now() + Duration::from_millis(cluster.random.random_range(2_000..12_000));
        cluster.wait_until("the next fault is due", |_| {
            Ok(is_over() || Instant::now() >= next)
        })?;
        footprint.watch(&cluster.agents, SPARED);
        let node = cluster.choose_node(true, |node| node >= SPARED)?;
        cluster.say(&format!("kill {}", cluster.name(node)));
        cluster.end_agent(node, Agents::kill)?;
        std::thread::sleep(Duration::from_millis(cluster.random.random_range(0..3_000)));
        cluster.agents.start(node)?;
        cluster.insist(&[
            "node",
            "ok-to-stop",
            &cluster.name((node + 1) % super::cluster::NODES),
        ])?;
        cluster.wait_until_complete()?;
    }
    Ok(())
}

fn rotate_key(cluster: &mut Cluster, directory: &Path, round: usize) -> anyhow::Result<()> {
    fs::write(directory.join(CLUSTER_KEYS), key(round + 1) + &key(round))?;
    cluster.insist(&["key", "rotate", "--wait"])?;
    Ok(fs::write(directory.join(CLUSTER_KEYS), key(round + 1))?)
}

fn files_below(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    paths
        .flat_map(|path| {
            if path.is_dir() {
                files_below(&path)
            } else {
                vec![path]
            }
        })
        .collect()
}

fn delete_all(cluster: &mut Cluster, shell: &Shell, directory: &Path) -> anyhow::Result<()> {
    cluster.wait_until("the leftovers of killed commands are gone", |cluster| {
        Ok(cluster.observer.map()?.volumes.values().all(|volume| {
            let internal = volume
                .services
                .snapshots
                .values()
                .filter(|snapshot| snapshot.purpose().is_internal());
            volume.services.filling.is_none() && !volume.is_held() && internal.count() <= 2
        }))
    })?;
    let map = cluster.observer.map()?;
    for volume in map
        .existing_volumes()
        .filter(|volume| volume.name.starts_with(PREFIX) && volume.services.deletion().is_none())
    {
        cluster.operate(&["volume", "delete", &volume.name, "--force"])?;
    }
    // An entry with clones stays until they are purged.
    cluster.wait_until("the trash is empty", |_| {
        let entries: Vec<Json> = serde_json::from_slice(&shell.insist("trash list", None)?)?;
        for entry in &entries {
            let name = entry["entry"]
                .as_str()
                .context("an entry of the trash has no name")?;
            shell.attempt(&format!("trash purge {name}"), None)?;
        }
        Ok(entries.is_empty())
    })?;
    cluster.wait_until("the space of the operators' volumes is back", |cluster| {
        let is_gone = cluster
            .observer
            .map()?
            .volumes
            .values()
            .all(|volume| !volume.name.starts_with(PREFIX));
        Ok(is_gone
            && cluster.observer.chunk_bytes()?.values().sum::<u64>() == cluster.observer.band_bytes()?)
    })?;
    shell.insist("backup verify", None)?;
    while let Some(backup) = serde_json::from_slice::<Vec<Json>>(&shell.insist("backup list", None)?)?.first()
    {
        shell.insist(
            &format!(
                "backup prune {} --keep 0",
                backup["volume"].as_str().context("a backup has no volume")?
            ),
            None,
        )?;
    }
    let mut left = [
        files_below(&directory.join(REPOSITORY)),
        files_below(&directory.join(IMAGES)),
    ]
    .concat();
    left.retain(|path| path.parent() != Some(&directory.join(REPOSITORY)));
    ensure!(left.is_empty(), "files are left: {left:?}");
    Ok(())
}
