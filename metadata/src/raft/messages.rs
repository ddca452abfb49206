//! Raft's messages as members exchange them (`docs/format/raft.md`, "Messages between members").
//!
//! The names and the order of fields and variants are the wire format. No type here contains a type of openraft, so a
//! new version of the library can break a conversion, but cannot change a message.

use std::collections::{BTreeMap, BTreeSet};

use openraft::errors::NodeNotFound;
use openraft::raft::{self, AppendError, AppendResult};
use openraft::{BasicNode, EntryPayload};
use serde::{Deserialize, Serialize};

use super::{Proposal, TypeConfig, types};

/// A membership has a voter without an address.
type InvalidMembership = NodeNotFound<u64>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct LeaderId {
    term: u64,
    node_id: u64,
}

impl From<types::LeaderId> for LeaderId {
    fn from(types::LeaderId { term, node_id }: types::LeaderId) -> Self {
        Self { term, node_id }
    }
}

impl From<LeaderId> for types::LeaderId {
    fn from(LeaderId { term, node_id }: LeaderId) -> Self {
        Self { term, node_id }
    }
}

/// A member's vote. `committed` means that a majority has granted the vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Vote {
    leader_id: LeaderId,
    committed: bool,
}

impl From<types::Vote> for Vote {
    fn from(vote: types::Vote) -> Self {
        Self {
            leader_id: vote.leader_id.into(),
            committed: vote.committed,
        }
    }
}

impl From<Vote> for types::Vote {
    fn from(vote: Vote) -> Self {
        Self {
            leader_id: vote.leader_id.into(),
            committed: vote.committed,
        }
    }
}

/// The leader that wrote an entry, and the entry's position.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct LogId {
    leader_id: LeaderId,
    index: u64,
}

impl From<types::LogId> for LogId {
    fn from(id: types::LogId) -> Self {
        Self {
            leader_id: id.leader_id.into(),
            index: id.index,
        }
    }
}

impl From<LogId> for types::LogId {
    fn from(id: LogId) -> Self {
        Self::new(id.leader_id.into(), id.index)
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct Node {
    addr: String,
}

#[derive(Debug, Serialize, Deserialize)]
struct Membership {
    /// One set of voters, or two during a change.
    configs: Vec<BTreeSet<u64>>,
    /// Voters and learners.
    nodes: BTreeMap<u64, Node>,
}

impl From<&types::Membership> for Membership {
    fn from(membership: &types::Membership) -> Self {
        let mut nodes = BTreeMap::new();
        for (member, BasicNode { addr }) in membership.nodes() {
            nodes.insert(*member, Node { addr: addr.clone() });
        }
        Self {
            configs: membership.get_joint_config().clone(),
            nodes,
        }
    }
}

impl TryFrom<Membership> for types::Membership {
    type Error = InvalidMembership;

    fn try_from(membership: Membership) -> Result<Self, Self::Error> {
        let mut nodes = BTreeMap::new();
        for (member, Node { addr }) in membership.nodes {
            nodes.insert(member, BasicNode { addr });
        }
        Self::new(membership.configs, nodes)
    }
}

#[derive(Debug, Serialize, Deserialize)]
enum Payload {
    Blank,
    Normal(Proposal),
    Membership(Membership),
}

#[derive(Debug, Serialize, Deserialize)]
struct Entry {
    log_id: LogId,
    payload: Payload,
}

impl From<types::Entry> for Entry {
    fn from(entry: types::Entry) -> Self {
        Self {
            log_id: entry.log_id.into(),
            payload: match entry.payload {
                EntryPayload::Blank => Payload::Blank,
                EntryPayload::Normal(proposal) => Payload::Normal(proposal),
                EntryPayload::Membership(membership) => Payload::Membership((&membership).into()),
            },
        }
    }
}

impl Entry {
    fn into_openraft(self) -> Result<types::Entry, InvalidMembership> {
        Ok(types::Entry {
            log_id: self.log_id.into(),
            payload: match self.payload {
                Payload::Blank => EntryPayload::Blank,
                Payload::Normal(proposal) => EntryPayload::Normal(proposal),
                Payload::Membership(membership) => EntryPayload::Membership(membership.try_into()?),
            },
        })
    }
}

/// An AppendEntries. A heartbeat has no entries.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct AppendRequest {
    vote: Vote,
    prev_log_id: Option<LogId>,
    entries: Vec<Entry>,
    leader_commit: Option<LogId>,
}

impl From<raft::AppendEntriesRequest<TypeConfig>> for AppendRequest {
    fn from(request: raft::AppendEntriesRequest<TypeConfig>) -> Self {
        Self {
            vote: request.vote.into(),
            prev_log_id: request.prev_log_id.map(Into::into),
            entries: request.entries.into_iter().map(Into::into).collect(),
            leader_commit: request.leader_commit.map(Into::into),
        }
    }
}

impl TryFrom<AppendRequest> for raft::AppendEntriesRequest<TypeConfig> {
    type Error = InvalidMembership;

