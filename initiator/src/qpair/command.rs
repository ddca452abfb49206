//! What goes into a queue pair, and what comes out of it.

use std::time::Instant;

use weft_buffer::{Bytes, List};
use weft_proto::nvme::sqe::Sqe;
use weft_proto::nvme::status::Status;
use weft_proto::tcp::TermReason;

/// Most data of one command, in bytes, whatever the controller would take: a bound on what a peer can make us
/// buffer. Longer transfers are split.
pub const TRANSFER_BYTES_MAX: u32 = 1 << 20;

/// Data of a command.
#[derive(Debug)]
pub enum Payload {
    /// None.
    None,
    /// Host to controller: scattered, at most [`TRANSFER_BYTES_MAX`] in total.
    Out(List<Bytes>),
    /// Controller to host: at most this many bytes, at most [`TRANSFER_BYTES_MAX`].
    In(u32),
    /// As [`Self::In`], for a Gather Read.
    Gathered {
        /// The list of extents, which has to fit into the command's capsule.
        list: Bytes,
        /// The sum of the extents.
        bytes: u32,
    },
}

/// A command to submit. CID and data pointer are the queue pair's to set.
#[derive(Debug)]
pub struct Command {
    /// Submission queue entry.
    pub sqe: Sqe,
    /// Its data.
    pub payload: Payload,
    /// Whether the command timeout applies. Not to Asynchronous Event Requests.
    pub expires: bool,
    /// It is not sent any more after this: whoever asked for it may have asked somebody else by then.
    pub begin_by: Option<Instant>,
    /// Whether microseconds matter, as they do for a host's data and not for a Keep Alive or the check of a lease.
    pub is_urgent: bool,
}

impl Command {
    /// A command that expires.
    #[must_use]
    pub fn new(sqe: Sqe, payload: Payload) -> Self {
        Self {
            sqe,
            payload,
            expires: true,
            begin_by: None,
            is_urgent: false,
        }
    }
}

/// A completed command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Completion {
    /// How it ended.
    pub status: Status,
    /// Dwords 0 and 1 of the completion.
    pub result: u64,
    /// What the controller sent, of a command with [`Payload::In`]; may be shorter than asked for.
    pub data: Bytes,
}

/// Why a command was not completed. The connection has ended, unless the command had to be begun by then.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    /// No byte of it was handed to the socket: it will never be executed.
    #[error("command was not sent")]
    NotSent,
    /// It may have been executed, or may still be.
    #[error("connection lost before the command completed")]
    Lost,
}

/// Why a connection ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CloseReason {
    /// End of stream.
    #[error("controller closed the connection")]
    PeerClosed,
    /// The socket failed.
    #[error("socket: {0}")]
    Socket(std::io::ErrorKind),
    /// The controller sent a C2HTermReq.
    #[error("controller ended the connection: {0}")]
    PeerTerminated(TermReason),
    /// The controller broke the protocol. It was sent an H2CTermReq, unless a PDU was half written.
    #[error("protocol violation by the controller: {0}")]
    Protocol(TermReason),
    /// A command had no completion in time. NVMe/TCP has no safe way to go on: its data may still move.
    #[error("command timed out")]
    CommandTimeout,
    /// A Keep Alive had no completion in time.
    #[error("keep alive timed out")]
    KeepAliveTimeout,
    /// The controller stopped accepting this association's commands.
    #[error("controller refused a keep alive: {0}")]
    KeepAliveRefused(Status),
    /// This side ended it.
    #[error("disconnected")]
    Disconnected,
    /// This side gave it up, with commands that may be sent elsewhere.
    #[error("connection aborted by the host")]
    GivenUp,
}

/// Bytes of scattered data.
///
/// # Panics
/// Above 4 GiB: callers split at [`TRANSFER_BYTES_MAX`].
pub(crate) fn scattered_len(data: &[Bytes]) -> u32 {
    let len: usize = data.iter().map(Bytes::len).sum();
    u32::try_from(len).expect("transfers are split long before 4 GiB")
}

/// `len` bytes from `offset` of scattered data, shared.
pub(crate) fn slice_scattered(data: &[Bytes], mut offset: usize, mut len: usize) -> List<Bytes> {
    let mut slices = List::new();
    for piece in data {
        if len == 0 {
            break;
        }
        if offset >= piece.len() {
            offset -= piece.len();
            continue;
        }
        let take = len.min(piece.len() - offset);
        slices.push(piece.slice(offset..offset + take));
        offset = 0;
        len -= take;
    }
    slices
}
