//! Serves gRPC on a [`BoundedListener`]. A call is in progress until its reply has ended, so streams stay open.
//!
//! The caller's thread also sends Raft's heartbeats. So a connection moves to another thread, with its TLS and its
//! framing, once it is used for the contents of volumes. tonic's server does not give out its connections' futures.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, LazyLock, Mutex};
use std::task::Poll;
use std::time::Duration;

use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use axum::response::Response;
use axum::{Extension, Router};
use futures_util::future::{BoxFuture, Either, select};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::service::TowerToHyperService;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::sync::{Notify, watch};
use tonic::Status;
use tonic::service::Routes;
use tonic::transport::server::{Connected as _, TcpConnectInfo};
use tower::Layer as _;
use weft_metadata::access::refuse;
use weft_security::{Access, Identity};

use super::call::{Call, hold};
use super::caller::{Negotiated, authorise, close_revoked};
use super::quota::Quotas;
use super::{BoundedListener, Limits, Table, lock};

/// Silence after which the server sends an HTTP/2 ping, and the time for its reply. It ends the streams of a peer that
/// has vanished.
const PING_AFTER: Duration = Duration::from_secs(30);

/// The methods that carry the contents of volumes.
const BULK_METHODS: [&str; 9] = [
    "/weft.admin.v1.Data/ListPoint",
    "/weft.admin.v1.Data/ReadPoint",
    "/weft.admin.v1.Data/WriteReplica",
    "/weft.admin.v1.Data/ListBlocks",
    "/weft.admin.v1.Data/HashBlocks",
    "/weft.admin.v1.Data/ReadBlocks",
    "/weft.admin.v1.Data/Read",
    "/weft.admin.v1.Data/Write",
    "/weft.admin.v1.Data/ListChanges",
];

/// Starts with the first transfer.
static BULK_RUNTIME: LazyLock<Option<Runtime>> = LazyLock::new(|| {
    let built = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("weft-bulk")
        .enable_time()
        .build();
    built
        .inspect_err(|error| tracing::warn!(%error, "transfers have no thread of their own"))
        .ok()
});

/// Tells a call's connection to move to [`BULK_RUNTIME`].
#[derive(Clone, Default)]
struct BulkSignal(Arc<Notify>);

/// Serves `routes` on the control port until `stop` completes and the calls in progress have ended.
pub async fn serve_grpc(
    listeners: Vec<TcpListener>,
    routes: Routes,
    identity: Identity,
    stop: impl Future<Output = ()>,
) -> Result<(), tonic::transport::Error> {
    serve(
        BoundedListener::new(listeners, Limits::CONTROL),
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
    let quotas = Quotas::default();
    let guard = from_fn(move |request: Request, next: Next| {
        handle(Arc::clone(&table), own.clone(), quotas.clone(), request, next)
    });
    let closing = close_revoked(identity.clone(), Arc::clone(&listener.table));
    let router = routes.prepare().into_axum_router().layer(guard).with_state(());
    let stopping = watch::Sender::new(());
    let serving = async move {
        let mut stop = pin!(stop);
        while let Either::Right((connection, _)) = select(&mut stop, pin!(listener.next())).await {
            tokio::spawn(serve_connection(
                Negotiated::new(connection, identity.clone()),
                router.clone(),
                stopping.subscribe(),
            ));
        }
        drop(listener);
        stopping.send_replace(());
        stopping.closed().await;
    };
    select(pin!(serving), pin!(closing)).await;
    Ok(())
}

async fn serve_connection(stream: Negotiated, router: Router, mut stopping: watch::Receiver<()>) {
    let bulk = BulkSignal::default();
    let service = Extension(bulk.clone()).layer(Extension(stream.connect_info()).layer(router));
    let serving = Box::pin(async move {
        let mut builder = Builder::new(TokioExecutor::new()).http2_only();
        builder
            .http2()
            .timer(TokioTimer::new())
            .max_concurrent_streams(None)
            .keep_alive_interval(PING_AFTER)
            .keep_alive_timeout(PING_AFTER);
        let mut connection =
            pin!(builder.serve_connection(TokioIo::new(stream), TowerToHyperService::new(service)));
        tokio::select! {
            _ = &mut connection => return,
            _ = stopping.changed() => {}
        }
        connection.as_mut().graceful_shutdown();
        let _ = connection.await;
    });
    if let Either::Right(((), serving)) = select(serving, pin!(bulk.0.notified())).await {
        match &*BULK_RUNTIME {
            Some(runtime) => run_on(runtime, serving).await,
            None => serving.await,
        }
    }
}

/// Has `runtime` poll `work`. Dropping this future drops `work` at once: it has timers of the caller's runtime, which
/// panic if they are polled after that has shut down.
async fn run_on(runtime: &Runtime, work: BoxFuture<'static, ()>) {
    struct Lent(Arc<Mutex<Option<BoxFuture<'static, ()>>>>);
    impl Drop for Lent {
        fn drop(&mut self) {
            lock(&self.0).take();
        }
    }
    let work = Arc::new(Mutex::new(Some(work)));
    let _lent = Lent(Arc::clone(&work));
    let polling = poll_fn(move |cx| {
        lock(&work)
            .as_mut()
            .map_or(Poll::Ready(()), |work| work.as_mut().poll(cx))
    });
    let _ = runtime.spawn(polling).await;
}

/// Passes a call on if its caller may make it. A refused call does not keep its connection open.
async fn handle(table: Table, identity: Identity, quotas: Quotas, request: Request, next: Next) -> Response {
    let info = request.extensions().get::<TcpConnectInfo>();
    let addresses = info.and_then(|info| info.remote_addr.zip(info.local_addr));
    let usage = addresses.and_then(|addresses| lock(&table).get(&addresses).cloned());
    let Some((usage, addresses)) = usage.zip(addresses) else {
        return Status::unavailable("the connection is closing").into_http();
    };
    let access = match authorise(&identity, &usage, addresses, request.uri().path()).await {
        Ok(access) => access,
        Err(denial) => return refuse(Some(addresses.0), &denial).into_http(),
    };
    let call = (!matches!(access, Access::Stranger(..))).then(|| Call::start(usage));
    if let Some(BulkSignal(signal)) = request.extensions().get()
        && BULK_METHODS.contains(&request.uri().path())
    {
        signal.notify_one();
    }
    let (mut request, permit) = match quotas.admit(&access, request).await {
        Ok(admitted) => admitted,
        Err(status) => return status.into_http(),
    };
    request.extensions_mut().insert(access);
    hold((call, permit), next.run(request).await)
}
