//! Compare and Write, and Copy: a read and a write under one claim.

use std::rc::Rc;

use weft_block::{BlockError, Durability, Extended, Io, Response};
use weft_buffer::Bytes;
use weft_proto::id::HostId;
use weft_proto::nvme::reservation::table::Access;
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange};

use super::{Inner, Kind};
use crate::sync::{all, detached};

impl Inner {
    /// Executes a checked command that writes the blocks `written`.
    pub(super) fn read_and_write(
        self: &Rc<Self>,
        host: HostId,
        written: LbaRange,
        command: Extended,
    ) -> Io<Response> {
        if !self.allows(host, Access::Write) {
            return self.conflict();
        }
        let claim = self.claim(host, written, Kind::Compound);
        detached(&*self.env, async move {
            claim.start().await;
            let gate = &claim.gate;
            let data = match command {
                Extended::CompareAndWrite { expected, data, .. } => {
                    (gate.read_all(&[written]).await? == expected).then_some(data)
                }
                Extended::Copy { sources, .. } => Some(gate.read_all(&sources).await?),
                Extended::Reserve(_) | Extended::Report | Extended::Usage => {
                    unreachable!("it writes no blocks")
                }
            };
            match data {
                _ if !gate.allows(host, Access::Write) => gate.conflict().await,
                None => Ok(Response::Miscompare),
                Some(data) => gate.write_all(written, data).await.map(|()| Response::Done),
            }
        })
    }

    /// Cuts a range into parts that the device takes, at multiples of 4 KiB, whose writes are atomic.
    fn parts(&self, range: LbaRange) -> Vec<LbaRange> {
        let info = self.device.info();
        let longest = u64::from(info.transfer_bytes_max / info.block_bytes);
        let unit = (BLOCK_BYTES as u64 / u64::from(info.block_bytes)).clamp(1, longest);
        let (mut at, end, mut parts) = (range.start.0, range.start.0 + range.count, Vec::new());
        while at < end {
            let count = end.min((at + longest) / unit * unit) - at;
            parts.push(LbaRange {
                start: Lba(at),
                count,
            });
            at += count;
        }
        parts
    }

    async fn read_all(&self, ranges: &[LbaRange]) -> Result<Bytes, BlockError> {
        let parts = ranges.iter().flat_map(|range| self.parts(*range));
        let reads: Vec<_> = parts.map(|part| self.device.read(part)).collect();
        let pieces: Vec<Bytes> = all(reads.into_iter())
            .await
            .into_iter()
            .collect::<Result<_, _>>()?;
        Ok(pieces.concat().into())
    }

    async fn write_all(&self, range: LbaRange, mut data: Bytes) -> Result<(), BlockError> {
        let block_bytes = self.device.info().block_bytes as usize;
        for part in self.parts(range) {
            let piece = data.split_to(part.count as usize * block_bytes);
            match self.device.write(part.start, &[piece], Durability::Durable).await {
                // The next owner may find the stripe of an engine that has stopped. Not Ready would let the forwarder
                // repeat the command, which would then read its own write.
                Err(BlockError::NotReady) => return Err(BlockError::Unknown),
                written => written?,
            }
        }
        Ok(())
    }
}
