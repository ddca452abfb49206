//! The result of a run: the verdict, and the distributions of what its rounds measured.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::time::Duration;

use serde_json::{Map, Value as Json, json};
use weft_client::format_bytes;

use super::figures::{Distribution, Figure, Round};
use crate::checker::Violation;
use crate::clients::Harvest;

/// The columns of a distribution, as percentiles.
const COLUMNS: [(&str, usize); 5] = [("min", 0), ("median", 50), ("p90", 90), ("p99", 99), ("max", 100)];

/// Fewer commands than this have no 99th percentile.
const P99_COMMANDS_MIN: usize = 100;

/// The result of a run.
#[derive(Debug, Default)]
pub struct Report {
    /// What the hosts saw.
    pub harvest: Harvest,
    /// Blocks whose history no correct volume could have given.
    pub violations: Vec<Violation>,
    /// Every other broken promise.
    pub failures: Vec<String>,
    pub(super) scenario: String,
    pub(super) seed: u64,
    pub(super) data_bytes: u64,
    pub(super) data_bytes_verified: u64,
    /// The rate at which the bulk data was written.
    pub(super) write_mib_per_second: f64,
    pub(super) rounds: Vec<Round>,
    /// Host latencies while the cluster was healthy and moved no data, over all rounds.
    pub(super) before: Vec<Duration>,
    /// Host latencies during the rounds, without their failovers.
    pub(super) during: Vec<Duration>,
    /// What a reader has to know to judge the figures, such as a check that was skipped.
    pub(super) notes: Vec<String>,
}

impl Report {
    pub(super) fn new(scenario: impl Into<String>, seed: u64) -> Self {
        Self {
            scenario: scenario.into(),
            seed,
            ..Self::default()
        }
    }

    /// Whether every check held. Goals do not count.
    #[must_use]
    pub fn passed(&self) -> bool {
        self.violations.is_empty() && self.failures.is_empty() && self.harvest.io_errors.is_empty()
    }

    pub(super) fn add_harvest(&mut self, harvest: anyhow::Result<Harvest>) {
        match harvest {
            Ok(harvest) => {
                self.harvest.history.extend(harvest.history);
                self.harvest.io_errors.extend(harvest.io_errors);
                self.harvest.commands += harvest.commands;
                self.harvest.retries += harvest.retries;
            }
            Err(error) => self.failures.push(format!("{error:#}")),
        }
    }

    /// Adds a round, with the host latencies before and during it.
    pub(super) fn add_round(&mut self, mut round: Round, before: Vec<Duration>, during: Vec<Duration>) {
        let p99 = |times: &[Duration]| {
            let enough = Distribution::of_times(times).filter(|_| times.len() >= P99_COMMANDS_MIN);
            enough.map_or(f64::NAN, |times| times.percentile(99))
        };
        round.set(Figure::P99Before, p99(&before));
        round.set(Figure::P99During, p99(&during));
        round.set(Figure::P99Ratio, p99(&during) / p99(&before));
        self.rounds.push(round);
        self.before.extend(before);
        self.during.extend(during);
    }

    fn rows(&self) -> Vec<Row> {
        let figures = self.rounds.iter().flat_map(|round| round.figures.keys());
        let figures = BTreeSet::from_iter(figures).into_iter().filter_map(|figure| {
            let values = self.rounds.iter().filter_map(|round| round.figures.get(figure));
            let values = Distribution::of(values.copied())?;
            let goal = figure.goal().map(|goal| {
                let met = values.values().iter().filter(|value| goal.is_met_by(**value));
                (goal.to_string(), met.count())
            });
            let (key, label) = figure.names();
            Some(Row {
                key,
                label,
                values,
                goal,
            })
        });
        let latencies = [
            ("latency_before_ms", "host latency before, ms", &self.before),
            ("latency_during_ms", "host latency during, ms", &self.during),
        ];
        let latencies = latencies.into_iter().filter_map(|(key, label, times)| {
            let (values, goal) = (Distribution::of_times(times)?, None);
            Some(Row {
                key,
                label,
                values,
                goal,
            })
        });
        figures.chain(latencies).collect()
    }

