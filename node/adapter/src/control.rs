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

use super::record::{Protocol, Record};

/// Longest message: the images of all guests.
const MESSAGE_BYTES_MAX: u32 = 256 << 20;

/// The first message on a connection. The reply is a [`Reply`], except to [`Self::TakeOver`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Request {
    Status,
    /// For a socket that has this volume already, it renews the secrets and the addresses.
    Attach(Box<Record>),
    Detach {
        socket: PathBuf,
    },
    /// Starts a successor.
    Upgrade,
    /// From a successor that reads images up to this version.
    TakeOver {
        version: u32,
    },
}

/// The state after a request, or why it was refused.
pub(crate) type Reply = Result<Status, String>;

/// What `weft adapter status` prints.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Status {
    pub(crate) name: String,
    pub(crate) id: HostId,
    pub(crate) version: String,
    pub(crate) process: u32,
    /// Why the last upgrade has failed.
    pub(crate) upgrade_error: Option<String>,
    pub(crate) attachments: Vec<AttachmentStatus>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct AttachmentStatus {
    pub(crate) volume: String,
    pub(crate) uuid: [u8; 16],
    pub(crate) socket: PathBuf,
    pub(crate) protocol: Protocol,
    pub(crate) host: Nqn,
    /// The socket exists.
    pub(crate) listening: bool,
    pub(crate) guest_connected: bool,
    /// Commands that have no answer yet.
    pub(crate) outstanding: usize,
    /// Commands that were sent again, since the adapter started.
    pub(crate) retries: u64,
    pub(crate) paths: Vec<PathStatus>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct PathStatus {
    pub(crate) address: SocketAddr,
    pub(crate) usable: bool,
    /// Its access state, or why it is not connected.
    pub(crate) state: String,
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

pub(crate) async fn send(stream: &mut UnixStream, message: &impl Serialize) -> io::Result<()> {
    stream.write_all(&encode(message)?).await
}

pub(crate) async fn receive<T: DeserializeOwned>(stream: &mut UnixStream) -> io::Result<T> {
    let mut json = room(stream.read_u32_le().await?)?;
    stream.read_exact(&mut json).await?;
    Ok(serde_json::from_slice(&json)?)
}
