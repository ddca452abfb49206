//! Rolling upgrades: which release each node runs, and raising the cluster level (`docs/operating/upgrade.md`).

use std::time::Duration;

use futures_util::future::join_all;
use schemars::JsonSchema;
use serde::Serialize;
use tokio::time::Instant;
use weft_message::{Reason, message};
use weft_metadata::ClientError;
use weft_proto::grpc::admin::HashProgramRequest;
use weft_state::Scope;
use weft_state::map::Node;
use weft_state::{ClusterMap, Level, Refusal};

use crate::agent_state::AgentState;
use crate::{Client, Error, Result, view};

/// The version of an agent that reports none.
const FIRST_RELEASE: &str = "0.1.0 (first release)";

/// Interval between attempts while a new leader still waits for the nodes' heartbeats.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// How long a client waits for agents of this release to raise the cluster to the floor, once they have a leader.
pub(crate) const MIGRATION_TIMEOUT: Duration = Duration::from_secs(3);

/// Refuses a cluster below the floor, which would ignore or misread this release's commands.
pub(crate) fn check_floor(map: &ClusterMap) -> Result<()> {
    if map.level >= Level::FLOOR {
        return Ok(());
    }
    let message = format!(
        "the cluster is at level {}, and this release needs level {}",
        map.level,
        Level::FLOOR
    );
    let hint = match map.outdated {
        Some(_) => {
            message!(
                "the cluster's metadata is outdated, so the agents do not raise the level; run `weft recover`"
            )
        }
        None => {
            message!(
                "use the `weft` of the agents' release. To upgrade, bring all servers to 0.3.0 and run its `weft upgrade \
             finish`, or stop all agents and start this release on every server"
            )
        }
    };
    Err(Error::refused(message).with_hint(hint))
}

/// The progress of an upgrade.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct UpgradeStatus {
    /// The cluster's level.
    pub level: Level,
    /// The highest level that any node or this client supports: the level that an upgrade leads to.
    pub target_level: Level,
    /// Whether the level is below the target and every node is up and supports the target.
    pub can_finish: bool,
    /// All nodes.
    pub nodes: Vec<NodeVersion>,
}

/// The release that one node runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct NodeVersion {
    /// The node's name.
    pub name: String,
    /// Whether the cluster counts the node as up, and its agent replied.
    pub up: bool,
    /// What `weft --version` prints there; `None` if the agent did not reply.
    pub version: Option<String>,
    /// The highest level that the agent supports; `None` if it did not reply.
    pub max_level: Option<Level>,
    /// The SHA-256 of the program that it runs; `None` if it did not reply, or its release does not tell.
    pub program_sha256: Option<String>,
}

/// The outcome of finishing an upgrade.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct FinishedUpgrade {
    /// The cluster's level now.
    pub level: Level,
    /// Its level before; the same if there was nothing to do.
    pub previous_level: Level,
}

impl Client {
    /// Returns the cluster's level and each node's version. It asks the agents themselves, because a leader of an older
    /// release does not know their versions.
    pub async fn upgrade_status(&self) -> Result<UpgradeStatus> {
        let map = self.map_at_any_level(Some(&Scope::default())).await?;
        let nodes = map.nodes.values().map(|node| async move {
            NodeVersion::new(node, self.inspect(&node.control_address).await.ok().as_ref())
        });
        Ok(UpgradeStatus::new(map.level, join_all(nodes).await))
    }

    /// Does [`Client::upgrade_status`], and has each agent hash its program.
    pub async fn upgrade_status_with_digests(&self) -> Result<UpgradeStatus> {
        let mut status = self.upgrade_status().await?;
        let map = self.map_at_any_level(Some(&Scope::default())).await?;
        let digests = join_all(
            status
                .nodes
                .iter()
                .map(|version| self.program_digest(&map, version)),
        )
        .await;
        for (version, digest) in status.nodes.iter_mut().zip(digests) {
            version.program_sha256 = digest;
        }
        Ok(status)
    }

