//! Bytes that are appended at one end and given away at the other.
//!
//! ```text
//! 0              start          end          capacity
//! │ given away   │ contents     │ spare      │
//! ```
#![expect(
    unsafe_code,
    reason = "memory of which one part is lent while another is written"
)]

use std::fmt;
use std::ops::{Deref, DerefMut, Range};
use std::ptr::NonNull;

use crate::{AlignedBuf, BUFFER_ALIGN, Bytes, Shared};

/// See the module. Its memory is an [`AlignedBuf`], so it takes 4 KiB at least.
///
/// Invariant: `start ≤ end ≤` the length of the memory, and all that others hold lies before `start`.
#[derive(Default)]
pub struct BytesMut {
    memory: Option<Shared<AlignedBuf>>,
    start: usize,
    end: usize,
}

impl BytesMut {
    /// Empty, without memory.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Empty, with room for so many bytes.
    #[must_use]
    pub fn with_capacity(capacity: usize) -> Self {
        Self {
            memory: (capacity > 0).then(|| Shared::new(AlignedBuf::new(capacity))),
            start: 0,
            end: 0,
        }
    }

    /// How many bytes it can have without other memory, its contents included.
    #[must_use]
    #[inline]
    pub fn capacity(&self) -> usize {
        self.whole().len() - self.start
    }

    /// The room behind its contents, with whatever was there before; then [`Self::filled`].
    #[inline]
    pub fn spare(&mut self) -> &mut [u8] {
        // SAFETY: initialised, and not before `start`: nobody else has it.
        unsafe { self.part(self.end..self.whole().len()).as_mut() }
    }

    /// The first `len` bytes of [`Self::spare`] are contents now.
    ///
    /// # Panics
    /// If there are fewer.
    #[inline]
    pub fn filled(&mut self, len: usize) {
        assert!(len <= self.spare().len(), "more filled than was spare");
        self.end += len;
    }

    /// Appends `bytes`, in larger memory if need be.
    pub fn extend_from_slice(&mut self, bytes: &[u8]) {
        if self.spare().len() < bytes.len() {
            let mut larger = Self::with_capacity((self.len() + bytes.len()).next_power_of_two());
            larger.extend_from_slice(self);
            *self = larger;
        }
        self.spare()[..bytes.len()].copy_from_slice(bytes);
        self.end += bytes.len();
    }

    /// Forgets the first `len` bytes.
    ///
    /// # Panics
    /// If there are fewer.
    #[inline]
    pub fn advance(&mut self, len: usize) {
        assert!(len <= self.end - self.start, "more taken than was there");
        self.start += len;
    }

    /// Gives the first `len` bytes away. They keep all of the memory.
    ///
    /// # Panics
    /// If there are fewer.
    #[must_use]
    #[inline]
    pub fn split_to(&mut self, len: usize) -> Bytes {
        self.advance(len);
        let view = self.part(self.start - len..self.start);
        match &self.memory {
            // SAFETY: it lies before `start`, where nothing is written while anybody else holds the memory.
            Some(memory) => unsafe { Bytes::held(view, memory.clone().into_hold()) },
            None => Bytes::new(),
        }
    }

    /// Gives all of its contents away.
    #[must_use]
    pub fn freeze(mut self) -> Bytes {
        self.split_to(self.len())
    }

    /// Forgets its contents.
    pub fn clear(&mut self) {
        self.end = self.start;
    }

    /// Whether `bytes` more fit. If all that was given away has been dropped, the contents move to the front first: where
    /// that makes the room, or costs nothing and leads back to memory that is in a cache.
    pub fn try_reclaim(&mut self, bytes: usize) -> bool {
        let helps = self.spare().len() < bytes && bytes <= self.whole().len() - self.len();
        if (helps || self.is_empty()) && self.memory.as_ref().is_some_and(Shared::is_unique) {
            let contents = std::mem::take(&mut self.start)..self.end;
            self.copy_within(contents.clone(), 0);
            self.end = contents.len();
        }
        self.spare().len() >= bytes
    }

