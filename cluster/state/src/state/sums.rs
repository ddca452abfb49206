//! Running sums over the volumes and drives of each pool, so that a grant does not visit all of them.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::iter::zip;

use weft_placement::{Domain, DriveClass, column_space};
use weft_proto::band::{ChunkSize, Geometry};
use weft_proto::id::{DriveId, MapVersion, NodeId, PoolId, VolumeId};
use weft_proto::units::MIB;

use super::{ClusterState, Violation};
use crate::constants::{COMPRESSED_MAP_FACTOR, Constants, FILL_STATED};
use crate::layout::usage::UsageSums;
use crate::layout::{DriveChunks, VolumeLayout};
use crate::level::Level;
use crate::map::{ClusterMap, Drive, DriveCondition, DriveHome, DriveState, NodeState, Pool, Volume};
use crate::rule::Limit;

/// What one volume adds to its pool's [`VolumeSums`].
#[derive(Clone, Copy, Debug)]
struct Share {
    pool: PoolId,
    chunk_mib: u64,
    geometry: Geometry,
    was_compressed: bool,
    usage: UsageSums,
    /// As in [`VolumeSums`].
    served_maps_mib: u64,
    displaced_mib: ByClass,
}

/// A figure for each of [`DriveClass::BY_SPEED`].
type ByClass = [u64; DriveClass::BY_SPEED.len()];

/// What one volume adds to the sums.
#[derive(Clone, Copy, Debug)]
struct Shares {
    own: Share,
    fast: Option<Share>,
    /// The hashes of the volume's names, NQN, UUID and lineage. Some hashes may be equal.
    keys: [u64; 6],
}

fn hash(key: impl AsRef<[u8]>) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(key.as_ref())
}

/// What decides whether a drive counts in [`DriveSums`], and where.
type DriveRole = ([bool; 4], DriveClass, DriveHome, u64);

fn role_of(drive: &Drive) -> DriveRole {
    let works = drive.state == DriveState::Online && drive.condition != DriveCondition::Unreachable;
    (
        [
            works,
            drive.is_leaving(),
            drive.draining.is_some(),
            drive.state == DriveState::Removed,
        ],
        drive.media().class,
        drive.home.clone(),
        drive.capacity_mib(),
    )
}

impl Volume {
    /// Returns the volume's name, the name before a deletion, and the final name of an unfinished volume.
    pub(crate) fn names(&self) -> [&String; 3] {
        let former = self.services.deletion().map(|trashed| &trashed.name);
        let future = self.services.filling.as_ref().map(|filling| &filling.name);
        [None, former, future].map(|name| name.unwrap_or(&self.name))
    }
}

impl Shares {
    fn of(volume: &Volume, layout: Option<&VolumeLayout>, constants: &Constants) -> Self {
        // The size of a store says nothing of its data.
        let size_bytes = if volume.is_store() {
            layout.map_or(0, |layout| layout.held_mib() << 20)
        } else {
            volume.size_bytes
        };
        let chunk_mib = |geometry| {
            ChunkSize::filling(constants.volume_bands_min, size_bytes, geometry)
                .mib()
                .into()
        };
        let displaced = |class| layout.and_then(|layout| layout.spread.displaced_mib.get(&class).copied());
        let own = Share {
            pool: volume.pool,
            chunk_mib: chunk_mib(volume.geometry),
            geometry: volume.geometry,
            was_compressed: volume.services.was_compressed,
            usage: layout
                .map(UsageSums::of)
                .unwrap_or_default()
                .with_guarantee_of(volume),
            served_maps_mib: 0,
            displaced_mib: DriveClass::BY_SPEED.map(|class| displaced(class).unwrap_or(0)),
        };
        // All but the page map can leave a fast pool at any time.
        let fast = volume.tiers.fast.map(|fast| {
            let factor = if own.was_compressed {
                COMPRESSED_MAP_FACTOR
            } else {
                1
            };
            let map_bytes = fast
                .geometry
                .raw_bytes(own.usage.stored_bytes * factor / constants.map_divisor);
            let held_bytes = layout.map_or(0, |layout| layout.spread.fast_mib * MIB);
            Share {
                pool: fast.pool,
                chunk_mib: chunk_mib(fast.geometry),
                geometry: fast.geometry,
                was_compressed: false,
                usage: UsageSums::of_bands(held_bytes, map_bytes),
                served_maps_mib: map_bytes / MIB,
                displaced_mib: ByClass::default(),
            }
        });
        let [name, former, future] = volume.names().map(hash);
        Self {
            own,
            fast,
            keys: [
                name,
                former,
                future,
                hash(volume.lineage()),
                hash(volume.subnqn.as_str()),
                hash(volume.uuid),
            ],
        }
    }

