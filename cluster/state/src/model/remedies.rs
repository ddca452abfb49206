//! Closes the protection gaps that come from a clone's base or from a store. Level 8.
//!
//! Owners close the gaps in their own bands by healing. A base or a store that will never meet a volume's settings needs a
//! decision: the clone is flattened, the store gets more parity, or the member leaves the store. The leader and the health
//! report share one plan: the leader proposes the plan's commands, and the report shows what each gap waits for.

use std::collections::{BTreeMap, BTreeSet};

use weft_proto::band::Geometry;
use weft_proto::id::{PoolId, VolumeId};

use super::gaps::{Cause, Closing, Gap};
use super::kind::Operation;
use super::promise::Promises;
use super::record::{Obstacle, Strength};
use super::sources::SourceRole;
use crate::command::services::{GapCommand, ServiceCommand};
use crate::command::{Command, Reply};
use crate::map::{ClusterMap, Pool, Volume};
use crate::refusal::Refusal;
use crate::report::{Reports, owner_report};
use crate::state::ClusterState;

/// Most clones of one pool that the leader flattens at once. The limit lets each flattening finish soon. Guessed.
const FLATTENINGS_MAX: usize = 4;

impl From<GapCommand> for Command {
    fn from(command: GapCommand) -> Self {
        ServiceCommand::Gap(command).into()
    }
}

/// The strength, encryption and pools that all data of a volume will have, once the work in progress has finished.
#[derive(Clone, Default)]
struct Outlook {
    strength: Strength,
    is_encrypted: bool,
    pools: BTreeSet<PoolId>,
}

/// Computes outlooks. Results are cached, so a base with many clones is computed once.
struct Forecaster<'a> {
    state: &'a ClusterState,
    promises: Promises<'a>,
    outlooks: BTreeMap<VolumeId, Outlook>,
}

impl<'a> Forecaster<'a> {
    fn new(state: &'a ClusterState) -> Self {
        Self {
            state,
            promises: Promises::new(&state.map),
            outlooks: BTreeMap::new(),
        }
    }

    fn base_of(&self, clone: &Volume) -> Option<&'a Volume> {
        Some(self.state.map.base(&clone.services.base?)?.0)
    }

    fn outlook(&mut self, volume: &Volume) -> Outlook {
        if let Some(known) = self.outlooks.get(&volume.id) {
            return known.clone();
        }
        let mut outlook = Outlook {
            strength: self.promises.of(volume),
            is_encrypted: volume.services.key.is_some(),
            pools: BTreeSet::from([volume.next_placement().pool]),
        };
        // The entry ends the recursion if recovered metadata has a cycle of bases.
        self.outlooks.insert(volume.id, outlook.clone());
        // A flattening that has not started does not count, since the pool may never have room for the copy.
        if let Some(base) = self.base_of(volume).filter(|_| !volume.is_flattening()) {
            let inherited = self.outlook(base);
            outlook.strength = outlook.strength.least(inherited.strength);
            outlook.is_encrypted &= inherited.is_encrypted;
            outlook.pools.extend(inherited.pools);
            self.outlooks.insert(volume.id, outlook.clone());
        }
        outlook
    }

    /// Returns the gap that will remain in the data that `clone` inherits, unless the clone is flattened.
    fn lasting_fault(&mut self, clone: &Volume) -> Option<Cause> {
        let base = self.outlook(self.base_of(clone)?);
        let promised = self.promises.of(clone);
        let map = &self.state.map;
        map.fault_of_base(clone, promised, base.strength, base.is_encrypted, &base.pools)
    }

    /// Returns the store that `member` has joined, if that store will stay weaker than the member.
    fn weaker_store(&mut self, member: &Volume) -> Option<&'a Volume> {
        let store = self.state.map.joined_store(member)?;
        (!self.promises.of(store).covers(self.promises.of(member))).then_some(store)
    }
}

fn may_be_flattened(clone: &Volume) -> bool {
    clone.services.extra.no_flatten != Some(true) && clone.allows(Operation::Flatten)
}

impl ClusterMap {
    /// Whether each of `pools` is the pool of `volume`, or that pool's fast pool.
    pub(super) fn are_pools_of(&self, volume: &Volume, pools: &BTreeSet<PoolId>) -> bool {
        let own = volume.next_placement().pool;
        let fast = self.pools.get(&own).and_then(|pool| pool.fast_pool);
        pools
            .iter()
            .all(|pool| *pool == own || fast.is_some_and(|fast| fast.pool == *pool))
    }

