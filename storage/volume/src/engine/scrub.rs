//! Scrub: verifies every shard of one band, and repairs what is damaged (`docs/design/scrub.md`).
//!
//! ```text
//! verify ──► is the stripe in use? ──► rebuild the damaged columns ──► verify again ──► relocate the rest ──► checkpoint
//! ```
//!
//! [`rows`] reads, [`verify`] checks shards, and [`findings`] decides what is damage. The caller chooses the band.

mod findings;
mod rows;
mod verify;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use weft_block::reply::Oneshot;
use weft_proto::id::{BandId, DriveId, StripeNumber};

use crate::band::BandState;
use crate::engine::rebuild::rebuild_column;
use crate::engine::shared::Core;
use crate::engine::{background, checkpoint, compaction};
use crate::entry::ColumnSet;
use crate::error::VolumeError;

use findings::{Findings, Usage, inspect};

/// The result of scrubbing one band. Damage is counted in shards of stripes that are in use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scrubbed {
    /// Whether every shard was checked, and every possible repair made. Otherwise a drive was unreachable or the map
    /// was being written, and the band needs another scrub.
    pub is_complete: bool,
    /// Bytes of the shards that were found valid, headers and parity included.
    pub verified_bytes: u64,
    /// Bytes read to verify the band, unused rows included.
    pub read_bytes: u64,
    /// Damaged shards, by drive.
    pub damaged: BTreeMap<DriveId, u64>,
    /// Damaged shards that were rebuilt, or whose stripe's live blocks were written elsewhere.
    pub repaired: u64,
    /// Damaged shards of stripes with a live block that cannot be reconstructed.
    pub unrepaired: u64,
    /// Drive space of the columns that were unreachable.
    pub unreachable_bytes: u64,
}

/// The damage that is left after a repair.
struct Left {
    /// Damaged shards that are still in use.
    shards: u64,
    /// A block cannot be reconstructed. Otherwise only an offline drive or a merge of the map was in the way.
    any_lost: bool,
}

/// State of scrubbing.
#[derive(Default)]
pub(crate) struct ScrubState {
    /// A scrub has published a checkpoint that covers the stripes up to this one.
    checkpointed: Cell<Option<StripeNumber>>,
}

/// Runs [`super::Engine::scrub_band`].
pub(crate) async fn scrub_band(core: &Rc<Core>, id: BandId) -> Result<Scrubbed, VolumeError> {
    core.check_serving()?;
    let band = core.band(id).ok_or(VolumeError::UnknownBand { band: id })?;
    // Its lost columns are no damage to count against their drives, and the salvage is emptying it.
    if band.is_dead() {
        return Ok(Scrubbed::default());
    }
    let findings = inspect(core, &band).await?;
    let mut scrubbed = Scrubbed {
        is_complete: findings.is_complete,
        verified_bytes: findings.valid_bytes,
        read_bytes: findings.read_bytes,
        unreachable_bytes: findings.band.chunk_size.bytes() * u64::from(findings.unreachable.count()),
        damaged: record_damage(core, &findings),
        ..Scrubbed::default()
    };
    core.counters.scrubbed.add(scrubbed.verified_bytes);
    if !findings.damaged.is_empty() || findings.last_unused > core.scrub.checkpointed.get() {
        let reply = Rc::new(Oneshot::default());
        let sender = Rc::clone(&reply);
        // Spawned, because neither a checkpoint nor a rebuild should be cancelled when the caller stops waiting.
        let owner = Rc::clone(core);
        let repair = async move { sender.complete(repair(&owner, &band, findings).await) };
        core.spawn(background::inherit(core, repair));
        let left = reply.wait().await?;
        match left.any_lost {
            true => scrubbed.unrepaired = left.shards,
            false => scrubbed.is_complete &= left.shards == 0,
        }
        let damaged: u64 = scrubbed.damaged.values().sum();
        scrubbed.repaired = damaged.saturating_sub(left.shards);
        core.counters.scrub_repaired.add(scrubbed.repaired);
        core.counters.scrub_unrepaired.add(scrubbed.unrepaired);
    }
    core.health.damage.scrubbed(id);
    Ok(scrubbed)
}

/// Counts and logs the damaged shards, and returns their number by drive.
fn record_damage(core: &Core, findings: &Findings) -> BTreeMap<DriveId, u64> {
    let band = &findings.band;
    let mut by_drive = BTreeMap::new();
    for (column, chunk) in (0u8..).zip(&band.columns) {
        let mut shards = 0;
        for stripe in findings
            .damaged
            .iter()
            .filter(|stripe| stripe.columns.contains(column))
        {
            core.health.damage.record(band.id, *chunk, stripe.row);
            shards += 1;
        }
        if shards > 0 {
            tracing::warn!(volume = %core.volume, drive = %chunk.drive, band = %band.id, column, shards, "scrub found damaged shards; repairing them");
            *by_drive.entry(chunk.drive).or_default() += shards;
        }
    }
    by_drive
}

/// Repairs the damage as far as possible.
async fn repair(core: &Rc<Core>, band: &Rc<BandState>, mut findings: Findings) -> Result<Left, VolumeError> {
    if rebuild_columns(core, band, &findings).await {
        // The new chunks may be on the same drives, and no better.
        findings = inspect(core, band).await?;
        record_damage(core, &findings);
    }
    let blocks = findings.damaged.iter().flat_map(|stripe| &stripe.blocks);
    let any_lost = compaction::salvage(core, blocks.copied().collect()).await?;
    // A new root replaces a damaged one, names the new chunks, and ends the need to replay an incomplete stripe.
    core.check_serving()?;
    let closed_through = core.write.closed_through();
    checkpoint::renew_root(core).await?;
    core.scrub.checkpointed.set(Some(closed_through));
    let mut shards = 0;
    for stripe in &findings.damaged {
        if stripe.usage(core).await? == Usage::InUse {
            shards += u64::from(stripe.columns.count());
        }
    }
    if shards > 0 && any_lost {
        tracing::error!(volume = %core.volume, band = %band.id, shards, "scrub cannot repair damaged shards; some blocks are unreadable until hosts write them again");
    }
    Ok(Left { shards, any_lost })
}

/// Rebuilds the damaged columns if the other columns are all there and suffice. Returns whether any was rebuilt.
async fn rebuild_columns(core: &Rc<Core>, band: &BandState, findings: &Findings) -> bool {
    let damaged = findings.damaged.iter();
    let columns = ColumnSet(damaged.fold(0, |all, stripe| all | stripe.columns.0));
    let others_suffice = findings.is_complete && columns.count() <= band.geometry.m;
    if !band.is_closed() || !others_suffice || findings.has_wrong_parity {
        return false;
    }
    let mut rebuilt = false;
    for column in (0..band.geometry.n()).filter(|column| columns.contains(*column)) {
        // Relocation repairs what a failed rebuild leaves.
        rebuilt |= rebuild_column(core, band.id, column).await.is_ok();
    }
    rebuilt
}
