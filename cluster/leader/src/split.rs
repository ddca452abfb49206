//! Two servers that have lost each other's drives, while the leader still hears both.
//!
//! Neither is cut off from most servers, so neither gives way by itself, and no band has enough drives for a lease. The
//! leader takes the drives of one out of service. A wrong choice costs availability and never data: fencing decides who
//! can write.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use weft_proto::id::NodeId;
use weft_state::map::{Drive, DriveHome, DriveState};
use weft_state::report::Reports;
use weft_state::{ClusterMap, ClusterState, Command};

/// The leader's choice between two servers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Split {
    pub(super) kept: NodeId,
    pub(super) excluded: NodeId,
}

impl Split {
    /// Returns the choice, if all drives are in two servers and each reports that it cannot reach those of the other.
    pub(super) fn find(state: &ClusterState, reports: &Reports) -> Option<Self> {
        let map = &state.map;
        let mut servers = two_servers(map)?;
        let has_lost = |node, other| {
            reports.get(&node).is_some_and(|report| {
                let is_lost = |drive: &Drive| report.drives.unreachable.contains(&drive.id);
                // In a large cluster it knows nothing of the drives that it has not needed.
                let known = online_drives(map, other).filter(|drive| {
                    is_lost(drive) || !map.registers_on_demand() || drive.is_registered(report.incarnation)
                });
                known.map(is_lost).reduce(|all, is_lost| all && is_lost) == Some(true)
            })
        };
        if !has_lost(servers[0], servers[1]) || !has_lost(servers[1], servers[0]) {
            return None;
        }
        let lost_by = |node| {
            let others = reports.keys().filter(|other| !map.is_witness(**other));
            others.filter(|other| has_lost(**other, node)).count()
        };
        // Hosts are more likely to reach the server that nodes without drives reach. The third criterion keeps a choice
        // that has been made.
        servers.sort_by_cached_key(|node| {
            Reverse((
                volumes_depending_on(state, *node),
                Reverse(lost_by(*node)),
                is_in_service(map, *node),
                owned_volumes(map, *node),
            ))
        });
        let [kept, excluded] = servers;
        Some(Self { kept, excluded })
    }

    /// Returns the command that takes the volumes from the excluded server, once the other one can write alone.
    pub(super) fn fail_over(self, map: &ClusterMap) -> Option<Command> {
        let incarnation = map.nodes.get(&self.excluded)?.incarnation?;
        let is_due = is_in_service(map, self.kept)
            && !is_in_service(map, self.excluded)
            && map.owned_by(incarnation).next().is_some();
        is_due.then_some(Command::MarkDead { incarnation })
    }
}

fn two_servers(map: &ClusterMap) -> Option<[NodeId; 2]> {
    let mut servers = BTreeSet::new();
    for drive in map
        .drives
        .values()
        .filter(|drive| drive.state != DriveState::Removed)
    {
        match drive.home {
            DriveHome::Node(node) if servers.len() <= 2 => servers.insert(node),
            _ => return None,
        };
    }
    Vec::from_iter(servers).try_into().ok()
}

fn online_drives(map: &ClusterMap, node: NodeId) -> impl Iterator<Item = &Drive> {
    let drives = map.drives.values();
    drives.filter(move |drive| drive.home == DriveHome::Node(node) && drive.state == DriveState::Online)
}

fn is_in_service(map: &ClusterMap, node: NodeId) -> bool {
    online_drives(map, node).any(|drive| map.in_service(drive))
}

fn owned_volumes(map: &ClusterMap, node: NodeId) -> usize {
    let owners = map.volumes.values().filter_map(|volume| volume.phase.owner());
    owners.filter(|owner| owner.node == node).count()
}

/// Counts the volumes with a band that cannot be read without `node`.
fn volumes_depending_on(state: &ClusterState, node: NodeId) -> usize {
    let drives = state.map.drives.values();
    let others =
        drives.filter(|drive| drive.home != DriveHome::Node(node) && drive.state == DriveState::Online);
    let others = BTreeSet::from_iter(others.map(|drive| drive.id));
    let layouts = state.layouts.values().filter(|layout| {
        layout.bands.values().rev().any(|record| {
            let left = record
                .band
                .columns
                .iter()
                .filter(|chunk| others.contains(&chunk.drive));
            left.count() < record.band.geometry.k.into()
        })
    });
    layouts.count()
}
