//! Scrubs the volumes that this incarnation owns, and records the errors of drives (`docs/design/scrub.md`).
//!
//! The leader or an operator starts a pass, and the owner performs it. One band is scrubbed at a time on each node:
//! first those in which a read has met damage, then an operator's passes, then periodic ones. Damage that cannot be repaired counts in
//! the running pass, and starts a pass if none is running, so that health reports the damage at once.
//!
//! A pass that cannot reach some drives ends as a partial pass. The owner keeps that pass, and completes it when it can.

mod pass;

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use weft_proto::id::{BandId, DriveId, VolumeId};
use weft_state::healing::HealCommand;
use weft_state::map::Origin;
use weft_state::scrub::ScrubProgress;
use weft_state::{ClusterMap, Command};
use weft_volume::engine::{Engine, Scrubbed};
use weft_volume::error::VolumeError;
use weft_volume::seams::Timestamp;

use crate::ownership::Ownership;
use crate::time::within;
use pass::{Pass, Starts};

/// Longest time between two checks of the engines for errors and damaged bands.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Interval at which a scrub that is running or held up checks whether its volume is being rebuilt.
const REBUILD_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A node records the progress of one unfinished pass in this time. Each record sends a new map to all nodes.
const RECORD_INTERVAL: Duration = Duration::from_secs(30);

/// A band is put off after this time, so that a repair that waits for space does not stop all other scrubs. The largest
/// band takes 21 minutes at the lowest rate that an operator can set.
const BAND_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// How long to wait for the map to show an error count that was committed. The next count builds on it.
const MAP_TIMEOUT: Duration = Duration::from_secs(2);

/// The scrubbing of one epoch of one volume.
struct VolumeScrub {
    engine: Engine,
    pass: Option<Pass>,
    /// The progress that Raft has of `pass`, and whether it knows that the pass has finished.
    recorded: (ScrubProgress, bool),
    recorded_at: Timestamp,
    /// Bands in which reads have met damage.
    damaged: BTreeSet<BandId>,
    /// Bands with damage that could not be repaired. Each new pass scrubs these bands first.
    unrepaired: BTreeSet<BandId>,
}

/// Why a band is scrubbed, most urgent first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reason {
    Damage,
    Operator,
    Period,
}

struct Scrubber {
    ownership: Rc<Ownership>,
    /// The volumes that have a pass or damage, or were active at the last step.
    volumes: BTreeMap<VolumeId, VolumeScrub>,
    starts: Starts,
    next_record_at: Timestamp,
}

/// Scrubs the volumes of `ownership` for as long as the incarnation lives.
pub async fn run(ownership: Rc<Ownership>) {
    let env = Rc::clone(&ownership.parts().env);
    let mut maps = ownership.parts().map.subscribe();
    let mut scrubber = Scrubber {
        ownership,
        volumes: BTreeMap::new(),
        starts: Starts::default(),
        next_record_at: env.now().after(RECORD_INTERVAL),
    };
    loop {
        let map = maps.borrow_and_update().clone();
        let pause = scrubber.step(&map).await;
        // A band may take no I/O at all.
        env.give_way().await;
        drop(map);
        if !pause.is_zero() {
            scrubber.ownership.pause_after_pass().await;
            within(&*env, pause, maps.changed()).await;
        }
    }
}

impl Scrubber {
    fn now(&self) -> Timestamp {
        self.ownership.parts().env.now()
    }

    /// Records what has been found, and scrubs one band if one is due. Returns how long to wait for the next step.
    async fn step(&mut self, map: &ClusterMap) -> Duration {
        self.follow(map);
        self.record_errors().await;
        self.record_progress().await;
        self.start_passes_for_damage().await;
        let (now, mut pause) = (self.now(), POLL_INTERVAL);
        let mut next = None;
        for (id, volume) in &self.volumes {
            let Some((reason, due_at)) = volume.next_due(map.policy.scrub_period_seconds) else {
                continue;
            };
            if due_at > now {
                pause = pause.min(due_at.since(now));
            } else if self.ownership.healer().is_working_on(*id) || !volume.engine.is_leased() {
                pause = pause.min(REBUILD_POLL_INTERVAL);
            } else if next.is_none_or(|best| (reason, due_at, *id) < best) {
                next = Some((reason, due_at, *id));
            }
        }
        let Some((reason, _, id)) = next else {
            return pause;
        };
        let volume = self.volumes.get_mut(&id).expect("the volume was just chosen");
        // The next step has to take what the scrub finds.
        self.ownership.activate(id);
        if reason == Reason::Damage {
            if let Some(band) = volume.damaged.pop_first() {
                let scrubbed = scrub_band(&self.ownership, id, &volume.engine, band).await;
                volume.note_unrepaired(band, &scrubbed);
            }
        } else if let Some(pass) = &mut volume.pass
            && let Some(band) = pass.next_band(now, |band| volume.engine.is_band_reachable(band))
        {
            let scrubbed = scrub_band(&self.ownership, id, &volume.engine, band).await;
            pass.band_ended(band, &scrubbed);
            volume.note_unrepaired(band, &scrubbed);
        }
        Duration::ZERO
    }

