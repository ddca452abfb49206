//! The metrics port with TLS, and the check of a scraper's credential.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use axum::Router;
use axum::extract::connect_info::{ConnectInfo, Connected};
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse as _, Response};
use axum::serve::{IncomingStream, Listener};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use weft_security::{Denial, Identity, Peer, denials};
use weft_state::security::Role;

use crate::listener::{BoundedListener, Connection};

/// The port's label in the counter of refusals.
const PORT: &str = "metrics";

/// As long as a connection without TLS has for its first request.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The first byte of a TLS connection.
const HANDSHAKE_RECORD: u8 = 0x16;

/// Most bytes that are read of a request without TLS.
const PLAIN_REQUEST_BYTES_MAX: u64 = 16 << 10;

type Stream = TlsStream<BufReader<Connection>>;

/// The other end of a connection, as it was judged after the handshake.
#[derive(Clone, Debug)]
struct Scraper {
    address: SocketAddr,
    peer: Result<Peer, Denial>,
}

impl Connected<IncomingStream<'_, TlsListener>> for Scraper {
    fn connect_info(stream: IncomingStream<'_, TlsListener>) -> Self {
        stream.remote_addr().clone()
    }
}

struct TlsListener {
    accepted: tokio::sync::mpsc::Receiver<(Stream, Scraper)>,
}

impl Listener for TlsListener {
    type Io = Stream;
    type Addr = Scraper;

    async fn accept(&mut self) -> (Stream, Scraper) {
        match self.accepted.recv().await {
            Some(accepted) => accepted,
            None => std::future::pending().await,
        }
    }

