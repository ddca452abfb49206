//! The host's side of an association: all queues of one controller, and the tasks for Keep Alives and asynchronous events.
//!
//! An association ends when any of its connections ends, when a Keep Alive fails or times out, or when its owner drops it.
//! The tasks hold only weak references, so only the owner keeps the association alive.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::rc::{Rc, Weak};
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use tokio::sync::{Notify, watch};
use weft_block::stream::Stream;
use weft_proto::nvme::command::submit;
use weft_proto::nvme::event::AsyncEvent;

use crate::connection::Connection;
use crate::dial::{Link, RdmaRoute, connect_tcp};
use crate::options::ConnectOptions;
use crate::qpair::{CloseReason, Command, Payload};

/// Most pending events per listener; further events are dropped. A controller has fewer distinct events to report.
const EVENTS_MAX: usize = 64;

/// The transport that carries a queue pair.
pub(crate) enum Way {
    Stream(Stream),
    Rdma(RdmaRoute),
}

/// All queues of one controller.
#[derive(Debug)]
pub(crate) struct Association {
    connections: RefCell<Vec<Rc<Connection>>>,
    /// The dialer's link, if the association has a dialer. It is set from the first queue until the association ends.
    link: RefCell<Option<Rc<dyn Link>>>,
    /// Why the association has ended. This copy is cheap to check for every command; `watch` serves callers that wait.
    closed: Cell<Option<CloseReason>>,
    watch: watch::Sender<Option<CloseReason>>,
    listeners: RefCell<Vec<Weak<Listener>>>,
    /// The host has requested a shutdown. However the association ends from now on, the reason is `Disconnected`.
    ending: Cell<bool>,
    /// The controller restarts its keep-alive timer for every command, not only for a Keep Alive.
    traffic_based: Cell<bool>,
    /// Makes the task for Keep Alives look at the completed commands before its timer expires.
    traffic: Rc<Notify>,
}

impl Association {
    pub(crate) fn new() -> Rc<Self> {
        Rc::new(Self {
            connections: RefCell::default(),
            link: RefCell::default(),
            closed: Cell::new(None),
            watch: watch::Sender::new(None),
            listeners: RefCell::default(),
            ending: Cell::new(false),
            traffic_based: Cell::new(false),
            traffic: Rc::default(),
        })
    }

