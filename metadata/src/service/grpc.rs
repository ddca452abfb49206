//! The gRPC service that clients call.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, ForwardToLeader, LinearizableReadError, RaftError};
use openraft::{Instant as _, RaftMetrics, ReadPolicy};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status as GrpcStatus, Streaming};
use weft_health::voters::SYNC_MAX;
use weft_leader::propose;
use weft_message::message;
use weft_proto::grpc::metadata as grpc;
use weft_proto::id::IncarnationId;
use weft_security::unix_now;
use weft_state::events::Observation;
use weft_state::map::node_of;
use weft_state::{ClusterState, Command, Level, Refusal, Reply, Scope};

use super::addresses::Addresses;
use super::driver::Event;
use super::follower::Follower;
use super::monitor::Monitor;
use super::reports::{self, REPORT_BYTES_MAX, ReportStore};
use super::rounds::Rounds;
use super::{RaftGroup, has_stopped, rights};
use crate::access::Origin;
use crate::actor::Caller;
use crate::belonging::is_of_a_stranger;
use crate::client::MetadataClient;
use crate::envelope::{self, Kind};
use crate::log::ENTRIES_BYTES_MAX;
use crate::raft::{Proposal, TypeConfig};
use crate::store::Shared;
use crate::wire::{Proposed, Query, QueryReply, Status};

/// The most attempts to commit a proposal that conflicts with newer state. After the last attempt, the refusal is returned.
const PROPOSALS_MAX: u32 = 5;
/// How long a health query waits for missing reports: a little longer than the interval of reports, and shorter than a
/// client waits for one member.
const REPORT_WAIT: Duration = Duration::from_millis(1200);

/// The service that clients call.
#[derive(Clone, Debug)]
pub struct ClientService {
    pub(super) raft: RaftGroup,
    pub(super) shared: Arc<Shared>,
    pub(super) events: mpsc::UnboundedSender<Event>,
    pub(super) rounds: Rounds,
    pub(super) reports: Arc<ReportStore>,
    pub(super) monitor: Monitor,
    pub(super) guide: Arc<OnceLock<MetadataClient>>,
    pub(super) addresses: Addresses,
    /// The highest level that each incarnation has reported in a session with this member.
    pub(super) reported_levels: Arc<Mutex<BTreeMap<IncarnationId, Level>>>,
}

impl ClientService {
    async fn write_proposed(
        &self,
        caller: &Caller,
        proposed: &Proposed,
    ) -> Result<Result<Reply, GrpcStatus>, Redirected> {
        if self.shared.level() < Level::FLOOR {
            self.ensure_leader().await?;
            let level = self.shared.level();
            if level < Level::FLOOR {
                let reason = format!("the cluster is at level {level}, and has not been raised yet");
                return Ok(Err(GrpcStatus::unavailable(reason)));
            }
        }
        match proposed {
            Proposed::Command(command) => self.write_checked(caller, Command::clone(command)).await,
            Proposed::RaiseLevel => self.raise_level(caller).await,
            Proposed::Bands(request) => {
                // Try without confirming the leadership first. A committed grant is valid whether or not this member led
                // when it chose the drives. A refusal is valid only from the leader.
                if let Ok(command) = self.shared.read(|state| propose::propose_bands(state, request))
                    && let granted @ Ok(Reply::Bands(_)) = self.write(command).await?
                {
                    return Ok(granted);
                }
                self.write_placed(|state| propose::propose_bands(state, request))
                    .await
            }
            Proposed::Replacement(request) => {
                self.write_placed(|state| propose::propose_replacement(state, request))
                    .await
            }
        }
    }

