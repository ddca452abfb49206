//! One connection: the [`Transport`], the clock and the tasks of a queue pair.
//!
//! A turn receives what the transport has, hands it to the queue pair, starts every command that came of it, collects
//! what the devices have finished, and sends all answers together. It never waits in between: one
//! future polls all of it, so a host that does not read its answers does not keep its commands from finishing.
//!
//! The futures of commands are never dropped before they are done: a connection that ends closes its socket at once and
//! then stays until the last command that may change something has left the device, counted in [`crate::outstanding`].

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
use weft_block::polling::{Source, note_activity, note_answer};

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

/// Reads in one turn before answers are written.
const READS_PER_TURN: usize = 4;

/// Answers that wait for the socket before nothing more is started: a host that does not take its answers gets no
/// more of them made.
const TRANSMIT_BYTES_MAX: usize = 8 << 20;

/// Answers that commands in execution will have, beyond which nothing more is started. Not the data of writes: these may
/// wait for space or drives, and what is behind them, a read or the TRIM that makes space, must not.
const ANSWER_BYTES_MAX: usize = 8 << 20;

/// Turns before others on the thread have theirs: a host that never stops asking does not have it to itself.
const TURNS_MAX: usize = 8;

/// What has happened to a connection is known from the last look at the event queue. After a pause this long, in which this
/// process may have been stopped, the kernel is asked.
const PAUSE: Duration = Duration::from_millis(10);

/// How far a deadline may move beyond the timer before that is replaced. It is less than the time between two Keep
/// Alives, so an idle association does not wake its thread for a timeout that no longer applies.
pub(crate) const TIMER_LAG_MAX: Duration = Duration::from_millis(100);

/// How long a connection that this side ends waits for the host to read the reason and close.
const LINGER: Duration = Duration::from_secs(1);

