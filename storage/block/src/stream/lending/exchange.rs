//! The job of a [`super::LendingStream`]: one send and one receive, neither of which waits.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::pin;
use std::task::{Context, Poll, Waker, ready};

use tokio::task::coop::unconstrained;
use weft_proto::tcp::{TakenBuffer, TransmitQueue};

use crate::jobs::{Job, Loan, lend};
use crate::stream::{ByteStream as _, Portable, Stream};

/// Most slices of one vectored write that Linux takes.
const SLICES_MAX: usize = 1024;

/// What the job borrows, and its results.
pub(super) struct Exchange {
    stream: Stream,
    transmit: Option<TransmitQueue>,
    buffer: Option<TakenBuffer>,
    sent: usize,
    send_error: Option<io::Error>,
    received: Poll<io::Result<usize>>,
}

/// A framer's buffer, with what a receive has appended to it.
pub(super) struct Reception {
    pub(super) buffer: TakenBuffer,
    pub(super) result: Poll<io::Result<usize>>,
}

/// What is left of an [`Exchange`] whose job has run.
pub(super) struct Outcome {
    pub(super) stream: Stream,
    pub(super) unsent: Option<TransmitQueue>,
    pub(super) send_error: Option<io::Error>,
    pub(super) reception: Option<Reception>,
}

impl Exchange {
    /// `stream` is [`Portable`].
    pub(super) fn new(stream: Stream, transmit: Option<TransmitQueue>, buffer: Option<TakenBuffer>) -> Self {
        Self {
            stream,
            transmit,
            buffer,
            sent: 0,
            send_error: None,
            received: Poll::Pending,
        }
    }

    /// `waker` is that of the stream's task, which a call that is pending leaves with the event queue.
    pub(super) fn lend(self, waker: Waker) -> (Job, Loan<Self>) {
        lend(self, |this| {
            let Self {
                stream,
                transmit,
                buffer,
                sent,
                send_error,
                received,
            } = this;
            let stream = stream.as_portable().expect("only a portable stream is lent");
            let mut slices = Vec::from_iter(transmit.iter().flat_map(TransmitQueue::slices));
            let mut spare = buffer.as_mut().map(|buffer| buffer.bytes.spare());
            Box::new(move || {
                let calls = poll_fn(|cx| {
                    if let Poll::Ready(result) = send(stream, cx, &mut slices, sent) {
                        *send_error = result.err();
                    }
                    if let Some(spare) = &mut spare {
                        *received = stream.poll_receive_into(cx, spare);
                    }
                    Poll::Ready(())
                });
                // The budget is that of another task.
                let _ = pin!(unconstrained(calls)).poll(&mut Context::from_waker(&waker));
            })
        })
    }

    pub(super) fn finish(mut self) -> Outcome {
        if let Some(transmit) = &mut self.transmit {
            transmit.advance(self.sent);
        }
        if let Some(buffer) = &mut self.buffer
            && let Poll::Ready(Ok(bytes)) = self.received
        {
            buffer.bytes.filled(bytes);
        }
        Outcome {
            stream: self.stream,
            unsent: self.transmit,
            send_error: self.send_error,
            reception: self.buffer.map(|buffer| Reception {
                buffer,
                result: self.received,
            }),
        }
    }
}

/// Writes `slices` until the stream is full, and counts their bytes in `sent`.
fn send(
    stream: &mut dyn Portable,
    cx: &mut Context<'_>,
    mut slices: &mut [IoSlice<'_>],
    sent: &mut usize,
) -> Poll<io::Result<()>> {
    while !slices.is_empty() {
        let written = ready!(stream.poll_send(cx, &slices[..slices.len().min(SLICES_MAX)]))?;
        *sent += written;
        IoSlice::advance_slices(&mut slices, written);
    }
    stream.poll_flush(cx)
}
