//! What a volume has achieved and has been promised, as the leader's verdict with the names that the caller may see.

use schemars::JsonSchema;
use serde::Serialize;
use weft_health::ClusterHealth;
use weft_state::map::Volume;
use weft_state::model::{Cause, Closing, Gap, Protection, SourceRole, Strength};
use weft_state::redundancy::VolumeHealth;
use weft_state::report::Reports;
use weft_state::{ClusterMap, ClusterState, Scope};

use crate::volume::volume_named;
use crate::{Client, Error, Result, view};

/// The protection of all data of a volume: its own in every pool, and what it reads from bases and stores. Every drive counts
/// as working.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct ProtectionInfo {
    /// The losses that the volume's erasure code and its pool's rule are meant to survive.
    pub promised: Strength,
    /// The losses that the weakest data survives.
    pub achieved: Strength,
    /// Whether all data is encrypted on the drives.
    pub encrypted: bool,
    /// The pools whose drives hold data.
    pub pools: Vec<String>,
    /// Whether a scrub or a salvage has found blocks that cannot be read.
    pub damaged: bool,
    /// Where the data is not yet as the volume's settings promise.
    pub gaps: Vec<GapInfo>,
}

/// Data of a volume that is not yet as the volume's settings promise.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct GapInfo {
    /// What is wrong with the data.
    pub cause: Cause,
    /// What is being done.
    pub state: Closing,
    /// Whether the data lies in a base or a store that is less safe than the volume should be, or is not encrypted.
    pub at_risk: bool,
    /// An estimate of what is left to copy.
    pub remaining_bytes: u64,
    /// The cause, for people.
    pub message: String,
    /// What is being done, and what an operator can do.
    pub action: String,
    /// The action as data, which a front end renders in its own terms.
    pub advice: Vec<weft_message::Part>,
}

impl ProtectionInfo {
    pub(crate) fn new(map: &ClusterMap, volume: &Volume, protection: &Protection) -> Self {
        let gaps = protection.gaps.iter();
        Self {
            promised: protection.promised,
            achieved: protection.achieved,
            encrypted: protection.is_encrypted,
            pools: protection
                .pools
                .iter()
                .map(|pool| view::pool_name(map, *pool))
                .collect(),
            damaged: protection.is_damaged,
            gaps: gaps
                .map(|gap| GapInfo::new(map, volume, protection, gap))
                .collect(),
        }
    }

    /// Returns a gap that puts data at risk, and that no operator has accepted.
    #[must_use]
    pub fn risk(&self) -> Option<&GapInfo> {
        self.gaps
            .iter()
            .find(|gap| gap.at_risk && gap.state != Closing::Declined)
    }
}

impl GapInfo {
    pub(crate) fn new(map: &ClusterMap, volume: &Volume, protection: &Protection, gap: &Gap) -> Self {
        let action = gap.advice(volume);
        Self {
            cause: gap.cause,
            state: gap.closing,
            at_risk: gap.is_risk(protection),
            remaining_bytes: gap.remaining_bytes,
            message: gap.describe(map.volumes.get(&gap.holder), protection),
            action: action.as_str().to_owned(),
            advice: action.parts().to_vec(),
        }
    }
}

impl Client {
    /// Returns the protection of all data of a volume.
    pub async fn protection_of(&self, name: &str) -> Result<ProtectionInfo> {
        let map = self.map_with(name).await?;
        let volume = volume_named(&map, name)?;
        let protection = self
            .protection(&map, &self.assessment_for(&map).await?, volume)
            .await?;
        Ok(ProtectionInfo::new(&map, volume, &protection))
    }

    /// Returns the verdict on `volume`. If `health` lacks the volume, the client applies the same model to the
    /// bands of the volume and its sources.
    pub(crate) async fn protection(
        &self,
        map: &ClusterMap,
        health: &ClusterHealth,
        volume: &Volume,
    ) -> Result<Protection> {
        if let Some(protection) = health.protection.get(&volume.id) {
            return Ok(protection.clone());
        }
        let sources = map
            .all_sources(volume)
            .into_iter()
            .filter_map(|source| source.volume);
        let mut bands = Vec::new();
        for holder in sources.chain([volume]) {
            bands.extend(
                self.explain(self.metadata.bands(holder.id).await)
                    .await?
                    .unwrap_or_default(),
            );
        }
        let mut verdicts = ClusterState::with_bands(map.clone(), bands).protections(&Reports::new());
        let deleted = || Error::refused(format!("volume {} is being deleted", volume.name));
        verdicts.remove(&volume.id).ok_or_else(deleted)
    }

    /// Refuses a clone whose base is lost, since the clone's owner would wait for the base's list of blocks. A base that `map`
    /// lacks may only be hidden from the caller's role, so the leader decides.
    pub(crate) async fn check_bases(&self, map: &ClusterMap, volume: &Volume) -> Result<()> {
        let mut sources = map.all_sources(volume).into_iter();
        if sources.all(|source| source.role != SourceRole::Base || source.volume.is_some()) {
            return Ok(());
        }
        let health = self.assessment_of(&Scope::of([volume.id])).await?;
        let is_lost = match health.protection.get(&volume.id) {
            Some(protection) => protection.lacks_source,
            None => health
                .volumes
                .get(&volume.id)
                .is_some_and(|status| status.lacks_base && status.health == VolumeHealth::Lost),
        };
        if is_lost {
            let message = format!("volume {} is a clone whose base was not recovered", volume.name);
            return Err(
                Error::refused(message).with_hint("a host can still read the blocks that were written to it")
            );
        }
        Ok(())
    }
}

/// Describes where data of `volume` lies besides its own bands in its own pool.
pub(crate) fn other_holders(map: &ClusterMap, volume: &Volume, health: &ClusterHealth) -> Vec<String> {
    let shares_blocks = health
        .volumes
        .get(&volume.id)
        .is_none_or(|status| status.shared_bytes > 0);
    let fast = volume.tiers.fast.map(|fast| {
        let pool = view::pool_name(map, fast.pool);
        format!(
            "recent writes and the page map in fast pool {pool} ({})",
            fast.geometry
        )
    });
    let sources = map.sources(volume).filter_map(|source| {
        let noun = match source.role {
            SourceRole::Base => "inherited data in the base",
            SourceRole::Store if shares_blocks => "shared blocks in the store",
            SourceRole::Store => return None,
        };
        Some(source.volume.map_or(format!("{noun} in another pool"), |holder| {
            let pool = view::pool_name(map, holder.pool);
            format!("{noun} {} (pool {pool}, {})", holder.name, holder.geometry)
        }))
    });
    fast.into_iter().chain(sources).collect()
}
