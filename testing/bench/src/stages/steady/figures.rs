//! Takes a cluster from empty to aged, and measures the figures of the stage on the way.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weft_proto::units::MIB;

use super::clones;
use crate::fixture::aged::{Aged, Sizes, Spec};
use crate::load::standard::Standard;
use crate::machine::{context_switches, status_bytes};
use crate::measure::latency::Latencies;
use crate::measure::pairs::{Window, merged};
use crate::measure::statistics::estimate;
use crate::node::Node;
use crate::runner::Plan;

pub(super) const COMPACTED: &str = "weft_volume_compacted_blocks_total";
pub(super) const DRIVE_BYTES: &str = "weft_volume_drive_bytes_total";
pub(super) const DRIVE_READS: &str = "weft_volume_drive_reads_total";
pub(super) const USER_BYTES: &str = "weft_volume_user_bytes_total";
const RAFT_ENTRIES: &str = "weft_raft_applied_index";
const USER_READ_BYTES: &str = "weft_volume_user_read_bytes_total";

pub(super) const DEEP_WRITES: Standard = Standard::new(0, 4, 128);
const DEEP_READS: Standard = Standard::new(100, 4, 128);
pub(super) const SHALLOW_WRITES: Standard = Standard::new(0, 4, 1);
pub(super) const SHALLOW_READS: Standard = Standard::new(100, 4, 1);
const LARGE_WRITES: Standard = Standard::new(0, 1024, 8);
pub(super) const LARGE_READS: Standard = Standard::new(100, 1024, 8);
const SCAN: Standard = Standard::new(100, 128, 16);

/// Windows of a row, each so many times as long as the plan's. A window spans several bands.
const WINDOWS: usize = 9;
const WINDOW_FACTOR: u32 = 5;

/// Copies at depth 1 are counted in so many periods, each of so many windows.
const SHALLOW_PERIODS: usize = 5;
const SHALLOW_PERIOD_WINDOWS: usize = 4;

/// The scan covers the volumes' data divided by this.
const SCAN_DIVISOR: u64 = 16;

/// The rows of the stage, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Figure {
    Stalls,
    TailRatio,
    SmallWrites,
    LargeWrites,
    SmallReads,
    LargeReads,
    LargeReadCommands,
    ReadsWithSmallCache,
    WritesWithSmallCache,
    RelocationReads,
    DeepAmplification,
    DeepCopies,
    RaftEntries,
    ShallowAmplification,
    ShallowCopies,
    ScanReads,
    CompactingReadTail,
    BaseReads,
    WakeUps,
    FreshWriteCpu,
    FreshReadCpu,
    BusyRate,
    BusyCpu,
    BusyTail,
    BusyAmplification,
    BusyCopies,
    QuietCpu,
    QuietTail,
    QuietAmplification,
    QuietCopies,
    IdleCpu,
    Memory,
}

/// The windows of each figure. A count has one.
pub(super) type Figures = BTreeMap<Figure, Vec<Window>>;

/// A cluster, and its figures so far.
pub(super) struct Run {
    pub(super) cluster: Aged,
    pub(super) window: Duration,
    pub(super) figures: Figures,
}

/// Returns the figures of one binary, and the sizes of its volumes.
pub(super) fn measure(node: &Node, spec: Spec<'_>, plan: &Plan) -> anyhow::Result<(Figures, Sizes)> {
    let mut run = Run::start(node, spec, plan)?;
    if spec.volumes == 1 {
        run.idle()?;
    }
    let fresh_p99 = run.fresh()?;
    run.cluster.age()?;
    let rate = run.deep_writes()?;
    run.reads(fresh_p99)?;
    run.shallow_writes()?;
    run.large_reads()?;
    run.scan()?;
    // Last, and short: each pass puts the volume in order.
    let large = run
        .cluster
        .run(LARGE_WRITES, run.cluster.sizes.used, WINDOWS, run.window / 2)?;
    run.figures.insert(Figure::LargeWrites, large);
    run.count_memory()?;

    let Run {
        cluster,
        window,
        figures,
    } = run;
    let sizes = cluster.sizes;
    drop(cluster);
    let spec = Spec {
        sizes: Some(sizes),
        cache_mib: Some(1),
        ..spec
    };
    let mut run = Run {
        cluster: Aged::start(node, spec)?,
        window,
        figures,
    };
    run.small_cache(rate)?;
    let Run {
        cluster, mut figures, ..
    } = run;
    drop(cluster);
    if spec.volumes == 1 {
        let reads = clones::base_reads(
            node,
            Spec {
                cache_mib: None,
                ..spec
            },
        )?;
        figures.insert(Figure::BaseReads, vec![counted(reads)]);
    }
    Ok((figures, sizes))
}