    /// Commits a client's command, unless some member might be unable to decode the command.
    async fn write_checked(
        &self,
        caller: &Caller,
        mut command: Command,
    ) -> Result<Result<Reply, GrpcStatus>, Redirected> {
        if command.raises_level() {
            return Ok(Ok(Reply::Refused(Refusal::Invalid {
                field: "command".to_owned(),
                reason: message!("only the leader proposes a level; run `weft upgrade finish`"),
            })));
        }
        if matches!(command, Command::Record(_)) {
            return Ok(Ok(Reply::Refused(Refusal::Invalid {
                field: "command".to_owned(),
                reason: "only the leader stamps a command for the history; send it without a stamp".into(),
            })));
        }
        let check_running = || self.shared.read(|state| state.map.check_not_shut_down(&command));
        if check_running().is_err() {
            // This member may lag behind the end of the shutdown.
            self.ensure_leader().await?;
            if let Err(refusal) = check_running() {
                return Ok(Ok(Reply::Refused(refusal)));
            }
        }
        let stamp = caller.stamp(unix_now(), &command);
        command.set_request_time(stamp.time);
        let level = self.shared.level();
        if command.level() <= level {
            return self.write(command.stamped(level, stamp)).await;
        }
        // This member may not have applied a raise of the cluster level yet, so check again as the confirmed leader.
        self.write_placed(|state| {
            state.map.require_level(command.level())?;
            Ok(command.clone().stamped(state.map.level, stamp.clone()))
        })
        .await
    }

    /// Raises the cluster level, and then records the caller in the history. The order matters, because the history may
    /// exist only from the new level on.
    async fn raise_level(&self, caller: &Caller) -> Result<Result<Reply, GrpcStatus>, Redirected> {
        let reply = self.write_placed(|state| self.propose_level(state)).await?;
        if matches!(reply, Ok(Reply::Applied)) {
            let nothing = Command::Batch(Vec::new());
            let mut stamp = caller.stamp(unix_now(), &nothing);
            stamp.observations.push(Observation::Level);
            // If this fails, the next leader records the level without an actor.
            let _ = self.write(nothing.stamped(self.shared.level(), stamp)).await;
        }
        Ok(reply)
    }

    fn propose_level(&self, state: &ClusterState) -> Result<Command, Refusal> {
        if state.map.level >= Level::MAX {
            // The level is already the highest. An empty batch succeeds without a change, whichever nodes are down.
            return Ok(Command::Batch(Vec::new()));
        }
        let reported = self
            .reported_levels
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        state.map.propose_level(Level::MAX, &reported)
    }

    /// Records the highest level that the incarnation of a new session supports, and forgets the levels of dead incarnations.
    fn note_level(&self, incarnation: IncarnationId, max_level: Level) {
        self.shared.read(|state| {
            let mut reported = self
                .reported_levels
                .lock()
                .unwrap_or_else(PoisonError::into_inner);
            // An incarnation that this member has not applied yet is not dead.
            reported.retain(|known, _| known.0 >= state.next.incarnation || state.map.is_live(*known));
            reported.insert(incarnation, max_level);
        });
    }

