//! The checks of replication, at the site of the replicas and at the site of the primaries.

use weft_message::{Message, message};
use weft_proto::units::format_bytes;
use weft_state::ClusterMap;
use weft_state::map::Volume;
use weft_state::report::Reports;
use weft_state::services::replication::Group;

use super::check::{Code, Severity, format_seconds};
use super::findings::Findings;

/// How long after two intervals a primary reports that the other site keeps an old point. The other site reports the missed
/// point much earlier, unless that site is down.
const OLD_POINT_GRACE_SECONDS: u64 = 3600;

pub(crate) fn check(map: &ClusterMap, reports: &Reports, unix_now: u64, found: &mut Findings) {
    for group in map.replication_groups() {
        let name = group.name();
        let mut warn = |code, detail: &str, action: &Message| {
            found.add(code, Severity::Warning, name, detail, action);
        };
        if let Some(problem) = problem_of(map, reports, &group) {
            let action = message!(
                "remove the cause, which `weft replication status` shows in full; the cluster tries again by itself"
            );
            warn(Code::ReplicationFailing, problem.as_str(), &action);
        }
        if group.is_behind(unix_now) {
            let lag = group.lag_seconds(unix_now).map_or(
                "an unknown time, because the clock was set back".to_owned(),
                format_seconds,
            );
            let paused = if group.plan().is_paused { ", paused" } else { "" };
            let detail = format!("a failover would lose {lag}{paused}");
            let action = &if group.plan().is_paused {
                message!("run `weft replication resume {name}`")
            } else {
                message!(
                    "see `weft replication status {name}`; give a slow replication more bandwidth or a longer interval"
                )
            };
            warn(Code::ReplicationBehind, &detail, action);
        }
        if let Some(detail) = old_point_of(reports, &group, unix_now) {
            let action = message!(
                "see `weft replication status` at the other site; if that site is gone for good, free the space with \
                          `weft replication delete {name}`"
            );
            warn(Code::ReplicationPointOld, &detail, &action);
        }
    }
}

fn problem_of(map: &ClusterMap, reports: &Reports, group: &Group<'_>) -> Option<Message> {
    let Some(peer) = &group.plan().peer else {
        return (!group.is_primary())
            .then(|| group.lack_of_peer())
            .or_else(|| group.problem());
    };
    let mut agents = reports.iter().filter(|(node, _)| !map.is_witness(**node));
    if !map.peers.contains_key(peer) && !agents.any(|(_, report)| report.agent.peers.contains(peer)) {
        return Some(message!(
            "no node that is up has {peer} under [[peer]] in its configuration"
        ));
    }
    group.problem()
}

/// Describes the oldest point of a primary whose other site has not asked for a point for a long time.
fn old_point_of(reports: &Reports, group: &Group<'_>, unix_now: u64) -> Option<String> {
    let points = group.members.iter().flat_map(|member| member.services.points());
    let oldest = points
        .map(|(.., snapshot)| snapshot.created_at)
        .min()
        .filter(|_| group.is_primary())?;
    let age = unix_now.saturating_sub(oldest);
    if age <= 2 * group.plan().every_seconds + OLD_POINT_GRACE_SECONDS {
        return None;
    }
    let kept = |member: &&Volume| {
        let report = reports.get(&member.phase.owner()?.node)?;
        report.volumes.get(&member.id)?.point_bytes
    };
    let cost = match group.members.iter().map(kept).sum::<Option<u64>>() {
        Some(bytes) => format!("keeps at least {} of overwritten data", format_bytes(bytes)),
        None => "keeps all data that was overwritten since".to_owned(),
    };
    Some(format!("its point is {} old, and {cost}", format_seconds(age)))
}
