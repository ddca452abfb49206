//! One connection's device: what the front end has set up, and the requests in execution.

mod image;
mod setup;

use std::cell::RefCell;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use rustix::net::SendFlags;
use serde::{Deserialize, Serialize};
use weft_block::Device;
use weft_block::polling::note_activity;
use weft_buffer::PooledFuture;

use super::chain::Chain;
use super::inflight::Inflight;
use super::memory::{Memory, SharedFile};
use super::message;
use super::request::{Disk, STEP_BYTES};
use super::ring::{Broken, Ring};
use crate::guest::eventfd::{Signal, Wakeup};
use crate::guest::replies::Replies;
use crate::running_set::RunningSet;
pub(super) use image::BackendImage;

/// Data of requests in execution beyond which no more are taken.
const EXECUTING_BYTES_MAX: u64 = 32 << 20;

/// Requests taken from one queue in one iteration, so that other queues have theirs.
const REQUESTS_PER_ITERATION: usize = 64;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
enum State {
    #[default]
    Stopped,
    Started,
    /// Its guest has made a mistake.
    Broken,
    /// The front end waits for the end of its requests.
    Stopping,
}

#[derive(Default)]
struct Queue {
    ring: Ring,
    state: State,
    is_disabled: bool,
    kick: Option<Wakeup>,
    call: Option<Signal>,
    running: usize,
    /// Its ring was found empty, and there has been no kick since.
    is_empty: bool,
}

impl Queue {
    fn fail(&mut self, index: usize, reason: Broken) {
        tracing::warn!(queue = index, %reason, "virtqueue stopped until the guest resets the device");
        if self.state != State::Stopping {
            self.state = State::Broken;
        }
    }
}

/// A request that has been executed.
struct Done {
    queue: usize,
    head: u16,
    written: u32,
    /// Counted against [`EXECUTING_BYTES_MAX`].
    bytes: u64,
}

pub(super) struct Backend {
    disk: Rc<Disk>,
    features: u64,
    queues: Vec<Queue>,
    inflight: Option<SharedFile>,
    /// For this side's messages to the front end.
    channel: Option<OwnedFd>,
    /// The size that the front end knows, in blocks.
    told_blocks: Option<u64>,
    running: RunningSet<PooledFuture<Done>>,
    executing_bytes: u64,
    pub(super) is_paused: bool,
}

impl Backend {
    pub(super) fn new(device: Device, serial: String) -> Self {
        Self {
            disk: Rc::new(Disk {
                memory: RefCell::default(),
                device: RefCell::new(Some(device)),
                serial,
            }),
            features: 0,
            queues: Vec::new(),
            inflight: None,
            channel: None,
            told_blocks: None,
            running: RunningSet::new(),
            executing_bytes: 0,
            is_paused: false,
        }
    }

