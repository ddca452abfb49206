//! The socket of one disk: one front end at a time, which can be passed on to another process.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, Instant};

use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use tokio::net::{UnixListener, UnixStream};
use weft_block::Device;
use weft_block::batch::Batch;

use super::backend::{Backend, BackendImage};
use super::message::{HEADER_BYTES, Header, MessageError, Request};
use crate::guest::files::Files;
use crate::guest::socket::{Closed, Socket};
use crate::{error_chain, metrics};

/// Iterations before others on the thread have theirs.
const ITERATIONS_MAX: usize = 4;

/// Pause after an accept that failed for want of resources.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Why a connection ends.
#[derive(Debug, thiserror::Error)]
enum End {
    #[error(transparent)]
    Closed(#[from] Closed),
    #[error(transparent)]
    Message(#[from] MessageError),
    #[error("vhost-user request {0} has failed: {1}")]
    Failed(u32, Errno),
}

struct Connection {
    socket: Socket,
    backend: Backend,
}

impl Connection {
    /// Ready when the connection is over, or when this wants to be called again after others had their turn.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), End>> {
        for _ in 0..ITERATIONS_MAX {
            let now = Instant::now();
            let _batch = Batch::begin(now);
            self.socket.check_client(now)?;
            let has_message = self.poll_message(cx)?.is_ready();
            let progress = self.backend.poll(cx, &mut self.socket.replies);
            if !(self.socket.poll_send(cx)? || has_message || progress) {
                return Poll::Pending;
            }
        }
        Poll::Ready(Ok(()))
    }

    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), End>> {
        let socket = &mut self.socket;
        ready!(socket.poll_receive(cx, HEADER_BYTES))?;
        let header = Header::parse(socket.bytes.first_chunk().expect("they have been received"))?;
        ready!(socket.poll_receive(cx, HEADER_BYTES + header.body_bytes))?;
        let (body, files) = (&socket.bytes[HEADER_BYTES..], std::mem::take(&mut socket.files));
        let handled = self.backend.handle(
            &header,
            Request::parse(&header, body)?,
            body,
            files,
            &mut socket.replies,
        );
        socket.bytes.clear();
        Poll::Ready(handled.map_err(|errno| End::Failed(header.request, errno)))
    }
}

/// A front end and its idle device, as another process continues them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Image {
    socket: usize,
    backend: BackendImage,
}

/// One virtio disk.
pub struct Server {
    open: Box<dyn Fn() -> Device>,
    serial: String,
    connection: RefCell<Option<Connection>>,
    /// Requests of a front end that has gone are in the device.
    is_draining: Cell<bool>,
    is_paused: Cell<bool>,
    waker: Cell<Option<Waker>>,
}

impl Server {
    /// `open` returns the device for each connection, which is dropped when that ends. It has to take 512 KiB at once, and
    /// each of its errors is one for the guest. `serial` has at most 20 bytes.
    #[must_use]
    pub fn new(open: impl Fn() -> Device + 'static, serial: String) -> Self {
        Self {
            open: Box::new(open),
            serial,
            connection: RefCell::default(),
            is_draining: Cell::new(false),
            is_paused: Cell::new(false),
            waker: Cell::new(None),
        }
    }

    /// Serves one front end after the other until `stop`. Each begins when the requests of the former have ended.
    pub async fn serve(&self, listener: UnixListener, stop: impl Future<Output = ()>) -> io::Result<()> {
        let clients = async {
            loop {
                if !self.has_client() {
                    let socket = Socket::new(accept(&listener).await?);
                    tracing::info!(serial = self.serial, "guest connected");
                    self.connection.replace(Some(Connection {
                        socket,
                        backend: self.backend(),
                    }));
                }
                let mut running = pin!(self.run());
                loop {
                    tokio::select! {
                        biased;
                        () = &mut running => break,
                        other = accept(&listener) => drop(other?),
                    }
                    tracing::warn!(
                        serial = self.serial,
                        "vhost-user client refused: the disk already has a client"
                    );
                    metrics::guest_refused();
                }
                if let Some(Connection { socket, backend }) = self.connection.take() {
                    drop(socket);
                    self.is_draining.set(true);
                    backend.drain().await;
                    self.is_draining.set(false);
                }
            }
        };
        let served = tokio::select! {
            served = clients => served,
            () = stop => Ok(()),
        };
        if let Some(connection) = self.connection.take() {
            tokio::task::spawn_local(connection.backend.drain());
        }
        served
    }

