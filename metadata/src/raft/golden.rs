//! Sample values, and their CBOR in releases 5572c9b, 5dc9774 and 154c144, for the tests of messages and files.
//!
//! The bytes are written by hand from `docs/format/raft.md`. Never replace them with the output of an encoder. The
//! header of a short text is `0x60` plus its length, of an array `0x80` plus its length, and of a map `0xa0` plus its size.

use std::collections::{BTreeMap, BTreeSet};

use openraft::{BasicNode, EntryPayload};
use weft_proto::id::NodeId;
use weft_state::Command;

use super::Proposal;
use super::types::{Entry, LeaderId, LogId, Membership, StoredMembership, Vote};

/// Joins pieces of CBOR.
macro_rules! cbor {
    ($($piece:expr),+ $(,)?) => { [$(&$piece[..]),+].concat() };
}
pub(crate) use cbor;

/// A member ID that needs all 64 bits: node 2 with data directory 7.
pub(crate) const LEADER: u64 = 0x7_0000_0002;
pub(crate) const LEADER_CBOR: &[u8] = b"\x1b\x00\x00\x00\x07\x00\x00\x00\x02";
pub(crate) const NULL: &[u8] = b"\xf6";

/// The vote of a candidate in term 4.
pub(crate) const CANDIDATE_VOTE: &[u8] = b"\xa2\x69leader_id\xa2\x64term\x04\x67node_id\x01\x69committed\xf4";

pub(crate) fn candidate_vote() -> Vote {
    Vote::new(4, 1)
}

/// The vote of [`LEADER`] in term 3.
pub(crate) fn leader_vote() -> Vote {
    Vote::new_committed(3, LEADER)
}

pub(crate) fn leader_vote_cbor() -> Vec<u8> {
    cbor![
        b"\xa2\x69leader_id\xa2\x64term\x03\x67node_id",
        LEADER_CBOR,
        b"\x69committed\xf5"
    ]
}

/// The ID of an entry that [`LEADER`] has written in term 3.
pub(crate) fn log_id(index: u8) -> LogId {
    let leader = LeaderId {
        term: 3,
        node_id: LEADER,
    };
    LogId::new(leader, index.into())
}

pub(crate) fn log_id_cbor(index: u8) -> Vec<u8> {
    assert!(index < 24, "a larger number has a header");
    cbor![
        b"\xa2\x69leader_id\xa2\x64term\x03\x67node_id",
        LEADER_CBOR,
        b"\x65index",
        [index]
    ]
}

/// A joint membership with a learner.
fn membership() -> Membership {
    let configs = vec![BTreeSet::from([1]), BTreeSet::from([1, LEADER])];
    let nodes = [(1, "a:1"), (5, "b:1"), (LEADER, "c:1")];
    let nodes = BTreeMap::from(nodes.map(|(member, address)| (member, BasicNode::new(address))));
    Membership::new(configs, nodes).unwrap()
}

fn membership_cbor() -> Vec<u8> {
    cbor![
        b"\xa2\x67configs\x82\x81\x01\x82\x01",
        LEADER_CBOR,
        b"\x65nodes\xa3\x01\xa1\x64addr\x63a:1\x05\xa1\x64addr\x63b:1",
        LEADER_CBOR,
        b"\xa1\x64addr\x63c:1",
    ]
}

/// The membership of entry 3.
pub(crate) fn stored_membership() -> StoredMembership {
    StoredMembership::new(Some(log_id(3)), membership())
}

pub(crate) fn stored_membership_cbor() -> Vec<u8> {
    cbor![
        b"\xa2\x66log_id",
        log_id_cbor(3),
        b"\x6amembership",
        membership_cbor()
    ]
}

/// Entries 1 to 3: one of each kind.
pub(crate) fn entries() -> [Entry; 3] {
    let entry = |index, payload| Entry {
        log_id: log_id(index),
        payload,
    };
    let command = Command::RemoveNode { node: NodeId(9) };
    [
        entry(1, EntryPayload::Blank),
        entry(2, EntryPayload::Normal(Proposal(command))),
        entry(3, EntryPayload::Membership(membership())),
    ]
}

pub(crate) fn entries_cbor() -> [Vec<u8>; 3] {
    let entry = |index, payload: &[u8]| cbor![b"\xa2\x66log_id", log_id_cbor(index), b"\x67payload", payload];
    [
        entry(1, b"\x65Blank"),
        entry(2, b"\xa1\x66Normal\xa1\x6aRemoveNode\xa1\x64node\x09"),
        entry(3, &cbor![b"\xa1\x6aMembership", membership_cbor()]),
    ]
}

/// Asserts that `envelope` has the body `expected`.
#[track_caller]
pub(crate) fn assert_body(envelope: &[u8], expected: &[u8]) {
    assert_eq!(
        envelope[24..].escape_ascii().to_string(),
        expected.escape_ascii().to_string()
    );
}
