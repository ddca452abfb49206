//! A steered fault that tests the lease: a former owner still runs and hosts still reach it, but it does not learn that a
//! successor serves the volume.
//!
//! The owner first loses its connection to the metadata service, and goes on renewing its lease. Just before it is declared
//! dead, it is cut off from all other servers, so its lease is fresh and it sees no fence. It can still read the blocks on
//! its own drive. A host overwrites those blocks through the successor, and then reads them from the former owner.
//!
//! Random faults hardly ever produce this situation. An owner that is cut off from everything at once loses its lease about
//! when its successor starts, and by then all hosts are waiting for that owner.

use std::rc::Rc;
use std::time::Duration;

use weft_leader::HEARTBEAT;
use weft_proto::id::NodeId;
use weft_proto::units::{Lba, LbaRange};
use weft_state::healing::SILENCE;
use weft_volume::testing::rng::Rng;

use super::Nemesis;
use crate::host::{Host, volume_id};
use crate::steps::{Fault, Step};

/// The shortest time until the leader declares a cut-off owner dead. The last heartbeat may precede the cut by an interval.
const UNMISSED: Duration = SILENCE.saturating_sub(HEARTBEAT).saturating_sub(POLL);
/// How long to wait for a successor to serve. Other faults may prevent that.
const TIMEOUT: Duration = Duration::from_secs(3);
/// How long the former owner stays cut off after the host has sent the reads.
const AFTERMATH: Duration = Duration::from_millis(100);
/// The interval of polls for a successor.
const POLL: Duration = Duration::from_millis(10);
/// The blocks that are overwritten and then read: all blocks of the smallest volume.
const ASKED: LbaRange = LbaRange {
    start: Lba(0),
    count: 16,
};

impl Nemesis {
    /// Schedules one deposition of an owner, if the seed's plan asks for it. `host` sends the write and the reads.
    pub(super) fn schedule_deposition(self: &Rc<Self>, host: &Rc<Host>) {
        let plan = &self.cluster.plan;
        // As with any partition, a node that is cut off cannot tell one damaged drive from the loss of several drives.
        if !plan.deposes || plan.damaged.is_some() {
            return;
        }
        let mut rng = Rng::new(self.cluster.world().seed()).fork(34);
        let latest = plan.length.saturating_sub(UNMISSED + TIMEOUT + AFTERMATH);
        let after = Duration::from_millis(rng.between(1_000, latest.as_millis() as u64));
        let volume = rng.below(u64::from(plan.volumes)) as u16;
        let (nemesis, asking) = (Rc::clone(self), Rc::clone(host));
        host.spawn(async move {
            asking.process.sleep(after).await;
            nemesis.depose(&asking, volume).await;
        });
    }

    async fn depose(&self, host: &Rc<Host>, volume: u16) {
        let (cluster, network) = (&self.cluster, &self.cluster.network);
        let Some(former) = self.serving(volume).next() else {
            return;
        };
        self.note(Fault::NoMetadata, former);
        network.cut_from_metadata(former);
        host.process.sleep(UNMISSED).await;
        self.note(Fault::Partition, former);
        let others = cluster.nodes().into_iter().filter(|other| *other != former);
        let cuts: Vec<_> = others
            .flat_map(|other| [(former, other), (other, former)])
            .collect();
        for (from, to) in &cuts {
            network.cut(*from, *to);
        }
        if let Some(successor) = self.await_successor(host, volume, former).await {
            overwrite_and_ask(host, volume, successor, former).await;
        }
        for (from, to) in cuts {
            network.mend(from, to);
        }
        network.mend_to_metadata(former);
        cluster.note_hurt(former);
    }

    async fn await_successor(&self, host: &Host, volume: u16, former: NodeId) -> Option<NodeId> {
        let deadline = host.process.now().after(TIMEOUT);
        loop {
            let successor = self.serving(volume).find(|node| *node != former);
            if successor.is_some() || host.process.now() >= deadline {
                return successor;
            }
            host.process.sleep(POLL).await;
        }
    }

    /// Returns the nodes that have an engine that serves `volume` to hosts.
    fn serving(&self, volume: u16) -> impl Iterator<Item = NodeId> {
        self.cluster.nodes().into_iter().filter(move |node| {
            let agent = self.cluster.agent(*node);
            agent.is_some_and(|agent| agent.engines.borrow().contains_key(&volume_id(volume)))
        })
    }

    fn note(&self, fault: Fault, whom: NodeId) {
        self.note_struck(fault, whom, &self.cluster.steps.under_way());
    }
}

/// Overwrites the blocks through `successor`, and reads them through `former`. Each block has its own read, since most
/// blocks lie on drives that `former` cannot reach and would hold up the others.
async fn overwrite_and_ask(host: &Rc<Host>, volume: u16, successor: NodeId, former: NodeId) {
    host.write(volume, successor, ASKED).await;
    // The checker treats an operation that starts at the instant at which another ends as concurrent with it.
    host.process.sleep(Duration::from_micros(1)).await;
    for start in (0..ASKED.count).map(Lba) {
        let reader = Rc::clone(host);
        host.spawn(async move {
            reader
                .read(volume, former, LbaRange { start, count: 1 }, Step::Read)
                .await;
        });
    }
    host.process.sleep(AFTERMATH).await;
}
