//! Counts each volume's bands by what matters for its protection, so that no verdict has to visit the bands.

use std::borrow::Cow;
use std::collections::BTreeMap;

use weft_placement::DomainLevel;
use weft_proto::band::{Band, DriveClass, Geometry};
use weft_proto::id::{Epoch, NodeId, VolumeId};

use super::record::Strength;
use crate::map::{ClusterMap, Drive, Pool};
use crate::state::{ClusterState, Violation};

/// What bands have in common that are equally safe, and lie in the same pools.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Shape {
    pub(super) geometry: Geometry,
    pub(super) epoch: Epoch,
    /// The servers and the racks whose loss the band survives if all its drives work.
    survived: [u8; 2],
    /// Whether the band has a drive of each class of [`DriveClass::BY_SPEED`].
    classes: [bool; DriveClass::BY_SPEED.len()],
}

impl Shape {
    fn of(map: &ClusterMap, band: &Band) -> Self {
        let drives = band
            .columns
            .iter()
            .filter_map(|chunk| map.drives.get(&chunk.drive));
        let drives = Vec::from_iter(drives);
        let m = band.geometry.m;
        Self {
            geometry: band.geometry,
            epoch: band.epoch,
            survived: [DomainLevel::Node, DomainLevel::Rack]
                .map(|level| domains_survived(map, &drives, level, m)),
            classes: DriveClass::BY_SPEED
                .map(|class| drives.iter().any(|drive| drive.media().class == class)),
        }
    }

    pub(super) fn strength(self) -> Strength {
        let [servers, racks] = self.survived;
        Strength {
            drives: self.geometry.m,
            servers,
            racks,
        }
    }

    pub(super) fn classes(self) -> impl Iterator<Item = DriveClass> {
        let classes = DriveClass::BY_SPEED.into_iter().zip(self.classes);
        classes.filter_map(|(class, is_used)| is_used.then_some(class))
    }

    /// Whether `pool` uses all drives of the band.
    pub(super) fn lies_in(self, pool: &Pool) -> bool {
        self.classes().all(|class| pool.takes(class))
    }
}

/// Counts the domains whose loss `m` parity shards cover, if the domains with the most of `drives` are lost first.
fn domains_survived(map: &ClusterMap, drives: &[&Drive], level: DomainLevel, m: u8) -> u8 {
    let mut domains = Vec::from_iter(drives.iter().map(|drive| map.domain(drive, level)));
    domains.sort_unstable();
    let mut sizes = Vec::from_iter(domains.chunk_by(|one, other| one == other).map(<[_]>::len));
    sizes.sort_unstable();
    let mut lost = 0;
    let survived = sizes.iter().rev().take_while(|columns| {
        lost += **columns;
        lost <= m.into()
    });
    survived.count() as u8
}

/// The drive space of one volume's bands in MiB, by shape. No entry is 0.
pub(super) type Shapes = BTreeMap<Shape, u64>;

fn add(shapes: &mut Shapes, map: &ClusterMap, band: &Band) {
    *shapes.entry(Shape::of(map, band)).or_default() += raw_mib(band);
}

fn raw_mib(band: &Band) -> u64 {
    u64::from(band.chunk_size.mib()) * u64::from(band.geometry.n())
}

/// The shapes of all volumes. Derived from the band directory, and never stored.
#[derive(Clone, Debug, Default)]
pub(crate) struct ShapeCounts {
    /// `None` in a state that has just been loaded.
    volumes: Option<BTreeMap<VolumeId, Shapes>>,
    /// The rack of each node when the shapes were counted.
    racks: BTreeMap<NodeId, Option<String>>,
}

impl ClusterState {
    /// Returns the shapes of the bands of volume `id`.
    pub(super) fn shapes(&self, id: VolumeId) -> Cow<'_, Shapes> {
        match &self.shapes.0.volumes {
            Some(volumes) => volumes.get(&id).map_or_else(Cow::default, Cow::Borrowed),
            None => Cow::Owned(self.count_shapes(id)),
        }
    }

    fn count_shapes(&self, id: VolumeId) -> Shapes {
        let mut shapes = Shapes::new();
        for record in self
            .layouts
            .get(&id)
            .iter()
            .flat_map(|layout| layout.bands.values())
        {
            add(&mut shapes, &self.map, &record.band);
        }
        shapes
    }

    /// Records that `new` has taken the place of `old` among the bands of volume `id`.
    pub(crate) fn update_shapes(&mut self, id: VolumeId, old: Option<&Band>, new: Option<&Band>) {
        let Some(volumes) = &mut self.shapes.0.volumes else {
            return;
        };
        let shapes = volumes.entry(id).or_default();
        if let Some(old) = old {
            let shape = Shape::of(&self.map, old);
            match shapes
                .get(&shape)
                .map_or(0, |mib| mib.saturating_sub(raw_mib(old)))
            {
                0 => shapes.remove(&shape),
                left => shapes.insert(shape, left),
            };
        }
        if let Some(new) = new {
            add(shapes, &self.map, new);
        }
        if shapes.is_empty() {
            volumes.remove(&id);
        }
    }

    /// Counts all shapes again if the last command has given a drive with bands another server, rack or class.
    pub(crate) fn follow_topology(&mut self) {
        let counts = &self.shapes.0;
        let rack = |id| self.map.nodes.get(id).and_then(|node| node.rack.as_ref());
        let has_new_rack = counts.racks.iter().any(|(id, old)| rack(id) != old.as_ref());
        let has_moved_drive = self.journal.0.drives.iter().any(|(id, old)| {
            let [old, new] = [old.as_ref(), self.map.drives.get(id)]
                .map(|drive| drive.map(|drive| (&drive.home, drive.media().class)));
            old != new && self.used_mib(*id) > 0
        });
        if has_new_rack || has_moved_drive || counts.volumes.is_none() {
            let volumes = self.layouts.keys().map(|id| (*id, self.count_shapes(*id)));
            self.shapes.0.volumes = Some(volumes.filter(|(_, shapes)| !shapes.is_empty()).collect());
        }
        if has_new_rack || !self.shapes.0.racks.keys().eq(self.map.nodes.keys()) {
            let nodes = self.map.nodes.values();
            self.shapes.0.racks = nodes.map(|node| (node.id, node.rack.clone())).collect();
        }
    }
}

/// The running count of shapes is what a count of the bands gives.
pub(crate) fn shapes_are_current(state: &ClusterState) -> Vec<Violation> {
    let volumes = state.map.volumes.keys();
    volumes
        .filter(|id| *state.shapes(**id) != state.count_shapes(**id))
        .map(|id| format!("the shapes of the bands of {id} are outdated"))
        .collect()
}
