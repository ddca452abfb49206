//! A [`Stream`] whose sends and receives may run as a [job](crate::jobs) on another thread.
//!
//! A turn of its task calls [`LendingStream::poll_receive`] and [`LendingStream::poll_send`], which either do their work or
//! leave it for [`LendingStream::hand_over`] at the end of the turn. That lends the whole stream, its TLS included.
//!
//! The job may be paused at any instruction, so this thread keeps a descriptor of the socket. With it, it sees the peer's
//! close, and ends the connection so that the job can send nothing more.

mod exchange;

use std::io;
use std::os::fd::OwnedFd;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use rustix::net::{Shutdown, connect_unspec, shutdown};
use weft_proto::tcp::{Direction, Framer, Slices, TransmitQueue};

use super::{ByteStream as _, Stream, has_hung_up};
use crate::jobs::{self, Kind, Loan};
use exchange::{Exchange, Reception};

/// A send or a receive of this many bytes takes much longer than handing it over. A guess.
const LARGE_BYTES: usize = 16 << 10;

/// So does any send, but one of fewer PDUs may be all that a host waits for, or a Keep Alive.
const LARGE_PDUS: usize = 4;

/// With this many commands outstanding it is neither.
const DEEP_COMMANDS: usize = 8;

/// A job receives once, where a turn would several times. So it gets this many times the room.
const JOB_RECEIVES: usize = 3;

/// After a job that took this long, the stream stays on its thread for [`REST`]. So the delays of a queue do not add up.
const SLOW: Duration = Duration::from_millis(10);
const REST: Duration = Duration::from_secs(1);

/// Writes as much of `queue` as `stream` takes. Ready when that was all.
///
/// # Errors
/// The stream is broken.
#[inline]
pub fn send_queue(
    stream: &mut Stream,
    cx: &mut Context<'_>,
    queue: &mut TransmitQueue,
) -> Poll<io::Result<()>> {
    while !queue.is_empty() {
        let written = {
            let mut slices = Slices::new();
            queue.fill(&mut slices);
            ready!(stream.poll_send(cx, &slices))?
        };
        queue.advance(written);
    }
    Poll::Ready(Ok(()))
}

/// A stream that is lent to other threads while its own is saturated.
pub struct LendingStream {
    /// `None` while it is lent.
    stream: Option<Stream>,
    kind: Kind,
    may_lend: bool,
    /// The length of the last receives. It halves with each shorter one.
    recent_bytes: usize,
    /// Whether its queue has [`DEEP_COMMANDS`] outstanding.
    is_deep: bool,
    /// From the first job on.
    lending: Option<Box<Lending>>,
}

struct Lending {
    socket: OwnedFd,
    /// What this turn has left for the job.
    will_send: bool,
    will_receive: bool,
    /// With the time at which it was made.
    loan: Option<(Loan<Exchange>, Instant)>,
    lent_bytes: usize,
    /// What the last job could not send. It counts as sent.
    backlog: TransmitQueue,
    send_error: Option<io::Error>,
    /// What the last job has received, until it is asked for.
    reception: Option<Reception>,
    /// When a slow job was made, until it is asked for.
    delayed_since: Option<Instant>,
    rests_until: Option<Instant>,
}

impl LendingStream {
    /// Its jobs are of this kind. It is not lent before [`Self::allow_lending`].
    #[must_use]
    pub fn new(stream: Stream, kind: Kind) -> Self {
        Self {
            stream: Some(stream),
            kind,
            may_lend: false,
            recent_bytes: 0,
            is_deep: false,
            lending: None,
        }
    }

    /// Lets other threads borrow the stream from now on.
    pub fn allow_lending(&mut self) {
        self.may_lend = true;
    }

    /// Takes note of how many commands of its queue have no completion yet.
    #[inline]
    pub fn note_outstanding(&mut self, commands: usize) {
        self.is_deep = commands >= DEEP_COMMANDS;
    }

    /// Returns the stream, unless a job has it or has left something behind.
    #[inline]
    pub fn idle(&mut self) -> Option<&mut Stream> {
        let is_busy = |lending: &Lending| {
            lending.will_receive || lending.reception.is_some() || !lending.backlog.is_empty()
        };
        let is_idle = !self.lending.as_deref().is_some_and(is_busy);
        self.stream.as_mut().filter(|_| is_idle)
    }

