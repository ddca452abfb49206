//! Accepting connections.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::task::Poll;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use rustix::io::Errno;
use rustix::net::sockopt;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use weft_proto::fabrics::rdma::{Rejection, token_in};
use weft_rdma::{Incoming, Listener};

use crate::accept::{Accepted, Acceptor, Authorizer, MovedConnection, RdmaAccepted, RdmaAcceptor};
use crate::admission::Ticket;
use crate::connection::moving::Moved;
use crate::connection::rdma::Rdma;
use crate::connection::tcp::Tcp;
use crate::registry::Registry;
use crate::{connection, metrics};

/// Pause after an accept that failed for want of resources, so that it is not tried in a loop.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The least time between two warnings about connections that could not be accepted.
const WARNING_PAUSE: Duration = Duration::from_secs(60);

/// Idle time after which TCP probes a connection, and the number of probes that it spreads over as long again.
const PROBE_AFTER: Duration = Duration::from_secs(60);
const PROBES: u32 = 6;

/// Serves a registry's subsystems, the discovery subsystem among them, to whoever connects, until
/// [`Registry::shutdown`]: then no more connections are accepted, commands in execution finish and are completed,
/// connections close, and this returns.
///
/// Several listeners may serve one registry. Call it on the `LocalRuntime` of the registry's devices.
/// Dropping the future drops its connections and abandons their commands without waiting for them.
///
/// # Errors
/// Never for what a peer did; only if the listener itself is broken.
pub fn serve(listener: TcpListener, registry: Rc<Registry>) -> LocalBoxFuture<'static, io::Result<()>> {
    // In a box, so that connections are compiled here, and not by everybody who serves.
    accept(listener, registry, None).boxed_local()
}

/// As [`serve`], with a handshake at the start of each connection.
pub fn serve_with(
    listener: TcpListener,
    registry: Rc<Registry>,
    acceptor: Rc<dyn Acceptor>,
) -> LocalBoxFuture<'static, io::Result<()>> {
    accept(listener, registry, Some(acceptor)).boxed_local()
}

/// Serves one queue pair that did not come from a TCP listener, such as a QUIC stream. The future must run to its end,
/// which comes when the queue pair's last command has left the device.
pub fn serve_stream(
    accepted: Accepted,
    peer: SocketAddr,
    registry: Rc<Registry>,
) -> LocalBoxFuture<'static, ()> {
    async move {
        let Some(ticket) = registry.admission.admit(peer.ip()).await else {
            return;
        };
        let _open = metrics::Open::connection();
        run_tcp(accepted, peer, registry, ticket).await;
    }
    .boxed_local()
}

/// Serves a connection that another thread has [redirected](Authorizer::redirect). The future must run to its end.
pub fn serve_moved(
    moved: MovedConnection,
    authorizer: Rc<dyn Authorizer>,
    peer: SocketAddr,
    registry: Rc<Registry>,
) -> LocalBoxFuture<'static, ()> {
    async move {
        let Some(ticket) = registry.admission.admit(peer.ip()).await else {
            return;
        };
        let _open = metrics::Open::connection();
        let authorizer = Some(authorizer);
        match moved.0 {
            Moved::Tcp(moved) => match Tcp::resume(moved) {
                Ok(tcp) => connection::run(tcp, authorizer, peer, registry, ticket).await,
                Err(error) => tracing::warn!(%peer, %error, "cannot move a connection to its data thread"),
            },
            Moved::Rdma(moved) => {
                connection::run(Rdma::resume(*moved), authorizer, peer, registry, ticket).await
            }
        }
    }
    .boxed_local()
}

/// As [`serve`], over RDMA.
pub fn serve_rdma(
    mut listener: Box<dyn Listener>,
    registry: Rc<Registry>,
    acceptor: RdmaAcceptor,
) -> LocalBoxFuture<'static, ()> {
    listener.set_default_rejection(&Rejection::NO_RESOURCES.to_private_data());
    async move {
        let mut shutdown = registry.shutdown_receiver();
        let mut connections = JoinSet::new();
        let mut warned: Option<Instant> = None;
        loop {
            let incoming = tokio::select! {
                biased;
                _ = shutdown.wait_for(|&shutdown| shutdown) => break,
                Some(_) = connections.join_next(), if !connections.is_empty() => continue,
                incoming = poll_fn(|cx| listener.poll_request(cx)) => incoming,
            };
            match accept_rdma(incoming, &registry, &acceptor).await {
                Ok(Some(connection)) => drop(connections.spawn_local(connection)),
                Ok(None) => {}
                Err(error) if warned.is_some_and(|at| at.elapsed() < WARNING_PAUSE) => {
                    tracing::debug!(%error, "cannot accept an RDMA connection");
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept an RDMA connection; repeats are not logged for a minute");
                    warned = Some(Instant::now());
                }
            }
            // Creating a queue pair takes milliseconds, and a host asks for many at once.
            tokio::task::yield_now().await;
        }
        drop(listener);
        while connections.join_next().await.is_some() {}
    }
    .boxed_local()
}

