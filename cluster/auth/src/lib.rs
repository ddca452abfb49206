//! NVMe in-band authentication (DH-HMAC-CHAP), for both sides, and the text formats of host secrets.
//!
//! ```text
//!  host                                     controller
//!   Negotiate  hashes, DH groups        ->
//!                                       <-  Challenge  C1, g^x
//!   Reply      R1, g^y, optionally C2   ->
//!                                       <-  Success1   optionally R2
//!   Success2   only after R2            ->
//! ```
//!
//! - [`secret`]: secrets as nvme-cli writes them;
//! - [`command`], [`message`]: Authentication Send and Receive, and what they carry;
//! - [`exchange`]: what each side computes and checks;
//! - [`psk`]: the identities and keys of NVMe/TCP with TLS;
//! - [`worker`]: runs the steps with modular powers off the caller's thread.
//!
//! This crate does no I/O and knows no cluster. Secure channel concatenation is not supported.
//!
//! NVM Express Base Specification 2.0, "NVMe In-band Authentication".

mod algorithm;
pub mod command;
mod dh;
pub mod exchange;
pub mod message;
pub mod psk;
pub mod secret;
pub mod worker;

pub use algorithm::{Group, Hash};
pub use exchange::Keys;
pub use secret::{ChapSecret, TlsPsk};

/// Returns bytes from the system's cryptographic generator.
fn random(bytes: usize) -> Vec<u8> {
    let mut random = vec![0; bytes];
    aws_lc_rs::rand::fill(&mut random).expect("the system has a random number generator");
    random
}
