//! NVMe over RDMA: capsules are messages, and this side moves other data with RDMA Reads and Writes.
//!
//! The target's memory is registered for local access only. A host's card serves Reads even while the host is stopped,
//! and after it has given the command up. So fetched data is no sign of life, a command is as old as its capsule, and a
//! queue is not drained while a command waits for its data.
//!
//! NVMe RDMA Transport Specification 1.0.

use std::collections::VecDeque;
use std::io;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use weft_buffer::Bytes;
use weft_proto::fabrics::TransportType;
use weft_proto::fabrics::rdma::{ConnectRequest, Token, acceptance, with_token};
use weft_proto::nvme::sqe::Sqe;
use weft_rdma::{Incoming, Queue, Shape};
use zerocopy::{FromZeros as _, IntoBytes as _};

use super::moving::{self, MovedConnection};
use super::transport::{Next, QueueCommands, Received, Transport};
use crate::namespace::Admitted;
use crate::qpair::commands::Capsule;
use crate::qpair::rdma::{CAPSULE_BYTES_MAX, CommandId, RdmaWire, TargetQueue};

const SQE_BYTES: u32 = size_of::<Sqe>() as u32;

/// The ring of an I/O queue. It keeps 100 Gb/s busy over a round trip of 40 µs.
const IO_RING_BYTES: u32 = 512 << 10;
const ADMIN_RING_BYTES: u32 = 64 << 10;

/// In-capsule data on an admin queue. Hosts may send none, but a Connect's is accepted.
const ADMIN_CAPSULE_BYTES_MAX: u32 = 1024;

/// A capsule that is kept, so that another thread can take it again.
struct Kept {
    sqe: Sqe,
    data: Vec<u8>,
}

/// A connection between two threads.
pub(crate) struct Moved {
    queue: TargetQueue,
    connect: Kept,
}

pub(crate) struct Rdma {
    queue: TargetQueue,
    /// Messages whose arrival the connection has been told of. Only these may be taken.
    announced: usize,
    /// Data that has been read from the host.
    fetched: VecDeque<(CommandId, Bytes)>,
    may_move: bool,
    /// The last capsule while the connection may move, and the first to take after it has moved.
    kept: Option<Kept>,
}

impl Rdma {
    /// Replies to a connection request, for queues of at most `entries_max` entries.
    pub(crate) fn accept(
        mut incoming: Incoming,
        entries_max: u16,
        proof: Option<Token>,
        may_move: bool,
    ) -> io::Result<Self> {
        let request = match ConnectRequest::parse(&incoming.private_data, entries_max) {
            Ok(request) => request,
            Err(rejection) => {
                incoming.endpoint.reject(&rejection.to_private_data());
                return Err(io::Error::new(io::ErrorKind::InvalidData, rejection.to_string()));
            }
        };
        let entries = request.hsqsize_z.get() + 1;
        let shape = match request.qid.get() {
            0 => Shape {
                messages: entries.into(),
                message_bytes: SQE_BYTES + ADMIN_CAPSULE_BYTES_MAX,
                ring_bytes: ADMIN_RING_BYTES,
            },
            _ => Shape {
                messages: entries.into(),
                message_bytes: SQE_BYTES + CAPSULE_BYTES_MAX,
                ring_bytes: IO_RING_BYTES,
            },
        };
        let mut queue = Queue::open(incoming.endpoint, shape).map_err(|(_, error)| error)?;
        queue
            .endpoint()
            .accept(&with_token(&acceptance(entries), proof))?;
        Ok(Self::new(queue, may_move, None))
    }

    /// Continues a connection on this thread.
    pub(crate) fn resume(moved: Moved) -> Self {
        Self::new(moved.queue, false, Some(moved.connect))
    }

    fn new(queue: TargetQueue, may_move: bool, kept: Option<Kept>) -> Self {
        Self {
            queue,
            announced: 0,
            fetched: VecDeque::new(),
            may_move,
            kept,
        }
    }

    /// Takes the transfers that have completed, which frees their part of the ring.
    fn poll_queue(&mut self, cx: &mut Context<'_>, wire: &RdmaWire) -> Poll<io::Result<()>> {
        ready!(self.queue.poll(cx))?;
        while let Some((command, span)) = self.queue.next_completed() {
            if let Some(command) = command.filter(|&command| wire.is_in_flight(command)) {
                self.fetched.push_back((command, self.queue.to_bytes(span)));
            }
        }
        Poll::Ready(Ok(()))
    }

    fn has_news(&self) -> bool {
        self.queue.messages() > self.announced || !self.fetched.is_empty()
    }

