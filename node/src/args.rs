//! The command line's definitions. Their doc comments are the help texts, and the source of `docs/operating/cli.md`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Parser, Subcommand};
use weft_proto::band::{DriveClass, Geometry};
use weft_proto::nqn::Nqn;
use weft_state::map::DomainLevel;

use crate::cli::exit::Exit;

/// The environment variables that `weft` reads, with their meanings.
pub(crate) const ENVIRONMENT: [(&str, &str); 2] = [
    ("WEFT_CLUSTER", "Default for --cluster"),
    (
        "WEFT_LOG",
        "Log level: error, warn, info, debug or trace, or a comma-separated list of MODULE=LEVEL",
    ),
];

/// The values of `--class`.
const CLASSES: [(&str, DriveClass); 3] = [
    ("scm", DriveClass::Scm),
    ("tlc", DriveClass::Tlc),
    ("qlc", DriveClass::Qlc),
];

/// The values of `--domain`.
const DOMAINS: [(&str, DomainLevel); 3] = [
    ("drive", DomainLevel::Drive),
    ("node", DomainLevel::Node),
    ("rack", DomainLevel::Rack),
];

/// Software-defined storage for hyperconverged clusters.
#[derive(Debug, Parser)]
#[command(name = "weft", version = crate::VERSION, propagate_version = true, max_term_width = 110)]
#[command(after_help = help_footer())]
pub(crate) struct Cli {
    /// Control addresses of one or more agents, separated by commas. The leader need not be among them.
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

    /// Print JSON instead of text.
    #[arg(long, global = true)]
    pub(crate) json: bool,

    #[command(subcommand)]
    pub(crate) command: Command,
}

/// The top-level commands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run this server's agent in the foreground. On SIGTERM it hands its volumes and the Raft leadership over, then
    /// exits.
    Agent {
        /// The configuration file (TOML).
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        /// Exit when standard input closes, so that the agent does not outlive its parent process.
        #[arg(long, hide = true)]
        exit_with_stdin: bool,
    },
    /// Create a cluster from one running agent and the drives in its configuration.
    Init {
        /// Control address of the agent.
        #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:7420", value_parser = parse_address)]
        agent: String,
        /// Cluster name: up to 32 lower-case letters, digits and hyphens.
        #[arg(long)]
        name: String,
        /// Number of Raft voters in the metadata service. Cannot be changed later.
        #[arg(long, default_value_t = 3, value_parser = one_of([("1", 1_u32), ("3", 3), ("5", 5)]))]
        voters: u32,
        /// Overwrite drives that are not empty. Destroys file systems, data of other clusters and any other data.
        #[arg(long)]
        force: bool,
    },
    /// Add a running agent and the drives in its configuration to the cluster given by --cluster.
    Join {
        /// Control address of the joining agent.
        #[arg(long, value_name = "HOST:PORT", value_parser = parse_address)]
        agent: String,
        /// Overwrite drives that are not empty. Destroys file systems, data of other clusters and any other data.
        #[arg(long)]
        force: bool,
    },
    /// Show the health and capacity of the cluster.
    Status,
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
    /// Show the hosts that have access to volumes.
    #[command(subcommand)]
    Host(HostCommand),
    /// Print QEMU settings for virtual machines that use volumes as NVMe drives.
    #[command(subcommand)]
    Vm(VmCommand),
    /// Follow and finish a rolling upgrade.
    #[command(subcommand)]
    Upgrade(UpgradeCommand),
    /// Describe the Prometheus metrics.
    #[command(subcommand)]
    Metrics(MetricsCommand),
    /// Run a cluster on this machine: kill nodes, move a volume and add a node under I/O, then verify the data.
    Demo(DemoArgs),
    /// Measure each stage of the data path against its baseline on this machine. Reports only, with no thresholds.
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

