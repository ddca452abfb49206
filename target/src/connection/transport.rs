//! What a connection needs of its transport. Connect, authentication, fused pairs, admission and the rules of
//! [`crate::silence`] lie above it.

use std::io;
use std::task::{Context, Poll};
use std::time::Instant;

use weft_proto::fabrics::TransportType;
use weft_proto::nvme::sqe::Sqe;

use super::moving::MovedConnection;
use crate::controller::IoRequest;
use crate::namespace::Admitted;
use crate::qpair::commands::{Commands, Wire};

pub(crate) type QueueCommands<W> = Commands<Option<Admitted>, W>;

/// What has arrived.
pub(crate) enum Received {
    /// Something that the host has sent.
    Traffic,
    /// Only data that this side has read from the host's memory. A card serves that for a stopped host too.
    FetchedData,
    /// The host has closed the connection.
    End,
}

/// The result of [`Transport::next`].
pub(crate) enum Next {
    /// One input was taken, and has completed this request if any.
    Taken(Option<IoRequest>),
    /// Nothing is left.
    Empty,
}

pub(crate) trait Transport {
    type Wire: Wire;

    const TYPE: TransportType;

    /// Returns the wire of a new connection.
    fn wire(&self) -> Self::Wire;

    /// Receives what has come. Pending means that nothing has.
    fn poll_receive(&mut self, cx: &mut Context<'_>, wire: &mut Self::Wire) -> Poll<io::Result<Received>>;

    /// Tries to receive traffic without waiting for the event queue. This only saves latency.
    fn try_receive(&mut self) -> io::Result<bool> {
        Ok(false)
    }

    /// Returns since when another thread has kept the connection from being read, if that took long. It does so once.
    fn take_delay(&mut self) -> Option<Instant> {
        None
    }

    /// Nothing more has come, so buffers may be given back.
    fn rest(&mut self) {}

    /// Gives `commands` the next input that was received. With `is_late`, every I/O command is going to be refused.
    fn next(
        &mut self,
        commands: &mut QueueCommands<Self::Wire>,
        now: Instant,
        is_late: bool,
        admit: impl FnOnce(&Sqe) -> Option<Admitted>,
    ) -> Next;

    /// Returns the bytes that were received and not taken by [`Self::next`].
    fn unparsed_bytes(&self) -> usize;

    /// Takes note of how many commands are in execution, before a send.
    fn note_outstanding(&mut self, _commands: usize) {}

    /// Sends as much of what `wire` has queued as is possible now, and returns whether that was anything.
    fn poll_send(&mut self, cx: &mut Context<'_>, wire: &mut Self::Wire) -> io::Result<bool>;

    /// Returns the bytes that [`Self::poll_send`] has taken and still holds.
    fn unsent_bytes(&self) -> usize {
        0
    }

    /// Whether all that [`Self::poll_send`] has taken would survive [`Self::close`].
    fn is_flushed(&self) -> bool;

    /// Whether no command that has reached this machine can still be yielded without more traffic from the host.
    fn is_drained(&mut self, cx: &mut Context<'_>, commands: &mut QueueCommands<Self::Wire>) -> bool;

    /// Whether the host has closed the connection, even behind commands that are unread. With `ask_kernel` the result is
    /// current.
    fn is_closed_by_peer(&mut self, cx: &mut Context<'_>, ask_kernel: bool) -> bool;

    /// Whether the connection has carried nearly all that it can.
    fn is_exhausted(&self) -> bool {
        false
    }

    /// Whether the first command may still send the connection to another thread.
    fn may_move(&self) -> bool;

    /// The connection stays on this thread.
    fn stay(&mut self);

    /// Prepares the connection for another thread, which takes its first command again. `None` ends it.
    fn into_moved(self) -> Option<MovedConnection>;

    /// Ends the connection. `is_closed_by_peer` says that the host need not be waited for.
    async fn close(self, is_closed_by_peer: bool);
}
