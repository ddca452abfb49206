//! Background work of one engine on model drives, in simulated time. There the work takes no processor from the hosts.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures_util::future::try_join_all;
use weft_proto::id::SnapshotId;
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange, MIB};
use weft_volume::engine::Engine;
use weft_volume::scheduler::Class;

use super::super::figures::{SHALLOW_READS, SHALLOW_WRITES};
use super::Readings;
use super::agents::QUIET;
use super::beside::{self, Pace, Subject, Work};
use crate::fixture::models::{Access, GEOMETRY, HDD, Layout, Model, Modelled, QLC};
use crate::load::standard::Standard;
use crate::measure::latency::Latencies;

const DRIVE_MIB: u32 = 128;
const FILL_PERCENT: u64 = 70;
const SNAPSHOT: SnapshotId = SnapshotId(1);

/// The columns, bands or ranges that the work handles at a time.
const WORKERS: usize = 4;

/// An export reads so many blocks at a time.
const EXPORT_BLOCKS: u64 = MIB / BLOCK_BYTES as u64;

/// Rotating drives get so many times fewer commands from quiet hosts, and windows that are as much longer.
const HDD_SLOWNESS: u32 = 20;

/// Returns the note that explains these rows.
pub(super) fn description() -> String {
    format!(
        "background: rows that begin with a drive's name are models, in simulated time, at {GEOMETRY}. {QLC}. {HDD}. Quiet hosts send \
         1,200 commands in a second, and {HDD_SLOWNESS} times fewer to HDDs. A rebuild replaces columns whose drives still reply."
    )
}

/// Returns the readings of all models.
pub(super) fn measure() -> Readings {
    let mut readings = Readings::default();
    for (model, slowness) in [(QLC, 1), (HDD, HDD_SLOWNESS)] {
        let pace = Pace {
            window: Duration::from_millis(10) * slowness,
            commands: 2000,
            limit: Duration::from_secs(30) * slowness,
        };
        let quiet = Standard {
            interval: QUIET.interval.map(|interval| interval * slowness),
            ..QUIET
        };
        for work in [Work::Compaction, Work::Scrub, Work::Export, Work::Rebuild] {
            let mut loads = vec![("depth 1", SHALLOW_READS), ("quiet", quiet)];
            loads.extend((work == Work::Compaction).then_some(("writes", SHALLOW_WRITES)));
            let label = format!("{} {}", model.name, work.name());
            readings.attempt(&label, |readings| {
                let mut subject = Working::new(model, work, pace)?;
                beside::measure(&mut subject, work, &label, &loads, pace, readings);
                Ok(())
            });
        }
    }
    readings
}

/// A volume, and the work that it is given.
struct Working {
    volume: Modelled,
    engine: Engine,
    work: Work,
    pace: Pace,
    /// The blocks that hold data.
    span: u64,
    task: Rc<Task>,
}

/// What the benchmark shares with the task that does the work.
#[derive(Default)]
struct Task {
    is_wanted: Cell<bool>,
    is_running: Cell<bool>,
    bytes: Cell<u64>,
    error: RefCell<Option<anyhow::Error>>,
}

impl Working {
    fn new(model: Model, work: Work, pace: Pace) -> anyhow::Result<Self> {
        let layout = Layout {
            geometry: GEOMETRY,
            model,
            drive_mib: DRIVE_MIB,
            fast_mib: None,
            cache_mib: None,
        };
        let volume = Modelled::with_spares(layout, u32::from(work == Work::Rebuild))?;
        let engine = volume.engine.clone().context("the volume has no engine")?;
        let span = layout.blocks(FILL_PERCENT);
        volume.run(Access::Sequential, span, span, 8)?;
        match work {
            Work::Compaction => _ = volume.run(Access::Uniform, span, span / 2, 256)?,
            Work::Export => {
                let engine = engine.clone();
                volume.block_on(async move {
                    engine.cut_snapshot(SNAPSHOT)?;
                    engine.complete_snapshot(SNAPSHOT).await
                })??;
            }
            Work::Scrub | Work::Rebuild => {}
        }
        Ok(Self {
            volume,
            engine,
            work,
            pace,
            span,
            task: Rc::default(),
        })
    }
}

/// Repeats `work` on the whole volume for as long as it is wanted. Each worker has its own bands and ranges.
async fn repeat(engine: &Engine, work: Work, span: u64, task: &Task) -> anyhow::Result<()> {
    let bands = engine.sealed_bands();
    ensure!(
        bands.len() >= WORKERS,
        "the volume has only {} sealed bands",
        bands.len()
    );
    let worker = async |first: usize| {
        let own_bands = bands.iter().skip(first).step_by(WORKERS).cycle();
        for (round, band) in own_bands.enumerate().take_while(|_| task.is_wanted.get()) {
            let index = (round * WORKERS + first) as u64;
            let bytes = match work {
                Work::Rebuild => {
                    engine
                        .rebuild(band.id, (index % u64::from(GEOMETRY.n())) as u8)
                        .await?
                        .bytes
                }
                Work::Scrub => engine.scrub_band(band.id).await?.verified_bytes,
                Work::Export => {
                    let range = LbaRange {
                        start: Lba(index * EXPORT_BLOCKS % span),
                        count: EXPORT_BLOCKS,
                    };
                    let device = engine.snapshot_device(SNAPSHOT, span * BLOCK_BYTES as u64);
                    let read = async { device.read(range).await };
                    engine
                        .in_background(Class::Transfer, EXPORT_BLOCKS as usize, read)
                        .await?;
                    MIB
                }
                // The engine compacts by itself.
                Work::Compaction => break,
            };
            task.bytes.update(|sum| sum + bytes);
        }
        anyhow::Ok(())
    };
    try_join_all((0..WORKERS).map(worker)).await.map(drop)
}

impl Subject for Working {
    fn start(&mut self) -> anyhow::Result<()> {
        if self.work == Work::Compaction {
            return self
                .volume
                .run(Access::Uniform, self.span, self.span / 4, 256)
                .map(drop);
        }
        let (engine, work, span, task) = (self.engine.clone(), self.work, self.span, Rc::clone(&self.task));
        task.is_wanted.set(true);
        task.is_running.set(true);
        self.volume.spawn(async move {
            let result = repeat(&engine, work, span, &task).await;
            task.error.replace(result.err());
            task.is_running.set(false);
        });
        Ok(())
    }

    fn finish(&mut self) -> anyhow::Result<()> {
        self.task.is_wanted.set(false);
        self.volume.run_until(|| !self.task.is_running.get())?;
        let still = self.pace.window * 20;
        beside::settle(self, still)?;
        self.task.error.take().map_or(Ok(()), Err)
    }

    fn progress(&self) -> anyhow::Result<f64> {
        Ok(match self.work {
            Work::Compaction => self.engine.stats().compacted_blocks * BLOCK_BYTES as u64,
            Work::Scrub | Work::Export | Work::Rebuild => self.task.bytes.get(),
        } as f64)
    }

    fn window(&mut self, load: Option<Standard>, length: Duration) -> anyhow::Result<Latencies> {
        self.volume.run_host(load, self.span, length)
    }

    fn now(&self) -> Duration {
        self.volume.elapsed()
    }
}
