//! The arguments of the commands that connect volumes to this machine: `weft csi`, `weft volume mount` and `unmount`.

use std::path::PathBuf;

use clap::Args;
use weft_host::Method;

use super::values::one_of;

/// How this machine connects volumes.
#[derive(Debug, Args)]
pub(crate) struct ConnectionArgs {
    /// How volumes become block devices: by the kernel's NVMe/TCP host, or by a loop device over a FUSE file, which is
    /// slower. `auto` takes the kernel if it can.
    #[arg(long, value_name = "METHOD", default_value = "auto")]
    #[arg(value_parser = one_of([("auto", Method::Auto), ("kernel", Method::Kernel), ("fuse", Method::Fuse)]))]
    pub(crate) attach: Method,
    /// The directory for the records of connected volumes, and for FUSE files.
    #[arg(long, value_name = "DIR", default_value = "/run/weft-host")]
    pub(crate) state_dir: PathBuf,
}

/// The services of `weft csi`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Services {
    All,
    Controller,
    Node,
}

/// `weft csi`
#[derive(Debug, Args)]
pub(crate) struct CsiArgs {
    /// The socket to serve, as a path or as unix://PATH.
    #[arg(long, value_name = "SOCKET", env = "CSI_ENDPOINT")]
    pub(crate) endpoint: String,
    /// The services to run. The controller needs --cluster and a credential. The node service needs root.
    #[arg(long, default_value = "all")]
    #[arg(value_parser = one_of([("all", Services::All), ("controller", Services::Controller), ("node", Services::Node)]))]
    pub(crate) services: Services,
    /// This node's name in Kubernetes, which becomes part of its host NQN. Default: the host name.
    #[arg(long, value_name = "NAME")]
    pub(crate) node_name: Option<String>,
    /// The name that StorageClasses give as their provisioner.
    #[arg(long, value_name = "NAME", default_value = "csi.weft.io")]
    pub(crate) driver_name: String,
    #[command(flatten)]
    pub(crate) connection: ConnectionArgs,
}

/// `weft volume mount`
#[derive(Debug, Args)]
pub(crate) struct MountArgs {
    /// Volume name.
    pub(crate) name: String,
    /// Where to mount it. It is created if it does not exist.
    pub(crate) directory: PathBuf,
    /// Create a file system of this type if the volume has none.
    #[arg(long, value_name = "TYPE", value_parser = one_of(weft_host::filesystem::TYPES.map(|kind| (kind, kind))))]
    pub(crate) mkfs: Option<&'static str>,
    /// Options for mount(8), separated by commas.
    #[arg(long, short)]
    pub(crate) options: Vec<String>,
    #[command(flatten)]
    pub(crate) connection: ConnectionArgs,
}

/// `weft volume unmount`
#[derive(Debug, Args)]
pub(crate) struct UnmountArgs {
    /// Volume name.
    pub(crate) name: String,
    /// Where it is mounted.
    pub(crate) directory: PathBuf,
    #[command(flatten)]
    pub(crate) connection: ConnectionArgs,
}
