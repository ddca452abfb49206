//! Who may call a secure cluster (`docs/design/security.md`). Level 4.
//!
//! The state registers the public key of every node, credential and join token. Keys and certificates are opaque bytes here:
//! the leader signs them with `weft-security` and proposes the result. The [`TrustList`] is public, and every agent keeps a
//! copy. The cluster map has only the list's version and phase.

mod admission;
pub mod authors;
mod commands;
pub mod rights;
pub mod shares;
#[cfg(test)]
pub(crate) mod tests;

use weft_proto::id::NodeId;

use crate::time::SKEW_SECONDS_MAX;

pub use crate::command::security::{
    Authority, AuthorityKey, Certificate, Grant, Holder, PublicKey, REPLICATION_ROLE, Replicable, Role,
    SecurityCommand, Subject,
};
pub use crate::map::security::{Phase, Summary};
pub use crate::state::trust::{Security, Token, TrustList};
pub use admission::{ATTACHMENTS_PER_NODE_MAX, HOSTS_PER_VOLUME_MAX, VOLUMES_PER_NODE_MAX};
pub use commands::{certified_addresses, check_lifetime};

/// Most authorities that are trusted at a time.
pub const AUTHORITIES_MAX: usize = 8;
/// Most credentials.
pub const CREDENTIALS_MAX: usize = 256;
/// Most join tokens that have not expired.
pub const TOKENS_MAX: usize = 256;
/// Most addresses in a node's certificate.
pub const ADDRESSES_MAX: usize = 32;
/// The shortest and the longest lifetime of a certificate or token, in seconds.
pub const LIFETIME_SECONDS: std::ops::RangeInclusive<u64> = 3..=3650 * DAY;
/// The default lifetime of a node's certificate, in seconds.
pub const NODE_LIFETIME_SECONDS: u64 = 90 * DAY;
/// The default lifetime of a credential's certificate, in seconds.
pub const CREDENTIAL_LIFETIME_SECONDS: u64 = 365 * DAY;

const DAY: u64 = 86_400;

impl TrustList {
    /// Returns the nodes that need a new certificate: theirs is missing, is signed by a former authority, is past a third of
    /// its lifetime, is dated in the future, has another lifetime than `node_lifetime_seconds`, or names other addresses.
    pub fn nodes_due(&self, unix_now: u64) -> impl Iterator<Item = NodeId> {
        let current = self.authority().map(|authority| authority.number);
        let is_due = move |certificate: &Certificate| {
            Some(certificate.authority) != current
                || certificate.has_less_left_than(2, unix_now)
                || certificate.issued_at > unix_now.saturating_add(SKEW_SECONDS_MAX)
                || certificate.expires_at.saturating_sub(certificate.issued_at) != self.node_lifetime_seconds
        };
        let nodes = self.nodes.iter();
        nodes
            .filter(move |(node, holder)| {
                self.readdressed.contains(node) || holder.certificate.as_ref().is_none_or(is_due)
            })
            .map(|(node, _)| *node)
    }
}
