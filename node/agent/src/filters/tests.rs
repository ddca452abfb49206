use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use weft_block::memory::MemoryDrive;
use weft_block::{BlockError, Durability, testing};
use weft_buffer::Bytes;
use weft_filter::{Access, Block, Verdict};
use weft_proto::units::{Lba, LbaRange};

use super::*;

static HAS_KEY: AtomicBool = AtomicBool::new(false);

/// Refuses the commands that start at the block `guard`.
struct Xor {
    guard: Option<u64>,
}

impl Filter for Xor {
    fn admit(&self, access: &Access) -> Verdict {
        if Some(access.first_block) == self.guard {
            Verdict::Refuse
        } else {
            Verdict::Allow
        }
    }

    fn transforms(&self) -> bool {
        true
    }

    fn encode(&self, number: u64, block: &mut Block) {
        block.iter_mut().for_each(|byte| *byte ^= number as u8 | 1);
    }

    fn decode(&self, number: u64, block: &mut Block) {
        self.encode(number, block);
    }
}

fn filters(text: &str) -> Rc<VolumeFilters> {
    let xor = Factory::new("xor", 1, |setup| {
        Ok(Box::new(Xor {
            guard: setup.get("guard")?,
        }))
    });
    let keyed = Factory::new("keyed", 1, |_| {
        if !HAS_KEY.load(Relaxed) {
            return Err("no key\n".to_owned());
        }
        Ok(Box::new(Xor { guard: None }))
    });
    install(&[xor, keyed]).unwrap();
    VolumeFilters::new("v", &[text.parse().unwrap()])
}

fn range(start: u64) -> LbaRange {
    LbaRange {
        start: Lba(start),
        count: 1,
    }
}

async fn write(device: &Device, start: u64, byte: u8) -> Result<(), BlockError> {
    device
        .write(Lba(start), &[Bytes::from(vec![byte; 4096])], Durability::Durable)
        .await
}

#[tokio::test]
async fn a_filtered_device_keeps_the_contract() {
    testing::conformance(async || filters("xor").above(MemoryDrive::device(16 << 20), false)).await;
}

#[tokio::test]
async fn blocks_are_stored_encoded_and_a_refused_command_has_no_effect() {
    let lower = MemoryDrive::device(1 << 20);
    let device = filters("xor:guard=5").above(lower.clone(), false);
    write(&device, 2, 0xf0).await.unwrap();
    assert_eq!(lower.read(range(2)).await.unwrap()[0], 0xf3);
    assert_eq!(write(&device, 5, 1).await, Err(BlockError::WriteProtected));
    assert_eq!(
        device.deallocate(vec![range(2), range(5)]).await,
        Err(BlockError::WriteProtected)
    );
    assert_eq!(
        device.read(range(5)).await,
        Err(BlockError::Unrecovered { start: Lba(5) })
    );
    assert_eq!(device.read(range(2)).await.unwrap()[0], 0xf0);
}

#[tokio::test]
async fn no_command_passes_until_the_filters_exist() {
    weft_message::assert_says!(
        filters("other").retry().unwrap(),
        "^the agent's program lacks filter other$"
    );
    let keyed = filters("keyed");
    let device = keyed.above(MemoryDrive::device(1 << 20), false);
    weft_message::assert_says!(keyed.retry().unwrap(), "^filter keyed: no key\\n$");
    assert_eq!(write(&device, 0, 1).await, Err(BlockError::NotReady));
    assert_eq!(device.read(range(0)).await, Err(BlockError::NotReady));
    assert_eq!(
        device.write_zeroes(range(0), true, Durability::Durable).await,
        Err(BlockError::NotReady)
    );
    HAS_KEY.store(true, Relaxed);
    assert_eq!(keyed.retry(), None);
    assert_eq!(write(&device, 0, 1).await, Ok(()));
}
