//! One connection: a queue pair with its byte stream or its RDMA endpoint.
//!
//! One task drives both directions. Commands that are submitted in one turn of the runtime leave with one vectored
//! write, and everything that a read of the socket brought is parsed before anybody is woken. The task ends with the
//! connection; there is no other owner of the socket.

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
use weft_block::polling::{note_answer, serves_one};
use weft_block::reply::{self, Reply};
use weft_block::stream::{ByteStream as _, LendingStream, Stream, send_queue};

use crate::qpair::commands::Commands;
use crate::qpair::rdma::RdmaWire;
use crate::qpair::{CloseReason, Command, CommandError, Completion, HostQueue, QueueOptions};

/// How a command ended.
pub(crate) type Outcome = Result<Completion, CommandError>;

/// The future of a command.
pub(crate) type Answer = reply::Answer<Outcome>;

/// Reads of the socket in one turn of the task, so that other tasks get theirs. A guess.
const READS_PER_TURN: usize = 8;

#[expect(
    clippy::large_enum_variant,
    reason = "a connection is on the heap, and TCP saves a pointer"
)]
enum Queue {
    Tcp(HostQueue<Reply<Outcome>>),
    Rdma(Box<Commands<Reply<Outcome>, RdmaWire>>),
}

/// Evaluates `$body` with the commands of a [`Queue`], whichever its transport is.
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

    /// Hands out what is finished. Wakers only schedule, so nobody comes back to the queue from here.
    fn deliver(&mut self) {
        with_commands!(self, |commands| {
            while let Some((reply, outcome)) = commands.poll_completion() {
                reply.complete(outcome);
            }
        });
    }
}

/// A live connection, shared by whoever submits commands on it and by its task.
pub(crate) struct Connection {
    queue: RefCell<Queue>,
    /// Of the driving task, while it waits.
    waker: Cell<Option<Waker>>,
    /// [`Command::is_urgent`] of the last command.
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
    /// Drives `stream` until it ends. Commands may be submitted at once; they leave after the ICResp.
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

    /// Starts a command. On a connection that has ended it answers at once, as not sent.
    pub(crate) fn submit(&self, command: Command) -> Answer {
        self.submit_at(command, Instant::now())
    }

    /// The same for a caller who knows the time.
    pub(crate) fn submit_at(&self, command: Command, now: Instant) -> Answer {
        let (reply, answer) = reply::channel(Err(CommandError::Lost));
        let mut queue = self.queue.borrow_mut();
        self.is_urgent.set(command.is_urgent);
        with_commands!(&mut *queue, |commands| commands.submit(command, reply, now));
        if queue.closed().is_some() {
            queue.deliver();
        } else {
            drop(queue);
            self.wake();
        }
        answer
    }

    /// Starts a fused pair.
    pub(crate) fn submit_pair(&self, first: Command, second: Command) -> [Answer; 2] {
        let [(one, first_answer), (other, second_answer)] =
            [(); 2].map(|()| reply::channel(Err(CommandError::Lost)));
        let mut queue = self.queue.borrow_mut();
        let pair = [(first, one), (second, other)];
        with_commands!(&mut *queue, |commands| commands.submit_pair(pair, Instant::now()));
        queue.deliver();
        drop(queue);
        self.wake();
        [first_answer, second_answer]
    }

    /// Ends the connection. Commands without an answer are lost.
    pub(crate) fn close(&self, reason: CloseReason) {
        let mut queue = self.queue.borrow_mut();
        with_commands!(&mut *queue, |commands| commands.handle_closed(reason));
        queue.deliver();
        drop(queue);
        self.wake();
    }

    /// Why it ended, once it has.
    pub(crate) fn watch_closed(&self) -> watch::Receiver<Option<CloseReason>> {
        self.closed.subscribe()
    }

    /// Why it ended, if it has.
    pub(crate) fn closed(&self) -> Option<CloseReason> {
        self.queue.borrow().closed()
    }

    /// Commands without an answer.
    pub(crate) fn outstanding(&self) -> usize {
        self.queue.borrow().outstanding()
    }

