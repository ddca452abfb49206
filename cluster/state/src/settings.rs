//! The settings of a volume as one record: what a user may choose, what is valid, and what a copy inherits.
//!
//! The command line, REST and the CSI driver fill a [`VolumeOptions`]. The stored formats have one field for each setting of
//! release 0.2.0, and keep all later settings in a [`StoredOptions`] under the key `extra`.

#[cfg(test)]
mod tests;

use weft_message::{Message, message};
use weft_proto::band::{DATA_SHARDS_MAX, Geometry, PARITY_SHARDS_MAX};
use weft_proto::compression::Compression;
use weft_proto::filter::FilterSpec;
use weft_proto::id::VolumeId;
use weft_proto::nqn::escape;
use weft_proto::units::MIB;

use crate::labels::{self, IN_DOUBT, Labels};
use crate::map::Volume;
use crate::shares::SHARE_BYTES_MIN;
use crate::{ClusterMap, ClusterState, Level, Refusal, Reply, names};

pub use crate::map::options::StoredOptions;

/// The settings that a user may choose for a volume. A setting that is not set comes from the volume's source, such as a
/// snapshot, an image or a backup, or else from its pool.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VolumeOptions {
    /// The volume's size, a multiple of 1 MiB.
    pub size_bytes: Option<u64>,
    /// The name of the volume's pool.
    pub pool: Option<String>,
    /// The volume's erasure code.
    pub geometry: Option<Geometry>,
    /// Whether `geometry` may be `K+0`.
    pub no_redundancy: bool,
    /// The logical block size that hosts see: 512 or 4096.
    pub block_bytes: Option<u32>,
    /// Whether the volume is encrypted even if its source is not.
    pub encrypt: bool,
    /// The volume's compression.
    pub compression: Option<Compression>,
    /// Labels to add to those that the volume inherits.
    pub labels: Labels,
    /// Filters to add above the source's filters.
    pub filters: Vec<FilterSpec>,
    /// Whether a clone keeps reading from a base that is less protected than the clone, or is in the pool that the clone was
    /// moved from. Otherwise Weft flattens such a clone.
    pub no_flatten: Option<bool>,
    /// Whether the pool sets the volume's whole size aside, so that other volumes cannot take that space.
    pub guarantee: Option<bool>,
    /// The rack in which the volume prefers its owner. The empty name stands for any rack.
    pub room: Option<String>,
    /// Whether the volume is a [share](crate::shares). Only the creation of a share sets this, and its copies are shares too.
    pub is_share: bool,
}

impl From<&StoredOptions> for VolumeOptions {
    fn from(stored: &StoredOptions) -> Self {
        let StoredOptions {
            no_flatten,
            guarantee,
            room,
            share,
        } = stored.clone();
        Self {
            no_flatten,
            guarantee,
            room,
            is_share: share,
            ..Self::default()
        }
    }
}

/// How a volume gets its first settings from another volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Derivation {
    /// The volume is a clone of the other volume's snapshot.
    Clone,
    /// The volume is restored from the other volume's backup.
    Restore,
    /// The volume is the other volume after a move to another pool.
    Move,
}

impl Derivation {
    /// Returns `value` if this derivation is among those that `keep` the setting.
    fn pass<T: Default>(self, value: T, keep: &[Self]) -> T {
        if keep.contains(&self) { value } else { T::default() }
    }
}

impl VolumeOptions {
    /// The names under which [`Self::set`] takes the settings.
    pub const PARAMETERS: &[&str] = &["noFlatten", "guarantee", "room"];

    /// Sets a setting from the text of a parameter, such as one of a StorageClass. `None` if no setting has this name.
    pub fn set(&mut self, parameter: &str, value: &str) -> Option<Result<(), String>> {
        let switch = || {
            let parsed = value.to_ascii_lowercase().parse().map(Some);
            parsed.map_err(|_| format!("`{value}` is not true or false"))
        };
        Some(match parameter {
            "noFlatten" => switch().map(|value| self.no_flatten = value),
            "guarantee" => switch().map(|value| self.guarantee = value),
            "room" => check_room(value).map(|()| self.room = Some(value.to_owned())),
            _ => return None,
        })
    }

    /// Returns the settings that the stored formats keep under the key `extra`.
    #[must_use]
    pub fn stored(&self) -> StoredOptions {
        StoredOptions {
            no_flatten: self.no_flatten,
            guarantee: self.guarantee,
            room: self.room.clone(),
            share: self.is_share,
        }
    }

    /// Returns the settings that `volume` has, from its next epoch on.
    #[must_use]
    pub fn of(map: &ClusterMap, volume: &Volume) -> Self {
        let next = volume.next_placement();
        let services = &volume.services;
        Self {
            size_bytes: Some(volume.size_bytes),
            pool: Some(
                map.pools
                    .get(&next.pool)
                    .map_or(next.pool.to_string(), |pool| pool.name.clone()),
            ),
            geometry: Some(next.geometry),
            no_redundancy: next.geometry.m == 0,
            block_bytes: Some(volume.block_bytes),
            encrypt: services.is_encrypted(),
            compression: Some(services.compression),
            // A doubt concerns the other copies of this volume, and its label may exceed the limit.
            labels: labels::changed(&services.labels, &[(IN_DOUBT.to_owned(), None)].into()),
            filters: services.filters.clone(),
            ..Self::from(&services.extra)
        }
    }

