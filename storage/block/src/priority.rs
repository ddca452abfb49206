//! Lets the commands of hosts overtake those of background work at a drive (`docs/design/scheduler.md`).
//!
//! A command is *background* if it starts while its thread has a [`Background`]. An initiator puts that mark into the command,
//! and a target restores it, so a [drive](crate::drive::Drive::yielding_device) sees the mark of every server's commands.

use std::cell::Cell;
use std::marker::PhantomData;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use tokio::sync::Semaphore;
use tokio::time::timeout;
use weft_buffer::{Bytes, List};
use weft_proto::units::{Lba, LbaRange};

use crate::gather::Gaps;
use crate::{BlockDevice, Device, DeviceInfo, Durability, Io, batch};

/// A drive yields for this long after a command that was not background.
const PRESENCE: Duration = Duration::from_millis(100);

/// The presence of hosts is renewed once it has aged by this much, so that threads seldom write to the same memory.
const RENEWAL: Duration = Duration::from_millis(10);

/// The longest wait of a background command at its drive. Whoever times such a command has to allow for it.
pub const HOLD_MAX: Duration = Duration::from_millis(20);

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

/// Whether a drive has lately had a read or write that was not background, on any thread.
#[derive(Debug)]
pub(crate) struct Presence {
    origin: Instant,
    /// Nanoseconds after `origin`.
    until: AtomicU64,
}

impl Default for Presence {
    fn default() -> Self {
        Self {
            origin: Instant::now(),
            until: AtomicU64::new(0),
        }
    }
}

/// A drive that executes one background read or write at a time on this thread, while it has other reads and writes.
///
/// A command that waits does not start if its future is dropped.
pub(crate) struct Yielding {
    drive: Device,
    hosts: Arc<Presence>,
    slot: Arc<Semaphore>,
}

impl Yielding {
    /// Wraps `drive`, which must accept writes in any order.
    pub(crate) fn device(drive: Device, hosts: Arc<Presence>) -> Device {
        Rc::new(Self {
            drive,
            hosts,
            slot: Arc::new(Semaphore::new(1)),
        })
    }

    /// Records a read or write, and returns whether it needs the slot.
    #[inline]
    fn needs_slot(&self) -> bool {
        let Presence { origin, until } = &*self.hosts;
        let now = batch::recent() - *origin;
        let left = Duration::from_nanos(until.load(Relaxed)).saturating_sub(now);
        if is_background() {
            return !left.is_zero();
        }
        if left + RENEWAL < PRESENCE {
            until.store((now + PRESENCE).as_nanos() as u64, Relaxed);
        }
        false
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
        let hosts = Arc::<Presence>::default();
        let [drive, on_other_thread] =
            [(); 2].map(|()| Yielding::device(Rc::clone(&slow), Arc::clone(&hosts)));
        let range = LbaRange {
            start: Lba(0),
            count: 1,
        };
        let read = || drive.read(range);
        if has_host {
            on_other_thread.read(range).await.unwrap();
            // The presence follows the real clock, and must not end on a slow machine.
            hosts.until.update(Relaxed, Relaxed, |until| until * 1000);
        }
        let begin = tokio::time::Instant::now();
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
