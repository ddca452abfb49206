//! Tests of goals, the exit code and both output formats.

use serde_json::json;

use super::*;
use crate::measure::pairs::{Paired, Window};

fn row(goal: impl Into<Option<Goal>>, values: [f64; 9]) -> Row {
    let window = |value| Window {
        value,
        ..Window::default()
    };
    let measured = Paired {
        baselines: vec![window(100.0); 9],
        subjects: values.map(window).to_vec(),
    };
    let heading = Heading {
        stage: "target",
        workload: "4 KiB".into(),
        unit: "IOPS",
        baseline_description: "echo",
        goal: goal.into(),
        processes: 1,
        drive_kind: "memory",
    };
    Row::new(heading, &measured)
}

#[test]
fn a_goal_is_missed_only_if_the_whole_interval_misses_it() {
    // The interval ends at the second highest value, which still meets the goal.
    let values = [60.0, 61.0, 62.0, 63.0, 64.0, 65.0, 66.0, 75.0, 90.0];
    assert!(row(Goal::RatioAtLeast(0.75), values).pass);
    let values = [60.0, 61.0, 62.0, 63.0, 64.0, 65.0, 66.0, 74.0, 90.0];
    let missed = row(Goal::RatioAtLeast(0.75), values);
    assert!(!missed.pass);
    assert_eq!((missed.ratio, missed.spread), (Some(0.64), [0.61, 0.74]));
}

#[test]
fn a_latency_goal_is_compared_with_the_lower_end_of_the_interval() {
    let values = [120.0, 126.0, 130.0, 130.0, 130.0, 130.0, 130.0, 130.0, 130.0];
    assert!(!row(Goal::RatioAtMost(1.25), values).pass);
    assert!(row(Goal::RatioAtMost(1.27), values).pass);
}

#[test]
fn an_absolute_goal_is_compared_with_the_value() {
    assert!(row(Goal::ValueAtLeast(50.0), [50.0; 9]).pass);
    assert!(!row(Goal::ValueAtLeast(51.0), [50.0; 9]).pass);
}

#[test]
fn a_row_without_a_baseline_has_no_ratio() {
    let heading = |goal: Goal| Heading {
        stage: "idle",
        workload: "CPU".into(),
        unit: "%",
        baseline_description: "nothing",
        goal: goal.into(),
        processes: 1,
        drive_kind: "file",
    };
    let row = Row::counted(heading(Goal::ValueAtMost(2.0)), 1.5, 0.0);
    assert!(row.pass && row.ratio.is_none());
    assert_eq!((row.value, row.spread), (1.5, [1.5, 1.5]));
    assert!(!Row::counted(heading(Goal::ValueAtMost(1.0)), 1.5, 0.0).pass);
    assert!(Row::counted(heading(Goal::RatioAtMost(1.25)), 2.5, 2.0).pass);
    let line = Row::counted(heading(Goal::ValueAtMost(2.0)), 1.5, Window::none().value).line();
    assert!(line.contains("1.50          - %"), "{line}");
}

#[test]
fn a_row_without_a_goal_has_no_threshold_and_no_result() {
    let row = row(None, [10.0, 20.0, 30.0, 40.0, 50.0, 60.0, 70.0, 80.0, 90.0]);
    let json = serde_json::to_value(&row).unwrap();
    assert_eq!(json.get("required"), Some(&json!(null)));
    assert_eq!(json.get("required_of"), Some(&json!(null)));
    assert_eq!(json["pass"], true);
    assert_eq!(json["spread"], json!([0.2, 0.8]));
    let line = row.line();
    assert!(line.contains("0.20–0.80"), "{line}");
    assert!(!line.contains("met") && !line.contains("missed"), "{line}");
}

#[test]
fn only_a_stage_that_was_not_measured_fails_the_run() {
    let mut report = Report {
        machine: Machine::here("unknown"),
        quick: true,
        optimised: true,
        idle_before: None,
        idle_after: None,
        seconds: 1.0,
        rows: vec![row(Goal::RatioAtLeast(0.75), [50.0; 9])],
        notes: Vec::new(),
        errors: Vec::new(),
    };
    assert!(report.rows[0].line().contains("≥ 0.75 missed"));
    assert!(report.footer().starts_with("1 rows, 1 missed their goal"));
    assert_eq!(report.exit_code(), 0);

    report.errors.push("Drive: no space".to_owned());
    assert!(report.footer().starts_with("not measured: Drive: no space\n"));
    assert_eq!(report.exit_code(), 1);
}

#[test]
fn json_rows_have_the_released_fields() {
    let json = serde_json::to_value(row(Goal::RatioAtLeast(0.75), [50.0; 9])).unwrap();
    let no_cpu = json!({ "host": null, "target": null });
    let released = json!({
        "stage": "target",
        "workload": "4 KiB",
        "value": 50.0,
        "unit": "IOPS",
        "floor": 100.0,
        "floor_is": "echo",
        "ratio": 0.5,
        "required": 0.75,
        "required_of": "ratio_min",
        "pass": false,
        "spread": [0.5, 0.5],
        "pairs": 9,
        "p50_us": null,
        "p99_us": null,
        "p999_us": null,
        "floor_p50_us": null,
        "cpu_us_per_io": no_cpu,
        "floor_cpu_us_per_io": no_cpu,
        "processes": 1,
        "drive_kind": "memory",
    });
    assert_eq!(json, released);
}
