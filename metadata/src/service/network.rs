//! Raft's messages between members: openraft's network traits over gRPC, and the other end.
//!
//! A message is an envelope with a type of [`messages`] in CBOR. A member is reached at the control address that the
//! cluster map has for it now, or that it has announced since; the address in the membership only counts until the map
//! has one.

mod guards;

use std::future::Future;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use openraft::BasicNode;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, VoteRequest, VoteResponse,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};
use weft_proto::grpc::metadata as grpc;
use weft_proto::grpc::metadata::RaftMessage;
use weft_proto::grpc::metadata::raft_client::RaftClient as GrpcClient;
use weft_state::Level;
use weft_state::map::node_of;

use super::RaftGroup;
use super::addresses::Addresses;
use super::admission::Gate;
use crate::access::Origin;
use crate::belonging::{For, Own};
use crate::client::{self, MESSAGE_BYTES_MAX};
use crate::envelope::{self, Kind};
use crate::raft::TypeConfig;
use crate::raft::messages::{
    self, AppendReply, AppendRequest, SnapshotHead, SnapshotReply, TransferReply, TransferRequest, VoteReply,
};
use crate::raft::pacing::SharedPacing;
use crate::raft::types::{LogId, Snapshot, Vote};

/// A snapshot travels in pieces of this size.
const PIECE_BYTES: usize = 1 << 20;
/// How long a vote request may take. A voter replies only after it has synced its vote. Guessed: several slow syncs in
/// a row.
const VOTE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long entries may take to be on a member's disk. A new leader's first entry waits for two syncs.
const APPEND_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the reply to a heartbeat is waited for: as long as it can renew the leader's lease with the default timing.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(250);
/// A connection without a reply for this long is replaced. Not after one late heartbeat: a member that is short of CPU
/// would spend it on new connections, and none of them would deliver a heartbeat in time.
const RECONNECT_AFTER: Duration = Duration::from_secs(1);
/// AppendEntries of one stream that a member works on at once, so that a heartbeat whose reply waits for a sync does
/// not hold up the next ones.
const PIPELINE_DEPTH: usize = 16;
/// Between attempts to reach a member that does not respond. Short: a restarted member should not wait for it.
const BACKOFF: Duration = Duration::from_millis(100);
/// The same after some seconds. For one that needs a snapshot the leader reads that whole before each attempt.
const LONG_BACKOFF: Duration = Duration::from_secs(1);

/// Another member, asked for this one's cluster.
type RaftClient = GrpcClient<InterceptedService<Channel, For>>;
type TransferLeaderResponse = openraft::raft::TransferLeaderResponse<TypeConfig>;

/// Makes connections to members.
#[derive(Clone, Debug)]
pub(super) struct Network {
    pub(super) own: Own,
    pub(super) pacing: SharedPacing,
    pub(super) gate: Gate,
    pub(super) addresses: Addresses,
    pub(super) identity: weft_security::Identity,
}

impl Network {
    /// Checks that this member may send or grant a pre-vote for a candidate whose log ends at `last`.
    fn check_pre_vote(&self, last: Option<LogId>) -> Result<(), Status> {
        self.gate.check_candidate(last)?;
        match self.pacing.lock().allows_election(Instant::now()) {
            true => Ok(()),
            false => Err(Status::unavailable(
                "this member is not ready for another election",
            )),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, node: &BasicNode) -> Peer {
        Peer {
            target,
            fallback: node.addr.clone(),
            network: self.clone(),
            acknowledged: None,
            connected: None,
            keeps_stream: false,
            appends: None,
            waiting_since: None,
        }
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &BasicNode) -> Peer {
        Peer {
            keeps_stream: true,
            ..self.new_client(target, node).await
        }
    }
}

/// One member as this one reaches it.
#[derive(Debug)]
pub(super) struct Peer {
    target: u64,
    /// The address in the membership.
    fallback: String,
    network: Network,
    /// The last entry that the member has acknowledged through this value.
    acknowledged: Option<LogId>,
    connected: Option<(String, Channel)>,
    /// Whether this is for heartbeats: the stream of AppendEntries stays open between two calls. Where they are rare it
    /// costs more than it saves: its connection is tested while it is silent.
    keeps_stream: bool,
    /// Over `connected`, between two calls.
    appends: Option<Appends>,
    /// Since when a request on `connected` has been waiting, without a reply to any.
    waiting_since: Option<Instant>,
}

/// AppendEntries and their replies, in order, on one stream: most of what an idle leader does is to send heartbeats, and
/// a call for each would have a stream of its own, with headers both ways.
#[derive(Debug)]
struct Appends {
    requests: mpsc::Sender<RaftMessage>,
    replies: Streaming<RaftMessage>,
    /// Requests that were sent and have no reply yet.
    pending: usize,
}

impl Appends {
    /// Opens a stream. The first request goes with it, which saves a round trip.
    async fn open(mut client: RaftClient, first: RaftMessage) -> Result<Self, Status> {
        let (requests, sent) = mpsc::channel(PIPELINE_DEPTH);
        let outbound = tokio_stream::once(first).chain(ReceiverStream::new(sent));
        let replies = client.append_entries(outbound).await?;
        Ok(Self {
            requests,
            replies: replies.into_inner(),
            pending: 1,
        })
    }

