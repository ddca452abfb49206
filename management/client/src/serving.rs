//! Whether a host that connects now gets its I/O done.

use std::time::Duration;

use tokio::time::Instant;
use weft_message::message;
use weft_proto::id::VolumeId;
use weft_proto::nqn::Nqn;
use weft_state::Scope;
use weft_state::map::Volume;
use weft_state::redundancy::VolumeHealth;

use crate::{Client, Error, Result, poll_interval};

/// How long a volume may be unavailable before a new mount is refused. It covers a failover.
const FAILOVER_WAIT: Duration = Duration::from_secs(10);

/// How long a call waits before it asks whether its volume is lost, and between two such questions.
const LOSS_INTERVAL: Duration = Duration::from_secs(2);

/// A salvaged volume is served while its surviving blocks are copied.
fn is_being_salvaged(volume: &Volume) -> bool {
    let loss = volume.salvage.loss.as_ref();
    loss.is_some_and(|loss| loss.dead_bands > 0)
}

impl Client {
    /// Returns the refusal of a call that waits for one of `volumes`, once that volume is lost.
    pub(crate) async fn until_lost(&self, volumes: &[VolumeId]) -> Error {
        loop {
            tokio::time::sleep(LOSS_INTERVAL).await;
            // The call has a limit of its own, and reports a cluster that does not reply.
            if let Ok(Some(name)) = self.lost_among(volumes).await {
                return Error::refused(format!("volume {name} is lost"))
                    .with_hint(message!("`weft health` names the way out"));
            }
        }
    }

    async fn lost_among(&self, volumes: &[VolumeId]) -> Result<Option<String>> {
        let map = self.map_of(&Scope::of(volumes.iter().copied())).await?;
        let health = self.assessment_for(&map).await?;
        let is_lost = |volume: &&Volume| {
            let status = health.volumes.get(&volume.id);
            status.is_some_and(|status| status.health == VolumeHealth::Lost) && !is_being_salvaged(volume)
        };
        let mut known = volumes.iter().filter_map(|id| map.volumes.get(id));
        Ok(known.find(is_lost).map(|volume| volume.name.clone()))
    }

    /// Checks that the volume or snapshot `subnqn` is served. The first read of a new device would otherwise wait without a limit,
    /// and could not be interrupted.
    ///
    /// # Errors
    /// `Refused` if the cluster is shut down, or if the volume is unavailable.
    pub async fn check_served(&self, subnqn: &Nqn) -> Result<()> {
        let map = self.map_of(&Scope::of_subsystem(subnqn)).await?;
        map.check_running()?;
        let presents = |volume: &&Volume| {
            let mut snapshots = volume.services.snapshots.values();
            let cluster = map.cluster.as_ref();
            volume.subnqn == *subnqn
                || cluster
                    .is_some_and(|cluster| snapshots.any(|snapshot| snapshot.subnqn(cluster.id) == *subnqn))
        };
        let Some(volume) = map.existing_volumes().find(presents) else {
            return Ok(());
        };
        let started = Instant::now();
        loop {
            let health = self.assessment_of(&Scope::of([volume.id])).await?;
            let status = health.volumes.get(&volume.id);
            let Some(status) = status.filter(|status| status.health >= VolumeHealth::Unavailable) else {
                return Ok(());
            };
            if status.health == VolumeHealth::Lost || status.is_locked || started.elapsed() >= FAILOVER_WAIT {
                if is_being_salvaged(volume) {
                    return Ok(());
                }
                return Err(Error::refused(format!("volume {} is not served", volume.name))
                    .because(weft_message::Reason::NotServed {
                        volume: volume.name.clone(),
                    })
                    .with_hint(message!("`weft health` says why")));
            }
            tokio::time::sleep(poll_interval(started.elapsed())).await;
        }
    }
}
