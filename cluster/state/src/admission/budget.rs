//! How much of a pool's free space a band, a replacement chunk or a new volume may take.

use weft_message::{Reason, message};
use weft_proto::band::{BandPurpose, ChunkSize, Geometry};
use weft_proto::id::DriveId;
use weft_proto::units::{MIB, format_bytes};

use super::ledger::Reserve;
use crate::constants::{FILL_ADMITTED, FILL_BY_COPIES};
use crate::map::{Pool, Volume};
use crate::replay::OldFeature;
use crate::reserve::PoolSpace;
use crate::{ClusterState, Refusal};

/// Below level 7, the hosts of a volume with snapshots and so many bands get no more.
const SNAPSHOTTED_BANDS_MAX: usize = 3 << 18;

/// Bands beyond [`bands_max`] that a volume gets for the data in its fast tier.
const DESTAGE_BANDS: u64 = 64;

/// Returns the number of bands from which a volume's hosts get no more, so that its root has room for all of them.
#[must_use]
pub fn bands_max(geometry: Geometry) -> u64 {
    // A root has 46 MB. The rest is for runs, layers, and the bands of compaction. `docs/format/checkpoint.md` derives the
    // bytes of a band.
    const ROOT_BYTES: u64 = 40_000_000;
    ROOT_BYTES / (56 + 6 * u64::from(geometry.n()))
}

/// The space that one request for bands may take.
pub struct Budget {
    space: PoolSpace,
    /// The raw space that the bands may take.
    pub available_mib: u64,
    /// `None` below level 7.
    reserve: Option<Reserve>,
    /// It may use the room for takeovers.
    is_last_resort: bool,
    /// The free space that a band of more than the smallest chunks has to leave.
    left_by_large_mib: u64,
    held_mib: u64,
    /// The only chunk size of a zoned pool.
    zoned_size: Option<ChunkSize>,
}

impl Budget {
    /// Returns the chunk sizes to try for a request of `wanted`, best first. The last is for a pool whose free space is
    /// all in slabs of 8 MiB chunks.
    pub fn sizes(&self, wanted: ChunkSize) -> Vec<ChunkSize> {
        let Some(reserve) = self.reserve.filter(|_| self.zoned_size.is_none()) else {
            return vec![self.zoned_size.unwrap_or(wanted)];
        };
        let is_suitable = |size: &ChunkSize| {
            let mib = u64::from(size.mib());
            *size <= wanted
                && reserve.affords(mib, self.held_mib)
                && self.space.free_allocatable_mib >= self.left_by_large_mib + reserve.band_mib * mib
        };
        let mut sizes = Vec::from_iter(
            [ChunkSize::Mib64, ChunkSize::Mib8]
                .into_iter()
                .filter(is_suitable),
        );
        sizes.extend([ChunkSize::Mib1, ChunkSize::Mib8]);
        sizes
    }

    /// Returns the chunks of 1 MiB to leave on a drive of `capacity_mib`. Each drive keeps its share of the room for
    /// takeovers, so that neither an outage nor larger chunks can take all of it.
    pub fn kept_on(&self, capacity_mib: u64, size: ChunkSize) -> u64 {
        let reserve = self
            .reserve
            .filter(|_| !(self.is_last_resort && size == ChunkSize::Mib1));
        reserve.map_or(0, |reserve| {
            reserve.takeover_mib * capacity_mib / self.space.capacity_mib.max(1)
        })
    }

    /// Whether a band of the smallest chunks fits.
    pub fn has_room_for_band(&self) -> bool {
        self.reserve
            .is_some_and(|reserve| self.available_mib >= reserve.band_mib)
    }

    /// Returns the refusal for a band that does not fit.
    pub fn no_space(&self) -> Refusal {
        self.space.no_space()
    }
}

impl ClusterState {
    /// Returns what bands of `volume` for `purpose` may take of `pool`.
    pub fn budget(&self, volume: &Volume, pool: &Pool, purpose: BandPurpose) -> Budget {
        let empty = Default::default();
        let layout = self.layouts.get(&volume.id).unwrap_or(&empty);
        if !self.map.has(OldFeature::SpaceAccounting) {
            let space = self.pool_space(pool);
            let outgrows_root = purpose == BandPurpose::User
                && !volume.services.snapshots.is_empty()
                && layout.bands.len() >= SNAPSHOTTED_BANDS_MAX;
            let available_mib = if outgrows_root {
                0
            } else {
                space.available_mib(purpose)
            };
            return Budget {
                space,
                available_mib,
                reserve: None,
                is_last_resort: false,
                left_by_large_mib: 0,
                held_mib: 0,
                zoned_size: None,
            };
        }
        let ledger = self.ledger(pool);
        let space = self.space_of(pool, &ledger);
        let reserve = ledger.reserve;
        let leaving = |mib| ledger.free_mib.saturating_sub(mib);
        // While a volume is re-encoded, its oldest band has the former geometry.
        let oldest = layout
            .bands
            .values()
            .next()
            .map_or(volume.geometry, |record| record.band.geometry);
        // Destaging lowers the number of bands, so the limit holds back only the tier that takes the hosts' writes.
        let is_destaging =
            volume.tiers.fast.is_some() && pool.id == volume.pool && layout.spread.fast_mib > 0;
        let most = bands_max(volume.geometry).min(bands_max(oldest));
        let outgrows_root = layout.bands.len() as u64 >= most + if is_destaging { DESTAGE_BANDS } else { 0 };
        let is_own = pool.id == volume.pool;
        let is_only_relocation = ledger.volumes.usage.relocating == u64::from(layout.is_relocating && is_own);
        let (available_mib, is_last_resort) = match purpose {
            BandPurpose::User | BandPurpose::Overdue if outgrows_root => (0, false),
            BandPurpose::User => (
                leaving(reserve.internal_mib + ledger.margin_mib(&self.map.constants)),
                false,
            ),
            BandPurpose::Overdue => (ledger.left_mib(), false),
            // A volume without a root has no data, and must not keep one with data from opening.
            BandPurpose::Internal if layout.root.is_none() => (ledger.left_mib(), false),
            BandPurpose::Internal => (space.free_mib, true),
            // Takeovers may have used their room, and only relocations bring it back.
            BandPurpose::Relocation if is_only_relocation => (leaving(reserve.band_mib), true),
            BandPurpose::Relocation => (leaving(reserve.takeover_mib), false),
        };
        let held_mib = if is_own {
            layout
                .usage
                .map_or(0, |usage| usage.held_mib - layout.spread.total_mib())
        } else {
            layout.spread.fast_mib
        };
        // A shared reserve has no room for a large band of every volume, so only relocations get large bands from it.
        let left_by_large_mib = if purpose == BandPurpose::Internal && self.map.has(OldFeature::SharedReserve)
        {
            reserve.internal_mib
        } else {
            reserve.takeover_mib
        };
        Budget {
            space,
            available_mib,
            reserve: Some(reserve),
            is_last_resort,
            left_by_large_mib,
            held_mib,
            zoned_size: self.map.zoned_chunk_size(pool),
        }
    }

