//! The rule of service: a volume is served whenever Raft has a quorum and its bands can be read. This module judges that
//! from the band directory and the servers' power alone, without the product's placement or health.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use weft_proto::id::NodeId;
use weft_state::map::DriveState;

use super::Outages;
use crate::host::volume_id;
use crate::losses::undo_interventions;
use crate::pass;

/// By then every volume is served, if the rule holds.
pub(super) const SERVICE: Duration = Duration::from_secs(30);

/// How long a host tries one owner, before it asks who owns the volume now.
const ATTEMPT: Duration = Duration::from_secs(1);

impl Outages<'_> {
    /// Whether the rule promises service with the servers that run now.
    fn is_service_due(&self) -> bool {
        let cluster = self.cluster;
        let voters = cluster.raft.voters();
        let has_quorum = 2 * voters.iter().filter(|node| !cluster.is_gone(**node)).count() > voters.len();
        let running = cluster.nodes().into_iter().filter(|node| !cluster.is_gone(*node));
        let drives = running.flat_map(|node| cluster.local_drives(node));
        let mut drives = BTreeSet::from_iter(drives.map(|drive| drive.id));
        cluster.raft.inspect(|state| {
            drives.retain(|id| {
                !matches!(
                    state.map.drives[id].state,
                    DriveState::Failed | DriveState::Removed
                )
            });
            let mut records = state.layouts.values().flat_map(|layout| layout.bands.values());
            let is_readable = records.all(|record| {
                let columns = record.band.columns.iter();
                columns.filter(|chunk| drives.contains(&chunk.drive)).count() >= record.band.geometry.k.into()
            });
            // New data gets at least one parity shard.
            has_quorum && is_readable && drives.len() >= 2
        })
    }

    /// Whether every volume takes a write and returns all its blocks within `limit`, through whichever node owns it.
    pub(super) fn is_served_within(&self, limit: Duration) -> bool {
        let world = self.cluster.world();
        let volumes = self.cluster.plan.volumes;
        let deadline = world.now().after(limit);
        let served = Rc::new(Cell::new(0));
        let ended = Rc::new(Cell::new(0));
        for volume in 0..volumes {
            let cluster = Rc::clone(self.cluster);
            let host = Rc::clone(self.host);
            let served = Rc::clone(&served);
            let ended = Rc::clone(&ended);
            self.host.spawn(async move {
                while cluster.world().now() < deadline {
                    let owner = cluster
                        .raft
                        .inspect(|state| state.map.volumes[&volume_id(volume)].phase.owner());
                    let node = owner.map_or(NodeId(1), |owner| owner.node);
                    if Rc::clone(&host).write_once(volume, node, ATTEMPT).await
                        && Rc::clone(&host).read_all(volume, node, ATTEMPT).await
                    {
                        served.set(served.get() + 1);
                        break;
                    }
                }
                ended.set(ended.get() + 1);
            });
        }
        while ended.get() < volumes {
            pass(&world, Duration::from_millis(20));
        }
        served.get() == volumes
    }

    /// Describes a lack of service in a `situation`.
    pub(super) fn unserved(&self, situation: &str) -> String {
        let phases = self.cluster.raft.inspect(|state| {
            Vec::from_iter(state.map.volumes.values().map(|volume| (volume.id, volume.phase)))
        });
        format!(
            "{situation}, not everything was served in time: {phases:?}; {}",
            self.cluster.inspect_engines()
        )
    }

    /// Stops and returns random nodes, a witness too, without waiting for repairs in between.
    pub(super) fn stop_at_random(&self) -> Result<(), String> {
        let cluster = self.cluster;
        undo_interventions(cluster);
        for _ in 0..cluster.draw(2, 4) {
            let nodes = cluster.nodes();
            let count = cluster.draw(1, nodes.len() as u64 / 2);
            let stopped = self.draw_some(nodes.clone(), count as u8);
            for node in nodes {
                match (stopped.contains(&node), cluster.is_gone(node)) {
                    (true, false) => cluster.stop_server(node),
                    (false, true) => cluster.return_server(node),
                    _ => {}
                }
            }
            // Otherwise the checker sees it if older data is served.
            let was_due = self.is_service_due();
            let limit = if was_due { SERVICE } else { SERVICE / 2 };
            if !self.is_served_within(limit) && was_due && self.is_service_due() {
                return Err(self.unserved(&format!("without {stopped:?}")));
            }
            self.pause_up_to(3_000);
        }
        let stopped = cluster.nodes().into_iter().filter(|node| cluster.is_gone(*node));
        stopped.for_each(|node| cluster.return_server(node));
        self.expect_service("after the return of all servers")
    }
}
