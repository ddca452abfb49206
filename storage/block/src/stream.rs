//! The byte stream under an NVMe/TCP queue pair: a TCP socket, or a layer such as TLS or a QUIC stream.
//!
//! The rules against ghost writes (`docs/design/multipath.md`) need to know whether any bytes are unread, and whether the
//! peer has closed the connection. `AsyncRead` reports neither for a layer that buffers, so [`ByteStream`] has methods for
//! both.

mod lending;

use std::io::{self, IoSlice};
use std::os::fd::{AsFd, BorrowedFd};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use rustix::event::{self, PollFd, PollFlags, Timespec};
use rustix::io::ioctl_fionread;
use rustix::net::Shutdown;
use tokio::io::{AsyncWrite, Interest};
use tokio::net::TcpStream;
use weft_buffer::BytesMut;

use crate::polling;

pub use lending::{LendingStream, send_queue};

/// An ordered, reliable stream of bytes in both directions, driven by one task.
pub trait ByteStream {
    /// Ready if [`Self::poll_receive`] may return bytes. The caller allocates a receive buffer only then.
    fn poll_receive_ready(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>>;

    /// Appends received bytes to `buffer`, within its capacity, and returns their number: 0 at the end of the stream.
    /// Pending means that no layer holds bytes that it could return.
    fn poll_receive(&mut self, cx: &mut Context<'_>, buffer: &mut BytesMut) -> Poll<io::Result<usize>>;

    /// Tries up to `attempts` times to receive without waiting for the event queue, and returns whether it appended any
    /// bytes. This is only an optimisation for latency.
    fn try_receive(&mut self, _buffer: &mut BytesMut, _attempts: usize) -> io::Result<bool> {
        Ok(false)
    }

    /// Whether every byte that has reached this machine has been returned to the caller. This asks the kernel, and also
    /// counts the bytes that a layer holds, such as an incomplete TLS record.
    fn is_drained(&mut self, cx: &mut Context<'_>) -> bool;

    /// Whether the peer has closed the connection, even if unread bytes precede the close. With `ask_kernel` the result
    /// is current; without, it may be as old as the last poll of the event queue.
    fn is_closed_by_peer(&mut self, cx: &mut Context<'_>, ask_kernel: bool) -> bool;

    /// Accepts a prefix of `slices` and returns its length. The accepted bytes count as sent: they may reach the peer. No
    /// other byte of `slices` may reach the peer, so a layer must not encrypt or keep more bytes than it reports.
    fn poll_send(&mut self, cx: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>>;

    /// Ready when all accepted bytes will be sent without further calls.
    fn poll_flush(&mut self, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    /// Whether the stream is near the limit of what it may carry. The caller should then finish its commands and close it.
    fn is_exhausted(&self) -> bool {
        false
    }

    /// Ends the sending direction after the bytes that were flushed.
    fn close_write(&mut self);

    /// Arranges that dropping the stream discards all bytes that have not been delivered yet.
    fn abort(&mut self);

    /// Prepares the stream for a move to another thread. If the stream is bound to this thread, drops it and returns `None`.
    fn detach(self: Box<Self>) -> Option<Detached> {
        None
    }

    /// Returns `None` unless another thread can borrow this stream.
    fn as_portable(&mut self) -> Option<&mut dyn Portable> {
        None
    }
}

/// A stream on a TCP socket of its own, on which any thread may send and receive.
pub trait Portable: ByteStream + Send {
    /// Returns the stream's socket.
    fn descriptor(&self) -> BorrowedFd<'_>;

    /// Like [`ByteStream::poll_receive`], but receives into the front of `spare`.
    fn poll_receive_into(&mut self, cx: &mut Context<'_>, spare: &mut [u8]) -> Poll<io::Result<usize>>;

    /// Implements [`ByteStream::poll_receive`].
    fn poll_append(&mut self, cx: &mut Context<'_>, buffer: &mut BytesMut) -> Poll<io::Result<usize>> {
        let bytes = ready!(self.poll_receive_into(cx, buffer.spare()))?;
        buffer.filled(bytes);
        Poll::Ready(Ok(bytes))
    }
}

/// Asks the kernel whether the peer has closed the connection. Returns `false` on an error, which the next read reports.
fn has_hung_up(socket: impl AsFd) -> bool {
    let mut polled = [PollFd::new(&socket, PollFlags::RDHUP)];
    event::poll(&mut polled, Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
}

/// A stream on its way to another thread. Calling the closure attaches the stream to the calling thread's runtime.
pub type Detached = Box<dyn FnOnce() -> io::Result<Stream> + Send>;

/// Implements [`ByteStream::detach`] for a layer whose only tie to its runtime is the socket that `socket_of` returns.
pub fn detach_layer<S: ByteStream + Send + 'static>(
    mut stream: Box<S>,
    socket_of: fn(&mut S) -> &mut TcpStream,
) -> Detached {
    Box::new(move || {
        let socket = socket_of(&mut stream);
        *socket = TcpStream::from_std(socket.as_fd().try_clone_to_owned()?.into())?;
        Ok(Stream::Layered(stream))
    })
}

impl ByteStream for TcpStream {
    #[inline]
    fn poll_receive_ready(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_read_ready(cx)
    }

    #[inline]
    fn poll_receive(&mut self, cx: &mut Context<'_>, buffer: &mut BytesMut) -> Poll<io::Result<usize>> {
        polling::receive(self, cx, buffer)
    }

    #[inline]
    fn try_receive(&mut self, buffer: &mut BytesMut, attempts: usize) -> io::Result<bool> {
        polling::poll_socket(&*self, buffer, attempts)
    }

    fn is_drained(&mut self, _: &mut Context<'_>) -> bool {
        ioctl_fionread(&*self) == Ok(0)
    }

    #[inline]
    fn is_closed_by_peer(&mut self, cx: &mut Context<'_>, ask_kernel: bool) -> bool {
        let ready = pin!(self.ready(Interest::READABLE)).poll(cx);
        if matches!(ready, Poll::Ready(Ok(ready)) if ready.is_read_closed()) {
            return true;
        }
        ask_kernel && has_hung_up(&*self)
    }

    #[inline]
    fn poll_send(&mut self, cx: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        match slices {
            [only] => Pin::new(self).poll_write(cx, only),
            slices => Pin::new(self).poll_write_vectored(cx, slices),
        }
    }

    fn close_write(&mut self) {
        // An error means that the connection has ended already.
        let _ = rustix::net::shutdown(&*self, Shutdown::Write);
    }

    fn abort(&mut self) {
        // An error means that the kernel has no peer to deliver to.
        let _ = self.set_zero_linger();
    }

    fn as_portable(&mut self) -> Option<&mut dyn Portable> {
        Some(self)
    }
}

impl Portable for TcpStream {
    fn descriptor(&self) -> BorrowedFd<'_> {
        self.as_fd()
    }

    fn poll_receive_into(&mut self, cx: &mut Context<'_>, spare: &mut [u8]) -> Poll<io::Result<usize>> {
        polling::receive_into(self, cx, spare)
    }
}

/// Any [`ByteStream`]. Plain TCP is a variant of its own, so that its calls are inlined.
pub enum Stream {
    /// A socket without a layer.
    Tcp(TcpStream),
    /// Any other stream.
    Layered(Box<dyn ByteStream>),
}

impl Stream {
    /// Prepares the stream for a move to another thread, like [`ByteStream::detach`].
    #[must_use]
    pub fn into_detached(self) -> Option<Detached> {
        match self {
            Self::Tcp(socket) => Some(Box::new(move || {
                Ok(TcpStream::from_std(socket.into_std()?)?.into())
            })),
            Self::Layered(stream) => stream.detach(),
        }
    }
}

impl From<TcpStream> for Stream {
    fn from(socket: TcpStream) -> Self {
        Self::Tcp(socket)
    }
}

macro_rules! delegate {
    ($self:ident.$method:ident($($argument:ident),*)) => {
        match $self {
            Stream::Tcp(socket) => ByteStream::$method(socket, $($argument),*),
            Stream::Layered(stream) => stream.$method($($argument),*),
        }
    };
}

impl ByteStream for Stream {
    #[inline]
    fn poll_receive_ready(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        delegate!(self.poll_receive_ready(cx))
    }

    #[inline]
    fn poll_receive(&mut self, cx: &mut Context<'_>, buffer: &mut BytesMut) -> Poll<io::Result<usize>> {
        delegate!(self.poll_receive(cx, buffer))
    }

    #[inline]
    fn try_receive(&mut self, buffer: &mut BytesMut, attempts: usize) -> io::Result<bool> {
        delegate!(self.try_receive(buffer, attempts))
    }

    fn is_drained(&mut self, cx: &mut Context<'_>) -> bool {
        delegate!(self.is_drained(cx))
    }

    #[inline]
    fn is_closed_by_peer(&mut self, cx: &mut Context<'_>, ask_kernel: bool) -> bool {
        delegate!(self.is_closed_by_peer(cx, ask_kernel))
    }

    #[inline]
    fn poll_send(&mut self, cx: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        delegate!(self.poll_send(cx, slices))
    }

    #[inline]
    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        delegate!(self.poll_flush(cx))
    }

    #[inline]
    fn is_exhausted(&self) -> bool {
        matches!(self, Self::Layered(stream) if stream.is_exhausted())
    }

    fn close_write(&mut self) {
        delegate!(self.close_write());
    }

    fn abort(&mut self) {
        delegate!(self.abort());
    }

    fn as_portable(&mut self) -> Option<&mut dyn Portable> {
        delegate!(self.as_portable())
    }
}
