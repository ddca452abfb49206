//! The state of a queue pair's commands, on any fabric: Connect, authentication, command identifiers, fused pairs, and the
//! transfer of data that is not in the capsule.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::{Duration, Instant};

use weft_auth::command::{AuthCommand, MESSAGE_BYTES_MAX};
use weft_buffer::{Bytes, BytesMut};
use weft_proto::fabrics::command::{Connect, ConnectData, FabricsCommand, fctype};
use weft_proto::nvme::cqe::Cqe;
use weft_proto::nvme::gather;
use weft_proto::nvme::sgl::DataPointer;
use weft_proto::nvme::sqe::{Fuse, Sqe};
use weft_proto::nvme::status::Status;
use weft_proto::tcp::{FatalErrorStatus, TermReason};

use super::cid_set::CidSet;
use super::{CAPSULE_BYTES_MAX, H2C_DATA_BYTES_MAX, R2T_BYTES_MAX};
use crate::request::{Completion, Pieces, Request, TRANSFER_BYTES_MAX, Transfer, direction};

/// Returns how many bytes of a transfer count against [`R2T_BYTES_MAX`].
///
/// A transfer that would fit a capsule counts as 0. The queue's size already bounds such transfers, as it bounds in-capsule
/// data, and a small transfer may belong to the TRIM that other commands wait for.
fn counted(bytes: u32) -> u32 {
    if bytes > CAPSULE_BYTES_MAX { bytes } else { 0 }
}

/// A received buffer shorter than this is copied if more data of the command is awaited, because a slice keeps its whole
/// receive buffer of a few hundred KiB alive.
///
/// Hosts send PDUs of [`H2C_DATA_BYTES_MAX`], except for the last PDU of a command, which does not have to wait.
const LENT_BYTES_MIN: usize = H2C_DATA_BYTES_MAX as usize / 2;

/// The state of the queue pair, which determines what the host may send next.
#[derive(Debug)]
pub(super) enum State {
    /// Only a Fabrics Connect.
    ExpectConnect,
    /// Only the data of the Connect, until the Connect has completed.
    Connecting,
    /// One authentication command at a time, and its data. Other commands fail.
    Authenticating,
    /// Commands, and the data that the target has requested.
    Ready,
    /// One side has ended the connection. Anything that still arrives is ignored.
    Closing,
}

/// The operations that [`Commands`] needs from a transport. They only queue output, which the connection sends later.
pub(crate) trait Wire {
    /// Returns where the data of a command is.
    fn data_pointer(sqe: &Sqe) -> Result<DataPointer, Status>;

    /// Requests all data of a command from the host.
    fn request_data(&mut self, cid: u16, length: u32);

    /// Sends `data`, which may be empty, and then `response`. With `is_optional`, the data may replace the response.
    fn respond(&mut self, response: &Cqe, data: Pieces, is_optional: bool);

    /// Called when the queue has been connected as an I/O queue.
    fn start_io(&mut self) {}

    /// Returns the most data that this host should put into a capsule, if that is less than the transport's limit.
    fn capsule_bytes_preferred(&self) -> Option<u32> {
        None
    }

    /// Tells the host why the connection ends, if the transport can.
    fn terminate(&mut self, _reason: TermReason, _offending: &[u8]) {}

    /// Returns the number of bytes that wait to be sent.
    fn queued_bytes(&self) -> usize;
}

/// A command capsule.
pub(crate) struct Capsule<'a> {
    pub(crate) sqe: &'a Sqe,
    /// In-capsule data; `None` if it was damaged.
    pub(crate) data: Option<Bytes>,
}

/// The commands of one queue pair. `T` is what the caller attaches to a command when it arrives.
#[derive(Debug)]
pub(crate) struct Commands<T, W> {
    pub(super) state: State,
    pub(crate) wire: W,
    /// Commands in flight, by CID.
    inflight: CidSet,
    /// Commands that wait for their data, by CID.
    receiving: BTreeMap<u16, Receiving<T>>,
    /// The CIDs of commands whose data cannot be requested yet, for lack of room.
    waiting: VecDeque<u16>,
    /// The bytes that count against [`R2T_BYTES_MAX`].
    r2t_bytes: u32,
    fused: Fused<T>,
    /// The size of the submission queue. It is 0 until the Connect has completed.
    pub(super) entries: u16,
    sqhd: u16,
    flow_control: bool,
    /// The deadline for the Connect and any authentication. `None` once the queue is connected.
    deadline: Option<Instant>,
}

