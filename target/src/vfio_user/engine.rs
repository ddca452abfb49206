//! Runs the queues of a guest's controller: fetches commands from guest memory, executes them, and posts their completions.
//! A *life* of the controller lasts from its enabling to the next reset.
//!
//! The guest writes a doorbell either to a register, which the vfio-user client passes on, or into guest memory (Doorbell
//! Buffer Config). The engine polls that memory while it is awake, and writes the event indices before it sleeps.
//!
//! A fault in guest memory may be temporary while the client rearranges its mappings: see [`GuestMemory::settled_at`]. Until
//! that time, an access that faults waits. Afterwards a command fails, and an unreachable queue is fatal for the controller.

use std::cell::Cell;
use std::collections::VecDeque;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Instant;

use weft_block::polling::note_activity;
use weft_buffer::PooledFuture;
use weft_proto::nvme::opcode::NvmOpcode;
use weft_proto::nvme::sqe::{Fuse, Sqe};
use weft_proto::nvme::status::Status;
use zerocopy::FromBytes;

use super::doorbell_page::DoorbellPage;
use super::queue::{CompletionQueue, SubmissionQueue};
use super::registers::Doorbell;
use super::transfer::{Refusal, Segments, admin_bytes, io_bytes};
use crate::controller::{Controller, IoRequest};
use crate::guest::memory::{Fault, GuestMemory};
use crate::io::{self as nvm, Finished, VERIFY_BYTES};
use crate::metrics::{self, Op, Tally};
use crate::request::{Completion, Pieces, Request, Transfer, direction};
use crate::running_set::RunningSet;

mod admin;
mod again;
mod doorbell;
mod image;

use again::{Again, is_passing};
pub(super) use image::EngineImage;

/// Most commands fetched from one queue in one iteration, so that the other queues are served too.
const COMMANDS_PER_ITERATION: u32 = 64;

/// Limit on the data of commands in execution, beyond which no I/O command is fetched. NVMe/TCP has the same limit.
const EXECUTING_BYTES_MAX: u64 = 8 << 20;

/// A write's data is divided by this number before it counts against the limit. A write may wait for space or drives, and
/// must not block a read, or the TRIM that makes space.
const WRITES_COUNT: u64 = 8;

/// Identifies the life and the queue of a command in execution, and the guest memory that receives its data.
struct Ticket {
    life: u64,
    sqid: u16,
    segments: Segments,
    /// The bytes that count against [`EXECUTING_BYTES_MAX`].
    bytes: u64,
}

/// A command that has finished executing.
struct Done {
    ticket: Ticket,
    finished: Finished,
}

/// A command in execution.
struct Execution {
    done: PooledFuture<Done>,
    /// For a read, the bytes that count against [`EXECUTING_BYTES_MAX`]. A read changes nothing, so a reset drops it instead
    /// of waiting for it.
    read_bytes: Option<u64>,
}

impl Future for Execution {
    type Output = Done;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Done> {
        Pin::new(&mut self.done).poll(cx)
    }
}

/// The result of fetching the command at a queue's head.
enum Taken {
    /// The command has started or completed.
    Yes,
    /// The command stays in the queue, because its memory is missing and may come back.
    NotYet,
}

/// The guest addresses of the shadow doorbells and of the event indices.
#[derive(Clone, Copy, Debug, serde::Serialize, serde::Deserialize)]
struct Shadow {
    doorbells: u64,
    events: u64,
}

/// The queues of one controller in a guest.
pub(super) struct Engine {
    controller: Rc<Controller>,
    /// The highest possible QID.
    io_queues: u16,
    /// The queues by QID, up to the highest QID that was ever used. The admin queue is 0.
    submission: Vec<Option<SubmissionQueue>>,
    completion: Vec<Option<CompletionQueue>>,
    shadow: Option<Shadow>,
    /// Doorbell registers that the client has mapped into the guest. If they are set, there are no shadow doorbells.
    mapped: Option<DoorbellPage>,
    running: RunningSet<Execution>,
    /// Finished commands whose completions wait for guest memory that may come back.
    stalled: VecDeque<Done>,
    /// Whether shadow doorbells are allowed. They are not with a pin-based interrupt, whose line stays asserted until the
    /// engine learns that the host has consumed the completions.
    allows_shadow: bool,
    /// The number of the current life, which changes with every reset. Commands that are being retried share it.
    life: Rc<Cell<u64>>,
    executing_bytes: u64,
    /// The commands of the current iteration that completed at once.
    tally: Tally,
    /// Whether the engine has stopped fetching commands.
    stopped: bool,
    /// Whether fetching is paused, which the host is not told.
    pub(super) paused: bool,
    /// When to retry after a memory fault that may be temporary.
    retry_at: Option<Instant>,
}