pub(super) fn counted(value: f64) -> Window {
    Window {
        value,
        ..Window::default()
    }
}

fn median(windows: &[Window]) -> f64 {
    estimate(&Vec::from_iter(windows.iter().map(|window| window.value))).median
}

pub(super) fn quantile(latencies: &Latencies, quantile: f64) -> f64 {
    latencies.quantile_us(quantile).unwrap_or(f64::NAN)
}

impl Run {
    pub(super) fn start(node: &Node, spec: Spec<'_>, plan: &Plan) -> anyhow::Result<Self> {
        Ok(Self {
            cluster: Aged::start(node, spec)?,
            window: plan.window * WINDOW_FACTOR,
            figures: Figures::new(),
        })
    }

    /// Records the resident memory of all agents.
    pub(super) fn count_memory(&mut self) -> anyhow::Result<()> {
        let resident = |process| status_bytes(&format!("/proc/{process}/status"), "VmRSS:");
        let bytes = self
            .cluster
            .processes()
            .map(resident)
            .sum::<anyhow::Result<u64>>()?;
        self.count(Figure::Memory, bytes as f64 / MIB as f64);
        Ok(())
    }

    pub(super) fn count(&mut self, figure: Figure, value: f64) {
        self.figures.entry(figure).or_default().push(counted(value));
    }

    /// Runs `load` on `bytes` of each volume, and returns its windows and the growth of `metrics`.
    pub(super) fn load<const N: usize>(
        &mut self,
        load: Standard,
        bytes: u64,
        windows: usize,
        metrics: [&str; N],
    ) -> anyhow::Result<(Vec<Window>, [f64; N])> {
        let mut growth = [0.0; N];
        for (growth, name) in growth.iter_mut().zip(metrics) {
            *growth -= self.cluster.metric(name)?;
        }
        let windows = self.cluster.run(load, bytes, windows, self.window)?;
        for (growth, name) in growth.iter_mut().zip(metrics) {
            *growth += self.cluster.metric(name)?;
        }
        Ok((windows, growth))
    }

    fn idle(&mut self) -> anyhow::Result<()> {
        let switches = || {
            self.cluster
                .processes()
                .map(context_switches)
                .sum::<anyhow::Result<u64>>()
        };
        std::thread::sleep(self.window * 3);
        let before = switches()?;
        let started = Instant::now();
        std::thread::sleep(self.window * 5);
        let rate = switches()?.saturating_sub(before) as f64 / started.elapsed().as_secs_f64();
        self.count(Figure::WakeUps, rate);
        Ok(())
    }

    /// Measures a pool with ample room, and returns the p99 of its reads at depth 1.
    fn fresh(&mut self) -> anyhow::Result<f64> {
        let bytes = self.cluster.fill_quarter()?;
        let (reads, []) = self.load(SHALLOW_READS, bytes, 3, [])?;
        for (figure, load) in [
            (Figure::FreshReadCpu, DEEP_READS),
            (Figure::FreshWriteCpu, DEEP_WRITES),
        ] {
            for _ in 0..WINDOWS {
                let before = self.cluster.cpu_time();
                let commands = merged(&self.cluster.run(load, bytes, 1, self.window / 2)?).count();
                let spent = self.cluster.cpu_time().saturating_sub(before);
                self.count(figure, spent.as_secs_f64() * 1e6 / commands as f64);
            }
        }
        Ok(quantile(&merged(&reads), 0.99))
    }

    /// Returns their rate.
    fn deep_writes(&mut self) -> anyhow::Result<f64> {
        let metrics = [DRIVE_BYTES, USER_BYTES, DRIVE_READS, COMPACTED, RAFT_ENTRIES];
        let (windows, [drive_bytes, user_bytes, reads, relocated, entries]) =
            self.load(DEEP_WRITES, self.cluster.sizes.used, WINDOWS, metrics)?;
        for window in &windows {
            self.count(Figure::Stalls, window.stalled * 100.0);
        }
        let latencies = merged(&windows);
        self.count(
            Figure::TailRatio,
            quantile(&latencies, 0.999) / latencies.mean_us(),
        );
        self.count(Figure::DeepAmplification, drive_bytes / user_bytes);
        self.count(
            Figure::DeepCopies,
            relocated * DEEP_WRITES.bytes() as f64 / user_bytes,
        );
        self.count(Figure::RaftEntries, entries * (1024 * MIB) as f64 / user_bytes);
        self.count(Figure::RelocationReads, reads / relocated);
        let rate = median(&windows);
        self.figures.insert(Figure::SmallWrites, windows);
        Ok(rate)
    }