    /// Returns the stream. If a job has it, the connection is reset.
    #[must_use]
    pub fn into_stream(mut self) -> Option<Stream> {
        self.stream.take()
    }

    /// Returns the bytes that were taken from the caller's queue, and that the stream may not have taken yet.
    #[inline]
    #[must_use]
    pub fn unsent_bytes(&self) -> usize {
        let unsent = |lending: &Lending| lending.lent_bytes + lending.backlog.len();
        self.lending.as_deref().map_or(0, unsent)
    }

    /// Returns when a slow job was made, once. What is received from now on may have waited since then.
    #[inline]
    pub fn take_delay(&mut self) -> Option<Instant> {
        self.lending.as_mut()?.delayed_since.take()
    }

    /// As [`super::ByteStream::is_drained`]. What a job has read and not returned counts as unread.
    pub fn is_drained(&mut self, cx: &mut Context<'_>) -> bool {
        let has_result = |lending: &Lending| lending.reception.is_some();
        !self.lending.as_deref().is_some_and(has_result)
            && self.stream.as_mut().is_some_and(|stream| stream.is_drained(cx))
    }

    /// As [`super::ByteStream::is_closed_by_peer`].
    #[inline]
    pub fn is_closed_by_peer(&mut self, cx: &mut Context<'_>, ask_kernel: bool) -> bool {
        match &mut self.stream {
            Some(stream) => stream.is_closed_by_peer(cx, ask_kernel),
            None => self
                .lending
                .as_ref()
                .is_none_or(|lending| has_hung_up(&lending.socket)),
        }
    }

    /// As [`super::ByteStream::is_exhausted`], or `false` while it is lent.
    #[inline]
    #[must_use]
    pub fn is_exhausted(&self) -> bool {
        self.stream.as_ref().is_some_and(Stream::is_exhausted)
    }

    /// Ends the connection, and discards whatever has not been delivered.
    pub fn abort(mut self) {
        self.stream.iter_mut().for_each(Stream::abort);
    }

    /// Appends what has come to the framer's [socket buffer](Framer::socket_buffer) for `bytes`, and returns how much: 0 at
    /// the end of the stream. The caller has taken every complete PDU from the framer.
    ///
    /// # Errors
    /// The stream is broken.
    #[inline]
    pub fn poll_receive<D: Direction>(
        &mut self,
        cx: &mut Context<'_>,
        framer: &mut Framer<D>,
        bytes: usize,
    ) -> Poll<io::Result<usize>> {
        let received = ready!(self.poll_receive_or_defer(cx, framer, bytes))?;
        self.recent_bytes = received.max(self.recent_bytes / 2);
        Poll::Ready(Ok(received))
    }

    #[inline]
    fn poll_receive_or_defer<D: Direction>(
        &mut self,
        cx: &mut Context<'_>,
        framer: &mut Framer<D>,
        bytes: usize,
    ) -> Poll<io::Result<usize>> {
        if let Some(lending) = &mut self.lending {
            ready!(lending.poll_return(cx, &mut self.stream));
            if let Some(Reception { buffer, result }) = lending.reception.take() {
                framer.restore_buffer(buffer);
                if result.is_ready() {
                    return result;
                }
            }
        }
        // A buffer is taken only where there is something.
        ready!(self.at_hand().poll_receive_ready(cx))?;
        let buffer = framer.socket_buffer(bytes);
        if let Some(lending) = self.lends(self.recent_bytes.min(buffer.spare().len()) >= LARGE_BYTES) {
            lending.will_receive = true;
            return Poll::Pending;
        }
        self.at_hand().poll_receive(cx, buffer)
    }

    /// Sends what it can of `queue`. Ready when all has left, and the stream is not lent.
    ///
    /// # Errors
    /// The stream is broken.
    #[inline]
    pub fn poll_send(&mut self, cx: &mut Context<'_>, queue: &mut TransmitQueue) -> Poll<io::Result<()>> {
        if let Some(lending) = &mut self.lending {
            lending.will_send = false;
            ready!(lending.poll_backlog(cx, &mut self.stream))?;
        }
        if !queue.is_empty()
            && let Some(lending) =
                self.lends(self.is_deep || queue.len() >= LARGE_BYTES || queue.pdus() >= LARGE_PDUS)
        {
            lending.will_send = true;
            return Poll::Pending;
        }
        ready!(send_queue(self.at_hand(), cx, queue))?;
        self.at_hand().poll_flush(cx)
    }

