//! The client of the metadata service, which both agents and the command line use.
//!
//! A [`MetadataClient`] finds the leader by itself: it asks any member that it knows, follows redirects, and learns the
//! members' addresses from every map that it sees. A request is repeated with the same content until a reply arrives or the
//! deadline passes. Commands are safe to repeat ([`weft_state::command`]).
//!
//! [`MetadataClient::watch`] and [`MetadataClient::session`] keep running in the background, through every change of leader,
//! until the receivers that they return are dropped.
//!
//! Connections and background tasks belong to the runtime on which the client was created (an agent's control runtime).
//! Requests may come from any other runtime, including a data thread's.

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
use weft_health::ClusterHealth;
use weft_proto::band::{Band, EpochGrant, Replacement};
use weft_proto::grpc::metadata as grpc;
use weft_proto::grpc::metadata::metadata_client::MetadataClient as GrpcClient;
use weft_proto::id::{ClusterId, IncarnationId, MapVersion, VolumeId};
use weft_security::{Denial, Identity};
use weft_state::command::BandRequest;
use weft_state::command::ReplacementRequest;
use weft_state::events::Event;
use weft_state::healing::QuarantinedChunk;
use weft_state::{BandPage, ClusterMap, Command, Level, Refusal, Reply, Scope};

use self::peers::Peers;
use crate::access::denial_reason;
use crate::actor::Claim;
use crate::belonging::{self, For};
use crate::envelope::{self, EnvelopeError, Kind};
use crate::wire::{Proposed, Query, QueryOption, QueryReply, Status, VolumeCounts};

pub use report::ReportSender;

/// The largest message, such as a map or a proposal. Guessed: maps are some hundred KiB.
pub(crate) const MESSAGE_BYTES_MAX: usize = 64 << 20;
/// Most bands in one reply, at some 200 to 600 bytes each. The reply has to arrive within an [`ATTEMPT`].
const BANDS_PER_REPLY: u32 = 8192;
/// The default deadline of a request, including all its attempts.
const DEADLINE: Duration = Duration::from_secs(10);
/// The timeout of an attempt at one member, after which the next member is asked.
const ATTEMPT: Duration = Duration::from_secs(2);
/// The pause between attempts while no leader is known.
const PAUSE: Duration = Duration::from_millis(50);
/// A credential counts as expired once this many members say so, or one member says so twice.
const EXPIRY_OPINIONS: usize = 3;
/// The HTTP/2 keep-alive: the idle time before a ping, and the ping's timeout. A leader that vanishes without closing its
/// connection must not stall a watch.
const KEEP_ALIVE: (Duration, Duration) = (Duration::from_millis(500), Duration::from_millis(1000));

/// A gRPC client for one member. Every call names the cluster that it is meant for.
type Stub = GrpcClient<Route>;
type Route = InterceptedService<Channel, For>;