    fn backend(&self) -> Backend {
        Backend::new((self.open)(), self.serial.clone())
    }

    /// Serves the front end until it leaves.
    async fn run(&self) {
        let iteration = |cx: &mut Context<'_>| {
            self.waker.set(Some(cx.waker().clone()));
            let mut connection = self.connection.borrow_mut();
            let connection = connection.as_mut().expect("there is a client");
            connection.backend.is_paused = self.is_paused.get();
            connection.poll(cx)
        };
        loop {
            match poll_fn(iteration).await {
                Ok(()) => tokio::task::yield_now().await,
                Err(End::Closed(Closed::ByClient)) => {
                    return tracing::info!(serial = self.serial, "guest disconnected");
                }
                Err(end) => {
                    return tracing::warn!(
                        serial = self.serial,
                        reason = error_chain(&end),
                        "guest connection closed"
                    );
                }
            }
        }
    }

    /// Has the guest told if the device has another size.
    pub fn check_size(&self) {
        self.waker.take().into_iter().for_each(Waker::wake);
    }

    /// Whether a front end is connected.
    #[must_use]
    pub fn has_client(&self) -> bool {
        self.connection.borrow().is_some()
    }

    /// Whether the front end has stopped a queue, and waits for its requests. QEMU serves no command meanwhile.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        let connection = self.connection.borrow();
        connection
            .as_ref()
            .is_some_and(|connection| connection.backend.is_stopping())
    }

    /// Stops taking requests from the guest's queues, or goes on. The front end's messages are served meanwhile.
    pub fn set_paused(&self, is_paused: bool) {
        self.is_paused.set(is_paused);
        self.waker.take().into_iter().for_each(Waker::wake);
    }

    /// Whether nothing of this front end or of an earlier one is under way.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        let is_idle =
            |connection: &Connection| connection.backend.is_idle() && connection.socket.is_between_messages();
        !self.is_draining.get() && self.connection.borrow().as_ref().is_none_or(is_idle)
    }

    /// Returns the front end's image, if there is one. The server has to be drained, and the image holds only until the
    /// server runs again.
    pub fn image(&self, files: &mut Files) -> io::Result<Option<Image>> {
        assert!(self.is_drained(), "an image has no requests in execution");
        let image = |connection: &Connection| {
            Ok(Image {
                socket: files.add(&connection.socket.stream)?,
                backend: connection.backend.image(files)?,
            })
        };
        self.connection.borrow().as_ref().map(image).transpose()
    }

    /// Takes the front end of another process. Nothing is done for it before [`Self::serve`].
    pub fn restore(&self, image: &Image, files: &Files) -> io::Result<()> {
        let mut backend = self.backend();
        backend.restore(&image.backend, files)?;
        self.connection.replace(Some(Connection {
            socket: Socket::restore(files.get(image.socket)?)?,
            backend,
        }));
        Ok(())
    }
}

async fn accept(listener: &UnixListener) -> io::Result<UnixStream> {
    loop {
        match crate::guest_peer::accept(listener).await {
            Ok(stream) => return Ok(stream),
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => return Err(error),
            Err(error) => tracing::warn!(
                error = error_chain(&error),
                "cannot accept a vhost-user connection; retrying"
            ),
        }
        tokio::time::sleep(ACCEPT_PAUSE).await;
    }
}
