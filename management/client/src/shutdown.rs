//! Shuts the whole cluster down, and resumes it ([`weft_state::shutdown`]).

use std::collections::BTreeSet;
use std::time::Duration;

use schemars::JsonSchema;
use serde::Serialize;
use tokio::time::{Instant, sleep, timeout};
use weft_message::message;
use weft_state::ClusterMap;
use weft_state::map::{Phase, Volume};
use weft_state::model::Operation;
use weft_state::shutdown::ShutdownCommand;

use crate::agent_state::AgentState;
use crate::owners::Owners;
use crate::{Client, Error, ErrorKind, Result, format_duration, poll_interval, view};

/// How long a shutdown waits for hosts by default. Guessed: the time in which guests shut down.
pub const SHUTDOWN_GRACE: Duration = Duration::from_secs(60);
/// The longest time for which a shutdown waits for hosts.
pub const SHUTDOWN_GRACE_MAX: Duration = Duration::from_secs(3600);

/// The interval at which a shutdown checks for hosts, which reads all volumes, and for the loss of the leader.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Longer than an election.
const LEADER_SEARCH: Duration = Duration::from_secs(3);
/// How long the agents get to note the shutdown, which they do with their next report.
const AGENTS_WAIT: Duration = Duration::from_secs(3);

/// The result of a shutdown, or of its end.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, JsonSchema)]
pub struct ShutdownOutcome {
    /// Whether the cluster is shut down now.
    pub shut_down: bool,
    /// Whether this operation has changed that.
    pub changed: bool,
    /// What the operator should know.
    pub warnings: Vec<String>,
}

/// Names the first few of `names`.
fn list(names: impl IntoIterator<Item = String>) -> String {
    const NAMED_MAX: usize = 5;
    let names = Vec::from_iter(BTreeSet::from_iter(names));
    match names.split_at_checked(NAMED_MAX) {
        Some((first, more @ [_, ..])) => format!("{} and {} more", first.join(", "), more.len()),
        _ => names.join(", "),
    }
}

fn is_served(map: &ClusterMap, volume: &Volume) -> bool {
    matches!(volume.phase, Phase::Serving { owner } if map.is_live(owner.incarnation))
}

impl Client {
    /// Waits up to `grace` for hosts to disconnect, and then closes all volumes. Afterwards the servers may stop and start in
    /// any order. The cluster resumes by itself when all of them have started again. Every server may make this call.
    ///
    /// # Errors
    /// `Invalid` if `grace` exceeds [`SHUTDOWN_GRACE_MAX`]. `Unreachable` if no leader confirms the shutdown, as after
    /// another caller's shutdown, when most voters have stopped.
    pub async fn shut_down(&self, grace: Duration) -> Result<ShutdownOutcome> {
        if grace > SHUTDOWN_GRACE_MAX {
            let [grace, longest] = [grace, SHUTDOWN_GRACE_MAX].map(format_duration);
            return Err(Error::invalid(format!(
                "a grace period of {grace} is invalid: use 0s to {longest}"
            )));
        }
        let mut outcome = ShutdownOutcome::default();
        // The voters leave as soon as another caller has finished, and a search for the leader would then cost battery time.
        let result = tokio::select! {
            result = self.close_volumes(grace, &mut outcome) => result,
            error = self.wait_until_off() => Err(error),
        };
        match result {
            Err(error) if outcome.shut_down && error.kind() == ErrorKind::Unreachable => {
                let warning = "the leader has gone before it confirmed that all volumes are closed";
                outcome.warnings.push(warning.to_owned());
            }
            result => result?,
        }
        Ok(outcome)
    }

