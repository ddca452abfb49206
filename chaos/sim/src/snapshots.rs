//! Simulated operators take, read and delete snapshots during the faults. They also rotate the cluster key and change the
//! volumes' compression. The checks are:
//!
//! - A snapshot's contents count as a read that lasted as long as the command that took the snapshot. The linearizability
//!   checker judges that read.
//! - A snapshot never changes, and exists until it is deleted, even after a recovery from the drives.
//! - If a snapshot or a group of snapshots lacks an acknowledged write, it holds no write that started after that
//!   acknowledgement.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use weft_buffer::Bytes;
use weft_proto::compression::Compression;
use weft_proto::id::{SnapshotId, VolumeId};
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange};
use weft_state::ClusterMap;
use weft_state::services::{NewSnapshot, ServiceCommand};
use weft_volume::testing::rng::Rng;

use super::client::Client;
use super::clones;
use super::cluster::Cluster;
use super::command::{HostCommand, Operation};
use super::host::{Host, volume_id};
use super::resources::wrapped_key;
use super::{HEALED, pass};
use weft_volume::testing::history::{Action, Block, Outcome, Record, Value, observe};

/// The host number of the first operator.
const FIRST_OPERATOR: u16 = 200;

/// The interval of polls of the state.
const POLL: Duration = Duration::from_millis(2);

/// The pause between two attempts to read.
const RETRY: Duration = Duration::from_millis(100);

/// A snapshot that has become ready.
pub(super) struct Taken {
    pub(super) volume: VolumeId,
    pub(super) id: SnapshotId,
    uuid: [u8; 16],
    /// When the snapshot was requested, and when it was seen to be ready.
    span_ns: (u64, u64),
    /// The snapshot's blocks, once they have been read.
    pub(super) image: OnceCell<Vec<Bytes>>,
    is_deleted: Cell<bool>,
}

/// What the operators have done in a run.
#[derive(Default)]
pub(super) struct Snapshots {
    /// The snapshots, grouped by the command that took them.
    groups: RefCell<Vec<Vec<Rc<Taken>>>>,
    /// Clones that are kept to the end.
    pub(super) clones: RefCell<Vec<clones::Model>>,
    /// The metadata went back to a backup undetected, so it may have forgotten snapshots.
    may_be_forgotten: Cell<bool>,
    /// The snapshots that were ready, and are pending in that backup. Their owners take them again.
    undone: RefCell<BTreeSet<[u8; 16]>>,
}

impl Snapshots {
    /// Notes that the metadata has gone back from `lost` to `backup`, and that no drive shows it.
    pub(super) fn go_back(&self, lost: &ClusterMap, backup: &ClusterMap) {
        let uuids = |map: &ClusterMap, is_ready: bool| {
            let snapshots = map.snapshots().map(|(_, _, snapshot)| snapshot);
            let chosen = snapshots.filter(|snapshot| snapshot.is_ready() == is_ready);
            BTreeSet::from_iter(chosen.map(|snapshot| snapshot.uuid))
        };
        self.may_be_forgotten.set(true);
        self.undone.replace(&uuids(lost, true) & &uuids(backup, false));
    }
}

/// One operator, with a host of its own.
pub(super) struct Operator {
    pub(super) host: Rc<Host>,
    pub(super) number: u16,
    pub(super) rng: Rng,
    client: Rc<Client>,
}

impl Operator {
    pub(super) fn start(cluster: &Rc<Cluster>, number: u16) -> Self {
        let host = Host::start(cluster, FIRST_OPERATOR + number);
        Self {
            client: Client::new(cluster, &host.process),
            rng: Rng::new(cluster.world().seed()).fork(8192 + u64::from(number)),
            host,
            number,
        }
    }

    /// Proposes a command, and returns whether it was accepted.
    pub(super) async fn propose(&self, command: impl Into<weft_state::Command>) -> bool {
        self.client.propose(command.into()).await.is_ok()
    }

    /// Sleeps for a random time of up to `most_ms`.
    pub(super) async fn pause(&mut self, most_ms: u64) {
        let pause = Duration::from_micros(self.rng.between(0, most_ms * 1000));
        self.host.process.sleep(pause).await;
    }

    /// Polls the committed map until `poll` returns a value.
    pub(super) async fn wait_for<T>(&self, poll: impl Fn(&ClusterMap) -> Option<T>) -> T {
        loop {
            if let Some(found) = self.host.cluster.raft.inspect(|state| poll(&state.map)) {
                return found;
            }
            self.host.process.sleep(POLL).await;
        }
    }

