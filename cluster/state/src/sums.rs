//! Running sums over the volumes and drives of each pool, so that a grant does not visit all of them.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use weft_proto::band::ChunkSize;
use weft_proto::id::{DriveId, MapVersion, NodeId, PoolId, VolumeId};

use crate::ClusterState;
use crate::constants::Constants;
use crate::invariants::Violation;
use crate::layout::DriveChunks;
use crate::map::{
    ClusterMap, Domain, Drive, DriveClass, DriveCondition, DriveHome, DriveState, NodeState, Pool, Volume,
};

/// What one volume adds to its pool's [`VolumeSums`].
#[derive(Clone, Copy, Debug)]
struct Share {
    pool: PoolId,
    chunk_mib: u64,
    parity: u8,
    was_compressed: bool,
    /// The hashes of its name, NQN and UUID.
    keys: [u64; 3],
}

fn hash(key: impl AsRef<[u8]>) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(key.as_ref())
}

/// What decides whether a drive counts in [`DriveSums`], and where.
type DriveRole = (bool, bool, DriveClass, DriveHome, u64);

fn role_of(drive: &Drive) -> DriveRole {
    let works = drive.state == DriveState::Online && drive.condition != DriveCondition::Unreachable;
    (
        works,
        drive.is_leaving(),
        drive.class,
        drive.home.clone(),
        drive.capacity_mib(),
    )
}

impl Share {
    fn of(volume: &Volume, constants: &Constants) -> Self {
        let chunk = ChunkSize::filling(constants.volume_bands_min, volume.size_bytes, volume.geometry);
        Self {
            pool: volume.pool,
            chunk_mib: chunk.mib().into(),
            parity: volume.geometry.m,
            was_compressed: volume.services.was_compressed,
            keys: [
                hash(&volume.name),
                hash(volume.subnqn.as_str()),
                hash(volume.uuid),
            ],
        }
    }
}

/// The volumes of one pool.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct VolumeSums {
    pub(crate) count: u64,
    /// The sum of the largest chunk that each takes.
    pub(crate) chunks_mib: u64,
    pub(crate) compressed: u64,
    /// How many have each m. No count is 0.
    pub(crate) by_parity: BTreeMap<u8, u64>,
}

impl VolumeSums {
    fn add(&mut self, share: Share) {
        self.count += 1;
        self.chunks_mib += share.chunk_mib;
        self.compressed += u64::from(share.was_compressed);
        *self.by_parity.entry(share.parity).or_default() += 1;
    }

    fn remove(&mut self, share: Share) {
        self.count -= 1;
        self.chunks_mib -= share.chunk_mib;
        self.compressed -= u64::from(share.was_compressed);
        self.by_parity.entry(share.parity).and_modify(|count| *count -= 1);
        self.by_parity.retain(|_, count| *count > 0);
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
    shares: BTreeMap<VolumeId, Share>,
    volumes: BTreeMap<PoolId, VolumeSums>,
    drives: BTreeMap<PoolId, DriveSums>,
    /// The volumes by each of their [`Share::keys`].
    index: BTreeSet<(u64, VolumeId)>,
    /// What `drives` was computed from: these, and the largest m of each pool.
    roles: BTreeMap<DriveId, DriveRole>,
    nodes: Vec<(NodeId, NodeState, Option<String>)>,
    parities: Vec<(PoolId, Option<u8>)>,
    pub(crate) stale_drives: BTreeSet<DriveId>,
    pub(crate) stale_volumes: BTreeSet<VolumeId>,
    pub(crate) stale_chunks: BTreeSet<DriveId>,
}

impl ClusterState {
    fn current_sums(&self) -> Option<&Sums> {
        let sums = &self.sums.0;
        let is_current = sums.source == Some((self.map.version, self.map.constants))
            && sums.shares.len() == self.map.volumes.len()
            && sums.stale_volumes.is_empty()
            && sums.stale_chunks.is_empty();
        is_current.then_some(sums)
    }

    /// Returns the volumes whose name, NQN or UUID is `key`, and perhaps others.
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

    pub(crate) fn volume_sums(&self, pool: &Pool) -> Cow<'_, VolumeSums> {
        let known = self.current_sums().and_then(|sums| sums.volumes.get(&pool.id));
        known.map_or_else(|| Cow::Owned(self.sum_volumes(pool)), Cow::Borrowed)
    }

    pub(crate) fn drive_sums(&self, pool: &Pool) -> Cow<'_, DriveSums> {
        // A caller may ask about a pool that differs from the stored one.
        let sums = self
            .current_sums()
            .filter(|_| self.map.pools.get(&pool.id) == Some(pool));
        let known = sums.and_then(|sums| sums.drives.get(&pool.id));
        known.map_or_else(|| Cow::Owned(self.sum_drives(pool)), Cow::Borrowed)
    }

    fn sum_volumes(&self, pool: &Pool) -> VolumeSums {
        let mut sums = VolumeSums::default();
        for volume in self.map.volumes.values().filter(|volume| volume.pool == pool.id) {
            sums.add(Share::of(volume, &self.map.constants));
        }
        sums
    }

    fn sum_drives(&self, pool: &Pool) -> DriveSums {
        let mut sums = DriveSums::default();
        let uses_leaving = self.map.needs_leaving_drives(pool);
        for drive in self.map.drives.values() {
            let is_usable = self.map.in_service(drive) && (uses_leaving || !drive.is_leaving());
            let chunks = self.chunks.get(&drive.id);
            let Some(chunks) = chunks.filter(|_| is_usable && pool.classes.contains(&drive.class)) else {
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
            if let Some(share) = sums.shares.remove(&id) {
                sums.volumes.entry(share.pool).or_default().remove(share);
                share
                    .keys
                    .iter()
                    .for_each(|key| _ = sums.index.remove(&(*key, id)));
            }
            if let Some(volume) = map.volumes.get(&id) {
                let share = Share::of(volume, &map.constants);
                sums.volumes.entry(share.pool).or_default().add(share);
                sums.shares.insert(id, share);
                sums.index.extend(share.keys.map(|key| (key, id)));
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
        let largest_m = |pool| self.volumes.get(pool)?.by_parity.keys().next_back().copied();
        let parities = Vec::from_iter(map.pools.keys().map(|pool| (*pool, largest_m(pool))));
        has_changed | (std::mem::replace(&mut self.parities, parities) != self.parities)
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
    pools
        .map(|pool| format!("the sums of {} are outdated", pool.id))
        .collect()
}
