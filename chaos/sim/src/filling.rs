//! Checks the stated capacity: hosts write as much as status says is free, and overwrite it in a full pool, after a power
//! loss, and during an outage.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{join, try_join_all};
use weft_block::{BlockDevice as _, BlockError, Durability, Io};
use weft_buffer::{AlignedBuf, Bytes};
use weft_leader::propose::propose_bands;
use weft_proto::band::{BandPurpose, ChunkSize};
use weft_proto::compression::Compression;
use weft_proto::id::{PoolId, VolumeId};
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange, MIB};
use weft_state::capacity::PoolCapacity;
use weft_state::command::BandRequest;
use weft_state::command::NewVolume;
use weft_state::scan_sets::ScanSetCommand;
use weft_state::services::ServiceCommand;
use weft_state::settings::StoredOptions;
use weft_state::{Command, Refusal, Reply};
use weft_volume::engine::Engine;

use super::cluster::Cluster;
use super::host::Host;
use super::{HEALED, pass};

/// Hosts write in extents of so many blocks.
const EXTENT_BLOCKS: u64 = 24;
const EXTENT_BYTES: u64 = EXTENT_BLOCKS * BLOCK_BYTES as u64;

/// After this long a Linux host gives a command up.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

/// By then roots, reports and the map show a change.
const SETTLED: Duration = Duration::from_secs(8);

struct Filled {
    id: VolumeId,
    /// The version of each extent. The volume has no data beyond them.
    versions: RefCell<Vec<u32>>,
}

struct Filling {
    cluster: Rc<Cluster>,
    host: Rc<Host>,
    volumes: Vec<Filled>,
}

/// Runs the check on a whole cluster. It leaves as much data as fits after the worst tolerated failures.
pub(super) fn run(cluster: &Rc<Cluster>, host: &Rc<Host>) -> Result<(), String> {
    let last = cluster.draw(2, 3) as u16;
    let volumes =
        (0..=last).map(|number| create(cluster, number, if number == last { MIB } else { 1 << 30 }));
    let filling = Filling {
        cluster: Rc::clone(cluster),
        host: Rc::clone(host),
        volumes: volumes.collect::<Result<_, _>>()?,
    };
    let outcome = Rc::new(Cell::new(None));
    let sender = Rc::clone(&outcome);
    host.spawn(async move {
        let result = filling.check().await;
        sender.set(Some(
            result.map_err(|failure| format!("{failure}; {}", filling.describe())),
        ));
    });
    loop {
        pass(&cluster.world(), Duration::from_millis(100));
        if let Some(result) = outcome.take() {
            return result;
        }
    }
}

fn create(cluster: &Cluster, number: u16, size_bytes: u64) -> Result<Filled, String> {
    let new = NewVolume {
        size_bytes,
        compression: Some(Compression::Off),
        ..cluster.describe_volume(240 + number)
    };
    match cluster.raft.apply(cluster, Command::CreateVolume(new)) {
        Reply::Volume(id) => Ok(Filled {
            id,
            versions: RefCell::default(),
        }),
        reply => Err(format!("a volume to fill was not created: {reply:?}")),
    }
}

fn contents(extent: usize, version: u32) -> Bytes {
    let mut bytes = AlignedBuf::zeroed(EXTENT_BYTES as usize);
    for (lba, block) in (extent as u64 * EXTENT_BLOCKS..).zip(bytes.chunks_exact_mut(BLOCK_BYTES)) {
        block[100..108].copy_from_slice(&(lba << 32 | u64::from(version)).to_le_bytes());
    }
    bytes.freeze()
}

fn blocks(extents: Range<usize>) -> LbaRange {
    LbaRange {
        start: Lba(extents.start as u64 * EXTENT_BLOCKS),
        count: extents.len() as u64 * EXTENT_BLOCKS,
    }
}

