//! A value in the [`Pool`] with a count of those who hold it.
#![expect(unsafe_code, reason = "`Rc` takes no allocator in stable Rust")]

use std::cell::Cell;
use std::fmt;
use std::marker::PhantomData;
use std::ops::Deref;
use std::ptr::NonNull;

use allocator_api2::boxed::Box;

use crate::Pool;

/// As `Rc`, without weak references.
pub struct Shared<T: 'static> {
    /// Of a `Counted<T>`.
    hold: Hold,
    /// Invariant in `T`: it is dropped as the type that it was made with.
    value: PhantomData<Cell<T>>,
}

/// Keeps a shared value of any type alive, in one word.
pub(crate) struct Hold(NonNull<Header>);

#[repr(C)]
struct Counted<T> {
    header: Header,
    value: T,
}

struct Header {
    /// Of 64 bits, so that no program lives to see it overflow.
    holders: Cell<u64>,
    /// [`release`] for the type of the value.
    release: unsafe fn(NonNull<Header>),
}

/// # Safety
/// `header` is from [`Shared::<T>::new`], and nobody holds it any more.
unsafe fn release<T>(header: NonNull<Header>) {
    // SAFETY: the caller's promise; a header is where its `Counted` is.
    drop(unsafe { Box::from_raw_in(header.cast::<Counted<T>>().as_ptr(), Pool) });
}

impl<T> Shared<T> {
    /// With one holder.
    #[inline]
    pub fn new(value: T) -> Self {
        let header = Header {
            holders: Cell::new(1),
            release: release::<T>,
        };
        let counted = Box::into_raw(Box::new_in(Counted { header, value }, Pool));
        Self {
            hold: Hold(NonNull::new(counted).expect("a box is somewhere").cast()),
            value: PhantomData,
        }
    }

    /// Whether nobody else holds it.
    pub(crate) fn is_unique(&self) -> bool {
        self.hold.header().holders.get() == 1
    }

    pub(crate) fn into_hold(self) -> Hold {
        self.hold
    }
}

impl<T> Deref for Shared<T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        // SAFETY: made by `new` with this type, alive while it is held, and never borrowed mutably until then.
        unsafe { &self.hold.0.cast::<Counted<T>>().as_ref().value }
    }
}

impl<T> Clone for Shared<T> {
    #[inline]
    fn clone(&self) -> Self {
        Self {
            hold: self.hold.clone(),
            value: PhantomData,
        }
    }
}

// The value stays where it is when a holder moves.
impl<T> Unpin for Shared<T> {}

impl<T: fmt::Debug> fmt::Debug for Shared<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        T::fmt(self, f)
    }
}

impl Hold {
    #[inline]
    fn header(&self) -> &Header {
        // SAFETY: alive while it is held.
        unsafe { self.0.as_ref() }
    }
}

impl Clone for Hold {
    #[inline]
    fn clone(&self) -> Self {
        self.header().holders.update(|holders| holders + 1);
        Self(self.0)
    }
}

impl Drop for Hold {
    #[inline]
    fn drop(&mut self) {
        let header = self.header();
        header.holders.update(|holders| holders - 1);
        if header.holders.get() == 0 {
            // SAFETY: the function that `new` left for this header, whose last holder this was.
            unsafe { (header.release)(self.0) };
        }
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use super::*;

    #[test]
    fn a_value_is_dropped_with_its_last_holder_who_need_not_know_its_type() {
        let value = Rc::new(Cell::new(1));
        let first = Shared::new(Rc::clone(&value));
        assert!(first.is_unique());
        let second = first.clone();
        second.set(2);
        assert_eq!((first.get(), first.is_unique()), (2, false));
        let hold = second.into_hold();
        drop(first);
        assert_eq!(Rc::strong_count(&value), 2);
        drop(hold);
        assert_eq!(Rc::strong_count(&value), 1);
    }
}
