//! Background work in six whole agents. It uses only commands and metrics of 0.3.0, so that `--against` can run that release.

use std::io::Read as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use tokio::runtime::LocalRuntime;
use weft_proto::units::{BLOCK_BYTES, MIB};

use super::super::figures::{COMPACTED, DEEP_WRITES, SHALLOW_READS};
use super::beside::{self, Pace, Subject, Work};
use super::{Readings, nightly};
use crate::fixture::aged::{Aged, Sizes, Spec};
use crate::load::standard::Standard;
use crate::measure::latency::Latencies;
use crate::measure::pairs::merged;
use crate::node::Node;
use crate::runner::Plan;

/// As many commands as 24 guests send at 50 in a second each. 70 % are reads.
pub(super) const QUIET: Standard = Standard::new(70, 4, 1).every(Duration::from_micros(833));

/// The least size of a drive in a pool that must not get low on space.
const ROOMY_DRIVE_BYTES: u64 = 512 * MIB;

/// The writes that leave garbage for compaction last this long.
const BURST: Duration = Duration::from_millis(700);

/// For this long after their last command, hosts still slow background work.
const HOSTS_LINGER: Duration = Duration::from_millis(100);

/// Work has ended once it has stood still for this long without hosts.
const STILL: Duration = Duration::from_millis(500);

/// Returns the readings of one binary.
pub(super) fn measure(node: &Node, binary: &Path, plan: &Plan) -> Readings {
    let factor = plan.scale.min(4);
    let pace = Pace {
        window: Duration::from_millis(40),
        commands: 3000 * factor,
        limit: Duration::from_secs(10 * factor),
    };
    let full = Spec {
        binary,
        drive_bytes: super::super::drive_bytes(plan),
        volumes: 1,
        cache_mib: None,
        erasure_code: None,
        sizes: None,
    };
    let drive_bytes = full.drive_bytes.max(ROOMY_DRIVE_BYTES);
    let roomy = Spec {
        drive_bytes,
        sizes: Some(Sizes {
            volume: drive_bytes,
            used: drive_bytes,
        }),
        ..full
    };
    let measure_work = |cluster: &mut Aged, work: Work, readings: &mut Readings| {
        let mut subject = Working {
            cluster,
            binary,
            work,
            created: Instant::now(),
            export: None,
            exported: Arc::default(),
            rebuilds: 0,
            drive_out: None,
        };
        // Each round of compaction yields only a few windows.
        let limit = pace.limit * if work == Work::Compaction { 3 } else { 1 };
        let pace = Pace { limit, ..pace };
        let loads = [("depth 1", SHALLOW_READS), ("quiet", QUIET)];
        beside::measure(&mut subject, work, work.name(), &loads, pace, readings);
    };
    let mut readings = Readings::default();
    readings.attempt("compaction", |readings| {
        let mut cluster = Aged::start(node, full)?;
        cluster.fill_quarter()?;
        cluster.age()?;
        measure_work(&mut cluster, Work::Compaction, readings);
        Ok(())
    });
    readings.attempt("scrub, export and rebuild", |readings| {
        // Five shards leave a drive to rebuild on.
        let erasure_code = Some("3+2");
        let mut cluster = Aged::start(
            node,
            Spec {
                erasure_code,
                ..roomy
            },
        )?;
        cluster.fill(cluster.sizes.used)?;
        cluster
            .agents
            .run_command(&["snapshot", "create", "v0", "image"])?;
        cluster
            .agents
            .run_command(&["cluster", "set", "--rebalance-data", "off"])?;
        for work in [Work::Scrub, Work::Export, Work::Rebuild] {
            measure_work(&mut cluster, work, readings);
        }
        Ok(())
    });
    readings.attempt("nightly scan", |readings| {
        readings
            .rows
            .push(nightly::measure(&mut Aged::start(node, roomy)?)?);
        Ok(())
    });
    readings
}

/// A cluster, and the work that it is given.
struct Working<'a> {
    cluster: &'a mut Aged,
    binary: &'a Path,
    work: Work,
    created: Instant,
    export: Option<Child>,
    /// The bytes that all exports have written.
    exported: Arc<AtomicU64>,
    rebuilds: usize,
    drive_out: Option<String>,
}

impl Working<'_> {
    /// Starts an export into a pipe, and a thread that counts its bytes until it ends.
    fn start_export(&mut self) -> anyhow::Result<()> {
        let mut child = Command::new(self.binary)
            .args(["--cluster", &self.cluster.agents.control_addresses().join(",")])
            .args(["volume", "export", "v0@image", "-", "--no-checksum"])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .context("cannot run `weft volume export`")?;
        let mut image = child.stdout.take().context("the export has no output")?;
        self.export = Some(child);
        let exported = Arc::clone(&self.exported);
        std::thread::spawn(move || {
            let mut buffer = vec![0; MIB as usize];
            while let Ok(bytes @ 1..) = image.read(&mut buffer) {
                exported.fetch_add(bytes as u64, Ordering::Relaxed);
            }
        });
        Ok(())
    }

    /// Marks the next drive out. The drive of the previous rebuild is empty, and takes its columns.
    fn start_rebuild(&mut self) -> anyhow::Result<()> {
        let agents = &self.cluster.agents;
        let map = LocalRuntime::new()?.block_on(async { agents.metadata_client().map().await })?;
        self.rebuilds += 1;
        let drive = map.drives.values().cycle().nth(self.rebuilds);
        let name = &drive.context("the cluster has no drives")?.name;
        agents.run_command(&["drive", "out", name])?;
        self.drive_out = Some(name.clone());
        Ok(())
    }
}

impl Subject for Working<'_> {
    fn start(&mut self) -> anyhow::Result<()> {
        match self.work {
            Work::Compaction => {
                self.cluster.run(DEEP_WRITES, self.cluster.sizes.used, 1, BURST)?;
                std::thread::sleep(HOSTS_LINGER);
                Ok(())
            }
            Work::Scrub => self
                .cluster
                .agents
                .run_command(&["scrub", "start", "v0"])
                .map(drop),
            Work::Export => self.start_export(),
            Work::Rebuild => self.start_rebuild(),
        }
    }

    fn finish(&mut self) -> anyhow::Result<()> {
        if let Some(export) = self.export.take() {
            let output = export.wait_with_output()?;
            let message = String::from_utf8_lossy(&output.stderr);
            ensure!(output.status.success(), "`weft volume export` failed: {message}");
        }
        beside::settle(self, STILL)?;
        if let Some(name) = self.drive_out.take() {
            self.cluster.agents.run_command(&["drive", "in", &name])?;
        }
        Ok(())
    }

    fn progress(&self) -> anyhow::Result<f64> {
        match self.work {
            Work::Compaction => Ok(self.cluster.metric(COMPACTED)? * BLOCK_BYTES as f64),
            Work::Scrub => self.cluster.metric("weft_volume_scrubbed_bytes_total"),
            Work::Export => Ok(self.exported.load(Ordering::Relaxed) as f64),
            Work::Rebuild => self.cluster.metric("weft_volume_rebuilt_bytes_total"),
        }
    }

    fn window(&mut self, load: Option<Standard>, length: Duration) -> anyhow::Result<Latencies> {
        let Some(load) = load else {
            std::thread::sleep(length);
            return Ok(Latencies::default());
        };
        Ok(merged(&self.cluster.run(
            load,
            self.cluster.sizes.used,
            1,
            length,
        )?))
    }

    fn now(&self) -> Duration {
        self.created.elapsed()
    }
}