/// Accepts a request and returns the future that serves it, or `None` if a limit refuses it.
async fn accept_rdma(
    incoming: io::Result<Incoming>,
    registry: &Rc<Registry>,
    acceptor: &RdmaAcceptor,
) -> io::Result<Option<LocalBoxFuture<'static, ()>>> {
    let incoming = match incoming {
        Ok(incoming) => incoming,
        Err(error) => {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            return Err(error);
        }
    };
    let peer = incoming.peer;
    let Some(ticket) = registry.admission.admit(peer.ip()).await else {
        return Ok(None);
    };
    let RdmaAccepted { authorizer, proof } = acceptor(peer, token_in(&incoming.private_data));
    let rdma = Rdma::accept(
        incoming,
        registry.config().queue_entries_max,
        proof,
        may_move(authorizer.as_deref()),
    )
    .map_err(|error| io::Error::new(error.kind(), format!("from {peer}: {error}")))?;
    let registry = Rc::clone(registry);
    Ok(Some(Box::pin(async move {
        let _open = metrics::Open::connection();
        connection::run(rdma, authorizer, peer, registry, ticket).await;
    })))
}

fn may_move(authorizer: Option<&dyn Authorizer>) -> bool {
    authorizer.is_some_and(Authorizer::may_redirect)
}

async fn run_tcp(accepted: Accepted, peer: SocketAddr, registry: Rc<Registry>, ticket: Ticket) {
    let tcp = Tcp::new(accepted.stream, may_move(accepted.authorizer.as_deref()));
    connection::run(tcp, accepted.authorizer, peer, registry, ticket).await;
}

async fn accept(
    listener: TcpListener,
    registry: Rc<Registry>,
    acceptor: Option<Rc<dyn Acceptor>>,
) -> io::Result<()> {
    let mut shutdown = registry.shutdown_receiver();
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            // The sender lives in the registry, which is held here.
            _ = shutdown.wait_for(|&shutdown| shutdown) => break,
            Some(_) = connections.join_next(), if !connections.is_empty() => {}
            accepted = listener.accept() => match accepted {
                Ok((stream, peer)) => {
                    let Some(ticket) = registry.admission.admit(peer.ip()).await else { continue };
                    let registry = Rc::clone(&registry);
                    connections.spawn_local(serve_socket(stream, peer, registry, ticket, acceptor.clone()));
                }
                Err(error) if is_fatal(&error) => return Err(error),
                Err(error) => {
                    tracing::warn!(%error, "cannot accept an NVMe/TCP connection; retrying");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }
    drop(listener);
    while connections.join_next().await.is_some() {}
    Ok(())
}

async fn serve_socket(
    socket: TcpStream,
    peer: SocketAddr,
    registry: Rc<Registry>,
    ticket: Ticket,
    acceptor: Option<Rc<dyn Acceptor>>,
) {
    let _open = metrics::Open::connection();
    if let Err(error) = probe_when_idle(&socket) {
        tracing::debug!(%peer, %error, "cannot enable TCP keepalive");
    }
    // Completions are written whole, in one piece: waiting for more only adds latency.
    if let Err(error) = socket.set_nodelay(true) {
        tracing::debug!(%peer, %error, "cannot disable Nagle's algorithm");
    }
    let accepted = match acceptor {
        Some(acceptor) => handshake(acceptor.accept(socket, peer), &registry, &ticket).await,
        None => Ok(Accepted {
            stream: socket.into(),
            authorizer: None,
        }),
    };
    match accepted {
        Ok(accepted) => run_tcp(accepted, peer, registry, ticket).await,
        Err(error) => tracing::debug!(%peer, %error, "handshake failed; closing the connection"),
    }
}

/// Waits for a handshake, under the limits of any connection that has no Connect yet.
async fn handshake(
    accepted: LocalBoxFuture<'static, io::Result<Accepted>>,
    registry: &Registry,
    ticket: &Ticket,
) -> io::Result<Accepted> {
    let mut shutdown = registry.shutdown_receiver();
    let evicted = poll_fn(|cx| match ticket.is_evicted(cx) {
        true => Poll::Ready(()),
        false => Poll::Pending,
    });
    tokio::select! {
        accepted = accepted => accepted,
        () = evicted => Err(io::ErrorKind::ConnectionAborted.into()),
        _ = shutdown.wait_for(|&shutdown| shutdown) => Err(io::ErrorKind::ConnectionAborted.into()),
        () = tokio::time::sleep_until(ticket.deadline().into()) => {
            metrics::connect_timed_out();
            Err(io::ErrorKind::TimedOut.into())
        }
    }
}

/// Has the kernel close the connection if its peer has vanished. Nothing else would for a host without a keep-alive
/// timeout.
fn probe_when_idle(stream: &TcpStream) -> rustix::io::Result<()> {
    sockopt::set_tcp_keepidle(stream, PROBE_AFTER)?;
    sockopt::set_tcp_keepintvl(stream, PROBE_AFTER / PROBES)?;
    sockopt::set_tcp_keepcnt(stream, PROBES)?;
    sockopt::set_socket_keepalive(stream, true)
}

/// Whether the listener can accept nothing any more. All else is a connection that went away or a shortage.
fn is_fatal(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::BADF | Errno::INVAL))
}