    /// Returns the report for programs.
    #[must_use]
    pub fn to_json(&self) -> Json {
        let rounds = self.rounds.iter().map(|round| {
            let figures = round.figures.iter();
            let mut fields =
                Map::from_iter(figures.map(|(figure, value)| (figure.names().0.into(), json!(value))));
            fields.insert("event".into(), json!(round.event));
            fields
        });
        let distributions = self.rows().into_iter().map(|row| {
            let mut fields =
                Map::from_iter(COLUMNS.map(|(name, at)| (name.into(), json!(row.values.percentile(at)))));
            fields.insert("count".into(), json!(row.values.values().len()));
            if let Some((goal, met)) = row.goal {
                fields.extend([("goal".into(), json!(goal)), ("met".into(), json!(met))]);
            }
            (row.key.to_owned(), Json::Object(fields))
        });
        json!({
            "passed": self.passed(),
            "scenario": self.scenario,
            "seed": self.seed,
            "data_bytes": self.data_bytes,
            "data_bytes_verified": self.data_bytes_verified,
            "sequential_write_mib_per_s": self.write_mib_per_second,
            "rounds": Vec::from_iter(rounds),
            "distributions": Map::from_iter(distributions),
            "notes": self.notes,
            "commands": self.harvest.commands,
            "operations_checked": self.harvest.history.len(),
            "host_retries": self.harvest.retries,
            "violations": self.violations.len(),
            "io_errors": self.harvest.io_errors.len(),
            "failures": self.failures.len(),
        })
    }

    /// Returns the report for people. Its last line is the verdict.
    #[must_use]
    pub fn to_text(&self) -> String {
        let mut text = format!(
            "{}, seed {}: {} of data",
            self.scenario,
            self.seed,
            format_bytes(self.data_bytes)
        );
        if self.write_mib_per_second > 0.0 {
            let _ = write!(
                text,
                ", written sequentially at {:.0} MiB/s",
                self.write_mib_per_second
            );
            let _ = write!(text, "\n\n{:32}{:>8}", "", "count");
            text.extend(COLUMNS.map(|(name, _)| format!("{name:>10}")));
        }
        for row in self.rows() {
            let count = row.values.values().len();
            let _ = write!(text, "\n{:32}{count:8}", row.label);
            text.extend(COLUMNS.map(|(_, at)| format!("{:10.2}", row.values.percentile(at))));
            if let Some((goal, met)) = row.goal {
                let _ = write!(text, "  goal {goal}: met in {met} of {count}");
            }
        }
        text.push_str("\n\n");
        text.extend(self.notes.iter().map(|note| format!("note: {note}\n")));
        let _ = writeln!(
            text,
            "{}: {} commands checked, {} read back, {} violations, {} I/O errors, {} other failures",
            if self.passed() { "passed" } else { "FAILED" },
            self.harvest.commands,
            format_bytes(self.data_bytes_verified),
            self.violations.len(),
            self.harvest.io_errors.len(),
            self.failures.len()
        );
        text
    }
}

/// One distribution of the report.
struct Row {
    key: &'static str,
    label: &'static str,
    values: Distribution,
    /// The goal, and how many values meet it.
    goal: Option<(String, usize)>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missed_goal_is_reported_and_fails_nothing() {
        let mut report = Report::new("test", 1);
        let times = |ms, count| vec![Duration::from_millis(ms); count];
        report.add_round(Round::new("slow"), times(2, 100), times(6, 100));
        report.add_round(Round::new("quick"), times(2, 100), times(4, 100));
        report.add_round(Round::new("too short to tell"), times(2, 100), times(50, 99));
        let json = report.to_json();
        let ratio = &json["distributions"]["p99_during_over_before"];
        assert_eq!([&ratio["count"], &ratio["met"]], [2, 1]);
        assert_eq!(ratio["max"], 3.0);
        assert_eq!(json["distributions"]["latency_during_ms"]["count"], 299);
        assert_eq!(json["passed"], true);
        assert!(report.to_text().contains("goal at most 2: met in 1 of 2"));
    }
}