    /// Commits and applies one command.
    pub(super) async fn write(&self, command: Command) -> Result<Result<Reply, GrpcStatus>, Redirected> {
        self.check_responsive()?;
        match self.raft.client_write(Proposal(command)).await {
            Ok(response) => Ok(Ok(response.data)),
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => Err(forward.into()),
            // The entry may have been committed anyway. The client repeats the command.
            Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(forward))) => Err(forward.into()),
            Err(error) => Ok(Err(GrpcStatus::unavailable(error.to_string()))),
        }
    }

    /// Builds a command from the current state with `place`, and commits the command. Retries if the state has changed in
    /// between, so that the command conflicts.
    async fn write_placed(
        &self,
        place: impl Fn(&ClusterState) -> Result<Command, Refusal>,
    ) -> Result<Result<Reply, GrpcStatus>, Redirected> {
        let mut attempts = 0;
        loop {
            attempts += 1;
            // Only the leader's state is current. A follower could refuse the command because its state is old.
            self.ensure_leader().await?;
            let command = match self.shared.read(&place) {
                Ok(command) => command,
                Err(refusal) => return Ok(Ok(Reply::Refused(refusal))),
            };
            let reply = self.write(command).await?;
            match reply {
                Ok(Reply::Refused(Refusal::ProposalConflict { .. })) if attempts < PROPOSALS_MAX => {}
                reply => return Ok(reply),
            }
        }
    }

    /// Redirects callers while openraft is blocked on a hung disk. openraft would not reply, and this member may no longer lead.
    fn check_responsive(&self) -> Result<(), Redirected> {
        if self.monitor.log.blocked_for() >= SYNC_MAX {
            return Err(Redirected::default());
        }
        Ok(())
    }

    pub(super) async fn ensure_leader(&self) -> Result<(), Redirected> {
        self.check_responsive()?;
        match self.raft.ensure_linearizable(ReadPolicy::ReadIndex).await {
            Ok(_) => Ok(()),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => Err(forward.into()),
            Err(_) => Err(Redirected::default()),
        }
    }

    pub(super) fn redirect(&self, redirected: Redirected, hearsay: Option<String>) -> grpc::Redirect {
        grpc::Redirect {
            leader_address: self
                .address_of(redirected.node)
                .or(redirected.fallback)
                .or(hearsay)
                .unwrap_or_default(),
            voter_addresses: match self.voter_addresses() {
                // This node is not in the Raft group, but its agent has a session.
                none if none.is_empty() => self
                    .guide
                    .get()
                    .into_iter()
                    .flat_map(MetadataClient::voters)
                    .collect(),
                voters => voters,
            },
        }
    }

    /// Returns the control addresses of the voters. During a membership change, includes both the old and the new voters.
    fn voter_addresses(&self) -> Vec<String> {
        let stored = Arc::clone(&self.raft.server_metrics().borrow_watched().membership_config);
        let voters = stored.membership().voter_ids();
        voters.filter_map(|voter| self.address_of(Some(voter))).collect()
    }

    /// Returns the leader that this node's agent presumes, but only to a caller that has not seen a map yet.
    ///
    /// Agents get no such hint: they know every node, and would keep sending each other to a dead leader.
    pub(super) fn hearsay<T>(&self, request: &Request<T>) -> Option<String> {
        self.guide.get().filter(|_| is_of_a_stranger(request))?.leader()
    }

    fn address_of(&self, member: Option<u64>) -> Option<String> {
        let node = node_of(member?);
        self.shared.read(|state| self.addresses.of(&state.map, node))
    }

    /// Returns a redirect to the leader, or `None` while this member leads and is responsive.
    fn elsewhere(&self) -> Option<grpc::Redirect> {
        if let Err(redirected) = self.check_responsive() {
            return Some(self.redirect(redirected, None));
        }
        let redirected = {
            // Borrow the metrics instead of cloning them, because this runs for every heartbeat.
            let metrics = self.raft.server_metrics();
            let metrics = metrics.borrow_watched();
            let leads = metrics.current_leader == Some(metrics.id);
            let leader = metrics.current_leader.filter(|_| !leads);
            if leads && !has_stopped(&self.raft) {
                return None;
            }
            Redirected {
                node: leader,
                fallback: leader.and_then(|leader| {
                    let node = metrics.membership_config.membership().get_node(&leader)?;
                    Some(node.addr.clone())
                }),
            }
        };
        Some(self.redirect(redirected, None))
    }

    /// Whether a majority has acknowledged this leader within its lease, so that no other member can lead yet.
    async fn holds_lease(&self) -> bool {
        let lease = Duration::from_millis(self.raft.config().election_timeout_max);
        let holds = {
            // Check the borrowed metrics first. Ask openraft only if an acknowledgement is late, because openraft then waits
            // for the next acknowledgement.
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            metrics.last_quorum_acked.is_some_and(|at| at.elapsed() < lease)
        };
        holds
            || tokio::time::timeout(lease, self.raft.ensure_linearizable(ReadPolicy::LeaseRead))
                .await
                .is_ok_and(|read| read.is_ok())
    }

    /// Waits up to `REPORT_WAIT` for missing reports, so that the health does not warn only because the leader or an agent
    /// is new.
    async fn wait_for_reports(&self) {
        let until = tokio::time::Instant::now() + REPORT_WAIT;
        let is_complete = || self.shared.read(|state| self.reports.is_complete(&state.map));
        while self.elsewhere().is_none() && !is_complete() && tokio::time::Instant::now() < until {
            tokio::time::sleep(REPORT_WAIT / 24).await;
        }
    }

    /// Checks that `origin` may make a proposal. Only the leader's current state counts: a follower could miss a new
    /// owner, or not know a volume at all.
    async fn authorise(
        &self,
        origin: &Origin,
        proposed: &Proposed,
    ) -> Result<Result<(), GrpcStatus>, Redirected> {
        let check = || {
            self.shared
                .read(|state| rights::check_proposal(state, &origin.access, proposed))
        };
        // An agent's command that passes the check must not wait for a round of heartbeats. `apply` checks the command
        // against epochs.
        if origin.access.role().is_some() || check().is_err() {
            self.ensure_leader().await?;
        }
        Ok(check().map_err(|denial| origin.refuse(&denial)))
    }

    fn require_incarnation(&self, origin: &Origin, incarnation: IncarnationId) -> Result<(), GrpcStatus> {
        self.shared.read(|state| {
            let is_own = |node| state.map.is_incarnation_of(node, incarnation);
            origin.require(
                |peer| peer.node().is_some_and(is_own),
                "speak for another node's incarnation",
            )
        })
    }

    fn status(&self, state: &ClusterState) -> Status {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        // A node that has lost its data directory has a new member ID. Its former member must not be reported as that node.
        let node = |member| {
            let node = node_of(member);
            let known = state.map.nodes.get(&node);
            known.is_none_or(|known| known.member() == member).then_some(node)
        };
        let impaired = self.monitor.impaired(&state.map).into_iter();
        Status {
            leader: node_of(metrics.id),
            voters: voters(&metrics).into_iter().filter_map(node).collect(),
            learners: membership.non_write_voter_ids().filter_map(node).collect(),
            hosts_active: self.reports.hosts_active(tokio::time::Instant::now()),
            time: Some(unix_now()),
            impaired_members: impaired
                .map(|(node, impairment)| (node, impairment.to_string()))
                .collect(),
            cut_links: self.reports.cut_links(tokio::time::Instant::now()),
            written_per_day: self
                .reports
                .of_drives(tokio::time::Instant::now(), |drives| &drives.written_per_day),
            devices: self
                .reports
                .of_drives(tokio::time::Instant::now(), |drives| &drives.devices),
            ..Status::of(state)
        }
    }
}

