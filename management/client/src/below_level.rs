//! What the client finds out by itself while an upgrade is unfinished, and the cluster does not heal or assess itself.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use futures_util::future::join_all;
use weft_proto::id::{IncarnationId, NodeId};
use weft_state::health::{self, ClusterHealth, Code, HealthStatus, Severity, VolumeStatus};
use weft_state::map::{DriveCondition, DriveHome};
use weft_state::redundancy::{MissingDrives, VolumeHealth};
use weft_state::report::AgentReport;
use weft_state::{ClusterMap, Feature};

use crate::agent::AgentState;
use crate::health::check;
use crate::owners::Owners;
use crate::{Client, Result, unix_now, view};

impl Client {
    /// Marks the external drives unreachable that half of the agents cannot reach. From level 2 on the leader does that.
    pub(crate) async fn observe_external_drives(&self, mut map: ClusterMap) -> ClusterMap {
        let is_external = |home: &DriveHome| matches!(home, DriveHome::ThirdParty { .. });
        if map.supports(Feature::DriveConditions) || !view::drives(&map).any(|drive| is_external(&drive.home))
        {
            return map;
        }
        let up = map.nodes.values().filter(|node| view::node_is_up(node));
        let agents = join_all(up.map(|node| self.inspect(&node.control_address))).await;
        let agents: Vec<AgentState> = agents.into_iter().flatten().collect();
        for drive in map.drives.values_mut().filter(|drive| is_external(&drive.home)) {
            let connections: Vec<_> = agents.iter().filter_map(|agent| agent.drive(drive.id)).collect();
            let broken = connections
                .iter()
                .filter(|connection| !connection.reachable)
                .count();
            if broken > 0 && 2 * broken >= connections.len() {
                drive.condition = DriveCondition::Unreachable;
            }
        }
        map
    }

    /// Assesses nodes, drives and redundancy from the map and the bands, including bands without live data.
    pub(crate) async fn assess_for_old_leader(&self, map: &ClusterMap) -> Result<ClusterHealth> {
        let map = &self.observe_external_drives(map.clone()).await;
        let no_report = AgentReport::new(IncarnationId(0));
        let mut health = health::assess_agent(map, NodeId(0), &no_report, unix_now());
        let missing = MissingDrives::of(map);
        let is_any_missing = view::drives(map).any(|drive| !map.in_service(drive));
        let volumes = Vec::from_iter(map.existing_volumes());
        let owners = Owners::query(self, map, &volumes).await;
        let mut by_health: BTreeMap<VolumeHealth, Vec<String>> = BTreeMap::new();
        for volume in volumes {
            let bands = match is_any_missing {
                true => self.explain(self.metadata.bands(volume.id).await).await?,
                false => None,
            };
            let redundancy = missing.assess(volume.geometry, bands.iter().flatten());
            let mut status = VolumeStatus {
                health: redundancy.health,
                failures_to_spare: redundancy.failures_to_spare,
                ..VolumeStatus::default()
            };
            if !owners.is_serving(volume) {
                (status.health, status.failures_to_spare) = (status.health.max(VolumeHealth::Unavailable), 0);
            }
            health.volumes.insert(volume.id, status);
            by_health
                .entry(status.health)
                .or_default()
                .push(volume.name.clone());
        }
        for (state, names) in by_health {
            let (code, severity) = match state {
                VolumeHealth::Healthy => continue,
                VolumeHealth::Degraded => (Code::VolumeDegraded, Severity::Warning),
                VolumeHealth::Critical => (Code::VolumeCritical, Severity::Warning),
                VolumeHealth::Unavailable => (Code::VolumeUnavailable, Severity::Error),
                VolumeHealth::Lost => (Code::VolumeLost, Severity::Error),
            };
            let message = format!("{state} volumes: {}", crate::format_names(&names));
            let action = "bring back the nodes and drives that are down";
            health
                .checks
                .insert(0, check(code.label(), severity, &message, action, names));
        }
        health.checks.push(check(
            Code::UpgradeUnfinished.label(),
            Severity::Warning,
            "the leader runs an older release, so the cluster does not heal itself, and only nodes, drives and \
             redundancy were checked",
            "start the new release on every node, then run `weft upgrade finish`",
            vec![format!("level {}", map.level)],
        ));
        health.checks.sort_by_key(|check| Reverse(check.severity));
        health.status = HealthStatus::of(&health.checks);
        Ok(health)
    }
}
