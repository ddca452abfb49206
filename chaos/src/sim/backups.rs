//! A server's data directory comes back as an older copy: its reservation table, and its part in Raft.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use weft_proto::id::{HostId, NodeId};
use weft_proto::nvme::reservation::ReservationStatus;
use weft_state::map::DriveHome;

use super::cluster::Cluster;

/// The older copies of each server's reservation table.
#[derive(Default)]
pub(super) struct Backups {
    tables: RefCell<BTreeMap<NodeId, Vec<ReservationStatus>>>,
    /// For each restored table that has not served since.
    expected: RefCell<BTreeMap<NodeId, Expected>>,
}

/// What the table that a backup replaced had recorded.
struct Expected {
    registered: BTreeSet<HostId>,
    fenced: BTreeSet<HostId>,
}

fn hosts(table: &ReservationStatus) -> BTreeSet<HostId> {
    table.registrants.iter().map(|found| found.hostid).collect()
}

impl Cluster {
    /// Copies the reservation table of every server.
    pub(super) fn take_backups(&self) {
        let mut tables = self.backups.tables.borrow_mut();
        for node in self.nodes() {
            let table = self.local_drive(node).namespace.report();
            tables.entry(node).or_default().push(table);
        }
    }

    /// Kills a server's agent and restores one of its backups. Returns `false` if it has no agent, or if a majority of
    /// the voters would be outdated.
    pub(super) fn restore_data_dir(self: &Rc<Self>, node: NodeId) -> bool {
        let Some(agent) = self.agent(node).filter(|_| self.raft.outdate(node)) else {
            return false;
        };
        self.end_agent(node, agent.process.id, Some((20, 2_000)));
        let drive = self.local_drive(node);
        let tables = &self.backups.tables.borrow()[&node];
        let mut registered = hosts(&drive.namespace.report());
        let fenced = &tables.iter().flat_map(hosts).collect::<BTreeSet<_>>() - &registered;
        // Where agents register on demand, the map is all that says who has: see "Outdated tables" in the design of fencing.
        self.raft.inspect(|state| {
            let map = &state.map;
            let own = map
                .drives
                .values()
                .filter(|found| found.home == DriveHome::Node(node));
            let committed = own.flat_map(|found| found.registrations.keys());
            let committed = committed.filter_map(|id| Some(map.incarnations.get(id)?.host_id));
            if map.registers_on_demand() {
                registered = &registered & &committed.collect();
            }
        });
        let mut expected = self.backups.expected.borrow_mut();
        expected.entry(node).or_insert(Expected { registered, fenced });
        // The last backup is the one that `end_agent` has just taken.
        let index = self.draw(0, tables.len().saturating_sub(2) as u64) as usize;
        self.replace_drive(node, drive.with_table(&tables[index]));
        true
    }

    /// Checks a restored table when its drive starts to serve: it has lost no live incarnation, and regained no fenced one.
    pub(super) fn check_restored_table(&self, node: NodeId) {
        let Some(expected) = self.backups.expected.borrow_mut().remove(&node) else {
            return;
        };
        let present = hosts(&self.local_drive(node).namespace.report());
        for host in expected.fenced.intersection(&present) {
            self.watch.violation(format!(
                "{host:?} was fenced on the drive of {node}, and is registered again"
            ));
        }
        self.raft.inspect(|state| {
            let incarnations = state.map.incarnations.values();
            for live in incarnations.filter(|found| state.map.is_live(found.id)) {
                if expected.registered.contains(&live.host_id) && !present.contains(&live.host_id) {
                    self.watch.violation(format!(
                        "{} is live, and has lost its registration at {node}",
                        live.id
                    ));
                }
            }
        });
    }
}
