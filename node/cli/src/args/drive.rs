//! The arguments of `weft drive`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use weft_proto::band::DriveClass;
use weft_proto::nqn::Nqn;

use super::DrainArgs;
use super::secret::{ChapFiles, DriveSecretCommand};
use super::values::{one_of, parse_address, parse_target};

/// The values of `--class`.
const CLASSES: [(&str, DriveClass); 3] = [
    ("scm", DriveClass::Scm),
    ("tlc", DriveClass::Tlc),
    ("qlc", DriveClass::Qlc),
];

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
    /// Manage the secrets with which agents authenticate to external targets.
    #[command(subcommand)]
    Secret(DriveSecretCommand),
    /// Stop waiting for a drive that is missing: its data is rebuilt on other drives now.
    Out {
        /// Drive name.
        drive: String,
    },
    /// Use a drive again after `out` or `drain`.
    In {
        /// Drive name.
        drive: String,
    },
    /// Move all data off a drive, without lowering redundancy, so that it can be removed.
    Drain {
        /// Drive name.
        drive: String,
        #[command(flatten)]
        args: DrainArgs,
    },
    /// Remove a drive. Drain it first, or mark it out if it is lost.
    Remove {
        /// Drive name.
        drive: String,
        /// Also overwrite the drive with zeroes, and wait for that. Works for a drive that has been removed already, but
        /// not for external drives.
        #[arg(long)]
        erase: bool,
        /// Absolute path of the drive to erase, if it has changed since the drive was in service.
        #[arg(long, requires = "erase")]
        path: Option<PathBuf>,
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
    #[arg(long, requires = "agent", conflicts_with_all = ["subnqn", "nsid", "box_name", "dhchap_secret_file", "dhchap_ctrl_secret_file"])]
    pub(crate) path: Option<PathBuf>,
    /// Address of an external NVMe/TCP target. Requires --subnqn and --nsid.
    #[arg(long, value_name = "HOST:PORT", requires_all = ["subnqn", "nsid"], value_parser = parse_target)]
    pub(crate) nvme_tcp: Option<String>,
    /// Subsystem NQN on the external target.
    #[arg(long, value_name = "NQN", value_parser = weft_client::parse::nqn)]
    pub(crate) subnqn: Option<Nqn>,
    /// Namespace ID on the external target.
    #[arg(long)]
    pub(crate) nsid: Option<u32>,
    /// Failure domain of an external drive; give drives that fail together the same name. Default: the target's IP
    /// address or host name.
    #[arg(long = "box", value_name = "NAME")]
    pub(crate) box_name: Option<String>,
    #[command(flatten)]
    pub(crate) secrets: ChapFiles,
    /// Media class of the drive.
    #[arg(long, default_value = "tlc", value_parser = one_of(CLASSES))]
    pub(crate) class: DriveClass,
    /// Overwrite a drive that is not empty. Destroys file systems, data of other clusters and any other data.
    #[arg(long)]
    pub(crate) force: bool,
}
