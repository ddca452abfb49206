//! The record of a queue's requests in flight, in memory that outlives this process. The layout is that of the protocol's
//! "Inflight I/O tracking" for split virtqueues, with room for the largest queue.
//!
//! The process may be killed between any two stores here. Their order makes the next one repeat exactly the requests that
//! are not in the used ring.

use std::os::fd::OwnedFd;

use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, ftruncate, memfd_create};
use rustix::io::Errno;

use super::memory::SharedFile;
use super::ring::SIZE_MAX;
use crate::vfio_user::mapping::Mapping;

const VERSION_AT: usize = 8;
const COUNT_AT: usize = 10;
const LAST_HEAD_AT: usize = 12;
const USED_AT: usize = 14;
const ENTRIES_AT: usize = 16;
/// An entry has its flag at 0, and its place in the order of arrival at 8.
const ENTRY_BYTES: usize = 16;
const QUEUE_BYTES: usize = (ENTRIES_AT + SIZE_MAX as usize * ENTRY_BYTES).next_multiple_of(64);

/// Returns an empty record for `queues` queues, and its size.
pub(super) fn create(queues: u16) -> Result<(OwnedFd, u64), Errno> {
    let bytes = QUEUE_BYTES as u64 * u64::from(queues.clamp(1, 256));
    let file = memfd_create("weft-inflight", MemfdFlags::ALLOW_SEALING | MemfdFlags::CLOEXEC)?;
    ftruncate(&file, bytes)?;
    fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)?;
    Ok((file, bytes))
}

/// One queue's part of the record. Heads are below [`SIZE_MAX`].
#[derive(Clone, Copy)]
pub(super) struct Inflight<'a> {
    mapping: &'a Mapping,
    at: usize,
}

impl<'a> Inflight<'a> {
    pub(super) fn of(record: Option<&'a SharedFile>, queue: usize) -> Option<Self> {
        let record = record.filter(|record| ((queue + 1) * QUEUE_BYTES) as u64 <= record.bytes)?;
        Some(Self {
            mapping: &record.mapping,
            at: queue * QUEUE_BYTES,
        })
    }

    fn entry(self, head: u16) -> usize {
        self.at + ENTRIES_AT + usize::from(head) * ENTRY_BYTES
    }

    /// Begins with a queue of `size` entries whose used ring is at `used`. Returns the requests that a former process had
    /// taken and not completed, in their order of arrival, or `None` if the record is new.
    pub(super) fn recover(self, size: u16, used: u16) -> Option<Vec<(u64, u16)>> {
        let is_new = self.mapping.load_u16(self.at + VERSION_AT) == 0;
        let last_head = self.mapping.load_u16(self.at + LAST_HEAD_AT);
        if self.mapping.load_u16(self.at + USED_AT) != used && last_head < SIZE_MAX {
            self.completed(last_head, used);
        }
        self.mapping.store_u16(self.at + COUNT_AT, SIZE_MAX);
        self.mapping.store_u16(self.at + VERSION_AT, 1);
        let order = |head| {
            let mut order = [0; 8];
            self.mapping.read(self.entry(head) + 8, &mut order);
            (u64::from_le_bytes(order), head)
        };
        let mut taken: Vec<_> = (0..size)
            .filter(|head| self.mapping.load_u16(self.entry(*head)) != 0)
            .map(order)
            .collect();
        taken.sort_unstable();
        (!is_new).then_some(taken)
    }

    pub(super) fn taken(self, head: u16, order: u64) {
        self.mapping.write(self.entry(head) + 8, &order.to_le_bytes());
        self.mapping.store_u16(self.entry(head), 1);
    }

    /// Call it before the used ring's index is advanced.
    pub(super) fn completing(self, head: u16) {
        self.mapping.store_u16(self.at + LAST_HEAD_AT, head);
    }

    /// Call it after that, with the new index.
    pub(super) fn completed(self, head: u16, used: u16) {
        self.mapping.store_u16(self.entry(head), 0);
        self.mapping.store_u16(self.at + USED_AT, used);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kill_between_any_two_steps_repeats_exactly_what_is_not_in_the_used_ring() {
        for steps in 0..=3 {
            let (file, bytes) = create(2).unwrap();
            let record = SharedFile::new(file, 0, bytes).unwrap();
            let inflight = Inflight::of(Some(&record), 1).unwrap();
            assert_eq!(inflight.recover(8, 65535), None);
            for (order, head) in [(1, 5), (2, 0), (3, 2)] {
                inflight.taken(head, order);
            }
            if steps >= 1 {
                inflight.completing(0);
            }
            let used = if steps >= 2 { 0 } else { 65535 };
            if steps >= 3 {
                inflight.completed(0, used);
            }
            let wanted = if steps >= 2 {
                vec![(1, 5), (3, 2)]
            } else {
                vec![(1, 5), (2, 0), (3, 2)]
            };
            assert_eq!(inflight.recover(8, used), Some(wanted));
            assert!(Inflight::of(Some(&record), 2).is_none());
        }
    }
}
