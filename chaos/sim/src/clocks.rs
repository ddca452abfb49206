//! The time of day jumps on some servers or all, while a volume is in the trash and leaders change.

use std::rc::Rc;
use std::time::Duration;

use weft_proto::id::{NodeId, PoolId};
use weft_state::Reply;
use weft_state::services::ServiceCommand;

use super::cluster::Cluster;
use super::{HEALED, pass};

const TRASH_PERIOD: Duration = Duration::from_secs(8);

impl Cluster {
    /// Returns what the clock of `node` says, in seconds.
    pub(super) fn time_of_day(&self, node: NodeId) -> u64 {
        let offset = self.clock_offsets.borrow().get(&node).copied().unwrap_or(0);
        (self.world().now().0 / 1_000_000_000).saturating_add_signed(offset)
    }
}

/// Checks that the volume stays for its period, and goes afterwards.
pub(super) fn jump(cluster: &Rc<Cluster>) -> Result<(), String> {
    let world = cluster.world();
    // A full pool refuses it.
    let Reply::Volume(volume) = cluster.raft.apply(cluster, cluster.new_volume(230)) else {
        return Ok(());
    };
    let is_kept = || {
        cluster
            .raft
            .inspect(|state| state.map.existing_volumes().any(|kept| kept.id == volume))
    };
    cluster.must(
        ServiceCommand::SetTrashPeriod {
            pool: PoolId(1),
            seconds: TRASH_PERIOD.as_secs(),
        }
        .into(),
    );
    cluster.must(
        ServiceCommand::Trash {
            volume,
            at: cluster.time_of_day(NodeId(1)),
        }
        .into(),
    );
    for _ in 0..4 {
        let offset = |node| (node, [0, 864_000, 864_000, -3_600][cluster.draw(0, 3) as usize]);
        cluster
            .clock_offsets
            .replace(cluster.nodes().into_iter().map(offset).collect());
        world.note(|| format!("the clocks are off by {:?}", cluster.clock_offsets.borrow()));
        if let Some(leader) = cluster.raft.leader_node().filter(|_| cluster.draw(0, 7) == 0) {
            cluster.lose_power(leader, (10, 500));
        }
        pass(&world, TRASH_PERIOD / 4);
        if !is_kept() {
            return Err(format!("{volume} was purged early"));
        }
    }
    cluster.clock_offsets.take();
    let deadline = world.now().after(HEALED);
    while is_kept() {
        if world.now() >= deadline {
            return Err(format!("{volume} is not purged"));
        }
        pass(&world, Duration::from_millis(500));
    }
    Ok(())
}
