//! `weft recover`: restores a cluster's metadata from its drives (`docs/design/recovery.md`).
//!
//! `survey` only reads. This module has the steps that change something. Each of them may be interrupted, and the
//! command is then run again.

pub(crate) mod protocol;
mod remote;
pub mod secrets;
mod survey;

use std::path::Path;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use weft_client::Client;
use weft_incarnation::recovery::Plan;
use weft_metadata::client::MetadataClient;
use weft_security::{Credential, Key};
use weft_state::map::Phase;
use weft_state::security::TrustList;

use protocol::{Progress, Step};
pub use survey::Site;

/// How long an agent may take to restart.
const RESTART_TIMEOUT: Duration = Duration::from_secs(120);

/// How long the new leader may take for one command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// How long the command waits for the volumes to be served, after the last one that was.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Why a recovery has stopped.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The recovery is not possible as asked.
    #[error("{0}")]
    Refused(String),
    /// An agent does not reply.
    #[error("{0}")]
    Unreachable(String),
    /// A request to the cluster has failed.
    #[error(transparent)]
    Client(#[from] weft_client::Error),
}

impl Site {
    /// Returns the address of an agent whose cluster works, if there is one.
    pub fn working_agent(&self) -> Option<&str> {
        let working = self.agents.iter().find(|(_, report)| report.is_working);
        working.map(|(agent, _)| agent.address.as_str())
    }

    /// Joins the agents that an interrupted recovery has prepared to the generation that it has begun at `working`.
    /// Returns their names.
    pub async fn join_prepared(&self, working: &str) -> Result<Vec<String>, Error> {
        let maps = self
            .agents
            .iter()
            .filter(|(_, report)| report.is_working)
            .filter_map(|(_, report)| report.hint.as_ref());
        let generation = maps
            .filter_map(|map| Some(map.cluster.as_ref()?.generation))
            .max();
        let client = self.client.at([working])?;
        let mut joined = Vec::new();
        for (agent, report) in &self.agents {
            if Some(report.progress) == generation.map(Progress::Prepared) {
                client.join(&agent.address, false).await?;
                joined.push(report.node.name.clone());
            }
        }
        Ok(joined)
    }

    /// Takes all agents out of service. Returns whether any was serving, so that the drives have to be scanned again.
    pub async fn stop_agents(&mut self) -> Result<bool, Error> {
        let stops = self
            .agents
            .iter()
            .map(|(agent, _)| agent.perform::<bool>(&Step::Stop));
        let was_serving = try_join_all(stops).await?.contains(&true);
        let deadline = Instant::now() + RESTART_TIMEOUT;
        let stopped = self.agents.iter().map(async |(agent, _)| {
            loop {
                match survey::survey_agent(agent.clone()).await {
                    Ok(surveyed) if surveyed.1.progress == Progress::Stopped => return Ok(surveyed),
                    Err(error) if Instant::now() >= deadline => return Err(error),
                    Ok(_) if Instant::now() >= deadline => {
                        return Err(Error::Refused(format!(
                            "agent {} has not stopped; restart it",
                            agent.address
                        )));
                    }
                    _ => tokio::time::sleep(POLL_INTERVAL).await,
                }
            }
        });
        self.agents = try_join_all(stopped).await?;
        self.open_drives().await?;
        Ok(was_serving)
    }

    /// Begins the new generation with the state of `plan`, and joins all agents to it. They must be stopped.
    /// With `administrator`, a name and a file for its credential, the generation is secure and has a new authority.
    pub async fn restore(&self, plan: &Plan, administrator: Option<(&str, &Path)>) -> Result<Client, Error> {
        let cluster = || Box::new(plan.cluster.clone());
        let prepare = Step::Prepare {
            cluster: cluster(),
            ids: plan.drive_ids.clone().into_iter().collect(),
        };
        try_join_all(self.agents.iter().map(|(agent, _)| agent.perform::<()>(&prepare))).await?;
        let first = &self.agents[0].0;
        let key = Key::generate();
        let begin = Step::Begin {
            cluster: cluster(),
            administrator: administrator.map(|(name, _)| (name.to_owned(), key.public())),
        };
        let trust: Option<TrustList> = first.perform(&begin).await?;
        let mut client = self.client.at([&first.address])?;
        if let Some((trust, (_, path))) = trust.zip(administrator) {
            let credential = Credential::from_trust_list(&key, &trust).map_err(weft_client::Error::from)?;
            // Agents that have not joined yet know only the former credential, so that one stays.
            credential.save(path).map_err(weft_client::Error::from)?;
            let identity = client.identity().with_credential(credential);
            client = client.with_identity(identity);
        }
        let first = remote::Agent::new(&first.address, &client.identity_for_any_agent())?;
        let leader = MetadataClient::new([first.address.clone()])
            .with_identity(client.identity().clone())
            .with_deadline(COMMAND_TIMEOUT);
        for command in plan
            .commands
            .iter()
            .cloned()
            .chain(secrets::commands(&self.proven_secrets))
        {
            let proposed = leader.propose(command).await;
            proposed.map_err(|error| Error::Refused(format!("cannot restore the metadata: {error}")))?;
        }
        first.perform::<()>(&Step::Start).await?;
        try_join_all(
            self.agents[1..]
                .iter()
                .map(|(agent, _)| client.join(&agent.address, false)),
        )
        .await?;
        Ok(client)
    }
}

/// Waits until every volume is served. Returns the names of those that are not.
pub async fn wait_until_served(client: &Client) -> Result<Vec<String>, Error> {
    let (mut fewest, mut deadline) = (usize::MAX, Instant::now());
    loop {
        let map = client.map().await?;
        let waiting = map
            .volumes
            .values()
            .filter(|volume| !matches!(volume.phase, Phase::Serving { .. }));
        let waiting: Vec<String> = waiting.map(|volume| volume.name.clone()).collect();
        if waiting.len() < fewest {
            (fewest, deadline) = (waiting.len(), Instant::now() + OPEN_TIMEOUT);
        }
        if waiting.is_empty() || Instant::now() >= deadline {
            return Ok(waiting);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
