//! Keeps a served volume in step with its pool's store (`docs/design/dedup.md`).
//!
//! The order is what makes it safe: hold a snapshot, have the engine name it, publish a root, release the former one.

use std::pin::pin;
use std::rc::Rc;

use futures_util::FutureExt as _;
use futures_util::future::select;
use weft_state::ClusterMap;
use weft_state::map::Volume;
use weft_state::services::{self, DedupCommand, Obstacle};
use weft_volume::dedup::{Duty, StoreSnapshot};
use weft_volume::error::VolumeError;
use weft_volume::seams::Base;

use super::{Missing, RETRY, Served};

/// The next step of a member.
enum Step {
    Leave,
    /// Keeps only the snapshots with these UUIDs.
    Release(Vec<[u8; 16]>),
    Hold(services::Base),
    Adopt(services::Base),
    Share(services::Base),
}

/// Returns what is left to do for `volume`, whose engine names the `current` snapshot.
fn next_step(map: &ClusterMap, volume: &Volume, current: Option<StoreSnapshot>) -> Option<Step> {
    let sharing = &volume.services.sharing;
    let joined = map.joined_store(volume).map(|store| store.id);
    if current.is_some_and(|current| Some(current.volume) != joined) {
        return Some(Step::Leave);
    }
    let current = current.map(|current| current.uuid);
    let wanted = map.wanted_store_snapshot(volume);
    let needed = Vec::from_iter(current.into_iter().chain(wanted.map(|wanted| wanted.uuid)));
    if sharing.joined() != joined || sharing.held_snapshots().any(|hold| !needed.contains(&hold.uuid)) {
        return Some(Step::Release(needed));
    }
    let wanted = wanted?;
    if sharing.held_snapshots().all(|hold| *hold != wanted) {
        Some(Step::Hold(wanted))
    } else if current != Some(wanted.uuid) {
        Some(Step::Adopt(wanted))
    } else {
        (sharing.matched != current && map.has_sound_store(volume)).then_some(Step::Share(wanted))
    }
}

impl Served {
    /// Tells the engine how to reach the snapshot that its root names.
    pub(super) fn connect_store(&self, volume: &Volume) {
        if let Some(current) = self.engine.store() {
            let hold = volume
                .services
                .sharing
                .held_snapshots()
                .find(|hold| hold.uuid == current.uuid);
            debug_assert!(
                hold.is_some(),
                "{} holds the snapshot that its root names",
                volume.id
            );
            let reader = hold.and_then(|hold| self.ownership.parts.resources.base(hold));
            self.engine
                .connect_store(reader.unwrap_or_else(|| Rc::new(Missing(0))));
        }
    }

    pub(super) async fn follow_sharing(self) {
        let mut maps = self.ownership.parts.map.subscribe_to(self.volume);
        // The map may lag behind this task's own commands.
        let mut serial = 0;
        let mut logged = None;
        while self.engine.is_serving() {
            let map = maps.borrow_and_update().clone();
            let found = self
                .found(&map)
                .filter(|found| found.services.sharing.serial >= serial);
            let step = found.and_then(|found| next_step(&map, found, self.engine.store()));
            let Some((found, step)) = found.zip(step) else {
                let store = found.and_then(|found| found.services.sharing.joined());
                let mut of_store = self
                    .ownership
                    .parts
                    .map
                    .subscribe_to(store.unwrap_or(self.volume));
                drop((map, of_store.borrow_and_update()));
                select(pin!(self.next_map(&mut maps)), pin!(of_store.changed())).await;
                continue;
            };
            let next_serial = found.services.sharing.serial + 1;
            let command = match self.take_step(&map, found, step).await {
                Ok(command) => command,
                Err(error) => {
                    if logged.replace(error.clone()).as_ref() != Some(&error) && self.engine.is_serving() {
                        tracing::warn!(volume = found.name, %error, "cannot follow the pool's store yet");
                    }
                    self.ownership.sleep(RETRY).await;
                    self.report(found, &error)
                }
            };
            if let Some(command) = command {
                if self.ownership.propose(command.into()).await.is_ok() {
                    serial = next_serial;
                } else {
                    self.ownership.sleep(RETRY).await;
                }
            }
        }
    }