    async fn close_volumes(&self, grace: Duration, outcome: &mut ShutdownOutcome) -> Result<()> {
        let deadline = Instant::now() + grace;
        let in_use = loop {
            let map = self.map().await?;
            outcome.changed = map.shutdown.is_none();
            outcome.shut_down = !outcome.changed;
            let in_use = if outcome.changed {
                self.volumes_in_use(&map).await
            } else {
                Vec::new()
            };
            if in_use.is_empty() || Instant::now() >= deadline {
                break in_use;
            }
            sleep(POLL_INTERVAL).await;
        };
        if !in_use.is_empty() {
            let warning = format!(
                "hosts are still connected to {}; their I/O waits until the cluster resumes",
                list(in_use)
            );
            outcome.warnings.push(warning);
        }
        self.propose(ShutdownCommand::Begin.into())
            .await
            .map_err(|error| match error.kind() {
                ErrorKind::Unreachable => error.with_detail("the shutdown may still take effect"),
                _ => error,
            })?;
        outcome.shut_down = true;
        let is_settled = |map: &ClusterMap| {
            map.shutdown.is_none() || !map.volumes.values().any(|volume| is_served(map, volume))
        };
        let (_, map) = self.wait_until(None, is_settled).await?;
        if map.shutdown.is_none() {
            return Err(
                Error::refused("the cluster was resumed before its volumes were closed")
                    .with_hint(message!("see `weft events`")),
            );
        }
        let is_open = |volume: &&Volume| {
            matches!(
                volume.phase,
                Phase::Serving { .. } | Phase::Recovering { recover: Some(_), .. }
            )
        };
        let open = list(
            map.volumes
                .values()
                .filter(is_open)
                .map(|volume| volume.name.clone()),
        );
        if !open.is_empty() {
            outcome.warnings.push(format!(
                "not closed, and recovered from their logs at the next start: {open}"
            ));
        }
        // A voter persists that an entry is committed with the next entry, and has to know of the shutdown when it starts alone.
        self.propose(weft_state::Command::Batch(Vec::new())).await?;
        _ = timeout(AGENTS_WAIT, self.wait_until_agents_know(&map)).await;
        Ok(())
    }

    async fn wait_until_agents_know(&self, map: &ClusterMap) {
        let know = |owners: Owners| owners.agents.values().flatten().all(AgentState::is_shut_down);
        let started = Instant::now();
        while !know(Owners::query_all(self, map).await) {
            sleep(poll_interval(started.elapsed())).await;
        }
    }

    async fn volumes_in_use(&self, map: &ClusterMap) -> Vec<String> {
        let owners = Owners::query_all(self, map).await;
        let volumes = map
            .volumes
            .values()
            .filter(|volume| volume.allows(Operation::Count));
        // A share's own host is its server, which stays until its machine stops.
        let mut shares = weft_health::Shares::default();
        if map.shares().next().is_some() {
            shares = self
                .assessment()
                .await
                .map(|health| health.shares)
                .unwrap_or_default();
        }
        let in_use = volumes.filter(|volume| match shares.statuses.get(&volume.id) {
            Some(status) => !status.connected.is_empty(),
            None => !owners.connections(map, volume).hosts.is_empty(),
        });
        in_use.map(|volume| volume.name.clone()).collect()
    }

    /// Completes when there is no leader, and the agents have last heard that the cluster is shut down.
    async fn wait_until_off(&self) -> Error {
        let brief = self.metadata.clone().with_deadline(LEADER_SEARCH);
        loop {
            if brief.map_without_volumes().await.is_err()
                && let Some(error) = self.shut_down_without_leader().await
            {
                return error;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Ends a shutdown, although not all servers have started again. The data of missing drives is then rebuilt after the
    /// usual delay.
    pub async fn resume(&self) -> Result<ShutdownOutcome> {
        let map = self.map().await?;
        if map.shutdown.is_none() {
            return Ok(ShutdownOutcome::default());
        }
        self.propose(ShutdownCommand::Resume { decided_on: None }.into())
            .await?;
        let down = map.nodes.values().filter(|node| !view::node_is_up(node));
        let down = list(down.map(|node| node.name.clone()));
        let mut warnings = Vec::from_iter((!down.is_empty()).then(|| format!("nodes that are down: {down}")));
        let unserved = |map: &ClusterMap| {
            let volumes = map.existing_volumes().filter(|volume| !is_served(map, volume));
            list(volumes.map(|volume| volume.name.clone()))
        };
        let (is_served, map) = self.wait_until(None, |map| unserved(map).is_empty()).await?;
        warnings
            .extend((!is_served).then(|| format!("not served yet, see `weft health`: {}", unserved(&map))));
        Ok(ShutdownOutcome {
            shut_down: false,
            changed: true,
            warnings,
        })
    }
}