    /// Returns what is wrong with a base of `clone` whose data has this strength, encryption and these pools.
    pub(super) fn fault_of_base(
        &self,
        clone: &Volume,
        promised: Strength,
        strength: Strength,
        is_encrypted: bool,
        pools: &BTreeSet<PoolId>,
    ) -> Option<Cause> {
        if !strength.covers(promised) {
            Some(Cause::WeakerBase)
        } else if clone.services.key.is_some() && !is_encrypted {
            Some(Cause::PlainBase)
        } else {
            (clone.services.flattening.follows_move && !self.are_pools_of(clone, pools))
                .then_some(Cause::BaseInOtherPool)
        }
    }
}

/// The gaps that need a decision, and the commands that are due for these gaps.
#[derive(Default)]
pub(super) struct Remedies {
    /// The gaps, keyed by the affected volume and by the base or store that holds the data.
    gaps: BTreeMap<(VolumeId, VolumeId), Gap>,
    commands: Vec<Command>,
}

/// A flattening, or a member's departure from its store, that starts if the pool has room for the copied data.
struct DueCopy<'a> {
    volume: &'a Volume,
    gap: Gap,
    command: GapCommand,
}

/// The space and flattening slots that the copies in progress take from one pool.
#[derive(Default)]
struct Claims {
    flattenings: usize,
    /// The bytes to copy, with parity.
    raw_bytes: u64,
    /// The bytes to copy, without parity, as a quota counts them.
    data_bytes: u64,
}

impl Claims {
    fn add(&mut self, volume: &Volume, bytes: u64) {
        self.raw_bytes += volume.next_placement().geometry.raw_bytes(bytes);
        self.data_bytes += bytes;
    }
}

/// The space that copies may use in a pool. The room for a rebuild is excluded.
#[derive(Clone, Copy)]
struct Room {
    /// The bytes available on the drives, with parity. Other pools may use the same drives.
    raw_bytes: u64,
    /// The bytes available without parity, also limited by the pool's quota.
    data_bytes: u64,
}

struct Planner<'a> {
    state: &'a ClusterState,
    reports: &'a Reports,
    forecaster: Forecaster<'a>,
    remedies: Remedies,
    claims: BTreeMap<PoolId, Claims>,
    due: Vec<DueCopy<'a>>,
    /// For each store that is too weak: the stronger geometry that the store will get, or `None` if no such geometry fits.
    raises: BTreeMap<VolumeId, Option<Geometry>>,
}

impl Remedies {
    pub(super) fn plan(state: &ClusterState, reports: &Reports) -> Self {
        let mut planner = Planner {
            state,
            reports,
            forecaster: Forecaster::new(state),
            remedies: Self::default(),
            claims: BTreeMap::new(),
            due: Vec::new(),
            raises: BTreeMap::new(),
        };
        for volume in state.map.existing_volumes() {
            for source in state.sources(volume) {
                match (source.role, source.volume) {
                    (SourceRole::Base, Some(base)) => planner.plan_clone(volume, base),
                    (SourceRole::Store, Some(store)) => planner.plan_member(volume, store),
                    (SourceRole::Base | SourceRole::Store, None) => {}
                }
            }
        }
        planner.start_copies();
        planner.remedies
    }

    pub(super) fn gap(&self, volume: VolumeId, holder: VolumeId) -> Option<Gap> {
        self.gaps.get(&(volume, holder)).copied()
    }

    fn add(&mut self, volume: &Volume, gap: Gap) {
        self.gaps.insert((volume.id, gap.holder), gap);
    }
}

impl<'a> Planner<'a> {
    fn claims_of(&mut self, volume: &Volume) -> &mut Claims {
        self.claims.entry(volume.next_placement().pool).or_default()
    }

    fn plan_clone(&mut self, clone: &'a Volume, base: &Volume) {
        let Some(snapshot) = clone.services.base else {
            return;
        };
        let closes_gap = clone.services.flattening.closes_gap;
        let fault = self.forecaster.lasting_fault(clone);
        if fault.is_none() && !snapshot.is_flattening {
            return;
        }
        let inherited_bytes = self.inherited_bytes(clone, snapshot.size_bytes);
        let mut remaining_bytes = inherited_bytes.unwrap_or(snapshot.size_bytes);
        let mut closing = (!may_be_flattened(clone)).then_some(Closing::Declined);
        if snapshot.is_flattening {
            let report = owner_report(clone, self.reports).map(|(_, report)| report);
            let left = snapshot
                .size_bytes
                .saturating_sub(report.map_or(0, |report| report.flattened_bytes));
            remaining_bytes = remaining_bytes.min(left);
            let is_stalled = report.is_some_and(|report| report.is_flatten_stalled);
            let claims = self.claims_of(clone);
            claims.add(clone, remaining_bytes);
            claims.flattenings += usize::from(closes_gap && !is_stalled);
            if closes_gap && (fault.is_none() || closing.is_some()) {
                self.remedies
                    .commands
                    .push(GapCommand::StopFlattening(clone.id).into());
            }
            closing = Some(if is_stalled {
                Closing::Stalled
            } else {
                Closing::Copying
            });
        }
        let Some(cause) = fault else { return };
        let gap = Gap {
            cause,
            holder: base.id,
            closing: closing.unwrap_or(Closing::Waiting),
            remaining_bytes,
        };
        self.remedies.add(clone, gap);
        if closing.is_none() && inherited_bytes.is_some() {
            self.due.push(DueCopy {
                volume: clone,
                gap,
                command: GapCommand::Flatten(clone.id),
            });
        }
    }