/// Returns the voters of which a minority may fail now. A membership change also needs a majority of the old voters, so the
/// new voters do not count until their membership is committed.
pub(super) fn voters(metrics: &RaftMetrics<TypeConfig>) -> Vec<u64> {
    let stored = &metrics.membership_config;
    match stored.membership().get_joint_config().as_slice() {
        [old, _, ..] => old.iter().copied().collect(),
        [voters] if *stored.log_id() <= metrics.last_applied => voters.iter().copied().collect(),
        _ => vec![metrics.id],
    }
}

/// The leader according to openraft, if known: its member ID, and its address in the Raft membership as a fallback.
#[derive(Default)]
pub(super) struct Redirected {
    node: Option<u64>,
    fallback: Option<String>,
}

impl From<ForwardToLeader<TypeConfig>> for Redirected {
    fn from(forward: ForwardToLeader<TypeConfig>) -> Self {
        Self {
            node: forward.leader_id,
            fallback: forward.leader_node.map(|node| node.addr),
        }
    }
}

#[tonic::async_trait]
impl grpc::metadata_server::Metadata for ClientService {
    async fn propose(
        &self,
        request: Request<grpc::ProposeRequest>,
    ) -> Result<Response<grpc::ProposeReply>, GrpcStatus> {
        let hearsay = self.hearsay(&request);
        let (caller, origin) = (Caller::of(&request), Origin::of(&request));
        let proposal = request.into_inner().proposal;
        if proposal.len() > ENTRIES_BYTES_MAX {
            return Err(GrpcStatus::invalid_argument(format!(
                "a command of {} bytes; at most {ENTRIES_BYTES_MAX} go to all members",
                proposal.len()
            )));
        }
        let proposed: Proposed = envelope::open(Kind::PROPOSAL, &proposal)
            .map_err(|error| GrpcStatus::invalid_argument(error.to_string()))?;
        let written = match self.authorise(&origin, &proposed).await {
            Ok(authorised) => {
                authorised?;
                match self
                    .shared
                    .read(|state| rights::admit(state, &origin.access, proposed))
                {
                    Ok(admitted) => self.write_proposed(&caller, &admitted).await,
                    Err(refusal) => Ok(Ok(Reply::Refused(refusal))),
                }
            }
            Err(redirected) => Err(redirected),
        };
        let mut messages = Vec::new();
        let result = match written {
            Ok(reply) => {
                let mut reply = reply?;
                messages = crate::status::encode_all(reply.messages_mut());
                grpc::propose_reply::Result::Reply(envelope::seal(Kind::PROPOSAL, &reply))
            }
            Err(redirected) => grpc::propose_reply::Result::Redirect(self.redirect(redirected, hearsay)),
        };
        Ok(Response::new(grpc::ProposeReply {
            result: Some(result),
            messages,
        }))
    }

