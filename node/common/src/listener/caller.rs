//! Who is at the other end of a connection to the control port: TLS is optional there, and each call is checked.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::TlsAcceptor;
use tonic::transport::server::{Connected, TcpConnectInfo};
use weft_metadata::access::{check_method, refuse};
use weft_metadata::transport::{ALPN, Stream};
use weft_security::{Access, Denial, Identity, Peer, machine};
use weft_state::security::Phase;

use super::{Addresses, Connection, SharedUsage, Table, lock};

/// The first byte of a TLS connection. HTTP/2 begins with a letter.
const TLS_HANDSHAKE: u8 = 0x16;

/// How long a call with a certificate that is newer than the trust list waits for that list.
const TRUST_LIST_WAIT: Duration = Duration::from_secs(1);

/// How often open streams are checked for expired credentials.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(10);

/// What a connection has proved.
#[derive(Default)]
pub(super) struct Caller {
    chain: Arc<[CertificateDer<'static>]>,
    /// Once known. A node keeps its connections when its certificate expires.
    peer: Option<Peer>,
    /// The connection may have a stream, which must end with the caller's rights.
    may_stream: bool,
    /// Whether root or the agent's user has made the connection on this machine, once that was asked.
    is_own_user: Option<bool>,
}

fn recheck(identity: &Identity, peer: &Peer) -> Result<(), Denial> {
    identity.is_still_valid(peer)?;
    peer.role().map_or(Ok(()), |_| identity.check_expiry(peer))
}

fn identify(identity: &Identity, usage: &SharedUsage) -> Result<Access, Denial> {
    let (chain, known) = {
        let caller = &lock(usage).caller;
        (Arc::clone(&caller.chain), caller.peer.clone())
    };
    // The volumes of a second site's credential can change while its connection lasts.
    if let Some(peer) = known.filter(|peer| peer.replicated().is_none() && recheck(identity, peer).is_ok()) {
        return Ok(Access::Peer(peer));
    }
    let access = identity.access(&chain)?;
    if let Access::Peer(peer) = &access {
        lock(usage).caller.peer = Some(peer.clone());
    }
    Ok(access)
}

async fn is_own_user(usage: &SharedUsage, (peer, local): Addresses) -> bool {
    if let Some(known) = lock(usage).caller.is_own_user {
        return known;
    }
    let found = tokio::task::spawn_blocking(move || machine::is_own_user(peer, local)).await;
    *lock(usage).caller.is_own_user.insert(found.unwrap_or(false))
}

/// Returns who calls the method at `path`, if that is allowed.
pub(super) async fn authorise(
    identity: &Identity,
    usage: &SharedUsage,
    addresses: Addresses,
    path: &str,
) -> Result<Access, Denial> {
    let mut changes = identity.changes();
    let mut access = match identify(identity, usage) {
        Err(_) if identity.is_waiting() && is_own_user(usage, addresses).await => Access::Open,
        identified => identified?,
    };
    let deadline = tokio::time::Instant::now() + TRUST_LIST_WAIT;
    while matches!(access, Access::Stranger(_, Denial::NotKnownYet))
        && tokio::time::timeout_at(deadline, changes.changed()).await.is_ok()
    {
        access = identify(identity, usage)?;
    }
    check_method(path, &access)?;
    // A call of the admin service may change whom the agent trusts, and must still get its reply.
    if matches!(access, Access::Open | Access::Peer(_)) && !path.starts_with("/weft.admin.") {
        lock(usage).caller.may_stream = true;
    }
    Ok(access)
}

/// Closes the connections of callers that have lost their rights. Never returns.
pub(super) async fn close_revoked(identity: Identity, table: Table) {
    let mut changes = identity.changes();
    loop {
        let _ = tokio::time::timeout(EXPIRY_INTERVAL, changes.changed()).await;
        for ((from, _), usage) in lock(&table).iter() {
            let mut usage = lock(usage);
            if usage.is_evicted || !usage.caller.may_stream {
                continue;
            }
            usage.is_evicted = match usage.caller.peer.as_ref().map(|peer| recheck(&identity, peer)) {
                Some(checked) => checked.map_err(|denial| refuse(Some(*from), &denial)).is_err(),
                None => identity.phase() == Phase::Required,
            };
            if usage.is_evicted {
                usage.waker.wake_by_ref();
            }
        }
    }
}

/// A connection that finds out on first use whether it has TLS, so that a slow client holds up no other.
pub(super) struct Negotiated {
    info: TcpConnectInfo,
    state: State,
}

enum State {
    Pending(BoxFuture<'static, io::Result<Box<dyn Stream>>>),
    Ready(Box<dyn Stream>),
    Failed,
}

impl Negotiated {
    pub(super) fn new(connection: Connection, identity: Identity) -> Self {
        Self {
            info: connection.stream.connect_info(),
            state: State::Pending(negotiate(connection, identity).boxed()),
        }
    }

    fn stream(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Pin<&mut dyn Stream>>> {
        if let State::Pending(pending) = &mut self.state {
            self.state = ready!(pending.poll_unpin(cx)).map_or(State::Failed, State::Ready);
        }
        Poll::Ready(match &mut self.state {
            State::Ready(stream) => Ok(Pin::new(&mut **stream)),
            _ => Err(io::ErrorKind::ConnectionAborted.into()),
        })
    }
}

async fn negotiate(mut connection: Connection, identity: Identity) -> io::Result<Box<dyn Stream>> {
    let mut first = [0];
    std::future::poll_fn(|cx| {
        connection.check_open(cx)?;
        connection.stream.poll_peek(cx, &mut ReadBuf::new(&mut first))
    })
    .await?;
    if first != [TLS_HANDSHAKE] {
        return Ok(Box::new(connection));
    }
    let (from, usage) = (connection.addresses.0, Arc::clone(&connection.usage));
    let accepted = TlsAcceptor::from(identity.server_config(ALPN))
        .accept(connection)
        .await;
    // Clients try TLS on open clusters too, and one that gives up has not been refused.
    let stream = accepted.inspect_err(|error| {
        if identity.phase() == Phase::Required && error.kind() == io::ErrorKind::InvalidData {
            let _ = refuse(Some(from), &Denial::Handshake(error.to_string()));
        }
    })?;
    lock(&usage).caller.chain = stream.get_ref().1.peer_certificates().unwrap_or_default().into();
    Ok(Box::new(stream))
}

impl Connected for Negotiated {
    type ConnectInfo = TcpConnectInfo;

    fn connect_info(&self) -> TcpConnectInfo {
        self.info.clone()
    }
}

impl AsyncRead for Negotiated {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.stream(cx))?.poll_read(cx, buffer)
    }
}

impl AsyncWrite for Negotiated {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.stream(cx))?.poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.stream(cx))?.poll_write_vectored(cx, buffers)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.stream(cx))?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.stream(cx))?.poll_shutdown(cx)
    }
}
