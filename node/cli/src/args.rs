//! The global options and the top-level commands. Each noun's module has its own arguments. Their doc comments are the
//! help texts, and the source of `docs/operating/cli.md`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};

use super::adapter::AdapterArgs;
use super::attach::VmCommand;
use super::backup::BackupCommand;
use super::bench::{BenchArgs, BenchMapArgs};
use super::config::ConfigCommand;
use super::credential::{CredentialCommand, TokenCommand};
use super::csi::CsiArgs;
use super::drive::DriveCommand;
use super::events::EventsArgs;
use super::exit::Exit;
use super::host::HostCommand;
use super::key::KeyCommand;
use super::kubernetes::KubernetesCommand;
use super::metrics::MetricsCommand;
use super::mount::MountHelperCommand;
use super::node::NodeCommand;
use super::pool::PoolCommand;
use super::rebuild::RebuildCommand;
use super::recover::RecoverArgs;
use super::replication::ReplicationCommand;
use super::scrub::ScrubCommand;
use super::security::SecurityCommand;
use super::settings::ClusterCommand;
use super::setup::SetupArgs;
use super::snapshot::SnapshotCommand;
use super::support::SupportArgs;
use super::top::TopArgs;
use super::trash::TrashCommand;
use super::upgrade::UpgradeCommand;
use super::values::{one_of, parse_address, parse_size};
use super::volume::VolumeCommand;

/// The environment variables that `weft` reads, with their meanings.
pub(crate) const ENVIRONMENT: [(&str, &str); 4] = [
    ("WEFT_CLUSTER", "Default for --cluster"),
    ("WEFT_CREDENTIAL", "Default for --credential"),
    (
        "XDG_CONFIG_HOME",
        "Credentials are kept in its weft/credentials; the default is ~/.config",
    ),
    (
        "WEFT_LOG",
        "Log level: error, warn, info, debug or trace, or MODULE=LEVEL,...",
    ),
];

