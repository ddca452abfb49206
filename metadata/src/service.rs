//! A member of the Raft group, as a service inside an agent.
//!
//! Every agent runs a member. Voters hold the log and the state. The member of an agent that the leader has not asked to
//! join is empty, and redirects callers. The first agent [`MetadataService::bootstrap`]s the group.
//!
//! - `grpc`: the calls of clients; `network`: the calls between members;
//! - `admission`: whether this member may take part; `addresses`: the new addresses of members that have moved;
//! - `driver`: the leader's duties; `membership`: the choice of voters; `idle`: when openraft's election timer runs;
//! - `reports`: the agents' reports to the leader; `policies`: the leader's decisions from those reports;
//! - `issuer`, `security`: certificates; `rights`: what each caller may propose and read.
//!
//! The agent owns the listener, which authenticates callers. [`MetadataService::add_to`] adds the member's gRPC services to
//! the listener's routes.
//!
//! Functions that drive openraft return boxed futures. An `async fn` would be compiled, with openraft, in every calling
//! crate.

mod addresses;
mod admission;
mod driver;
mod follower;
mod grpc;
mod idle;
mod issuer;
mod membership;
mod monitor;
mod network;
mod policies;
mod reports;
mod rights;
mod rounds;
mod security;
mod working;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{InitializeError, RaftError};
use openraft::{BasicNode, SnapshotPolicy};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::server::TcpIncoming;
use weft_health::ClusterHealth;
use weft_proto::grpc::metadata::admission_server::AdmissionServer;
use weft_proto::grpc::metadata::metadata_server::MetadataServer;
use weft_proto::grpc::metadata::raft_server::RaftServer;
use weft_proto::grpc::metadata::security_server::SecurityServer;
use weft_proto::id::{ClusterId, NodeId};
use weft_security::Identity;
use weft_state::command::NewNode;
use weft_state::map::{Cluster, node_of};
use weft_state::{ClusterMap, ClusterState, Command, Level, Refusal, Reply};

use crate::belonging::Own;
use crate::client::{MESSAGE_BYTES_MAX, MetadataClient};
use crate::log::{LogStore, SEGMENT_BYTES};
use crate::raft::{Proposal, TypeConfig};
use crate::store::{Shared, StateMachine};

pub use admission::record::{forget_incarnation, record_incarnation};
pub use admission::{Admission, Exclusion, LIVE_ELSEWHERE_TIMEOUT};
pub use grpc::ClientService;
pub use issuer::Issuer;
pub use monitor::Monitor;
pub use network::RaftService;

/// The directory of the Raft log.
const LOG: &str = "log";

/// How long a leader waits for its successor's election. Guessed: several rounds of an election.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

type RaftGroup = openraft::Raft<TypeConfig, StateMachine>;

/// The configuration of a member.
#[derive(Clone, Debug)]
pub struct Config {
    /// The directory of the log, the state and the snapshots. Only one member may use it at a time.
    pub directory: PathBuf,
    /// This member's ID: see [`member`](weft_state::map::member).
    pub member: u64,
    /// The member's cluster. `None` for a member that is going to bootstrap a cluster.
    pub cluster: Option<ClusterId>,
    /// Raft's intervals and timeouts.
    pub timing: Timing,
    /// The identity with which this member connects to other members.
    pub identity: Identity,
}

impl Config {
    /// Returns a configuration with the default timing.
    #[must_use]
    pub fn new(directory: impl Into<PathBuf>, member: u64) -> Self {
        Self {
            directory: directory.into(),
            member,
            cluster: None,
            timing: Timing::default(),
            identity: Identity::default(),
        }
    }
}

