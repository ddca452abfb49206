//! Every message has the bytes of the released versions, and converts back to the value that it was made from.

use openraft::raft::{ConflictHint, TransferLeaderError};
use serde::de::DeserializeOwned;

use super::*;
use crate::envelope::{self, Kind};
use crate::raft::golden::*;

/// Checks that `message` is encoded as `expected`, and returns the message that a receiver decodes from those bytes.
#[track_caller]
fn transmit<T: Serialize + DeserializeOwned>(message: T, expected: &[u8]) -> T {
    let sealed = envelope::seal(Kind::RAFT, &message);
    assert_body(&sealed, expected);
    envelope::open(Kind::RAFT, &sealed).unwrap()
}

#[test]
fn append_request_with_every_kind_of_entry() {
    let request = raft::AppendEntriesRequest::<TypeConfig> {
        vote: leader_vote(),
        prev_log_id: Some(log_id(0)),
        entries: entries().to_vec(),
        leader_commit: Some(log_id(2)),
    };
    let expected = cbor![
        b"\xa4\x64vote",
        leader_vote_cbor(),
        b"\x6bprev_log_id",
        log_id_cbor(0),
        b"\x67entries\x83",
        entries_cbor().concat(),
        b"\x6dleader_commit",
        log_id_cbor(2),
    ];
    let received = transmit(AppendRequest::from(request.clone()), &expected);
    let received = raft::AppendEntriesRequest::try_from(received).unwrap();
    assert_eq!(received.vote, request.vote);
    assert_eq!(received.prev_log_id, request.prev_log_id);
    assert_eq!(received.entries, request.entries);
    assert_eq!(received.leader_commit, request.leader_commit);
}

#[test]
fn first_heartbeat() {
    let request = raft::AppendEntriesRequest::<TypeConfig> {
        vote: leader_vote(),
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: None,
    };
    let rest = b"\x6bprev_log_id\xf6\x67entries\x80\x6dleader_commit\xf6";
    transmit(
        AppendRequest::from(request),
        &cbor![b"\xa4\x64vote", leader_vote_cbor(), rest],
    );
}

#[test]
fn append_replies_take_their_positions_from_the_request() {
    let receive = |result: AppendResult<TypeConfig>, expected: &[u8]| {
        let reply = transmit(AppendReply::from(result), expected);
        reply.into_result(Some(log_id(1)), Some(log_id(3))).unwrap()
    };
    let success = Ok(Some(log_id(3)));
    assert_eq!(receive(success.clone(), b"\x67Success"), success);
    let conflict = |hint| {
        Err(AppendError::Conflict {
            log_id: log_id(1),
            hint,
        })
    };
    let hint = ConflictHint::new(vec![log_id(0)]);
    assert_eq!(receive(conflict(Some(hint)), b"\x68Conflict"), conflict(None));
    let higher = Err(AppendError::HigherVote(candidate_vote()));
    let expected = cbor![b"\xa1\x6aHigherVote", CANDIDATE_VOTE];
    assert_eq!(receive(higher.clone(), &expected), higher);
}

#[test]
fn conflict_without_a_previous_entry_is_an_error() {
    assert_eq!(
        AppendReply::Conflict.into_result(None, Some(log_id(3))),
        Err(ImpossibleConflict)
    );
}

#[test]
fn vote_request_names_the_transferring_leader_by_its_last_entry() {
    for (leadership_transfer_from, flag) in [(None, b"\xf4"), (Some(leader_vote()), b"\xf5")] {
        let request = raft::VoteRequest::<TypeConfig> {
            vote: candidate_vote(),
            last_log_id: Some(log_id(3)),
            leadership_transfer_from,
        };
        let expected = cbor![
            b"\xa3\x64vote",
            CANDIDATE_VOTE,
            b"\x6blast_log_id",
            log_id_cbor(3),
            b"\x73leadership_transfer",
            flag,
        ];
        let received = transmit(VoteRequest::from(request.clone()), &expected);
        assert_eq!(raft::VoteRequest::from(received), request);
    }
}

#[test]
fn vote_reply() {
    let reply = raft::VoteResponse::<TypeConfig>::new(candidate_vote(), Some(log_id(3)), true);
    let expected = cbor![
        b"\xa3\x64vote",
        CANDIDATE_VOTE,
        b"\x6cvote_granted\xf5\x6blast_log_id",
        log_id_cbor(3)
    ];
    let received = transmit(VoteReply::from(reply.clone()), &expected);
    assert_eq!(raft::VoteResponse::from(received), reply);
}

#[test]
fn transfer_request() {
    let request = raft::TransferLeaderRequest::<TypeConfig>::new(leader_vote(), 1, Some(log_id(3)));
    let expected = cbor![
        b"\xa3\x6bfrom_leader",
        leader_vote_cbor(),
        b"\x6ato_node_id\x01\x6blast_log_id",
        log_id_cbor(3),
    ];
    let received = transmit(TransferRequest::from(request.clone()), &expected);
    assert_eq!(raft::TransferLeaderRequest::from(received), request);
}

#[test]
fn transfer_replies() {
    let check = |reply: raft::TransferLeaderResponse<TypeConfig>, expected: &[u8]| {
        let received: TransferReply = transmit(reply.clone().map_err(Into::into), expected);
        assert_eq!(received.map_err(Into::into), reply);
    };
    check(Ok(()), b"\xa1\x62Ok\xf6");
    check(
        Err(TransferLeaderError::VoteChanged {
            expected: leader_vote(),
            actual: candidate_vote(),
        }),
        &cbor![
            b"\xa1\x63Err\xa1\x6bVoteChanged\xa2\x68expected",
            leader_vote_cbor(),
            b"\x66actual",
            CANDIDATE_VOTE
        ],
    );
    check(
        Err(TransferLeaderError::LogNotFlushed {
            expected: Some(log_id(3)),
            actual: None,
        }),
        &cbor![
            b"\xa1\x63Err\xa1\x6dLogNotFlushed\xa2\x68expected",
            log_id_cbor(3),
            b"\x66actual",
            NULL
        ],
    );
}

#[test]
fn snapshot_head() {
    let meta = types::SnapshotMeta {
        last_log_id: Some(log_id(9)),
        last_membership: stored_membership(),
    };
    let expected = cbor![
        b"\x82",
        leader_vote_cbor(),
        b"\xa3\x6blast_log_id",
        log_id_cbor(9),
        b"\x6flast_membership",
        stored_membership_cbor(),
        b"\x6bsnapshot_id\x60",
    ];
    let received = transmit(SnapshotHead::new(leader_vote(), &meta), &expected);
    assert_eq!(received.vote(), leader_vote());
    assert_eq!(received.into_meta().unwrap(), meta);
}

#[test]
fn snapshot_reply() {
    let reply = || raft::SnapshotResponse::<TypeConfig>::new(leader_vote());
    let received = transmit(
        SnapshotReply::from(reply()),
        &cbor![b"\xa1\x64vote", leader_vote_cbor()],
    );
    assert_eq!(raft::SnapshotResponse::from(received), reply());
}

#[test]
fn voter_without_an_address_is_rejected() {
    let membership = Membership {
        configs: vec![BTreeSet::from([1])],
        nodes: BTreeMap::new(),
    };
    types::Membership::try_from(membership).unwrap_err();
}
