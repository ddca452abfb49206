//! Chooses the drive for a chunk that is moved. The leader chooses by this function, and owners predict its choice.

use std::collections::BTreeMap;

use weft_placement::DomainLevel;
use weft_proto::band::Band;
use weft_proto::id::{DriveId, IncarnationId};

use crate::map::{Drive, DriveCondition, Pool};
use crate::rule::Neighbours;
use crate::{ClusterMap, ClusterState};

/// How full a drive is, in MiB.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DriveFill {
    /// The chunk area.
    pub capacity_mib: u64,
    /// Taken chunks, including those in quarantine and those that are being filled.
    pub allocated_mib: u64,
}

impl DriveFill {
    /// Returns the share of the drive that would be taken after adding `mib`, which may be negative.
    #[must_use]
    pub fn share_with(self, mib: i64) -> f64 {
        self.allocated_mib.saturating_add_signed(mib) as f64 / self.capacity_mib.max(1) as f64
    }
}

/// How full each drive is.
pub type Fills = BTreeMap<DriveId, DriveFill>;

impl ClusterState {
    /// Returns how full each drive is.
    #[must_use]
    pub fn fills(&self) -> Fills {
        let fills = self.chunks.iter().map(|(drive, chunks)| {
            let fill = DriveFill {
                capacity_mib: chunks.space.capacity_mib(),
                allocated_mib: chunks.space.allocated_mib(),
            };
            (*drive, fill)
        });
        fills.collect()
    }
}

/// Returns the drive of `fills` that is least full after taking `column` of `band`. It is another drive than the
/// column's, within the limit of its failure domain, and neither slow nor leaving. Where servers have no limit of their
/// own, those with few columns of the band come first.
#[must_use]
pub fn emptiest_target(
    map: &ClusterMap,
    fills: &Fills,
    pool: &Pool,
    band: &Band,
    column: u8,
    writer: IncarnationId,
) -> Option<DriveId> {
    let source = band.columns.get(usize::from(column))?.drive;
    let others = band.columns.iter().filter(|chunk| chunk.drive != source);
    let others: Vec<&Drive> = others.filter_map(|chunk| map.drives.get(&chunk.drive)).collect();
    let geometry = map
        .volumes
        .get(&band.volume)
        .and_then(|volume| map.home_of(volume, band).ok())
        .map_or(band.geometry, |(_, geometry)| geometry);
    let limit = map.rule(pool).band_limit(geometry, band.geometry);
    let placed = Neighbours::of(map, limit, band, column);
    let mib = i64::from(band.chunk_size.mib());
    let candidates = map.staying_drives(pool).filter_map(|drive| {
        let share = fills.get(&drive.id)?.share_with(mib);
        let is_eligible = drive.id != source
            && share <= 1.0
            && drive.condition == DriveCondition::Normal
            && map.takes_chunks(drive, pool, writer)
            && placed.keeps_limit(drive);
        is_eligible.then(|| {
            let home = map.home(drive);
            let neighbours = others.iter().filter(|other| map.home(other) == home).count();
            let neighbours = if limit.level == DomainLevel::Node {
                0
            } else {
                neighbours
            };
            (neighbours, share, drive.id)
        })
    });
    let best = candidates.min_by(|a, b| a.0.cmp(&b.0).then(a.1.total_cmp(&b.1)));
    best.map(|(_, _, drive)| drive)
}
