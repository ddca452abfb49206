//! Who connects, to what, and how; and why a connection could not be made.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use weft_auth::message::Failure;
use weft_proto::id::HostId;
use weft_proto::nqn::Nqn;
use weft_proto::nvme::status::Status;
use weft_proto::tcp::Digests;
use weft_rdma::Fabric;

use crate::dial::Dialer;
use crate::keyring::Keyring;
use crate::qpair::{CloseReason, CommandError};

/// The host that a controller sees.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostIdentity {
    /// Host NQN: the node's, for life.
    pub hostnqn: Nqn,
    /// Host Identifier: what reservations are checked against. An incarnation's own.
    pub hostid: HostId,
}

/// How to reach one controller. Start from [`ConnectOptions::new`].
#[derive(Clone, Debug)]
pub struct ConnectOptions {
    /// Where the subsystem listens.
    pub address: SocketAddr,
    /// How `address` is reached; by plain TCP if `None`.
    pub dialer: Option<Arc<dyn Dialer>>,
    /// The RDMA network that reaches `address`. With one, the dialer and the digests are not used.
    pub rdma: Option<Arc<dyn Fabric>>,
    /// Subsystem NQN.
    pub subnqn: Nqn,
    /// Who connects.
    pub host: HostIdentity,
    /// Its secrets, for a subsystem that demands authentication.
    pub keyring: Option<Keyring>,
    /// I/O queues to ask for, each a connection. The controller may grant fewer.
    pub io_queues: u16,
    /// Whether to ask for one more I/O queue, for reservation commands alone, so that they never wait behind data. If
    /// the controller grants a single queue, they share it.
    pub reservation_queue: bool,
    /// Commands outstanding per I/O queue. The controller may take fewer.
    pub queue_depth: u16,
    /// Keep Alive Timeout. Zero turns keep alive off.
    pub kato: Duration,
    /// The digests to ask for on plain TCP. TLS and QUIC protect their bytes themselves.
    pub digests: Digests,
    /// Whether a Flush follows each durable write to a volatile cache. SPDK's target ignores FUA.
    pub distrusts_fua: bool,
    /// Silence about a command after which the association is ended.
    pub command_timeout: Duration,
    /// How long the controller may take to accept the first Connect. Each accepted Connect, Diffie-Hellman exchange and
    /// RDMA queue adds time for the rest of connecting.
    pub connect_timeout: Duration,
}

impl ConnectOptions {
    /// I/O queues where nothing else is said: one core drives them, and one connection batches best.
    pub const IO_QUEUES: u16 = 1;
    /// Queue depth where nothing else is said.
    pub const QUEUE_DEPTH: u16 = 128;
    /// Keep alive where nothing else is said: silence has to be noticed within about a second.
    pub const KATO: Duration = Duration::from_secs(1);
    /// Command timeout where nothing else is said. A guess: longer than a drive's own error recovery of some
    /// seconds, since a timeout costs the whole association.
    pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
    /// Connect timeout where nothing else is said. A guess.
    pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

    /// The usual way to reach `subnqn` at `address`: both digests, and the constants above.
    #[must_use]
    pub fn new(address: SocketAddr, subnqn: Nqn, host: HostIdentity) -> Self {
        Self {
            address,
            dialer: None,
            rdma: None,
            subnqn,
            host,
            keyring: None,
            io_queues: Self::IO_QUEUES,
            reservation_queue: false,
            queue_depth: Self::QUEUE_DEPTH,
            kato: Self::KATO,
            digests: Digests::ALL,
            distrusts_fua: false,
            command_timeout: Self::COMMAND_TIMEOUT,
            connect_timeout: Self::CONNECT_TIMEOUT,
        }
    }
}

/// Why a controller could not be reached or set up.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConnectError {
    /// No TCP connection.
    #[error("cannot connect to {address}: {kind}")]
    Socket {
        /// Where to.
        address: SocketAddr,
        /// What the system said.
        kind: std::io::ErrorKind,
    },
    /// No RDMA connection.
    #[error("cannot connect to {address} over RDMA: {reason}")]
    Rdma {
        /// Where to.
        address: SocketAddr,
        /// What failed.
        reason: String,
    },
    /// Not finished within the connect timeout.
    #[error("connecting to {address} timed out")]
    Timeout {
        /// Where to.
        address: SocketAddr,
    },
    /// The connection ended while it was being set up.
    #[error(transparent)]
    Closed(#[from] CloseReason),
    /// The subsystem refused the Connect: unknown subsystem, host not allowed, no controller left.
    #[error("subsystem refused the connection: {0}")]
    Refused(Status),
    /// The subsystem wants the host to authenticate, and the host has no secret.
    #[error("subsystem requires authentication")]
    AuthenticationRequired,
    /// The host has secrets for the subsystem, but they are not at hand.
    #[error("the secrets for the subsystem are not available")]
    SecretsUnavailable,
    /// The controller has not accepted the host.
    #[error("subsystem rejected the host's authentication: {0}")]
    HostRejected(Failure),
    /// The host has not accepted the controller.
    #[error("subsystem failed to authenticate itself: {0}")]
    ControllerRejected(Failure),
    /// The host has a controller secret, and the subsystem did not ask for authentication.
    #[error("subsystem does not authenticate, although there is a controller secret for it")]
    NotMutual,
    /// The controller did not become ready, or reports a fatal status.
    #[error("controller did not become ready (CSTS {csts:#x})")]
    NotReady {
        /// Controller Status, as last read.
        csts: u32,
    },
    /// A command of the set-up failed.
    #[error("{command}: {status}")]
    Command {
        /// Which.
        command: &'static str,
        /// How.
        status: Status,
    },
    /// The controller replied with a structure that is cut short or says what cannot be.
    #[error("controller returned malformed data for {command}")]
    Malformed {
        /// Which.
        command: &'static str,
    },
}

/// Why an Admin command had no useful completion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AdminError {
    /// The controller replied with another status than success.
    #[error("{command}: {status}")]
    Status {
        /// Which.
        command: &'static str,
        /// How.
        status: Status,
    },
    /// The association ended before the completion.
    #[error("{command}: {error}")]
    Lost {
        /// Which.
        command: &'static str,
        /// Whether it was sent.
        error: CommandError,
    },
    /// The completion is cut short or says what cannot be.
    #[error("{command}: malformed response")]
    Malformed {
        /// Which.
        command: &'static str,
    },
    /// The namespace is not the one that was there before: another UUID or block size.
    #[error("namespace {nsid} was replaced: its UUID or block size has changed")]
    Replaced {
        /// Where it was looked for.
        nsid: u32,
    },
}
