//! The figures of a hyperconverged server: many aged volumes, each with a guest at low depth.

use std::time::{Duration, Instant};

use super::figures::{COMPACTED, DRIVE_BYTES, Figure, Figures, Run, USER_BYTES, quantile};
use crate::fixture::aged::{Sizes, Spec};
use crate::load::standard::Standard;
use crate::measure::pairs::{Window, merged};
use crate::node::Node;
use crate::runner::Plan;

/// The volumes of the server.
pub(super) const VOLUMES: usize = 24;

/// Two commands in flight on each volume, of which 70 % are reads.
const BUSY: Standard = Standard::new(70, 4, 2 * VOLUMES);

/// The commands of a quiet guest: 50 in a second, of which 70 % are reads.
const QUIET: Standard = Standard::new(70, 4, VOLUMES).every(Duration::from_millis(20));

/// The windows of a row.
const WINDOWS: usize = 9;

/// Returns the figures of one binary, and the sizes of its volumes.
pub(super) fn measure(node: &Node, spec: Spec<'_>, plan: &Plan) -> anyhow::Result<(Figures, Sizes)> {
    let mut run = Run::start(node, spec, plan)?;
    run.cluster.fill_quarter()?;
    measure_idle(&mut run);
    run.cluster.age()?;
    let figures = [
        Figure::BusyCpu,
        Figure::BusyTail,
        Figure::BusyAmplification,
        Figure::BusyCopies,
    ];
    let windows = measure_load(&mut run, BUSY, figures)?;
    run.figures.insert(Figure::BusyRate, windows);
    let figures = [
        Figure::QuietCpu,
        Figure::QuietTail,
        Figure::QuietAmplification,
        Figure::QuietCopies,
    ];
    measure_load(&mut run, QUIET, figures)?;
    run.count_memory()?;
    Ok((run.figures, run.cluster.sizes))
}

/// Measures the CPU time of the agents, once the volumes have published the roots for their first writes.
fn measure_idle(run: &mut Run) {
    std::thread::sleep(run.window * 10);
    let before = run.cluster.cpu_time();
    let started = Instant::now();
    std::thread::sleep(run.window * 10);
    let spent = run.cluster.cpu_time().saturating_sub(before);
    run.count(Figure::IdleCpu, spent.div_duration_f64(started.elapsed()) * 100.0);
}

/// Runs `load`, and records its CPU time, p99, drive bytes and copies as `figures`. Returns the windows of the load.
fn measure_load(run: &mut Run, load: Standard, figures: [Figure; 4]) -> anyhow::Result<Vec<Window>> {
    let used = run.cluster.sizes.used;
    // Compaction first adapts to the load.
    run.load(load, used, WINDOWS / 2, [])?;
    let before = run.cluster.cpu_time();
    let (windows, [drive_bytes, user_bytes, relocated]) =
        run.load(load, used, WINDOWS, [DRIVE_BYTES, USER_BYTES, COMPACTED])?;
    let spent = run.cluster.cpu_time().saturating_sub(before);
    let latencies = merged(&windows);
    let values = [
        spent.as_secs_f64() * 1e6 / latencies.count() as f64,
        quantile(&latencies, 0.99),
        drive_bytes / user_bytes,
        relocated * load.bytes() as f64 / user_bytes,
    ];
    for (figure, value) in figures.into_iter().zip(values) {
        run.count(figure, value);
    }
    Ok(windows)
}