    /// Checks that a chunk on `source` may be replaced by one on `target`. A rebuild that cannot finish stops before hosts
    /// would notice it.
    pub(crate) fn check_room_for_chunk(
        &self,
        pool: &Pool,
        source: DriveId,
        target: DriveId,
        size: ChunkSize,
    ) -> Result<(), Refusal> {
        let mib = u64::from(size.mib());
        let fits = if self.map.has(OldFeature::SpaceAccounting) {
            let ledger = self.ledger(pool);
            let reserve = ledger.reserve;
            let frees_source = self
                .map
                .drives
                .get(&source)
                .is_some_and(|drive| self.map.in_service(drive) && !drive.is_leaving());
            let live_bytes = ledger.volumes.usage.live_bytes;
            let can_finish =
                live_bytes / MIB * 100 / FILL_ADMITTED + reserve.overhead_mib() <= ledger.allocatable_mib;
            let kept_mib = if frees_source {
                reserve.takeover_mib
            } else if can_finish || ledger.has_room(live_bytes, FILL_BY_COPIES, 0) {
                reserve.internal_mib
            } else {
                ledger.free_mib
            };
            // A chunk on a new drive may cost nothing, since the other drives limit what bands can use.
            let leaves = |kept_mib: u64, freed: Option<DriveId>| {
                let gained = |drive| {
                    (i64::from(Some(drive) == freed) - i64::from(drive == target)) * i64::from(size.mib())
                };
                ledger.free_mib >= kept_mib + mib * ledger.width() || {
                    let columns = self.column_space_after(pool, ledger.limit, gained);
                    ledger.allocatable(columns.into_iter().map(|(_, free)| free).collect())
                        >= kept_mib.min(ledger.free_mib)
                }
            };
            // The space that a move frees may lie where no band can use it.
            leaves(kept_mib, None) && (!frees_source || leaves(reserve.internal_mib, Some(source)))
        } else {
            self.pool_space(pool).free_mib >= mib
        };
        if fits {
            Ok(())
        } else {
            Err(self.pool_space(pool).no_space())
        }
    }

    /// Checks that `pool` has room for the open bands and the takeover of one more volume.
    pub(crate) fn check_room_for_volume(&self, pool: &Pool, geometry: Geometry) -> Result<(), Refusal> {
        if !self.map.has(OldFeature::SpaceAccounting) {
            return Ok(());
        }
        self.check_room_for_bands(pool, geometry)?;
        let name = &pool.name;
        if (1..=self.volume_sums(pool).usage.stored_bytes).contains(&pool.quota_bytes) {
            return Err(Refusal::Conflict(message!(
                "pool {name} is full: it has reached its quota of {}; raise that with `weft pool set {name} --quota`, or \
                 delete data",
                format_bytes(pool.quota_bytes)
            ).because(Reason::NoRoom { pool: Some(name.clone()) })));
        }
        Ok(())
    }

    /// Does [`Self::check_room_for_volume`] without the quota, which does not count the bands of a fast tier.
    pub(crate) fn check_room_for_bands(&self, pool: &Pool, geometry: Geometry) -> Result<(), Refusal> {
        const BANDS: u64 = 4;
        let ledger = self.ledger(pool);
        let chunk_mib = self.map.zoned_chunk_size(pool).map_or(1, ChunkSize::mib);
        let needed_mib = BANDS * u64::from(geometry.n()) * u64::from(chunk_mib);
        let name = &pool.name;
        let usage = &ledger.volumes.usage;
        if !ledger.has_room(
            usage.live_bytes,
            FILL_ADMITTED,
            needed_mib + usage.guaranteed_mib(FILL_ADMITTED),
        ) {
            return Err(Refusal::Conflict(message!(
                "pool {name} is full: even an empty volume needs {} on its drives; add drives, or delete volumes or \
                 snapshots",
                format_bytes(needed_mib * MIB)
            ).because(Reason::NoRoom { pool: Some(name.clone()) })));
        }
        Ok(())
    }
}
