//! The way to the metadata service, for agents and the command line alike.
//!
//! A [`MetadataClient`] finds the leader by itself: it asks any member it knows, follows redirects, and learns the
//! members' addresses from every map it sees. A request is repeated with the same content until it is answered or its
//! deadline has passed; commands are made to be repeated ([`weft_state::command`]).
//!
//! [`MetadataClient::watch`] and [`MetadataClient::session`] keep running in the background for as long as what they
//! return lives, through every change of leader.
//!
//! Connections and background work belong to the runtime on which the client was made (an agent's control runtime);
//! requests may come from any other, a data core's included.

mod map_watch;
mod peers;
mod report;
mod security;
mod seeds;
mod session;

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::Code;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};
use weft_proto::band::{Band, EpochGrant, Replacement};
use weft_proto::grpc::metadata as grpc;
use weft_proto::grpc::metadata::metadata_client::MetadataClient as GrpcClient;
use weft_proto::id::{ClusterId, IncarnationId, VolumeId};
use weft_security::{Denial, Identity};
use weft_state::command::ReplacementRequest;
use weft_state::events::Event;
use weft_state::healing::QuarantinedChunk;
use weft_state::health::ClusterHealth;
use weft_state::propose::BandRequest;
use weft_state::{BandPage, ClusterMap, Command, Feature, Level, Refusal, Reply};

use self::peers::Peers;
use crate::access::denial_reason;
use crate::actor::Claim;
use crate::belonging::{self, For};
use crate::envelope::{self, EnvelopeError, Kind};
use crate::wire::{Answer, Proposed, Query, Status};

/// Messages of the map and of proposals. Guessed: maps are some hundred KiB.
pub(crate) const MESSAGE_BYTES_MAX: usize = 64 << 20;
/// Bands in one answer, some 200 to 600 bytes each: it has to arrive within an [`ATTEMPT`].
const BANDS_PER_ANSWER: u32 = 8192;
/// Until a request counts as unanswered, where nothing else is said.
const DEADLINE: Duration = Duration::from_secs(10);
/// Until one member counts as not answering, and the next is asked.
const ATTEMPT: Duration = Duration::from_secs(2);
/// Between attempts while nobody leads.
const PAUSE: Duration = Duration::from_millis(50);
/// A credential has expired once so many members say so, or one says it twice.
const EXPIRY_OPINIONS: usize = 3;
/// Silence after which a connection is tested, and after which it is given up. A leader that vanished without a word
/// must not hold up a watch.
const KEEP_ALIVE: (Duration, Duration) = (Duration::from_millis(500), Duration::from_millis(1000));

/// One member, asked for one cluster.
type Stub = GrpcClient<Route>;
type Route = InterceptedService<Channel, For>;

/// Why a call has failed, as the end of a sentence that begins with who was asked.
#[must_use]
pub fn reason(status: &tonic::Status) -> String {
    let mut causes = std::iter::successors(std::error::Error::source(status), |cause| cause.source());
    match status.code() {
        Code::Unimplemented => "is in no cluster yet".to_owned(),
        // The connection was there, and did not speak gRPC, or not any more.
        Code::Unknown | Code::Internal
            if causes.next().is_some() || status.message().contains("h2 protocol error") =>
        {
            "broke the connection: is that an agent's control address (control_listen, usually port 7420)?"
                .to_owned()
        }
        Code::Unavailable | Code::DeadlineExceeded => {
            let cause = causes.last().map(ToString::to_string);
            format!(
                "does not answer: {}",
                cause.as_deref().unwrap_or(status.message())
            )
        }
        _ => format!("says: {}", status.message()),
    }
}

/// Why there is no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClientError {
    /// The state rejects the command.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// No leader answered before the deadline. The command may have been done, or may still be.
    #[error("metadata service unreachable ({last})")]
    Unavailable {
        /// What the last attempt met.
        last: String,
    },
    /// Whoever is at the addresses that are known belongs to another cluster.
    #[error("no member of this cluster is known ({last})")]
    AnotherCluster {
        /// What the last attempt met.
        last: String,
    },
    /// The cluster is secure, and this client's identity does not allow the call.
    #[error("access denied: {message}")]
    Denied {
        /// The [`Denial::reason`].
        reason: String,
        /// What the member said.
        message: String,
    },
    /// An answer that is none: a member of another version.
    #[error("cannot decode the reply of the metadata service: {0}")]
    Answer(#[from] EnvelopeError),
    /// An answer to something else.
    #[error("unexpected reply from the metadata service")]
    Unexpected,
}

