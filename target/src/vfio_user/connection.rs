//! One client: its messages, and the iterations of its [`Function`].

use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use futures_util::future::LocalBoxFuture;
use tokio::time::Sleep;
use weft_block::polling::{SPAN_DEFAULT, is_polling, note_activity};

use super::dispatch::Response;
use super::function::Function;
use super::message::{self, HEADER_BYTES, Header, Request};
use crate::controller::Controller;
use crate::guest::memory::RANGES_MAX;
use crate::guest::socket::{Closed, Socket};
use crate::metrics;
use crate::qpair::CONNECT_TIMEOUT;
use crate::registry::Registry;

/// Messages handled before the queues have their turn.
const MESSAGES_PER_ITERATION: usize = 32;

/// Iterations before others on the thread have theirs: a guest that never stops asking does not have it to itself.
const ITERATIONS_MAX: usize = 4;

/// Polls doorbells in memory before others have their turn, soon after there was something. Measured: giving way
/// takes as long as some twenty of them, since the runtime asks its event queue then.
const POLLS: u32 = 16;

pub(super) struct Connection {
    pub(super) socket: Socket,
    pub(super) controller: Rc<Controller>,
    pub(super) function: Function,
    /// A version was agreed on.
    pub(super) negotiated: bool,
    /// A client that has not negotiated by then would keep the guest out for ever.
    negotiate_by: Instant,
    timer: Pin<Box<Sleep>>,
    shutdown: LocalBoxFuture<'static, ()>,
    /// Until when doorbells in memory are polled without being told.
    awake_until: Instant,
}

/// Why a connection ends.
#[derive(Debug, thiserror::Error)]
pub(super) enum End {
    #[error(transparent)]
    Closed(#[from] Closed),
    #[error("the subsystem is no longer exported to this host")]
    Withdrawn,
    #[error(transparent)]
    Header(#[from] message::HeaderError),
    #[error("unsupported vfio-user protocol version {0}")]
    Version(u16),
    #[error("message received before version negotiation")]
    NotNegotiated,
    #[error("no version negotiation within {} s", CONNECT_TIMEOUT.as_secs())]
    NegotiationTimeout,
}

impl Connection {
    pub(super) fn new(
        socket: Socket,
        controller: Rc<Controller>,
        function: Function,
        registry: &Registry,
    ) -> Self {
        let (mut shutdown, now) = (registry.shutdown_receiver(), Instant::now());
        Self {
            socket,
            function,
            controller,
            negotiated: false,
            negotiate_by: now + CONNECT_TIMEOUT,
            timer: Box::pin(tokio::time::sleep(Duration::ZERO)),
            // An error says that the registry is gone, which is the same.
            shutdown: Box::pin(async move { drop(shutdown.wait_for(|&shutdown| shutdown).await) }),
            awake_until: now,
        }
    }

    /// Ready when the connection is over, or when this wants to be called again after others had their turn.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), End>> {
        self.controller.set_waker(0, cx.waker());
        for _ in 0..ITERATIONS_MAX {
            if self.shutdown.as_mut().poll(cx).is_ready() || self.controller.is_closed_for(0) {
                return Poll::Ready(Err(End::Withdrawn));
            }
            let now = Instant::now();
            self.socket.check_client(now)?;
            let mut progress = self.poll_read(cx, now)?;
            if !self.negotiated && now >= self.negotiate_by {
                metrics::connect_timed_out();
                return Poll::Ready(Err(End::NegotiationTimeout));
            }
            progress |= self.function.poll_doorbells();
            progress |= self.function.poll(cx, now);
            progress |= self.socket.poll_send(cx)?;
            if progress {
                self.awake_until = now + SPAN_DEFAULT;
                continue;
            }
            if self.poll_timer(cx, now) {
                continue;
            }
            let is_fresh = now < self.awake_until;
            let is_awake = self.function.has_shadow() && is_fresh && is_polling();
            if self.function.is_never_told() || is_awake {
                if is_fresh && (0..POLLS).any(|_| self.function.poll_doorbells()) {
                    continue;
                }
                return Poll::Ready(Ok(()));
            }
            if !self.function.prepare_to_sleep() {
                return Poll::Pending;
            }
        }
        Poll::Ready(Ok(()))
    }

    fn poll_timer(&mut self, cx: &mut Context<'_>, now: Instant) -> bool {
        let negotiation = (!self.negotiated).then_some(self.negotiate_by);
        let Some(deadline) = negotiation.or_else(|| self.function.poll_timeout()) else {
            return false;
        };
        if self.timer.deadline().into_std() != deadline {
            self.timer.as_mut().reset(deadline.into());
        }
        self.timer.as_mut().poll(cx).is_ready() && now >= deadline
    }

    fn poll_read(&mut self, cx: &mut Context<'_>, now: Instant) -> Result<bool, End> {
        let mut progress = false;
        for _ in 0..MESSAGES_PER_ITERATION {
            let Poll::Ready(header) = self.poll_message(cx)? else {
                break;
            };
            note_activity();
            progress = true;
            self.handle_message(header, now)?;
        }
        Ok(progress)
    }

    /// Receives until a message is whole.
    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Result<Header, End>> {
        ready!(self.socket.poll_receive(cx, HEADER_BYTES))?;
        let header = Header::parse(self.socket.bytes.first_chunk().expect("they have been received"))?;
        ready!(self.socket.poll_receive(cx, HEADER_BYTES + header.body_bytes()))?;
        Poll::Ready(Ok(header))
    }

    fn handle_message(&mut self, header: Header, now: Instant) -> Result<(), End> {
        let files = std::mem::take(&mut self.socket.files);
        let outcome = match Request::parse(&header, &self.socket.bytes[HEADER_BYTES..]) {
            Ok(Request::Version { major, minor }) => {
                if major != 0 {
                    return Err(End::Version(major));
                }
                self.negotiated = true;
                Ok(message::version_reply(minor, RANGES_MAX).into())
            }
            _ if !self.negotiated => return Err(End::NotNegotiated),
            Ok(request) => self.function.handle(request, files, now),
            Err(errno) => Err(errno),
        };
        if let Err(errno) = outcome {
            tracing::debug!(?header, %errno, "vfio-user message refused");
        }
        if !header.no_reply {
            let (outcome, file) = match outcome {
                Ok(Response { body, file }) => (Ok(body), file),
                Err(errno) => (Err(errno), None),
            };
            self.socket.replies.push(
                &header.reply(outcome.as_ref().map(AsRef::as_ref).map_err(|&errno| errno)),
                file,
            );
        }
        self.socket.bytes.clear();
        Ok(())
    }

    /// Closes the socket. What has not left the device yet is waited for by the next guest, and by nobody else: the
    /// device may be waiting for drives, and whoever detaches a guest has better to do.
    pub(super) fn finish(self) {
        let Self {
            socket, mut function, ..
        } = self;
        function.close();
        drop(socket);
        tokio::task::spawn_local(async move { function.drain().await });
    }
}