    /// Returns an upper bound of the bytes that flattening `clone` stores, or `None` while the owner of any of its bases has
    /// not reported.
    fn inherited_bytes(&self, clone: &Volume, size_bytes: u64) -> Option<u64> {
        let mut bytes = 0;
        for source in self.state.all_sources(clone) {
            let Some(base) = source.volume.filter(|_| source.role == SourceRole::Base) else {
                continue;
            };
            let (_, report) = owner_report(base, self.reports)?;
            let is_as_compressed = base.services.compression == clone.services.compression
                && !clone.services.compression.is_off();
            let copied_bytes = if is_as_compressed {
                report.stored_bytes
            } else {
                report.logical_bytes.max(report.stored_bytes)
            };
            let of_volume = copied_bytes + self.state.unshared_bytes(base);
            // The base may have grown since the snapshot, so the snapshot's size is a second bound. That size is known only
            // after compression.
            let snapshot = self.state.map.base(&source.snapshot);
            let of_snapshot = snapshot.and_then(|(_, snapshot)| snapshot.stored_bytes);
            let may_expand = base.services.was_compressed || !base.services.compression.is_off();
            let of_snapshot = of_snapshot.filter(|_| is_as_compressed || !may_expand);
            bytes += of_volume.min(of_snapshot.unwrap_or(u64::MAX));
        }
        Some(bytes.min(size_bytes))
    }

    fn plan_member(&mut self, member: &'a Volume, store: &'a Volume) {
        let map = &self.state.map;
        let mut gap = Gap {
            cause: Cause::WeakerStore,
            holder: store.id,
            closing: Closing::Waiting,
            remaining_bytes: self.state.unshared_bytes(member),
        };
        if map
            .joined_store(member)
            .is_none_or(|joined| joined.id != store.id)
        {
            self.claims_of(member).add(member, gap.remaining_bytes);
            let promises = &mut self.forecaster.promises;
            if store.pool != member.next_placement().pool {
                gap.cause = Cause::StoreInOtherPool;
            } else if promises.of(store).covers(promises.of(member)) {
                return;
            }
            gap.closing = match member.services.sharing.obstacle {
                None => Closing::Copying,
                Some(Obstacle::NoRoom) => Closing::NoRoom,
                Some(Obstacle::LostBlocks) => Closing::Stalled,
            };
            return self.remedies.add(member, gap);
        }
        if self.forecaster.weaker_store(member).is_none() {
            return;
        }
        if !self.raise_helps(member, store) {
            self.due.push(DueCopy {
                volume: member,
                gap,
                command: GapCommand::LeaveStore(member.id),
            });
        }
        self.remedies.add(member, gap);
    }

    /// Gives `store` the geometry that the pool's volumes need, if that geometry fits. Returns whether the new geometry
    /// covers `member`, which then stays in the store.
    fn raise_helps(&mut self, member: &Volume, store: &Volume) -> bool {
        let state = self.state;
        let raise = self.raises.entry(store.id).or_insert_with(|| {
            let geometry = state.map.geometry_for_store(state.map.pools.get(&store.pool)?)?;
            match state.check_store_geometry(store, geometry) {
                Ok(()) if geometry != store.next_placement().geometry => {
                    let volume = store.id;
                    self.remedies
                        .commands
                        .push(Command::SetGeometry { volume, geometry });
                }
                // Drives that are down are no reason for a member to leave the store.
                Ok(()) | Err(Refusal::TooFewDomains { .. }) => {}
                Err(_) => return None,
            }
            Some(geometry)
        });
        let Some(geometry) = raise else { return false };
        let promises = &mut self.forecaster.promises;
        promises
            .in_pool(store.pool, *geometry)
            .covers(promises.of(member))
    }