/// What this connection waits for.
enum Task {
    /// A command, and what it holds.
    Command(nvm::Running, Held),
    /// Anything else.
    Other(LocalBoxFuture<'static, Done>),
}

impl Task {
    /// Whether a host that is gone may not come back before it has ended.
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

/// Memory of a command in execution, in bytes.
#[derive(Clone, Copy)]
enum Held {
    /// What its host has sent.
    Data(u32),
    /// What it will answer, at most.
    Answer(u32),
}

/// What a task of this connection ended with.
enum Done {
    /// A command, and what it held.
    Command(Finished, Held),
    /// A Connect.
    Connect(Box<Result<Connected, Completion>>),
}

struct Connection<X: Transport> {
    transport: X,
    authorizer: Option<Rc<dyn Authorizer>>,
    source: Source,
    registry: Rc<Registry>,
    qpair: QueueCommands<X::Wire>,
    /// `None` once it is known to be a queue of another agent.
    ticket: Option<Ticket>,
    authentication: Authentication,
    /// Once connected.
    queue: Option<Queue>,
    running: RunningSet<Task>,
    /// Of the answers that the commands among them will have.
    answer_bytes: usize,
    /// Of the data that the commands among them hold.
    data_bytes: usize,
    /// Commands were left in the transport, since there is too much of either.
    held_back: bool,
    tally: Tally,
    timer: Pin<Box<Sleep>>,
    shutdown: LocalBoxFuture<'static, ()>,
    shutting_down: bool,
    read_closed: bool,
    /// The last turn left nothing in the socket, which wakes this task when there is more.
    is_drained: bool,
    /// When something was read last.
    read_at: Instant,
    /// What is read may have arrived this early, since another thread has held the connection. Until it is read empty.
    delayed_since: Option<Instant>,
    /// The host has closed the connection: what is still in it has been given up.
    is_deserted: bool,
    /// When a connection that is closing is given up.
    closing: Option<Instant>,
    /// Where the first command has sent the connection.
    moving: Option<Redirect>,
}

struct Queue {
    controller: Rc<Controller>,
    qid: u16,
    read_empty: ReadEmpty,
    /// What the last read was worth.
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
    let mut connection = Connection {
        transport,
        authorizer,
        source: Source::new(),
        registry,
        qpair: Commands::new(X::wire(), ticket.deadline()),
        ticket: Some(ticket),
        authentication: Authentication::new(peer),
        queue: None,
        running: RunningSet::new(),
        answer_bytes: 0,
        data_bytes: 0,
        held_back: false,
        tally: Tally::default(),
        timer: Box::pin(tokio::time::sleep(Duration::ZERO)),
        // An error says that the registry is gone, which is the same.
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
        // The connection comes from another thread, and the host may have given up while it was on its way.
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

    /// Gives the connection's ticket, if it has one, the data that the connection holds.
    #[inline]
    fn with_ticket<T>(&mut self, call: impl FnOnce(&mut Ticket, Usage) -> T) -> Option<T> {
        let unsent = self.unsent_bytes();
        let ticket = self.ticket.as_mut()?;
        let usage = Usage {
            active: unsent + self.answer_bytes + self.data_bytes,
            incomplete: self.qpair.incomplete_bytes(),
            unparsed: self.transport.unparsed_bytes(),
        };
        Some(call(ticket, usage))
    }

    #[inline]
    fn unsent_bytes(&self) -> usize {
        self.qpair.wire.queued_bytes() + self.transport.unsent_bytes()
    }

    /// Ready when the connection is over and everything that could be written has been.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.ticket.as_ref().is_some_and(|ticket| ticket.is_evicted(cx)) {
            // Closes the socket without lingering.
            self.read_closed = true;
            return Poll::Ready(Ok(()));
        }
        self.shutting_down = self.shutting_down || self.shutdown.as_mut().poll(cx).is_ready();
        for _ in 0..TURNS_MAX {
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
                // A host that takes no bytes may not keep the end of its connection, and its next Connect, waiting.
                let now = Instant::now();
                if self.closing.is_none() {
                    self.closing = Some(now + LINGER);
                    // Once more around, so that the timer knows.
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
            // Whatever an I/O queue still waits for, once it has been read empty, wakes it: another turn would
            // find nothing.
            if !progress || (is_io_queue && self.is_drained && !self.qpair.is_closing()) {
                if self.looks_itself() {
                    // After the next look at the event queue.
                    let _ = pin!(yield_now()).poll(cx);
                }
                return Poll::Pending;
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Whether this is an admin queue whose I/O queues have not ended: they would end with it, unanswered.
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
        // What ends a connection does not matter any more to one that ends.
        let deadline = match self.closing {
            Some(_) => self.closing,
            None => [self.qpair.poll_timeout(), keep_alive]
                .into_iter()
                .flatten()
                .min(),
        };
        let Some(deadline) = deadline else { return false };
        // A deadline that moves away, as the keep-alive's does with every PDU, is followed only in large steps.
        let armed = self.timer.deadline().into_std();
        if deadline < armed {
            self.timer.as_mut().reset(deadline.into());
        } else if deadline - armed > TIMER_LAG_MAX && !self.timer.is_elapsed() {
            // After `reset` to a later time, tokio would still wake the thread at the former one.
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
            // Whatever lies in the socket: see `silence`.
            controller.handle_timeout(now);
            self.qpair.handle_close();
        }
        true
    }

    fn poll_read(&mut self, cx: &mut Context<'_>) -> io::Result<bool> {
        let mut progress = false;
        self.is_drained = false;
        for _ in 0..READS_PER_TURN {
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
                Poll::Pending if !progress && self.looks_itself() && self.transport.try_receive()? => {
                    Received::Traffic
                }
                Poll::Pending => {
                    self.is_drained = true;
                    self.transport.rest();
                    self.delayed_since
                        .take_if(|_| self.transport.is_drained(cx, &mut self.qpair));
                    if let Some(queue) = &mut self.queue {
                        let read_empty = queue.controller.read_empty();
                        // Something may have come since the last look at the event queue.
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
                    note_answer();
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
            // What comes together is answered together, and looks would take it apart.
            if self.take_requests(now) == 1 && self.transport.unparsed_bytes() == 0 {
                self.source.note_activity();
            } else {
                note_activity();
            }
        }
        Ok(progress)
    }

    /// Whether this connection looks at its socket without being told that there is something: nothing else is done on this
    /// thread, and nothing else is to be done for this host.
    fn looks_itself(&mut self) -> bool {
        self.source.is_alone()
            && !self.transport.may_move()
            && self.running.is_empty()
            && self.qpair.wire.queued_bytes() == 0
    }

    /// Whether there are as many answers as there may be, ready or not, or the peer has used up its share.
    fn is_full(&mut self) -> bool {
        self.unsent_bytes() > TRANSMIT_BYTES_MAX
            || self.answer_bytes > ANSWER_BYTES_MAX
            || self.with_ticket(Ticket::must_wait) == Some(true)
    }

    /// Goes on with commands that were received earlier, and have waited for room or for their data. Their host may have
    /// given them up meanwhile.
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

    /// Takes note of a read, and of what it is worth.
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

    /// A host that has closed the connection behind its commands has given them up, and may be repeating them.
    fn is_closed_by_host(&mut self, now: Instant, cx: &mut Context<'_>) -> bool {
        let may_have_paused = now.saturating_duration_since(self.read_at) > PAUSE;
        self.is_deserted = self.is_deserted || self.transport.is_closed_by_peer(cx, may_have_paused);
        self.read_at = now;
        self.is_deserted
    }

    /// Hands all that was received to the queue pair and starts what comes of it: so many commands.
    fn take_requests(&mut self, now: Instant) -> usize {
        let _batch = Batch::begin(now);
        let started = self.start_all(now);
        self.tally.count(now);
        started
    }

    fn start_all(&mut self, now: Instant) -> usize {
        let mut started = 0;
        loop {
            // Capsules are short, and what they ask for is not: one read may hold thousands of them.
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
        // The longest are reads that wait for drives to come back. Their host would wait for them with everything else.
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
                // A controller that was made for a host that did not wait for it.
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
