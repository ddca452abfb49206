//! Salvage: an operator gives up drives that hold more than m shards of a volume (`docs/design/salvage.md`). Level 3.
//!
//! A request stays in the map until the volume's owner has reported its outcome. This module decides which drives may be
//! given up, and whether the takeover may skip the fence on these drives.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use weft_message::{Message, message};
use weft_proto::id::{DriveId, IncarnationId, NodeId};

use crate::command::history::VolumeHealth;
use crate::command::recovery::Doubt;
use crate::layout::BandRecord;
use crate::map::{Phase, Volume};
use crate::model::Operation;
use crate::redundancy::MissingDrives;
use crate::replay::OldFeature;
use crate::{ClusterMap, ClusterState, Feature, Refusal, Reply, invalid};

pub use crate::command::recovery::SalvageCommand;
pub use crate::map::salvage::{ByteRange, Loss, Outcome, RANGES_MAX, SalvageRequest, SalvageState};

/// The field that a [`Refusal::Invalid`] of this module names. The reason of such a refusal is a complete message.
pub const REFUSAL_FIELD: &str = "salvage";

/// Longest reason for a failure, in bytes.
pub const REASON_BYTES_MAX: usize = 400;

fn refuse<T>(message: impl Into<Message>) -> Result<T, Refusal> {
    Err(invalid(REFUSAL_FIELD, message))
}

impl ClusterState {
    pub(super) fn salvage(&mut self, command: SalvageCommand) -> Result<Reply, Refusal> {
        let (SalvageCommand::Preview { volume: id, .. }
        | SalvageCommand::Start { volume: id, .. }
        | SalvageCommand::Complete { volume: id, .. }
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
            SalvageCommand::Complete {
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
                    state.completed = Some((request, outcome));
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
        let is_salvaged = marks_snapshots && state.completed != volume.salvage.completed;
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
