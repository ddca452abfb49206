//! One connection: a queue pair with its byte stream or its RDMA endpoint.
//!
//! One task drives both directions. Commands that are submitted in one event-loop iteration are sent with one vectored
//! write, and all bytes that a read of the socket returns are parsed before any caller is woken. The task is the only owner
//! of the socket, and ends with the connection.

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use tokio::sync::watch;
use tokio::task::yield_now;
use tokio::time::Sleep;
use weft_block::jobs::Kind;
use weft_block::polling::{note_reply, serves_one};
use weft_block::reply::{self, Reply};
use weft_block::stream::{ByteStream as _, LendingStream, Stream, send_queue};

use crate::qpair::commands::Commands;
use crate::qpair::rdma::RdmaWire;
use crate::qpair::{CloseReason, Command, CommandError, Completion, HostQueue, QueueOptions};

/// The completion of a command, or the reason why the command got no completion.
pub(crate) type Outcome = Result<Completion, CommandError>;

/// The future of a command's outcome.
pub(crate) type PendingCompletion = reply::Receiver<Outcome>;

/// Most reads of the socket in one poll of the task, so that other tasks get to run. A guess.
const READS_PER_ITERATION: usize = 8;

#[expect(
    clippy::large_enum_variant,
    reason = "a connection is on the heap, and TCP saves a pointer"
)]
enum Queue {
    Tcp(HostQueue<Reply<Outcome>>),
    Rdma(Box<Commands<Reply<Outcome>, RdmaWire>>),
}

/// Evaluates `$body` with the commands of a [`Queue`], for either transport.
macro_rules! with_commands {
    ($queue:expr, |$commands:ident| $body:expr) => {
        match $queue {
            Queue::Tcp(HostQueue($commands)) => $body,
            Queue::Rdma($commands) => $body,
        }
    };
}

impl Queue {
    fn closed(&self) -> Option<CloseReason> {
        with_commands!(self, |commands| commands.closed())
    }

    fn outstanding(&self) -> usize {
        with_commands!(self, |commands| commands.outstanding())
    }

    /// Delivers the outcomes of finished commands. Wakers only schedule tasks, so no caller re-enters the queue from here.
    fn deliver(&mut self) {
        with_commands!(self, |commands| {
            while let Some((reply, outcome)) = commands.poll_completion() {
                reply.complete(outcome);
            }
        });
    }
}

/// A connection, shared by the callers that submit commands and by the task that drives it.
pub(crate) struct Connection {
    queue: RefCell<Queue>,
    /// The waker of the driving task, while that task waits.
    waker: Cell<Option<Waker>>,
    /// [`Command::is_urgent`] of the last command that was submitted.
    is_urgent: Cell<bool>,
    closed: watch::Sender<Option<CloseReason>>,
}

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connection")
            .field("closed", &self.closed())
            .field("outstanding", &self.outstanding())
            .finish_non_exhaustive()
    }
}

impl Connection {
    /// Spawns the task that drives `stream` until it ends. Commands may be submitted at once, and are sent after the ICResp.
    pub(crate) fn spawn(stream: Stream, options: QueueOptions) -> Rc<Self> {
        let connection = Self::new(Queue::Tcp(HostQueue::new(options)));
        tokio::task::spawn_local(drive(connection.clone(), stream));
        connection
    }

    /// Drives an established RDMA connection until it ends.
    pub(crate) fn spawn_rdma(wire: RdmaWire, options: QueueOptions) -> Rc<Self> {
        let connection = Self::new(Queue::Rdma(Box::new(Commands::new(wire, &options))));
        tokio::task::spawn_local(drive_rdma(connection.clone()));
        connection
    }

    fn new(queue: Queue) -> Rc<Self> {
        Rc::new(Self {
            queue: RefCell::new(queue),
            waker: Cell::new(None),
            is_urgent: Cell::new(false),
            closed: watch::Sender::new(None),
        })
    }

    /// Submits a command. If the connection has ended, the command fails at once as not sent.
    pub(crate) fn submit(&self, command: Command) -> PendingCompletion {
        self.submit_at(command, Instant::now())
    }

