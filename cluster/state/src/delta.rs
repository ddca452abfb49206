//! The difference between two versions of the cluster map, and copies of the map that follow by it.

mod view;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use weft_proto::id::{DriveId, IncarnationId, MapVersion, NodeId, SnapshotId, VolumeId};

use crate::map::hosts::{Holder, HostRecord, ManagedAdapter, SecretStatus};
use crate::map::{Drive, Incarnation, Node, Trail, Volume};
use crate::state::journal::differing;
use crate::{ClusterMap, Feature};

pub use crate::state::journal::Changed;
pub use view::{NodeView, ViewUpdate};

/// Deltas that are kept to bring a former version up to date.
const RECENT_MAX: usize = 1024;

/// Hosts, snapshots, labels and registrants in those deltas together, some 10 MiB. A delta has all hosts of its
/// volumes, so a volume with many would otherwise be kept a thousand times.
const RECENT_ENTRIES_MAX: usize = 1 << 15;

/// Deltas that are kept whatever their size, so that the spares can be brought up to date.
const RECENT_MIN: usize = 4;

/// Former versions that are kept for reuse. A reader seldom holds more than one.
const SPARES_MAX: usize = 2;

/// New values of entries, and `None` for those that are gone.
type Entries<K, V> = Vec<(K, Option<V>)>;

fn entries<'a, K: Ord + Clone + 'a, V: Clone>(
    keys: impl IntoIterator<Item = &'a K>,
    new: &BTreeMap<K, V>,
) -> Entries<K, V> {
    keys.into_iter()
        .map(|key| (key.clone(), new.get(key).cloned()))
        .collect()
}

/// Returns the entries of the volumes `ids`. Those in `changed_snapshots` have only these snapshots.
fn volume_entries(
    ids: &BTreeSet<VolumeId>,
    changed_snapshots: &BTreeMap<VolumeId, BTreeSet<SnapshotId>>,
    new: &ClusterMap,
) -> Entries<VolumeId, Volume> {
    let mut volumes = entries(ids, &new.volumes);
    for (id, volume) in &mut volumes {
        if let (Some(volume), Some(changed)) = (volume, changed_snapshots.get(id)) {
            let snapshots = &mut volume.services.snapshots;
            snapshots.retain(|snapshot, _| changed.contains(snapshot));
        }
    }
    volumes
}

fn patched<K: Ord + Clone, V: Clone>(mut table: BTreeMap<K, V>, entries: &Entries<K, V>) -> BTreeMap<K, V> {
    for (key, value) in entries {
        match value {
            Some(value) => table.insert(key.clone(), value.clone()),
            None => table.remove(key),
        };
    }
    table
}

impl ClusterMap {
    /// Copies the map without its large tables: nodes, incarnations, drives, volumes, secrets, hosts and adapters.
    #[must_use]
    pub fn head(&self) -> Self {
        Self {
            version: self.version,
            cluster: self.cluster.clone(),
            nodes: BTreeMap::new(),
            incarnations: BTreeMap::new(),
            drives: BTreeMap::new(),
            pools: self.pools.clone(),
            volumes: BTreeMap::new(),
            level: self.level,
            constants: self.constants,
            policy: self.policy,
            outdated: self.outdated.clone(),
            security: self.security,
            secrets: BTreeMap::new(),
            hosts: BTreeMap::new(),
            exposed_cluster_key: self.exposed_cluster_key.clone(),
            adapters: BTreeMap::new(),
            cluster_key: self.cluster_key.clone(),
            former_cluster_key: self.former_cluster_key.clone(),
            repositories: self.repositories.clone(),
            requires_host_secrets: self.requires_host_secrets,
            stop_reservation: self.stop_reservation.clone(),
            shutdown: self.shutdown.clone(),
            selections: self.selections.clone(),
            peers: self.peers.clone(),
            is_partial: self.is_partial,
            uptime: self.uptime,
            scan_sets_due: self.scan_sets_due.clone(),
            deallocating_generation: self.deallocating_generation,
            trail: Trail::default(),
        }
    }