/// Raft's intervals and timeouts, and the length of the log between snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// The interval between a leader's heartbeats.
    pub heartbeat: Duration,
    /// The lower bound of the random election timeout. A follower stands for election after it has received nothing from the
    /// leader for `election_max` (the leader's lease) plus that timeout.
    pub election_min: Duration,
    /// The upper bound of the random election timeout, and the length of the leader's lease.
    pub election_max: Duration,
    /// The number of log entries between snapshots.
    pub snapshot_entries: u64,
    /// A voter that has not replied to the leader for longer than this is replaced, if another member is available.
    pub voter_timeout: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(128),
            // An election starts after 400 to 500 ms of silence. So a heartbeat may be 270 ms late, or two may be lost, and
            // an unplanned failover keeps more than 1.4 of its two seconds for the lease, the fence and the scan.
            election_min: Duration::from_millis(150),
            election_max: Duration::from_millis(250),
            snapshot_entries: 2000,
            // Servers with much memory and many drives take five minutes or more to reboot, which should not cost a voter
            // its vote. A longer timeout would only extend the time in which one more loss may leave no majority.
            voter_timeout: Duration::from_secs(600),
        }
    }
}

/// Why a member could not start, bootstrap a cluster or commit a command.
#[derive(Debug, thiserror::Error)]
pub enum ServiceError {
    /// The member's files could not be opened or read.
    #[error("metadata storage: {0}")]
    Storage(#[from] io::Error),
    /// The contents of the member's files are damaged.
    #[error(
        "{damage}. If most other voters run, move {} away and start the agent again: it takes part as another member",
        .directory.display()
    )]
    Damaged {
        /// Which file is damaged, and how.
        damage: io::Error,
        /// The directory of the member's files, which nothing else needs.
        directory: PathBuf,
    },
    /// openraft stopped, or was set up wrongly.
    #[error("raft: {0}")]
    Raft(String),
    /// The state rejects the command.
    #[error(transparent)]
    Refused(#[from] Refusal),
}

/// A running member. Dropping the value leaves the member's tasks running; [`MetadataService::shutdown`] ends them.
#[derive(Debug)]
pub struct MetadataService {
    raft: RaftGroup,
    shared: Arc<Shared>,
    own: Own,
    network: network::Network,
    greeter: admission::Greeter,
    events: mpsc::UnboundedSender<driver::Event>,
    rounds: rounds::Rounds,
    monitor: Monitor,
    guide: Arc<OnceLock<MetadataClient>>,
    tasks: Vec<JoinHandle<()>>,
}