    /// Takes snapshots of `volumes` at one point. The result is empty if the command is refused or the snapshots are
    /// aborted.
    pub(super) async fn take(&mut self, volumes: &[VolumeId]) -> Vec<Rc<Taken>> {
        let number = self.rng.below(u64::MAX);
        let uuid = |volume: &VolumeId| (u128::from(volume.0) << 64 | u128::from(number)).to_be_bytes();
        let uuids: BTreeMap<VolumeId, [u8; 16]> =
            volumes.iter().map(|volume| (*volume, uuid(volume))).collect();
        let new = NewSnapshot {
            name: format!("s{number:x}"),
            volumes: uuids.clone(),
            at: 0,
            schedule: None,
        };
        let invoked_ns = self.host.now();
        if !self.propose(ServiceCommand::CreateSnapshot(new)).await {
            return Vec::new();
        }
        let ready = self.wait_for(|map| {
            let own = map
                .snapshots()
                .filter(|(volume, _, snapshot)| uuids.get(&volume.id) == Some(&snapshot.uuid));
            own.map(|(volume, id, snapshot)| snapshot.is_ready().then_some((volume.id, id)))
                .collect::<Option<Vec<_>>>()
        });
        let taken = ready.await.into_iter().map(|(volume, id)| Taken {
            volume,
            id,
            uuid: uuids[&volume],
            span_ns: (invoked_ns, self.host.now()),
            image: OnceCell::new(),
            is_deleted: Cell::new(false),
        });
        taken.map(Rc::new).collect()
    }

    /// Reads all blocks of a volume or of its snapshot. A failed read is retried while `goes_on` returns `true`.
    pub(super) async fn read_whole(
        &mut self,
        volume: VolumeId,
        operation: Operation,
        goes_on: impl Fn() -> bool,
    ) -> Option<Vec<Bytes>> {
        let total = self.host.cluster.plan.total_blocks();
        let mut blocks = Vec::new();
        while (blocks.len() as u64) < total {
            let start = Lba(blocks.len() as u64);
            let count = self.rng.between(1, 32).min(total - start.0);
            let command = HostCommand {
                volume,
                range: LbaRange { start, count },
                operation: operation.clone(),
            };
            let node = self.host.cluster.any_node(&mut self.rng);
            match self.host.send(node, command).await {
                Ok(bytes) => blocks.extend(bytes.chunks(BLOCK_BYTES).map(Bytes::copy_from_slice)),
                Err(_) if goes_on() => self.host.process.sleep(RETRY).await,
                Err(_) => return None,
            }
        }
        Some(blocks)
    }

    /// Reads a snapshot and checks it. Returns whether it could be read.
    async fn read(&mut self, taken: &Taken, goes_on: impl Fn() -> bool) -> bool {
        let cluster = Rc::clone(&self.host.cluster);
        let read = self.read_whole(taken.volume, Operation::ReadSnapshot(taken.id), goes_on);
        // After a recovery another snapshot may have the same number.
        let Some(blocks) = read.await.filter(|_| taken.exists(&cluster)) else {
            return false;
        };
        if let Some(image) = taken.image.get() {
            if let Some(lba) = image.iter().zip(&blocks).position(|(first, now)| first != now) {
                cluster.watch.violation(format!(
                    "block {lba} of snapshot {} of {} has changed",
                    taken.id, taken.volume
                ));
            }
            return true;
        }
        taken.image.get_or_init(|| blocks);
        for (block, value) in taken.values() {
            cluster.watch.record(Record {
                block,
                client: FIRST_OPERATOR + self.number,
                action: Action::Read,
                outcome: Outcome::Ok,
                value,
                invoked_ns: taken.span_ns.0,
                completed_ns: taken.span_ns.1,
            });
        }
        true
    }

    async fn work(mut self) {
        let cluster = Rc::clone(&self.host.cluster);
        let is_working = || cluster.is_working();
        self.pause(cluster.plan.length.as_millis() as u64).await;
        if cluster.plan.encrypts && is_working() {
            let id = wrapped_key(u64::from(self.number) + 1).cluster_key;
            self.propose(ServiceCommand::SetClusterKey { id }).await;
        }
        let mut volumes: Vec<VolumeId> = (0..cluster.plan.volumes).map(volume_id).collect();
        self.rng.shuffle(&mut volumes);
        if !cluster.plan.compression.is_off() && is_working() {
            let (volume, compression) = (volumes[0], Compression::ALL[self.rng.index(3)]);
            self.propose(ServiceCommand::SetCompression { volume, compression })
                .await;
        }
        volumes.truncate(if self.rng.chance(2, 3) { 2 } else { 1 });
        let group = if is_working() {
            self.take(&volumes).await
        } else {
            Vec::new()
        };
        cluster.snapshots.groups.borrow_mut().push(group.clone());
        for taken in &group {
            self.pause(500).await;
            self.read(taken, is_working).await;
        }
        // A clone that the metadata has forgotten would only be a new volume.
        let is_cloned =
            self.number < cluster.plan.clones_max() && !cluster.plan.loses_metadata && self.rng.chance(1, 2);
        if let Some(source) = group.first().filter(|_| is_cloned) {
            clones::exercise(&mut self, source).await;
        }
        for taken in &group {
            self.pause(2_000).await;
            if self.rng.chance(2, 3) && self.read(taken, is_working).await && is_working() {
                let (volume, snapshot) = (taken.volume, taken.id);
                taken.is_deleted.set(true);
                let is_deleted = self
                    .propose(ServiceCommand::DeleteSnapshot { volume, snapshot })
                    .await;
                taken.is_deleted.set(is_deleted);
            }
        }
    }
}

