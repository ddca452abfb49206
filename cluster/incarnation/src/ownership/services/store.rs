//! Runs the passes of a store that is served here, and gives passes the blocks of this node's volumes.

mod until_deleted;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{Either, LocalBoxFuture, select};
use sha2::{Digest as _, Sha256};
use weft_buffer::Bytes;
use weft_proto::id::VolumeId;
use weft_proto::units::{BLOCK_BYTES, Lba};
use weft_state::ClusterMap;
use weft_state::services::{DedupCommand, PassResult, ServiceCommand, Snapshot, Store};
use weft_volume::dedup::{BlockPage, Blocks, Duty, Outcome, Pass, Version};
use weft_volume::engine::Engine;
use weft_volume::error::VolumeError;
use weft_volume::scheduler::Class;
use weft_volume::seams::Env;

use self::until_deleted::UntilDeleted;
use super::{Ownership, Served};

/// Interval at which the progress of a pass is recorded.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Pause after a pass that has failed.
const PASS_RETRY: Duration = Duration::from_secs(5);

/// Blocks that are read in one step of background work.
const STEP_BLOCKS: usize = 128;

impl Served {
    pub(super) async fn run_passes(self) {
        let mut maps = self.ownership.parts.map.subscribe_to(self.volume);
        // The map may lag behind this task's own reports.
        let mut finished = 0;
        while self.engine.is_serving() {
            let map = maps.borrow_and_update().clone();
            let services = self.found(&map).map(|found| &found.services);
            if services.is_some_and(|services| services.store.is_none()) {
                return;
            }
            // The snapshot of the last pass comes first.
            let settled = services.filter(|services| services.snapshots.values().all(Snapshot::is_ready));
            let store = settled.and_then(|services| services.store.clone());
            let Some(store) = store.filter(|store| store.is_running() && store.finished >= finished) else {
                drop(map);
                self.next_map(&mut maps).await;
                continue;
            };
            let started = self.ownership.parts.env.now();
            match self.run_pass(map, store.requested).await {
                Ok(outcome) => {
                    let took = self.ownership.parts.env.now().since(started);
                    self.finish_pass(&store, outcome, took).await;
                    finished = store.requested;
                }
                Err(VolumeError::Closed | VolumeError::Fenced) => self.ownership.sleep(super::RETRY).await,
                Err(error) => {
                    tracing::warn!(store = %self.volume, %error, "a pass of de-duplication has failed; retrying");
                    self.ownership.sleep(PASS_RETRY).await;
                }
            }
        }
    }

    async fn run_pass(&self, map: std::sync::Arc<ClusterMap>, number: u64) -> Result<Outcome, VolumeError> {
        let resources = &self.ownership.parts.resources;
        let members = map.members_of(self.volume);
        let members = BTreeMap::from_iter(members.filter_map(|member| {
            let blocks = UntilDeleted {
                blocks: resources.blocks(member.id)?,
                volume: member.id,
                map: Rc::clone(&self.ownership.parts.map),
            };
            Some((member.id, Rc::new(blocks) as Rc<dyn Blocks>))
        }));
        drop(map);
        let is_wanted = || {
            let map = self.ownership.map();
            let store = self.found(&map).and_then(|found| found.services.store.as_ref());
            store.is_some_and(|store| store.finished < number)
        };
        let pass = Pass {
            store: &self.engine,
            own: resources
                .blocks(self.volume)
                .ok_or(VolumeError::StoreUnavailable)?,
            members,
            duty: &Duty {
                is_wanted: &is_wanted,
                memory_bytes: resources.dedup_memory_bytes(),
            },
            done_bytes: &Cell::new(0),
        };
        let report = async {
            loop {
                self.ownership.sleep(PROGRESS_INTERVAL).await;
                let progress = DedupCommand::Progress {
                    volume: self.volume,
                    epoch: self.owner.epoch,
                    done_bytes: pass.done_bytes.get(),
                };
                self.propose(ServiceCommand::Dedup(progress)).await;
            }
        };
        match select(pass.run(), pin!(report)).await {
            Either::Left((outcome, _)) | Either::Right((outcome, _)) => outcome,
        }
    }

