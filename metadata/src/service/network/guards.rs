//! Guards for a cluster in which some members still run release 5572c9b, 5dc9774 or 154c144.
//!
//! Those releases use openraft 0.10.0-alpha.37. Version 0.10.2 corrects each defect below at the leader or candidate, so
//! the guards are needed for as long as those releases can be upgraded. Where no upstream report is known, a guard names
//! the function that has the defect.

use openraft::LogIdOptionExt as _;
use openraft::raft::{AppendEntriesRequest, VoteResponse};
use tonic::Status;

use crate::raft::TypeConfig;
use crate::raft::types::{LogId, SnapshotMeta, Vote};

fn is_from_later_leader(entry: Option<LogId>, sender: Vote) -> bool {
    entry.is_some_and(|entry| entry.leader_id > sender.leader_id)
}

/// Rejects an AppendEntries from a stale replication task that would damage the follower. A leader of 5572c9b or 5dc9774
/// can send such a request; 154c144 makes this check before sending.
pub(super) fn check_append(request: &AppendEntriesRequest<TypeConfig>) -> Result<(), Status> {
    // openraft #2245: the follower would apply entries that the later leader has overwritten.
    if is_from_later_leader(request.leader_commit, request.vote) {
        return Err(Status::invalid_argument(
            "the commit index is from a later leader",
        ));
    }
    // `StreamState::read_log_entries`: a purge can overtake the task. The follower would store a log with a gap.
    let next = request.prev_log_id.next_index();
    if request
        .entries
        .first()
        .is_some_and(|first| first.log_id.index != next)
    {
        return Err(Status::invalid_argument(
            "the entries do not follow the previous log ID",
        ));
    }
    Ok(())
}

/// Rejects a snapshot on which the follower would panic. A deposed leader of any of the three releases can send its
/// successor's snapshot (`SnapshotTransmitter::read_and_send_snapshot`).
pub(super) fn check_snapshot(vote: Vote, meta: &SnapshotMeta) -> Result<(), Status> {
    if is_from_later_leader(meta.last_log_id, vote) {
        return Err(Status::invalid_argument("the snapshot is from a later leader"));
    }
    Ok(())
}

/// Clears the committed flag in the reply to a pre-vote. A candidate of any of the three releases that has the same vote
/// without the flag would take the reply for a higher vote, and abandon its round (`Engine::handle_pre_vote_resp`).
pub(super) fn pre_vote_reply(mut reply: VoteResponse<TypeConfig>) -> VoteResponse<TypeConfig> {
    reply.vote.committed = false;
    reply
}
