//! A namespace of a controller as a block device.
//!
//! Commands start when they are asked for, as the block contract wants it. Transfers longer than the controller takes
//! are split; all parts are waited for before an error is told, so that nothing takes effect after it. Data is moved
//! where it lies: writes leave from the caller's buffers, a read that one C2HData completes is lent from the buffer it
//! was received in.
//!
//! What it does not do: wait for a lost controller, retry, order overlapping writes.
//!
//! NVM Command Set Specification 1.0, "NVM Commands".

mod extended;
mod parts;

use std::cell::Cell;
use std::rc::Rc;
use std::time::Instant;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use weft_block::batch::recent;
use weft_block::gather::{Gaps, read_plainly};
use weft_block::{BlockDevice, BlockError, DeviceInfo, Durability, Extended, Io, Response, priority};
use weft_buffer::{Bytes, BytesMut, List};
use weft_proto::nvme::command::{DSM_RANGES_MAX, DsmRange, submit};
use weft_proto::nvme::gather;
use weft_proto::nvme::identify::{IdentifyNamespace, rescap};
use weft_proto::nvme::sqe::Sqe;
use weft_proto::units::{BlockCount, Lba, LbaRange};
use zerocopy::IntoBytes;

use self::parts::{Outcomes, Started, some_at_a_time};
use crate::controller::Controller;
use crate::metrics::Op;
use crate::options::AdminError;
use crate::qpair::{Command, Payload, TRANSFER_BYTES_MAX, scattered_len, slice_scattered};
use crate::status::{Effect, Subject};

/// A namespace through one controller.
#[derive(Clone, Debug)]
pub struct Namespace {
    controller: Rc<Controller>,
    nsid: u32,
    uuid: Option<[u8; 16]>,
    rescap: u8,
    info: Cell<DeviceInfo>,
    /// Of commands that are submitted now.
    begin_by: Cell<Option<Instant>>,
}

impl Namespace {
    /// `None` if the format is not whole blocks of 512 or 4096 bytes without metadata.
    pub(crate) fn new(
        controller: Rc<Controller>,
        nsid: u32,
        identity: &IdentifyNamespace,
        uuid: Option<[u8; 16]>,
    ) -> Option<Rc<Self>> {
        let info = device_info(&controller, identity)?;
        Some(Rc::new(Self {
            controller,
            nsid,
            uuid,
            rescap: identity.rescap,
            info: Cell::new(info),
            begin_by: Cell::new(None),
        }))
    }

    /// Its UUID or NGUID.
    #[must_use]
    pub fn uuid(&self) -> Option<[u8; 16]> {
        self.uuid
    }

    /// Whether its registrations can persist through power loss (RESCAP).
    #[must_use]
    pub fn reservations_persist(&self) -> bool {
        self.rescap & rescap::PTPL != 0
    }

    /// Its controller.
    #[must_use]
    pub fn controller(&self) -> &Rc<Controller> {
        &self.controller
    }

    /// Writes that are submitted from now on are not sent after `deadline`, however long they wait for a place in the queue:
    /// they return Not Ready then. What only reads does no harm late.
    pub fn set_begin_by(&self, deadline: Instant) {
        self.begin_by.set(Some(deadline));
    }

    /// Reads size and properties again, after a Namespace Attribute Changed event.
    ///
    /// # Errors
    /// [`AdminError`]; [`AdminError::Replaced`] if another namespace is in its place.
    pub async fn refresh(&self) -> Result<DeviceInfo, AdminError> {
        let identity = self.controller.identify_namespace(self.nsid).await?;
        let uuid = self.controller.namespace_uuid(self.nsid).await?;
        match device_info(&self.controller, &identity) {
            Some(info) if info.block_bytes == self.info.get().block_bytes && uuid == self.uuid => {
                self.info.set(info);
                Ok(info)
            }
            _ => Err(AdminError::Replaced { nsid: self.nsid }),
        }
    }