    async fn finish_pass(&self, store: &Store, outcome: Outcome, took: Duration) {
        let env = &self.ownership.parts.env;
        tracing::info!(store = %self.volume, ?outcome, ?took, "a pass of de-duplication has finished");
        let stats = self.engine.stats();
        let stored_per_mille = (stats.stored_bytes * 1000).checked_div(stats.logical_bytes);
        let finish = DedupCommand::Finish {
            volume: self.volume,
            epoch: self.owner.epoch,
            pass: store.requested,
            result: PassResult {
                started_at: store.requested_at,
                seconds: took.as_secs(),
                data_bytes: outcome.data_bytes,
                stored_per_mille: stored_per_mille.and_then(|share| share.try_into().ok()),
                hashed_bytes: outcome.hashed_blocks * BLOCK_BYTES as u64,
                absent_volumes: outcome.absent_volumes,
                lacked_room: outcome.lacked_room,
            },
            uuid: (u128::from(env.random_u64()) << 64 | u128::from(env.random_u64())).to_be_bytes(),
        };
        self.propose(ServiceCommand::Dedup(finish)).await;
    }
}

impl Ownership {
    /// Returns the blocks of a volume that is served here and not encrypted. They are read as background work.
    #[must_use]
    pub fn blocks(&self, volume: VolumeId) -> Option<Rc<dyn Blocks>> {
        let map = self.map();
        let found = map
            .volumes
            .get(&volume)
            .filter(|found| !found.services.is_encrypted())?;
        Some(Rc::new(LocalBlocks {
            engine: self.engines.borrow().get(&volume)?.clone(),
            is_store: found.is_store(),
            env: Rc::clone(&self.parts.env),
        }))
    }
}

#[derive(Clone)]
struct LocalBlocks {
    engine: Engine,
    is_store: bool,
    env: Rc<dyn Env>,
}

impl LocalBlocks {
    /// Reads `versions` step by step, and returns what `convert` makes of each.
    async fn map<T>(self, versions: Vec<Version>, convert: fn(Option<Bytes>) -> T) -> Option<Vec<T>> {
        let mut converted = Vec::with_capacity(versions.len());
        for step in versions.chunks(STEP_BLOCKS) {
            let read = async {
                for contents in self.engine.read_versions(step).await.ok()? {
                    self.env.give_way().await;
                    converted.push(convert(contents));
                }
                Some(())
            };
            self.engine.in_background(Class::Dedup, step.len(), read).await?;
        }
        Some(converted)
    }
}

/// Returns the first 8 bytes of a block's SHA-256. Blocks are compared before they are shared, so more would gain nothing.
fn fingerprint(contents: &[u8]) -> u64 {
    let digest = Sha256::digest(contents);
    u64::from_be_bytes(*digest.first_chunk().expect("it has 32 bytes")).max(1)
}

impl Blocks for LocalBlocks {
    fn list(&self, from: Lba) -> LocalBoxFuture<'static, Option<BlockPage>> {
        let this = self.clone();
        async move {
            let page = if this.is_store {
                this.engine.list_store_blocks(from)
            } else {
                this.engine.list_blocks(from)
            };
            // A page of the map is about as long as a dozen blocks.
            this.engine.in_background(Class::Dedup, 12, page).await.ok()
        }
        .boxed_local()
    }

    fn fingerprints(&self, versions: Vec<Version>) -> LocalBoxFuture<'static, Option<Vec<u64>>> {
        let hash = |contents: Option<Bytes>| contents.map_or(0, |contents| fingerprint(&contents));
        self.clone().map(versions, hash).boxed_local()
    }

    fn read(&self, versions: Vec<Version>) -> LocalBoxFuture<'static, Option<Vec<Bytes>>> {
        self.clone()
            .map(versions, Option::unwrap_or_default)
            .boxed_local()
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_fingerprint_is_the_start_of_the_sha_256() {
        // FIPS 180-2, appendix B.1.
        assert_eq!(super::fingerprint(b"abc"), 0xba78_16bf_8f01_cfea);
    }
}
