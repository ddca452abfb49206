//! The records of snapshot and backup schedules, and of their results.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Range, RangeInclusive};

use serde::{Deserialize, Serialize};
use weft_message::message;
use weft_proto::id::NodeId;

use super::time_of_day::TimeOfDay;
use crate::defaults::is_default;
use crate::refusal::{Refusal, invalid};

pub(crate) const INTERVAL_SECONDS: RangeInclusive<u64> = 5..=366 * 86_400;

/// A schedule of one volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    /// How many of its snapshots stay.
    pub keep: u32,
    /// When it last asked for one, in seconds since 1970, or 0.
    pub last_at: u64,
}

impl Schedule {
    /// The largest value of [`Self::keep`].
    pub const KEEP_MAX: u32 = 1000;
}

/// The allowed limits on the bandwidth of a replication or of a schedule of backups, other than 0.
pub const BYTES_PER_SECOND: RangeInclusive<u64> = 1 << 20..=1 << 40;

pub(crate) fn check_bandwidth(rate: u64) -> Result<(), Refusal> {
    if rate > 0 && !BYTES_PER_SECOND.contains(&rate) {
        let reason = format!("{rate} is not from 1 MiB to 1 TiB per second, or 0 for none");
        return Err(invalid("bandwidth limit", &reason));
    }
    Ok(())
}

pub(crate) fn check_interval(every: u64) -> Result<(), Refusal> {
    if !INTERVAL_SECONDS.contains(&every) {
        return Err(invalid(
            "interval",
            format!("{} is not from 5s to 366d", format_interval(every)),
        ));
    }
    Ok(())
}

/// Formats an interval in the largest unit that divides it, such as `90m` or `7d`.
#[must_use]
pub fn format_interval(seconds: u64) -> String {
    let mut units = [(86_400, "d"), (3600, "h"), (60, "m")].into_iter();
    let (length, unit) = units
        .find(|(length, _)| seconds > 0 && seconds.is_multiple_of(*length))
        .unwrap_or((1, "s"));
    format!("{}{unit}", seconds / length)
}

/// The schedules of all volumes that one selector selects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Selection {
    /// The number of snapshots that stay, by interval in seconds.
    pub snapshots: BTreeMap<u64, u32>,
    /// By repository.
    pub backups: BTreeMap<String, BackupSchedule>,
}

impl Selection {
    pub(crate) fn len(&self) -> usize {
        self.snapshots.len() + self.backups.len()
    }
}

/// Which backups of a volume are kept. A backup is kept if any rule keeps it. A rule with the value 0 keeps nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Retention {
    /// Keeps this many of the newest backups.
    pub keep: u32,
    /// Keeps the backups that are at most this many seconds older than the newest backup.
    pub keep_within_seconds: u64,
    /// Keeps the last backup of each day (UTC), for this many days that have a backup.
    pub keep_daily: u32,
    /// Keeps the last backup of each week, for this many weeks that have a backup. Weeks start on Monday.
    pub keep_weekly: u32,
    /// Keeps the last backup of each month, for this many months that have a backup.
    pub keep_monthly: u32,
}

impl Retention {
    /// Whether no rule is set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl fmt::Display for Retention {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts = [
            (self.keep, "newest"),
            (self.keep_daily, "daily"),
            (self.keep_weekly, "weekly"),
            (self.keep_monthly, "monthly"),
        ];
        let counts = counts.into_iter().filter(|(count, _)| *count > 0);
        let mut rules = Vec::from_iter(counts.map(|(count, kind)| format!("{count} {kind}")));
        if self.keep_within_seconds > 0 {
            rules.push(format!(
                "all within {}",
                format_interval(self.keep_within_seconds)
            ));
        }
        f.write_str(&rules.join(", "))
    }
}

/// How a volume, or each volume of a pool, is backed up to one repository.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSchedule {
    /// The interval of the backups. Intervals are counted from 1970, and one backup is made in each.
    pub every_seconds: u64,
    /// Which of the scheduled backups are kept.
    pub retention: Retention,
    /// The interval at which the backups are read and verified, or 0 for never.
    pub verify_every_seconds: u64,
    /// The local time from which intervals are counted, instead of midnight UTC. Level 9.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<TimeOfDay>,
    /// The rate at which the backups together write to the repository, or 0 for no limit. Level 9.
    #[serde(default, skip_serializing_if = "is_default")]
    pub max_bytes_per_second: u64,
}

impl BackupSchedule {
    /// The allowed range of the backup interval and of the verification interval.
    pub const INTERVAL_SECONDS: RangeInclusive<u64> = INTERVAL_SECONDS;

    /// The interval of verification unless the user chooses one.
    pub const VERIFY_EVERY_SECONDS_DEFAULT: u64 = 30 * 86_400;

