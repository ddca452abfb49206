//! The checks of shares: whether each is served, could fail over, and has room.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};
use weft_message::message;
use weft_proto::id::{NodeId, VolumeId};
use weft_proto::units::format_bytes;
use weft_state::ClusterMap;
use weft_state::map::{NodeState, Volume};
use weft_state::report::Reports;
use weft_state::shares::{Share, ShareOffer};

use super::check::{Code, Severity};
use super::findings::Findings;

/// The part of a share's file system, in percent, from which the share counts as nearly full.
const FULL_PERCENT: u64 = 95;

/// The shares that should be served, and the nodes that offer to serve shares.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Shares {
    /// Each share that should be served.
    pub statuses: BTreeMap<VolumeId, ShareStatus>,
    /// The offer of each node whose share service runs.
    pub offers: BTreeMap<NodeId, ShareOffer>,
}

/// The condition of a share that should be served.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ShareStatus {
    /// The generation that this status is about.
    pub generation: u64,
    /// Whether the NFS server replies to clients.
    pub is_serving: bool,
    /// Whether the server has the share's present clients and size.
    pub is_current: bool,
    /// Why the share is not served, unless it is only starting or moving, or what else is wrong.
    pub problem: Option<String>,
    /// The machines that have a connection.
    pub connected: BTreeSet<Ipv4Addr>,
    /// The size of the file system, or 0 if the share is not served.
    pub total_bytes: u64,
    /// The used part of the file system.
    pub used_bytes: u64,
}

pub(crate) fn assess(
    map: &ClusterMap,
    volumes: &[&Volume],
    reports: &Reports,
    found: &mut Findings,
) -> Shares {
    let mut shares = Shares::default();
    let wanted = volumes
        .iter()
        .filter(|volume| volume.needs_server() && map.shutdown.is_none());
    let wanted = Vec::from_iter(wanted.filter_map(|volume| Some((*volume, volume.share()?))));
    if wanted.is_empty() {
        return shares;
    }
    let services = reports
        .iter()
        .filter_map(|(node, report)| Some((*node, report.agent.share_service.as_ref()?)));
    shares.offers = services
        .map(|(node, service)| (node, service.offer.clone()))
        .collect();
    for (volume, share) in wanted {
        let status = assess_one(map, volume, share, reports, &shares.offers, found);
        shares.statuses.insert(volume.id, status);
    }
    shares
}

fn assess_one(
    map: &ClusterMap,
    volume: &Volume,
    share: &Share,
    reports: &Reports,
    offers: &BTreeMap<NodeId, ShareOffer>,
    found: &mut Findings,
) -> ShareStatus {
    let name = &volume.name;
    let service = share
        .server
        .and_then(|node| reports.get(&node)?.agent.share_service.as_ref());
    let report = service.and_then(|service| service.shares.get(&volume.id));
    let report = report
        .filter(|report| report.generation == share.generation)
        .cloned()
        .unwrap_or_default();
    let server = share.server.and_then(|node| map.nodes.get(&node));
    let lacks_standby = why_no_standby(map, share, reports, offers);
    // A new leader has no reports yet.
    let is_unknown =
        server.is_some_and(|node| node.state == NodeState::Up && !reports.contains_key(&node.id));
    let problem = match (server, report.problem) {
        (Some(server), Some(problem)) => Some(format!("on {}: {problem}", server.name)),
        _ if service.is_some() || is_unknown => None,
        _ => lacks_standby
            .as_ref()
            .map(|why| format!("no node can serve it; {why}")),
    };
    let action = message!(
        "remove the cause; the log of the service weft-share has details, and the cluster tries again by itself"
    );
    match (&problem, &lacks_standby) {
        (Some(problem), _) if report.is_serving => {
            found.add(Code::ShareImpaired, Severity::Warning, name, problem, &action);
        }
        (Some(problem), _) => _ = found.add(Code::ShareUnavailable, Severity::Error, name, problem, &action),
        (None, Some(why)) if map.nodes.values().filter(|node| !node.witness).count() > 1 => {
            let down = map.nodes.values().filter(|node| node.state == NodeState::Down);
            found
                .add(Code::ShareWithoutStandby, Severity::Warning, name, why, &action)
                .because(down.map(|node| (Code::NodeDown, node.name.clone())));
        }
        (None, _) => {}
    }
    if report.total_bytes > 0 && report.used_bytes >= report.total_bytes / 100 * FULL_PERCENT {
        let detail = format!(
            "{} of {}",
            format_bytes(report.used_bytes),
            format_bytes(report.total_bytes)
        );
        let action = message!("delete files, or run `weft share resize {name} --size SIZE`");
        found.add(Code::ShareNearlyFull, Severity::Warning, name, &detail, &action);
    }
    ShareStatus {
        generation: share.generation,
        is_serving: report.is_serving,
        is_current: report.clients_digest == share.clients_digest()
            && report.device_bytes >= volume.size_bytes,
        problem,
        connected: report.connected,
        total_bytes: report.total_bytes,
        used_bytes: report.used_bytes,
    }
}

/// Returns what keeps the other nodes from serving `share`, or `None` if one of them can, or has not reported yet.
fn why_no_standby(
    map: &ClusterMap,
    share: &Share,
    reports: &Reports,
    offers: &BTreeMap<NodeId, ShareOffer>,
) -> Option<String> {
    let mut obstacles = BTreeMap::<String, &str>::new();
    let is_lost = |node: NodeId| !offers.contains_key(&node);
    let others = map.nodes.values().filter(|node| !node.witness);
    for node in others.filter(|node| share.server != Some(node.id) || is_lost(node.id)) {
        if node.state == NodeState::Up && !reports.contains_key(&node.id) {
            return None;
        }
        let obstacle = map.share_obstacle(share, node.id, offers.get(&node.id))?;
        obstacles.entry(obstacle).or_insert(&node.name);
    }
    let named = obstacles
        .iter()
        .map(|(obstacle, node)| format!("on {node}: {obstacle}"));
    Some(Vec::from_iter(named).join("; "))
}