    /// Does what there is to do, and returns whether there was something.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, replies: &mut Replies) -> bool {
        let mut progress = false;
        while let Poll::Ready(Some(done)) = self.running.poll_next(cx) {
            progress = true;
            self.complete(&done);
        }
        for index in 0..self.queues.len() {
            let queue = &mut self.queues[index];
            if queue.kick.as_ref().is_some_and(|kick| kick.poll(cx)) {
                queue.is_empty = false;
            }
            match self
                .take_requests(index, cx)
                .and_then(|taken| self.interrupt(index).map(|()| taken))
            {
                Ok(taken) => progress |= taken,
                Err(reason) => self.queues[index].fail(index, reason),
            }
            let queue = &mut self.queues[index];
            if queue.state == State::Stopping && queue.running == 0 && !queue.ring.has_repeats() {
                (queue.state, queue.kick) = (State::Stopped, None);
                replies.push(&message::stopped(index, queue.ring.next_available), None);
            }
        }
        self.tell_size();
        self.disk.memory.borrow_mut().poll_release(cx);
        progress
    }

    fn take_requests(&mut self, index: usize, cx: &mut Context<'_>) -> Result<bool, Broken> {
        let mut taken = 0;
        while taken < REQUESTS_PER_ITERATION && !self.is_paused && self.executing_bytes < EXECUTING_BYTES_MAX
        {
            let (queue, memory) = (&mut self.queues[index], self.disk.memory.borrow());
            // The front end takes every request before its base for completed, also those of a former process.
            let is_open = match queue.state {
                State::Started => !queue.is_disabled && !queue.is_empty && !memory.lacks_log(),
                State::Stopping => queue.ring.has_repeats(),
                State::Stopped | State::Broken => false,
            };
            if !is_open || queue.running >= queue.ring.size.into() {
                break;
            }
            let Some(head) = queue
                .ring
                .take(&memory, Inflight::of(self.inflight.as_ref(), index))?
            else {
                queue.is_empty = true;
                break;
            };
            let chain = Chain::read(&memory.guest, queue.ring.descriptors, queue.ring.size, head)?;
            drop(memory);
            let (disk, bytes) = (
                Rc::clone(&self.disk),
                (chain.readable.bytes + chain.writable.bytes).min(STEP_BYTES),
            );
            let mut request = PooledFuture::new(async move {
                Done {
                    queue: index,
                    head,
                    written: disk.execute(chain).await,
                    bytes,
                }
            });
            (queue.running, self.executing_bytes, taken) =
                (queue.running + 1, self.executing_bytes + bytes, taken + 1);
            // Here, so that requests reach the device in their order.
            match Pin::new(&mut request).poll(cx) {
                Poll::Ready(done) => self.complete(&done),
                Poll::Pending => self.running.push(request),
            }
            note_activity();
        }
        Ok(taken > 0)
    }

    fn complete(&mut self, done: &Done) {
        let (queue, inflight) = (
            &mut self.queues[done.queue],
            Inflight::of(self.inflight.as_ref(), done.queue),
        );
        (queue.running, self.executing_bytes) = (queue.running - 1, self.executing_bytes - done.bytes);
        if let Err(reason) =
            queue
                .ring
                .complete(&self.disk.memory.borrow(), inflight, done.head, done.written)
        {
            queue.fail(done.queue, reason);
        }
    }

    fn interrupt(&mut self, index: usize) -> Result<(), Broken> {
        let Queue {
            ring,
            state: State::Started | State::Stopping,
            call: Some(call),
            ..
        } = &mut self.queues[index]
        else {
            return Ok(());
        };
        if ring.needs_interrupt(&self.disk.memory.borrow())? {
            call.raise();
        }
        Ok(())
    }

    /// Has the front end read the size, if it has changed or the front end has only reconnected.
    fn tell_size(&mut self) {
        let blocks = self
            .disk
            .device
            .borrow()
            .as_ref()
            .map(|device| device.info().blocks);
        if blocks != self.told_blocks
            && let Some(channel) = &self.channel
            && self.queues.iter().any(|queue| queue.state == State::Started)
        {
            self.told_blocks = blocks;
            if let Err(error) = rustix::net::send(
                channel,
                &message::config_changed(),
                SendFlags::DONTWAIT | SendFlags::NOSIGNAL,
            ) {
                tracing::warn!(%error, "cannot tell the monitor the disk's size; the guest keeps the former one");
            }
        }
    }

    /// Whether no request is in execution, and the front end is not rearranging memory.
    pub(super) fn is_idle(&self) -> bool {
        self.running.is_empty() && self.disk.memory.borrow().release.is_none()
    }

    /// Whether the front end waits for a queue to stop.
    pub(super) fn is_stopping(&self) -> bool {
        self.queues.iter().any(|queue| queue.state == State::Stopping)
    }

    /// Lets go of the guest, and waits until its requests have left the device. They stay in the in-flight record.
    pub(super) async fn drain(mut self) {
        self.disk.memory.replace(Memory::default());
        drop(self.disk.device.take());
        (self.queues, self.inflight, self.channel) = (Vec::new(), None, None);
        while self.running.next().await.is_some() {}
    }
}
