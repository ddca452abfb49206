//! A QUIC stream as the byte stream of a queue pair.

use std::io::{self, IoSlice};
use std::pin::pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use quinn::{ConnectionError, ReadError, RecvStream, SendStream};
use weft_block::stream::{ByteStream, Detached, Stream};
use weft_buffer::BytesMut;

use super::Connection;

/// Most bytes that are handed to quinn at once. They are copied first, in vain if the stream's window is full.
const SEND_BYTES_MAX: usize = 64 << 10;

pub(super) struct QuicStream {
    send: SendStream,
    receive: RecvStream,
    connection: Connection,
    /// Taken from quinn to learn that the stream is readable, and not returned yet.
    peeked: Bytes,
    /// quinn has been given bytes since its driver last ran for this stream.
    has_unsent: bool,
}

impl QuicStream {
    pub(super) fn boxed(halves: (SendStream, RecvStream), connection: Connection) -> Stream {
        Stream::Layered(Box::new(Self {
            send: halves.0,
            receive: halves.1,
            connection,
            peeked: Bytes::new(),
            has_unsent: false,
        }))
    }
}

impl ByteStream for QuicStream {
    /// When it is ready, `peeked` is empty only at the end of the stream.
    fn poll_receive_ready(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.peeked.is_empty() {
            match ready!(pin!(self.receive.read_chunk(usize::MAX, true)).poll(cx)) {
                Ok(Some(chunk)) => self.peeked = chunk.bytes,
                Ok(None) | Err(ReadError::ConnectionLost(ConnectionError::ApplicationClosed(_))) => break,
                Err(error) => return Poll::Ready(Err(error.into())),
            }
        }
        Poll::Ready(Ok(()))
    }

    fn poll_receive(&mut self, cx: &mut Context<'_>, buffer: &mut BytesMut) -> Poll<io::Result<usize>> {
        ready!(self.poll_receive_ready(cx))?;
        let spare = buffer.spare();
        let mut len = self.peeked.len().min(spare.len());
        self.peeked.copy_to_slice(&mut spare[..len]);
        // An error here is reported again by the next call.
        if len > 0
            && len < spare.len()
            && let Poll::Ready(Ok(more)) = self.receive.poll_read(cx, &mut spare[len..])
        {
            len += more;
        }
        buffer.filled(len);
        Poll::Ready(Ok(len))
    }

    fn is_drained(&mut self, cx: &mut Context<'_>) -> bool {
        self.connection.drivers.catch_up();
        let is_drained = self.poll_receive_ready(cx).is_pending();
        if !is_drained {
            // quinn wakes nobody for what has just been peeked.
            cx.waker().wake_by_ref();
        }
        is_drained
    }

    fn is_closed_by_peer(&mut self, _: &mut Context<'_>, ask_kernel: bool) -> bool {
        if ask_kernel {
            self.connection.drivers.catch_up();
        }
        self.connection.quinn.close_reason().is_some()
    }

    fn poll_send(&mut self, cx: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        // One chunk, because quinn searches its list of unacknowledged chunks for every packet.
        let len = slices
            .iter()
            .map(|slice| slice.len())
            .sum::<usize>()
            .min(SEND_BYTES_MAX);
        let mut chunk = Vec::with_capacity(len);
        for slice in slices {
            chunk.extend_from_slice(&slice[..slice.len().min(len - chunk.len())]);
        }
        let mut chunks = [Bytes::from(chunk)];
        let written = ready!(pin!(self.send.write_chunks(&mut chunks)).poll(cx))?;
        self.has_unsent = true;
        Poll::Ready(Ok(written.bytes))
    }

    fn poll_flush(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        if std::mem::take(&mut self.has_unsent) {
            self.connection.drivers.transmit();
        }
        Poll::Ready(Ok(()))
    }

    fn close_write(&mut self) {
        // An error means that the stream has ended already.
        let _ = self.send.finish();
    }

    fn abort(&mut self) {
        self.connection.close();
    }

    fn detach(self: Box<Self>) -> Option<Detached> {
        Some(Box::new(move || {
            self.connection.drivers.move_here();
            Ok(Stream::Layered(self))
        }))
    }
}

impl Drop for QuicStream {
    fn drop(&mut self) {
        // The end of a stream is not visible before its data has been read, but the end of the connection is.
        if self.connection.quinn.side().is_client() {
            self.connection.close();
        }
    }
}
