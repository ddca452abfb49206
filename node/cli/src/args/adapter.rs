//! The arguments of `weft adapter` and `weft vm`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, Subcommand};

/// Where an adapter takes commands unless it is told otherwise.
pub(crate) const CONTROL_SOCKET: &str = "/run/weft-adapter/control.sock";

/// `weft adapter …`
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct AdapterArgs {
    #[command(subcommand)]
    pub(crate) command: Option<AdapterCommand>,
    #[command(flatten)]
    pub(crate) control: ControlArgs,
    /// The directory in which it keeps its attachments.
    #[arg(long, value_name = "DIR", default_value = "/var/lib/weft-adapter")]
    pub(crate) data_dir: PathBuf,
    /// Its name in host NQNs and messages, which is fixed at its first start. Default: the host name.
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// Take the guests of the adapter that is running over. That one exits.
    #[arg(long)]
    pub(crate) take_over: bool,
    /// The owner of guests' sockets, by name or number. Default: the adapter's user.
    #[arg(long, value_name = "USER")]
    pub(crate) socket_owner: Option<String>,
    /// The group of guests' sockets, by name or number.
    #[arg(long, value_name = "GROUP")]
    pub(crate) socket_group: Option<String>,
    /// The permissions of guests' sockets, in octal.
    #[arg(long, value_name = "MODE", default_value = "0600")]
    pub(crate) socket_mode: String,
    /// Serve Prometheus metrics at this address.
    #[arg(long, value_name = "IP:PORT")]
    pub(crate) metrics_listen: Option<SocketAddr>,
    /// Exit when standard input closes, so that the adapter does not outlive its parent process.
    #[arg(long, hide = true)]
    pub(crate) exit_with_stdin: bool,
}

/// Names an adapter of this server.
#[derive(Debug, Args)]
pub(crate) struct ControlArgs {
    /// The adapter's control socket.
    #[arg(long, value_name = "PATH", default_value = CONTROL_SOCKET)]
    pub(crate) adapter_socket: PathBuf,
}

#[derive(Debug, Subcommand)]
pub(crate) enum AdapterCommand {
    /// Show the attachments of this server's adapter, their guests and their paths.
    Status(ControlArgs),
    /// Have the adapter start the program that is installed at its path now, and pass its guests on to it.
    Upgrade(ControlArgs),
}

/// `weft vm …`
#[derive(Debug, Subcommand)]
pub(crate) enum VmCommand {
    /// Print the options for QEMU 10.1 or later to use or boot from attached volumes.
    Qemu {
        #[command(flatten)]
        drives: DriveSockets,
        /// Guest memory in MiB.
        #[arg(long, value_name = "MIB", default_value_t = weft_client::qemu::DEFAULT_MEMORY_MIB)]
        memory_mib: u32,
    },
    /// Print the elements of a libvirt domain that give its guest attached volumes.
    Libvirt(DriveSockets),
    /// Print the QMP commands that hot-plug an attached volume into a running guest. The guest needs a free port,
    /// created with `-device pcie-root-port,id=PORT,chassis=1`.
    Qmp {
        /// The volume's socket.
        path: PathBuf,
        /// ID of the `pcie-root-port` to plug the drive into.
        #[arg(long)]
        port: String,
        /// The volume was attached with --vhost-user.
        #[arg(long)]
        vhost_user: bool,
    },
}

/// A guest's drives.
#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub(crate) struct DriveSockets {
    /// The vfio-user sockets, one for each volume, in boot order.
    pub(crate) paths: Vec<PathBuf>,
    /// A vhost-user socket. May be repeated; these drives come after the others.
    #[arg(long, value_name = "PATH")]
    pub(crate) vhost_user: Vec<PathBuf>,
}
