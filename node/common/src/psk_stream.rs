//! TLS 1.3 with an external PSK as a [`ByteStream`]. It uses s2n-tls, because rustls has no external PSKs.

use std::io::{self, IoSlice};
use std::os::fd::BorrowedFd;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use s2n_tls::config::Config;
use s2n_tls::connection::{Builder, Connection, ModifiedBuilder};
use s2n_tls::enums::PskHmac;
use s2n_tls::error::{Error, ErrorType};
use s2n_tls::psk::Psk;
use s2n_tls::security::DEFAULT_TLS13;
use s2n_tls_tokio::{TlsAcceptor, TlsConnector, TlsStream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use weft_auth::Hash;
use weft_auth::psk::PskIdentity;
use weft_block::stream::{ByteStream, Detached, Portable, detach_layer};
use weft_buffer::BytesMut;

/// Plaintext of a full record.
const RECORD_BYTES: usize = 16 << 10;

/// Records after which s2n-tls sends a KeyUpdate: the limit of AES-GCM in RFC 8446, section 5.5. It cannot be changed.
pub const RECORDS_PER_KEY: u64 = 23_726_565;

/// Plaintext that one send takes.
const SEND_BYTES_MAX: usize = 4 * RECORD_BYTES;

/// Ciphertext that may wait for the socket. More could only be replies to a flood of key updates.
const UNSENT_BYTES_MAX: usize = 2 * SEND_BYTES_MAX;

/// Reads of the socket in one receive. A record takes two.
const READS_PER_RECEIVE: usize = 256;

/// The settings for all connections. Without a certificate or an authority, only a handshake with a PSK can succeed. No
/// session tickets are sent, on which Linux would drop the connection.
#[derive(Clone)]
pub struct PskConfig(Config);

impl PskConfig {
    /// Creates the settings.
    pub fn new() -> io::Result<Self> {
        let mut builder = Config::builder();
        builder
            .with_system_certs(false)?
            .set_security_policy(&DEFAULT_TLS13)?
            // The delay after an error hides the timing of CBC and RSA, which are not used. It would hold a descriptor.
            .set_max_blinding_delay(0)?;
        Ok(Self(builder.build()?))
    }

    /// Returns what makes a connection with one key.
    fn builder(
        &self,
        identity: &PskIdentity,
        tls_psk: &[u8],
    ) -> io::Result<impl Builder<Output = Connection> + use<>> {
        let mut psk = Psk::builder()?;
        psk.set_identity(identity.to_text().as_bytes())?
            .set_secret(tls_psk)?
            .set_hmac(match identity.hash {
                Hash::Sha256 => PskHmac::SHA256,
                _ => PskHmac::SHA384,
            })?;
        let psk = Rc::new(psk.build()?);
        Ok(ModifiedBuilder::new(
            self.0.clone(),
            move |connection: &mut Connection| {
                connection.append_psk(&psk)?;
                connection.prefer_throughput()
            },
        ))
    }
}

/// The socket under s2n-tls. It takes every record whole, because s2n-tls would otherwise keep a part of one and want the
/// same plaintext again.
struct Socket {
    socket: TcpStream,
    /// Read before the handshake began.
    unread: Vec<u8>,
    unsent: Vec<u8>,
    /// Reads before the task has to yield. s2n-tls does not return while records without data keep coming.
    reads_left: usize,
}

impl Socket {
    fn new(socket: TcpStream, unread: Vec<u8>) -> Self {
        Self {
            socket,
            unread,
            unsent: Vec::new(),
            reads_left: READS_PER_RECEIVE,
        }
    }

    fn poll_send_all(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            let sent = ready!(Pin::new(&mut self.socket).poll_write(cx, &self.unsent))?;
            self.unsent.drain(..sent);
        }
        // An idle queue holds no buffer.
        self.unsent = Vec::new();
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.unread.is_empty() {
            if self.reads_left == 0 {
                self.reads_left = READS_PER_RECEIVE;
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            self.reads_left -= 1;
            // The handshake waits for the reply to what it has written.
            let _ = self.poll_send_all(cx)?;
            return Pin::new(&mut self.socket).poll_read(cx, buffer);
        }
        let bytes = self.unread.len().min(buffer.remaining());
        buffer.put_slice(&self.unread[..bytes]);
        self.unread = self.unread.split_off(bytes);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.unsent.len() > UNSENT_BYTES_MAX {
            return Poll::Ready(Err(io::ErrorKind::OutOfMemory.into()));
        }
        self.unsent.extend_from_slice(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_send_all(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send_all(cx))?;
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

/// A connection whose other end has proved the key.
pub struct PskStream {
    tls: TlsStream<Socket>,
    /// The last receive was not pending, so s2n-tls may hold more.
    may_hold_plaintext: bool,
    has_ended: bool,
    /// Records that may be sent until the stream is exhausted.
    records_left: u64,
}

impl PskStream {
    /// Runs a controller's handshake with one key. `received` has been read from the socket already.
    pub async fn accept(
        config: &PskConfig,
        socket: TcpStream,
        received: Vec<u8>,
        identity: &PskIdentity,
        tls_psk: &[u8],
    ) -> io::Result<Self> {
        let acceptor = TlsAcceptor::new(config.builder(identity, tls_psk)?);
        Self::new(acceptor.accept(Socket::new(socket, received)).await?, identity)
    }

    /// Runs a host's handshake. Its last message leaves with the first send.
    pub async fn connect(
        config: &PskConfig,
        socket: TcpStream,
        identity: &PskIdentity,
        tls_psk: &[u8],
    ) -> io::Result<Self> {
        let connector = TlsConnector::new(config.builder(identity, tls_psk)?);
        Self::new(
            connector.connect("weft", Socket::new(socket, Vec::new())).await?,
            identity,
        )
    }

    fn new(tls: TlsStream<Socket>, identity: &PskIdentity) -> io::Result<Self> {
        if tls.as_ref().negotiated_psk_identity_length()? != identity.to_text().len() {
            return Err(io::Error::other("the handshake did not use the PSK"));
        }
        Ok(Self {
            tls,
            may_hold_plaintext: true,
            has_ended: false,
            records_left: u64::MAX,
        })
    }

    /// Makes the stream [exhausted](ByteStream::is_exhausted) when it has sent this many more records, for a peer that
    /// cannot follow a KeyUpdate. It can still send then.
    pub fn limit_records(&mut self, records: u64) {
        self.records_left = records;
    }

    fn socket(&mut self) -> &mut TcpStream {
        &mut self.tls.get_mut().socket
    }

    /// Decrypts at most one record.
    fn poll_record(&mut self, cx: &mut Context<'_>, plaintext: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let is_end = |error: &io::Error| {
            let error = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
            error.is_some_and(|error| error.kind() == ErrorType::ConnectionClosed)
        };
        match ready!(Pin::new(&mut self.tls).poll_read(cx, plaintext)) {
            // PDUs have lengths, so a close without a close_notify truncates nothing unnoticed.
            Err(error) if is_end(&error) => Poll::Ready(Ok(())),
            read => Poll::Ready(read),
        }
    }
}

impl Portable for PskStream {
    fn descriptor(&self) -> BorrowedFd<'_> {
        self.tls.get_ref().socket.descriptor()
    }

    fn poll_receive_into(&mut self, cx: &mut Context<'_>, spare: &mut [u8]) -> Poll<io::Result<usize>> {
        let mut filled = 0;
        self.may_hold_plaintext = true;
        self.tls.get_mut().reads_left = READS_PER_RECEIVE;
        while !self.has_ended && filled < spare.len() {
            let end = spare.len().min(filled + RECORD_BYTES);
            let mut plaintext = ReadBuf::new(&mut spare[filled..end]);
            if self.poll_record(cx, &mut plaintext)?.is_pending() {
                self.may_hold_plaintext = false;
                break;
            }
            self.has_ended = plaintext.filled().is_empty();
            filled += plaintext.filled().len();
        }
        match filled {
            0 if !self.has_ended => Poll::Pending,
            filled => Poll::Ready(Ok(filled)),
        }
    }
}

impl ByteStream for PskStream {
    fn poll_receive_ready(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.may_hold_plaintext {
            return Poll::Ready(Ok(()));
        }
        self.socket().poll_read_ready(cx)
    }

    fn poll_receive(&mut self, cx: &mut Context<'_>, buffer: &mut BytesMut) -> Poll<io::Result<usize>> {
        self.poll_append(cx, buffer)
    }

    fn is_drained(&mut self, cx: &mut Context<'_>) -> bool {
        let connection = self.tls.as_ref();
        let held = connection.peek_len() + connection.peek_buffered_len() + self.tls.get_ref().unread.len();
        held == 0 && self.socket().is_drained(cx)
    }

    fn is_closed_by_peer(&mut self, cx: &mut Context<'_>, ask_kernel: bool) -> bool {
        self.has_ended || self.socket().is_closed_by_peer(cx, ask_kernel)
    }

    fn poll_send(&mut self, cx: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        ready!(self.tls.get_mut().poll_send_all(cx))?;
        // In one piece, or each PDU header would get a record of its own.
        let total: usize = slices.iter().map(|slice| slice.len()).sum();
        let mut plaintext = Vec::with_capacity(total.min(SEND_BYTES_MAX));
        for slice in slices {
            plaintext.extend_from_slice(&slice[..slice.len().min(SEND_BYTES_MAX - plaintext.len())]);
        }
        let sent = ready!(Pin::new(&mut self.tls).poll_write(cx, &plaintext))?;
        let records = sent.div_ceil(RECORD_BYTES) as u64;
        self.records_left = self.records_left.saturating_sub(records);
        Poll::Ready(Ok(sent))
    }

    fn is_exhausted(&self) -> bool {
        self.records_left == 0
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.tls.get_mut().poll_send_all(cx)
    }

    fn close_write(&mut self) {
        self.socket().close_write();
    }

    fn abort(&mut self) {
        self.socket().abort();
    }

    fn detach(self: Box<Self>) -> Option<Detached> {
        Some(detach_layer(self, Self::socket))
    }

    fn as_portable(&mut self) -> Option<&mut dyn Portable> {
        Some(self)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::net::TcpListener;

    use super::*;

    /// Counts by the headers on the wire: a type, a version and a length of two bytes.
    fn count_records(mut wire: &[u8]) -> u64 {
        let mut records = 0;
        while let [23, 3, 3, high, low, rest @ ..] = wire {
            wire = &rest[usize::from(u16::from_be_bytes([*high, *low]))..];
            records += 1;
        }
        assert!(wire.is_empty());
        records
    }

    #[tokio::test]
    async fn every_record_on_the_wire_counts_towards_the_limit() {
        let config = PskConfig::new().unwrap();
        let identity = PskIdentity::parse(b"NVMe0R01 nqn.h nqn.s").unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (far, _) = listener.accept().await.unwrap();
        let connect = async {
            let mut host = PskStream::connect(&config, near, &identity, &[7; 32])
                .await
                .unwrap();
            poll_fn(|cx| host.poll_flush(cx)).await.unwrap();
            host
        };
        let accept = PskStream::accept(&config, far, Vec::new(), &identity, &[7; 32]);
        let (_host, stream) = tokio::join!(connect, accept);
        let mut stream = stream.unwrap();
        for (bytes, records) in [(24, 1), (16_384, 1), (16_385, 2), (65_536, 4)] {
            poll_fn(|cx| stream.poll_flush(cx)).await.unwrap();
            stream.limit_records(4);
            let data = vec![0; bytes];
            let sent = poll_fn(|cx| stream.poll_send(cx, &[IoSlice::new(&data)])).await;
            assert_eq!(sent.unwrap(), bytes);
            assert_eq!(count_records(&stream.tls.get_ref().unsent), records);
            assert_eq!(stream.records_left, 4 - records);
            assert_eq!(stream.is_exhausted(), records == 4);
        }
    }
}
