//! Encryption at rest (`docs/design/encryption.md`).
//!
//! ```text
//! cluster key ─ wraps (AES-256-GCM) ─► volume key ─ derives (HMAC-SHA-512) ─► a key for 2^32 sequences ─► AES-256-XTS
//! ```
//!
//! This crate does no I/O, and does not know where cluster keys come from.

mod cipher;
mod keys;
mod xts;

pub use cipher::VolumeCipher;
pub use keys::{ClusterKey, KEY_TEXT_BYTES_MAX, KeyError, VolumeKey};
