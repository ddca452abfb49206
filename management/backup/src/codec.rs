//! The names and the stored form of objects: BLAKE3, zstd, and with a key AES-256-GCM.

use aws_lc_rs::aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use serde::{Deserialize, Serialize};
use weft_encryption::VolumeKey;

/// Compresses at about the speed of a 10 Gbit/s link on a few cores.
const ZSTD_LEVEL: i32 = 1;

/// The checksum of an object's contents, and so its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Id(#[serde(with = "hex")] pub [u8; 32]);

impl Id {
    /// Stands in an index page for a chunk of zeroes.
    pub(crate) const ZEROES: Self = Self([0; 32]);

    /// Returns the ID that a file is named after.
    pub(crate) fn parse(name: &str) -> Option<Self> {
        hex::FromHex::from_hex(name).ok().map(Self)
    }

    /// Returns 64 of its bits, for sets of very many objects.
    pub(crate) fn fingerprint(&self) -> u64 {
        u64::from_le_bytes(*self.0.last_chunk().expect("an ID has 32 bytes"))
    }
}

/// Encodes and decodes the objects of one repository.
pub struct Codec {
    /// With a key, names are keyed too. They would otherwise confirm a guess of the contents.
    keys: Option<([u8; 32], RandomizedNonceKey)>,
}

impl Codec {
    /// Returns the codec of a repository that has this key, or none.
    #[must_use]
    pub fn new(key: Option<&VolumeKey>) -> Self {
        let cipher = |key: &VolumeKey| RandomizedNonceKey::new(&AES_256_GCM, &key.derive("weft backup data"));
        Self {
            keys: key.map(|key| {
                (
                    key.derive("weft backup names"),
                    cipher(key).expect("a key of 32 bytes"),
                )
            }),
        }
    }

    /// Returns the name of an object with these contents.
    #[must_use]
    pub fn id(&self, plain: &[u8]) -> Id {
        Id(match &self.keys {
            Some((key, _)) => blake3::keyed_hash(key, plain).into(),
            None => blake3::hash(plain).into(),
        })
    }

    /// Returns the bytes to store.
    #[must_use]
    pub fn encode(&self, plain: &[u8]) -> Vec<u8> {
        let mut stored = zstd::bulk::compress(plain, ZSTD_LEVEL).expect("memory for compression");
        if let Some((_, cipher)) = &self.keys {
            let nonce = cipher.seal_in_place_append_tag(Aad::empty(), &mut stored);
            stored.extend(nonce.expect("the system has random numbers").as_ref());
        }
        stored
    }

    /// Returns the contents of the object `id`, unless `stored` is anything else or they exceed `bytes_max`.
    #[must_use]
    pub fn decode(&self, id: Id, mut stored: Vec<u8>, bytes_max: usize) -> Option<Vec<u8>> {
        let frame = match &self.keys {
            Some((_, cipher)) => {
                let (sealed, nonce) = stored.split_last_chunk_mut::<NONCE_LEN>()?;
                &*cipher
                    .open_in_place(Nonce::from(&*nonce), Aad::empty(), sealed)
                    .ok()?
            }
            None => &stored,
        };
        let bytes = zstd::zstd_safe::get_frame_content_size(frame).ok()??;
        let plain = zstd::bulk::decompress(
            frame,
            usize::try_from(bytes).ok().filter(|bytes| *bytes <= bytes_max)?,
        )
        .ok()?;
        (self.id(&plain) == id).then_some(plain)
    }
}
