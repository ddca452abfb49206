//! Follows advice with the real `weft`, against a stand-in for the leader of a [`World`].

use std::mem::swap;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use tempfile::TempDir;
use weft_health::{Check, Code, Severity};
use weft_metadata::testing::StandIn;

use super::world::World;
use super::{Advice, checks, finding};
use crate::common::{IO_TIMEOUT, binary, folder};

/// The interval between the agents' rounds while a command runs. The command sees the work before the work ends.
const ROUND_INTERVAL: Duration = Duration::from_millis(300);

/// One step of an operator. A command is named as in [`Advice::arguments`], and must exit with 0.
#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    /// Runs a command, which must change the state.
    Run(&'static str),
    /// Like `Run`, with the values that the advice leaves to the operator.
    RunWith(&'static str, &'static str),
    /// Runs a command that only shows something.
    See(&'static str),
    /// Runs a command that shows or awaits the agents' work. Agents that were paused go on.
    Watch(&'static str),
    /// Does what this phrase of the action asks for, outside the metadata service.
    Do(&'static str, fn(&mut World)),
    /// Reads the finding again, whose action now has the next steps.
    Next,
    /// Ends a case in which the operator accepts a risk, so that the finding becomes a note.
    LeavesNote,
}

struct Operator {
    stand_in: StandIn,
    /// Its leader is in the stand-in, except during [`Self::change`].
    world: World,
    config_home: TempDir,
}

impl Operator {
    fn new(mut world: World) -> Self {
        let stand_in = StandIn::start().unwrap();
        swap(&mut *stand_in.lock(), &mut world.leader);
        Self {
            stand_in,
            world,
            config_home: folder(),
        }
    }

    /// Changes the world, while requests wait.
    fn change(&mut self, change: impl FnOnce(&mut World)) {
        let mut served = self.stand_in.lock();
        swap(&mut *served, &mut self.world.leader);
        change(&mut self.world);
        swap(&mut *served, &mut self.world.leader);
    }

    /// Runs `weft` while the agents work.
    fn weft(&mut self, arguments: &[String]) -> Output {
        let mut child = self.command().args(arguments).spawn().unwrap();
        let started = Instant::now();
        let mut last_round = started;
        while child.try_wait().unwrap().is_none() {
            if started.elapsed() > IO_TIMEOUT {
                child.kill().unwrap();
            }
            if last_round.elapsed() >= ROUND_INTERVAL {
                self.change(World::run_round);
                last_round = Instant::now();
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        child.wait_with_output().unwrap()
    }

    fn command(&self) -> Command {
        let mut command = Command::new(binary());
        command
            .args(["--cluster", &self.stand_in.address().to_string()])
            .env("XDG_CONFIG_HOME", self.config_home.path())
            .env_remove("WEFT_CREDENTIAL")
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command
    }

    /// Returns what `weft health` finds, after the agents have done all that they can.
    fn health(&mut self) -> Vec<Check> {
        self.change(World::settle);
        let checks = checks(&self.command().args(["--json", "health"]).output().unwrap());
        assert_eq!(checks, self.stand_in.lock().health().checks);
        checks
    }

    fn advice(&mut self, code: Code) -> Advice {
        let checks = self.health();
        let check = finding(&checks, code).unwrap_or_else(|| panic!("no {code:?} in {checks:#?}"));
        Advice::new(code, check)
    }

    /// Runs a command of `advice`, and returns whether the command has changed the state.
    fn run(&mut self, advice: &Advice, start: &str, values: &str) -> bool {
        let arguments = advice.arguments(start, values);
        let changes = self.stand_in.lock().changes;
        let output = self.weft(&arguments);
        assert!(output.status.success(), "weft {arguments:?}: {output:?}");
        self.stand_in.lock().changes > changes
    }
}

/// Causes the finding `code` in `world`, takes the `steps` of its action, and asserts that the finding has gone.
pub(super) fn follow(code: Code, mut world: World, cause: fn(&mut World), steps: &[Step]) {
    cause(&mut world);
    let mut operator = Operator::new(world);
    let mut advice = operator.advice(code);
    let mut expected = None;
    for step in steps {
        match *step {
            Step::Run(start) => assert!(operator.run(&advice, start, ""), "{step:?} changed nothing"),
            Step::RunWith(start, values) => {
                assert!(operator.run(&advice, start, values), "{step:?} changed nothing");
            }
            Step::See(start) => assert!(!operator.run(&advice, start, ""), "{step:?} changed the state"),
            Step::Watch(start) => {
                operator.change(World::resume);
                operator.run(&advice, start, "");
            }
            Step::Do(phrase, deed) => {
                weft_message::assert_says!(advice.check.action, phrase);
                operator.change(deed);
            }
            Step::Next => advice = operator.advice(code),
            Step::LeavesNote => {
                assert!(advice.check.severity > Severity::Note, "{:#?}", advice.check);
                expected = Some(Severity::Note);
            }
        }
        operator.change(World::settle);
    }
    let left = finding(&operator.health(), code);
    assert_eq!(left.as_ref().map(|check| check.severity), expected, "{left:#?}");
}
