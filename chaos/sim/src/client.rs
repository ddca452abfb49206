//! The way to the metadata service: finds the leader, asks again with the same content until there is a reply, and is
//! sometimes heard twice, the second time seconds later.
//!
//! A counterpart of `metadata/src/client.rs` without gRPC.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use weft_incarnation::metadata::{ClusterLoad, Metadata, MetadataError, ReplyFuture};
use weft_proto::band::{Band, EpochGrant, Replacement};
use weft_proto::id::{IncarnationId, MapVersion, NodeId, VolumeId};
use weft_state::command::BandRequest;
use weft_state::command::{Refusal, ReplacementRequest, Reply};
use weft_state::healing::QuarantinedChunk;
use weft_state::report::AgentReport;
use weft_state::{ClusterMap, Command};

use super::cluster::Cluster;
use super::process::Process;
use super::raft::{Request, Response};
use super::steps::Step;

/// Until one member counts as unresponsive.
const ATTEMPT: Duration = Duration::from_millis(1000);
/// The same for a heartbeat: well below the second that a new leader gives sessions to come.
const SESSION_ATTEMPT: Duration = Duration::from_millis(300);
/// Between attempts.
const PAUSE: Duration = Duration::from_millis(50);
/// One request in so many is heard twice although nothing is wrong with the wires.
const REPEATED_ONE_IN: u64 = 100;

/// A client of the metadata service in one process.
pub(super) struct Client {
    cluster: Rc<Cluster>,
    process: Process,
    guess: Cell<NodeId>,
}

impl Client {
    pub(super) fn new(cluster: &Rc<Cluster>, process: &Process) -> Rc<Self> {
        Rc::new(Self {
            cluster: Rc::clone(cluster),
            process: process.clone(),
            guess: Cell::new(cluster.raft.voters()[0]),
        })
    }

    /// Sends a report once. The next one replaces it anyway.
    pub(super) async fn report(&self, report: AgentReport) {
        self.try_once(Request::Report(Box::new(report)), SESSION_ATTEMPT)
            .await;
    }

    /// Asks until a leader responds.
    async fn ask(&self, request: Request) -> Response {
        loop {
            if let Some(response) = self.try_once(request.clone(), ATTEMPT).await {
                return response;
            }
            self.process.sleep(PAUSE).await;
        }
    }

    fn guess_next(&self, to: NodeId) {
        let voters = self.cluster.raft.voters();
        let at = voters.iter().position(|voter| *voter == to).unwrap_or(0);
        self.guess.set(voters[(at + 1) % voters.len()]);
    }

    async fn try_once(&self, request: Request, limit: Duration) -> Option<Response> {
        let to = self.guess.get();
        let network = &self.cluster.network;
        if network.is_cut_from_metadata(self.process.node) {
            self.process.sleep(limit).await;
            return None;
        }
        let ends = [self.process.node, to];
        let is_lost = ends[0] != ends[1] && network.small_mtu.get().is_some_and(|node| ends.contains(&node));
        if is_lost {
            self.process.sleep(limit).await;
            self.guess_next(to);
            return None;
        }
        if network.is_bad() || network.chance(1, REPEATED_ONE_IN) {
            self.cluster.repeat(&self.process, to, request.clone());
        }
        let cluster = Rc::clone(&self.cluster);
        let reply = self
            .cluster
            .call(&self.process, to, limit, move |agent| {
                cluster.serve(agent, request).boxed_local()
            })
            .await;
        match reply {
            Ok(Response::NotLeader(Some(leader))) => self.guess.set(leader),
            Ok(Response::NotLeader(None) | Response::Unknown) | Err(_) => self.guess_next(to),
            Ok(response) => return Some(response),
        }
        None
    }

    /// Proposes until there is a reply.
    pub(super) async fn propose(&self, command: Command) -> Result<Reply, Refusal> {
        match self.ask(Request::Propose(Box::new(command))).await {
            Response::Reply(reply) => reply.accepted(),
            _ => unreachable!("a proposal is answered with a reply"),
        }
    }

    /// The map, once it is newer than `known`; `None` when nobody told in time.
    pub(super) async fn map_after(&self, known: MapVersion) -> Option<Arc<ClusterMap>> {
        match self.try_once(Request::Map(known), ATTEMPT).await {
            Some(Response::Map(map)) => Some(map),
            _ => None,
        }
    }

