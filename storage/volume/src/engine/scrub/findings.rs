//! Tells damage from stripes that were never complete.
//!
//! An abandoned or torn stripe lacks shards for ever, and looks just like a damaged one. So a missing or wrong shard is
//! damage only if the map or the root refers to its stripe.

use std::rc::Rc;

use weft_proto::band::{Band, RootPointer};
use weft_proto::id::StripeNumber;
use weft_proto::units::Lba;

use super::verify::{Verification, verify_band};
use crate::band::BandState;
use crate::engine::shared::Core;
use crate::engine::{checkpoint, compaction, lease, read};
use crate::entry::{ColumnSet, MapEntry};
use crate::error::VolumeError;
use crate::map::{HOST_LBA_END, PageState, is_map_lba};

/// A stripe with missing or wrong shards, or a block whose stripe has no valid header left.
pub(super) struct DamagedStripe {
    pub(super) row: u32,
    pub(super) columns: ColumnSet,
    pub(super) blocks: Vec<(Lba, MapEntry)>,
    /// The published root, if this is its stripe.
    root: Option<RootPointer>,
}

/// Whether anything refers to a stripe.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Usage {
    InUse,
    Unused,
    /// It holds blocks of a run of the map that is still being written.
    Unknown,
}

/// The state of a band.
pub(super) struct Findings {
    /// The band as it was read.
    pub(super) band: Rc<Band>,
    pub(super) damaged: Vec<DamagedStripe>,
    /// The last stripe of this epoch that is incomplete and unused. A takeover may still need its records.
    pub(super) last_unused: Option<StripeNumber>,
    /// Every column was read, and every incomplete stripe could be judged.
    pub(super) is_complete: bool,
    pub(super) unreachable: ColumnSet,
    /// A parity shard matches its checksum, and not its data. A rebuild would copy it as it is.
    pub(super) has_wrong_parity: bool,
    pub(super) valid_bytes: u64,
    pub(super) read_bytes: u64,
}

/// Verifies `band` and returns its damage.
pub(super) async fn inspect(core: &Rc<Core>, band: &Rc<BandState>) -> Result<Findings, VolumeError> {
    let before = Rc::clone(&band.band.borrow());
    let closed_rows = match band.is_closed() {
        true => band.rows,
        false => band.writer.borrow().append_row(),
    };
    let verified = verify_band(core, band).await?;
    let mut findings = Findings {
        band: before,
        damaged: Vec::new(),
        last_unused: None,
        is_complete: verified.unreachable == ColumnSet::NONE,
        unreachable: verified.unreachable,
        has_wrong_parity: verified.has_wrong_parity,
        valid_bytes: verified.valid_bytes,
        read_bytes: verified.read_bytes,
    };
    let mut suspects = Vec::new();
    if may_hide_stripes(band, &verified) {
        let hidden = compaction::blocks_outside(core, band, &verified.coverage).await?;
        findings.is_complete &= hidden.is_some();
        let hidden = hidden.into_iter().flatten();
        let hidden = hidden
            .filter(|(_, entry)| entry.row <= closed_rows && !verified.unreachable.contains(entry.column));
        suspects.extend(hidden.map(|(lba, entry)| (None, DamagedStripe::of_block(lba, entry))));
    }
    for (header, columns) in verified.incomplete {
        let is_root = |root: &RootPointer| (root.band, root.stripe) == (header.band, header.stripe);
        let records = header.blocks.iter().enumerate();
        let stripe = DamagedStripe {
            row: header.row,
            columns,
            blocks: records
                .filter(|(_, record)| record.lba < HOST_LBA_END || is_map_lba(record.lba))
                .filter_map(|(index, record)| Some((record.lba, read::entry_of(&header, index)?)))
                .collect(),
            root: core.checkpoint.published_root().filter(is_root),
        };
        suspects.push(((header.epoch == core.epoch).then_some(header.stripe), stripe));
    }
    for (number, stripe) in suspects {
        match stripe.usage(core).await? {
            Usage::InUse => findings.damaged.push(stripe),
            Usage::Unused => findings.last_unused = findings.last_unused.max(number),
            Usage::Unknown => findings.is_complete = false,
        }
    }
    // A chunk that has left the band, or that a successor has freed, may have been reused while it was read.
    lease::wait_until_valid(core).await?;
    let is_unchanged = core.band(band.id).is_some()
        && band.band.borrow().version == findings.band.version
        && !core.rebuild.is_installing(band.id);
    if !is_unchanged {
        return Err(VolumeError::BandChanged { band: band.id });
    }
    Ok(findings)
}

/// Whether there is damage, on enough columns that all headers of a stripe could be gone.
fn may_hide_stripes(band: &BandState, verified: &Verification) -> bool {
    let incomplete = verified.incomplete.iter();
    let damaged = incomplete.fold(verified.unexplained.0, |all, (_, columns)| all | columns.0);
    let doubtful = ColumnSet(damaged | verified.unreachable.0);
    damaged != 0 && doubtful.count() > band.geometry.m && verified.coverage.has_gap_on(doubtful)
}

impl DamagedStripe {
    fn of_block(lba: Lba, entry: MapEntry) -> Self {
        Self {
            row: entry.row,
            columns: ColumnSet::NONE.with(entry.column),
            blocks: vec![(lba, entry)],
            root: None,
        }
    }

    /// Asks whether the map or the root refers to the stripe now.
    pub(super) async fn usage(&self, core: &Core) -> Result<Usage, VolumeError> {
        core.deps.env.give_way().await;
        if self.root.is_some() && self.root == core.checkpoint.published_root() {
            return Ok(Usage::InUse);
        }
        let mut usage = Usage::Unused;
        for (lba, location) in &self.blocks {
            if checkpoint::is_table_in_use(core, *lba) == Some(true) {
                return Ok(Usage::InUse);
            } else if is_map_lba(*lba) {
                match core.map().page_state(*lba, location).await? {
                    PageState::Live(_) => return Ok(Usage::InUse),
                    PageState::Pending => usage = Usage::Unknown,
                    PageState::Dead => {}
                }
            } else if let Some(mapping) = core.map().lookup_beside(*lba, location.sequence).await?
                && let Some(entry) = mapping.entry()
                && entry.same_place(location)
            {
                return Ok(Usage::InUse);
            }
        }
        Ok(usage)
    }
}
