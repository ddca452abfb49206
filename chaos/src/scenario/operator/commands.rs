//! One operator, who has an image of each of their volumes, snapshots and backups.

mod upkeep;

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, ensure};
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom as _, IteratorRandom as _, SliceRandom as _};
use rand::{Rng as _, SeedableRng as _};
use rustix::process::Signal;
use serde_json::Value as Json;
use weft_proto::nqn::Nqn;

use super::image::{self, HOST, Image};
use super::shell::Shell;
use super::{IMAGES, REPOSITORY};
use crate::clients::host_nqn;
use crate::scenario::cluster::WAIT_LIMIT;

/// Does something with one of the operator's volumes.
type Step = fn(&mut Operator, &str) -> anyhow::Result<()>;

/// An operator takes each of these once, in random order. A new command gets a step here.
const STEPS: [Step; 22] = [
    |this, _| this.import(),
    |this, _| this.restore(),
    Operator::back_up,
    Operator::back_up,
    Operator::export,
    Operator::export,
    Operator::prune,
    Operator::schedule,
    Operator::hold,
    Operator::clone_volume,
    Operator::revert,
    Operator::change,
    Operator::delete_while_exported,
    |this, _| this.import_damaged(),
    Operator::move_to_another_pool,
    Operator::move_to_another_node,
    Operator::share_blocks,
    Operator::scrub,
    Operator::rename,
    Operator::restore_from_the_trash,
    Operator::snapshot_group,
    Operator::schedule_snapshots,
];

pub(super) struct Operator {
    shell: Shell,
    name: String,
    random: SmallRng,
    names_used: u32,
    volumes: BTreeMap<String, Image>,
    /// By `VOLUME@BACKUP`: each state that the volume had while the command ran.
    backups: BTreeMap<String, Vec<Image>>,
    compared: usize,
}

impl Operator {
    pub(super) fn new(shell: Shell, name: String, seed: u64) -> Self {
        Self {
            shell,
            name,
            random: SmallRng::seed_from_u64(seed),
            names_used: 0,
            volumes: BTreeMap::new(),
            backups: BTreeMap::new(),
            compared: 0,
        }
    }

    /// Returns the number of images that it has compared.
    pub(super) fn run(mut self) -> anyhow::Result<usize> {
        let mut steps = STEPS;
        steps.shuffle(&mut self.random);
        for step in steps {
            if self.volumes.is_empty() {
                self.import()?;
            }
            let volume = self
                .volumes
                .keys()
                .choose(&mut self.random)
                .expect("one was imported")
                .clone();
            step(&mut self, &volume).with_context(|| format!("a step on volume {volume}"))?;
        }
        while !self.backups.is_empty() {
            self.restore()?;
        }
        for (volume, image) in self.volumes.clone() {
            self.check(&volume, &[image])?;
        }
        Ok(self.compared)
    }

    fn new_name(&mut self) -> String {
        self.names_used += 1;
        format!("{}-{:03}", self.name, self.names_used)
    }

