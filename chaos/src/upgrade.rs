//! An upgrade from an older release, as `chaos --upgrade-from` runs it under the checked load.
//!
//! From the floor, the cluster goes forward, back and forward again. The leader is replaced last each time, so either
//! release leads followers of the other. Half-way, volumes move and fail over between the releases and a snapshot is sent.
//! Below the floor, a single new agent has to exit, and the cluster migrates once all old agents have stopped.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use weft_metadata::MetadataClient;
use weft_metadata::service::Timing;
use weft_node::local_cluster::Agents;
use weft_proto::id::{NodeId, VolumeId};
use weft_state::{Command, Level};

use crate::clients::Volume;

/// Allows for a machine that is busy with other work.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(120);

/// The release that a binary is of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Release {
    Old,
    New,
}

/// A cluster that the old release has formed, on its way to the new one.
#[derive(Debug)]
pub struct Upgrade<'a> {
    agents: &'a mut Agents,
    volumes: &'a [Volume],
    old: PathBuf,
    new: PathBuf,
    /// What each agent runs.
    running: Vec<Release>,
    began: Instant,
}

impl<'a> Upgrade<'a> {
    /// `agents` all run `old`.
    pub fn new(
        agents: &'a mut Agents,
        volumes: &'a [Volume],
        old: &Path,
        new: &Path,
        began: Instant,
    ) -> Self {
        Self {
            running: vec![Release::Old; agents.list.len()],
            agents,
            volumes,
            old: old.to_owned(),
            new: new.to_owned(),
            began,
        }
    }

    /// Runs the whole upgrade, and leaves all agents running the new release at its level.
    pub fn run(&mut self) -> anyhow::Result<()> {
        self.use_program(Release::New);
        if self.level()? < Level::FLOOR {
            self.check_new_release_is_refused()?;
            self.migrate()?;
        } else {
            for release in [Release::New, Release::Old, Release::New] {
                self.roll(release)?;
            }
        }
        self.say(self.agents.weft_ok(&["upgrade", "finish"])?.trim());
        ensure!(self.level()? == Level::MAX);
        self.check_old_client()?;
        self.check_old_agents_are_refused()
    }

    /// Below the floor, the new command line and a new agent name the step, and the old release goes on.
    fn check_new_release_is_refused(&mut self) -> anyhow::Result<()> {
        let refused = self.agents.weft(&["volume", "list"])?;
        ensure!(
            refused.status.code() == Some(4) && String::from_utf8_lossy(&refused.stderr).contains("0.3.0"),
            "the new command line was not refused: {refused:?}"
        );
        let level = self.level()?;
        // A voter, and a node that does not vote.
        for node in [0, self.running.len() - 1] {
            self.agents.terminate(&[node])?;
            self.expect_exit(node, Release::New, "runs beside release 0.3.0")?;
            self.use_program(Release::Old);
            self.agents.start(node)?;
            self.wait_until_serving(node)?;
        }
        self.use_program(Release::New);
        ensure!(self.level()? == level, "a refused agent changed the level");
        Ok(())
    }

    /// Kills all agents, and starts the new release. One voter stays down until the others have reached the floor.
    fn migrate(&mut self) -> anyhow::Result<()> {
        let count = self.running.len();
        (0..count).try_for_each(|node| self.agents.kill(node))?;
        (1..count).try_for_each(|node| self.agents.start(node))?;
        self.running.fill(Release::New);
        self.agents.wait_until("the cluster has migrated", |agents| {
            agents.weft_ok(&["volume", "list"]).is_ok()
        })?;
        ensure!(self.level()? == Level::FLOOR, "the migration missed the floor");
        self.start(0, Release::New)
    }

    fn level(&self) -> anyhow::Result<Level> {
        let mut status = self.agents.weft_json(&["upgrade", "status"])?;
        Ok(serde_json::from_value(status["level"].take())?)
    }

    fn say(&self, what: &str) {
        eprintln!("{:9.3} s  {what}", self.began.elapsed().as_secs_f64());
    }

    /// Replaces the agents one by one, the leader last.
    fn roll(&mut self, release: Release) -> anyhow::Result<()> {
        let count = self.running.len();
        for replaced in 0..count {
            let leader = self.agents.leader()?;
            let remaining = (0..count).filter(|node| self.running[*node] != release);
            let node = remaining
                .min_by_key(|node| *node == leader)
                .context("a node to replace")?;
            self.agents.terminate(&[node])?;
            self.start(node, release)?;
            if replaced == count / 2 {
                self.exercise_mixed_cluster()?;
            }
        }
        Ok(())
    }