    async fn query(
        &self,
        request: Request<grpc::QueryRequest>,
    ) -> Result<Response<grpc::QueryReply>, GrpcStatus> {
        let (hearsay, origin) = (self.hearsay(&request), Origin::of(&request));
        let request = request.into_inner();
        let query: Query = envelope::open(Kind::QUERY, &request.query)
            .map_err(|error| GrpcStatus::invalid_argument(error.to_string()))?;
        let scope = (!request.scope.is_empty()).then(|| envelope::open::<Scope>(Kind::QUERY, &request.scope));
        let scope = scope
            .transpose()
            .map_err(|error| GrpcStatus::invalid_argument(error.to_string()))?;
        if query == Query::Health {
            tokio::join!(self.wait_for_reports(), self.monitor.probe_voters(SYNC_MAX));
        } else if request.probes_voters {
            self.monitor.probe_voters(Duration::ZERO).await;
        }
        let result = match self.ensure_leader().await {
            Ok(()) => {
                let checked = self
                    .shared
                    .read(|state| rights::check_query(state, &origin.access, query));
                let checked = checked.and_then(|()| rights::check_scope(&origin.access, scope.as_ref()));
                checked.map_err(|denial| origin.refuse(&denial))?;
                let is_visible = |volume: &_| rights::sees(&origin.access, volume);
                let reply = self.shared.read(|state| match (query, &scope) {
                    (Query::Map, Some(scope)) => QueryReply::Map(Box::new(state.excerpt(scope, is_visible))),
                    (Query::Status, Some(_)) => {
                        let visible = state.map.volumes.values().filter(|volume| is_visible(volume));
                        QueryReply::Status(Box::new(Status {
                            volumes: Some(crate::VolumeCounts::of(visible)),
                            ..self.status(state)
                        }))
                    }
                    (Query::Map, None) if request.without_volumes => {
                        QueryReply::Map(Box::new(state.map.without_volumes()))
                    }
                    (Query::Health, Some(scope)) => {
                        QueryReply::Health(Box::new(self.monitor.assess_scope(state, scope)))
                    }
                    (query, _) => {
                        query.evaluate(state, || self.status(state), || self.monitor.assess_state(state))
                    }
                });
                let reply = self
                    .shared
                    .read(|state| rights::redact(state, &origin.access, query, reply));
                grpc::query_reply::Result::Reply(envelope::seal(Kind::QUERY, &reply))
            }
            Err(redirected) => grpc::query_reply::Result::Redirect(self.redirect(redirected, hearsay)),
        };
        Ok(Response::new(grpc::QueryReply { result: Some(result) }))
    }

    async fn report(
        &self,
        request: Request<grpc::ReportRequest>,
    ) -> Result<Response<grpc::ReportReply>, GrpcStatus> {
        let origin = Origin::of(&request);
        let report = request.into_inner().report;
        if report.len() > REPORT_BYTES_MAX {
            return Err(GrpcStatus::invalid_argument(format!(
                "a report of {} bytes; the leader accepts at most {REPORT_BYTES_MAX}",
                report.len()
            )));
        }
        let redirect = self.elsewhere();
        if redirect.is_none() {
            let update =
                reports::open(&report).map_err(|error| GrpcStatus::invalid_argument(error.to_string()))?;
            self.require_incarnation(&origin, update.report.incarnation)?;
            let map = Arc::clone(&self.shared.watch_map().borrow());
            if !self
                .reports
                .insert(tokio::time::Instant::now(), &map, update, report.len())
            {
                return Err(GrpcStatus::not_found("the leader needs a complete report"));
            }
        }
        let cluster_time = self.reports.agreed_time().filter(|_| redirect.is_none());
        Ok(Response::new(grpc::ReportReply {
            redirect,
            cluster_time,
        }))
    }

    type WatchStream = ReceiverStream<Result<grpc::WatchReply, GrpcStatus>>;

