//! The engine on simulated drives: cases that the model and crash tests in `storage/volume/tests` do not cover closely.

mod aged;
mod compression;
mod dedup;
mod degraded;
mod gather;
mod group_commit;
mod lifecycle;
mod lookahead;
mod lost_stripes;
mod pacing;
mod read_cache;
mod rebuild;
mod relocation;
mod scrub;
mod slow;
mod space;
mod tiers;
mod trims;
mod versions;
mod whole_merge;

use std::collections::BTreeMap;
use std::rc::Rc;

use weft_block::{BlockDevice, BlockError, Durability};
use weft_buffer::Bytes;
use weft_proto::band::Geometry;
use weft_proto::id::{ClusterId, DriveId, IncarnationId, VolumeId};
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange, MIB};

use super::{Engine, Opening};
use crate::error::VolumeError;
use crate::format::header::HeaderKey;
use crate::settings::{Settings, VolumeIdentity};
use crate::testing::World;
use crate::testing::cluster::{Takeover, add_drives, take_over};
use crate::testing::drive::{DriveSpec, Health};
use crate::testing::metadata::MetadataSpec;
use crate::testing::rng::Rng;
use crate::testing::world::{InFlight, Running};

const VOLUME: VolumeId = VolumeId(7);

/// A world with one volume, its present owner, and what every block should read as.
struct Fixture {
    world: Rc<World>,
    settings: Settings,
    owner: Takeover,
    engine: Engine,
    model: BTreeMap<u64, u64>,
    rng: Rng,
}

fn identity() -> VolumeIdentity {
    VolumeIdentity {
        cluster: ClusterId([9; 16]),
        key: HeaderKey([3; 32]),
        name: "database".into(),
    }
}

fn small() -> Settings {
    Settings {
        log_budget_bytes: 4 * MIB,
        ..Settings::default()
    }
}

/// A fill with bits from this one on stands for a block of so many random words, followed by zeroes.
const RANDOM_WORDS_SHIFT: u32 = 54;

/// A block whose bytes follow from a number; 0 is the zero block.
fn block(fill: u64) -> Bytes {
    let mut bytes = vec![0; BLOCK_BYTES];
    if fill >> RANDOM_WORDS_SHIFT != 0 {
        let mut rng = Rng::new(fill);
        for word in bytes
            .chunks_exact_mut(8)
            .take((fill >> RANDOM_WORDS_SHIFT) as usize)
        {
            word.copy_from_slice(&rng.next_u64().to_le_bytes());
        }
    } else if fill != 0 {
        for (index, word) in bytes.chunks_exact_mut(8).enumerate() {
            word.copy_from_slice(&(fill.wrapping_mul(0x9E37_79B9_7F4A_7C15) ^ index as u64).to_le_bytes());
        }
    }
    Bytes::from(bytes)
}

impl Fixture {
    fn new(drives: u32, size_mib: u32, geometry: Geometry, volume_bytes: u64) -> Self {
        Self::with(drives, size_mib, geometry, volume_bytes, small())
    }

    fn with(drives: u32, size_mib: u32, geometry: Geometry, volume_bytes: u64, settings: Settings) -> Self {
        let world = World::new(1);
        add_drives(&world, drives, &DriveSpec::new(size_mib, 0));
        world.create_volume(VOLUME, volume_bytes, geometry);
        Self::in_world(world, settings)
    }

    /// Opens the volume of `world` for the first time.
    fn in_world(world: Rc<World>, mut settings: Settings) -> Self {
        // What happens to drives shall happen to the map on them too.
        settings.map.caches_written = false;
        let owner = take_over(&world, VOLUME).expect("not stopped");
        let engine = open(&world, &owner, &settings).expect("opens");
        Self {
            world,
            settings,
            owner,
            engine,
            model: BTreeMap::new(),
            rng: Rng::new(5),
        }
    }

