//! The requests that an adapter accepts, on its control socket and on its management port. A message is a 32-bit
//! little-endian length, followed by that many bytes of JSON.

use std::io;
use std::net::SocketAddr;
use std::path::{Component, Path, PathBuf};

use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use weft_message::{Message, message};
use weft_proto::fabrics::TransportType;
use weft_proto::id::{ClusterId, HostId};
use weft_proto::nqn::Nqn;
use weft_state::secrets::SecretSet;

/// The limit on a message. The longest message carries the images (saved state) of all guests to a successor process.
const MESSAGE_BYTES_MAX: u32 = 256 << 20;

/// The ALPN names of the management port.
pub const ALPN: &[&[u8]] = &[b"weft-adapter/1"];

/// The only request on a connection to the management port. The reply is a [`Reply`].
#[derive(Debug, Serialize, Deserialize)]
pub struct ManagementRequest {
    /// The caller's cluster.
    pub cluster: ClusterId,
    /// The ID of the adapter that the request is meant for; `None` while the adapter is being added.
    pub adapter: Option<HostId>,
    /// [`Request::Status`], [`Request::Attach`] or [`Request::Detach`].
    pub request: Request,
}

/// The first message on a connection. The reply is a [`Reply`], except to [`Self::TakeOver`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Returns the status, and changes nothing.
    Status,
    /// Attaches a volume. If the socket already serves this volume, updates the secrets and the addresses.
    Attach(Box<Record>),
    /// Replaces the secrets of an attachment without disturbing its guest.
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
    /// Starts a successor: a new adapter process that takes the guests over.
    Upgrade,
    /// Sent by a successor to take the guests over.
    TakeOver {
        /// The newest version of guest images (saved state) that the successor can read.
        version: u32,
    },
}

/// The adapter's status after a request, or the reason why the request was refused.
pub type Reply = Result<Status, String>;

/// The state of an adapter, as `weft adapter status` prints it.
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
    /// Whether the adapter uses TLS for attachments that have a key. Releases without this field do not.
    #[serde(default)]
    pub supports_tls: bool,
    /// Whether the adapter supports attachments over RDMA. Releases without this field would connect them over TCP.
    #[serde(default)]
    pub supports_rdma: bool,
    /// The number of threads that serve attachments. Releases without this field have one thread.
    #[serde(default)]
    pub threads: usize,
    /// Why the last upgrade failed.
    pub upgrade_error: Option<String>,
    /// The state of the management port, if one is configured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub management: Option<Management>,
    /// The attachments, ordered by socket.
    pub attachments: Vec<AttachmentStatus>,
}

impl Status {
    /// Counts the attachments that have a virtual machine, and no usable path to their volume.
    #[must_use]
    pub fn guests_without_path(&self) -> usize {
        let guests = self
            .attachments
            .iter()
            .filter(|attachment| attachment.guest_connected);
        guests
            .filter(|guest| guest.paths.iter().all(|path| !path.usable))
            .count()
    }
}

/// The control socket of a server's adapter, unless its operator names another.
pub const CONTROL_SOCKET: &str = "/run/weft-adapter/control.sock";

/// The state of an adapter's management port.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Management {
    /// The address on which the port listens.
    pub address: SocketAddr,
    /// The directories under which requests on this port may create sockets.
    pub socket_directories: Vec<PathBuf>,
    /// The control address of the agent on the adapter's server.
    pub agent: Option<String>,
    /// Why the adapter cannot listen, or cannot authenticate its callers.
    pub error: Option<String>,
}

impl Management {
    /// Checks that `socket` lies under one of the socket directories. Examines only the path's text, not the file system.
    pub fn check_socket(&self, socket: &Path) -> Result<(), Message> {
        let is_under = |directory: &PathBuf| {
            socket
                .parent()
                .is_some_and(|parent| parent.starts_with(directory))
        };
        if self.socket_directories.iter().any(is_under)
            && socket.components().all(|part| part != Component::ParentDir)
        {
            return Ok(());
        }
        Err(self.outside(socket))
    }

