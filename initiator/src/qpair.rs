//! A host's queue pair over NVMe/TCP, without a socket.
//!
//! Three kinds of method, named for what they do:
//! - `submit` and `handle_*` take an input: a command, received bytes, the time, the end of the connection;
//! - [`HostQueue::transmit`] and `poll_*` give an output that the caller must act on;
//! - anything else looks and changes nothing.
//!
//! After any input, take completions until there are none and write what is to be transmitted. The caller owns the
//! socket, the clock and the tasks. So does a test.
//!
//! What it promises: every submitted command comes out of [`HostQueue::poll_completion`] exactly once, with its
//! context. A controller that breaks the protocol ends the connection, with an H2CTermReq unless a PDU is half written,
//! and never makes us copy, keep or send more than the commands in flight account for.
//!
//! What it does not do: reconnect, retry, or know what a command means.
//!
//! NVMe/TCP Transport Specification 1.0, "Command, Response and Data Transfer".

mod command;
pub(crate) mod commands;
pub(crate) mod rdma;
mod received;
mod staging;
pub(crate) mod tcp;

use std::time::{Duration, Instant};

use weft_buffer::BytesMut;
use weft_proto::tcp::{Digests, TransmitQueue};

use self::commands::Commands;
use self::tcp::TcpWire;

pub use self::command::{CloseReason, Command, CommandError, Completion, Payload, TRANSFER_BYTES_MAX};
pub(crate) use self::command::{scattered_len, slice_scattered};

/// In-capsule data that every controller takes for fabrics and Admin commands (NVMe/TCP, "Capsules and Data
/// Transfers").
pub const ADMIN_CAPSULE_BYTES: u32 = 8192;

/// Largest queue depth: twelve bits of a CID tell the slot, four its generation.
pub const QUEUE_DEPTH_MAX: u16 = 1 << CID_SLOT_BITS;
const CID_SLOT_BITS: u32 = 12;

/// How a queue pair is set up. Of the connection, not of the controller.
#[derive(Clone, Copy, Debug)]
pub struct QueueOptions {
    /// Commands outstanding at most, 1 …= [`QUEUE_DEPTH_MAX`].
    pub depth: u16,
    /// Digests to ask for.
    pub digests: Digests,
    /// From the start of a command to the end of the connection, for commands that expire.
    pub command_timeout: Duration,
    /// Most in-capsule data of a command that is not a fabrics one.
    pub capsule_bytes_max: u32,
}

/// A queue pair. `T` is what the caller wants back with each completion.
#[derive(Debug)]
pub struct HostQueue<T>(pub(crate) Commands<T, TcpWire>);

impl<T> HostQueue<T> {
    /// A queue pair on a fresh connection; its ICReq is ready to be transmitted.
    #[must_use]
    pub fn new(options: QueueOptions) -> Self {
        Self(Commands::new(TcpWire::new(&options), &options))
    }

    /// Commands that have no completion yet, waiting ones included.
    #[must_use]
    pub fn outstanding(&self) -> usize {
        self.0.outstanding()
    }

    /// Why the connection ended, if it has.
    #[must_use]
    pub fn closed(&self) -> Option<CloseReason> {
        self.0.closed()
    }

    /// Takes a command. It starts when a slot is free; on a closed connection it completes as not sent.
    pub fn submit(&mut self, command: Command, context: T, now: Instant) {
        self.0.submit(command, context, now);
    }

    /// Takes a fused pair. Both start at once, when two slots are free, or neither does.
    pub fn submit_pair(&mut self, pair: [(Command, T); 2], now: Instant) {
        self.0.submit_pair(pair, now);
    }

    /// Where received bytes are appended; then [`HostQueue::handle_received`].
    pub fn receive_buffer(&mut self) -> &mut BytesMut {
        self.0.wire.receive_buffer()
    }

    /// The same for a caller that appends only what fits: see [`weft_proto::tcp::Framer::socket_buffer`].
    pub fn socket_buffer(&mut self) -> &mut BytesMut {
        self.0.wire.socket_buffer()
    }

    /// Nothing has come, or nothing more.
    pub fn handle_silence(&mut self) {
        self.0.wire.handle_silence();
    }

    /// Takes every PDU that has been received.
    pub fn handle_received(&mut self, now: Instant) {
        self.0.handle_received(now);
    }

    /// What is to be written to the socket; then [`HostQueue::handle_written`].
    #[must_use]
    pub fn transmit(&self) -> &TransmitQueue {
        &self.0.wire.transmit
    }

    /// The socket took `bytes` of it.
    pub fn handle_written(&mut self, bytes: usize) {
        self.0.wire.handle_written(bytes);
    }

    /// Ends the connection if a command has expired.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.0.handle_timeout(now);
    }

    /// The earliest time at which [`HostQueue::handle_timeout`] has something to do.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.0.poll_timeout()
    }

    /// When the youngest of the commands was started that have been completed: what was sent then has arrived.
    #[must_use]
    pub fn last_completed(&self) -> Option<Instant> {
        self.0.last_completed()
    }

    /// The connection has ended. Commands without a completion end as lost, or as not sent where no byte of them
    /// was handed to the socket, nor will be. Only the first reason counts.
    pub fn handle_closed(&mut self, reason: CloseReason) {
        self.0.handle_closed(reason);
    }

    /// The next finished command.
    pub fn poll_completion(&mut self) -> Option<(T, Result<Completion, CommandError>)> {
        self.0.poll_completion()
    }
}

#[cfg(test)]
mod tests;