    /// Opens the transport for the next queue pair. The caller opens one queue at a time.
    pub(crate) async fn open_way(&self, options: &ConnectOptions) -> io::Result<Way> {
        if let Some(fabric) = &options.rdma {
            return Ok(Way::Rdma(RdmaRoute {
                fabric: fabric.clone(),
                address: options.address,
                ticket: None,
            }));
        }
        let Some(dialer) = &options.dialer else {
            return Ok(Way::Stream(connect_tcp(options.address).await?.into()));
        };
        if self.closed().is_some() {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        let link = match self.link() {
            Some(link) => link,
            None => dialer.dial(options.address).await?,
        };
        self.link.replace(Some(Rc::clone(&link)));
        match link.route_rdma() {
            Some(route) => route.await.map(Way::Rdma),
            None => link.open().await.map(Way::Stream),
        }
    }

    pub(crate) fn link(&self) -> Option<Rc<dyn Link>> {
        self.link.borrow().clone()
    }

    /// Adds `connection` to the association. If the association has already ended, the connection is closed at once, because
    /// nothing would close it later.
    pub(crate) fn add(self: &Rc<Self>, connection: Rc<Connection>) {
        if let Some(reason) = self.closed() {
            connection.close(reason);
            return;
        }
        let mut ended = connection.watch_closed();
        let is_admin = self.connections.borrow().is_empty();
        self.connections.borrow_mut().push(connection);
        let association = Rc::downgrade(self);
        tokio::task::spawn_local(async move {
            let reason = match ended.wait_for(Option::is_some).await {
                Ok(reason) => reason.unwrap_or(CloseReason::PeerClosed),
                Err(_) => CloseReason::Disconnected,
            };
            // A controller that shuts down closes its I/O queues before it reports that the shutdown is complete.
            if let Some(association) = association.upgrade().filter(|own| is_admin || !own.ending.get()) {
                association.close(reason);
            }
        });
    }

    /// Closes every connection. Only the reason of the first call is recorded.
    pub(crate) fn close(&self, reason: CloseReason) {
        let reason = if self.ending.get() {
            CloseReason::Disconnected
        } else {
            reason
        };
        if self.closed.get().is_some() {
            return;
        }
        self.closed.set(Some(reason));
        self.link.take();
        self.watch.send_replace(Some(reason));
        // Only the connection that had the protocol error sends a TermReq. The other connections are aborted.
        let others = match reason {
            CloseReason::Protocol(_) => CloseReason::GivenUp,
            reason => reason,
        };
        for connection in self.connections.take() {
            connection.close(others);
        }
        for listener in self.listeners.take() {
            if let Some(listener) = listener.upgrade() {
                listener.end();
            }
        }
    }

    /// Records that an orderly shutdown has started.
    pub(crate) fn set_ending(&self) {
        self.ending.set(true);
    }

    pub(crate) fn closed(&self) -> Option<CloseReason> {
        self.closed.get()
    }

    pub(crate) fn watch_closed(&self) -> watch::Receiver<Option<CloseReason>> {
        self.watch.subscribe()
    }

    /// Returns a listener for the asynchronous events from now on.
    pub(crate) fn events(&self) -> Events {
        let listener = Rc::new(Listener::default());
        if self.closed().is_some() {
            listener.end();
        } else {
            let mut listeners = self.listeners.borrow_mut();
            listeners.retain(|listener| listener.strong_count() > 0);
            listeners.push(Rc::downgrade(&listener));
        }
        Events(listener)
    }

    /// Lets every command count as a Keep Alive from now on (Traffic Based Keep Alive Support, TBKAS).
    pub(crate) fn set_traffic_based(&self) {
        self.traffic_based.set(true);
    }

    /// Moves the timer for the next Keep Alive now, after a command has completed. Otherwise the timer expires first, only
    /// to find that command. This saves an idle thread a wake-up for each periodic command, and is too dear for reads and writes.
    pub(crate) fn postpone_keep_alive(&self) {
        self.traffic.notify_one();
    }

    /// Returns when the newest of the completed commands was sent. `None` without TBKAS, where only Keep Alives restart the
    /// controller's timer.
    fn kept_alive(&self) -> Option<Instant> {
        if !self.traffic_based.get() {
            return None;
        }
        let connections = self.connections.borrow();
        connections
            .iter()
            .filter_map(|connection| connection.last_completed())
            .max()
    }

    /// Spawns the task that sends a Keep Alive half of `kato` after the last command that counts as a Keep Alive was sent.
    /// The task ends the association if a Keep Alive does not complete within `kato`. So the host sends some command every
    /// half of `kato`, and both sides can draw the same conclusions from silence with or without TBKAS.
    pub(crate) fn keep_alive(self: &Rc<Self>, admin: Rc<Connection>, kato: Duration) {
        let association = Rc::downgrade(self);
        let (mut sent, traffic) = (Instant::now(), Rc::clone(&self.traffic));
        tokio::task::spawn_local(async move {
            loop {
                let is_due = tokio::select! {
                    biased;
                    () = tokio::time::sleep_until((sent + kato / 2).into()) => true,
                    () = traffic.notified() => false,
                };
                let Some(kept_alive) = association.upgrade().map(|association| association.kept_alive())
                else {
                    return;
                };
                if let Some(at) = kept_alive.filter(|at| *at > sent) {
                    sent = at;
                    continue;
                }
                if !is_due {
                    continue;
                }
                sent = Instant::now();
                let keep_alive = Command {
                    expires: false,
                    ..Command::new(submit::keep_alive(), Payload::None)
                };
                let pending = admin.submit_at(keep_alive, sent);
                let reason = match tokio::time::timeout(kato, pending).await {
                    Ok(Ok(completion)) if completion.status.is_success() => continue,
                    Ok(Ok(completion)) => CloseReason::KeepAliveRefused(completion.status),
                    Ok(Err(_)) => return,
                    Err(_) => CloseReason::KeepAliveTimeout,
                };
                if let Some(association) = association.upgrade() {
                    association.close(reason);
                }
                return;
            }
        });
    }

    /// Keeps an Asynchronous Event Request outstanding.
    pub(crate) fn listen(self: &Rc<Self>, admin: Rc<Connection>) {
        let association = Rc::downgrade(self);
        tokio::task::spawn_local(async move {
            loop {
                let command = Command {
                    expires: false,
                    ..Command::new(submit::async_event_request(), Payload::None)
                };
                // Without a completion, the association has ended. A controller that fails the request reports no events.
                let Ok(completion) = admin.submit(command).await else {
                    return;
                };
                if !completion.status.is_success() {
                    tracing::debug!(status = %completion.status, "asynchronous event request refused");
                    return;
                }
                let Some(association) = association.upgrade() else {
                    return;
                };
                let event = AsyncEvent((completion.result & 0xffff_ffff) as u32);
                for listener in association.listeners.borrow().iter() {
                    if let Some(listener) = listener.upgrade() {
                        listener.push(event);
                    }
                }
            }
        });
    }
}

impl Drop for Association {
    fn drop(&mut self) {
        self.close(CloseReason::Disconnected);
    }
}

#[derive(Debug, Default)]
struct Listener(RefCell<ListenerState>);

#[derive(Debug, Default)]
struct ListenerState {
    pending: VecDeque<AsyncEvent>,
    ended: bool,
    waker: Option<Waker>,
}

impl Listener {
    /// Queues `event` unless an equal event is pending. A duplicate would tell the listener nothing new.
    fn push(&self, event: AsyncEvent) {
        let state = &mut *self.0.borrow_mut();
        if !state.pending.contains(&event) && state.pending.len() < EVENTS_MAX {
            state.pending.push_back(event);
        }
        if let Some(waker) = state.waker.take() {
            waker.wake();
        }
    }

