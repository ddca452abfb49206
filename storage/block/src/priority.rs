//! Lets the commands of hosts overtake those of background work at a drive (`docs/design/scheduler.md`).
//!
//! A command is *background* if it starts while its thread has a [`Background`]. An initiator puts that mark into the command,
//! and a target restores it, so [`Yielding`] sees the mark of every server's commands.

use std::cell::Cell;
use std::marker::PhantomData;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use weft_buffer::{Bytes, List};
use weft_proto::units::{Lba, LbaRange};

use crate::gather::Gaps;
use crate::{BlockDevice, Device, DeviceInfo, Durability, Io, batch};

/// A drive yields for this long after a command that was not background.
const PRESENCE: Duration = Duration::from_millis(100);

/// The longest wait of a background command. It is far below the time after which an engine excludes the drive.
const HOLD_MAX: Duration = Duration::from_millis(20);

thread_local! {
    static IS_BACKGROUND: Cell<bool> = const { Cell::new(false) };
}

/// Marks the commands that this thread starts. It has to be dropped before the task yields.
#[derive(Debug)]
#[must_use = "the mark ends when this is dropped"]
pub struct Background(PhantomData<*const ()>);

impl Background {
    /// Starts to mark commands.
    #[inline]
    pub fn begin() -> Self {
        IS_BACKGROUND.set(true);
        Self(PhantomData)
    }
}

impl Drop for Background {
    #[inline]
    fn drop(&mut self) {
        IS_BACKGROUND.set(false);
    }
}

/// Whether a command that starts now is background.
#[inline]
#[must_use]
pub fn is_background() -> bool {
    IS_BACKGROUND.get()
}

/// A drive that executes one background read or write at a time while it has other reads and writes.
///
/// A command that waits does not start if its future is dropped.
pub struct Yielding {
    drive: Device,
    foreground_at: Cell<Option<Instant>>,
    slot: Arc<Semaphore>,
}

impl Yielding {
    /// Wraps `drive`, which must accept writes in any order.
    #[must_use]
    pub fn device(drive: Device) -> Device {
        Rc::new(Self {
            drive,
            foreground_at: Cell::new(None),
            slot: Arc::new(Semaphore::new(1)),
        })
    }

    /// Records a read or write, and returns whether it needs the slot.
    #[inline]
    fn needs_slot(&self) -> bool {
        let now = Instant::from_std(batch::recent());
        if !is_background() {
            self.foreground_at.set(Some(now));
            return false;
        }
        self.foreground_at.get().is_some_and(|at| now - at < PRESENCE)
    }

    fn in_slot<T: 'static>(&self, command: impl FnOnce(&Device) -> Io<T> + 'static) -> Io<T> {
        let slot = Arc::clone(&self.slot);
        if let Ok(permit) = Arc::clone(&slot).try_acquire_owned() {
            let started = command(&self.drive);
            return Io::running(async move {
                let _permit = permit;
                started.await
            });
        }
        let drive = Rc::clone(&self.drive);
        Io::running(async move {
            let _permit = timeout(HOLD_MAX, slot.acquire()).await;
            command(&drive).await
        })
    }
}

impl BlockDevice for Yielding {
    fn info(&self) -> DeviceInfo {
        self.drive.info()
    }

    fn read(&self, range: LbaRange) -> Io<Bytes> {
        if self.needs_slot() {
            return self.in_slot(move |drive| drive.read(range));
        }
        self.drive.read(range)
    }

    fn read_gathered(&self, ranges: &[LbaRange], gaps: Gaps) -> Io<List<Bytes>> {
        if self.needs_slot() {
            let ranges = List::from(ranges);
            return self.in_slot(move |drive| drive.read_gathered(&ranges, gaps));
        }
        self.drive.read_gathered(ranges, gaps)
    }

    fn write(&self, start: Lba, data: &[Bytes], durability: Durability) -> Io<()> {
        if self.needs_slot() {
            let data = List::from(data);
            return self.in_slot(move |drive| drive.write(start, &data, durability));
        }
        self.drive.write(start, data, durability)
    }

    fn write_zeroes(&self, range: LbaRange, deallocate: bool, durability: Durability) -> Io<()> {
        self.drive.write_zeroes(range, deallocate, durability)
    }

    fn deallocate(&self, ranges: Vec<LbaRange>) -> Io<()> {
        self.drive.deallocate(ranges)
    }

    fn flush(&self) -> Io<()> {
        self.drive.flush()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;
    use crate::faulty::{Fault, Faulty, Ops};
    use crate::memory::MemoryDrive;

    /// Starts `background` reads and then another read on a drive that takes 8 ms for each. Returns the milliseconds after
    /// which they have completed.
    async fn completions(has_host: bool, background: usize) -> Vec<u128> {
        let (slow, faults) = Faulty::wrap(MemoryDrive::device(1 << 20));
        faults.every(Ops::READ, Fault::Delay(Duration::from_millis(8)));
        let drive = Yielding::device(slow);
        let read = || {
            drive.read(LbaRange {
                start: Lba(0),
                count: 1,
            })
        };
        if has_host {
            read().await.unwrap();
        }
        let begin = Instant::now();
        let mark = Background::begin();
        let mut reads = Vec::from_iter((0..background).map(|_| read()));
        drop(mark);
        reads.push(read());
        let timed = reads.into_iter().map(async |read| {
            read.await.unwrap();
            begin.elapsed().as_millis()
        });
        join_all(timed).await
    }

    #[tokio::test(flavor = "local", start_paused = true)]
    async fn background_commands_take_turns_beside_hosts_and_wait_no_longer_than_the_limit() {
        assert_eq!(completions(false, 3).await, [8, 8, 8, 8]);
        assert_eq!(completions(true, 5).await, [8, 16, 24, 28, 28, 8]);
    }
}
