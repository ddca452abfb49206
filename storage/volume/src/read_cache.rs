//! Keeps lines of the bands on rotating drives on a local flash drive (`docs/design/tiers.md`, "The read cache").
//!
//! Band IDs are never reused and rows are written once, so a line never goes out of date. The cache verifies nothing: the
//! engine checks what it returns by the checksums of the page map. The index is in memory only, and starts empty.

use std::cell::{Cell, RefCell};
use std::hash::BuildHasher as _;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use weft_block::{Device, Durability};
use weft_buffer::Bytes;
use weft_proto::id::BandId;
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange};

use crate::seams::{Env, Timestamp};
use crate::sync::with_stall_timeout;

/// Rows of a line: 64 KiB, which a rotating drive reads about as fast as one block.
pub(crate) const LINE_ROWS: u32 = 16;
const LINE_BYTES: u64 = LINE_ROWS as u64 * BLOCK_BYTES as u64;

/// A line may be in one of so many slots. A cache that is 80 % full then loses a few lines in a thousand to full sets.
const WAYS: usize = 64;

/// Lines that are being written, at most. Further ones are not cached.
const FILLS_MAX: usize = 256;

/// After this long the line is read from its own drive.
const READ_TIMEOUT: Duration = Duration::from_millis(100);

/// How long the cache is left alone after its drive has failed a command.
const PAUSE: Duration = Duration::from_secs(10);

/// Names a line. 0 is no line, since there is no band 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Line(u64);

impl Line {
    /// Returns the line that has `row`.
    pub(crate) fn of(band: BandId, column: u8, row: u32) -> Self {
        Self(band.0 << 21 | u64::from(column) << 16 | u64::from(row / LINE_ROWS))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Use {
    /// It may be replaced.
    Cold,
    /// It was read since the hand of its set has last passed it.
    Hot,
    Filling,
}

struct Index {
    lines: Vec<u64>,
    uses: Vec<Use>,
    /// For each set, the way at which the search for a slot goes on.
    hands: Vec<u8>,
}

impl Index {
    fn set_of(&self, line: Line) -> usize {
        (foldhash::quality::FixedState::default().hash_one(line.0) % self.hands.len() as u64) as usize
    }

    fn find(&self, line: Line) -> Option<usize> {
        let first = self.set_of(line) * WAYS;
        (first..first + WAYS).find(|slot| self.lines[*slot] == line.0)
    }

    /// Gives `line` an empty slot of its set, or the next one that has not been read lately.
    fn claim(&mut self, line: Line) -> Option<usize> {
        let set = self.set_of(line);
        let is_empty = |slot: &usize| self.lines[*slot] == 0 && self.uses[*slot] != Use::Filling;
        let slot = (set * WAYS..(set + 1) * WAYS)
            .find(is_empty)
            .or_else(|| self.evict(set))?;
        self.lines[slot] = line.0;
        self.uses[slot] = Use::Filling;
        Some(slot)
    }

    fn evict(&mut self, set: usize) -> Option<usize> {
        for _ in 0..2 * WAYS {
            let slot = set * WAYS + usize::from(self.hands[set]);
            self.hands[set] = (self.hands[set] + 1) % WAYS as u8;
            match self.uses[slot] {
                Use::Cold => return Some(slot),
                Use::Hot => self.uses[slot] = Use::Cold,
                Use::Filling => {}
            }
        }
        None
    }
}

/// The part of a cache drive that the engines of one thread share.
pub struct ReadCache {
    device: Device,
    env: Rc<dyn Env>,
    start_bytes: u64,
    index: RefCell<Index>,
    fills: Cell<usize>,
    paused_until: Cell<Timestamp>,
}

/// What a lookup has come to.
pub(crate) enum Lookup {
    /// The rows, unverified.
    Hit(Bytes),
    Miss,
    /// The cache drive has failed or timed out.
    Failed,
}

impl ReadCache {
    /// The least space that makes a cache.
    pub const BYTES_MIN: u64 = WAYS as u64 * LINE_BYTES;

    /// Makes an empty cache in the bytes `area` of `device`. Returns `None` if they are fewer than [`Self::BYTES_MIN`].
    #[must_use]
    pub fn new(device: Device, area: Range<u64>, env: Rc<dyn Env>) -> Option<Rc<Self>> {
        let start_bytes = area.start.next_multiple_of(LINE_BYTES);
        let sets = usize::try_from(area.end.saturating_sub(start_bytes) / Self::BYTES_MIN).ok()?;
        (sets > 0).then(|| {
            Rc::new(Self {
                device,
                env,
                start_bytes,
                index: RefCell::new(Index {
                    lines: vec![0; sets * WAYS],
                    uses: vec![Use::Cold; sets * WAYS],
                    hands: vec![0; sets],
                }),
                fills: Cell::new(0),
                paused_until: Cell::new(Timestamp(0)),
            })
        })
    }

    /// Returns the memory that its index takes.
    #[must_use]
    pub fn index_bytes(&self) -> usize {
        let index = self.index.borrow();
        size_of_val(&index.lines[..]) + size_of_val(&index.uses[..]) + size_of_val(&index.hands[..])
    }

    /// Whether it is used now.
    pub(crate) fn works(&self) -> bool {
        self.env.now() >= self.paused_until.get()
    }

    /// Reads `rows` of `line`, which count from its first.
    pub(crate) async fn read(&self, line: Line, rows: Range<u32>) -> Lookup {
        let slot = self.index.borrow().find(line);
        let Some(slot) = slot.filter(|slot| self.index.borrow().uses[*slot] != Use::Filling) else {
            return Lookup::Miss;
        };
        self.index.borrow_mut().uses[slot] = Use::Hot;
        let bytes = rows.len() * BLOCK_BYTES;
        let range = LbaRange {
            start: self.lba(slot, rows.start),
            count: bytes as u64 / u64::from(self.device.info().block_bytes),
        };
        match with_stall_timeout(&*self.env, READ_TIMEOUT, self.device.read(range)).await {
            Some(Ok(_)) if self.index.borrow().lines[slot] != line.0 => Lookup::Miss,
            Some(Ok(read)) if read.len() == bytes => Lookup::Hit(read),
            _ => {
                self.remove(line);
                self.pause();
                Lookup::Failed
            }
        }
    }

    /// Starts to write the whole `line`, unless the cache has it or is busy.
    pub(crate) fn insert(self: &Rc<Self>, line: Line, contents: Bytes) {
        if self.fills.get() >= FILLS_MAX || self.index.borrow().find(line).is_some() {
            return;
        }
        let Some(slot) = self.index.borrow_mut().claim(line) else {
            return;
        };
        self.fills.update(|fills| fills + 1);
        let written = self
            .device
            .write(self.lba(slot, 0), &[contents], Durability::Cached);
        let this = Rc::clone(self);
        self.env.spawn(Box::pin(async move {
            if written.await.is_err() {
                this.remove(line);
                this.pause();
            }
            this.index.borrow_mut().uses[slot] = Use::Cold;
            this.fills.update(|fills| fills - 1);
        }));
    }

    /// Forgets `line`.
    pub(crate) fn remove(&self, line: Line) {
        let mut index = self.index.borrow_mut();
        if let Some(slot) = index.find(line) {
            index.lines[slot] = 0;
        }
    }

    fn pause(&self) {
        self.paused_until.set(self.env.now().after(PAUSE));
    }

    fn lba(&self, slot: usize, row: u32) -> Lba {
        let offset = self.start_bytes + slot as u64 * LINE_BYTES + u64::from(row) * BLOCK_BYTES as u64;
        Lba(offset / u64::from(self.device.info().block_bytes))
    }
}
