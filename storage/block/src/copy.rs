//! Copies of blocks that have left the caches.
//!
//! A store to a line that is not there waits for it, in order, and everything behind it waits too: the first locked
//! instruction after such a copy pays for all of it. Processors fetch ahead for loads, and not past the end of a page,
//! nor well for stores. So this fetches ahead itself, what is written as well as what is read. Measured on a Xeon,
//! that takes the copy of a block into 64 MiB from 481 to 345 ns, and a target's CPU time for a 4 KiB write from 1.89
//! to 1.60 µs.
//!
//! A memory that is larger than all caches may be better written past them ([`Stores`]): its lines need not be fetched
//! only to be written over, and the caches keep what is used. Whether it is depends on the processor, so it is
//! measured: such stores take a block's copy from 470–600 to 340 ns on a Zen 3, and from 790–930 to 1170 ns on a
//! Skylake.
#![expect(
    unsafe_code,
    reason = "addresses are fetched ahead that may be nobody's reference, and stores go past the caches"
)]

use std::sync::{LazyLock, OnceLock};
use std::time::{Duration, Instant};

use weft_proto::units::BLOCK_BYTES;

use crate::huge::HugeMemory;

/// Copied at a time, while the next piece is on its way. Measured: 256 bytes and a whole block are both slower.
const PIECE_BYTES: usize = 512;

#[cfg(target_arch = "x86_64")]
const LINE_BYTES: usize = 64;

/// Copies `bytes` bytes, as `std::ptr::copy_nonoverlapping` does, from or to memory that is probably in no cache.
///
/// # Safety
/// As of `std::ptr::copy_nonoverlapping`: all of both is valid, to be read and to be written, and they do not overlap.
#[inline]
pub unsafe fn copy_cold(from: *const u8, to: *mut u8, bytes: usize) {
    let mut at = 0;
    while at < bytes {
        let piece = PIECE_BYTES.min(bytes - at);
        let next = at + piece;
        fetch(from, next, bytes);
        fetch(to, next, bytes);
        // SAFETY: at + piece <= bytes, which the caller guarantees.
        unsafe { std::ptr::copy_nonoverlapping(from.add(at), to.add(at), piece) };
        at = next;
    }
}

/// How copies are stored in a memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stores {
    /// In the caches first, as anything else.
    Cached,
    /// Past the caches.
    Streamed,
}

impl Stores {
    /// For a memory of so many bytes, all of which is in use alike. The first one that is larger than all caches takes
    /// some tens of milliseconds: both ways are tried.
    #[must_use]
    pub fn into_memory_of(bytes: u64) -> Self {
        static CACHE_BYTES: LazyLock<Option<u64>> = LazyLock::new(last_level_cache_bytes);
        static FASTER: OnceLock<Stores> = OnceLock::new();
        match *CACHE_BYTES {
            Some(cache_bytes) if bytes >= cache_bytes => {
                *FASTER.get_or_init(|| Self::faster_into(&mut HugeMemory::zeroed(2 * cache_bytes as usize)))
            }
            _ => Self::Cached,
        }
    }

    /// What takes less time to fill single blocks all over `memory`, which is overwritten.
    fn faster_into(memory: &mut [u8]) -> Self {
        /// Blocks copied in one way before the other has its turn: some hundreds of microseconds.
        const TURN: usize = 256;
        const TURNS: usize = 16;
        let source = [0; BLOCK_BYTES];
        // Touched, so that no page is missing.
        memory.fill(1);
        let blocks = memory.len() / BLOCK_BYTES;
        // Each block is a third of the memory away from the last one, so that nothing is fetched before it is asked
        // for.
        let mut places = (0..).map(|index| (index * (blocks / 3 + 1)) % blocks * BLOCK_BYTES);
        let mut time = |stores: Self| {
            let start = Instant::now();
            for place in places.by_ref().take(TURN) {
                let block = &mut memory[place..place + BLOCK_BYTES];
                // SAFETY: two slices of that length, of which one is borrowed mutably.
                unsafe { stores.copy(source.as_ptr(), block.as_mut_ptr(), BLOCK_BYTES) };
            }
            stores.settle();
            start.elapsed()
        };
        let [cached, streamed] = (0..TURNS).fold([Duration::MAX; 2], |[cached, streamed], _| {
            [cached.min(time(Self::Cached)), streamed.min(time(Self::Streamed))]
        });
        if streamed < cached {
            Self::Streamed
        } else {
            Self::Cached
        }
    }