    /// Returns the interval that contains `time`. Both count seconds since 1970.
    #[must_use]
    pub fn interval_at(&self, time: u64) -> Range<u64> {
        let every = self.every_seconds;
        let start = time - time % every;
        let local = self.at.and_then(|at| at.interval_at(every, time));
        local.unwrap_or(start..start.saturating_add(every))
    }

    /// Whether the interval that contains `time` is the present one. A time in the future is not, so that a clock that ran
    /// ahead does not stop the schedule once it is corrected.
    #[must_use]
    pub fn is_current(&self, time: u64, unix_now: u64) -> bool {
        self.interval_at(unix_now).contains(&time)
    }

    /// Describes the interval and the time of day.
    #[must_use]
    pub fn times(&self) -> String {
        let every = format_interval(self.every_seconds);
        self.at.map_or(every.clone(), |at| format!("{every} at {at}"))
    }

    /// Returns a schedule that makes, keeps and verifies at least the backups that either schedule does.
    pub(crate) fn covering(self, other: Self) -> Self {
        let verifications = [self.verify_every_seconds, other.verify_every_seconds].into_iter();
        let [one, another] = [self.retention, other.retention];
        let rates = [self.max_bytes_per_second, other.max_bytes_per_second].into_iter();
        let leading = std::cmp::min_by_key(self, other, |one| (one.every_seconds, one.at.is_none()));
        Self {
            every_seconds: leading.every_seconds,
            at: leading.at,
            max_bytes_per_second: rates.filter(|rate| *rate > 0).min().unwrap_or(0),
            retention: Retention {
                keep: one.keep.max(another.keep),
                keep_within_seconds: self
                    .kept_seconds_beside(other)
                    .max(other.kept_seconds_beside(self)),
                keep_daily: one.keep_daily.max(another.keep_daily),
                keep_weekly: one.keep_weekly.max(another.keep_weekly),
                keep_monthly: one.keep_monthly.max(another.keep_monthly),
            },
            verify_every_seconds: verifications.filter(|every| *every > 0).min().unwrap_or(0),
        }
    }

    /// Whether this schedule makes and keeps at least the backups that `other` does.
    pub(crate) fn keeps_as_much_as(self, other: Self) -> bool {
        let both = self.covering(other);
        both.every_seconds == self.every_seconds && both.retention == self.retention
    }

    /// Returns the age up to which this schedule's backups must stay when it is combined with `other`. If `other` is more
    /// frequent, its backups would use up the count `keep`, so that count is converted to an age.
    fn kept_seconds_beside(self, other: Self) -> u64 {
        let by_number = self.every_seconds * u64::from(self.retention.keep);
        let by_number = if other.every_seconds < self.every_seconds {
            by_number
        } else {
            0
        };
        by_number.max(self.retention.keep_within_seconds)
    }

    pub(crate) fn check(&self) -> Result<(), Refusal> {
        let verification = Some(self.verify_every_seconds).filter(|every| *every > 0);
        [self.every_seconds]
            .into_iter()
            .chain(verification)
            .try_for_each(check_interval)?;
        check_bandwidth(self.max_bytes_per_second)?;
        if self.at.is_some() && !self.every_seconds.is_multiple_of(3600) {
            return Err(invalid(
                "interval",
                "whole hours for a schedule with a time of day",
            ));
        }
        if self.retention.is_empty() {
            return Err(invalid(
                "retention",
                message!("say which backups stay, such as with --keep 7"),
            ));
        }
        Ok(())
    }
}

/// The results of one volume's backups to one repository. Times are seconds since 1970.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupStatus {
    /// When a schedule began to cover the volume.
    pub scheduled_at: u64,
    /// The point in time whose data the newest scheduled backup holds.
    pub last_at: Option<u64>,
    /// Why the last attempt has failed.
    pub error: Option<String>,
    /// When the volume's backups were last verified.
    pub verified_at: Option<u64>,
    /// The damage that the last check found, or why the check failed.
    pub damage: Option<String>,
}

impl BackupStatus {
    /// Whether the volume has missed a whole interval of `schedule`.
    #[must_use]
    pub fn is_overdue(&self, schedule: &BackupSchedule, unix_now: u64) -> bool {
        let every = schedule.every_seconds;
        let due_at = self
            .last_at
            .map_or(self.scheduled_at, |at| schedule.interval_at(at).end);
        // A minute covers a failover.
        unix_now > due_at.saturating_add(every + 60)
    }
}

/// A repository that schedules name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RepositoryStatus {
    /// The node that makes the backups to this repository.
    pub runner: Option<NodeId>,
    /// The repository's ID, once a runner has opened it. The ID distinguishes the repository from an empty mount point.
    pub id: Option<String>,
    /// Why the last attempt to open the repository failed.
    pub error: Option<String>,
    /// Why the last prune has failed.
    pub prune_error: Option<String>,
}
