//! A connection with its buffers: posted receives, and a ring from which sends are staged.
//!
//! Both are registered once. Data is copied between them and ordinary buffers, so nothing else is ever registered.

use std::collections::VecDeque;
use std::io;
use std::pin::pin;
use std::task::{Context, Poll};

use metrics::{Counter, counter};
use weft_block::polling::is_polling;
use weft_buffer::{AlignedBuf, Bytes};

use crate::endpoint::{Access, Completion, Endpoint, Operation, Span, Work};
use crate::metrics::WORK_REQUESTS;

/// Most work requests of one transfer: an RDMA Write and the Send behind it.
const TRANSFER_WORK_MAX: u32 = 2;

/// Transfers start on cache lines.
const ALIGNMENT: u32 = 64;

/// Shorter data is not worth a buffer that is aligned for direct I/O.
const ALIGNED_BYTES_MIN: usize = 4096;

/// How often a busy-polling thread polls the completion queue in vain before it asks for an interrupt.
const POLLS: u8 = 32;

/// The sizes of a [`Queue`].
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    /// Messages that the peer may have sent before any is taken. As many transfers can be under way.
    pub messages: u32,
    /// The longest message that can be received.
    pub message_bytes: u32,
    /// The size of the ring, which bounds the data of the transfers under way.
    pub ring_bytes: u32,
}

/// Work requests that share a piece of the ring and complete together.
struct Transfer<C> {
    context: C,
    span: Span,
    /// What it takes of the ring, with padding.
    ring_bytes: u32,
    work: u32,
}

/// One connection. `C` is what the caller wants back when a transfer has completed.
pub struct Queue<C> {
    endpoint: Box<dyn Endpoint>,
    shape: Shape,
    receives: Span,
    /// The receive buffer of the oldest message that has not been taken.
    next_receive: u32,
    /// Lengths of the messages that have not been taken.
    messages: VecDeque<u32>,
    unposted_receives: Vec<Span>,
    ring: Span,
    ring_head: u32,
    ring_used: u32,
    /// Free entries of the send queue.
    work_free: u32,
    unposted_work: Vec<Work>,
    /// Oldest first. The first `completed` of them are done.
    transfers: VecDeque<Transfer<C>>,
    completed: usize,
    completions: Vec<Completion>,
    /// A failure that waits until the completions before it have been seen.
    failure: Option<io::Error>,
    polls_left: u8,
    sends: Counter,
    reads: Counter,
    writes: Counter,
}

impl<C> Queue<C> {
    /// Creates the queue pair and posts its receives. The caller then accepts or connects.
    ///
    /// # Errors
    /// The card or the limit of locked memory does not allow it. The endpoint is returned, to reject with.
    pub fn open(
        mut endpoint: Box<dyn Endpoint>,
        shape: Shape,
    ) -> Result<Self, (Box<dyn Endpoint>, io::Error)> {
        let work_free = shape.messages * TRANSFER_WORK_MAX;
        let receive_bytes = (shape.messages * shape.message_bytes).next_multiple_of(ALIGNMENT);
        let mut prepare = || {
            endpoint.open(work_free, shape.messages)?;
            let memory = endpoint
                .register(receive_bytes + shape.ring_bytes, Access::Local)?
                .span;
            let buffer = |index| memory.slice(index * shape.message_bytes, shape.message_bytes);
            endpoint.post_receives(&(0..shape.messages).map(buffer).collect::<Vec<_>>())?;
            Ok(memory)
        };
        let memory: Span = match prepare() {
            Ok(memory) => memory,
            Err(error) => return Err((endpoint, error)),
        };
        Ok(Self {
            endpoint,
            shape,
            receives: memory.slice(0, receive_bytes),
            next_receive: 0,
            messages: VecDeque::new(),
            unposted_receives: Vec::new(),
            ring: memory.skip(receive_bytes),
            ring_head: 0,
            ring_used: 0,
            work_free,
            unposted_work: Vec::new(),
            transfers: VecDeque::new(),
            completed: 0,
            completions: Vec::new(),
            failure: None,
            polls_left: 0,
            sends: counter!(WORK_REQUESTS, "op" => "send"),
            reads: counter!(WORK_REQUESTS, "op" => "read"),
            writes: counter!(WORK_REQUESTS, "op" => "write"),
        })
    }

    /// Returns the endpoint, for connecting, registering and copying.
    pub fn endpoint(&mut self) -> &mut dyn Endpoint {
        &mut *self.endpoint
    }

    /// Returns its sizes.
    #[must_use]
    pub fn shape(&self) -> Shape {
        self.shape
    }

