//! The commands of a host's queue pair on any fabric: identifiers, the wait for a slot, fused pairs, timeouts, and
//! their end with the connection.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::time::{Duration, Instant};

use weft_proto::nvme::sqe::{Fuse, Sqe};

use super::{
    CID_SLOT_BITS, CloseReason, Command, CommandError, Completion, Payload, QUEUE_DEPTH_MAX, QueueOptions,
};

/// What a transport does for [`Commands`]. It only queues; its connection sends.
pub(crate) trait Wire {
    /// What it keeps with a command in flight.
    type Transfer: Debug;

    /// Whether commands may be started.
    fn is_ready(&self) -> bool;

    /// Queues a command, and sets its data pointer.
    fn send(&mut self, sqe: Sqe, payload: Payload) -> Self::Transfer;

    /// Whether any of a command may have reached the controller.
    fn was_sent(&self, transfer: &Self::Transfer) -> bool;

    /// Drops what has not been sent. None of it may be sent afterwards.
    fn discard(&mut self);
}

#[derive(Debug)]
struct InFlight<T, X> {
    context: T,
    started: Instant,
    /// Silence about it ends the connection.
    expires: bool,
    transfer: X,
}

#[derive(Debug)]
struct Slot<T, X> {
    /// Four bits, so that a late completion is not taken for the slot's next command.
    generation: u16,
    in_flight: Option<InFlight<T, X>>,
}

/// The commands of one queue pair. `T` is what the caller wants back with each completion.
#[derive(Debug)]
pub(crate) struct Commands<T, W: Wire> {
    pub(crate) wire: W,
    closed: Option<CloseReason>,
    command_timeout: Duration,
    slots: Vec<Slot<T, W::Transfer>>,
    free: Vec<u16>,
    /// Commands that wait for the transport or for a slot, in order.
    waiting: VecDeque<(Command, T)>,
    completions: VecDeque<(T, Result<Completion, CommandError>)>,
    /// When the youngest of the commands was started that have been completed.
    last_completed: Option<Instant>,
}

impl<T, W: Wire> Commands<T, W> {
    pub(crate) fn new(wire: W, options: &QueueOptions) -> Self {
        let depth = options.depth.clamp(1, QUEUE_DEPTH_MAX);
        Self {
            wire,
            closed: None,
            command_timeout: options.command_timeout,
            slots: (0..depth)
                .map(|_| Slot {
                    generation: 0,
                    in_flight: None,
                })
                .collect(),
            free: (0..depth).rev().collect(),
            waiting: VecDeque::new(),
            completions: VecDeque::new(),
            last_completed: None,
        }
    }

    /// Commands that have no completion yet, waiting ones included.
    pub(crate) fn outstanding(&self) -> usize {
        self.slots.len() - self.free.len() + self.waiting.len()
    }

    /// Why the connection ended, if it has.
    pub(crate) fn closed(&self) -> Option<CloseReason> {
        self.closed
    }

    /// Takes a command. It starts when a slot is free; on a closed connection it completes as not sent.
    pub(crate) fn submit(&mut self, command: Command, context: T, now: Instant) {
        if self.closed().is_some() {
            self.completions.push_back((context, Err(CommandError::NotSent)));
            return;
        }
        if self.waiting.is_empty() && self.has_slot() {
            self.start(command, context, now);
        } else {
            self.waiting.push_back((command, context));
        }
    }

    /// Takes a fused pair. Both start at once, when two slots are free, or neither does.
    pub(crate) fn submit_pair(&mut self, pair: [(Command, T); 2], now: Instant) {
        if self.closed().is_some() || self.slots.len() < 2 {
            let refused = pair.map(|(_, context)| (context, Err(CommandError::NotSent)));
            return self.completions.extend(refused);
        }
        let begin_by = pair[0].0.begin_by;
        for ((command, context), fuse) in pair.into_iter().zip([Fuse::First, Fuse::Second]) {
            let sqe = command.sqe.with_fuse(fuse);
            self.waiting.push_back((
                Command {
                    sqe,
                    begin_by,
                    ..command
                },
                context,
            ));
        }
        self.start_waiting(now);
    }