/// A client of the metadata service. Cheap to clone; clones share what they have learnt.
#[derive(Clone, Debug)]
pub struct MetadataClient {
    peers: Arc<Mutex<Peers>>,
    /// Where connections and background work live; `None` for that of whoever asks.
    home: Option<Handle>,
    deadline: Duration,
    /// Until one member counts as not answering.
    attempt: Duration,
    /// Told when another member is known to lead.
    news: Arc<Notify>,
    /// Sent with every proposal.
    claim: Claim,
    identity: Identity,
}

/// What one attempt brought.
enum Attempt<T> {
    Answered(T),
    Redirected(grpc::Redirect),
}

impl MetadataClient {
    /// A client that begins with these control addresses (`host:port`), in this order. Made on a tokio runtime, it
    /// lives there; made outside of one, it lives wherever it is first used. Connects when first used.
    #[must_use]
    pub fn new(addresses: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self {
            peers: Arc::new(Mutex::new(Peers::new(
                addresses.into_iter().map(Into::into).collect(),
            ))),
            home: Handle::try_current().ok(),
            deadline: DEADLINE,
            attempt: ATTEMPT,
            news: Arc::default(),
            claim: Claim::default(),
            identity: Identity::default(),
        }
    }

    /// The same client, which proves and expects what `identity` says. Call it before the first request.
    #[must_use]
    pub fn with_identity(mut self, identity: Identity) -> Self {
        self.identity = identity;
        self
    }

