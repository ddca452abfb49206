//! The health of a cluster that is shut down: one note, in place of all that follows from servers being off.

use weft_message::message;
use weft_state::ClusterMap;
use weft_state::map::NodeState;
use weft_state::report::Reports;

use super::check::{Check, Code, Severity};
use super::findings::Findings;

/// The findings that a shutdown does not explain, and that would trouble the cluster afterwards.
const UNEXPLAINED: [Code; 10] = [
    Code::MetadataOutdated,
    Code::DriveFailed,
    Code::DriveAbsent,
    Code::DriveLeftOut,
    Code::DriveSmart,
    Code::RaftStopped,
    Code::SystemDiskStalled,
    Code::DataDirFull,
    Code::TaskFailed,
    Code::CertificateExpiring,
];

pub(crate) fn check(map: &ClusterMap, reports: &Reports, found: &mut Findings) {
    let Some(shutdown) = &map.shutdown else { return };
    found.retain(&UNEXPLAINED);
    let nodes = shutdown.awaited_nodes(map).map(|node| {
        let detail = if node.state == NodeState::Up {
            "not stopped yet"
        } else {
            ""
        };
        (node.name.as_str(), detail)
    });
    let targets = shutdown.awaited_targets(map, reports).into_iter();
    let mut awaited = Vec::from_iter(nodes.chain(targets.map(|address| (address, "external target"))));
    if awaited.is_empty() {
        awaited.push(("none", "it resumes within 30 s"));
    }
    let action = message!(
        "start the servers; to go on without them, or if they did not stop, run `weft cluster resume`"
    );
    for (name, detail) in awaited {
        found.add(Code::ClusterShutDown, Severity::Note, name, detail, &action);
    }
}

impl Check {
    /// Returns the check for a cluster that is shut down, for a caller that does not know the awaited servers.
    #[must_use]
    pub fn shut_down() -> Self {
        let message = "the cluster is shut down, and serves no volume";
        let action = message!("an administrator's `weft health` says which servers it waits for");
        Self::new(Code::ClusterShutDown.label(), Severity::Note, message, &action)
    }
}
