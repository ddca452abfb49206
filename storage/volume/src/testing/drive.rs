//! A drive of the simulated world, with a model of its medium, its faults and its fences.
//!
//! The model has these parts, and the seed decides every random choice:
//! - a latency for every command, so that commands complete in any order;
//! - a volatile write cache: a power loss may drop writes that were not durable, block by block, or tear a block;
//! - commands in flight when their sender dies ([`InFlight`]): they are lost, land, land in part, or land later, until the
//!   sender is fenced;
//! - a fence ([`SimDrive::fence`], Preempt and Abort) that completes only when no command of the fenced incarnation is left
//!   in execution, after which that incarnation's writes get [`BlockError::ReservationConflict`];
//! - faults: a drive that is dead (and may come back with its data), stalled, slow, full, read-only or cut off from one
//!   incarnation; bit flips, lost blocks, read errors, and writes that succeed but never land, or land elsewhere.
//!
//! Blocks are 4096 bytes. The write of one block is atomic, as NVMe's AWUPF of 0 promises, unless [`DriveSpec::tear_bytes`]
//! is 512.

mod damage;
mod fencing;
mod handle;
mod medium;
mod model;
mod zones;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};
use std::time::Duration;

use weft_block::{BlockError, Device, DeviceInfo, Durability, Io};
use weft_buffer::Bytes;
use weft_proto::band::ChunkSize;
use weft_proto::id::{DriveId, IncarnationId};
use weft_proto::media::Media;
use weft_proto::units::{BLOCK_BYTES, LbaRange};

use self::handle::Handle;
pub use self::handle::SimDrives;
use self::medium::{Medium, tear, zero_block};
use self::model::Model;
pub use self::model::{Speed, Wear};
pub use self::zones::ZoneCounts;
use self::zones::{Effect, Pointers};
use super::lossy::{Giver, lossy_channel};
use super::rng::Rng;
use super::world::{InFlight, Landed, World};
use crate::seams::Timestamp;

/// The properties of a simulated drive.
#[derive(Clone, Debug)]
pub struct DriveSpec {
    /// Size in MiB.
    pub size_mib: u32,
    /// The drive's failure domain. The columns of a band get distinct domains.
    pub domain: u32,
    /// Whether a power loss can drop completed writes that are not durable.
    pub volatile_write_cache: bool,
    /// The unit that is written atomically when power fails: 4096 or 512 bytes.
    pub tear_bytes: usize,
    /// Shortest and longest time a command takes, in microseconds.
    pub latency_us: (u64, u64),
    /// Longest transfer, in bytes.
    pub transfer_bytes_max: u32,
    /// The drive's class and indirection unit. Drives of the class `scm` form the fast pool.
    pub media: Media,
    /// A model of the drive's speed. If set, it replaces `latency_us`.
    pub speed: Option<Speed>,
    /// The size of the drive's chunks, if the drive is zoned.
    pub zoned_size: Option<ChunkSize>,
}

impl DriveSpec {
    /// Returns the properties of a drive of `size_mib` in failure domain `domain`, without a volatile cache.
    #[must_use]
    pub fn new(size_mib: u32, domain: u32) -> Self {
        Self {
            size_mib,
            domain,
            volatile_write_cache: false,
            tear_bytes: BLOCK_BYTES,
            latency_us: (20, 200),
            transfer_bytes_max: 1 << 20,
            media: Media::default(),
            speed: None,
            zoned_size: None,
        }
    }
}

/// How a drive responds to commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    /// The drive works normally.
    Serving,
    /// The drive accepts commands, but completes none until it serves again.
    Stalled,
    /// The drive is absent. It keeps its data.
    Dead,
}

/// A simulated drive. Engines reach it through [`SimDrive::handle`] or [`SimDrives`].
pub struct SimDrive {
    world: Weak<World>,
    id: DriveId,
    spec: DriveSpec,
    state: RefCell<State>,
}