    fn try_from(request: AppendRequest) -> Result<Self, Self::Error> {
        let entries = request.entries.into_iter().map(Entry::into_openraft);
        Ok(Self {
            vote: request.vote.into(),
            prev_log_id: request.prev_log_id.map(Into::into),
            entries: entries.collect::<Result<_, _>>()?,
            leader_commit: request.leader_commit.map(Into::into),
        })
    }
}

/// The reply to an [`AppendRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AppendReply {
    /// The follower's log is durable through the end of the request.
    Success,
    /// The follower's log lacks the request's previous entry.
    Conflict,
    HigherVote(Vote),
}

/// A follower has reported a conflict with the start of the log, which every log matches.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the follower reports a conflict, but the request has no previous entry")]
pub(crate) struct ImpossibleConflict;

impl From<AppendResult<TypeConfig>> for AppendReply {
    fn from(result: AppendResult<TypeConfig>) -> Self {
        match result {
            // `Raft::append_entries` accepts a request completely or not at all.
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { log_id: _, hint: _ }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote.into()),
        }
    }
}

impl AppendReply {
    /// Completes the reply with the positions of its request: the `previous` entry, and the `last` entry, which is the
    /// previous entry if the request had none.
    pub(crate) fn into_result(
        self,
        previous: Option<types::LogId>,
        last: Option<types::LogId>,
    ) -> Result<AppendResult<TypeConfig>, ImpossibleConflict> {
        Ok(match self {
            Self::Success => Ok(last),
            // Without a hint the leader finds the last common entry by binary search.
            Self::Conflict => Err(AppendError::Conflict {
                log_id: previous.ok_or(ImpossibleConflict)?,
                hint: None,
            }),
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote.into())),
        })
    }
}

/// A request for a vote or a pre-vote.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct VoteRequest {
    vote: Vote,
    last_log_id: Option<LogId>,
    /// Whether a leader has chosen the candidate as its successor.
    #[serde(default)]
    leadership_transfer: bool,
}

impl From<raft::VoteRequest<TypeConfig>> for VoteRequest {
    fn from(request: raft::VoteRequest<TypeConfig>) -> Self {
        Self {
            vote: request.vote.into(),
            last_log_id: request.last_log_id.map(Into::into),
            leadership_transfer: request.leadership_transfer_from.is_some(),
        }
    }
}

impl From<VoteRequest> for raft::VoteRequest<TypeConfig> {
    fn from(request: VoteRequest) -> Self {
        // A successor campaigns only while it follows the leader that chose it, and has that leader's last entry. Every
        // leader writes an entry when it is elected, so the successor's last entry names that leader.
        let chosen_by = request.last_log_id.filter(|_| request.leadership_transfer);
        Self {
            vote: request.vote.into(),
            last_log_id: request.last_log_id.map(Into::into),
            leadership_transfer_from: chosen_by.map(|last| types::Vote {
                leader_id: last.leader_id.into(),
                committed: true,
            }),
        }
    }
}

/// The reply to a [`VoteRequest`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct VoteReply {
    vote: Vote,
    vote_granted: bool,
    last_log_id: Option<LogId>,
}

impl From<raft::VoteResponse<TypeConfig>> for VoteReply {
    fn from(reply: raft::VoteResponse<TypeConfig>) -> Self {
        Self {
            vote: reply.vote.into(),
            vote_granted: reply.vote_granted,
            last_log_id: reply.last_log_id.map(Into::into),
        }
    }
}

impl From<VoteReply> for raft::VoteResponse<TypeConfig> {
    fn from(reply: VoteReply) -> Self {
        Self {
            vote: reply.vote.into(),
            vote_granted: reply.vote_granted,
            last_log_id: reply.last_log_id.map(Into::into),
        }
    }
}