impl MetadataService {
    /// Opens the member's storage and starts the member. It takes part in Raft once its services are served
    /// ([`MetadataService::add_to`]) and it is in the group, by [`MetadataService::bootstrap`] or at the leader's request.
    pub fn start(config: Config) -> BoxFuture<'static, Result<Self, ServiceError>> {
        Self::open(config, None).boxed()
    }

    /// Like [`MetadataService::start`], but the member takes part only after the other nodes have confirmed that it is
    /// neither outdated nor a copy of a running node ([`MetadataService::admission`]). The member announces
    /// `control_address` to those nodes, and finds them through its own map and [`MetadataService::set_guide`].
    pub fn start_at(
        config: Config,
        control_address: String,
    ) -> BoxFuture<'static, Result<Self, ServiceError>> {
        Self::open(config, Some(control_address)).boxed()
    }

    async fn open(config: Config, control_address: Option<String>) -> Result<Self, ServiceError> {
        let Config {
            directory,
            member,
            cluster,
            timing,
            identity,
        } = config;
        let (folder, files) = (directory.clone(), directory.clone());
        let (log, machine) = tokio::task::spawn_blocking(move || {
            let log = LogStore::open(&directory.join(LOG), SEGMENT_BYTES)?;
            // With the stored state, a restart replays only an eighth of the entries that a snapshot alone would need.
            let machine = StateMachine::open(&directory, log.end(), timing.snapshot_entries / 8)?;
            machine.check_covers(log.purged())?;
            Ok::<_, io::Error>((log, machine))
        })
        .await
        .map_err(io::Error::other)?
        .map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => ServiceError::Damaged {
                damage: error,
                directory: folder,
            },
            _ => ServiceError::Storage(error),
        })?;
        let shared = machine.shared();
        let reader = log.clone();
        let own = Own {
            recorded: cluster,
            shared: Arc::clone(&shared),
        };
        let network = network::Network {
            own: own.clone(),
            pacing: log.pacing(),
            gate: admission::Gate::held(),
            addresses: addresses::Addresses::default(),
            identity,
        };
        let raft = RaftGroup::new(
            member,
            Arc::new(raft_config(timing)?),
            network.clone(),
            log,
            machine,
        )
        .await
        .map_err(|error| ServiceError::Raft(error.to_string()))?;
        crate::metrics::no_deaths_yet();
        let (events, received) = mpsc::unbounded_channel();
        let rounds = rounds::Rounds::from_now();
        let reports = Arc::<reports::ReportStore>::default();
        let monitor = Monitor {
            raft: raft.clone(),
            shared: Arc::clone(&shared),
            reports: Arc::clone(&reports),
            log: reader.timing(),
            leads_since: Arc::default(),
        };
        let driver = driver::Driver {
            monitor: monitor.clone(),
            raft: raft.clone(),
            role_changes: idle::start(raft.clone(), network.gate.watch()),
            shared: Arc::clone(&shared),
            events: events.clone(),
            rounds,
            reports,
            voter_timeout: timing.voter_timeout,
        };
        // openraft has aligned the log with the snapshot by now.
        let log_end = reader.end();
        let guide = Arc::default();
        let greeter = admission::Greeter::new(raft.clone(), network.clone(), Arc::clone(&guide), files);
        if control_address.is_none() {
            network.gate.admit(None);
        }
        let tasks = vec![
            tokio::spawn(greeter.clone().run(control_address, log_end)),
            tokio::spawn(driver.clone().run(received)),
            tokio::spawn(driver.clone().run_policies()),
            tokio::spawn(driver.run_membership()),
        ];
        Ok(Self {
            raft,
            shared,
            own,
            network,
            greeter,
            events,
            rounds,
            monitor,
            guide,
            tasks,
        })
    }

    /// Creates a Raft group of this one member, and a cluster with `first` as this node, which must be [`NodeId`] 1. The
    /// cluster gets the highest level that `first` supports. The call may be repeated after a crash.
    ///
    /// # Errors
    /// [`ServiceError`] if the group was already created differently, or the state rejects the commands.
    pub fn bootstrap(&self, cluster: Cluster, first: NewNode) -> BoxFuture<'_, Result<NodeId, ServiceError>> {
        self.begin(cluster, first).boxed()
    }

    async fn begin(&self, cluster: Cluster, first: NewNode) -> Result<NodeId, ServiceError> {
        self.network.gate.admit(None);
        let this = *self.raft.node_id();
        let member = BasicNode {
            addr: first.control_address.clone(),
        };
        match self.raft.initialize(BTreeMap::from([(this, member)])).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
            Err(error) => return Err(ServiceError::Raft(error.to_string())),
        }
        self.raft
            .wait(Some(Duration::from_secs(30)))
            .metrics(|metrics| metrics.current_leader.is_some(), "a leader")
            .await
            .map_err(|error| ServiceError::Raft(error.to_string()))?;
        self.write(Command::Init(cluster)).await?;
        // The level is a separate command, so that the first release refuses the log. That release would ignore a new field
        // of `Init`.
        let level = first.max_level.min(Level::MAX);
        let raise = self.shared.read(|state| {
            let supported_by = BTreeSet::new();
            if state.map.nodes.is_empty() {
                (state.map.level < level).then_some(Ok(Command::RaiseLevel { level, supported_by }))
            } else {
                // An interrupted `init` of an older release has added the node.
                (state.map.level < Level::FLOOR).then(|| state.migration())
            }
        });
        if let Some(raise) = raise {
            self.write(raise?).await?;
        }
        match self.write(Command::AddNode(first)).await? {
            Reply::Node(node) if node == node_of(this) => Ok(node),
            reply => Err(ServiceError::Raft(format!("{reply:?} instead of {this}"))),
        }
    }

    async fn write(&self, command: Command) -> Result<Reply, ServiceError> {
        let response = self
            .raft
            .client_write(Proposal(command))
            .await
            .map_err(|error| ServiceError::Raft(error.to_string()))?;
        Ok(response.data.accepted()?)
    }

    /// Adds the member's gRPC services to the routes of a server.
    #[must_use]
    pub fn add_to(&self, routes: Routes) -> Routes {
        let service = ClientService {
            raft: self.raft.clone(),
            shared: Arc::clone(&self.shared),
            events: self.events.clone(),
            rounds: self.rounds,
            reports: Arc::clone(&self.monitor.reports),
            monitor: self.monitor(),
            guide: Arc::clone(&self.guide),
            addresses: self.network.addresses.clone(),
            reported_levels: Arc::default(),
        };
        let certificates =
            SecurityServer::new(service.clone()).max_decoding_message_size(security::REQUEST_BYTES_MAX);
        let clients = MetadataServer::new(service)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let members = RaftServer::new(RaftService {
            raft: self.raft.clone(),
            network: self.network.clone(),
        })
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let greetings = AdmissionServer::new(self.greeter.clone());
        routes
            .add_service(InterceptedService::new(greetings, self.own.clone()))
            .add_service(InterceptedService::new(certificates, self.own.clone()))
            .add_service(InterceptedService::new(clients, self.own.clone()))
            .add_service(InterceptedService::new(members, self.own.clone()))
    }

    /// Sets the client of this node's agent. Only the first call counts.
    ///
    /// A member outside the Raft group receives nothing from the group. Such a member learns from the client where to
    /// redirect a caller that looks for the leader.
    pub fn set_guide(&self, client: &MetadataClient) {
        self.guide.get_or_init(|| client.clone());
    }

    /// Returns a handle that follows whether this member takes part in Raft.
    #[must_use]
    pub fn admission(&self) -> Admission {
        self.network.gate.watch()
    }

    /// Whether this member has ever been part of a group.
    pub fn is_initialized(&self) -> BoxFuture<'_, Result<bool, ServiceError>> {
        let initialized = self.raft.is_initialized();
        initialized
            .map(|reply| reply.map_err(|error| ServiceError::Raft(error.to_string())))
            .boxed()
    }

    /// Returns the map as this member has applied it, which may lag behind the leader's map.
    #[must_use]
    pub fn local_map(&self) -> watch::Receiver<Arc<ClusterMap>> {
        self.shared.watch_map()
    }

    /// The whole state as this member has applied it; for inspection and tests.
    #[must_use]
    pub fn local_state(&self) -> ClusterState {
        self.shared.read(ClusterState::clone)
    }

    /// Whether the member has stopped by itself, as it does when it cannot persist what Raft requires. A stopped member
    /// takes no further part. A new member can be started on the same files after [`MetadataService::shutdown`].
    #[must_use]
    pub fn has_stopped(&self) -> bool {
        // The tasks of the leader's duties wait on other members too, and end when openraft does.
        self.tasks.iter().any(JoinHandle::is_finished)
    }

    /// Returns the certificate authority in this member's state.
    #[must_use]
    pub fn issuer(&self) -> Issuer {
        Issuer {
            raft: self.raft.clone(),
            shared: Arc::clone(&self.shared),
        }
    }

    /// Commits a command of the agent that has bootstrapped this member, before any client can.
    pub fn commit(&self, command: Command) -> BoxFuture<'_, Result<Reply, ServiceError>> {
        let stamp = weft_state::events::Stamp {
            time: weft_security::unix_now(),
            ..Default::default()
        };
        self.write(command.stamped(self.shared.level(), stamp)).boxed()
    }

    /// Returns a read-only view for metrics and reports. The view does not follow a member that is started later on the same
    /// files.
    #[must_use]
    pub fn monitor(&self) -> Monitor {
        self.monitor.clone()
    }

    /// Returns the cluster's health, or `None` unless this member leads and a majority has recently acknowledged its leadership.
    #[must_use]
    pub fn health(&self) -> Option<ClusterHealth> {
        self.monitor().health()
    }

    /// Whether this member leads, as far as it knows.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        metrics.current_leader == Some(metrics.id)
    }

    /// If this member leads, passes the leadership to the voter among `eligible` that has the most of the log, or to the
    /// next voter if that transfer fails.
    ///
    /// Returns the new leader, or `None` if this member did not lead, no eligible voter is left, or no successor was elected
    /// in time.
    pub fn transfer_leadership(&self, mut eligible: BTreeSet<NodeId>) -> BoxFuture<'_, Option<NodeId>> {
        let transfer = async move {
            loop {
                let successor = successor(&self.raft, &eligible)?;
                let term = self.raft.metrics().borrow_watched().current_term;
                self.raft.trigger().transfer_leader(successor).await.ok()?;
                let wait = self.raft.wait(None);
                // After a failed transfer this member campaigns, and may win a later term.
                let elected = wait.metrics(
                    |now| {
                        now.current_leader
                            .is_some_and(|leader| leader != now.id || now.current_term > term)
                    },
                    "an election",
                );
                let leader = elected.await.ok()?.current_leader?;
                if leader != *self.raft.node_id() {
                    return Some(node_of(leader));
                }
                eligible.remove(&node_of(successor));
            }
        };
        async { tokio::time::timeout(TRANSFER_TIMEOUT, transfer).await.ok()? }.boxed()
    }

    /// Stops the member. Its files are closed once this value and all the member's gRPC services are dropped.
    pub fn shutdown(mut self) -> BoxFuture<'static, ()> {
        async move {
            for task in self.tasks.drain(..) {
                task.abort();
            }
            self.network.gate.abandon();
            if let Err(error) = self.raft.shutdown().await {
                tracing::warn!(%error, "the Raft member did not shut down cleanly");
            }
        }
        .boxed()
    }
}

