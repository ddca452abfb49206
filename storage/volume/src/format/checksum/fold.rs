//! The CRC of whole blocks, by carry-less multiplication of 32 or 64 bytes at a time.
//!
//! The library serves any polynomial, and pays for that with each call: for one block it takes twice as long as the
//! multiplications do. And it has nothing for processors that take 32 bytes and not 64, which are common (Zen 3, Intel's
//! efficient cores). Every block that is read or written comes by here, so those are done for our one polynomial, and the
//! library has the rest. Measured on a Zen 3, a block takes 0.22 to 0.28 µs instead of 0.38 to 0.51.
//!
//! V. Gopal et al., "Fast CRC Computation for Generic Polynomials Using PCLMULQDQ Instruction", Intel, 2009.

/// Payloads that are a multiple of this can be folded.
pub(super) const STEP_BYTES: usize = 256;

/// One way to fold, with instructions that this processor has.
#[derive(Clone, Copy, Debug)]
pub(super) struct Folding(
    /// Of a positive multiple of [`STEP_BYTES`].
    fn(&[u8]) -> u32,
);

impl Folding {
    /// All that this processor can do, fastest first.
    pub(super) fn available() -> impl Iterator<Item = Self> {
        #[cfg(target_arch = "x86_64")]
        let available = x86_64::available();
        #[cfg(not(target_arch = "x86_64"))]
        let available = std::iter::empty();
        available
    }

    /// [`super::payload_crc`]; `None` of bytes that are no positive multiple of [`STEP_BYTES`].
    pub(super) fn crc(self, bytes: &[u8]) -> Option<u32> {
        (!bytes.is_empty() && bytes.len().is_multiple_of(STEP_BYTES)).then(|| self.0(bytes))
    }
}