    fn run<T: 'static>(&self, future: impl Future<Output = T> + 'static) -> T {
        self.world
            .block_on(self.owner.incarnation, future)
            .expect("not stopped")
    }

    fn write(&mut self, lba: u64, fills: &[u64]) -> Result<(), BlockError> {
        let data: Vec<_> = fills.iter().map(|fill| block(*fill)).collect();
        let result = self.run(self.engine.write(Lba(lba), &data, Durability::Cached));
        if result.is_ok() {
            for (lba, fill) in (lba..).zip(fills) {
                self.model.insert(lba, *fill);
            }
        }
        result
    }

    /// Starts a write of one block and does not wait for it.
    fn start_write(&self, lba: u64, fill: u64) -> Running<Result<(), BlockError>> {
        let write = self.engine.write(Lba(lba), &[block(fill)], Durability::Cached);
        self.world.start(self.owner.incarnation, write)
    }

    /// Many writes at once, of one block each.
    fn write_all(&mut self, writes: &[(u64, u64)]) {
        let futures: Vec<_> = writes
            .iter()
            .map(|(lba, fill)| self.engine.write(Lba(*lba), &[block(*fill)], Durability::Cached))
            .collect();
        for result in self.run(futures_util::future::join_all(futures)) {
            result.expect("written");
        }
        self.model.extend(writes.iter().copied());
    }

    fn read(&self, lba: u64, count: u64) -> Result<Bytes, BlockError> {
        self.run(self.engine.read(LbaRange {
            start: Lba(lba),
            count,
        }))
    }

    fn check(&self, lba: u64, count: u64) {
        let bytes = self.read(lba, count).expect("read");
        for (index, found) in bytes.chunks_exact(BLOCK_BYTES).enumerate() {
            let fill = self.model.get(&(lba + index as u64)).copied().unwrap_or(0);
            assert!(
                block(fill) == found,
                "block {} is not version {fill}",
                lba + index as u64
            );
        }
    }

    fn check_all(&self) {
        let end = self.model.keys().last().map_or(1, |last| last + 1);
        for lba in (0..end).step_by(64) {
            self.check(lba, 64.min(end - lba));
        }
    }

    fn checkpoint(&self) {
        let engine = self.engine.clone();
        self.run(async move { engine.checkpoint().await })
            .expect("checkpoint");
    }

    /// The owner dies; another one takes over.
    fn fail_over(&mut self) {
        self.try_fail_over().expect("recovers");
    }

    fn try_fail_over(&mut self) -> Result<(), VolumeError> {
        self.world.crash(self.owner.incarnation, InFlight::Mixed);
        self.owner = take_over(&self.world, VOLUME).expect("not stopped");
        self.engine = open(&self.world, &self.owner, &self.settings)?;
        Ok(())
    }

    /// A planned move.
    fn move_over(&mut self) {
        let engine = self.engine.clone();
        let quiesced = self.run(async move { engine.quiesce().await }).expect("quiesced");
        self.world
            .hand_over(VOLUME, self.engine.epoch(), quiesced.last, &quiesced.in_doubt)
            .expect("handed over");
        self.owner = take_over(&self.world, VOLUME).expect("not stopped");
        assert_eq!(self.owner.grant.recover, None);
        self.engine = open(&self.world, &self.owner, &self.settings).expect("opens");
    }

    /// The pool keeps so many MiB from hosts.
    fn set_reserve(&self, reserve_mib: u32) {
        self.world.configure_metadata(MetadataSpec {
            reserve_mib,
            ..Default::default()
        });
    }

    fn set_health(&self, drive: u32, health: Health) {
        self.world.drive(DriveId(drive)).set_health(health);
    }
}

fn open(world: &Rc<World>, owner: &Takeover, settings: &Settings) -> Result<Engine, VolumeError> {
    open_as(world, owner, settings, identity())
}

fn open_as(
    world: &Rc<World>,
    owner: &Takeover,
    settings: &Settings,
    identity: VolumeIdentity,
) -> Result<Engine, VolumeError> {
    let incarnation: IncarnationId = owner.incarnation;
    let opening = Engine::open(
        owner.seams.clone(),
        settings.clone(),
        identity,
        owner.grant.clone(),
    );
    world.block_on(incarnation, opening).expect("not stopped")
}
