//! Bounds the connections to the control, metrics and management ports, so that they cannot use up the descriptors that hosts need.
//!
//! A connection is *idle* while it has no request in progress, and is closed after a while. At the limit, a new connection
//! replaces an idle one, so that a flood of those keeps neither Raft members nor operators out.

mod call;
mod caller;
mod grpc;
pub mod http;
mod quota;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use rustix::process::{Resource, getrlimit};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, Sleep};

use crate::metrics::CONNECTIONS_CLOSED;
pub use grpc::serve_grpc;

/// Pause after an accept that failed, so that a shortage is not retried in a loop.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Time for which a new connection is safe from being replaced. At the limit, further ones wait in the backlog.
const GRACE: Duration = Duration::from_millis(100);

/// The limits of one listener.
#[derive(Clone, Copy)]
pub struct Limits {
    /// The label in metrics.
    name: &'static str,
    /// The listener may take one file descriptor in this many, and `connections_max` at most.
    descriptor_share: u64,
    connections_max: u64,
    /// Time for a connection's first request.
    first_request: Duration,
    /// Time between a request's end and the next one.
    idle: Duration,
    /// Nothing tracks its requests, so sending a reply counts as one.
    replies_are_requests: bool,
}

impl Limits {
    /// An agent keeps a few connections to each other one, and a cluster has up to 127.
    const CONTROL: Self = Self {
        name: "control",
        descriptor_share: 8,
        connections_max: 4096,
        first_request: Duration::from_secs(10),
        idle: Duration::from_secs(90),
        replies_are_requests: false,
    };

    /// The idle time is above Prometheus' default scrape interval of a minute.
    pub const METRICS: Self = Self {
        name: "metrics",
        descriptor_share: 32,
        connections_max: 64,
        replies_are_requests: true,
        ..Self::CONTROL
    };

    /// An adapter's management port. Each connection has one request, which may wait for its turn and for a path.
    pub const ADAPTER: Self = Self {
        name: "adapter",
        first_request: Duration::from_secs(90),
        ..Self::METRICS
    };

    /// A browser opens up to six connections.
    pub const API: Self = Self {
        name: "api",
        descriptor_share: 64,
        connections_max: 256,
        ..Self::CONTROL
    };

    fn connections(&self) -> usize {
        // Read each time, because an operator may raise it while the agent runs.
        let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        (descriptors / self.descriptor_share).clamp(1, self.connections_max) as usize
    }

    fn count(&self, reason: &'static str, connections: u64) {
        metrics::counter!(CONNECTIONS_CLOSED, "listener" => self.name, "reason" => reason)
            .increment(connections);
    }
}

/// The peer's address and the local one, which identify a connection.
type Addresses = (SocketAddr, SocketAddr);

/// What is known about an open connection.
struct Usage {
    opened_at: Instant,
    /// Requests in progress.
    requests: u32,
    /// When the last request ended. `None` before the first.
    used_at: Option<Instant>,
    is_evicted: bool,
    waker: Waker,
    caller: caller::Caller,
}

type SharedUsage = Arc<Mutex<Usage>>;

/// The connections that count towards a listener's limit.
type Table = Arc<Mutex<BTreeMap<Addresses, SharedUsage>>>;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The sockets of one TCP port, with [`Limits`].
pub struct BoundedListener {
    sockets: Vec<TcpListener>,
    limits: Limits,
    table: Table,
}

impl BoundedListener {
    /// Applies `limits` to the connections of `sockets` together. There is at least one socket.
    pub fn new(sockets: Vec<TcpListener>, limits: Limits) -> Self {
        for reason in ["idle", "evicted", "refused"] {
            limits.count(reason, 0);
        }
        Self {
            sockets,
            limits,
            table: Table::default(),
        }
    }

