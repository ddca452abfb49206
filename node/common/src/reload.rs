//! The protocol of `weft config reload`: one request and one reply in JSON, on an abstract socket that is named after the
//! configuration file. SIGHUP cannot serve, since it stops an agent and has no reply.

use std::io::{self, Read as _, Write as _};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

/// How long either side waits for the other.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// The longest request or reply.
pub const BYTES_MAX: u64 = 1 << 20;

/// What a reload has done.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reloaded {
    /// The names of the agent's repositories.
    pub repositories: Vec<String>,
    /// The names of the agent's peers.
    pub peers: Vec<String>,
    /// The keys and variables that have changed, and keep their values until the agent restarts.
    pub needs_restart: Vec<String>,
}

/// Returns the address of the agent that has read the configuration `file`.
pub fn address(file: &Path) -> io::Result<SocketAddr> {
    let digest = Sha256::digest(file.canonicalize()?.as_os_str().as_bytes());
    SocketAddr::from_abstract_name(format!("weft-reload-{digest:x}"))
}

/// Returns a digest of this process's `AWS_` variables, which an agent reads only at its start.
#[must_use]
pub fn environment_digest() -> String {
    let variables = std::env::vars_os().filter(|(name, _)| name.as_bytes().starts_with(b"AWS_"));
    let variables = std::collections::BTreeMap::from_iter(variables);
    format!("{:x}", Sha256::digest(format!("{variables:?}")))
}

/// Has the agent that has read `file` read it again.
pub fn request(file: &Path) -> anyhow::Result<Reloaded> {
    let address = address(file).with_context(|| format!("cannot read {}", file.display()))?;
    let stream = UnixStream::connect_addr(&address);
    let mut stream =
        stream.with_context(|| format!("no agent on this machine runs with {}", file.display()))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    // Only under systemd does this process have the environment that a restarted agent would get.
    let environment = std::env::var_os("MAINPID").map(|_| environment_digest());
    stream.write_all(&serde_json::to_vec(&environment)?)?;
    stream.shutdown(std::net::Shutdown::Write)?;
    let reply: Result<Reloaded, String> = serde_json::from_reader(io::BufReader::new(stream.take(BYTES_MAX)))
        .context("the agent has not replied")?;
    reply.map_err(anyhow::Error::msg)
}
