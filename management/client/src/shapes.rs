//! The shapes in which results show the small records of the cluster's state.
//!
//! The state's structs are a storage format, which changes by other rules than the JSON of the manual.

use schemars::JsonSchema;
use serde::{Serialize, Serializer};
use weft_proto::id::BandId;
use weft_state::healing::Policy;
use weft_state::map::Origin;
use weft_state::salvage::{ByteRange, Loss};
use weft_state::scrub::{ScrubPass, ScrubProgress, ScrubState};
use weft_state::services::{BackupSchedule, BackupStatus, PassResult, Qos, Retention};

/// Defines a struct, and its conversion from a stored struct that has the same fields, or more.
macro_rules! shape {
    (
        $(#[$meta:meta])*
        $name:ident from $stored:ident { $($(#[$attribute:meta])* $field:ident: $type:ty $(= $convert:path)?,)* }
    ) => {
        #[derive(Serialize)]
        $(#[$meta])*
        pub(crate) struct $name { $($(#[$attribute])* $field: $type,)* }

        impl From<$stored> for $name {
            fn from(stored: $stored) -> Self {
                Self { $($field: $($convert)?(stored.$field),)* }
            }
        }
    };
}

/// Serializes a stored struct in the shape `T`.
pub(crate) fn shaped<T, R, S>(stored: &R, serializer: S) -> Result<S::Ok, S::Error>
where
    T: From<R> + Serialize,
    R: Clone,
    S: Serializer,
{
    T::from(stored.clone()).serialize(serializer)
}

/// Serializes an optional stored struct in the shape `T`.
pub(crate) fn shaped_option<T, R, S>(stored: &Option<R>, serializer: S) -> Result<S::Ok, S::Error>
where
    T: From<R> + Serialize,
    R: Clone,
    S: Serializer,
{
    stored.clone().map(T::from).serialize(serializer)
}

fn optional<S, T: From<S>>(stored: Option<S>) -> Option<T> {
    stored.map(T::from)
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

shape! {
    /// What a volume's hosts may use together.
    #[derive(JsonSchema)]
    #[schemars(rename = "Qos")]
    QosInfo from Qos {
        /// Commands per second, or 0 for any number.
        max_iops: u64,
        /// Bytes read and written per second, or 0 for any number.
        max_bytes_per_second: u64,
        /// For how long unused allowance is saved, in milliseconds.
        burst_ms: u64,
        /// Its share beside other busy volumes of the same owner.
        weight: u32,
    }
}

shape! {
    /// When and how fast a cluster heals.
    #[derive(JsonSchema)]
    #[schemars(rename = "Policy")]
    PolicyInfo from Policy {
        /// A drive that has been absent for this long is marked out. Large servers take five minutes and more to restart.
        rebuild_delay_seconds: u64,
        /// The same for a drive whose absence leaves data with no failure to spare, where m is at least 2. Guessed: longer
        /// than the restart of an agent.
        critical_rebuild_delay_seconds: u64,
        /// Each node rebuilds at least this fast, however busy its hosts are, in MiB of new chunks per second.
        rebuild_min_mib_per_second: u64,
        /// Each node moves data at most this fast, in MiB of new chunks per second. 0 is no limit.
        rebuild_max_mib_per_second: u64,
        /// Every volume is verified within this time. 0 turns periodic scrubs off.
        scrub_period_seconds: u64,
        /// A drive with more errors than this is drained. 0 turns that off. Guessed.
        drive_error_budget: u64,
        /// Whether chunks move from full drives to empty ones.
        rebalance_data: bool,
        /// Whether the leader moves volumes, to spread their owners and to follow their hosts.
        rebalance_owners: bool,
        /// An agent that has been silent for longer counts as dead, and its volumes fail over.
        node_timeout_seconds: u64,
        /// Freed space is deallocated at most this fast on each drive, in MiB per second. 0 turns that off.
        deallocate_mib_per_second: u64,
        /// A silent agent whose kernel still accepts connections is stalled, and counts as dead only after this time, or after the
        /// node timeout if that is longer.
        stall_timeout_seconds: u64,
    }
}

shape! {
    /// Which backups of a volume are kept.
    #[derive(JsonSchema)]
    #[schemars(rename = "Retention")]
    RetentionInfo from Retention {
        /// Keeps this many of the newest backups.
        keep: u32,
        /// Keeps the backups that are at most this many seconds older than the newest backup.
        keep_within_seconds: u64,
        /// Keeps the last backup of each day (UTC), for this many days that have a backup.
        keep_daily: u32,
        /// Keeps the last backup of each week, for this many weeks that have a backup. Weeks start on Monday.
        keep_weekly: u32,
        /// Keeps the last backup of each month, for this many months that have a backup.
        keep_monthly: u32,
    }
}

shape! {
    /// How a volume, or each volume of a pool, is backed up to one repository.
    #[derive(JsonSchema)]
    #[schemars(rename = "BackupSchedule")]
    BackupRule from BackupSchedule {
        /// The interval of the backups. Intervals are counted from 1970, and one backup is made in each.
        every_seconds: u64,
        /// Which of the scheduled backups are kept.
        retention: RetentionInfo = From::from,
        /// The interval at which the backups are read and verified, or 0 for never.
        verify_every_seconds: u64,
        /// The time of day and the time zone from which intervals are counted, instead of midnight UTC.
        at: Option<String> = optional,
        /// The rate at which the backups together write to the repository, or 0 for no limit.
        max_bytes_per_second: u64,
    }
}

shape! {
    /// The results of one volume's backups to one repository.
    #[derive(JsonSchema)]
    #[schemars(rename = "BackupStatus")]
    BackupStatusInfo from BackupStatus {
        /// When a schedule began to cover the volume.
        scheduled_at: u64,
        /// The point in time whose data the newest scheduled backup holds.
        last_at: Option<u64>,
        /// Why the last attempt has failed.
        error: Option<String>,
        /// When the volume's backups were last verified.
        verified_at: Option<u64>,
        /// The damage that the last check found, or why the check failed.
        damage: Option<String>,
    }
}

shape! {
    /// The result of a de-duplication pass.
    #[derive(JsonSchema)]
    #[schemars(rename = "PassResult")]
    DedupPass from PassResult {
        /// When the pass was requested, in seconds since 1970.
        started_at: u64,
        /// How long the pass took.
        seconds: u64,
        /// The shared data in the store after the pass, before compression.
        data_bytes: u64,
        /// The size of the shared data after compression, in thousandths of its original size, if known.
        stored_per_mille: Option<u16>,
        /// The data that the pass read to compute fingerprints. The fingerprints of all other data were already known.
        hashed_bytes: u64,
        /// The number of volumes that did not respond or could not be read.
        absent_volumes: u32,
        /// The pool had no room for some of the duplicates.
        lacked_room: bool,
    }
}

shape! {
    /// The scrub passes of one volume.
    #[derive(JsonSchema)]
    #[schemars(rename = "ScrubState")]
    ScrubInfo from ScrubState {
        /// Passes started so far, which is the number of the latest.
        passes: u64,
        /// The pass in progress.
        running: Option<ScrubPassInfo> = optional,
        /// The last pass that verified all data that is older than its start.
        last: Option<ScrubPassInfo> = optional,
        /// A later pass, which has ended without the data on missing drives. Its owner verifies that data when the drives are back
        /// or rebuilt, and the pass then becomes `last`.
        #[serde(skip_serializing_if = "Option::is_none")]
        partial: Option<ScrubPassInfo> = optional,
        /// The volume was recovered from the drives, and no pass has finished since. A column may be a stale or incomplete
        /// copy, so the volume may tolerate fewer failures than its bands suggest.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        is_unverified: bool,
    }
}

shape! {
    /// One pass over all bands of a volume.
    #[derive(JsonSchema)]
    #[schemars(rename = "ScrubPass")]
    ScrubPassInfo from ScrubPass {
        /// Counts the volume's passes, from 1.
        number: u64,
        /// When it started, in seconds since 1970.
        started_at: u64,
        /// Who started it.
        by: Origin,
        /// It covers the bands below this one. Later ones did not exist at its start.
        #[schemars(with = "u64")]
        end: BandId,
        /// How far it is, and what it has found.
        progress: ScrubProgressInfo = From::from,
    }
}

shape! {
    /// The totals of a pass.
    #[derive(JsonSchema)]
    #[schemars(rename = "ScrubProgress")]
    ScrubProgressInfo from ScrubProgress {
        /// All bands up to this one have been verified.
        #[schemars(with = "Option<u64>")]
        cursor: Option<BandId>,
        /// Drive space that has been verified.
        verified_bytes: u64,
        /// Drive space of the bands that are left.
        remaining_bytes: u64,
        /// Damaged shards that were repaired.
        repaired: u64,
        /// Damaged shards that could not be repaired.
        unrepaired: u64,
        /// Drive space that could not be verified, because drives are missing. Absent if 0.
        #[serde(skip_serializing_if = "is_zero")]
        unverified_bytes: u64,
        /// Damaged shards whose repair waits for the missing drives. Absent if 0.
        #[serde(skip_serializing_if = "is_zero")]
        postponed: u64,
    }
}

shape! {
    /// What a volume has lost.
    LossInfo from Loss {
        /// Size of the blocks that read as errors.
        lost_bytes: u64,
        /// At most 100 ranges that contain all lost blocks, in ascending order. If there are more ranges, the closest
        /// neighbours are merged.
        lost_ranges: Vec<ByteRange>,
        /// Writes after the last checkpoint before the salvage may have vanished. Their blocks read as they did before.
        recent_writes_may_be_missing: bool,
        /// Bands with more than m lost columns that have not been emptied and freed yet.
        dead_bands: u64,
    }
}
