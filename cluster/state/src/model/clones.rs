//! Clones, which read from a snapshot of another volume until they are flattened.

use weft_message::{Reason, message};
use weft_proto::id::{SnapshotId, VolumeId};
use weft_proto::units::format_bytes;

use super::kind::Operation;
use super::record::{Services, Snapshot};
use crate::command::{NewVolume, Reply};
use crate::map::services::{Base, Flattening, WrappedKey};
use crate::map::{ClusterMap, Volume};
use crate::refusal::{Refusal, conflict, invalid};
use crate::replay::OldFeature;
use crate::state::ClusterState;

/// A clone with more bases below it is flattened unasked: each costs a read another hop.
pub const CHAIN_FLATTENED_ABOVE: usize = 4;

/// Most bases below a clone, while flattening lags behind.
const CHAIN_MAX: usize = 16;

impl Services {
    /// Returns the snapshot that the volume is a clone of, until it is flattened. [`ClusterMap::all_sources`] has all volumes
    /// that hold its bytes.
    #[must_use]
    pub fn cloned_from(&self) -> Option<Base> {
        self.base
    }
}

impl ClusterMap {
    /// Returns the snapshot that `base` names, with its volume.
    #[must_use]
    pub fn base(&self, base: &Base) -> Option<(&Volume, &Snapshot)> {
        let volume = self.volumes.get(&base.volume)?;
        let snapshot = volume.services.snapshots.get(&base.snapshot)?;
        (volume.allows(Operation::Maintain) && snapshot.uuid == base.uuid).then_some((volume, snapshot))
    }

    /// Returns the bases below `volume`, from its own down.
    pub fn bases_below(&self, volume: &Volume) -> impl Iterator<Item = Base> {
        let next = |base: &Base| self.base(base)?.0.services.base;
        std::iter::successors(volume.services.base, next).take(CHAIN_MAX)
    }

    /// Returns the clones of one snapshot of `volume`, or for `None` of any. Those in the trash are among them.
    pub fn clones_of(&self, volume: VolumeId, snapshot: Option<SnapshotId>) -> impl Iterator<Item = &Volume> {
        let is_named =
            move |base: Base| base.volume == volume && snapshot.is_none_or(|id| id == base.snapshot);
        self.existing_volumes()
            .filter(move |clone| clone.services.base.is_some_and(is_named))
    }

    /// Checks that a volume, or one of its snapshots, can be deleted without harm to a clone.
    pub(crate) fn check_no_clones(
        &self,
        volume: VolumeId,
        snapshot: Option<SnapshotId>,
    ) -> Result<(), Refusal> {
        let clones = Vec::from_iter(self.clones_of(volume, snapshot));
        let Some(source) = self.volumes.get(&volume).filter(|_| !clones.is_empty()) else {
            return Ok(());
        };
        let (noun, own_name) = match snapshot.and_then(|id| source.services.snapshots.get(&id)) {
            Some(found) => ("snapshot", format!("{}@{}", source.name, found.name)),
            None => ("volume", source.name.clone()),
        };
        let what = format!("{noun} {own_name}");
        let reason = Reason::InUse {
            noun: noun.into(),
            name: own_name,
        };
        // The refusal also goes to volume operators, who must not learn the names in other pools.
        let is_visible = |clone: &&&Volume| clone.pool == source.pool || self.security.is_open();
        let Some(Volume { name, services, .. }) = clones.iter().find(is_visible) else {
            return Err(conflict(message!(
                "{what} has a clone in another pool, which `weft snapshot list {} --json` names to an administrator; \
                 flatten or delete it first",
                source.name
            ).because(reason)));
        };
        let others = match clones.len() - 1 {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        let remedy = match services.trashed {
            Some(_) => message!("it is in the trash, so run `weft trash purge {name}` first"),
            None => message!("run `weft volume flatten {name}`, or delete the clone first"),
        };
        Err(conflict(
            message!("{what} has the clone {name}{others}; {remedy}").because(reason),
        ))
    }
}

impl ClusterState {
    pub(crate) fn create_clone(
        &mut self,
        source: VolumeId,
        snapshot: SnapshotId,
        mut new: NewVolume,
        key: Option<WrappedKey>,
    ) -> Result<Reply, Refusal> {
        if let Some(known) = self.created_by(&new) {
            return Ok(Reply::Volume(known));
        }
        let Snapshot { uuid, size_bytes, .. } = *self.ready_snapshot(source, snapshot)?;
        if new.size_bytes < size_bytes {
            let reason = format!("at least that of the snapshot, {}", format_bytes(size_bytes));
            return Err(invalid("size", &reason));
        }
        let volume = self.volume(source)?;
        let chain = 1 + self.map.bases_below(volume).count();
        if chain > CHAIN_MAX {
            return Err(conflict(format!(
                "volume {} has {CHAIN_MAX} bases below it; wait until it is flattened",
                volume.name
            )));
        }
        if volume.services.key.is_some() && key.is_none() {
            return Err(invalid("key", "a clone of an encrypted volume needs one"));
        }
        if new.extra.share && volume.share().is_none() {
            return Err(conflict(format!(
                "{} is not a share, so its clone cannot be one",
                volume.name
            )));
        }
        new.extra.share = volume.share().is_some();
        new.filters.retain(|own| !volume.services.filters.contains(own));
        new.filters.extend_from_slice(&volume.services.filters);
        if let (Reply::Volume(id), true) = self.create_with_key(new.clone(), key)? {
            self.volume_mut(id)?.services.base = Some(Base {
                volume: source,
                snapshot,
                uuid,
                size_bytes,
                is_flattening: chain > CHAIN_FLATTENED_ABOVE,
            });
            return Ok(Reply::Volume(id));
        }
        Err(Refusal::NameTaken(new.name))
    }

    /// An operator who stops the flattening of a clone with a gap has declined it, or the leader would start it again.
    pub(crate) fn set_flattening(&mut self, id: VolumeId, is_on: bool) -> Result<Reply, Refusal> {
        let declines =
            !is_on && self.map.has(OldFeature::Protection) && self.has_lasting_gap(self.volume(id)?);
        let services = &mut self.volume_mut(id)?.services;
        let Some(base) = &mut services.base else {
            return Ok(Reply::Unchanged);
        };
        let mut has_changed = std::mem::replace(&mut base.is_flattening, is_on) != is_on;
        has_changed |= std::mem::take(&mut services.flattening.closes_gap);
        if declines || is_on {
            let no_flatten = declines.then_some(true);
            has_changed |= std::mem::replace(&mut services.extra.no_flatten, no_flatten) != no_flatten;
        }
        Ok(self.reply_to_change(has_changed))
    }

    pub(crate) fn confirm_flatten(&mut self, id: VolumeId) -> Result<Reply, Refusal> {
        let has_protection = self.map.has(OldFeature::Protection);
        let services = &mut self.volume_mut(id)?.services;
        let Some(base) = services.base.take() else {
            return Ok(Reply::Unchanged);
        };
        services.flattening = Flattening {
            former_base: has_protection.then_some(base.uuid),
            ..Flattening::default()
        };
        Ok(self.reply_to_change(true))
    }
}
