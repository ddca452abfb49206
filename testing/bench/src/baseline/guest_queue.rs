//! The baseline of an emulated controller: a thread that polls the guest's queue and copies one block per command.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use weft_target::vfio_user::mapping::Mapping;

use crate::load::guest::{ENTRIES, HEAD, Memory, TAIL, at, map};
use crate::load::payload::{BLOCK, noise};
use crate::machine::Cores;

/// A thread that does the minimum for each command: fetch the entry, copy the block, post the completion.
pub(crate) struct QueueBaseline {
    active: Arc<AtomicBool>,
    ended: Arc<AtomicBool>,
    join: Option<JoinHandle<()>>,
}

impl QueueBaseline {
    pub(crate) fn start(cores: Cores, memory: &Memory, drive_bytes: usize) -> anyhow::Result<Self> {
        let file = memory.file()?;
        let (active, ended) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
        let (is_active, has_ended) = (Arc::clone(&active), Arc::clone(&ended));
        // Event indexes beyond the queue size: the guest never has to notify this side.
        memory.mapping.store_u32(at::EVENTS + TAIL, 0x8000);
        memory.mapping.store_u32(at::EVENTS + HEAD, 0x8000);
        let join = std::thread::Builder::new().name("copy".into()).spawn(move || {
            // On failure, the guest reports that its commands time out.
            let (Ok(()), Ok(memory)) = (cores.pin_to_subject(), map(&file)) else {
                return;
            };
            let mut drive = noise(drive_bytes);
            let mut queue = Queue::default();
            while !has_ended.load(Ordering::Acquire) {
                if is_active.load(Ordering::Acquire) {
                    queue.poll(&memory, &mut drive);
                } else {
                    std::thread::park();
                }
            }
        })?;
        Ok(Self {
            active,
            ended,
            join: Some(join),
        })
    }

    pub(crate) fn set_active(&self, active: bool) {
        self.active.store(active, Ordering::Release);
        self.wake();
    }

    fn wake(&self) {
        self.join.iter().for_each(|join| join.thread().unpark());
    }
}

impl Drop for QueueBaseline {
    fn drop(&mut self) {
        self.ended.store(true, Ordering::Release);
        self.wake();
        if let Some(join) = self.join.take() {
            // If the thread panicked, the guest has already reported a timeout.
            let _ = join.join();
        }
    }
}

#[derive(Default)]
struct Queue {
    head: u32,
    completions: u32,
}

impl Queue {
    fn poll(&mut self, memory: &Mapping, drive: &mut [u8]) {
        let tail = memory.load_u32(at::DOORBELLS + TAIL);
        while self.head != tail {
            let mut entry = [0; 64];
            memory.read(at::SQ + self.head as usize * 64, &mut entry);
            self.head = (self.head + 1) % ENTRIES;
            let word = |at: usize| entry[at..at + 8].try_into().map_or(0, u64::from_le_bytes) as usize;
            let (page, lba) = (word(24), word(40));
            let block = &mut drive[lba * BLOCK..(lba + 1) * BLOCK];
            if entry[0] == 0x02 {
                memory.write(page, block);
            } else {
                memory.read(page, block);
            }
            let cid = u64::from(u16::from_le_bytes([entry[2], entry[3]]));
            let phase = u64::from((self.completions / ENTRIES).is_multiple_of(2));
            let second = u64::from(self.head) | 1 << 16 | cid << 32 | phase << 48;
            let slot = self.completions % ENTRIES;
            memory.store_pair(at::CQ + slot as usize * 16, 0, second);
            self.completions = (self.completions + 1) % (2 * ENTRIES);
        }
    }
}
