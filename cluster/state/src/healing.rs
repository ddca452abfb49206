//! The state that self-healing acts on: which drives leave, which nodes are in maintenance, and the policy.
//!
//! Nothing here moves data. The leader and operators mark drives, and each volume's owner moves its own chunks
//! (`docs/design/healing.md`).

mod fit;
mod quarantine;
mod target;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use weft_proto::id::{DriveId, NodeId};

use crate::map::{Drive, DriveHome, DriveState, Origin};
use crate::{ClusterState, Refusal, Reply};

pub use crate::command::drives::{HealCommand, QuarantinedChunk};
pub use crate::map::policy::{Policy, PolicySetting, SILENCE};
pub use quarantine::QUARANTINE_LISTED_MAX;
pub use target::{DriveFill, Fills, emptiest_target};

impl ClusterState {
    pub(super) fn heal(&mut self, command: HealCommand) -> Result<Reply, Refusal> {
        let changed = match command {
            HealCommand::SetOut { drives, out, by } => {
                self.update_drives(&drives, |drive| decide(&mut drive.out, out, by))?
            }
            HealCommand::SetDraining { drives, draining, by } => self.set_draining(&drives, draining, by)?,
            HealCommand::SetNodeDraining { node, draining } => self.set_node_draining(node, draining)?,
            HealCommand::SetMaintenance { node, until } => {
                let node = self.map.nodes.get_mut(&node).ok_or(Refusal::NoSuchNode(node))?;
                // By ending the maintenance, the operator declares the node repaired, which clears its fitness penalty.
                let had_penalty = until.is_none() && std::mem::take(&mut node.fitness.penalty) > 0;
                std::mem::replace(&mut node.maintenance_until, until) != until || had_penalty
            }
            HealCommand::ExpireMaintenance { node, now } => {
                let node = self.map.nodes.get_mut(&node).ok_or(Refusal::NoSuchNode(node))?;
                node.maintenance_until.take_if(|until| *until <= now).is_some()
            }
            HealCommand::SetCondition { drive, condition } => {
                self.update_drives(&BTreeSet::from([drive]), |drive| drive.condition = condition)?
            }
            HealCommand::RecordDriveErrors { drive, total } => {
                // Errors on an outdated drive come from lost writes, and say nothing about the medium.
                let found = self.map.drives.get(&drive);
                let is_outdated = found.is_some_and(|found| self.map.is_outdated(found));
                !is_outdated
                    && self.update_drives(&BTreeSet::from([drive]), |drive| {
                        drive.errors = drive.errors.max(total)
                    })?
            }
            HealCommand::SetPolicy { setting, value } => {
                let has_changed = self.map.policy.set(setting, value)?;
                setting == PolicySetting::DeallocateMibPerSecond && self.resume_deallocation() || has_changed
            }
            HealCommand::ReleaseQuarantine { incarnation, chunks } => {
                return self.release_quarantined(incarnation, &chunks);
            }
        };
        Ok(self.reply_to_change(changed))
    }

    fn set_draining(
        &mut self,
        drives: &BTreeSet<DriveId>,
        draining: bool,
        by: Origin,
    ) -> Result<bool, Refusal> {
        self.check_drives_exist(drives)?;
        if draining
            && drives
                .iter()
                .any(|drive| self.map.drives[drive].draining.is_none())
        {
            self.check_drain(drives)?;
        }
        self.update_drives(drives, |drive| {
            if !draining && drive.draining == Some(Origin::Automatic) {
                // With the old error count, the leader would start the drain again at once.
                drive.errors = 0;
            }
            decide(&mut drive.draining, draining, by);
        })
    }

    fn set_node_draining(&mut self, id: NodeId, draining: bool) -> Result<bool, Refusal> {
        if !self.map.nodes.contains_key(&id) {
            return Err(Refusal::NoSuchNode(id));
        }
        let is_of_node =
            |drive: &&Drive| drive.home == DriveHome::Node(id) && drive.state != DriveState::Removed;
        let drives = self
            .map
            .drives
            .values()
            .filter(is_of_node)
            .map(|drive| drive.id)
            .collect();
        let changed = self.set_draining(&drives, draining, Origin::Operator)?;
        let node = self.map.nodes.get_mut(&id).ok_or(Refusal::NoSuchNode(id))?;
        Ok((std::mem::replace(&mut node.draining, draining) != draining) | changed)
    }

    fn check_drives_exist(&self, drives: &BTreeSet<DriveId>) -> Result<(), Refusal> {
        drives.iter().try_for_each(|id| match self.map.drives.get(id) {
            None => Err(Refusal::NoSuchDrive(*id)),
            Some(drive) if drive.state == DriveState::Removed => Err(Refusal::DriveIsRemoved(*id)),
            Some(_) => Ok(()),
        })
    }

    /// Updates all of `drives` or none, and returns whether any drive has changed.
    fn update_drives(
        &mut self,
        drives: &BTreeSet<DriveId>,
        update: impl Fn(&mut Drive),
    ) -> Result<bool, Refusal> {
        self.check_drives_exist(drives)?;
        let mut changed = false;
        for id in drives {
            let Some(drive) = self.drive_mut(*id) else {
                continue;
            };
            let before = drive.clone();
            update(drive);
            changed |= *drive != before;
        }
        Ok(changed)
    }
}

/// Sets or clears a mark, unless the leader would override an operator.
fn decide(mark: &mut Option<Origin>, set: bool, by: Origin) {
    if *mark <= Some(by) {
        *mark = set.then_some(by);
    }
}
