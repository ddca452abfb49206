//! Overrules a vote that would take a volume's last usable copy out of service.
//!
//! A vote says that most agents cannot reach a drive. If the volume cannot be served without that drive, the agents that
//! voted gain nothing, and an agent that does reach the drive loses the volume.

use std::collections::BTreeSet;

use weft_proto::id::DriveId;
use weft_state::ClusterState;
use weft_state::map::{DriveHome, Volume};
use weft_state::report::Reports;

use super::ability::{Agent, is_served, successors};

/// Returns the drives among the `outvoted` drives with which an agent can serve a volume that no agent could serve without.
pub(crate) fn find(
    state: &ClusterState,
    reports: &Reports,
    outvoted: &BTreeSet<DriveId>,
) -> BTreeSet<DriveId> {
    let map = &state.map;
    let mut needed = BTreeSet::new();
    if outvoted.is_empty() {
        return needed;
    }
    let mut agents = successors(map, reports, &BTreeSet::new());
    let homes = outvoted
        .iter()
        .filter_map(|drive| match map.drives.get(drive)?.home {
            DriveHome::Node(node) => Some(node),
            DriveHome::External { .. } => None,
        });
    for home in BTreeSet::from_iter(homes) {
        if let Some(report) = reports.get(&home)
            && agents.iter().all(|agent| agent.node.id != home)
        {
            agents.push(Agent::new(map, &map.nodes[&home], report, false));
        }
    }
    let with = Vec::from_iter(agents.iter().map(|agent| agent.with(outvoted)));
    let without = Vec::from_iter(agents.iter().map(|agent| agent.without(outvoted)));
    let may_depend = |volume: &&Volume| {
        let report = volume.phase.owner().and_then(|owner| reports.get(&owner.node));
        !is_served(volume, reports) || report.is_some_and(|report| !report.drives.used.is_disjoint(outvoted))
    };
    for volume in map.existing_volumes().filter(may_depend) {
        let can_serve = |agent: &&Agent| agent.can_serve_without_fast_pool(state, volume);
        if without.iter().any(|agent| can_serve(&agent)) {
            continue;
        }
        if let Some(agent) = with.iter().find(can_serve) {
            let is_confirmed = |drive: &&DriveId| map.drives[drive].is_registered(agent.report.incarnation);
            needed.extend(outvoted.intersection(&agent.usable).filter(is_confirmed));
        }
    }
    needed
}