/// Software-defined storage for hyperconverged clusters.
#[derive(Debug, Parser)]
#[command(name = "weft", version = weft_common::version(), propagate_version = true, max_term_width = 110)]
#[command(after_help = help_footer())]
pub(crate) struct Cli {
    /// Control addresses of one or more agents, separated by commas. The list need not include the leader.
    #[arg(
        long,
        global = true,
        value_name = "HOST:PORT",
        value_delimiter = ',',
        value_parser = parse_address,
        default_value = "127.0.0.1:7420",
        env = "WEFT_CLUSTER"
    )]
    pub(crate) cluster: Vec<String>,

    /// The credential to present. By default the command finds the cluster's credential in ~/.config/weft/credentials, and also
    /// calls open clusters, except at the addresses of those credentials' clusters.
    #[arg(long, global = true, value_name = "FILE", env = "WEFT_CREDENTIAL")]
    pub(crate) credential: Option<PathBuf>,

    /// A file with the bootstrap secret of agents that are in no cluster, for `init`, `join`, `doctor` and `recover`. May be repeated.
    /// On a terminal those commands ask for a secret that they lack. `setup` gives the agent this secret instead of a new one.
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) bootstrap_secret_file: Vec<PathBuf>,

    /// Print JSON instead of text.
    #[arg(long, global = true)]
    pub(crate) json: bool,

    /// The words that select `command`, such as `volume create`.
    #[arg(skip)]
    pub(crate) operation: String,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// The top-level commands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run this server's agent in the foreground. On SIGTERM the agent hands its volumes and the Raft leadership over, then
    /// exits.
    Agent {
        /// The configuration file (TOML).
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        /// Exit when standard input closes, so that the agent does not outlive its parent process.
        #[arg(long, hide = true)]
        exit_with_stdin: bool,
    },
    /// Serve volumes to this server's virtual machines, in the foreground. The guests keep their drives when agents restart or
    /// fail.
    Adapter(AdapterArgs),
    /// Run the driver for Kubernetes (CSI) in the foreground.
    Csi(CsiArgs),
    /// What the pods of the Helm chart run.
    #[command(subcommand, hide = true)]
    Kubernetes(KubernetesCommand),
    /// Write this server's configuration, and start its agent as a service of systemd.
    Setup(SetupArgs),
    /// Check or reload an agent's configuration file.
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Check the servers' kernels, limits, drives, clocks and links. The command works before `init`, and writes to no
    /// drive that holds data. Exits with 0 for ok, 1 for a warning, and 2 for an error.
    Doctor(crate::doctor::DoctorArgs),
    /// Create a secure cluster from one running agent and the drives in its configuration. The command stores the first
    /// administrator's credential under ~/.config/weft/credentials.
    Init {
        /// Control address of the agent. Default: the first address of --cluster.
        #[arg(long, value_name = "HOST:PORT", value_parser = parse_address)]
        agent: Option<String>,
        /// Cluster name: up to 64 letters, digits, `-`, `_` and `.`.
        #[arg(long)]
        name: String,
        /// Number of Raft voters in the metadata service. Default: 3. `weft cluster set --voters` changes the number.
        #[arg(long, value_parser = one_of([("1", 1_u32), ("3", 3), ("5", 5)]))]
        voters: Option<u32>,
        /// Overwrite drives that are not empty. Destroys file systems, data of other clusters and any other data.
        #[arg(long)]
        force: bool,
        /// Succeed without a change if the agent is already in a cluster of this name.
        #[arg(long)]
        if_not_exists: bool,
        /// Require no certificates. Anybody who reaches a node can then read and delete all data.
        #[arg(long, conflicts_with_all = ["secure", "administrator"])]
        open: bool,
        /// Require certificates from all nodes and operators, which is the default. With --if-not-exists, also refuse an open cluster.
        #[arg(long)]
        secure: bool,
        /// The name of the first administrator's credential.
        #[arg(long, value_name = "NAME", default_value = weft_client::FIRST_ADMINISTRATOR)]
        administrator: String,
        /// Control addresses of further agents to add at once, separated by commas.
        #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = parse_address)]
        join: Vec<String>,
    },
    /// Add a running agent and its configured drives to the cluster given by --cluster. An agent that is
    /// already in that cluster only learns these addresses.
    Join {
        /// Control address of the joining agent.
        #[arg(long, value_name = "HOST:PORT", value_parser = parse_address)]
        agent: String,
        /// Overwrite drives that are not empty. Destroys file systems, data of other clusters and any other data.
        #[arg(long)]
        force: bool,
        /// A file with a join token, or - for standard input, to join a secure cluster without a credential.
        #[arg(long, value_name = "FILE")]
        token_file: Option<PathBuf>,
    },
    /// Show the cluster's health, capacity, I/O and recovery progress.
    Status,
    /// Show health, capacity, nodes and the busiest volumes continuously. Ctrl-C ends the command.
    Top(TopArgs),
    /// Check whether the data is safe, and say what to do if not. Exits with 0 for ok, 1 for a warning, and 2 for an
    /// error, which includes a cluster that cannot be reached.
    Health,
    /// Show the cluster's recent history.
    Events(EventsArgs),
    /// Have the cluster tell you of trouble, by webhook or mail.
    #[command(subcommand)]
    Notify(crate::notify::NotifyCommand),
    /// Collect diagnostic data in one archive, without secrets. The archive has the status, health, events, versions, the
    /// findings of `doctor`, and every agent's state and recent log. The command works without a leader, and needs an administrator.
    SupportBundle(SupportArgs),
    /// Show and change the cluster's settings.
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Manage nodes: the servers that run an agent.
    #[command(subcommand)]
    Node(NodeCommand),
    /// Manage drives: local to a node, or on an external NVMe/TCP target.
    #[command(subcommand)]
    Drive(DriveCommand),
    /// Manage pools: a default erasure code and a failure domain level for volumes.
    #[command(subcommand)]
    Pool(PoolCommand),
    /// Manage volumes.
    #[command(subcommand)]
    Volume(VolumeCommand),
    /// Manage shares: file systems that many machines mount over NFS.
    #[command(subcommand)]
    Share(crate::share::ShareCommand),
    /// Take, compare and delete snapshots of volumes.
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Back volumes up to a directory or to S3, and restore them.
    #[command(subcommand)]
    Backup(BackupCommand),
    /// Keep copies of volumes at a second site, and fail over to that site and back.
    #[command(subcommand)]
    Replication(ReplicationCommand),
    /// Bring deleted volumes back, or purge them.
    #[command(subcommand)]
    Trash(TrashCommand),
    /// Show and rotate the cluster key of encrypted volumes.
    #[command(subcommand)]
    Key(KeyCommand),
    /// Follow rebuilds, drains, re-encoding and rebalancing.
    #[command(subcommand)]
    Rebuild(RebuildCommand),
    /// Verify stored data, and repair what is damaged.
    #[command(subcommand)]
    Scrub(ScrubCommand),
    /// Store equal blocks of a pool's volumes once.
    #[command(subcommand)]
    Dedup(crate::dedup::DedupCommand),
    /// Show the filters that nodes and volumes have.
    #[command(subcommand)]
    Filter(crate::filter::FilterCommand),
    /// Show the hosts that have access to volumes, and manage their secrets.
    #[command(subcommand)]
    Host(HostCommand),
    /// Print QEMU and libvirt settings for virtual machines that use volumes.
    #[command(subcommand)]
    Vm(VmCommand),
    /// Make the cluster secure, and manage its certificates.
    #[command(subcommand)]
    Security(SecurityCommand),
    /// Manage the credentials of people and programs.
    #[command(subcommand)]
    Credential(CredentialCommand),
    /// Manage the tokens with which nodes join a secure cluster.
    #[command(subcommand)]
    Token(TokenCommand),
    /// Follow and finish a rolling upgrade.
    #[command(subcommand)]
    Upgrade(UpgradeCommand),
    /// Restore lost or outdated metadata from the drives. The command uses the agents in --cluster, and finds the other agents if their
    /// addresses have not changed. The command prints its findings and asks before changing anything.
    Recover(RecoverArgs),
    /// Describe the Prometheus metrics, and how to scrape them.
    #[command(subcommand)]
    Metrics(MetricsCommand),
    /// Print the OpenAPI document of the REST API.
    Openapi,
    /// Print the script that completes commands in a shell.
    Completions {
        /// The shell.
        #[arg(ignore_case = true)]
        shell: clap_complete::Shell,
    },
    /// Write a manual page for each command, for packages.
    #[command(hide = true)]
    ManPages {
        /// A directory that exists.
        directory: PathBuf,
    },
    /// Serve one volume as a FUSE file, for `csi` and `volume mount`.
    #[command(hide = true)]
    FuseExport {
        /// An empty file to mount it on.
        file: PathBuf,
    },
    /// The background work of `volume mount`.
    #[command(hide = true, subcommand)]
    MountHelper(MountHelperCommand),
    /// Run a cluster on this machine, and show that the data survives failures. Under I/O the demo kills nodes, moves a volume
    /// and adds a node. The demo then destroys a node, rebuilds, kills two more nodes, and verifies the data.
    Demo(DemoArgs),
    /// Measure each stage of the data path against its baseline on this machine. No figure makes the command fail.
    Bench(BenchArgs),
    /// Run one process for `bench`: a volume owner over the given drives, or a drive if none is given. Exits when
    /// standard input closes.
    #[command(hide = true)]
    BenchPeer {
        /// NVMe/TCP addresses of the drives.
        drives: Vec<SocketAddr>,
    },
    /// Fill a page map in a separate process, so that `bench` can measure its memory.
    #[command(hide = true)]
    BenchMap(BenchMapArgs),
}

