//! Executes the decisions of [`weft_incarnation::forwarding`] with simulated time and connections, as
//! `node/agent/src/data/route.rs` does with tokio and the initiator.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::{Either, ready, select};
use weft_block::BlockError;
use weft_incarnation::forwarding::{
    self, Action, ConnectBackoff, Deadline, OnError, Policy, RECONNECT_PAUSE, Served,
};
use weft_proto::id::{NodeId, VolumeId};

use super::agent::{Agent, Serving};
use super::association::Kind;
use super::command::{HostCommand, InFlight};
use super::connection::Connection;
use super::process::timestamp;

/// The routing state of one host on one agent. A real host has an association for each volume, whereas a simulated host
/// sends the commands of all volumes over one connection.
pub(super) struct Routes {
    policy: Policy,
    links: RefCell<BTreeMap<VolumeId, Rc<OwnerLink>>>,
}

/// The connection to the owner of one volume, in the name of one host.
#[derive(Default)]
struct OwnerLink {
    connection: RefCell<Option<Rc<Connection>>>,
    /// Held during a connection attempt. It is granted in order of request, so a run stays deterministic.
    connecting: tokio::sync::Mutex<()>,
    backoff: ConnectBackoff,
}

impl Routes {
    /// Returns the state for a host with the keep-alive timeout `kato`.
    pub(super) fn new(kato: Option<Duration>) -> Rc<Self> {
        Rc::new(Self {
            policy: Policy::new(kato),
            links: RefCell::default(),
        })
    }

    /// Ends the host's association and resets its connections to owners.
    pub(super) fn close(&self) {
        self.policy.close();
        for link in self.links.take().values() {
            if let Some(connection) = link.connection.take() {
                connection.give_up();
            }
        }
    }

    fn link(&self, volume: VolumeId) -> Rc<OwnerLink> {
        Rc::clone(self.links.borrow_mut().entry(volume).or_default())
    }

    /// Returns the connection of `volume` if it is open and leads to `owner`.
    fn connected_to(&self, volume: VolumeId, owner: NodeId) -> Option<Rc<Connection>> {
        let connection = self.link(volume).connection.borrow().clone();
        connection.filter(|connection| connection.to() == owner && !connection.is_lost())
    }
}

impl Agent {
    /// Submits a command of a host that never retries on another path, and so needs no keep-alive timeout.
    pub(super) fn submit_single_path(self: &Rc<Self>, host: NodeId, command: HostCommand) -> InFlight {
        let routes = {
            let mut hosts = self.single_path_routes.borrow_mut();
            Rc::clone(hosts.entry(host).or_insert_with(|| Routes::new(None)))
        };
        self.submit(&routes, command, self.process.instant())
    }

    /// Submits a command that another agent has forwarded.
    pub(super) fn submit_forwarded(&self, command: &HostCommand) -> InFlight {
        match forwarding::route_forwarded(self.served(command.volume)) {
            Ok(serving) => self.execute(serving, command),
            Err(error) => ready(Err(error)).boxed_local(),
        }
    }

    /// Submits a host's command. If it has a route, it starts within this call, so commands keep their order.
    pub(super) fn submit(
        self: &Rc<Self>,
        routes: &Rc<Routes>,
        command: HostCommand,
        arrived: Instant,
    ) -> InFlight {
        let now = || self.process.instant();
        let deadline = routes.policy.deadline(arrived, now);
        let connection = |owner: &NodeId| routes.connected_to(command.volume, *owner);
        let mut first = match routes
            .policy
            .route_new(deadline, self.served(command.volume), connection, now)
        {
            Action::Serve(serving) => Some(self.execute(serving, &command)),
            Action::Forward { connection, .. } => Some(forward(&connection, &command)),
            Action::Connect { .. } | Action::Wait { .. } | Action::Refuse(_) => None,
        };
        let (agent, routes) = (Rc::clone(self), Rc::clone(routes));
        let running = async move {
            loop {
                let attempt = match first.take() {
                    Some(attempt) => attempt,
                    None => agent.submit_when_routed(&routes, &command, deadline).await?,
                };
                let error = match attempt.await {
                    Ok(bytes) => return Ok(bytes),
                    Err(error) => error,
                };
                match forwarding::on_error(error, deadline, || agent.process.instant()) {
                    OnError::Retry { pause } => {
                        agent.process.within(pause, agent.next_route_change()).await;
                    }
                    // A simulated connection caches no size.
                    OnError::RefreshSizeAndRetry { pause } => agent.process.sleep(pause).await,
                    OnError::Fail(error) => return Err(error),
                }
            }
        };
        running.boxed_local()
    }