impl Engine {
    pub(super) fn new(controller: Rc<Controller>, io_queues: u16, mapped: Option<DoorbellPage>) -> Self {
        Self {
            controller,
            io_queues,
            submission: vec![None],
            completion: vec![None],
            paused: false,
            shadow: None,
            mapped,
            running: RunningSet::new(),
            stalled: VecDeque::new(),
            allows_shadow: false,
            life: Rc::default(),
            executing_bytes: 0,
            tally: Tally::default(),
            stopped: true,
            retry_at: None,
        }
    }

    /// Makes room for the queues of `qid`.
    fn reach(&mut self, qid: usize) {
        let queues = self.submission.len().max(qid + 1);
        self.submission.resize_with(queues, || None);
        self.completion.resize_with(queues, || None);
    }

    /// Begins a life of the controller, with these admin queues.
    pub(super) fn begin(&mut self, submission: SubmissionQueue, mut completion: CompletionQueue) {
        completion.submission_queues = 1;
        self.submission[0] = Some(submission);
        self.completion[0] = Some(completion);
        self.begin_doorbell(Doorbell::Tail(0));
        self.begin_doorbell(Doorbell::Head(0));
        self.stopped = false;
    }

    /// Ends a life: drops the queues and the reads. Other commands continue, but their completions are discarded.
    pub(super) fn end(&mut self) {
        self.life.set(self.life.get() + 1);
        self.running.drop_unless(|execution| {
            if let Some(bytes) = execution.read_bytes {
                self.executing_bytes -= bytes;
                metrics::command_dropped();
            }
            execution.read_bytes.is_none()
        });
        for queue in self.submission.iter_mut().filter_map(Option::take) {
            if queue.fused.is_some() {
                metrics::command_dropped();
            }
        }
        self.completion.iter_mut().for_each(|queue| *queue = None);
        self.shadow = None;
        self.stopped = true;
        for done in self.stalled.drain(..) {
            self.executing_bytes -= done.ticket.bytes;
        }
        self.retry_at = None;
    }

    /// Stops fetching commands.
    pub(super) fn stop(&mut self) {
        self.stopped = true;
    }

    /// Whether the engine has stopped fetching commands.
    pub(super) fn is_stopped(&self) -> bool {
        self.stopped
    }

    /// Sets whether a host may use shadow doorbells.
    pub(super) fn allow_shadow(&mut self, allowed: bool) {
        self.allows_shadow = allowed;
    }

    /// Whether no command of any life is in execution, or waits to post its completion.
    pub(super) fn is_idle(&self) -> bool {
        self.running.is_empty() && self.stalled.is_empty()
    }

    pub(super) fn running(&self) -> usize {
        self.running.len()
    }

    /// Waits for the next command to finish, and discards its result. Returns `false` if no command is in execution.
    pub(super) async fn next_done(&mut self) -> bool {
        self.running.next().await.is_some()
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.retry_at
    }

    // Polling.

    /// Posts the completions of the commands that the device has finished. `memory` is `None` while the controller may not
    /// access guest memory, and the completions then wait.
    pub(super) fn poll_running(
        &mut self,
        cx: &mut Context<'_>,
        memory: Option<&GuestMemory>,
        now: Instant,
    ) -> bool {
        let mut progress = false;
        while let Poll::Ready(Some(done)) = self.running.poll_next(cx) {
            progress = true;
            match memory {
                Some(memory) => self.finish(done, memory, now),
                None if done.ticket.life == self.life.get() => self.stalled.push_back(done),
                None => self.executing_bytes -= done.ticket.bytes,
            }
        }
        progress
    }

    /// Retries stalled completions, fetches commands, and reports asynchronous events. Returns whether it made progress.
    pub(super) fn poll_queues(&mut self, memory: &GuestMemory, now: Instant) -> bool {
        let mut progress = false;
        if self.retry_at.is_some_and(|at| at <= now) {
            self.retry_at = None;
        }
        for _ in 0..self.stalled.len() {
            let Some(done) = self.stalled.pop_front() else {
                break;
            };
            let waiting = self.stalled.len();
            self.finish(done, memory, now);
            progress |= self.stalled.len() == waiting;
        }
        for sqid in 0..self.submission.len() as u16 {
            progress |= self.take_commands(sqid, memory, now);
        }
        progress | self.poll_events(memory, now)
    }