    /// Reads right after writes, which have left garbage. Only the windows in which blocks were relocated count.
    fn reads(&mut self, fresh_p99: f64) -> anyhow::Result<()> {
        let used = self.cluster.sizes.used;
        let mut compacting = Vec::new();
        for _ in 0..WINDOWS {
            let (windows, [relocated]) = self.load(SHALLOW_READS, used, 1, [COMPACTED])?;
            compacting.extend(windows.into_iter().filter(|_| relocated > 0.0));
        }
        self.count(
            Figure::CompactingReadTail,
            quantile(&merged(&compacting), 0.99) / fresh_p99,
        );
        let windows = self.cluster.run(DEEP_READS, used, WINDOWS, self.window / 2)?;
        self.figures.insert(Figure::SmallReads, windows);
        Ok(())
    }

    /// Deep writes first use up the space that was freed during the reads.
    fn shallow_writes(&mut self) -> anyhow::Result<()> {
        let used = self.cluster.sizes.used;
        self.cluster.pass(DEEP_WRITES, used)?;
        self.load(SHALLOW_WRITES, used, WINDOWS, [])?;
        let mut all_drive_bytes = 0.0;
        let mut all_user_bytes = 0.0;
        let mut most_copies: f64 = 0.0;
        for _ in 0..SHALLOW_PERIODS {
            let (_, [drive_bytes, user_bytes, relocated]) = self.load(
                SHALLOW_WRITES,
                used,
                SHALLOW_PERIOD_WINDOWS,
                [DRIVE_BYTES, USER_BYTES, COMPACTED],
            )?;
            all_drive_bytes += drive_bytes;
            all_user_bytes += user_bytes;
            most_copies = most_copies.max(relocated * SHALLOW_WRITES.bytes() as f64 / user_bytes);
        }
        self.count(Figure::ShallowAmplification, all_drive_bytes / all_user_bytes);
        self.count(Figure::ShallowCopies, most_copies);
        Ok(())
    }

    /// Reads the volumes once in order. One pass is too little to make the engine rewrite them.
    fn large_reads(&mut self) -> anyhow::Result<()> {
        let used = self.cluster.sizes.used;
        let reads_before = self.cluster.metric(DRIVE_READS)?;
        let bytes_before = self.cluster.metric(USER_READ_BYTES)?;
        let started = Instant::now();
        self.cluster.pass(LARGE_READS, used)?;
        let seconds = started.elapsed().as_secs_f64();
        let reads = self.cluster.metric(DRIVE_READS)? - reads_before;
        let bytes = self.cluster.metric(USER_READ_BYTES)? - bytes_before;
        self.count(Figure::LargeReads, bytes / seconds / 1e9);
        self.count(Figure::LargeReadCommands, reads * MIB as f64 / bytes);
        Ok(())
    }

    fn scan(&mut self) -> anyhow::Result<()> {
        let bytes = self.cluster.sizes.used / SCAN_DIVISOR;
        self.load(SCAN, bytes, 2 * WINDOWS, [])?;
        // Ranges that are scanned regularly are put in order while their hosts rest.
        self.cluster.wait_for_defragmentation()?;
        let (_, [reads, read_bytes]) = self.load(SCAN, bytes, 2, [DRIVE_READS, USER_READ_BYTES])?;
        self.count(Figure::ScanReads, reads * SCAN.bytes() as f64 / read_bytes);
        Ok(())
    }

    /// Measures a cluster whose volumes have a cache of 1 MiB. `rate` is that of deep writes without a limit.
    fn small_cache(&mut self, rate: f64) -> anyhow::Result<()> {
        self.cluster.age()?;
        let used = self.cluster.sizes.used;
        for window in self.load(DEEP_WRITES, used, WINDOWS, [])?.0 {
            self.count(Figure::WritesWithSmallCache, window.value / rate);
        }
        let (_, [reads, read_bytes]) = self.load(DEEP_READS, used, 3, [DRIVE_READS, USER_READ_BYTES])?;
        self.count(
            Figure::ReadsWithSmallCache,
            reads * DEEP_READS.bytes() as f64 / read_bytes,
        );
        Ok(())
    }
}
