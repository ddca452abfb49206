//! Steers a run into a recovery that sees too few columns: every drive vanishes once the successor has read the root and
//! begins to scan. It has to wait for them, and must not conclude that nothing was written since the root.
//!
//! Random faults hardly ever get there. Drives that vanish earlier stop the fence or hide the root, and a scan that sees
//! some columns finds a stripe that it cannot decode.

use std::rc::Rc;
use std::time::Duration;

use weft_proto::id::NodeId;
use weft_volume::testing::drive::Health;
use weft_volume::testing::rng::Rng;

use super::Nemesis;
use crate::process::Process;
use crate::steps::Fault;

/// How long the drives are gone, in milliseconds: from a bus reset to longer than a failure takes to be reported.
const ABSENCES: [u64; 4] = [1, 10, 100, 2_000];
/// What is left of the run for the takeover.
const TAKEOVER: Duration = Duration::from_secs(3);

impl Nemesis {
    /// Schedules one such fault, if the seed has it.
    pub(super) fn schedule_blind_scan(self: &Rc<Self>, operator: &Process) {
        let plan = &self.cluster.plan;
        if !plan.blinds_scan {
            return;
        }
        let mut rng = Rng::new(self.cluster.world().seed()).fork(35);
        let latest = plan.length.saturating_sub(TAKEOVER).as_millis() as u64;
        let after = Duration::from_millis(rng.between(1_000, latest));
        let absence = Duration::from_millis(ABSENCES[rng.index(ABSENCES.len())]);
        let nemesis = Rc::clone(self);
        let process = operator.clone();
        operator.spawn(async move {
            process.sleep(after).await;
            let cluster = &nemesis.cluster;
            let mut nodes = cluster.nodes();
            rng.shuffle(&mut nodes);
            if !cluster.is_working() || !nodes.iter().any(|node| nemesis.kill_if_owner(*node)) {
                return;
            }
            let mut scans = cluster.recovery_scans.subscribe();
            scans.borrow_and_update();
            scans.changed().await;
            if cluster.is_working() {
                for node in cluster.nodes() {
                    nemesis.hide_drives(node, absence);
                }
            }
        });
    }

    fn kill_if_owner(&self, node: NodeId) -> bool {
        let agent = self.cluster.agent(node);
        let Some(owner) = agent.filter(|agent| !agent.engines.borrow().is_empty()) else {
            return false;
        };
        self.note_struck(Fault::Kill, node, &self.cluster.steps.under_way());
        self.cluster.end_agent(node, owner.process.id, Some((20, 200)));
        true
    }

    fn hide_drives(self: &Rc<Self>, node: NodeId, absence: Duration) {
        self.note_struck(Fault::DriveDead, node, &self.cluster.steps.under_way());
        for drive in self.cluster.local_drives(node) {
            drive.medium.set_health(Health::Dead);
            self.later(node, absence, move |_| drive.medium.set_health(Health::Serving));
        }
    }
}