impl Taken {
    fn exists(&self, cluster: &Cluster) -> bool {
        !cluster.snapshots.undone.borrow().contains(&self.uuid)
            && cluster.raft.inspect(|state| {
                let mut snapshots = state.map.snapshots();
                snapshots.any(|(_, id, snapshot)| id == self.id && snapshot.uuid == self.uuid)
            })
    }

    /// Returns the value of each of the snapshot's blocks, if the blocks have been read.
    fn values(&self) -> impl Iterator<Item = (Block, Value)> {
        let volume = (self.volume.0 - 1) as u16;
        let blocks = (0..)
            .map(move |lba| Block { volume, lba })
            .zip(self.image.get().into_iter().flatten());
        blocks.map(|(block, bytes)| (block, observe(block, bytes)))
    }
}

/// Starts the operators of the plan. The run waits for them after the faults.
pub(super) fn schedule(cluster: &Rc<Cluster>) {
    for number in 0..cluster.plan.snapshots {
        let (operator, cluster) = (Operator::start(cluster, number), Rc::clone(cluster));
        cluster.lanes.set(cluster.lanes.get() + 1);
        Rc::clone(&operator.host).spawn(async move {
            operator.work().await;
            cluster.lanes.set(cluster.lanes.get() - 1);
        });
    }
}

/// After the faults, reads every remaining snapshot and clone once more, and checks that the key rotation finishes.
pub(super) fn verify(cluster: &Rc<Cluster>) -> Vec<String> {
    if cluster.plan.snapshots == 0 {
        return Vec::new();
    }
    let (mut operator, world) = (Operator::start(cluster, cluster.plan.snapshots), cluster.world());
    let (process, this) = (operator.host.process.clone(), Rc::clone(cluster));
    let deadline = world.now().after(HEALED);
    let check = async move {
        let process = operator.host.process.clone();
        // Each read has its own deadline, since every command that goes to a lost server waits for its timeout.
        let start_read = || {
            let process = &process;
            let deadline = process.now().after(HEALED);
            move || process.now() < deadline
        };
        let mut failures = Vec::new();
        let kept = this.snapshots.groups.borrow().concat();
        for taken in kept.iter().filter(|taken| !taken.is_deleted.get()) {
            let goes_on = start_read();
            let is_read = operator.read(taken, || goes_on() && taken.exists(&this)).await;
            if !is_read && (taken.exists(&this) || !this.snapshots.may_be_forgotten.get()) {
                failures.push(format!(
                    "snapshot {} of {} is gone or cannot be read",
                    taken.id, taken.volume
                ));
            }
        }
        let clones = this.snapshots.clones.borrow().clone();
        for clone in clones {
            if !clone.check(&mut operator, start_read()).await {
                failures.push(format!("the clone {} cannot be read", clone.volume));
            }
        }
        failures
    };
    let mut failures = world
        .block_on(process.id, check)
        .expect("nobody asks the world to stop");
    while cluster.raft.inspect(|state| state.map.needed_keys().len() > 1) {
        if world.now() >= deadline {
            failures.push("the rotation of the cluster key does not end".to_owned());
            break;
        }
        pass(&world, RETRY);
    }
    failures
}

/// Checks that each command's snapshots were taken at one point.
pub(super) fn check_points(cluster: &Cluster, history: &[Record]) -> Vec<String> {
    let groups = cluster.snapshots.groups.borrow();
    let mut writes: BTreeMap<Block, Vec<&Record>> = BTreeMap::new();
    for record in history
        .iter()
        .filter(|record| record.action == Action::Write && !groups.is_empty())
    {
        writes.entry(record.block).or_default().push(record);
    }
    let check = |group: &Vec<Rc<Taken>>| {
        let writes_to = |block: &Block| writes.get(block).into_iter().flatten().copied();
        let values = group.iter().flat_map(|taken| taken.values());
        let held: Vec<&Record> = values
            .filter_map(|(block, value)| writes_to(&block).find(|write| write.value == value))
            .collect();
        let is_acknowledged = |write: &&Record| write.outcome == Outcome::Ok;
        let overwrites = held.iter().copied().filter(is_acknowledged).flat_map(|held| {
            writes_to(&held.block)
                .filter(is_acknowledged)
                .filter(move |later| later.invoked_ns > held.completed_ns)
        });
        let first_missing = overwrites.min_by_key(|write| write.completed_ns)?;
        let last_held = held.iter().max_by_key(|write| write.invoked_ns)?;
        (last_held.invoked_ns > first_missing.completed_ns).then(|| {
            format!("snapshots that were not taken at one point hold\n{last_held}\nand lack\n{first_missing}")
        })
    };
    groups.iter().filter_map(check).collect()
}
