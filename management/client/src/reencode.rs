//! Changing the erasure code of a volume that is in use, and the progress of that or of a move to another pool.

use serde::Serialize;
use weft_proto::band::{Band, Geometry, Tier};
use weft_state::ClusterMap;
use weft_state::map::Volume;

use crate::text::as_display;
use crate::volume::volume_named;
use crate::{Client, Result, VolumeChange, rebuild};

/// A volume whose erasure code was set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct ChangedGeometry {
    /// Its name.
    pub volume: String,
    /// The erasure code that its data is re-encoded to.
    #[serde(serialize_with = "as_display")]
    pub ec: Geometry,
    /// Its erasure code before.
    #[serde(serialize_with = "as_display")]
    pub previous_ec: Geometry,
}

/// How far the re-encoding of a volume is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct ReencodeProgress {
    /// Whether no data is left in an earlier erasure code or pool.
    pub done: bool,
    /// The erasure code that the data is re-encoded to.
    #[serde(serialize_with = "as_display")]
    pub ec: Geometry,
    /// Drive space of the bands that are left.
    pub remaining_bytes: u64,
    /// Why it cannot finish at the moment.
    pub blocked: Option<String>,
}

impl Client {
    /// Changes a volume's erasure code. Its owner re-encodes the data in the background. `no_redundancy` allows `K+0`.
    ///
    /// # Errors
    /// `Invalid` as [`validate::volume_geometry`](crate::validate::volume_geometry). `Refused` if the pool has too few
    /// failure domains or too little room.
    pub async fn set_volume_geometry(
        &self,
        name: &str,
        geometry: Geometry,
        no_redundancy: bool,
    ) -> Result<ChangedGeometry> {
        let change = VolumeChange {
            geometry: Some(geometry),
            no_redundancy,
            ..VolumeChange::default()
        };
        let changed = self.change_volume(name, &change).await?;
        Ok(ChangedGeometry {
            volume: changed.volume,
            ec: geometry,
            previous_ec: changed.previous_ec,
        })
    }

    /// Returns how far the re-encoding of a volume is, or its move to another pool.
    pub async fn reencode_progress(&self, name: &str) -> Result<ReencodeProgress> {
        let map = self.map().await?;
        let volume = volume_named(&map, name)?;
        let mut progress = self.own_reencode_progress(&map, volume).await?;
        // Its shared blocks have the store's parity, which the next pass raises.
        let holds = volume.services.sharing.holds.iter();
        if let Some(store) = holds.filter_map(|hold| map.volumes.get(&hold.volume)).next() {
            let shared = self.own_reencode_progress(&map, store).await?;
            let is_weaker = shared.ec.m < progress.ec.m;
            progress.done &= shared.done && !is_weaker;
            progress.remaining_bytes += shared.remaining_bytes;
            let is_idle = store.services.store.as_ref().is_some_and(|store| !store.is_due);
            let reason = format!(
                "its shared blocks have {}; see `weft volume set {} --ec {}`",
                shared.ec, store.name, progress.ec
            );
            progress.blocked = progress
                .blocked
                .or(shared.blocked)
                .or((is_weaker && is_idle).then_some(reason));
        }
        Ok(progress)
    }

    async fn own_reencode_progress(&self, map: &ClusterMap, volume: &Volume) -> Result<ReencodeProgress> {
        let bands = self
            .explain(self.metadata.bands(volume.id).await)
            .await?
            .unwrap_or_default();
        let ec = volume.next_geometry.unwrap_or(volume.geometry);
        // A later band can be narrower than the volume, after an outage. That is not part of this change.
        let is_earlier = |band: &Band| {
            volume.next_geometry.is_some() || volume.geometry_since.is_some_and(|since| band.epoch < since)
        };
        // As it is from its next epoch on.
        let mut next = volume.clone();
        next.pool = volume.next_placement().pool;
        next.tiers.fast = map.next_fast_tier(volume);
        next.tiers.is_displaced |= map.awaits_epoch(volume);
        let left = bands.iter().filter(|band| match map.tier_of(&next, band) {
            Some(Tier::Capacity) => band.geometry != ec && is_earlier(band),
            Some(Tier::Fast) => false,
            None => true,
        });
        let remaining_bytes = left
            .map(|band| band.chunk_size.bytes() * u64::from(band.geometry.n()))
            .sum();
        let health = self.assessment(map).await?;
        let blocked = rebuild::blocked(map, &health, |other, _| {
            other.id == volume.id && remaining_bytes > 0
        });
        Ok(ReencodeProgress {
            done: remaining_bytes == 0 && !map.awaits_epoch(volume) && !volume.tiers.is_displaced,
            ec,
            remaining_bytes,
            blocked,
        })
    }
}
