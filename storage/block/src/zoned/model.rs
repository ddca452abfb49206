//! A zoned drive in memory that panics at any command which a real one would refuse.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use weft_buffer::Bytes;
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange};

use super::{BLOCK, Condition, Zone, ZoneAction, ZonedDevice};
use crate::{BlockDevice, BlockError, DeviceInfo, Durability, Io};

#[derive(Clone)]
pub(super) struct Model(pub(super) Rc<Medium>);

pub(super) struct Medium {
    pub(super) zones: RefCell<Vec<Zone>>,
    pub(super) blocks: RefCell<BTreeMap<u64, Bytes>>,
    pub(super) open_max: u32,
    /// The power fails during the command that finds this at 1. At 0 every command fails.
    pub(super) commands_left: Cell<u64>,
    random: Cell<u64>,
}

impl Model {
    /// Returns an empty drive, whose zones have `capacity` bytes.
    pub(super) fn new(count: u64, capacity: u64, open_max: u32, seed: u64) -> Self {
        let length = capacity.next_power_of_two();
        let zone = |index| Zone {
            start: index * length,
            length,
            capacity,
            condition: Condition::Written(0),
        };
        Self(Rc::new(Medium {
            zones: RefCell::new((0..count).map(zone).collect()),
            blocks: RefCell::default(),
            open_max,
            commands_left: Cell::new(u64::MAX),
            random: Cell::new(seed),
        }))
    }

    pub(super) fn below(&self, end: u64) -> u64 {
        self.0.random.update(|state| {
            state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407)
        });
        (self.0.random.get() >> 33) % end
    }

    fn index_of(&self, offset: u64) -> usize {
        (offset / self.0.zones.borrow()[0].length) as usize
    }

    /// Runs `effect` after a random latency. It is told whether the power fails meanwhile.
    fn execute(&self, effect: impl FnOnce(&Self, bool) -> Result<(), BlockError> + 'static) -> Io<()> {
        let this = self.clone();
        let task = tokio::task::spawn_local(async move {
            tokio::time::sleep(Duration::from_millis(this.below(3))).await;
            match this
                .0
                .commands_left
                .replace(this.0.commands_left.get().saturating_sub(1))
            {
                0 => Err(BlockError::Gone),
                1 => effect(&this, true).and(Err(BlockError::Gone)),
                _ => effect(&this, false),
            }
        });
        Io::running(async { task.await.unwrap() })
    }
}

impl BlockDevice for Model {
    fn info(&self) -> DeviceInfo {
        DeviceInfo {
            block_bytes: BLOCK_BYTES as u32,
            blocks: self.0.zones.borrow().iter().map(|zone| zone.length / BLOCK).sum(),
            transfer_bytes_max: 1 << 20,
            volatile_write_cache: true,
            deallocated_reads_zero: false,
        }
    }

    fn read(&self, range: LbaRange) -> Io<Bytes> {
        let zone = self.0.zones.borrow()[self.index_of(range.start.0 * BLOCK)];
        let readable = match zone.condition {
            Condition::Written(bytes) => bytes,
            _ => zone.capacity,
        };
        assert!(
            (range.start.0 + range.count) * BLOCK <= zone.start + readable,
            "{range:?} in {zone:?}"
        );
        let mut bytes = vec![0; self.info().check_read(range).unwrap()];
        for (block, contents) in self
            .0
            .blocks
            .borrow()
            .range(range.start.0..range.start.0 + range.count)
        {
            bytes[((block - range.start.0) * BLOCK) as usize..][..BLOCK_BYTES].copy_from_slice(contents);
        }
        Io::ready(Ok(bytes.into()))
    }

    fn write(&self, start: Lba, data: &[Bytes], durability: Durability) -> Io<()> {
        assert_eq!(durability, Durability::Durable);
        let count = self.info().check_write(start, data).unwrap().count;
        let data = Bytes::from(data.concat());
        assert!(
            data.len() <= self.command_bytes_max() as usize,
            "the kernel would split the write"
        );
        self.execute(move |this, is_torn| {
            let index = this.index_of(start.0 * BLOCK);
            let mut zones = this.0.zones.borrow_mut();
            let is_open = |zone: &&Zone| matches!(zone.condition, Condition::Written(1..));
            let open = zones.iter().filter(is_open).count();
            let zone = &mut zones[index];
            let offset = start.0 * BLOCK - zone.start;
            assert_eq!(
                zone.condition,
                Condition::Written(offset),
                "a write lies at the pointer"
            );
            assert!(
                offset + count * BLOCK <= zone.capacity,
                "a write ends within the capacity"
            );
            assert!(
                offset > 0 || open < this.0.open_max as usize,
                "too many zones are open"
            );
            let count = if is_torn { this.below(count + 1) } else { count };
            let blocks = (0..count).map(|index| {
                (
                    start.0 + index,
                    data.slice((index * BLOCK) as usize..((index + 1) * BLOCK) as usize),
                )
            });
            this.0.blocks.borrow_mut().extend(blocks);
            let end = offset + count * BLOCK;
            zone.condition = if end == zone.capacity {
                Condition::Full
            } else {
                Condition::Written(end)
            };
            Ok(())
        })
    }

    fn write_zeroes(&self, _: LbaRange, _: bool, _: Durability) -> Io<()> {
        panic!("zones are reset instead")
    }

    fn deallocate(&self, _: Vec<LbaRange>) -> Io<()> {
        panic!("zones are reset instead")
    }

    fn flush(&self) -> Io<()> {
        Io::ready(Ok(()))
    }
}

impl ZonedDevice for Model {
    fn command_bytes_max(&self) -> u32 {
        128 << 10
    }

    fn manage(&self, action: ZoneAction, start: u64, length: u64) -> Io<()> {
        self.execute(move |this, is_torn| {
            let index = this.index_of(start);
            let zone = &mut this.0.zones.borrow_mut()[index];
            assert_eq!((zone.start, zone.length), (start, length));
            match action {
                _ if zone.condition == Condition::Failed => return Err(BlockError::Os { errno: libc::EIO }),
                _ if is_torn && this.below(2) == 0 => {}
                ZoneAction::Finish => zone.condition = Condition::Full,
                ZoneAction::Reset => {
                    zone.condition = Condition::Written(0);
                    this.0
                        .blocks
                        .borrow_mut()
                        .retain(|block, _| !(start..start + length).contains(&(block * BLOCK)));
                }
            }
            Ok(())
        })
    }
}