struct State {
    rng: Rng,
    health: Health,
    medium: Medium,
    model: Model,
    in_flight: BTreeMap<u64, Command>,
    command_next: u64,
    fenced: BTreeMap<IncarnationId, Timestamp>,
    /// Fences that wait for the commands in execution.
    fencing: Vec<(IncarnationId, Giver<()>)>,
    cut: BTreeSet<IncarnationId>,
    /// Multiplies latencies, for a slow drive.
    slowness: u64,
    /// A further factor for the latencies of writes.
    write_slowness: u32,
    /// The further time that a read takes to report a medium error.
    error_latency: Duration,
    /// The writes that are due before the first time land at the second time instead.
    postponed: (Timestamp, Timestamp),
    postponed_writes: u64,
    /// Bytes written over the drive's life, to measure write amplification.
    bytes_written: u64,
    reads: u64,
    /// Most commands in flight at once.
    in_flight_peak: usize,
    /// The error with which writes are refused, if any.
    refuses_writes: Option<BlockError>,
    /// How many of the next writes go wrong, and how.
    astray: Option<(Astray, u32)>,
}

/// The contents of a drive at one moment.
pub struct Image(Medium);

/// How a write goes wrong although the drive reports success.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Astray {
    /// The write never reaches the medium.
    Lost,
    /// The write lands this many blocks further on, and overwrites the data there.
    Misdirected(u64),
}

struct Command {
    sender: IncarnationId,
    kind: Kind,
    reply: Option<Reply>,
    /// Whether the command became due while the drive was stalled.
    overdue: bool,
}

enum Kind {
    Read(LbaRange),
    /// A block that is `None` is zeroes.
    Write {
        start: u64,
        blocks: Vec<Option<Bytes>>,
        durable: bool,
    },
    Flush,
}

enum Reply {
    Bytes(Giver<Result<Bytes, BlockError>>),
    Done(Giver<Result<(), BlockError>>),
}

impl Reply {
    fn refuse(self, error: BlockError) {
        match self {
            Self::Bytes(giver) => giver.give(Err(error)),
            Self::Done(giver) => giver.give(Err(error)),
        }
    }
}

impl SimDrive {
    pub(super) fn new(world: Weak<World>, id: DriveId, spec: DriveSpec, rng: Rng) -> Rc<Self> {
        let mut medium = Medium::default();
        medium.zones = spec.zoned_size.map(Pointers::new);
        Rc::new(Self {
            world,
            id,
            spec,
            state: RefCell::new(State {
                rng,
                health: Health::Serving,
                medium,
                model: Model::default(),
                in_flight: BTreeMap::new(),
                command_next: 1,
                fenced: BTreeMap::new(),
                fencing: Vec::new(),
                cut: BTreeSet::new(),
                slowness: 1,
                write_slowness: 1,
                error_latency: Duration::ZERO,
                postponed: (Timestamp(0), Timestamp(0)),
                postponed_writes: 0,
                bytes_written: 0,
                in_flight_peak: 0,
                reads: 0,
                refuses_writes: None,
                astray: None,
            }),
        })
    }

    /// Returns the drive's ID.
    #[must_use]
    pub fn id(&self) -> DriveId {
        self.id
    }

    /// Returns the properties with which the drive was created.
    #[must_use]
    pub fn spec(&self) -> &DriveSpec {
        &self.spec
    }

    /// Returns the device through which `incarnation` reaches the drive.
    #[must_use]
    pub fn handle(self: &Rc<Self>, incarnation: IncarnationId) -> Device {
        Rc::new(Handle {
            drive: Rc::clone(self),
            incarnation,
        })
    }

    /// Returns how the drive responds now.
    #[must_use]
    pub fn health(&self) -> Health {
        self.state.borrow().health
    }

    /// Returns the bytes written since the drive was created.
    #[must_use]
    pub fn bytes_written(&self) -> u64 {
        self.state.borrow().bytes_written
    }

    /// Returns what was written to the medium since the drive was created.
    #[must_use]
    pub fn wear(&self) -> Wear {
        self.state.borrow().model.wear
    }

    /// Returns the counters of the drive's zones, or `None` unless the drive is zoned.
    #[must_use]
    pub fn zone_counts(&self) -> Option<ZoneCounts> {
        self.state
            .borrow()
            .medium
            .zones
            .as_ref()
            .map(|zones| zones.counts)
    }

    /// Returns the number of reads since the drive was created.
    #[must_use]
    pub fn reads(&self) -> u64 {
        self.state.borrow().reads
    }

