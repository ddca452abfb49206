//! The rules of zoned pools (`docs/design/zones.md`). Level 7.
//!
//! Their volumes need a fast pool, since zones take only segments. And each keeps chunks open, of which a drive allows few.

#[cfg(test)]
mod tests;

use weft_message::message;
use weft_placement::depth_mib;
use weft_proto::band::{ChunkSize, DriveClass, Geometry};
use weft_proto::id::{DriveId, VolumeId};
use weft_proto::media::Zones;
use weft_proto::units::format_bytes;

use crate::command::NewDrive;
use crate::map::{Drive, DriveState, Pool, Volume};
use crate::state::Violation;
use crate::{ClusterMap, ClusterState, Refusal, invalid};

impl Pool {
    pub(crate) fn needs_fast_pool(&self) -> Refusal {
        Refusal::Conflict(message!(
            "pool {0} has zoned drives, and needs a fast pool for small writes; run `weft pool set {0} --fast-pool NAME`",
            self.name
        ))
    }

    /// Checks that a pool that was given the class `zoned` was given no other.
    pub(crate) fn check_only_zoned(&self) -> Result<(), Refusal> {
        if self.is_zoned && (self.classes.len() > 1 || self.rotational.is_some()) {
            return Err(Refusal::Conflict(message!(
                "pool {} cannot take zoned drives together with others; give it `--class zoned` alone",
                self.name
            )));
        }
        Ok(())
    }
}

impl ClusterMap {
    fn zoned_drives(&self) -> impl Iterator<Item = (&Drive, Zones)> {
        let drives = self
            .drives
            .values()
            .filter(|drive| drive.state != DriveState::Removed);
        drives.filter_map(|drive| Some((drive, drive.zones?)))
    }

    /// Returns the size of all chunks in `pool`, if it has zoned drives.
    pub(crate) fn zoned_chunk_size(&self, pool: &Pool) -> Option<ChunkSize> {
        let (_, zones) = pool.is_zoned.then(|| self.zoned_drives().next())??;
        Some(zones.chunk_size)
    }

    /// Checks that a new drive has zones exactly if its class says so, and chunks like the other zoned drives.
    pub(crate) fn check_new_zones(&self, new: &NewDrive) -> Result<(), Refusal> {
        if new.zones.is_some() != (new.class == DriveClass::Zoned) {
            return Err(Refusal::Conflict(message!(
                "drive {} {} zones, so its class cannot be {}; leave the class out",
                new.name,
                if new.zones.is_some() { "has" } else { "has no" },
                new.class
            )));
        }
        match new.zones.zip(self.zoned_drives().next()) {
            Some((zones, (other, theirs))) if zones.chunk_size != theirs.chunk_size => {
                Err(Refusal::Conflict(message!(
                    "zoned drive {} has chunks of {}, and {} has chunks of {}; all zoned drives of a cluster need the same, \
                 which they have from about 300 GiB on",
                    new.name,
                    format_bytes(zones.chunk_size.bytes()),
                    other.name,
                    format_bytes(theirs.chunk_size.bytes())
                )))
            }
            _ if new.zones.is_some_and(|zones| zones.open_chunks_max == 0) => {
                Err(invalid("open_chunks_max", "at least 1"))
            }
            _ => Ok(()),
        }
    }

    /// Checks a change of the classes or the fast pool of `old`. A running epoch cannot change the way in which it writes.
    pub(crate) fn check_zoned_change(&self, old: &Pool, new: &Pool) -> Result<(), Refusal> {
        let is_user = |volume: &&Volume| volume.pool == old.id || volume.tiers.next_pool == Some(old.id);
        let Some(volume) = self.volumes.values().find(is_user) else {
            return Ok(());
        };
        let refused = if old.is_zoned != new.is_zoned {
            "change to or from zoned drives"
        } else if new.is_zoned && new.fast_pool.is_none() {
            "write to its zoned drives without a fast pool"
        } else {
            return Ok(());
        };
        Err(Refusal::Conflict(message!(
            "pool {0} has volume {1}, and cannot {refused}; move its volumes with `weft volume set {1} --pool`",
            old.name,
            volume.name
        )))
    }

