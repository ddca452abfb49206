//! Bytes that never change, and that are shared and cut without a copy.
#![expect(unsafe_code, reason = "a slice that is kept beside its owner")]

use std::fmt;
use std::ops::Deref;
use std::ptr::NonNull;
use std::slice::SliceIndex;

use crate::Shared;
use crate::shared::Hold;

/// A part of somebody's memory, which is kept as long as any part of it is. An empty part keeps nothing.
///
/// Its methods are named, and behave, as those of the crate `bytes`.
#[derive(Clone)]
pub struct Bytes {
    view: NonNull<[u8]>,
    /// `None` of static bytes.
    owner: Option<Hold>,
}

impl Bytes {
    /// No bytes.
    #[must_use]
    #[inline]
    pub const fn new() -> Self {
        Self::from_static(&[])
    }

    /// Bytes that are always there.
    #[must_use]
    #[inline]
    pub const fn from_static(bytes: &'static [u8]) -> Self {
        Self {
            view: NonNull::from_ref(bytes),
            owner: None,
        }
    }

    /// The bytes of `owner`, which is dropped with the last part of them.
    #[inline]
    pub fn from_owner(owner: impl AsRef<[u8]> + 'static) -> Self {
        let owner = Shared::new(owner);
        let view = NonNull::from_ref(owner.as_ref());
        // SAFETY: borrowed from the owner, which does not move, and which nobody reaches any more until it is dropped.
        unsafe { Self::held(view, owner.into_hold()) }
    }

    /// # Safety
    /// `view` can be read, and does not change, as long as `owner` or a clone of it lives.
    #[inline]
    pub(crate) unsafe fn held(view: NonNull<[u8]>, owner: Hold) -> Self {
        if view.is_empty() {
            return Self::new();
        }
        Self {
            view,
            owner: Some(owner),
        }
    }

    /// A copy in an allocation of its own, of just this size: for what is kept for long.
    #[must_use]
    pub fn copy_from_slice(bytes: &[u8]) -> Self {
        bytes.to_vec().into()
    }

    /// A part of them.
    ///
    /// # Panics
    /// If `range` is not within them.
    #[must_use]
    #[inline]
    pub fn slice(&self, range: impl SliceIndex<[u8], Output = [u8]>) -> Self {
        let mut part = self.clone();
        part.narrow(range);
        part
    }

    /// Takes the first `len` bytes away, and returns them.
    ///
    /// # Panics
    /// If there are fewer.
    #[must_use]
    #[inline]
    pub fn split_to(&mut self, len: usize) -> Self {
        let front = self.slice(..len);
        self.advance(len);
        front
    }

    /// Forgets the first `len` bytes.
    ///
    /// # Panics
    /// If there are fewer.
    #[inline]
    pub fn advance(&mut self, len: usize) {
        self.narrow(len..);
    }

    /// Keeps the first `len` bytes at most.
    #[inline]
    pub fn truncate(&mut self, len: usize) {
        self.narrow(..len.min(self.len()));
    }

    /// How many there are.
    #[must_use]
    #[inline]
    pub const fn len(&self) -> usize {
        self.view.len()
    }

    /// Whether there are none.
    #[must_use]
    #[inline]
    pub const fn is_empty(&self) -> bool {
        self.view.is_empty()
    }

    #[inline]
    fn narrow(&mut self, range: impl SliceIndex<[u8], Output = [u8]>) {
        self.view = NonNull::from_ref(&self[range]);
        if self.is_empty() {
            (self.view, self.owner) = (NonNull::from_ref(&[]), None);
        }
    }
}

impl Deref for Bytes {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        // SAFETY: static, or a part of what was promised to `held`, whose owner this keeps.
        unsafe { self.view.as_ref() }
    }
}

impl AsRef<[u8]> for Bytes {
    #[inline]
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl std::borrow::Borrow<[u8]> for Bytes {
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl Default for Bytes {
    fn default() -> Self {
        Self::new()
    }
}

impl From<Vec<u8>> for Bytes {
    fn from(bytes: Vec<u8>) -> Self {
        Self::from_owner(bytes)
    }
}

impl FromIterator<u8> for Bytes {
    fn from_iter<I: IntoIterator<Item = u8>>(bytes: I) -> Self {
        Vec::from_iter(bytes).into()
    }
}

impl<T: AsRef<[u8]> + ?Sized> PartialEq<T> for Bytes {
    fn eq(&self, other: &T) -> bool {
        **self == *other.as_ref()
    }
}

impl Eq for Bytes {}

impl fmt::Debug for Bytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "b\"{}\"", self.escape_ascii())
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use super::*;

    #[test]
    fn parts_are_the_owner_s_memory_and_keep_it_unless_they_are_empty() {
        let memory: Rc<[u8]> = Rc::from(*b"abcdef");
        let mut rest = Bytes::from_owner(Rc::clone(&memory));
        let (front, empty) = (rest.split_to(2), rest.slice(1..1));
        rest.truncate(9);
        assert_eq!([&front, &rest, &rest.slice(1..=2)], ["ab", "cdef", "de"]);
        assert_eq!(front.as_ptr(), memory.as_ptr());
        rest.advance(4);
        assert_eq!(Rc::strong_count(&memory), 2);
        drop(front);
        assert_eq!(Rc::strong_count(&memory), 1);
        assert_eq!(rest, empty);
    }

    #[test]
    fn an_owner_may_have_its_bytes_within_itself() {
        let part = Bytes::from_owner(*b"abc").slice(1..);
        assert_eq!(format!("{part:?}"), "b\"bc\"");
    }

    #[test]
    #[should_panic(expected = "out of range")]
    fn a_part_does_not_grow_back() {
        let _ = Bytes::from(vec![0; 8]).slice(..4).slice(..5);
    }
}