    fn use_program(&mut self, release: Release) {
        self.agents.set_program(match release {
            Release::Old => &self.old,
            Release::New => &self.new,
        });
    }

    /// Starts an agent and waits as the manual says: until it serves and all drives are online.
    fn start(&mut self, node: usize, release: Release) -> anyhow::Result<()> {
        self.use_program(release);
        self.agents.start(node)?;
        self.use_program(Release::New);
        self.running[node] = release;
        self.wait_until_serving(node)
    }

    fn wait_until_serving(&self, node: usize) -> anyhow::Result<()> {
        let name = self.name(node);
        self.agents.wait_until("the agent serves", |agents| {
            let shown = agents.weft_json(&["node", "show", &name]);
            shown.is_ok_and(|shown| shown["live"]["incarnation"].is_string())
        })?;
        self.agents.wait_for_drives(self.running.len())?;
        self.say(&format!("{name} runs the {:?} release", self.running[node]));
        Ok(())
    }

    fn name(&self, node: usize) -> String {
        self.agents.list[node].config.name.clone()
    }

    /// A voter of `release` that does not lead, or else any node of it.
    fn follower(&self, release: Release) -> anyhow::Result<usize> {
        let (leader, status) = (self.agents.leader()?, self.agents.weft_json(&["status"])?);
        let votes = |node: &usize| {
            status["voters"]
                .as_array()
                .is_some_and(|all| all.contains(&self.name(*node).into()))
        };
        let nodes = (0..self.running.len()).filter(|node| self.running[*node] == release && *node != leader);
        nodes
            .max_by_key(votes)
            .with_context(|| format!("no follower of the {release:?} release"))
    }

    fn exercise_mixed_cluster(&mut self) -> anyhow::Result<()> {
        let leading = self.running[self.agents.leader()?];
        self.say(&format!("mixed, and the {leading:?} release leads"));
        let status = self.agents.weft_json(&["upgrade", "status"])?;
        for (node, release) in self.running.iter().enumerate() {
            let is_new = status["nodes"][node]["version"] == weft_node::VERSION;
            ensure!(is_new == (*release == Release::New), "wrong version in {status}");
        }
        self.check_level_stays()?;
        self.check_old_client()?;

        // Each release takes a volume over from the other, after a move and after a crash.
        let volume = &self.volumes[0].name;
        for (from, to) in [(Release::Old, Release::New), (Release::New, Release::Old)] {
            let (first, second) = (self.follower(from)?, self.follower(to)?);
            for node in [first, second] {
                self.agents
                    .weft_ok(&["volume", "move", volume, "--to", &self.name(node)])?;
            }
            // A pending move decides who takes over.
            let wish = Command::RequestMove {
                volume: self.volume_id(volume)?,
                to: Some(self.node_id(first)?),
            };
            let leader = self.leader_address()?;
            self.agents.pause(second)?;
            self.propose(leader, &wish, 1)?;
            self.agents.kill(second)?;
            self.agents.wait_until("the volume is taken over", |agents| {
                agents.owner(volume).is_ok_and(|owner| owner != second)
            })?;
            self.say(&format!(
                "{volume}: {} took over from {}",
                self.name(self.agents.owner(volume)?),
                self.name(second)
            ));
            self.start(second, to)?;
        }

        // A voter of the other release misses so much that it needs the leader's snapshot.
        let other = if leading == Release::Old {
            Release::New
        } else {
            Release::Old
        };
        let lagging = self.follower(other)?;
        // Raft does not purge entries that are being sent, so the voter sometimes catches up from the log instead.
        for _ in 0..4 {
            if self.catches_up_by_snapshot(lagging, other)? {
                return Ok(());
            }
            self.say(&format!(
                "{} built its own snapshot; trying again",
                self.name(lagging)
            ));
        }
        bail!("{} installs no snapshot of the leader", self.name(lagging))
    }

    /// Stops a voter for two Raft snapshots of the leader. Returns whether the voter's next snapshot is the leader's.
    fn catches_up_by_snapshot(&mut self, lagging: usize, release: Release) -> anyhow::Result<bool> {
        self.agents.terminate(&[lagging])?;
        let before = self.snapshot(lagging);
        // The second snapshot purges the voter's position from the log. The third snapshot is then far off.
        for _ in 0..2 {
            self.propose_until_snapshot()?;
        }
        self.start(lagging, release)?;
        // Compare the files, because an agent that restarts itself resets its counter of installed snapshots.
        self.agents.wait_until("the voter has a new snapshot", |_| {
            self.snapshot(lagging) != before
        })?;
        Ok(self.snapshot(lagging) == self.snapshot(self.agents.leader()?))
    }