    /// Brings the volumes and their passes in line with the engines and the map.
    fn follow(&mut self, map: &ClusterMap) {
        let (now, engines) = (self.now(), self.ownership.take_recently_active());
        let (period, count) = (map.policy.scrub_period_seconds, self.ownership.engine_count());
        self.volumes.retain(|id, volume| {
            let has_work =
                volume.pass.is_some() || !volume.damaged.is_empty() || !volume.unrepaired.is_empty();
            let is_served = |engine: Engine| engine.epoch() == volume.engine.epoch();
            has_work && self.ownership.engine(*id).is_some_and(is_served)
        });
        for (id, engine) in engines {
            let epoch = engine.epoch();
            let volume = self.volumes.entry(id).or_insert_with(|| VolumeScrub {
                engine,
                pass: None,
                recorded: Default::default(),
                recorded_at: now,
                damaged: BTreeSet::new(),
                unrepaired: BTreeSet::new(),
            });
            volume.damaged.append(&mut volume.engine.take_damaged_bands());
            // A map from before the epoch may have an old cursor.
            let current = map.volumes.get(&id).filter(|volume| volume.epoch == epoch);
            let scrub = current.map(|volume| volume.scrub).unwrap_or_default();
            let wanted = scrub.current();
            if wanted.map(|pass| pass.number) != volume.pass.as_ref().map(|pass| pass.number) {
                volume.recorded = (wanted.map(|pass| pass.progress).unwrap_or_default(), false);
                volume.pass = wanted.map(|pass| {
                    let bands = volume.engine.band_usage().into_iter().map(|usage| usage.band);
                    let sizes =
                        bands.map(|band| (band.id, band.chunk_size.bytes() * u64::from(band.geometry.n())));
                    Pass::resume(self.starts.take(now, pass.by, period, count), &pass, sizes)
                });
                if let Some(pass) = &mut volume.pass {
                    if scrub.running.is_none() {
                        pass.await_drives();
                    }
                    volume.damaged.append(&mut volume.unrepaired);
                }
            }
        }
    }

    /// Starts a pass on each volume with damage that no pass has recorded.
    async fn start_passes_for_damage(&self) {
        for (id, _) in self
            .volumes
            .iter()
            .filter(|(_, volume)| !volume.unrepaired.is_empty())
        {
            let scrub = self.ownership.map().volumes.get(id).map(|volume| volume.scrub);
            let Some(scrub) = scrub.filter(|scrub| scrub.running.is_none() && scrub.unrepaired() == 0) else {
                continue;
            };
            let command = Command::StartScrub {
                volume: *id,
                pass: scrub.passes + 1,
                // The leader sets the time.
                at: 0,
                by: Origin::Automatic,
            };
            if let Err(refusal) = self.ownership.propose(command).await {
                tracing::debug!(volume = %id, %refusal, "scrub not started");
            }
        }
    }

    /// Adds the errors that the engines have found to the drives' counts.
    async fn record_errors(&self) {
        let mut found: BTreeMap<DriveId, u64> = BTreeMap::new();
        for (drive, errors) in self
            .volumes
            .values()
            .flat_map(|volume| volume.engine.take_drive_errors())
        {
            *found.entry(drive).or_default() += errors;
        }
        for (drive, errors) in found {
            let count = |map: &ClusterMap| map.drives.get(&drive).map(|drive| drive.errors);
            let Some(total) = count(&self.ownership.map()).map(|before| before.saturating_add(errors)) else {
                continue;
            };
            let command = Command::Heal(HealCommand::RecordDriveErrors { drive, total });
            if let Err(refusal) = self.ownership.propose(command).await {
                tracing::debug!(%drive, %refusal, "drive errors not recorded");
                continue;
            }
            let parts = self.ownership.parts();
            let mut maps = parts.map.subscribe();
            let shown = async {
                while count(&maps.borrow_and_update()).is_some_and(|count| count < total) {
                    maps.changed().await;
                }
            };
            within(&*parts.env, MAP_TIMEOUT, shown).await;
        }
    }