/// Whether `directory` still has the Raft log, which holds the member's promises as a voter. Without the log, the node has
/// to start a new member with another ID.
#[must_use]
pub fn has_log(directory: &Path) -> bool {
    match std::fs::read_dir(directory.join(LOG)) {
        Ok(files) => files.flatten().any(|file| {
            file.path()
                .extension()
                .is_some_and(|extension| extension == "wal")
        }),
        // The log may exist. The attempt to open the log will report the error.
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    }
}

/// If this member leads, returns the other voter among `eligible` that has the most of the log.
fn successor(raft: &RaftGroup, eligible: &BTreeSet<NodeId>) -> Option<u64> {
    let metrics = raft.metrics().borrow_watched().clone();
    // Only a leader has replication metrics.
    let replicated = metrics.replication.as_ref()?;
    let voters = metrics.membership_config.membership().voter_ids();
    voters
        .filter(|voter| *voter != metrics.id && eligible.contains(&node_of(*voter)))
        .max_by_key(|voter| replicated.get(voter).copied().flatten())
}

/// Whether openraft has stopped on this member. Its server metrics then keep their last values, and would name the last
/// leader forever.
fn has_stopped(raft: &RaftGroup) -> bool {
    raft.metrics().borrow_watched().running_state.is_err()
}

