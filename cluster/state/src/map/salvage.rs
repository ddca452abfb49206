//! The record of a volume's salvage.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use weft_proto::id::{DriveId, Epoch, NodeId, SnapshotId};

use crate::refusal::{Refusal, invalid};

/// Most ranges in a [`Loss`].
pub const RANGES_MAX: usize = 100;

/// The salvages of one volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SalvageState {
    /// The count of requests so far, which is also the number of the latest request.
    pub requests: u64,
    /// The request whose outcome the owner has not reported yet.
    pub pending: Option<SalvageRequest>,
    /// The last finished request, and its outcome.
    #[serde(rename = "answered")]
    pub completed: Option<(SalvageRequest, Outcome)>,
    /// The volume's current loss, as the owner last counted it. `None` if the volume was never salvaged.
    pub loss: Option<Loss>,
    /// The drives for which the volume no longer waits, although other drives are outdated. Level 9.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) given_up: BTreeSet<DriveId>,
}

impl SalvageState {
    /// Whether no salvage was ever requested or recorded.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the pending request, unless it is a dry run.
    #[must_use]
    pub fn ordered(&self) -> Option<&SalvageRequest> {
        self.pending.as_ref().filter(|request| !request.dry_run)
    }

    /// Whether the takeover that recovers `epoch` may skip the fence on `drive`.
    #[must_use]
    pub fn waives_fence(&self, epoch: Epoch, drive: DriveId) -> bool {
        self.ordered().is_some_and(|request| {
            request.writer_stopped && request.recovers == Some(epoch) && request.drives.contains(&drive)
        })
    }
}

/// An operator's request, with the drives and the fencing state that `apply` has determined.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SalvageRequest {
    /// Counts the volume's requests, from 1.
    pub number: u64,
    /// The owner only reports what would be lost.
    pub dry_run: bool,
    /// The drives to give up.
    pub drives: BTreeSet<DriveId>,
    /// The epoch that a takeover was recovering. The request does not apply to the recovery of another epoch.
    pub recovers: Option<Epoch>,
    /// The writer of that epoch is known to have stopped, so the takeover need not fence the writer on `drives`.
    pub writer_stopped: bool,
    /// The node on which that writer may still run, and hold its lease through `drives`. Set only in a dry run.
    pub unfenced_node: Option<NodeId>,
}

/// The outcome of a salvage request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The volume's loss after the salvage. For a dry run, the loss that a salvage would cause.
    Done(Loss),
    /// The request was not carried out, for this reason.
    Failed(String),
}

/// What a volume has lost.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Loss {
    /// Size of the blocks that read as errors.
    pub lost_bytes: u64,
    /// At most [`RANGES_MAX`] ranges that contain all lost blocks, in ascending order. If there are more ranges, the closest
    /// neighbours are merged.
    pub lost_ranges: Vec<ByteRange>,
    /// Writes after the last checkpoint before the salvage may have vanished. Their blocks read as they did before.
    pub recent_writes_may_be_missing: bool,
    /// Bands with more than m lost columns that have not been emptied and freed yet.
    pub dead_bands: u64,
    /// In a [`crate::salvage::SalvageCommand::RecordLoss`], the snapshots in which the owner has found lost blocks. With `None` every
    /// snapshot is marked, although the newest may be intact. The state does not keep this field. Level 8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub damaged_snapshots: Option<BTreeSet<SnapshotId>>,
}

impl Loss {
    /// Whether [`Self::lost_ranges`] contain lost blocks only.
    #[must_use]
    pub fn is_exact(&self) -> bool {
        let lengths = self.lost_ranges.iter().map(|range| range.length);
        lengths.fold(0, u64::saturating_add) == self.lost_bytes
    }

    pub(crate) fn check(&self) -> Result<(), Refusal> {
        if self.lost_ranges.len() > RANGES_MAX {
            return Err(invalid("lost_ranges", format!("at most {RANGES_MAX} ranges")));
        }
        Ok(())
    }
}

/// A part of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ByteRange {
    /// The start, in bytes from the start of the volume.
    pub offset: u64,
    /// The length in bytes.
    pub length: u64,
}