/// Tells a voter that the leader has chosen a successor.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TransferRequest {
    from_leader: Vote,
    to_node_id: u64,
    last_log_id: Option<LogId>,
}

impl From<raft::TransferLeaderRequest<TypeConfig>> for TransferRequest {
    fn from(request: raft::TransferLeaderRequest<TypeConfig>) -> Self {
        Self {
            from_leader: (*request.from_leader()).into(),
            to_node_id: *request.to_node_id(),
            last_log_id: request.last_log_id().copied().map(Into::into),
        }
    }
}

impl From<TransferRequest> for raft::TransferLeaderRequest<TypeConfig> {
    fn from(request: TransferRequest) -> Self {
        let last = request.last_log_id.map(Into::into);
        Self::new(request.from_leader.into(), request.to_node_id, last)
    }
}

/// The reply to a [`TransferRequest`].
pub(crate) type TransferReply = Result<(), TransferRefusal>;

/// Why the successor does not campaign.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum TransferRefusal {
    VoteChanged {
        expected: Vote,
        actual: Vote,
    },
    LogNotFlushed {
        expected: Option<LogId>,
        actual: Option<LogId>,
    },
}

impl From<raft::TransferLeaderError<TypeConfig>> for TransferRefusal {
    fn from(error: raft::TransferLeaderError<TypeConfig>) -> Self {
        match error {
            raft::TransferLeaderError::VoteChanged { expected, actual } => Self::VoteChanged {
                expected: expected.into(),
                actual: actual.into(),
            },
            raft::TransferLeaderError::LogNotFlushed { expected, actual } => Self::LogNotFlushed {
                expected: expected.map(Into::into),
                actual: actual.map(Into::into),
            },
        }
    }
}

impl From<TransferRefusal> for raft::TransferLeaderError<TypeConfig> {
    fn from(refusal: TransferRefusal) -> Self {
        match refusal {
            TransferRefusal::VoteChanged { expected, actual } => Self::VoteChanged {
                expected: expected.into(),
                actual: actual.into(),
            },
            TransferRefusal::LogNotFlushed { expected, actual } => Self::LogNotFlushed {
                expected: expected.map(Into::into),
                actual: actual.map(Into::into),
            },
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct StoredMembership {
    log_id: Option<LogId>,
    membership: Membership,
}

#[derive(Debug, Serialize, Deserialize)]
struct SnapshotMeta {
    last_log_id: Option<LogId>,
    last_membership: StoredMembership,
    /// Sent empty, and ignored.
    #[serde(default)]
    snapshot_id: String,
}

/// The first message of a snapshot: an array of the leader's vote and the snapshot's position.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotHead(Vote, SnapshotMeta);

impl SnapshotHead {
    pub(crate) fn new(vote: types::Vote, meta: &types::SnapshotMeta) -> Self {
        let meta = SnapshotMeta {
            last_log_id: meta.last_log_id.map(Into::into),
            last_membership: StoredMembership {
                log_id: meta.last_membership.log_id().map(Into::into),
                membership: meta.last_membership.membership().into(),
            },
            snapshot_id: String::new(),
        };
        Self(vote.into(), meta)
    }

    pub(crate) fn vote(&self) -> types::Vote {
        self.0.into()
    }

    pub(crate) fn into_meta(self) -> Result<types::SnapshotMeta, InvalidMembership> {
        let StoredMembership { log_id, membership } = self.1.last_membership;
        Ok(types::SnapshotMeta {
            last_log_id: self.1.last_log_id.map(Into::into),
            last_membership: types::StoredMembership::new(log_id.map(Into::into), membership.try_into()?),
        })
    }
}

/// The reply to a snapshot.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotReply {
    vote: Vote,
}

impl From<raft::SnapshotResponse<TypeConfig>> for SnapshotReply {
    fn from(raft::SnapshotResponse { vote }: raft::SnapshotResponse<TypeConfig>) -> Self {
        Self { vote: vote.into() }
    }
}

impl From<SnapshotReply> for raft::SnapshotResponse<TypeConfig> {
    fn from(reply: SnapshotReply) -> Self {
        Self::new(reply.vote.into())
    }
}

#[cfg(test)]
mod tests;
