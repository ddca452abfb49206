//! Steers a run into the situation that quarantine is for: a write is held in a drive that hangs, while its chunk is
//! replaced and the writer is asked to release it. The operator drains the drive to bring that about.
//!
//! The writer has owned a second volume before, often on its other data thread. That thread has no write in doubt, and
//! must not release the chunk without asking. Random faults hardly ever get there.
//!
//! In a variant the writer is killed, and its fence has to wait for the write, whichever thread of the target has it.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use weft_proto::id::{DriveId, NodeId, VolumeId};
use weft_state::Command;
use weft_state::healing::HealCommand;
use weft_state::map::Origin;
use weft_volume::testing::drive::Health;

use super::Nemesis;
use crate::client::Client;
use crate::process::Process;
use crate::steps::Fault;

/// When the volumes are served.
const START: Duration = Duration::from_secs(2);

/// For a move to end, or for a write to reach the drive.
const PAUSE: Duration = Duration::from_millis(500);

/// Long enough for the chunks to move, and for an idle thread's next attempt to release them.
const HANG: Duration = Duration::from_secs(13);

/// Makes a write take about a second, which is longer than a takeover.
const WRITE_SLOWNESS: u32 = 10_000;

impl Nemesis {
    /// Schedules one such fault, if the seed has it.
    pub(super) fn schedule_late_write(self: &Rc<Self>, operator: &Process, client: &Rc<Client>) {
        if !self.cluster.plan.drains_hung_drive {
            return;
        }
        let mut nodes = self.cluster.nodes();
        self.rng.borrow_mut().shuffle(&mut nodes);
        let (writer, hung, other) = (nodes[0], nodes[1], nodes[2]);
        let (nemesis, client, process) = (Rc::clone(self), Rc::clone(client), operator.clone());
        operator.spawn(async move {
            process.sleep(START).await;
            for (volume, to) in [(1, writer), (2, writer), (2, other)] {
                let (volume, to) = (VolumeId(volume), Some(to));
                let _ = client.propose(Command::RequestMove { volume, to }).await;
                process.sleep(PAUSE).await;
            }
            if !nemesis.cluster.is_working() {
                return;
            }
            if nemesis.cluster.plan.fences_late_writer {
                return nemesis.kill_during_slow_writes(writer, hung);
            }
            nemesis.hang(hung);
            process.sleep(PAUSE).await;
            for draining in [true, false] {
                if nemesis.cluster.is_working() {
                    let (drives, by) = (BTreeSet::from([DriveId(hung.0)]), Origin::Operator);
                    let command = HealCommand::SetDraining { drives, draining, by };
                    let _ = client.propose(Command::Heal(command)).await;
                }
                process.sleep(HANG).await;
            }
        });
    }

    fn kill_during_slow_writes(self: &Rc<Self>, writer: NodeId, slow: NodeId) {
        self.cluster
            .local_drive(slow)
            .medium
            .set_write_slowness(WRITE_SLOWNESS);
        self.note_struck(Fault::DriveSlow, slow, &self.cluster.steps.under_way());
        self.later(slow, PAUSE, move |cluster| {
            // The write of the reservation table overtakes those in flight.
            cluster.local_drive(slow).medium.set_write_slowness(1);
            if let Some(process) = cluster.agent(writer).map(|agent| agent.process.id) {
                cluster.end_agent(writer, process, Some((20, 200)));
                cluster.note_hurt(writer);
            }
        });
    }

    fn hang(self: &Rc<Self>, node: NodeId) {
        self.cluster.local_drive(node).medium.set_health(Health::Stalled);
        self.note_struck(Fault::DriveStall, node, &self.cluster.steps.under_way());
        self.later(node, HANG, move |cluster| {
            cluster.local_drive(node).medium.set_health(Health::Serving);
        });
    }
}
