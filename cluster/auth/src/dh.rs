//! Ephemeral Diffie-Hellman in the groups of RFC 7919. Values are big-endian, and padded to the size of the prime.

use std::sync::OnceLock;

use crypto_bigint::modular::{BoxedMontyForm, BoxedMontyParams};
use crypto_bigint::{BoxedUint, Odd};
use rustls::ffdhe_groups::{FFDHE2048, FFDHE3072, FFDHE4096, FFDHE6144, FFDHE8192};

use crate::{Group, random};

/// One side's secret exponent, for one exchange.
pub(crate) struct Ephemeral {
    modulus: &'static BoxedMontyParams,
    exponent: BoxedUint,
}

impl Ephemeral {
    /// Draws an exponent. Returns `None` for the null group.
    pub(crate) fn new(group: Group) -> Option<Self> {
        static MODULI: [OnceLock<BoxedMontyParams>; Group::ALL.len()] = [const { OnceLock::new() }; _];
        // The short exponents of RFC 7919, appendix A, rounded up to whole words.
        let (prime, exponent_bits) = match group {
            Group::Null => return None,
            Group::Ffdhe2048 => (FFDHE2048.p, 256),
            Group::Ffdhe3072 => (FFDHE3072.p, 320),
            Group::Ffdhe4096 => (FFDHE4096.p, 384),
            Group::Ffdhe6144 => (FFDHE6144.p, 384),
            Group::Ffdhe8192 => (FFDHE8192.p, 448),
        };
        let modulus = MODULI[group as usize].get_or_init(|| {
            let prime = Odd::new(BoxedUint::from_be_slice_vartime(prime));
            BoxedMontyParams::new_vartime(prime.expect("the prime is odd"))
        });
        let exponent = BoxedUint::from_be_slice(&random(exponent_bits as usize / 8), exponent_bits);
        Some(Self {
            modulus,
            exponent: exponent.expect("the bytes fit the precision"),
        })
    }

    /// Returns the public value. The generator of every group is 2.
    pub(crate) fn public(&self) -> Vec<u8> {
        self.agree(&[2]).expect("2 is in range")
    }

    /// Returns the shared secret, or `None` unless 1 < `peer` < p - 1. The primes are safe, so that check excludes the
    /// small subgroups.
    pub(crate) fn agree(&self, peer: &[u8]) -> Option<Vec<u8>> {
        let bits = self.modulus.bits_precision();
        let peer = BoxedUint::from_be_slice(peer, bits).ok()?;
        let one = BoxedUint::one_with_precision(bits);
        if peer <= one || peer >= self.modulus.modulus().as_ref().wrapping_sub(&one) {
            return None;
        }
        let power = BoxedMontyForm::new(peer, self.modulus).pow(&self.exponent);
        Some(power.retrieve().to_be_bytes().into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_power_is_padded_and_degenerate_values_are_refused() {
        let mut key = Ephemeral::new(Group::Ffdhe2048).unwrap();
        key.exponent = BoxedUint::from(9u8);
        assert_eq!(key.public(), [&[0; 254][..], &[2, 0]].concat());
        let mut last = FFDHE2048.p.to_vec();
        last[255] -= 1;
        for value in [&[][..], &[0], &[1], &last, FFDHE2048.p, &[0xff; 256], &[1; 257]] {
            assert_eq!(key.agree(value), None);
        }
    }
}
