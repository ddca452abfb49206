//! The demo's last steps: a node is lost for good and rebuilt, and then m more are lost.

use std::collections::BTreeSet;
use std::process::Output;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use weft_client::{format_bytes, view};
use weft_health::VolumeStatus;
use weft_metadata::MetadataClient;
use weft_proto::id::DriveId;
use weft_proto::units::MIB;
use weft_state::map::DriveHome;
use weft_state::redundancy::VolumeHealth;
use weft_state::report::{Blocked, REPORT_LIFETIME};

use super::report::{HealthAt, Loss};
use super::{Demo, STEP_TIMEOUT, VOTERS, say};

const POLL_INTERVAL: Duration = Duration::from_millis(25);

impl Demo<'_> {
    /// Loses a node, rebuilds it under I/O, loses m more, and reads everything back.
    pub(super) async fn lose_for_good(&mut self, json: bool) -> anyhow::Result<()> {
        let m = self.volume().await?.1.geometry.m;
        self.show_health("before the loss", json, |volume| {
            volume.health == VolumeHealth::Healthy
        })
        .await?;

        say(
            json,
            "lose a node for good: its agent, its data directory and its drives",
        );
        self.load.resume();
        let (name, drives) = self.destroy_fullest_node(json).await?;
        self.show_health("after the loss", json, |volume| {
            volume.health == VolumeHealth::Degraded
        })
        .await?;

        say(json, &format!("rebuild under I/O: weft node out {name}"));
        let blocked = self.rebuild(&name, &drives, json).await?;
        self.load.pause().await;
        self.check()?;
        if let Some(reason) = blocked {
            let skipped = format!("the rest of the rebuild and the loss of {m} more nodes, because {reason}");
            say(json, &format!("skipped: {skipped}"));
            self.report.loss.skipped = Some(skipped);
        } else {
            self.show_health("after the rebuild", json, |volume| {
                volume.health == VolumeHealth::Healthy
            })
            .await?;
            // Its vote goes to another node, so that m more may be voters.
            say(json, &format!("remove the lost node: weft node remove {name}"));
            self.remove(&name).await?;

            say(json, &format!("lose {m} more nodes for good"));
            for _ in 0..m {
                self.destroy_fullest_node(json).await?;
            }
            self.wait_until_losses_are_noticed().await?;
            let is_readable = |volume: &VolumeStatus| {
                matches!(volume.health, VolumeHealth::Degraded | VolumeHealth::Critical)
            };
            self.show_health("at the end", json, is_readable).await?;
        }

        say(json, "read everything back from the nodes that are left");
        self.report.loss.sha256_read = self.read_back().await?;
        self.check()
    }

    /// Replaces the lost nodes, so that a cluster that keeps running has its full redundancy.
    pub(super) async fn replace_lost_nodes(&mut self, json: bool) -> anyhow::Result<()> {
        say(json, "replace the lost nodes, since the cluster keeps running");
        let Loss { lost, .. } = self.report.loss.clone();
        for _ in &lost {
            let index = self.agents.add()?;
            self.join(index).await?;
            self.wait_until_up(index).await?;
        }
        let map = self.client.map().await?;
        let remaining = || lost.iter().filter(|name| map.node_named(name).is_some());
        for name in remaining() {
            self.insist(&["node", "out", name]).await?;
        }
        for name in remaining() {
            self.remove(name).await?;
        }
        Ok(())
    }

    /// Destroys the running node that holds the most data, and returns its name and its drives.
    async fn destroy_fullest_node(&mut self, json: bool) -> anyhow::Result<(String, BTreeSet<DriveId>)> {
        let map = self.client.map().await?;
        let mut candidates = Vec::new();
        for node in map.nodes.values() {
            let index = self
                .agents
                .index_of(&node.name)
                .context("a node is not one of the demo's agents")?;
            if self.agents.list[index].runs() {
                let drives = view::drives(&map).filter(|drive| drive.home == DriveHome::Node(node.id));
                let drives: BTreeSet<DriveId> = drives.map(|drive| drive.id).collect();
                candidates.push((chunk_bytes(&self.metadata, &drives).await?, index, drives));
            }
        }
        let (bytes, index, drives) = candidates.into_iter().max().context("no node is left")?;
        self.agents.destroy(index)?;
        let name = self.agents.list[index].config.name.clone();
        self.detail(
            json,
            &format!("destroyed {name}, which held {} of chunks", format_bytes(bytes)),
        );
        self.report.loss.lost.push(name.clone());
        Ok((name, drives))
    }

    async fn wait_until_losses_are_noticed(&self) -> anyhow::Result<()> {
        super::wait_for(&self.client, "the lost nodes are down", |map| {
            let mut lost = self
                .report
                .loss
                .lost
                .iter()
                .filter_map(|name| map.node_named(name));
            !lost.any(view::node_is_up)
        })
        .await
    }

    /// Marks the node out, and shows the progress until its drives hold no chunk. Returns what the cluster lacks if the
    /// rebuild cannot finish.
    async fn rebuild(
        &mut self,
        name: &str,
        drives: &BTreeSet<DriveId>,
        json: bool,
    ) -> anyhow::Result<Option<&'static str>> {
        let total = chunk_bytes(&self.metadata, drives).await?;
        let started = Instant::now();
        self.insist(&["node", "out", name]).await?;
        self.bar.set_length(total);
        self.bar.reset();
        let (mut left, mut progressed) = (total, started);
        let mut lacking = None;
        while left > 0 && lacking.is_none() {
            tokio::time::sleep(POLL_INTERVAL).await;
            self.check_host_and_agents()?;
            if std::mem::replace(&mut left, chunk_bytes(&self.metadata, drives).await?) != left {
                progressed = Instant::now();
                self.bar.set_position(total.saturating_sub(left));
            }
            if progressed.elapsed() > REPORT_LIFETIME {
                lacking = match self.metadata.health().await?.recovery.progress.blocked {
                    Some(Blocked::NoSpareDomain) => Some("no spare node is left; increase --nodes"),
                    Some(Blocked::NoSpace) => Some("the other nodes have no room; increase --drive-size"),
                    _ => None,
                };
            }
            ensure!(
                progressed.elapsed() < STEP_TIMEOUT,
                "the rebuild is stuck with {} left",
                format_bytes(left)
            );
        }
        let (rebuilt, seconds) = (total.saturating_sub(left), started.elapsed().as_secs_f64());
        (self.report.loss.rebuilt_bytes, self.report.loss.rebuild_seconds) = (rebuilt, seconds);
        self.bar.set_length(self.report.input_bytes);
        let text = format!(
            "rebuilt {} of {} in {seconds:.1} s",
            format_bytes(rebuilt),
            format_bytes(total)
        );
        self.detail(json, &text);
        Ok(lacking)
    }

    /// Removes a lost node once it holds no data, and waits until all voters are up.
    async fn remove(&self, name: &str) -> anyhow::Result<()> {
        self.insist(&["node", "remove", name]).await?;
        let deadline = Instant::now() + STEP_TIMEOUT;
        loop {
            let (status, map) = (self.client.status().await?, self.client.map().await?);
            let voters = status
                .voters
                .iter()
                .filter(|voter| map.node_named(voter).is_some());
            if voters.count() == VOTERS as usize {
                return Ok(());
            }
            ensure!(
                Instant::now() < deadline,
                "no node has taken over the vote of {name}"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the volume's health is as expected, records it, and prints what `weft health` says.
    async fn show_health(
        &mut self,
        when: &'static str,
        json: bool,
        is_expected: impl Fn(&VolumeStatus) -> bool,
    ) -> anyhow::Result<()> {
        let id = self.volume().await?.1.id;
        let deadline = Instant::now() + STEP_TIMEOUT;
        let volume = loop {
            self.check_host_and_agents()?;
            let volume = self.metadata.health().await?.volumes.remove(&id);
            let volume = volume.context("the demo's volume no longer exists")?;
            if is_expected(&volume) {
                break volume;
            }
            ensure!(
                Instant::now() < deadline,
                "the volume stays {} {when}",
                volume.health
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        let health = HealthAt {
            when,
            health: volume.health,
            failures_to_spare: volume.failures_to_spare,
        };
        self.detail(json, &format!("the volume {when}: {health}"));
        self.report.loss.health.push(health);
        if !json && volume.health != VolumeHealth::Healthy {
            let output = self.weft(&["health"]).await?;
            self.detail(json, "$ weft health");
            for line in String::from_utf8_lossy(&output.stdout).lines() {
                self.detail(json, &format!("  {line}"));
            }
        }
        Ok(())
    }

    fn detail(&self, json: bool, text: &str) {
        if !json {
            self.bar.suspend(|| eprintln!("  {text}"));
        }
    }

    /// Runs a `weft` command without blocking the host's commands.
    async fn weft(&self, arguments: &[&str]) -> anyhow::Result<Output> {
        let mut command = self.agents.command(arguments);
        Ok(tokio::task::spawn_blocking(move || command.output()).await??)
    }

    /// Repeats a `weft` command until it succeeds.
    pub(super) async fn insist(&self, arguments: &[&str]) -> anyhow::Result<()> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        loop {
            let output = self.weft(arguments).await?;
            if output.status.success() {
                return Ok(());
            }
            let reason = String::from_utf8_lossy(&output.stderr);
            ensure!(
                Instant::now() < deadline,
                "`weft {}` failed: {}",
                arguments.join(" "),
                reason.trim()
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns the bytes of chunks on `drives`, without those in quarantine.
async fn chunk_bytes(metadata: &MetadataClient, drives: &BTreeSet<DriveId>) -> anyhow::Result<u64> {
    let status = metadata.status().await.context("read the drives' usage")?;
    let usage = drives.iter().filter_map(|drive| status.drives.get(drive));
    Ok(usage
        .map(|usage| (usage.allocated_mib - usage.quarantined_mib) * MIB)
        .sum())
}