impl Filling {
    async fn check(&self) -> Result<(), String> {
        let cluster = &self.cluster;
        // The last volume stays empty until the pool is full. The first one ages, and is idle while the others need its
        // garbage.
        let [old, others @ .., last] = &self.volumes[..] else {
            unreachable!("there are three volumes or more")
        };
        let guaranteed_bytes = self.guarantee_a_share(last).await?;
        let free = self.capacity().await.free_bytes;
        let share = free * cluster.draw(30, 70) / 100;
        self.append(old, share).await?;
        self.overwrite(old, share * 3 / 4).await?;
        try_join_all(
            others
                .iter()
                .map(|volume| self.append(volume, (free - share) / others.len() as u64)),
        )
        .await?;

        let (grown, overwritten) = join(self.append(&others[0], free), self.overwrite(old, free / 12)).await;
        overwritten?;
        if !grown.is_err_and(|failure| failure.contains("CapacityExceeded")) {
            return Err("new data was not refused in a full pool".to_owned());
        }
        if guaranteed_bytes > 0 {
            self.append(last, guaranteed_bytes - EXTENT_BYTES).await?;
            self.set_guarantee(last, false);
        }
        if cluster.draw(0, 1) == 0 {
            self.take_every_band(old).await;
        }
        for node in cluster.nodes() {
            cluster.lose_power(node, (10, 500));
        }
        self.host.process.sleep(SETTLED).await;
        self.overwrite(old, free / 20).await?;

        let kept = self.capacity().await.worst_outage_bytes.unwrap_or(free / 2);
        self.trim_to(kept * 8 / 10).await?;
        self.append(old, kept / 10).await?;
        if self.capacity().await.outage_bytes.is_some() {
            let node = cluster.nodes()[cluster.draw(0, cluster.plan.shape.servers() as u64 - 1) as usize];
            cluster.stop_server(node);
            self.host.process.sleep(SETTLED).await;
            try_join_all(self.volumes.iter().map(|volume| self.rewrite(volume))).await?;
            cluster.return_server(node);
        }
        try_join_all(self.volumes.iter().map(|volume| self.verify(volume)))
            .await
            .map(drop)
    }

    /// In half of the runs, gives `volume` up to half of the free space as its guaranteed size. Returns that size, or 0.
    async fn guarantee_a_share(&self, volume: &Filled) -> Result<u64, String> {
        let cluster = &self.cluster;
        let size_bytes = self.capacity().await.free_bytes * cluster.draw(10, 50) / 100 / MIB * MIB;
        if size_bytes == 0 || cluster.draw(0, 1) == 0 {
            return Ok(0);
        }
        cluster.must(Command::ResizeVolume {
            volume: volume.id,
            size_bytes,
        });
        match self.set_guarantee(volume, true) {
            Reply::Applied => Ok(size_bytes),
            Reply::Refused(Refusal::NeedsLevel { .. }) => Ok(0),
            reply => Err(format!("{size_bytes} free bytes were not guaranteed: {reply:?}")),
        }
    }

    fn set_guarantee(&self, volume: &Filled, is_guaranteed: bool) -> Reply {
        let chosen = StoredOptions {
            guarantee: Some(is_guaranteed),
            ..StoredOptions::default()
        };
        let command = ServiceCommand::SetExtraOptions {
            volume: volume.id,
            chosen,
        };
        self.cluster.raft.apply(&self.cluster, command.into())
    }

    async fn capacity(&self) -> PoolCapacity {
        self.host.process.sleep(SETTLED).await;
        self.cluster.world().note(|| self.describe());
        self.capacity_now()
    }

    fn capacity_now(&self) -> PoolCapacity {
        let reports = self.cluster.reports();
        self.cluster
            .raft
            .inspect(|state| state.pool_capacity(&state.map.pools[&PoolId(1)], &reports))
    }

    fn stored_bytes(&self) -> u64 {
        self.volumes
            .iter()
            .map(|volume| volume.versions.borrow().len() as u64 * EXTENT_BYTES)
            .sum()
    }

    fn describe(&self) -> String {
        let pool = self.cluster.raft.inspect(|state| {
            let pool = &state.map.pools[&PoolId(1)];
            let usage = Vec::from_iter(state.layouts.values().map(|layout| layout.usage));
            let free = Vec::from_iter(state.chunks.values().map(|chunks| chunks.space.free_mib()));
            format!(
                "{:?}; {:?}; MiB free: {free:?}; {usage:?}",
                pool.pressure,
                state.pool_space(pool)
            )
        });
        format!(
            "{} bytes are written; {:?}; {:?}; {pool}",
            self.stored_bytes(),
            self.cluster.plan.shape,
            self.capacity_now()
        )
    }

    /// Leaves no band for a takeover, as an earlier release could.
    async fn take_every_band(&self, volume: &Filled) {
        let cluster = &self.cluster;
        let propose = |state: &weft_state::ClusterState| {
            let request = BandRequest {
                volume: volume.id,
                epoch: state.map.volumes[&volume.id].epoch,
                request: state.next.band,
                purpose: BandPurpose::Internal,
                chunk_size: ChunkSize::Mib1,
                count: 256,
                patient: false,
                tier: Default::default(),
            };
            propose_bands(state, &request)
        };
        while let Ok(grant) = cluster.raft.inspect(propose) {
            if let Reply::Refused(refusal) = cluster.raft.apply(cluster, grant) {
                let Refusal::AwaitsScanSet { drive, needed_mib } = refusal else {
                    panic!("a proposed grant was refused: {refusal}");
                };
                cluster.must(ScanSetCommand::Request { drive, needed_mib }.into());
                self.host.process.sleep(Duration::from_millis(50)).await;
            }
        }
    }

