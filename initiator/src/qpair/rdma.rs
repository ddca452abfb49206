//! A host's queue pair over RDMA. Short data goes in the capsule, and the controller reads or writes the rest in
//! [`Staging`].
//!
//! A controller may fetch a write's data long after the command was posted. So its buffer is reused only after the
//! response, or never: it is freed with the queue pair. A command counts as sent once it has been posted.
//!
//! NVMe RDMA Transport Specification 1.0.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::task::{Context, Poll};
use std::time::Instant;
use std::{fmt, io};

use weft_buffer::Bytes;
use weft_proto::fabrics::command::FabricsCommand;
use weft_proto::fabrics::rdma::{ConnectRequest, KeyedSgl, Rejection, token_in, with_token};
use weft_proto::nvme::cqe::Cqe;
use weft_proto::nvme::opcode::NvmOpcode;
use weft_proto::nvme::sgl::SglDescriptor;
use weft_proto::nvme::sqe::Sqe;
use weft_proto::tcp::{FatalErrorStatus, TermReason};
use weft_rdma::{Operation, Queue, Rejected, Shape, Span};
use zerocopy::{FromZeros as _, IntoBytes as _};

use super::commands::{Commands, Wire};
use super::staging::{Buffer, Staging};
use super::{CloseReason, Completion, Payload, QUEUE_DEPTH_MAX, QueueOptions, scattered_len};
use crate::dial::RdmaRoute;

const SQE_BYTES: u32 = size_of::<Sqe>() as u32;
const CQE_BYTES: u32 = size_of::<Cqe>() as u32;

/// Most in-capsule data, whatever the controller would take.
const CAPSULE_BYTES_MAX: u32 = 16 << 10;

/// The ring holds a capsule until the controller's card has it: 60 of 4 KiB on an I/O queue.
const IO_RING_BYTES: u32 = 256 << 10;
const ADMIN_RING_BYTES: u32 = 4096;

/// A command that has been staged.
#[derive(Debug, Default)]
struct Staged {
    buffer: Option<Buffer>,
    is_inbound: bool,
}

pub(crate) struct RdmaWire {
    queue: Queue<()>,
    is_io_queue: bool,
    capsule_bytes_max: u32,
    staging: Staging,
    /// Commands that wait for memory, in order.
    backlog: VecDeque<(Sqe, Payload)>,
    /// By the slot of the command identifier.
    staged: Vec<Staged>,
    /// Commands are numbered in the order in which they are queued and posted.
    queued: u64,
    posted: u64,
}

impl fmt::Debug for RdmaWire {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RdmaWire")
            .field("posted", &self.posted)
            .finish_non_exhaustive()
    }
}

fn slot_of(cid: u16) -> usize {
    usize::from(cid & (QUEUE_DEPTH_MAX - 1))
}

/// Adds the target's reason to a rejection.
fn explain(error: io::Error) -> io::Error {
    let Some(rejected) = error.get_ref().and_then(|inner| inner.downcast_ref::<Rejected>()) else {
        return error;
    };
    let message = match Rejection::from_private_data(&rejected.private_data) {
        Some(rejection) => format!("the target rejected the connection: {rejection}"),
        None => "nothing listens there".to_owned(),
    };
    io::Error::new(error.kind(), message)
}

