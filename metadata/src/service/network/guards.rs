//! Guards around Raft messages, for defects of openraft 0.10.0-alpha.37. Version 0.10.2 ends the need for each, once no
//! member runs an older one. Where no upstream report is known, a guard names the function that 0.10.2 corrects.

use openraft::LogIdOptionExt as _;
use openraft::raft::{AppendEntriesRequest, VoteRequest, VoteResponse};
use tonic::Status;

use crate::raft::TypeConfig;
use crate::raft::types::{LogId, SnapshotMeta, Vote};

fn is_from_later_leader(entry: Option<LogId>, sender: Vote) -> bool {
    entry.is_some_and(|entry| entry.leader_id > sender.leader_id)
}

/// Rejects an AppendEntries from a stale replication task that would damage the follower.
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

/// Returns the heartbeat that a follower must complete before it installs a snapshot.
///
/// The heartbeat waits for pending log writes, and commits the entries of this leader that the snapshot covers.
/// Otherwise openraft can panic by applying purged entries (`Engine::next_progress_driven_command`), or move its log
/// position backwards if the snapshot ends inside the log (`RaftCore::run_state_machine`).
pub(super) fn heartbeat_before_snapshot(
    vote: Vote,
    meta: &SnapshotMeta,
) -> Result<AppendEntriesRequest<TypeConfig>, Status> {
    // `SnapshotTransmitter::read_and_send_snapshot`: a deposed leader can send its successor's snapshot, on which the
    // follower would panic.
    if is_from_later_leader(meta.last_log_id, vote) {
        return Err(Status::invalid_argument("the snapshot is from a later leader"));
    }
    Ok(AppendEntriesRequest {
        vote,
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: meta.last_log_id,
    })
}

/// Whether the leader with the vote `followed` has started the transfer for which a candidate campaigns. openraft lets
/// any transfer override any leader's lease (`Engine::handle_vote_req`).
pub(super) fn is_transfer_from(request: &VoteRequest<TypeConfig>, followed: Vote) -> bool {
    // A successor campaigns only when it has the last entry of the leader that chose it.
    request
        .last_log_id
        .is_some_and(|last| last.leader_id == followed.leader_id)
}

/// Clears the committed flag in the reply to a pre-vote. A candidate that has the same vote without the flag would take
/// the reply for a higher vote, and abandon its round (`Engine::handle_pre_vote_resp`).
pub(super) fn pre_vote_reply(mut reply: VoteResponse<TypeConfig>) -> VoteResponse<TypeConfig> {
    reply.vote.committed = false;
    reply
}
