//! The end of a run: drives and servers are lost for good, one at a time, and the cluster has to become whole after each.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use weft_proto::id::{DriveId, NodeId};
use weft_state::healing::HealCommand;
use weft_state::map::{Origin, Phase};
use weft_state::redundancy::VolumeHealth;
use weft_state::{ClusterState, Command, Reply};

use super::cluster::Cluster;
use super::{HEALED, pass};

/// Takes back what the operator has marked during the faults. A late copy of a command may mark a drive again.
pub(super) fn undo_interventions(cluster: &Cluster) {
    let drives: BTreeSet<DriveId> = cluster.raft.inspect(|state| {
        let drives = state
            .map
            .drives
            .values()
            .filter(|drive| is_alive(cluster, drive.id));
        drives
            .filter(|drive| drive.draining.is_some() || drive.out == Some(Origin::Operator))
            .map(|drive| drive.id)
            .collect()
    });
    if !drives.is_empty() {
        let by = Origin::Operator;
        cluster.must(Command::Heal(HealCommand::SetOut {
            drives: drives.clone(),
            out: false,
            by,
        }));
        cluster.must(Command::Heal(HealCommand::SetDraining {
            drives,
            draining: false,
            by,
        }));
    }
}

fn is_alive(cluster: &Cluster, drive: DriveId) -> bool {
    let working = cluster.nodes().into_iter().filter(|node| !cluster.is_lost(*node));
    working
        .flat_map(|node| cluster.local_drives(node))
        .any(|local| local.id == drive)
}

fn nodes_with_drives(cluster: &Cluster) -> Vec<NodeId> {
    let mut nodes = cluster.nodes();
    // A server that has joined a backup of the metadata is not in the state that a recovery has replaced it with.
    let is_member = |node: &NodeId| cluster.raft.inspect(|state| state.map.nodes.contains_key(node));
    nodes.retain(|node| is_member(node) && is_alive(cluster, DriveId(node.0)));
    nodes
}

/// Whether enough drives are left for bands of full width.
pub(super) fn can_become_whole(cluster: &Cluster) -> bool {
    let drives = nodes_with_drives(cluster).len();
    let has_all = drives == cluster.nodes().len();
    has_all
        || cluster.raft.inspect(|state| {
            state
                .map
                .volumes
                .values()
                .all(|volume| usize::from(volume.geometry.n()) <= drives)
        })
}

/// Returns what keeps the cluster from being whole without the drive `without`, if anything does.
fn defect(cluster: &Cluster, state: &ClusterState, without: Option<DriveId>) -> Option<String> {
    let is_usable = |drive: DriveId| is_alive(cluster, drive) && Some(drive) != without;
    for volume in state.map.volumes.values() {
        if state.map.awaits_epoch(volume)
            || volume.tiers.is_displaced
            || !matches!(volume.phase, Phase::Serving { .. })
        {
            return Some(format!("{volume:?} is not served in its geometry"));
        }
        if volume.scrub.is_unverified {
            return Some(format!("{} is not verified after its recovery", volume.id));
        }
        for record in state.layouts[&volume.id].bands.values() {
            let band = &record.band;
            let is_stale = state
                .map
                .home_of(volume, band)
                .is_ok_and(|(_, geometry)| band.geometry != geometry)
                && volume.geometry_since.is_some_and(|since| band.epoch < since);
            if is_stale || !band.columns.iter().all(|chunk| is_usable(chunk.drive)) {
                return Some(format!("{band:?} is still there"));
            }
        }
        let report = volume
            .phase
            .owner()
            .and_then(|owner| cluster.agent(owner.node)?.report());
        let redundancy = report.and_then(|mut report| Some(report.volumes.remove(&volume.id)?.redundancy));
        let whole = (VolumeHealth::Healthy, volume.geometry.m);
        if redundancy
            .as_ref()
            .is_none_or(|found| (found.health, found.failures_to_spare) != whole)
        {
            return Some(format!("the owner of {} reports {redundancy:?}", volume.id));
        }
    }
    if let Some(outdated) = state
        .map
        .drives
        .values()
        .find(|drive| state.map.is_outdated(drive))
    {
        return Some(format!(
            "{} is outdated for {:?}",
            outdated.id, outdated.unverified_volumes
        ));
    }
    for (drive, chunks) in &state.chunks {
        if is_alive(cluster, *drive) && !chunks.quarantine.is_empty() {
            return Some(format!("{drive} has {:?} in quarantine", chunks.quarantine));
        }
        if !is_usable(*drive) && chunks.space.allocated_mib() > chunks.quarantined_mib() {
            return Some(format!("{drive} could not be removed"));
        }
    }
    None
}

