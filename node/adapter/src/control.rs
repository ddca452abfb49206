//! The adapter's control socket. A message is its length as 32 bits, little-endian, and then JSON.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use weft_proto::id::HostId;
use weft_proto::nqn::Nqn;
use weft_state::secrets::SecretSet;

use super::record::{Protocol, Record};

/// Longest message: the images of all guests.
const MESSAGE_BYTES_MAX: u32 = 256 << 20;

/// The first message on a connection. The reply is a [`Reply`], except to [`Self::TakeOver`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Changes nothing.
    Status,
    /// For a socket that has this volume already, it renews the secrets and the addresses.
    Attach(Box<Record>),
    /// Replaces the secrets of an attachment. Its guest notices nothing.
    SetSecrets {
        /// The attachment's host NQN.
        host: Nqn,
        /// As in [`Record::secrets`].
        secrets: SecretSet,
        /// As in [`Record::secrets_are_pending`].
        secrets_are_pending: bool,
    },
    /// Removes an attachment.
    Detach {
        /// The attachment's socket.
        socket: PathBuf,
    },
    /// Starts a successor.
    Upgrade,
    /// From a successor that reads images up to this version.
    TakeOver {
        /// The newest version of images that the successor reads.
        version: u32,
    },
}

/// The state after a request, or why it was refused.
pub type Reply = Result<Status, String>;

/// What `weft adapter status` prints.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Status {
    /// The adapter's name in host NQNs and messages.
    pub name: String,
    /// The adapter's identifier.
    pub id: HostId,
    /// The release and commit of the running process.
    pub version: String,
    /// The process ID.
    pub process: u32,
    /// Whether it uses TLS for attachments that have a key. Earlier releases do not.
    #[serde(default)]
    pub supports_tls: bool,
    /// Whether it knows attachments over RDMA. Earlier releases would connect them over TCP.
    #[serde(default)]
    pub supports_rdma: bool,
    /// The threads that serve attachments. Earlier releases report none, and have one.
    #[serde(default)]
    pub threads: usize,
    /// Why the last upgrade has failed.
    pub upgrade_error: Option<String>,
    /// The attachments, ordered by socket.
    pub attachments: Vec<AttachmentStatus>,
}

/// The state of one attachment.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AttachmentStatus {
    /// The volume's name.
    pub volume: String,
    /// The volume's UUID.
    pub uuid: [u8; 16],
    /// The socket to which the guest connects.
    pub socket: PathBuf,
    /// The protocol on that socket.
    pub protocol: Protocol,
    /// The host NQN with which the adapter connects.
    pub host: Nqn,
    /// The socket exists.
    pub listening: bool,
    /// Whether a virtual machine is connected.
    pub guest_connected: bool,
    /// Whether its monitor has stopped the virtio disk, and waits for the commands in flight.
    #[serde(default)]
    pub monitor_waits: bool,
    /// The transport of its paths.
    #[serde(default)]
    pub transport: weft_proto::fabrics::TransportType,
    /// The thread that serves it, counted from 0.
    #[serde(default)]
    pub thread: usize,
    /// Whether all its traffic with the nodes is encrypted.
    #[serde(default)]
    pub encrypted: bool,
    /// Commands that have no answer yet.
    pub outstanding: usize,
    /// Commands that were sent again, since the adapter started.
    pub(crate) retries: u64,
    /// The paths to the volume.
    pub paths: Vec<PathStatus>,
}

/// The state of one path to a volume.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PathStatus {
    /// The agent's NVMe/TCP address.
    pub address: SocketAddr,
    /// Whether the path takes commands.
    pub usable: bool,
    /// Its access state, or why it is not connected.
    pub state: String,
}

pub(super) fn encode(message: &impl Serialize) -> io::Result<Vec<u8>> {
    let json = serde_json::to_vec(message)?;
    Ok([&(json.len() as u32).to_le_bytes()[..], &json].concat())
}

/// Returns room for the message that has this length.
pub(super) fn room(length: u32) -> io::Result<Vec<u8>> {
    (length <= MESSAGE_BYTES_MAX)
        .then(|| vec![0; length as usize])
        .ok_or_else(|| io::Error::other("this is not an adapter's control socket"))
}

/// Sends one message.
pub async fn send(stream: &mut UnixStream, message: &impl Serialize) -> io::Result<()> {
    stream.write_all(&encode(message)?).await
}

/// Receives one message.
pub async fn receive<T: DeserializeOwned>(stream: &mut UnixStream) -> io::Result<T> {
    let mut json = room(stream.read_u32_le().await?)?;
    stream.read_exact(&mut json).await?;
    Ok(serde_json::from_slice(&json)?)
}
