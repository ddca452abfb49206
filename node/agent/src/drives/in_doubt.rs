//! Remembers whether a write to an external drive has ever ended with an unknown outcome. NVMe gives a live host no way
//! to learn that such a write has ended, so only a fence ends the doubt.

use std::cell::Cell;
use std::rc::Rc;

use weft_block::{BlockDevice, BlockError, Device, DeviceInfo, Durability, Io};
use weft_buffer::Bytes;
use weft_proto::units::{Lba, LbaRange};

/// A device that sets `in_doubt` when a write ends without a known outcome.
pub(super) struct WatchedDevice {
    pub(super) device: Device,
    pub(super) in_doubt: Rc<Cell<bool>>,
}

/// Sets the flag when dropped, unless it was taken out. Nothing observes the outcome of a write whose future is dropped.
struct Unresolved(Option<Rc<Cell<bool>>>);

impl Drop for Unresolved {
    fn drop(&mut self) {
        if let Some(in_doubt) = &self.0 {
            in_doubt.set(true);
        }
    }
}

impl WatchedDevice {
    fn watch(&self, write: Io<()>) -> Io<()> {
        let unresolved = Unresolved(Some(Rc::clone(&self.in_doubt)));
        Io::running(async move {
            let mut unresolved = unresolved;
            let result = write.await;
            if result != Err(BlockError::Unknown) {
                unresolved.0 = None;
            }
            result
        })
    }
}

impl BlockDevice for WatchedDevice {
    fn info(&self) -> DeviceInfo {
        self.device.info()
    }

    fn read(&self, range: LbaRange) -> Io<Bytes> {
        self.device.read(range)
    }

    fn write(&self, start: Lba, data: &[Bytes], durability: Durability) -> Io<()> {
        self.watch(self.device.write(start, data, durability))
    }

    fn write_zeroes(&self, range: LbaRange, deallocate: bool, durability: Durability) -> Io<()> {
        self.watch(self.device.write_zeroes(range, deallocate, durability))
    }

    fn deallocate(&self, ranges: Vec<LbaRange>) -> Io<()> {
        self.watch(self.device.deallocate(ranges))
    }

    fn flush(&self) -> Io<()> {
        self.device.flush()
    }
}

#[cfg(test)]
mod tests {
    use weft_block::faulty::{Fault, Faulty, Ops};
    use weft_block::memory::MemoryDrive;

    use super::*;

    #[tokio::test]
    async fn only_an_unknown_or_unobserved_outcome_leaves_doubt() {
        let (device, faults) = Faulty::wrap(MemoryDrive::device(1 << 20));
        let watched = WatchedDevice {
            device,
            in_doubt: Rc::default(),
        };
        let write = || watched.write(Lba(0), &[vec![1; 4096].into()], Durability::Durable);
        write().await.unwrap();
        faults.next(Ops::WRITE, 1, Fault::Fail(BlockError::NotReady));
        write().await.unwrap_err();
        assert!(!watched.in_doubt.get());

        faults.next(Ops::WRITE, 1, Fault::OutcomeUnknown);
        write().await.unwrap_err();
        write().await.unwrap();
        assert!(watched.in_doubt.take(), "a later success proves nothing");

        faults.next(Ops::WRITE, 1, Fault::Hold);
        drop(write());
        assert!(watched.in_doubt.get());
    }
}