/// `weft node …`
#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// List nodes.
    List,
    /// Show a node and the live state of its agent.
    Show {
        /// Node name.
        node: String,
    },
    /// Remove a node and its drives. The node must own no volumes, and its drives must hold no data.
    Remove {
        /// Node name.
        node: String,
    },
}

/// `weft drive …`
#[derive(Debug, Subcommand)]
pub(crate) enum DriveCommand {
    /// List drives.
    List,
    /// Add a local drive with --path, or a namespace of an external NVMe/TCP target with --nvme-tcp.
    Add(DriveAddArgs),
    /// Show a drive.
    Show {
        /// Drive name.
        drive: String,
    },
    /// Remove a drive. It must hold no data.
    Remove {
        /// Drive name.
        drive: String,
    },
}

/// `weft drive add …`
#[derive(Debug, Args)]
#[command(group(clap::ArgGroup::new("source").args(["path", "nvme_tcp"]).required(true)))]
pub(crate) struct DriveAddArgs {
    /// Control address of the agent on the drive's server; required with --path. With --nvme-tcp, the agent that tests
    /// the drive, by default the first address of --cluster.
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_address)]
    pub(crate) agent: Option<String>,
    /// Absolute path of a block device or file on the agent's server.
    #[arg(long, requires = "agent", conflicts_with_all = ["subnqn", "nsid", "box_name"])]
    pub(crate) path: Option<PathBuf>,
    /// Address of an external NVMe/TCP target. Requires --subnqn and --nsid.
    #[arg(long, value_name = "IP:PORT", requires_all = ["subnqn", "nsid"])]
    pub(crate) nvme_tcp: Option<SocketAddr>,
    /// Subsystem NQN on the external target.
    #[arg(long, value_name = "NQN")]
    pub(crate) subnqn: Option<Nqn>,
    /// Namespace ID on the external target.
    #[arg(long)]
    pub(crate) nsid: Option<u32>,
    /// Failure domain of an external drive; give drives that fail together the same name. Default: the target's IP
    /// address.
    #[arg(long = "box", value_name = "NAME")]
    pub(crate) box_name: Option<String>,
    /// Media class of the drive.
    #[arg(long, default_value = "tlc", value_parser = one_of(CLASSES))]
    pub(crate) class: DriveClass,
    /// Overwrite a drive that is not empty. Destroys file systems, data of other clusters and any other data.
    #[arg(long)]
    pub(crate) force: bool,
}

/// `weft pool …`
#[derive(Debug, Subcommand)]
pub(crate) enum PoolCommand {
    /// List pools.
    List,
    /// Create a pool.
    Create {
        /// Pool name: up to 32 lower-case letters, digits and hyphens.
        name: String,
        /// Default erasure code of its volumes: K data shards (1 to 16) and M parity shards (1 to 4).
        #[arg(long, value_name = "K+M", default_value = "4+2", value_parser = parse_geometry)]
        ec: Geometry,
        /// Failure domain level: each shard of a stripe is placed on a different drive, node or rack.
        #[arg(long, default_value = "node", value_parser = one_of(DOMAINS))]
        domain: DomainLevel,
    },
    /// Show a pool.
    Show {
        /// Pool name.
        pool: String,
    },
}

