//! Bases of clones and keys of volumes: a counterpart of `node/agent/src/data/resources.rs`.

use std::rc::{Rc, Weak};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use weft_block::{BlockError, Io};
use weft_buffer::Bytes;
use weft_incarnation::ownership::Resources;
use weft_proto::id::{Sequence, SnapshotId, VolumeId};
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange};
use weft_state::map::Volume;
use weft_state::services::{self, WrappedKey};
use weft_volume::dedup::Blocks;
use weft_volume::map::Changes;
use weft_volume::read_cache::ReadCache;
use weft_volume::seams::{Base, Cipher, Timestamp};

use super::agent::Agent;
use super::command::{HostCommand, Operation};
use super::dedup::WrongBlocks;

/// Time for the base's owner to list one page.
const LIST_LIMIT: Duration = Duration::from_secs(2);

/// Stands in for AES, which would take most of a run's time. Like AES, it decrypts only with the right sequence.
pub(super) struct Scrambler;

impl Cipher for Scrambler {
    fn encrypt(&self, sequence: Sequence, plain: &[u8], stored: &mut [u8]) {
        let pad =
            (sequence.counter ^ sequence.epoch.0.rotate_left(40)).wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
        for (stored, plain) in stored
            .as_chunks_mut::<8>()
            .0
            .iter_mut()
            .zip(plain.as_chunks::<8>().0)
        {
            *stored = (u64::from_le_bytes(*plain) ^ pad).to_le_bytes();
        }
    }

    fn decrypt(&self, sequence: Sequence, stored: &[u8], plain: &mut [u8]) {
        self.encrypt(sequence, stored, plain);
    }

    fn duplicate(&self) -> Option<Box<dyn Cipher + Send>> {
        Some(Box::new(Self))
    }
}

/// Returns a volume's key as the cluster key with this number wraps it.
pub(super) fn wrapped_key(cluster_key: u64) -> WrappedKey {
    WrappedKey {
        cluster_key: format!("{cluster_key:016x}"),
        wrapped: "simulated".into(),
    }
}

/// What one agent gives its volumes.
pub(super) struct AgentResources {
    pub(super) agent: Weak<Agent>,
    /// When its key service first responds. Until then its encrypted volumes are locked.
    pub(super) has_keys_from: Timestamp,
    pub(super) read_cache: Option<Rc<ReadCache>>,
}

impl AgentResources {
    fn has_keys(&self) -> bool {
        self.agent
            .upgrade()
            .is_some_and(|agent| agent.process.now() >= self.has_keys_from)
    }
}

impl Resources for AgentResources {
    fn base(&self, base: &services::Base) -> Option<Rc<dyn Base>> {
        let agent = self.agent.upgrade()?;
        agent.map.borrow().base(base)?;
        let source = Rc::new(RoutedBase {
            agent: Weak::clone(&self.agent),
            base: *base,
        });
        Some(agent.base_cache.open(base, source, agent.process.env()))
    }

    fn blocks(&self, volume: VolumeId) -> Option<Rc<dyn Blocks>> {
        let agent = Weak::clone(&self.agent);
        Some(Rc::new(WrongBlocks { agent, volume }))
    }

    fn store_changes(
        &self,
        since: &services::Base,
        until: &services::Base,
        from: Lba,
    ) -> LocalBoxFuture<'static, Option<Changes>> {
        changes(Weak::clone(&self.agent), Some(since.snapshot), *until, from)
    }

    fn read_cache(&self) -> Option<Rc<ReadCache>> {
        self.read_cache.clone()
    }

    fn cipher(&self, _: &Volume) -> Option<Rc<dyn Cipher>> {
        self.has_keys().then(|| Rc::new(Scrambler) as _)
    }

    fn rewrap(&self, _: &Volume, cluster_key: &str) -> Option<WrappedKey> {
        let number = u64::from_str_radix(cluster_key, 16).ok();
        number.filter(|_| self.has_keys()).map(wrapped_key)
    }
}

/// A snapshot, read as a host of the agent's node would read it.
struct RoutedBase {
    agent: Weak<Agent>,
    base: services::Base,
}

impl Base for RoutedBase {
    fn blocks(&self) -> u64 {
        self.base.size_bytes / BLOCK_BYTES as u64
    }

    fn read(&self, range: LbaRange) -> Io<Bytes> {
        let command = HostCommand {
            volume: self.base.volume,
            range,
            operation: Operation::ReadSnapshot(self.base.snapshot),
        };
        match self.agent.upgrade() {
            Some(agent) => Io::running(agent.submit_single_path(agent.node, command)),
            None => Io::ready(Err(BlockError::NotReady)),
        }
    }

    fn allocated(&self, from: Lba) -> LocalBoxFuture<'static, Option<Changes>> {
        changes(Weak::clone(&self.agent), None, self.base, from)
    }
}

/// Asks the owner of `base` for a page of its changes.
fn changes(
    agent: Weak<Agent>,
    since: Option<SnapshotId>,
    base: services::Base,
    from: Lba,
) -> LocalBoxFuture<'static, Option<Changes>> {
    let list = move |owner: Rc<Agent>| {
        let serving = owner.engines.borrow().get(&base.volume).cloned();
        async move {
            serving?
                .engine
                .changes(since, Some(base.snapshot), from)
                .await
                .ok()
        }
        .boxed_local()
    };
    let ask = async move {
        let agent = agent.upgrade()?;
        let owner = agent.map.borrow().base(&base)?.0.phase.owner()?;
        agent
            .cluster
            .call(&agent.process, owner.node, LIST_LIMIT, list)
            .await
            .ok()?
    };
    ask.boxed_local()
}