    /// Returns the most commands that were in flight at once since the last call.
    pub fn take_in_flight_peak(&self) -> usize {
        let mut state = self.state.borrow_mut();
        let now = state.in_flight.len();
        std::mem::replace(&mut state.in_flight_peak, now)
    }

    // Faults.

    /// Changes how the drive responds. Commands in flight when it dies fail with [`BlockError::Unknown`], and may have
    /// landed. Commands that waited for a stalled drive continue when it serves again.
    pub fn set_health(&self, health: Health) {
        self.state.borrow_mut().health = health;
        match health {
            Health::Serving => self.resume_overdue(),
            Health::Stalled => {}
            Health::Dead => {
                let ids: Vec<u64> = self.state.borrow().in_flight.keys().copied().collect();
                for id in ids {
                    let landed = self.state.borrow_mut().rng.chance(1, 2);
                    self.abort(id, landed);
                }
            }
        }
    }

    /// Cuts or restores the connection between `incarnation` and this drive. At a cut, the commands in flight fail with
    /// [`BlockError::Unknown`], but the drive still executes them.
    pub fn set_cut(&self, incarnation: IncarnationId, cut: bool) {
        let replies: Vec<Reply> = {
            let mut state = self.state.borrow_mut();
            if cut {
                state.cut.insert(incarnation);
                let commands = state.in_flight.values_mut();
                commands
                    .filter(|command| command.sender == incarnation)
                    .filter_map(|command| command.reply.take())
                    .collect()
            } else {
                state.cut.remove(&incarnation);
                Vec::new()
            }
        };
        for reply in replies {
            reply.refuse(BlockError::Unknown);
        }
    }

    /// Simulates a crash of the drive's server: every command in flight ends with an unknown outcome, and lands, lands in
    /// part or is lost. If `power` is lost too, writes in the volatile cache may be lost as well.
    pub fn restart(&self, power: bool) {
        if power {
            self.lose_power();
        } else {
            self.abort_all();
        }
    }

    fn abort_all(&self) {
        let ids: Vec<u64> = self.state.borrow().in_flight.keys().copied().collect();
        for id in ids {
            let landed = self.state.borrow_mut().rng.chance(2, 3);
            self.abort(id, landed);
        }
    }

    /// Makes writes fail, as on a thin drive whose pool is full, or on worn-out flash. With `None`, writes succeed again.
    pub fn refuse_writes(&self, with: Option<BlockError>) {
        self.state.borrow_mut().refuses_writes = with;
    }

    /// Makes the next `count` writes go wrong although they report success.
    pub fn set_astray(&self, how: Astray, count: u32) {
        self.state.borrow_mut().astray = (count > 0).then_some((how, count));
    }

    /// Multiplies every latency from now on.
    pub fn set_slowness(&self, factor: u64) {
        self.state.borrow_mut().slowness = factor.max(1);
    }

    /// Multiplies the latency of writes only, as a full write cache does.
    pub fn set_write_slowness(&self, factor: u32) {
        self.state.borrow_mut().write_slowness = factor.max(1);
    }

    /// Whether any byte of `block` was ever written and not lost.
    #[must_use]
    pub fn holds(&self, block: u64) -> bool {
        self.state.borrow().medium.holds(block)
    }

    /// Returns the data that a read of `block` would return.
    #[must_use]
    pub fn peek(&self, block: u64) -> Bytes {
        self.state.borrow().medium.current(block)
    }

    /// Simulates a power loss and a restart. Any subset of the blocks that only the cache held is lost. Commands in flight
    /// land, land in part or are lost, and their outcome is unknown to the sender.
    pub fn lose_power(&self) {
        let ids: Vec<u64> = self.state.borrow().in_flight.keys().copied().collect();
        for id in ids {
            let landed = self.state.borrow_mut().rng.chance(1, 2);
            self.abort(id, landed);
        }
        let mut guard = self.state.borrow_mut();
        let state = &mut *guard;
        state.medium.lose_power(&mut state.rng, self.spec.tear_bytes);
    }

    /// Whether all data that was written to these blocks would survive a power loss now.
    #[must_use]
    pub fn is_durable(&self, start: u64, count: u64) -> bool {
        self.state.borrow().medium.is_durable(start, count)
    }

