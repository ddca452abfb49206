//! `weft bench steady`: whole agents at 75 % of their stated capacity, after random overwrites, with one volume, with
//! eight, and with the 24 volumes of a hyperconverged server. The rows of [`background`] follow.
//!
//! An aged cluster compacts after its load has ended. So only one cluster exists at a time, also with `--against`, and the
//! windows of a row's two sides are not interleaved. Most rows are counts, which that does not affect.

pub(crate) mod background;
mod clones;
mod figures;
mod server;

use std::path::Path;

use figures::{Figure, Figures};
use weft_proto::units::MIB;

use crate::fixture::aged::Spec;
use crate::fixture::agents::NODES;
use crate::measure::pairs::{Paired, Window};
use crate::node::Node;
use crate::report::{Goal, Heading, Row};
use crate::runner::{Output, Plan};

/// The size of a drive is that of `--quick` times the plan's scale, and at least the minimum.
const DRIVE_BYTES: u64 = 144 * MIB;
const DRIVE_BYTES_MIN: u64 = 256 * MIB;

/// Returns the name, the unit and the goal of a figure's row.
fn describe(figure: Figure) -> (&'static str, &'static str, Option<Goal>) {
    use Goal::{RatioAtLeast, RatioAtMost, ValueAtLeast, ValueAtMost};
    let (name, unit, goal) = match figure {
        Figure::Stalls => ("time in stalls, depth 128", "%", ValueAtMost(5.0)),
        Figure::TailRatio => ("write p99.9 ÷ mean, depth 128", "×", ValueAtMost(8.0)),
        Figure::SmallWrites => ("4 KiB write, depth 128", "IOPS", RatioAtLeast(1.5)),
        Figure::LargeWrites => ("1 MiB write, depth 8", "GB/s", RatioAtLeast(1.7)),
        Figure::SmallReads => return ("4 KiB read, depth 128", "IOPS", None),
        Figure::LargeReads => ("first 1 MiB read, depth 8", "GB/s", RatioAtLeast(1.6)),
        Figure::LargeReadCommands => ("reads per MiB, first read", "cmds", ValueAtMost(12.0)),
        Figure::DeepCopies => return ("copies per block, depth 128", "×", None),
        Figure::RaftEntries => return ("Raft entries per GiB", "cmds", None),
        Figure::ShallowCopies => ("most copies per block, depth 1", "×", ValueAtMost(3.3)),
        Figure::BusyRate => ("depth 2, 70/30", "IOPS", RatioAtLeast(1.3)),
        Figure::BusyCpu => ("depth 2: CPU per command", "µs", RatioAtMost(1.03)),
        Figure::BusyTail => ("depth 2: p99", "µs", RatioAtMost(1.03)),
        Figure::BusyAmplification => ("depth 2: drive bytes", "B/B", RatioAtMost(1.03)),
        Figure::BusyCopies => return ("depth 2: copies per block", "×", None),
        Figure::QuietCpu => ("50 IOPS: CPU per command", "µs", RatioAtMost(1.03)),
        Figure::QuietTail => ("50 IOPS: p99", "µs", RatioAtMost(1.03)),
        Figure::QuietAmplification => ("50 IOPS: drive bytes", "B/B", RatioAtMost(1.03)),
        Figure::QuietCopies => return ("50 IOPS: copies per block", "×", None),
        Figure::IdleCpu => ("CPU of six idle agents", "%", RatioAtMost(1.0 / 3.0)),
        Figure::Memory => ("memory of six agents", "MiB", RatioAtMost(1.1)),
        Figure::ReadsWithSmallCache => ("reads per read, 1 MiB cache", "cmds", ValueAtMost(2.2)),
        Figure::WritesWithSmallCache => ("write rate, 1 MiB cache ÷ all", "×", ValueAtLeast(0.7)),
        Figure::RelocationReads => ("reads per relocated block", "cmds", ValueAtMost(0.1)),
        Figure::DeepAmplification => ("drive bytes, depth 128", "B/B", ValueAtMost(3.1)),
        Figure::ShallowAmplification => ("drive bytes, depth 1", "B/B", ValueAtMost(10.0)),
        Figure::ScanReads => ("reads per 128 KiB, rescanned", "cmds", ValueAtMost(4.0)),
        Figure::CompactingReadTail => ("read p99, compacting ÷ fresh", "×", ValueAtMost(2.0)),
        Figure::BaseReads => ("base reads, 20 clones ÷ 1", "×", ValueAtMost(1.5)),
        Figure::WakeUps => ("wake-ups, six idle agents", "/s", ValueAtMost(400.0)),
        Figure::FreshWriteCpu => ("CPU per write, fresh", "µs", RatioAtMost(1.03)),
        Figure::FreshReadCpu => ("CPU per read, fresh", "µs", RatioAtMost(1.03)),
    };
    (name, unit, Some(goal))
}