    fn iter(&self) -> impl Iterator<Item = Share> + use<> {
        [self.own].into_iter().chain(self.fast)
    }
}

/// The volumes that get bands from one pool.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct VolumeSums {
    pub(crate) count: u64,
    /// The sum of the largest chunk that each takes.
    pub(crate) chunks_mib: u64,
    /// The sum of the largest band that each takes.
    pub(crate) bands_mib: u64,
    pub(crate) usage: UsageSums,
    pub(crate) compressed: u64,
    /// The page maps of the volumes whose fast pool it is.
    pub(crate) served_maps_mib: u64,
    /// The displaced bands of its own volumes.
    displaced_mib: ByClass,
    /// How many have each geometry. No count is 0.
    pub(crate) by_geometry: BTreeMap<Geometry, u64>,
}

impl VolumeSums {
    /// Adds up `volumes` without their usage, which the map does not have.
    pub(crate) fn of<'a>(volumes: impl Iterator<Item = &'a Volume>, constants: &Constants) -> Self {
        let mut sums = Self::default();
        volumes.for_each(|volume| sums.add(Shares::of(volume, None, constants).own));
        sums
    }

    fn merge(&mut self, other: &Self) {
        self.count += other.count;
        self.chunks_mib += other.chunks_mib;
        self.bands_mib += other.bands_mib;
        self.compressed += other.compressed;
        self.served_maps_mib += other.served_maps_mib;
        self.usage.add(other.usage);
        for (geometry, count) in &other.by_geometry {
            *self.by_geometry.entry(*geometry).or_default() += count;
        }
    }

    fn add(&mut self, share: Share) {
        self.count += 1;
        self.bands_mib += share.chunk_mib * u64::from(share.geometry.n());
        self.usage.add(share.usage);
        self.chunks_mib += share.chunk_mib;
        self.compressed += u64::from(share.was_compressed);
        self.served_maps_mib += share.served_maps_mib;
        zip(&mut self.displaced_mib, share.displaced_mib).for_each(|(sum, mib)| *sum += mib);
        *self.by_geometry.entry(share.geometry).or_default() += 1;
    }

    fn remove(&mut self, share: Share) {
        self.count -= 1;
        self.bands_mib -= share.chunk_mib * u64::from(share.geometry.n());
        self.usage.remove(share.usage);
        self.chunks_mib -= share.chunk_mib;
        self.compressed -= u64::from(share.was_compressed);
        self.served_maps_mib -= share.served_maps_mib;
        zip(&mut self.displaced_mib, share.displaced_mib).for_each(|(sum, mib)| *sum -= mib);
        self.by_geometry
            .entry(share.geometry)
            .and_modify(|count| *count -= 1);
        self.by_geometry.retain(|_, count| *count > 0);
    }
}

/// The drives of one pool that take new bands.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DriveSums {
    /// Capacity and free space, in MiB.
    pub(crate) by_domain: BTreeMap<Domain, (u64, u64)>,
    pub(crate) quarantined_mib: u64,
    /// Each drive's domain, and the free and quarantined space that it has added.
    added: BTreeMap<DriveId, (Domain, u64, u64)>,
}

impl DriveSums {
    fn update(&mut self, drive: DriveId, chunks: &DriveChunks) {
        let Some((domain, free_mib, quarantined_mib)) = self.added.get_mut(&drive) else {
            return;
        };
        let (free_now, quarantined_now) = (chunks.space.free_mib(), chunks.quarantined_mib());
        if let Some((_, free)) = self.by_domain.get_mut(domain) {
            *free = *free - *free_mib + free_now;
        }
        self.quarantined_mib = self.quarantined_mib - *quarantined_mib + quarantined_now;
        (*free_mib, *quarantined_mib) = (free_now, quarantined_now);
    }
}