    fn local_addr(&self) -> io::Result<Scraper> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// Serves `routes` over TLS with the node's certificate, for ever.
pub(super) async fn serve(mut listener: BoundedListener, identity: Identity, routes: Router) {
    let (sender, accepted) = tokio::sync::mpsc::channel(1);
    let accept = async {
        // The listener bounds their number.
        let mut handshakes = JoinSet::new();
        loop {
            let (connection, address) = listener.accept().await;
            while handshakes.try_join_next().is_some() {}
            let (identity, sender) = (identity.clone(), sender.clone());
            handshakes.spawn(tokio::time::timeout(HANDSHAKE_TIMEOUT, async move {
                if let Some(accepted) = handshake(connection, address, &identity).await {
                    // This fails only when the agent exits.
                    let _ = sender.send(accepted).await;
                }
            }));
        }
    };
    let service = routes.into_make_service_with_connect_info::<Scraper>();
    tokio::select! {
        _ = axum::serve(TlsListener { accepted }, service) => {}
        () = accept => {}
    }
}

async fn handshake(
    connection: Connection,
    address: SocketAddr,
    identity: &Identity,
) -> Option<(Stream, Scraper)> {
    let mut connection = BufReader::new(connection);
    let first = *tokio::io::AsyncBufReadExt::fill_buf(&mut connection)
        .await
        .ok()?
        .first()?;
    let has_certificate = !identity.credentials().is_empty();
    if first != HANDSHAKE_RECORD {
        denials::record(
            PORT,
            address,
            &Denial::Handshake("the request is plain HTTP".to_owned()),
        );
        // The client may have gone.
        let _ = refuse_plain(connection, has_certificate).await;
        return None;
    }
    let acceptor = TlsAcceptor::from(identity.server_config(&[b"http/1.1"]));
    match acceptor.accept(connection).await {
        Ok(stream) => {
            let peer = identity.authenticate(stream.get_ref().1.peer_certificates());
            Some((stream, Scraper { address, peer }))
        }
        Err(error) => {
            let reason = if has_certificate {
                error.to_string()
            } else {
                NO_CERTIFICATE.to_owned()
            };
            denials::record(PORT, address, &Denial::Handshake(reason));
            None
        }
    }
}

const NO_CERTIFICATE: &str = "this agent has no certificate until it is in a secure cluster";

async fn refuse_plain(mut connection: BufReader<Connection>, has_certificate: bool) -> io::Result<()> {
    let advice = if has_certificate {
        "use https://"
    } else {
        NO_CERTIFICATE
    };
    let body = format!("this port requires TLS (metrics_security); {advice}\n");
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

/// Restricts the routes that `routes` has so far to administrators and read-only credentials. Needs [`serve`].
pub(super) fn require_credential(routes: Router, identity: Identity) -> Router {
    routes.layer(middleware::from_fn_with_state(identity, authorize))
}

/// Runs for each request, because Prometheus keeps its connection for as long as it can.
async fn authorize(
    State(identity): State<Identity>,
    ConnectInfo(Scraper { address, peer }): ConnectInfo<Scraper>,
    request: Request,
    next: Next,
) -> Response {
    let allowed = peer.and_then(|peer| {
        identity.is_still_valid(&peer)?;
        identity.check_expiry(&peer)?;
        match peer.role() {
            Some(Role::Administrator | Role::ReadOnly) => Ok(()),
            Some(Role::VolumeOperator(_)) | None => Err(Denial::Forbidden(format!(
                "{peer} may not read metrics; use a read-only credential"
            ))),
        }
    });
    match allowed {
        Ok(()) => next.run(request).await,
        Err(denial) => {
            denials::record(PORT, address, &denial);
            // On a new connection the client presents its latest certificate.
            (
                StatusCode::FORBIDDEN,
                [(header::CONNECTION, "close")],
                format!("{denial}\n"),
            )
                .into_response()
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncRead, AsyncWrite};
    use tokio::net::{TcpListener, TcpStream};
    use tokio_rustls::TlsConnector;
    use weft_proto::id::{ClusterId, NodeId};
    use weft_security::testing::TestCluster;

    use super::*;
    use crate::listener::Limits;

    /// Returns a response, whose body ends with a line feed.
    async fn get(stream: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> String {
        stream
            .write_all(b"GET /metrics HTTP/1.1\r\nHost: weft\r\n\r\n")
            .await
            .unwrap();
        let mut response = String::new();
        while !response.ends_with('\n') || response.ends_with("\r\n") {
            response.push(stream.read_u8().await.unwrap().into());
        }
        response
    }

    #[tokio::test]
    async fn only_valid_readers_get_metrics_and_a_revocation_ends_that() {
        let mut cluster = TestCluster::new(ClusterId([1; 16]));
        let identity = cluster.node(NodeId(1));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let routes = require_credential(Router::new().fallback(async || "series 1\n"), identity.clone());
        tokio::spawn(serve(
            BoundedListener::new(listener, Limits::METRICS),
            identity,
            routes,
        ));
        let connect = async |client: Identity| {
            let socket = TcpStream::connect(address).await.unwrap();
            let connector = TlsConnector::from(client.client_config(&[], None));
            connector
                .connect(weft_security::server_name(), socket)
                .await
                .unwrap()
        };
        // It holds up nobody.
        let _silent = TcpStream::connect(address).await.unwrap();

        let plain = get(&mut TcpStream::connect(address).await.unwrap()).await;
        assert!(
            plain.starts_with("HTTP/1.1 400") && plain.ends_with("use https://\n"),
            "{plain}"
        );
        let node = cluster.node(NodeId(2));
        let mut credential =
            |name, role, seconds| Identity::of_credential(cluster.credential(name, role, seconds));
        let reader = credential("prometheus", Role::ReadOnly, 3600);
        for (client, status, text) in [
            (credential("admin", Role::Administrator, 3600), "200", "series 1"),
            (credential("old", Role::ReadOnly, -60), "403", "has expired"),
            (
                credential("csi", Role::VolumeOperator([].into()), 3600),
                "403",
                "may not read",
            ),
            (node, "403", "may not read"),
        ] {
            let response = get(&mut connect(client).await).await;
            assert!(
                response[9..].starts_with(status) && response.contains(text),
                "{response}"
            );
        }
        let mut open = connect(reader).await;
        assert!(get(&mut open).await.ends_with("series 1\n"));
        cluster.revoke("prometheus");
        assert!(get(&mut open).await.ends_with("has been revoked\n"));
    }
}
