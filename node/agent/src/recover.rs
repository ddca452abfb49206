//! `weft recover`: restores a cluster's metadata from its drives (`docs/design/recovery.md`).
//!
//! `survey` only reads. This module has the steps that change something. Each of them may be interrupted, and the
//! command is then run again.

pub(crate) mod protocol;
mod remote;
pub mod secrets;
mod survey;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use weft_client::{Client, VolumeDetails, VolumeState};
use weft_incarnation::recovery::Plan;
use weft_metadata::client::MetadataClient;
use weft_security::{Credential, Key};
use weft_state::map::{Phase, Volume};
use weft_state::redundancy::VolumeHealth;
use weft_state::security::TrustList;
use weft_state::services::SnapshotState;

use protocol::{Progress, Step};
pub use survey::Site;

/// How long an agent may take to restart.
const RESTART_TIMEOUT: Duration = Duration::from_secs(120);

/// How long the new leader may take for one command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// How long the command waits for the volumes to be served, after the last one that was.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);

/// Replaces [`OPEN_TIMEOUT`] if all remaining volumes have lost data. Such a volume may never open.
const LOST_TIMEOUT: Duration = Duration::from_secs(10);

/// How far clocks may differ while new certificates are issued. Far below their lifetime, and above any time zone.
const SKEW_DAYS_MAX: u64 = 2;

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

    /// Checks that no clock would take the certificates of a secure generation for expired. There is no cluster time yet.
    pub fn check_clocks(&self) -> Result<(), Error> {
        let clocks = self
            .agents
            .iter()
            .map(|(_, report)| (report.node.name.as_str(), report.clock));
        compare_clocks(weft_security::unix_now(), clocks)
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

fn compare_clocks<'a>(own: u64, clocks: impl Iterator<Item = (&'a str, u64)>) -> Result<(), Error> {
    let wrong = Vec::from_iter(clocks.filter_map(|(name, clock)| {
        let days = clock.abs_diff(own) / 86_400;
        let side = if clock < own { "behind" } else { "ahead" };
        (days >= SKEW_DAYS_MAX).then(|| format!("{name} is {days} days {side}"))
    }));
    if wrong.is_empty() {
        return Ok(());
    }
    Err(Error::Refused(format!(
        "new certificates need clocks that agree with this machine's: {}; set the wrong clocks, and run the command again",
        wrong.join(", ")
    )))
}

/// Waits until every volume is served with its snapshots, or lost. Returns the names of those that do not serve all their data.
pub async fn wait_until_served(client: &Client) -> Result<Vec<String>, Error> {
    let mut fewest = (usize::MAX, 0);
    let mut progressed = Instant::now();
    loop {
        // The map also has the stores and the trash.
        let map = client.map().await?;
        let closed = map
            .volumes
            .values()
            .filter(|volume| !matches!(volume.phase, Phase::Serving { .. }));
        let mut impaired = client.volumes().await?;
        impaired.retain(|details| !is_served(details));
        let is_impaired = |volume: &Volume| impaired.iter().any(|details| details.volume.id == volume.id);
        let served = map.volumes.values().filter(|volume| !is_impaired(volume));
        let unconfirmed = served
            .flat_map(|volume| volume.services.snapshots.values())
            .filter(|snapshot| snapshot.state == SnapshotState::Recovered)
            .count();
        let is_final = closed.clone().next().is_none() && impaired.iter().all(is_lost) && unconfirmed == 0;
        let unserved = closed.chain(impaired.iter().map(|details| &details.volume));
        let names = BTreeMap::from_iter(unserved.map(|volume| (volume.id, volume.name.clone())));
        if (names.len(), unconfirmed) < fewest {
            fewest = (names.len(), unconfirmed);
            progressed = Instant::now();
        }
        let lost = impaired
            .iter()
            .filter(|details| details.health == Some(VolumeHealth::Lost));
        let timeout = if lost.count() == names.len() && unconfirmed == 0 {
            LOST_TIMEOUT
        } else {
            OPEN_TIMEOUT
        };
        if is_final || progressed.elapsed() >= timeout {
            return Ok(names.into_values().collect());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn is_served(details: &VolumeDetails) -> bool {
    // Only the owner's report tells that a key or a filter is missing.
    let services = &details.volume.services;
    let needs_report = services.is_encrypted() || !services.filters.is_empty();
    matches!(
        details.state,
        VolumeState::Serving | VolumeState::Unfinished | VolumeState::Replica
    ) && (has_report(details) || !needs_report)
}

fn is_lost(details: &VolumeDetails) -> bool {
    has_report(details) && details.health == Some(VolumeHealth::Lost)
}

fn has_report(details: &VolumeDetails) -> bool {
    details.stored_bytes.is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_time_zone_passes_and_a_wrong_year_does_not() {
        let (now, day) = (1_800_000_000, 86_400);
        let clocks = [("s1", now + day), ("s2", now - 400 * day), ("s3", now + 2 * day)];
        compare_clocks(now, clocks.into_iter().take(1)).unwrap();
        let message = compare_clocks(now, clocks.into_iter()).unwrap_err().to_string();
        weft_message::assert_says!(message, ": s2 is 400 days behind, s3 is 2 days ahead;");
    }
}