    /// Ends a turn: hands over what the other calls have left, and returns whether that was anything. All that is taken
    /// from `queue` counts as sent.
    #[inline]
    pub fn hand_over<D: Direction>(
        &mut self,
        cx: &mut Context<'_>,
        queue: &mut TransmitQueue,
        framer: &mut Framer<D>,
        bytes: usize,
    ) -> bool {
        let is_due = |lending: &&mut Lending| lending.will_send || lending.will_receive;
        let Some(lending) = self.lending.as_deref_mut().filter(is_due) else {
            return false;
        };
        let stream = self.stream.take().expect("only a stream at hand is to be lent");
        let transmit = std::mem::take(&mut lending.will_send)
            .then(|| std::mem::replace(queue, std::mem::take(&mut lending.backlog)));
        let buffer = std::mem::take(&mut lending.will_receive)
            .then(|| framer.take_socket_buffer(bytes * JOB_RECEIVES));
        lending.lent_bytes = transmit.as_ref().map_or(0, TransmitQueue::len);
        let (job, mut loan) = Exchange::new(stream, transmit, buffer).lend(cx.waker().clone());
        assert!(loan.poll_unpin(cx).is_pending(), "the job has not run");
        lending.loan = Some((loan, Instant::now()));
        jobs::hand_over(self.kind, job);
        true
    }

    #[inline]
    fn at_hand(&mut self) -> &mut Stream {
        self.stream.as_mut().expect("the last job has returned it")
    }

    /// Returns the state for a job, if the next call should be one.
    #[inline]
    fn lends(&mut self, is_large: bool) -> Option<&mut Lending> {
        if !(self.may_lend && jobs::hands_over(self.kind, is_large)) {
            return None;
        }
        if self.lending.is_none() {
            self.lending = Lending::of(self.at_hand());
            self.may_lend = self.lending.is_some();
        }
        let lending = self.lending.as_deref_mut()?;
        lending.rests_until.take_if(|until| Instant::now() >= *until);
        lending.rests_until.is_none().then_some(lending)
    }
}

impl Lending {
    /// `None` if the stream is bound to this thread, or no descriptor is left.
    #[cold]
    fn of(stream: &mut Stream) -> Option<Box<Self>> {
        Some(Box::new(Self {
            socket: stream.as_portable()?.descriptor().try_clone_to_owned().ok()?,
            will_send: false,
            will_receive: false,
            loan: None,
            lent_bytes: 0,
            backlog: TransmitQueue::new(),
            send_error: None,
            reception: None,
            delayed_since: None,
            rests_until: None,
        }))
    }

    /// Ready when no job has the stream, with whether one has just returned it.
    fn poll_return(&mut self, cx: &mut Context<'_>, stream: &mut Option<Stream>) -> Poll<bool> {
        let Some((loan, since)) = &mut self.loan else {
            return Poll::Ready(false);
        };
        let outcome = ready!(loan.poll_unpin(cx)).finish();
        let took = since.elapsed();
        if took >= SLOW {
            self.rests_until = Some(*since + took + REST);
            self.delayed_since.get_or_insert(*since);
        }
        self.loan = None;
        self.lent_bytes = 0;
        *stream = Some(outcome.stream);
        if let Some(unsent) = outcome.unsent {
            self.backlog = unsent;
        }
        self.send_error = self.send_error.take().or(outcome.send_error);
        self.reception = self.reception.take().or(outcome.reception);
        Poll::Ready(true)
    }

    /// Ready when the stream is at hand, and has taken all that jobs were given.
    fn poll_backlog(&mut self, cx: &mut Context<'_>, stream: &mut Option<Stream>) -> Poll<io::Result<()>> {
        if ready!(self.poll_return(cx, stream)) {
            // This turn has not received, nor asked to be woken for that.
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        if let Some(error) = self.send_error.take() {
            return Poll::Ready(Err(error));
        }
        let stream = stream.as_mut().expect("the last job has returned it");
        send_queue(stream, cx, &mut self.backlog)
    }
}

impl Drop for Lending {
    fn drop(&mut self) {
        if self.loan.take().is_some() {
            // A running job keeps the socket open. This resets the connection, empties its send queue, and fails the job's
            // calls. An error means that it has ended already.
            let _ = connect_unspec(&self.socket);
            let _ = shutdown(&self.socket, Shutdown::Both);
        }
    }
}

#[cfg(test)]
mod tests;
