//! The guest's memory: which addresses there are, and checked access to them.
//!
//! Every access looks its address up anew, because firmware maps and unmaps memory while queues are live. What is not
//! mapped, or not for this kind of access, is a [`Fault`] and never a read outside of the guest.
//!
//! How a range is reached depends on the file that came with it:
//! - a memory file sealed against shrinking is mapped; if it can still be sealed, this side does it;
//! - any other file on tmpfs is read and written by system calls: slower, but a file that is cut short is an error
//!   then and not a SIGBUS, which would end every volume of this process;
//! - any other file of huge pages cannot be written by such calls. It is mapped, and the kernel copies to and from the
//!   mapping, with the same effect. cloud-hypervisor has such files;
//! - any other file (of a disk, of a network, of FUSE) is refused: an access could wait for ever;
//! - a range without a file takes part in no transfer. QEMU has such ranges for what is not memory.

use std::cell::Cell;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{Ordering, fence};
use std::time::{Duration, Instant};

use rustix::fs::{FileType, SealFlags, fcntl_add_seals, fcntl_get_seals, fstat, fstatfs};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::files::Files;
use crate::vfio_user::mapping::Mapping;
use crate::vfio_user::message::DmaMap;

/// Ranges begin and end at multiples of this.
pub(crate) const PAGE_BYTES: u64 = 4096;

/// Most ranges of one guest. Machines have tens; each costs this process a mapping, of which Linux allows 65530.
pub(crate) const RANGES_MAX: usize = 1024;

/// Most retired ranges. A rearrangement retires a few.
const RETIRED_MAX: usize = 64;

/// How long after memory went an address that is not mapped may be about to come back: a map that is rearranged takes
/// ranges away and gives them back, cut otherwise, while the guest runs. A guess, far above what QEMU needs for it.
const SETTLE: Duration = Duration::from_millis(200);

/// Bounds the reads of an index that changes all the time.
const REREADS_MAX: usize = 8;

/// File systems whose pages are memory: `TMPFS_MAGIC` (memory files too) and `HUGETLBFS_MAGIC`.
const TMPFS: u64 = 0x0102_1994;
const HUGETLBFS: u64 = 0x9584_58f6;

/// An access to what is not mapped, or not for this.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no access to guest address {address:#x}")]
pub(crate) struct Fault {
    pub(crate) address: u64,
}

#[derive(Debug)]
enum Backing {
    Mapped(Mapping),
    /// By system calls on the file.
    Copied,
    /// By system calls on a mapping of the file.
    Guarded(Mapping),
    Absent,
}

#[derive(Debug)]
struct Range {
    address: u64,
    bytes: u64,
    readable: bool,
    writable: bool,
    backing: Backing,
    file: Option<OwnedFd>,
    /// Where the range begins in the file.
    offset: u64,
}

/// A range, for another process.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct RangeImage {
    map: DmaMap,
    file: Option<usize>,
}

