//! Stale messages, leases and failed transfers. Most tests play the other members against one real follower, in the
//! messages of release 154c144.

use openraft::raft::{AppendEntriesRequest, SnapshotResponse, VoteResponse};
use openraft::testing::{blank_ent, log_id};
use openraft::type_config::alias::{LogIdOf, SnapshotMetaOf, StoredMembershipOf, VoteOf};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tonic::transport::Channel;
use tonic::{Code, Status};
use weft_metadata::service::ServiceError;
use weft_proto::grpc::metadata::RaftMessage;
use weft_proto::grpc::metadata::raft_client::RaftClient;

use super::*;
use crate::slow_disk::{delay_syncs, hold_next_sync};

openraft::declare_raft_types!(Types);

type Vote = VoteOf<Types>;
type LogId = LogIdOf<Types>;

#[derive(Serialize)]
struct VoteRequest {
    vote: Vote,
    last_log_id: Option<LogId>,
    leadership_transfer: bool,
}

#[derive(Debug, PartialEq, Deserialize)]
enum AppendReply {
    Success,
    Conflict,
    HigherVote(Vote),
}

impl AppendReply {
    fn is_success(&self) -> bool {
        *self == Self::Success
    }
}

#[derive(Serialize)]
struct Applied {
    last: LogId,
    membership: StoredMembershipOf<Types>,
}

#[derive(Serialize)]
struct SnapshotBody {
    applied: Applied,
    state: ClusterState,
}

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
fn candidate(leadership_transfer: bool) -> VoteRequest {
    VoteRequest {
        vote: Vote::new(2, 2),
        last_log_id: Some(entry(5)),
        leadership_transfer,
    }
}

/// Encodes an envelope as in `docs/format/raft.md`.
fn envelope(kind: u16, value: &impl Serialize) -> Vec<u8> {
    let mut cbor = Vec::new();
    ciborium::into_writer(value, &mut cbor).unwrap();
    let mut body = b"WMTA\x01\x00".to_vec();
    body.extend(kind.to_le_bytes());
    body.extend((cbor.len() as u64).to_le_bytes());
    body.extend(crc_fast::crc32_iscsi(&cbor).to_le_bytes());
    body.extend(crc_fast::crc32_iscsi(&body).to_le_bytes());
    body.extend(cbor);
    body
}

