//! The commands of operators, on real agents.

mod capacity;
mod few_servers;
mod half_alive;
mod healing;
mod labels;
mod large_drives;
mod moving;
mod neighbours;
mod notifications;
mod racks;
mod restores;
mod rooms;
mod shutdown;
mod small_cluster;
mod stops;
mod support;
mod tiers;
mod transfers;
mod withdrawals;

use std::cell::RefCell;
use std::io::{BufRead as _, BufReader, Lines};
use std::process::{Child, ChildStdout, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use weft_node::local_cluster::Agents;
use weft_proto::nqn::Nqn;

use crate::common::{connect, expect_chunk, on_host, write_chunk};

/// Chunks of test data in a volume: 16 MiB.
const CHUNKS: u64 = 128;

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

/// Runs a command, and returns its exit code and all that it printed.
fn run(agents: &Agents, line: &str) -> (Option<i32>, String) {
    let output = agents.weft(&words(line)).unwrap();
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.code(), printed)
}

/// Asserts the exit code of a command and a part of its output, and returns the whole output.
#[track_caller]
fn expect(agents: &Agents, line: &str, code: i32, part: &str) -> String {
    let (found, printed) = run(agents, line);
    assert_eq!(found, Some(code), "weft {line}: exit {found:?}\n{printed}");
    weft_message::assert_says!(printed, part);
    printed
}

/// Repeats a command until it exits with `code` and prints `part`, which should be a code, a state or a name. Returns the
/// whole output.
#[track_caller]
fn eventually(agents: &Agents, line: &str, code: i32, part: &str) -> String {
    let last = RefCell::new((None, String::new()));
    let waited = agents.wait_until(line, |agents| {
        last.replace(run(agents, line));
        matches!(&*last.borrow(), (Some(found), printed) if *found == code && printed.contains(part))
    });
    let (found, printed) = last.into_inner();
    assert!(waited.is_ok(), "weft {line}: exit {found:?}\n{printed}");
    printed
}

/// Returns the JSON that a command prints, whatever its exit code.
#[track_caller]
fn json(agents: &Agents, line: &str) -> Value {
    let output = agents.weft(&words(&format!("--json {line}"))).unwrap();
    serde_json::from_slice(&output.stdout).unwrap()
}

fn write_data(agents: &Agents, subnqn: &Nqn) {
    on_host(async {
        let device = connect(agents, subnqn).await;
        for chunk in 0..CHUNKS {
            write_chunk(&device, chunk, 1).await.unwrap();
        }
    });
}

fn verify_data(agents: &Agents, subnqn: &Nqn) {
    on_host(async {
        let device = connect(agents, subnqn).await;
        for chunk in 0..CHUNKS {
            expect_chunk(&device, chunk, 1).await;
        }
    });
}

/// Returns the incarnation of each node.
fn incarnations(agents: &Agents) -> Vec<Option<weft_proto::id::IncarnationId>> {
    let map = crate::common::cluster_map(agents).unwrap();
    map.nodes
        .values()
        .map(|node| node.incarnation.filter(|id| map.is_live(*id)))
        .collect()
}

/// A command that keeps printing. Dropping it kills the process.
struct Follower {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Follower {
    /// Starts the command. `timeout` ends it after five minutes, so that a test cannot wait for a line for ever.
    fn start(agents: &Agents, line: &str) -> Self {
        let weft = agents.command(&words(line));
        let mut child = std::process::Command::new("timeout")
            .args(["--foreground", "300"])
            .arg(weft.get_program())
            .args(weft.get_args())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        Self { child, lines }
    }

    /// Skips lines up to the first that contains `part`, and returns that.
    #[track_caller]
    fn line_with(&mut self, part: &str) -> String {
        let mut skipped = Vec::new();
        for line in self.lines.by_ref().map(Result::unwrap) {
            if line.contains(part) {
                return line;
            }
            skipped.push(line);
        }
        panic!("no line has `{part}`: {skipped:#?} {:?}", self.finish());
    }

    fn interrupt(&self) {
        kill_process(Pid::from_child(&self.child), Signal::INT).unwrap();
    }

    /// Waits for the exit, and returns its code and the standard error.
    fn finish(&mut self) -> (Option<i32>, String) {
        let errors = std::io::read_to_string(self.child.stderr.take().unwrap()).unwrap();
        (self.child.wait().unwrap().code(), errors)
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        if matches!(self.child.try_wait(), Ok(None)) {
            // `timeout` passes this signal on.
            let _ = kill_process(Pid::from_child(&self.child), Signal::TERM);
            let _ = self.child.wait();
        }
    }
}
