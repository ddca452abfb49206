//! Submission and completion queues in guest memory: their addresses, heads and tails.
//!
//! A command is taken from a submission queue only when a slot in the completion queue can be reserved. So completions never
//! wait for the host, and the size of the completion queue bounds the commands in execution.

use serde::{Deserialize, Serialize};
use weft_proto::nvme::cqe::Cqe;
use weft_proto::nvme::status::Status;

use crate::controller::IoRequest;
use crate::guest::memory::{Fault, GuestMemory};

/// The sizes of queue entries, in bytes.
const SQE_BYTES: u64 = 64;
const CQE_BYTES: u64 = 16;

/// The last value seen in a shadow doorbell: a doorbell in guest memory.
///
/// Once a host has written the shadow doorbell, only the shadow value counts. A value that the host also writes to the
/// register may be older, and only signals new work. For a host that has never written the shadow doorbell, the register
/// counts.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Shadow {
    value: u32,
    rung: bool,
}

impl Shadow {
    /// Returns the state of a shadow doorbell that the controller itself has set to `value`, the known head or tail.
    pub(super) fn adopted(value: u32) -> Self {
        Self { value, rung: false }
    }

    /// Records the `value` read from guest memory. Returns the value if the host has changed it since the last poll.
    pub(super) fn poll(&mut self, value: u32) -> Option<u32> {
        let rung = value != self.value;
        self.value = value;
        self.rung |= rung;
        rung.then_some(value)
    }

    /// Returns the doorbell value that applies after the host has written `register` to the doorbell register.
    pub(super) fn counts(&self, register: u32) -> u32 {
        if self.rung { self.value } else { register }
    }
}

/// A submission queue.
pub(super) struct SubmissionQueue {
    pub(super) address: u64,
    pub(super) entries: u32,
    pub(super) cqid: u16,
    /// The index of the next command to take.
    pub(super) head: u32,
    /// The last known index at which the host will put its next command.
    pub(super) tail: u32,
    /// The event index that was last written to guest memory.
    pub(super) event: u32,
    pub(super) shadow: Shadow,
    /// Commands in execution.
    pub(super) running: usize,
    /// The first half of a fused pair, which waits for the second.
    pub(super) fused: Option<IoRequest>,
    /// The CID of a Delete I/O Submission Queue command that waits for the queue's commands in execution.
    pub(super) deleting: Option<u16>,
}

impl SubmissionQueue {
    pub(super) fn new(address: u64, entries: u32, cqid: u16) -> Self {
        Self {
            address,
            entries,
            cqid,
            head: 0,
            tail: 0,
            event: 0,
            shadow: Shadow::default(),
            running: 0,
            fused: None,
            deleting: None,
        }
    }

    /// Returns the guest address of the next command.
    pub(super) fn next_at(&self) -> u64 {
        self.address.wrapping_add(u64::from(self.head) * SQE_BYTES)
    }

    /// Sets the tail to the host's doorbell value. Returns `false` if the value is outside the queue.
    pub(super) fn set_tail(&mut self, tail: u32) -> bool {
        let valid = tail < self.entries;
        if valid {
            self.tail = tail;
        }
        valid
    }

    /// Returns the index before the head, with wrap-around.
    pub(super) fn before_head(&self) -> u32 {
        before(self.head, self.entries)
    }

    /// Returns the index after the head, with wrap-around.
    pub(super) fn after_head(&self) -> u32 {
        (self.head + 1) % self.entries
    }
}

/// Returns the index before `entry` in a queue of `entries`, with wrap-around.
fn before(entry: u32, entries: u32) -> u32 {
    entry.checked_sub(1).unwrap_or(entries - 1)
}

/// A completion queue.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct CompletionQueue {
    pub(super) address: u64,
    pub(super) entries: u32,
    pub(super) vector: Option<u16>,
    /// The last known index of the next completion that the host will take.
    pub(super) head: u32,
    pub(super) shadow: Shadow,
    /// The index of the next completion to post.
    tail: u32,
    phase: bool,
    /// The number of slots that are reserved for commands in execution.
    #[serde(skip)]
    reserved: u32,
    /// The number of submission queues that use this completion queue.
    pub(super) submission_queues: u32,
    /// Whether a completion was posted for which the host has had no interrupt yet.
    pub(super) fresh: bool,
}

