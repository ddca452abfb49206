//! Serves HTTP on a [`BoundedListener`], with TLS or without as its port's [`Policy`] says for each connection.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::extract::connect_info::{ConnectInfo, Connected};
use axum::middleware::{Next, from_fn};
use axum::response::Response;
use axum::serve::{IncomingStream, Listener};
use rustls::ServerConfig;
use rustls::pki_types::CertificateDer;
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader,
};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use weft_security::{Denial, Identity, denials};

use super::call::{Call, hold};
use super::{BoundedListener, Connection, SharedUsage};

/// As long as a connection without TLS has for its first request.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The first byte of a TLS connection.
const HANDSHAKE_RECORD: u8 = 0x16;

/// Most bytes that are read of a request that is refused for its lack of TLS.
const PLAIN_REQUEST_BYTES_MAX: u64 = 16 << 10;

/// The protocol of these ports, for TLS.
pub(crate) const ALPN: &[u8] = b"http/1.1";

const NO_CERTIFICATE: &str = "this agent has no certificate until it is in a secure cluster";

/// How one port treats TLS.
pub trait Policy: Send + Sync + 'static {
    /// The port's label in the counter of refusals.
    const PORT: &str;

    /// Returns the settings for a new connection, or `None` while there is no certificate.
    fn tls(&self) -> Option<Arc<ServerConfig>>;

    /// Returns the reason why a connection needs TLS, if it does.
    fn requires_tls(&self) -> Option<&'static str>;
}

/// Returns the settings that present the node's certificate, if it has one.
pub fn node_tls(identity: &Identity) -> Option<Arc<ServerConfig>> {
    (!identity.credentials().is_empty()).then(|| identity.server_config(&[ALPN]))
}

/// The other end of a connection. Each request has it as [`ConnectInfo`].
#[derive(Clone)]
pub struct HttpPeer {
    /// The client's address.
    pub address: SocketAddr,
    /// The address that the client has connected to.
    pub local: SocketAddr,
    /// The certificates whose key it has proved. Nobody has judged them.
    pub chain: Arc<[CertificateDer<'static>]>,
    /// Whether the connection has TLS.
    pub has_tls: bool,
    usage: SharedUsage,
}

impl std::fmt::Debug for HttpPeer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.address.fmt(f)
    }
}

impl Connected<IncomingStream<'_, Accepted>> for HttpPeer {
    fn connect_info(stream: IncomingStream<'_, Accepted>) -> Self {
        stream.remote_addr().clone()
    }
}

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// The connections that have passed their handshake.
struct Accepted(mpsc::Receiver<(Box<dyn Stream>, HttpPeer)>);

impl Listener for Accepted {
    type Io = Box<dyn Stream>;
    type Addr = HttpPeer;

    async fn accept(&mut self) -> (Self::Io, HttpPeer) {
        match self.0.recv().await {
            Some(accepted) => accepted,
            None => std::future::pending().await,
        }
    }

    fn local_addr(&self) -> io::Result<HttpPeer> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// Serves `routes` for ever.
pub async fn serve(listener: BoundedListener, policy: impl Policy, routes: Router) {
    let ((sender, accepted), policy) = (mpsc::channel(1), Arc::new(policy));
    let accept = async {
        // The listener bounds their number.
        let mut handshakes = JoinSet::new();
        loop {
            let connection = listener.next().await;
            while handshakes.try_join_next().is_some() {}
            let (policy, sender) = (Arc::clone(&policy), sender.clone());
            handshakes.spawn(tokio::time::timeout(HANDSHAKE_TIMEOUT, async move {
                if let Some(accepted) = handshake(connection, &*policy).await {
                    // This fails only when the agent exits.
                    let _ = sender.send(accepted).await;
                }
            }));
        }
    };
    let service = routes
        .layer(from_fn(track))
        .into_make_service_with_connect_info::<HttpPeer>();
    tokio::select! {
        _ = axum::serve(Accepted(accepted), service) => {}
        () = accept => {}
    }
}

/// Keeps a connection from counting as idle during a request, where its replies do not do that.
async fn track(ConnectInfo(peer): ConnectInfo<HttpPeer>, request: Request, next: Next) -> Response {
    let call = Call::start(peer.usage);
    let response = next.run(request).await;
    // Only an image takes long to send, and its sender gives up on a client that does not read.
    let is_streamed = response
        .headers()
        .get("content-type")
        .is_some_and(|kind| kind == "application/octet-stream");
    hold(is_streamed.then_some(call), response)
}

async fn handshake<P: Policy>(connection: Connection, policy: &P) -> Option<(Box<dyn Stream>, HttpPeer)> {
    let mut peer = HttpPeer {
        address: connection.addresses.0,
        local: connection.addresses.1,
        chain: Arc::default(),
        has_tls: false,
        usage: Arc::clone(&connection.usage),
    };
    let refused = |reason: String| denials::record(P::PORT, peer.address, &Denial::Handshake(reason));
    let mut connection = BufReader::new(connection);
    if *connection.fill_buf().await.ok()?.first()? != HANDSHAKE_RECORD {
        let Some(reason) = policy.requires_tls() else {
            return Some((Box::new(connection), peer));
        };
        refused("the request is plain HTTP".to_owned());
        let advice = policy.tls().map_or(NO_CERTIFICATE, |_| "use https://");
        // The client may have gone.
        let _ = refuse_plain(
            connection,
            &format!("this port requires TLS ({reason}); {advice}\n"),
        )
        .await;
        return None;
    }
    let Some(config) = policy.tls() else {
        refused(NO_CERTIFICATE.to_owned());
        return None;
    };
    let stream = TlsAcceptor::from(config)
        .accept(connection)
        .await
        .map_err(|error| {
            let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
            // A browser that does not know the authority gives up once for each connection, also after its user has agreed.
            if let Some(rustls::Error::AlertReceived(alert)) = cause {
                tracing::debug!(from = %peer.address, ?alert, "a client has ended the TLS handshake");
            } else {
                refused(error.to_string());
            }
        })
        .ok()?;
    peer.chain = stream.get_ref().1.peer_certificates().unwrap_or_default().into();
    peer.has_tls = true;
    Some((Box::new(stream), peer))
}

async fn refuse_plain(mut connection: BufReader<Connection>, body: &str) -> io::Result<()> {
    let response = format!(
        "HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    );
    connection.write_all(response.as_bytes()).await?;
    connection.shutdown().await?;
    // Unread bytes would turn the close into a reset, and the client would lose the response.
    let mut request = connection.take(PLAIN_REQUEST_BYTES_MAX);
    tokio::io::copy(&mut request, &mut tokio::io::sink())
        .await
        .map(drop)
}