    /// Like `submit`, for a caller that already has the current time.
    pub(crate) fn submit_at(&self, command: Command, now: Instant) -> PendingCompletion {
        let (reply, pending) = reply::channel(Err(CommandError::Lost));
        let mut queue = self.queue.borrow_mut();
        self.is_urgent.set(command.is_urgent);
        with_commands!(&mut *queue, |commands| commands.submit(command, reply, now));
        if queue.closed().is_some() {
            queue.deliver();
        } else {
            drop(queue);
            self.wake();
        }
        pending
    }

    /// Submits a fused pair.
    pub(crate) fn submit_pair(&self, first: Command, second: Command) -> [PendingCompletion; 2] {
        let [(one, first_completion), (other, second_completion)] =
            [(); 2].map(|()| reply::channel(Err(CommandError::Lost)));
        let mut queue = self.queue.borrow_mut();
        let pair = [(first, one), (second, other)];
        with_commands!(&mut *queue, |commands| commands.submit_pair(pair, Instant::now()));
        queue.deliver();
        drop(queue);
        self.wake();
        [first_completion, second_completion]
    }

    /// Ends the connection. Commands that have not completed fail.
    pub(crate) fn close(&self, reason: CloseReason) {
        let mut queue = self.queue.borrow_mut();
        with_commands!(&mut *queue, |commands| commands.handle_closed(reason));
        queue.deliver();
        drop(queue);
        self.wake();
    }

    /// Returns a receiver that gets the reason when the connection ends.
    pub(crate) fn watch_closed(&self) -> watch::Receiver<Option<CloseReason>> {
        self.closed.subscribe()
    }

    /// Returns why the connection ended, or `None` while it is open.
    pub(crate) fn closed(&self) -> Option<CloseReason> {
        self.queue.borrow().closed()
    }

    /// Returns the number of commands that have not completed.
    pub(crate) fn outstanding(&self) -> usize {
        self.queue.borrow().outstanding()
    }

    /// Returns when the newest of the completed commands was submitted.
    pub(crate) fn last_completed(&self) -> Option<Instant> {
        with_commands!(&*self.queue.borrow(), |commands| commands.last_completed())
    }

    fn wake(&self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    /// Finishes one poll of the task, after the transport has sent and received what it could: checks the timer and delivers
    /// outcomes. Ready when the connection has ended.
    fn end_iteration(&self, cx: &mut Context<'_>, timer: &mut Timer, has_more: bool) -> Poll<()> {
        let queue = &mut *self.queue.borrow_mut();
        if queue.closed().is_none() {
            timer.check(cx, queue);
        }
        queue.deliver();
        if let Some(reason) = queue.closed() {
            self.waker.take();
            self.closed.send_replace(Some(reason));
            return Poll::Ready(());
        }
        self.waker.set(Some(cx.waker().clone()));
        if has_more {
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }
}

async fn drive_rdma(connection: Rc<Connection>) {
    let mut timer = Timer::new();
    let iteration = |cx: &mut Context<'_>| {
        let mut has_more = false;
        if let Queue::Rdma(commands) = &mut *connection.queue.borrow_mut() {
            let rounds = (0..READS_PER_ITERATION)
                .take_while(|_| commands.exchange(cx))
                .count();
            if rounds > 0 {
                note_reply();
            }
            has_more = rounds == READS_PER_ITERATION;
        }
        connection.end_iteration(cx, &mut timer, has_more)
    };
    poll_fn(iteration).await;
}

async fn drive(connection: Rc<Connection>, stream: Stream) {
    let mut socket = Socket {
        stream: LendingStream::new(stream, Kind::Initiator),
        poll_is_due: false,
    };
    socket.stream.allow_lending();
    let mut timer = Timer::new();
    let iteration = |cx: &mut Context<'_>| {
        let mut has_more = false;
        if let Queue::Tcp(queue) = &mut *connection.queue.borrow_mut() {
            // Send the submitted commands first.
            socket.write(cx, queue);
            has_more = socket.read(cx, queue);
            socket.write(cx, queue);
            if queue.closed().is_none() {
                queue.0.wire.hand_over(cx, &mut socket.stream);
            }
            // The only host that this thread serves is probably waiting for exactly this completion, so busy-poll for it.
            socket.poll_is_due = connection.is_urgent.get() && queue.outstanding() == 1 && serves_one();
        }
        if socket.poll_is_due {
            // Has this task polled again after the next poll of the event queue.
            let _ = pin!(yield_now()).poll(cx);
        }
        connection.end_iteration(cx, &mut timer, has_more)
    };
    poll_fn(iteration).await;
    let is_orderly = matches!(
        connection.closed(),
        // No caller waits for a command, or a TermReq is on its way to the controller.
        Some(CloseReason::Disconnected | CloseReason::Protocol(_))
    );
    if !is_orderly {
        // The connection's commands may be retried on another path, so no layer may go on delivering them.
        socket.stream.abort();
    }
}

