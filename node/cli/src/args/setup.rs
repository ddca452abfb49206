//! The arguments of `weft setup` and `weft top`.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

/// `weft setup`
#[derive(Debug, Args)]
pub(crate) struct SetupArgs {
    /// The address of this server at which the other servers and the hosts reach it.
    #[arg(long, value_name = "IP")]
    pub(crate) address: IpAddr,
    /// An empty drive to give to the cluster, best by its path under /dev/disk/by-id. Repeat it for each drive.
    #[arg(long, value_name = "PATH")]
    pub(crate) drive: Vec<PathBuf>,
    /// The node's name. Default: the host name.
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// The node's rack.
    #[arg(long, default_value = "rack1")]
    pub(crate) rack: String,
    /// Serve the console and the REST API on port 8420 of this address, or of --address if it has no value.
    #[arg(long, value_name = "IP")]
    pub(crate) api: Option<Option<IpAddr>>,
    /// The file with the cluster keys of encrypted volumes.
    #[arg(long, value_name = "FILE")]
    pub(crate) key_file: Option<PathBuf>,
    /// Write the file even if this machine lacks a drive or the address.
    #[arg(long)]
    pub(crate) allow_missing: bool,
    /// The file to write.
    #[arg(long, value_name = "FILE", default_value = "/etc/weft/agent.toml")]
    pub(crate) config: PathBuf,
    /// The agent's data directory.
    #[arg(long, value_name = "DIR", default_value = "/var/lib/weft")]
    pub(crate) data_dir: PathBuf,
    /// Replace a file that exists and differs.
    #[arg(long)]
    pub(crate) force: bool,
    /// Only write the file.
    #[arg(long)]
    pub(crate) no_start: bool,
}

/// `weft top`
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct TopArgs {
    /// Time between two updates.
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = weft_client::parse::duration)]
    pub(crate) interval: Duration,
    /// End after this many updates. With --json, each is one line.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) count: Option<u64>,
}