impl Range {
    fn end(&self) -> u64 {
        self.address + self.bytes
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct GuestMemory {
    /// By address; they do not overlap.
    ranges: Vec<Range>,
    /// Where the last access was: the next one is likely there too.
    last: Cell<usize>,
    unmapped: Option<Instant>,
    /// Ranges that serve the addresses that no other range has, the oldest first.
    retired: Vec<Range>,
}

impl GuestMemory {
    /// Takes a range.
    pub(crate) fn map(&mut self, map: &DmaMap, file: Option<OwnedFd>) -> Result<(), Errno> {
        let end = map.address.checked_add(map.bytes).ok_or(Errno::INVAL)?;
        let aligned = [map.address, map.bytes, map.offset]
            .iter()
            .all(|value| value.is_multiple_of(PAGE_BYTES));
        if map.bytes == 0 || !aligned {
            return Err(Errno::INVAL);
        }
        let at = self.ranges.partition_point(|range| range.end() <= map.address);
        if self.ranges.get(at).is_some_and(|next| next.address < end) {
            return Err(Errno::EXIST);
        }
        if self.ranges.len() == RANGES_MAX {
            return Err(Errno::NOSPC);
        }
        let backing = match &file {
            Some(file) => back(map, file)?,
            None => Backing::Absent,
        };
        let range = Range {
            address: map.address,
            bytes: map.bytes,
            readable: map.readable,
            writable: map.writable,
            backing,
            file,
            offset: map.offset,
        };
        self.ranges.insert(at, range);
        Ok(())
    }

    /// Gives up whole ranges that lie in `address` to `address + bytes`.
    pub(crate) fn unmap(&mut self, address: u64, bytes: u64, now: Instant) -> Result<(), Errno> {
        let end = address.checked_add(bytes).ok_or(Errno::INVAL)?;
        let first = self.ranges.partition_point(|range| range.end() <= address);
        let past = self.ranges.partition_point(|range| range.address < end);
        let inside = self.ranges.get(first..past).filter(|ranges| !ranges.is_empty());
        let inside = inside.ok_or(Errno::NOENT)?;
        if inside
            .iter()
            .any(|range| range.address < address || range.end() > end)
        {
            return Err(Errno::INVAL);
        }
        self.ranges.drain(first..past);
        self.unmapped = Some(now);
        Ok(())
    }

    /// Makes room for other ranges in place of the one that begins at `address`. It stays accessible where there are
    /// none, until [`Self::release_retired`].
    pub(crate) fn retire(&mut self, address: u64) -> Result<(), Errno> {
        let at = self.ranges.binary_search_by_key(&address, |range| range.address);
        let range = self.ranges.remove(at.or(Err(Errno::NOENT))?);
        if self.retired.len() == RETIRED_MAX {
            self.retired.remove(0);
        }
        self.retired.push(range);
        Ok(())
    }

    pub(crate) fn release_retired(&mut self) {
        self.retired.clear();
    }

    pub(crate) fn image(&self, files: &mut Files) -> Result<Vec<RangeImage>, Errno> {
        let image = |range: &Range| {
            let &Range {
                address,
                bytes,
                readable,
                writable,
                offset,
                ..
            } = range;
            Ok(RangeImage {
                map: DmaMap {
                    readable,
                    writable,
                    offset,
                    address,
                    bytes,
                },
                file: files.add_some(range.file.as_ref())?,
            })
        };
        self.ranges.iter().map(image).collect()
    }

    /// Maps the ranges of another process, which may have been in the middle of a rearrangement.
    pub(crate) fn restore(ranges: &[RangeImage], files: &Files) -> Result<Self, Errno> {
        let mut memory = Self {
            unmapped: Some(Instant::now()),
            ..Self::default()
        };
        for range in ranges {
            memory.map(&range.map, files.make(range.file, Ok)?)?;
        }
        Ok(memory)
    }

    /// Until when a fault may be a rearrangement and not the guest's doing.
    pub(crate) fn settled_at(&self) -> Option<Instant> {
        self.unmapped.map(|unmapped| unmapped + SETTLE)
    }

    /// The range of an address, and the offset of the address in it.
    fn find(&self, address: u64) -> Result<(&Range, u64), Fault> {
        let holds = |range: &&Range| range.address <= address && address < range.end();
        let last = self.ranges.get(self.last.get()).filter(holds);
        let range = match last {
            Some(range) => range,
            None => {
                let at = self.ranges.partition_point(|range| range.end() <= address);
                self.last.set(at);
                let current = self.ranges.get(at).filter(holds);
                current
                    .or_else(|| self.retired.iter().rfind(holds))
                    .ok_or(Fault { address })?
            }
        };
        Ok((range, address - range.address))
    }

    /// Calls `each` for the pieces of an access that lie in one range: the range, the offset in it, and which bytes.
    fn pieces(
        &self,
        address: u64,
        bytes: usize,
        mut each: impl FnMut(&Range, u64, std::ops::Range<usize>) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        let mut done = 0;
        while done < bytes {
            let at = address.checked_add(done as u64).ok_or(Fault { address })?;
            let (range, offset) = self.find(at)?;
            let here = usize::try_from(range.bytes - offset).unwrap_or(usize::MAX);
            let end = done + here.min(bytes - done);
            each(range, offset, done..end)?;
            done = end;
        }
        Ok(())
    }

    /// Copies bytes out of the guest.
    pub(crate) fn read(&self, address: u64, to: &mut [u8]) -> Result<(), Fault> {
        self.pieces(address, to.len(), |range, offset, piece| {
            let fault = Fault {
                address: range.address + offset,
            };
            if !range.readable {
                return Err(fault);
            }
            match &range.backing {
                Backing::Mapped(mapping) => mapping.read(offset as usize, &mut to[piece]),
                Backing::Copied => {
                    let file = range.file.as_ref().ok_or(fault)?;
                    read_exact(file, range.offset + offset, &mut to[piece]).map_err(|_| fault)?;
                }
                Backing::Guarded(mapping) => {
                    mapping.try_read(offset as usize, &mut to[piece]).ok_or(fault)?
                }
                Backing::Absent => return Err(fault),
            }
            Ok(())
        })
    }

    /// Copies bytes into the guest.
    pub(crate) fn write(&self, address: u64, from: &[u8]) -> Result<(), Fault> {
        self.pieces(address, from.len(), |range, offset, piece| {
            let fault = Fault {
                address: range.address + offset,
            };
            if !range.writable {
                return Err(fault);
            }
            match &range.backing {
                Backing::Mapped(mapping) => mapping.write(offset as usize, &from[piece]),
                Backing::Copied => {
                    let file = range.file.as_ref().ok_or(fault)?;
                    write_exact(file, range.offset + offset, &from[piece]).map_err(|_| fault)?;
                }
                Backing::Guarded(mapping) => mapping.try_write(offset as usize, &from[piece]).ok_or(fault)?,
                Backing::Absent => return Err(fault),
            }
            Ok(())
        })
    }

    /// Whether all of an access would succeed.
    pub(crate) fn check(&self, address: u64, bytes: usize, write: bool) -> Result<(), Fault> {
        self.pieces(address, bytes, |range, offset, _| {
            let allowed = if write { range.writable } else { range.readable };
            if allowed && !matches!(range.backing, Backing::Absent) {
                Ok(())
            } else {
                Err(Fault {
                    address: range.address + offset,
                })
            }
        })
    }

    /// Reads a word that the guest changes. What is read afterwards is at least as new.
    pub(crate) fn load_u32(&self, address: u64) -> Result<u32, Fault> {
        let (range, offset) = self.find(address)?;
        match &range.backing {
            Backing::Mapped(mapping) if range.readable && offset.is_multiple_of(4) => {
                Ok(mapping.load_u32(offset as usize))
            }
            _ => {
                let mut word = [0; 4];
                self.read(address, &mut word)?;
                Ok(u32::from_le_bytes(word))
            }
        }
    }

    /// Writes a word that the guest reads. What was written before is seen before.
    pub(crate) fn store_u32(&self, address: u64, value: u32) -> Result<(), Fault> {
        let (range, offset) = self.find(address)?;
        match &range.backing {
            Backing::Mapped(mapping) if range.writable && offset.is_multiple_of(4) => {
                mapping.store_u32(offset as usize, value);
                Ok(())
            }
            _ => self.write(address, &value.to_le_bytes()),
        }
    }

    /// As [`Self::load_u32`], for 16 bits.
    pub(crate) fn load_u16(&self, address: u64) -> Result<u16, Fault> {
        let (range, offset) = self.find(address)?;
        match &range.backing {
            Backing::Mapped(mapping) if range.readable && offset.is_multiple_of(2) => {
                Ok(mapping.load_u16(offset as usize))
            }
            _ => {
                // The kernel may copy the two bytes one by one. A value that is read twice is not torn.
                let mut word = [0; 2];
                self.read(address, &mut word)?;
                for _ in 0..REREADS_MAX {
                    let before = word;
                    self.read(address, &mut word)?;
                    if word == before {
                        break;
                    }
                }
                Ok(u16::from_le_bytes(word))
            }
        }
    }

    /// Writes the index of the virtio ring at `ring`, which follows its flags. Only this side may write to that ring.
    pub(crate) fn store_ring_index(&self, ring: u64, index: u16) -> Result<(), Fault> {
        if matches!(self.find(ring)?.0.backing, Backing::Mapped(_)) {
            return self.store_u16(ring.wrapping_add(2), index);
        }
        // The kernel may copy two bytes one by one, and the guest would see half an index. It copies eight at once.
        let mut word = [0; 8];
        self.read(ring, &mut word)?;
        word[2..4].copy_from_slice(&index.to_le_bytes());
        self.write(ring, &word)
    }

    /// As [`Self::store_u32`], for 16 bits.
    pub(crate) fn store_u16(&self, address: u64, value: u16) -> Result<(), Fault> {
        let (range, offset) = self.find(address)?;
        match &range.backing {
            Backing::Mapped(mapping) if range.writable && offset.is_multiple_of(2) => {
                mapping.store_u16(offset as usize, value);
                Ok(())
            }
            _ => self.write(address, &value.to_le_bytes()),
        }
    }

    /// Writes two words at a multiple of 16, the second after the first: a completion, whose last word has the phase
    /// tag.
    pub(crate) fn store_pair(&self, address: u64, first: u64, second: u64) -> Result<(), Fault> {
        let (range, offset) = self.find(address)?;
        match &range.backing {
            Backing::Mapped(mapping) if range.writable && offset.is_multiple_of(16) => {
                mapping.store_pair(offset as usize, first, second);
                Ok(())
            }
            _ => {
                self.write(address, &first.to_le_bytes())?;
                self.write(address + 8, &second.to_le_bytes())
            }
        }
    }

    /// Whatever was written before is visible before anything that is read afterwards is looked up: for the moment
    /// between telling the guest that this side sleeps and polling once more.
    pub(crate) fn fence() {
        fence(Ordering::SeqCst);
    }
}

/// Decides how a file is accessed. See the module.
fn back(map: &DmaMap, file: &OwnedFd) -> Result<Backing, Errno> {
    let stat = fstat(file)?;
    let magic = fstatfs(file)?.f_type as u64;
    if FileType::from_raw_mode(stat.st_mode) != FileType::RegularFile || !matches!(magic, TMPFS | HUGETLBFS) {
        tracing::warn!(
            file_system = format_args!("{magic:#x}"),
            "DMA mapping refused: guest memory is not a tmpfs or hugetlbfs file (use memory-backend-memfd)"
        );
        return Err(Errno::INVAL);
    }
    let end = map.offset.checked_add(map.bytes).ok_or(Errno::INVAL)?;
    // A file's last page can be accessed as a whole.
    let is_short =
        |size: i64| !u64::try_from(size).is_ok_and(|size| size.next_multiple_of(PAGE_BYTES) >= end);
    if is_short(stat.st_size) {
        tracing::warn!(
            size = stat.st_size,
            end,
            "DMA mapping refused: it extends past the end of the guest memory file"
        );
        return Err(Errno::INVAL);
    }
    if is_sealed(file) {
        // The size cannot get less between the two: it was looked at before, so once more.
        if is_short(fstat(file)?.st_size) {
            return Err(Errno::INVAL);
        }
        let bytes = usize::try_from(map.bytes).map_err(|_| Errno::INVAL)?;
        let mapping = Mapping::new(file.as_fd(), map.offset, bytes, map.writable)?;
        return Ok(Backing::Mapped(mapping));
    }
    tracing::info!(
        "guest memory is not a sealed memory file: it is accessed by system calls, which is slower"
    );
    if magic == HUGETLBFS {
        let bytes = usize::try_from(map.bytes).map_err(|_| Errno::INVAL)?;
        return Mapping::new(file.as_fd(), map.offset, bytes, map.writable).map(Backing::Guarded);
    }
    Ok(Backing::Copied)
}

/// Maps a part of a memory file that is not guest memory. The file has to be sealed against shrinking, or to allow that.
pub(crate) fn map_sealed(file: &OwnedFd, offset: u64, bytes: u64) -> Result<Mapping, Errno> {
    let map = DmaMap {
        readable: true,
        writable: true,
        offset,
        address: 0,
        bytes,
    };
    match bytes > 0 && offset.is_multiple_of(PAGE_BYTES) {
        true if let Backing::Mapped(mapping) = back(&map, file)? => Ok(mapping),
        _ => Err(Errno::INVAL),
    }
}

/// Whether a file cannot shrink any more; seals it if it lets itself be.
fn is_sealed(file: &OwnedFd) -> bool {
    let sealed = || fcntl_get_seals(file).is_ok_and(|seals| seals.contains(SealFlags::SHRINK));
    sealed() || (fcntl_add_seals(file, SealFlags::SHRINK).is_ok() && sealed())
}

fn read_exact(file: &OwnedFd, mut offset: u64, mut to: &mut [u8]) -> Result<(), Errno> {
    while !to.is_empty() {
        match rustix::io::pread(file, &mut *to, offset) {
            // Cut short.
            Ok(0) => return Err(Errno::FAULT),
            Ok(count) => {
                offset += count as u64;
                to = &mut to[count..];
            }
            Err(Errno::INTR) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

fn write_exact(file: &OwnedFd, mut offset: u64, mut from: &[u8]) -> Result<(), Errno> {
    while !from.is_empty() {
        match rustix::io::pwrite(file, from, offset) {
            Ok(0) => return Err(Errno::FAULT),
            Ok(count) => {
                offset += count as u64;
                from = &from[count..];
            }
            Err(Errno::INTR) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;

    use rustix::fs::{MemfdFlags, ftruncate, memfd_create};

    use super::*;

    const MIB: u64 = 1 << 20;

    fn memory_file(bytes: u64, flags: MemfdFlags) -> OwnedFd {
        let file = memfd_create("guest", flags).unwrap();
        ftruncate(&file, bytes).unwrap();
        file
    }

    fn range(address: u64, bytes: u64) -> DmaMap {
        DmaMap {
            readable: true,
            writable: true,
            offset: 0,
            address,
            bytes,
        }
    }

    fn mapped(ranges: &[(u64, u64)]) -> GuestMemory {
        let mut memory = GuestMemory::default();
        for &(address, bytes) in ranges {
            let file = memory_file(bytes, MemfdFlags::ALLOW_SEALING);
            memory.map(&range(address, bytes), Some(file)).unwrap();
        }
        memory
    }

    #[test]
    fn an_access_crosses_from_one_range_to_the_next_but_not_a_hole() {
        let memory = mapped(&[(0, MIB), (MIB, MIB), (4 * MIB, MIB)]);
        let sent: Vec<u8> = (0..64).collect();
        memory.write(MIB - 32, &sent).unwrap();
        let mut found = [0; 64];
        memory.read(MIB - 32, &mut found).unwrap();
        assert_eq!(&found[..], sent);
        let hole = Fault { address: 2 * MIB };
        assert_eq!(memory.read(2 * MIB - 32, &mut found), Err(hole));
        assert_eq!(memory.write(2 * MIB - 32, &sent), Err(hole));
        assert!(
            memory.read(u64::MAX - 8, &mut found).is_err(),
            "past the end of all addresses"
        );
    }

    #[test]
    fn ranges_neither_overlap_nor_come_apart() {
        let mut memory = mapped(&[(MIB, MIB)]);
        let file = || memory_file(2 * MIB, MemfdFlags::ALLOW_SEALING);
        assert_eq!(memory.map(&range(MIB / 2, MIB), Some(file())), Err(Errno::EXIST));
        assert_eq!(memory.map(&range(0, 2 * MIB), Some(file())), Err(Errno::EXIST));
        assert_eq!(memory.map(&range(8 * MIB, 100), Some(file())), Err(Errno::INVAL));
        assert_eq!(memory.map(&range(8 * MIB, 0), Some(file())), Err(Errno::INVAL));
        assert_eq!(
            memory.map(&range(u64::MAX - 4095, 8192), Some(file())),
            Err(Errno::INVAL)
        );
        let now = Instant::now();
        assert_eq!(memory.unmap(MIB, MIB / 2, now), Err(Errno::INVAL));
        assert_eq!(memory.unmap(4 * MIB, MIB, now), Err(Errno::NOENT));
        memory.unmap(MIB, MIB, now).unwrap();
        assert!(memory.read(MIB, &mut [0]).is_err());
    }

    #[test]
    fn what_is_read_only_is_not_written() {
        let mut memory = GuestMemory::default();
        let map = DmaMap {
            writable: false,
            ..range(0, 4096)
        };
        let file = memory_file(4096, MemfdFlags::ALLOW_SEALING);
        memory.map(&map, Some(file)).unwrap();
        assert!(memory.read(0, &mut [0; 8]).is_ok());
        assert!(memory.write(0, &[1]).is_err());
        assert!(memory.store_u32(0, 1).is_err());
        assert!(memory.store_pair(0, 1, 2).is_err());
    }

    #[test]
    fn a_file_shorter_than_its_range_is_refused() {
        let mut memory = GuestMemory::default();
        let file = memory_file(4096, MemfdFlags::ALLOW_SEALING);
        assert_eq!(memory.map(&range(0, 8192), Some(file)), Err(Errno::INVAL));
    }

    #[test]
    fn a_mapped_file_cannot_be_cut_short_any_more() {
        let mut memory = GuestMemory::default();
        let file = memory_file(MIB, MemfdFlags::ALLOW_SEALING);
        let other = file.try_clone().unwrap();
        memory.map(&range(0, MIB), Some(file)).unwrap();
        assert_eq!(ftruncate(&other, 0), Err(Errno::PERM));
        memory.write(MIB - 4, &[1; 4]).unwrap();
    }

    #[test]
    fn a_file_that_cannot_be_sealed_is_copied_and_its_loss_is_a_fault() {
        let mut memory = GuestMemory::default();
        let file = memory_file(MIB, MemfdFlags::empty());
        let other = file.try_clone().unwrap();
        memory.map(&range(0, MIB), Some(file)).unwrap();
        memory.store_u32(8, 0x0403_0201).unwrap();
        assert_eq!(memory.load_u32(8), Ok(0x0403_0201));
        ftruncate(&other, 4096).unwrap();
        assert!(memory.read(0, &mut [0; 4096]).is_ok());
        assert!(memory.read(8192, &mut [0; 4]).is_err());
    }

    #[test]
    #[ignore = "needs huge pages"]
    fn huge_pages_that_cannot_be_sealed_are_served_and_their_loss_is_a_fault() {
        let mut memory = GuestMemory::default();
        let file = memory_file(4 * MIB, MemfdFlags::HUGETLB | MemfdFlags::HUGE_2MB);
        let other = file.try_clone().unwrap();
        memory.map(&range(0, 4 * MIB), Some(file)).unwrap();
        memory.store_pair(3 * MIB, 7, 8).unwrap();
        assert_eq!(memory.load_u32(3 * MIB + 8), Ok(8));
        let mut word = [0; 4];
        rustix::io::pread(&other, &mut word, 3 * MIB).unwrap();
        assert_eq!(word, [7, 0, 0, 0]);
        ftruncate(&other, 2 * MIB).unwrap();
        memory.write(0, &[1; 4096]).unwrap();
        assert!(memory.load_u32(3 * MIB).is_err() && memory.write(2 * MIB - 4, &[1; 8]).is_err());
    }

    #[test]
    fn a_file_on_a_disk_is_refused() {
        let mut memory = GuestMemory::default();
        let (reader, _writer) = std::io::pipe().unwrap();
        assert_eq!(
            memory.map(&range(0, 4096), Some(reader.into())),
            Err(Errno::INVAL)
        );
        let folder = rustix::fs::open(
            "/proc/self/status",
            rustix::fs::OFlags::RDONLY,
            rustix::fs::Mode::empty(),
        );
        assert_eq!(
            memory.map(&range(0, 4096), Some(folder.unwrap())),
            Err(Errno::INVAL)
        );
    }
}
