//! The command line of `weft`. Each client command takes its parsed arguments, calls [`weft_client`], and prints the result.
//!
//! To add a noun, add its variant to `Command`, a module here with its arguments and an `impl Session` block, and an arm to
//! `Session::run`. Then regenerate the command reference (see `reference.rs`).

mod adapter;
mod args;
mod attach;
mod backup;
mod backup_schedule;
mod bench;
mod bootstrap;
mod cluster;
mod config;
mod credential;
mod csi;
mod dedup;
mod doctor;
mod drain;
mod drive;
mod events;
mod exit;
mod failure;
mod filter;
mod health;
mod help;
mod host;
mod invocation;
mod key;
mod kubernetes;
mod manuals;
mod meter;
pub mod metrics;
mod mount;
mod node;
mod notify;
mod options;
mod output;
mod pool;
mod rebuild;
mod recover;
#[cfg(test)]
mod reference;
mod replication;
mod salvage;
mod scrub;
mod secret;
mod security;
mod settings;
mod setup;
mod share;
mod snapshot;
mod snapshot_schedule;
mod status;
mod support;
mod top;
mod transfer;
mod trash;
mod upgrade;
mod values;
mod view;
mod volume;
mod wait;

use weft_client::{Client, CredentialStore, InitSpec};
use weft_security::BootstrapSecret;

pub use args::DemoArgs;
use args::{Cli, Command};
pub use bench::{BenchArgs, BenchMapArgs, BenchStage};
pub use exit::Exit;
use failure::Failure;
pub use invocation::{ClientCommand, Invocation};
use output::Output;
pub use output::print_all;

/// Runs one client command and returns the process's exit code.
async fn run(cli: Cli) -> u8 {
    let output = Output { json: cli.json };
    let result = match (Session::new(&cli, output), cli.command) {
        (Ok(session), Command::Recover(args)) => {
            recover::run(output, &session.client, &cli.cluster, args).await
        }
        (Ok(session), command) => {
            let result = session.run(command).await;
            if matches!(result, Ok(()) | Err(Failure::Verdict(_))) {
                if session.credentials.is_renewal_due(&session.client) {
                    session.renew_credential().await;
                }
                credential::remember_addresses(&session.credentials, &session.client).await;
            }
            result
        }
        (Err(failure), _) => Err(failure),
    };
    result.map_or_else(
        |failure| failure.report(output, &cli.operation),
        |()| Exit::Success.code(),
    )
}

/// The outcome of a command.
type Result<T, E = Failure> = std::result::Result<T, E>;

/// The state of one invocation: the cluster to call and the output format.
struct Session {
    client: Client,
    /// The first address of `--cluster`.
    first_address: String,
    credentials: CredentialStore,
    credential_file: Option<std::path::PathBuf>,
    bootstrap_secret_files: Vec<std::path::PathBuf>,
    output: Output,
}

impl Session {
    fn new(cli: &Cli, output: Output) -> Result<Self> {
        let credentials = CredentialStore::open(cli.credential.as_deref())?;
        let mut client = Client::new(&cli.cluster)?.with_identity(credentials.identity());
        for path in &cli.bootstrap_secret_file {
            client = client.with_bootstrap_secret(BootstrapSecret::load(path)?);
        }
        Ok(Self {
            client,
            first_address: cli.cluster[0].clone(),
            credentials,
            credential_file: cli.credential.clone(),
            bootstrap_secret_files: cli.bootstrap_secret_file.clone(),
            output,
        })
    }

    async fn run(&self, command: Command) -> Result<()> {
        match command {
            Command::Init {
                agent,
                name,
                voters,
                force,
                if_not_exists,
                open,
                secure,
                administrator,
                join,
            } => {
                let spec = InitSpec {
                    name: &name,
                    voters,
                    force,
                    if_not_exists,
                    secure: (secure || open).then_some(secure),
                    administrator: &administrator,
                };
                self.init(agent.as_ref().unwrap_or(&self.first_address), spec, &join)
                    .await
            }
            Command::Join {
                agent,
                force,
                token_file,
            } => self.join(&agent, force, token_file.as_deref()).await,
            Command::Security(command) => self.security(command).await,
            Command::Credential(command) => self.credential(command).await,
            Command::Token(command) => self.token(command).await,
            Command::Adapter(args) => {
                self.adapter(args.command.expect("main runs the adapter itself"))
                    .await
            }
            Command::Config(command) => self.config(command),
            Command::Doctor(args) => self.doctor(args).await,
            Command::Csi(args) => self.csi(args).await,
            Command::Kubernetes(command) => self.kubernetes(command).await,
            Command::FuseExport { file } => Ok(weft_host::export::run(&file).await?),
            Command::Setup(args) => self.setup(args, self.bootstrap_secret_files.last()),
            Command::MountHelper(command) => Ok(command.run().await?),
            Command::Openapi => {
                print_all(&format!("{:#}\n", weft_api::openapi_document()));
                Ok(())
            }
            Command::Completions { shell } => {
                manuals::print_completions(shell);
                Ok(())
            }
            Command::ManPages { directory } => Ok(manuals::write_pages(&directory)?),
            Command::Top(args) => self.top(args).await,
            Command::Status => self.status().await,
            Command::Health => self.health().await,
            Command::Events(args) => self.events(args).await,
            Command::Notify(command) => self.notify(command).await,
            Command::SupportBundle(args) => self.support_bundle(args).await,
            Command::Rebuild(command) => self.rebuild(command).await,
            Command::Cluster(command) => self.cluster(command).await,
            Command::Scrub(command) => self.scrub(command).await,
            Command::Dedup(command) => self.dedup(command).await,
            Command::Filter(command) => self.filter(command).await,
            Command::Node(command) => self.node(command).await,
            Command::Drive(command) => self.drive(command).await,
            Command::Pool(command) => self.pool(command).await,
            Command::Volume(command) => self.volume(command).await,
            Command::Share(command) => self.share(command).await,
            Command::Snapshot(command) => self.snapshot(command).await,
            Command::Backup(command) => self.backup(command).await,
            Command::Replication(command) => self.replication(command).await,
            Command::Trash(command) => self.trash(command).await,
            Command::Key(command) => self.key(command).await,
            Command::Host(command) => self.host(command).await,
            Command::Vm(command) => self.vm(command),
            Command::Upgrade(command) => self.upgrade(command).await,
            Command::Metrics(command) => self.metrics(command).await,
            Command::Bench(args) => self.bench_volume(args).await,
            Command::Agent { .. }
            | Command::Recover(_)
            | Command::BenchPeer { .. }
            | Command::BenchMap(_)
            | Command::Demo(_) => {
                unreachable!("main runs these itself")
            }
        }
    }
}
