//! Mutual TLS over TCP: the handshake, the server's verdict, and the stream of records.
//!
//! The verdict is the first byte of application data: 0 accepts the client, and 1 is followed by a reason and the end of
//! the connection. Nothing else is in flight at that moment, so both sides can go on without TLS if they have agreed on
//! [`ALPN_TCP`].

use std::cell::RefCell;
use std::io::{self, IoSlice, Read as _, Write as _};
use std::os::fd::BorrowedFd;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use rustix::io::Errno;
use rustix::net::{RecvFlags, recv};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, Connection, ServerConfig};
use tokio::io::{AsyncRead as _, AsyncReadExt as _, AsyncWriteExt as _, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use weft_block::stream::{ByteStream, Detached, Portable, Stream, detach_layer};
use weft_buffer::BytesMut;

use crate::{ALPN_RDMA, ALPN_TCP, ALPN_TLS, PeerCertificates, REASON_BYTES_MAX, refused};

const ACCEPTED: u8 = 0;
const REFUSED: u8 = 1;

/// The length of a ticket for an RDMA connection.
pub const TICKET_BYTES: usize = 32;

/// Most bytes that are encrypted for one write, or read at once. As large as the target's reads of a plain socket.
const BATCH_BYTES: usize = 256 << 10;

/// Content type, version and length (RFC 8446, section 5.1).
const RECORD_HEADER_BYTES: usize = 5;

/// The most plaintext of one record (RFC 8446, section 5.1). While rustls holds more than this, it takes no ciphertext.
const PLAINTEXT_BYTES_MAX: usize = 16 << 10;

/// The first byte of every record after the handshake, whatever the record contains (RFC 8446, section 5.2).
const OPAQUE_TYPE: u8 = 23;

thread_local! {
    /// Ciphertext between the socket and rustls, which would read the socket in pieces of 4 KiB. Empty between calls.
    static CIPHERTEXT: RefCell<Box<[u8]>> = RefCell::new(vec![0; BATCH_BYTES].into());
}

/// Runs the client's side of the handshake. The stream is [`Stream::Tcp`] if the server chose [`ALPN_TCP`], which it can
/// only if `config` offers that.
///
/// # Errors
/// The handshake failed, or the server refused this client (`PermissionDenied`).
pub async fn connect(
    socket: TcpStream,
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
) -> io::Result<Stream> {
    let (socket, session) = connect_and_be_accepted(socket, config, name).await?.into_inner();
    into_stream(socket, session.into())
}

/// Runs the client's side of a handshake that offers [`ALPN_RDMA`], and returns the ticket that the server issues.
///
/// # Errors
/// As [`connect`], or the server has chosen another protocol (`InvalidData`).
pub async fn fetch_ticket(
    socket: TcpStream,
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
) -> io::Result<[u8; TICKET_BYTES]> {
    let mut tls = connect_and_be_accepted(socket, config, name).await?;
    if tls.get_ref().1.alpn_protocol() != Some(ALPN_RDMA) {
        let message = "the node does not have fabric.transport = \"rdma\"";
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    let mut ticket = [0; TICKET_BYTES];
    tls.read_exact(&mut ticket).await?;
    Ok(ticket)
}

async fn connect_and_be_accepted(
    socket: TcpStream,
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
) -> io::Result<tokio_rustls::client::TlsStream<TcpStream>> {
    let mut tls = TlsConnector::from(config).connect(name, socket).await?;
    if tls.read_u8().await? != ACCEPTED {
        let mut reason = Vec::new();
        // The refusal stands, however much of its reason arrives.
        let _ = tls.take(REASON_BYTES_MAX as u64).read_to_end(&mut reason).await;
        return Err(refused(&reason));
    }
    Ok(tls)
}

/// Runs the server's side of the handshake. `authenticate` returns who the client is, or the reason that it is told.
///
/// # Errors
/// The handshake failed (`InvalidData` if TLS did), or the client was refused (`PermissionDenied`).
pub async fn accept<P>(
    socket: TcpStream,
    config: Arc<ServerConfig>,
    authenticate: impl FnOnce(PeerCertificates<'_>) -> Result<P, String>,
) -> io::Result<(Stream, P)> {
    let (tls, peer) = accept_and_judge(socket, config, authenticate).await?;
    let (socket, session) = tls.into_inner();
    Ok((into_stream(socket, session.into())?, peer))
}

/// As [`accept`], for a server that also offers [`ALPN_RDMA`]. A client that chooses that gets the ticket from `issue`,
/// and the result is `None`.
pub async fn accept_or_issue<P>(
    socket: TcpStream,
    config: Arc<ServerConfig>,
    authenticate: impl FnOnce(PeerCertificates<'_>) -> Result<P, String>,
    issue: impl FnOnce(P) -> [u8; TICKET_BYTES],
) -> io::Result<Option<(Stream, P)>> {
    let (mut tls, peer) = accept_and_judge(socket, config, authenticate).await?;
    if tls.get_ref().1.alpn_protocol() == Some(ALPN_RDMA) {
        tls.write_all(&issue(peer)).await?;
        tls.flush().await?;
        return Ok(None);
    }
    let (socket, session) = tls.into_inner();
    Ok(Some((into_stream(socket, session.into())?, peer)))
}

async fn accept_and_judge<P>(
    socket: TcpStream,
    config: Arc<ServerConfig>,
    authenticate: impl FnOnce(PeerCertificates<'_>) -> Result<P, String>,
) -> io::Result<(tokio_rustls::server::TlsStream<TcpStream>, P)> {
    let mut tls = TlsAcceptor::from(config).accept(socket).await?;
    match authenticate(tls.get_ref().1.peer_certificates()) {
        Ok(peer) => {
            tls.write_u8(ACCEPTED).await?;
            tls.flush().await?;
            Ok((tls, peer))
        }
        Err(reason) => {
            tls.write_all(&[&[REFUSED], reason.as_bytes()].concat()).await?;
            tls.shutdown().await?;
            Err(refused(reason.as_bytes()))
        }
    }
}

fn into_stream(socket: TcpStream, mut session: Connection) -> io::Result<Stream> {
    match session.alpn_protocol() {
        Some(ALPN_TCP) => Ok(Stream::Tcp(socket)),
        Some(ALPN_TLS) => {
            session.set_buffer_limit(Some(BATCH_BYTES));
            let records = Records::new(session)?;
            Ok(Stream::Layered(Box::new(TlsStream { socket, records })))
        }
        _ => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "the peer agreed on no fabric protocol",
        )),
    }
}

/// PDUs in TLS records. The end of the socket is the end of the stream, with or without a `close_notify`: every PDU has
/// its length, so a truncation is a lost connection like any other.
struct TlsStream {
    socket: TcpStream,
    records: Records,
}

/// The session, which is given one record at a time.
///
/// Whenever its buffer is empty, rustls 0.23 shrinks that buffer to 4 KiB, and then grows, copies and zeroes it again in
/// steps of 4 KiB. To keep the buffer, rustls gets each record's first byte in advance: it is always [`OPAQUE_TYPE`]. More
/// of the next record would have to be moved to the front of the buffer.
struct Records {
    session: Connection,
    position: RecordPosition,
    /// Decrypted bytes that did not fit into the caller's buffer.
    plaintext_bytes: usize,
    /// A `close_notify` has been received.
    is_ended: bool,
}

impl Records {
    fn new(session: Connection) -> io::Result<Self> {
        let mut records = Self {
            session,
            position: RecordPosition::default(),
            plaintext_bytes: 0,
            is_ended: false,
        };
        records.feed(&[OPAQUE_TYPE])?;
        Ok(records)
    }

    fn has_result(&self) -> bool {
        self.plaintext_bytes > 0 || self.is_ended
    }

    /// Returns how much ciphertext to read for `spare`. The read goes a record beyond `spare`, because the last bytes that
    /// fit can be decrypted only with the end of their record. At most [`PLAINTEXT_BYTES_MAX`] are left over.
    fn read_bytes(&self, spare: &[u8]) -> usize {
        let bytes = (spare.len() + PLAINTEXT_BYTES_MAX).saturating_sub(self.position.seen);
        bytes.max(self.position.missing()).min(BATCH_BYTES)
    }

    /// Writes the plaintext of the records that `ciphertext` completes to `spare`, and returns its length. The ciphertext
    /// must be no longer than [`Self::read_bytes`], and no earlier plaintext may be left.
    fn decrypt(&mut self, mut ciphertext: &[u8], spare: &mut [u8]) -> io::Result<usize> {
        let mut filled = 0;
        while !ciphertext.is_empty() && !self.is_ended {
            let starts_record = self.position.is_boundary();
            if starts_record && ciphertext[0] != OPAQUE_TYPE {
                let message = "received a TLS record that is not encrypted";
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            }
            let (part, rest) = ciphertext.split_at(self.position.advance(ciphertext));
            ciphertext = rest;
            self.feed(&part[usize::from(starts_record)..])?;
            if self.position.is_boundary() {
                self.feed(&[OPAQUE_TYPE])?;
            }
            let state = self.session.process_new_packets();
            let state = state.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
            self.plaintext_bytes = state.plaintext_bytes_to_read();
            self.is_ended = state.peer_has_closed();
            filled += self.take_plaintext(&mut spare[filled..])?;
        }
        Ok(filled)
    }

    /// Appends `ciphertext` to the buffer of rustls, which takes no bytes after a `close_notify`.
    fn feed(&mut self, mut ciphertext: &[u8]) -> io::Result<()> {
        while !ciphertext.is_empty() && self.session.read_tls(&mut ciphertext)? > 0 {}
        Ok(())
    }

    fn take_plaintext(&mut self, spare: &mut [u8]) -> io::Result<usize> {
        let len = self.plaintext_bytes.min(spare.len());
        self.session.reader().read_exact(&mut spare[..len])?;
        self.plaintext_bytes -= len;
        Ok(len)
    }
}

impl Portable for TlsStream {
    fn descriptor(&self) -> BorrowedFd<'_> {
        self.socket.descriptor()
    }

    fn poll_receive_into(&mut self, cx: &mut Context<'_>, spare: &mut [u8]) -> Poll<io::Result<usize>> {
        let held = self.records.take_plaintext(spare)?;
        let spare = &mut spare[held..];
        CIPHERTEXT.with_borrow_mut(|scratch| {
            while !spare.is_empty() && !self.records.is_ended {
                let mut ciphertext = ReadBuf::new(&mut scratch[..self.records.read_bytes(spare)]);
                match Pin::new(&mut self.socket).poll_read(cx, &mut ciphertext) {
                    Poll::Ready(Ok(())) => {}
                    // After an error, the next read reports the end of the stream.
                    _ if held > 0 => break,
                    polled => ready!(polled)?,
                }
                let filled = held + self.records.decrypt(ciphertext.filled(), spare)?;
                if filled > 0 || ciphertext.filled().is_empty() {
                    return Poll::Ready(Ok(filled));
                }
            }
            Poll::Ready(Ok(held))
        })
    }
}

impl ByteStream for TlsStream {
    fn poll_receive_ready(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.records.has_result() {
            return Poll::Ready(Ok(()));
        }
        self.socket.poll_read_ready(cx)
    }

    fn poll_receive(&mut self, cx: &mut Context<'_>, buffer: &mut BytesMut) -> Poll<io::Result<usize>> {
        self.poll_append(cx, buffer)
    }

    fn try_receive(&mut self, buffer: &mut BytesMut, attempts: usize) -> io::Result<bool> {
        CIPHERTEXT.with_borrow_mut(|scratch| {
            let scratch = &mut scratch[..self.records.read_bytes(buffer.spare())];
            for _ in 0..attempts {
                if self.records.has_result() {
                    break;
                }
                match recv(&self.socket, &mut *scratch, RecvFlags::DONTWAIT) {
                    Ok((len, _)) => {
                        let bytes = self.records.decrypt(&scratch[..len], buffer.spare())?;
                        buffer.filled(bytes);
                        return Ok(bytes > 0);
                    }
                    Err(Errno::AGAIN) => {}
                    Err(errno) => return Err(errno.into()),
                }
            }
            Ok(false)
        })
    }

    fn is_drained(&mut self, cx: &mut Context<'_>) -> bool {
        // An incomplete record may hold many whole commands.
        self.records.plaintext_bytes == 0 && self.records.position.is_boundary() && self.socket.is_drained(cx)
    }

    fn is_closed_by_peer(&mut self, cx: &mut Context<'_>, ask_kernel: bool) -> bool {
        self.records.is_ended || self.socket.is_closed_by_peer(cx, ask_kernel)
    }

    fn poll_send(&mut self, cx: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        // While the socket is full, commands stay with the caller, where they can still be discarded as not sent.
        ready!(self.poll_flush(cx))?;
        Poll::Ready(self.records.session.writer().write_vectored(slices))
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.records.session.wants_write() {
            ready!(self.socket.poll_write_ready(cx))?;
            match self.records.session.write_tls(&mut Nonblocking(&self.socket)) {
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Poll::Ready(Err(error)),
                _ => {}
            }
        }
        Poll::Ready(Ok(()))
    }

    fn close_write(&mut self) {
        self.socket.close_write();
    }

    fn abort(&mut self) {
        self.socket.abort();
    }

    fn detach(self: Box<Self>) -> Option<Detached> {
        Some(detach_layer(self, |stream| &mut stream.socket))
    }

    fn as_portable(&mut self) -> Option<&mut dyn Portable> {
        Some(self)
    }
}

/// A socket as the writer that rustls wants.
struct Nonblocking<'a>(&'a TcpStream);

impl io::Write for Nonblocking<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write(bytes)
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match slices {
            [only] => self.0.try_write(only),
            slices => self.0.try_write_vectored(slices),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Follows the boundaries of the received records, because rustls does not tell whether it holds part of one.
#[derive(Default)]
struct RecordPosition {
    /// Bytes seen of an incomplete record, with its header.
    seen: usize,
    /// The last two bytes of the header so far, which in the end are its length field.
    length: u16,
}

impl RecordPosition {
    /// Passes over the prefix of `bytes` that belongs to the current record, and returns the length of that prefix.
    fn advance(&mut self, bytes: &[u8]) -> usize {
        let header = RECORD_HEADER_BYTES.saturating_sub(self.seen).min(bytes.len());
        for byte in &bytes[..header] {
            self.length = self.length << 8 | u16::from(*byte);
        }
        self.seen += header;
        let body = self.missing().min(bytes.len() - header);
        self.seen += body;
        if self.missing() == 0 {
            self.seen = 0;
        }
        header + body
    }

    /// Returns how many bytes complete the header, or after the header the record.
    fn missing(&self) -> usize {
        if self.seen < RECORD_HEADER_BYTES {
            return RECORD_HEADER_BYTES - self.seen;
        }
        RECORD_HEADER_BYTES + usize::from(self.length) - self.seen
    }

    fn is_boundary(&self) -> bool {
        self.seen == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_boundaries_are_found_however_the_bytes_are_split() {
        let bytes = [
            &[23, 3, 3, 1, 2][..],
            &[23; 258],
            &[23, 3, 3, 0, 0],
            &[23, 3, 3, 0, 1, 9],
        ]
        .concat();
        for step in 1..=bytes.len() {
            let (mut position, mut seen, mut ends) = (RecordPosition::default(), 0, Vec::new());
            for mut piece in bytes.chunks(step) {
                while !piece.is_empty() {
                    let len = position.advance(piece);
                    piece = &piece[len..];
                    seen += len;
                    ends.extend(position.is_boundary().then_some(seen));
                }
            }
            assert_eq!(ends, [263, 268, 274], "in steps of {step}");
        }
    }
}
