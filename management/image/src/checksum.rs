//! The checksums of an image's bytes.

use std::str::FromStr;

use aws_lc_rs::digest::{Algorithm, Context, SHA3_256, SHA256, SHA512};
use weft_message::message;

use crate::CHUNK_BYTES;
use crate::error::{Result, refused};

/// The most bytes of holes that are hashed for a SHA-256 that nobody has asked to verify. They take a few seconds.
const HOLE_BYTES_MAX: u64 = 8 << 30;

/// The expected digest of an image as it was downloaded: `sha256:HEX`, `sha512:HEX` or `sha3-256:HEX`.
#[derive(Clone, Debug)]
pub struct Checksum {
    name: &'static str,
    algorithm: &'static Algorithm,
    /// Lower-case hexadecimal digits.
    digest: String,
}

impl FromStr for Checksum {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim().to_ascii_lowercase();
        let (name, digest) = text.split_once(':').unwrap_or_default();
        let (name, algorithm) = match name {
            "sha256" | "sha-256" => ("sha256", &SHA256),
            "sha512" | "sha-512" => ("sha512", &SHA512),
            "sha3-256" | "sha3_256" => ("sha3-256", &SHA3_256),
            _ => return Err("expected sha256:HEX, sha512:HEX or sha3-256:HEX".to_owned()),
        };
        let digits = 2 * algorithm.output_len();
        if digest.len() != digits || !digest.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return Err(format!("expected {digits} hexadecimal digits after {name}:"));
        }
        Ok(Self {
            name,
            algorithm,
            digest: digest.to_owned(),
        })
    }
}

/// Computes the reported SHA-256 and verifies an expected checksum, in one pass.
pub(crate) struct Hasher {
    reported: Option<Context>,
    expected: Option<Checksum>,
    /// Computes the expected checksum, unless `reported` does.
    verifying: Option<Context>,
    hashed_hole_bytes: u64,
}

impl Hasher {
    pub(crate) fn new(expected: Option<Checksum>, no_checksum: bool) -> Self {
        let algorithm = expected.as_ref().map(|checksum| checksum.algorithm);
        Self {
            reported: (!no_checksum).then(|| Context::new(&SHA256)),
            verifying: algorithm
                .filter(|algorithm| no_checksum || **algorithm != SHA256)
                .map(Context::new),
            expected,
            hashed_hole_bytes: 0,
        }
    }

    pub(crate) fn is_active(&self) -> bool {
        self.reported.is_some() || self.verifying.is_some()
    }

    pub(crate) fn update(&mut self, data: &[u8]) {
        for context in self.reported.iter_mut().chain(&mut self.verifying) {
            context.update(data);
        }
    }

    /// Passes through the start of a hole of `bytes`, and returns the length of that start. Gives the reported SHA-256 up
    /// if the holes get too long.
    pub(crate) fn skip(&mut self, bytes: u64) -> u64 {
        if self.expected.is_none() && self.hashed_hole_bytes.saturating_add(bytes) > HOLE_BYTES_MAX {
            self.reported = None;
        }
        if !self.is_active() {
            return bytes;
        }
        let step = bytes.min(CHUNK_BYTES);
        self.update(&vec![0; step as usize]);
        self.hashed_hole_bytes += step;
        step
    }

    pub(crate) fn sha256(&self) -> Option<String> {
        self.reported.as_ref().map(hex_digest)
    }

    pub(crate) fn verify(&self) -> Result<()> {
        let Some(Checksum { name, digest, .. }) = &self.expected else {
            return Ok(());
        };
        let context = self.verifying.as_ref().or(self.reported.as_ref());
        let found = hex_digest(context.expect("an expected checksum has a context"));
        if found != *digest {
            return Err(refused(message!(
                "does not match --checksum: it has {name}:{found}, not {name}:{digest}"
            )));
        }
        Ok(())
    }
}

fn hex_digest(context: &Context) -> String {
    hex::encode(context.clone().finish())
}
