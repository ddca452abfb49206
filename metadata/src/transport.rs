//! Connections to control ports, with TLS if the caller's [`Identity`] asks for it.

use std::io;

use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint, Uri};
use weft_security::{Denial, Identity, server_name};

/// The ALPN names of the control port.
pub const ALPN: &[&[u8]] = &[b"h2"];

/// A connection with or without TLS.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Returns a channel that connects when it is used, and again after a failure.
#[must_use]
pub fn connect_lazily(endpoint: &Endpoint, identity: &Identity) -> Channel {
    let identity = identity.clone();
    endpoint.connect_with_connector_lazy(tower::service_fn(move |uri| dial(uri, identity.clone())))
}

/// Connects now.
///
/// # Errors
/// The connection or its handshake fails.
pub async fn connect(endpoint: &Endpoint, identity: &Identity) -> Result<Channel, tonic::transport::Error> {
    let identity = identity.clone();
    let connector = tower::service_fn(move |uri| dial(uri, identity.clone()));
    endpoint.connect_with_connector(connector).await
}

async fn dial(uri: Uri, identity: Identity) -> io::Result<TokioIo<Box<dyn Stream>>> {
    let address = uri.authority().map_or("", |authority| authority.as_str());
    let plain = async || {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true).map(|()| stream)
    };
    if identity.dials_tls() {
        let connector = TlsConnector::from(identity.client_config(ALPN, None));
        match connector.connect(server_name(), plain().await?).await {
            Ok(stream) => return Ok(TokioIo::new(Box::new(stream))),
            Err(error)
                if identity.is_tls_optional() && Denial::of_handshake(&error) != Some(&Denial::Expired) => {}
            Err(error) => return Err(explain(&error)),
        }
    }
    Ok(TokioIo::new(Box::new(plain().await?)))
}

fn explain(error: &io::Error) -> io::Error {
    io::Error::other(match Denial::of_handshake(error) {
        Some(Denial::Expired) => "its certificate has expired; check both clocks".to_owned(),
        Some(Denial::UnknownAuthority) => {
            let causes = "has another bootstrap secret, or got a new authority from `weft recover`";
            format!("it is not a member of this secure cluster, {causes}")
        }
        Some(denial) => format!("its certificate is refused: {denial}"),
        None => format!("no TLS handshake: {error}; it may be in an open cluster, or run an older release"),
    })
}
