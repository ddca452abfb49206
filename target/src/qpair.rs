//! One NVMe/TCP queue pair, without a socket.
//!
//! Three kinds of method, named for what they do:
//! - `handle_*` takes an input: a PDU, a completion, or the time;
//! - `poll_*` gives an output that the caller must act on;
//! - anything else looks and changes nothing.
//!
//! The caller owns the socket, the clock and the devices. It reads bytes into a framer, gives the PDUs here, executes
//! the requests that come of them, gives the completions here, and writes [`QueuePair::transmits`]. It applies
//! [`QueuePair::framer_limits`] after every PDU.
//!
//! Legal bytes at the wrong time are as fatal as malformed ones: the connection ends with a TermReq, that connection
//! only. Whatever a peer sizes is bounded: commands in flight by the queue's entries, data by [`TRANSFER_BYTES_MAX`]
//! for a command and [`R2T_BYTES_MAX`] for all of them.
//!
//! NVMe/TCP Transport Specification 1.0, "TCP Transport Protocol"; NVM Express Base, "Command Submission and
//! Completion" for fabrics.

mod cid_set;
pub(crate) mod commands;
pub(crate) mod rdma;
pub(crate) mod tcp;

use std::time::{Duration, Instant};

use weft_proto::fabrics::command::Connect;
use weft_proto::nvme::sqe::Sqe;
use weft_proto::tcp::{FramerLimits, FromHost, PduError, TransmitQueue};

use self::commands::Commands;
use self::tcp::TcpWire;
pub use crate::request::{Completion, Pieces, Request, TRANSFER_BYTES_MAX};

/// Most data in a command capsule of an I/O queue: a shard of 32 blocks with its header, and what most hosts write at
/// once, go without the round trip of an R2T. Longer writes are asked for, so that they do not hold up what is behind
/// them.
pub const CAPSULE_BYTES_MAX: u32 = 136 << 10;

/// The same before a queue is connected, and on the admin queue: what hosts may always send there.
pub const ADMIN_CAPSULE_BYTES_MAX: u32 = 8192;

/// Most data of one H2CData, as hosts are told (MAXH2CDATA). A guess: long enough that headers cost nothing, short
/// enough that a connection's receive buffer stays small. Linux before 5.17 does not look at it and replies to an R2T
/// with one H2CData, so as much as an R2T asks for is accepted.
pub const H2C_DATA_BYTES_MAX: u32 = 128 << 10;

/// Most data that R2Ts ask for at any time on one connection, with what commands in execution hold of it; further writes
/// wait for their R2T.
pub const R2T_BYTES_MAX: u32 = 8 << 20;

/// From accept to a successful Connect. A guess: generous to a slow host, and short enough that silent sockets do not
/// pile up.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// One queue pair. `T` is what the caller attaches to a command when it arrives.
#[derive(Debug)]
pub struct QueuePair<T>(Commands<T, TcpWire>);

impl<T> QueuePair<T> {
    /// For a connection just accepted.
    #[must_use]
    pub fn new(now: Instant) -> Self {
        Self::with_deadline(now + CONNECT_TIMEOUT)
    }

    /// For a connection that has to be connected by `deadline`.
    #[must_use]
    pub fn with_deadline(deadline: Instant) -> Self {
        Self(Commands::new(TcpWire::new(false), deadline))
    }

    /// Takes a PDU; returns the request that it completes, which is to be executed. `admit` is called once for a
    /// command, in the instant it arrives.
    #[must_use]
    pub fn handle_pdu(
        &mut self,
        pdu: FromHost,
        now: Instant,
        admit: impl FnOnce(&Sqe) -> T,
    ) -> Option<Request<T>> {
        self.0.handle_pdu(pdu, now, admit)
    }

    /// Takes the framer's verdict on bytes that no state could accept.
    pub fn handle_pdu_error(&mut self, error: PduError, offending: &[u8]) {
        self.0.handle_pdu_error(error, offending);
    }

    /// Takes the time.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.0.handle_timeout(now);
    }

    /// Takes the success of a Connect: commands may follow. Give its completion afterwards.
    pub fn handle_connected(&mut self, connect: Connect) {
        self.0.handle_connected(connect);
    }

    /// Takes a Connect that demands authentication, and whose completion follows. Only authentication commands are
    /// yielded until [`Self::handle_connected`]. The deadline goes on.
    pub fn handle_challenged(&mut self, connect: Connect) {
        self.0.handle_challenged(connect);
    }

    /// Takes the end of a command that was completed by [`Self::handle_pdu`].
    pub fn handle_completion(&mut self, completion: Completion) {
        self.0.handle_completion(completion);
    }

    /// Takes note that a command in execution holds so much data.
    pub fn hold(&mut self, bytes: u32) {
        self.0.hold(bytes);
    }

    /// The end of [`Self::hold`].
    pub fn release(&mut self, bytes: u32) {
        self.0.release(bytes);
    }

    /// Ends the connection from this side, without an accusation: the controller is gone.
    pub fn handle_close(&mut self) {
        self.0.handle_close();
    }

    /// When [`Self::handle_timeout`] has to be called.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.0.poll_timeout()
    }

    /// What is to be written.
    pub fn transmits(&mut self) -> &mut TransmitQueue {
        &mut self.0.wire.transmits
    }

    /// What the framer may accept from now on.
    #[must_use]
    pub fn framer_limits(&self) -> FramerLimits {
        self.0.wire.limits
    }

    /// Whether the connection is to be closed once [`Self::transmits`] has been written.
    #[must_use]
    pub fn is_closing(&self) -> bool {
        self.0.is_closing()
    }
}

#[cfg(test)]
mod tests;
