//! A stand-in for the leader of an open cluster, so that a test can run a real client against a state of its own.
//!
//! The stand-in has no Raft and no agents. It applies operators' commands with [`ClusterState::apply`], and serves queries as
//! the service does. The test plays the agents: it changes the state and the reports through [`StandIn::lock`].

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures_util::stream::Empty;
use tokio::runtime::{Builder, Runtime};
use tonic::{Request, Response, Status as GrpcStatus, Streaming};
use weft_health::{ClusterHealth, RaftView, assess};
use weft_proto::grpc::metadata as grpc;
use weft_proto::grpc::metadata::metadata_server::{Metadata, MetadataServer};
use weft_state::report::Reports;
use weft_state::{ClusterState, Reply};

use crate::actor::Caller;
use crate::envelope::{self, Kind};
use crate::service::incoming;
use crate::wire::{Proposed, Query, Status};

/// What the leader knows.
#[derive(Debug, Default)]
pub struct Leader {
    /// The replicated state.
    pub state: ClusterState,
    /// The agents' reports.
    pub reports: Reports,
    /// The Raft group. Its first voter leads.
    pub raft: RaftView,
    /// The cluster time, in seconds since 1970.
    pub time: u64,
    /// The number of clients' proposals that have changed the map or the receivers of notifications.
    pub changes: u64,
}

impl Leader {
    /// Assesses the cluster.
    #[must_use]
    pub fn health(&self) -> ClusterHealth {
        assess(&self.state, &self.reports, &self.raft, self.time)
    }

    fn status(&self) -> Status {
        let of_state = Status::of(&self.state);
        Status {
            leader: self.raft.voters.first().copied().unwrap_or(of_state.leader),
            voters: self.raft.voters.iter().copied().collect(),
            time: Some(self.time),
            ..of_state
        }
    }
}

/// Serves a [`Leader`] on a loopback port, until the stand-in is dropped.
#[derive(Debug)]
pub struct StandIn {
    service: Service,
    address: SocketAddr,
    _runtime: Runtime,
}

impl StandIn {
    /// Starts to serve an empty state, on a separate thread.
    pub fn start() -> io::Result<Self> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;
        let listener = runtime.block_on(tokio::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))?;
        let address = listener.local_addr()?;
        let service = Service::default();
        let server = MetadataServer::new(service.clone());
        runtime.spawn(async move {
            let router = tonic::transport::Server::builder().add_service(server);
            router.serve_with_incoming(incoming(listener)).await
        });
        Ok(Self {
            service,
            address,
            _runtime: runtime,
        })
    }

    /// Returns the address to give a client.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns what the leader knows. Clients wait until the guard is dropped.
    pub fn lock(&self) -> MutexGuard<'_, Leader> {
        self.service.lock()
    }
}

#[derive(Clone, Debug, Default)]
struct Service(Arc<Mutex<Leader>>);

impl Service {
    fn lock(&self) -> MutexGuard<'_, Leader> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn needs_agents() -> GrpcStatus {
    GrpcStatus::unimplemented("the stand-in for the leader has no agents")
}

#[tonic::async_trait]
impl Metadata for Service {
    async fn propose(
        &self,
        request: Request<grpc::ProposeRequest>,
    ) -> Result<Response<grpc::ProposeReply>, GrpcStatus> {
        let proposed = envelope::open(Kind::PROPOSAL, &request.get_ref().proposal)
            .map_err(|error| GrpcStatus::invalid_argument(error.to_string()))?;
        let Proposed::Command(mut command) = proposed else {
            return Err(needs_agents());
        };
        let leader = &mut *self.lock();
        let version = leader.state.map.version;
        let is_of_receivers = matches!(*command, weft_state::Command::Notify(_));
        let stamp = Caller::of(&request).stamp(leader.time, &command);
        command.set_request_time(stamp.time);
        let reply = match leader.state.map.check_not_shut_down(&command) {
            Ok(()) => leader.state.apply(command.stamped(leader.state.map.level, stamp)),
            Err(refusal) => Reply::Refused(refusal),
        };
        leader.changes +=
            u64::from(leader.state.map.version != version || is_of_receivers && reply == Reply::Applied);
        let result = grpc::propose_reply::Result::Reply(envelope::seal(Kind::PROPOSAL, &reply));
        Ok(Response::new(grpc::ProposeReply {
            result: Some(result),
            messages: Vec::new(),
        }))
    }

    async fn query(
        &self,
        request: Request<grpc::QueryRequest>,
    ) -> Result<Response<grpc::QueryReply>, GrpcStatus> {
        let query: Query = envelope::open(Kind::QUERY, &request.get_ref().query)
            .map_err(|error| GrpcStatus::invalid_argument(error.to_string()))?;
        let leader = self.lock();
        let reply = query.evaluate(&leader.state, || leader.status(), || leader.health());
        let result = grpc::query_reply::Result::Reply(envelope::seal(Kind::QUERY, &reply));
        Ok(Response::new(grpc::QueryReply { result: Some(result) }))
    }

    async fn report(
        &self,
        _: Request<grpc::ReportRequest>,
    ) -> Result<Response<grpc::ReportReply>, GrpcStatus> {
        Err(needs_agents())
    }

    type WatchStream = Empty<Result<grpc::WatchReply, GrpcStatus>>;

    async fn watch(&self, _: Request<grpc::WatchRequest>) -> Result<Response<Self::WatchStream>, GrpcStatus> {
        Err(needs_agents())
    }

    type SessionStream = Empty<Result<grpc::HeartbeatReply, GrpcStatus>>;

    async fn session(
        &self,
        _: Request<Streaming<grpc::Heartbeat>>,
    ) -> Result<Response<Self::SessionStream>, GrpcStatus> {
        Err(needs_agents())
    }
}
