//! The zones of a block device, through the ioctls of `linux/blkzoned.h`.
#![expect(unsafe_code, reason = "ioctl: the operand's type depends on the number")]

use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::io::Errno;
use rustix::ioctl::{Opcode, Setter, Updater, ioctl, opcode};

use super::error::Asked;
use super::operation::Action;
use super::sysfs::queue_attribute;
use super::{Drive, completed};
use crate::Io;
use crate::metrics::Op;
use crate::zoned::{Condition, Zone, ZoneAction, ZonedDevice};

/// The kernel counts in these, whatever the block size is.
const SECTOR_BYTES: u64 = 512;
const ZONES_PER_REPORT: usize = 512;

const BLKREPORTZONE: Opcode = opcode::read_write::<[u64; 2]>(0x12, 130);
const BLKRESETZONE: Opcode = opcode::write::<[u64; 2]>(0x12, 131);
const BLKFINISHZONE: Opcode = opcode::write::<[u64; 2]>(0x12, 136);

/// `BLK_ZONE_REP_CAPACITY`, which Linux sets from 5.9 on.
const HAS_CAPACITY: u32 = 1;

/// `struct blk_zone_report`, with room for its zones.
#[repr(C)]
struct RawReport {
    sector: u64,
    count: u32,
    flags: u32,
    zones: [RawZone; ZONES_PER_REPORT],
}

/// `struct blk_zone`.
#[derive(Clone, Copy, Default)]
#[repr(C)]
struct RawZone {
    start: u64,
    length: u64,
    pointer: u64,
    kind: u8,
    condition: u8,
    unused: [u8; 6],
    capacity: u64,
    reserved: [u8; 24],
}

const _: () = assert!(size_of::<RawZone>() == 64);

/// What a zoned device says of itself.
#[derive(Debug)]
pub(super) struct Report {
    pub(super) zones: Vec<Zone>,
    /// The lower of its limits on open and on active zones, if it has any.
    pub(super) open_max: Option<u32>,
}

/// Asks the device `file` for all its zones. `disk` is its directory in sysfs.
pub(super) fn report(file: &OwnedFd, disk: &Path) -> Result<Report, Errno> {
    let mut zones: Vec<Zone> = Vec::new();
    loop {
        let mut raw = RawReport {
            sector: zones
                .last()
                .map_or(0, |last| (last.start + last.length) / SECTOR_BYTES),
            count: ZONES_PER_REPORT as u32,
            flags: 0,
            zones: [RawZone::default(); ZONES_PER_REPORT],
        };
        // SAFETY: the operand of this number is the header of a report, followed by room for `count` zones.
        unsafe { ioctl(file, Updater::<BLKREPORTZONE, RawReport>::new(&mut raw)) }?;
        if raw.count == 0 {
            break;
        }
        zones.extend(
            raw.zones
                .iter()
                .take(raw.count as usize)
                .map(|zone| zone.decode(raw.flags)),
        );
    }
    let limits = ["max_open_zones", "max_active_zones"].map(|name| queue_attribute(disk, name)?.parse().ok());
    let open_max = limits.into_iter().flatten().filter(|limit| *limit > 0).min();
    Ok(Report { zones, open_max })
}

impl RawZone {
    fn decode(&self, flags: u32) -> Zone {
        let capacity = if flags & HAS_CAPACITY == 0 {
            self.length
        } else {
            self.capacity
        };
        Zone {
            start: self.start * SECTOR_BYTES,
            length: self.length * SECTOR_BYTES,
            capacity: capacity * SECTOR_BYTES,
            // The values of `enum blk_zone_type` and `enum blk_zone_cond`.
            condition: match (self.kind, self.condition) {
                (0x1, _) => Condition::Conventional,
                (_, 0x1) => Condition::Written(0),
                (_, 0x2..=0x4) => Condition::Written(self.pointer.saturating_sub(self.start) * SECTOR_BYTES),
                (_, 0xe) => Condition::Full,
                _ => Condition::Failed,
            },
        }
    }
}

/// Applies `action` to the zone of `bytes` at `offset`, and blocks until that is done.
pub(super) fn manage(file: BorrowedFd<'_>, action: ZoneAction, offset: u64, bytes: u64) -> Result<(), Errno> {
    let range = [offset / SECTOR_BYTES, bytes / SECTOR_BYTES];
    match action {
        // SAFETY: the operand of this number is two 64-bit integers, only read.
        ZoneAction::Reset => unsafe { ioctl(file, Setter::<BLKRESETZONE, [u64; 2]>::new(range)) },
        // SAFETY: likewise.
        ZoneAction::Finish => unsafe { ioctl(file, Setter::<BLKFINISHZONE, [u64; 2]>::new(range)) },
    }
}

impl ZonedDevice for Drive {
    fn command_bytes_max(&self) -> u32 {
        self.0.shared.command_bytes_max
    }

    fn manage(&self, action: ZoneAction, start: u64, bytes: u64) -> Io<()> {
        let freed = if action == ZoneAction::Reset { bytes } else { 0 };
        match self.0.port.check() {
            Ok(()) => Io::running(completed(self.0.submit(
                start,
                Action::Zone { action, bytes },
                Asked::Discard,
                Op::Deallocate,
                freed,
            ))),
            Err(error) => Io::ready(Err(error)),
        }
    }
}