    /// Starts the due copies that fit into their pools beside the copies in progress.
    fn start_copies(&mut self) {
        let mut rooms = BTreeMap::new();
        // The clones that are flattened now, or as soon as a slot is free. A base is older than its clones, and so comes
        // first.
        let mut coming = BTreeSet::new();
        for DueCopy { volume, gap, command } in std::mem::take(&mut self.due) {
            let pool = volume.next_placement().pool;
            let Some(room) = *rooms.entry(pool).or_insert_with(|| self.room_in(pool)) else {
                continue;
            };
            let is_flattening = matches!(command, GapCommand::Flatten(_));
            let mut sources = self.state.all_sources(volume).into_iter();
            if is_flattening && sources.any(|source| coming.contains(&source.snapshot.volume)) {
                // Flattening the base may close this gap too.
                continue;
            }
            if !self.fits(volume, gap.remaining_bytes, room) {
                let closing = Closing::NoRoom;
                self.remedies.add(volume, Gap { closing, ..gap });
                continue;
            }
            coming.extend(is_flattening.then_some(volume.id));
            let claims = self.claims_of(volume);
            if !is_flattening || claims.flattenings < FLATTENINGS_MAX {
                claims.add(volume, gap.remaining_bytes);
                claims.flattenings += usize::from(is_flattening);
                self.remedies.commands.push(command.into());
            }
        }
    }

    /// Whether `volume` can store `bytes` more, beside the copies in progress on the drives of its pool.
    fn fits(&self, volume: &Volume, bytes: u64, room: Room) -> bool {
        let next = volume.next_placement();
        let pools = &self.state.map.pools;
        let neighbours = self.claims.iter().filter(|(id, _)| {
            let pair = pools.get(id).zip(pools.get(&next.pool));
            pair.is_some_and(|(other, own)| other.id == own.id || other.shares_drives_with(own))
        });
        let claimed_raw: u64 = neighbours.map(|(_, claims)| claims.raw_bytes).sum();
        let claimed = self.claims.get(&next.pool).map_or(0, |claims| claims.data_bytes);
        claimed + bytes <= room.data_bytes && claimed_raw + next.geometry.raw_bytes(bytes) <= room.raw_bytes
    }

    /// Returns the room for copies in `pool`, or `None` while too few of the pool's drives are in service to compute it.
    fn room_in(&self, pool: PoolId) -> Option<Room> {
        let room_of = |pool: &Pool| {
            let capacity = self.state.pool_capacity(pool, self.reports);
            let before_rebuild = capacity
                .rebuildable_bytes
                .map_or(u64::MAX, |bytes| bytes.saturating_sub(capacity.stored_bytes));
            let data_bytes = capacity.free_for_copies_bytes?.min(before_rebuild);
            Some(Room {
                data_bytes,
                raw_bytes: capacity.geometry.raw_bytes(data_bytes),
            })
        };
        let pool = self.state.map.pools.get(&pool)?;
        let mut room = room_of(pool)?;
        if pool.quota_bytes > 0 {
            let without_quota = Pool {
                quota_bytes: 0,
                ..pool.clone()
            };
            room.raw_bytes = room_of(&without_quota)?.raw_bytes;
        }
        Some(room)
    }
}

impl ClusterState {
    /// Returns the commands that close gaps. A command that does not take effect is returned again by the next call.
    pub fn due_remedies(&self, reports: &Reports) -> Vec<Command> {
        if self.is_restoring() {
            return Vec::new();
        }
        Remedies::plan(self, reports).commands
    }

    /// Whether `clone` has a gap for which the leader would flatten it, unless an operator declines the flattening.
    pub(crate) fn has_lasting_gap(&self, clone: &Volume) -> bool {
        Forecaster::new(self).lasting_fault(clone).is_some()
    }

    pub(crate) fn close_gap(&mut self, command: GapCommand) -> Result<Reply, Refusal> {
        let (GapCommand::Flatten(id) | GapCommand::StopFlattening(id) | GapCommand::LeaveStore(id)) = command;
        let volume = self.volume(id)?;
        let mut forecaster = Forecaster::new(self);
        let needs_flattening = may_be_flattened(volume) && forecaster.lasting_fault(volume).is_some();
        let is_due = match command {
            GapCommand::Flatten(_) => {
                needs_flattening && volume.services.base.is_some_and(|base| !base.is_flattening)
            }
            GapCommand::StopFlattening(_) => !needs_flattening && volume.services.flattening.closes_gap,
            GapCommand::LeaveStore(_) => forecaster.weaker_store(volume).is_some(),
        };
        if !is_due {
            return Ok(Reply::Unchanged);
        }
        let services = &mut self.volume_mut(id)?.services;
        match (command, &mut services.base) {
            (GapCommand::LeaveStore(_), _) => services.sharing.store = None,
            (GapCommand::Flatten(_) | GapCommand::StopFlattening(_), Some(base)) => {
                base.is_flattening = needs_flattening;
                services.flattening.closes_gap = needs_flattening;
            }
            (GapCommand::Flatten(_) | GapCommand::StopFlattening(_), None) => {}
        }
        Ok(self.reply_to_change(true))
    }
}