    /// Returns the next connection that there is room for.
    async fn next(&self) -> Connection {
        loop {
            let accepts = self.sockets.iter().map(|socket| Box::pin(socket.accept()));
            let (accepted, ..) = futures_util::future::select_all(accepts).await;
            let accepted = accepted.and_then(|(stream, peer)| Ok(((peer, stream.local_addr()?), stream)));
            match accepted {
                Ok((addresses, stream)) if self.make_room(addresses.0.ip()).await => {
                    return self.register(stream, addresses);
                }
                Ok(_) => self.limits.count("refused", 1),
                Err(error) => {
                    tracing::debug!(listener = self.limits.name, %error, "cannot accept a connection; retrying");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    /// Evicts connections until there is room for one of `peer`. Returns `false` if all of them have to stay.
    async fn make_room(&self, peer: IpAddr) -> bool {
        while lock(&self.table).len() >= self.limits.connections() {
            let Some((addresses, usage)) = self.choose_victim(peer) else {
                return false;
            };
            let safe_until = lock(&usage).opened_at + GRACE;
            if Instant::now() < safe_until {
                tokio::time::sleep_until(safe_until).await;
                continue;
            }
            lock(&self.table).remove(&addresses);
            lock(&usage).is_evicted = true;
            lock(&usage).waker.wake_by_ref();
            self.limits.count("evicted", 1);
            // Lets the evicted connection close its socket.
            tokio::task::yield_now().await;
        }
        true
    }

    /// Prefers the oldest connection that never had a request, then the one that has been idle for longest. If all are
    /// busy, it takes the newest of the machine with the most, provided that has at least two more than `peer`.
    fn choose_victim(&self, peer: IpAddr) -> Option<(Addresses, SharedUsage)> {
        let table = lock(&self.table);
        let idle = table.iter().filter(|(_, usage)| lock(usage).requests == 0);
        let idle = idle.min_by_key(|(_, usage)| {
            let usage = lock(usage);
            (usage.used_at, usage.opened_at)
        });
        let victim = idle.or_else(|| {
            let mut counts: BTreeMap<IpAddr, usize> = BTreeMap::new();
            for (from, _) in table.keys() {
                *counts.entry(from.ip()).or_default() += 1;
            }
            let own = counts.get(&peer).copied().unwrap_or(0);
            let (greediest, _) = counts
                .into_iter()
                .filter(|(_, count)| *count > own + 1)
                .max_by_key(|(_, count)| *count)?;
            let of_greediest = table.iter().filter(|((from, _), _)| from.ip() == greediest);
            of_greediest.max_by_key(|(_, usage)| lock(usage).opened_at)
        });
        victim.map(|(addresses, usage)| (*addresses, Arc::clone(usage)))
    }

    fn register(&self, stream: TcpStream, addresses: Addresses) -> Connection {
        // Otherwise a reply of two packets waits 40 ms for an acknowledgement.
        if let Err(error) = stream.set_nodelay(true) {
            tracing::debug!(peer = %addresses.0, %error, "cannot disable Nagle's algorithm");
        }
        let usage = Arc::new(Mutex::new(Usage {
            opened_at: Instant::now(),
            requests: 0,
            used_at: None,
            is_evicted: false,
            waker: Waker::noop().clone(),
            caller: caller::Caller::default(),
        }));
        lock(&self.table).insert(addresses, Arc::clone(&usage));
        Connection {
            stream,
            addresses,
            limits: self.limits,
            table: Arc::clone(&self.table),
            usage,
            timer: Box::pin(tokio::time::sleep(self.limits.first_request)),
            has_timed_out: false,
        }
    }
}

impl axum::serve::Listener for BoundedListener {
    type Io = Connection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Connection, SocketAddr) {
        let connection = self.next().await;
        let peer = connection.addresses.0;
        (connection, peer)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.sockets[0].local_addr()
    }
}

/// An accepted connection. Its reads and writes fail once it has been evicted, or idle for too long.
pub struct Connection {
    stream: TcpStream,
    addresses: Addresses,
    limits: Limits,
    table: Table,
    usage: SharedUsage,
    /// Fires no later than the connection can time out.
    timer: Pin<Box<Sleep>>,
    has_timed_out: bool,
}

impl Connection {
    /// Fails if the connection has to close, and otherwise arranges for a wake-up when it has to.
    fn check_open(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let mut usage = lock(&self.usage);
        usage.waker.clone_from(cx.waker());
        while !self.has_timed_out && !usage.is_evicted && self.timer.as_mut().poll(cx).is_ready() {
            let now = Instant::now();
            let idle_since = if usage.requests > 0 {
                Some(now)
            } else {
                usage.used_at
            };
            match idle_since.map(|since| since + self.limits.idle) {
                Some(deadline) if deadline > now => self.timer.as_mut().reset(deadline),
                _ => {
                    self.has_timed_out = true;
                    self.limits.count("idle", 1);
                }
            }
        }
        if self.has_timed_out || usage.is_evicted {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        Ok(())
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // The socket is still open, so no other connection has these addresses.
        lock(&self.table).remove(&self.addresses);
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_open(cx)?;
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_open(cx)?;
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, buffers);
        if self.limits.replies_are_requests && written.is_ready() {
            lock(&self.usage).used_at = Some(Instant::now());
        }
        written
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
