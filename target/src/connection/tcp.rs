//! NVMe/TCP: PDUs on a byte stream.

use std::future::{Future as _, poll_fn};
use std::io;
use std::pin::pin;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use tokio::task::coop::unconstrained;
use tokio::task::yield_now;
use weft_block::jobs::Kind;
use weft_block::stream::{ByteStream as _, Detached, LendingStream, Stream};
use weft_buffer::BytesMut;
use weft_proto::fabrics::TransportType;
use weft_proto::nvme::sqe::Sqe;
use weft_proto::tcp::{Framer, FromHost};

use super::LINGER;
use super::moving::{self, MovedConnection};
use super::transport::{Next, QueueCommands, Received, Transport};
use crate::namespace::Admitted;
use crate::qpair::tcp::TcpWire;
use crate::same_kernel;

/// Bytes asked of the socket at a time. Measured by others on this kind of socket: larger reads gain nothing.
const READ_BYTES: usize = 256 << 10;

/// Polls the socket of a host that is alone between two polls of the event queue, which everybody else on the thread
/// waits for. Measured: 2 to 16 are the same to the host.
const POLLS: usize = 4;

/// A connection that sends more before its Connect is not moved. An ICReq and a Connect take 1,224 bytes.
const PRELUDE_BYTES_MAX: usize = 16 << 10;

/// What a connection has exchanged before its first command.
#[derive(Default)]
struct Prelude {
    received: Vec<u8>,
    sent_bytes: usize,
}

impl Prelude {
    /// Returns it with `bytes` added, or `None` if that would be too much.
    fn with_received(mut self, bytes: &[u8]) -> Option<Self> {
        (self.received.len() + bytes.len() <= PRELUDE_BYTES_MAX).then(|| {
            self.received.extend_from_slice(bytes);
            self
        })
    }
}

/// A connection between two threads.
pub(crate) struct Moved {
    stream: Detached,
    prelude: Prelude,
}

pub(crate) struct Tcp {
    stream: LendingStream,
    framer: Framer<FromHost>,
    /// The stream holds nothing that still needs this task to be sent.
    is_flushed: bool,
    /// Until the first command, if that may send the connection to another thread.
    prelude: Option<Prelude>,
    /// So many bytes of the replies were sent by the thread that the connection came from.
    sent_elsewhere: usize,
    /// Whether the peer runs on this kernel, and the kernel has the fault that [`same_kernel`] describes.
    shares_faulty_kernel: bool,
}

impl Tcp {
    pub(crate) fn new(mut stream: Stream, may_move: bool) -> Self {
        let shares_faulty_kernel = same_kernel::has_fault()
            && stream
                .as_portable()
                .is_some_and(|socket| !same_kernel::has_crossed_card(socket.descriptor()));
        let mut tcp = Self {
            shares_faulty_kernel,
            stream: LendingStream::new(stream, Kind::Target),
            framer: Framer::new(),
            is_flushed: true,
            prelude: Some(Prelude::default()),
            sent_elsewhere: 0,
        };
        if !may_move {
            tcp.stay();
        }
        tcp
    }

    /// Continues a connection on this thread.
    pub(crate) fn resume(moved: Moved) -> io::Result<Self> {
        let mut tcp = Self::new((moved.stream)()?, false);
        tcp.framer
            .buffer(READ_BYTES)
            .extend_from_slice(&moved.prelude.received);
        tcp.sent_elsewhere = moved.prelude.sent_bytes;
        Ok(tcp)
    }
}

impl Transport for Tcp {
    type Wire = TcpWire;

    const TYPE: TransportType = TransportType::Tcp;

    fn wire(&self) -> TcpWire {
        TcpWire::new(self.shares_faulty_kernel)
    }

    #[inline]
    fn poll_receive(&mut self, cx: &mut Context<'_>, _: &mut TcpWire) -> Poll<io::Result<Received>> {
        // A read that does not fill the buffer says that there is no more: the next one asks only once there is.
        let received = poll_fn(|cx| {
            let bytes = ready!(self.stream.poll_receive(cx, &mut self.framer, READ_BYTES))?;
            if let Some(prelude) = self.prelude.take() {
                self.prelude = prelude.with_received(self.framer.last_received(bytes));
            }
            Poll::Ready(Ok(if bytes > 0 {
                Received::Traffic
            } else {
                Received::End
            }))
        });
        // Pending has to mean an empty socket, not that the runtime wants somebody else to have a turn.
        pin!(unconstrained(received)).poll(cx)
    }