    fn one_of(&mut self, options: &[&'static str]) -> &'static str {
        options.choose(&mut self.random).expect("there are options")
    }

    fn json(&self, line: &str) -> anyhow::Result<Json> {
        Ok(serde_json::from_slice(&self.shell.insist(line, None)?)?)
    }

    fn attach(&self, source: &str) -> anyhow::Result<Nqn> {
        let attached = self.json(&format!(
            "volume attach {source} --host {} --no-authentication",
            host_nqn(HOST)
        ))?;
        Ok(attached["subnqn"].as_str().context("no NQN")?.parse()?)
    }

    /// Returns the one of `allowed` that has these `bytes`.
    fn compare(&mut self, what: &str, bytes: &[u8], allowed: &[Image]) -> anyhow::Result<Image> {
        self.compared += 1;
        allowed
            .iter()
            .find(|image| image.bytes() == bytes)
            .cloned()
            .with_context(|| format!("{what} has wrong contents"))
    }

    /// Reads a volume or a snapshot as a host.
    fn check(&mut self, source: &str, allowed: &[Image]) -> anyhow::Result<Image> {
        let bytes = image::read(&self.shell.paths, &self.attach(source)?)?;
        self.compare(source, &bytes, allowed)
    }

    /// Runs a command that probably gets a signal, and then runs it again.
    fn interrupt(&mut self, line: &str, if_done: Option<&str>) -> anyhow::Result<()> {
        let signal = [Signal::INT, Signal::TERM, Signal::HUP, Signal::KILL][self.random.random_range(0..4)];
        let delay = Duration::from_millis(self.random.random_range(20..800));
        if !self.shell.attempt(line, Some((signal, delay)))?.status.success() {
            self.shell.insist(line, if_done)?;
        }
        Ok(())
    }

    /// Has a host write while `work` runs. Returns each state that the volume has had.
    fn while_writing(
        &mut self,
        volume: &str,
        work: impl FnOnce(&mut Self) -> anyhow::Result<()>,
    ) -> anyhow::Result<Vec<Image>> {
        let changes = Image::draw(&mut self.random, 12);
        let current = self.volumes.get_mut(volume).expect("the operator's volume");
        let mut states = vec![current.clone()];
        for (lba, seed) in &changes.0 {
            current.0.insert(*lba, *seed);
            states.push(current.clone());
        }
        let subnqn = self.attach(volume)?;
        let paths = self.shell.paths.clone();
        let host = std::thread::spawn(move || image::write(&paths, &subnqn, &changes));
        let result = work(self);
        host.join().map_err(|_| anyhow!("the host has panicked"))??;
        result.map(|()| states)
    }

    /// Runs `work` with the name of a new volume, and of a file with `image`.
    fn with_file(
        &mut self,
        image: &Image,
        work: impl FnOnce(&mut Self, &str, &str) -> anyhow::Result<()>,
    ) -> anyhow::Result<String> {
        let name = self.new_name();
        let file = format!("{IMAGES}/{name}.raw");
        fs::write(self.shell.directory.join(&file), image.bytes())?;
        work(self, &name, &file)?;
        fs::remove_file(self.shell.directory.join(file))?;
        Ok(name)
    }

    fn import(&mut self) -> anyhow::Result<()> {
        let image = Image::draw(&mut self.random, 40);
        let options = self.one_of(&["", "--encrypt", "--compression lz4", "--no-checksum"]);
        let name = self.with_file(&image, |this, name, file| {
            this.interrupt(
                &format!("volume import {file} {name} --block-bytes 4096 {options}"),
                Some("name_taken"),
            )
        })?;
        self.volumes.insert(name, image);
        Ok(())
    }

    fn import_damaged(&mut self) -> anyhow::Result<()> {
        let image = Image::draw(&mut self.random, 4);
        let name = self.with_file(&image, |this, name, file| {
            this.shell.expect(
                &format!("volume import {file} {name} --checksum sha256:{}", "0".repeat(64)),
                4,
            )
        })?;
        self.shell.expect(&format!("volume show {name}"), 3)
    }

    fn check_file(&mut self, file: &str, allowed: &[Image]) -> anyhow::Result<()> {
        let path = self.shell.directory.join(file);
        self.compare(file, &fs::read(&path)?, allowed)?;
        Ok(fs::remove_file(path)?)
    }

    fn export(&mut self, volume: &str) -> anyhow::Result<()> {
        let file = format!("{IMAGES}/{}", self.new_name());
        let states = self.while_writing(volume, |this| {
            this.interrupt(&format!("volume export {volume} {file}"), Some("name_taken"))
        })?;
        self.check_file(&file, &states)
    }

    fn delete_while_exported(&mut self, volume: &str) -> anyhow::Result<()> {
        let file = format!("{IMAGES}/{}", self.new_name());
        let line = format!("volume export {volume} {file}");
        let shell = self.shell.clone();
        let export = std::thread::spawn(move || shell.attempt(&line, None));
        std::thread::sleep(Duration::from_millis(self.random.random_range(0..400)));
        self.shell
            .insist(&format!("volume delete {volume} --force"), Some("not_found"))?;
        let image = self.volumes.remove(volume).expect("the operator's volume");
        if export
            .join()
            .map_err(|_| anyhow!("the export has panicked"))??
            .status
            .success()
        {
            self.check_file(&file, &[image])?;
        }
        Ok(())
    }

    fn back_up(&mut self, volume: &str) -> anyhow::Result<()> {
        let name = self.new_name();
        let line = format!(
            "backup create {volume} --name {name} {}",
            self.one_of(&["", "", "--full"])
        );
        let states = self.while_writing(volume, |this| this.interrupt(&line, Some("name_taken")))?;
        self.backups.insert(format!("{volume}@{name}"), states);
        Ok(())
    }

    fn restore(&mut self) -> anyhow::Result<()> {
        self.backups
            .pop_first()
            .map_or(Ok(()), |(backup, states)| self.restore_one(&backup, &states))
    }

    fn restore_one(&mut self, backup: &str, allowed: &[Image]) -> anyhow::Result<()> {
        let name = self.new_name();
        self.interrupt(&format!("backup restore {backup} {name}"), Some("name_taken"))?;
        let image = self.check(&name, allowed)?;
        self.volumes.insert(name, image);
        Ok(())
    }

    fn prune(&mut self, volume: &str) -> anyhow::Result<()> {
        self.backups
            .retain(|backup, _| !backup.starts_with(&format!("{volume}@")));
        self.back_up(volume)?;
        self.interrupt(&format!("backup prune {volume} --keep 1"), None)
    }

    fn schedule(&mut self, volume: &str) -> anyhow::Result<()> {
        self.shell.insist(
            &format!("backup schedule set {volume} -r {REPOSITORY} --every 1d --keep 1"),
            None,
        )?;
        let started = Instant::now();
        while self.json(&format!("backup schedule list {volume}"))?[0]["state"] != "ok" {
            ensure!(started.elapsed() < WAIT_LIMIT, "the scheduled backup is not made");
            std::thread::sleep(Duration::from_secs(1));
        }
        self.shell.insist(
            &format!("backup schedule remove {volume} -r {REPOSITORY}"),
            Some("not_found"),
        )?;
        let image = self.volumes[volume].clone();
        self.restore_one(volume, &[image])
    }

    /// Takes a snapshot, and then changes the volume. Returns `VOLUME@SNAPSHOT` and its image.
    fn snapshot(&mut self, volume: &str) -> anyhow::Result<(String, Image)> {
        let snapshot = format!("{volume}@{}", self.new_name());
        self.shell.insist(&format!("snapshot create {snapshot}"), None)?;
        Ok((snapshot, self.while_writing(volume, |_| Ok(()))?.swap_remove(0)))
    }

    fn hold(&mut self, volume: &str) -> anyhow::Result<()> {
        let (snapshot, image) = self.snapshot(volume)?;
        self.shell.insist(&format!("snapshot hold {snapshot}"), None)?;
        self.shell
            .expect(&format!("snapshot delete {snapshot} --force"), 4)?;
        self.shell.expect(&format!("volume delete {volume} --force"), 4)?;
        self.check(&snapshot, &[image])?;
        self.shell
            .insist(&format!("snapshot release {snapshot}"), Some("not_found"))?;
        self.shell
            .insist(&format!("snapshot delete {snapshot} --force"), Some("not_found"))
            .map(drop)
    }

    fn clone_volume(&mut self, volume: &str) -> anyhow::Result<()> {
        let (snapshot, image) = self.snapshot(volume)?;
        let name = self.new_name();
        self.shell
            .insist(&format!("volume clone {snapshot} {name}"), None)?;
        if self.random.random() {
            self.shell.insist(&format!("volume flatten {name}"), None)?;
        }
        self.volumes.insert(name, image);
        Ok(())
    }

    fn revert(&mut self, volume: &str) -> anyhow::Result<()> {
        let (snapshot, image) = self.snapshot(volume)?;
        self.shell.expect(&format!("snapshot revert {snapshot}"), 4)?;
        self.shell
            .insist(&format!("volume detach {volume} --host {}", host_nqn(HOST)), None)?;
        self.shell.insist(&format!("snapshot revert {snapshot}"), None)?;
        self.volumes.insert(volume.to_owned(), image);
        Ok(())
    }

    fn change(&mut self, volume: &str) -> anyhow::Result<()> {
        let options = self.one_of(&["--ec 3+2", "--compression zstd", "--max-iops 5000"]);
        self.shell
            .insist(&format!("volume set {volume} {options}"), None)
            .map(drop)
    }
}
