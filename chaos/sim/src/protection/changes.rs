//! The operator's random changes. Many are refused, which is part of the test.

use std::collections::BTreeSet;
use std::time::Duration;

use weft_proto::band::Geometry;
use weft_proto::id::{PoolId, VolumeId};
use weft_state::healing::{HealCommand, PolicySetting};
use weft_state::map::Origin;
use weft_state::services::{DedupCommand, ServiceCommand};
use weft_state::settings::StoredOptions;
use weft_state::tiers::{FastPool, TierCommand};
use weft_state::{ClusterMap, Command};

use super::Tester;
use crate::clones::Model;
use crate::host::volume_id;
use crate::resources::wrapped_key;
use crate::tiers::{CAPACITY_POOL, FAST_POOL, OTHER_POOL};

/// Most volumes of the operator at once.
const VOLUMES_MAX: usize = 5;

const GEOMETRIES: [(u8, u8); 7] = [(2, 0), (1, 1), (2, 1), (3, 1), (1, 2), (2, 2), (3, 2)];

impl Tester {
    /// Slows healing down, and fills the first volume.
    pub(super) async fn start(&mut self) -> Result<(), String> {
        self.limit_healing(1);
        // The drives of a trial return.
        self.set_policy(PolicySetting::RebuildDelaySeconds, 3600);
        self.fill(volume_id(0)).await?;
        if self.cluster.plan.outgrows_store {
            self.outgrow_a_store().await?;
        }
        Ok(())
    }

    fn set_policy(&self, setting: PolicySetting, value: u64) {
        self.cluster
            .must(Command::Heal(HealCommand::SetPolicy { setting, value }));
    }

    fn limit_healing(&self, mib_per_second: u64) {
        let mut settings = [
            PolicySetting::RebuildMinMibPerSecond,
            PolicySetting::RebuildMaxMibPerSecond,
        ];
        // The minimum must never exceed the maximum.
        if mib_per_second > 1 {
            settings.reverse();
        }
        for setting in settings {
            self.set_policy(setting, mib_per_second);
        }
    }

    /// Lets volumes without parity fill a store, and gives a small volume parity before it has shared its blocks. The store then
    /// takes long to follow, which random changes rarely bring about.
    async fn outgrow_a_store(&mut self) -> Result<(), String> {
        let without_parity = Geometry { k: 2, m: 0 };
        let Some(mut volume) = self.create_in(OTHER_POOL, without_parity).await else {
            return Ok(());
        };
        self.fill(volume).await?;
        let index = self.volumes.len() - 1;
        for blocks in [self.cluster.plan.total_blocks() - 1, 16] {
            let Some(copy) = self.clone_into(index, OTHER_POOL, without_parity).await else {
                return Ok(());
            };
            self.await_rest().await?;
            self.volumes[copy].shorten(&mut self.operator, blocks).await;
            volume = self.volumes[copy].volume;
            self.operator.propose(ServiceCommand::Flatten { volume }).await;
            self.operator
                .wait_for(|map| {
                    map.volumes[&volume]
                        .services
                        .cloned_from()
                        .is_none()
                        .then_some(())
                })
                .await;
        }
        self.limit_healing(256);
        self.run_pass(OTHER_POOL).await;
        let has_ended = |map: &ClusterMap| {
            let store = map
                .store_of_pool(OTHER_POOL)
                .and_then(|store| store.services.store.as_ref());
            store.is_none_or(|store| !store.is_running()).then_some(())
        };
        self.operator.wait_for(has_ended).await;
        let geometry = Geometry { k: 2, m: 1 };
        self.operator
            .propose(Command::SetGeometry { volume, geometry })
            .await;
        self.operator.pause(400).await;
        self.limit_healing(1);
        self.run_pass(OTHER_POOL).await;
        self.operator.host.process.sleep(Duration::from_secs(6)).await;
        Ok(())
    }

