//! The cluster's health: the leader's assessment, or what each agent knows when there is no leader.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use schemars::JsonSchema;
use serde::Serialize;
use weft_health::{Check, ClusterHealth, Code, HealthStatus, Severity, Tolerance};
use weft_message::{Message, message};
use weft_proto::id::VolumeId;
use weft_state::redundancy::VolumeHealth;
use weft_state::{ClusterMap, Level, Scope};

use crate::agent_state::{AgentState, IN_NO_CLUSTER};
use crate::{Client, ClusterStatus, Error, Result};

/// Time to search for a leader before the agents are asked one by one.
const FIRST_SEARCH_TIMEOUT: Duration = Duration::from_secs(2);
/// Time to search again among the agents that replied. Together with the first search it outlasts an election.
const SECOND_SEARCH_TIMEOUT: Duration = Duration::from_secs(3);

/// The code of the check that fails when no agent of a cluster replies.
pub const NO_AGENT: &str = "no_agent";

/// The verdict on a cluster, and the findings that lead to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct HealthReport {
    /// The verdict.
    pub status: HealthStatus,
    /// The findings, most severe first.
    pub checks: Vec<Check>,
    /// Without a leader: what each agent knows.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub agents: Vec<AgentHealth>,
    /// The further failures that every volume tolerates. Absent without volumes, and if it is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub may_fail: Option<Tolerance>,
}

/// What one agent knows without a leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct AgentHealth {
    /// Its node's name, or its address if no agent knows the name.
    pub node: String,
    /// Its control address.
    pub address: String,
    /// `running`, `starting`, `in no cluster` or `unreachable`.
    pub state: String,
    /// Number of the volumes that it knows about, for each health that occurs.
    pub volumes_by_health: BTreeMap<VolumeHealth, usize>,
    /// Its findings. Those about nodes and drives are as old as its last cluster map.
    pub checks: Vec<Check>,
}

/// The outcome of [`Client::overview`] when no leader replies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NoLeader {
    /// The error that other operations end with.
    pub error: Error,
    /// What the agents know.
    pub health: HealthReport,
}

/// The code of the check that a client makes if the cluster refuses it.
pub const ACCESS_DENIED: &str = "access_denied";

/// The reply of the agent at each address; `None` if there was none.
type Survey = BTreeMap<String, Option<AgentState>>;

impl Client {
    /// Returns the cluster's health within a few seconds. A missing leader or agent is a finding, and not an error.
    pub async fn health(&self) -> HealthReport {
        let assess = |client: Self| async move { client.assessment().await };
        match self.ask_leader_briefly(assess).await {
            Ok(health) => HealthReport::of(&health),
            Err(no_leader) => no_leader.health,
        }
    }

    /// Returns [`Client::status`], but gives up on the leader after a few seconds.
    ///
    /// # Errors
    /// What the agents know without a leader.
    pub async fn overview(&self) -> Result<ClusterStatus, Box<NoLeader>> {
        self.ask_leader_briefly(|client| async move { client.status().await })
            .await
    }

    /// Returns the leader's assessment.
    pub(crate) async fn assessment(&self) -> Result<ClusterHealth> {
        self.explain(self.metadata.health().await).await
    }

    /// Returns the leader's verdicts on at least the volumes of `map`.
    pub(crate) async fn assessment_for(&self, map: &ClusterMap) -> Result<ClusterHealth> {
        if !map.is_partial {
            return self.assessment().await;
        }
        self.assessment_of(&Scope::of(map.volumes.keys().copied())).await
    }

    /// Returns the leader's verdicts on at least the volumes of `scope`.
    pub(crate) async fn assessment_of(&self, scope: &Scope) -> Result<ClusterHealth> {
        self.explain(self.metadata.health_of(scope).await).await
    }

    /// Returns the capacity of the pools, and the verdicts on at least the volumes `ids`.
    pub(crate) async fn assessment_of_pools(&self, ids: &[VolumeId]) -> Result<ClusterHealth> {
        let scope = Scope {
            has_pools: true,
            ..Scope::of(ids.iter().copied())
        };
        self.assessment_of(&scope).await
    }

    fn refused(&self, code: &str, error: Error) -> Box<NoLeader> {
        let action = error.hint().cloned().unwrap_or_default();
        let refusal = check(code, Severity::Error, error.message(), action, self.seeds.clone());
        let health = HealthReport::new(vec![refusal]);
        Box::new(NoLeader { error, health })
    }