/// The byte stream of a connection, owned by the driving task.
struct Socket {
    stream: LendingStream,
    /// The next read tries the socket without waiting for the event queue to report it as readable.
    poll_is_due: bool,
}

impl Socket {
    /// Writes until the transmit queue is empty or the socket is full. After the connection has ended, makes one attempt to
    /// send the remaining bytes (a TermReq).
    fn write(&mut self, cx: &mut Context<'_>, queue: &mut HostQueue<Reply<Outcome>>) {
        let is_open = queue.closed().is_none();
        self.stream.note_outstanding(queue.outstanding());
        let sent = queue.0.wire.send_with(|transmit| {
            if is_open {
                return self.stream.poll_send(cx, transmit);
            }
            let stream = self.stream.idle();
            stream.map_or(Poll::Pending, |stream| send_queue(stream, cx, transmit))
        });
        if let Poll::Ready(Err(error)) = sent {
            queue.handle_closed(CloseReason::Socket(error.kind()));
        }
    }

    /// Reads and parses the bytes that have arrived. Returns whether the socket may have more.
    fn read(&mut self, cx: &mut Context<'_>, queue: &mut HostQueue<Reply<Outcome>>) -> bool {
        for _ in 0..READS_PER_ITERATION {
            if queue.closed().is_some() {
                return false;
            }
            match self.poll_receive(cx, queue) {
                Poll::Ready(Ok(false)) => queue.handle_closed(CloseReason::PeerClosed),
                Poll::Ready(Ok(true)) => {
                    note_reply();
                    queue.handle_received(Instant::now());
                }
                Poll::Ready(Err(error)) => queue.handle_closed(CloseReason::Socket(error.kind())),
                Poll::Pending => {
                    queue.handle_silence();
                    return false;
                }
            }
        }
        true
    }

    /// Receives the bytes that have arrived. Returns `false` at the end of the stream.
    fn poll_receive(
        &mut self,
        cx: &mut Context<'_>,
        queue: &mut HostQueue<Reply<Outcome>>,
    ) -> Poll<io::Result<bool>> {
        if let Poll::Ready(bytes) = queue.0.wire.poll_receive(cx, &mut self.stream)? {
            return Poll::Ready(Ok(bytes > 0));
        }
        if std::mem::take(&mut self.poll_is_due)
            && let Some(stream) = self.stream.idle()
            && stream.try_receive(queue.socket_buffer(), 1)?
        {
            return Poll::Ready(Ok(true));
        }
        Poll::Pending
    }
}

/// Ends a connection when a command times out.
///
/// The timer is not reset for every command: it is armed while commands are in flight, and checks their deadlines when it
/// fires. The timer of an idle connection is not armed again.
struct Timer {
    sleep: Pin<Box<Sleep>>,
    is_armed: bool,
}

impl Timer {
    fn new() -> Self {
        Self {
            sleep: Box::pin(tokio::time::sleep(std::time::Duration::ZERO)),
            is_armed: false,
        }
    }

    fn check(&mut self, cx: &mut Context<'_>, queue: &mut Queue) {
        loop {
            if !self.is_armed {
                if queue.outstanding() == 0 {
                    return;
                }
                let Some(deadline) = with_commands!(&*queue, |commands| commands.poll_timeout()) else {
                    return;
                };
                self.sleep.as_mut().reset(deadline.into());
                self.is_armed = true;
            }
            if self.sleep.as_mut().poll(cx).is_pending() {
                return;
            }
            self.is_armed = false;
            with_commands!(&mut *queue, |commands| commands.handle_timeout(Instant::now()));
            if queue.closed().is_some() {
                return;
            }
        }
    }
}