    /// Returns the Raft snapshot that an agent has stored.
    fn snapshot(&self, node: usize) -> Option<Vec<u8>> {
        let data_dir = &self.agents.list[node].config.data_dir;
        fs::read(data_dir.join("metadata/snapshots/current.snapshot")).ok()
    }

    /// Proposes empty commands until the leader has stored a new Raft snapshot.
    fn propose_until_snapshot(&self) -> anyhow::Result<()> {
        const BATCH: u64 = 128;
        let leader = self.agents.leader()?;
        let address = self.agents.control_addresses().swap_remove(leader);
        let before = self.snapshot(leader);
        for _ in 0..4 * Timing::default().snapshot_entries / BATCH {
            self.propose(address.clone(), &Command::Batch(Vec::new()), BATCH)?;
            if self.snapshot(leader) != before {
                return Ok(());
            }
        }
        bail!("the leader {} stores no snapshot", self.name(leader))
    }

    /// A mixed cluster refuses to finish the upgrade.
    fn check_level_stays(&self) -> anyhow::Result<()> {
        let finish = self.agents.weft(&["upgrade", "finish"])?;
        ensure!(
            finish.status.code() == Some(4),
            "`weft upgrade finish` in a mixed cluster was not refused: {finish:?}"
        );
        ensure!(self.level()? == Level::FLOOR, "a mixed cluster changed its level");
        Ok(())
    }

    /// Returns the number in the ID of a volume or a node, such as 7 for `v7`.
    fn number_of<T: std::str::FromStr>(&self, noun: &str, name: &str) -> anyhow::Result<T> {
        let shown = self.agents.weft_json(&[noun, "show", name])?;
        let number = shown["info"]["id"]
            .as_str()
            .and_then(|id| id.get(1..)?.parse().ok());
        number.with_context(|| format!("{noun} {name} has no ID"))
    }

    fn volume_id(&self, name: &str) -> anyhow::Result<VolumeId> {
        self.number_of("volume", name).map(VolumeId)
    }

    fn node_id(&self, node: usize) -> anyhow::Result<NodeId> {
        self.number_of("node", &self.name(node)).map(NodeId)
    }

    fn leader_address(&self) -> anyhow::Result<String> {
        Ok(self.agents.control_addresses().swap_remove(self.agents.leader()?))
    }

    /// Proposes a command `times` times, several at once.
    fn propose(&self, leader: String, command: &Command, times: u64) -> anyhow::Result<()> {
        tokio::runtime::LocalRuntime::new()?.block_on(async {
            let client = MetadataClient::new([leader])
                .with_identity(self.agents.identity())
                .with_deadline(PROPOSAL_TIMEOUT);
            for first in (0..times).step_by(32) {
                let proposals = (first..times.min(first + 32)).map(|_| client.propose(command.clone()));
                futures_util::future::try_join_all(proposals).await?;
            }
            Ok(())
        })
    }

    /// The old command line keeps working, at either level.
    fn check_old_client(&mut self) -> anyhow::Result<()> {
        self.use_program(Release::Old);
        self.agents
            .weft_ok(&["volume", "create", "old-client", "--size", "16MiB"])?;
        self.agents.wait_until_served("old-client")?;
        for command in [
            &["status"][..],
            &["node", "show", "n1"],
            &["volume", "delete", "old-client"],
        ] {
            self.agents.weft_ok(command)?;
        }
        self.use_program(Release::New);
        Ok(())
    }

    /// After the raise the old release exits with the reason, on every node, and harms nothing.
    fn check_old_agents_are_refused(&mut self) -> anyhow::Result<()> {
        for node in 0..self.running.len() {
            self.agents.terminate(&[node])?;
            self.expect_exit(node, Release::Old, "the cluster is at level")?;
            self.start(node, Release::New)?;
        }
        Ok(())
    }

    /// Starts `release` on a stopped node, and expects the agent to exit with `reason`.
    fn expect_exit(&mut self, node: usize, release: Release, reason: &str) -> anyhow::Result<()> {
        self.use_program(release);
        self.agents.start(node)?;
        let status = self.agents.wait_for_exit(node)?;
        let log = fs::read_to_string(self.agents.list[node].log_path())?;
        let last = log.lines().last().unwrap_or_default();
        ensure!(
            status.code() == Some(1) && last.contains(reason),
            "the {release:?} release was not refused: {status}: {last}"
        );
        Ok(())
    }
}