    /// Copies `bytes` bytes, as [`copy_cold`] does.
    ///
    /// # Safety
    /// As there. And what was streamed is in no order with anything else: nobody reads or writes it, nor frees its memory,
    /// before [`Stores::settle`].
    #[inline]
    pub unsafe fn copy(self, from: *const u8, to: *mut u8, bytes: usize) {
        // SAFETY: the caller's promise is that of both.
        unsafe {
            match self {
                Self::Cached => copy_cold(from, to, bytes),
                Self::Streamed => copy_past_caches(from, to, bytes),
            }
        }
    }

    /// Waits until all that this thread has copied is where it belongs. That takes as long as half a block's copy, if the
    /// last one was a moment ago: once for many is better than once for each.
    #[inline]
    pub fn settle(self) {
        #[cfg(target_arch = "x86_64")]
        if self == Self::Streamed {
            // SAFETY: every x86-64 has it.
            unsafe { std::arch::x86_64::_mm_sfence() };
        }
    }

    /// Copies each first slice to its second one, and settles them all.
    ///
    /// # Panics
    /// If the lengths of two differ.
    pub fn copy_slices<'a>(self, copies: impl IntoIterator<Item = (&'a [u8], &'a mut [u8])>) {
        /// Whatever happens in between.
        struct Settled(Stores);
        impl Drop for Settled {
            fn drop(&mut self) {
                self.0.settle();
            }
        }
        let _settled = Settled(self);
        for (from, to) in copies {
            assert_eq!(from.len(), to.len(), "a copy of another length");
            // SAFETY: two slices of that length, of which one is borrowed mutably: they do not overlap. Nobody else has
            // that one before they are settled.
            unsafe { self.copy(from.as_ptr(), to.as_mut_ptr(), from.len()) };
        }
    }
}

/// The largest cache of the first processor, if the system tells.
fn last_level_cache_bytes() -> Option<u64> {
    (0..)
        .map_while(|level| {
            std::fs::read_to_string(format!("/sys/devices/system/cpu/cpu0/cache/index{level}/size")).ok()
        })
        .filter_map(|size| size.trim().strip_suffix('K')?.parse::<u64>().ok())
        .max()
        .filter(|&kib| kib > 0)
        .map(|kib| kib << 10)
}

/// Copies whole lines of the cache past the caches; anything else through them.
///
/// # Safety
/// As of [`Stores::copy`].
#[cfg(target_arch = "x86_64")]
#[inline]
unsafe fn copy_past_caches(from: *const u8, to: *mut u8, bytes: usize) {
    let are_lines = to.addr().is_multiple_of(LINE_BYTES) && bytes.is_multiple_of(LINE_BYTES);
    // SAFETY: the caller's promise, and what was just looked at.
    unsafe {
        if are_lines && is_x86_feature_detected!("avx") {
            stream_lines(from, to, bytes);
        } else {
            copy_cold(from, to, bytes);
        }
    }
}

/// In two stores a line: four take half as long again on some processors, and one is no faster.
///
/// # Safety
/// As of [`Stores::copy`]; and `to` and `bytes` are multiples of [`LINE_BYTES`].
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx")]
unsafe fn stream_lines(from: *const u8, to: *mut u8, bytes: usize) {
    use std::arch::x86_64::{__m256i, _mm256_loadu_si256, _mm256_stream_si256};
    for at in (0..bytes).step_by(LINE_BYTES) {
        // SAFETY: a whole line of both, and `to` is aligned, by the caller's promise.
        unsafe {
            let (from, to) = (from.add(at).cast::<__m256i>(), to.add(at).cast::<__m256i>());
            let (low, high) = (_mm256_loadu_si256(from), _mm256_loadu_si256(from.add(1)));
            _mm256_stream_si256(to, low);
            _mm256_stream_si256(to.add(1), high);
        }
    }
}