    fn end(&self) {
        let state = &mut *self.0.borrow_mut();
        state.ended = true;
        if let Some(waker) = state.waker.take() {
            waker.wake();
        }
    }
}

/// A controller's asynchronous events. The caller that handles an event must read its log page, or the controller sends no
/// further event of that type.
#[derive(Debug)]
pub struct Events(Rc<Listener>);

impl Events {
    /// Returns the next event, or `None` when the association has ended.
    pub async fn next(&mut self) -> Option<AsyncEvent> {
        poll_fn(|cx| {
            let state = &mut *self.0.0.borrow_mut();
            if let Some(event) = state.pending.pop_front() {
                return Poll::Ready(Some(event));
            }
            if state.ended {
                return Poll::Ready(None);
            }
            state.waker = Some(cx.waker().clone());
            Poll::Pending
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio::net::{TcpListener, TcpStream};
    use weft_proto::tcp::Digests;

    use super::*;
    use crate::qpair::QueueOptions;

    fn run(test: impl Future<Output = ()>) {
        let runtime = tokio::runtime::LocalRuntime::new().unwrap();
        runtime.block_on(async {
            tokio::time::timeout(Duration::from_secs(60), test).await.unwrap();
        });
    }

    #[test]
    fn a_connection_that_comes_after_the_end_is_closed() {
        run(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let (mut peer, _) = listener.accept().await.unwrap();
            let options = QueueOptions {
                depth: 1,
                digests: Digests::default(),
                command_timeout: Duration::from_secs(1),
                capsule_bytes_max: 0,
            };
            let association = Association::new();
            association.close(CloseReason::KeepAliveTimeout);
            let connection = Connection::spawn(stream.into(), options);
            association.add(connection.clone());
            assert_eq!(connection.closed(), Some(CloseReason::KeepAliveTimeout));
            // The socket is closed too: the peer reads to the end of the stream, or sees a reset.
            let _ = peer.read_to_end(&mut Vec::new()).await;
        });
    }
}
