//! Calls to an adapter: on this server's control socket, or over the network.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use weft_message::message;
use weft_proto::id::{ClusterId, HostId};
use weft_security::{Denial, server_name};
use weft_state::ClusterMap;
use weft_state::security::TrustList;

use crate::adapter_protocol::{self as protocol, ALPN, ManagementRequest, Reply, Request, Status};
use crate::cluster::cluster_id;
use crate::{Client, Error, ErrorKind, Result};

/// How long an adapter may take for a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// How long it may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Longest reply over the network: the status of the most attachments.
const REPLY_BYTES_MAX: u32 = 16 << 20;

/// The way to one adapter.
#[derive(Clone, Debug)]
pub struct AdapterHandle(Route);

#[derive(Clone, Debug)]
enum Route {
    Local(PathBuf),
    Remote(Remote),
}

#[derive(Clone, Debug)]
pub(super) struct Remote {
    pub(super) name: String,
    pub(super) address: String,
    pub(super) id: Option<HostId>,
    cluster: ClusterId,
    tls: Option<Arc<ClientConfig>>,
}

impl AdapterHandle {
    /// Returns the handle of the adapter with this control socket.
    #[must_use]
    pub fn local(control_socket: &Path) -> Self {
        Self(Route::Local(control_socket.to_owned()))
    }

    pub(super) fn is_remote(&self) -> bool {
        matches!(self.0, Route::Remote(_))
    }

    /// Sends one request, and returns the adapter's state after it.
    ///
    /// # Errors
    /// `Refused` with the adapter's reason. `Unreachable` if it does not reply.
    pub async fn call(&self, request: Request) -> Result<Status> {
        let socket = match &self.0 {
            Route::Local(socket) => socket,
            Route::Remote(remote) => return remote.call(request, REQUEST_TIMEOUT).await,
        };
        let exchange = async {
            let mut stream = UnixStream::connect(socket).await?;
            protocol::send(&mut stream, &request).await?;
            protocol::receive::<Reply>(&mut stream).await
        };
        let reply = timeout(REQUEST_TIMEOUT, exchange)
            .await
            .map_err(Into::into)
            .flatten();
        let unreachable = |error: io::Error| {
            Error::unreachable(format!("no adapter responds at {} ({error})", socket.display())).with_hint(
                message!("run this on the virtual machine's server, as the user of its `weft adapter`, or give --adapter-socket"),
            )
        };
        reply.map_err(unreachable)?.map_err(Error::refused)
    }
}

impl Remote {
    /// `trust` is that of a secure cluster, in which the adapter has to prove the credential with the name `credential`.
    pub(super) fn new(
        client: &Client,
        map: &ClusterMap,
        trust: Option<&TrustList>,
        name: &str,
        address: &str,
        credential: Option<&str>,
    ) -> Result<Self> {
        let tls = |trust: &TrustList| {
            let grant = credential.and_then(|credential| trust.credentials.get(credential)).ok_or_else(|| {
                let hint = message!(
                    "create a read-only credential named {name}, give it to the adapter with --credential, and run \
                     `weft adapter add {name} --address {address}`"
                );
                Error::refused(format!("the cluster is secure, and has no credential for adapter {name}")).with_hint(hint)
            })?;
            Ok::<_, Error>(
                client
                    .identity()
                    .client_config_for_holder(ALPN, grant.holder.key.clone()),
            )
        };
        Ok(Self {
            name: name.to_owned(),
            address: address.to_owned(),
            id: None,
            cluster: cluster_id(map)?,
            tls: trust.map(tls).transpose()?,
        })
    }

    pub(super) fn into_handle(self) -> AdapterHandle {
        AdapterHandle(Route::Remote(self))
    }

    pub(super) async fn call(&self, request: Request, limit: Duration) -> Result<Status> {
        let request = ManagementRequest {
            cluster: self.cluster,
            adapter: self.id,
            request,
        };
        let exchange = async {
            let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(&self.address)).await??;
            match &self.tls {
                Some(config) => {
                    let connector = TlsConnector::from(Arc::clone(config));
                    exchange(connector.connect(server_name(), stream).await?, &request).await
                }
                None => exchange(stream, &request).await,
            }
        };
        let reply = timeout(limit, exchange).await.map_err(Into::into).flatten();
        let reply = reply.map_err(|error| self.explain(&error))?;
        reply.map_err(|reason| Error::refused(format!("adapter {}: {reason}", self.name)))
    }

    fn explain(&self, error: &io::Error) -> Error {
        let Self { name, address, .. } = self;
        if Denial::of_handshake(error).is_some() {
            let message = format!("the server at {address} does not have the credential of adapter {name}");
            return Error::refused(message)
                .with_hint(message!("check the address, and the adapter's --credential"));
        }
        let hint = match self.tls {
            Some(_) => {
                message!(
                    "check that it runs with --manage-listen and --credential, and that this machine reaches it"
                )
            }
            None => {
                message!(
                    "check that it runs with --manage-listen and without --credential, and that this machine reaches it"
                )
            }
        };
        Error::new(
            ErrorKind::Unreachable,
            format!("adapter {name} does not respond at {address} ({error})"),
        )
        .with_hint(hint)
    }
}

async fn exchange(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    request: &ManagementRequest,
) -> io::Result<Reply> {
    protocol::send(&mut stream, request).await?;
    protocol::receive_within(&mut stream, REPLY_BYTES_MAX).await
}