    /// Copies all but the volumes.
    #[must_use]
    pub fn without_volumes(&self) -> Self {
        Self {
            nodes: self.nodes.clone(),
            incarnations: self.incarnations.clone(),
            drives: self.drives.clone(),
            secrets: self.secrets.clone(),
            hosts: self.hosts.clone(),
            adapters: self.adapters.clone(),
            ..self.head()
        }
    }

    /// Returns the volumes that differ in `newer`, or `None` if something else differs that concerns them.
    #[must_use]
    pub fn changed_volumes(&self, newer: &Self) -> Option<BTreeSet<VolumeId>> {
        let head = Self {
            version: self.version,
            uptime: self.uptime,
            scan_sets_due: self.scan_sets_due.clone(),
            stop_reservation: self.stop_reservation.clone(),
            ..newer.head()
        };
        let is_rest_equal = head == self.head()
            && (&self.nodes, &self.incarnations, &self.drives, &self.secrets)
                == (&newer.nodes, &newer.incarnations, &newer.drives, &newer.secrets)
            && self.hosts == newer.hosts;
        is_rest_equal.then(|| match newer.trail.volumes_since(&self.trail) {
            Some(mut volumes) => {
                volumes.retain(|id| self.volumes.get(id) != newer.volumes.get(id));
                volumes
            }
            None => BTreeSet::from_iter(differing(&self.volumes, &newer.volumes).into_iter().copied()),
        })
    }
}

/// What turns one version of the map into a later one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MapDelta {
    from: MapVersion,
    head: ClusterMap,
    nodes: Entries<NodeId, Node>,
    incarnations: Entries<IncarnationId, Incarnation>,
    drives: Entries<DriveId, Drive>,
    volumes: Entries<VolumeId, Volume>,
    /// The entries of these volumes have only these snapshots, without the deleted ones. Their other snapshots stay. Level 9.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    changed_snapshots: BTreeMap<VolumeId, BTreeSet<SnapshotId>>,
    secrets: Entries<Holder, SecretStatus>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    hosts: Entries<weft_proto::nqn::Nqn, HostRecord>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    adapters: Entries<String, ManagedAdapter>,
}

impl MapDelta {
    /// `changed` must have every drive and volume that differs.
    #[must_use]
    pub fn new(old: &ClusterMap, new: &ClusterMap, changed: &Changed) -> Self {
        let snapshots_of = |id: &VolumeId| {
            let former = &old.volumes.get(id)?.services.snapshots;
            let present = &new.volumes.get(id)?.services.snapshots;
            let is_worthwhile = !former.is_empty() && new.supports(Feature::SnapshotChanges);
            is_worthwhile.then(|| (*id, differing(former, present).into_iter().copied().collect()))
        };
        let changed_snapshots = changed.volumes.iter().filter_map(snapshots_of).collect();
        Self {
            from: old.version,
            head: new.head(),
            nodes: entries(differing(&old.nodes, &new.nodes), &new.nodes),
            incarnations: entries(differing(&old.incarnations, &new.incarnations), &new.incarnations),
            drives: entries(&changed.drives, &new.drives),
            volumes: volume_entries(&changed.volumes, &changed_snapshots, new),
            changed_snapshots,
            secrets: entries(differing(&old.secrets, &new.secrets), &new.secrets),
            hosts: entries(differing(&old.hosts, &new.hosts), &new.hosts),
            adapters: entries(differing(&old.adapters, &new.adapters), &new.adapters),
        }
    }

    /// The version that it leads to.
    #[must_use]
    pub fn version(&self) -> MapVersion {
        self.head.version
    }

    /// Counts what can make its volumes large.
    fn volume_entries(&self) -> usize {
        let volumes = self.volumes.iter().filter_map(|(_, volume)| volume.as_ref());
        let entries = |volume: &Volume| {
            let services = &volume.services;
            volume.all_hosts().count()
                + services.snapshots.len()
                + services.labels.len()
                + services.reservations.table.registrants().len()
        };
        let changed = self.changed_snapshots.values().map(BTreeSet::len);
        volumes.map(entries).chain(changed).sum()
    }

