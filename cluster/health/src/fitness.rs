//! The checks of nodes that are half alive, and of the links between nodes.

use weft_message::message;
use weft_proto::id::NodeId;
use weft_state::ClusterMap;
use weft_state::fitness::{LinkFault, STEADY_TIME, Symptom};
use weft_state::map::NodeState;
use weft_state::report::{Reports, Stalls};

use super::check::{Code, Severity, format_seconds};
use super::findings::Findings;

/// So many stalls within a minute are a warning. Fewer may be a live migration or a suspended server. Guessed.
const STALLS_MAX: u32 = 3;

pub(crate) fn check(map: &ClusterMap, reports: &Reports, found: &mut Findings) {
    for node in map.nodes.values() {
        let name = &node.name;
        if node.fitness.is_unreachable && node.state == NodeState::Up {
            let owned = node
                .incarnation
                .map_or(0, |incarnation| map.owned_by(incarnation).count());
            let (severity, detail) = match owned {
                0 => (Severity::Warning, String::new()),
                _ => (
                    Severity::Error,
                    format!("volumes that the node still owns: {owned}"),
                ),
            };
            let action = match first_fault(reports, node.id) {
                Some(fault) => fault.advice(name),
                None => format!("check the network of {name}, and read its agent's log"),
            };
            found.add(Code::NodeUnreachable, severity, name, &detail, &action);
        }
        if node.fitness.is_flapping() {
            let action = message!(
                "`weft events` says how {name} failed; if its CPUs are overloaded, raise `weft cluster set --stall-timeout`. \
                 The finding ends after {} without a failure, or with `weft node maintenance stop {name}`",
                format_seconds(STEADY_TIME.as_secs())
            );
            found.add(Code::NodeFlapping, Severity::Warning, name, "", &action);
        }
        if let Some(report) = reports.get(&node.id) {
            check_stalls(map, name, report.agent.stalls, found);
        }
        let links = reports.get(&node.id).into_iter().flat_map(|report| &report.links);
        for (to, link) in links.filter_map(|(to, link)| Some((map.nodes.get(to)?, link))) {
            // Lost frames may be why the node is down. All other symptoms follow from that.
            let faults = link
                .faults
                .iter()
                .filter(|fault| to.state == NodeState::Up || fault.symptom == Symptom::LargeFramesLost);
            if let Some(first) = faults.clone().next() {
                let detail = Vec::from_iter(faults.map(ToString::to_string)).join("; ");
                let subject = link_name(name, &to.name);
                found
                    .add(
                        Code::LinkFault,
                        Severity::Warning,
                        &subject,
                        &detail,
                        first.advice(&to.name),
                    )
                    .because([Code::NodeUnreachable, Code::NodeDown].map(|code| (code, to.name.clone())));
            }
        }
    }
}

/// Returns the subject of a finding about the link between two nodes.
pub(crate) fn link_name(from: &str, to: &str) -> String {
    format!("{from} to {to}")
}

/// Returns the fault that the probes of `node` have found. Lost frames come first, because they explain the other symptoms.
pub(crate) fn first_fault(reports: &Reports, node: NodeId) -> Option<&LinkFault> {
    let links = reports.values().filter_map(|report| report.links.get(&node));
    let faults = links.flat_map(|link| &link.faults);
    faults.min_by_key(|fault| (fault.symptom != Symptom::LargeFramesLost, fault.port))
}

fn check_stalls(map: &ClusterMap, name: &str, stalls: Stalls, found: &mut Findings) {
    let severity = match stalls.count {
        0 => return,
        1..STALLS_MAX => Severity::Note,
        _ => Severity::Warning,
    };
    let detail = format!(
        "stalls in the last minute: {}, the longest of {:.1} s",
        stalls.count,
        stalls.longest_ms as f64 / 1000.0
    );
    let action = message!(
        "give the agent on {name} priority over the workloads, as `weft.slice` and the chart do, or move workloads away; its \
         volumes fail over at a stall of {}, which `weft cluster set --stall-timeout` changes",
        format_seconds(map.policy.stall_timeout().as_secs())
    );
    found.add(Code::AgentStarved, severity, name, &detail, &action);
}
