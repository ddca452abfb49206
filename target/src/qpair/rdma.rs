//! The outputs of [`Commands`](super::commands::Commands) on RDMA: reads of a host's memory, and writes to it with the
//! response behind them.

use std::collections::{BTreeMap, VecDeque};

use weft_buffer::Bytes;
use weft_proto::fabrics::rdma::KeyedSgl;
use weft_proto::nvme::cqe::Cqe;
use weft_proto::nvme::sgl::{DataPointer, SglDescriptor};
use weft_proto::nvme::sqe::Sqe;
use weft_proto::nvme::status::Status;
use weft_rdma::{Operation, Queue, Remote};
use zerocopy::IntoBytes as _;

use super::commands::Wire;
use crate::request::{Pieces, Transfer, direction};

/// Most in-capsule data on an I/O queue: a shard of one block with its header. Every receive buffer has this size, and is
/// posted in advance.
pub(crate) const CAPSULE_BYTES_MAX: u32 = 8192;

/// A transfer takes at most this share of the ring, so that several are under way.
const RING_SHARES: u32 = 4;

const RESPONSE_BYTES: u32 = size_of::<Cqe>() as u32;

/// Names a command among all that a connection has had. Hosts reuse identifiers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CommandId {
    pub(crate) cid: u16,
    serial: u64,
}

/// The connection. A transfer that reads data names its command.
pub(crate) type TargetQueue = Queue<Option<CommandId>>;

/// What is left of a command's memory at the host.
#[derive(Clone, Copy, Debug)]
struct Window {
    remote: Remote,
    bytes: u32,
}

impl Window {
    fn advance(&mut self, bytes: u32) {
        self.remote = self.remote.skip(bytes);
        self.bytes -= bytes;
    }
}

#[derive(Debug)]
struct Response {
    entry: Cqe,
    data: Pieces,
    window: Window,
    invalidate: Option<u32>,
}

#[derive(Debug, Default)]
pub(crate) struct RdmaWire {
    /// The host's memory for each command in flight that names any, with the command's serial number.
    keyed: BTreeMap<u16, (KeyedSgl, u64)>,
    last_serial: u64,
    reads: VecDeque<(CommandId, Window)>,
    responses: VecDeque<Response>,
    response_bytes: usize,
}

impl RdmaWire {
    /// Remembers the host's memory of a command that has arrived.
    pub(crate) fn note_capsule(&mut self, sqe: &Sqe) {
        if let Some(keyed) = KeyedSgl::from_descriptor(&sqe.sgl1).filter(|keyed| keyed.length > 0) {
            self.last_serial += 1;
            self.keyed.insert(sqe.cid.get(), (keyed, self.last_serial));
        }
    }

    /// Whether the command has not been completed.
    pub(crate) fn is_in_flight(&self, command: CommandId) -> bool {
        self.keyed
            .get(&command.cid)
            .is_some_and(|&(_, serial)| serial == command.serial)
    }

    /// Whether anything waits for room in the ring.
    pub(crate) fn has_backlog(&self) -> bool {
        !self.reads.is_empty() || !self.responses.is_empty()
    }

    /// Turns as much as the ring takes into work requests, and returns whether that was anything. Responses and reads
    /// take turns, so neither direction starves the other.
    pub(crate) fn stage(&mut self, queue: &mut TargetQueue) -> bool {
        let mut progress = false;
        while self.stage_response(queue).is_some() | self.stage_read(queue).is_some() {
            progress = true;
        }
        progress
    }

    fn stage_read(&mut self, queue: &mut TargetQueue) -> Option<()> {
        let &(command, mut window) = self.reads.front()?;
        // The host takes its memory back once a command is completed.
        if self.is_in_flight(command) {
            let bytes = window.bytes.min(queue.shape().ring_bytes / RING_SHARES);
            let local = queue.begin_transfer(bytes, Some(command))?;
            queue.add_work(Operation::Read(window.remote), local);
            window.advance(bytes);
            if window.bytes > 0 {
                self.reads[0].1 = window;
                return Some(());
            }
        }
        self.reads.pop_front().map(drop)
    }

    fn stage_response(&mut self, queue: &mut TargetQueue) -> Option<()> {
        let response = self.responses.front_mut()?;
        let bytes = response.window.bytes.min(queue.shape().ring_bytes / RING_SHARES);
        let is_last = bytes == response.window.bytes;
        let local = queue.begin_transfer(bytes + if is_last { RESPONSE_BYTES } else { 0 }, None)?;
        if bytes > 0 {
            let data = local.slice(0, bytes);
            queue.gather(data, &mut response.data);
            queue.add_work(Operation::Write(response.window.remote), data);
            response.window.advance(bytes);
        }
        self.response_bytes -= local.bytes() as usize;
        if is_last {
            let invalidate = response.invalidate;
            queue
                .endpoint()
                .copy_in(local.skip(bytes), response.entry.as_bytes());
            queue.add_work(Operation::Send { invalidate }, local.skip(bytes));
            self.responses.pop_front();
        }
        Some(())
    }
}

fn window_of(keyed: KeyedSgl, bytes: u32) -> Window {
    Window {
        remote: Remote {
            address: keyed.address,
            key: keyed.key,
        },
        bytes: bytes.min(keyed.length),
    }
}

impl Wire for RdmaWire {
    fn data_pointer(sqe: &Sqe) -> Result<DataPointer, Status> {
        if let Some(keyed) = KeyedSgl::from_descriptor(&sqe.sgl1) {
            return Ok(DataPointer::Transport { length: keyed.length });
        }
        let is_in_capsule =
            sqe.sgl1.identifier == SglDescriptor::IN_CAPSULE && direction(sqe) == Transfer::FromHost;
        if is_in_capsule || sqe.sgl1.length.get() == 0 {
            return sqe.data_pointer();
        }
        Err(Status::INVALID_SGL_TYPE.dnr())
    }

    fn request_data(&mut self, cid: u16, length: u32) {
        if let Some(&(keyed, serial)) = self.keyed.get(&cid) {
            self.reads
                .push_back((CommandId { cid, serial }, window_of(keyed, length)));
        }
    }

    fn respond(&mut self, entry: &Cqe, data: Pieces, _: bool) {
        let keyed = self.keyed.remove(&entry.cid.get()).unwrap_or_default().0;
        let bytes: usize = data.iter().map(Bytes::len).sum();
        let window = window_of(keyed, u32::try_from(bytes).unwrap_or(u32::MAX));
        self.response_bytes += (window.bytes + RESPONSE_BYTES) as usize;
        self.responses.push_back(Response {
            entry: *entry,
            data,
            window,
            invalidate: keyed.invalidates.then_some(keyed.key),
        });
    }

    fn queued_bytes(&self) -> usize {
        self.response_bytes
    }
}
