//! Salvage: an operator gives up drives that hold more than m shards of a volume (`docs/design/salvage.md`). Level 3.
//!
//! A request stays in the map until the volume's owner has reported its outcome. This module decides which drives may be
//! given up, and whether the takeover may skip the fence on these drives.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use weft_message::{Message, message};
use weft_proto::id::{DriveId, Epoch, IncarnationId, NodeId, SnapshotId, VolumeId};

use crate::layout::BandRecord;
use crate::map::{Phase, Volume};
use crate::model::{Doubt, Operation};
use crate::redundancy::{MissingDrives, VolumeHealth};
use crate::replay::OldFeature;
use crate::{ClusterMap, ClusterState, Feature, Refusal, Reply, invalid};

/// The field that a [`Refusal::Invalid`] of this module names. The reason of such a refusal is a complete message.
pub const REFUSAL_FIELD: &str = "salvage";

/// Most ranges in a [`Loss`].
pub const RANGES_MAX: usize = 100;

/// Longest reason for a failure, in bytes.
pub const REASON_BYTES_MAX: usize = 400;

/// The salvages of one volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SalvageState {
    /// The count of requests so far, which is also the number of the latest request.
    pub requests: u64,
    /// The request whose outcome the owner has not reported yet.
    pub pending: Option<SalvageRequest>,
    /// The last finished request, and its outcome.
    pub answered: Option<(SalvageRequest, Outcome)>,
    /// The volume's current loss, as the owner last counted it. `None` if the volume was never salvaged.
    pub loss: Option<Loss>,
    /// The drives for which the volume no longer waits, although other drives are outdated. Level 9.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) given_up: BTreeSet<DriveId>,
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
    /// In a [`SalvageCommand::RecordLoss`], the snapshots in which the owner has found lost blocks. With `None` every
    /// snapshot is marked, although the newest may be intact. The state does not keep this field. Level 8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub damaged_snapshots: Option<BTreeSet<SnapshotId>>,
}

/// A part of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ByteRange {
    /// The start, in bytes from the start of the volume.
    pub offset: u64,
    /// The length in bytes.
    pub length: u64,
}

/// A step of a salvage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SalvageCommand {
    /// An operator asks what a salvage would lose.
    Preview {
        /// The volume.
        volume: VolumeId,
        /// The request's number: one more than [`SalvageState::requests`]. With any other number the command changes
        /// nothing.
        number: u64,
    },
    /// An operator gives drives up. The new request replaces a pending request.
    Start {
        /// The volume.
        volume: VolumeId,
        /// As in [`Self::Preview`].
        number: u64,
        /// The drives of the preview. The command is refused if a preview would now name other drives.
        drives: BTreeSet<DriveId>,
        /// The epoch that was being recovered at the preview. The command is refused if that epoch has changed.
        recovers: Option<Epoch>,
        /// A node that the operator states to be powered off.
        powered_off: Option<NodeId>,
    },
    /// The owner reports the outcome of a request.
    Answer {
        /// The volume.
        volume: VolumeId,
        /// The owner's epoch.
        epoch: Epoch,
        /// The request's number. The command changes nothing unless this request is pending.
        number: u64,
        /// The request's outcome.
        outcome: Outcome,
    },
    /// The owner has counted the lost blocks again.
    RecordLoss {
        /// The volume.
        volume: VolumeId,
        /// The owner's epoch.
        epoch: Epoch,
        /// What is lost now.
        loss: Loss,
    },
}

impl SalvageCommand {
    /// Whether the command has [`Loss::damaged_snapshots`].
    pub(crate) fn names_snapshots(&self) -> bool {
        matches!(self, Self::RecordLoss { loss, .. } if loss.damaged_snapshots.is_some())
    }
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

impl Loss {
    /// Whether [`Self::lost_ranges`] contain lost blocks only.
    #[must_use]
    pub fn is_exact(&self) -> bool {
        let lengths = self.lost_ranges.iter().map(|range| range.length);
        lengths.fold(0, u64::saturating_add) == self.lost_bytes
    }