/// Returns why a call failed, as the end of a sentence that begins with the member that was asked.
#[must_use]
pub fn reason(status: &tonic::Status) -> String {
    let mut causes = std::iter::successors(std::error::Error::source(status), |cause| cause.source());
    match status.code() {
        Code::Unimplemented => "is in no cluster yet".to_owned(),
        // The connection was established, but the peer did not speak gRPC, or stopped doing so.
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

/// Why a request to the metadata service failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClientError {
    /// The state rejects the command.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// No leader replied before the deadline. The command may have been applied, or may still be applied later.
    #[error("metadata service unreachable ({last})")]
    Unavailable {
        /// The error of the last attempt.
        last: String,
    },
    /// The members at the known addresses belong to another cluster.
    #[error("no member of this cluster is known ({last})")]
    AnotherCluster {
        /// The error of the last attempt.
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
    /// The reply cannot be decoded, as when the member runs another version.
    #[error("cannot decode the reply of the metadata service: {0}")]
    Reply(#[from] EnvelopeError),
    /// The reply is of another kind than the request calls for.
    #[error("unexpected reply from the metadata service")]
    Unexpected,
}

/// A client of the metadata service. Cheap to clone; clones share their connections and what they know of the members.
#[derive(Clone, Debug)]
pub struct MetadataClient {
    peers: Arc<Mutex<Peers>>,
    /// The runtime of connections and background tasks. `None` means the caller's runtime.
    home: Option<Handle>,
    deadline: Duration,
    /// The timeout of an attempt at one member.
    attempt: Duration,
    /// Notified when another member is known to lead.
    news: Arc<Notify>,
    /// The actor and the cause for the history, sent with every proposal.
    claim: Claim,
    identity: Identity,
}

/// The result of one attempt at one member.
enum Attempt<T> {
    Replied(T),
    Redirected(grpc::Redirect),
}

impl MetadataClient {
    /// Returns a client that starts with these control addresses (`host:port`), in this order, and connects on first use.
    /// Its connections run on the current tokio runtime or, if there is none, on the runtime that first uses them.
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

    /// Sets the identity with which the client authenticates itself and verifies members. Call it before the first request.
    #[must_use]
    pub fn with_identity(mut self, identity: Identity) -> Self {
        self.identity = identity;
        self
    }

    /// Returns the identity with which the client connects.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Sets the deadline of each request.
    #[must_use]
    pub fn with_deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }

    /// Makes the history attribute this client's commands to `actor`, usually `user@host`. The leader keeps the first 64
    /// bytes, and does not verify them. A secure cluster records the name of the credential instead.
    #[must_use]
    pub fn with_actor(mut self, actor: &str) -> Self {
        self.claim.actor = Some(actor.to_owned());
        self
    }

    /// Marks the client as that of a stopping agent. The history then gives the shutdown as the cause of the moves it
    /// requests.
    #[must_use]
    pub fn for_shutdown(mut self) -> Self {
        self.claim.is_shutdown = true;
        self
    }

    /// Binds the client to `cluster`. Otherwise the client binds itself to the first cluster that sends it a map.
    #[must_use]
    pub fn for_cluster(self, cluster: ClusterId) -> Self {
        self.lock().cluster = Some(cluster);
        self
    }

    /// Proposes a command, and returns the reply once the command is committed and applied.
    ///
    /// # Errors
    /// [`ClientError::Refused`] if the state rejects it; [`ClientError::Unavailable`] if the outcome is unknown.
    pub async fn propose(&self, command: Command) -> Result<Reply, ClientError> {
        self.require_level(command.level()).await?;
        self.send(Proposed::Command(Box::new(command))).await
    }

    /// Checks the level on the client's side. An older leader cannot decode a request of a higher level, and so cannot
    /// explain its refusal.
    async fn require_level(&self, needed: Level) -> Result<(), ClientError> {
        if needed > self.lock().level {
            self.map_without_volumes().await?.require_level(needed)?;
        }
        Ok(())
    }

    /// Raises the cluster to the highest level that the leader supports. There is no way back to older releases then.
    ///
    /// # Errors
    /// As [`MetadataClient::propose`]; [`Refusal::NodesNotUpgraded`] among the refusals.
    pub async fn raise_level(&self) -> Result<(), ClientError> {
        self.send(Proposed::RaiseLevel).await.map(drop)
    }

    /// Requests fresh bands on the drives that placement chooses. May return fewer bands than requested.
    ///
    /// # Errors
    /// As [`MetadataClient::propose`]; [`Refusal::NoSpace`] and [`Refusal::TooFewDomains`] among the refusals.
    pub async fn grant_bands(&self, request: BandRequest) -> Result<Vec<Band>, ClientError> {
        match self.send(Proposed::Bands(request)).await? {
            Reply::Bands(bands) => Ok(bands),
            _ => Err(ClientError::Unexpected),
        }
    }

    /// Requests a fresh chunk for the rebuild of a column, on the drive that placement chooses.
    ///
    /// # Errors
    /// As [`MetadataClient::propose`]; [`Refusal::BandConflict`] and [`Refusal::NoSuchBand`] among the refusals.
    pub async fn grant_replacement(&self, request: ReplacementRequest) -> Result<Replacement, ClientError> {
        match self.send(Proposed::Replacement(request)).await? {
            Reply::Replacement(replacement) => Ok(replacement),
            _ => Err(ClientError::Unexpected),
        }
    }

    /// Returns the current cluster map.
    pub async fn map(&self) -> Result<ClusterMap, ClientError> {
        self.read_map(QueryOption::None).await
    }

    /// Returns a map that has at least the volumes of `scope`.
    pub async fn map_of(&self, scope: &Scope) -> Result<ClusterMap, ClientError> {
        self.read_map(QueryOption::Scoped(scope)).await
    }

    /// Like [`Self::map`], for a caller that needs no volumes.
    pub async fn map_without_volumes(&self) -> Result<ClusterMap, ClientError> {
        self.map_of(&Scope::default()).await
    }

    /// Returns the health of at least the volumes of `scope`.
    pub async fn health_of(&self, scope: &Scope) -> Result<ClusterHealth, ClientError> {
        match self.query_with(Query::Health, QueryOption::Scoped(scope)).await? {
            QueryReply::Health(health) => Ok(*health),
            _ => Err(ClientError::Unexpected),
        }
    }

    async fn read_map(&self, option: QueryOption<'_>) -> Result<ClusterMap, ClientError> {
        match self.query_with(Query::Map, option).await? {
            QueryReply::Map(map) => {
                self.learn(&map);
                Ok(*map)
            }
            _ => Err(ClientError::Unexpected),
        }
    }

    /// Returns what the owner of the volume's new epoch needs to recover it. `None` unless the volume is recovering.
    pub async fn epoch_grant(&self, volume: VolumeId) -> Result<Option<EpochGrant>, ClientError> {
        let mut page = BandPage::first(BANDS_PER_REPLY);
        let mut whole: Option<EpochGrant> = None;
        loop {
            let QueryReply::EpochGrant(grant) = self.query(Query::EpochGrant(volume, page)).await? else {
                return Err(ClientError::Unexpected);
            };
            let Some(mut grant) = grant else {
                return Ok(None);
            };
            let next = page.next(&grant.bands);
            if let Some(mut before) = whole {
                if before.epoch != grant.epoch {
                    (whole, page) = (None, BandPage::first(BANDS_PER_REPLY));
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

    /// Returns the volume's current bands, or `None` if there is no such volume.
    pub async fn bands(&self, volume: VolumeId) -> Result<Option<Vec<Band>>, ClientError> {
        let mut page = BandPage::first(BANDS_PER_REPLY);
        let mut whole = Vec::new();
        loop {
            let QueryReply::Bands(bands) = self.query(Query::Bands(volume, page)).await? else {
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

    /// Returns the status of the Raft group and of the cluster's space.
    pub async fn status(&self) -> Result<Status, ClientError> {
        match self.query(Query::Status).await? {
            QueryReply::Status(status) => Ok(*status),
            _ => Err(ClientError::Unexpected),
        }
    }

    /// Like [`Self::status`], after the leader has tested which voters can persist an entry. That takes up to a second.
    pub async fn probed_status(&self) -> Result<Status, ClientError> {
        match self.query_with(Query::Status, QueryOption::ProbeVoters).await? {
            QueryReply::Status(status) => Ok(*status),
            _ => Err(ClientError::Unexpected),
        }
    }

    /// Returns the numbers of volumes. For a leader of 0.3.0 it reads all volumes.
    pub async fn volume_counts(&self) -> Result<VolumeCounts, ClientError> {
        let scope = Scope::default();
        let QueryReply::Status(status) = self
            .query_with(Query::Status, QueryOption::Scoped(&scope))
            .await?
        else {
            return Err(ClientError::Unexpected);
        };
        match status.volumes {
            Some(counts) => Ok(counts),
            None => Ok(VolumeCounts::of(self.map().await?.volumes.values())),
        }
    }

    /// Returns the leader's assessment of the cluster's health.
    pub async fn health(&self) -> Result<ClusterHealth, ClientError> {
        match self.query(Query::Health).await? {
            QueryReply::Health(health) => Ok(*health),
            _ => Err(ClientError::Unexpected),
        }
    }

    /// Lists the chunks in quarantine that `writer` could release, as of now.
    pub async fn quarantined(&self, writer: IncarnationId) -> Result<Vec<QuarantinedChunk>, ClientError> {
        match self.query(Query::Quarantined(writer)).await? {
            QueryReply::Quarantined(chunks) => Ok(chunks),
            _ => Err(ClientError::Unexpected),
        }
    }

    /// Returns up to `limit` events, oldest first: those that follow the sequence number `after`, or else the latest.
    pub async fn events(&self, after: Option<u64>, limit: u32) -> Result<Vec<Event>, ClientError> {
        match self.query(Query::Events { after, limit }).await? {
            QueryReply::Events(events) => Ok(events),
            _ => Err(ClientError::Unexpected),
        }
    }

    /// Returns the receivers of notifications without their secrets, and the mutes.
    pub async fn notifications(&self) -> Result<weft_state::notifications::NotifyStatus, ClientError> {
        match self.query(Query::Notifications).await? {
            QueryReply::Notifications(status) => Ok(status),
            _ => Err(ClientError::Unexpected),
        }
    }

    /// Returns the secrets of all hosts and external targets.
    pub async fn host_secrets(&self) -> Result<weft_state::secrets::Secrets, ClientError> {
        match self.query(Query::HostSecrets).await? {
            QueryReply::HostSecrets(secrets) => Ok(secrets),
            _ => Err(ClientError::Unexpected),
        }
    }

    /// Returns the secrets that have changed in `version` of the map or later.
    pub async fn secrets_since(
        &self,
        version: MapVersion,
    ) -> Result<weft_state::secrets::Secrets, ClientError> {
        match self.query(Query::SecretsSince(version)).await? {
            QueryReply::HostSecrets(secrets) => Ok(secrets),
            _ => Err(ClientError::Unexpected),
        }
    }

    /// Returns the secrets of the hosts of `volume`. An operator of the volume's pool gets those of adapters, and of the
    /// hosts that it has created.
    pub async fn volume_secrets(
        &self,
        volume: VolumeId,
    ) -> Result<weft_state::secrets::Secrets, ClientError> {
        match self.query(Query::VolumeSecrets(volume)).await? {
            QueryReply::HostSecrets(secrets) => Ok(secrets),
            _ => Err(ClientError::Unexpected),
        }
    }

    /// Keeps a session of `incarnation` with the leader, by heartbeats. The receiver changes to `false` when the incarnation
    /// has been declared dead, and the process must then exit. The session ends when the receiver and its clones are
    /// dropped.
    ///
    /// The session runs on the client's runtime, which must never be blocked for longer than a heartbeat interval.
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

    /// Returns the [`Cluster::group_id`](weft_state::map::Cluster::group_id) of the client's cluster, once it is known.
    #[must_use]
    pub fn cluster(&self) -> Option<ClusterId> {
        self.lock().cluster
    }

    /// Control addresses of the members known so far.
    #[must_use]
    pub fn addresses(&self) -> BTreeSet<String> {
        self.lock().addresses.iter().cloned().collect()
    }

    /// Learns the members' addresses from `map`, and forgets the addresses of nodes that are gone or have moved.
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
        let (sealed, messages) = self
            .ask(|mut stub| {
                let request = self.claim.request(grpc::ProposeRequest {
                    proposal: proposal.clone(),
                });
                async move {
                    let reply = stub.propose(request).await?.into_inner();
                    attempt(reply.result.map(|result| match result {
                        grpc::propose_reply::Result::Reply(sealed) => Ok((sealed, reply.messages)),
                        grpc::propose_reply::Result::Redirect(redirect) => Err(redirect),
                    }))
                }
            })
            .await?;
        let mut reply: Reply = open(Kind::PROPOSAL, &sealed)?;
        crate::status::restore_all(reply.messages_mut(), &messages);
        Ok(reply.accepted()?)
    }

    fn query(&self, query: Query) -> BoxFuture<'_, Result<QueryReply, ClientError>> {
        self.query_with(query, QueryOption::None)
    }

    /// A plain function that returns a boxed future, so that the decoder of every reply is compiled in this crate alone.
    fn query_with<'a>(
        &'a self,
        query: Query,
        option: QueryOption<'a>,
    ) -> BoxFuture<'a, Result<QueryReply, ClientError>> {
        self.query_now(query, option).boxed()
    }

    async fn query_now(&self, query: Query, option: QueryOption<'_>) -> Result<QueryReply, ClientError> {
        let request = query_request(query, option);
        let reply = self
            .ask(|mut stub| {
                let request = request.clone();
                async move {
                    let reply = stub.query(request).await?.into_inner();
                    attempt(reply.result.map(|result| match result {
                        grpc::query_reply::Result::Reply(reply) => Ok(reply),
                        grpc::query_reply::Result::Redirect(redirect) => Err(redirect),
                    }))
                }
            })
            .await?;
        open(Kind::QUERY, &reply)
    }

    /// Asks the presumed leader, and then searches for the leader, until a reply arrives or the deadline passes. The wait
    /// for a silent node ends once another node is known to lead, since a leader that is cut off would delay a takeover by
    /// seconds.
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
                    () = self.another_replies_first(&address) => {
                        last = format!("{address}: no answer in time");
                        continue;
                    }
                };
                match outcome {
                    Ok(Ok(Attempt::Replied(reply))) => {
                        self.leads(&address);
                        return Ok(reply);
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
                        // The connection has survived the keep-alive, so the member is slow. Each repetition adds to its
                        // load.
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
        // The clock of a member that reports an expiry may be wrong.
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

    /// Returns the member to ask next, skipping the addresses in `pending`.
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

    /// Notes that the member at `address` has shown that it leads.
    fn leads(&self, address: &str) {
        if self.lock().confirm(address) {
            self.news.notify_waiters();
        }
    }

    /// Waits until a member other than `address` is believed to lead.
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

    /// Stops using `address` until a map names it again. Returns `false`, and keeps the address, if no other address is
    /// known.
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

fn query_request(query: Query, option: QueryOption<'_>) -> grpc::QueryRequest {
    let mut request = grpc::QueryRequest {
        query: envelope::seal(Kind::QUERY, &query),
        ..grpc::QueryRequest::default()
    };
    match option {
        QueryOption::None => {}
        QueryOption::ProbeVoters => request.probes_voters = true,
        QueryOption::Scoped(scope) => {
            request.scope = envelope::seal(Kind::QUERY, scope);
            request.without_volumes = *scope == Scope::default();
        }
    }
    request
}

fn stub(route: Route) -> Stub {
    Stub::new(route)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

/// Returns a channel to a control port, which connects when it is first used.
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
        Some(Ok(reply)) => Ok(Attempt::Replied(reply)),
        Some(Err(redirect)) => Ok(Attempt::Redirected(redirect)),
        None => Err(tonic::Status::internal("an empty answer")),
    }
}

fn open<T: DeserializeOwned>(kind: Kind, bytes: &[u8]) -> Result<T, ClientError> {
    Ok(envelope::open(kind, bytes)?)
}

#[cfg(test)]
mod tests;