fn encode(value: &impl Serialize) -> RaftMessage {
    RaftMessage {
        body: envelope(6, value),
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
            let reply = tokio::time::timeout(TIMEOUT, call(client)).await.unwrap()?;
            Ok(decode(&reply))
        })
    }

    fn append(&self, request: &AppendEntriesRequest<Types>) -> Result<AppendReply, Status> {
        self.call(async |mut client| {
            let replies = client.append_entries(tokio_stream::once(encode(request))).await?;
            Ok(replies.into_inner().message().await?.unwrap())
        })
    }

    fn vote(&self, request: &VoteRequest) -> Result<VoteResponse<Types>, Status> {
        self.call(async |mut client| Ok(client.vote(encode(request)).await?.into_inner()))
    }

    /// Repeats the request while elections pause after the sync of a vote.
    fn pre_vote(&self) -> VoteResponse<Types> {
        let until = Instant::now() + TIMEOUT;
        loop {
            match self
                .call(async |mut client| Ok(client.pre_vote(encode(&candidate(false))).await?.into_inner()))
            {
                Ok(reply) => return reply,
                Err(status) => assert!(Instant::now() < until, "{status}"),
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Sends a snapshot of an empty state that ends at `last`.
    fn snapshot(&self, last: LogId) -> Result<SnapshotResponse<Types>, Status> {
        let meta = SnapshotMetaOf::<Types> {
            last_log_id: Some(last),
            ..Default::default()
        };
        let head = encode(&(Vote::new_committed(1, LEADER), meta));
        let body = SnapshotBody {
            applied: Applied {
                last,
                membership: Default::default(),
            },
            state: ClusterState::default(),
        };
        let data = RaftMessage {
            body: envelope(1, &body),
            ..RaftMessage::default()
        };
        self.call(async |mut client| {
            Ok(client
                .install_snapshot(tokio_stream::iter([head, data]))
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
fn snapshot_that_ends_inside_the_log_keeps_the_later_entries() {
    let mut follower = Follower::new();
    assert_eq!(
        follower.snapshot(entry(3)).unwrap().vote,
        Vote::new_committed(1, LEADER)
    );
    follower.assert_replication_continues();
    follower.restart();
    assert!(follower.append(&entries(Some(7), 8..9)).unwrap().is_success());
}

#[test]
fn snapshot_overtakes_committed_entries_that_are_not_yet_durable() {
    let mut follower = Follower::new();
    let syncs = hold_next_sync(&follower.member.directory.join("log"));
    let mut request = entries(Some(5), 6..8);
    request.leader_commit = Some(entry(20));
    std::thread::scope(|scope| {
        let append = scope.spawn(|| follower.append(&request));
        let sync = syncs.recv_timeout(TIMEOUT).unwrap();
        let snapshot = scope.spawn(|| follower.snapshot(entry(20)));
        let file = follower.member.directory.join("snapshots/current.snapshot");
        let until = Instant::now() + TIMEOUT;
        while !file.exists() {
            assert!(Instant::now() < until, "the snapshot was not saved");
            std::thread::sleep(Duration::from_millis(20));
        }
        drop(sync);
        assert!(append.join().unwrap().unwrap().is_success());
        snapshot.join().unwrap().unwrap();
    });
    assert!(follower.append(&entries(Some(20), 21..23)).unwrap().is_success());
    follower.restart();
    assert!(follower.append(&entries(Some(22), 23..24)).unwrap().is_success());
}

#[test]
fn heartbeat_is_acknowledged_while_entries_wait_for_the_disk() {
    let follower = Follower::new();
    let syncs = hold_next_sync(&follower.member.directory.join("log"));
    std::thread::scope(|scope| {
        let append = scope.spawn(|| follower.append(&entries(Some(5), 6..8)));
        let sync = syncs.recv_timeout(TIMEOUT).unwrap();
        assert!(follower.append(&entries(Some(5), 6..6)).unwrap().is_success());
        assert!(
            !append.is_finished(),
            "entries were acknowledged before their sync"
        );
        drop(sync);
        assert!(append.join().unwrap().unwrap().is_success());
    });
}

#[test]
fn rejected_entries_get_the_replies_that_older_leaders_know() {
    let follower = Follower::new();
    assert_eq!(
        follower.append(&entries(Some(8), 9..10)).unwrap(),
        AppendReply::Conflict
    );
    assert!(follower.vote(&candidate(true)).unwrap().vote_granted);
    assert_eq!(
        follower.append(&entries(Some(5), 6..8)).unwrap(),
        AppendReply::HigherVote(Vote::new(2, 2))
    );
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
    assert!(!follower.pre_vote().vote_granted);
    assert!(!follower.vote(&candidate(false)).unwrap().vote_granted);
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
    let reply = Follower::new().pre_vote();
    assert!(!reply.vote_granted);
    assert_eq!(reply.vote, Vote::new(1, LEADER));
}

/// The member that leads after [`cluster_for_transfers`]. It has the highest ID, so it wins a term that another member
/// campaigns for too.
const HIGHEST: usize = 2;

/// Transfers the leadership of member `from`, and returns the index of the successor.
fn transfer(cluster: &Cluster, from: usize, eligible: &[usize]) -> Option<usize> {
    let members = &cluster.members;
    let leader = members[from].running.as_ref().unwrap();
    let eligible = eligible.iter().map(|index| members[*index].node).collect();
    let successor = leader
        .runtime
        .block_on(leader.service.transfer_leadership(eligible))?;
    members.iter().position(|member| member.node == successor)
}

/// Starts three voters. The followers campaign only as the successor in a transfer, so each election has a known winner.
fn cluster_for_transfers() -> Cluster {
    // The time that a successor has to accept a transfer, also on a busy machine.
    let timing = Timing {
        election_min: Duration::from_millis(600),
        election_max: Duration::from_millis(650),
        ..Timing::default()
    };
    let mut cluster = Cluster::start(3, 3, timing);
    cluster.wait("the highest member to lead", |cluster| {
        transfer(cluster, cluster.leader(), &[HIGHEST]);
        cluster.leader() == HIGHEST
    });
    for follower in &mut cluster.members[..HIGHEST] {
        follower.kill();
    }
    for follower in &mut cluster.members[..HIGHEST] {
        follower.start(Timing {
            election_min: Duration::from_secs(3599),
            election_max: Duration::from_secs(3600),
            ..Timing::default()
        });
    }
    cluster.propose(drive(NodeId(1), "drive"));
    cluster.wait("equal states", |cluster| {
        let state = cluster.members[HIGHEST].state();
        cluster.members.iter().all(|member| member.state() == state)
    });
    cluster
}

fn assert_commits_under(cluster: &Cluster, leader: usize) {
    let pool = cluster.pool();
    assert!(cluster.map().pools.contains_key(&pool));
    assert_eq!(cluster.leader(), leader);
}

#[test]
fn leader_resumes_after_a_transfer_to_a_dead_voter() {
    let mut cluster = cluster_for_transfers();
    cluster.members[1].kill();
    assert_eq!(transfer(&cluster, HIGHEST, &[1]), None);
    assert_commits_under(&cluster, HIGHEST);
}

#[test]
fn failed_transfer_is_repeated_with_the_next_voter() {
    let mut cluster = cluster_for_transfers();
    // Of two voters with the same log, the higher one is the first successor.
    cluster.members[1].kill();
    assert_eq!(transfer(&cluster, HIGHEST, &[0, 1]), Some(0));
    assert_commits_under(&cluster, 0);
}

#[test]
fn leader_does_not_outrun_its_successor_on_slow_disks() {
    let cluster = cluster_for_transfers();
    // A successor accepts no transfer while it syncs an entry, and a new leader records events for a while.
    let mut since = (ClusterState::default(), Instant::now());
    cluster.wait("an idle log", |cluster| {
        let state = cluster.members[HIGHEST].state();
        if state != since.0 {
            since = (state, Instant::now());
        }
        since.1.elapsed() > Duration::from_secs(3)
    });
    for member in &cluster.members {
        delay_syncs(&member.directory, Duration::from_millis(800));
    }
    assert_eq!(transfer(&cluster, HIGHEST, &[0]), Some(0));
    assert_commits_under(&cluster, 0);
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
    weft_message::assert_says!(error, "the snapshot is missing");
}
