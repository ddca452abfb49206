//! The types that openraft is told to use.

#[cfg(test)]
pub(crate) mod golden;
pub(crate) mod messages;
pub(crate) mod pacing;

use std::fmt;

use serde::{Deserialize, Serialize};
use weft_state::{Command, Reply};

/// A command on its way through the log.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Proposal(pub(crate) Command);

/// Only which command it is: openraft logs entries, and one of them has the cluster's keys.
impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let whole = format!("{:?}", self.0);
        f.write_str(whole.split([' ', '(']).next().unwrap_or_default())
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

openraft::declare_raft_types!(
    /// openraft's configuration: a member is a node with its data folder ([`weft_state::map::member`]) at its control
    /// address.
    pub(crate) TypeConfig:
        D = Proposal,
        R = Reply,
        NodeId = u64,
        Node = openraft::BasicNode,
);

/// openraft's names, with our configuration.
pub(crate) mod types {
    use super::TypeConfig;
    use openraft::type_config::alias;

    pub(crate) type Entry = alias::EntryOf<TypeConfig>;
    pub(crate) type LeaderId = alias::LeaderIdOf<TypeConfig>;
    pub(crate) type LogId = alias::LogIdOf<TypeConfig>;
    pub(crate) type Membership = openraft::Membership<u64, openraft::BasicNode>;
    pub(crate) type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;
    pub(crate) type StoredMembership = alias::StoredMembershipOf<TypeConfig>;
    pub(crate) type Vote = alias::VoteOf<TypeConfig>;
    /// A snapshot travels as its whole envelope.
    pub(crate) type Snapshot = alias::SnapshotOf<TypeConfig, bytes::Bytes>;
}
