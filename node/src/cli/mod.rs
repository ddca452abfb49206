//! The client commands. Each takes its parsed arguments, calls [`weft_client`], and prints the result.
//!
//! To add a noun, add its variant to [`Command`], a module here with an `impl Session` block, and an arm to
//! [`Session::run`]. Then regenerate the command reference (see `reference.rs`).

mod attach;
mod cluster;
mod config;
mod drain;
mod drive;
mod events;
pub(crate) mod exit;
mod health;
mod node;
pub(crate) mod output;
mod pool;
mod rebuild;
mod recover;
#[cfg(test)]
mod reference;
mod salvage;
mod scrub;
mod settings;
mod status;
mod upgrade;
mod volume;
mod wait;

use weft_client::Client;

use crate::args::{Cli, Command, MetricsCommand};
use exit::Exit;
use output::Output;

/// Runs one client command and returns the process's exit code.
pub(crate) async fn run(cli: Cli) -> u8 {
    let output = Output { json: cli.json };
    let result = match (Client::new(&cli.cluster), cli.command) {
        (Ok(_), Command::Recover(args)) => recover::run(output, &cli.cluster, args).await,
        (Ok(client), command) => Session { client, output }.run(command).await,
        (Err(error), _) => Err(error.into()),
    };
    let (exit, message) = match result {
        Ok(()) => return Exit::Success.code(),
        Err(Failure::Verdict(code)) => return code,
        Err(Failure::Error(exit, message)) => (exit, message),
    };
    // With --json, the error also goes to standard output.
    output.one(&serde_json::json!({ "error": message }), |_| String::new());
    eprintln!("weft: {message}");
    exit.code()
}

/// The outcome of a command.
type Result<T, E = Failure> = std::result::Result<T, E>;

/// Why a command does not exit with 0.
#[derive(Debug)]
enum Failure {
    /// An error that has not been printed yet.
    Error(Exit, String),
    /// The command has printed its result, and this exit code is part of it.
    Verdict(u8),
}

impl From<weft_client::Error> for Failure {
    fn from(error: weft_client::Error) -> Self {
        Self::Error(error.kind().into(), error.to_string())
    }
}

/// The state of one invocation: the cluster to call and the output format.
struct Session {
    client: Client,
    output: Output,
}

impl Session {
    async fn run(&self, command: Command) -> Result<()> {
        match command {
            Command::Init {
                agent,
                name,
                voters,
                force,
                if_not_exists,
            } => self.init(&agent, &name, voters, force, if_not_exists).await,
            Command::Join { agent, force } => self.join(&agent, force).await,
            Command::Config(command) => self.config(command),
            Command::Status => self.status().await,
            Command::Health => self.health().await,
            Command::Events(args) => self.events(args).await,
            Command::Rebuild(command) => self.rebuild(command).await,
            Command::Cluster(command) => self.cluster(command).await,
            Command::Scrub(command) => self.scrub(command).await,
            Command::Node(command) => self.node(command).await,
            Command::Drive(command) => self.drive(command).await,
            Command::Pool(command) => self.pool(command).await,
            Command::Volume(command) => self.volume(command).await,
            Command::Host(command) => self.host(command).await,
            Command::Vm(command) => self.vm(command),
            Command::Upgrade(command) => self.upgrade(command).await,
            Command::Metrics(MetricsCommand::List) => {
                self.list_metrics();
                Ok(())
            }
            Command::Agent { .. }
            | Command::Recover(_)
            | Command::Bench(_)
            | Command::BenchPeer { .. }
            | Command::BenchMap(_)
            | Command::Demo(_) => {
                unreachable!("main runs these itself")
            }
        }
    }

    fn list_metrics(&self) {
        let rows = crate::metrics::list();
        self.output
            .rows(&["NAME", "KIND", "UNIT", "LABELS", "MEANING"], &rows, |metric| {
                vec![
                    metric.name.to_owned(),
                    metric.kind.to_string(),
                    metric.unit.to_owned(),
                    metric.labels.join(","),
                    metric.help.to_owned(),
                ]
            });
    }
}