    /// Waits for a route and submits the command, unless it is refused first.
    async fn submit_when_routed(
        self: &Rc<Self>,
        routes: &Rc<Routes>,
        command: &HostCommand,
        deadline: Deadline,
    ) -> Result<InFlight, BlockError> {
        let (volume, process) = (command.volume, &self.process);
        let time_left = |until| timestamp(until).since(process.now());
        loop {
            let connection = |owner: &NodeId| routes.connected_to(volume, *owner);
            match routes
                .policy
                .route_waiting(deadline, self.served(volume), connection, process.instant())
            {
                Action::Serve(serving) => return Ok(self.execute(serving, command)),
                Action::Forward { connection, .. } => return Ok(forward(&connection, command)),
                Action::Connect { owner, until } => {
                    // A task of its own, so that the attempt outlives this command and serves the next one.
                    let (sender, connected) = tokio::sync::oneshot::channel();
                    let (agent, routes) = (Rc::clone(self), Rc::clone(routes));
                    process.spawn(async move {
                        let _ = sender.send(agent.connect(&routes, volume, owner).await);
                    });
                    if let Some(Ok(false)) = process.within(time_left(until), connected).await {
                        process.sleep(RECONNECT_PAUSE).await;
                    }
                }
                Action::Wait { until } => {
                    process.within(time_left(until), self.next_route_change()).await;
                }
                Action::Refuse(error) => return Err(error),
            }
        }
    }

    /// Connects to the owner in the host's name, one attempt at a time. Returns whether there is a connection now.
    async fn connect(&self, routes: &Routes, volume: VolumeId, owner: NodeId) -> bool {
        let link = routes.link(volume);
        let _one_at_a_time = link.connecting.lock().await;
        if routes.connected_to(volume, owner).is_some() {
            return true;
        }
        if !link.backoff.allows_attempt(self.process.instant()) {
            return false;
        }
        drop(link.connection.take());
        let kato = routes.policy.forward_kato();
        let opening = Connection::open(&self.cluster, &self.process, owner, Kind::Forwarder, kato);
        let moved = async {
            while matches!(self.served(volume), Served::By(node) if node == owner) {
                self.next_route_change().await;
            }
        };
        match select(pin!(opening), pin!(moved)).await {
            Either::Left((Some(connection), _)) => {
                self.ends.add_connection(&connection);
                *link.connection.borrow_mut() = Some(connection);
                true
            }
            Either::Left((None, _)) => {
                link.backoff.record_failure(self.process.instant());
                false
            }
            Either::Right(_) => false,
        }
    }

    /// Returns where `volume` is served, according to this agent's engines and its map.
    fn served(&self, volume: VolumeId) -> Served<Serving, NodeId> {
        match self.engines.borrow().get(&volume) {
            Some(serving) if serving.lease_lost.holds() => Served::Nowhere,
            Some(serving) => Served::Here(serving.clone()),
            None => {
                let phase = self.map.borrow().volumes.get(&volume).map(|volume| volume.phase);
                let owner = phase.and_then(|phase| forwarding::remote_owner(phase, self.node));
                owner.map_or(Served::Nowhere, Served::By)
            }
        }
    }

    async fn next_route_change(&self) {
        let mut changes = self.routes_changed.subscribe();
        drop(changes.borrow_and_update());
        changes.changed().await;
    }
}

/// Sends a command to the owner. A simulated connection has no send queue, so it meets any submit deadline.
fn forward(connection: &Rc<Connection>, command: &HostCommand) -> InFlight {
    let sent = connection.send(command.clone());
    // Like the initiator: if the connection is lost, the command may have been executed.
    async move { sent.await.unwrap_or(Err(BlockError::Unknown)) }.boxed_local()
}