    /// Starts one command.
    fn start(&self, op: Op, effect: Effect, range: LbaRange, sqe: Sqe, payload: Payload) -> Started {
        let info = self.info.get();
        let subject = Subject {
            effect,
            start: range.start,
            count: range.count,
            blocks: info.blocks,
            block_bytes: info.block_bytes,
        };
        let bytes = match &payload {
            Payload::None => 0,
            Payload::Out(data) => scattered_len(data),
            Payload::In(bytes) | Payload::Gathered { bytes, .. } => *bytes,
        };
        let asked = if matches!(payload, Payload::In(_) | Payload::Gathered { .. }) {
            bytes
        } else {
            0
        };
        let yields = priority::is_background() && matches!(op, Op::Read | Op::Write);
        let sqe = if yields { sqe.with_idle_latency() } else { sqe };
        let command = Command {
            begin_by: self.begin_by.get().filter(|_| effect == Effect::Writes),
            is_urgent: true,
            ..Command::new(sqe, payload)
        };
        // Whether it is too late is never judged by an old look at the clock.
        let at = command.begin_by.map_or_else(recent, |_| Instant::now());
        Started {
            pending: self.controller.submit_io(command, at),
            controller: self.controller.clone(),
            op,
            subject,
            bytes,
            asked,
            at,
        }
    }

    /// Starts one Gather Read for `ranges`. Returns `None` if the controller lacks the command, if the ranges exceed its
    /// limits, or if a plain read is enough.
    fn start_gather_read(&self, ranges: &[LbaRange], gaps: Gaps) -> Option<Io<List<Bytes>>> {
        let limits = self.controller.info();
        if !limits.gather_read || ranges.len() < 2 {
            return None;
        }
        let info = self.info.get();
        let lengths: List<usize> = ranges
            .iter()
            .map(|range| info.check_read(*range).ok())
            .collect::<Option<_>>()?;
        let bytes = u32::try_from(lengths.iter().sum::<usize>()).ok();
        let bytes = bytes.filter(|bytes| *bytes <= limits.transfer_bytes_max)?;
        let (sqe, list) = gather::encode(self.nsid, ranges, gaps)?;
        let payload = Payload::Gathered { list, bytes };
        let started = self.start(Op::Read, Effect::None, ranges[0], sqe, payload);
        Some(Io::running(async move {
            let mut data = started.await?.data;
            Ok(lengths.into_iter().map(|length| data.split_to(length)).collect())
        }))
    }

    /// Runs a command over each part of a range that may be as long as the device, some at a time.
    fn each_part(
        &self,
        range: LbaRange,
        op: Op,
        effect: Effect,
        command: impl Fn(&Self, Lba, BlockCount) -> (Sqe, Payload) + 'static,
    ) -> Io<()> {
        let mut parts = self.parts(range);
        self.some_at_a_time(move |namespace| {
            let (at, count) = parts.next()?;
            let (sqe, payload) = command(namespace, at, count);
            let part = LbaRange {
                start: at,
                count: u64::from(count.get()),
            };
            Some(namespace.start(op, effect, part, sqe, payload))
        })
    }

    /// Runs the commands that `next` starts, some at a time and the first of them now.
    fn some_at_a_time(&self, mut next: impl FnMut(&Self) -> Option<Started> + 'static) -> Io<()> {
        let namespace = Rc::new(self.clone());
        let later = Rc::clone(&namespace);
        let running = some_at_a_time(move || next(&later));
        // The others belong to an operation that has begun.
        namespace.begin_by.set(None);
        running
    }

    /// The commands that cover `range`: (start, count) of each.
    fn parts(&self, range: LbaRange) -> impl Iterator<Item = (Lba, BlockCount)> + use<> {
        let info = self.info.get();
        let blocks_max = (self.controller.info().transfer_bytes_max / info.block_bytes).clamp(1, 1 << 16);
        let mut done = 0;
        std::iter::from_fn(move || {
            let left = (range.count - done).min(u64::from(blocks_max));
            let count = BlockCount::new(u32::try_from(left).ok()?)?;
            let at = Lba(range.start.0 + done);
            done += left;
            Some((at, count))
        })
    }

    /// The part of `data` (which starts at `start`) that belongs to `count` blocks at `at`.
    fn piece(&self, data: &[Bytes], start: Lba, at: Lba, count: BlockCount) -> List<Bytes> {
        let block_bytes = self.info.get().block_bytes as usize;
        let offset = (at.0 - start.0) as usize * block_bytes;
        slice_scattered(data, offset, count.get() as usize * block_bytes)
    }

    /// FUA only where a cache would make a difference: some controllers flush everything for it.
    fn fua(&self, durability: Durability) -> bool {
        durability == Durability::Durable && self.info.get().volatile_write_cache
    }