    /// Ends the connection if a command has expired.
    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        if self.poll_timeout().is_some_and(|deadline| deadline <= now) {
            self.handle_closed(CloseReason::CommandTimeout);
        }
    }

    /// The earliest time at which [`Self::handle_timeout`] has something to do.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.slots
            .iter()
            .filter_map(|slot| slot.in_flight.as_ref())
            .filter(|command| command.expires)
            .map(|command| command.started + self.command_timeout)
            .min()
    }

    /// When the youngest of the commands was started that have been completed: what was sent then has arrived.
    pub(crate) fn last_completed(&self) -> Option<Instant> {
        self.last_completed
    }

    /// The connection has ended. Commands without a completion end as lost, or as not sent where no byte of them
    /// was handed to the transport, nor will be. Only the first reason counts.
    pub(crate) fn handle_closed(&mut self, reason: CloseReason) {
        if self.closed().is_some() {
            return;
        }
        self.closed = Some(reason);
        // What is called "not sent" here may be repeated elsewhere at once: it must not go out after that.
        self.wire.discard();
        for slot in &mut self.slots {
            if let Some(command) = slot.in_flight.take() {
                let error = if self.wire.was_sent(&command.transfer) {
                    CommandError::Lost
                } else {
                    CommandError::NotSent
                };
                self.completions.push_back((command.context, Err(error)));
            }
        }
        self.free.clear();
        self.slots.clear();
        for (_, context) in self.waiting.drain(..) {
            self.completions.push_back((context, Err(CommandError::NotSent)));
        }
    }

    /// The next finished command.
    pub(crate) fn poll_completion(&mut self) -> Option<(T, Result<Completion, CommandError>)> {
        self.completions.pop_front()
    }

    /// Whether a command can be started.
    fn has_slot(&self) -> bool {
        self.wire.is_ready() && !self.free.is_empty()
    }

    pub(super) fn start_waiting(&mut self, now: Instant) {
        let slots = |next: &(Command, T)| 1 + usize::from(next.0.sqe.fuse() == Ok(Fuse::First));
        while self.has_slot()
            && let Some((command, context)) = self.waiting.pop_front_if(|next| slots(next) <= self.free.len())
        {
            self.start(command, context, now);
        }
    }

    fn start(&mut self, command: Command, context: T, now: Instant) {
        if command.begin_by.is_some_and(|by| now > by) {
            self.completions.push_back((context, Err(CommandError::NotSent)));
            return;
        }
        let index = self
            .free
            .pop()
            .expect("a command is started when there is a slot");
        let slot = &mut self.slots[usize::from(index)];
        slot.generation = (slot.generation + 1) & 0xf;
        let cid = index | slot.generation << CID_SLOT_BITS;
        let mut sqe = command.sqe;
        sqe.cid = cid.into();
        slot.in_flight = Some(InFlight {
            context,
            started: now,
            expires: command.expires,
            transfer: self.wire.send(sqe, command.payload),
        });
    }

    /// Returns the transfer of the command in flight that `cid` names.
    #[inline]
    pub(super) fn transfer(&mut self, cid: u16) -> Option<&mut W::Transfer> {
        let slot = self.slots.get_mut(usize::from(cid & (QUEUE_DEPTH_MAX - 1)))?;
        let command = slot.in_flight.as_mut()?;
        (slot.generation == cid >> CID_SLOT_BITS).then_some(&mut command.transfer)
    }

    /// Ends a command that [`Self::transfer`] has found, with the completion that `finish` makes.
    #[inline]
    pub(super) fn complete(&mut self, cid: u16, finish: impl FnOnce(W::Transfer) -> Completion) {
        let index = cid & (QUEUE_DEPTH_MAX - 1);
        let Some(command) = self.slots[usize::from(index)].in_flight.take() else {
            return;
        };
        self.free.push(index);
        self.last_completed = self.last_completed.max(Some(command.started));
        self.completions
            .push_back((command.context, Ok(finish(command.transfer))));
    }
}
