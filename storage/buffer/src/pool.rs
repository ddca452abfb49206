//! An allocator for small buffers, with one free list for each size class and thread.
//!
//! The buffer that was freed last is reused first, because it is the likeliest to be in a CPU cache. A general allocator
//! uses up a whole page before it reuses a buffer, and by then payloads have pushed that page out of the caches.
#![expect(unsafe_code, reason = "an allocator")]

use std::alloc::Layout;
use std::cell::Cell;
use std::ptr::NonNull;

use allocator_api2::alloc::{AllocError, Allocator, Global};

/// Size of the smallest class, and alignment of every class. Each further class is twice as large.
const PIECE_BYTES_MIN: usize = 32;

/// The classes reach 32 KiB, which fits the lists of the longest command and of the widest stripe.
const CLASS_COUNT: usize = 11;

/// Most free memory that a thread keeps in each class. A guess: enough for a few thousand waiting commands. Fuzzing builds
/// keep none, because the fuzzer has to see every allocation that an input causes.
const KEPT_BYTES_MAX: usize = if cfg!(fuzzing) { 0 } else { 1 << 20 };

/// The calling thread's pool, as an allocator. The global allocator supplies what the pool lacks, and takes its surplus.
#[derive(Clone, Copy, Debug, Default)]
pub struct Pool;

/// A free buffer. Its first bytes point to the next free buffer.
struct Free(Option<NonNull<Free>>);

struct FreeList {
    first: Cell<Option<NonNull<Free>>>,
    len: Cell<usize>,
}

/// The free lists of one thread, indexed by size class.
struct FreeLists([FreeList; CLASS_COUNT]);

thread_local! {
    static FREE: FreeLists = const { FreeLists([const { FreeList::new() }; CLASS_COUNT]) };
}

/// Returns the smallest class that holds `layout`, if any. A size of 0 has no class, because a box deallocates zero bytes
/// without having allocated them.
#[inline]
fn class_of(layout: Layout) -> Option<usize> {
    let class = layout
        .size()
        .div_ceil(PIECE_BYTES_MIN)
        .next_power_of_two()
        .ilog2() as usize;
    (layout.size() > 0 && class < CLASS_COUNT && layout.align() <= PIECE_BYTES_MIN).then_some(class)
}

#[inline]
fn layout_of(class: usize) -> Layout {
    Layout::from_size_align(PIECE_BYTES_MIN << class, PIECE_BYTES_MIN).expect("a small power of two")
}

#[cold]
fn new_piece(class: usize) -> Result<NonNull<u8>, AllocError> {
    let piece = Global.allocate(layout_of(class))?.cast::<u8>();
    // `deallocate` restores the pointer with this provenance.
    piece.expose_provenance();
    Ok(piece)
}

// SAFETY: each buffer is a separate allocation of the global allocator, which outlives every thread. A buffer is either
// handed out or on one free list. Exactly the requested size is handed out, so the buffer comes back with the same layout.
unsafe impl Allocator for Pool {
    #[inline]
    fn allocate(&self, layout: Layout) -> Result<NonNull<[u8]>, AllocError> {
        let Some(class) = class_of(layout) else {
            return Global.allocate(layout);
        };
        // `try_with`, here and in `deallocate`, because memory is also allocated and freed while a thread exits.
        let piece = match FREE.try_with(|free| free.0[class].pop()) {
            Ok(Some(piece)) => piece,
            Ok(None) | Err(_) => new_piece(class)?,
        };
        Ok(NonNull::slice_from_raw_parts(piece, layout.size()))
    }

