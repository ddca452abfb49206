//! Situations that openraft 0.10.0-alpha.37 mishandles. Most tests play the other members against one real follower.

use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::testing::{blank_ent, log_id};
use openraft::type_config::alias::{LogIdOf, SnapshotMetaOf, VoteOf};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tonic::transport::Channel;
use tonic::{Code, Status};
use weft_metadata::service::ServiceError;
use weft_proto::grpc::metadata::RaftMessage;
use weft_proto::grpc::metadata::raft_client::RaftClient;

use super::*;

openraft::declare_raft_types!(Types);

type Vote = VoteOf<Types>;
type LogId = LogIdOf<Types>;

const FOLLOWER: NodeId = NodeId(9);
/// The member that leads in term 1.
const LEADER: u64 = 1;

/// The ID of an entry that [`LEADER`] has written in term 1.
fn entry(index: u64) -> LogId {
    log_id::<Types>(1, LEADER, index)
}

/// An AppendEntries of [`LEADER`] in term 1, which commits nothing.
fn entries(previous: Option<u64>, indices: std::ops::Range<u64>) -> AppendEntriesRequest<Types> {
    AppendEntriesRequest {
        vote: Vote::new_committed(1, LEADER),
        prev_log_id: previous.map(entry),
        entries: indices
            .map(|index| blank_ent::<Types>(1, LEADER, index))
            .collect(),
        leader_commit: None,
    }
}

/// A vote request of member 2 in term 2, whose log is that of a new [`Follower`].
fn candidate(leadership_transfer: bool) -> VoteRequest<Types> {
    VoteRequest {
        vote: Vote::new(2, 2),
        last_log_id: Some(entry(5)),
        leadership_transfer,
    }
}

/// Encodes a message as in `docs/format/raft.md`.
fn encode(value: &impl Serialize) -> RaftMessage {
    let mut cbor = Vec::new();
    ciborium::into_writer(value, &mut cbor).unwrap();
    let mut body = b"WMTA\x01\x00\x06\x00".to_vec();
    body.extend((cbor.len() as u64).to_le_bytes());
    body.extend(crc_fast::crc32_iscsi(&cbor).to_le_bytes());
    body.extend(crc_fast::crc32_iscsi(&body).to_le_bytes());
    body.extend(cbor);
    RaftMessage {
        body,
        member: member(FOLLOWER, 0),
        ..RaftMessage::default()
    }
}

fn decode<T: DeserializeOwned>(message: &RaftMessage) -> T {
    ciborium::from_reader(&message.body[24..]).unwrap()
}

/// A member that has accepted entries 0 to 5 from [`LEADER`], and whose leader leases outlast the test.
struct Follower {
    member: Member,
    _directory: TempDir,
}

impl Follower {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut follower = Self {
            member: Member {
                node: FOLLOWER,
                address: "127.0.0.1:0".parse().unwrap(),
                directory: directory.path().to_owned(),
                data_dir: 0,
                running: None,
            },
            _directory: directory,
        };
        follower.restart();
        assert!(follower.append(&entries(None, 0..6)).unwrap().is_success());
        follower
    }

    fn restart(&mut self) {
        self.member.kill();
        self.member.start(Timing {
            election_max: Duration::from_secs(3600),
            ..Timing::default()
        });
    }

    fn call<T: DeserializeOwned>(
        &self,
        call: impl AsyncFnOnce(RaftClient<Channel>) -> Result<RaftMessage, Status>,
    ) -> Result<T, Status> {
        runtime().block_on(async {
            let endpoint = Channel::from_shared(format!("http://{}", self.member.address)).unwrap();
            let client = RaftClient::new(endpoint.connect().await.unwrap());
            let reply = tokio::time::timeout(PATIENCE, call(client)).await.unwrap()?;
            Ok(decode(&reply))
        })
    }

    fn append(&self, request: &AppendEntriesRequest<Types>) -> Result<AppendEntriesResponse<Types>, Status> {
        self.call(async |mut client| {
            let replies = client.append_entries(tokio_stream::once(encode(request))).await?;
            Ok(replies.into_inner().message().await?.unwrap())
        })
    }

    fn vote(&self, request: &VoteRequest<Types>) -> Result<VoteResponse<Types>, Status> {
        self.call(async |mut client| Ok(client.vote(encode(request)).await?.into_inner()))
    }

    fn pre_vote(&self) -> Result<VoteResponse<Types>, Status> {
        self.call(async |mut client| Ok(client.pre_vote(encode(&candidate(false))).await?.into_inner()))
    }

    /// Sends a snapshot without data, so that an attempt to install it stops the member.
    fn snapshot(&self, last: LogId) -> Result<SnapshotResponse<Types>, Status> {
        let meta = SnapshotMetaOf::<Types> {
            last_log_id: Some(last),
            ..Default::default()
        };
        let head = encode(&(Vote::new_committed(1, LEADER), meta));
        self.call(async |mut client| {
            Ok(client
                .install_snapshot(tokio_stream::once(head))
                .await?
                .into_inner())
        })
    }

    fn assert_replication_continues(&self) {
        assert!(self.append(&entries(Some(5), 6..8)).unwrap().is_success());
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        self.member.kill();
    }
}

