//! Up to m drives come back as older versions of themselves, as after the restore of an image. The owner of a volume
//! may crash before or after that, or another agent may, whose drive then has the only shards of some stripes.
//!
//! An image is restored only once a later write mark has been recorded. A younger one cannot be noticed, and is the same
//! as lost writes.

use std::rc::Rc;
use std::time::Duration;

use weft_block::label::write_mark;
use weft_proto::id::{DriveId, NodeId};
use weft_proto::units::BLOCK_BYTES;
use weft_volume::testing::drive::Image;

use super::Nemesis;
use crate::steps::Fault;

/// Interval between two images of a drive.
const IMAGE_INTERVAL: Duration = Duration::from_millis(1_300);

/// How long hosts and random rebuilds go on after a steered rollback. The outdated drives return in that time.
const REBUILD_TIME: Duration = Duration::from_secs(4);

/// An image of a node's drive.
pub(super) struct Backup {
    node: NodeId,
    mark: u64,
    image: Image,
}

impl Nemesis {
    /// Lays out the images of the drives that the plan rolls back.
    pub(super) fn schedule_backups(self: &Rc<Self>) {
        let (plan, world) = (&self.cluster.plan, self.cluster.world());
        let times = (0..).map(|count| IMAGE_INTERVAL * count);
        for after in times.take_while(|after| *after < plan.length) {
            for node in plan.rolled_back.iter().copied().map(NodeId) {
                let nemesis = Rc::clone(self);
                world.at(world.now().after(after), None, move |_| nemesis.back_up(node));
            }
        }
    }

    /// Lays out the rollback of a plan that hides the last shards of stripes.
    pub(super) fn schedule_rollback(self: &Rc<Self>) {
        let plan = &self.cluster.plan;
        if plan.hides_last_shards {
            let nemesis = Rc::clone(self);
            let world = self.cluster.world();
            let at = world.now().after(plan.length.saturating_sub(REBUILD_TIME));
            world.at(at, None, move |_| nemesis.strike(Fault::Rollback));
        }
    }

    fn back_up(&self, node: NodeId) {
        let medium = Rc::clone(&self.cluster.local_drive(node).medium);
        let block = medium.peek(write_mark::OFFSET / BLOCK_BYTES as u64);
        let (mark, image) = (write_mark::decode(&block), medium.image());
        self.backups.borrow_mut().push(Backup { node, mark, image });
    }

    pub(super) fn roll_back(self: &Rc<Self>) -> Option<NodeId> {
        let nodes = self.cluster.plan.rolled_back.iter().copied().map(NodeId);
        let restored: Vec<NodeId> = nodes.filter(|node| self.restore(*node)).collect();
        let first = *restored.first()?;
        match self.between(0, 4) {
            _ if self.cluster.plan.hides_last_shards => self.crash_bystander(),
            0 => self.crash_owner(),
            3 | 4 => self.crash_bystander(),
            1 => {
                let (nemesis, world) = (Rc::clone(self), self.cluster.world());
                let at = world.now().after(self.some_time(0, 2_000));
                world.at(at, None, move |_| nemesis.crash_owner());
            }
            _ => {}
        }
        Some(first)
    }

    /// Returns whether the drive had an image to go back to.
    fn restore(&self, node: NodeId) -> bool {
        let cluster = &self.cluster;
        let recorded = cluster
            .raft
            .inspect(|state| state.chunks[&DriveId(node.0)].write_mark);
        let backups = self.backups.borrow();
        let is_older = |backup: &&Backup| backup.node == node && backup.mark < recorded;
        let older: Vec<&Backup> = backups.iter().filter(is_older).collect();
        if older.is_empty() {
            return false;
        }
        let backup = older[self.rng.borrow_mut().index(older.len())];
        cluster.lose_power(node, (50, 1_500));
        cluster.local_drive(node).medium.restore(&backup.image);
        cluster.note_hurt(node);
        let mark = backup.mark;
        cluster
            .world()
            .note(|| format!("the drive of {node} goes back from mark {recorded} to {mark}"));
        true
    }

    /// The owner's own drive is offline meanwhile, which with the outdated ones may be more than m. The takeover must
    /// wait for it then.
    fn crash_owner(&self) {
        let cluster = &self.cluster;
        let mut agents = cluster.nodes().into_iter().filter_map(|node| cluster.agent(node));
        if let Some(owner) = agents.find(|agent| !agent.engines.borrow().is_empty())
            && cluster.is_working()
        {
            cluster.end_agent(owner.node, owner.process.id, Some((20, 4_000)));
            cluster.note_hurt(owner.node);
        }
    }

    /// Stops an agent that owns nothing, for longer than the outdated drives take to return. No scrub can repair them
    /// meanwhile, and its columns must not be rebuilt from them.
    fn crash_bystander(&self) {
        let cluster = &self.cluster;
        let mut agents = cluster.nodes().into_iter().filter_map(|node| cluster.agent(node));
        if let Some(bystander) = agents.find(|agent| agent.engines.borrow().is_empty()) {
            cluster.end_agent(bystander.node, bystander.process.id, Some((4_000, 8_000)));
            cluster.note_hurt(bystander.node);
        }
    }
}
