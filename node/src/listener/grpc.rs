//! Serves gRPC on a [`BoundedListener`]. A call is in progress until its reply has ended, so streams stay open.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use http_body::{Frame, SizeHint};
use tokio::net::TcpListener;
use tokio::time::Instant;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::{Connected, TcpConnectInfo};

use super::{BoundedListener, Connection, Limits, SharedUsage, Table, lock};

/// Silence after which the server sends an HTTP/2 ping, and the time for its reply. It ends the streams of a peer that
/// has vanished.
const PING_AFTER: Duration = Duration::from_secs(30);

/// Serves `routes` on the control port until `stop` completes and the calls in progress have ended.
pub(crate) async fn serve_grpc(
    listener: TcpListener,
    routes: Routes,
    stop: impl Future<Output = ()>,
) -> Result<(), tonic::transport::Error> {
    serve(BoundedListener::new(listener, Limits::CONTROL), routes, stop).await
}

pub(super) async fn serve(
    listener: BoundedListener,
    routes: Routes,
    stop: impl Future<Output = ()>,
) -> Result<(), tonic::transport::Error> {
    let table = Arc::clone(&listener.table);
    let track = from_fn(move |request: Request, next: Next| {
        let call = Call::start(&table, &request);
        async move {
            next.run(request)
                .await
                .map(|body| Body::new(Reply { body, _call: call }))
        }
    });
    let connections = futures_util::stream::unfold(listener, async |listener| {
        Some((Ok::<_, Infallible>(listener.next().await), listener))
    });
    Server::builder()
        .http2_keepalive_interval(Some(PING_AFTER))
        .http2_keepalive_timeout(Some(PING_AFTER))
        .add_routes(routes.into_axum_router().layer(track).into())
        .serve_with_incoming_shutdown(connections, stop)
        .await
}

impl Connected for Connection {
    type ConnectInfo = TcpConnectInfo;

    fn connect_info(&self) -> TcpConnectInfo {
        self.stream.connect_info()
    }
}

/// Keeps a connection from being idle until it is dropped.
struct Call(SharedUsage);

impl Call {
    /// Returns `None` if the request's connection is closing.
    fn start(table: &Table, request: &Request) -> Option<Self> {
        let info = request.extensions().get::<TcpConnectInfo>()?;
        let usage = Arc::clone(lock(table).get(&(info.remote_addr?, info.local_addr?))?);
        lock(&usage).requests += 1;
        Some(Self(usage))
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let mut usage = lock(&self.0);
        usage.requests -= 1;
        usage.used_at = Some(Instant::now());
    }
}

/// The body of a reply, which keeps its call in progress.
struct Reply {
    body: Body,
    _call: Option<Call>,
}

impl http_body::Body for Reply {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
