//! The report as a table for people.

use super::{Goal, Report, Row};

/// Aligns the cells of one line.
fn line(cells: [&str; 14]) -> String {
    let [
        stage,
        workload,
        value,
        baseline,
        unit,
        ratio,
        interval,
        goal,
        result,
        p50,
        p99,
        p999,
        host,
        target,
    ] = cells;
    format!(
        "{stage:<9} {workload:<40} {value:>10} {baseline:>10} {unit:<6} {ratio:>6} {interval:>13} {goal:>8} \
         {result:<6} {p50:>8} {p99:>8} {p999:>8} {host:>6} {target:>6}\n"
    )
}

/// Formats a number, with `k` for thousands and `-` for one that was not measured.
fn figure(value: f64) -> String {
    if value.is_nan() {
        "-".to_owned()
    } else if value >= 1000.0 {
        format!("{:.1} k", value / 1000.0)
    } else {
        format!("{value:.2}")
    }
}

impl Row {
    /// Returns the row's line of the table.
    pub(crate) fn line(&self) -> String {
        let tenths = |value: Option<f64>| value.map_or("-".to_owned(), |value| format!("{value:.1}"));
        let hundredths = |value: Option<f64>| value.map_or("-".to_owned(), |value| format!("{value:.2}"));
        let goal = match self.goal {
            Some(Goal::RatioAtLeast(least)) => format!("≥ {least}"),
            Some(Goal::RatioAtMost(most)) => format!("≤ {most}"),
            Some(Goal::ValueAtLeast(least)) => format!("≥ {}", figure(least)),
            Some(Goal::ValueAtMost(most)) => format!("≤ {}", figure(most)),
            None => "-".to_owned(),
        };
        let result = match (self.goal, self.pass) {
            (None, _) => "",
            (Some(_), true) => "met",
            (Some(_), false) => "missed",
        };
        let [low, high] = self.spread;
        let interval = if self.pairs == 1 {
            "-".to_owned()
        } else if self.spread_is_ratio {
            format!("{low:.2}–{high:.2}")
        } else {
            format!("{}–{}", figure(low), figure(high))
        };
        line([
            self.stage,
            &self.workload,
            &figure(self.value),
            &figure(self.baseline),
            self.unit,
            &hundredths(self.ratio),
            &interval,
            &goal,
            result,
            &tenths(self.p50_us),
            &tenths(self.p99_us),
            &tenths(self.p999_us),
            &hundredths(self.cpu_us_per_io.host),
            &hundredths(self.cpu_us_per_io.target),
        ])
    }
}

impl Report {
    /// Returns the column titles.
    pub(crate) fn header() -> String {
        line([
            "stage", "workload", "value", "baseline", "unit", "ratio", "interval", "goal", "", "p50 µs",
            "p99", "p99.9", "host", "target",
        ])
    }

    /// Returns the text below the table: notes, errors and a summary.
    pub(crate) fn footer(&self) -> String {
        let mut lines = self.notes.clone();
        lines.extend(self.errors.iter().map(|error| format!("not measured: {error}")));
        let idle = |share: Option<f64>| {
            share.map_or("unknown".to_owned(), |share| format!("{:.0} %", share * 100.0))
        };
        lines.push(format!(
            "{} rows, {} missed their goal; {}, {} cores, Linux {}, commit {}; CPU idle {} before and {} after; \
             {:.0} s",
            self.rows.len(),
            self.rows.iter().filter(|row| !row.pass).count(),
            self.machine.machine,
            self.machine.cores,
            self.machine.kernel,
            self.machine.commit,
            idle(self.idle_before),
            idle(self.idle_after),
            self.seconds
        ));
        if !self.optimised {
            lines.push("This is a debug build. For meaningful figures, build with --release.".to_owned());
        }
        lines.join("\n") + "\n"
    }
}