    fn try_receive(&mut self) -> io::Result<bool> {
        match self.stream.idle() {
            Some(stream) => stream.try_receive(self.framer.socket_buffer(READ_BYTES), POLLS),
            None => Ok(false),
        }
    }

    #[inline]
    fn take_delay(&mut self) -> Option<Instant> {
        self.stream.take_delay()
    }

    fn rest(&mut self) {
        self.framer.rest();
    }

    #[inline(always)]
    fn next(
        &mut self,
        commands: &mut QueueCommands<TcpWire>,
        now: Instant,
        _: bool,
        admit: impl FnOnce(&Sqe) -> Option<Admitted>,
    ) -> Next {
        self.framer.set_limits(commands.wire.limits);
        match self.framer.next_pdu() {
            Ok(Some(pdu)) => Next::Taken(commands.handle_pdu(pdu, now, admit)),
            Ok(None) => Next::Empty,
            Err(error) => {
                commands.handle_pdu_error(error, self.framer.offending());
                Next::Empty
            }
        }
    }

    #[inline]
    fn unparsed_bytes(&self) -> usize {
        self.framer.pending_bytes()
    }

    #[inline]
    fn note_outstanding(&mut self, commands: usize) {
        self.stream.note_outstanding(commands);
    }

    #[inline]
    fn poll_send(&mut self, cx: &mut Context<'_>, wire: &mut TcpWire) -> io::Result<bool> {
        let transmits = &mut wire.transmits;
        if self.sent_elsewhere > 0 {
            let skipped = self.sent_elsewhere.min(transmits.len());
            transmits.advance(skipped);
            self.sent_elsewhere -= skipped;
        }
        let unsent = transmits.len() + self.stream.unsent_bytes();
        self.is_flushed = self.stream.poll_send(cx, transmits)?.is_ready();
        let sent = unsent - transmits.len() - self.stream.unsent_bytes();
        if let Some(prelude) = &mut self.prelude {
            prelude.sent_bytes += sent;
        }
        self.is_flushed &= !self.stream.hand_over(cx, transmits, &mut self.framer, READ_BYTES);
        Ok(sent > 0)
    }

    #[inline]
    fn unsent_bytes(&self) -> usize {
        self.stream.unsent_bytes()
    }

    fn is_flushed(&self) -> bool {
        self.is_flushed
    }

    fn is_drained(&mut self, cx: &mut Context<'_>, _: &mut QueueCommands<TcpWire>) -> bool {
        self.stream.is_drained(cx)
    }

    #[inline]
    fn is_closed_by_peer(&mut self, cx: &mut Context<'_>, ask_kernel: bool) -> bool {
        self.stream.is_closed_by_peer(cx, ask_kernel)
    }

    #[inline]
    fn is_exhausted(&self) -> bool {
        self.stream.is_exhausted()
    }

    #[inline]
    fn may_move(&self) -> bool {
        self.prelude.is_some()
    }

    fn stay(&mut self) {
        self.prelude = None;
        self.stream.allow_lending();
    }

    fn into_moved(self) -> Option<MovedConnection> {
        let moved = Moved {
            stream: self.stream.into_stream()?.into_detached()?,
            prelude: self.prelude?,
        };
        Some(MovedConnection(moving::Moved::Tcp(moved)))
    }

    async fn close(self, is_closed_by_peer: bool) {
        let Some(mut stream) = self.stream.into_stream() else {
            return;
        };
        stream.close_write();
        if !is_closed_by_peer {
            // Unread bytes would turn the close into a reset, and the host would lose the TermReq.
            let _ = tokio::time::timeout(LINGER, discard(&mut stream)).await;
        }
    }
}

/// Reads until the host closes.
async fn discard(stream: &mut Stream) -> io::Result<()> {
    let mut scratch = BytesMut::with_capacity(4096);
    while poll_fn(|cx| stream.poll_receive(cx, &mut scratch)).await? > 0 {
        scratch.clear();
        scratch.try_reclaim(4096);
        // So that a limit in time is looked at, however fast they come.
        yield_now().await;
    }
    Ok(())
}
