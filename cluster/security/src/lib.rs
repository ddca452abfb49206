//! Certificates, credentials and TLS settings of a secure cluster (`docs/design/security.md`).
//!
//! - [`Identity`]: what a process presents, and whom it trusts. It makes the TLS settings and judges peers.
//! - [`Credential`]: a key and its certificates, as one PEM file; [`Key`]: a private key.
//! - [`authority`]: how the leader signs; [`JoinToken`] and [`BootstrapSecret`]: the ways in for a new node.
//! - [`Denial`] and [`denials`]: why a peer is refused, and the log and counter of refusals.
//!
//! What is registered, and what each role may do, is in [`weft_state::security`].

pub mod authority;
mod certificate;
pub mod clock;
mod credential;
pub mod denials;
pub mod files;
mod identity;
mod key;
pub mod machine;
mod peer;
pub mod sealing;
mod secrets;
pub mod testing;
#[cfg(test)]
mod tests;
mod tls;

pub use certificate::{Claims, fingerprint};
pub use clock::unix_now;
pub use credential::Credential;
pub use denials::Denial;
pub use identity::{Bootstrap, Identity};
pub use key::Key;
pub use peer::{Access, Peer};
pub use secrets::{BootstrapSecret, JoinToken};
pub use tls::{SERVER_NAME, server_name};

/// Why a key, certificate, token or file cannot be used. The message never has a secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

impl From<rcgen::Error> for Error {
    fn from(error: rcgen::Error) -> Self {
        Self(format!("cannot make a certificate: {error}"))
    }
}