    fn send(&mut self, request: RaftMessage) -> Result<(), Status> {
        self.requests.try_send(request).map_err(|_| stream_ended())?;
        self.pending += 1;
        Ok(())
    }

    /// Waits for the reply to the last request, and skips those to earlier ones. Cancel safe.
    async fn last_reply(&mut self) -> Result<RaftMessage, Status> {
        loop {
            let reply = self.replies.message().await?.ok_or_else(stream_ended)?;
            self.pending -= 1;
            if self.pending == 0 {
                return Ok(reply);
            }
        }
    }
}

fn stream_ended() -> Status {
    Status::unavailable("the stream of AppendEntries has ended")
}

impl Peer {
    fn client(&mut self) -> Result<RaftClient, Unreachable<TypeConfig>> {
        let Network {
            own, gate, addresses, ..
        } = &self.network;
        gate.check().map_err(|status| Unreachable::new(&status))?;
        let address = own
            .shared
            .read(|state| addresses.of(&state.map, node_of(self.target)))
            .unwrap_or_else(|| self.fallback.clone());
        let channel = match &self.connected {
            Some((known, channel)) if *known == address => channel.clone(),
            _ => {
                (self.appends, self.waiting_since) = (None, None);
                let channel = client::connect(&address, &self.network.identity)
                    .ok_or_else(|| Unreachable::new(&Status::invalid_argument("not an address")))?;
                self.connected = Some((address, channel.clone()));
                channel
            }
        };
        let channel = InterceptedService::new(channel, For(own.id()));
        Ok(RaftClient::new(channel)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    fn request<T: Serialize>(&self, message: &T) -> RaftMessage {
        RaftMessage {
            member: self.target,
            ..sealed(self.network.own.shared.level(), message)
        }
    }

    /// Sends one message, and returns what the peer's openraft replied.
    async fn call<Req, Resp, F>(
        &mut self,
        message: &Req,
        call: impl FnOnce(RaftClient, RaftMessage) -> F,
    ) -> Result<Resp, RPCError<TypeConfig>>
    where
        Req: Serialize,
        Resp: DeserializeOwned,
        F: Future<Output = Result<Response<RaftMessage>, Status>>,
    {
        let client = self.client()?;
        let reply = call(client, self.request(message));
        let reply = async { Ok(reply.await?.into_inner()) };
        self.within(VOTE_TIMEOUT, reply).await
    }

    /// Waits for the reply of the peer's openraft, and forgets a connection that has failed or stays silent.
    async fn within<Resp: DeserializeOwned>(
        &mut self,
        timeout: Duration,
        reply: impl Future<Output = Result<RaftMessage, Status>>,
    ) -> Result<Resp, RPCError<TypeConfig>> {
        let waiting_since = *self.waiting_since.get_or_insert_with(Instant::now);
        match tokio::time::timeout(timeout, reply).await {
            Ok(Ok(reply)) => {
                self.waiting_since = None;
                envelope::open(Kind::RAFT, &reply.body).map_err(|error| NetworkError::new(&error).into())
            }
            Ok(Err(status)) => {
                self.connected = None;
                Err(Unreachable::new(&status).into())
            }
            Err(elapsed) => {
                self.connected
                    .take_if(|_| waiting_since.elapsed() >= RECONNECT_AFTER);
                Err(NetworkError::new(&elapsed).into())
            }
        }
    }
}

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = Bytes;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let client = self.client()?;
        let previous = rpc.prev_log_id;
        let last = rpc.last_log_id();
        let request = RaftMessage {
            // openraft's heartbeats name the last entry that the member has acknowledged.
            previous_is_acknowledged: self.keeps_stream || previous <= self.acknowledged,
            ..self.request(&AppendRequest::from(rpc))
        };
        let mut appends = self.appends.take();
        // With this request.
        let pending = appends.as_ref().map_or(0, |kept| kept.pending) + 1;
        let reply = async {
            if let Some(kept) = &mut appends
                && kept.send(request.clone()).is_ok()
                && let Ok(reply) = kept.last_reply().await
            {
                return Ok(reply);
            }
            // What was kept may have ended long ago, with the peer's process. Entries may be sent twice.
            appends = None;
            let opened = Appends::open(client, request).await?;
            appends.insert(opened).last_reply().await
        };
        let timeout = match self.keeps_stream {
            true => option.soft_ttl().max(HEARTBEAT_TIMEOUT),
            // Given up, they would only be sent again, with those that have come since.
            false => option.soft_ttl().max(APPEND_TIMEOUT),
        };
        let reply = self.within::<AppendReply>(timeout, reply).await;
        // A late reply shows that the connection works, too.
        if appends.as_ref().is_some_and(|kept| kept.pending < pending) {
            self.waiting_since = None;
        }
        if let Ok(AppendReply::Success) = reply {
            self.acknowledged = self.acknowledged.max(last);
        }
        self.appends = appends.filter(|_| self.keeps_stream);
        let result = reply?.into_result(previous, last);
        result.map_err(|error| NetworkError::new(&error).into())
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let request = messages::VoteRequest::from(rpc);
        let reply: VoteReply = self
            .call(&request, |mut client, message| async move {
                client.vote(message).await
            })
            .await?;
        Ok(reply.into())
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let checked = self.network.check_pre_vote(rpc.last_log_id);
        checked.map_err(|status| Unreachable::new(&status))?;
        if self.network.pacing.lock().awaits_successor(Instant::now()) {
            return Err(Unreachable::new(&Status::unavailable("the successor is campaigning")).into());
        }
        let request = messages::VoteRequest::from(rpc);
        let reply: VoteReply = self
            .call(&request, |mut client, message| async move {
                client.pre_vote(message).await
            })
            .await?;
        Ok(reply.into())
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse, RPCError<TypeConfig>> {
        let vote = *req.from_leader();
        let is_successor = *req.to_node_id() == self.target;
        let request = TransferRequest::from(req);
        let reply: TransferReply = self
            .call(&request, |mut client, message| async move {
                client.transfer_leader(message).await
            })
            .await?;
        if is_successor && reply.is_ok() {
            self.network.pacing.lock().transfer_accepted(vote, Instant::now());
        }
        Ok(reply.map_err(Into::into))
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let mut client = self.client()?;
        let head = self.request(&SnapshotHead::new(vote, &snapshot.meta));
        let data = snapshot.snapshot;
        let pieces = (0..data.len().div_ceil(PIECE_BYTES)).map(move |index| {
            let end = data.len().min((index + 1) * PIECE_BYTES);
            RaftMessage {
                body: data[index * PIECE_BYTES..end].to_vec(),
                ..RaftMessage::default()
            }
        });
        let messages = tokio_stream::iter(std::iter::once(head).chain(pieces));
        tokio::select! {
            closed = cancel => Err(closed.into()),
            response = client.install_snapshot(messages) => match response {
                Ok(response) => envelope::open::<SnapshotReply>(Kind::RAFT, &response.into_inner().body)
                    .map(Into::into)
                    .map_err(|error| NetworkError::new(&error).into()),
                Err(status) => Err(Unreachable::new(&status).into()),
            }
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        let soon = std::iter::repeat_n(BACKOFF, 50);
        Some(Backoff::new(soon.chain(std::iter::repeat(LONG_BACKOFF))))
    }
}

/// The gRPC service that other members call.
#[derive(Clone, Debug)]
pub struct RaftService {
    pub(super) raft: RaftGroup,
    pub(super) network: Network,
}

impl RaftService {
    async fn append(&self, origin: &Origin, message: RaftMessage) -> Result<RaftMessage, Status> {
        let request: AppendRequest = self.read(&message)?;
        let request = AppendEntriesRequest::try_from(request).map_err(invalid)?;
        origin.require_member(request.vote.leader_id.node_id)?;
        guards::check_append(&request)?;
        let Network { pacing, gate, .. } = &self.network;
        pacing.lock().received_append(request.vote, Instant::now());
        let acknowledged = request.prev_log_id.filter(|_| message.previous_is_acknowledged);
        let reply = self.raft.append_entries(request).await.map(AppendReply::from);
        // A conflict means that the sender is still this member's leader, so no other one has truncated the entry.
        if let Ok(AppendReply::Conflict) = reply
            && let Some(lost) = acknowledged
        {
            gate.outdate(format!(
                "the leader has this member's acknowledgement of entry {}, which its log lacks",
                lost.index
            ));
            gate.check()?;
        }
        self.reply(reply)
    }

    fn reply<T: Serialize, E: std::fmt::Display>(&self, result: Result<T, E>) -> Result<RaftMessage, Status> {
        match result {
            Ok(value) => Ok(sealed(self.network.own.shared.level(), &value)),
            Err(error) => Err(Status::internal(error.to_string())),
        }
    }

    /// Reads a request that is for this member, and not for one whose files were lost: this one has promised nothing of
    /// what that one had.
    fn read<T: DeserializeOwned>(&self, request: &RaftMessage) -> Result<T, Status> {
        if request.member == *self.raft.node_id() {
            self.network.gate.check()?;
            read(request)
        } else {
            Err(Status::not_found(
                "another member of the metadata service is here now",
            ))
        }
    }
}

fn sealed<T: Serialize>(level: Level, message: &T) -> RaftMessage {
    RaftMessage {
        body: envelope::seal_at(level, Kind::RAFT, message),
        ..RaftMessage::default()
    }
}

fn read<T: DeserializeOwned>(message: &RaftMessage) -> Result<T, Status> {
    envelope::open(Kind::RAFT, &message.body).map_err(invalid)
}

fn invalid(error: impl std::fmt::Display) -> Status {
    Status::invalid_argument(error.to_string())
}

#[tonic::async_trait]
impl grpc::raft_server::Raft for RaftService {
    type AppendEntriesStream = BoxStream<'static, Result<RaftMessage, Status>>;

    async fn append_entries(
        &self,
        requests: Request<Streaming<RaftMessage>>,
    ) -> Result<Response<Self::AppendEntriesStream>, Status> {
        let (service, origin) = (self.clone(), std::sync::Arc::new(Origin::of(&requests)));
        let replies = requests.into_inner().map(move |request| {
            let (service, origin) = (service.clone(), origin.clone());
            async move { service.append(&origin, request?).await }
        });
        Ok(Response::new(replies.buffered(PIPELINE_DEPTH).boxed()))
    }

    async fn vote(&self, message: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let request = VoteRequest::from(self.read::<messages::VoteRequest>(message.get_ref())?);
        Origin::of(&message).require_member(request.vote.leader_id.node_id)?;
        self.network.gate.check_candidate(request.last_log_id)?;
        let reply = self.raft.vote(request).await;
        self.reply(reply.map(VoteReply::from)).map(Response::new)
    }

    async fn pre_vote(&self, message: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let request = VoteRequest::from(self.read::<messages::VoteRequest>(message.get_ref())?);
        Origin::of(&message).require_member(request.vote.leader_id.node_id)?;
        self.network.check_pre_vote(request.last_log_id)?;
        let reply = self.raft.pre_vote(request).await.map(guards::pre_vote_reply);
        self.reply(reply.map(VoteReply::from)).map(Response::new)
    }

    async fn transfer_leader(&self, message: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let request = TransferLeaderRequest::from(self.read::<TransferRequest>(message.get_ref())?);
        Origin::of(&message).require_member(request.from_leader().leader_id.node_id)?;
        let reply = self.raft.handle_transfer_leader(request).await;
        self.reply::<TransferReply, _>(reply.map(|reply| reply.map_err(Into::into)))
            .map(Response::new)
    }

    async fn install_snapshot(
        &self,
        messages: Request<Streaming<RaftMessage>>,
    ) -> Result<Response<RaftMessage>, Status> {
        let origin = Origin::of(&messages);
        let mut messages = messages.into_inner();
        let head = messages
            .next()
            .await
            .ok_or_else(|| Status::invalid_argument("an empty snapshot"))??;
        let head: SnapshotHead = self.read(&head)?;
        let vote = head.vote();
        origin.require_member(vote.leader_id.node_id)?;
        let meta = head.into_meta().map_err(invalid)?;
        guards::check_snapshot(vote, &meta)?;
        let mut data = Vec::new();
        while let Some(piece) = messages.next().await {
            data.extend_from_slice(&piece?.body);
            envelope::check_size(&data).map_err(|error| Status::resource_exhausted(error.to_string()))?;
        }
        let snapshot = Snapshot {
            meta,
            snapshot: Bytes::from(data),
        };
        let reply = self.raft.install_full_snapshot(vote, snapshot).await;
        self.reply(reply.map(SnapshotReply::from)).map(Response::new)
    }
}

#[cfg(test)]
mod tests;
