//! The agent and the `weft` command line: the crate that joins all others.
//!
//! - [`config`], `args`: the configuration file and the command line, parsed and validated;
//! - `agent`: the daemon of one server: drives, incarnation, ownership, presentation, control;
//! - `adapter`: the daemon that serves guests through any agent;
//! - `cli`: the client commands, which call [`weft_client`] and print its results;
//! - `demo`: a cluster with failures and data verification, on one machine;
//! - `bench`: each stage of the data path against its baseline;
//! - [`local_cluster`]: agents as processes, for the demo and for tests;
//! - `signals`: termination signals; `systemd`: readiness and the watchdog; `affinity`: pinning threads to CPUs.
//!
//! Architecture invariant: nothing depends on this crate but tests.

mod adapter;
mod affinity;
mod agent;
mod args;
mod bench;
mod cli;
pub mod config;
mod demo;
mod listener;
pub mod local_cluster;
pub mod metrics;
mod recover;
mod signals;
mod systemd;

use std::io::IsTerminal as _;
use std::process::ExitCode;

use clap::Parser as _;

use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;
use weft_client::view;

use args::{Cli, Command};
use cli::exit::Exit;

/// The version and the commit of this build, as in `0.1.0 (COMMIT)`. The commit is `unknown` outside a Git checkout.
pub const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("WEFT_COMMIT"), ")");

/// The agent's log filter if `WEFT_LOG` is not set. openraft warns ten times a second about each unreachable member and
/// logs every step of an election. The metadata service logs leader and membership changes itself.
const AGENT_LOG: &str = "info,openraft=error";

/// The `weft` binary: parses the command line, runs the command and returns its exit code.
#[must_use]
pub fn main() -> ExitCode {
    let cli = Cli::parse();
    let default_filter = match cli.command {
        Command::Agent { .. } => AGENT_LOG,
        Command::Adapter(ref args) if args.command.is_none() => "info",
        Command::Csi(_) => "info",
        // The demo's host would warn about every path that the demo cuts on purpose.
        Command::Demo(_) => "error",
        _ => "warn",
    };
    let filter = match log_filter(default_filter) {
        Ok(filter) => filter,
        Err(message) => {
            eprintln!("weft: {message}");
            return ExitCode::from(Exit::Usage.code());
        }
    };
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal())
        .with_target(false)
        // A failed write to standard error would be reported on standard error, which panics.
        .log_internal_errors(false)
        .init();
    let code = match cli.command {
        Command::Agent {
            config,
            exit_with_stdin,
        } => agent::main(&config, exit_with_stdin),
        Command::Adapter(args) if args.command.is_none() => on_this_thread(adapter::main(args)),
        Command::BenchPeer { drives } => on_this_thread(bench::peer(drives)),
        Command::BenchMap(args) => bench::fill_map(args),
        Command::Bench(ref args) if let Some(conflict) = args.conflict() => {
            eprintln!("weft: {conflict}");
            2
        }
        Command::Bench(args) if args.volume.is_none() => bench::run(&args, cli.json),
        Command::Demo(args) => on_this_thread(demo::run(args, cli.json)),
        _ => on_this_thread(cli::run(cli)),
    };
    ExitCode::from(code)
}

/// The log filter from `WEFT_LOG`, or `default` if that is not set.
fn log_filter(default: &str) -> Result<EnvFilter, String> {
    let Ok(wanted) = std::env::var("WEFT_LOG") else {
        return Ok(EnvFilter::new(default));
    };
    // `EnvFilter` takes any bare word for a module name, so it would accept a misspelt level.
    let is_level = |part: &str| part.contains(['=', '[']) || part.trim().parse::<LevelFilter>().is_ok();
    let filter = EnvFilter::try_new(&wanted).ok();
    filter.filter(|_| wanted.split(',').all(is_level)).ok_or_else(|| {
        format!(
            "WEFT_LOG = \"{wanted}\" is invalid: use error, warn, info, debug or trace, or MODULE=LEVEL,..."
        )
    })
}

/// Runs a client command on one thread.
fn on_this_thread(command: impl Future<Output = u8>) -> u8 {
    match tokio::runtime::LocalRuntime::new() {
        Ok(runtime) => runtime.block_on(command),
        Err(error) => {
            eprintln!("weft: cannot start the async runtime: {error}");
            Exit::Failed.code()
        }
    }
}
