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
    /// Whether to exit when standard input closes.
    pub exit_with_stdin: bool,
}
