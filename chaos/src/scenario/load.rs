//! The volumes of a run, the hosts that use them, and the check of all that the hosts saw.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, ensure};
use weft_client::{Authentication, HostSpec, VolumeSpec};
use weft_proto::units::MIB;
use weft_state::ClusterMap;

use super::observer::Observer;
use super::report::Report;
use super::{DATA_BYTES_MAX, LoadSettings, say};
use crate::checker;
use crate::clients::bulk::Bulk;
use crate::clients::timeline::Timeline;
use crate::clients::{self, Harvest, VOLUME_BYTES, Volume, Watch};

/// Volumes of a run.
const VOLUMES: u16 = 2;
/// Nodes through each of which the blocks of the checked load are read back.
const READ_BACK_PATHS: usize = 3;

/// The hosts of a run.
pub(super) struct Load {
    pub(super) volumes: Vec<Volume>,
    pub(super) watch: Arc<Watch>,
    pub(super) bulk: Bulk,
    settings: LoadSettings,
    threads: Vec<JoinHandle<anyhow::Result<Harvest>>>,
}

/// Attaches the hosts of the volume with the number `index`. They prove nothing, since they also serve for two clusters and
/// for a recovered one, and their volumes hold only test data.
pub(super) fn attach_hosts(observer: &Observer, name: &str, index: u16) -> anyhow::Result<()> {
    for host in clients::hosts(index) {
        let spec = HostSpec {
            authentication: Authentication::Declined,
            shared: Some(true),
            ..HostSpec::from(&clients::host_nqn(host))
        };
        observer.block_on(observer.client.attach_host(name, spec))?;
    }
    Ok(())
}

impl LoadSettings {
    /// Returns the volumes to create, named `prefix` and a number.
    pub(super) fn volume_specs(&self, prefix: &str) -> anyhow::Result<Vec<VolumeSpec>> {
        let size = VOLUME_BYTES + u64::from(self.volume_mib()?) * MIB;
        let spec = |index| VolumeSpec::new(format!("{prefix}{index}"), size);
        Ok((0..VOLUMES).map(spec).collect())
    }

    fn volume_mib(&self) -> anyhow::Result<u32> {
        let bytes = self.data_bytes;
        ensure!(
            (1..=DATA_BYTES_MAX).contains(&bytes),
            "{bytes} bytes of data are out of range; use 1MiB to 1TiB"
        );
        Ok(bytes.div_ceil(u64::from(VOLUMES) * MIB).try_into()?)
    }
}

impl Load {
    /// Prepares the load of the volumes of `specs`, which exist in `map`.
    pub(super) fn new(
        settings: &LoadSettings,
        specs: &[VolumeSpec],
        map: &ClusterMap,
        began: Instant,
    ) -> anyhow::Result<Self> {
        let volume = |(index, spec): (u16, &VolumeSpec)| {
            let name = spec.name.clone();
            let found = map.volume_named(&name);
            let subnqn = found
                .with_context(|| format!("volume {name} is gone"))?
                .subnqn
                .clone();
            Ok(Volume { index, name, subnqn })
        };
        let volumes = (0..).zip(specs).map(volume).collect::<anyhow::Result<Vec<_>>>()?;
        let watch = Arc::new(Watch::new(began)?);
        watch.set_paths(super::observer::paths(map));
        Ok(Self {
            bulk: Bulk::new(&volumes, settings.volume_mib()?),
            volumes,
            watch,
            settings: settings.clone(),
            threads: Vec::new(),
        })
    }

    pub(super) fn timeline(&self) -> &Timeline {
        &self.watch.timeline
    }

    /// Returns the time since the start of the run.
    pub(super) fn now(&self) -> Duration {
        self.watch.began.elapsed()
    }

