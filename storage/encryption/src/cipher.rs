//! The cipher of one volume. A block's sequence is its tweak, so a copy needs no key and no two versions look alike.

use std::cell::RefCell;
use std::collections::BTreeMap;

use aws_lc_rs::hmac;
use weft_proto::id::{Sequence, VolumeId};
use weft_volume::seams::Cipher;

use crate::VolumeKey;
use crate::xts::{Direction, Xts};

/// Expanded keys that are kept, at about 700 bytes each. A volume has one for each epoch whose blocks are read.
const KEYS_MAX: usize = 512;

/// Encrypts and decrypts the blocks of one volume.
pub struct VolumeCipher {
    volume: VolumeId,
    key: hmac::Key,
    /// By direction, epoch and the upper half of the counter.
    derived: RefCell<BTreeMap<(Direction, u64, u64), Xts>>,
}

impl VolumeCipher {
    /// Returns the cipher of `volume`.
    #[must_use]
    pub fn new(volume: VolumeId, key: &VolumeKey) -> Self {
        Self {
            volume,
            key: hmac::Key::new(hmac::HMAC_SHA512, key.bytes()),
            derived: RefCell::default(),
        }
    }

    fn apply(&self, direction: Direction, sequence: Sequence, input: &[u8], output: &mut [u8]) {
        let (epoch, span) = (sequence.epoch.0, sequence.counter >> 32);
        let mut derived = self.derived.borrow_mut();
        if derived.len() > KEYS_MAX {
            derived.clear();
        }
        let xts = derived.entry((direction, epoch, span)).or_insert_with(|| {
            let numbers = [self.volume.0, epoch, span].map(u64::to_le_bytes);
            let key = hmac::sign(&self.key, &[&b"weft xts"[..], numbers.as_flattened()].concat());
            Xts::new(key.as_ref().try_into().expect("SHA-512 has 64 bytes"), direction)
        });
        let tweak = u128::from(epoch) << 64 | u128::from(sequence.counter);
        xts.apply(&tweak.to_le_bytes(), input, output);
    }
}

impl Cipher for VolumeCipher {
    fn encrypt(&self, sequence: Sequence, plain: &[u8], stored: &mut [u8]) {
        self.apply(Direction::Encrypt, sequence, plain, stored);
    }

    fn decrypt(&self, sequence: Sequence, stored: &[u8], plain: &mut [u8]) {
        self.apply(Direction::Decrypt, sequence, stored, plain);
    }

    fn duplicate(&self) -> Option<Box<dyn Cipher + Send>> {
        Some(Box::new(Self {
            volume: self.volume,
            key: self.key.clone(),
            derived: RefCell::default(),
        }))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use weft_proto::id::Epoch;

    use super::*;

    #[test]
    fn equal_blocks_differ_by_volume_key_and_sequence() {
        let (keys, plain) = ([VolumeKey::generate(), VolumeKey::generate()], [5; 4096]);
        let mut seen = BTreeSet::from([plain]);
        for (volume, key) in [(1, &keys[0]), (2, &keys[0]), (1, &keys[1])] {
            let cipher = VolumeCipher::new(VolumeId(volume), key);
            let other = cipher.duplicate().unwrap();
            for (epoch, counter) in (0..200).flat_map(|epoch| [(epoch, 1), (epoch, 2), (epoch, 1 << 32 | 1)])
            {
                let (epoch, mut stored, mut again) = (Epoch(epoch), [0; 4096], [0; 4096]);
                cipher.encrypt(Sequence { epoch, counter }, &plain, &mut stored);
                other.decrypt(Sequence { epoch, counter }, &stored, &mut again);
                assert!(seen.insert(stored) && again == plain);
            }
        }
    }
}
