//! A quinn endpoint whose progress a stream can force.
//!
//! quinn reads the UDP socket in one task and processes each connection's packets in another. After a pause of the
//! process, a queue pair could therefore read commands while the close that follows them still waits in the socket. So
//! quinn gets a runtime that keeps a handle to each of those tasks, and a socket that can be read without the event
//! queue. [`Drivers::catch_up`] uses both, from any thread.
//!
//! A server's connection follows its streams to their thread ([`Drivers::move_here`]), which then decrypts and encrypts
//! its packets. The socket is read by the listener's thread.

use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker, ready};
use std::thread::ThreadId;
use std::time::Instant;

use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncTimer, AsyncUdpSocket, EndpointConfig, Runtime, ServerConfig, TokioRuntime, UdpPoller};
use rustix::net::sockopt;
use tokio::io::Interest;
use tokio::sync::Notify;
use tokio::task::coop::unconstrained;

use super::timer::Timer;

/// Socket buffers to ask for. Linux grants at most `net.core.rmem_max` and `wmem_max`.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;

/// A datagram takes at least this much of a socket's buffer, with the kernel's bookkeeping.
const DATAGRAM_BYTES_MIN: usize = 256;

/// The last datagram may exceed the socket's buffer by up to this much.
const DATAGRAM_BYTES_MAX: usize = 64 << 10;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(super) struct Endpoint {
    pub(super) quinn: quinn::Endpoint,
    runtime: Arc<RecordingRuntime>,
    socket: Arc<Socket>,
    driver: Arc<Driver>,
}

impl Endpoint {
    pub(super) fn new(socket: std::net::UdpSocket, server: Option<ServerConfig>) -> io::Result<Self> {
        sockopt::set_socket_recv_buffer_size(&socket, SOCKET_BUFFER_BYTES)?;
        sockopt::set_socket_send_buffer_size(&socket, SOCKET_BUFFER_BYTES)?;
        let socket = Arc::new(Socket {
            capacity: sockopt::socket_recv_buffer_size(&socket)? + DATAGRAM_BYTES_MAX,
            state: UdpSocketState::new((&socket).into())?,
            io: tokio::net::UdpSocket::from_std(socket)?,
            forced_bytes: AtomicUsize::new(0),
            refused: Notify::new(),
        });
        let runtime = Arc::new(RecordingRuntime::default());
        let config = EndpointConfig::default();
        let quinn =
            quinn::Endpoint::new_with_abstract_socket(config, server, socket.clone(), runtime.clone())?;
        Ok(Self {
            quinn,
            driver: runtime.take_spawned(),
            runtime,
            socket,
        })
    }

    /// Must directly follow the call that made the connection.
    pub(super) fn drivers_of_new_connection(&self) -> Drivers {
        Drivers {
            socket: Arc::clone(&self.socket),
            endpoint: Arc::clone(&self.driver),
            connection: self.runtime.take_spawned(),
        }
    }

    /// Completes when the peer of a connected socket has reported by ICMP that nothing listens on its port.
    pub(super) async fn port_closed(&self) {
        let socket = &self.socket;
        let watch = socket.io.async_io(Interest::ERROR, || {
            if let Some(error) = socket.io.take_error()? {
                socket.note(&error);
            }
            Err::<(), _>(io::ErrorKind::WouldBlock.into())
        });
        tokio::select! {
            () = socket.refused.notified() => {}
            _ = watch => {}
        }
    }
}

/// The tasks of quinn that move one connection's packets.
#[derive(Clone, Debug)]
pub(super) struct Drivers {
    socket: Arc<Socket>,
    endpoint: Arc<Driver>,
    connection: Arc<Driver>,
}

impl Drivers {
    /// Processes every packet of the connection that was in the socket when this was called.
    pub(super) fn catch_up(&self) {
        // The count changes only under this lock, so no other thread's read can end it early.
        let mut endpoint = lock(&self.endpoint.0);
        self.socket.forced_bytes.store(self.socket.capacity, Relaxed);
        while self.socket.forced_bytes.load(Relaxed) > 0 && endpoint.run_now() {}
        drop(endpoint);
        self.transmit();
    }

    /// Has the calling thread's runtime process the connection's packets from now on.
    pub(super) fn move_here(&self) {
        if lock(&self.connection.0).thread != std::thread::current().id() {
            Driver::spawn(&self.connection);
        }
    }

    /// Sends what the connection has queued, as far as congestion control allows.
    pub(super) fn transmit(&self) {
        lock(&self.connection.0).run_now();
    }
}

/// One task of quinn.
struct Driver(Mutex<DriverState>);

struct DriverState {
    /// `None` once it has completed.
    future: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    /// Of the tokio task that polls it. `None` before the first poll.
    waker: Option<Waker>,
    /// Where that task runs. One on another thread ends.
    thread: ThreadId,
}

impl std::fmt::Debug for Driver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Driver")
    }
}