/// Measures this binary, and then the one that it is compared `against` with volumes of the same size.
pub(crate) fn run(
    node: &Node,
    against: Option<&Path>,
    plan: &Plan,
    output: &mut Output,
) -> anyhow::Result<()> {
    let binary = std::env::current_exe()?;
    let drive_bytes = drive_bytes(plan);
    for (volumes, label) in [(1, "1 volume"), (8, "8 volumes"), (server::VOLUMES, "24 volumes")] {
        let measure = if volumes == server::VOLUMES {
            server::measure
        } else {
            figures::measure
        };
        let spec = Spec {
            binary: &binary,
            drive_bytes,
            volumes,
            cache_mib: None,
            erasure_code: None,
            sizes: None,
        };
        let (own, sizes) = measure(node, spec, plan)?;
        let sizes_given = Some(sizes);
        let measure_other = |binary| {
            measure(
                node,
                Spec {
                    binary,
                    sizes: sizes_given,
                    ..spec
                },
                plan,
            )
        };
        let other = against.map(measure_other).transpose()?;
        report(own, other.map(|(figures, _)| figures), label, output);
        output.note(format!(
            "steady, {label}: {} MiB of data on six drives of {} MiB in {}; set TMPDIR for another file system",
            sizes.used * volumes as u64 / MIB,
            drive_bytes / MIB,
            std::env::temp_dir().display()
        ));
    }
    background::run(node, against, plan, output)
}

fn drive_bytes(plan: &Plan) -> u64 {
    (DRIVE_BYTES * plan.scale).max(DRIVE_BYTES_MIN)
}

fn describe_baseline(has_other: bool) -> &'static str {
    if has_other { "the other program" } else { "none" }
}

fn report(own: Figures, mut other: Option<Figures>, label: &str, output: &mut Output) {
    for (figure, subjects) in own {
        let (name, unit, goal) = describe(figure);
        let baselines = other.as_mut().and_then(|other| other.remove(&figure));
        let heading = Heading {
            stage: "steady",
            workload: format!("{name}, {label}"),
            unit,
            baseline_description: describe_baseline(other.is_some()),
            goal,
            processes: NODES as u32 + 1,
            drive_kind: "file",
        };
        output.row(row(heading, subjects, baselines));
    }
}

/// Builds a row. A goal for the ratio applies only with the `baselines` of another program.
fn row(mut heading: Heading, subjects: Vec<Window>, baselines: Option<Vec<Window>>) -> Row {
    let is_absolute = |goal: &Goal| matches!(goal, Goal::ValueAtLeast(_) | Goal::ValueAtMost(_));
    heading.goal = heading
        .goal
        .filter(|goal| baselines.is_some() || is_absolute(goal));
    let baselines = baselines.unwrap_or_else(|| vec![Window::none(); subjects.len()]);
    Row::new(heading, &Paired { baselines, subjects }).judged_by_median()
}