    fn patched_volumes(&self, mut volumes: BTreeMap<VolumeId, Volume>) -> BTreeMap<VolumeId, Volume> {
        for (id, volume) in &self.volumes {
            let former = volumes.remove(id);
            let Some(mut volume) = volume.clone() else {
                continue;
            };
            if let (Some(former), Some(changed)) = (former, self.changed_snapshots.get(id)) {
                let snapshots = &mut volume.services.snapshots;
                let present = std::mem::replace(snapshots, former.services.snapshots);
                for snapshot in changed {
                    snapshots.remove(snapshot);
                }
                snapshots.extend(present);
            }
            volumes.insert(*id, volume);
        }
        volumes
    }

    fn apply(&self, map: &mut ClusterMap) {
        let old = std::mem::take(map);
        *map = ClusterMap {
            nodes: patched(old.nodes, &self.nodes),
            incarnations: patched(old.incarnations, &self.incarnations),
            drives: patched(old.drives, &self.drives),
            volumes: self.patched_volumes(old.volumes),
            secrets: patched(old.secrets, &self.secrets),
            hosts: patched(old.hosts, &self.hosts),
            adapters: patched(old.adapters, &self.adapters),
            ..self.head.head()
        };
    }
}

/// A delta that does not continue the map at hand.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a delta from version {} to {} does not follow version {}", from.0, to.0, have.0)]
pub struct Gap {
    have: MapVersion,
    from: MapVersion,
    to: MapVersion,
}

/// The latest map, which readers share. The next version is made from a former one that nobody reads any more, so it
/// costs only what has changed.
#[derive(Debug, Default)]
pub struct MapVersions {
    current: Arc<ClusterMap>,
    spares: VecDeque<Arc<ClusterMap>>,
    /// Consecutive, and the last one leads to `current`.
    recent: VecDeque<Arc<MapDelta>>,
    /// The sum of their [`MapDelta::volume_entries`].
    recent_entries: usize,
}

impl MapVersions {
    /// Starts from a whole map.
    #[must_use]
    pub fn new(current: Arc<ClusterMap>) -> Self {
        Self {
            current,
            ..Self::default()
        }
    }

    /// The latest map.
    #[must_use]
    pub fn current(&self) -> &Arc<ClusterMap> {
        &self.current
    }

    /// Returns the deltas from `version` to the latest map, if they are still kept.
    fn since(&self, version: MapVersion) -> Option<impl Iterator<Item = &Arc<MapDelta>>> {
        let first = self
            .recent
            .binary_search_by_key(&version, |delta| delta.from)
            .ok()?;
        Some(self.recent.range(first..))
    }

    /// Returns the volumes that have changed since `version`, if the deltas from that version are still kept.
    #[must_use]
    pub fn volumes_changed_since(&self, version: MapVersion) -> Option<BTreeSet<VolumeId>> {
        if version == self.current.version {
            return Some(BTreeSet::new());
        }
        let entries = self.since(version)?.flat_map(|delta| &delta.volumes);
        Some(entries.map(|(id, _)| *id).collect())
    }

