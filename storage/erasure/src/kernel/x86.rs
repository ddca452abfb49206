//! x86-64: GFNI with AVX-512 or AVX2, and AVX2 byte shuffles.
//!
//! Three functions are the interface: each sums as many leading bytes as fill its vectors and returns how many.
//! They rely on what [`Terms`] promises: every source and every output has `bytes` bytes.
#![expect(
    unsafe_code,
    reason = "vector loads and stores through pointers, and calls into code for detected features"
)]

use std::arch::x86_64::*;

use super::{Terms, passes, shape};
use crate::SHARDS_MAX;
use crate::field::{BIT_MATRICES, NIBBLE_PRODUCTS, NibbleProducts};

/// How many bytes before it is needed a source or an output is fetched. It may point past the end, and costs a few
/// percent when all of it is in the cache. Measured, cold:
///
/// - sources, on a Zen 5: nothing for up to eight of them and two rows, which the window reaches by itself; a few
///   percent with three rows; with 16 sources and four rows 0.67 of what memory can do instead of 0.52, in shards of 64
///   KiB. Longer ways were no better;
/// - outputs, on a Granite Rapids, whose stores otherwise wait for their lines in order behind all loads that the
///   window reaches: 4+2 of 4 KiB 0.62 → 1.03 of what memory can do, other stripes of four sources and more 1.03 to 1.3
///   times as fast, in the second-level cache up to 1.8 times. Outputs alone further ahead were worse. On the Zen 5
///   they were no better for it.
const AHEAD: usize = 256;

/// Fetches the beginning of a shard: as much as comes while a reconstruction is planned.
pub(super) fn fetch_beginning(shard: &[u8]) {
    for line in (0..2 * AHEAD).step_by(64) {
        // SAFETY: every x86-64 processor has SSE, and an address that is nobody's is not fetched.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(shard.as_ptr().wrapping_add(line).cast()) };
    }
}

/// The block for each `index` below `end`: up to eight written out, since the compiler leaves long ones a loop; more,
/// which would take it a minute, as a loop.
macro_rules! unrolled {
    ($index:ident < $end:ident $block:block) => {
        unrolled!($index < $end $block 0 1 2 3 4 5 6 7)
    };
    ($index:ident < $end:ident $block:block $($number:literal)*) => {
        if $end <= 8 {
            $(if $number < $end {
                let $index = $number;
                $block
            })*
        } else {
            for $index in 0..$end $block
        }
    };
}

