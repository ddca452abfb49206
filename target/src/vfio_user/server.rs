//! The socket of one controller: one client at a time, which can be passed on to another process.

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::io;
use std::rc::Rc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tokio::net::{UnixListener, UnixStream};

use super::connection::{Connection, End};
use super::doorbell_page::DoorbellPage;
use super::function::{Function, FunctionImage};
use super::{Attachment, Doorbells, IO_QUEUES_MAX};
use crate::controller::{Controller, Transport};
use crate::guest::files::Files;
use crate::guest::socket::{Closed, Socket};
use crate::namespace::Association;
use crate::registry::Registry;
use crate::{error_chain, metrics};

/// Pause after an accept that failed for want of resources.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Serves one guest's controller on a socket until `stop`, or [`Registry::shutdown`]. A client whose subsystem is not
/// presented any more to the attachment's host loses its connection; it may come back when it is.
///
/// Call it on the `LocalRuntime` of the registry's devices. Dropping the future drops its connection and
/// abandons its commands without waiting for them: a guest of the same host that comes back to this registry would wait
/// for them for ever.
///
/// # Errors
/// Never for what a client did; only if the listener itself is broken.
pub async fn serve(
    listener: UnixListener,
    registry: Rc<Registry>,
    attachment: Attachment,
    stop: impl Future<Output = ()>,
) -> io::Result<()> {
    Server::new(registry, attachment).serve(listener, stop).await
}

/// A client and its idle controller, as another process continues them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Image {
    socket: usize,
    negotiated: bool,
    function: FunctionImage,
}

/// What [`serve`] runs, for an owner that wants to pause it and to pass its client on.
pub struct Server {
    registry: Rc<Registry>,
    attachment: Attachment,
    connection: RefCell<Option<Connection>>,
    is_paused: Cell<bool>,
}

impl Server {
    /// Without a client.
    #[must_use]
    pub fn new(registry: Rc<Registry>, attachment: Attachment) -> Self {
        Self {
            registry,
            attachment,
            connection: RefCell::default(),
            is_paused: Cell::new(false),
        }
    }

    /// See [`serve`].
    pub async fn serve(&self, listener: UnixListener, stop: impl Future<Output = ()>) -> io::Result<()> {
        let mut shutdown = self.registry.shutdown_receiver();
        let mut stop = std::pin::pin!(stop);
        // After an accept that failed; the client that is there goes on meanwhile.
        let mut pause = Duration::ZERO;
        loop {
            let accepted = tokio::select! {
                biased;
                // The sender lives in the registry, which is held here.
                _ = shutdown.wait_for(|&shutdown| shutdown) => break,
                () = &mut stop => break,
                () = self.run(), if self.has_client() => continue,
                accepted = async {
                    tokio::time::sleep(pause).await;
                    crate::guest_peer::accept(&listener).await
                } => accepted,
            };
            pause = Duration::ZERO;
            match accepted {
                Ok(stream) => self.accept(stream),
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => return Err(error),
                Err(error) => {
                    tracing::warn!(
                        error = error_chain(&error),
                        "cannot accept a vfio-user connection; retrying"
                    );
                    pause = ACCEPT_PAUSE;
                }
            }
        }
        drop(listener);
        if let Some(connection) = self.connection.take() {
            connection.controller.close("detached");
            connection.finish();
        }
        Ok(())
    }

    fn accept(&self, stream: UnixStream) {
        let subsystem = &self.attachment.subsystem;
        if self.has_client() {
            tracing::warn!(%subsystem, "vfio-user client refused: the controller already has a client");
            return metrics::guest_refused();
        }
        match connect(&self.registry, &self.attachment, None) {
            Ok((controller, mut function)) => {
                function.set_paused(self.is_paused.get());
                self.connection.replace(Some(Connection::new(
                    Socket::new(stream),
                    controller,
                    function,
                    &self.registry,
                )));
            }
            Err(reason) => tracing::warn!(%subsystem, reason, "vfio-user client refused"),
        }
    }

    /// Serves the client until it leaves.
    async fn run(&self) {
        let end = loop {
            let iteration = poll_fn(|cx| {
                self.connection
                    .borrow_mut()
                    .as_mut()
                    .expect("there is a client")
                    .poll(cx)
            });
            match iteration.await {
                Ok(()) => tokio::task::yield_now().await,
                Err(end) => break end,
            }
        };
        match end {
            End::Closed(Closed::ByClient) => tracing::info!("guest disconnected"),
            end => tracing::warn!(reason = error_chain(&end), "guest connection closed"),
        }
        self.connection.take().into_iter().for_each(Connection::finish);
    }

