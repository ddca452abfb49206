//! One connection: the [`Transport`], the clock and the tasks of a queue pair.
//!
//! Each iteration receives from the transport, passes the bytes to the queue pair, starts the resulting commands, collects
//! the commands that devices have finished, and sends all completions together. No step waits for another: one future polls
//! all steps, so a host that does not read its completions does not keep its commands from finishing.
//!
//! The future of a command that may change data is never dropped before it completes. When a connection ends, the socket
//! closes at once, but the task stays until the last such command has left the device. [`crate::outstanding`] counts these
//! commands.

mod commands;
pub(crate) mod moving;
pub(crate) mod rdma;
pub(crate) mod tcp;
mod transport;

use std::future::{Future, poll_fn};
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures_util::future::LocalBoxFuture;
use tokio::task::yield_now;
use tokio::time::Sleep;
use weft_block::batch::Batch;
use weft_block::polling::{Source, note_activity, note_reply};

use self::transport::{Next, QueueCommands, Received, Transport};
use crate::accept::{Authorizer, Redirect};
use crate::admission::{Ticket, Usage};
use crate::authenticate::Authentication;
use crate::connect::Connected;
use crate::controller::{Controller, IoRequest};
use crate::io::{self as nvm, Finished};
use crate::metrics::{self, Tally};
use crate::qpair::commands::{Commands, Wire as _};
use crate::registry::Registry;
use crate::request::Completion;
use crate::running_set::RunningSet;
use crate::silence::{Heard, ReadEmpty};

/// Most reads in one iteration, before completions are sent.
const READS_PER_ITERATION: usize = 4;

/// With more unsent bytes than this, no further command is started. So a host that does not read its completions cannot make
/// the target buffer ever more completions.
const TRANSMIT_BYTES_MAX: usize = 8 << 20;

/// Limit on the data that commands in execution will return, beyond which no further command is started.
///
/// The data of writes does not count: writes may wait for space or drives, and must not block a read, or the TRIM that makes
/// space.
const REPLY_BYTES_MAX: usize = 8 << 20;

/// Most iterations before the task yields, so that a host that never stops sending cannot monopolise the thread.
const ITERATIONS_MAX: usize = 8;

/// The state of a connection is normally known from the last poll of the event queue. After a pause this long, in which the
/// process may have been stopped, the kernel is asked instead.
const PAUSE: Duration = Duration::from_millis(10);

/// How far a deadline may move beyond the timer before the timer is replaced.
///
/// This is less than the time between two Keep Alives, so an idle association does not wake its thread for a timeout that no
/// longer applies.
pub(crate) const TIMER_LAG_MAX: Duration = Duration::from_millis(100);

/// How long a connection that the target ends waits for the host to read the reason and close.
const LINGER: Duration = Duration::from_secs(1);