/// A command that waits for data.
#[derive(Debug)]
struct Receiving<T> {
    request: Request<T>,
    length: u32,
    received: u32,
    /// A copy of the short buffers that have arrived since the last long buffer.
    gathered: BytesMut,
    asked: bool,
    damaged: bool,
}

impl<T> Receiving<T> {
    /// Keeps received data, which `received` already includes.
    fn keep(&mut self, data: Bytes) {
        if self.received < self.length && data.len() < LENT_BYTES_MIN {
            self.gathered.extend_from_slice(&data);
            return;
        }
        if !self.gathered.is_empty() {
            self.request
                .data
                .push(std::mem::take(&mut self.gathered).freeze());
        }
        self.request.data.push(data);
    }
}

/// The incomplete fused pairs. The two commands of a pair arrive back to back, but their data may arrive later.
#[derive(Debug)]
struct Fused<T> {
    /// The CID of the last command, if that was a first half. The next command has to be its second half.
    open: Option<u16>,
    /// The CID of each second half, by the CID of its first half.
    pairs: BTreeMap<u16, u16>,
    /// The halves that have all their data, by CID.
    ready: BTreeMap<u16, Request<T>>,
}

impl<T, W: Wire> Commands<T, W> {
    /// Returns the state of a new connection, which has to be connected by `deadline`.
    pub(crate) fn new(wire: W, deadline: Instant) -> Self {
        Self {
            state: State::ExpectConnect,
            wire,
            inflight: CidSet::default(),
            receiving: BTreeMap::new(),
            waiting: VecDeque::new(),
            r2t_bytes: 0,
            fused: Fused {
                open: None,
                pairs: BTreeMap::new(),
                ready: BTreeMap::new(),
            },
            entries: 0,
            sqhd: 0,
            flow_control: true,
            deadline: Some(deadline),
        }
    }

    /// Handles a capsule, and returns its request if the request has all its data. `admit` is called once for each command,
    /// as soon as the command arrives.
    #[inline(always)]
    pub(crate) fn handle_capsule(
        &mut self,
        capsule: Capsule<'_>,
        now: Instant,
        admit: impl FnOnce(&Sqe) -> T,
    ) -> Option<Request<T>> {
        match self.state {
            State::Ready => self.handle_command(capsule, now, admit),
            State::ExpectConnect => self.handle_connect(capsule, now, admit),
            State::Authenticating => self.handle_unauthenticated(capsule, now, admit),
            State::Connecting => {
                self.out_of_sequence("a command before the Connect was answered");
                None
            }
            State::Closing => None,
        }
    }

