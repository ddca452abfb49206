//! The situation that the lease is for, brought about on purpose: an owner lives, hosts reach it, and it does not learn
//! that another one serves its volume.
//!
//! It loses its way to metadata first, and goes on renewing its lease. Just before it is declared dead it is cut off from
//! all other servers, so its lease is fresh and it hears of no fence. What lies on its own drive it can still read. A host
//! overwrites that through the successor and asks the former owner for it.
//!
//! Faults drawn at random hardly ever get there: an owner that is cut off from everything at once is silenced about when
//! its successor begins, and the hosts are all waiting for it then.

use std::rc::Rc;
use std::time::Duration;

use weft_proto::id::NodeId;
use weft_proto::units::{Lba, LbaRange};
use weft_state::leader::{HEARTBEAT, SILENCE};
use weft_volume::testing::rng::Rng;

use super::Nemesis;
use crate::host::{Host, volume_id};
use crate::steps::{Fault, Step};

/// The least that the leader waits for an owner: its last heartbeat may have been a while before it lost its way.
const UNMISSED: Duration = SILENCE.saturating_sub(HEARTBEAT).saturating_sub(LOOK);
/// For a successor to serve. Other faults may keep that from happening.
const PATIENCE: Duration = Duration::from_secs(3);
/// How long the former owner stays cut off after it was asked.
const AFTERMATH: Duration = Duration::from_millis(100);
/// Between two looks.
const LOOK: Duration = Duration::from_millis(10);
/// Blocks that are overwritten and asked for: all that the smallest volume has.
const ASKED: LbaRange = LbaRange {
    start: Lba(0),
    count: 16,
};

impl Nemesis {
    /// Lays out one such fault, if the seed has it. `host` is the one that asks.
    pub(super) fn schedule_deposition(self: &Rc<Self>, host: &Rc<Host>) {
        let plan = &self.cluster.plan;
        // As with any partition: one who is cut off cannot tell a damaged drive from the loss of several.
        if !plan.deposes || plan.damaged.is_some() {
            return;
        }
        let mut rng = Rng::new(self.cluster.world().seed()).fork(34);
        let latest = plan.length.saturating_sub(UNMISSED + PATIENCE + AFTERMATH);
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
        let deadline = host.process.now().after(PATIENCE);
        loop {
            let successor = self.serving(volume).find(|node| *node != former);
            if successor.is_some() || host.process.now() >= deadline {
                return successor;
            }
            host.process.sleep(LOOK).await;
        }
    }

    /// The nodes that have an engine for hosts of `volume`.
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

/// Each block is asked for by itself: most lie on drives that `former` does not reach, and would hold up the others.
async fn overwrite_and_ask(host: &Rc<Host>, volume: u16, successor: NodeId, former: NodeId) {
    host.write(volume, successor, ASKED).await;
    // To the checker, what begins in the instant in which something else ends is concurrent with it.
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