    fn take_commands(&mut self, sqid: u16, memory: &GuestMemory, now: Instant) -> bool {
        let mut taken = 0;
        // The admin queue has no limit: its commands hold no data, and a host sends them when its I/O commands take long.
        while taken < COMMANDS_PER_ITERATION
            && !(self.stopped || self.paused)
            && (sqid == 0 || self.executing_bytes <= EXECUTING_BYTES_MAX)
        {
            let Some(queue) = &self.submission[usize::from(sqid)] else {
                break;
            };
            if queue.deleting.is_some() || queue.head == queue.tail || !self.has_room(queue.cqid, memory) {
                break;
            }
            let Some(queue) = &mut self.submission[usize::from(sqid)] else {
                break;
            };
            let mut entry = [0; 64];
            if let Err(fault) = memory.read(queue.next_at(), &mut entry) {
                self.queue_fault(fault, memory, now);
                break;
            }
            let sqe = Sqe::read_from_bytes(&entry).expect("an entry is 64 bytes");
            let head = queue.head;
            queue.head = queue.after_head();
            match self.take(sqid, sqe, memory, now) {
                Taken::Yes => taken += 1,
                Taken::NotYet => {
                    if let Some(queue) = &mut self.submission[usize::from(sqid)] {
                        queue.head = head;
                    }
                    self.wait_for_memory(memory, now);
                    break;
                }
            }
        }
        if taken > 0 {
            self.tally.count(now);
            note_activity();
            self.trail_event(sqid, memory);
        }
        taken > 0
    }

    /// Starts or refuses one command. Its completion queue must have room for the completion.
    fn take(&mut self, sqid: u16, sqe: Sqe, memory: &GuestMemory, now: Instant) -> Taken {
        let admitted = (sqid > 0).then(|| self.controller.admit(&sqe)).flatten();
        let bytes = if sqid == 0 {
            admin_bytes(&sqe)
        } else {
            io_bytes(&sqe, admitted.as_ref().map(|admitted| admitted.open.info()))
        };
        let mut request = Request::new(&sqe, Pieces::new(), 0, admitted, now);
        let gathered = bytes.map_err(Refusal::Status).and_then(|bytes| {
            if sqid == 0 && sqe.uses_sgl()? {
                return Err(Status::INVALID_FIELD.dnr().into());
            }
            let segments = Segments::resolve(&sqe, bytes, memory)?;
            match direction(&sqe) {
                Transfer::FromHost if bytes > 0 => request.data.push(segments.read(memory)?),
                Transfer::ToHost => request.reply_bytes_max = bytes,
                Transfer::FromHost | Transfer::None => {}
            }
            Ok(segments)
        });
        let refused = match gathered {
            Ok(segments) => {
                self.reserve(sqid);
                self.start(sqid, request, segments, memory, now);
                return Taken::Yes;
            }
            Err(Refusal::Fault(_)) if may_settle(memory, now) => return Taken::NotYet,
            Err(Refusal::Fault(fault)) => {
                tracing::debug!(
                    %fault,
                    "data pointer is outside accessible guest memory; failing the command"
                );
                Status::DATA_TRANSFER_ERROR.dnr()
            }
            // `admin_bytes` does not know every admin opcode, so let the admin command handlers decide.
            Err(Refusal::Status(status)) if sqid == 0 && status.code() == Status::INVALID_OPCODE => {
                self.reserve(sqid);
                self.start(sqid, request, Segments::default(), memory, now);
                return Taken::Yes;
            }
            Err(Refusal::Status(status)) => status,
        };
        self.reserve(sqid);
        self.break_pair(sqid, memory, now);
        self.refuse(sqid, &request, refused, memory, now);
        Taken::Yes
    }

    fn start(
        &mut self,
        sqid: u16,
        request: IoRequest,
        segments: Segments,
        memory: &GuestMemory,
        now: Instant,
    ) {
        if sqid == 0 {
            metrics::command_started();
            return self.start_admin(request, segments, memory, now);
        }
        match request.sqe.fuse() {
            Ok(Fuse::Normal) => {
                self.break_pair(sqid, memory, now);
                self.start_io(sqid, request, segments, memory, now);
            }
            Ok(Fuse::First) => {
                self.break_pair(sqid, memory, now);
                metrics::command_started();
                if let Some(queue) = &mut self.submission[usize::from(sqid)] {
                    queue.fused = Some(request);
                }
            }
            Ok(Fuse::Second) => {
                let first = self.submission[usize::from(sqid)]
                    .as_mut()
                    .and_then(|queue| queue.fused.take());
                match first {
                    Some(first) => {
                        let pair = Request {
                            fused_first: Some(Box::new(first)),
                            ..request
                        };
                        self.start_io(sqid, pair, segments, memory, now);
                    }
                    None => {
                        let status = Status::ABORTED_MISSING_FUSED.dnr();
                        self.refuse(sqid, &request, status, memory, now);
                    }
                }
            }
            Err(status) => {
                self.break_pair(sqid, memory, now);
                self.refuse(sqid, &request, status, memory, now);
            }
        }
    }