#[cfg(target_arch = "x86_64")]
mod x86_64 {
    #![expect(
        unsafe_code,
        reason = "vector loads, and calls into code for detected features"
    )]

    use std::arch::x86_64::*;

    use super::Folding;
    use crate::format::checksum::{POLYNOMIAL, power_of_x};

    pub(super) fn available() -> impl Iterator<Item = Folding> {
        let narrow = is_x86_feature_detected!("vpclmulqdq") && is_x86_feature_detected!("avx2");
        let wide = narrow && is_x86_feature_detected!("avx512f");
        // SAFETY: its features were found.
        let wide = wide.then_some(Folding(|bytes| unsafe { crc_512(bytes) }));
        // SAFETY: the same.
        let narrow = narrow.then_some(Folding(|bytes| unsafe { crc_256(bytes) }));
        wide.into_iter().chain(narrow)
    }

    /// What the two halves of 16 bytes are multiplied with to move them so many bytes on.
    ///
    /// 16 bytes of 64 + 64 bits H and L, that lie n bits before others, are worth H · x^(n + 64) + L · x^n there. Modulo
    /// the polynomial these powers are short, and the products fit 16 bytes. In a reflected CRC the first bit has the highest
    /// power, and the product of two such numbers comes out one power too high: hence the 1 that is taken off.
    #[target_feature(enable = "sse2")]
    fn powers<const BYTES: u64>() -> __m128i {
        let high = const { (power_of_x(8 * BYTES + 64 - 1) as i64) << 32 };
        let low = const { (power_of_x(8 * BYTES - 1) as i64) << 32 };
        _mm_set_epi64x(low, high)
    }

    /// `before` moved onto `next`, by [`powers`] of their distance.
    #[target_feature(enable = "avx512f,vpclmulqdq")]
    fn fold_512(before: __m512i, next: __m512i, powers: __m128i) -> __m512i {
        let powers = _mm512_broadcast_i32x4(powers);
        let high = _mm512_clmulepi64_epi128::<0x00>(before, powers);
        let low = _mm512_clmulepi64_epi128::<0x11>(before, powers);
        _mm512_xor_si512(_mm512_xor_si512(high, low), next)
    }

    /// The same of 32 bytes.
    #[target_feature(enable = "avx2,vpclmulqdq")]
    fn fold_256(before: __m256i, next: __m256i, powers: __m128i) -> __m256i {
        let powers = _mm256_broadcastsi128_si256(powers);
        let high = _mm256_clmulepi64_epi128::<0x00>(before, powers);
        let low = _mm256_clmulepi64_epi128::<0x11>(before, powers);
        _mm256_xor_si256(_mm256_xor_si256(high, low), next)
    }

    /// Four vectors side by side, which hides the latency of a product.
    #[target_feature(enable = "avx512f,vpclmulqdq")]
    fn crc_512(bytes: &[u8]) -> u32 {
        // SAFETY: each is 64 bytes, and the load has no alignment to respect.
        let load = |vector: &[u8; 64]| unsafe { _mm512_loadu_si512(vector.as_ptr().cast()) };
        let (steps, _) = bytes.as_chunks::<64>().0.as_chunks::<4>();
        let mut lanes = steps[0].each_ref().map(load);
        // The CRC begins with all ones, which count as part of the first bytes.
        lanes[0] = _mm512_xor_si512(lanes[0], _mm512_zextsi128_si512(_mm_cvtsi32_si128(-1)));
        for step in &steps[1..] {
            for (lane, next) in lanes.iter_mut().zip(step) {
                *lane = fold_512(*lane, load(next), powers::<256>());
            }
        }
        let [a, b, c, d] = lanes;
        let (even, odd) = (fold_512(a, c, powers::<128>()), fold_512(b, d, powers::<128>()));
        let last = fold_512(even, odd, powers::<64>());
        let (first, second) = (_mm512_castsi512_si256(last), _mm512_extracti64x4_epi64::<1>(last));
        finish(fold_256(first, second, powers::<32>()))
    }

    /// The same with vectors of half the length.
    #[target_feature(enable = "avx2,vpclmulqdq")]
    fn crc_256(bytes: &[u8]) -> u32 {
        // SAFETY: each is 32 bytes, and the load has no alignment to respect.
        let load = |vector: &[u8; 32]| unsafe { _mm256_loadu_si256(vector.as_ptr().cast()) };
        let (steps, _) = bytes.as_chunks::<32>().0.as_chunks::<4>();
        let mut lanes = steps[0].each_ref().map(load);
        lanes[0] = _mm256_xor_si256(lanes[0], _mm256_zextsi128_si256(_mm_cvtsi32_si128(-1)));
        for step in &steps[1..] {
            for (lane, next) in lanes.iter_mut().zip(step) {
                *lane = fold_256(*lane, load(next), powers::<128>());
            }
        }
        let [a, b, c, d] = lanes;
        let (even, odd) = (fold_256(a, c, powers::<64>()), fold_256(b, d, powers::<64>()));
        finish(fold_256(even, odd, powers::<32>()))
    }

    /// The CRC of what was folded into 32 bytes: their remainder, after 32 bits of zeroes.
    #[target_feature(enable = "avx2,vpclmulqdq")]
    fn finish(folded: __m256i) -> u32 {
        let (before, next) = (
            _mm256_castsi256_si128(folded),
            _mm256_extracti128_si256::<1>(folded),
        );
        let high = _mm_clmulepi64_si128::<0x00>(before, powers::<16>());
        let low = _mm_clmulepi64_si128::<0x11>(before, powers::<16>());
        let last = _mm_xor_si128(_mm_xor_si128(high, low), next);
        let [first, second] = [_mm_cvtsi128_si64(last), _mm_extract_epi64::<1>(last)].map(i64::cast_unsigned);
        remainder(second ^ u64::from(remainder(first))) ^ u32::MAX
    }

    /// Of eight bytes and 32 bits of zeroes, by Barrett's reduction: a multiplication tells the quotient.
    #[target_feature(enable = "sse4.1,pclmulqdq")]
    fn remainder(bytes: u64) -> u32 {
        let number = |bits: u64| _mm_cvtsi64_si128(bits.cast_signed());
        let quotient = _mm_clmulepi64_si128::<0x00>(number(bytes), number(RECIPROCAL));
        let multiple = _mm_clmulepi64_si128::<0x00>(quotient, number(DIVISOR));
        _mm_extract_epi32::<2>(multiple).cast_unsigned()
    }

    /// The polynomial with its x^32, which is bit 0.
    const DIVISOR: u64 = (POLYNOMIAL.reverse_bits() as u64) << 1 | 1;

    /// x^95 divided by the polynomial, without the remainder. Bit 0 is x^63.
    const RECIPROCAL: u64 = {
        let (mut quotient, mut rest, mut bit) = (0, 1, 0);
        while bit < 64 {
            if rest & 1 == 1 {
                quotient |= 1 << bit;
                rest ^= DIVISOR;
            }
            rest >>= 1;
            bit += 1;
        }
        quotient
    };
}
