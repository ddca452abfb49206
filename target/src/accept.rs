//! Hooks between a new connection and its queue pair: a handshake such as TLS, and the check of the peer's Connect.
//!
//! This crate knows neither certificates nor keys. The owner of a listener supplies both hooks.

use std::io;
use std::net::SocketAddr;
use std::rc::{Rc, Weak};

use futures_util::future::LocalBoxFuture;
use tokio::net::TcpStream;
use weft_block::stream::Stream;
use weft_proto::fabrics::command::ConnectData;
use weft_proto::fabrics::rdma::Token;
use weft_proto::id::HostId;
use weft_proto::nqn::Nqn;
use weft_proto::nvme::status::Status;
use zerocopy::FromBytes as _;

use crate::controller::{Controller, IoRequest};
use crate::io::gather;

pub use crate::connection::moving::MovedConnection;
pub use crate::serve::{serve_moved, serve_rdma, serve_stream, serve_with};

/// Runs the handshake of each connection of a listener.
pub trait Acceptor {
    /// Turns a new socket into the stream that carries its PDUs. An error closes the connection. The future is dropped
    /// when the deadline for the Connect passes, or when the connection is evicted.
    fn accept(&self, socket: TcpStream, peer: SocketAddr) -> LocalBoxFuture<'static, io::Result<Accepted>>;
}

/// A connection whose handshake is complete.
pub struct Accepted {
    /// Carries the PDUs, from the ICReq on.
    pub stream: Stream,
    /// Checks the connection's Connect, before the subsystem's list of hosts does.
    pub authorizer: Option<Rc<dyn Authorizer>>,
}

/// Judges an RDMA connection request by its peer and its token.
pub type RdmaAcceptor = Box<dyn Fn(SocketAddr, Option<Token>) -> RdmaAccepted>;

/// How an RDMA connection is accepted.
#[derive(Default)]
pub struct RdmaAccepted {
    /// Checks the connection's Connect, before the subsystem's list of hosts does.
    pub authorizer: Option<Rc<dyn Authorizer>>,
    /// The token with which the acceptance replies to that of the request.
    pub proof: Option<Token>,
}

/// Decides what one connection may connect to. It is dropped when the connection ends.
pub trait Authorizer {
    /// Checks a Connect of any queue. The error is the status of its completion. The subsystem is looked up in the same
    /// poll in which the future completes.
    fn authorize(self: Rc<Self>, names: ConnectNames) -> LocalBoxFuture<'static, Result<(), Status>>;

    /// Whether [`Self::redirect`] is to be asked.
    fn may_redirect(&self) -> bool {
        false
    }

    /// Returns where the connection has to go if another thread serves what its first Connect asks for. That thread
    /// authorizes the Connect.
    fn redirect(&self, _names: &ConnectNames) -> Option<Redirect> {
        None
    }

    /// Whether the key that the connection has proved for these names is still valid.
    fn has_valid_key(&self, _names: &ConnectNames) -> bool {
        true
    }

    /// The Connect has succeeded, which may be seconds after it was authorized. No command has been read since.
    fn connected(&self, _association: AssociationHandle) {}
}

/// Sends a connection to the thread that calls [`serve_moved`] with it.
pub type Redirect = Box<dyn FnOnce(MovedConnection)>;

/// What a Connect claims and asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectNames {
    /// The subsystem, which may not exist.
    pub subnqn: Nqn,
    /// The host's [public](Nqn::public) NQN.
    pub hostnqn: Nqn,
    /// Whether the host has sent the public name of a host with a key, and so has not shown that key.
    pub lacks_key: bool,
    /// The Host Identifier.
    pub hostid: HostId,
}

impl ConnectNames {
    /// `None` if the data is malformed, in which case the Connect fails anyway.
    pub(crate) fn of(request: &IoRequest) -> Option<Self> {
        let data = ConnectData::read_from_bytes(&gather(&request.data)).ok()?;
        let sent = Nqn::from_field(&data.hostnqn).ok()?;
        Some(Self {
            subnqn: Nqn::from_field(&data.subnqn).ok()?,
            hostnqn: sent.public(),
            lacks_key: sent.keyed_suffix().is_some(),
            hostid: HostId(data.hostid),
        })
    }
}

/// Lets an [`Authorizer`] end the association that its connection belongs to.
#[derive(Clone)]
pub struct AssociationHandle(pub(crate) Weak<Controller>);

impl AssociationHandle {
    /// Ends the association with all its queues, unless it has ended. `reason` is logged.
    pub fn close(&self, reason: &'static str) {
        if let Some(controller) = self.0.upgrade() {
            controller.close(reason);
        }
    }
}
