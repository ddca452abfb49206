//! Tells engines about their drives' media and their pools.

use std::rc::Rc;
use std::sync::Arc;

use weft_block::Device;
use weft_proto::band::Tier;
use weft_proto::id::DriveId;
use weft_proto::media::Media;
use weft_state::ClusterMap;
use weft_state::map::{Drive, Volume};
use weft_volume::engine::Engine;
use weft_volume::read_cache::ReadCache;
use weft_volume::seams::Drives;
use weft_volume::settings::FastTier;

use crate::fabric::Fabric;
use crate::published::Published;

/// The drives of a fabric, with what the map says of them.
pub(super) struct DescribedDrives {
    pub(super) fabric: Rc<Fabric>,
    pub(super) map: Rc<Published<Arc<ClusterMap>>>,
    pub(super) read_cache: Option<Rc<ReadCache>>,
}

impl Drives for DescribedDrives {
    fn device(&self, drive: DriveId) -> Option<Device> {
        self.fabric.device(drive)
    }

    fn media(&self, drive: DriveId) -> Media {
        self.map
            .borrow()
            .drives
            .get(&drive)
            .map(Drive::media)
            .unwrap_or_default()
    }

    fn read_cache(&self) -> Option<Rc<ReadCache>> {
        self.read_cache.clone()
    }
}

/// Returns the fast tier of the present epoch of `volume`.
pub(super) fn fast_tier(map: &ClusterMap, volume: &Volume) -> Option<FastTier> {
    let (pool, geometry) = map.tier(volume, Tier::Fast)?;
    Some(FastTier {
        geometry,
        classes: pool.drive_classes(),
    })
}

/// Passes on what the pools of `volume` ask of its engine.
pub(super) fn follow_pools(map: &ClusterMap, volume: &Volume, engine: &Engine) {
    if let Some((pool, _)) = map.tier(volume, Tier::Capacity) {
        map.pressure_on(volume, pool)
            .into_iter()
            .for_each(|pressure| engine.set_pressure(pressure));
        engine.set_low_on_space(pool.is_low_on_space);
    }
    if let Some((pool, _)) = map.tier(volume, Tier::Fast) {
        engine.set_fast_pressure(pool.pressure, pool.is_low_on_space);
    }
}