/// A future that this connection polls.
enum Task {
    /// An I/O command, and the memory that it holds.
    Command(nvm::Running, Held),
    /// A Connect, or an admin command that completes later.
    Other(LocalBoxFuture<'static, Done>),
}

impl Task {
    /// Whether the task must run to completion after its host has gone. Only commands that change nothing may be dropped.
    fn outlives_host(&self) -> bool {
        !matches!(self, Self::Command(command, _) if command.changes_nothing())
    }
}

impl Future for Task {
    type Output = Done;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Done> {
        match &mut *self {
            Self::Command(command, held) => Pin::new(command)
                .poll(cx)
                .map(|finished| Done::Command(finished, *held)),
            Self::Other(future) => future.as_mut().poll(cx),
        }
    }
}

/// The memory that a command in execution holds, in bytes.
#[derive(Clone, Copy)]
enum Held {
    /// The data that the host has sent.
    Data(u32),
    /// The most data that the command will return.
    Reply(u32),
}

/// The result of a task of this connection.
enum Done {
    /// A finished command, and the memory that it held.
    Command(Finished, Held),
    /// The result of a Connect.
    Connect(Box<Result<Connected, Completion>>),
}

struct Connection<X: Transport> {
    transport: X,
    authorizer: Option<Rc<dyn Authorizer>>,
    source: Source,
    registry: Rc<Registry>,
    qpair: QueueCommands<X::Wire>,
    /// `None` once the connection is known to be a queue of another agent.
    ticket: Option<Ticket>,
    authentication: Authentication,
    /// `None` until the queue is connected.
    queue: Option<Queue>,
    running: RunningSet<Task>,
    /// The most data that the commands in `running` will return.
    reply_bytes: usize,
    /// The data that the commands in `running` have received from the host.
    data_bytes: usize,
    /// Whether received commands are left in the transport, usually because the connection has reached a limit.
    held_back: bool,
    tally: Tally,
    timer: Pin<Box<Sleep>>,
    shutdown: LocalBoxFuture<'static, ()>,
    shutting_down: bool,
    read_closed: bool,
    /// Whether the last iteration emptied the socket, so that the socket wakes this task when more arrives.
    is_drained: bool,
    /// The time of the last read.
    read_at: Instant,
    /// After a slow job on another thread, unread bytes may have arrived this early. Cleared once the stream is drained.
    delayed_since: Option<Instant>,
    /// Whether the host has closed the connection, and so has abandoned the commands that are still in the connection.
    is_deserted: bool,
    /// The deadline by which a closing connection is dropped.
    closing: Option<Instant>,
    /// Set if the first command has redirected the connection to another thread.
    moving: Option<Redirect>,
}

struct Queue {
    controller: Rc<Controller>,
    qid: u16,
    read_empty: ReadEmpty,
    /// Whether the commands of the last read may be executed.
    heard: Heard,
}

/// Serves a connection until it ends and its last command has left the device.
pub(crate) async fn run<X: Transport>(
    transport: X,
    authorizer: Option<Rc<dyn Authorizer>>,
    peer: SocketAddr,
    registry: Rc<Registry>,
    ticket: Ticket,
) {
    let mut shutdown = registry.shutdown_receiver();
    let wire = transport.wire();
    let mut connection = Connection {
        transport,
        authorizer,
        source: Source::new(),
        registry,
        qpair: Commands::new(wire, ticket.deadline()),
        ticket: Some(ticket),
        authentication: Authentication::new(peer),
        queue: None,
        running: RunningSet::new(),
        reply_bytes: 0,
        data_bytes: 0,
        held_back: false,
        tally: Tally::default(),
        timer: Box::pin(tokio::time::sleep(Duration::ZERO)),
        // An error means that the registry was dropped, which counts as a shutdown.
        shutdown: Box::pin(async move { drop(shutdown.wait_for(|&shutdown| shutdown).await) }),
        shutting_down: false,
        read_closed: false,
        is_drained: false,
        read_at: Instant::now(),
        delayed_since: None,
        is_deserted: false,
        closing: None,
        moving: None,
    };
    if connection.transport.unparsed_bytes() > 0 {
        // The connection comes from another thread, and the host may have closed it during the move.
        connection.held_back = true;
        connection.is_deserted =
            poll_fn(|cx| Poll::Ready(connection.transport.is_closed_by_peer(cx, true))).await;
    }
    match poll_fn(|cx| connection.poll_and_settle(cx)).await {
        Ok(()) if connection.moving.is_some() => {
            if let Some((redirect, moved)) = connection.moving.zip(connection.transport.into_moved()) {
                redirect(moved);
            }
            return;
        }
        Ok(()) => tracing::debug!(%peer, "connection ended"),
        Err(error) => tracing::debug!(%peer, %error, "connection lost"),
    }
    connection.authentication.close();
    connection.finish().await;
}

impl<X: Transport> Connection<X> {
    fn poll_and_settle(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = self.poll(cx);
        self.with_ticket(Ticket::settle);
        polled
    }

