//! Accepting connections.

use std::io;
use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use rustix::io::Errno;
use rustix::net::sockopt;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::connection;
use crate::registry::Registry;

/// Pause after an accept that failed for want of resources, so that it is not tried in a loop.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Idle time after which TCP probes a connection, and the number of probes that it spreads over as long again.
const PROBE_AFTER: Duration = Duration::from_secs(60);
const PROBES: u32 = 6;

/// Serves a registry's subsystems, the discovery subsystem among them, to whoever connects, until
/// [`Registry::shutdown`]: then no more connections are accepted, commands in execution finish and are answered,
/// connections close, and this returns.
///
/// Several listeners may serve one registry. Call it on the `LocalRuntime` of the registry's devices.
/// Dropping the future drops its connections and abandons their commands without waiting for them.
///
/// # Errors
/// Never for what a peer did; only if the listener itself is broken.
pub fn serve(listener: TcpListener, registry: Rc<Registry>) -> LocalBoxFuture<'static, io::Result<()>> {
    // In a box, so that connections are compiled here, and not by everybody who serves.
    accept(listener, registry).boxed_local()
}

async fn accept(listener: TcpListener, registry: Rc<Registry>) -> io::Result<()> {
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
                    let ticket = registry.admission.admit().await;
                    if let Err(error) = probe_when_idle(&stream) {
                        tracing::debug!(%peer, %error, "cannot enable TCP keepalive");
                    }
                    connections.spawn_local(connection::run(stream, peer, Rc::clone(&registry), ticket));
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