    async fn ask_leader_briefly<T, F>(&self, ask: impl Fn(Self) -> F) -> Result<T, Box<NoLeader>>
    where
        F: Future<Output = Result<T>>,
    {
        let ask = &ask;
        let attempt = |client: Self, search: Duration| async move {
            let search = client.metadata.clone().with_deadline(search.min(self.timeout));
            let map = search.map_without_volumes().await.ok()?;
            let client = client.with_timeout(SECOND_SEARCH_TIMEOUT.min(self.timeout));
            if map.level < Level::FLOOR
                && let Err(error) = client.map_without_volumes().await
            {
                return Some(Err(self.refused(Code::UpgradeUnfinished.label(), error)));
            }
            match ask(client).await {
                Ok(reply) => Some(Ok(reply)),
                Err(error) if error.is_denial() => Some(Err(self.refused(ACCESS_DENIED, error))),
                Err(_) => None,
            }
        };
        if let Some(outcome) = attempt(self.clone(), FIRST_SEARCH_TIMEOUT).await {
            return outcome;
        }
        // Addresses that hang may have used up the first search.
        let (access, mut survey) = tokio::join!(self.check_access(), self.survey());
        if let Err(error) = access {
            return Err(self.refused(ACCESS_DENIED, error));
        }
        if let Ok(client) = self.at(members(&survey))
            && let Some(outcome) = attempt(client, SECOND_SEARCH_TIMEOUT).await
        {
            return outcome;
        }
        // The agents have had a few seconds more to notice what is missing.
        survey.extend(inspect_all(self, members(&survey)).await);
        Err(Box::new(NoLeader::new(&self.seeds, &survey)))
    }

    /// Returns the error for a cluster without a leader, if the cluster is shut down as far as its agents know.
    pub(crate) async fn shut_down_without_leader(&self) -> Option<Error> {
        let survey = self.survey().await;
        is_shut_down(&survey).then(|| NoLeader::new(&self.seeds, &survey).error)
    }

    /// Asks the agents at the given addresses, and then all others that those know.
    async fn survey(&self) -> Survey {
        let mut survey = inspect_all(self, self.seeds.clone()).await;
        let others: Vec<String> = names(&survey)
            .into_keys()
            .filter(|address| !survey.contains_key(address))
            .collect();
        survey.extend(inspect_all(self, others).await);
        survey
    }
}

async fn inspect_all(client: &Client, addresses: Vec<String>) -> Survey {
    let replies = addresses.into_iter().map(|address| async move {
        let parts = weft_proto::grpc::admin::StateParts {
            health: true,
            ..Default::default()
        };
        let agent = client.inspect_parts(&address, parts, 0).await.ok();
        (address, agent)
    });
    join_all(replies).await.into_iter().collect()
}

/// Returns the addresses of the agents that replied and belong to a cluster.
fn members(survey: &Survey) -> Vec<String> {
    let is_member = |agent: &AgentState| agent.state() != Some(IN_NO_CLUSTER);
    let members = survey
        .iter()
        .filter(|(_, agent)| agent.as_ref().is_some_and(is_member));
    members.map(|(address, _)| address.clone()).collect()
}

/// Whether the cluster is shut down by the newest map that an agent has.
fn is_shut_down(survey: &Survey) -> bool {
    let newest = survey.values().flatten().max_by_key(|agent| agent.map_version());
    newest.is_some_and(AgentState::is_shut_down)
}

/// Returns the nodes' names by their control addresses.
fn names(survey: &Survey) -> BTreeMap<String, String> {
    let nodes = survey.values().flatten().flat_map(AgentState::nodes);
    nodes.map(|(name, address)| (address, name)).collect()
}

impl HealthReport {
    pub(crate) fn new(checks: Vec<Check>) -> Self {
        Self {
            status: HealthStatus::of(&checks),
            checks,
            agents: Vec::new(),
            may_fail: None,
        }
    }

    pub(crate) fn of(health: &ClusterHealth) -> Self {
        Self {
            may_fail: health.may_fail(),
            ..Self::new(health.checks.clone())
        }
    }
}