/// `weft volume …`
#[derive(Debug, Subcommand)]
pub(crate) enum VolumeCommand {
    /// List volumes.
    List,
    /// Create a thin-provisioned volume.
    Create {
        /// Volume name: up to 32 lower-case letters, digits and hyphens.
        name: String,
        /// Size, such as 10GiB or 500MiB; a multiple of 1 MiB.
        #[arg(long, value_parser = parse_size)]
        size: u64,
        /// Pool name.
        #[arg(long, default_value = "default")]
        pool: String,
        /// Erasure code, such as 4+2: K data shards (1 to 16) and M parity shards (1 to 4). Default: the pool's.
        #[arg(long, value_name = "K+M", value_parser = parse_geometry)]
        ec: Option<Geometry>,
        /// Logical block size that hosts see.
        #[arg(long, value_name = "BYTES", default_value_t = 4096)]
        #[arg(value_parser = one_of([("512", 512_u32), ("4096", 4096)]))]
        block_bytes: u32,
    },
    /// Show a volume with its owner, hosts and `nvme connect` commands.
    Show {
        /// Volume name.
        name: String,
    },
    /// Attach a volume to an NVMe/TCP host and print the `nvme connect` commands, or to a virtual machine on an agent's
    /// server and print the QEMU options.
    Attach(AttachArgs),
    /// Detach a volume from a host or a virtual machine, and close its connections.
    Detach(AttachmentArgs),
    /// Transfer ownership of a volume to another node. No data is copied.
    Move {
        /// Volume name.
        name: String,
        /// Name of the new owner.
        #[arg(long, value_name = "NODE")]
        to: String,
    },
    /// Grow a volume.
    Resize {
        /// Volume name.
        name: String,
        /// New size, such as 20GiB; a multiple of 1 MiB. Volumes cannot shrink.
        #[arg(long, value_parser = parse_size)]
        size: u64,
    },
    /// Delete a volume and its data.
    Delete {
        /// Volume name.
        name: String,
        /// Delete the volume even if hosts or virtual machines are attached.
        #[arg(long)]
        force: bool,
    },
}

/// `weft volume attach …` and `weft volume detach …`
#[derive(Debug, Args)]
#[command(group(clap::ArgGroup::new("user").args(["host", "vfio_user"]).required(true)))]
#[command(group(clap::ArgGroup::new("guest").multiple(true)))]
pub(crate) struct AttachmentArgs {
    /// Volume name.
    pub(crate) name: String,
    /// The host's NQN (on Linux: /etc/nvme/hostnqn).
    #[arg(long, value_name = "NQN", conflicts_with = "guest")]
    pub(crate) host: Option<Nqn>,
    /// Absolute path of the vfio-user socket on the agent's server, which the virtual machine connects to.
    #[arg(long, value_name = "PATH", group = "guest")]
    pub(crate) vfio_user: Option<PathBuf>,
    /// Control address of the agent on the virtual machine's server. Default: the first address of --cluster.
    #[arg(long, value_name = "HOST:PORT", requires = "vfio_user", group = "guest", value_parser = parse_address)]
    pub(crate) agent: Option<String>,
}

/// `weft volume attach`
#[derive(Debug, Args)]
pub(crate) struct AttachArgs {
    #[command(flatten)]
    pub(crate) attachment: AttachmentArgs,
    /// Map the NVMe doorbells into the guest, which saves guests other than Linux a VM exit for each command. The agent
    /// polls the doorbells instead, which occupies one CPU core while the guest runs.
    #[arg(long, requires = "vfio_user", group = "guest")]
    pub(crate) map_doorbells: bool,
    /// Attach even if a guest on another server has the volume. Only for cluster file systems.
    #[arg(long, requires = "vfio_user", group = "guest")]
    pub(crate) shared: bool,
}

/// `weft vm …`
#[derive(Debug, Subcommand)]
pub(crate) enum VmCommand {
    /// Print the options for QEMU 10.1 or later to use or boot from volumes that are attached with --vfio-user.
    Qemu {
        /// The vfio-user sockets, one for each volume, in boot order.
        #[arg(required = true)]
        paths: Vec<PathBuf>,
        /// Guest memory in MiB.
        #[arg(long, value_name = "MIB", default_value_t = weft_client::qemu::DEFAULT_MEMORY_MIB)]
        memory_mib: u32,
    },
    /// Print the QMP command that hot-plugs a volume, attached with --vfio-user, into a running guest. The guest needs
    /// a free port, created with `-device pcie-root-port,id=PORT,chassis=1`.
    Qmp {
        /// The vfio-user socket.
        path: PathBuf,
        /// ID of the `pcie-root-port` to plug the drive into.
        #[arg(long)]
        port: String,
    },
}