    /// Calls `call` with the connection's ticket and memory usage, if the connection has a ticket.
    #[inline]
    fn with_ticket<T>(&mut self, call: impl FnOnce(&mut Ticket, Usage) -> T) -> Option<T> {
        let unsent = self.unsent_bytes();
        let ticket = self.ticket.as_mut()?;
        let usage = Usage {
            active: unsent + self.reply_bytes + self.data_bytes,
            incomplete: self.qpair.incomplete_bytes(),
            unparsed: self.transport.unparsed_bytes(),
        };
        Some(call(ticket, usage))
    }

    #[inline]
    fn unsent_bytes(&self) -> usize {
        self.qpair.wire.queued_bytes() + self.transport.unsent_bytes()
    }

    /// Ready when the connection has ended, and all bytes that could be sent have been sent.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.ticket.as_ref().is_some_and(|ticket| ticket.is_evicted(cx)) {
            // Closes the socket without lingering.
            self.read_closed = true;
            return Poll::Ready(Ok(()));
        }
        self.shutting_down = self.shutting_down || self.shutdown.as_mut().poll(cx).is_ready();
        for _ in 0..ITERATIONS_MAX {
            let is_io_queue = matches!(&self.queue, Some(Queue { qid: 1.., .. }));
            self.check_closed(cx);
            let mut progress = self.poll_timer(cx);
            progress |= self.poll_read(cx)?;
            if self.moving.is_some() {
                return Poll::Ready(Ok(()));
            }
            progress |= self.poll_running(cx);
            self.transport.note_outstanding(self.running.len());
            progress |= self.transport.poll_send(cx, &mut self.qpair.wire)?;
            let idle = self.qpair.wire.queued_bytes() == 0 && self.transport.is_flushed();
            if self.qpair.is_closing() {
                // A host that does not read must not delay the end of its connection, and with it its next Connect.
                let now = Instant::now();
                if self.closing.is_none() {
                    self.closing = Some(now + LINGER);
                    // Iterate once more, so that the timer is armed with this deadline.
                    progress = true;
                }
                if idle || self.closing.is_some_and(|deadline| now >= deadline) {
                    return Poll::Ready(Ok(()));
                }
            }
            if self.shutting_down && self.running.is_empty() && idle && !self.has_io_queues() {
                return Poll::Ready(Ok(()));
            }
            if self.read_closed {
                return Poll::Ready(Ok(()));
            }
            // Once an I/O queue's socket is drained, every event that the queue waits for wakes the task. Another iteration
            // would find nothing to do.
            if !progress || (is_io_queue && self.is_drained && !self.qpair.is_closing()) {
                if self.polls_itself() {
                    // Schedules this task to run again after the next poll of the event queue.
                    let _ = pin!(yield_now()).poll(cx);
                }
                return Poll::Pending;
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Whether this is an admin queue that still has I/O queues. Closing the admin queue would end the I/O queues before
    /// their commands complete.
    fn has_io_queues(&self) -> bool {
        matches!(&self.queue, Some(Queue { controller, qid: 0, .. }) if controller.has_io_queues())
    }

    fn check_closed(&mut self, cx: &Context<'_>) {
        if let Some(Queue { controller, qid, .. }) = &self.queue {
            controller.set_waker(*qid, cx.waker());
            if controller.is_closed_for(*qid) {
                self.qpair.handle_close();
            }
            if self.transport.is_exhausted() {
                controller.drain("a connection has used up its TLS traffic key");
            }
            self.shutting_down |= controller.is_draining();
        }
    }

    fn poll_timer(&mut self, cx: &mut Context<'_>) -> bool {
        let keep_alive = match &self.queue {
            Some(Queue {
                controller, qid: 0, ..
            }) => controller.keep_alive_deadline(),
            _ => None,
        };
        // A closing connection has only its closing deadline.
        let deadline = match self.closing {
            Some(_) => self.closing,
            None => [self.qpair.poll_timeout(), keep_alive]
                .into_iter()
                .flatten()
                .min(),
        };
        let Some(deadline) = deadline else { return false };
        // A deadline that moves later, as the keep-alive deadline does with every PDU, is followed only in large steps.
        let armed = self.timer.deadline().into_std();
        if deadline < armed {
            self.timer.as_mut().reset(deadline.into());
        } else if deadline - armed > TIMER_LAG_MAX && !self.timer.is_elapsed() {
            // After `reset` to a later time, tokio would still wake the thread at the earlier time.
            self.timer.set(tokio::time::sleep_until(deadline.into()));
        }
        if self.timer.as_mut().poll(cx).is_pending() {
            return false;
        }
        let now = Instant::now();
        if now < deadline {
            self.timer.as_mut().reset(deadline.into());
            return self.timer.as_mut().poll(cx).is_ready();
        }
        if self.closing.is_some() {
            return true;
        }
        if self.queue.is_none() {
            metrics::connect_timed_out();
        }
        self.qpair.handle_timeout(now);
        if let Some(Queue { controller, .. }) = &self.queue
            && keep_alive.is_some_and(|deadline| deadline <= now)
        {
            // The association ends even if the socket has unread commands: see `silence`.
            controller.handle_timeout(now);
            self.qpair.handle_close();
        }
        true
    }

    fn poll_read(&mut self, cx: &mut Context<'_>) -> io::Result<bool> {
        let mut progress = false;
        self.is_drained = false;
        for _ in 0..READS_PER_ITERATION {
            if self.qpair.is_closing() || self.shutting_down || self.moving.is_some() || self.is_full() {
                break;
            }
            if self.held_back {
                progress = true;
                self.take_held_back(cx);
                continue;
            }
            let polled = self.transport.poll_receive(cx, &mut self.qpair.wire)?;
            self.delayed_since = self.delayed_since.or(self.transport.take_delay());
            let received = match polled {
                Poll::Ready(received) => received,
                Poll::Pending if !progress && self.polls_itself() && self.transport.try_receive()? => {
                    Received::Traffic
                }
                Poll::Pending => {
                    self.is_drained = true;
                    self.transport.rest();
                    self.delayed_since
                        .take_if(|_| self.transport.is_drained(cx, &mut self.qpair));
                    if let Some(queue) = &mut self.queue {
                        let read_empty = queue.controller.read_empty();
                        // Ask the kernel, because bytes may have arrived since the last poll of the event queue.
                        if queue.read_empty != read_empty && self.transport.is_drained(cx, &mut self.qpair) {
                            queue.read_empty = read_empty;
                        }
                    }
                    break;
                }
            };
            progress = true;
            match received {
                Received::Traffic => {}
                Received::FetchedData => {
                    note_reply();
                    self.take_held_back(cx);
                    continue;
                }
                Received::End => {
                    self.read_closed = true;
                    break;
                }
            }
            let now = Instant::now();
            if self.hear(now, cx) == Heard::Expired {
                self.qpair.handle_close();
                break;
            }
            // Only a single command counts towards busy-polling this socket. Commands that arrive together should complete
            // together, and busy-polling would split the batch.
            if self.take_requests(now) == 1 && self.transport.unparsed_bytes() == 0 {
                self.source.note_activity();
            } else {
                note_activity();
            }
        }
        Ok(progress)
    }

    /// Whether this connection busy-polls its socket instead of waiting for readiness. The connection must be the thread's
    /// only source of work, and have no command in execution and nothing to send.
    fn polls_itself(&mut self) -> bool {
        self.source.is_alone()
            && !self.transport.may_move()
            && self.running.is_empty()
            && self.qpair.wire.queued_bytes() == 0
    }

    /// Whether the unsent or the expected data for the host has reached its limit, or the peer has used up its share.
    fn is_full(&mut self) -> bool {
        self.unsent_bytes() > TRANSMIT_BYTES_MAX
            || self.reply_bytes > REPLY_BYTES_MAX
            || self.with_ticket(Ticket::must_wait) == Some(true)
    }

    /// Continues with commands that were received earlier, and have waited for room or for their data. They are checked for
    /// staleness again, because their host may have abandoned them meanwhile.
    fn take_held_back(&mut self, cx: &mut Context<'_>) {
        let now = Instant::now();
        let is_closed = self.is_closed_by_host(now, cx);
        if let Some(queue) = &mut self.queue
            && queue.heard == Heard::InTime
        {
            queue.heard = match is_closed {
                true => Heard::Late,
                false => queue.controller.judge(now, queue.read_empty),
            };
        }
        self.take_requests(now);
    }

    /// Records a read as traffic from the host, and returns whether its commands may be executed.
    fn hear(&mut self, now: Instant, cx: &mut Context<'_>) -> Heard {
        let is_closed = self.is_closed_by_host(now, cx);
        let Some(queue) = &mut self.queue else {
            return Heard::InTime;
        };
        let arrived = self.delayed_since.unwrap_or(now);
        queue.heard = queue.controller.handle_traffic(arrived, now, queue.read_empty);
        if queue.heard == Heard::InTime && is_closed {
            queue.heard = Heard::Late;
        }
        queue.heard
    }

    /// Whether the host has closed the connection. Such a host has abandoned its commands, and may retry them on another
    /// path.
    fn is_closed_by_host(&mut self, now: Instant, cx: &mut Context<'_>) -> bool {
        let may_have_paused = now.saturating_duration_since(self.read_at) > PAUSE;
        self.is_deserted = self.is_deserted || self.transport.is_closed_by_peer(cx, may_have_paused);
        self.read_at = now;
        self.is_deserted
    }

    /// Passes the received PDUs to the queue pair, starts the resulting commands, and returns their number.
    fn take_requests(&mut self, now: Instant) -> usize {
        let _batch = Batch::begin(now);
        let started = self.start_all(now);
        self.tally.count(now);
        started
    }

    fn start_all(&mut self, now: Instant) -> usize {
        let mut started = 0;
        loop {
            // Check before each command: one read may hold thousands of short capsules, each of which asks for much data.
            self.held_back = self.is_full();
            if self.held_back {
                return started;
            }
            let io_queue = self.queue.as_ref().filter(|queue| queue.qid > 0);
            let is_late = io_queue.is_some_and(|queue| queue.heard != Heard::InTime);
            let admit = |sqe: &_| io_queue.and_then(|queue| queue.controller.admit(sqe));
            let Next::Taken(request) = self.transport.next(&mut self.qpair, now, is_late, admit) else {
                return started;
            };
            if let Some(ticket) = &self.ticket {
                ticket.charge(request.as_ref().map_or(0, IoRequest::bytes));
            }
            if let Some(request) = request {
                self.start(request);
                started += 1;
            }
            if self.qpair.is_closing() || self.moving.is_some() {
                return started;
            }
        }
    }

    /// Closes the socket, then stays until the last command that may change something has left the device.
    async fn finish(self) {
        let Self {
            transport,
            queue,
            mut running,
            read_closed,
            mut ticket,
            data_bytes,
            ..
        } = self;
        if let Some(ticket) = &mut ticket {
            ticket.close(data_bytes);
        }
        // Drop the reads. Some may wait for drives to come back, and the host's next Connect would wait for them.
        for _ in 0..running.drop_unless(Task::outlives_host) {
            metrics::command_dropped();
        }
        let outstanding = queue.and_then(|Queue { controller, qid, .. }| {
            controller.leave(qid, running.len());
            controller.outstanding().cloned()
        });
        let drain = async {
            while let Some(done) = running.next().await {
                if let Some(outstanding) = &outstanding {
                    outstanding.finish_one();
                }
                // The host has not waited for its Connect, so remove the queue or controller that the Connect has created.
                if let Done::Connect(result) = done {
                    metrics::command_dropped();
                    if let Ok(connected) = *result {
                        connected.controller.leave(connected.connect.qid, 0);
                    }
                }
            }
        };
        futures_util::future::join(drain, transport.close(read_closed)).await;
    }
}
