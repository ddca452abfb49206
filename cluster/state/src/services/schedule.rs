//! Schedules: the leader takes a snapshot in each interval since 1970, and deletes the oldest ones.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, UNIX_EPOCH};

use weft_proto::id::{SnapshotId, VolumeId};

use crate::command::services::{NewSnapshot, ServiceCommand};
use crate::map::schedules::{Schedule, check_interval, format_interval};
use crate::map::security::{Author, Setting};
use crate::map::{Phase, Volume};
use crate::model::Operation;
use crate::model::record::{Services, Snapshot};
use crate::refusal::conflict;
use crate::{ClusterMap, ClusterState, Refusal, Reply, invalid};

pub(crate) const SCHEDULES_MAX: usize = 8;

/// The end of the year 9999, up to which a time has a name.
const TIME_MAX: u64 = 253_402_300_799;

impl Snapshot {
    /// Returns the earliest uptime at which its schedule can have replaced it with right clocks, once that is known.
    pub(crate) fn retained_until(&self, every: u64, schedule: &Schedule) -> Option<u64> {
        // It may be from the very end of its interval.
        let period = every.saturating_mul(schedule.keep.saturating_sub(1).into());
        Some(period.saturating_add_signed(self.uptime?))
    }
}

pub(super) fn check_schedule(every: u64, keep: u32) -> Result<(), Refusal> {
    check_interval(every)?;
    if keep > Schedule::KEEP_MAX {
        return Err(invalid(
            "number to keep",
            format!("{keep} is not from 1 to {}", Schedule::KEEP_MAX),
        ));
    }
    Ok(())
}

impl Services {
    /// Returns the schedules that the volume has by itself, and not from a selector.
    pub fn own_schedules(&self) -> impl Iterator<Item = (&u64, &Schedule)> {
        let all = self.schedules.iter();
        all.filter(|(every, _)| !self.selected_schedules.contains(every))
    }

    /// Returns the time of the newest snapshot that a schedule of this interval has left, or 0.
    pub(super) fn last_scheduled_at(&self, every: u64) -> u64 {
        let newest = self
            .snapshots
            .values()
            .rfind(|snapshot| snapshot.schedule() == Some(every));
        newest.map_or(0, |snapshot| snapshot.created_at)
    }
}

impl ClusterState {
    pub(super) fn set_schedule(&mut self, id: VolumeId, every: u64, keep: u32) -> Result<Reply, Refusal> {
        check_schedule(every, keep)?;
        let Volume { name, services, .. } = self.volume_mut(id)?;
        let own = services.own_schedules().find(|(own, _)| **own == every);
        let kept = own.map_or(0, |(_, own)| own.keep);
        if kept == keep {
            return Ok(Reply::Unchanged);
        }
        if kept == 0 && services.own_schedules().count() >= SCHEDULES_MAX {
            return Err(conflict(format!(
                "volume {name} has {SCHEDULES_MAX} schedules already; remove one first"
            )));
        }
        let last_at = services
            .schedules
            .remove(&every)
            .map_or(0, |before| before.last_at);
        services.selected_schedules.remove(&every);
        services.authors.set(Setting::Schedule(every), None);
        if keep > 0 {
            services.schedules.insert(every, Schedule { keep, last_at });
        }
        self.select_schedules(id, (keep > 0).then_some(every));
        Ok(self.reply_to_change(true))
    }
}

impl ClusterMap {
    /// Whether the schedule of `volume` with the interval `every` may take another snapshot.
    pub fn has_room_for_schedule(&self, volume: &Volume, every: u64) -> bool {
        let is_operators = volume.author_of(Setting::Schedule(every)) == Some(Author::VolumeOperator);
        self.check_snapshot_room(volume, 1).is_ok()
            && (!is_operators || self.check_snapshot_share(volume, 1).is_ok())
    }

    pub(super) fn due_snapshots(&self, unix_now: u64) -> Vec<ServiceCommand> {
        let bases = self
            .existing_volumes()
            .filter_map(|clone| clone.services.cloned_from());
        let bases: BTreeSet<(VolumeId, SnapshotId)> =
            bases.map(|base| (base.volume, base.snapshot)).collect();
        let mut commands = Vec::new();
        let is_active = |volume: &&Volume| {
            let services = &volume.services;
            matches!(volume.phase, Phase::Serving { .. })
                && volume.allows(Operation::Schedule)
                && !services.is_in_flux()
        };
        for volume in self.volumes.values().filter(is_active) {
            for (every, schedule) in &volume.services.schedules {
                let own = volume.services.snapshots.iter().rev();
                let own = own.filter(|(_, snapshot)| snapshot.schedule() == Some(*every));
                // One that is being taken is waited for, and does not count yet.
                let is_idle = own.clone().all(|(_, snapshot)| snapshot.is_ready());
                let old = own
                    .filter(|(_, snapshot)| snapshot.is_ready())
                    .skip(schedule.keep as usize)
                    .filter(|(_, snapshot)| self.has_reached(snapshot.retained_until(*every, schedule)));
                let unused = old.filter(|(id, old)| {
                    !volume.services.is_in_doubt()
                        && old.allowed_hosts.is_empty()
                        && old.holds.is_empty()
                        && !bases.contains(&(volume.id, **id))
                });
                commands.extend(unused.map(|(id, _)| ServiceCommand::DeleteSnapshot {
                    volume: volume.id,
                    snapshot: *id,
                }));
                // Not `<`: a clock that ran far ahead must not stop the schedule once it is corrected.
                let is_due = schedule.last_at / every != unix_now / every;
                if is_idle && is_due && self.has_room_for_schedule(volume, *every) {
                    commands.push(ServiceCommand::CreateSnapshot(scheduled(
                        volume, *every, unix_now,
                    )));
                }
            }
        }
        commands
    }
}

fn scheduled(volume: &Volume, every: u64, at: u64) -> NewSnapshot {
    let time = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(at.min(TIME_MAX)));
    let time = time.to_string().replace(['-', ':'], "");
    // The same for a repetition within the interval, and for no other snapshot.
    let uuid = u128::from_be_bytes(volume.uuid) ^ (u128::from(every) << 64 | u128::from(at / every));
    NewSnapshot {
        name: format!("auto-{}-{time}", format_interval(every)),
        volumes: BTreeMap::from([(volume.id, uuid.to_be_bytes())]),
        at,
        schedule: Some(every),
    }
}