    /// If it is empty, passes over less than [`BUFFER_ALIGN`] spare bytes, so that the byte at `offset` of what comes
    /// next is aligned for direct I/O. Not if fewer than `room` would be left.
    pub fn align(&mut self, offset: usize, room: usize) {
        let gap = self.start.wrapping_add(offset).wrapping_neg() % BUFFER_ALIGN;
        if self.is_empty() && self.capacity() >= room.saturating_add(gap) {
            self.filled(gap);
            self.advance(gap);
        }
    }

    #[inline]
    fn whole(&self) -> NonNull<[u8]> {
        match &self.memory {
            Some(memory) => memory.raw(),
            None => NonNull::slice_from_raw_parts(NonNull::dangling(), 0),
        }
    }

    /// `range` ends within the memory.
    #[inline]
    fn part(&self, range: Range<usize>) -> NonNull<[u8]> {
        debug_assert!(range.start <= range.end && range.end <= self.whole().len());
        // SAFETY: within the memory, by the invariant.
        let start = unsafe { self.whole().cast::<u8>().add(range.start) };
        NonNull::slice_from_raw_parts(start, range.end - range.start)
    }
}

impl Deref for BytesMut {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        // SAFETY: initialised, and written only through `&mut self`.
        unsafe { self.part(self.start..self.end).as_ref() }
    }
}

impl DerefMut for BytesMut {
    #[inline]
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: initialised, and not before `start`: nobody else has it.
        unsafe { self.part(self.start..self.end).as_mut() }
    }
}

impl From<&[u8]> for BytesMut {
    fn from(bytes: &[u8]) -> Self {
        let mut copy = Self::with_capacity(bytes.len());
        copy.extend_from_slice(bytes);
        copy
    }
}

impl fmt::Debug for BytesMut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} bytes", self.len(), self.capacity())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_written_again_only_when_nothing_of_it_is_lent() {
        let mut buffer = BytesMut::from(&b"abcdef"[..]);
        let lent = buffer.split_to(4);
        let front = lent.as_ptr();
        assert!(!buffer.try_reclaim(4));
        drop(lent);
        assert!(!buffer.try_reclaim(5));
        assert!(buffer.try_reclaim(4));
        assert_eq!((&buffer[..], buffer.as_ptr()), (&b"ef"[..], front));
    }

    #[test]
    fn what_follows_a_header_is_aligned_where_there_is_room() {
        let mut buffer = BytesMut::with_capacity(2 * BUFFER_ALIGN);
        buffer.align(72, BUFFER_ALIGN + 73);
        assert_eq!(buffer.capacity(), 2 * BUFFER_ALIGN);
        for _ in 0..2 {
            buffer.align(72, BUFFER_ALIGN + 72);
            assert_eq!(buffer.spare()[72..].as_ptr().addr() % BUFFER_ALIGN, 0);
        }
    }

    /// Every sequence of five steps (of three under Miri), beside plain vectors.
    #[test]
    fn contents_and_what_was_given_away_stay_whatever_else_is_done() {
        const KINDS: u32 = 8;
        let steps = if cfg!(miri) { 3 } else { 5 };
        for sequence in 0..KINDS.pow(steps) {
            let mut model = b"abcd".to_vec();
            let mut buffer = BytesMut::from(&model[..]);
            let mut lent: Vec<(Bytes, Vec<u8>)> = Vec::new();
            for step in 0..steps {
                let some = model.len().min(3);
                match sequence / KINDS.pow(step) % KINDS {
                    0 => {
                        buffer.extend_from_slice(&[step as u8; 2]);
                        model.extend([step as u8; 2]);
                    }
                    1 => {
                        let spare = buffer.spare().len();
                        buffer.filled(spare);
                        model.resize(model.len() + spare, 0xff);
                    }
                    2 => {
                        buffer.advance(some);
                        model.drain(..some);
                    }
                    3 => {
                        buffer.clear();
                        model.clear();
                    }
                    4 => lent.push((buffer.split_to(some), model.drain(..some).collect())),
                    5 => drop(lent.pop()),
                    6 => buffer.align(BUFFER_ALIGN - 4, 0),
                    _ => assert_eq!(buffer.try_reclaim(2), buffer.spare().len() >= 2),
                }
                buffer.spare().fill(0xff);
                assert_eq!(buffer[..], model, "{sequence:o}");
                assert!(lent.iter().all(|(bytes, was)| bytes == was), "{sequence:o}");
            }
            assert_eq!(buffer.freeze(), model);
        }
    }
}