/// `weft host …`
#[derive(Debug, Subcommand)]
pub(crate) enum HostCommand {
    /// List host NQNs and the volumes that each may use.
    List,
}

/// `weft upgrade …`
#[derive(Debug, Subcommand)]
pub(crate) enum UpgradeCommand {
    /// Show the cluster level and each node's version.
    Status,
    /// Raise the cluster level once every node runs the new release. This cannot be undone: older releases no longer
    /// start in this cluster.
    Finish,
}

/// `weft metrics …`
#[derive(Debug, Subcommand)]
pub(crate) enum MetricsCommand {
    /// List every metric that an agent exports, with its type, unit, labels and meaning.
    List,
}

/// `weft demo …`
#[derive(Clone, Debug, Args)]
pub(crate) struct DemoArgs {
    /// Data to write: a file, or a directory whose files are concatenated. Default: the largest file of the Rust
    /// toolchain.
    #[arg(long, value_name = "PATH")]
    pub(crate) input: Option<PathBuf>,
    /// Initial number of nodes, 7 to 16. The demo adds one more.
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u32).range(7..=16))]
    pub(crate) nodes: u32,
    /// Drives per node, 1 to 8.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=8))]
    pub(crate) drives: u32,
    /// Size of each sparse drive file.
    #[arg(long, value_name = "SIZE", default_value = "2GiB", value_parser = parse_size)]
    pub(crate) drive_size: u64,
    /// A new or empty directory for the cluster's files. Default: a temporary directory, removed at the end.
    #[arg(long)]
    pub(crate) dir: Option<PathBuf>,
    /// Leave the cluster running, and print how to connect a real host.
    #[arg(long)]
    pub(crate) keep: bool,
}

/// `weft bench …`
#[derive(Clone, Debug, Args)]
pub(crate) struct BenchArgs {
    /// The stage to measure. Default: all stages.
    pub(crate) stage: Option<BenchStage>,
    /// Measure for a shorter time: about a minute for all stages, with wider confidence intervals.
    #[arg(long)]
    pub(crate) quick: bool,
    /// Compare with another `weft` binary instead of the baselines, in interleaved runs.
    #[arg(long, value_name = "BINARY", conflicts_with = "stage")]
    pub(crate) against: Option<PathBuf>,
}

/// `weft bench-map …`
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct BenchMapArgs {
    /// Number of blocks to map.
    pub(crate) blocks: u64,
    /// Size of the page-map cache in MiB.
    pub(crate) cache_mib: usize,
    /// Number of blocks changed between checkpoints.
    pub(crate) checkpoint_blocks: u64,
}

/// A stage of the data path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum BenchStage {
    /// An NVMe/TCP target with a memory drive.
    Target,
    /// A vfio-user controller with a memory drive, and 128 idle controllers.
    VfioUser,
    /// A drive file through io_uring.
    Drive,
    /// The volume engine over six memory devices.
    Engine,
    /// The erasure codec.
    Erasure,
    /// Six targets, a volume owner and a host.
    Cluster,
    /// Write amplification in pools that are 70, 80 and 85 % full.
    Space,
    /// Memory use of a page map.
    Memory,
    /// An agent with 100 volumes and idle hosts.
    Idle,
}

/// The end of `weft --help`: environment variables and exit codes.
fn help_footer() -> String {
    let mut footer = "Environment:".to_owned();
    for (name, meaning) in ENVIRONMENT {
        footer += &format!("\n  {name:12}  {meaning}");
    }
    footer += "\n\nExit codes:";
    for (exit, meaning) in Exit::ALL {
        footer += &format!("\n  {}  {meaning}", exit.code());
    }
    footer
}