    /// Closes the connection if it is not connected by its deadline.
    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        if self.deadline.is_some_and(|deadline| now >= deadline) {
            self.deadline = None;
            self.state = State::Closing;
        }
    }

    /// Records that the Connect has succeeded, so that commands may follow. Pass the Connect's completion afterwards.
    pub(crate) fn handle_connected(&mut self, connect: Connect) {
        self.handle_challenged(connect);
        if matches!(self.state, State::Authenticating) {
            self.state = State::Ready;
            self.deadline = None;
            if connect.qid > 0 {
                self.wire.start_io();
            }
        }
    }

    /// Records that the Connect requires authentication. Pass the Connect's completion afterwards.
    ///
    /// Until [`Self::handle_connected`], only authentication commands are returned to the caller, and the deadline still
    /// applies.
    pub(crate) fn handle_challenged(&mut self, connect: Connect) {
        if matches!(self.state, State::Connecting) {
            self.state = State::Authenticating;
            self.entries = connect.sqsize_z.saturating_add(1);
            self.flow_control = !connect.disables_sq_flow_control();
            // The Connect itself was the queue's first entry.
            self.sqhd = 1 % self.entries;
        }
    }

    /// Extends the deadline of a queue pair that is not connected yet.
    pub(crate) fn extend_deadline(&mut self, time: Duration) {
        self.deadline = self.deadline.map(|deadline| deadline + time);
    }

    /// Sends the completion of a command in flight, and frees its identifier.
    pub(crate) fn handle_completion(&mut self, completion: Completion) {
        if self.inflight.remove(completion.cid) {
            self.send_completion(completion);
        }
    }

    /// Frees the identifier of a command that waits for an event, because SPDK reuses that identifier when it detaches.
    pub(crate) fn handle_parked(&mut self, cid: u16) {
        self.inflight.remove(cid);
    }

    /// Sends a completion. Other modules call this only for a command that was parked.
    #[inline]
    pub(crate) fn send_completion(&mut self, completion: Completion) {
        let Completion {
            cid,
            status,
            result,
            data,
        } = completion;
        if self.is_closing() {
            return;
        }
        if matches!(self.state, State::Connecting) {
            // The Connect failed. The host may send another Connect on this connection.
            self.state = State::ExpectConnect;
        }
        let data = if status.is_success() { data } else { Pieces::new() };
        let sqhd = if self.flow_control { self.sqhd } else { 0xffff };
        // Without SQ flow control, a response that carries no result can be omitted.
        let is_optional = !self.flow_control && result == 0;
        self.wire
            .respond(&Cqe::new(cid, sqhd, status, result), data, is_optional);
    }

    /// Records that a command in execution holds `bytes` of data, which limits how much more data is requested.
    pub(crate) fn hold(&mut self, bytes: u32) {
        self.r2t_bytes += counted(bytes);
    }

    /// Undoes [`Self::hold`], and requests the data for which there is now room.
    pub(crate) fn release(&mut self, bytes: u32) {
        self.r2t_bytes -= counted(bytes);
        if !self.waiting.is_empty() && !self.is_closing() {
            self.ask_for_data();
        }
    }

    /// Ends the connection from the target's side without reporting a protocol error, as when the controller is gone.
    pub(crate) fn handle_close(&mut self) {
        self.state = State::Closing;
    }

    /// Returns when [`Self::handle_timeout`] has to be called.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.deadline
    }

    /// Returns the bytes held by commands that wait for more data, or for the other half of their fused pair.
    #[inline]
    pub(crate) fn incomplete_bytes(&self) -> usize {
        if self.receiving.is_empty() && self.fused.ready.is_empty() {
            return 0;
        }
        let received = self
            .receiving
            .values()
            .map(|receiving| receiving.received as usize);
        received
            .chain(self.fused.ready.values().map(Request::bytes))
            .sum()
    }

    /// Whether the connection is to be closed once the queued bytes have been sent.
    pub(crate) fn is_closing(&self) -> bool {
        matches!(self.state, State::Closing)
    }

    fn handle_connect(
        &mut self,
        capsule: Capsule<'_>,
        now: Instant,
        admit: impl FnOnce(&Sqe) -> T,
    ) -> Option<Request<T>> {
        let sqe = capsule.sqe;
        if !FabricsCommand::is_fabrics(sqe) || sqe.nsid.get() as u8 != fctype::CONNECT {
            self.out_of_sequence("a command before Connect");
            return None;
        }
        let cid = sqe.cid.get();
        self.inflight.insert(cid);
        self.state = State::Connecting;
        let Some(data) = capsule.data else {
            return self.refuse(cid, Status::TRANSIENT_TRANSPORT_ERROR);
        };
        let length = size_of::<ConnectData>() as u32;
        let pointer = W::data_pointer(sqe);
        match pointer.and_then(|pointer| in_capsule(pointer, data)) {
            Ok(Some(data)) if data.len() == length as usize => {
                Some(Request::new(sqe, Pieces::from_buf([data]), 0, admit(sqe), now))
            }
            Ok(None) if pointer == Ok(DataPointer::Transport { length }) => {
                self.receive(Request::new(sqe, Pieces::new(), 0, admit(sqe), now), length);
                None
            }
            Ok(_) => self.refuse(cid, Status::INVALID_SGL_LENGTH.dnr()),
            Err(status) => self.refuse(cid, status),
        }
    }

    #[cold]
    fn handle_unauthenticated(
        &mut self,
        capsule: Capsule<'_>,
        now: Instant,
        admit: impl FnOnce(&Sqe) -> T,
    ) -> Option<Request<T>> {
        let sqe = capsule.sqe;
        let is_long = W::data_pointer(sqe).is_ok_and(|pointer| pointer.length() > MESSAGE_BYTES_MAX);
        let status = if !AuthCommand::is_auth(sqe) {
            Status::AUTHENTICATION_REQUIRED
        } else if is_long || sqe.fuse() != Ok(Fuse::Normal) {
            Status::INVALID_FIELD
        } else if self.inflight.len() > 0 {
            Status::COMMAND_SEQUENCE_ERROR
        } else {
            return self.handle_command(capsule, now, admit);
        };
        let cid = sqe.cid.get();
        if !self.inflight.insert(cid) {
            self.out_of_sequence("a command identifier that is in use");
            return None;
        }
        self.sqhd = (self.sqhd + 1) % self.entries;
        self.refuse(cid, status.dnr())
    }

    // Inlining is forced because the function has a second, cold caller.
    #[inline(always)]
    fn handle_command(
        &mut self,
        capsule: Capsule<'_>,
        now: Instant,
        admit: impl FnOnce(&Sqe) -> T,
    ) -> Option<Request<T>> {
        let sqe = capsule.sqe;
        let cid = sqe.cid.get();
        if self.inflight.len() >= usize::from(self.entries) {
            self.out_of_sequence("more commands than the queue has entries");
            return None;
        }
        if !self.inflight.insert(cid) {
            self.out_of_sequence("a command identifier that is in use");
            return None;
        }
        self.sqhd = (self.sqhd + 1) % self.entries;
        let fuse = match sqe.fuse() {
            Ok(fuse) => fuse,
            Err(status) => {
                // Like any other command, this command separates the halves of a pair.
                self.pair_up(cid, Fuse::Normal);
                return self.refuse(cid, status);
            }
        };
        if !self.pair_up(cid, fuse) {
            return self.refuse(cid, Status::ABORTED_MISSING_FUSED.dnr());
        }
        let admitted = admit(sqe);
        let pointer = match W::data_pointer(sqe) {
            Ok(pointer) => pointer,
            Err(status) => return self.refuse(cid, status),
        };
        if pointer.length() > TRANSFER_BYTES_MAX {
            return self.refuse(cid, Status::INVALID_FIELD.dnr());
        }
        let mut asked_for = None;
        let (data, reply_bytes_max) = match direction(sqe) {
            Transfer::None => (Pieces::new(), 0),
            Transfer::ToHost if sqe.opcode == gather::OPCODE.0 => {
                let Some(list) = capsule.data else {
                    return self.refuse(cid, Status::TRANSIENT_TRANSPORT_ERROR);
                };
                (Pieces::from_buf([list]), pointer.length())
            }
            Transfer::ToHost => (Pieces::new(), pointer.length()),
            Transfer::FromHost => {
                let Some(data) = capsule.data else {
                    return self.refuse(cid, Status::TRANSIENT_TRANSPORT_ERROR);
                };
                match (in_capsule(pointer, data), pointer) {
                    (Err(status), _) => return self.refuse(cid, status),
                    (Ok(Some(data)), _) => (Pieces::from_buf([data]), 0),
                    (Ok(None), DataPointer::Transport { length }) => {
                        asked_for = Some(length).filter(|&length| length > 0);
                        (Pieces::new(), 0)
                    }
                    (Ok(None), _) => (Pieces::new(), 0),
                }
            }
        };
        // Each arm creates the request in place, because moving a request that was just written stalls the processor.
        match (asked_for, fuse) {
            (None, Fuse::Normal) => Some(Request::new(sqe, data, reply_bytes_max, admitted, now)),
            (None, Fuse::First | Fuse::Second) => {
                self.accept_half(Request::new(sqe, data, reply_bytes_max, admitted, now))
            }
            (Some(length), _) => {
                self.receive(Request::new(sqe, data, reply_bytes_max, admitted, now), length);
                None
            }
        }
    }

    /// Keeps a command until its data has arrived. The data is requested as soon as there is room.
    fn receive(&mut self, request: Request<T>, length: u32) {
        let cid = request.cid();
        let receiving = Receiving {
            request,
            length,
            received: 0,
            gathered: BytesMut::new(),
            asked: false,
            damaged: false,
        };
        self.receiving.insert(cid, receiving);
        if counted(length) == 0 {
            self.waiting.push_front(cid);
        } else {
            self.waiting.push_back(cid);
        }
        self.ask_for_data();
    }

    /// Returns the range of a command's data that has been requested and has not arrived.
    pub(super) fn awaited(&self, cid: u16) -> Option<Range<u32>> {
        let receiving = self.receiving.get(&cid).filter(|receiving| receiving.asked)?;
        Some(receiving.received..receiving.length)
    }

    /// Whether any command waits for its data.
    pub(crate) fn awaits_data(&self) -> bool {
        !self.receiving.is_empty()
    }

    /// Handles the next `length` bytes of a command's data, which must be awaited. `data` is `None` if the bytes were
    /// damaged.
    ///
    /// Returns the request once it has all its data. The request's arrival time is `arrived` if given, or else the arrival
    /// time of the capsule.
    pub(crate) fn handle_data(
        &mut self,
        cid: u16,
        length: u32,
        data: Option<Bytes>,
        arrived: Option<Instant>,
    ) -> Option<Request<T>> {
        let receiving = self.receiving.get_mut(&cid)?;
        receiving.received += length;
        match data {
            Some(data) => receiving.keep(data),
            None => receiving.damaged = true,
        }
        if receiving.received < receiving.length {
            return None;
        }
        let receiving = self.receiving.remove(&cid)?;
        self.r2t_bytes -= counted(receiving.length);
        let request = if receiving.damaged {
            self.refuse(cid, Status::TRANSIENT_TRANSPORT_ERROR)
        } else {
            let mut request = receiving.request;
            request.arrived = arrived.unwrap_or(request.arrived);
            match request.sqe.fuse() {
                Ok(Fuse::Normal) | Err(_) => Some(request),
                Ok(Fuse::First | Fuse::Second) => self.accept_half(request),
            }
        };
        self.ask_for_data();
        request
    }

    /// Stops waiting for the data of one I/O command that is not fused, and returns the command so that it can be refused.
    pub(crate) fn take_incomplete(&mut self) -> Option<Request<T>> {
        let is_plain = |sqe: &Sqe| sqe.fuse() == Ok(Fuse::Normal) && !FabricsCommand::is_fabrics(sqe);
        let mut all = self.receiving.iter();
        let (&cid, _) = all.find(|(_, receiving)| is_plain(&receiving.request.sqe))?;
        let request = self.stop_receiving(cid);
        self.ask_for_data();
        request
    }

    /// Requests the data of the waiting commands, as far as there is room.
    fn ask_for_data(&mut self) {
        while let Some(&cid) = self.waiting.front() {
            let Some(receiving) = self.receiving.get_mut(&cid) else {
                self.waiting.pop_front();
                continue;
            };
            let bytes = counted(receiving.length);
            if bytes > 0 && self.r2t_bytes + bytes > R2T_BYTES_MAX {
                return;
            }
            self.r2t_bytes += bytes;
            receiving.asked = true;
            self.waiting.pop_front();
            self.wire.request_data(cid, receiving.length);
        }
    }

    /// Pairs up fused commands. Returns `false` for a second half without a first, and fails a first half without a second.
    fn pair_up(&mut self, cid: u16, fuse: Fuse) -> bool {
        let first = self.fused.open.take();
        match (first, fuse) {
            (Some(first), Fuse::Second) => {
                self.fused.pairs.insert(first, cid);
                true
            }
            (None, Fuse::Second) => false,
            (first, Fuse::Normal | Fuse::First) => {
                if let Some(first) = first {
                    self.fail(first, Status::ABORTED_MISSING_FUSED.dnr());
                }
                if fuse == Fuse::First {
                    self.fused.open = Some(cid);
                }
                true
            }
        }
    }

    /// Keeps one half of a fused pair until the other half has its data too, and then returns the pair as one request.
    fn accept_half(&mut self, request: Request<T>) -> Option<Request<T>> {
        let cid = request.cid();
        let mut pairs = self.fused.pairs.iter();
        let pair = pairs
            .find(|&(&first, &second)| cid == first || cid == second)
            .map(|(&first, &second)| (first, second));
        self.fused.ready.insert(cid, request);
        let (first, second) = pair?;
        if !self.fused.ready.contains_key(&first) {
            return None;
        }
        let mut request = self.fused.ready.remove(&second)?;
        self.fused.pairs.remove(&first);
        request.fused_first = self.fused.ready.remove(&first).map(Box::new);
        Some(request)
    }

    /// Completes a command with an error instead of returning it to the caller.
    fn refuse(&mut self, cid: u16, status: Status) -> Option<Request<T>> {
        self.fail(cid, status);
        None
    }

    /// Fails a command that was not returned to the caller, and also the other half if the command is fused.
    fn fail(&mut self, cid: u16, status: Status) {
        self.forget(cid);
        self.complete(cid, status);
        if self.fused.open == Some(cid) {
            self.fused.open = None;
        }
        let other = match self.fused.pairs.remove(&cid) {
            Some(second) => Some(second),
            None => self
                .fused
                .pairs
                .iter()
                .find(|&(_, &second)| second == cid)
                .map(|(&first, _)| first),
        };
        if let Some(other) = other {
            self.fused.pairs.remove(&other);
            self.forget(other);
            self.complete(other, Status::ABORTED_FAILED_FUSED);
        }
    }

    /// Drops the state of a command. If its data was already requested, that data arrives unexpectedly, which ends a TCP
    /// connection. This can happen only to a fused pair of which one half has failed.
    fn forget(&mut self, cid: u16) {
        self.fused.ready.remove(&cid);
        self.stop_receiving(cid);
    }

    fn stop_receiving(&mut self, cid: u16) -> Option<Request<T>> {
        // Remove the stale entry, so that a later command with this identifier gets its own position in the queue.
        self.waiting.retain(|&waiting| waiting != cid);
        let receiving = self.receiving.remove(&cid)?;
        if receiving.asked {
            self.r2t_bytes -= counted(receiving.length);
        }
        Some(receiving.request)
    }

    fn complete(&mut self, cid: u16, status: Status) {
        self.handle_completion(Completion {
            cid,
            status,
            result: 0,
            data: Pieces::new(),
        });
    }

    #[cold]
    pub(crate) fn out_of_sequence(&mut self, received: &'static str) {
        tracing::warn!(received, "the host broke the protocol");
        self.terminate(TermReason::new(FatalErrorStatus::PDU_SEQUENCE_ERROR), &[]);
    }

    pub(super) fn terminate(&mut self, reason: TermReason, offending: &[u8]) {
        tracing::warn!(%reason, "fatal transport error; terminating the connection");
        crate::metrics::connection_terminated();
        self.wire.terminate(reason, offending);
        self.state = State::Closing;
        self.receiving.clear();
    }
}

/// Returns the command's in-capsule data. Returns `None` if the transport moves the data, or if there is no data.
fn in_capsule(pointer: DataPointer, mut data: Bytes) -> Result<Option<Bytes>, Status> {
    match pointer {
        DataPointer::Transport { .. } => Ok(None),
        DataPointer::InCapsule { offset, length } => {
            let start = usize::try_from(offset).map_err(|_| Status::INVALID_SGL_OFFSET.dnr())?;
            let end = start
                .checked_add(length as usize)
                .filter(|&end| end <= data.len());
            data.truncate(end.ok_or(Status::INVALID_SGL_OFFSET.dnr())?);
            data.advance(start);
            Ok((!data.is_empty()).then_some(data))
        }
    }
}