    /// Makes `write` durable on a target that may ignore FUA. The Flush uses the same association, so it cannot succeed on
    /// a target that has restarted and lost its cache.
    fn flushed(&self, write: Io<()>, durability: Durability) -> Io<()> {
        if !self.fua(durability) || !self.controller.options().distrusts_fua {
            return write;
        }
        let namespace = self.clone();
        namespace.begin_by.set(None);
        Io::running(async move {
            write.await?;
            // The write has had an effect, which `NotReady` would deny.
            namespace.flush().await.map_err(|error| match error {
                BlockError::NotReady => BlockError::Unknown,
                error => error,
            })
        })
    }

    fn start_write(&self, start: Lba, data: &[Bytes], durability: Durability) -> Io<()> {
        let range = match self.info.get().check_write(start, data) {
            Ok(range) => range,
            Err(error) => return Io::ready(Err(error)),
        };
        let fua = self.fua(durability);
        let mut parts = self.parts(range).peekable();
        let Some((at, count)) = parts.next() else {
            return Io::ready(Ok(()));
        };
        if parts.peek().is_none() {
            let sqe = submit::write(self.nsid, at, count, fua);
            let whole = self.start(Op::Write, Effect::Writes, range, sqe, Payload::Out(data.into()));
            return Io::running(whole.map(|outcome| Ok(outcome.map(drop)?)));
        }
        let started: Vec<_> = std::iter::once((at, count))
            .chain(parts)
            .map(|(at, count)| {
                let payload = Payload::Out(self.piece(data, start, at, count));
                let sqe = submit::write(self.nsid, at, count, fua);
                self.start(Op::Write, Effect::Writes, range, sqe, payload)
            })
            .collect();
        Io::running(async move {
            let mut result = Outcomes::default();
            for outcome in join_all(started).await {
                result.add(outcome.map(drop));
            }
            result.finish()
        })
    }

    fn start_write_zeroes(&self, range: LbaRange, deallocate: bool, durability: Durability) -> Io<()> {
        if let Err(error) = self.info.get().check_range(range) {
            return Io::ready(Err(error));
        }
        let fua = self.fua(durability);
        if self.controller.info().write_zeroes {
            return self.each_part(
                range,
                Op::WriteZeroes,
                Effect::Writes,
                move |namespace, at, count| {
                    let sqe = submit::write_zeroes(namespace.nsid, at, count, deallocate, fua);
                    (sqe, Payload::None)
                },
            );
        }
        // A controller without the command gets the zeroes.
        static ZEROES: [u8; TRANSFER_BYTES_MAX as usize] = [0; TRANSFER_BYTES_MAX as usize];
        let block_bytes = self.info.get().block_bytes;
        self.each_part(range, Op::Write, Effect::Writes, move |namespace, at, count| {
            let zeroes = Bytes::from_static(&ZEROES[..(count.get() * block_bytes) as usize]);
            let sqe = submit::write(namespace.nsid, at, count, fua);
            (sqe, Payload::Out([zeroes].into()))
        })
    }
}

impl BlockDevice for Namespace {
    fn info(&self) -> DeviceInfo {
        self.info.get()
    }

    fn read(&self, range: LbaRange) -> Io<Bytes> {
        let bytes = match self.info.get().check_read(range) {
            Ok(bytes) => bytes,
            Err(error) => return Io::ready(Err(error)),
        };
        let start = |(at, count): (Lba, BlockCount)| {
            let payload = Payload::In(count.get() * self.info.get().block_bytes);
            let part = LbaRange {
                start: at,
                count: u64::from(count.get()),
            };
            let sqe = submit::read(self.nsid, at, count);
            self.start(Op::Read, Effect::None, part, sqe, payload)
        };
        let mut parts = self.parts(range);
        let Some(first) = parts.next().map(&start) else {
            return Io::ready(Ok(Bytes::new()));
        };
        let Some(second) = parts.next() else {
            return Io::running(first.map(|outcome| Ok(outcome?.data)));
        };
        let parts: Vec<_> = std::iter::once(second).chain(parts).map(&start).collect();
        Io::running(async move {
            let mut data = BytesMut::with_capacity(bytes);
            data.extend_from_slice(&first.await?.data);
            for part in parts {
                data.extend_from_slice(&part.await?.data);
            }
            Ok(data.freeze())
        })
    }

    fn read_gathered(&self, ranges: &[LbaRange], gaps: Gaps) -> Io<List<Bytes>> {
        self.start_gather_read(ranges, gaps)
            .unwrap_or_else(|| read_plainly(self, ranges, gaps))
    }

