//! `weft bench background`: what background work costs hosts, and what hosts cost the work. `weft bench steady` runs it too.

mod agents;
mod beside;
mod models;
mod nightly;

use std::path::Path;

use super::figures::counted;
use crate::fixture::agents::NODES;
use crate::node::Node;
use crate::report::{Goal, Heading};
use crate::runner::{Output, Plan};

/// The value of one row.
struct Reading {
    name: String,
    unit: &'static str,
    goal: Goal,
    value: f64,
}

/// The readings of one program, and the reasons for those that are missing.
#[derive(Default)]
struct Readings {
    rows: Vec<Reading>,
    failures: Vec<String>,
}

impl Readings {
    /// Runs `measure`. Its error is recorded, so that the other rows are still measured.
    fn attempt(&mut self, name: &str, measure: impl FnOnce(&mut Self) -> anyhow::Result<()>) {
        if let Err(error) = measure(self) {
            self.failures.push(format!("{name}: {error:#}"));
        }
    }
}

/// Measures whole agents of this binary and of the one that it is compared `against`, and then this binary's engine on models.
pub(crate) fn run(
    node: &Node,
    against: Option<&Path>,
    plan: &Plan,
    output: &mut Output,
) -> anyhow::Result<()> {
    let own = agents::measure(node, &std::env::current_exe()?, plan);
    let other = against.map(|binary| agents::measure(node, binary, plan));
    let is_measured = !own.rows.is_empty();
    report(own, other, (NODES as u32 + 1, "file"), output);
    report(models::measure(), None, (1, "model"), output);
    output.note(models::description());
    anyhow::ensure!(is_measured, "no row of whole agents was measured; see the notes");
    Ok(())
}

fn report(
    own: Readings,
    other: Option<Readings>,
    (processes, drive_kind): (u32, &'static str),
    output: &mut Output,
) {
    let other = other.unwrap_or_default();
    for reading in own.rows {
        let baseline = other.rows.iter().find(|other| other.name == reading.name);
        let heading = Heading {
            stage: "steady",
            workload: reading.name,
            unit: reading.unit,
            baseline_description: super::describe_baseline(baseline.is_some()),
            goal: Some(reading.goal),
            processes,
            drive_kind,
        };
        let baselines = baseline.map(|baseline| vec![counted(baseline.value)]);
        output.row(super::row(heading, vec![counted(reading.value)], baselines));
    }
    for (program, failures) in [
        ("this program", own.failures),
        ("the other program", other.failures),
    ] {
        for failure in failures {
            output.note(format!("background, not measured with {program}: {failure}"));
        }
    }
}
