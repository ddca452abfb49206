//! Parses the command line into what the process is to run.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::FromArgMatches as _;
use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;

use crate::args::{Cli, Command};
use crate::failure::Failure;
use crate::output::Output;
use crate::{BenchArgs, BenchMapArgs, DemoArgs, Exit};

/// What the command line asks this process to run.
#[derive(Debug)]
pub enum Invocation {
    /// `weft agent`.
    Agent {
        /// The configuration file.
        config: PathBuf,
        /// Whether to exit when standard input closes.
        exit_with_stdin: bool,
    },
    /// `weft adapter` without a subcommand.
    Adapter(weft_adapter::Options),
    /// `weft demo`.
    Demo {
        /// Its arguments.
        args: DemoArgs,
        /// Whether to print JSON.
        json: bool,
    },
    /// `weft bench`, except for a volume of a running cluster.
    Bench {
        /// Its arguments.
        args: BenchArgs,
        /// Whether to print JSON.
        json: bool,
    },
    /// `weft bench-peer`, with the addresses of the drives.
    BenchPeer(Vec<SocketAddr>),
    /// `weft bench-map`.
    BenchMap(BenchMapArgs),
    /// Any other command.
    Client(ClientCommand),
}

/// Prints the help or the version, or reports a usage error like any other error.
fn exit_with(error: &clap::Error) -> ! {
    let text = error.to_string();
    let Some(problem) = text.strip_prefix("error: ").filter(|_| error.use_stderr()) else {
        error.exit()
    };
    let json = std::env::args_os().any(|argument| argument == "--json");
    let failure = Failure::new(Exit::Usage, problem.trim_end().to_owned());
    std::process::exit(failure.report(Output { json }, "").into())
}

impl Invocation {
    /// Parses the process's arguments. Exits after printing the help, the version or a usage error.
    #[must_use]
    pub fn parse() -> Self {
        let mut command = crate::help::command();
        let matches = command.try_get_matches_from_mut(std::env::args_os());
        let matches = matches.unwrap_or_else(|error| exit_with(&error));
        let parsed = Cli::from_arg_matches(&matches);
        let mut cli = parsed.unwrap_or_else(|error| exit_with(&error.format(&mut command)));
        let subcommands = std::iter::successors(matches.subcommand(), |(_, inner)| inner.subcommand());
        cli.operation = Vec::from_iter(subcommands.map(|(name, _)| name)).join(" ");
        let json = cli.json;
        match cli.command {
            Command::Agent {
                config,
                exit_with_stdin,
            } => Self::Agent {
                config,
                exit_with_stdin,
            },
            Command::Adapter(args) if args.command.is_none() => {
                Self::Adapter(args.into_options(cli.cluster, cli.credential))
            }
            Command::Demo(args) => Self::Demo { args, json },
            Command::Bench(ref args) if let Some(conflict) = args.conflict() => {
                eprintln!("weft: {conflict}");
                std::process::exit(Exit::Usage.code().into())
            }
            Command::Bench(args) if args.volume.is_none() => Self::Bench { args, json },
            Command::BenchPeer { drives } => Self::BenchPeer(drives),
            Command::BenchMap(args) => Self::BenchMap(args),
            _ => Self::Client(ClientCommand(Box::new(cli))),
        }
    }

    /// Returns the log filter to use if `WEFT_LOG` is not set.
    #[must_use]
    pub fn default_log_filter(&self) -> &'static str {
        match self {
            // openraft warns ten times a second about each unreachable member and logs every step of an election. The
            // metadata service logs leader and membership changes itself.
            Self::Agent { .. } => "info,openraft=error",
            Self::Adapter(_) => "info",
            Self::Client(ClientCommand(cli)) if matches!(cli.command, Command::Kubernetes(_)) => "info",
            // The initiator would log each reading of the discovery log.
            Self::Client(ClientCommand(cli))
                if matches!(
                    cli.command,
                    Command::Csi(_) | Command::Share(crate::share::ShareCommand::Serve(_))
                ) =>
            {
                "info,weft_initiator=warn"
            }
            // The demo's host would warn about every path that the demo cuts on purpose.
            Self::Demo { .. } => "error",
            _ => "warn",
        }
    }
}

/// A command that this crate runs itself.
#[derive(Debug)]
pub struct ClientCommand(Box<Cli>);

impl ClientCommand {
    /// Runs the command on a `LocalRuntime`, and returns the process's exit code.
    // Not inlined: the caller's crate would compile every command again.
    #[inline(never)]
    pub fn run(self) -> LocalBoxFuture<'static, u8> {
        crate::run(*self.0).boxed_local()
    }
}