    async fn program_digest(&self, map: &ClusterMap, version: &NodeVersion) -> Option<String> {
        // An older agent would count the unknown call as a denied access.
        version.max_level.filter(|level| *level >= Level::FLOOR)?;
        let node = map.nodes.values().find(|node| node.name == version.name)?;
        let reply = self
            .data(&node.control_address)
            .await
            .ok()?
            .hash_program(HashProgramRequest {})
            .await;
        Some(reply.ok()?.into_inner().sha256)
    }

    /// Raises the cluster to the target level. Older releases cannot run in it from then on.
    ///
    /// # Errors
    /// `Refused` if a node is down or runs an older release.
    pub async fn finish_upgrade(&self) -> Result<FinishedUpgrade> {
        self.map_without_volumes().await?;
        let status = self.upgrade_status().await?;
        let previous_level = status.level;
        if status.level >= status.target_level {
            let level = status.level;
            return Ok(FinishedUpgrade {
                level,
                previous_level,
            });
        }
        if !status.can_finish {
            let message = format!(
                "the cluster stays at level {}: {}",
                status.level,
                status.obstacles().join(", ")
            );
            let error = Error::refused(message);
            return Err(match status.nodes.iter().find(|node| !node.up) {
                Some(down) => error
                    .because(Reason::NodeDown { node: down.name.clone() })
                    .with_hint(message!(
                        "start every agent with the new release; remove a node that is gone for good with `weft node out` and \
                         `weft node remove`"
                    )),
                None => error.with_hint("run the new release on every node"),
            });
        }
        let start = Instant::now();
        loop {
            match self.metadata.raise_level().await {
                Err(ClientError::Refused(Refusal::NodesNotUpgraded { .. }))
                    if start.elapsed() < self.timeout =>
                {
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                result => break self.explain(result).await?,
            }
        }
        let level = self.map_without_volumes().await?.level;
        Ok(FinishedUpgrade {
            level,
            previous_level,
        })
    }
}

impl NodeVersion {
    fn new(node: &Node, live: Option<&AgentState>) -> Self {
        Self {
            name: node.name.clone(),
            up: view::node_is_up(node) && live.is_some(),
            version: live.map(|live| live.version().unwrap_or(FIRST_RELEASE).to_owned()),
            max_level: live.map(AgentState::max_level),
            program_sha256: None,
        }
    }
}

impl UpgradeStatus {
    fn new(level: Level, nodes: Vec<NodeVersion>) -> Self {
        let supported = nodes.iter().filter_map(|node| node.max_level);
        let mut status = Self {
            level,
            target_level: supported.fold(Level::MAX.max(level), Level::max),
            can_finish: false,
            nodes,
        };
        status.can_finish = level < status.target_level && status.obstacles().is_empty();
        status
    }

    /// One phrase for each node that keeps the cluster from the target level.
    #[must_use]
    pub fn obstacles(&self) -> Vec<String> {
        let obstacle = |node: &NodeVersion| match node.max_level {
            Some(max) if max < self.target_level => Some(format!("{} supports only level {max}", node.name)),
            _ if !node.up => Some(format!("{} is down", node.name)),
            _ => None,
        };
        self.nodes.iter().filter_map(obstacle).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, max_level: Option<Level>) -> NodeVersion {
        NodeVersion {
            name: name.to_owned(),
            up: max_level.is_some(),
            version: max_level.map(|_| "0.1.0".to_owned()),
            max_level,
            program_sha256: None,
        }
    }

    #[test]
    fn an_upgrade_can_finish_only_when_every_node_is_up_on_the_new_release() {
        let (old, new) = (Some(Level::FLOOR), Some(Level::MAX));
        let mixed = UpgradeStatus::new(
            Level::FLOOR,
            vec![node("a", new), node("b", old), node("c", None)],
        );
        assert!(!mixed.can_finish);
        assert_eq!(mixed.obstacles(), ["b supports only level 8", "c is down"]);
        let not_restarted = UpgradeStatus::new(Level::FLOOR, vec![node("a", old)]);
        assert_eq!(
            (not_restarted.target_level, not_restarted.can_finish),
            (Level::MAX, false)
        );
        assert!(UpgradeStatus::new(Level::FLOOR, vec![node("a", new)]).can_finish);
        assert!(!UpgradeStatus::new(Level::MAX, vec![node("a", new)]).can_finish);
    }
}