impl Driver {
    /// Polls it in a new task of the current runtime, in place of any earlier one.
    fn spawn(this: &Arc<Self>) {
        let thread = std::thread::current().id();
        let mut state = lock(&this.0);
        state.thread = thread;
        // It has to run once more to end.
        state.waker.iter().for_each(Waker::wake_by_ref);
        let driver = Arc::clone(this);
        tokio::spawn(std::future::poll_fn(move |cx| {
            let state = &mut *lock(&driver.0);
            if state.thread != thread {
                return Poll::Ready(());
            }
            if !state
                .waker
                .as_ref()
                .is_some_and(|waker| waker.will_wake(cx.waker()))
            {
                state.waker = Some(cx.waker().clone());
            }
            state.poll(cx)
        }));
    }
}

impl DriverState {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(future) = &mut self.future {
            ready!(future.as_mut().poll(cx));
            self.future = None;
        }
        Poll::Ready(())
    }

    /// Polls the future on behalf of its task. Returns whether it still runs.
    fn run_now(&mut self) -> bool {
        let Some(waker) = self.waker.clone() else {
            return false;
        };
        // The caller's budget must not cut short the queue of received packets.
        let poll = pin!(unconstrained(std::future::poll_fn(|cx| self.poll(cx))));
        let is_running = poll.poll(&mut Context::from_waker(&waker)).is_pending();
        if !is_running {
            waker.wake();
        }
        is_running
    }
}

/// tokio, with a handle to the task that was spawned last.
#[derive(Debug, Default)]
struct RecordingRuntime(Mutex<Option<Arc<Driver>>>);

impl RecordingRuntime {
    fn take_spawned(&self) -> Arc<Driver> {
        let spawned = lock(&self.0).take();
        spawned.expect("quinn spawns a task for each endpoint and connection")
    }
}

impl Runtime for RecordingRuntime {
    fn new_timer(&self, deadline: Instant) -> Pin<Box<dyn AsyncTimer>> {
        Box::pin(Timer::new(deadline))
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        let driver = Arc::new(Driver(Mutex::new(DriverState {
            future: Some(future),
            waker: None,
            thread: std::thread::current().id(),
        })));
        Driver::spawn(&driver);
        *lock(&self.0) = Some(driver);
    }

    fn wrap_udp_socket(&self, socket: std::net::UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(socket)
    }
}

#[derive(Debug)]
struct Socket {
    io: tokio::net::UdpSocket,
    state: UdpSocketState,
    /// Most bytes that can wait in the socket.
    capacity: usize,
    /// Bytes still to be read whatever the event queue says. An empty socket sets it to 0.
    forced_bytes: AtomicUsize,
    /// Notified when a call has returned `ECONNREFUSED`.
    refused: Notify,
}

impl Socket {
    /// QUIC treats every error of a datagram as a lost packet.
    fn note(&self, error: &io::Error) {
        if error.kind() == io::ErrorKind::ConnectionRefused {
            self.refused.notify_one();
        }
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Writable {
            socket: self,
            wait: None,
        })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let send = || self.state.try_send((&self.io).into(), transmit);
        match self.io.try_io(Interest::WRITABLE, send) {
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => {
                tracing::trace!(%error, "cannot send a datagram");
                self.note(&error);
                Ok(())
            }
            sent => sent,
        }
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        loop {
            let forced = self.forced_bytes.load(Relaxed);
            let mut receive = || self.state.recv((&self.io).into(), buffers, meta);
            let received = if forced > 0 {
                receive()
            } else {
                ready!(self.io.poll_recv_ready(cx))?;
                self.io.try_io(Interest::READABLE, receive)
            };
            match received {
                Ok(count) => {
                    let sizes = meta[..count].iter().map(|meta| meta.len.max(DATAGRAM_BYTES_MIN));
                    self.forced_bytes
                        .store(forced.saturating_sub(sizes.sum()), Relaxed);
                    return Poll::Ready(Ok(count));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.forced_bytes.store(0, Relaxed)
                }
                Err(error) => self.note(&error),
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.io.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.state.gro_segments()
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }
}

/// Waits for room in a socket that many connections share. `poll_send_ready` would wake only one of them.
struct Writable {
    socket: Arc<Socket>,
    wait: Option<Pin<Box<dyn Future<Output = io::Result<()>> + Send + Sync>>>,
}

impl std::fmt::Debug for Writable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Writable")
    }
}

impl UdpPoller for Writable {
    fn poll_writable(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { socket, wait } = self.get_mut();
        if socket.io.try_io(Interest::WRITABLE, || Ok(())).is_err() {
            let writable = wait.get_or_insert_with(|| {
                let socket = Arc::clone(socket);
                Box::pin(async move { socket.io.writable().await })
            });
            let result = ready!(writable.as_mut().poll(cx));
            *wait = None;
            return Poll::Ready(result);
        }
        *wait = None;
        Poll::Ready(Ok(()))
    }
}
