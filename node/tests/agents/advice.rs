//! Tests the advice of `weft health` by following it: each test causes a finding, runs the commands that the finding's action
//! prints, and sees the finding go.
//!
//! Most cases are rows in [`cases`], which run the real `weft` against a stand-in for the leader. A command that needs agents
//! is followed through [`Advice`] in a test on real agents. Every code of [`Code::WITH_COMMANDS`] needs one or the other.

mod cases;
mod model;
mod on_agents;
mod steps;
mod world;

use std::process::{Command, Output};

use serde::Deserialize;
use serde_json::Value;
use weft_health::{Check, Code};
use weft_message::Part;
use weft_node::local_cluster::Agents;

use crate::common::binary;

/// The files whose tests follow advice on real agents.
const SOURCES: [&str; 13] = [
    "access.rs",
    "advice/on_agents.rs",
    "changed_drives.rs",
    "encryption.rs",
    "filters.rs",
    "fixtures.rs",
    "host_proofs.rs",
    "host_secrets.rs",
    "managed_adapters.rs",
    "operations/transfers.rs",
    "recovery.rs",
    "replication.rs",
    "salvage.rs",
];

/// A finding, as `weft health` has printed it.
#[must_use]
pub(crate) struct Advice {
    code: Code,
    pub(crate) check: Check,
}

impl Advice {
    /// Waits until `agents` have the finding.
    #[track_caller]
    pub(crate) fn of(code: Code, agents: &Agents) -> Self {
        Self::new(code, wait_for_finding(agents, code))
    }

    /// Asserts that `weft` has every command and option that the action names.
    #[track_caller]
    fn new(code: Code, check: Check) -> Self {
        let advice = Self { code, check };
        for command in advice.commands() {
            let words = command.split(' ').take_while(|word| !word.starts_with("--"));
            let output = Command::new(binary()).args(words).arg("--help").output().unwrap();
            assert!(output.status.success(), "`weft {command}`: {output:?}");
            let help = String::from_utf8(output.stdout).unwrap();
            for option in command.split(' ').filter(|word| word.starts_with("--")) {
                assert!(
                    help.split_whitespace().any(|word| word == option),
                    "`weft {command}` has no {option}"
                );
            }
        }
        advice
    }

    /// Returns the commands of the action, without the word `weft`.
    fn commands(&self) -> impl Iterator<Item = String> {
        self.check.advice.iter().filter_map(|part| match part {
            Part::Step(step) => Some(step.to_string().split_off("weft ".len())),
            _ => None,
        })
    }

    /// Returns the arguments of the action's command that is `start`, or else of the first command that begins with `start`.
    /// The `values` that the advice leaves to the operator replace the placeholders in capitals, and then follow the command.
    #[track_caller]
    pub(crate) fn arguments(&self, start: &str, values: &str) -> Vec<String> {
        let matching = self.commands().filter(|command| command.starts_with(start));
        let command = matching.min_by_key(|command| command != start);
        let command = command.unwrap_or_else(|| panic!("no `weft {start}` in {:#?}", self.check));
        let mut values = values.split_whitespace();
        let mut arguments = Vec::from_iter(command.split(' ').map(|word| {
            let stem = word.trim_end_matches(|letter: char| letter.is_ascii_uppercase());
            if stem.is_empty() || stem.ends_with('@') {
                format!("{stem}{}", values.next().expect("each placeholder has a value"))
            } else {
                word.to_owned()
            }
        }));
        arguments.extend(values.map(str::to_owned));
        arguments
    }

    fn attempt(&self, agents: &Agents, start: &str, values: &str) -> anyhow::Result<Value> {
        let arguments = self.arguments(start, values);
        agents.weft_json(&Vec::from_iter(arguments.iter().map(String::as_str)))
    }

    /// Runs the command that [`Self::arguments`] selects, and returns its JSON.
    #[track_caller]
    pub(crate) fn run(&self, agents: &Agents, start: &str, values: &str) -> Value {
        self.attempt(agents, start, values).unwrap()
    }

    /// Like [`Self::run`], for a command that is refused until other work has ended.
    #[track_caller]
    pub(crate) fn run_until_accepted(&self, agents: &Agents, start: &str, values: &str) {
        let is_accepted = |agents: &Agents| self.attempt(agents, start, values).is_ok();
        if agents.wait_until(start, is_accepted).is_err() {
            self.run(agents, start, values);
        }
    }

    /// Waits until a leader assesses the cluster without the finding.
    #[track_caller]
    pub(crate) fn expect_gone(self, agents: &Agents) {
        let is_gone = |agents: &Agents| {
            let checks = health(agents);
            // Without a leader, `weft health` has none of the leader's findings.
            let blind = [Code::NoLeader.label(), "no_agent", "access_denied"];
            let is_blind = |check: &Check| blind.contains(&check.code.as_str());
            finding(&checks, self.code).is_none() && !checks.iter().any(is_blind)
        };
        let waited = agents.wait_until(&format!("{:?} has gone", self.code), is_gone);
        waited.unwrap_or_else(|error| panic!("{error}: {:#?}", health(agents)));
    }
}

/// Waits until `weft health` has a check with this code, and returns the most severe one.
#[track_caller]
pub(crate) fn wait_for_finding(agents: &Agents, code: Code) -> Check {
    let found = std::cell::RefCell::new(None);
    let waited = agents.wait_until(&format!("health finds {code:?}"), |agents| {
        *found.borrow_mut() = finding(&health(agents), code);
        found.borrow().is_some()
    });
    waited.unwrap_or_else(|error| panic!("{error}: {:#?}", health(agents)));
    found.into_inner().unwrap()
}

fn health(agents: &Agents) -> Vec<Check> {
    checks(&agents.weft(&["--json", "health"]).unwrap())
}

/// Returns the checks in the output of `weft --json health`.
fn checks(output: &Output) -> Vec<Check> {
    #[derive(Deserialize)]
    struct Health {
        checks: Vec<Check>,
    }
    let health = serde_json::from_slice::<Health>(&output.stdout);
    health
        .unwrap_or_else(|error| panic!("{error}: {output:?}"))
        .checks
}

/// Returns the most severe of the `checks` with this code.
fn finding(checks: &[Check], code: Code) -> Option<Check> {
    checks.iter().find(|check| check.code == code.label()).cloned()
}

#[test]
fn every_check_that_advises_a_command_has_a_test_that_follows_the_advice() {
    let sources = SOURCES.map(|name| {
        let path = format!("{}/tests/agents/{name}", env!("CARGO_MANIFEST_DIR"));
        let source = std::fs::read_to_string(path)
            .unwrap()
            .replace(char::is_whitespace, "");
        let taken = source.matches("Advice::of(").count();
        assert!(taken > 0, "{name} follows no advice");
        assert_eq!(
            taken,
            source.matches(".expect_gone(").count(),
            "{name} must see each finding go"
        );
        source
    });
    let is_followed = |code: &Code| {
        let call = format!("Advice::of(Code::{code:?},");
        cases::CODES.contains(code) || sources.iter().any(|source| source.contains(&call))
    };
    let untested = Vec::from_iter(Code::WITH_COMMANDS.iter().filter(|code| !is_followed(code)));
    assert!(
        untested.is_empty(),
        "add a row to advice/cases.rs for {untested:?}"
    );
}
