//! Several operators run random commands at once, while their commands get signals and agents are killed.
//!
//! Exit code 0 must mean the right bytes, a refusal must change nothing, and in the end all space must be back.

mod commands;
mod image;
mod shell;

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
use shell::Shell;

const OPERATORS: usize = 3;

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
    fs::write(directory.join(CLUSTER_KEYS), key(0))?;
    agents.set_key_file(&directory.join(CLUSTER_KEYS));
    let repository = RepositoryConfig {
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
    format!("{:02x}", number + 1).repeat(32) + "\n"
}

pub(super) fn run(cluster: &mut Cluster, directory: &Path, rounds: usize) -> anyhow::Result<()> {
    let shell = Shell::new(cluster, directory)?;
    for round in 0..rounds {
        let threads = Vec::from_iter((0..OPERATORS).map(|number| {
            let operator = Operator::new(
                shell.clone(),
                format!("{PREFIX}{round}-{number}"),
                cluster.random.random(),
            );
            std::thread::spawn(move || operator.run())
        }));
        let disturbed = disturb(cluster, || threads.iter().all(|thread| thread.is_finished()));
        shell.set_stopped(disturbed.is_err());
        let results = Vec::from_iter(
            threads
                .into_iter()
                .map(|thread| thread.join().map_err(|_| anyhow!("an operator has panicked"))?),
        );
        disturbed?;
        let compared: usize = results.into_iter().sum::<anyhow::Result<_>>()?;
        cluster.note(format!(
            "{compared} volumes, snapshots, exports and restores had the right bytes"
        ));
        rotate_key(cluster, directory, round)?;
    }
    delete_all(cluster, &shell, directory)?;
    cluster.baseline().map(drop)
}

/// Kills and restarts one agent after another.
fn disturb(cluster: &mut Cluster, is_over: impl Fn() -> bool) -> anyhow::Result<()> {
    while !is_over() {
        let next = Instant::now() + Duration::from_millis(cluster.random.random_range(2_000..12_000));
        cluster.wait_until("the next fault is due", |_| {
            Ok(is_over() || Instant::now() >= next)
        })?;
        let node = cluster.choose_node(true, |_| true)?;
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
                .filter(|snapshot| snapshot.is_internal());
            volume.services.filling.is_none() && !volume.is_held() && internal.count() <= 2
        }))
    })?;
    let map = cluster.observer.map()?;
    for volume in map
        .existing_volumes()
        .filter(|volume| volume.name.starts_with(PREFIX) && volume.services.trashed.is_none())
    {
        cluster.operate(&["volume", "delete", &volume.name, "--force"])?;
    }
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
    while let Some(backup) =
        serde_json::from_slice::<Vec<Json>>(&shell.insist("backup list --json", None)?)?.first()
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
