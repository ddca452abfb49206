//! The command identifiers that a queue has in flight.

/// A set of command identifiers: one bit each.
#[derive(Debug)]
pub(super) struct CidSet {
    bits: Box<[u64; 1024]>,
    len: usize,
}

impl Default for CidSet {
    fn default() -> Self {
        Self {
            bits: Box::new([0; 1024]),
            len: 0,
        }
    }
}

// Counting with `usize::from(bool)` here is miscompiled by rustc 1.95: see `.ci/miscompiled`.
impl CidSet {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    fn at(cid: u16) -> (usize, u64) {
        (usize::from(cid / 64), 1 << (cid % 64))
    }

    pub(super) fn insert(&mut self, cid: u16) -> bool {
        let (word, bit) = Self::at(cid);
        let new = self.bits[word] & bit == 0;
        self.bits[word] |= bit;
        if new {
            self.len += 1;
        }
        new
    }

    pub(super) fn remove(&mut self, cid: u16) -> bool {
        let (word, bit) = Self::at(cid);
        let known = self.bits[word] & bit != 0;
        self.bits[word] &= !bit;
        if known {
            self.len -= 1;
        }
        known
    }
}
