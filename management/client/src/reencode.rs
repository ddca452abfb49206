//! Changing the erasure code of a volume that is in use, and the progress of that or of a move to another pool.

use serde::Serialize;
use weft_proto::band::Geometry;
use weft_state::Scope;
use weft_state::map::Volume;

use crate::text::as_display;
use crate::volume::volume_named;
use crate::{Client, GapInfo, Result, protection, rebuild};

/// How far the re-encoding of a volume is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ReencodeProgress {
    /// Whether all data is as safe as the new erasure code promises, and none is left in an earlier code or pool.
    pub done: bool,
    /// The erasure code that the data is re-encoded to.
    #[serde(serialize_with = "as_display")]
    pub ec: Geometry,
    /// Drive space of the bands that are left.
    pub remaining_bytes: u64,
    /// Why it cannot finish at the moment.
    pub blocked: Option<String>,
    /// The data that lies outside the volume's own bands in its pool: in a fast pool, a base or a store.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub elsewhere: Vec<String>,
}

impl Client {
    /// Returns how far the re-encoding of a volume is, or its move to another pool. The work is done when all data of the
    /// volume, in whichever pool, base or store, is as the volume's settings promise.
    pub async fn reencode_progress(&self, name: &str) -> Result<ReencodeProgress> {
        let health = self.assessment_of(&Scope::named(name)).await?;
        // A verdict that the work is done must not meet an older map.
        let map = self.map_with(name).await?;
        let volume = volume_named(&map, name)?;
        let protection = self.protection(&map, &health, volume).await?;
        let gaps = Vec::from_iter(protection.open_gaps());
        let of_gap = gaps.iter().find(|gap| gap.is_blocked()).map(|gap| {
            let gap = GapInfo::new(&map, volume, &protection, gap);
            format!("blocked: {}; {}", gap.message, gap.action)
        });
        let holds_data_left = |other: &Volume| {
            gaps.iter()
                .any(|gap| gap.remaining_bytes > 0 && [volume.id, gap.holder].contains(&other.id))
        };
        Ok(ReencodeProgress {
            done: gaps.is_empty(),
            ec: volume.next_placement().geometry,
            remaining_bytes: gaps.iter().map(|gap| gap.remaining_bytes).sum(),
            blocked: of_gap.or_else(|| rebuild::blocked(&map, &health, |other, _| holds_data_left(other))),
            elsewhere: protection::other_holders(&map, volume, &health),
        })
    }
}