    fn check(&self) -> Result<(), Refusal> {
        if self.lost_ranges.len() > RANGES_MAX {
            return Err(invalid("lost_ranges", format!("at most {RANGES_MAX} ranges")));
        }
        Ok(())
    }
}

fn refuse<T>(message: impl Into<Message>) -> Result<T, Refusal> {
    Err(invalid(REFUSAL_FIELD, message))
}

impl ClusterState {
    pub(super) fn salvage(&mut self, command: SalvageCommand) -> Result<Reply, Refusal> {
        let (SalvageCommand::Preview { volume: id, .. }
        | SalvageCommand::Start { volume: id, .. }
        | SalvageCommand::Answer { volume: id, .. }
        | SalvageCommand::RecordLoss { volume: id, .. }) = command;
        let volume = self.volume(id)?;
        let mut state = volume.salvage.clone();
        let mut marks_snapshots = false;
        let mut damaged_snapshots = None;
        match command {
            SalvageCommand::Preview { number, .. } | SalvageCommand::Start { number, .. }
                if Some(number) != state.requests.checked_add(1) => {}
            SalvageCommand::Preview { number, .. } => {
                let request = self.assess_salvage(volume, number)?;
                // A pending salvage may wait for a drive that has been given up since. Only a new request can then proceed.
                if state
                    .ordered()
                    .is_some_and(|ordered| request.drives.is_subset(&ordered.drives))
                {
                    return refuse(format!("volume {} is being salvaged already", volume.name));
                }
                (state.requests, state.pending) = (number, Some(request));
            }
            SalvageCommand::Start {
                number,
                drives,
                recovers,
                powered_off,
                ..
            } => {
                let request = self.assess_salvage(volume, number)?;
                if (&request.drives, request.recovers) != (&drives, recovers) {
                    return refuse(
                        "the volume's drives or owner have changed since the preview; run the command again",
                    );
                }
                (state.requests, state.pending) = (number, Some(self.confirm_salvage(request, powered_off)?));
            }
            SalvageCommand::Answer {
                epoch,
                number,
                outcome,
                ..
            } => {
                self.owner_at(id, epoch)?;
                match &outcome {
                    Outcome::Done(loss) => loss.check()?,
                    Outcome::Failed(reason) if reason.len() > REASON_BYTES_MAX => {
                        return Err(invalid("reason", format!("at most {REASON_BYTES_MAX} bytes")));
                    }
                    Outcome::Failed(_) => {}
                }
                if let Some(request) = state.pending.take_if(|request| request.number == number) {
                    if let (Outcome::Done(loss), false) = (&outcome, request.dry_run) {
                        state.loss = Some(loss.clone());
                        if self.map.supports(Feature::GivenUpDrives) {
                            state.given_up.extend(&request.drives);
                        }
                        // Snapshots may have lost blocks on the drives even if the volume itself has lost nothing.
                        marks_snapshots = true;
                        let is_only_log =
                            request.drives.is_empty() && loss.lost_bytes == 0 && loss.dead_bands == 0;
                        if is_only_log && self.map.has(OldFeature::DamagedSnapshots) {
                            damaged_snapshots = Some(BTreeSet::new());
                        }
                    }
                    state.answered = Some((request, outcome));
                }
            }
            SalvageCommand::RecordLoss { epoch, mut loss, .. } => {
                self.owner_at(id, epoch)?;
                loss.check()?;
                damaged_snapshots = loss.damaged_snapshots.take();
                marks_snapshots = state.loss.iter().chain([&loss]).any(|loss| loss.lost_bytes > 0);
                state.loss = Some(loss);
            }
        }
        let changed = state != volume.salvage;
        let is_salvaged = marks_snapshots && state.answered != volume.salvage.answered;
        marks_snapshots &= changed
            && volume.services.kind().allows(Operation::Change)
            && self.map.has(OldFeature::SalvagedSnapshots);
        let volume = self.volume_mut(id)?;
        volume.salvage = state;
        if is_salvaged {
            volume.services.distrust_replica_contents();
        }
        if marks_snapshots {
            volume.services.mark_snapshots(damaged_snapshots.as_ref());
        }
        if is_salvaged {
            self.cast_doubt(id, Doubt::Salvage)?;
        }
        Ok(self.reply_to_change(changed))
    }

