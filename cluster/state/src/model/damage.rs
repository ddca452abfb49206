//! Whether a volume's contents can be trusted: blocks that cannot be read, and writes that may be missing.

use std::collections::BTreeSet;

use weft_proto::id::{SnapshotId, VolumeId};

use super::kind::Operation;
use super::record::{Services, Snapshot};
use super::sources::{Source, SourceRole};
use crate::command::recovery::Doubt;
use crate::command::services::ServiceCommand;
use crate::command::{Command, Reply};
use crate::labels::IN_DOUBT;
use crate::level::Feature;
use crate::map::{ClusterMap, Volume};
use crate::refusal::{Refusal, invalid};
use crate::state::{ClusterState, Violation};

impl Services {
    /// Whether the volume may lack writes, and no operator has accepted that. No automatic step may then overwrite or delete another
    /// copy of the volume.
    #[must_use]
    pub fn is_in_doubt(&self) -> bool {
        self.labels.contains_key(IN_DOUBT)
    }
}

impl ClusterState {
    /// Records that a volume has had `snapshot` in a history that it has left.
    pub(crate) fn note_rollback(&mut self, id: VolumeId, snapshot: SnapshotId) -> Result<Reply, Refusal> {
        let services = &self.volume_for(id, Operation::Change)?.services;
        let skipped = snapshot.0.saturating_sub(services.last_snapshot);
        if skipped > u32::MAX.into() {
            return Err(invalid("snapshot", "a number that the volume can have reached"));
        }
        let is_new = !services.is_in_doubt();
        if is_new {
            self.cast_doubt(id, Doubt::Rollback)?;
        }
        // The numbers order the volume's backups.
        self.volume_mut(id)?.services.last_snapshot += skipped;
        Ok(self.reply_to_change(is_new || skipped > 0))
    }

    pub(crate) fn cast_doubt(&mut self, id: VolumeId, doubt: Doubt) -> Result<(), Refusal> {
        if self.map.supports(Feature::Doubts) && self.volume(id)?.allows(Operation::Change) {
            self.volume_mut(id)?.services.forget_taken_points();
            self.set_labels(
                id,
                &[(IN_DOUBT.to_owned(), Some(doubt.label().to_owned()))].into(),
            )?;
        }
        Ok(())
    }
}

/// How blocks have become unreadable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Harm {
    /// A scrub could not repair them. A returning drive may still do so.
    Unrepaired,
    /// A salvage has given them up.
    Lost,
}

/// Unreadable blocks that a reader of a volume or a snapshot may meet.
#[derive(Clone, Copy, Debug)]
pub struct Damage<'a> {
    /// What has happened to the blocks.
    pub harm: Harm,
    /// The volume that has the blocks.
    pub holder: &'a Volume,
    /// If the holder is a source: its role, and the snapshot that is read.
    pub source: Option<(SourceRole, &'a Snapshot)>,
}

impl Services {
    /// Marks the `damaged` snapshots, or for `None` all snapshots, as having lost blocks.
    pub(crate) fn mark_snapshots(&mut self, damaged: Option<&BTreeSet<SnapshotId>>) {
        for (id, snapshot) in &mut self.snapshots {
            snapshot.may_lack_blocks |= damaged.is_none_or(|damaged| damaged.contains(id));
        }
    }

    /// Returns the snapshots that a salvage of this volume has marked. [`ClusterMap::damage`] says whether one can be read.
    pub fn marked_snapshots(&self) -> impl Iterator<Item = (&SnapshotId, &Snapshot)> {
        self.snapshots
            .iter()
            .filter(|(_, snapshot)| snapshot.may_lack_blocks)
    }
}

impl Volume {
    pub(super) fn has_unrepaired(&self) -> bool {
        self.scrub.unrepaired() > 0
    }

    fn has_lost_blocks(&self) -> bool {
        self.salvage.loss.as_ref().is_some_and(|loss| loss.lost_bytes > 0)
    }

    /// A snapshot that is taken while blocks are lost gets its mark only with the next change of the loss.
    fn harms(&self, snapshot: Option<&Snapshot>) -> impl Iterator<Item = Harm> + use<> {
        let is_lost = self.has_lost_blocks() || snapshot.is_some_and(|snapshot| snapshot.may_lack_blocks);
        let unrepaired = self.has_unrepaired().then_some(Harm::Unrepaired);
        unrepaired.into_iter().chain(is_lost.then_some(Harm::Lost))
    }

    pub(super) fn has_unreadable_blocks(&self) -> bool {
        self.harms(None).next().is_some()
            || self.salvage.loss.is_some() && self.services.marked_snapshots().next().is_some()
    }
}

impl ClusterMap {
    /// Whether a salvage or a scrub has found unreadable blocks in `volume`, or in a base or store that it reads from.
    #[must_use]
    pub fn may_lack_blocks(&self, volume: VolumeId) -> bool {
        self.volumes.get(&volume).is_some_and(|volume| {
            let mut sources = self
                .all_sources(volume)
                .into_iter()
                .filter_map(|source| source.volume);
            volume.has_unreadable_blocks() || sources.any(Volume::has_unreadable_blocks)
        })
    }

    /// Returns the damage in `volume` or in its `snapshot`, followed by the damage in its sources.
    #[must_use]
    pub fn damage<'a>(&'a self, volume: &'a Volume, snapshot: Option<&Snapshot>) -> Vec<Damage<'a>> {
        self.damage_with(volume, snapshot, self.all_sources(volume))
    }

    /// Whether a scrub has left damage in `volume` or in a source.
    #[must_use]
    pub fn has_unrepaired(&self, volume: &Volume) -> bool {
        let damage = self.damage(volume, None);
        damage.iter().any(|damage| damage.harm == Harm::Unrepaired)
    }

    fn damage_with<'a>(
        &'a self,
        volume: &'a Volume,
        snapshot: Option<&Snapshot>,
        sources: Vec<Source<'a>>,
    ) -> Vec<Damage<'a>> {
        let in_holder = |holder: &'a Volume, read: Option<&Snapshot>, source| {
            holder
                .harms(read)
                .map(move |harm| Damage { harm, holder, source })
        };
        let mut all = Vec::from_iter(in_holder(volume, snapshot, None));
        for source in sources {
            if let Some((holder, read)) = self.base(&source.snapshot) {
                all.extend(in_holder(holder, Some(read), Some((source.role, read))));
            }
        }
        all
    }
}

impl ClusterState {
    /// Like [`ClusterMap::damage`], but leaves out a store that has no block of `volume`.
    pub fn damage<'a>(&'a self, volume: &'a Volume) -> Vec<Damage<'a>> {
        self.map.damage_with(volume, None, self.all_sources(volume))
    }
}

/// The leader deletes no scheduled snapshot of a volume in doubt, however late it is.
pub(crate) fn doubts_keep_snapshots(state: &ClusterState) -> Vec<Violation> {
    let is_in_doubt = |id| state.volume(id).is_ok_and(|volume| volume.services.is_in_doubt());
    if !state.map.volumes.keys().any(|id| is_in_doubt(*id)) {
        return Vec::new();
    }
    let deletion = |command| match command {
        Command::Service(ServiceCommand::DeleteSnapshot { volume, snapshot }) if is_in_doubt(volume) => Some(
            format!("{snapshot} of {volume} is deleted although the volume is in doubt"),
        ),
        _ => None,
    };
    let due = state.map.due_services(u32::MAX.into());
    due.into_iter().filter_map(deletion).collect()
}
