//! One connection: a [`HostQueue`] with its byte stream.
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
use weft_block::polling::{note_answer, serves_one};
use weft_block::reply::{self, Reply};
use weft_block::stream::{ByteStream as _, Stream};
use weft_proto::tcp::Slices;

use crate::qpair::{CloseReason, Command, CommandError, Completion, HostQueue, QueueOptions};

/// How a command ended.
pub(crate) type Outcome = Result<Completion, CommandError>;

/// The future of a command.
pub(crate) type Answer = reply::Answer<Outcome>;

/// Reads of the socket in one turn of the task, so that other tasks get theirs. A guess.
const READS_PER_TURN: usize = 8;

/// A live connection, shared by whoever submits commands on it and by its task.
pub(crate) struct Connection {
    queue: RefCell<HostQueue<Reply<Outcome>>>,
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
        let connection = Rc::new(Self {
            queue: RefCell::new(HostQueue::new(options)),
            waker: Cell::new(None),
            is_urgent: Cell::new(false),
            closed: watch::Sender::new(None),
        });
        tokio::task::spawn_local(drive(connection.clone(), stream));
        connection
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
        queue.submit(command, reply, now);
        if queue.closed().is_some() {
            deliver(&mut queue);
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
        queue.submit_pair([(first, one), (second, other)], Instant::now());
        deliver(&mut queue);
        drop(queue);
        self.wake();
        [first_answer, second_answer]
    }

    /// Ends the connection. Commands without an answer are lost.
    pub(crate) fn close(&self, reason: CloseReason) {
        let mut queue = self.queue.borrow_mut();
        queue.handle_closed(reason);
        deliver(&mut queue);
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
        self.queue.borrow().answered()
    }

    fn wake(&self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    /// Moves whatever can be moved now. Ready when the connection has ended.
    fn turn(&self, cx: &mut Context<'_>, socket: &mut Socket) -> Poll<()> {
        let queue = &mut *self.queue.borrow_mut();
        self.waker.set(Some(cx.waker().clone()));
        // What was submitted goes out before anything else is done.
        socket.write(cx, queue);
        let more = socket.read(cx, queue);
        socket.write(cx, queue);
        if queue.closed().is_none() {
            socket.check_timeout(cx, queue);
        }
        deliver(queue);
        if let Some(reason) = queue.closed() {
            self.waker.take();
            self.closed.send_replace(Some(reason));
            return Poll::Ready(());
        }
        if more {
            cx.waker().wake_by_ref();
        }
        // Probably the one host of this thread waits for just this answer.
        socket.look_is_due = self.is_urgent.get() && queue.outstanding() == 1 && serves_one();
        if socket.look_is_due {
            // After the next look at the event queue.
            let _ = pin!(yield_now()).poll(cx);
        }
        Poll::Pending
    }
}

/// Hands out what is finished. Wakers only schedule, so nobody comes back to the queue from here.
fn deliver(queue: &mut HostQueue<Reply<Outcome>>) {
    while let Some((reply, outcome)) = queue.poll_completion() {
        reply.complete(outcome);
    }
}

async fn drive(connection: Rc<Connection>, stream: Stream) {
    let mut socket = Socket {
        stream,
        timer: Box::pin(tokio::time::sleep(std::time::Duration::ZERO)),
        timer_armed: false,
        look_is_due: false,
    };
    poll_fn(|cx| connection.turn(cx, &mut socket)).await;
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

/// The stream and the timer of the task that drives it.
struct Socket {
    stream: Stream,
    timer: Pin<Box<Sleep>>,
    timer_armed: bool,
    /// The next read does not wait for the event queue to say that there is something.
    look_is_due: bool,
}

impl Socket {
    /// Writes until there is nothing left or the socket is full. After the end, what is left (a TermReq) is
    /// offered once.
    fn write(&mut self, cx: &mut Context<'_>, queue: &mut HostQueue<Reply<Outcome>>) {
        while !queue.transmit().is_empty() {
            let written = {
                let mut slices = Slices::new();
                queue.transmit().fill(&mut slices);
                self.stream.poll_send(cx, &slices)
            };
            match written {
                Poll::Ready(Ok(bytes)) => queue.handle_written(bytes),
                Poll::Ready(Err(error)) => {
                    queue.handle_closed(CloseReason::Socket(error.kind()));
                    return;
                }
                Poll::Pending => return,
            }
        }
        if queue.closed().is_none()
            && let Poll::Ready(Err(error)) = self.stream.poll_flush(cx)
        {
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

    /// Receives what has come; `false` at the end of the stream. A buffer is taken only where there is something.
    fn poll_receive(
        &mut self,
        cx: &mut Context<'_>,
        queue: &mut HostQueue<Reply<Outcome>>,
    ) -> Poll<io::Result<bool>> {
        if self.stream.poll_receive_ready(cx)?.is_ready() {
            let received = self.stream.poll_receive(cx, queue.socket_buffer());
            return received.map_ok(|bytes| bytes > 0);
        }
        if std::mem::take(&mut self.look_is_due) && self.stream.try_receive(queue.socket_buffer(), 1)? {
            return Poll::Ready(Ok(true));
        }
        Poll::Pending
    }

    /// The timer is armed while commands are in flight and looks again when it fires, rather than being moved
    /// for every command; an idle connection has none.
    fn check_timeout(&mut self, cx: &mut Context<'_>, queue: &mut HostQueue<Reply<Outcome>>) {
        loop {
            if !self.timer_armed {
                if queue.outstanding() == 0 {
                    return;
                }
                let Some(deadline) = queue.poll_timeout() else {
                    return;
                };
                self.timer.as_mut().reset(deadline.into());
                self.timer_armed = true;
            }
            if self.timer.as_mut().poll(cx).is_pending() {
                return;
            }
            self.timer_armed = false;
            queue.handle_timeout(Instant::now());
            if queue.closed().is_some() {
                return;
            }
        }
    }
}
