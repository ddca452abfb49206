//! The replicated state, and the accessors through which the rules change it.

pub(crate) mod history;
pub(crate) mod journal;
pub(crate) mod sums;
pub(crate) mod trust;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use weft_proto::deliberate::{Bug, planted};
use weft_proto::id::{DriveId, Epoch, VolumeId};
use weft_proto::nqn::Nqn;

use crate::command::Reply;
use crate::command::recovery::NextIds;
use crate::hash::fnv1a;
use crate::layout::{DriveChunks, VolumeLayout};
use crate::map::{ClusterMap, Owner, Volume};
use crate::model::{Operation, ShapeCounts};
use crate::refusal::Refusal;
use history::History;
use journal::{Derived, Journal};
use sums::Sums;
use trust::{Secrets, Security};

/// Everything the Raft group agrees on.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ClusterState {
    /// What every agent follows.
    pub map: ClusterMap,
    /// Chunks, by drive. A removed drive has none.
    pub chunks: BTreeMap<DriveId, DriveChunks>,
    /// Bands and roots, by volume.
    pub layouts: BTreeMap<VolumeId, VolumeLayout>,
    /// The next identifiers.
    pub next: NextIds,
    /// Recent events.
    #[serde(default)]
    pub history: History,
    /// The NQNs of deleted volumes. Stored with the map, whose changes include every deletion.
    #[serde(default, skip_serializing_if = "RetiredNqns::is_empty")]
    pub retired_nqns: RetiredNqns,
    /// Authorities and registered keys. Stored with the map, which changes with them.
    #[serde(default, skip_serializing_if = "Security::is_unused")]
    pub security: Security,
    /// The secrets of hosts and external targets. Stored with the map, which changes whenever they do.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: Secrets,
    /// Parts changed since they were last taken.
    #[serde(skip)]
    pub(crate) touched: Touched,
    #[serde(skip)]
    pub(crate) journal: Derived<Journal>,
    /// The events that the present command has named itself, because no change of the map shows them.
    #[serde(skip)]
    pub(crate) drafts: Derived<Vec<history::Draft>>,
    #[serde(skip)]
    pub(crate) sums: Derived<Sums>,
    #[serde(skip)]
    pub(crate) shapes: Derived<ShapeCounts>,
}

/// Parts of the state that a store has to write again. Not part of the state itself.
#[derive(Clone, Debug, Default)]
pub struct Touched {
    /// The map or the next identifiers.
    pub map: bool,
    /// Chunks of these drives.
    pub drives: BTreeSet<DriveId>,
    /// Layouts of these volumes.
    pub volumes: BTreeSet<VolumeId>,
    /// The head of the history.
    pub history: bool,
    /// The events with these sequence numbers, which were added or dropped.
    pub events: BTreeSet<u64>,
}

impl Touched {
    /// Adds the parts of `other`.
    pub fn merge(&mut self, other: &Self) {
        self.map |= other.map;
        self.drives.extend(&other.drives);
        self.volumes.extend(&other.volumes);
        self.history |= other.history;
        self.events.extend(&other.events);
    }
}

impl PartialEq for Touched {
    // Two states are equal whatever has been stored of them.
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Touched {}

impl ClusterState {
    /// The parts changed since the last call.
    pub fn take_touched(&mut self) -> Touched {
        std::mem::take(&mut self.touched)
    }

    /// The volume, unless it is being deleted.
    pub(crate) fn volume(&self, id: VolumeId) -> Result<&Volume, Refusal> {
        self.map
            .volumes
            .get(&id)
            .filter(|volume| volume.allows(Operation::Maintain))
            .ok_or(Refusal::NoSuchVolume(id))
    }

    /// The same, to change it. The caller says that the map changed.
    pub(crate) fn volume_mut(&mut self, id: VolumeId) -> Result<&mut Volume, Refusal> {
        self.any_volume_mut(id)
            .filter(|volume| volume.allows(Operation::Maintain))
            .ok_or(Refusal::NoSuchVolume(id))
    }

    /// The one gate of every owner's command: the epoch is the volume's, and its holder is live.
    pub(crate) fn owner_at(&self, id: VolumeId, epoch: Epoch) -> Result<Owner, Refusal> {
        let volume = self.volume(id)?;
        let stale = Refusal::Stale {
            epoch,
            current: volume.epoch,
        };
        let owner = volume.phase.owner().ok_or(stale.clone())?;
        if planted(Bug::AcceptStaleEpoch) {
            return Ok(owner);
        }
        if volume.epoch != epoch || owner.epoch != epoch {
            return Err(stale);
        }
        if !self.map.is_live(owner.incarnation) {
            return Err(Refusal::IncarnationIsDead(owner.incarnation));
        }
        Ok(owner)
    }

    pub(crate) fn layout_mut(&mut self, volume: VolumeId) -> &mut VolumeLayout {
        self.touched.volumes.insert(volume);
        self.sums.0.stale_volumes.insert(volume);
        self.layouts.entry(volume).or_default()
    }

    pub(crate) fn chunks_mut(&mut self, drive: DriveId) -> Option<&mut DriveChunks> {
        self.touched.drives.insert(drive);
        self.sums.0.stale_chunks.insert(drive);
        self.chunks.get_mut(&drive)
    }

    /// Returns the reply to a command that has `changed` the map, or has found it as it should be.
    pub(crate) fn reply_to_change(&mut self, changed: bool) -> Reply {
        if !changed {
            return Reply::Unchanged;
        }
        self.map_changed();
        Reply::Applied
    }

    /// Every change of the map ends here, so that its version counts changes.
    pub(crate) fn map_changed(&mut self) {
        self.map.version.0 += 1;
        self.touched.map = true;
    }
}

/// The NQNs of deleted volumes, as 64-bit hashes. A collision only gives a new volume a suffix that it does not need.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct RetiredNqns(BTreeSet<u64>);

impl RetiredNqns {
    /// Whether no volume has been deleted since the cluster reached level 3.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a deleted volume had this NQN.
    #[must_use]
    pub fn contains(&self, subnqn: &Nqn) -> bool {
        self.0.contains(&fnv1a(subnqn.as_str()))
    }

    pub(crate) fn insert(&mut self, subnqn: &Nqn) {
        self.0.insert(fnv1a(subnqn.as_str()));
    }
}

/// One sentence with the numbers.
pub type Violation = String;