    /// Returns the error message for a socket that is not under the socket directories.
    #[must_use]
    pub fn outside(&self, socket: &Path) -> Message {
        let directories = Vec::from_iter(
            self.socket_directories
                .iter()
                .map(|directory| directory.display().to_string()),
        );
        message!(
            "socket {} is not under its --socket-directory {}; choose a path there",
            socket.display(),
            directories.join(" or ")
        )
    }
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
    /// Whether the socket is bound.
    pub listening: bool,
    /// Whether a virtual machine is connected.
    pub guest_connected: bool,
    /// Whether the virtual machine monitor has stopped the virtio disk, and waits for the commands in flight.
    #[serde(default)]
    pub monitor_waits: bool,
    /// The transport of the attachment's paths.
    #[serde(default)]
    pub transport: TransportType,
    /// The index of the thread that serves the attachment, counted from 0.
    #[serde(default)]
    pub thread: usize,
    /// Whether all of the attachment's traffic with the nodes is encrypted.
    #[serde(default)]
    pub encrypted: bool,
    /// The number of commands that have not completed.
    pub outstanding: usize,
    /// The number of commands that were retried since the adapter started.
    pub retries: u64,
    /// The paths to the volume.
    pub paths: Vec<PathStatus>,
}

/// The state of one path to a volume.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PathStatus {
    /// The agent's NVMe/TCP address.
    pub address: SocketAddr,
    /// Whether the path accepts commands.
    pub usable: bool,
    /// The path's ANA state, or why the path is not connected.
    pub state: String,
}

/// The kind of device as which a guest sees its volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Protocol {
    /// An emulated NVMe controller.
    VfioUser,
    /// A virtio disk.
    VhostUser,
}

impl Protocol {
    /// Returns the protocol's name for messages.
    pub fn label(self) -> &'static str {
        match self {
            Self::VfioUser => "vfio-user",
            Self::VhostUser => "vhost-user",
        }
    }
}

/// The settings of one attachment. Records are all that the adapter knows about the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The socket to which the guest connects.
    pub socket: PathBuf,
    /// The protocol on that socket.
    pub protocol: Protocol,
    /// Whether an NVMe guest gets its doorbells as shared memory.
    pub map_doorbells: bool,
    /// The volume's name when it was attached.
    pub volume: String,
    /// The volume's UUID.
    pub uuid: [u8; 16],
    /// The volume's subsystem NQN.
    pub subnqn: Nqn,
    /// The volume's last known size.
    pub size_bytes: u64,
    /// The volume's logical block size.
    pub block_bytes: u32,
    /// The host NQN with which the adapter connects.
    pub host: Nqn,
    /// The Host Identifier with which the adapter connects.
    pub hostid: HostId,
    /// The host's secrets, if it has any.
    pub secrets: SecretSet,
    /// Whether the cluster may not have `secrets` yet. If so, a path requires neither TLS nor the controller's
    /// authentication.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub secrets_are_pending: bool,
    /// The transport over which `addresses` are reached.
    #[serde(default, skip_serializing_if = "TransportType::is_tcp")]
    pub transport: TransportType,
    /// The digests of paths without TLS, if an operator has chosen them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub digests: Option<weft_proto::tcp::Digests>,
    /// The addresses of all nodes that present the volume.
    pub addresses: Vec<SocketAddr>,
    /// The member of `addresses` that is on the adapter's own server.
    pub local: Option<SocketAddr>,
    /// For an attachment made over the network: the directories under which the socket must lie, even after a restart.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub confined_to: Vec<PathBuf>,
}

/// Encodes a message, with its length prefix.
pub fn encode(message: &impl Serialize) -> io::Result<Vec<u8>> {
    let json = serde_json::to_vec(message)?;
    Ok([&(json.len() as u32).to_le_bytes()[..], &json].concat())
}

/// Returns a zeroed buffer for a message of `length` bytes. Fails if `length` exceeds the limit.
pub fn room(length: u32) -> io::Result<Vec<u8>> {
    room_within(length, MESSAGE_BYTES_MAX)
}

fn room_within(length: u32, bytes_max: u32) -> io::Result<Vec<u8>> {
    (length <= bytes_max)
        .then(|| vec![0; length as usize])
        .ok_or_else(|| io::Error::other("this is not an adapter's control socket"))
}

/// Sends one message.
pub async fn send(stream: &mut (impl AsyncWrite + Unpin), message: &impl Serialize) -> io::Result<()> {
    stream.write_all(&encode(message)?).await?;
    stream.flush().await
}

/// Receives one message.
pub async fn receive<T: DeserializeOwned>(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<T> {
    receive_within(stream, MESSAGE_BYTES_MAX).await
}

/// Receives one message of at most `bytes_max`.
pub async fn receive_within<T: DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
    bytes_max: u32,
) -> io::Result<T> {
    let mut json = room_within(stream.read_u32_le().await?, bytes_max)?;
    stream.read_exact(&mut json).await?;
    Ok(serde_json::from_slice(&json)?)
}