impl NoLeader {
    pub(crate) fn new(seeds: &[String], survey: &Survey) -> Self {
        if members(survey).is_empty() {
            let error = match survey.iter().find(|(_, agent)| agent.is_some()) {
                Some((address, _)) => Error::in_no_cluster(address),
                None => Error::no_agent(format!("no agent replies at {}", seeds.join(", "))),
            };
            let (message, action) = (error.message(), error.hint().cloned().unwrap_or_default());
            let health = HealthReport::new(vec![check(
                NO_AGENT,
                Severity::Error,
                message,
                action,
                seeds.to_vec(),
            )]);
            return Self { error, health };
        }
        let names = names(survey);
        // A seed may be another spelling of a node's address.
        let nodes = survey
            .iter()
            .filter(|(address, _)| names.is_empty() || names.contains_key(*address));
        let agents = nodes.map(|(address, agent)| {
            AgentHealth::new(names.get(address).unwrap_or(address), address, agent.as_ref())
        });
        let mut agents: Vec<AgentHealth> = agents.collect();
        agents.sort_by(|a, b| a.node.cmp(&b.node));
        let down: Vec<&AgentHealth> = agents
            .iter()
            .filter(|agent| survey[&agent.address].is_none())
            .collect();
        if is_shut_down(survey) {
            // The agents may be cut off from a majority that has resumed.
            let message =
                "no leader replies; the cluster was shut down when the agents that reply last heard of it";
            let silent = Vec::from_iter(down.iter().map(|agent| agent.node.clone()));
            let action = format!(
                "start these servers, or check the network if they run: {}",
                silent.join(", ")
            );
            let note = check(
                Code::ClusterShutDown.label(),
                Severity::Note,
                message,
                &action,
                silent,
            );
            return Self {
                error: Error::unreachable(message).with_hint(action),
                health: HealthReport::new(vec![note]),
            };
        }
        let mut checks = vec![Check::no_leader()];
        let error = if down.is_empty() {
            Error::unreachable("the cluster has no leader, although all its agents reply")
                .with_hint("check the network between them, and their logs")
        } else {
            let listed: Vec<String> = down
                .iter()
                .map(|agent| format!("{} ({})", agent.node, agent.address))
                .collect();
            let message = format!("nodes whose agent does not reply: {}", listed.join(", "));
            let subjects = down.iter().map(|agent| agent.node.clone()).collect();
            // A member has replied, so at least its recorded address is wrong.
            let moved = members(survey)
                .into_iter()
                .next()
                .filter(|_| down.len() == agents.len());
            let action = moved.as_ref().map(|address| {
                message!(
                    "if the servers have new addresses, run `weft join --cluster {address} --agent NEW_ADDRESS` for each of the \
                     others; otherwise start their agents"
                )
            });
            // With a majority of the nodes up, the silent agents may be no voters.
            if 2 * down.len() >= agents.len() {
                checks[0].causes = vec![Code::NodeDown.label().to_owned()];
            }
            checks.push(check(
                Code::NodeDown.label(),
                Severity::Error,
                &message,
                action.clone().unwrap_or_else(|| message!("start their agents")),
                subjects,
            ));
            match moved.zip(action) {
                Some((address, action)) => Error::unreachable(format!(
                    "the cluster has no leader; an agent replies at {address}, but none at its recorded address"
                ))
                .with_hint(action),
                None => Error::too_few_voters(&listed),
            }
        };
        let health = HealthReport {
            agents,
            ..HealthReport::new(checks)
        };
        Self { error, health }
    }
}

impl AgentHealth {
    fn new(node: &str, address: &str, agent: Option<&AgentState>) -> Self {
        let health = agent.and_then(AgentState::health);
        Self {
            node: node.to_owned(),
            address: address.to_owned(),
            state: agent
                .map_or("unreachable", |agent| agent.state().unwrap_or("running"))
                .to_owned(),
            volumes_by_health: health
                .as_ref()
                .map(|health| count_by_health(health, |_| true))
                .unwrap_or_default(),
            checks: health.map(|health| health.checks).unwrap_or_default(),
        }
    }
}

pub(crate) fn count_by_health(
    health: &ClusterHealth,
    is_counted: impl Fn(&VolumeId) -> bool,
) -> BTreeMap<VolumeHealth, usize> {
    let mut counts = BTreeMap::new();
    for (_, volume) in health.volumes.iter().filter(|(id, _)| is_counted(id)) {
        *counts.entry(volume.health).or_default() += 1;
    }
    counts
}

/// Builds a finding of the client's own.
pub(crate) fn check(
    code: &str,
    severity: Severity,
    message: &str,
    action: impl Into<Message>,
    subjects: Vec<String>,
) -> Check {
    Check {
        count: subjects.len(),
        subjects,
        ..Check::new(code, severity, message, &action.into())
    }
}