/// The sums of all pools. They are brought up to date after each command, and not used in between.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sums {
    /// Of the map that they were computed for. `None` in a state that has just been loaded.
    source: Option<(MapVersion, Constants)>,
    shares: BTreeMap<VolumeId, Shares>,
    volumes: BTreeMap<PoolId, VolumeSums>,
    drives: BTreeMap<PoolId, DriveSums>,
    /// The volumes by each of their [`Shares::keys`].
    index: BTreeSet<(u64, VolumeId)>,
    /// The volumes that are moving out of a former pool.
    with_origin: BTreeSet<VolumeId>,
    /// What `drives` was computed from: these, the level, and each pool's rule, classes and geometries.
    roles: BTreeMap<DriveId, DriveRole>,
    nodes: Vec<(NodeId, NodeState, Option<String>)>,
    pools: Vec<PoolInputs>,
    pub(crate) stale_drives: BTreeSet<DriveId>,
    pub(crate) stale_volumes: BTreeSet<VolumeId>,
    pub(crate) stale_chunks: BTreeSet<DriveId>,
}

type PoolInputs = (PoolId, Level, Limit, BTreeSet<DriveClass>, Vec<Geometry>);

impl ClusterState {
    fn current_sums(&self) -> Option<&Sums> {
        let sums = &self.sums.0;
        let is_current = sums.source == Some((self.map.version, self.map.constants))
            && sums.shares.len() == self.map.volumes.len()
            && sums.stale_volumes.is_empty()
            && sums.stale_chunks.is_empty();
        is_current.then_some(sums)
    }

    /// Returns the volumes that have `key` among their names, or as their NQN, UUID or lineage, and perhaps others.
    pub(crate) fn volumes_with(&self, key: impl AsRef<[u8]>) -> impl Iterator<Item = &Volume> {
        let (index, key) = (self.current_sums().map(|sums| &sums.index), hash(key));
        let indexed = index.map(|index| index.range((key, VolumeId(0))..=(key, VolumeId(u64::MAX))));
        let indexed = indexed.into_iter().flatten().map(|(_, id)| &self.map.volumes[id]);
        indexed.chain(
            index
                .is_none()
                .then(|| self.map.volumes.values())
                .into_iter()
                .flatten(),
        )
    }

    /// Returns the volumes that are moving out of a former pool. The result is right during a command too.
    pub(crate) fn volumes_with_origin(&self) -> Vec<&Volume> {
        let sums = &self.sums.0;
        let has_origin = |volume: &&Volume| volume.tiers.origin.is_some();
        if sums.source.is_none() {
            return self.map.volumes.values().filter(has_origin).collect();
        }
        let candidates = sums.with_origin.union(&sums.stale_volumes);
        let candidates = candidates.filter_map(|id| self.map.volumes.get(id));
        candidates.filter(has_origin).collect()
    }