    /// Writes the bulk data and returns the rate, in bytes per second. It fails early once `is_interrupted` is true.
    pub(super) fn fill(&self, is_interrupted: impl Fn() -> bool) -> anyhow::Result<f64> {
        let time = self.bulk.write(&self.watch.paths(), is_interrupted)?;
        let rate = self.bulk.bytes() as f64 / time.as_secs_f64();
        let size = weft_client::format_bytes(self.bulk.bytes());
        let text = format!("wrote {size} sequentially at {:.0} MiB/s", rate / MIB as f64);
        say(self.watch.began, &text);
        Ok(rate)
    }

    /// Starts the hosts, or lets them go on after [`Self::pause`].
    pub(super) fn run(&mut self) {
        self.watch.paused.store(false, Ordering::Relaxed);
        if !self.threads.is_empty() {
            return;
        }
        let LoadSettings { seed, think_max, .. } = self.settings;
        let (volumes, watch) = (self.volumes.clone(), self.watch.clone());
        let checked = move || clients::run(&volumes, &watch.paths(), seed, think_max, &watch);
        let (bulk, watch) = (self.bulk.clone(), self.watch.clone());
        let readers = move || {
            bulk.read_at_random(seed, think_max, &watch)?;
            Ok(Harvest::default())
        };
        self.threads = vec![std::thread::spawn(checked), std::thread::spawn(readers)];
    }

    /// Keeps the hosts from submitting further commands.
    pub(super) fn pause(&self) {
        self.watch.paused.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_running(&self) -> bool {
        !self.threads.is_empty() && !self.watch.paused.load(Ordering::Relaxed)
    }

    /// Fails if a multipath host has seen an error, or the hosts have ended early.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        ensure!(
            self.timeline().failed() == 0,
            "a host saw an I/O error or wrong data"
        );
        ensure!(
            !self.threads.iter().any(JoinHandle::is_finished),
            "the hosts ended early"
        );
        Ok(())
    }

    /// Returns when every volume had completed a write that was submitted after `time`. It is `None` until then, and
    /// while a command from before then is in flight.
    pub(super) fn resumed_after(&self, time: Duration) -> Option<Duration> {
        let volumes = || self.volumes.iter().map(|volume| volume.index);
        let writes = volumes().map(|volume| self.timeline().first_write_after(volume, time));
        let resumed = writes.collect::<Option<Vec<_>>>()?.into_iter().max()?;
        let mut in_flight = volumes().filter_map(|volume| self.timeline().oldest_in_flight(volume));
        in_flight.all(|submitted| submitted > resumed).then_some(resumed)
    }

    /// Returns the pauses that are over, volume by volume.
    pub(super) fn pauses(&self) -> impl Iterator<Item = (&Volume, Vec<Range<Duration>>)> {
        self.volumes
            .iter()
            .map(|volume| (volume, self.timeline().pauses(volume.index)))
    }

    /// Waits for the hosts' last commands, and adds what they saw to `report`.
    pub(super) fn stop_hosts(&mut self, report: &mut Report) {
        self.watch.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let harvest = thread.join().unwrap_or_else(|_| Err(anyhow!("a host panicked")));
            report.add_harvest(harvest);
        }
    }

    /// Stops the hosts, reads everything back unless the run has failed already, and adds all findings to `report`.
    pub(super) fn finish(&mut self, report: &mut Report) {
        self.stop_hosts(report);
        let paths = self.watch.paths();
        if report.passed() {
            say(self.watch.began, "read everything back");
            let some = &paths[..paths.len().min(READ_BACK_PATHS)];
            report.add_harvest(clients::read_back(&self.volumes, some, &self.watch));
        }
        if report.passed() {
            match self.bulk.verify(&paths) {
                Ok(()) => report.data_bytes_verified = self.bulk.bytes(),
                Err(error) => report.failures.push(format!("{error:#}")),
            }
        }
        report.data_bytes = self.bulk.bytes();
        report.failures.extend(self.watch.mirror.result().1);
        report.violations = checker::check(&report.harvest.history);
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.watch.stop.store(true, Ordering::Relaxed);
    }
}