    /// When the youngest of the commands was started that have been answered.
    pub(crate) fn answered(&self) -> Option<Instant> {
        with_commands!(&*self.queue.borrow(), |commands| commands.answered())
    }

    fn wake(&self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    /// Ends a turn of the task, in which the transport has moved what it could. Ready when the connection has ended.
    fn end_turn(&self, cx: &mut Context<'_>, timer: &mut Timer, has_more: bool) -> Poll<()> {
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
    let turn = |cx: &mut Context<'_>| {
        let mut has_more = false;
        if let Queue::Rdma(commands) = &mut *connection.queue.borrow_mut() {
            let rounds = (0..READS_PER_TURN).take_while(|_| commands.exchange(cx)).count();
            if rounds > 0 {
                note_answer();
            }
            has_more = rounds == READS_PER_TURN;
        }
        connection.end_turn(cx, &mut timer, has_more)
    };
    poll_fn(turn).await;
}

async fn drive(connection: Rc<Connection>, stream: Stream) {
    let mut socket = Socket {
        stream: LendingStream::new(stream, Kind::Initiator),
        look_is_due: false,
    };
    socket.stream.allow_lending();
    let mut timer = Timer::new();
    let turn = |cx: &mut Context<'_>| {
        let mut has_more = false;
        if let Queue::Tcp(queue) = &mut *connection.queue.borrow_mut() {
            // What was submitted goes out before anything else is done.
            socket.write(cx, queue);
            has_more = socket.read(cx, queue);
            socket.write(cx, queue);
            if queue.closed().is_none() {
                queue.0.wire.hand_over(cx, &mut socket.stream);
            }
            // Probably the one host of this thread waits for just this answer.
            socket.look_is_due = connection.is_urgent.get() && queue.outstanding() == 1 && serves_one();
        }
        if socket.look_is_due {
            // After the next look at the event queue.
            let _ = pin!(yield_now()).poll(cx);
        }
        connection.end_turn(cx, &mut timer, has_more)
    };
    poll_fn(turn).await;
    let is_orderly = matches!(
        connection.closed(),
        // Nobody waits for anything, or a TermReq is on its way to the controller.
        Some(CloseReason::Disconnected | CloseReason::Protocol(_))
    );
    if !is_orderly {
        // Its commands may be sent again elsewhere: no layer may go on delivering them.
        socket.stream.abort();
    }
}

/// The stream of the task that drives it.
struct Socket {
    stream: LendingStream,
    /// The next read does not wait for the event queue to say that there is something.
    look_is_due: bool,
}

impl Socket {
    /// Writes until there is nothing left or the socket is full. After the end, what is left (a TermReq) is
    /// offered once.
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

    /// Reads and parses what has come. Answers whether there may be more.
    fn read(&mut self, cx: &mut Context<'_>, queue: &mut HostQueue<Reply<Outcome>>) -> bool {
        for _ in 0..READS_PER_TURN {
            if queue.closed().is_some() {
                return false;
            }
            match self.poll_receive(cx, queue) {
                Poll::Ready(Ok(false)) => queue.handle_closed(CloseReason::PeerClosed),
                Poll::Ready(Ok(true)) => {
                    note_answer();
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

    /// Receives what has come; `false` at the end of the stream.
    fn poll_receive(
        &mut self,
        cx: &mut Context<'_>,
        queue: &mut HostQueue<Reply<Outcome>>,
    ) -> Poll<io::Result<bool>> {
        if let Poll::Ready(bytes) = queue.0.wire.poll_receive(cx, &mut self.stream)? {
            return Poll::Ready(Ok(bytes > 0));
        }
        if std::mem::take(&mut self.look_is_due)
            && let Some(stream) = self.stream.idle()
            && stream.try_receive(queue.socket_buffer(), 1)?
        {
            return Poll::Ready(Ok(true));
        }
        Poll::Pending
    }
}

/// Ends a connection whose command has expired. It is armed while commands are in flight and looks again when it fires,
/// rather than being moved for every command; an idle connection has none.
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
