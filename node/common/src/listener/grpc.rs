//! Serves gRPC on a [`BoundedListener`]. A call is in progress until its reply has ended, so streams stay open.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use axum::response::Response;
use tokio::net::TcpListener;
use tonic::Status;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::TcpConnectInfo;
use weft_metadata::access::refuse;
use weft_security::{Access, Identity};

use super::call::{Call, hold};
use super::caller::{Negotiated, authorise, close_revoked};
use super::{BoundedListener, Limits, Table, lock};

/// Silence after which the server sends an HTTP/2 ping, and the time for its reply. It ends the streams of a peer that
/// has vanished.
const PING_AFTER: Duration = Duration::from_secs(30);

/// Serves `routes` on the control port until `stop` completes and the calls in progress have ended.
pub async fn serve_grpc(
    listener: TcpListener,
    routes: Routes,
    identity: Identity,
    stop: impl Future<Output = ()>,
) -> Result<(), tonic::transport::Error> {
    serve(
        BoundedListener::new(listener, Limits::CONTROL),
        routes,
        identity,
        stop,
    )
    .await
}

pub(super) async fn serve(
    listener: BoundedListener,
    routes: Routes,
    identity: Identity,
    stop: impl Future<Output = ()>,
) -> Result<(), tonic::transport::Error> {
    let (table, own) = (Arc::clone(&listener.table), identity.clone());
    let guard =
        from_fn(move |request: Request, next: Next| handle(Arc::clone(&table), own.clone(), request, next));
    let closing = close_revoked(identity.clone(), Arc::clone(&listener.table));
    let connections = futures_util::stream::unfold((listener, identity), async |(listener, identity)| {
        let connection = Negotiated::new(listener.next().await, identity.clone());
        Some((Ok::<_, Infallible>(connection), (listener, identity)))
    });
    let serving = Server::builder()
        .http2_keepalive_interval(Some(PING_AFTER))
        .http2_keepalive_timeout(Some(PING_AFTER))
        .add_routes(routes.into_axum_router().layer(guard).into())
        .serve_with_incoming_shutdown(connections, stop);
    tokio::select! {
        served = serving => served,
        () = closing => Ok(()),
    }
}

/// Passes a call on if its caller may make it. A refused call does not keep its connection open.
async fn handle(table: Table, identity: Identity, mut request: Request, next: Next) -> Response {
    let info = request.extensions().get::<TcpConnectInfo>();
    let addresses = info.and_then(|info| info.remote_addr.zip(info.local_addr));
    let Some(usage) = addresses.and_then(|addresses| lock(&table).get(&addresses).cloned()) else {
        return Status::unavailable("the connection is closing").into_http();
    };
    let access = match authorise(&identity, &usage, request.uri().path()).await {
        Ok(access) => access,
        Err(denial) => return refuse(addresses.map(|(from, _)| from), &denial).into_http(),
    };
    let call = (!matches!(access, Access::Stranger(..))).then(|| Call::start(usage));
    request.extensions_mut().insert(access);
    hold(call, next.run(request).await)
}
