//! The settings of an adapter.

use std::net::SocketAddr;
use std::path::PathBuf;

/// The settings of an adapter, from the arguments of `weft adapter`.
#[derive(Debug)]
pub struct Options {
    /// The socket on which it takes commands.
    pub control_socket: PathBuf,
    /// The directory in which it keeps its attachments.
    pub data_dir: PathBuf,
    /// Its name, if that is not the host name.
    pub name: Option<String>,
    /// Whether to take over the guests of a running adapter.
    pub take_over: bool,
    /// The owner of guests' sockets, by name or number.
    pub socket_owner: Option<String>,
    /// The group of guests' sockets, by name or number.
    pub socket_group: Option<String>,
    /// The permissions of guests' sockets, in octal.
    pub socket_mode: String,
    /// The threads that serve attachments, 1 to [`crate::THREADS_MAX`].
    pub threads: u8,
    /// Where to serve Prometheus metrics.
    pub metrics_listen: Option<SocketAddr>,
    /// Its management over the network, which is off without this.
    pub management: Option<Box<ManagementOptions>>,
    /// Whether to exit when standard input closes.
    pub exit_with_stdin: bool,
}

/// The settings of an adapter's management over the network.
#[derive(Clone, Debug)]
pub struct ManagementOptions {
    /// Where to listen.
    pub listen: SocketAddr,
    /// The directories under which such requests may create and remove sockets.
    pub socket_directories: Vec<PathBuf>,
    /// Control addresses of the cluster whose administrators may call.
    pub cluster: Vec<String>,
    /// The adapter's credential, which a secure cluster requires.
    pub credential: Option<PathBuf>,
}