/// `weft demo …`
#[derive(Clone, Debug, Args)]
pub struct DemoArgs {
    /// Data to write: a file, or a directory whose files are concatenated. Default: the largest file of the Rust
    /// toolchain.
    #[arg(long, value_name = "PATH")]
    pub input: Option<PathBuf>,
    /// Initial number of nodes, 7 to 16. The demo adds one more.
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u32).range(7..=16))]
    pub nodes: u32,
    /// Drives per node, 1 to 8.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=8))]
    pub drives: u32,
    /// Size of each sparse drive file.
    #[arg(long, value_name = "SIZE", default_value = "2GiB", value_parser = parse_size)]
    pub drive_size: u64,
    /// A new or empty directory for the cluster's files. Default: a temporary directory, removed at the end.
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// Leave the cluster running, and print how to connect a real host.
    #[arg(long)]
    pub keep: bool,
}

/// The end of `weft --help`: environment variables and exit codes.
fn help_footer() -> String {
    let mut footer = "Environment:".to_owned();
    for (name, meaning) in ENVIRONMENT {
        footer += &format!("\n  {name:15}  {meaning}");
    }
    footer += "\n\nExit codes:";
    for (exit, meaning) in Exit::ALL {
        footer += &format!("\n  {:3}  {meaning}", exit.code());
    }
    footer
}

#[cfg(test)]
mod tests {
    use weft_state::map::DomainLevel;

    use super::*;

    #[test]
    fn the_command_line_is_well_formed() {
        <Cli as clap::CommandFactory>::command().debug_assert();
    }

    #[test]
    fn the_version_names_the_commit_and_the_help_lists_the_exit_codes() {
        weft_common::set_version("1.2.3 (abcdef)");
        let mut weft = <Cli as clap::CommandFactory>::command();
        assert_eq!(weft.render_version(), "weft 1.2.3 (abcdef)\n");
        let help = weft.render_long_help().to_string();
        assert!(
            help.contains("Exit codes:") && help.contains("5  No agent"),
            "{help}"
        );
    }

    #[test]
    fn listed_values_parse_to_their_types() {
        let parse = |domain| Cli::try_parse_from(["weft", "pool", "create", "p", "--domain", domain]);
        assert!(matches!(
            parse("rack").unwrap().command,
            Command::Pool(PoolCommand::Create {
                domain: DomainLevel::Rack,
                ..
            })
        ));
        assert_eq!(
            parse("room").unwrap_err().exit_code(),
            i32::from(Exit::Usage.code())
        );
    }
}
