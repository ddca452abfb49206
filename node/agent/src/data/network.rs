//! This node's connections with other agents: how it dials them, where it listens, and whom it serves.
//!
//! `docs/design/transports.md` has the design, and `docs/operating/networks.md` the settings.

mod dial;
mod gate;
mod listen;
mod locked_memory;
mod plan;
mod tickets;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::watch;
use weft_common::config::FabricConfig;
use weft_common::supervisor;
use weft_initiator::dial::Dialer;
use weft_metadata::client::MetadataClient;
use weft_proto::id::{IncarnationId, NodeId};
use weft_security::Identity;
use weft_state::endpoints::FabricEndpoints;
use weft_state::map::NodeState;
use weft_state::security::Phase;
use weft_state::{ClusterMap, Command};

use dial::MemberDialer;
pub(super) use gate::Gate;
use plan::{Plan, Plans};

weft_proto::metrics! {
    ASSOCIATIONS = "weft_agent_fabric_associations", Gauge, "", ["transport"],
        "Associations of this agent with the drives and volume owners of other nodes, by transport: tls, quic, tcp \
         (unencrypted after a TLS handshake), rdma (likewise), plain and plain_rdma (unauthenticated, in an open \
         cluster).";
    UNREACHABLE_ADDRESSES = "weft_agent_fabric_unreachable_addresses", Gauge, "", [],
        "Fabric addresses that this agent cannot reach, of running nodes that are on two networks.";
}

/// Pause before the endpoints are proposed again.
const PUBLISH_RETRY: Duration = Duration::from_secs(1);

/// Interval at which both addresses of a node on two networks are tried. Nothing else would notice the loss of the
/// second one.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// The transports of one incarnation.
pub(crate) struct Network {
    node: NodeId,
    config: FabricConfig,
    /// The address of `rdma_listen`.
    rdma: Option<SocketAddr>,
    tickets: RefCell<tickets::Tickets<gate::Party>>,
    security: Identity,
    map: watch::Receiver<Arc<ClusterMap>>,
    plans: watch::Sender<Plans>,
    dialer: MemberDialer,
    /// The plans that [`Self::is_ready_for`] has tried with success.
    proven: RefCell<Vec<Plan>>,
}

impl Network {
    pub(super) fn new(
        node: NodeId,
        config: FabricConfig,
        rdma: Option<SocketAddr>,
        security: Identity,
        map: watch::Receiver<Arc<ClusterMap>>,
    ) -> Rc<Self> {
        let plans = watch::Sender::new(Plans::default());
        let network = Rc::new(Self {
            dialer: MemberDialer::new(security.clone(), plans.subscribe(), config.digests),
            node,
            config,
            rdma,
            tickets: RefCell::new(tickets::Tickets::new()),
            security,
            map,
            plans,
            proven: RefCell::default(),
        });
        network.update_plans();
        supervisor::spawn_local("security-follower", Rc::clone(&network).follow_security());
        supervisor::spawn_local("network-prober", Rc::clone(&network).probe_networks());
        network
    }

    /// Returns the dialer for other nodes, which it knows by their NVMe addresses. Not for external targets.
    pub(crate) fn dialer(&self) -> Arc<dyn Dialer> {
        Arc::new(self.dialer.clone())
    }

    /// Applies the latest map and phase. Associations whose plan changes are replaced.
    pub(super) fn update_plans(&self) {
        let latest = plan::plans(&self.map.borrow(), self.config.transport, self.security.phase());
        self.plans
            .send_if_modified(|plans| std::mem::replace(plans, latest) != *plans);
    }

