//! Tests the verdicts on volumes while healing is throttled.
//!
//! An administrator makes changes that take long to finish. After each change, at once and when its wait has returned, all
//! agents restart without every drive that the verdict says does not matter, and a host reads the volume.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use rand::seq::SliceRandom as _;
use serde_json::Value as Json;
use weft_node::local_cluster::Agents;
use weft_proto::band::DriveClass;

use super::image::{self, HOST, Image};
use super::shell::Shell;
use super::{CLUSTER_KEYS, IMAGES, PREFIX, REPOSITORY};
use crate::clients::host_nqn;
use crate::scenario::cluster::{Cluster, NODES};

/// Blocks of each image. A throttled copy of them takes several seconds.
const BLOCKS: usize = 2000;

/// The credential of a volume operator who sees only the pool `other`.
const TENANT: &str = "tenant.pem";

type Situation = fn(&mut Trials<'_>, &str) -> anyhow::Result<()>;

const SITUATIONS: [Situation; 5] = [
    |this, name| this.clone_a_weaker_base(name),
    |this, name| this.move_shared_blocks(name),
    |this, name| this.raise_parity(name),
    |this, name| this.move_backed_up_volume(name),
    |this, name| this.lose_key_file(name),
];

struct Trials<'a> {
    cluster: &'a mut Cluster,
    shell: &'a Shell,
    images: BTreeMap<String, Image>,
    /// The drives whose loss each volume was last said to survive.
    survives: BTreeMap<String, u64>,
    during_gaps: usize,
    after_waits: usize,
}

/// Goes through all situations in a random order. The load is paused, since its volumes lose drives that they need.
pub(super) fn run(cluster: &mut Cluster, shell: &Shell) -> anyhow::Result<()> {
    cluster.load.pause();
    let mut situations = SITUATIONS;
    situations.shuffle(&mut cluster.random);
    for line in [
        "cluster set --rebuild-min-rate 1MiB/s --rebuild-max-rate 1MiB/s",
        &format!("credential create tenant --role volume-operator --pool other --out {TENANT}"),
    ] {
        shell.insist(line, None)?;
    }
    let mut trials = Trials {
        cluster,
        shell,
        images: BTreeMap::new(),
        survives: BTreeMap::new(),
        during_gaps: 0,
        after_waits: 0,
    };
    for (number, situation) in situations.into_iter().enumerate() {
        situation(&mut trials, &format!("{PREFIX}-trial{number}"))?;
    }
    let note = format!(
        "{} verdicts during a gap and {} after a wait held without the drives that they called needless",
        trials.during_gaps, trials.after_waits
    );
    cluster.note(note);
    shell
        .insist(
            "cluster set --rebuild-max-rate 0 --rebuild-min-rate 64MiB/s",
            None,
        )
        .map(drop)
}

