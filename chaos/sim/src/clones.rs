//! An operator clones a snapshot, and writes, trims, flattens and reverts the clone while the faults last.
//!
//! The operator is the clone's only host and sends one command at a time, so a model says what each block must hold.

use std::rc::Rc;

use weft_buffer::{AlignedBuf, Bytes};
use weft_proto::id::VolumeId;
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange};
use weft_state::Command;
use weft_state::services::ServiceCommand;

use super::cluster::Cluster;
use super::command::{HostCommand, Operation};
use super::resources::wrapped_key;
use super::snapshots::{Operator, Taken};
use weft_volume::testing::history::{Block, stamp_into};

/// Clones get their names and UUIDs from this number on.
const FIRST_CLONE: u16 = 200;

/// What a volume with one host must hold.
#[derive(Clone)]
pub(super) struct Model {
    pub(super) volume: VolumeId,
    /// `None` after a change that has failed, which may take effect at any time.
    blocks: Vec<Option<Bytes>>,
}

impl Model {
    /// Compares the volume with the model. Returns whether the volume could be read while `goes_on`.
    pub(super) async fn check(&self, operator: &mut Operator, goes_on: impl Fn() -> bool) -> bool {
        let Some(found) = operator.read_whole(self.volume, Operation::Read, goes_on).await else {
            return false;
        };
        let mut pairs = self.blocks.iter().zip(&found);
        if let Some(lba) =
            pairs.position(|(wanted, found)| wanted.as_ref().is_some_and(|wanted| wanted != found))
        {
            let what = format!("block {lba} of {} has wrong contents", self.volume);
            operator.host.cluster.watch.violation(what);
        }
        true
    }

    /// Returns the model of the new volume `volume`.
    fn empty(volume: VolumeId, cluster: &Cluster) -> Self {
        let zeroes = Bytes::from(vec![0; BLOCK_BYTES]);
        let blocks = vec![Some(zeroes); cluster.plan.total_blocks() as usize];
        Self { volume, blocks }
    }

    /// Writes every block of the new volume `volume`.
    pub(super) async fn filled(volume: VolumeId, operator: &mut Operator) -> Self {
        let total = operator.host.cluster.plan.total_blocks();
        let mut model = Self::empty(volume, &operator.host.cluster);
        let mut start = 0;
        while start < total {
            // Only the large writes bypass a fast pool.
            let count = [4, 16, 64][operator.rng.index(3)].min(total - start);
            let range = LbaRange {
                start: Lba(start),
                count,
            };
            model.send(operator, range, true).await;
            start += count;
        }
        model
    }

    /// Returns the model of a clone that `volume` is of this volume's present contents.
    pub(super) fn copied_to(&self, volume: VolumeId) -> Self {
        let blocks = self.blocks.clone();
        Self { volume, blocks }
    }

    /// Writes or trims a few random ranges.
    pub(super) async fn change(&mut self, operator: &mut Operator) {
        for _ in 0..operator.rng.between(1, 12) {
            let count = operator.rng.between(1, 4);
            let start = Lba(operator.rng.below(self.blocks.len() as u64 - count + 1));
            let is_write = operator.rng.chance(2, 3);
            self.send(operator, LbaRange { start, count }, is_write).await;
            operator.pause(100).await;
        }
    }

    /// Trims all but the first `kept` blocks.
    pub(super) async fn shorten(&mut self, operator: &mut Operator, kept: u64) {
        let range = LbaRange {
            start: Lba(kept),
            count: self.blocks.len() as u64 - kept,
        };
        self.send(operator, range, false).await;
    }

    async fn send(&mut self, operator: &mut Operator, range: LbaRange, is_write: bool) {
        let cluster = Rc::clone(&operator.host.cluster);
        let mut data = AlignedBuf::zeroed(range.count as usize * BLOCK_BYTES);
        let volume = (self.volume.0 - 1) as u16;
        let version = cluster.watch.next_version();
        for (lba, bytes) in (range.start.0 as u32..)
            .zip(data.chunks_exact_mut(BLOCK_BYTES))
            .filter(|_| is_write)
        {
            stamp_into(bytes, Block { volume, lba }, operator.number, version);
        }
        let data = data.freeze();
        let command = HostCommand {
            volume: self.volume,
            range,
            operation: if is_write {
                Operation::Write(data.clone())
            } else {
                Operation::Deallocate
            },
        };
        let node = cluster.any_node(&mut operator.rng);
        let is_done = operator.host.send(node, command).await.is_ok();
        for (known, bytes) in self.blocks[range.start.0 as usize..]
            .iter_mut()
            .zip(data.chunks(BLOCK_BYTES))
        {
            *known = (is_done && known.is_some()).then(|| Bytes::copy_from_slice(bytes));
        }
    }

    /// Takes a snapshot, changes the clone, and reverts it.
    async fn revert(&mut self, operator: &mut Operator) {
        let volume = self.volume;
        let Some(taken) = operator.take(&[volume]).await.pop() else {
            return;
        };
        let before = self.blocks.clone();
        self.change(operator).await;
        let revert = ServiceCommand::Revert {
            volume,
            snapshot: taken.id,
            request: 1,
        };
        if operator.propose(revert).await {
            let is_done =
                |map: &weft_state::ClusterMap| map.volumes[&volume].services.pending_revert().is_none();
            operator.wait_for(|map| is_done(map).then_some(())).await;
            for (known, before) in self.blocks.iter_mut().zip(before) {
                *known = known.as_ref().and(before);
            }
        }
    }
}

/// Clones `source`, if it has been read, and works with the clone.
pub(super) async fn exercise(operator: &mut Operator, source: &Taken) {
    let cluster = Rc::clone(&operator.host.cluster);
    let Some(image) = source.image.get().filter(|_| cluster.is_working()) else {
        return;
    };
    let new = cluster.describe_volume(FIRST_CLONE + operator.number);
    let uuid = new.uuid;
    let clone = ServiceCommand::Clone {
        volume: source.volume,
        snapshot: source.id,
        new: Box::new(new),
        key: cluster.plan.encrypts.then(|| wrapped_key(0)),
    };
    if !operator.propose(clone).await {
        return;
    }
    let volume = operator
        .wait_for(|map| Some(map.volumes.values().find(|volume| volume.uuid == uuid)?.id))
        .await;
    let mut model = Model {
        volume,
        blocks: image.iter().cloned().map(Some).collect(),
    };
    for _ in 0..6 {
        if !model.check(operator, || cluster.is_working()).await || !cluster.is_working() {
            break;
        }
        match operator.rng.below(8) {
            0 => drop(operator.propose(ServiceCommand::Flatten { volume }).await),
            1 | 2 => {
                let to = Some(cluster.any_node(&mut operator.rng));
                operator.propose(Command::RequestMove { volume, to }).await;
            }
            // A repetition of the one request would not be carried out.
            3 if cluster
                .raft
                .inspect(|state| state.map.volumes[&volume].services.revert.is_none()) =>
            {
                model.revert(operator).await;
            }
            _ => {}
        }
        model.change(operator).await;
    }
    cluster.snapshots.clones.borrow_mut().push(model);
}