    /// Returns the next capsule, or an error if it is too short for a command.
    fn next_capsule(&mut self) -> Option<Result<(Sqe, Bytes), &'static str>> {
        if let Some(kept) = self.kept.take_if(|_| !self.may_move) {
            return Some(Ok((kept.sqe, kept.data.into())));
        }
        self.announced = self.announced.checked_sub(1)?;
        let message = self.queue.next_message()?;
        if message.bytes() < SQE_BYTES {
            return Some(Err("a capsule that is shorter than a command"));
        }
        let mut sqe = Sqe::new_zeroed();
        self.queue.endpoint().copy_out(message, sqe.as_mut_bytes());
        let data = match message.skip(SQE_BYTES) {
            data if data.bytes() > 0 => self.queue.to_bytes(data),
            _ => Bytes::new(),
        };
        if self.may_move {
            let data = data.to_vec();
            self.kept = Some(Kept { sqe, data });
        }
        Some(Ok((sqe, data)))
    }
}

impl Transport for Rdma {
    type Wire = RdmaWire;

    const TYPE: TransportType = TransportType::Rdma;

    fn wire(&self) -> RdmaWire {
        RdmaWire::default()
    }

    fn poll_receive(&mut self, cx: &mut Context<'_>, wire: &mut RdmaWire) -> Poll<io::Result<Received>> {
        while !self.has_news() {
            ready!(self.poll_queue(cx, wire))?;
        }
        let messages = self.queue.messages();
        let has_capsules = messages > std::mem::replace(&mut self.announced, messages);
        Poll::Ready(Ok(if has_capsules {
            Received::Traffic
        } else {
            Received::FetchedData
        }))
    }

    fn next(
        &mut self,
        commands: &mut QueueCommands<RdmaWire>,
        now: Instant,
        is_late: bool,
        admit: impl FnOnce(&Sqe) -> Option<Admitted>,
    ) -> Next {
        // If late writes were fetched first, a busy queue would never be drained.
        if is_late && let Some(request) = commands.take_incomplete() {
            return Next::Taken(Some(request));
        }
        if let Some((command, data)) = self.fetched.pop_front() {
            if !commands.wire.is_in_flight(command) {
                return Next::Taken(None);
            }
            return Next::Taken(commands.handle_data(command.cid, data.len() as u32, Some(data), None));
        }
        match self.next_capsule() {
            Some(Ok((sqe, data))) => {
                commands.wire.note_capsule(&sqe);
                let capsule = Capsule {
                    sqe: &sqe,
                    data: Some(data),
                };
                Next::Taken(commands.handle_capsule(capsule, now, admit))
            }
            Some(Err(fault)) => {
                commands.out_of_sequence(fault);
                Next::Empty
            }
            None => Next::Empty,
        }
    }

    fn unparsed_bytes(&self) -> usize {
        let capsules = self.announced + usize::from(self.kept.is_some() && !self.may_move);
        capsules * SQE_BYTES as usize + self.fetched.iter().map(|(_, data)| data.len()).sum::<usize>()
    }

    fn poll_send(&mut self, cx: &mut Context<'_>, wire: &mut RdmaWire) -> io::Result<bool> {
        let mut progress = false;
        loop {
            progress |= wire.stage(&mut self.queue);
            self.queue.post()?;
            // Completions make room for the backlog, and must be taken even while no command is.
            if self.poll_queue(cx, wire)?.is_pending() {
                return Ok(progress);
            }
            if self.has_news() {
                cx.waker().wake_by_ref();
                if !wire.has_backlog() {
                    return Ok(true);
                }
            }
            progress = true;
        }
    }

    fn is_flushed(&self) -> bool {
        !self.queue.has_transfers()
    }

    fn is_drained(&mut self, cx: &mut Context<'_>, commands: &mut QueueCommands<RdmaWire>) -> bool {
        // `poll_receive` has just found the completion queue empty, but this process may have been stopped since.
        let is_quiet = self.poll_queue(cx, &commands.wire).is_pending();
        if !is_quiet {
            cx.waker().wake_by_ref();
        }
        is_quiet && !commands.awaits_data()
    }

    fn is_closed_by_peer(&mut self, cx: &mut Context<'_>, ask_kernel: bool) -> bool {
        self.queue.is_disconnected(cx, ask_kernel)
    }

    fn may_move(&self) -> bool {
        self.may_move
    }

    fn stay(&mut self) {
        self.may_move = false;
        self.kept = None;
    }

    fn into_moved(mut self) -> Option<MovedConnection> {
        self.queue.endpoint().leave_runtime();
        let moved = Moved {
            queue: self.queue,
            connect: self.kept?,
        };
        Some(MovedConnection(moving::Moved::Rdma(Box::new(moved))))
    }

    /// Dropping the queue disconnects it.
    async fn close(self, _: bool) {}
}
