//! A [`Directory`] in memory, for benchmarks that run one engine without a metadata service.
//!
//! It grants bands on a fixed set of devices, takes freed bands back, and updates the root by compare-and-swap. Every
//! call completes at once. It does not check epochs, fence, rebuild or persist anything.

use std::cell::{Ref, RefCell};
use std::collections::BTreeMap;

use futures_util::FutureExt as _;
use futures_util::future::{LocalBoxFuture, ready};
use weft_block::Device;
use weft_proto::band::{
    Band, BandPurpose, ChunkAddress, ChunkSize, Geometry, Replacement, RootUpdate, WINDOW_ROWS_DEFAULT,
};
use weft_proto::id::{BandId, DriveId, Epoch, LayerId, StripeNumber, VolumeId};

use crate::seams::{Directory, DirectoryError, Drives};

/// Manages the space of a [`MemoryDirectory`]. A band has its chunks at the same offset of every device, so one
/// allocator serves all devices.
///
/// It is a trait so that a caller can use the allocator and the reserve of the metadata service, which this crate does
/// not depend on.
pub trait ChunkAllocator {
    /// Allocates a chunk and returns its offset in MiB, or `None` if no space is left for `purpose`.
    fn allocate(&mut self, size: ChunkSize, purpose: BandPurpose) -> Option<u32>;

    /// Frees a chunk that [`ChunkAllocator::allocate`] returned.
    fn release(&mut self, offset_mib: u32, size: ChunkSize);
}

/// The [`Directory`] and the [`Drives`] of one volume. Column i of every band is on device i, which is drive i + 1.
pub struct MemoryDirectory<A> {
    geometry: Geometry,
    devices: Vec<Device>,
    state: RefCell<State<A>>,
}

struct State<A> {
    allocator: A,
    granted: BTreeMap<BandId, Band>,
    last_band: u64,
    root_version: u64,
}

impl<A: ChunkAllocator> State<A> {
    /// Frees those of `bands` that are granted.
    fn free(&mut self, bands: &[BandId]) {
        for band in bands.iter().filter_map(|id| self.granted.remove(id)) {
            self.allocator
                .release(band.columns[0].offset_mib, band.chunk_size);
        }
    }
}

impl<A: ChunkAllocator> MemoryDirectory<A> {
    /// Creates a directory that grants bands of `geometry` on `devices`.
    ///
    /// # Panics
    /// Unless there is exactly one device per column.
    #[must_use]
    pub fn new(geometry: Geometry, devices: Vec<Device>, allocator: A) -> Self {
        assert_eq!(devices.len(), usize::from(geometry.n()), "one device per column");
        Self {
            geometry,
            devices,
            state: RefCell::new(State {
                allocator,
                granted: BTreeMap::new(),
                last_band: 0,
                root_version: 0,
            }),
        }
    }

    /// Borrows the allocator. The borrow must end before the engine runs again.
    #[must_use]
    pub fn allocator(&self) -> Ref<'_, A> {
        Ref::map(self.state.borrow(), |state| &state.allocator)
    }

    /// Returns the largest chunk size among the bands that are granted now.
    #[must_use]
    pub fn chunk_size_max(&self) -> Option<ChunkSize> {
        let state = self.state.borrow();
        state.granted.values().map(|band| band.chunk_size).max()
    }

    fn publish(&self, update: &RootUpdate) -> Result<u64, DirectoryError> {
        let mut state = self.state.borrow_mut();
        if update.expected_version != state.root_version {
            return Err(DirectoryError::RootConflict {
                expected: update.expected_version,
                current: state.root_version,
            });
        }
        state.root_version += 1;
        state.free(&update.freed);
        Ok(state.root_version)
    }
}

impl<A> Drives for MemoryDirectory<A> {
    fn device(&self, drive: DriveId) -> Option<Device> {
        let index = usize::try_from(drive.0).ok()?.checked_sub(1)?;
        self.devices.get(index).cloned()
    }
}

