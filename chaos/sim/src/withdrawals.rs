//! An operator who detaches a host again and again, and shuts the cluster down, while the faults go on.
//!
//! No owner may confirm a detach while a write is in flight that had passed its gate when the detach was committed.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use weft_proto::id::{Epoch, MapVersion, VolumeId};
use weft_proto::nqn::Nqn;
use weft_state::shutdown::ShutdownCommand;
use weft_state::{ClusterState, Command};

use super::client::Client;
use super::cluster::Cluster;
use super::process::Process;

/// The writes that were in flight in one epoch when a detach was committed.
struct EarlierWrites {
    volume: VolumeId,
    epoch: Epoch,
    version: MapVersion,
    have_ended: Rc<Cell<bool>>,
}

/// The detaches that are not confirmed yet.
#[derive(Default)]
pub(super) struct Withdrawals(RefCell<Vec<EarlierWrites>>);

impl Cluster {
    pub(super) fn schedule_withdrawals(self: &Rc<Self>, operator: &Process, client: &Rc<Client>) {
        let cluster = Rc::clone(self);
        let process = operator.clone();
        let client = Rc::clone(client);
        let host: Nqn = "nqn.2026-11.org.example:detached"
            .parse()
            .expect("the name is well formed");
        operator.spawn(async move {
            loop {
                process
                    .sleep(Duration::from_millis(cluster.draw(100, 1500)))
                    .await;
                let volume = VolumeId(cluster.draw(1, cluster.plan.volumes.into()));
                // A repeated message may begin a shutdown at any time.
                let command = if cluster.raft.inspect(|state| state.map.shutdown.is_some()) {
                    ShutdownCommand::Resume { decided_on: None }.into()
                } else if !cluster.is_working() {
                    continue;
                } else if cluster.draw(0, 15) == 0 {
                    ShutdownCommand::Begin.into()
                } else {
                    let allow = Command::AllowHost {
                        volume,
                        host: host.clone(),
                        shared: None,
                    };
                    Command::Batch(vec![
                        allow,
                        Command::DisallowHost {
                            volume,
                            host: host.clone(),
                        },
                    ])
                };
                let _ = client.propose(command).await;
            }
        });
    }

    /// Checks the detaches that a command has confirmed, and notes the detaches that the command has begun.
    pub(super) fn check_withdrawals(&self, state: &ClusterState) {
        let mut pending = self.withdrawals.0.borrow_mut();
        pending.retain(|writes| {
            let found = state.map.volumes.get(&writes.volume);
            let Some(volume) = found.filter(|volume| volume.epoch == writes.epoch) else {
                return false;
            };
            let is_confirmed = volume.has_withdrawn(writes.version);
            let is_running = || {
                self.engines_of(volume.id)
                    .iter()
                    .any(|engine| engine.epoch() == volume.epoch && !engine.has_stopped())
            };
            if is_confirmed && !writes.have_ended.get() && is_running() {
                self.watch.violation(format!(
                    "a detach from {} is confirmed, and an earlier write is in flight",
                    volume.id
                ));
            }
            !is_confirmed
        });
        for volume in state.map.volumes.values() {
            let is_new = volume
                .withdrawal
                .is_some_and(|withdrawal| withdrawal.requested == state.map.version);
            let Some(agent) = volume
                .phase
                .owner()
                .filter(|_| is_new)
                .and_then(|owner| self.agent(owner.node))
            else {
                continue;
            };
            let Some(gate) = agent
                .engines
                .borrow()
                .get(&volume.id)
                .map(|serving| serving.gate.clone())
            else {
                continue;
            };
            let have_ended = Rc::new(Cell::new(false));
            pending.push(EarlierWrites {
                volume: volume.id,
                epoch: volume.epoch,
                version: state.map.version,
                have_ended: Rc::clone(&have_ended),
            });
            agent.process.spawn(async move {
                gate.drain().await;
                have_ended.set(true);
            });
        }
    }
}