    /// Whether the leader holds the incarnation to be live; `None` without a leader.
    pub(super) async fn heartbeat(&self, incarnation: IncarnationId) -> Option<bool> {
        match self
            .try_once(Request::Heartbeat(incarnation), SESSION_ATTEMPT)
            .await
        {
            Some(Response::Heard(live)) => Some(live),
            _ => None,
        }
    }
}

impl Cluster {
    /// The same request, heard twice: now, or after whatever its sender has done since it got its reply. A sender that
    /// asked again because the reply was late leaves such a one behind, in a socket or in the queue of a member that
    /// was slow.
    fn repeat(self: &Rc<Self>, from: &Process, to: NodeId, request: Request) {
        let late = if self.network.chance(1, 2) {
            self.network.lateness()
        } else {
            Duration::ZERO
        };
        let from = (from.node, from.id);
        let cluster = Rc::clone(self);
        let world = self.world();
        world.at(world.now().after(late), None, move |_| {
            cluster.transmit(from, to, move |cluster| {
                let Some(agent) = cluster.agent(to) else { return };
                let again = Rc::clone(cluster);
                agent.process.clone().spawn(async move {
                    drop(again.serve(agent, request).await);
                });
            });
        });
    }
}

/// The client as an incarnation asks it.
pub(super) struct Service(pub(super) Rc<Client>);

impl Service {
    /// What is under way until a command is completed.
    fn step(command: &Command) -> Option<Step> {
        match command {
            Command::PublishRoot { .. } => Some(Step::Checkpoint),
            Command::FinishTakeover { .. } => Some(Step::Finish),
            Command::ReturnBands { .. } => Some(Step::Grant),
            Command::RecordRegistrations { .. } => Some(Step::Register),
            _ => None,
        }
    }
}

impl Metadata for Service {
    fn propose(&self, command: Command) -> ReplyFuture<Reply> {
        let client = Rc::clone(&self.0);
        async move {
            let _under = Self::step(&command).map(|step| client.cluster.steps.enter(step));
            Ok(client.propose(command).await?)
        }
        .boxed_local()
    }

    fn grant_bands(&self, request: BandRequest) -> ReplyFuture<Vec<Band>> {
        let client = Rc::clone(&self.0);
        async move {
            let _under = client.cluster.steps.enter(Step::Grant);
            let Response::Reply(reply) = client.ask(Request::GrantBands(request)).await else {
                unreachable!("a request for bands is answered with a reply");
            };
            match reply.accepted()? {
                Reply::Bands(bands) => Ok(bands),
                _ => Err(unexpected()),
            }
        }
        .boxed_local()
    }

    fn grant_replacement(&self, request: ReplacementRequest) -> ReplyFuture<Replacement> {
        let client = Rc::clone(&self.0);
        async move {
            let Response::Reply(reply) = client.ask(Request::GrantReplacement(request)).await else {
                unreachable!("a request for a chunk is answered with a reply");
            };
            match reply.accepted()? {
                Reply::Replacement(replacement) => Ok(replacement),
                _ => Err(unexpected()),
            }
        }
        .boxed_local()
    }

    fn epoch_grant(&self, volume: VolumeId) -> ReplyFuture<Option<EpochGrant>> {
        let client = Rc::clone(&self.0);
        async move {
            match client.ask(Request::EpochGrant(volume)).await {
                Response::EpochGrant(grant) => Ok(grant),
                _ => Err(unexpected()),
            }
        }
        .boxed_local()
    }

    fn bands(&self, volume: VolumeId) -> ReplyFuture<Option<Vec<Band>>> {
        let client = Rc::clone(&self.0);
        async move {
            match client.ask(Request::Bands(volume)).await {
                Response::Bands(bands) => Ok(bands),
                _ => Err(unexpected()),
            }
        }
        .boxed_local()
    }

    fn load(&self) -> ReplyFuture<ClusterLoad> {
        let client = Rc::clone(&self.0);
        async move {
            match client.ask(Request::Load).await {
                Response::Load(load) => Ok(load),
                _ => Err(unexpected()),
            }
        }
        .boxed_local()
    }

    fn quarantined(&self, incarnation: IncarnationId) -> ReplyFuture<Vec<QuarantinedChunk>> {
        let client = Rc::clone(&self.0);
        async move {
            match client.ask(Request::Quarantined(incarnation)).await {
                Response::Quarantined(chunks) => Ok(chunks),
                _ => Err(unexpected()),
            }
        }
        .boxed_local()
    }
}

fn unexpected() -> MetadataError {
    MetadataError::NoReply("an answer to another question".into())
}