    pub(crate) fn volume_sums(&self, pool: &Pool) -> Cow<'_, VolumeSums> {
        let known = self.current_sums().and_then(|sums| sums.volumes.get(&pool.id));
        known.map_or_else(|| Cow::Owned(self.sum_volumes(pool)), Cow::Borrowed)
    }

    /// Adds up the volumes of all pools that use the drives of `pool`.
    pub(crate) fn shared_volume_sums(&self, pool: &Pool) -> VolumeSums {
        let mut sums = VolumeSums::default();
        for other in self
            .map
            .pools
            .values()
            .filter(|other| other.shares_drives_with(pool))
        {
            sums.merge(&self.volume_sums(other));
        }
        let displaced_bytes = self.displaced_mib(pool) * MIB;
        sums.usage.add(UsageSums::of_bands(
            displaced_bytes,
            displaced_bytes / 100 * FILL_STATED,
        ));
        sums
    }

    /// Returns the space that displaced bands of any volume take on the drives of `pool`.
    pub(crate) fn displaced_mib(&self, pool: &Pool) -> u64 {
        let of_pools = self
            .map
            .pools
            .values()
            .map(|other| self.volume_sums(other).displaced_mib);
        let by_class = of_pools.flat_map(|mib| zip(DriveClass::BY_SPEED, mib));
        by_class
            .filter(|(class, _)| pool.takes(*class))
            .map(|(_, mib)| mib)
            .sum()
    }

    pub(crate) fn drive_sums(&self, pool: &Pool) -> Cow<'_, DriveSums> {
        // A caller may ask about a pool that differs from the stored one.
        let sums = self
            .current_sums()
            .filter(|_| self.map.pools.get(&pool.id) == Some(pool));
        let known = sums.and_then(|sums| sums.drives.get(&pool.id));
        known.map_or_else(|| Cow::Owned(self.sum_drives(pool)), Cow::Borrowed)
    }

    /// Returns the capacity and the free space, in MiB, for each column that a new band can have within `limit`.
    pub(crate) fn column_space(&self, pool: &Pool, limit: Limit) -> Vec<(u64, u64)> {
        let sums = self.drive_sums(pool);
        if limit.level == pool.domain && limit.shards == 1 {
            return sums.by_domain.values().copied().collect();
        }
        self.column_space_after(pool, limit, |_| 0)
    }

    /// Does [`Self::column_space`] as if each drive had `gained` so many MiB of free space.
    pub(crate) fn column_space_after(
        &self,
        pool: &Pool,
        limit: Limit,
        gained: impl Fn(DriveId) -> i64,
    ) -> Vec<(u64, u64)> {
        let sums = self.drive_sums(pool);
        let drives = sums.added.iter().filter_map(|(id, (_, free_mib, _))| {
            Some((
                self.map.drives.get(id)?,
                free_mib.saturating_add_signed(gained(*id)),
            ))
        });
        self.map.divide_space(limit, drives)
    }

    fn sum_volumes(&self, pool: &Pool) -> VolumeSums {
        let mut sums = VolumeSums::default();
        for (volume, _) in self.map.users_of(pool) {
            let shares = Shares::of(volume, self.layouts.get(&volume.id), &self.map.constants);
            shares
                .iter()
                .filter(|share| share.pool == pool.id)
                .for_each(|share| sums.add(share));
        }
        sums
    }

    fn sum_drives(&self, pool: &Pool) -> DriveSums {
        let mut sums = DriveSums::default();
        let uses_leaving = self.map.needs_leaving_drives(pool);
        for drive in self.map.drives.values() {
            let is_usable = self.map.in_service(drive) && (uses_leaving || !drive.is_leaving());
            let chunks = self.chunks.get(&drive.id);
            let Some(chunks) = chunks.filter(|_| is_usable && pool.uses(drive)) else {
                continue;
            };
            let domain = self.map.domain(drive, pool.domain);
            sums.by_domain.entry(domain.clone()).or_default().0 += chunks.space.capacity_mib();
            sums.added.insert(drive.id, (domain, 0, 0));
            sums.update(drive.id, chunks);
        }
        sums
    }

    /// The sums of drives are computed anew when a node, a drive or a volume has changed which drives count.
    pub(crate) fn update_sums(&mut self) {
        let (mut sums, map) = (std::mem::take(&mut self.sums.0), &self.map);
        let mut stale = std::mem::take(&mut sums.stale_volumes);
        let is_incomplete = stale.is_empty() && sums.shares.len() != map.volumes.len();
        if is_incomplete
            || sums
                .source
                .is_none_or(|(_, constants)| constants != map.constants)
        {
            stale.extend(sums.shares.keys().chain(map.volumes.keys()));
        }
        for id in stale {
            sums.with_origin.remove(&id);
            if let Some(shares) = sums.shares.remove(&id) {
                for share in shares.iter() {
                    sums.volumes.entry(share.pool).or_default().remove(share);
                }
                shares
                    .keys
                    .iter()
                    .for_each(|key| _ = sums.index.remove(&(*key, id)));
            }
            if let Some(volume) = map.volumes.get(&id) {
                let shares = Shares::of(volume, self.layouts.get(&id), &map.constants);
                for share in shares.iter() {
                    sums.volumes.entry(share.pool).or_default().add(share);
                }
                sums.shares.insert(id, shares);
                sums.index.extend(shares.keys.map(|key| (key, id)));
                sums.with_origin.extend(volume.tiers.origin.map(|_| id));
            }
        }
        let stale = std::mem::take(&mut sums.stale_chunks);
        let is_same_map = sums.source.is_some_and(|(version, _)| version == map.version);
        if is_same_map || !sums.update_roles(map) {
            for (drive, chunks) in stale.iter().filter_map(|drive| self.chunks.get_key_value(drive)) {
                sums.drives
                    .values_mut()
                    .for_each(|pool| pool.update(*drive, chunks));
            }
        } else {
            sums.drives = map
                .pools
                .values()
                .map(|pool| (pool.id, self.sum_drives(pool)))
                .collect();
            sums.volumes = map
                .pools
                .keys()
                .map(|id| (*id, sums.volumes.remove(id).unwrap_or_default()))
                .collect();
        }
        sums.source = Some((map.version, map.constants));
        self.sums.0 = sums;
    }
}