    async fn watch(
        &self,
        request: Request<grpc::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, GrpcStatus> {
        let role = Origin::of(&request).access.role().cloned();
        let mut follower = Follower::new(&request.into_inner(), role);
        let (sender, receiver) = mpsc::channel(2);
        let service = self.clone();
        tokio::spawn(async move {
            let mut maps = service.shared.watch_map();
            let mut leadership = service.raft.server_metrics();
            loop {
                if let Some(elsewhere) = service.elsewhere() {
                    let result = grpc::watch_reply::Result::Redirect(elsewhere);
                    let _ = sender.send(Ok(grpc::WatchReply { result: Some(result) })).await;
                    return;
                }
                maps.mark_unchanged();
                if let Some(result) = follower.next(&service.shared).await {
                    let sent = sender.send(Ok(grpc::WatchReply { result: Some(result) })).await;
                    if sent.is_err() {
                        return;
                    }
                    continue;
                }
                tokio::select! {
                    changed = maps.changed() => if changed.is_err() { return },
                    changed = leadership.changed() => if changed.is_err() { return },
                    () = follower.version_is_due() => {}
                    () = sender.closed() => return,
                }
            }
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    type SessionStream = Pin<Box<dyn Stream<Item = Result<grpc::HeartbeatReply, GrpcStatus>> + Send>>;

    async fn session(
        &self,
        request: Request<Streaming<grpc::Heartbeat>>,
    ) -> Result<Response<Self::SessionStream>, GrpcStatus> {
        let session = Session {
            service: self.clone(),
            origin: Origin::of(&request),
            beats: request.into_inner(),
            incarnation: None,
            voters: Vec::new(),
            ended: false,
        };
        let replies = futures_util::stream::unfold(session, |mut session| async move {
            Some((session.next().await?, session))
        });
        Ok(Response::new(replies.boxed()))
    }
}

/// One agent's session. The session is dropped when its connection breaks, and then reports the break to the leader's driver.
struct Session {
    service: ClientService,
    origin: Origin,
    beats: Streaming<grpc::Heartbeat>,
    incarnation: Option<IncarnationId>,
    /// The voters' addresses that were last sent to the agent.
    voters: Vec<String>,
    ended: bool,
}

impl Session {
    async fn next(&mut self) -> Option<Result<grpc::HeartbeatReply, GrpcStatus>> {
        if self.ended {
            return None;
        }
        loop {
            let beat = self.beats.message().await.ok()??;
            let incarnation = IncarnationId(beat.incarnation);
            if let Err(denied) = self.service.require_incarnation(&self.origin, incarnation) {
                (self.incarnation, self.ended) = (None, true);
                return Some(Err(denied));
            }
            if self.incarnation.replace(incarnation) != Some(incarnation) {
                self.service.note_level(incarnation, Level(beat.max_level));
            }
            // The heartbeat shows that the agent is alive, whether or not this member acknowledges the heartbeat.
            let _ = self.service.events.send(Event::Heartbeat(incarnation));
            let holds_lease = self.service.holds_lease().await;
            let result = match self.service.elsewhere() {
                Some(elsewhere) => {
                    // A redirect ends the session in order, so `drop` must not report a broken session.
                    self.incarnation = None;
                    self.ended = true;
                    grpc::heartbeat_reply::Result::Redirect(elsewhere)
                }
                // Without the lease, another member may lead. Withhold the acknowledgement, so that the agent searches for
                // that leader before being declared dead there.
                None if !holds_lease => continue,
                None => {
                    let (live, map_version, timeout) = self.service.shared.read(|state| {
                        // An incarnation that this member has not applied yet is not dead.
                        let unknown = incarnation.0 >= state.next.incarnation;
                        (
                            unknown || state.map.is_live(incarnation),
                            state.map.version.0,
                            state.map.policy.node_timeout(),
                        )
                    });
                    let next_round = self.service.rounds.until_next(tokio::time::Instant::now());
                    grpc::heartbeat_reply::Result::Ack(grpc::HeartbeatAck {
                        live,
                        map_version,
                        next_round_us: next_round.as_micros() as u32,
                        node_timeout_seconds: timeout.as_secs() as u32,
                    })
                }
            };
            return Some(Ok(grpc::HeartbeatReply {
                result: Some(result),
                voter_addresses: self.changed_voters(),
            }));
        }
    }

    /// Returns the voters' addresses, or an empty list if the agent already has them or the session has ended.
    fn changed_voters(&mut self) -> Vec<String> {
        let voters = self.service.voter_addresses();
        if self.ended || voters == self.voters {
            return Vec::new();
        }
        self.voters.clone_from(&voters);
        voters
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        if let Some(incarnation) = self.incarnation {
            let _ = self.service.events.send(Event::Broken(incarnation));
        }
    }
}