    /// Fails the first half of a fused pair whose second half did not follow.
    fn break_pair(&mut self, sqid: u16, memory: &GuestMemory, now: Instant) {
        let first = self.submission[usize::from(sqid)]
            .as_mut()
            .and_then(|queue| queue.fused.take());
        if let Some(first) = first {
            let status = Status::ABORTED_MISSING_FUSED.dnr();
            self.complete_now(sqid, &first, status, memory, now);
        }
    }

    /// Starts a command, or a pair whose first half has been counted as started.
    fn start_io(
        &mut self,
        sqid: u16,
        request: IoRequest,
        segments: Segments,
        memory: &GuestMemory,
        now: Instant,
    ) {
        let is_read = request.changes_nothing();
        let bytes = match u64::from(segments.bytes()) {
            _ if request.sqe.opcode == NvmOpcode::VERIFY.0 => VERIFY_BYTES.into(),
            bytes if is_read => bytes,
            bytes => bytes / WRITES_COUNT,
        };
        let ticket = Ticket {
            life: self.life.get(),
            sqid,
            segments,
            bytes,
        };
        let again = Again::new(&request, Rc::clone(&self.controller), Rc::clone(&self.life));
        let attempt = match nvm::start(request, Some(&mut self.tally)) {
            nvm::Execution::Finished(completion) if !is_passing(&completion) => {
                self.executing_bytes += bytes;
                self.running_on(sqid, 1);
                let finished = completion.into();
                return self.finish(Done { ticket, finished }, memory, now);
            }
            nvm::Execution::Running(running) => {
                metrics::command_started();
                nvm::Execution::Running(running)
            }
            passing => passing,
        };
        self.executing_bytes += bytes;
        self.running_on(sqid, 1);
        let done = PooledFuture::new(async move {
            let finished = match attempt {
                nvm::Execution::Finished(completion) => completion.into(),
                nvm::Execution::Running(running) => running.await,
            };
            let finished = if again::is_repeated(&finished) {
                Box::pin(again.until_served(finished)).await
            } else {
                finished
            };
            Done { ticket, finished }
        });
        self.running.push(Execution {
            done,
            read_bytes: is_read.then_some(bytes),
        });
    }

    // Completions.

    /// Posts the data and the completion of a finished command, unless the controller was reset since the command started.
    fn finish(&mut self, mut done: Done, memory: &GuestMemory, now: Instant) {
        let Ticket {
            life, sqid, bytes, ..
        } = done.ticket;
        if life != self.life.get() {
            self.executing_bytes -= bytes;
            return;
        }
        let completion = &mut done.finished.completion;
        if completion.status.is_success() && !completion.data.is_empty() {
            match done.ticket.segments.write(&completion.data, memory) {
                Ok(()) => completion.data.clear(),
                Err(_) if may_settle(memory, now) => return self.stall(done, memory, now),
                Err(fault) => {
                    tracing::debug!(
                        %fault,
                        "cannot write the command's data to guest memory; failing the command"
                    );
                    completion.status = Status::DATA_TRANSFER_ERROR.dnr();
                    completion.data.clear();
                }
            }
        }
        while let Some(completion) = done.finished.first.take() {
            if let Err(fault) = self.post(sqid, &completion, memory) {
                done.finished.first = Some(completion);
                return self.cannot_post(done, fault, memory, now);
            }
        }
        if let Err(fault) = self.post(sqid, &done.finished.completion, memory) {
            return self.cannot_post(done, fault, memory, now);
        }
        self.executing_bytes -= bytes;
        self.running_on(sqid, -1);
        self.deletion_due(sqid, memory, now);
    }

    fn cannot_post(&mut self, done: Done, fault: Fault, memory: &GuestMemory, now: Instant) {
        if may_settle(memory, now) {
            return self.stall(done, memory, now);
        }
        self.executing_bytes -= done.ticket.bytes;
        self.running_on(done.ticket.sqid, -1);
        self.queue_fault(fault, memory, now);
    }