    async fn follow_security(self: Rc<Self>) {
        let mut changes = self.security.changes();
        loop {
            self.update_plans();
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    fn endpoints(&self) -> FabricEndpoints {
        let rdma = self.rdma;
        FabricEndpoints {
            rdma,
            rdma_for_nodes: rdma.is_some()
                && self.config.transport == weft_common::config::fabric::Transport::Rdma,
            ..self.config.endpoints()
        }
    }

    fn is_published(&self, map: &ClusterMap) -> bool {
        let own = map.nodes.get(&self.node);
        own.is_none_or(|own| own.fabric == self.endpoints())
    }

    /// Puts this node's endpoints into the map.
    pub(super) async fn publish(self: Rc<Self>, client: MetadataClient, by: IncarnationId) {
        let mut map = self.map.clone();
        let is_due = |map: &Arc<ClusterMap>| !self.is_published(map);
        while map.wait_for(is_due).await.is_ok() {
            let endpoints = self.endpoints();
            if let Err(error) = client
                .propose(Command::SetFabricEndpoints { by, endpoints })
                .await
            {
                tracing::warn!(%error, "cannot publish this node's fabric addresses; retrying");
            }
            tokio::time::sleep(PUBLISH_RETRY).await;
        }
    }

    fn plans_of_others(&self) -> Vec<Plan> {
        let plans = self.plans.borrow();
        plans
            .values()
            .filter(|plan| plan.node != self.node)
            .cloned()
            .collect()
    }

    /// Checks whether this node may confirm `phase`.
    pub(super) async fn is_ready_for(&self, phase: Phase) -> Result<(), String> {
        self.update_plans();
        match phase {
            Phase::Open | Phase::Required => Ok(()),
            // The next phase checks the endpoints that are in the map.
            Phase::Enrolling => self
                .is_published(&self.map.borrow())
                .then_some(())
                .ok_or_else(|| "its fabric addresses are not published yet".to_owned()),
            Phase::Checking => {
                let checks = self.plans_of_others().into_iter().map(|plan| self.prove(plan));
                join_all(checks).await.into_iter().collect()
            }
            Phase::Switching if self.security.phase() < phase => {
                Err("it does not dial securely yet".to_owned())
            }
            Phase::Switching => match self.dialer.any_plain_association() {
                Some((node, address)) => Err(format!(
                    "it still has a plain association with node {node} at {address}"
                )),
                None => Ok(()),
            },
        }
    }

    async fn prove(&self, mut plan: Plan) -> Result<(), String> {
        plan.is_secure = true;
        if self.proven.borrow().contains(&plan) {
            return Ok(());
        }
        self.dialer.probe(&plan).await.map_err(|error| {
            let (node, transport) = (&plan.name, plan.transport.label());
            format!("it cannot reach node {node} by {transport}: {error}")
        })?;
        self.proven.borrow_mut().push(plan);
        Ok(())
    }

    async fn probe_networks(self: Rc<Self>) {
        let mut unreachable: BTreeSet<SocketAddr> = BTreeSet::new();
        loop {
            metrics::gauge!(UNREACHABLE_ADDRESSES).set(unreachable.len() as f64);
            tokio::time::sleep(PROBE_INTERVAL).await;
            let map = self.map.borrow().clone();
            let is_up = |plan: &Plan| {
                map.nodes
                    .get(&plan.node)
                    .is_some_and(|node| node.state == NodeState::Up)
            };
            let plans = self.plans_of_others().into_iter();
            let single: Vec<Plan> = plans
                .filter(|plan| plan.addresses.len() > 1 && is_up(plan))
                .flat_map(Plan::for_each_address)
                .collect();
            let results = join_all(single.iter().map(|plan| self.dialer.probe(plan))).await;
            let before = std::mem::take(&mut unreachable);
            for (plan, result) in single.iter().zip(results) {
                let (node, address) = (&plan.name, plan.addresses[0]);
                unreachable.extend(result.is_err().then_some(address));
                match (result, before.contains(&address)) {
                    (Err(error), false) => {
                        tracing::warn!(node, %error, "node is unreachable on one of its networks")
                    }
                    (Ok(()), true) => {
                        tracing::info!(node, %address, "node is reachable on this network again")
                    }
                    _ => {}
                }
            }
        }
    }

    /// Returns this node's associations with other nodes, counted by node, address and transport.
    pub(super) fn inspect(&self) -> serde_json::Value {
        self.dialer.inspect()
    }
}