    /// Makes one change. Returns the index of the volume that the change is about.
    pub(super) async fn change(&mut self) -> Result<Option<usize>, String> {
        let index = self.operator.rng.index(self.volumes.len());
        let volume = self.volumes[index].volume;
        let has_room = self.volumes.len() < VOLUMES_MAX;
        let command = match self.operator.rng.below(24) {
            0 | 1 if has_room => return self.create().await,
            2..=5 if has_room => return Ok(self.clone_volume(index).await),
            0..=6 => {
                self.volumes[index].change(&mut self.operator).await;
                return Ok(Some(index));
            }
            7..=10 => Command::SetGeometry {
                volume,
                geometry: self.any_geometry(),
            },
            11..=13 => TierCommand::MoveVolume {
                volume,
                pool: self.any_pool(),
                geometry: self.operator.rng.chance(1, 2).then(|| self.any_geometry()),
            }
            .into(),
            14 => TierCommand::CancelMove { volume }.into(),
            15 => self.any_flattening(volume),
            16..=19 => {
                self.deduplicate().await;
                return Ok(None);
            }
            20 | 21 => self.any_fast_pool_change(),
            22 => {
                self.disturb().await;
                return Ok(None);
            }
            _ => {
                self.delete(index).await;
                return Ok(None);
            }
        };
        self.propose(command).await;
        Ok(Some(index))
    }

    /// Proposes `command`, at times with the consent to less protection.
    async fn propose(&mut self, mut command: Command) -> bool {
        if self.operator.rng.chance(1, 3) {
            command = self
                .cluster
                .raft
                .inspect(|state| command.with_consent(&state.map));
        }
        self.operator.propose(command).await
    }

    fn any_geometry(&mut self) -> Geometry {
        let (k, m) = GEOMETRIES[self.operator.rng.index(GEOMETRIES.len())];
        Geometry { k, m }
    }

    fn any_pool(&mut self) -> PoolId {
        [CAPACITY_POOL, OTHER_POOL][self.operator.rng.index(2)]
    }

    fn any_flattening(&mut self, volume: VolumeId) -> Command {
        let chosen = StoredOptions {
            no_flatten: Some(false),
            ..StoredOptions::default()
        };
        match self.operator.rng.below(3) {
            0 => ServiceCommand::Flatten { volume },
            1 => ServiceCommand::CancelFlatten { volume },
            _ => ServiceCommand::SetExtraOptions { volume, chosen },
        }
        .into()
    }

    fn any_fast_pool_change(&mut self) -> Command {
        let rng = &mut self.operator.rng;
        if rng.chance(1, 3) {
            return Command::SetPoolGeometry {
                pool: FAST_POOL,
                geometry: Geometry {
                    k: 1,
                    m: rng.between(1, 2) as u8,
                },
            };
        }
        let fast_pool = FastPool {
            pool: FAST_POOL,
            may_be_weaker: rng.chance(1, 3),
        };
        TierCommand::SetFastPool {
            pool: CAPACITY_POOL,
            fast_pool: rng.chance(1, 2).then_some(fast_pool),
        }
        .into()
    }

    fn volume_with_uuid(&self, uuid: [u8; 16]) -> VolumeId {
        let found = self.cluster.raft.inspect(|state| {
            let mut volumes = state.map.volumes.values();
            volumes.find(|volume| volume.uuid == uuid).map(|volume| volume.id)
        });
        found.expect("a volume whose creation was accepted")
    }

    async fn fill(&mut self, volume: VolumeId) -> Result<(), String> {
        self.await_rest().await?;
        let model = Model::filled(volume, &mut self.operator).await;
        self.volumes.push(model);
        Ok(())
    }

