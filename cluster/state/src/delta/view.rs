//! One node's part of the map, in a cluster whose volumes name their presenting nodes.
//!
//! A view has all nodes and drives, but only some volumes: the volumes that the node presents or owns, their bases and
//! stores, and the clones and store members of the volumes that the node owns.

use std::collections::{BTreeMap, BTreeSet};

use weft_proto::id::{MapVersion, NodeId, SnapshotId, VolumeId};

use super::{Entries, MapDelta, MapVersions, entries, volume_entries};
use crate::ClusterMap;
use crate::map::Volume;

/// The part of the map that one node has been sent. A volume stays in the view until the volume is deleted.
#[derive(Debug)]
pub struct NodeView {
    node: NodeId,
    /// The head of the map that the node has: the map without its large tables.
    head: ClusterMap,
    /// Up to this version, the node has been sent every change that concerns it.
    checked: MapVersion,
    volumes: BTreeSet<VolumeId>,
    /// The node's own bases and stores whose clones and members have been added to the view.
    bases: BTreeSet<VolumeId>,
}

/// The update that a node needs next.
#[derive(Debug)]
pub enum ViewUpdate {
    /// Nothing that concerns the node has changed.
    None,
    /// The delta that brings the node to the latest version.
    Delta(Box<MapDelta>),
    /// The deltas since the node's version are no longer kept, so the node needs a new view.
    Outdated,
}

impl NodeView {
    /// Returns a new view for `node`, and the node's part of `map`.
    #[must_use]
    pub fn new(node: NodeId, map: &ClusterMap) -> (Self, ClusterMap) {
        let mut view = Self {
            node,
            head: partial_head(map),
            checked: map.version,
            volumes: BTreeSet::new(),
            bases: BTreeSet::new(),
        };
        let mut part = map.without_volumes();
        for volume in map.volumes.values() {
            view.include(map, volume);
        }
        let included = view.volumes.iter().filter_map(|id| map.volumes.get(id));
        part.volumes = included.map(|volume| (volume.id, volume.clone())).collect();
        part.is_partial = true;
        (view, part)
    }

    /// Adds `volume`, its bases and its store to the view, if the volume concerns the node. Returns the volumes that were
    /// added.
    fn include(&mut self, map: &ClusterMap, volume: &Volume) -> Vec<VolumeId> {
        // An owner serves a snapshot to other nodes only if it knows of a clone.
        let mut sources = volume
            .services
            .sources()
            .filter_map(|source| map.volumes.get(&source));
        let is_own = self.owns(volume) || sources.any(|source| self.owns(source));
        if !is_own && !volume.presentation.includes(self.node) {
            return Vec::new();
        }
        let ids = [volume.id].into_iter().chain(volume.services.sources());
        ids.filter(|id| self.volumes.insert(*id)).collect()
    }

    /// Returns the snapshots that `deltas` change, for the volumes that the node has already and that no delta has whole.
    fn changed_snapshots(&self, deltas: &[&MapDelta]) -> BTreeMap<VolumeId, BTreeSet<SnapshotId>> {
        let mut changed = BTreeMap::<VolumeId, BTreeSet<SnapshotId>>::new();
        let mut whole = BTreeSet::new();
        for delta in deltas {
            for (id, _) in delta.volumes.iter().filter(|(id, _)| self.volumes.contains(id)) {
                match delta.changed_snapshots.get(id) {
                    Some(snapshots) => changed.entry(*id).or_default().extend(snapshots),
                    None => _ = whole.insert(*id),
                }
            }
        }
        changed.retain(|id, _| !whole.contains(id));
        changed
    }

    fn owns(&self, volume: &Volume) -> bool {
        volume.phase.owner().is_some_and(|owner| owner.node == self.node)
    }

    /// Whether the node's map is older than the version that was last checked for changes.
    #[must_use]
    pub fn lags(&self) -> bool {
        self.head.version < self.checked
    }

    /// Returns what the node lacks of the latest map, and records that update as sent. With `even_empty`, the node gets a
    /// delta even if only the version has changed.
    pub fn update(&mut self, versions: &MapVersions, even_empty: bool) -> ViewUpdate {
        let map = &**versions.current();
        let deltas: Vec<&MapDelta> = match versions.since(self.checked) {
            Some(deltas) => deltas.map(|delta| &**delta).collect(),
            None if self.checked == map.version => Vec::new(),
            None => return ViewUpdate::Outdated,
        };
        self.checked = map.version;
        let changed_snapshots = self.changed_snapshots(&deltas);
        let (mut volumes, mut has_new_base) = (BTreeSet::new(), false);
        for id in keys(&deltas, |delta| &delta.volumes) {
            let volume = map.volumes.get(id);
            match volume {
                Some(volume) => {
                    volumes.extend(self.include(map, volume));
                    volumes.extend(self.volumes.get(id));
                }
                None => volumes.extend(self.volumes.take(id)),
            }
            let is_source = |volume: &Volume| !volume.services.snapshots.is_empty() || volume.is_store();
            match volume.is_some_and(|volume| self.owns(volume) && is_source(volume)) {
                true => has_new_base |= self.bases.insert(*id),
                false => _ = self.bases.remove(id),
            }
        }
        if has_new_base {
            volumes.extend(map.volumes.values().flat_map(|volume| self.include(map, volume)));
        }
        let delta = MapDelta {
            from: self.head.version,
            head: partial_head(map),
            nodes: entries(keys(&deltas, |delta| &delta.nodes), &map.nodes),
            incarnations: entries(keys(&deltas, |delta| &delta.incarnations), &map.incarnations),
            drives: entries(keys(&deltas, |delta| &delta.drives), &map.drives),
            volumes: volume_entries(&volumes, &changed_snapshots, map),
            changed_snapshots,
            secrets: entries(keys(&deltas, |delta| &delta.secrets), &map.secrets),
            hosts: entries(keys(&deltas, |delta| &delta.hosts), &map.hosts),
            adapters: entries(keys(&deltas, |delta| &delta.adapters), &map.adapters),
        };
        let entries = delta.nodes.len()
            + delta.incarnations.len()
            + delta.drives.len()
            + delta.secrets.len()
            + delta.hosts.len()
            + delta.adapters.len();
        let former_head = ClusterMap {
            version: map.version,
            ..self.head.head()
        };
        let is_empty = entries == 0 && volumes.is_empty() && delta.head == former_head;
        if !self.lags() || is_empty && !even_empty {
            return ViewUpdate::None;
        }
        self.head = delta.head.head();
        ViewUpdate::Delta(Box::new(delta))
    }
}

fn partial_head(map: &ClusterMap) -> ClusterMap {
    ClusterMap {
        is_partial: true,
        ..map.head()
    }
}

fn keys<'a, K: Ord + 'a, V: 'a>(
    deltas: &[&'a MapDelta],
    table: impl Fn(&'a MapDelta) -> &'a Entries<K, V>,
) -> BTreeSet<&'a K> {
    deltas
        .iter()
        .flat_map(|delta| table(delta))
        .map(|(key, _)| key)
        .collect()
}