    /// Returns the geometries of the volumes that are in a zoned pool or on their way to one, other than `except`.
    fn zoned_geometries(&self, except: Option<VolumeId>) -> impl Iterator<Item = Geometry> {
        let volumes = self
            .volumes
            .values()
            .filter(move |volume| Some(volume.id) != except);
        volumes
            .map(Volume::next_placement)
            .filter(|next| self.pools.get(&next.pool).is_some_and(|pool| pool.is_zoned))
            .map(|next| next.geometry)
    }

    /// Says by how much the drives of the zoned `pool` have too few open zones for the volumes of these `geometries`, if so.
    fn shortage_of_zones(&self, pool: &Pool, geometries: &[Geometry]) -> Option<String> {
        let widest = geometries.iter().max_by_key(|geometry| geometry.n())?;
        let drives = self.installed_drives(pool).filter(|drive| !drive.is_leaving());
        let open = drives.map(|drive| (drive, drive.zones.map_or(0, |zones| zones.open_chunks_max.into())));
        let columns = self.divide_space(self.rule(pool).limit(*widest), open);
        let width = columns.len().min(widest.n().into()) as u8;
        let bands = depth_mib(columns.iter().map(|(_, open)| *open), width);
        let chunks = bands.saturating_sub(Zones::OPEN_SHARED.into()) * u64::from(width);
        let needed: u64 = geometries
            .iter()
            .map(|geometry| u64::from(Zones::OPEN_PER_VOLUME) * u64::from(geometry.n().min(width)))
            .sum();
        (needed > chunks).then(|| {
            format!(
                "{} volumes need {needed} open zones, and the drives allow them {chunks}",
                geometries.len()
            )
        })
    }

    /// Does `shortage_of_zones` for the present volumes, if `pool` is zoned and has some.
    pub fn zone_shortage(&self, pool: &Pool) -> Option<String> {
        (pool.is_zoned && self.users_of(pool).next().is_some())
            .then(|| self.shortage_of_zones(pool, &Vec::from_iter(self.zoned_geometries(None))))?
    }

    /// Checks that `pool`, if it is zoned, can take a new volume of `geometry`, or the existing `volume`.
    pub(crate) fn check_zones_for(
        &self,
        pool: &Pool,
        volume: Option<VolumeId>,
        geometry: Geometry,
    ) -> Result<(), Refusal> {
        if !pool.is_zoned {
            return Ok(());
        }
        if pool.fast_pool.is_none() {
            return Err(pool.needs_fast_pool());
        }
        let geometries = Vec::from_iter(self.zoned_geometries(volume).chain([geometry]));
        self.shortage_of_zones(pool, &geometries).map_or(Ok(()), |shortage| {
            Err(Refusal::Conflict(message!(
                "pool {} takes no further volume: {shortage}; use fewer and larger volumes, empty the trash, or add zoned drives",
                pool.name
            )))
        })
    }
}

impl ClusterState {
    /// Returns a drive in service of `pool` that has a free chunk, and cannot open it now.
    pub fn drive_out_of_zones(&self, pool: &Pool) -> Option<DriveId> {
        let size = self.map.zoned_chunk_size(pool)?;
        let mut drives = self
            .map
            .installed_drives(pool)
            .filter(|drive| self.map.in_service(drive) && !drive.is_leaving());
        let is_out = |drive: &&Drive| {
            let space = &self.chunks[&drive.id].space;
            space.openable() == 0 && space.available(size) > 0
        };
        drives.find(is_out).map(|drive| drive.id)
    }
}

/// No drive has more open chunks than it allows.
pub(crate) fn open_chunks_are_limited(state: &ClusterState) -> Vec<Violation> {
    let drives = state
        .chunks
        .iter()
        .filter(|(_, chunks)| !chunks.space.are_open_chunks_valid());
    drives
        .map(|(drive, _)| format!("{drive} has too many open chunks, or one that is not granted"))
        .collect()
}
