//! The agent and the `weft` command line: the only crate that knows everything.
//!
//! - [`config`], `args`: what was written and typed, checked once;
//! - `agent`: one server's life: drives, incarnation, ownership, presentation, control;
//! - `cli`: commands that ask the cluster;
//! - `demo`: the whole story on one machine;
//! - `bench`: each stage of the data path beside its floor;
//! - [`local_cluster`]: agents as processes, for the demo and for tests;
//! - `signals`: being asked to end; `affinity`: which processors a thread runs on.
//!
//! Architecture invariant: nothing depends on this crate but tests.

mod affinity;
mod agent;
mod args;
mod bench;
mod cli;
pub mod config;
mod demo;
pub mod local_cluster;
pub mod metrics;
mod signals;
mod view;

use std::io::IsTerminal as _;
use std::process::ExitCode;

use clap::Parser as _;

use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;

use args::{Cli, Command};

/// What an agent logs where `WEFT_LOG` does not say. openraft warns ten times a second of every member that does not
/// answer, and tells each step of an election; who leads, joins and leaves is logged by the metadata service itself.
const AGENT_LOG: &str = "info,openraft=error";

/// The program: parses the command line, runs the command and gives its exit code.
#[must_use]
pub fn main() -> ExitCode {
    let cli = Cli::parse();
    let default_filter = match cli.command {
        Command::Agent { .. } => AGENT_LOG,
        // Its host would warn of each path that the demo itself cuts.
        Command::Demo(_) => "error",
        _ => "warn",
    };
    let filter = match log_filter(default_filter) {
        Ok(filter) => filter,
        Err(sentence) => {
            eprintln!("weft: {sentence}");
            return ExitCode::from(2);
        }
    };
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal())
        .with_target(false)
        // It would say so on standard error, which is what cannot be written to, and panic.
        .log_internal_errors(false)
        .init();
    let code = match cli.command {
        Command::Agent {
            config,
            exit_with_stdin,
        } => agent::main(&config, exit_with_stdin),
        Command::BenchPeer { drives } => on_this_thread(bench::peer(drives)),
        Command::BenchMap(args) => bench::fill_map(args),
        Command::Bench(args) => bench::run(&args, cli.json),
        Command::Demo(args) => on_this_thread(demo::run(args, cli.json)),
        _ => on_this_thread(cli::run(cli)),
    };
    ExitCode::from(code)
}

/// What is logged: as `WEFT_LOG` says, or by default.
fn log_filter(default: &str) -> Result<EnvFilter, String> {
    let Ok(wanted) = std::env::var("WEFT_LOG") else {
        return Ok(EnvFilter::new(default));
    };
    // The name of a module by itself would mean all of it, and a misspelt level such a name.
    let is_level = |part: &str| part.contains(['=', '[']) || part.trim().parse::<LevelFilter>().is_ok();
    let filter = EnvFilter::try_new(&wanted).ok();
    filter.filter(|_| wanted.split(',').all(is_level)).ok_or_else(|| {
        format!("WEFT_LOG = \"{wanted}\": write error, warn, info, debug or trace, or MODULE=LEVEL,…")
    })
}

/// Runs a client command on one thread.
fn on_this_thread(command: impl Future<Output = u8>) -> u8 {
    match tokio::runtime::LocalRuntime::new() {
        Ok(runtime) => runtime.block_on(command),
        Err(error) => {
            eprintln!("weft: no event loop: {error}");
            1
        }
    }
}