impl ClusterMap {
    /// Divides the capacity and the free space of `drives` among the columns that a band can have within `limit`.
    pub(crate) fn divide_space<'a>(
        &self,
        limit: Limit,
        drives: impl Iterator<Item = (&'a Drive, u64)>,
    ) -> Vec<(u64, u64)> {
        let mut by_domain: BTreeMap<Domain, (Vec<u64>, Vec<u64>)> = BTreeMap::new();
        for (drive, free_mib) in drives {
            let (capacities, free) = by_domain.entry(self.domain(drive, limit.level)).or_default();
            capacities.push(drive.capacity_mib());
            free.push(free_mib);
        }
        let divide = |(capacities, free)| {
            column_space(capacities, limit.shards)
                .into_iter()
                .zip(column_space(free, limit.shards))
        };
        by_domain.into_values().flat_map(divide).collect()
    }

    /// Returns the capacity of `drives`, in MiB, for each column that a band can have within `limit`.
    pub(crate) fn column_capacities<'a>(
        &self,
        limit: Limit,
        drives: impl Iterator<Item = &'a Drive>,
    ) -> Vec<u64> {
        let columns = self.divide_space(limit, drives.map(|drive| (drive, 0)));
        columns.into_iter().map(|(capacity, _)| capacity).collect()
    }
}

impl Sums {
    /// Returns whether other drives count than before, or count elsewhere.
    fn update_roles(&mut self, map: &ClusterMap) -> bool {
        let mut stale = std::mem::take(&mut self.stale_drives);
        if self.roles.len() != map.drives.len() {
            stale.extend(map.drives.keys());
        }
        let mut has_changed = false;
        for drive in stale.iter().filter_map(|id| map.drives.get(id)) {
            has_changed |= self.roles.insert(drive.id, role_of(drive)) != Some(role_of(drive));
        }
        let nodes = map.nodes.values().map(|node| (node.id, node.state, &node.rack));
        if !nodes
            .clone()
            .eq(self.nodes.iter().map(|(id, state, rack)| (*id, *state, rack)))
        {
            self.nodes = nodes.map(|(id, state, rack)| (id, state, rack.clone())).collect();
            has_changed = true;
        }
        let pools = Vec::from_iter(map.pools.values().map(|pool| {
            let volumes = self.volumes.get(&pool.id).into_iter();
            let geometries = volumes.flat_map(|volumes| volumes.by_geometry.keys().copied());
            (
                pool.id,
                map.level,
                pool.configured_limit(u8::MAX),
                pool.drive_classes(),
                geometries.collect(),
            )
        }));
        has_changed | (std::mem::replace(&mut self.pools, pools) != self.pools)
    }
}

/// The running sums are what a count of everything gives.
#[must_use]
pub(crate) fn the_sums_are_current(state: &ClusterState) -> Vec<Violation> {
    let differs = |pool: &&Pool| {
        *state.volume_sums(pool) != state.sum_volumes(pool)
            || *state.drive_sums(pool) != state.sum_drives(pool)
    };
    let pools = state.map.pools.values().filter(differs);
    let volumes = state.map.volumes.values();
    let with_origin = volumes.filter(|volume| volume.tiers.origin.is_some());
    let lacks_volume = with_origin.count() != state.volumes_with_origin().len();
    pools
        .map(|pool| format!("the sums of {} are outdated", pool.id))
        .chain(lacks_volume.then(|| "the index of moving volumes is outdated".to_owned()))
        .collect()
}