    /// The identity with which it connects.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The same client with another deadline for each request.
    #[must_use]
    pub fn with_deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }

    /// The same client, whose commands the history attributes to `actor`, usually `user@host`. The leader keeps the
    /// first 64 bytes, and does not verify them. A secure cluster records the name of the credential instead.
    #[must_use]
    pub fn with_actor(mut self, actor: &str) -> Self {
        self.claim.actor = Some(actor.to_owned());
        self
    }

    /// The same client for an agent that is stopping: the history gives that as the cause of the moves it requests.
    #[must_use]
    pub fn for_shutdown(mut self) -> Self {
        self.claim.is_shutdown = true;
        self
    }

    /// The same client for this cluster alone. Otherwise it is for the first one that gives it a map.
    #[must_use]
    pub fn for_cluster(self, cluster: ClusterId) -> Self {
        self.lock().cluster = Some(cluster);
        self
    }

    /// Proposes a command; answers once it is committed and applied.
    ///
    /// # Errors
    /// [`ClientError::Refused`] if the state rejects it; [`ClientError::Unavailable`] if the outcome is unknown.
    pub async fn propose(&self, command: Command) -> Result<Reply, ClientError> {
        self.require_level(command.level()).await?;
        self.send(Proposed::Command(Box::new(command))).await
    }

    /// An older leader could not even decode a request of a higher level, and so not say why it fails.
    async fn require_level(&self, needed: Level) -> Result<(), ClientError> {
        if needed > self.lock().level {
            self.map_without_volumes().await?.require_level(needed)?;
        }
        Ok(())
    }

    /// Raises the cluster to the highest level that the leader supports. There is no way back to older releases then.
    ///
    /// # Errors
    /// As [`MetadataClient::propose`]; [`Refusal::NodesNotUpgraded`] among the refusals. A leader of the first release
    /// does not know the request, which ends as [`ClientError::Unavailable`].
    pub async fn raise_level(&self) -> Result<(), ClientError> {
        self.send(Proposed::RaiseLevel).await.map(drop)
    }

    /// Asks for fresh bands, wherever placement puts them. May answer fewer than asked for.
    ///
    /// # Errors
    /// As [`MetadataClient::propose`]; [`Refusal::NoSpace`] and [`Refusal::TooFewDomains`] among the refusals.
    pub async fn grant_bands(&self, request: BandRequest) -> Result<Vec<Band>, ClientError> {
        match self.send(Proposed::Bands(request)).await? {
            Reply::Bands(bands) => Ok(bands),
            _ => Err(ClientError::Unexpected),
        }
    }

    /// Asks for a fresh chunk to rebuild a column into, wherever placement puts it.
    ///
    /// # Errors
    /// As [`MetadataClient::propose`]; [`Refusal::BandConflict`] and [`Refusal::NoSuchBand`] among the refusals.
    pub async fn grant_replacement(&self, request: ReplacementRequest) -> Result<Replacement, ClientError> {
        match self.send(Proposed::Replacement(request)).await? {
            Reply::Replacement(replacement) => Ok(replacement),
            _ => Err(ClientError::Unexpected),
        }
    }

    /// The cluster map as of now.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] without a leader.
    pub async fn map(&self) -> Result<ClusterMap, ClientError> {
        self.read_map(false).await
    }

    /// Like [`Self::map`], for a caller that needs no volume. An older leader sends them all the same.
    ///
    /// # Errors
    /// As [`Self::map`].
    pub async fn map_without_volumes(&self) -> Result<ClusterMap, ClientError> {
        self.read_map(true).await
    }

    async fn read_map(&self, without_volumes: bool) -> Result<ClusterMap, ClientError> {
        match self.query_with(Query::Map, without_volumes).await? {
            Answer::Map(map) => {
                self.learn(&map);
                Ok(*map)
            }
            _ => Err(ClientError::Unexpected),
        }
    }

    /// What the owner of the volume's new epoch needs; `None` unless the volume is recovering.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] without a leader.
    pub async fn epoch_grant(&self, volume: VolumeId) -> Result<Option<EpochGrant>, ClientError> {
        let mut page = BandPage::first(BANDS_PER_ANSWER);
        let mut whole: Option<EpochGrant> = None;
        loop {
            let Answer::EpochGrant(grant) = self.query(Query::EpochGrant(volume, page)).await? else {
                return Err(ClientError::Unexpected);
            };
            let Some(mut grant) = grant else {
                return Ok(None);
            };
            let next = page.next(&grant.bands);
            if let Some(mut before) = whole {
                if before.epoch != grant.epoch {
                    (whole, page) = (None, BandPage::first(BANDS_PER_ANSWER));
                    continue;
                }
                before.bands.append(&mut grant.bands);
                grant.bands = before.bands;
            }
            match next {
                Some(next) => (whole, page) = (Some(grant), next),
                None => return Ok(Some(grant)),
            }
        }
    }

    /// The volume's bands as they are now; `None` if there is no such volume.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] without a leader.
    pub async fn bands(&self, volume: VolumeId) -> Result<Option<Vec<Band>>, ClientError> {
        let mut page = BandPage::first(BANDS_PER_ANSWER);
        let mut whole = Vec::new();
        loop {
            let Answer::Bands(bands) = self.query(Query::Bands(volume, page)).await? else {
                return Err(ClientError::Unexpected);
            };
            let Some(bands) = bands else {
                return Ok(None);
            };
            let next = page.next(&bands);
            whole.extend(bands);
            match next {
                Some(next) => page = next,
                None => return Ok(Some(whole)),
            }
        }
    }

    /// How the Raft group and the space are.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] without a leader.
    pub async fn status(&self) -> Result<Status, ClientError> {
        match self.query(Query::Status).await? {
            Answer::Status(status) => Ok(*status),
            _ => Err(ClientError::Unexpected),
        }
    }

    /// Returns the leader's assessment of the cluster, at every level.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] without a leader; [`Refusal::NeedsLevel`] if the leader's release assesses nothing.
    pub async fn health(&self) -> Result<ClusterHealth, ClientError> {
        // The map finds the leader. A follower of an older release would reject the query instead of redirecting it.
        if !self.lock().level.supports(Feature::HealthQuery) {
            self.map().await?;
        }
        match self.query(Query::Health).await? {
            Answer::Health(health) => Ok(*health),
            _ => Err(ClientError::Unexpected),
        }
    }

    /// Lists the chunks in quarantine that `writer` could release, as of now.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] without a leader; [`Refusal::NeedsLevel`] below level 2.
    pub async fn quarantined(&self, writer: IncarnationId) -> Result<Vec<QuarantinedChunk>, ClientError> {
        self.require_level(Feature::QuarantineRelease.level()).await?;
        match self.query(Query::Quarantined(writer)).await? {
            Answer::Quarantined(chunks) => Ok(chunks),
            _ => Err(ClientError::Unexpected),
        }
    }

    /// Returns up to `limit` events, oldest first: those that follow the sequence number `after`, or else the latest.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] without a leader; [`Refusal::NeedsLevel`] below level 2.
    pub async fn events(&self, after: Option<u64>, limit: u32) -> Result<Vec<Event>, ClientError> {
        self.require_level(Feature::History.level()).await?;
        match self.query(Query::Events { after, limit }).await? {
            Answer::Events(events) => Ok(events),
            _ => Err(ClientError::Unexpected),
        }
    }

    /// Returns the secrets of all hosts and external targets.
    ///
    /// # Errors
    /// [`ClientError`]; a refusal below level 4.
    pub async fn host_secrets(&self) -> Result<weft_state::secrets::Secrets, ClientError> {
        self.require_level(Feature::HostSecrets.level()).await?;
        match self.query(Query::HostSecrets).await? {
            Answer::HostSecrets(secrets) => Ok(secrets),
            _ => Err(ClientError::Unexpected),
        }
    }

    /// Returns the secrets of the adapters that are attached to `volume`, also to an operator of its pool.
    ///
    /// # Errors
    /// [`ClientError`]; a refusal below level 7.
    pub async fn adapter_secrets(
        &self,
        volume: VolumeId,
    ) -> Result<weft_state::secrets::Secrets, ClientError> {
        self.require_level(Feature::HostAccess.level()).await?;
        match self.query(Query::AdapterSecrets(volume)).await? {
            Answer::HostSecrets(secrets) => Ok(secrets),
            _ => Err(ClientError::Unexpected),
        }
    }

    /// Keeps a session of `incarnation` with the leader, by heartbeats. The receiver turns `false` when the incarnation
    /// has been declared dead: the process must then exit. Ends when the receiver and its clones are dropped.
    ///
    /// It runs where the client lives: on a runtime that nothing blocks for longer than a heartbeat.
    #[must_use]
    pub fn session(&self, incarnation: IncarnationId) -> watch::Receiver<bool> {
        let (sender, receiver) = watch::channel(true);
        let client = self.clone();
        self.spawn(async move {
            while !sender.is_closed() && *sender.borrow() {
                let one = async {
                    let mut session = client.begin_session(incarnation).await;
                    while let Some(next) = client.beat(session, &sender).await {
                        session = next;
                    }
                };
                tokio::select! {
                    () = sender.closed() => return,
                    () = one => {}
                }
                tokio::time::sleep(PAUSE).await;
            }
        });
        receiver
    }

    /// The cluster that it calls, as [`Cluster::group_id`](weft_state::map::Cluster::group_id), once that is known.
    #[must_use]
    pub fn cluster(&self) -> Option<ClusterId> {
        self.lock().cluster
    }

    /// Control addresses of the members known so far.
    #[must_use]
    pub fn addresses(&self) -> BTreeSet<String> {
        self.lock().addresses.iter().cloned().collect()
    }

    /// Learns the members' addresses, and forgets those of nodes that are gone or have moved.
    pub fn learn(&self, map: &ClusterMap) {
        self.lock().learn(map);
    }

    /// Control addresses of the voters, as far as they are known.
    #[must_use]
    pub fn voters(&self) -> BTreeSet<String> {
        self.lock().voters.clone()
    }

    /// The address of the leader, as far as it is known.
    #[must_use]
    pub fn leader(&self) -> Option<String> {
        self.lock().leader.clone()
    }

    /// Returns a box for the same reason as [`Self::query_with`].
    fn send(&self, proposed: Proposed) -> BoxFuture<'_, Result<Reply, ClientError>> {
        self.send_now(proposed).boxed()
    }

    async fn send_now(&self, proposed: Proposed) -> Result<Reply, ClientError> {
        let proposal = envelope::seal(Kind::PROPOSAL, &proposed);
        let reply: Reply = self
            .ask(|mut stub| {
                let request = self.claim.request(grpc::ProposeRequest {
                    proposal: proposal.clone(),
                });
                async move {
                    let reply = stub.propose(request).await?.into_inner();
                    attempt(reply.result.map(|result| match result {
                        grpc::propose_reply::Result::Reply(reply) => Ok(reply),
                        grpc::propose_reply::Result::Redirect(redirect) => Err(redirect),
                    }))
                }
            })
            .await
            .and_then(|bytes| open(Kind::PROPOSAL, &bytes))?;
        Ok(reply.accepted()?)
    }

    fn query(&self, query: Query) -> BoxFuture<'_, Result<Answer, ClientError>> {
        self.query_with(query, false)
    }

    /// A plain function that returns a box, so that the decoder of every answer is compiled in this crate alone.
    fn query_with(&self, query: Query, without_volumes: bool) -> BoxFuture<'_, Result<Answer, ClientError>> {
        self.query_now(query, without_volumes).boxed()
    }

    async fn query_now(&self, query: Query, without_volumes: bool) -> Result<Answer, ClientError> {
        let current = self.lock().level;
        let may_be_unknown = query == Query::Health && !current.supports(Feature::HealthQuery);
        let query = envelope::seal(Kind::QUERY, &query);
        let answer = self
            .ask(|mut stub| {
                let request = grpc::QueryRequest {
                    query: query.clone(),
                    without_volumes,
                };
                async move {
                    let reply = match stub.query(request).await {
                        Err(status) if may_be_unknown && status.code() == Code::InvalidArgument => {
                            return Ok(Attempt::Answered(None));
                        }
                        reply => reply?.into_inner(),
                    };
                    attempt(reply.result.map(|result| match result {
                        grpc::query_reply::Result::Answer(answer) => Ok(Some(answer)),
                        grpc::query_reply::Result::Redirect(redirect) => Err(redirect),
                    }))
                }
            })
            .await?;
        let needed = Feature::HealthQuery.level();
        open(
            Kind::QUERY,
            &answer.ok_or(Refusal::NeedsLevel { needed, current })?,
        )
    }

    /// Asks the presumed leader, and then searches for one, until there is an answer or the deadline has passed. It stops
    /// waiting for a silent node once another is known to lead: a leader that is cut off would cost a takeover seconds.
    async fn ask<T, F>(&self, mut call: impl FnMut(Stub) -> F) -> Result<T, ClientError>
    where
        F: Future<Output = Result<Attempt<T>, tonic::Status>>,
    {
        self.ask_on(|route| call(stub(route))).await
    }

    /// Like [`Self::ask`], for any service.
    async fn ask_on<T, F>(&self, mut call: impl FnMut(Route) -> F) -> Result<T, ClientError>
    where
        F: Future<Output = Result<Attempt<T>, tonic::Status>>,
    {
        let mut denied_by = BTreeSet::new();
        let mut timeouts = BTreeMap::new();
        let until = Instant::now() + self.deadline;
        let mut last = "no member is known".to_owned();
        loop {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(ClientError::Unavailable { last });
            }
            if let Some((address, route)) = self.pick_route(&BTreeSet::new()) {
                let timeout = timeouts.get(&address).copied().unwrap_or(self.attempt);
                let asked = tokio::time::timeout(left.min(timeout), call(route));
                let outcome = tokio::select! {
                    biased;
                    outcome = asked => outcome,
                    () = self.another_leads(&address) => {
                        last = format!("{address} does not lead any more");
                        continue;
                    }
                };
                match outcome {
                    Ok(Ok(Attempt::Answered(answer))) => {
                        self.leads(&address);
                        return Ok(answer);
                    }
                    Ok(Ok(Attempt::Redirected(to))) => {
                        last = format!("{address} does not lead");
                        if self.redirected(&address, to) {
                            continue;
                        }
                    }
                    Ok(Err(status)) => {
                        last = format!("{address} {}", reason(&status));
                        // A call beyond this client's rights says nothing about the connection.
                        if status.code() != Code::PermissionDenied {
                            self.failed(&address);
                        }
                        if let Some(reason) = denial_reason(&status)
                            && !self.may_pass_later(reason, &address, &mut denied_by)
                        {
                            let (reason, message) = (reason.to_owned(), status.message().to_owned());
                            return Err(ClientError::Denied { reason, message });
                        }
                        if status.code() == belonging::REFUSED {
                            if !self.forget(&address) {
                                return Err(ClientError::AnotherCluster { last });
                            }
                            tracing::warn!("no longer asking for a leader at {last}");
                        }
                    }
                    Err(_) => {
                        last = format!("{address}: no answer in time");
                        self.timed_out(&address);
                        // Its connection has survived the keep-alive, so it is slow. Each repeat adds to its load.
                        timeouts.insert(address, timeout * 2);
                    }
                }
            }
            tokio::time::sleep(PAUSE.min(left)).await;
        }
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
        match &self.home {
            Some(home) => home.spawn(task),
            None => tokio::spawn(task),
        }
    }

    /// Notes that the member at `address` has denied a call for `reason`. Returns whether the call is worth repeating.
    fn may_pass_later(&self, reason: &str, address: &str, denied_by: &mut BTreeSet<String>) -> bool {
        let was_denied_before = !denied_by.is_empty();
        // That member's clock may be wrong.
        let asks_another = denied_by.insert(address.to_owned()) && denied_by.len() < EXPIRY_OPINIONS;
        // The connection may be from before the cluster required TLS.
        let was_plain = reason == Denial::NoCertificate.reason() && self.identity.dials_tls();
        // An agent's certificate is renewed while it waits.
        let is_renewed = self.identity.trust_list().is_some();
        was_plain && !was_denied_before || reason == Denial::Expired.reason() && (is_renewed || asks_another)
    }

    fn pick(&self) -> Option<(String, Stub)> {
        self.pick_route(&BTreeSet::new())
            .map(|(address, route)| (address, stub(route)))
    }

    /// Returns the node to ask next, other than those in `pending`.
    fn pick_route(&self, pending: &BTreeSet<String>) -> Option<(String, Route)> {
        let mut peers = self.lock();
        let address = peers.next_address(Instant::now(), pending)?;
        let channel = peers.channel(&address, || {
            let _at_home = self.home.as_ref().map(Handle::enter);
            connect(&address, &self.identity)
        })?;
        Some((address, InterceptedService::new(channel, For(peers.cluster))))
    }

    /// Returns whether another node is known to lead, and can be asked at once.
    fn redirected(&self, asked: &str, redirect: grpc::Redirect) -> bool {
        self.lock().redirected(asked, redirect)
    }

    /// A member has shown that it leads.
    fn leads(&self, address: &str) {
        if self.lock().confirm(address) {
            self.news.notify_waiters();
        }
    }

    /// Waits until somebody else than `address` is held to lead.
    async fn another_leads(&self, address: &str) {
        loop {
            let news = self.news.notified();
            if self.leader().is_some_and(|leader| leader != address) {
                return;
            }
            news.await;
        }
    }

    fn failed(&self, address: &str) {
        self.lock().failed(address);
    }

    fn timed_out(&self, address: &str) {
        self.lock().timed_out(address);
    }

    /// Asks there no more, until a map has it again. Not if that is the last address.
    fn forget(&self, address: &str) -> bool {
        let mut peers = self.lock();
        let others = peers.addresses.iter().any(|known| known != address);
        if others {
            peers.addresses.retain(|known| known != address);
        }
        others
    }

    fn lock(&self) -> MutexGuard<'_, Peers> {
        // Nothing panics while it holds the lock.
        self.peers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn stub(route: Route) -> Stub {
    Stub::new(route)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

/// A connection to a control port, made when it is first used.
pub(crate) fn connect(address: &str, identity: &Identity) -> Option<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .ok()?
        .connect_timeout(ATTEMPT)
        .http2_keep_alive_interval(KEEP_ALIVE.0)
        .keep_alive_timeout(KEEP_ALIVE.1)
        .keep_alive_while_idle(false);
    Some(crate::transport::connect_lazily(&endpoint, identity))
}

fn attempt<T>(result: Option<Result<T, grpc::Redirect>>) -> Result<Attempt<T>, tonic::Status> {
    match result {
        Some(Ok(answer)) => Ok(Attempt::Answered(answer)),
        Some(Err(redirect)) => Ok(Attempt::Redirected(redirect)),
        None => Err(tonic::Status::internal("an empty answer")),
    }
}

fn open<T: DeserializeOwned>(kind: Kind, bytes: &[u8]) -> Result<T, ClientError> {
    Ok(envelope::open(kind, bytes)?)
}

#[cfg(test)]
mod tests;