impl Trials<'_> {
    fn json(&self, line: &str) -> anyhow::Result<Json> {
        let output = self.shell.insist(line, None)?;
        Ok(serde_json::from_slice(&output)?)
    }

    fn verdict(&self, volume: &str) -> anyhow::Result<Json> {
        Ok(self.json(&format!("volume show {volume}"))?["info"]["protection"].take())
    }

    /// Runs a command without consent, which must not lower what any volume survives.
    fn change(&mut self, line: &str) -> anyhow::Result<()> {
        self.shell.insist(line, None)?;
        for volume in self.images.keys() {
            let verdict = self.verdict(volume)?;
            let survives = verdict["achieved"]["drives"].as_u64().context("no verdict")?;
            let before = self.survives.insert(volume.clone(), survives);
            ensure!(
                before <= Some(survives),
                "after `weft {line}` volume {volume} has lost protection: {verdict}"
            );
        }
        Ok(())
    }

    fn import(&mut self, name: &str, image: Image, options: &str) -> anyhow::Result<()> {
        let file = format!("{IMAGES}/{name}.raw");
        fs::write(self.shell.directory.join(&file), image.bytes())?;
        self.images.insert(name.to_owned(), image);
        self.change(&format!(
            "volume import {file} {name} --block-bytes 4096 {options}"
        ))?;
        Ok(fs::remove_file(self.shell.directory.join(file))?)
    }

    fn import_new(&mut self, name: &str, options: &str) -> anyhow::Result<()> {
        let image = Image::draw(&mut self.cluster.random, BLOCKS);
        self.import(name, image, options)
    }

    /// Makes a change of `volume`, and tries its verdict at once, and again when the change's wait has returned.
    fn change_and_try(&mut self, volume: &str, options: &str) -> anyhow::Result<()> {
        let line = format!("volume set {volume} {options}");
        self.change(&line)?;
        let verdict = self.verdict(volume)?;
        self.during_gaps += usize::from(verdict["gaps"][0].is_object());
        self.read_without_needless_drives(volume, &verdict["achieved"], &verdict["pools"])?;
        self.change(&format!("{line} --wait"))?;
        // A wait claims the volume's settings, whatever the verdict says.
        let info = self.json(&format!("volume show {volume}"))?["info"].take();
        let pools = match info["pool"].as_str() {
            Some("default") => serde_json::json!(["default", "fast"]),
            _ => serde_json::json!([info["pool"]]),
        };
        self.after_waits += 1;
        self.read_without_needless_drives(volume, &info["protection"]["promised"], &pools)
    }

    /// Returns the files of the drives that none of `pools` uses, and of as many nodes as `survives` allows.
    fn draw_needless_drives(&mut self, survives: &Json, pools: &Json) -> anyhow::Result<Vec<PathBuf>> {
        let map = self.cluster.observer.map()?;
        let names = pools.as_array().context("no pools")?;
        let is_needed = |class: DriveClass| {
            let mut pools = map.pools.values();
            pools.any(|pool| pool.takes(class) && names.iter().any(|name| *name == pool.name))
        };
        let mut nodes = Vec::from_iter(0..NODES);
        nodes.shuffle(&mut self.cluster.random);
        nodes.truncate(survives["servers"].as_u64().context("no verdict")? as usize);
        let mut files = Vec::new();
        for (node, agent) in self.cluster.agents.list.iter().enumerate() {
            let drives = agent.config.drives.iter();
            let needless = drives.filter(|drive| nodes.contains(&node) || !is_needed(drive.class));
            files.extend(needless.map(|drive| drive.path.clone()));
        }
        Ok(files)
    }

    /// Restarts all agents, since they serve recent data from memory, and renames files meanwhile.
    fn restart(&mut self, renames: impl Iterator<Item = [PathBuf; 2]>) -> anyhow::Result<()> {
        for node in 0..NODES {
            self.cluster.end_agent(node, Agents::kill)?;
        }
        for [from, to] in renames {
            fs::rename(from, to)?;
        }
        (0..NODES).try_for_each(|node| self.cluster.agents.start(node))
    }

    fn read_without_needless_drives(
        &mut self,
        volume: &str,
        survives: &Json,
        pools: &Json,
    ) -> anyhow::Result<()> {
        let attached = self.json(&format!(
            "volume attach {volume} --host {} --no-authentication",
            host_nqn(HOST)
        ))?;
        let subnqn = attached["subnqn"].as_str().context("no NQN")?.parse()?;
        let files = self.draw_needless_drives(survives, pools)?;
        let situation = format!(
            "volume {volume}, said to survive {survives} in {pools}, without {} drives",
            files.len()
        );
        self.cluster.say(&situation);
        let hidden = |file: &PathBuf| file.with_extension("hidden");
        self.restart(files.iter().map(|file| [file.clone(), hidden(file)]))?;
        let paths = self.shell.paths.clone();
        let bytes = self.cluster.wait_for(&format!("a host reads {situation}"), |_| {
            Ok(image::read(&paths, &subnqn).ok())
        })?;
        ensure!(
            bytes == self.images[volume].bytes(),
            "{situation} has wrong contents"
        );
        self.restart(files.iter().map(|file| [hidden(file), file.clone()]))?;
        self.cluster.wait_until_complete()
    }

    /// The clone is encrypted and has more parity. A volume operator who cannot see the base exports and backs up a thin clone.
    fn clone_a_weaker_base(&mut self, name: &str) -> anyhow::Result<()> {
        let base = format!("{name}-base");
        self.import_new(&base, "--ec 2+1")?;
        self.change(&format!("snapshot create {base}@s"))?;
        let thin = format!("{name}-thin");
        for (clone, options) in [(name, "--encrypt"), (&thin, "--no-flatten")] {
            self.images.insert(clone.to_owned(), self.images[&base].clone());
            self.change(&format!("volume clone {base}@s {clone} --pool other {options}"))?;
        }
        self.shell
            .expect(&format!("volume set {base} --ec 2+0 --no-redundancy"), 4)?;
        self.change_and_try(name, "--ec 3+2")?;
        ensure!(
            self.verdict(name)?["encrypted"] == true,
            "{name} is not encrypted"
        );

        let file = format!("{IMAGES}/{thin}.raw");
        self.change(&format!("volume export {thin} {file} --credential {TENANT}"))?;
        self.change(&format!("backup create {thin} --credential {TENANT}"))?;
        let path = self.shell.directory.join(file);
        ensure!(
            fs::read(&path)? == self.images[&thin].bytes(),
            "the export of {thin} is wrong"
        );
        Ok(fs::remove_file(path)?)
    }

    fn move_shared_blocks(&mut self, name: &str) -> anyhow::Result<()> {
        self.import_new(name, "")?;
        self.import(&format!("{name}-twin"), self.images[name].clone(), "")?;
        self.change("dedup start default --wait")?;
        self.change_and_try(name, "--pool other")
    }

    /// The volume shares blocks before it gets more parity.
    fn raise_parity(&mut self, name: &str) -> anyhow::Result<()> {
        self.import_new(name, "--ec 3+1")?;
        self.change("dedup start default --wait")?;
        self.change_and_try(name, "--ec 3+2")
    }

    fn move_backed_up_volume(&mut self, name: &str) -> anyhow::Result<()> {
        self.import_new(name, "--pool other")?;
        let schedule = format!("--pool other -r {REPOSITORY}");
        self.change(&format!("backup schedule set {schedule} --every 1d --keep 7"))?;
        let backups = |this: &Self| this.json(&format!("backup list {name}"));
        let shell = self.shell;
        self.cluster.wait_until("the scheduled backup is made", |_| {
            std::thread::sleep(std::time::Duration::from_secs(1));
            let listed = shell.insist(&format!("backup schedule list {name}"), None)?;
            Ok(serde_json::from_slice::<Json>(&listed)?[0]["state"] == "ok")
        })?;
        let before = backups(self)?;
        self.shell
            .expect(&format!("volume set {name} --pool default"), 4)?;
        self.change_and_try(name, "--pool default --allow-less-protection")?;
        ensure!(
            before[0].is_object() && backups(self)? == before,
            "the move of {name} has changed its backups"
        );
        self.change(&format!("backup schedule remove {schedule}"))
    }

    /// The key is then only in the agents' memory.
    fn lose_key_file(&mut self, name: &str) -> anyhow::Result<()> {
        self.import_new(name, "--encrypt")?;
        self.cluster.insist(&["node", "ok-to-stop", "n1"])?;
        let path = self.shell.directory.join(CLUSTER_KEYS);
        let keys = fs::read(&path)?;
        fs::write(&path, "")?;
        let may_stop = self.shell.attempt("node ok-to-stop n1", None)?.status.success();
        fs::write(&path, keys)?;
        ensure!(!may_stop, "`weft node ok-to-stop` agrees to lose a key");
        Ok(())
    }
}
