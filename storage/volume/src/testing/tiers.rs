//! Two pools and a read cache in the simulated world.

use std::collections::BTreeSet;
use std::rc::Rc;

use weft_block::Device;
use weft_proto::band::{DriveClass, Geometry, Tier};
use weft_proto::id::{DriveId, VolumeId};
use weft_proto::media::Media;
use weft_proto::space::Pressure;
use weft_proto::units::MIB;

use super::cluster::Takeover;
use super::drive::{DriveSpec, Health, SimDrive, Wear};
use super::world::World;
use crate::engine::Engine;
use crate::read_cache::ReadCache;
use crate::seams::Drives;
use crate::settings::FastTier;

/// The first drive of the fast pool.
pub const FIRST_FAST_DRIVE: u32 = 101;

impl SimDrive {
    pub(super) fn tier(&self) -> Tier {
        if self.spec().media.class == DriveClass::Scm {
            Tier::Fast
        } else {
            Tier::Capacity
        }
    }
}

/// The drives in service of one pool, in MiB of a column.
struct Fill {
    total: u64,
    /// What hosts may still take.
    left: u64,
    /// Of all its drives together.
    held_bytes: u64,
}

impl Fill {
    /// Returns whether the pool is low on space, and its pressure, by about the thresholds of the metadata service.
    fn pressure(&self, live_bytes: u64) -> (bool, Pressure) {
        let short = (self.total / 60).max(2);
        let is_short = self.left < short;
        let garbage_percent = self.held_bytes.saturating_sub(live_bytes) * 100 / self.held_bytes.max(1);
        let cheap = if self.left < (self.total / 6).max(3 * short) {
            50
        } else {
            0
        };
        let pressure = Pressure {
            collect_percent: if is_short {
                (garbage_percent * 5 / 6).clamp(6, 50) as u8
            } else {
                cheap
            },
            is_short,
            ..Pressure::default()
        };
        (self.left < 3 * short, pressure)
    }
}

impl World {
    /// Adds `count` drives like `spec` as the fast pool of `volume`, and returns what its engines have to be told.
    pub fn add_fast_pool(
        &self,
        volume: VolumeId,
        geometry: Geometry,
        count: u32,
        spec: &DriveSpec,
    ) -> FastTier {
        for number in 0..count {
            let spec = DriveSpec {
                domain: number + 1,
                media: Media::SCM,
                ..spec.clone()
            };
            self.add_drive(DriveId(FIRST_FAST_DRIVE + number), spec);
        }
        self.metadata
            .borrow_mut()
            .volumes
            .get_mut(&volume)
            .expect("a volume that was created")
            .fast = Some(geometry);
        FastTier {
            geometry,
            classes: BTreeSet::from([DriveClass::Scm]),
        }
    }

    /// Returns the wear of the drives of `tier` together.
    #[must_use]
    pub fn wear_of(&self, tier: Tier) -> Wear {
        let drives = self.all_drives().into_iter().filter(|drive| drive.tier() == tier);
        drives
            .map(|drive| drive.wear())
            .fold(Wear::default(), |sum, wear| Wear {
                media_bytes: sum.media_bytes + wear.media_bytes,
                unaligned_writes: sum.unaligned_writes + wear.unaligned_writes,
            })
    }

    /// Tells the engine of the world's only volume how full its pools are.
    pub fn state_pressure(&self, engine: &Engine) {
        if let Some(fill) = self.fill(Tier::Capacity) {
            let (is_low_on_space, pressure) = fill.pressure(engine.stats().raw_bytes);
            engine.set_low_on_space(is_low_on_space);
            engine.set_pressure(pressure);
        }
        if let Some(fill) = self.fill(Tier::Fast) {
            let (is_low_on_space, pressure) = fill.pressure(0);
            engine.set_fast_pressure(pressure, is_low_on_space);
        }
    }

    fn fill(&self, tier: Tier) -> Option<Fill> {
        let mut drives = self.all_drives();
        drives.retain(|drive| drive.tier() == tier && drive.health() != Health::Dead);
        let total: u64 = drives
            .iter()
            .map(|drive| u64::from(drive.spec().size_mib - 1))
            .sum();
        let free: u64 = drives
            .iter()
            .map(|drive| u64::from(self.free_mib(drive.id())))
            .sum();
        let reserve = self.metadata.borrow().spec.reserve_mib;
        Some(Fill {
            total: total.checked_div(drives.len() as u64)?,
            left: (free / drives.len() as u64).saturating_sub(reserve.into()),
            held_bytes: (total - free) * MIB,
        })
    }
}

impl Takeover {
    /// Makes all of `device` the read cache of the engine that is opened next.
    pub fn add_read_cache(&mut self, device: Device) -> Rc<ReadCache> {
        let area = 0..device.info().bytes();
        let cache =
            ReadCache::new(device, area, Rc::clone(&self.seams.env)).expect("a device that holds a cache");
        self.seams.drives = Rc::new(WithCache(Rc::clone(&self.seams.drives), Rc::clone(&cache)));
        cache
    }
}

struct WithCache(Rc<dyn Drives>, Rc<ReadCache>);

impl Drives for WithCache {
    fn device(&self, drive: DriveId) -> Option<Device> {
        self.0.device(drive)
    }

    fn media(&self, drive: DriveId) -> Media {
        self.0.media(drive)
    }

    fn read_cache(&self) -> Option<Rc<ReadCache>> {
        Some(Rc::clone(&self.1))
    }
}