impl CompletionQueue {
    pub(super) fn new(address: u64, entries: u32, vector: Option<u16>) -> Self {
        Self {
            address,
            entries,
            vector,
            head: 0,
            shadow: Shadow::default(),
            tail: 0,
            phase: true,
            reserved: 0,
            submission_queues: 0,
            fresh: false,
        }
    }

    /// Returns a copy without reserved slots or submission queues, or `None` if the size or an index is invalid.
    pub(super) fn idle(&self) -> Option<Self> {
        let is_sound =
            (2..=4096).contains(&self.entries) && self.head < self.entries && self.tail < self.entries;
        is_sound.then(|| Self {
            reserved: 0,
            submission_queues: 0,
            ..self.clone()
        })
    }

    /// Returns the number of slots that are neither full nor reserved.
    pub(super) fn room(&self) -> u32 {
        (self.entries - 1).saturating_sub(self.used() + self.reserved)
    }

    /// Returns the number of completions that the host has not taken.
    pub(super) fn used(&self) -> u32 {
        (self.tail + self.entries - self.head) % self.entries
    }

    /// Sets the head to the host's doorbell value. Returns `false` if the value is outside the queue or beyond the tail.
    pub(super) fn set_head(&mut self, head: u32) -> bool {
        if head >= self.entries || (head + self.entries - self.head) % self.entries > self.used() {
            return false;
        }
        self.head = head;
        true
    }

    /// Returns the index before the head, with wrap-around.
    pub(super) fn before_head(&self) -> u32 {
        before(self.head, self.entries)
    }

    pub(super) fn reserve(&mut self) {
        self.reserved += 1;
    }

    /// Releases the slot of a command that will not complete for now: a parked Asynchronous Event Request.
    pub(super) fn release(&mut self) {
        self.reserved -= 1;
    }

    /// Writes a completion to a reserved slot. After a fault, the slot stays reserved.
    pub(super) fn post(
        &mut self,
        memory: &GuestMemory,
        sqid: u16,
        sqhd: u32,
        cid: u16,
        status: Status,
        result: u64,
    ) -> Result<(), Fault> {
        let mut cqe = Cqe::new(cid, sqhd as u16, status, result);
        cqe.sqid = sqid.into();
        cqe.status = (cqe.status.get() | u16::from(self.phase)).into();
        let second = u64::from(cqe.sqhd.get())
            | u64::from(cqe.sqid.get()) << 16
            | u64::from(cqe.cid.get()) << 32
            | u64::from(cqe.status.get()) << 48;
        let at = self.address.wrapping_add(u64::from(self.tail) * CQE_BYTES);
        memory.store_pair(at, result, second)?;
        self.reserved -= 1;
        self.fresh = true;
        self.tail += 1;
        if self.tail == self.entries {
            self.tail = 0;
            self.phase = !self.phase;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_cannot_take_completions_that_were_not_there() {
        let mut queue = CompletionQueue::new(0, 4, None);
        assert_eq!(queue.room(), 3);
        queue.reserve();
        queue.reserve();
        assert_eq!(queue.room(), 1);
        assert!(!queue.set_head(1));
        assert!(!queue.set_head(4));
        queue.tail = 2;
        assert!(queue.set_head(2));
        assert_eq!(queue.used(), 0);
    }

    #[test]
    fn a_doorbell_in_memory_counts_once_it_was_rung_there() {
        let mut shadow = Shadow::adopted(5);
        assert_eq!(shadow.poll(5), None);
        assert_eq!(shadow.counts(7), 7, "a host that rings registers only");
        assert_eq!(shadow.poll(9), Some(9));
        assert_eq!(shadow.counts(7), 9, "of before the ring in memory");
        assert_eq!(shadow.poll(9), None);
    }

    #[test]
    fn a_tail_outside_of_the_queue_is_refused() {
        let mut queue = SubmissionQueue::new(0, 4, 1);
        assert!(queue.set_tail(3));
        assert!(!queue.set_tail(4));
        assert_eq!((queue.tail, queue.before_head(), queue.after_head()), (3, 3, 1));
    }
}