    /// Runs a command at the volume's owner, and repeats it while there is none.
    async fn execute<T: 'static>(
        &self,
        volume: VolumeId,
        submit: impl Fn(&Engine) -> Io<T> + Clone + 'static,
    ) -> Result<T, String> {
        let process = &self.host.process;
        let deadline = process.now().after(HEALED);
        while process.now() < deadline {
            let mut agents = self
                .cluster
                .nodes()
                .into_iter()
                .filter_map(|node| self.cluster.agent(node));
            if let Some(node) = agents
                .find(|agent| agent.engines.borrow().contains_key(&volume))
                .map(|agent| agent.node)
            {
                let submit = submit.clone();
                let called = self.cluster.call(process, node, COMMAND_TIMEOUT, move |agent| {
                    let io = agent
                        .engines
                        .borrow()
                        .get(&volume)
                        .map(|serving| submit(&serving.engine));
                    async move { io.ok_or(BlockError::NotReady)?.await }.boxed_local()
                });
                match called.await {
                    Ok(Ok(reply)) => return Ok(reply),
                    Ok(Err(BlockError::NotReady)) => {}
                    Ok(Err(error)) => return Err(format!("{error:?}")),
                    Err(silence) => return Err(format!("{silence:?}")),
                }
            }
            process.sleep(Duration::from_millis(50)).await;
        }
        Err(format!("{volume} is not served"))
    }

    async fn write(&self, volume: &Filled, extent: usize, version: u32) -> Result<(), String> {
        let start = blocks(extent..extent).start;
        let data = [contents(extent, version)];
        let written = self.execute(volume.id, move |engine| {
            engine.write(start, &data, Durability::Durable)
        });
        written.await.map_err(|error| {
            format!(
                "version {version} of extent {extent} of {} failed: {error}",
                volume.id
            )
        })?;
        let mut versions = volume.versions.borrow_mut();
        let extents = versions.len().max(extent + 1);
        versions.resize(extents, 0);
        versions[extent] = version;
        Ok(())
    }

    async fn append(&self, volume: &Filled, bytes: u64) -> Result<(), String> {
        let first = volume.versions.borrow().len();
        for extent in (first..).take((bytes / EXTENT_BYTES) as usize) {
            self.write(volume, extent, 1).await?;
        }
        Ok(())
    }

    async fn overwrite(&self, volume: &Filled, bytes: u64) -> Result<(), String> {
        for _ in 0..bytes / EXTENT_BYTES {
            let extent = self.cluster.draw(0, volume.versions.borrow().len() as u64 - 1) as usize;
            let version = volume.versions.borrow()[extent] + 1;
            self.write(volume, extent, version).await?;
        }
        Ok(())
    }

    /// Overwrites the even extents and then the odd ones, so that no band empties by itself early.
    async fn rewrite(&self, volume: &Filled) -> Result<(), String> {
        let versions = volume.versions.borrow().clone();
        for extent in (0..2).flat_map(|first| (first..versions.len()).step_by(2)) {
            self.write(volume, extent, versions[extent] + 1).await?;
        }
        Ok(())
    }

    async fn trim_to(&self, bytes: u64) -> Result<(), String> {
        let stored = self.stored_bytes();
        for volume in &self.volumes {
            let extents = volume.versions.borrow().len();
            let kept = extents.min((extents as u64 * bytes / stored) as usize);
            // A refused write may have left a part of one more extent.
            let range = blocks(kept..extents + 1);
            let trimmed = self.execute(volume.id, move |engine| engine.deallocate(vec![range]));
            trimmed
                .await
                .map_err(|error| format!("a TRIM of {} failed: {error}", volume.id))?;
            volume.versions.borrow_mut().truncate(kept);
        }
        Ok(())
    }

    async fn verify(&self, volume: &Filled) -> Result<(), String> {
        let versions = volume.versions.borrow().clone();
        for (extent, version) in versions.into_iter().enumerate() {
            let read = self
                .execute(volume.id, move |engine| engine.read(blocks(extent..extent + 1)))
                .await;
            if !read.is_ok_and(|bytes| bytes[..] == contents(extent, version)[..]) {
                return Err(format!(
                    "extent {extent} of {} does not read as version {version}",
                    volume.id
                ));
            }
        }
        Ok(())
    }
}