    /// Records every pass that has finished or found its first lasting damage, and now and then the pass that has waited longest.
    async fn record_progress(&mut self) {
        let now = self.now();
        let mut behind: Vec<_> = self
            .volumes
            .iter_mut()
            .filter(|(_, volume)| volume.has_news())
            .collect();
        behind.sort_by_key(|(_, volume)| volume.recorded_at);
        for (id, volume) in behind {
            let Some(pass) = &volume.pass else { continue };
            let (progress, finished) = pass.record();
            let is_first_damage = progress.unrepaired > 0 && volume.recorded.0.unrepaired == 0;
            let has_ended = finished && (!volume.recorded.1 || progress.unverified_bytes == 0);
            if !has_ended && !is_first_damage {
                if now < self.next_record_at {
                    continue;
                }
                self.next_record_at = now.after(RECORD_INTERVAL);
            }
            let command = Command::RecordScrub {
                volume: *id,
                epoch: volume.engine.epoch(),
                pass: pass.number,
                progress,
                finished,
            };
            match self.ownership.propose(command).await {
                Ok(_) if has_ended => tracing::info!(
                    volume = %id,
                    pass = pass.number,
                    verified_bytes = progress.verified_bytes,
                    unverified_bytes = progress.unverified_bytes,
                    repaired = progress.repaired,
                    unrepaired = progress.unrepaired,
                    "scrub finished"
                ),
                Ok(_) => {}
                // The epoch has ended, and the next owner goes on from the last record.
                Err(refusal) => tracing::debug!(volume = %id, %refusal, "scrub progress not recorded"),
            }
            (volume.recorded, volume.recorded_at) = ((progress, finished), now);
        }
    }
}

impl VolumeScrub {
    /// Returns why and when the next band is due, if there is one.
    fn next_due(&self, period_seconds: u64) -> Option<(Reason, Timestamp)> {
        if !self.damaged.is_empty() {
            return Some((Reason::Damage, Timestamp(0)));
        }
        let pass = self.pass.as_ref()?;
        let reason = match pass.by {
            Origin::Operator => Reason::Operator,
            Origin::Automatic => Reason::Period,
        };
        Some((reason, pass.due_at(period_seconds)?))
    }

    fn note_unrepaired(&mut self, band: BandId, scrubbed: &Scrubbed) {
        // Drives that return may make the damage of an incomplete band repairable.
        if scrubbed.is_complete && scrubbed.unrepaired > 0 {
            self.unrepaired.insert(band);
            if let Some(pass) = &mut self.pass {
                pass.count_unrepaired(band, scrubbed.unrepaired);
            }
        }
    }

    fn has_news(&self) -> bool {
        let pass = self.pass.as_ref();
        pass.is_some_and(|pass| pass.record() != self.recorded)
    }
}

/// Scrubs one band. It stops, with an incomplete result, when a rebuild of the volume starts.
async fn scrub_band(ownership: &Ownership, volume: VolumeId, engine: &Engine, band: BandId) -> Scrubbed {
    let (env, healer) = (&*ownership.parts().env, ownership.healer());
    let deadline = env.now().after(BAND_TIMEOUT);
    let mut scrub = pin!(engine.scrub_band(band));
    let result = loop {
        match within(env, REBUILD_POLL_INTERVAL, scrub.as_mut()).await {
            Some(result) => break result,
            None if healer.is_working_on(volume) || env.now() >= deadline => return Scrubbed::default(),
            None => {}
        }
    };
    let complete = Scrubbed {
        is_complete: true,
        ..Scrubbed::default()
    };
    match result {
        Ok(scrubbed) => scrubbed,
        // The band has been freed.
        Err(VolumeError::UnknownBand { .. }) => complete,
        // The map is needed to tell damage from stripes that are not in use.
        Err(error) if error.waits_for_drives() => Scrubbed {
            unreachable_bytes: u64::MAX,
            ..Scrubbed::default()
        },
        Err(error @ VolumeError::Map(_)) => {
            tracing::error!(%volume, %band, %error, "scrub cannot repair the band: a block of the page map is lost");
            Scrubbed {
                unrepaired: 1,
                ..complete
            }
        }
        Err(error) => {
            tracing::debug!(%volume, %band, %error, "band not scrubbed; it is tried again later");
            Scrubbed::default()
        }
    }
}