    /// Whether a write or deallocate of any sender to these blocks is in flight.
    #[must_use]
    pub fn has_writes_in_flight(&self, start: u64, count: u64) -> bool {
        self.state
            .borrow()
            .in_flight
            .values()
            .any(|command| match &command.kind {
                Kind::Write {
                    start: first, blocks, ..
                } => {
                    let is_finish = self.spec.zoned_size.is_some() && matches!(blocks[..], [None]);
                    !is_finish && *first < start + count && start < *first + blocks.len() as u64
                }
                Kind::Read(_) | Kind::Flush => false,
            })
    }

    /// Ends or delays the commands of a sender that has crashed, as `in_flight` says.
    pub(super) fn crash(self: &Rc<Self>, sender: IncarnationId, in_flight: InFlight) {
        let ids: Vec<u64> = {
            let mut state = self.state.borrow_mut();
            for command in state
                .in_flight
                .values_mut()
                .filter(|command| command.sender == sender)
            {
                command.reply = None;
            }
            let commands = state.in_flight.iter();
            commands
                .filter(|(_, command)| command.sender == sender)
                .map(|(id, _)| *id)
                .collect()
        };
        for id in ids {
            match in_flight {
                InFlight::Lost => {
                    self.state.borrow_mut().in_flight.remove(&id);
                }
                InFlight::Landed => self.settle(id),
                InFlight::Mixed => {
                    let choice = self.state.borrow_mut().rng.below(4);
                    match choice {
                        0 => {
                            self.state.borrow_mut().in_flight.remove(&id);
                        }
                        1 => self.settle(id),
                        2 => self.abort(id, true),
                        // Up to 50 ms, which is past the first steps of most takeovers, unless the fence comes first.
                        _ => {
                            let delay = self.state.borrow_mut().rng.between(1, 50_000);
                            self.settle_later(id, Duration::from_micros(delay));
                        }
                    }
                }
            }
        }
        self.complete_fences();
    }

    // Commands.

    fn latency(&self, state: &mut State, kind: &Kind) -> Duration {
        let (range, media_bytes) = match kind {
            Kind::Read(range) => ((range.start.0, range.count), None),
            Kind::Write { start, blocks, .. } => {
                let count = blocks.len() as u64;
                (
                    (*start, count),
                    Some(state.model.count_write(self.spec.media.unit, *start, count)),
                )
            }
            Kind::Flush => ((0, 0), None),
        };
        if let Some((speed, world)) = self.spec.speed.zip(self.world.upgrade()) {
            return state.model.queue(&speed, world.now(), range, media_bytes) * state.slowness as u32;
        }
        let (low, high) = self.spec.latency_us;
        // One command in 64 takes ten times as long. This tail makes commands overtake each other.
        let tail = if state.rng.chance(1, 64) { 10 } else { 1 };
        Duration::from_micros(state.rng.between(low, high) * tail * state.slowness)
    }

    fn submit(self: &Rc<Self>, sender: IncarnationId, kind: Kind, reply: Reply) {
        let (id, latency) = {
            let mut state = self.state.borrow_mut();
            let mut latency = self.latency(&mut state, &kind);
            if matches!(kind, Kind::Write { .. }) {
                latency *= state.write_slowness;
            }
            if matches!(kind, Kind::Read(range) if state.medium.has_read_error(range)) {
                latency += state.error_latency;
            }
            let refusal = if state.health == Health::Dead {
                Some(BlockError::Gone)
            } else if state.cut.contains(&sender) {
                Some(BlockError::Unknown)
            } else if matches!(kind, Kind::Write { .. }) && state.fenced.contains_key(&sender) {
                Some(BlockError::ReservationConflict)
            } else if matches!(kind, Kind::Write { .. }) {
                state.refuses_writes.clone()
            } else {
                None
            };
            if let Some(error) = refusal {
                drop(state);
                if let Some(world) = self.world.upgrade() {
                    world.at(world.now().after(latency), None, |_| reply.refuse(error));
                }
                return;
            }
            let id = state.command_next;
            state.command_next += 1;
            let command = Command {
                sender,
                kind,
                reply: Some(reply),
                overdue: false,
            };
            state.in_flight.insert(id, command);
            let now = state.in_flight.len();
            state.in_flight_peak = state.in_flight_peak.max(now);
            (id, latency)
        };
        self.settle_later(id, latency);
    }