/// One kernel: what differs is the vector, its loads and stores, and how a product is made.
///
/// Two vectors per row are in flight, which hides the latency of a product. A macro and not a trait, because
/// the features that make the intrinsics safe belong to the function around them.
///
/// There is one loop for each number of sources, unrolled over them. With cold memory that is what decides: a
/// processor starts loads only as far ahead as its window of instructions reaches, and a loop over sources fills
/// the window with its own bookkeeping. One loop for all numbers coded 64 KiB shards at 0.6 to 0.7 of what memory
/// can do, this one at 0.85 and more.
///
/// And one for each [`shape`] that the kernel looks for, which leaves out the products that are not needed.
///
/// `streams` is how many sources and outputs it goes through side by side; what has more is done in [`passes`]. Nine
/// was best where a first-level cache has eight places, in all processors with AVX2 and without GFNI. The kernels with GFNI
/// have no limit: most of their processors have twelve places, and 8+3 in two passes was a sixth slower on a Zen 5.
macro_rules! kernel {
    (
        $(#[$doc:meta])*
        $name:ident, features $features:literal, bytes $bytes:literal, streams $streams:expr,
        zero $zero:ident, load $load:ident, store $store:ident, xor $xor:ident,
        table $table:ident, $(shapes [$($shape:ident)+],)?
        product |$vector:ident, $entry:ident| $product:expr
    ) => {
        $(#[$doc])*
        pub(super) fn $name(terms: &Terms<'_>, outputs: &mut [&mut [u8]]) -> usize {
            const STEP: usize = 2 * $bytes;

            #[target_feature(enable = $features)]
            fn rows<const W: usize, const R: usize, const SHAPE: u8>(
                terms: &Terms<'_>,
                outputs: [*mut u8; R],
                adds: bool,
            ) -> usize {
                // Known when this is compiled: it leaves nothing of the loops that no pass needs.
                if W + R > $streams {
                    return 0;
                }
                let Some(sources) = terms.sources.first_chunk::<W>() else {
                    return 0;
                };
                let sources = sources.map(<[u8]>::as_ptr);
                // By source, then by row: the order in which the inner loop reads them.
                let table: [[_; R]; W] =
                    std::array::from_fn(|source| std::array::from_fn(|row| $table(terms.rows[row][source])));
                let done = terms.bytes / STEP * STEP;
                // What the loop does not fetch ahead, all at once: a tenth of what a short, cold shard takes.
                for line in (0..AHEAD).step_by(64) {
                    for source in sources {
                        _mm_prefetch::<_MM_HINT_T0>(source.wrapping_add(line).cast());
                    }
                    for output in outputs {
                        _mm_prefetch::<_MM_HINT_T0>(output.wrapping_add(line).cast());
                    }
                }
                for at in (0..done).step_by(STEP) {
                    let mut sums = [[$zero(); 2]; R];
                    for output in outputs {
                        for line in (0..STEP).step_by(64) {
                            _mm_prefetch::<_MM_HINT_T0>(output.wrapping_add(at + AHEAD + line).cast());
                        }
                    }
                    unrolled!(index < W {
                        let (source, entries) = (sources[index], &table[index]);
                        for line in (0..STEP).step_by(64) {
                            _mm_prefetch::<_MM_HINT_T0>(source.wrapping_add(at + AHEAD + line).cast());
                        }
                        // SAFETY: at + STEP <= done <= bytes, the source's length (`Terms`).
                        let vectors = unsafe {
                            [$load(source.add(at).cast()), $load(source.add(at + $bytes).cast())]
                        };
                        for (row, (sum, &$entry)) in sums.iter_mut().zip(entries).enumerate() {
                            let coefficient = shape::coefficient(SHAPE, (R, W), row, index);
                            for (sum, $vector) in sum.iter_mut().zip(vectors) {
                                *sum = match coefficient {
                                    Some(0) => *sum,
                                    Some(_) => $xor(*sum, $vector),
                                    None => $xor(*sum, $product),
                                };
                            }
                        }
                    });
                    if shape::is_remainder(SHAPE) {
                        for row in 1..R {
                            sums[0] = [$xor(sums[0][0], sums[row][0]), $xor(sums[0][1], sums[row][1])];
                        }
                    }
                    if adds {
                        for (sum, output) in sums.iter_mut().zip(outputs) {
                            // SAFETY: at + STEP <= done <= bytes, the output's length (`Terms`).
                            let before = unsafe {
                                [$load(output.add(at).cast()), $load(output.add(at + $bytes).cast())]
                            };
                            *sum = [$xor(sum[0], before[0]), $xor(sum[1], before[1])];
                        }
                    }
                    for (sum, output) in sums.iter().zip(outputs) {
                        // SAFETY: at + STEP <= done <= bytes, the output's length (`Terms`).
                        unsafe {
                            $store(output.add(at).cast(), sum[0]);
                            $store(output.add(at + $bytes).cast(), sum[1]);
                        }
                    }
                }
                done
            }

            #[target_feature(enable = $features)]
            fn widths<const R: usize, const SHAPE: u8>(
                terms: &Terms<'_>,
                outputs: [*mut u8; R],
                adds: bool,
            ) -> usize {
                let rows = match terms.sources.len() {
                    1 => rows::<1, R, SHAPE>,
                    2 => rows::<2, R, SHAPE>,
                    3 => rows::<3, R, SHAPE>,
                    4 => rows::<4, R, SHAPE>,
                    5 => rows::<5, R, SHAPE>,
                    6 => rows::<6, R, SHAPE>,
                    7 => rows::<7, R, SHAPE>,
                    8 => rows::<8, R, SHAPE>,
                    9 => rows::<9, R, SHAPE>,
                    10 => rows::<10, R, SHAPE>,
                    11 => rows::<11, R, SHAPE>,
                    12 => rows::<12, R, SHAPE>,
                    13 => rows::<13, R, SHAPE>,
                    14 => rows::<14, R, SHAPE>,
                    15 => rows::<15, R, SHAPE>,
                    16 => rows::<16, R, SHAPE>,
                    // None, or more than there are coefficients: `combine` refuses it.
                    _ => return 0,
                };
                rows(terms, outputs, adds)
            }

            #[target_feature(enable = $features)]
            fn shapes<const R: usize>(terms: &Terms<'_>, outputs: [*mut u8; R], adds: bool) -> usize {
                $(match shape::of(terms) {
                    $(shape::$shape => return widths::<R, { shape::$shape }>(terms, outputs, adds),)+
                    _ => {}
                })?
                widths::<R, { shape::ANY }>(terms, outputs, adds)
            }

            passes::run(terms, outputs, $streams, |terms, outputs, adds| {
                // SAFETY: a `Kernel` runs only after `Kernel::is_available` found these features. The pointers are
                // those of distinct exclusive borrows, valid for `bytes` bytes.
                unsafe {
                    match outputs {
                        [a] => shapes(terms, [a.as_mut_ptr()], adds),
                        [a, b] => shapes(terms, [a.as_mut_ptr(), b.as_mut_ptr()], adds),
                        [a, b, c] => shapes(terms, [a.as_mut_ptr(), b.as_mut_ptr(), c.as_mut_ptr()], adds),
                        [a, b, c, d] => {
                            shapes(terms, [a.as_mut_ptr(), b.as_mut_ptr(), c.as_mut_ptr(), d.as_mut_ptr()], adds)
                        }
                        _ => 0,
                    }
                }
            })
        }
    };
}

/// The bit matrix of a coefficient, which the affine instruction broadcasts.
fn bit_matrix(coefficient: u8) -> i64 {
    BIT_MATRICES[usize::from(coefficient)].cast_signed()
}

/// The lookup tables of a coefficient.
fn nibble_products(coefficient: u8) -> &'static NibbleProducts {
    &NIBBLE_PRODUCTS[usize::from(coefficient)]
}

kernel! {
    /// 128 bytes a step.
    gfni_avx512, features "gfni,avx512f,avx512bw", bytes 64, streams SHARDS_MAX,
    zero _mm512_setzero_si512, load _mm512_loadu_si512, store _mm512_storeu_si512, xor _mm512_xor_si512,
    table bit_matrix,
    product |vector, matrix| _mm512_gf2p8affine_epi64_epi8::<0>(vector, _mm512_set1_epi64(matrix))
}

kernel! {
    /// 64 bytes a step.
    gfni_avx2, features "gfni,avx2", bytes 32, streams SHARDS_MAX,
    zero _mm256_setzero_si256, load _mm256_loadu_si256, store _mm256_storeu_si256, xor _mm256_xor_si256,
    table bit_matrix,
    product |vector, matrix| _mm256_gf2p8affine_epi64_epi8::<0>(vector, _mm256_set1_epi64x(matrix))
}

kernel! {
    /// 64 bytes a step, each product two lookups of sixteen entries.
    avx2, features "avx2", bytes 32, streams 9,
    zero _mm256_setzero_si256, load _mm256_loadu_si256, store _mm256_storeu_si256, xor _mm256_xor_si256,
    table nibble_products, shapes [PARITY LATER_PARITY REMAINDER EARLIER_REMAINDER],
    product |vector, products| {
        let nibble = _mm256_set1_epi8(0x0f);
        // SAFETY: both tables are arrays of 16 bytes; the load has no alignment to respect.
        let [low, high] = unsafe {
            [
                _mm256_broadcastsi128_si256(_mm_loadu_si128(products.low.as_ptr().cast())),
                _mm256_broadcastsi128_si256(_mm_loadu_si128(products.high.as_ptr().cast())),
            ]
        };
        _mm256_xor_si256(
            _mm256_shuffle_epi8(low, _mm256_and_si256(vector, nibble)),
            _mm256_shuffle_epi8(high, _mm256_and_si256(_mm256_srli_epi64::<4>(vector), nibble)),
        )
    }
}
