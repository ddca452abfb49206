//! `weft bench services`: the volume of the `engine` stage with snapshots, encryption and compression, each beside one without.

use std::rc::Rc;
use std::time::{Duration, Instant};

use tokio::runtime::LocalRuntime;
use weft_block::memory::MemoryDrive;
use weft_encryption::{VolumeCipher, VolumeKey};
use weft_proto::compression::Compression;
use weft_proto::id::{SnapshotId, VolumeId};
use weft_proto::units::BLOCK_BYTES;
use weft_volume::engine::Engine;
use weft_volume::settings::Settings;

use super::engine::{DEVICE_BYTES, GEOMETRY, RANDOM_READ, RANDOM_WRITE, VOLUME_BYTES};
use crate::Node;
use crate::fixture::world::World;
use crate::load::device::{Clock, Load, Pattern};
use crate::measure::pairs::{Window, measure};
use crate::report::{Goal, Heading, Row};
use crate::runner::{Output, Plan};

const SNAPSHOTS: u64 = 100;

/// Blocks written between two snapshots: a hundredth of the volume, so that reads end in all layers.
const CHANGED_BLOCKS: u64 = VOLUME_BYTES / BLOCK_BYTES as u64 / 100;

/// What a volume uses.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Feature {
    None,
    Snapshots,
    Encryption,
    Lz4,
}

/// A volume in which every block is mapped. Each has its own runtime, so that its background work counts for it alone.
struct Subject {
    world: Rc<World>,
    engine: Engine,
    load: Load,
    runtime: LocalRuntime,
}

impl Subject {
    fn new(node: &Node, feature: Feature) -> anyhow::Result<Self> {
        let is_encrypted = feature == Feature::Encryption;
        let runtime = LocalRuntime::new()?;
        let devices = (0..GEOMETRY.n()).map(|_| MemoryDrive::preallocated(DEVICE_BYTES));
        let world = World::new((node.env)(), GEOMETRY, devices.collect());
        let engine = runtime.block_on(async {
            let opening = world.opening(Settings::default(), VOLUME_BYTES);
            if is_encrypted {
                opening.encrypt();
            }
            opening.open().await
        })?;
        if is_encrypted {
            engine.unlock(Rc::new(VolumeCipher::new(VolumeId(1), &VolumeKey::generate())));
        }
        if feature == Feature::Lz4 {
            engine.set_compression(Compression::Lz4);
        }
        let load = Load::new(Rc::new(engine.clone()), Clock::Cpu);
        runtime.block_on(load.fill())?;
        Ok(Self {
            world,
            engine,
            load,
            runtime,
        })
    }

    /// Runs `pattern` for `length`. A volume with snapshots fills the pool with garbage unless it is told that space is low.
    fn window(&self, pattern: Pattern, length: Duration) -> anyhow::Result<Window> {
        let start = Instant::now();
        self.runtime.block_on(self.load.run_while(pattern, |done| {
            self.world.update_low_space(&self.engine);
            start.elapsed() < length || done == 0
        }))
    }

    /// Returns the longest time that one of them took, in milliseconds.
    async fn take_snapshots(&self) -> anyhow::Result<f64> {
        let mut longest: f64 = 0.0;
        for snapshot in (1..=SNAPSHOTS).map(SnapshotId) {
            let started = Instant::now();
            self.engine.cut_snapshot(snapshot)?;
            self.engine.complete_snapshot(snapshot).await?;
            longest = longest.max(started.elapsed().as_secs_f64() * 1e3);
            self.load
                .run_while(RANDOM_WRITE, |done| done < CHANGED_BLOCKS)
                .await?;
        }
        Ok(longest)
    }
}

/// Measures snapshots, encryption and compression.
pub(crate) fn run(node: &Node, plan: &Plan, output: &mut Output) -> anyhow::Result<()> {
    plan.cores.pin_to_subject()?;
    for (title, feature, goal) in [
        ("100 snapshots", Feature::Snapshots, 0.85),
        ("encrypted", Feature::Encryption, 0.8),
        ("LZ4 on random data", Feature::Lz4, 0.9),
    ] {
        let (plain, subject) = (Subject::new(node, Feature::None)?, Subject::new(node, feature)?);
        if feature == Feature::Snapshots {
            let longest = subject.runtime.block_on(subject.take_snapshots())?;
            output.note(format!(
                "the slowest of {SNAPSHOTS} snapshots took {longest:.1} ms in the engine"
            ));
            let as_many = plain
                .load
                .run_while(RANDOM_WRITE, |done| done < SNAPSHOTS * CHANGED_BLOCKS);
            plain.runtime.block_on(as_many)?;
        }
        // Reads first: the writes soon cover the whole volume in the top layer.
        for (name, pattern) in [("read", RANDOM_READ), ("write", RANDOM_WRITE)] {
            let window = |one: &Subject| one.window(pattern, plan.window);
            let paired = measure(plan.pairs, || window(&plain), || window(&subject))?;
            let heading = Heading {
                stage: "services",
                workload: format!("{title}, 4 KiB random {name}, depth 128"),
                unit: pattern.unit(),
                baseline_description: "the same volume without",
                goal: Some(Goal::RatioAtLeast(goal)),
                processes: 1,
                drive_kind: "memory",
            };
            output.row(Row::new(heading, &paired));
        }
        plain.engine.abort();
        subject.engine.abort();
    }
    super::stored_bytes::run(node, output)
}