    fn settle_later(self: &Rc<Self>, id: u64, latency: Duration) {
        let Some(world) = self.world.upgrade() else {
            return;
        };
        let drive = Rc::downgrade(self);
        world.at(world.now().after(latency), None, move |_| {
            if let Some(drive) = drive.upgrade() {
                drive.due(id);
            }
        });
    }

    /// Makes the writes that become due before `due_before` land at `until`. Later writes overtake them.
    pub fn postpone_writes(&self, due_before: Timestamp, until: Timestamp) {
        self.state.borrow_mut().postponed = (due_before, until);
    }

    /// Returns how many writes [`Self::postpone_writes`] has delayed so far.
    #[must_use]
    pub fn postponed_writes(&self) -> u64 {
        self.state.borrow().postponed_writes
    }

    /// Whether a write has been submitted, and has not completed.
    #[must_use]
    pub fn has_write_in_flight(&self) -> bool {
        let state = self.state.borrow();
        state
            .in_flight
            .values()
            .any(|command| matches!(command.kind, Kind::Write { .. }))
    }

    /// Returns the delay of a command that is due now, if the command is a postponed write.
    fn postpone(&self, id: u64) -> Option<Duration> {
        let now = self.world.upgrade()?.now();
        let mut state = self.state.borrow_mut();
        let (due_before, until) = state.postponed;
        let is_postponed = now < due_before && matches!(state.in_flight.get(&id)?.kind, Kind::Write { .. });
        state.postponed_writes += u64::from(is_postponed);
        is_postponed.then(|| until.since(now))
    }

    fn due(self: &Rc<Self>, id: u64) {
        {
            let mut state = self.state.borrow_mut();
            if state.health == Health::Stalled {
                if let Some(command) = state.in_flight.get_mut(&id) {
                    command.overdue = true;
                }
                return;
            }
        }
        if let Some(delay) = self.postpone(id) {
            return self.settle_later(id, delay);
        }
        if self.state.borrow().awaits_earlier_write(id) {
            return self.settle_later(id, Duration::from_micros(self.spec.latency_us.1));
        }
        self.settle(id);
        self.complete_fences();
    }

    fn resume_overdue(&self) {
        let ids: Vec<u64> = {
            let state = self.state.borrow();
            let commands = state.in_flight.iter();
            commands
                .filter(|(_, command)| command.overdue)
                .map(|(id, _)| *id)
                .collect()
        };
        for id in ids {
            self.settle(id);
        }
        self.complete_fences();
    }

    /// Executes a command, and completes it.
    fn settle(&self, id: u64) {
        let Some(command) = self.state.borrow_mut().in_flight.remove(&id) else {
            return;
        };
        match command.kind {
            Kind::Read(range) => {
                let read = {
                    let mut state = self.state.borrow_mut();
                    state.reads += 1;
                    state.medium.read(range)
                };
                if let Some(Reply::Bytes(giver)) = command.reply {
                    giver.give(read);
                }
            }
            Kind::Write {
                start,
                blocks,
                durable,
            } => {
                let count = blocks.len();
                let effect = self.state.borrow_mut().execute_in_zone(start, &blocks);
                if effect != Effect::Lands {
                    if let Some(Reply::Done(giver)) = command.reply {
                        giver.give(if effect == Effect::Refused {
                            Err(BlockError::CapacityExceeded)
                        } else {
                            Ok(())
                        });
                    }
                    return;
                }
                self.tell_landing(command.sender, start, &blocks, true);
                let durable = durable || !self.spec.volatile_write_cache;
                let blocks_end = self.info().blocks;
                let mut state = self.state.borrow_mut();
                match state.next_astray() {
                    None => state.land(id, start, &blocks, durable),
                    Some(Astray::Lost) => {}
                    Some(Astray::Misdirected(by)) => {
                        let start = (start + by).min(blocks_end - count as u64);
                        state.land(id, start, &blocks, durable);
                    }
                }
                drop(state);
                self.count(|| {
                    format!(
                        "{} of {} writes {count} blocks at {start}",
                        command.sender, self.id
                    )
                });
                if let Some(Reply::Done(giver)) = command.reply {
                    giver.give(Ok(()));
                }
            }
            Kind::Flush => {
                self.state.borrow_mut().medium.flush_before(id);
                self.count(|| format!("{} flushes {}", command.sender, self.id));
                if let Some(Reply::Done(giver)) = command.reply {
                    giver.give(Ok(()));
                }
            }
        }
    }