/// Returns how many of `members` should vote if `wished` voters are requested: 5, 3 or 1, since an even number only adds a
/// way to fail. `None` if either argument is 0.
#[must_use]
pub fn voters_among(wished: usize, members: usize) -> Option<usize> {
    [5, 3, 1]
        .into_iter()
        .find(|count| *count <= wished && *count <= members)
}

/// Returns the connections of a listener, with `TCP_NODELAY` set.
///
/// A tonic server that is given its connections does not set that option, and a reply of two packets then waits 40 ms for an
/// acknowledgement.
pub fn incoming(listener: TcpListener) -> TcpIncoming {
    TcpIncoming::from(listener).with_nodelay(Some(true))
}

fn raft_config(timing: Timing) -> Result<openraft::Config, ServiceError> {
    let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    openraft::Config {
        cluster_name: "weft".into(),
        heartbeat_interval: ms(timing.heartbeat),
        election_timeout_min: ms(timing.election_min),
        election_timeout_max: ms(timing.election_max),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(timing.snapshot_entries),
        max_in_snapshot_log_to_keep: timing.snapshot_entries / 2,
        replication_lag_threshold: timing.snapshot_entries * 2,
        // A member that returns from a partition must not depose a working leader.
        enable_pre_vote: Some(true),
        // `idle` enables elections once the member is admitted.
        enable_elect: false,
        // A restarted leader would campaign at once: before its admission, and without a pre-vote.
        enable_leader_restore: Some(false),
        // Lets a follower catch up that has lost entries without noticing, as a follower of an older release can. Otherwise
        // its replication would be stuck until the next election.
        allow_log_reversion: Some(true),
        ..openraft::Config::default()
    }
    .validate()
    .map_err(|error| ServiceError::Raft(error.to_string()))
}