    fn stall(&mut self, done: Done, memory: &GuestMemory, now: Instant) {
        self.stalled.push_back(done);
        self.wait_for_memory(memory, now);
    }

    /// Completes a command that was never started.
    fn refuse(&mut self, sqid: u16, request: &IoRequest, status: Status, memory: &GuestMemory, now: Instant) {
        metrics::command_started();
        self.complete_now(sqid, request, status, memory, now);
    }

    /// Completes a command that was counted as started and not executed.
    fn complete_now(
        &mut self,
        sqid: u16,
        request: &IoRequest,
        status: Status,
        memory: &GuestMemory,
        now: Instant,
    ) {
        let op = if sqid == 0 { Op::Admin } else { Op::Other };
        metrics::command_completed(op, status.is_success(), 0, request.arrived.elapsed());
        self.complete(sqid, request.complete(status), Segments::default(), memory, now);
    }

    /// Posts the completion of a command that never reached a device.
    fn complete(
        &mut self,
        sqid: u16,
        completion: Completion,
        segments: Segments,
        memory: &GuestMemory,
        now: Instant,
    ) {
        let ticket = Ticket {
            life: self.life.get(),
            sqid,
            segments,
            bytes: 0,
        };
        let finished = completion.into();
        self.running_on(sqid, 1);
        self.finish(Done { ticket, finished }, memory, now);
    }

    fn post(&mut self, sqid: u16, completion: &Completion, memory: &GuestMemory) -> Result<(), Fault> {
        // No host waits for a completion from a queue that was deleted.
        let Some(queue) = &self.submission[usize::from(sqid)] else {
            return Ok(());
        };
        let (cqid, sqhd) = (usize::from(queue.cqid), queue.head);
        let Some(target) = &mut self.completion[cqid] else {
            return Ok(());
        };
        let Completion {
            cid, status, result, ..
        } = *completion;
        target.post(memory, sqid, sqhd, cid, status, result)?;
        if sqid > 0 {
            self.controller.note_completion(sqid, completion);
        }
        Ok(())
    }

    fn running_on(&mut self, sqid: u16, change: isize) {
        if let Some(queue) = &mut self.submission[usize::from(sqid)] {
            queue.running = queue.running.saturating_add_signed(change);
        }
    }

    fn reserve(&mut self, sqid: u16) {
        if let Some(queue) = &self.submission[usize::from(sqid)]
            && let Some(target) = &mut self.completion[usize::from(queue.cqid)]
        {
            target.reserve();
        }
    }

    fn poll_events(&mut self, memory: &GuestMemory, now: Instant) -> bool {
        let mut progress = false;
        while !self.stopped && self.has_room(0, memory) {
            let Some(completion) = self.controller.poll_event() else {
                break;
            };
            self.reserve(0);
            self.complete(0, completion, Segments::default(), memory, now);
            progress = true;
        }
        progress
    }

    /// Calls `raise` for the vector of every queue with new completions.
    pub(super) fn take_fresh(&mut self, mut raise: impl FnMut(u16)) {
        for queue in self.completion.iter_mut().flatten() {
            if std::mem::take(&mut queue.fresh)
                && let Some(vector) = queue.vector
            {
                raise(vector);
            }
        }
    }

    /// Whether a completion queue with interrupts has completions that the host has not consumed.
    pub(super) fn has_untaken(&self) -> bool {
        let mut queues = self.completion.iter().flatten();
        queues.any(|queue| queue.vector.is_some() && queue.used() > 0)
    }

    // Faults.

    fn wait_for_memory(&mut self, memory: &GuestMemory, now: Instant) {
        let settled = memory.settled_at().unwrap_or(now);
        // The access is retried when the mappings have settled, and whenever the client adds a mapping.
        self.retry_at = Some(settled.max(now));
    }

    /// Handles a fault in the memory of a queue itself.
    fn queue_fault(&mut self, fault: Fault, memory: &GuestMemory, now: Instant) {
        if may_settle(memory, now) {
            self.wait_for_memory(memory, now);
        } else {
            tracing::warn!(
                %fault,
                "queue is outside accessible guest memory; setting Controller Fatal Status"
            );
            self.controller.set_fatal();
        }
    }
}

/// Whether a memory fault may be temporary, because the client may still be rearranging its mappings.
fn may_settle(memory: &GuestMemory, now: Instant) -> bool {
    memory.settled_at().is_some_and(|settled| now < settled)
}