    /// Returns the dry run of a salvage in the current state. Refuses if waiting could still bring data back, or if the
    /// volume needs no salvage.
    fn assess_salvage(&self, volume: &Volume, number: u64) -> Result<SalvageRequest, Refusal> {
        let (map, name) = (&self.map, &volume.name);
        let missing = MissingDrives::of(map);
        let records = self.layouts.get(&volume.id).into_iter();
        let records = records.flat_map(|layout| layout.bands.values());
        let unreadable: Vec<&BandRecord> = records
            .filter(|record| missing.health(&record.band) >= VolumeHealth::Unavailable)
            .collect();
        let chunks = unreadable.iter().flat_map(|record| &record.band.columns);
        let drives = chunks.map(|chunk| chunk.drive);
        let mut drives: BTreeSet<DriveId> = drives.filter(|drive| missing.missing.contains(drive)).collect();
        drives.extend(self.awaited_drives(volume, &missing.missing));
        let awaited = drives.difference(&missing.gone);
        let awaited: Vec<&str> = awaited
            .filter_map(|drive| Some(map.drives.get(drive)?.name.as_str()))
            .collect();
        if let [first, ..] = awaited[..] {
            return refuse(&message!(
                "volume {name} waits for drives that may still return with its data: {}; bring them back, or give each \
                 up with `weft drive out {first}` or `weft node out NODE`",
                awaited.join(", ")
            ));
        }
        let recovers = match volume.phase {
            Phase::Recovering { recover, .. } => recover,
            Phase::Unowned | Phase::Serving { .. } | Phase::Deleting { .. } => None,
        };
        // Damage on working drives can block a takeover too.
        if drives.is_empty() && !matches!(volume.phase, Phase::Recovering { .. }) {
            return refuse(format!(
                "volume {name} needs no salvage: none of its bands misses more drives than it has parity shards"
            ));
        }
        let unstopped = recovers.filter(|epoch| !self.is_surrendered(volume.id, *epoch));
        // The lease needs m + 1 drives of one band.
        let may_hold_lease = |record: &&BandRecord| {
            let columns = record.band.columns.iter();
            let unfenced = columns
                .filter(|chunk| drives.contains(&chunk.drive) && !map.is_fenced(record.writer, chunk.drive));
            Some(record.band.epoch) == unstopped && unfenced.count() > usize::from(record.band.geometry.m)
        };
        let writer = unreadable
            .into_iter()
            .find(may_hold_lease)
            .map(|record| record.writer);
        let unfenced_node = writer.and_then(|writer| node_that_may_run(map, writer));
        Ok(SalvageRequest {
            number,
            dry_run: true,
            drives,
            recovers,
            writer_stopped: writer.is_some() && unfenced_node.is_none(),
            unfenced_node,
        })
    }

    /// Turns a dry run into a real request.
    fn confirm_salvage(
        &self,
        request: SalvageRequest,
        powered_off: Option<NodeId>,
    ) -> Result<SalvageRequest, Refusal> {
        if let Some(node) = request.unfenced_node.filter(|node| powered_off != Some(*node)) {
            let name = self
                .map
                .nodes
                .get(&node)
                .map_or_else(|| node.to_string(), |node| node.name.clone());
            return refuse(unfenced_message(&name));
        }
        Ok(SalvageRequest {
            dry_run: false,
            writer_stopped: request.writer_stopped || request.unfenced_node.is_some(),
            unfenced_node: None,
            ..request
        })
    }
}

/// Returns the node of a dead incarnation, unless that node's agent has started anew or the node has been removed.
pub(crate) fn node_that_may_run(map: &ClusterMap, incarnation: IncarnationId) -> Option<NodeId> {
    let node = map.nodes.get(&map.incarnations.get(&incarnation)?.node)?;
    (node.incarnation == Some(incarnation)).then_some(node.id)
}

/// Returns the message that explains [`SalvageRequest::unfenced_node`] to an operator. `node` is that node's name.
#[must_use]
pub fn unfenced_message(node: &str) -> Message {
    message!(
        "the former owner {node} cannot be fenced on the lost drives; if it still runs, it can acknowledge writes that \
         the salvaged volume will not have. Make sure that {node} is powered off, and add `--powered-off {node}`"
    )
}