#[test]
fn commit_index_of_a_later_leader_is_rejected() {
    let follower = Follower::new();
    let mut heartbeat = entries(Some(5), 6..6);
    heartbeat.leader_commit = Some(log_id::<Types>(3, LEADER, 9));
    assert_eq!(
        follower.append(&heartbeat).unwrap_err().code(),
        Code::InvalidArgument
    );
    heartbeat.leader_commit = Some(entry(9));
    assert!(follower.append(&heartbeat).unwrap().is_success());
}

#[test]
fn entries_after_a_gap_are_rejected() {
    let mut follower = Follower::new();
    let refusal = follower.append(&entries(Some(5), 8..10)).unwrap_err();
    assert_eq!(refusal.code(), Code::InvalidArgument);
    follower.restart();
    follower.assert_replication_continues();
}

#[test]
fn snapshot_that_ends_inside_the_log_is_skipped() {
    let follower = Follower::new();
    assert_eq!(
        follower.snapshot(entry(3)).unwrap().vote,
        Vote::new_committed(1, LEADER)
    );
    follower.assert_replication_continues();
}

#[test]
fn snapshot_of_a_later_leader_is_rejected() {
    let follower = Follower::new();
    let refusal = follower.snapshot(log_id::<Types>(2, 2, 20)).unwrap_err();
    assert_eq!(refusal.code(), Code::InvalidArgument);
    follower.assert_replication_continues();
}

#[test]
fn restarted_follower_keeps_the_lease_except_for_a_transfer() {
    let mut follower = Follower::new();
    follower.restart();
    assert_eq!(follower.pre_vote().unwrap_err().code(), Code::Unavailable);
    assert_eq!(
        follower.vote(&candidate(false)).unwrap_err().code(),
        Code::Unavailable
    );
    assert!(follower.vote(&candidate(true)).unwrap().vote_granted);
}

#[test]
fn transfer_overrides_only_the_lease_of_the_leader_that_started_it() {
    assert!(Follower::new().vote(&candidate(true)).unwrap().vote_granted);
    let follower = Follower::new();
    let mut heartbeat = entries(Some(5), 6..6);
    heartbeat.vote = Vote::new_committed(2, LEADER);
    assert!(follower.append(&heartbeat).unwrap().is_success());
    assert!(!follower.vote(&candidate(true)).unwrap().vote_granted);
}

#[test]
fn rejected_pre_vote_carries_an_uncommitted_vote() {
    let follower = Follower::new();
    let until = Instant::now() + PATIENCE;
    // Elections pause for a while after the sync of a vote.
    let reply = loop {
        match follower.pre_vote() {
            Ok(reply) => break reply,
            Err(status) => assert!(Instant::now() < until, "{status}"),
        }
        std::thread::sleep(Duration::from_millis(20));
    };
    assert!(!reply.vote_granted);
    assert_eq!(reply.vote, Vote::new(1, LEADER));
}

/// openraft #2088: the leader neither resumes nor campaigns, so the third voter has to.
#[test]
fn transfer_to_a_dead_voter_ends_in_an_election() {
    let mut cluster = Cluster::start(3, 3, Timing::default());
    let dead = (cluster.leader() + 1) % 3;
    cluster.members[dead].kill();
    let eligible = BTreeSet::from([cluster.members[dead].node]);
    cluster.wait("a successor", |cluster| {
        let leader = cluster.members[cluster.leader()].running.as_ref().unwrap();
        let transfer = leader.service.transfer_leadership(eligible.clone());
        leader.runtime.block_on(transfer).is_some()
    });
    let pool = cluster.pool();
    assert!(cluster.map().pools.contains_key(&pool));
}

#[test]
fn member_whose_state_is_behind_its_purged_log_does_not_start() {
    let timing = Timing {
        snapshot_entries: 4,
        ..Timing::default()
    };
    let mut cluster = Cluster::start(1, 1, timing);
    let directory = cluster.members[0].directory.clone();
    let snapshot = directory.join("snapshots/current.snapshot");
    // The purge that follows a snapshot is durable before the next snapshot starts.
    let mut snapshots = BTreeSet::new();
    cluster.wait("three snapshots", |cluster| {
        cluster.propose(drive(NodeId(1), &format!("drive-{}", unique())));
        snapshots.extend(std::fs::read(&snapshot).ok());
        snapshots.len() >= 3
    });
    cluster.members[0].kill();
    std::fs::remove_file(snapshot).unwrap();
    std::fs::remove_dir_all(directory.join("state")).unwrap();
    let start = MetadataService::start(Config::new(directory, member(NodeId(1), 0)));
    let error = runtime().block_on(start).unwrap_err();
    assert!(matches!(error, ServiceError::Damaged { .. }), "{error}");
    assert!(error.to_string().contains("the snapshot is missing"), "{error}");
}