    async fn create_in(&mut self, pool: PoolId, geometry: Geometry) -> Option<VolumeId> {
        self.created += 1;
        let mut new = self.cluster.describe_volume(self.created);
        new.pool = pool;
        new.geometry = Some(geometry);
        let uuid = new.uuid;
        let is_created = self.operator.propose(Command::CreateVolume(new)).await;
        is_created.then(|| self.volume_with_uuid(uuid))
    }

    async fn create(&mut self) -> Result<Option<usize>, String> {
        let pool = self.any_pool();
        let geometry = self.any_geometry();
        let Some(volume) = self.create_in(pool, geometry).await else {
            return Ok(None);
        };
        self.fill(volume).await?;
        Ok(Some(self.volumes.len() - 1))
    }

    async fn clone_volume(&mut self, index: usize) -> Option<usize> {
        let pool = self.any_pool();
        let geometry = self.any_geometry();
        self.clone_into(index, pool, geometry).await
    }

    /// Clones a new snapshot, perhaps with a key. Returns the clone's index.
    async fn clone_into(&mut self, index: usize, pool: PoolId, geometry: Geometry) -> Option<usize> {
        let volume = self.volumes[index].volume;
        let snapshot = self.operator.take(&[volume]).await.pop()?.id;
        self.created += 1;
        let mut new = self.cluster.describe_volume(self.created);
        new.pool = pool;
        new.geometry = Some(geometry);
        new.extra.no_flatten = self.operator.rng.chance(1, 3).then_some(true);
        let uuid = new.uuid;
        let has_key = self
            .cluster
            .raft
            .inspect(|state| state.map.volumes[&volume].services.is_encrypted());
        let clone = ServiceCommand::Clone {
            volume,
            snapshot,
            new: Box::new(new),
            key: (has_key || self.operator.rng.chance(1, 6)).then(|| wrapped_key(0)),
        };
        let is_cloned = self.operator.propose(clone).await;
        if !is_cloned || self.operator.rng.chance(1, 2) {
            self.operator
                .propose(ServiceCommand::DeleteSnapshot { volume, snapshot })
                .await;
        }
        if !is_cloned {
            return None;
        }
        let model = self.volumes[index].copied_to(self.volume_with_uuid(uuid));
        self.volumes.push(model);
        Some(self.volumes.len() - 1)
    }

    async fn delete(&mut self, index: usize) {
        let volume = self.volumes[index].volume;
        if self.volumes.len() > 1 && self.operator.propose(Command::DeleteVolume { volume }).await {
            self.volumes.remove(index);
        }
    }

    /// Starts a pass, or turns de-duplication off.
    async fn deduplicate(&mut self) {
        let pool = self.any_pool();
        if self.operator.rng.chance(1, 6) {
            self.operator
                .propose(DedupCommand::SetPool { pool, is_on: false })
                .await;
        } else {
            self.run_pass(pool).await;
        }
        self.operator.pause(2_000).await;
    }

    async fn run_pass(&self, pool: PoolId) {
        self.operator
            .propose(DedupCommand::SetPool { pool, is_on: true })
            .await;
        let requested = self.cluster.raft.inspect(|state| {
            let store = state.map.store_of_pool(pool)?.services.store.as_ref()?;
            Some(store.requested)
        });
        let pass = requested.unwrap_or(0) + 1;
        self.operator
            .propose(DedupCommand::Start { pool, pass, at: 0 })
            .await;
    }

    /// Cuts a server's power, or drains a drive for a while.
    async fn disturb(&mut self) {
        let node = self.cluster.any_node(&mut self.operator.rng);
        if self.operator.rng.chance(1, 2) {
            self.cluster.lose_power(node, (10, 500));
            return;
        }
        let drives = BTreeSet::from_iter(self.cluster.any_drive(node).map(|drive| drive.id()));
        for draining in [true, false] {
            let drain = HealCommand::SetDraining {
                drives: drives.clone(),
                draining,
                by: Origin::Operator,
            };
            self.propose(Command::Heal(drain)).await;
            self.operator.pause(2_000).await;
        }
    }
}