    fn write(&self, start: Lba, data: &[Bytes], durability: Durability) -> Io<()> {
        self.flushed(self.start_write(start, data, durability), durability)
    }

    fn write_zeroes(&self, range: LbaRange, deallocate: bool, durability: Durability) -> Io<()> {
        self.flushed(self.start_write_zeroes(range, deallocate, durability), durability)
    }

    fn deallocate(&self, ranges: Vec<LbaRange>) -> Io<()> {
        for range in &ranges {
            if let Err(error) = self.info.get().check_range(*range) {
                return Io::ready(Err(error));
            }
        }
        let limits = self.controller.info();
        if !limits.dataset_management {
            // A hint that the controller cannot take.
            return Io::ready(Ok(()));
        }
        let entries = dsm_ranges(&ranges, limits.dsm_range_blocks_max);
        let per_command = usize::from(limits.dsm_ranges_max.clamp(1, DSM_RANGES_MAX));
        let commands: Vec<Vec<DsmRange>> = entries.chunks(per_command).map(<[DsmRange]>::to_vec).collect();
        let mut commands = commands.into_iter();
        self.some_at_a_time(move |namespace| {
            let ranges = commands.next()?;
            let about = LbaRange {
                start: Lba(ranges[0].slba.get()),
                count: u64::from(ranges[0].nlb.get()),
            };
            let sqe = submit::deallocate(namespace.nsid, u16::try_from(ranges.len()).unwrap_or(u16::MAX));
            let payload = Payload::Out([Bytes::copy_from_slice(ranges.as_bytes())].into());
            Some(namespace.start(Op::Deallocate, Effect::Writes, about, sqe, payload))
        })
    }

    fn flush(&self) -> Io<()> {
        if !self.info.get().volatile_write_cache {
            return Io::ready(Ok(()));
        }
        let whole = LbaRange {
            start: Lba(0),
            count: 0,
        };
        let sqe = submit::flush(self.nsid);
        let flush = self.start(Op::Flush, Effect::Writes, whole, sqe, Payload::None);
        Io::running(async move {
            flush.await?;
            Ok(())
        })
    }

    fn extended(&self, command: &Extended) -> Io<Response> {
        self.start_extended(command)
    }
}

/// The ranges of Dataset Management commands, empty ones left out and long ones cut.
fn dsm_ranges(ranges: &[LbaRange], blocks_max: u32) -> Vec<DsmRange> {
    let mut entries = Vec::new();
    for range in ranges {
        let mut done = 0;
        while done < range.count {
            let count = (range.count - done).min(u64::from(blocks_max.max(1)));
            entries.push(DsmRange {
                cattr: 0.into(),
                nlb: (count as u32).into(),
                slba: (range.start.0 + done).into(),
            });
            done += count;
        }
    }
    entries
}

fn device_info(controller: &Controller, identity: &IdentifyNamespace) -> Option<DeviceInfo> {
    /// DLFEAT bits 2:0: deallocated blocks read as zeroes.
    const READS_ZERO: u8 = 1;
    let block_bytes = identity.block_bytes()?;
    let index = usize::from(identity.flbas & 0xf) | usize::from(identity.flbas >> 5 & 0x3) << 4;
    let metadata_bytes = identity.lbaf.get(index)?.ms.get();
    if !matches!(block_bytes, 512 | 4096) || metadata_bytes != 0 {
        return None;
    }
    Some(DeviceInfo {
        block_bytes,
        blocks: identity.nsze.get(),
        transfer_bytes_max: TRANSFER_BYTES_MAX,
        volatile_write_cache: controller.info().volatile_write_cache,
        deallocated_reads_zero: identity.dlfeat & 0x7 == READS_ZERO,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_longer_than_a_command_takes_are_cut() {
        let ranges = [
            LbaRange {
                start: Lba(5),
                count: 10,
            },
            LbaRange {
                start: Lba(100),
                count: 0,
            },
            LbaRange {
                start: Lba(200),
                count: 4,
            },
        ];
        let cut: Vec<_> = dsm_ranges(&ranges, 4)
            .iter()
            .map(|range| (range.slba.get(), range.nlb.get()))
            .collect();
        assert_eq!(cut, [(5, 4), (9, 4), (13, 2), (200, 4)]);
    }
}
