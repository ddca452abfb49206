//! The interface to RDMA: the operations of the connection manager and of verbs.

use std::fmt::Debug;
use std::io;
use std::net::SocketAddr;
use std::task::{Context, Poll};

use futures_util::future::LocalBoxFuture;

/// An RDMA network. It uses IP addresses like TCP, but has a port space of its own.
pub trait Fabric: Debug + Send + Sync {
    /// Listens at `address`.
    fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>>;

    /// Finds the device and the route to `address`, and returns an endpoint that can [connect](Endpoint::connect).
    fn resolve(&self, address: SocketAddr) -> LocalBoxFuture<'static, io::Result<Box<dyn Endpoint>>>;
}

/// Receives connection requests.
pub trait Listener: Send {
    /// Returns the listening address, with the port that was chosen if the caller asked for port 0.
    fn address(&self) -> SocketAddr;

    /// Sets the private data that rejects a request which is dropped without a reply, or still waits when the listener is
    /// dropped.
    fn set_default_rejection(&mut self, _private_data: &[u8]) {}

    /// Returns the next connection request.
    ///
    /// # Errors
    /// One request was lost. The listener remains usable.
    fn poll_request(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Incoming>>;
}

/// A connection request.
pub struct Incoming {
    /// The endpoint that accepts or rejects the request. Dropping the endpoint rejects the request.
    pub endpoint: Box<dyn Endpoint>,
    /// The requester's address.
    pub peer: SocketAddr,
    /// The requester's private data, which the network may have padded.
    pub private_data: Vec<u8>,
}

/// One end of a reliable connection, with a protection domain and a completion queue of its own.
///
/// Sends complete in the order of posting, and so do receives. Any failure ends the connection.
pub trait Endpoint: Send {
    /// Creates the queue pair, with room for `sends` send requests and `receives` receive requests.
    fn open(&mut self, sends: u32, receives: u32) -> io::Result<()>;

    /// Allocates and registers zeroed memory, which lives as long as the endpoint.
    fn register(&mut self, bytes: u32, access: Access) -> io::Result<Region>;

    /// Asks the peer for a connection.
    fn connect(&mut self, private_data: &[u8]) -> io::Result<()>;

    /// Returns the peer's private data once the peer has accepted. A refusal is an error that holds a [`Rejected`].
    fn poll_established(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Vec<u8>>>;

    /// Accepts the request. Sends may be posted once a message has been received.
    fn accept(&mut self, private_data: &[u8]) -> io::Result<()>;

    /// Rejects the request.
    fn reject(&mut self, private_data: &[u8]);

    /// Copies `bytes` to the start of `to`.
    fn copy_in(&mut self, to: Span, bytes: &[u8]);

    /// Fills `bytes` from the start of `from`.
    fn copy_out(&self, from: Span, bytes: &mut [u8]);

    /// Posts receive buffers, with one doorbell.
    fn post_receives(&mut self, buffers: &[Span]) -> io::Result<()>;

    /// Posts work requests, with one doorbell.
    fn post_sends(&mut self, work: &[Work]) -> io::Result<()>;

    /// Appends the new completions to `completions`. Completions that precede a failure are appended too.
    fn take_completions(&mut self, completions: &mut Vec<Completion>) -> io::Result<()>;

    /// Requests that the next completion wakes the task. The caller must then take completions once more.
    fn request_notification(&mut self, cx: &mut Context<'_>) -> io::Result<()>;

    /// Whether the connection has ended. If not, the task is woken when the connection ends. With `ask_kernel` the result is
    /// current. Without, it may be as old as the last poll of the event queue.
    fn is_disconnected(&mut self, cx: &mut Context<'_>, ask_kernel: bool) -> bool;

    /// Ends the connection. Afterwards the RDMA device sends nothing on it, and serves no request of the peer.
    fn disconnect(&mut self);

    /// Deregisters the endpoint from this thread's runtime, so that another thread can poll it.
    fn leave_runtime(&mut self);
}

/// Who may access a memory region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Only this side's work requests.
    Local,
    /// Also the peer's RDMA Reads and Writes, on this connection only.
    Remote,
}

/// Registered memory.
#[derive(Clone, Copy, Debug)]
pub struct Region {
    /// The whole region.
    pub span: Span,
    /// The address and key by which the peer accesses the start of the region.
    pub remote: Remote,
}

/// A part of an endpoint's registered memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    pub(crate) region: usize,
    pub(crate) offset: u32,
    pub(crate) bytes: u32,
}

impl Span {
    /// Returns the length of the span.
    #[must_use]
    pub fn bytes(self) -> u32 {
        self.bytes
    }

    /// Returns the part of the span that starts at `offset` and is `bytes` long.
    ///
    /// # Panics
    /// If the part does not lie within the span.
    #[must_use]
    pub fn slice(self, offset: u32, bytes: u32) -> Self {
        assert!(
            offset <= self.bytes && bytes <= self.bytes - offset,
            "a part lies within its span"
        );
        Self {
            region: self.region,
            offset: self.offset + offset,
            bytes,
        }
    }

    /// Returns the span without its first `bytes`.
    #[must_use]
    pub fn skip(self, bytes: u32) -> Self {
        self.slice(bytes, self.bytes.saturating_sub(bytes))
    }
}

/// An address in the peer's memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Remote {
    /// The virtual address.
    pub address: u64,
    /// The remote key of the memory region.
    pub key: u32,
}

impl Remote {
    /// Returns the address `bytes` further on. The peer's RDMA device refuses an address that has wrapped around.
    #[must_use]
    pub fn skip(self, bytes: u32) -> Self {
        Self {
            address: self.address.wrapping_add(bytes.into()),
            key: self.key,
        }
    }
}

/// What a work request does with its local memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Sends the local memory as a message.
    Send {
        /// A key that the peer's RDMA device is to invalidate, if the local device supports Send with Invalidate.
        invalidate: Option<u32>,
    },
    /// RDMA Read: fills the local memory from the peer's memory.
    Read(Remote),
    /// RDMA Write: copies the local memory to the peer's memory.
    Write(Remote),
}

/// A work request for the send queue.
#[derive(Clone, Copy, Debug)]
pub struct Work {
    /// The operation to perform.
    pub operation: Operation,
    /// The local memory that the operation uses.
    pub local: Span,
    /// Whether the request's success produces a completion.
    pub is_signaled: bool,
}

/// The completion of a work request that has succeeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Completion {
    /// The oldest signaled request of the send queue has completed, and so have all requests before it.
    Sent,
    /// The oldest receive buffer holds a message of this many bytes.
    Received(u32),
}

/// The peer's refusal of a connection.
#[derive(Debug, thiserror::Error)]
#[error("the RDMA connection was rejected")]
pub struct Rejected {
    /// The reason that the peer's listener gave. It is empty or all zeroes if nothing listens at the address.
    pub private_data: Vec<u8>,
}

impl From<Rejected> for io::Error {
    fn from(rejected: Rejected) -> Self {
        Self::new(io::ErrorKind::ConnectionRefused, rejected)
    }
}
