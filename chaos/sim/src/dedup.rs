//! De-duplication with a job that is deliberately wrong.
//!
//! Fingerprints have 8 bits, so most proposed matches are false, and an operator overwrites and trims the store at random.
//! The hosts' history and the checks of snapshots and clones have to hold all the same.

use std::rc::{Rc, Weak};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use weft_block::{BlockDevice as _, Durability};
use weft_buffer::Bytes;
use weft_proto::id::{PoolId, VolumeId};
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange};
use weft_state::ClusterMap;
use weft_state::services::DedupCommand;
use weft_volume::dedup::{BlockPage, Blocks, Version};

use super::agent::Agent;
use super::cluster::Cluster;
use super::snapshots::Operator;
use super::{HEALED, pass};

/// The number of the operator, above those of snapshots.
const OPERATOR: u16 = 20;
const POOL: PoolId = PoolId(1);
const CALL_LIMIT: Duration = Duration::from_secs(2);

/// The blocks of a volume, as an agent asks its owner for them.
pub(super) struct WrongBlocks {
    pub(super) agent: Weak<Agent>,
    pub(super) volume: VolumeId,
}

impl WrongBlocks {
    fn call<T: 'static>(
        &self,
        call: impl FnOnce(Rc<dyn Blocks>) -> LocalBoxFuture<'static, Option<T>> + 'static,
    ) -> LocalBoxFuture<'static, Option<T>> {
        let agent = Weak::clone(&self.agent);
        let volume = self.volume;
        let serve = move |owner: Rc<Agent>| {
            let blocks = owner.blocks(volume);
            async move { call(blocks?).await }.boxed_local()
        };
        async move {
            let agent = agent.upgrade()?;
            let owner = agent.map.borrow().volumes.get(&volume)?.phase.owner()?;
            agent
                .cluster
                .call(&agent.process, owner.node, CALL_LIMIT, serve)
                .await
                .ok()?
        }
        .boxed_local()
    }
}

impl Blocks for WrongBlocks {
    fn list(&self, from: Lba) -> LocalBoxFuture<'static, Option<BlockPage>> {
        self.call(move |blocks| blocks.list(from))
    }

    fn fingerprints(&self, versions: Vec<Version>) -> LocalBoxFuture<'static, Option<Vec<u64>>> {
        let is_true = self
            .agent
            .upgrade()
            .is_some_and(|agent| agent.cluster.plan.outgrows_store);
        let dropped_bits = if is_true { 0 } else { 56 };
        let whole = self.call(move |blocks| blocks.fingerprints(versions));
        whole
            .map(move |whole| Some(whole?.iter().map(|one| one >> dropped_bits).collect()))
            .boxed_local()
    }

    fn read(&self, versions: Vec<Version>) -> LocalBoxFuture<'static, Option<Vec<Bytes>>> {
        self.call(move |blocks| blocks.read(versions))
    }
}

pub(super) fn schedule(cluster: &Rc<Cluster>) {
    if !cluster.plan.dedups {
        return;
    }
    let mut operator = Operator::start(cluster, OPERATOR);
    let cluster = Rc::clone(cluster);
    Rc::clone(&operator.host).spawn(async move {
        while cluster.is_working() {
            let is_on = !operator.rng.chance(1, 12);
            operator
                .propose(DedupCommand::SetPool { pool: POOL, is_on })
                .await;
            if operator.rng.chance(1, 2) {
                damage_store(&mut operator).await;
            }
            let requested =
                |map: &ClusterMap| Some(map.store_of_pool(POOL)?.services.store.as_ref()?.requested);
            let pass = cluster.raft.inspect(|state| requested(&state.map)).unwrap_or(0) + 1;
            operator
                .propose(DedupCommand::Start {
                    pool: POOL,
                    pass,
                    at: 0,
                })
                .await;
            operator.pause(1500).await;
        }
    });
}

/// Trims or overwrites some of the store's first blocks, whether or not they are shared.
async fn damage_store(operator: &mut Operator) {
    let cluster = Rc::clone(&operator.host.cluster);
    let store = cluster.raft.inspect(|state| {
        let store = state.map.store_of_pool(POOL)?;
        Some((store.id, store.phase.owner()?.node))
    });
    let Some((store, node)) = store else { return };
    let range = LbaRange {
        start: Lba(operator.rng.below(64)),
        count: operator.rng.between(1, 32),
    };
    let fill = operator.rng.below(3) as u8;
    let damage = move |owner: Rc<Agent>| {
        let engine = owner
            .engines
            .borrow()
            .get(&store)
            .map(|serving| serving.engine.clone());
        let data = Bytes::from(vec![fill; range.count as usize * BLOCK_BYTES]);
        async move {
            engine?
                .write(range.start, &[data], Durability::Durable)
                .await
                .ok()
        }
        .boxed_local()
    };
    _ = cluster
        .call(&operator.host.process, node, CALL_LIMIT, damage)
        .await;
}

/// Turns de-duplication off, and waits until all blocks are copied back and the store is gone.
pub(super) fn turn_off(cluster: &Rc<Cluster>) -> Result<(), String> {
    let world = cluster.world();
    let operator = Rc::new(Operator::start(cluster, OPERATOR + 1));
    let is_off = || {
        if cluster.raft.inspect(|state| !state.map.pools[&POOL].dedup) {
            return true;
        }
        let process = operator.host.process.id;
        let operator = Rc::clone(&operator);
        let off = DedupCommand::SetPool {
            pool: POOL,
            is_on: false,
        };
        let is_accepted = world.block_on(process, async move { operator.propose(off).await });
        is_accepted.expect("nobody asks the world to stop")
    };
    let deadline = world.now().after(HEALED);
    let has_store = || {
        cluster
            .raft
            .inspect(|state| state.map.store_of_pool(POOL).is_some())
    };
    // The other operator's last command may still turn it on again.
    while is_off() && has_store() {
        if world.now() >= deadline {
            let volumes = cluster.raft.inspect(|state| {
                Vec::from_iter(
                    state
                        .map
                        .volumes
                        .values()
                        .map(|volume| (volume.id, volume.services.sharing.clone())),
                )
            });
            return Err(format!(
                "the store stays although de-duplication is off: {volumes:?}"
            ));
        }
        pass(&world, Duration::from_millis(100));
    }
    Ok(())
}