    /// Whether a monitor is connected.
    #[must_use]
    pub fn has_client(&self) -> bool {
        self.connection.borrow().is_some()
    }

    /// Stops taking commands from the guest's queues, or goes on. The monitor's messages are served meanwhile.
    pub fn set_paused(&self, is_paused: bool) {
        self.is_paused.set(is_paused);
        if let Some(connection) = &mut *self.connection.borrow_mut() {
            connection.function.set_paused(is_paused);
            connection.controller.wake_admin();
        }
    }

    /// Whether nothing of this client or of an earlier one is under way.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        let Attachment {
            subsystem,
            hostnqn,
            hostid,
            ..
        } = &self.attachment;
        let subsystem = self.registry.subsystem(subsystem);
        let is_idle = |connection: &Connection| {
            connection.function.is_idle() && connection.socket.is_between_messages()
        };
        subsystem.is_none_or(|subsystem| subsystem.outstanding(hostnqn, *hostid).dropped() == 0)
            && self.connection.borrow().as_ref().is_none_or(is_idle)
    }

    /// Returns the client's image, if there is one. The server has to be drained, and the image holds only until the
    /// server runs again.
    pub fn image(&self, files: &mut Files) -> io::Result<Option<Image>> {
        assert!(self.is_drained(), "an image has no commands in execution");
        let image = |connection: &Connection| {
            Ok(Image {
                socket: files.add(&connection.socket.stream)?,
                negotiated: connection.negotiated,
                function: connection.function.image(files)?,
            })
        };
        self.connection.borrow().as_ref().map(image).transpose()
    }

    /// Takes the client of another process. Nothing is done for it before [`Self::serve`].
    pub fn restore(&self, image: &Image, files: &Files) -> io::Result<()> {
        let (controller, mut function) =
            connect(&self.registry, &self.attachment, Some(&image.function)).map_err(io::Error::other)?;
        function.restore(&image.function, files)?;
        let mut connection = Connection::new(
            Socket::restore(files.get(image.socket)?)?,
            controller,
            function,
            &self.registry,
        );
        connection.negotiated = image.negotiated;
        self.connection.replace(Some(connection));
        Ok(())
    }
}

/// Makes a controller for a client, and the function that has it. They have the identity of `image`, if there is one.
pub(super) fn connect(
    registry: &Rc<Registry>,
    attachment: &Attachment,
    image: Option<&FunctionImage>,
) -> Result<(Rc<Controller>, Function), &'static str> {
    let subsystem = registry
        .subsystem(&attachment.subsystem)
        .ok_or("the subsystem is not exported on this node")?;
    if !subsystem.allows(&attachment.hostnqn) {
        return Err("the host is not allowed");
    }
    let page = match attachment.doorbells {
        Doorbells::Trapped => None,
        Doorbells::Mapped => Some(DoorbellPage::new().map_err(|_| "cannot allocate the doorbell page")?),
    };
    let cntlid = image.map_or_else(
        || registry.free_cntlid(&attachment.subsystem),
        |image| Ok(image.controller.cntlid),
    );
    let cntlid = cntlid.map_err(|_| "the subsystem has reached its controller limit on this node")?;
    let association = Association {
        hostnqn: attachment.hostnqn.clone(),
        hostid: attachment.hostid,
        cntlid,
        subsystem: attachment.subsystem.clone(),
        kato: None,
    };
    tracing::info!(cntlid, subsystem = %association.subsystem, host = %association.hostnqn, "guest connected");
    let controller = Controller::new(
        Rc::clone(registry),
        Transport::Memory {
            doorbell_buffer: attachment.doorbells == Doorbells::Trapped,
        },
        association,
        Some(subsystem),
        Instant::now(),
    );
    registry.insert_controller(Rc::clone(&controller));
    let io_queues = image.map_or(registry.config().io_queues_max, |image| image.io_queues);
    let function = Function::new(Rc::clone(&controller), io_queues.min(IO_QUEUES_MAX), page);
    Ok((controller, function))
}