/// Waits until no band lacks a column or has a former geometry, and working drives have nothing in quarantine.
fn await_whole(cluster: &Rc<Cluster>, without: Option<DriveId>) -> Result<(), String> {
    let world = cluster.world();
    let deadline = world.now().after(HEALED);
    while let Some(defect) = cluster.raft.inspect(|state| defect(cluster, state, without)) {
        if world.now() >= deadline {
            return Err(format!(
                "not whole after {HEALED:?}: {defect}; {}",
                cluster.inspect_engines()
            ));
        }
        if without.is_none() {
            undo_interventions(cluster);
        }
        pass(&world, Duration::from_millis(100));
    }
    Ok(())
}

/// Lets the cluster become whole. Then, while it has a failure domain to spare, it loses one and has to become whole
/// again. Returns whether anything was lost.
pub(super) fn lose_spare_domains(cluster: &Rc<Cluster>) -> Result<bool, String> {
    undo_interventions(cluster);
    await_whole(cluster, None)?;
    let width = || {
        cluster
            .raft
            .inspect(|state| state.map.volumes.values().map(|volume| volume.geometry.n()).max())
    };
    let (mut has_lost, mut has_lost_server) = (false, false);
    loop {
        let nodes = nodes_with_drives(cluster);
        if width().is_none_or(|width| nodes.len() <= usize::from(width)) {
            return Ok(has_lost);
        }
        let node = nodes[cluster.draw(0, nodes.len() as u64 - 1) as usize];
        let drive = DriveId(node.0);
        let how = cluster.draw(0, 2);
        if how == 0 {
            let (drives, by) = (BTreeSet::from([drive]), Origin::Operator);
            let drain = Command::Heal(HealCommand::SetDraining {
                drives,
                draining: true,
                by,
            });
            if !matches!(cluster.raft.apply(cluster, drain), Reply::Refused(_)) {
                await_whole(cluster, Some(drive))?;
            }
        }
        // The voters are fixed, and a majority of three survives one loss.
        let has_voter_to_spare = !has_lost_server && !cluster.raft.has_rejoining_voter();
        if how == 1 && has_voter_to_spare && cluster.agent(node).is_some() {
            cluster.world().note(|| format!("{node} is gone"));
            cluster.lose_server(node);
            has_lost_server = true;
        } else {
            cluster.lose_drive(node);
        }
        has_lost = true;
        await_whole(cluster, None)?;
    }
}

/// As many drives as the volumes tolerate are gone at once, if that leaves 1 + m, without which there is no lease.
/// Whatever was written by then, by hosts or by the engines themselves, has to have all its shards. Returns how many.
pub(super) fn lose_tolerated_drives(cluster: &Rc<Cluster>) -> usize {
    let parities: BTreeSet<usize> = cluster.raft.inspect(|state| {
        state
            .map
            .volumes
            .values()
            .map(|volume| volume.geometry.m.into())
            .collect()
    });
    let (Some(least), Some(most)) = (parities.first(), parities.last()) else {
        return 0;
    };
    let nodes = nodes_with_drives(cluster);
    let lost = (*least).min(nodes.len().saturating_sub(most + 1));
    let first = cluster.draw(0, nodes.len() as u64 - 1) as usize;
    for node in nodes.iter().cycle().skip(first).take(lost) {
        cluster.lose_drive(*node);
    }
    lost
}
