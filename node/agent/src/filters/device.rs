//! Puts a volume's filters above its engine, and its base below them.

use std::rc::Rc;

use futures_util::future::LocalBoxFuture;
use weft_block::{BlockDevice, BlockError, Device, DeviceInfo, Durability, Io};
use weft_buffer::{Bytes, BytesMut};
use weft_filter::{Access, Operation, Stack};
use weft_proto::units::{Lba, LbaRange};
use weft_volume::map::Changes;
use weft_volume::seams::Base;

use super::VolumeFilters;

impl VolumeFilters {
    pub(super) fn above(self: &Rc<Self>, lower: Device, is_of_snapshot: bool) -> Device {
        Rc::new(Filtered {
            filters: Rc::clone(self),
            lower,
            is_of_snapshot,
        })
    }

    /// Returns a clone's base in the form that these filters store. The base's owner sends it as hosts see it.
    pub(crate) fn below(self: Rc<Self>, base: Rc<dyn Base>) -> Rc<dyn Base> {
        Rc::new(EncodedBase { filters: self, base })
    }

    fn stack(&self) -> Result<&Stack, BlockError> {
        self.stack.get().ok_or(BlockError::NotReady)
    }

    /// Applies `step` to a copy of what `read` returns, if any filter transforms blocks.
    fn convert(self: &Rc<Self>, start: Lba, read: Io<Bytes>, step: fn(&Stack, u64, &mut [u8])) -> Io<Bytes> {
        if self.stack().is_ok_and(|stack| !stack.transforms()) {
            return read;
        }
        let filters = Rc::clone(self);
        Io::running(async move {
            let mut data = BytesMut::from(&read.await?[..]);
            step(filters.stack()?, start.0, &mut data);
            Ok(data.freeze())
        })
    }
}

/// Passes each command on within the call that brought it, so commands keep their order.
struct Filtered {
    filters: Rc<VolumeFilters>,
    lower: Device,
    is_of_snapshot: bool,
}

impl Filtered {
    fn admit(&self, operation: Operation, range: LbaRange) -> Result<&Stack, BlockError> {
        let stack = self.filters.stack()?;
        self.info().check_range(range)?;
        let mut access = Access::new(operation, range.start.0, range.count);
        access.is_of_snapshot = self.is_of_snapshot;
        match operation {
            _ if stack.admits(&access) => Ok(stack),
            Operation::Read => Err(BlockError::Unrecovered { start: range.start }),
            _ => Err(BlockError::WriteProtected),
        }
    }
}

fn or_fail<T>(start: impl FnOnce() -> Result<Io<T>, BlockError>) -> Io<T> {
    start().unwrap_or_else(|error| Io::ready(Err(error)))
}

impl BlockDevice for Filtered {
    fn info(&self) -> DeviceInfo {
        self.lower.info()
    }

    fn read(&self, range: LbaRange) -> Io<Bytes> {
        or_fail(|| {
            self.info().check_read(range)?;
            self.admit(Operation::Read, range)?;
            Ok(self
                .filters
                .convert(range.start, self.lower.read(range), Stack::decode))
        })
    }

    fn write(&self, start: Lba, data: &[Bytes], durability: Durability) -> Io<()> {
        or_fail(|| {
            let stack = self.admit(Operation::Write, self.info().check_write(start, data)?)?;
            if !stack.transforms() {
                return Ok(self.lower.write(start, data, durability));
            }
            let mut stored = BytesMut::with_capacity(data.iter().map(|segment| segment.len()).sum());
            data.iter().for_each(|segment| stored.extend_from_slice(segment));
            stack.encode(start.0, &mut stored);
            Ok(self.lower.write(start, &[stored.freeze()], durability))
        })
    }

    fn write_zeroes(&self, range: LbaRange, deallocate: bool, durability: Durability) -> Io<()> {
        or_fail(|| {
            self.admit(Operation::Zero, range)?;
            Ok(self.lower.write_zeroes(range, deallocate, durability))
        })
    }

    fn deallocate(&self, ranges: Vec<LbaRange>) -> Io<()> {
        or_fail(|| {
            for range in &ranges {
                self.admit(Operation::Zero, *range)?;
            }
            Ok(self.lower.deallocate(ranges))
        })
    }

    fn flush(&self) -> Io<()> {
        self.lower.flush()
    }
}

struct EncodedBase {
    filters: Rc<VolumeFilters>,
    base: Rc<dyn Base>,
}

impl Base for EncodedBase {
    fn blocks(&self) -> u64 {
        self.base.blocks()
    }

    fn read(&self, range: LbaRange) -> Io<Bytes> {
        if self.filters.retry().is_some() {
            return Io::ready(Err(BlockError::NotReady));
        }
        self.filters
            .convert(range.start, self.base.read(range), Stack::encode)
    }

    fn allocated(&self, from: Lba) -> LocalBoxFuture<'static, Option<Changes>> {
        self.base.allocated(from)
    }
}