    /// Returns the command that records the step, if it has one.
    async fn take_step(
        &self,
        map: &ClusterMap,
        found: &Volume,
        step: Step,
    ) -> Result<Option<DedupCommand>, VolumeError> {
        let volume = self.volume;
        let epoch = self.owner.epoch;
        let serial = found.services.sharing.serial + 1;
        let joined = |map: &ClusterMap| Some(map.joined_store(self.found(map)?)?.id);
        let is_wanted = || joined(&self.ownership.map()) == joined(map);
        let resources = &self.ownership.parts.resources;
        let duty = Duty {
            is_wanted: &is_wanted,
            memory_bytes: resources.dedup_memory_bytes() / self.ownership.parts.thread.all().count(),
        };
        Ok(match step {
            Step::Leave => self.engine.leave_store(&duty).await.map(|_| None)?,
            Step::Release(keep) => {
                // No checkpoint may follow the final one of a planned move.
                self.engine
                    .is_serving()
                    .then_some(())
                    .ok_or(VolumeError::Closed)?;
                self.engine.checkpoint().await?;
                Some(DedupCommand::Release {
                    volume,
                    epoch,
                    serial,
                    keep,
                })
            }
            Step::Hold(snapshot) => Some(DedupCommand::Hold {
                volume,
                epoch,
                serial,
                snapshot,
            }),
            Step::Adopt(snapshot) => self.adopt(map, found, &snapshot, &duty).await.map(|()| None)?,
            Step::Share(snapshot) => {
                let uuid = snapshot.uuid;
                let is_wanted = || {
                    let now = self.ownership.map();
                    is_wanted() && self.found(&now).is_some_and(|found| now.has_sound_store(found))
                };
                let duty = Duty {
                    is_wanted: &is_wanted,
                    ..duty
                };
                let is_done = self.engine.share_matches(&duty).await?;
                is_done.then_some(DedupCommand::Matched {
                    volume,
                    epoch,
                    serial,
                    uuid,
                })
            }
        })
    }

    async fn adopt(
        &self,
        map: &ClusterMap,
        found: &Volume,
        new: &services::Base,
        duty: &Duty<'_>,
    ) -> Result<(), VolumeError> {
        let resources = &self.ownership.parts.resources;
        let reader: Rc<dyn Base> = resources.base(new).ok_or(VolumeError::StoreUnavailable)?;
        let current = self.engine.store().map(|current| current.uuid);
        let mut holds = found.services.sharing.held_snapshots();
        // After a recovery another snapshot could have the number of the former one.
        let former = holds.find(|hold| Some(hold.uuid) == current && map.base(hold).is_some());
        let changes = |from| match former {
            Some(former) => resources.store_changes(former, new, from),
            None => std::future::ready(Some(everything())).boxed_local(),
        };
        // A recovery rebuilds the holds from the roots, so each root that names the snapshot has to record its hold.
        self.describe(map, found);
        let snapshot = StoreSnapshot {
            volume: new.volume,
            snapshot: new.snapshot,
            uuid: new.uuid,
        };
        let _turn = self.ownership.adoptions.lock().await;
        self.engine
            .adopt_store(snapshot, reader, &changes, duty)
            .await
            .map(drop)
    }

    /// Returns the command that tells the operator of `error`, unless the map has it or health shows its cause.
    fn report(&self, found: &Volume, error: &VolumeError) -> Option<DedupCommand> {
        let obstacle = match error {
            VolumeError::PoolFull => Obstacle::NoRoom,
            VolumeError::BlockLost { .. } => Obstacle::LostBlocks,
            _ => return None,
        };
        let sharing = &found.services.sharing;
        (sharing.obstacle != Some(obstacle)).then_some(DedupCommand::Stalled {
            volume: self.volume,
            epoch: self.owner.epoch,
            serial: sharing.serial + 1,
            obstacle,
        })
    }
}

fn everything() -> weft_volume::map::Changes {
    let all = weft_proto::units::LbaRange {
        start: weft_proto::units::Lba(0),
        count: weft_proto::dedup::STORE_DATA_BLOCKS,
    };
    weft_volume::map::Changes {
        ranges: vec![all],
        next: None,
    }
}
