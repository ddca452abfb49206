//! An operator's steps that move, share, rename or verify a volume, and must leave its contents as they are.

use rand::Rng as _;

use super::Operator;
use crate::clients::host_nqn;
use crate::scenario::cluster::NODES;
use crate::scenario::operator::image::HOST;

impl Operator {
    /// Returns while the data still moves.
    pub(super) fn move_to_another_pool(&mut self, volume: &str) -> anyhow::Result<()> {
        let info = &self.json(&format!("volume show {volume}"))?["info"];
        let change = if !info["moving_from"].is_null() {
            "--cancel-move"
        } else if info["pool"] == "default" {
            "--pool other"
        } else {
            "--pool default"
        };
        let line = format!("volume set {volume} {change}");
        self.while_writing(volume, |this| this.shell.insist(&line, None).map(drop))
            .map(drop)
    }

    pub(super) fn move_to_another_node(&mut self, volume: &str) -> anyhow::Result<()> {
        let line = format!(
            "volume move {volume} --to n{}",
            self.random.random_range(1..=NODES)
        );
        // The node may be down.
        self.while_writing(volume, |this| this.shell.attempt(&line, None).map(drop))?;
        self.shell
            .insist(&format!("volume set {volume} --unpin"), None)
            .map(drop)
    }

    pub(super) fn share_blocks(&mut self, volume: &str) -> anyhow::Result<()> {
        self.while_writing(volume, |this| this.interrupt("dedup start default --wait", None))?;
        self.check_current(volume)
    }

    pub(super) fn scrub(&mut self, volume: &str) -> anyhow::Result<()> {
        self.shell
            .insist(&format!("scrub start {volume} --wait"), None)
            .map(drop)
    }

    pub(super) fn rename(&mut self, volume: &str) -> anyhow::Result<()> {
        let name = self.new_name();
        self.shell
            .insist(&format!("volume rename {volume} {name}"), Some("not_found"))?;
        self.take_new_name(volume, name)
    }

    pub(super) fn restore_from_the_trash(&mut self, volume: &str) -> anyhow::Result<()> {
        let name = self.new_name();
        self.shell
            .insist(&format!("volume delete {volume} --force"), Some("not_found"))?;
        self.shell
            .insist(&format!("trash restore {volume} --as {name}"), Some("not_found"))?;
        self.take_new_name(volume, name)
    }

    fn take_new_name(&mut self, volume: &str, name: String) -> anyhow::Result<()> {
        let image = self.volumes.remove(volume).expect("the operator's volume");
        self.volumes.insert(name.clone(), image);
        self.check_current(&name)
    }

    fn check_current(&mut self, volume: &str) -> anyhow::Result<()> {
        let image = self.volumes[volume].clone();
        self.check(volume, &[image]).map(drop)
    }

    /// Takes a snapshot of all the operator's volumes, which it selects by a label.
    pub(super) fn snapshot_group(&mut self, volume: &str) -> anyhow::Result<()> {
        let name = self.new_name();
        for member in self.volumes.keys() {
            self.shell
                .insist(&format!("volume set {member} --label group={name}"), None)?;
        }
        let line = format!("snapshot group {name} --selector group={name}");
        let states = self.while_writing(volume, |this| this.shell.insist(&line, None).map(drop))?;
        for (member, image) in self.volumes.clone() {
            let snapshot = format!("{member}@{name}");
            let allowed = if member == volume {
                states.clone()
            } else {
                vec![image]
            };
            self.check(&snapshot, &allowed)?;
            self.shell.insist(
                &format!("volume detach {snapshot} --host {}", host_nqn(HOST)),
                None,
            )?;
        }
        Ok(())
    }

    /// Leaves the schedule running for the rest of the round.
    pub(super) fn schedule_snapshots(&mut self, volume: &str) -> anyhow::Result<()> {
        self.shell
            .insist(
                &format!("snapshot schedule set {volume} --every 10s --keep 2"),
                None,
            )
            .map(drop)
    }
}
