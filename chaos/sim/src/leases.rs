//! The clients of an export and an import die, while leaders change and clocks are wrong.

use std::collections::BTreeMap;
use std::rc::Rc;

use weft_proto::id::{SnapshotId, VolumeId};
use weft_state::Reply;
use weft_state::services::{FillCommand, HoldCommand, Lease, NewSnapshot, ServiceCommand};

use super::cluster::Cluster;
use super::{HEALED, pass};

const READER: &str = "export-1";
const SOURCE: VolumeId = VolumeId(1);

/// Checks that the snapshot and the unfinished volume stay for the whole lease, and go afterwards.
pub(super) fn expire(cluster: &Rc<Cluster>) -> Result<(), String> {
    let world = cluster.world();
    let begin = FillCommand::Begin {
        new: Box::new(cluster.describe_volume(231)),
        key: None,
        temporary_name: "new.importing".to_owned(),
        source: None,
        writer: 1,
    };
    // A full pool refuses it.
    let Reply::Volume(unfinished) = cluster.raft.apply(cluster, begin.into()) else {
        return Ok(());
    };
    let new = NewSnapshot {
        name: READER.to_owned(),
        volumes: BTreeMap::from([(SOURCE, [231; 16])]),
        at: 0,
        schedule: None,
    };
    cluster.must(
        HoldCommand::Create {
            new,
            reader: READER.to_owned(),
            is_temporary: true,
        }
        .into(),
    );
    let snapshot = || -> Option<(SnapshotId, bool)> {
        cluster.raft.inspect(|state| {
            state.map.volumes[&SOURCE]
                .services
                .snapshot_named(READER)
                .map(|(id, found)| (id, found.is_ready()))
        })
    };
    let has_volume = || {
        cluster
            .raft
            .inspect(|state| state.map.existing_volumes().any(|kept| kept.id == unfinished))
    };
    cluster
        .clock_offsets
        .replace(cluster.nodes().into_iter().map(|node| (node, 864_000)).collect());
    let mut was_ready = false;
    for step in 0..11 {
        pass(&world, Lease::EXPIRY / 12);
        if !has_volume() || was_ready && snapshot().is_none() {
            return Err("a lease has ended early".to_owned());
        }
        if let Some((snapshot, true)) = snapshot() {
            was_ready = true;
            cluster.raft.apply(
                cluster,
                ServiceCommand::DeleteSnapshot {
                    volume: SOURCE,
                    snapshot,
                }
                .into(),
            );
        }
        if let Some(leader) = cluster
            .raft
            .leader_node()
            .filter(|_| step == 0 && cluster.draw(0, 1) == 0)
        {
            cluster.lose_power(leader, (10, 500));
        }
    }
    cluster.clock_offsets.take();
    let deadline = world.now().after(Lease::EXPIRY + HEALED);
    while has_volume() || snapshot().is_some() {
        if world.now() >= deadline {
            return Err("a dead client's lease does not expire".to_owned());
        }
        pass(&world, Lease::RENEWAL);
    }
    Ok(())
}
