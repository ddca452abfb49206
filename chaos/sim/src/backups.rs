//! A server's data directory comes back as an older copy: its reservation table, and its part in Raft.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use weft_proto::id::{DriveId, HostId, NodeId};
use weft_proto::nvme::reservation::ReservationStatus;
use weft_state::ClusterState;
use weft_state::map::Registration;

use super::cluster::Cluster;
use super::drive::LocalDrive;

/// The older copies of each drive's reservation table.
#[derive(Default)]
pub(super) struct Backups {
    tables: RefCell<BTreeMap<DriveId, Vec<ReservationStatus>>>,
    /// For each restored table that has not served since.
    expected: RefCell<BTreeMap<DriveId, Expected>>,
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
    /// Copies the reservation table of every drive.
    pub(super) fn take_backups(&self) {
        let mut tables = self.backups.tables.borrow_mut();
        for drive in self.nodes().into_iter().flat_map(|node| self.local_drives(node)) {
            tables.entry(drive.id).or_default().push(drive.namespace.report());
        }
    }

    /// Kills a server's agent and restores one of its backups. Returns `false` if it has no agent, or if a majority of
    /// the voters would be outdated.
    pub(super) fn restore_data_dir(self: &Rc<Self>, node: NodeId) -> bool {
        let Some(agent) = self.agent(node).filter(|_| self.raft.outdate(node)) else {
            return false;
        };
        self.end_agent(node, agent.process.id, Some((20, 2_000)));
        for drive in self.local_drives(node) {
            self.restore_table(node, &drive);
        }
        true
    }

    fn restore_table(&self, node: NodeId, drive: &LocalDrive) {
        let tables = &self.backups.tables.borrow()[&drive.id];
        let mut registered = hosts(&drive.namespace.report());
        let fenced = &tables.iter().flat_map(hosts).collect::<BTreeSet<_>>() - &registered;
        // Where agents register on demand, the map is all that says who has: see "Outdated tables" in the design of fencing.
        self.raft.inspect(|state| {
            let map = &state.map;
            let own = map.drives.get(&drive.id).into_iter();
            let committed = own.flat_map(|found| found.registrations.keys());
            let committed = committed.filter_map(|id| Some(map.incarnations.get(id)?.host_id));
            if map.registers_on_demand() {
                registered = &registered & &committed.collect();
            }
        });
        let mut expected = self.backups.expected.borrow_mut();
        expected
            .entry(drive.id)
            .or_insert(Expected { registered, fenced });
        // The last backup is the one that `end_agent` has just taken.
        let index = self.draw(0, tables.len().saturating_sub(2) as u64) as usize;
        self.replace_drive(node, drive.with_table(&tables[index]));
    }

    /// Stops expecting that restored tables lose the registrants which `backup` of the metadata has not fenced. With both
    /// copies outdated, the drive's agent fences them anew, as dead incarnations.
    pub(super) fn forget_fences_since(&self, backup: &ClusterState) {
        for (drive, expected) in self.backups.expected.borrow_mut().iter_mut() {
            let registrations = backup.map.drives.get(drive).map(|drive| &drive.registrations);
            for known in backup.map.incarnations.values() {
                if registrations.and_then(|all| all.get(&known.id)) != Some(&Registration::Fenced) {
                    expected.fenced.remove(&known.host_id);
                }
            }
        }
    }

    /// Checks a restored table when its drive starts to serve: it has lost no live incarnation, and regained no fenced one.
    pub(super) fn check_restored_table(&self, local: &LocalDrive) {
        let drive = local.id;
        let Some(expected) = self.backups.expected.borrow_mut().remove(&drive) else {
            return;
        };
        let present = hosts(&local.namespace.report());
        for host in expected.fenced.intersection(&present) {
            self.watch
                .violation(format!("{host:?} was fenced on {drive}, and is registered again"));
        }
        self.raft.inspect(|state| {
            let incarnations = state.map.incarnations.values();
            for live in incarnations.filter(|found| state.map.is_live(found.id)) {
                if expected.registered.contains(&live.host_id) && !present.contains(&live.host_id) {
                    self.watch.violation(format!(
                        "{} is live, and has lost its registration on {drive}",
                        live.id
                    ));
                }
            }
        });
    }
}
