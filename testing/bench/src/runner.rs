//! Runs the stages and collects their rows into a report.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use crate::Node;
use crate::machine::{self, Cores};
use crate::report::{Report, Row};
use crate::stages::{Stage, against, agents, steady};

/// Arguments of `weft bench`.
#[derive(Clone, Debug)]
pub struct Options {
    /// The stage to run, or `None` for all stages.
    pub stage: Option<Stage>,
    /// Use shorter windows and fewer pairs.
    pub quick: bool,
    /// Another `weft` binary to compare with, instead of running the stages.
    pub against: Option<PathBuf>,
    /// Print one JSON object instead of a table.
    pub json: bool,
}

/// Durations and sizes of a run.
pub(crate) struct Plan {
    /// Duration of one side of a pair.
    pub(crate) window: Duration,
    /// Pairs per row, at least 9.
    pub(crate) pairs: usize,
    /// How long an idle agent is observed.
    pub(crate) idle: Duration,
    /// Size of the pools of `space` and the maps of `memory`, relative to `--quick`.
    pub(crate) scale: u64,
    /// How full the pools of `space` are, in per cent.
    pub(crate) fill: &'static [u64],
    pub(crate) cores: Cores,
}

/// Collects rows and notes during a run.
pub(crate) struct Output {
    pub(crate) rows: Vec<Row>,
    pub(crate) notes: Vec<String>,
    /// Prints each row as soon as it is measured. `None` with `--json`.
    pub(crate) print: Option<fn(&str)>,
}

impl Output {
    pub(crate) fn row(&mut self, row: Row) {
        if let Some(print) = self.print {
            print(&row.line());
        }
        self.rows.push(row);
    }

    pub(crate) fn note(&mut self, note: String) {
        self.notes.push(note);
    }
}

/// Runs the selected stages and prints the report. Returns the exit code: 1 if a stage could not be measured, and
/// otherwise 0, also if rows missed their goals.
pub fn run(node: &Node, args: &Options) -> u8 {
    let cores = Cores::choose(node);
    let plan = if args.quick {
        Plan {
            window: Duration::from_millis(32),
            pairs: 9,
            idle: Duration::from_secs(3),
            scale: 1,
            cores,
            // All stages together should take a minute at most, and each fill level takes a fifth of that.
            fill: if args.stage.is_none() {
                &[80]
            } else {
                &[70, 80, 85]
            },
        }
    } else {
        Plan {
            window: Duration::from_millis(200),
            pairs: 15,
            idle: Duration::from_secs(15),
            scale: 8,
            cores,
            fill: &[70, 80, 85],
        }
    };
    // Nothing scrapes these metrics, but an agent pays for recording them, so the subjects do too.
    (node.install_recorder)();
    let started = Instant::now();
    let mut output = Output {
        rows: Vec::new(),
        notes: Vec::new(),
        print: (!args.json).then_some(node.print),
    };
    let mut errors = Vec::new();
    let idle_before = machine::idle_share();
    if !args.json {
        (node.print)(&Report::header());
    }
    if let Some(binary) = &args.against {
        run_on_new_thread("against", &mut errors, || match args.stage {
            Some(Stage::Agents) => agents::run(node, Some(binary), &plan, &mut output),
            Some(Stage::Steady) => steady::run(node, Some(binary), &plan, &mut output),
            Some(Stage::Background) => steady::background::run(node, Some(binary), &plan, &mut output),
            _ => against::run(node, binary, &plan, &mut output),
        });
    } else {
        let stages = args
            .stage
            .map_or_else(|| Stage::ALL.to_vec(), |stage| vec![stage]);
        for stage in stages {
            run_on_new_thread(&format!("{stage:?}"), &mut errors, || {
                stage.run(node, &plan, &mut output)
            });
        }
    }
    let report = Report {
        machine: machine::Machine::here(node.commit),
        quick: args.quick,
        optimised: !cfg!(debug_assertions),
        idle_before,
        idle_after: machine::idle_share(),
        seconds: started.elapsed().as_secs_f64(),
        rows: output.rows,
        notes: output.notes,
        errors,
    };
    if args.json {
        match serde_json::to_string(&report) {
            Ok(text) => (node.print)(&format!("{text}\n")),
            Err(error) => {
                eprintln!("weft: cannot encode the report as JSON: {error}");
                return 1;
            }
        }
    } else {
        (node.print)(&report.footer());
    }
    report.exit_code()
}

/// Runs a stage on a new thread, so that it starts unpinned and its pinning ends with it.
fn run_on_new_thread(
    name: &str,
    errors: &mut Vec<String>,
    stage: impl FnOnce() -> anyhow::Result<()> + Send,
) {
    match std::thread::scope(|scope| scope.spawn(stage).join()) {
        Ok(Ok(())) => {}
        Ok(Err(error)) => errors.push(format!("{name}: {error:#}")),
        Err(_) => errors.push(format!("{name}: panicked")),
    }
}