    /// Goes on to the next version, and returns it.
    ///
    /// # Errors
    /// The delta is for another version. Nothing has changed.
    pub fn advance(&mut self, delta: MapDelta) -> Result<Arc<ClusterMap>, Gap> {
        let (have, from, to) = (self.current.version, delta.from, delta.version());
        if from != have || to <= have {
            return Err(Gap { have, from, to });
        }
        let trail = self
            .current
            .trail
            .followed_by(delta.volumes.iter().map(|(id, _)| *id));
        self.recent_entries += delta.volume_entries();
        self.recent.push_back(Arc::new(delta));
        while (self.recent.len() > RECENT_MAX
            || self.recent.len() > RECENT_MIN && self.recent_entries > RECENT_ENTRIES_MAX)
            && let Some(oldest) = self.recent.pop_front()
        {
            self.recent_entries -= oldest.volume_entries();
        }
        let is_usable =
            |spare: &Arc<ClusterMap>| Arc::strong_count(spare) == 1 && self.since(spare.version).is_some();
        let spare = self
            .spares
            .iter()
            .rposition(is_usable)
            .and_then(|index| self.spares.remove(index));
        let mut next = spare.unwrap_or_else(|| Arc::clone(&self.current));
        for delta in self.since(next.version).into_iter().flatten() {
            delta.apply(Arc::make_mut(&mut next));
        }
        Arc::make_mut(&mut next).trail = trail;
        if self.spares.len() == SPARES_MAX {
            self.spares.pop_front();
        }
        self.spares
            .push_back(std::mem::replace(&mut self.current, Arc::clone(&next)));
        Ok(next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::services::{NewSnapshot, ServiceCommand};
    use crate::tests::Checked;
    use crate::{Command, Level};

    fn step(cluster: &mut Checked, versions: &MapVersions, command: Command) -> MapDelta {
        let mut changed = Changed::default();
        cluster.accept(command);
        cluster.state.note_last_changes(&mut changed);
        MapDelta::new(versions.current(), &cluster.state.map, &changed)
    }

    #[test]
    fn copies_are_reused_once_they_are_free_and_never_change_under_a_reader() {
        let (mut cluster, volume, _) = Checked::serving();
        let mut versions = MapVersions::new(Arc::new(cluster.state.map.clone()));
        let (mut held, mut addresses) = (Vec::new(), BTreeSet::new());
        for round in 1..=60 {
            let size_bytes = cluster.state.map.volumes[&volume].size_bytes + 4096;
            let command = match round {
                20 => Command::MarkDead {
                    incarnation: IncarnationId(2),
                },
                60 => Command::DeleteVolume { volume },
                _ => Command::ResizeVolume { volume, size_bytes },
            };
            let delta = step(&mut cluster, &versions, command);
            assert_eq!(delta.volumes.len(), usize::from(round != 20));
            let map = versions.advance(delta).unwrap();
            assert_eq!(*map, cluster.state.map);
            if round < 10 {
                held.push((map, cluster.state.map.clone()));
            } else {
                addresses.insert(Arc::as_ptr(&map));
            }
        }
        assert!(held.iter().all(|(shared, then)| **shared == *then));
        assert_eq!(addresses.len(), 2);
    }

    #[test]
    fn the_trail_names_the_volumes_that_a_comparison_finds() {
        let (mut cluster, volume, _) = Checked::serving();
        let mut versions = MapVersions::new(Arc::new(cluster.state.map.clone()));
        let name = cluster.state.map.volumes[&volume].name.clone();
        let mut maps = Vec::new();
        for round in 0..70 {
            let size_bytes = cluster.state.map.volumes[&volume].size_bytes + 4096;
            let command = match round {
                68 => Command::RenameVolume {
                    volume,
                    name: "other".into(),
                },
                69 => Command::RenameVolume {
                    volume,
                    name: name.clone(),
                },
                _ => Command::ResizeVolume { volume, size_bytes },
            };
            let delta = step(&mut cluster, &versions, command);
            maps.push(versions.advance(delta).unwrap());
        }
        let latest = &maps[69];
        for (index, former) in maps.iter().enumerate() {
            assert_eq!(latest.trail.volumes_since(&former.trail).is_some(), index >= 6);
            let expected = BTreeSet::from_iter((![67, 69].contains(&index)).then_some(volume));
            assert_eq!(former.changed_volumes(latest), Some(expected), "{index}");
        }
        // Another view of the same version may have other volumes.
        let mut view = ClusterMap::clone(latest);
        view.volumes.clear();
        assert_eq!(view.changed_volumes(latest), Some([volume].into()));
        assert_eq!(latest.changed_volumes(&view), Some([volume].into()));
    }

    #[test]
    fn the_deltas_of_a_volume_with_many_hosts_are_bounded() {
        let (mut cluster, volume, _) = Checked::serving();
        let mut versions = MapVersions::new(Arc::new(cluster.state.map.clone()));
        for number in 0..400 {
            let host = format!("nqn.host{number}").parse().unwrap();
            let delta = step(
                &mut cluster,
                &versions,
                Command::AllowHost {
                    volume,
                    host,
                    shared: Some(true),
                },
            );
            assert_eq!(*versions.advance(delta).unwrap(), cluster.state.map);
        }
        let kept: usize = versions.recent.iter().map(|delta| delta.volume_entries()).sum();
        assert!(
            (RECENT_ENTRIES_MAX - 400..=RECENT_ENTRIES_MAX).contains(&kept),
            "{kept}"
        );
    }

    fn create_snapshot(volume: VolumeId, number: u8) -> Command {
        let new = NewSnapshot {
            name: format!("s{number}"),
            volumes: [(volume, [number; 16])].into(),
            at: 1,
            schedule: None,
        };
        ServiceCommand::CreateSnapshot(new).into()
    }

    #[test]
    fn from_level_9_on_a_delta_has_only_the_snapshots_that_have_changed() {
        for level in [Level::FLOOR, Level::MAX] {
            let (mut cluster, volume, _) = Checked::serving_at(level);
            let mut versions = MapVersions::new(Arc::new(cluster.state.map.clone()));
            let delete = |number| {
                let snapshot = SnapshotId(number);
                Command::from(ServiceCommand::DeleteSnapshot { volume, snapshot })
            };
            let creations = (101..=120).map(|number| (create_snapshot(volume, number), 1));
            for (command, changed) in creations.chain([7, 1, 20].map(|number| (delete(number), 0))) {
                let delta = step(&mut cluster, &versions, command);
                let all = cluster.state.map.volumes[&volume].services.snapshots.len();
                let sent = delta.volumes[0].1.as_ref().unwrap().services.snapshots.len();
                assert_eq!(sent, if level == Level::MAX { changed } else { all });
                assert_eq!(*versions.advance(delta).unwrap(), cluster.state.map);
            }
        }
    }

    #[test]
    fn a_view_gets_the_changed_snapshots_of_several_deltas() {
        let (mut cluster, volume, _) = Checked::serving_at(Level::MAX);
        for number in 101..=110 {
            cluster.accept(create_snapshot(volume, number));
        }
        let mut leader = MapVersions::new(Arc::new(cluster.state.map.clone()));
        let owner = cluster.state.map.volumes[&volume].phase.owner().unwrap();
        let (mut view, part) = NodeView::new(owner.node, leader.current());
        let snapshot = SnapshotId(3);
        let delete = ServiceCommand::DeleteSnapshot { volume, snapshot }.into();
        for command in [create_snapshot(volume, 111), delete, create_snapshot(volume, 112)] {
            let delta = step(&mut cluster, &leader, command);
            leader.advance(delta).unwrap();
        }
        let ViewUpdate::Delta(delta) = view.update(&leader, false) else {
            panic!("the volume has changed");
        };
        assert_eq!(delta.volumes[0].1.as_ref().unwrap().services.snapshots.len(), 2);
        let followed = MapVersions::new(Arc::new(part)).advance(*delta).unwrap();
        assert_eq!(followed.volumes[&volume], cluster.state.map.volumes[&volume]);
    }

    #[test]
    fn a_delta_after_a_gap_is_refused() {
        let (mut cluster, volume, _) = Checked::serving();
        let mut behind = MapVersions::new(Arc::new(cluster.state.map.clone()));
        cluster.accept(Command::MarkDead {
            incarnation: IncarnationId(2),
        });
        let ahead = MapVersions::new(Arc::new(cluster.state.map.clone()));
        let (before, delta) = (
            Arc::clone(behind.current()),
            step(&mut cluster, &ahead, Command::DeleteVolume { volume }),
        );
        assert!(behind.advance(delta).is_err());
        assert_eq!(*behind.current(), before);
    }
}