    /// Ends a command with an unknown outcome. With `landed`, a random part of a write takes effect.
    fn abort(&self, id: u64, landed: bool) {
        let Some(command) = self.state.borrow_mut().in_flight.remove(&id) else {
            return;
        };
        if let (Kind::Write { start, blocks, .. }, true) = (&command.kind, landed)
            && self.state.borrow_mut().execute_in_zone(*start, blocks) == Effect::Lands
        {
            self.tell_landing(command.sender, *start, blocks, false);
            let mut guard = self.state.borrow_mut();
            let state = &mut *guard;
            for (block, bytes) in (*start..).zip(blocks) {
                if state.rng.chance(1, 2) {
                    continue;
                }
                let new = bytes.clone().unwrap_or_else(zero_block);
                let bytes = if self.spec.tear_bytes < BLOCK_BYTES && state.rng.chance(1, 2) {
                    let old = state.medium.current(block);
                    tear(&mut state.rng, &old, &new, self.spec.tear_bytes)
                } else {
                    new
                };
                state.land(id, block, &[Some(bytes)], true);
            }
        }
        if let Some(reply) = command.reply {
            reply.refuse(BlockError::Unknown);
        }
    }

    fn tell_landing(&self, sender: IncarnationId, start: u64, blocks: &[Option<Bytes>], whole: bool) {
        if let Some(world) = self.world.upgrade() {
            world.landed(&Landed {
                sender,
                drive: self.id,
                start,
                blocks,
                whole,
            });
        }
    }

    fn count(&self, what: impl FnOnce() -> String) {
        if let Some(world) = self.world.upgrade() {
            world.effect(what);
        }
    }

    fn info(&self) -> DeviceInfo {
        DeviceInfo {
            block_bytes: BLOCK_BYTES as u32,
            blocks: u64::from(self.spec.size_mib) * 256,
            transfer_bytes_max: self.spec.transfer_bytes_max,
            volatile_write_cache: self.spec.volatile_write_cache,
            deallocated_reads_zero: true,
        }
    }

    fn write(
        self: &Rc<Self>,
        sender: IncarnationId,
        start: u64,
        blocks: Vec<Option<Bytes>>,
        durability: Durability,
    ) -> Io<()> {
        if let Some(world) = self.world.upgrade() {
            super::monitor::write_sent(&world, sender, self, start, &blocks);
        }
        let (giver, done) = lossy_channel();
        let kind = Kind::Write {
            start,
            blocks,
            durable: durability == Durability::Durable,
        };
        self.submit(sender, kind, Reply::Done(giver));
        Io::running(done)
    }
}

impl State {
    fn land(&mut self, id: u64, start: u64, blocks: &[Option<Bytes>], durable: bool) {
        self.bytes_written += (blocks.len() * BLOCK_BYTES) as u64;
        self.medium.land(id, start, blocks, durable);
    }

    fn execute_in_zone(&mut self, start: u64, blocks: &[Option<Bytes>]) -> Effect {
        self.medium
            .zones
            .as_mut()
            .map_or(Effect::Lands, |zones| zones.execute(start, blocks))
    }

    /// Whether command `id` writes to a zoned chunk for which writes to lower rows are in flight.
    fn awaits_earlier_write(&self, id: u64) -> bool {
        let start_of = |command: &Command| match &command.kind {
            Kind::Write { start, blocks, .. } if blocks.iter().any(Option::is_some) => Some(*start),
            _ => None,
        };
        let Some((zones, start)) = self
            .medium
            .zones
            .as_ref()
            .zip(self.in_flight.get(&id).and_then(start_of))
        else {
            return false;
        };
        let chunk = zones.chunk_of(start);
        let mut others = self.in_flight.values().filter_map(start_of);
        chunk.is_some() && others.any(|other| other < start && zones.chunk_of(other) == chunk)
    }

    fn next_astray(&mut self) -> Option<Astray> {
        let (how, left) = self.astray?;
        self.astray = (left > 1).then_some((how, left - 1));
        Some(how)
    }
}