/// A parser that accepts the given names, each for its value, and lists the names in the help.
fn one_of<T, const N: usize>(choices: [(&'static str, T); N]) -> impl TypedValueParser<Value = T>
where
    T: Copy + Send + Sync + 'static,
{
    PossibleValuesParser::new(choices.map(|(name, _)| name)).map(move |given| {
        let choice = choices.iter().find(|(name, _)| *name == given);
        choice.expect("clap accepts only listed names").1
    })
}

/// Parses the control address of an agent.
fn parse_address(text: &str) -> weft_client::Result<String> {
    weft_client::validate::address(text).map(|()| text.to_owned())
}

/// Parses `K+M`.
pub(crate) fn parse_geometry(text: &str) -> Result<Geometry, String> {
    let usage = || {
        format!(
            "`{text}` is not an erasure code: use K+M with 1 to 16 data and 1 to 4 parity shards, such as 4+2"
        )
    };
    let (k, m) = text.split_once('+').ok_or_else(usage)?;
    let (k, m) = (k.parse().map_err(|_| usage())?, m.parse().map_err(|_| usage())?);
    Geometry::new(k, m).ok_or_else(usage)
}

/// Parses a size with an optional binary unit into bytes. It must be a positive multiple of 1 MiB.
pub(crate) fn parse_size(text: &str) -> Result<u64, String> {
    const UNITS: [(&str, u64); 10] = [
        ("KiB", 1 << 10),
        ("MiB", 1 << 20),
        ("GiB", 1 << 30),
        ("TiB", 1 << 40),
        ("PiB", 1 << 50),
        ("K", 1 << 10),
        ("M", 1 << 20),
        ("G", 1 << 30),
        ("T", 1 << 40),
        ("P", 1 << 50),
    ];
    let (digits, unit) = UNITS
        .iter()
        .find_map(|(suffix, unit)| text.strip_suffix(suffix).map(|digits| (digits, *unit)))
        .unwrap_or((text, 1));
    let bytes = Some(digits.trim())
        // `+10GiB` could be meant as an increment.
        .filter(|digits| !digits.starts_with('+'))
        .and_then(|digits| digits.parse::<u64>().ok())
        .and_then(|count| count.checked_mul(unit))
        .ok_or_else(|| {
            format!("`{text}` is not a size; use a whole number with KiB, MiB, GiB, TiB or PiB")
        })?;
    match bytes % weft_proto::units::MIB {
        _ if bytes == 0 => Err(format!("`{text}` is zero; the minimum is 1MiB")),
        0 => Ok(bytes),
        _ if unit == 1 => Err(format!(
            "`{text}` is in bytes; add a unit, such as {}GiB",
            digits.trim()
        )),
        _ => Err(format!("`{text}` is {bytes} bytes, not a multiple of 1 MiB")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_well_formed() {
        <Cli as clap::CommandFactory>::command().debug_assert();
    }

    #[test]
    fn sizes_have_binary_units_and_are_whole_mebibytes() {
        assert_eq!(parse_size("10GiB"), Ok(10 << 30));
        assert_eq!(parse_size("3M"), Ok(3 << 20));
        assert!(parse_size("10KiB").unwrap_err().contains("multiple of 1 MiB"));
        for text in ["", "x", "0", "18446744073709551615TiB", "-1GiB", "+1GiB"] {
            assert!(parse_size(text).is_err(), "{text}");
        }
    }

    #[test]
    fn the_version_names_the_commit_and_the_help_lists_the_exit_codes() {
        let mut weft = <Cli as clap::CommandFactory>::command();
        let (version, commit) = (env!("CARGO_PKG_VERSION"), env!("WEFT_COMMIT"));
        assert_eq!(weft.render_version(), format!("weft {version} ({commit})\n"));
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

    #[test]
    fn a_geometry_says_what_is_allowed() {
        assert_eq!(parse_geometry("4+2").unwrap().to_string(), "4+2");
        assert!(parse_geometry("17+2").unwrap_err().contains("1 to 16 data"));
        assert!(parse_geometry("4").is_err());
    }
}