    #[inline]
    unsafe fn deallocate(&self, piece: NonNull<u8>, layout: Layout) {
        let Some(class) = class_of(layout) else {
            // SAFETY: `allocate` took the memory from the global allocator, with this layout.
            return unsafe { Global.deallocate(piece, layout) };
        };
        // The caller's pointer may have provenance only for the requested bytes, and the buffer's next user may need more.
        let piece = NonNull::with_exposed_provenance(piece.addr());
        let len_max = (KEPT_BYTES_MAX / PIECE_BYTES_MIN) >> class;
        // SAFETY: the buffer is of this class, and the caller no longer uses it.
        if FREE.try_with(|free| unsafe { free.0[class].push(piece, len_max) }) != Ok(true) {
            // SAFETY: `allocate` took the buffer from the global allocator, with the layout of its class.
            unsafe { Global.deallocate(piece, layout_of(class)) };
        }
    }
}

impl FreeList {
    const fn new() -> Self {
        Self {
            first: Cell::new(None),
            len: Cell::new(0),
        }
    }

    #[inline]
    fn pop(&self) -> Option<NonNull<u8>> {
        let first = self.first.get()?;
        // SAFETY: `push` wrote a `Free` to the buffer, which has not been handed out since.
        let Free(next) = unsafe { first.read() };
        self.first.set(next);
        fetch(next);
        self.len.set(self.len.get() - 1);
        Some(first.cast())
    }

    /// Adds `piece` to the list unless the list has `len_max` buffers. Returns whether it was added.
    ///
    /// # Safety
    /// `piece` must have the layout of this list's class, and must no longer be in use.
    #[inline]
    unsafe fn push(&self, piece: NonNull<u8>, len_max: usize) -> bool {
        if self.len.get() == len_max {
            return false;
        }
        let piece = piece.cast();
        // SAFETY: the caller hands over the buffer, and every class has the size and alignment for a pointer.
        unsafe { piece.write(Free(self.first.replace(Some(piece)))) };
        self.len.set(self.len.get() + 1);
        true
    }
}

/// Prefetches the buffer that is allocated next. Otherwise, reading that buffer's link in `pop` could stall on a cache miss.
#[inline]
fn fetch(piece: Option<NonNull<Free>>) {
    #[cfg(target_arch = "x86_64")]
    if let Some(piece) = piece {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        // SAFETY: every x86-64 processor has this instruction, and a prefetch never faults.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(piece.as_ptr().cast()) };
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = piece;
}

impl Drop for FreeLists {
    fn drop(&mut self) {
        for (class, list) in self.0.iter().enumerate() {
            while let Some(piece) = list.pop() {
                // SAFETY: `allocate` took the buffer from the global allocator, with the layout of its class.
                unsafe { Global.deallocate(piece, layout_of(class)) };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::List;

    use super::*;

    #[test]
    fn what_was_given_back_last_is_taken_first_by_any_size_of_its_class() {
        let [first, second] = [65, 128].map(List::<u8>::with_capacity);
        let places = [second.as_ptr(), first.as_ptr()];
        drop((first, second));
        let [smaller, larger, again, once_more] = [64, 129, 100, 128].map(List::<u8>::with_capacity);
        assert_eq!([again.as_ptr(), once_more.as_ptr()], places);
        assert!(!places.contains(&smaller.as_ptr()) && !places.contains(&larger.as_ptr()));
    }

    #[test]
    fn what_is_too_large_or_too_strictly_aligned_is_not_kept() {
        #[repr(align(256))]
        struct Strict(#[expect(dead_code, reason = "gives it a size")] u8);
        assert!(List::from([Strict(1)]).as_ptr().is_aligned());
        drop(List::<u8>::with_capacity((32 << 10) + 1));
        FREE.with(|free| assert!(free.0.iter().all(|list| list.len.get() == 0)));
    }

    #[test]
    fn the_pool_is_bounded() {
        drop([32 << 10; 40].map(List::<u8>::with_capacity));
        FREE.with(|free| assert_eq!(free.0[CLASS_COUNT - 1].len.get(), 32));
    }

    #[test]
    fn a_piece_may_outlive_the_pool_of_its_thread() {
        thread_local!(static LATE: Cell<List<u8>> = Cell::default());
        let thread = std::thread::spawn(|| {
            LATE.with(|late| late.set(List::from([1])));
            List::from([2])
        });
        assert_eq!(thread.join().unwrap()[..], [2]);
    }
}
