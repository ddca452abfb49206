//! What Kubernetes and the agents say about the storage nodes.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use futures_util::future::join_all;
use weft_client::{Client, IN_NO_CLUSTER};

use crate::objects::{ControllerRevision, DaemonSet, Node, Pod};
use crate::operator::Release;

/// The port at which the chart's agents listen.
const CONTROL_PORT: u16 = 7420;

const REVISION_LABEL: &str = "controller-revision-hash";

/// What an agent has said.
#[derive(PartialEq, Eq)]
pub(crate) enum Agent {
    InNoCluster,
    /// It is a member, and starts or stops.
    Changing,
    Serving,
    /// It has said nothing, for this reason. It may be a member of any cluster.
    Unknown(String),
}

/// A node that has an agent's pod, or should have one.
pub(crate) struct StorageNode {
    pub(crate) is_cordoned: bool,
    pub(crate) pod: Option<Pod>,
    pub(crate) agent: Agent,
}

impl StorageNode {
    fn new(is_cordoned: bool) -> Self {
        let reason = "it has no agent's pod; give agent.tolerations its taints, or remove its label";
        Self {
            is_cordoned,
            pod: None,
            agent: Agent::Unknown(reason.to_owned()),
        }
    }

    pub(crate) fn address(&self) -> Option<String> {
        let ip = self.pod.as_ref()?.status.host_ip.parse().ok()?;
        Some(SocketAddr::new(ip, CONTROL_PORT).to_string())
    }

    pub(crate) fn is_terminating(&self) -> bool {
        self.pod.as_ref().is_some_and(Pod::is_terminating)
    }

    /// Whether its agent serves, and is not about to be stopped.
    pub(crate) fn is_serving(&self) -> bool {
        self.agent == Agent::Serving && !self.is_terminating()
    }

    async fn probe(&mut self, client: &Client) {
        if self.pod.is_none() {
            return;
        }
        let Some(address) = self.address() else {
            self.agent = Agent::Unknown("its agent's pod has not started".to_owned());
            return;
        };
        self.agent = match client.inspect_agent(&address).await {
            Ok(state) if state.state() == Some(IN_NO_CLUSTER) => Agent::InNoCluster,
            Ok(state) if state.incarnation().is_some() && !state.is_stopping() => Agent::Serving,
            Ok(_) => Agent::Changing,
            Err(error) => Agent::Unknown(error.message().to_string()),
        };
    }
}

pub(crate) struct Survey {
    /// By their names, which are the same in Kubernetes and in Weft.
    pub(crate) nodes: BTreeMap<String, StorageNode>,
    /// All agents' pods, with those that are not scheduled.
    pub(crate) pods: Vec<Pod>,
    /// The revision that new pods get; `None` until Kubernetes has processed the latest change.
    revision: Option<String>,
}

impl Survey {
    /// Reads Kubernetes. The agents are unknown until [`Self::probe`].
    pub(crate) async fn read(release: &Release) -> anyhow::Result<Self> {
        let api = &release.api;
        let labels = release.labels("agent");
        let set: DaemonSet = api.require(&release.name("agent")).await?;
        let revisions: Vec<ControllerRevision> = api.list(&labels).await?;
        let latest = revisions.into_iter().max_by_key(|revision| revision.revision);
        let revision = latest
            .filter(|_| set.status.observed_generation == set.metadata.generation)
            .and_then(|mut latest| latest.metadata.labels.remove(REVISION_LABEL));
        // Not the DaemonSet's own count, which leaves out nodes that are tainted because they are down.
        let selected: Vec<Node> = api.list(&set.spec.template.spec.node_selector).await?;
        let mut nodes: BTreeMap<_, _> = selected
            .into_iter()
            .map(|node| (node.metadata.name, StorageNode::new(node.spec.unschedulable)))
            .collect();
        let pods: Vec<Pod> = api.list(&labels).await?;
        for pod in pods.iter().filter(|pod| !pod.spec.node_name.is_empty()) {
            let node = nodes.entry(pod.spec.node_name.clone());
            let node = node.or_insert_with(|| StorageNode::new(false));
            if !node.is_terminating() {
                node.pod = Some(pod.clone());
            }
        }
        Ok(Self {
            nodes,
            pods,
            revision,
        })
    }

    pub(crate) async fn probe(&mut self, client: &Client) {
        join_all(self.nodes.values_mut().map(|node| node.probe(client))).await;
    }

    /// Whether `pod` is known to differ from the one that would replace it.
    pub(crate) fn is_outdated(&self, pod: &Pod) -> bool {
        self.revision.is_some() && pod.metadata.labels.get(REVISION_LABEL) != self.revision.as_ref()
    }
}