impl RdmaWire {
    /// Makes the connection of the queue that `request` describes.
    pub(crate) async fn connect(
        route: &RdmaRoute,
        request: ConnectRequest,
        options: &QueueOptions,
    ) -> io::Result<Self> {
        let is_io_queue = request.qid.get() > 0;
        let shape = Shape {
            messages: request.hrqsize.get().into(),
            message_bytes: CQE_BYTES,
            ring_bytes: if is_io_queue {
                IO_RING_BYTES
            } else {
                ADMIN_RING_BYTES
            },
        };
        let mut queue =
            Queue::open(route.fabric.resolve(route.address).await?, shape).map_err(|(_, error)| error)?;
        queue.endpoint().connect(&with_token(
            request.as_bytes(),
            route.ticket.map(|ticket| ticket.request),
        ))?;
        let acceptance = poll_fn(|cx| queue.endpoint().poll_established(cx))
            .await
            .map_err(explain)?;
        if route
            .ticket
            .is_some_and(|ticket| token_in(&acceptance) != Some(ticket.proof))
        {
            let message = "the listener there does not know the ticket that the node has issued";
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, message));
        }
        Ok(Self {
            queue,
            is_io_queue,
            capsule_bytes_max: options.capsule_bytes_max.min(CAPSULE_BYTES_MAX),
            staging: Staging::default(),
            backlog: VecDeque::new(),
            staged: (0..options.depth).map(|_| Staged::default()).collect(),
            queued: 0,
            posted: 0,
        })
    }

    /// Posts the commands that there is memory for, with one doorbell.
    fn post(&mut self) -> io::Result<()> {
        while self.queue.next_completed().is_some() {}
        while self.stage()? {}
        self.posted = self.queued - self.backlog.len() as u64;
        self.queue.post()
    }

    /// Stages the first command of the backlog, and returns whether it could.
    fn stage(&mut self) -> io::Result<bool> {
        let Some((sqe, payload)) = self.backlog.front_mut() else {
            return Ok(false);
        };
        let is_io = self.is_io_queue && !FabricsCommand::is_fabrics(sqe);
        let bytes = match payload {
            Payload::None => 0,
            Payload::Out(data) => scattered_len(data),
            Payload::In(bytes) | Payload::Gathered { bytes, .. } => *bytes,
        };
        let is_inline = is_io && matches!(payload, Payload::Out(_)) && bytes <= self.capsule_bytes_max;
        let staged = &mut self.staged[slot_of(sqe.cid.get())];
        if bytes > 0 && !is_inline && staged.buffer.is_none() {
            staged.buffer = self.staging.allocate(self.queue.endpoint(), bytes)?;
            if staged.buffer.is_none() {
                return Ok(false);
            }
        }
        let in_capsule_bytes = match payload {
            Payload::Gathered { list, .. } => list.len() as u32,
            _ if is_inline => bytes,
            _ => 0,
        };
        let Some(capsule) = self.queue.begin_transfer(SQE_BYTES + in_capsule_bytes, ()) else {
            return Ok(false);
        };
        let data = staged
            .buffer
            .as_ref()
            .map_or(capsule.skip(SQE_BYTES), |buffer| buffer.local);
        staged.is_inbound = matches!(payload, Payload::In(_) | Payload::Gathered { .. });
        match payload {
            Payload::Out(pieces) => self.queue.gather(data, pieces),
            Payload::Gathered { list, .. } => self.queue.endpoint().copy_in(capsule.skip(SQE_BYTES), list),
            // Only a read has to fill its buffer. No response says how much any other command has written.
            Payload::In(_) if !(is_io && NvmOpcode(sqe.opcode) == NvmOpcode::READ) => {
                self.queue.endpoint().copy_in(data, &vec![0; bytes as usize]);
            }
            Payload::In(_) | Payload::None => {}
        }
        sqe.sgl1 = match &staged.buffer {
            Some(buffer) => KeyedSgl {
                address: buffer.remote.address,
                length: bytes,
                key: buffer.remote.key,
                invalidates: false,
            }
            .to_descriptor(),
            None if bytes > 0 => SglDescriptor::in_capsule(bytes),
            None => KeyedSgl::default().to_descriptor(),
        };
        self.queue.endpoint().copy_in(capsule, sqe.as_bytes());
        self.queue.add_work(Operation::Send { invalidate: None }, capsule);
        self.backlog.pop_front();
        Ok(true)
    }

    /// Releases the memory of a command that has completed, and returns what the controller has written there.
    fn finish(&mut self, response: &Cqe) -> Bytes {
        let staged = std::mem::take(&mut self.staged[slot_of(response.cid.get())]);
        let Some(buffer) = staged.buffer else {
            return Bytes::new();
        };
        let local = buffer.local;
        self.staging.release(buffer);
        if staged.is_inbound && response.status().is_success() {
            return self.queue.to_bytes(local);
        }
        Bytes::new()
    }
}

impl Wire for RdmaWire {
    /// The command's number.
    type Transfer = u64;

    fn is_ready(&self) -> bool {
        true
    }

    fn send(&mut self, sqe: Sqe, payload: Payload) -> u64 {
        self.backlog.push_back((sqe, payload));
        self.queued += 1;
        self.queued
    }

    fn was_sent(&self, number: &u64) -> bool {
        *number <= self.posted
    }

    fn discard(&mut self) {
        self.backlog.clear();
        self.queue.endpoint().disconnect();
    }
}

impl<T> Commands<T, RdmaWire> {
    /// Posts commands and takes responses. Returns whether anything had completed, in which case there may be more.
    pub(crate) fn exchange(&mut self, cx: &mut Context<'_>) -> bool {
        if self.closed().is_some() {
            return false;
        }
        let exchanged = self.try_exchange(cx);
        exchanged
            .inspect_err(|&reason| self.handle_closed(reason))
            .unwrap_or(false)
    }

    fn try_exchange(&mut self, cx: &mut Context<'_>) -> Result<bool, CloseReason> {
        let failure = |error: io::Error| match error.kind() {
            io::ErrorKind::ConnectionReset => CloseReason::PeerClosed,
            kind => {
                tracing::warn!(%error, "RDMA connection failed");
                CloseReason::Socket(kind)
            }
        };
        self.wire.post().map_err(failure)?;
        if self.wire.queue.poll(cx).map_err(failure)? == Poll::Pending {
            return Ok(false);
        }
        while let Some(message) = self.wire.queue.next_message() {
            self.handle_response(message)
                .ok_or(CloseReason::Protocol(TermReason::new(
                    FatalErrorStatus::PDU_SEQUENCE_ERROR,
                )))?;
        }
        self.start_waiting(Instant::now());
        Ok(true)
    }

    /// Returns `None` for a message that is not the response to a posted command.
    fn handle_response(&mut self, message: Span) -> Option<()> {
        if message.bytes() != CQE_BYTES {
            return None;
        }
        let mut response = Cqe::new_zeroed();
        self.wire
            .queue
            .endpoint()
            .copy_out(message, response.as_mut_bytes());
        let cid = response.cid.get();
        let number = *self.transfer(cid)?;
        if !self.wire.was_sent(&number) {
            return None;
        }
        let completion = Completion {
            status: response.status(),
            result: response.result.get(),
            data: self.wire.finish(&response),
        };
        self.complete(cid, |_| completion);
        Some(())
    }
}