impl<A: ChunkAllocator> Directory for MemoryDirectory<A> {
    fn grant_bands(
        &self,
        volume: VolumeId,
        epoch: Epoch,
        chunk_size: ChunkSize,
        count: u32,
        purpose: BandPurpose,
    ) -> LocalBoxFuture<'static, Result<Vec<Band>, DirectoryError>> {
        let mut state = self.state.borrow_mut();
        let mut bands = Vec::new();
        for _ in 0..count {
            let Some(offset_mib) = state.allocator.allocate(chunk_size, purpose) else {
                break;
            };
            state.last_band += 1;
            let drives = (1..=u32::from(self.geometry.n())).map(DriveId);
            let band = Band {
                id: BandId(state.last_band),
                volume,
                layer: LayerId(1),
                epoch,
                geometry: self.geometry,
                chunk_size,
                window_rows: WINDOW_ROWS_DEFAULT,
                version: 1,
                columns: drives.map(|drive| ChunkAddress { drive, offset_mib }).collect(),
            };
            state.granted.insert(band.id, band.clone());
            bands.push(band);
        }
        let result = if bands.is_empty() {
            Err(DirectoryError::NoSpace)
        } else {
            Ok(bands)
        };
        ready(result).boxed_local()
    }

    fn publish_root(&self, update: RootUpdate) -> LocalBoxFuture<'static, Result<u64, DirectoryError>> {
        ready(self.publish(&update)).boxed_local()
    }

    fn finish_takeover(
        &self,
        update: RootUpdate,
        _: Option<Epoch>,
        _: StripeNumber,
    ) -> LocalBoxFuture<'static, Result<u64, DirectoryError>> {
        self.publish_root(update)
    }

    fn bands(&self, _: VolumeId) -> LocalBoxFuture<'static, Result<Vec<Band>, DirectoryError>> {
        let bands = self.state.borrow().granted.values().cloned().collect();
        ready(Ok(bands)).boxed_local()
    }

    fn grant_replacement(
        &self,
        _: VolumeId,
        _: Epoch,
        _: BandId,
        _: u8,
        _: u64,
    ) -> LocalBoxFuture<'static, Result<Replacement, DirectoryError>> {
        // Every device already holds a column of the band, so there is no drive to rebuild onto.
        ready(Err(DirectoryError::NoSpace)).boxed_local()
    }

    fn install_replacement(
        &self,
        _: VolumeId,
        _: Epoch,
        replacement: Replacement,
        _: bool,
    ) -> LocalBoxFuture<'static, Result<Band, DirectoryError>> {
        let band = replacement.band;
        ready(Err(DirectoryError::BandChanged { band })).boxed_local()
    }

    fn return_replacement(
        &self,
        _: VolumeId,
        _: Epoch,
        _: Replacement,
        _: bool,
    ) -> LocalBoxFuture<'static, Result<(), DirectoryError>> {
        ready(Ok(())).boxed_local()
    }

    fn return_bands(
        &self,
        _: VolumeId,
        _: Epoch,
        bands: Vec<BandId>,
    ) -> LocalBoxFuture<'static, Result<(), DirectoryError>> {
        self.state.borrow_mut().free(&bands);
        ready(Ok(())).boxed_local()
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use weft_block::memory::MemoryDrive;
    use weft_block::{BlockDevice as _, Durability};
    use weft_buffer::Bytes;
    use weft_proto::band::EpochGrant;
    use weft_proto::id::ClusterId;
    use weft_proto::units::{Lba, LbaRange, MIB};

    use super::*;
    use crate::engine::Engine;
    use crate::format::header::HeaderKey;
    use crate::seams::{Env, Lease, Seams, Timestamp};
    use crate::settings::{Settings, VolumeIdentity};
    use crate::testing::World;

    const GEOMETRY: Geometry = Geometry { k: 2, m: 1 };
    const VOLUME: VolumeId = VolumeId(1);

    /// The offsets of the free 1 MiB chunks. The last `reserve` chunks are kept from user bands.
    struct FreeList {
        offsets: Vec<u32>,
        reserve: usize,
    }

    impl ChunkAllocator for FreeList {
        fn allocate(&mut self, size: ChunkSize, purpose: BandPurpose) -> Option<u32> {
            assert_eq!(size, ChunkSize::Mib1);
            let allowed = !purpose.is_for_hosts() || self.offsets.len() > self.reserve;
            allowed.then(|| self.offsets.pop())?
        }

        fn release(&mut self, offset_mib: u32, _: ChunkSize) {
            assert!(!self.offsets.contains(&offset_mib), "a chunk is freed once");
            self.offsets.push(offset_mib);
        }
    }

    fn directory(chunks: u32, reserve: usize) -> Rc<MemoryDirectory<FreeList>> {
        let devices = (0..GEOMETRY.n()).map(|_| MemoryDrive::device(u64::from(1 + chunks) * MIB));
        let offsets = (1..=chunks).rev().collect();
        let allocator = FreeList { offsets, reserve };
        Rc::new(MemoryDirectory::new(GEOMETRY, devices.collect(), allocator))
    }

    #[test]
    fn bands_are_granted_while_the_allocator_has_space() {
        let directory = directory(3, 1);
        let grant = |purpose| {
            let bands = directory.grant_bands(VOLUME, Epoch(1), ChunkSize::Mib1, 5, purpose);
            let bands = bands.now_or_never().unwrap()?;
            let summary = |band: &Band| (band.id.0, band.columns[2].offset_mib);
            Ok(bands.iter().map(summary).collect::<Vec<_>>())
        };
        assert_eq!(directory.chunk_size_max(), None);
        assert_eq!(grant(BandPurpose::User), Ok(vec![(1, 1), (2, 2)]));
        assert_eq!(grant(BandPurpose::User), Err(DirectoryError::NoSpace));
        assert_eq!(grant(BandPurpose::Internal), Ok(vec![(3, 3)]));
        assert_eq!(directory.chunk_size_max(), Some(ChunkSize::Mib1));
        // A repeated return frees the chunk only once.
        let returned = directory.return_bands(VOLUME, Epoch(1), vec![BandId(2), BandId(2)]);
        assert_eq!(returned.now_or_never(), Some(Ok(())));
        assert_eq!(directory.allocator().offsets, [2]);
        assert_eq!(directory.bands(VOLUME).now_or_never().unwrap().unwrap().len(), 2);
        assert_eq!(grant(BandPurpose::Internal), Ok(vec![(4, 2)]));
    }

    struct ValidLease(Rc<dyn Env>);

    impl Lease for ValidLease {
        fn confirmed_at(&self, _: DriveId) -> Option<Timestamp> {
            Some(self.0.now())
        }
    }

    #[test]
    fn an_engine_writes_more_than_the_devices_hold_by_reusing_freed_bands() {
        let (world, directory) = (World::new(1), directory(16, 4));
        let incarnation = world.incarnation();
        let env: Rc<dyn Env> = world.env(incarnation);
        let seams = Seams {
            env: Rc::clone(&env),
            drives: Rc::clone(&directory) as Rc<dyn Drives>,
            lease: Rc::new(ValidLease(env)),
            directory,
        };
        let identity = VolumeIdentity {
            cluster: ClusterId([7; 16]),
            key: HeaderKey([9; 32]),
            name: "memory".into(),
        };
        let test = async move {
            let grant = EpochGrant::first(VOLUME, MIB, GEOMETRY);
            let engine = Engine::open(seams, Settings::default(), identity, grant);
            let engine = engine.await.unwrap();
            let (start, count) = (Lba(0), 32);
            // 64 MiB on devices that hold 32 MiB of data.
            for round in 0..512_u32 {
                let data = Bytes::from(vec![round as u8; count as usize * 4096]);
                let write = engine.write(start, std::slice::from_ref(&data), Durability::Durable);
                write.await.unwrap();
                assert_eq!(engine.read(LbaRange { start, count }).await.unwrap(), data);
            }
        };
        world.block_on(incarnation, test).unwrap();
    }
}