/// Left to the processor.
///
/// # Safety
/// As of [`copy_cold`].
#[cfg(not(target_arch = "x86_64"))]
unsafe fn copy_past_caches(from: *const u8, to: *mut u8, bytes: usize) {
    // SAFETY: the caller's promise.
    unsafe { copy_cold(from, to, bytes) };
}

/// Asks for the beginning of what is copied from or to `start` next, which [`copy_cold`] cannot know of.
#[inline]
pub fn fetch_first(start: *const u8) {
    fetch(start, 0, PIECE_BYTES);
}

/// Asks for the lines of the piece that begins at `from`, if that lies before `end`. Always for a whole piece: a loop
/// up to `end` may take three times the instructions, which is more than the copy itself.
#[cfg(target_arch = "x86_64")]
#[inline]
fn fetch(start: *const u8, from: usize, end: usize) {
    use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
    if from >= end {
        return;
    }
    let piece = start.wrapping_add(from);
    for line in 0..PIECE_BYTES / LINE_BYTES {
        // SAFETY: fetching ahead reads nothing and faults nowhere.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(piece.wrapping_add(line * LINE_BYTES).cast()) };
    }
}

/// Left to the processor.
#[cfg(not(target_arch = "x86_64"))]
fn fetch(_: *const u8, _: usize, _: usize) {}

#[cfg(test)]
mod tests {
    use super::*;
    use weft_buffer::AlignedBuf;

    #[test]
    fn every_length_is_copied_and_nothing_beside_it() {
        let source: Vec<u8> = (0..3000u32).map(|at| (at % 251) as u8 + 1).collect();
        for bytes in (0..1100).chain([1535, 1536, 1537, 2048, 2999]) {
            let mut target = vec![0; bytes + 2];
            Stores::Cached.copy_slices([(&source[1..=bytes], &mut target[1..=bytes])]);
            assert_eq!(target[1..=bytes], source[1..=bytes], "{bytes} bytes");
            assert_eq!((target[0], target[bytes + 1]), (0, 0), "{bytes} bytes");
        }
    }

    #[test]
    fn what_goes_past_the_caches_arrives_whole_wherever_it_begins_and_ends() {
        let source: Vec<u8> = (0..3000u32).map(|at| (at % 251) as u8 + 1).collect();
        let mut memory = AlignedBuf::new(4096);
        for start in [0, 1, 64, 65, 128] {
            for bytes in [0, 1, 63, 64, 65, 128, 2048, 2999] {
                memory.fill(0);
                Stores::Streamed.copy_slices([(&source[1..=bytes], &mut memory[start..start + bytes])]);
                assert_eq!(
                    memory[start..start + bytes],
                    source[1..=bytes],
                    "{bytes} bytes at {start}"
                );
                let beside = memory.iter().filter(|&&byte| byte != 0).count();
                assert_eq!(beside, bytes, "{bytes} bytes at {start}");
            }
        }
    }

    #[test]
    fn a_memory_that_the_caches_hold_is_written_through_them() {
        assert_eq!(Stores::into_memory_of(1 << 10), Stores::Cached);
    }

    #[test]
    fn both_ways_are_tried_in_a_memory_of_any_size() {
        for blocks in [1, 2, 3, 4, 1000] {
            let mut memory = vec![1; blocks * BLOCK_BYTES];
            Stores::faster_into(&mut memory);
            assert!(
                memory[..BLOCK_BYTES].iter().all(|&byte| byte == 0),
                "{blocks} blocks"
            );
        }
    }

    #[test]
    #[should_panic(expected = "a copy of another length")]
    fn slices_of_two_lengths_are_refused() {
        Stores::Cached.copy_slices([(&[1][..], &mut [0, 0][..])]);
    }
}
