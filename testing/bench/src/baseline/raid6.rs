//! A model of RAID 6 that updates its stripes in place, on the drives of the simulated world. It moves as many bytes as the
//! real thing, and computes no parity.

use std::rc::Rc;

use futures_util::future::try_join_all;
use weft_block::{BlockError, Device, Durability};
use weft_buffer::Bytes;
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange};

/// Blocks of a stripe on each drive: 256 KiB, so that a write of 1 MiB is a full stripe of 4+2.
const CHUNK_BLOCKS: u64 = 64;

/// An array, perhaps with a journal that closes its write hole.
pub(crate) struct Raid6 {
    drives: Vec<Device>,
    /// Each gets the data and the parity of every write first.
    journal: Vec<Device>,
    payload: Bytes,
}

impl Raid6 {
    pub(crate) fn new(drives: Vec<Device>, journal: Vec<Device>) -> Rc<Self> {
        let payload = Bytes::from(vec![1; CHUNK_BLOCKS as usize * BLOCK_BYTES]);
        Rc::new(Self {
            drives,
            journal,
            payload,
        })
    }

    /// Writes one block, for which it reads the old data and both parities, or one full stripe.
    pub(crate) async fn write(&self, lba: u64, blocks: u64) -> Result<(), BlockError> {
        let n = self.drives.len() as u64;
        let stripe = lba / CHUNK_BLOCKS / (n - 2);
        let start = Lba(stripe * CHUNK_BLOCKS + lba % CHUNK_BLOCKS);
        let count = blocks.min(CHUNK_BLOCKS);
        let first = lba / CHUNK_BLOCKS % (n - 2);
        let columns = (first..first + blocks / count).chain([n - 2, n - 1]);
        let drives = Vec::from_iter(columns.map(|column| &self.drives[((column + stripe) % n) as usize]));
        if drives.len() < self.drives.len() {
            try_join_all(drives.iter().map(|drive| drive.read(LbaRange { start, count }))).await?;
        }
        let data = [self.payload.slice(..count as usize * BLOCK_BYTES)];
        let records = self
            .journal
            .iter()
            .flat_map(|journal| std::iter::repeat_n(journal, drives.len()));
        try_join_all(records.map(|journal| journal.write(Lba(0), &data, Durability::Durable))).await?;
        try_join_all(
            drives
                .iter()
                .map(|drive| drive.write(start, &data, Durability::Durable)),
        )
        .await?;
        Ok(())
    }
}