    /// Ready when a message has arrived or a transfer has completed since the last call.
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.take_completions() {
            return Poll::Ready(Ok(()));
        }
        if self.polls_left > 0 && is_polling() {
            self.polls_left -= 1;
            // Wakes this task after the runtime's next poll of its event queue.
            let _ = pin!(tokio::task::yield_now()).poll(cx);
        } else {
            self.endpoint.request_notification(cx)?;
            if self.take_completions() {
                return Poll::Ready(Ok(()));
            }
        }
        // An orderly disconnect fails the posted receives too, and is the better explanation.
        if self.endpoint.is_disconnected(cx, self.failure.is_some()) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        self.failure
            .take()
            .map_or(Poll::Pending, |failure| Poll::Ready(Err(failure)))
    }

    /// Takes what the card has completed, and returns whether there was anything.
    fn take_completions(&mut self) -> bool {
        if self.failure.is_none() {
            self.failure = self.endpoint.take_completions(&mut self.completions).err();
        }
        if self.completions.is_empty() {
            return false;
        }
        for completion in self.completions.drain(..) {
            match completion {
                Completion::Sent => self.completed += 1,
                Completion::Received(bytes) => self.messages.push_back(bytes),
            }
        }
        self.polls_left = POLLS;
        true
    }

    /// Whether the connection has ended, even if messages precede the end. See [`Endpoint::is_disconnected`].
    pub fn is_disconnected(&mut self, cx: &mut Context<'_>, ask_kernel: bool) -> bool {
        self.failure.is_some() || self.endpoint.is_disconnected(cx, ask_kernel)
    }

    /// Returns the number of messages that have arrived and not been taken.
    #[must_use]
    pub fn messages(&self) -> usize {
        self.messages.len()
    }

    /// Takes the oldest message. Its memory keeps it until [`Self::post`].
    pub fn next_message(&mut self) -> Option<Span> {
        let bytes = self.messages.pop_front()?;
        let buffer_bytes = self.shape.message_bytes;
        let buffer = self
            .receives
            .slice(self.next_receive * buffer_bytes, buffer_bytes);
        self.next_receive = (self.next_receive + 1) % self.shape.messages;
        self.unposted_receives.push(buffer);
        Some(buffer.slice(0, bytes))
    }

    /// Starts a transfer with `bytes` of the ring, or returns `None` until earlier ones have been taken. The caller adds
    /// one or two work requests before anything else.
    pub fn begin_transfer(&mut self, bytes: u32, context: C) -> Option<Span> {
        if self.ring_used == 0 {
            self.ring_head = 0;
        }
        let padded = bytes.next_multiple_of(ALIGNMENT);
        let rest = self.ring.bytes() - self.ring_head;
        let wraps = padded > rest;
        let ring_bytes = if wraps { rest + padded } else { padded };
        if self.work_free < TRANSFER_WORK_MAX || self.ring_used + ring_bytes > self.ring.bytes() {
            return None;
        }
        let offset = if wraps { 0 } else { self.ring_head };
        self.ring_head = offset + padded;
        self.ring_used += ring_bytes;
        let span = self.ring.slice(offset, bytes);
        self.transfers.push_back(Transfer {
            context,
            span,
            ring_bytes,
            work: 0,
        });
        Some(span)
    }

    /// Adds a work request to the transfer that was begun last.
    ///
    /// # Panics
    /// If none was begun.
    pub fn add_work(&mut self, operation: Operation, local: Span) {
        let transfer = self.transfers.back_mut().expect("a transfer was begun");
        if let Some(previous) = self.unposted_work.last_mut().filter(|_| transfer.work > 0) {
            previous.is_signaled = false;
        }
        transfer.work += 1;
        self.work_free -= 1;
        self.unposted_work.push(Work {
            operation,
            local,
            is_signaled: true,
        });
        match operation {
            Operation::Send { .. } => self.sends.increment(1),
            Operation::Read(_) => self.reads.increment(1),
            Operation::Write(_) => self.writes.increment(1),
        }
    }

    /// Posts the buffers of the messages that were taken, and then the new work requests, which may cause more messages.
    ///
    /// # Errors
    /// The connection is unusable. Some of the requests may have been posted.
    pub fn post(&mut self) -> io::Result<()> {
        if !self.unposted_receives.is_empty() {
            self.endpoint.post_receives(&self.unposted_receives)?;
            self.unposted_receives.clear();
        }
        if !self.unposted_work.is_empty() {
            self.endpoint.post_sends(&self.unposted_work)?;
            self.unposted_work.clear();
        }
        Ok(())
    }

    /// Takes the oldest transfer if it has completed. Its memory is intact until the next [`Self::begin_transfer`].
    pub fn next_completed(&mut self) -> Option<(C, Span)> {
        self.completed = self.completed.checked_sub(1)?;
        let transfer = self.transfers.pop_front()?;
        self.ring_used -= transfer.ring_bytes;
        self.work_free += transfer.work;
        Some((transfer.context, transfer.span))
    }

    /// Whether a transfer has been begun and not taken.
    #[must_use]
    pub fn has_transfers(&self) -> bool {
        !self.transfers.is_empty()
    }

    /// Copies registered memory into a new buffer, which is aligned for direct I/O if it is long enough for that.
    #[must_use]
    pub fn to_bytes(&self, from: Span) -> Bytes {
        let len = from.bytes() as usize;
        if len < ALIGNED_BYTES_MIN {
            let mut bytes = vec![0; len];
            self.endpoint.copy_out(from, &mut bytes);
            return bytes.into();
        }
        let mut bytes = AlignedBuf::new(len);
        self.endpoint.copy_out(from, &mut bytes);
        bytes.freeze()
    }

    /// Copies the start of scattered data to fill `to`, and advances the pieces past it.
    pub fn gather(&mut self, mut to: Span, pieces: &mut [Bytes]) {
        for piece in pieces {
            let bytes = piece.len().min(to.bytes() as usize);
            self.endpoint.copy_in(to, &piece[..bytes]);
            piece.advance(bytes);
            to = to.skip(bytes as u32);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;
    use crate::model::Model;
    use crate::{Fabric as _, Remote};

    const SHAPE: Shape = Shape {
        messages: 4,
        message_bytes: 1024,
        ring_bytes: 2048,
    };

    async fn connect(model: &Model) -> [Queue<u32>; 2] {
        let mut listener = model.listen("127.0.0.1:0".parse().unwrap()).unwrap();
        let open = |endpoint| Queue::open(endpoint, SHAPE).map_err(|(_, error)| error).unwrap();
        let mut active = open(model.resolve(listener.address()).await.unwrap());
        active.endpoint().connect(&[]).unwrap();
        let mut passive = open(poll_fn(|cx| listener.poll_request(cx)).await.unwrap().endpoint);
        passive.endpoint().accept(&[]).unwrap();
        [active, passive]
    }

    #[tokio::test]
    async fn messages_of_any_length_arrive_whole_and_in_order_while_the_ring_wraps() {
        let [mut sender, mut receiver] = connect(&Model::default()).await;
        let message = |number: u32| Bytes::from(vec![number as u8; (number * 379 % 1024) as usize + 1]);
        let (mut sent, mut received) = (0, 0);
        while received < 500 {
            while let Some(span) = sender.begin_transfer(message(sent).len() as u32, sent) {
                sender.gather(span, &mut [message(sent)]);
                sender.add_work(Operation::Send { invalidate: None }, span);
                sent += 1;
            }
            sender.post().unwrap();
            poll_fn(|cx| receiver.poll(cx)).await.unwrap();
            while let Some(span) = receiver.next_message() {
                assert_eq!(receiver.to_bytes(span), message(received));
                received += 1;
            }
            receiver.post().unwrap();
            poll_fn(|cx| sender.poll(cx)).await.unwrap();
            // Only one, so that the ring is seldom empty.
            let (number, span) = sender.next_completed().unwrap();
            assert_eq!(sender.to_bytes(span), message(number));
            while sender.transfers.len() > 1 && sender.next_completed().is_some() {}
        }
    }

    #[tokio::test]
    async fn a_peer_reaches_only_the_remote_region_of_its_own_connection() {
        let model = Model::default();
        let [mut other, _other_peer] = connect(&model).await;
        let foreign = other.endpoint().register(64, Access::Remote).unwrap().remote;
        for case in 0..4 {
            let [mut owner, mut peer] = connect(&model).await;
            let local = owner.endpoint().register(64, Access::Local).unwrap().remote;
            let shared = owner.endpoint().register(64, Access::Remote).unwrap().remote;
            let addresses: [Remote; 4] = [shared, shared.skip(1), local, foreign];
            let span = peer.begin_transfer(64, 0).unwrap();
            peer.add_work(Operation::Read(addresses[case]), span);
            peer.post().unwrap();
            assert_eq!(
                poll_fn(|cx| peer.poll(cx)).await.is_ok(),
                case == 0,
                "case {case}"
            );
        }
    }
}