    /// Returns the settings that a derived volume starts with. The others come from the user, or from the pool.
    #[must_use]
    pub fn inherited(self, how: Derivation) -> Self {
        use Derivation::{Clone, Move, Restore};
        Self {
            size_bytes: how.pass(self.size_bytes, &[Clone, Restore, Move]),
            // A backup may come from another cluster, with other pools and other servers.
            pool: how.pass(self.pool, &[Clone]),
            geometry: how.pass(self.geometry, &[Clone]),
            no_redundancy: how.pass(self.no_redundancy, &[Clone]),
            block_bytes: how.pass(self.block_bytes, &[Clone, Restore, Move]),
            encrypt: how.pass(self.encrypt, &[Clone, Restore, Move]),
            compression: how.pass(self.compression, &[Clone, Restore, Move]),
            // A restored volume takes the place of the original, with its schedules. A clone has another purpose.
            labels: how.pass(self.labels, &[Restore, Move]),
            filters: how.pass(self.filters, &[Clone, Restore, Move]),
            no_flatten: how.pass(self.no_flatten, &[Move]),
            // A restore must not fail for space that its data does not need.
            guarantee: how.pass(self.guarantee, &[Move]),
            room: how.pass(self.room, &[Clone, Move]),
            is_share: how.pass(self.is_share, &[Clone, Restore, Move]),
        }
    }

    /// Overrides the settings that are set in `chosen`. Labels and filters are added, and another pool brings its own
    /// erasure code.
    pub fn overlay(&mut self, chosen: &Self) {
        let Self {
            size_bytes,
            pool,
            geometry,
            no_redundancy,
            block_bytes,
            encrypt,
            compression,
            labels,
            filters,
            no_flatten,
            guarantee,
            room,
            is_share,
        } = chosen;
        let has_other_pool = pool.is_some() && *pool != self.pool;
        if has_other_pool {
            self.pool.clone_from(pool);
        }
        if has_other_pool || geometry.is_some() {
            self.geometry = *geometry;
            self.no_redundancy = *no_redundancy && geometry.is_some();
        }
        self.size_bytes = size_bytes.or(self.size_bytes);
        self.block_bytes = block_bytes.or(self.block_bytes);
        self.encrypt |= encrypt;
        self.is_share |= is_share;
        self.compression = compression.or(self.compression);
        self.labels.extend(labels.clone());
        let is_new = |new: &&FilterSpec| self.filters.iter().all(|own| own.to_string() != new.to_string());
        let added = Vec::from_iter(filters.iter().filter(is_new).cloned());
        self.filters.splice(..0, added);
        self.no_flatten = no_flatten.or(self.no_flatten);
        self.guarantee = guarantee.or(self.guarantee);
        self.room = room.clone().or(self.room.take());
    }

    /// Checks the settings that are set.
    pub fn check(&self) -> Result<(), Message> {
        if let Some(bytes) = self
            .size_bytes
            .filter(|bytes| *bytes == 0 || !bytes.is_multiple_of(MIB))
        {
            return Err(format!(
                "a volume size of {bytes} bytes is invalid: use a positive multiple of 1 MiB"
            )
            .into());
        }
        if let Some(bytes) = self.block_bytes.filter(|bytes| !matches!(bytes, 512 | 4096)) {
            return Err(format!("a block size of {bytes} bytes is invalid: use 512 or 4096").into());
        }
        if let Some(bytes) = self
            .size_bytes
            .filter(|bytes| self.is_share && *bytes < SHARE_BYTES_MIN)
        {
            let least = SHARE_BYTES_MIN / MIB;
            return Err(format!(
                "a share of {} MiB is too small for XFS: use at least {least} MiB",
                bytes / MIB
            )
            .into());
        }
        labels::check(&self.labels)?;
        self.room.as_deref().map_or(Ok(()), check_room)?;
        self.geometry
            .map_or(Ok(()), |geometry| self.check_geometry(geometry))
    }

    fn check_geometry(&self, geometry: Geometry) -> Result<(), Message> {
        let has_no_parity = geometry.m == 0 && Geometry::with_optional_parity(geometry.k, 0).is_some();
        if has_no_parity && !self.no_redundancy {
            return Err(message!(
                "erasure code {geometry} has no parity, so the loss of any one of its drives destroys the volume, every \
                 restart of a server interrupts it, and damage to the last writes before a crash can return older data \
                 without an error; add --no-redundancy if that is acceptable"
            ));
        }
        if geometry.m > 0 && self.no_redundancy {
            return Err(message!(
                "erasure code {geometry} has parity, which contradicts --no-redundancy"
            ));
        }
        if !has_no_parity && Geometry::new(geometry.k, geometry.m).is_none() {
            return Err(format!(
                "erasure code {geometry} is invalid: use 1 to {DATA_SHARDS_MAX} data and 1 to {PARITY_SHARDS_MAX} parity \
                 shards"
            )
            .into());
        }
        Ok(())
    }
}

/// Checks the name of a preferred room.
fn check_room(room: &str) -> Result<(), String> {
    if room.is_empty() {
        return Ok(());
    }
    names::check(Level::MAX, "room", room).map_err(|_| {
        format!(
            "`{room:.40}` is not the name of a rack: use up to 128 letters, digits, `-`, `_` or `.`",
            room = escape(room)
        )
    })
}

impl StoredOptions {
    /// Checks the settings that are set.
    pub(crate) fn check(&self) -> Result<(), Refusal> {
        let checked = self.room.as_deref().map_or(Ok(()), check_room);
        checked.map_err(|reason| Refusal::Conflict(reason.into()))
    }
}

impl ClusterState {
    pub(crate) fn set_extra_options(
        &mut self,
        id: VolumeId,
        chosen: &StoredOptions,
    ) -> Result<Reply, Refusal> {
        chosen.check()?;
        let volume = self.volume(id)?;
        let mut changed = volume.clone();
        changed.services.extra.overlay(chosen);
        self.check_changed_guarantee(volume, &changed)?;
        let has_changed = changed != *volume;
        self.volume_mut(id)?.services.extra = changed.services.extra;
        Ok(self.reply_to_change(has_changed))
    }
}
