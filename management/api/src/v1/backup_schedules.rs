//! Schedules of backups.

use schemars::JsonSchema;
use serde::Deserialize;
use weft_client::values::{BackupSchedule, Retention};
use weft_client::{BackupScheduleInfo, BackupSubject};

use crate::Failure;
use crate::failure::Result;
use crate::operation::{Call, Json, Nothing, Operation};
use crate::paging::Paging;
use crate::values::{Bounded, INTEGER_MAX, LabelSelector, Name, within};

pub(super) fn operations() -> Vec<Operation> {
    vec![
        Operation::new(
            "GET /backup-schedules",
            "listBackupSchedules",
            &["backup schedule list"],
            "List the schedules of backups, with the results of each volume",
            async |call, paging: Paging| {
                Ok(paging.of(call.client().backup_schedules(None).await?, |info| {
                    let [volume, pool] =
                        [&info.volume, &info.pool].map(|name| name.as_deref().unwrap_or_default());
                    format!("{volume} {pool} {} {}", info.repository, info.selectors.join(" "))
                }))
            },
        ),
        Operation::new(
            "POST /volumes/{volume}/backup-schedules",
            "setVolumeBackupSchedule",
            &["backup schedule set"],
            "Add or replace a volume's schedule to a repository",
            set,
        ),
        Operation::new(
            "DELETE /volumes/{volume}/backup-schedules/{repository}",
            "removeVolumeBackupSchedule",
            &["backup schedule remove"],
            "Remove a volume's schedule; its backups stay",
            remove,
        ),
        Operation::new(
            "POST /pools/{pool}/backup-schedules",
            "setPoolBackupSchedule",
            &["backup schedule set"],
            "Add or replace a pool's schedule to a repository",
            set,
        ),
        Operation::new(
            "DELETE /pools/{pool}/backup-schedules/{repository}",
            "removePoolBackupSchedule",
            &["backup schedule remove"],
            "Remove a pool's schedule; its backups stay",
            remove,
        ),
        Operation::new(
            "POST /backup-schedules",
            "setSelectorBackupSchedule",
            &["backup schedule set"],
            "Add or replace the schedule of every volume with some labels to a repository",
            set,
        ),
        Operation::new(
            "DELETE /backup-schedules",
            "removeSelectorBackupSchedule",
            &["backup schedule remove"],
            "Remove a selector's schedule; its backups stay",
            async |call, given: SelectorRepository| {
                let subject = BackupSubject::Selector(&given.selector.0);
                Ok(Json(
                    call.client()
                        .remove_backup_schedule(subject, &given.repository.0)
                        .await?,
                ))
            },
        ),
    ]
}

type Count = Bounded<0, 1_000_000>;
type Interval = within!(BackupSchedule::INTERVAL_SECONDS);

/// Which backups of a volume stay. One stays if any rule keeps it.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct RetentionRules {
    /// So many of the newest.
    keep: Option<Count>,
    /// Those that are at most so much older than the newest.
    keep_within_seconds: Option<Bounded<0, INTEGER_MAX>>,
    /// The last of each day (UTC), for so many days that have one.
    keep_daily: Option<Count>,
    /// The same for weeks, which start on Monday.
    keep_weekly: Option<Count>,
    /// The same for months.
    keep_monthly: Option<Count>,
}

impl RetentionRules {
    pub(super) fn rules(&self) -> Retention {
        let count = |count: Option<Count>| count.map_or(0, |count| count.0 as u32);
        Retention {
            keep: count(self.keep),
            keep_within_seconds: self.keep_within_seconds.map_or(0, |age| age.0),
            keep_daily: count(self.keep_daily),
            keep_weekly: count(self.keep_weekly),
            keep_monthly: count(self.keep_monthly),
        }
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NewBackupSchedule {
    /// The name of a repository in the agents' configuration.
    repository: Name,
    /// The interval of the backups.
    every_seconds: Interval,
    /// The time of day and its time zone, such as `02:30 Europe/Berlin`. Default: midnight UTC.
    at: Option<String>,
    /// The most that the backups together write to the repository, or 0 for no limit.
    max_bytes_per_second: Option<Bounded<0, INTEGER_MAX>>,
    retention: RetentionRules,
    /// The interval of their verification, or 0 for never. Default: 30 days.
    verify_every_seconds: Option<Bounded<0, { *BackupSchedule::INTERVAL_SECONDS.end() }>>,
    /// Accept that the location no longer has the earlier backups.
    #[serde(default)]
    new_repository: bool,
    /// The labels of the volumes, where the path names neither a volume nor a pool.
    selector: Option<LabelSelector>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct SelectorRepository {
    selector: LabelSelector,
    /// The name of the schedule's repository.
    repository: Name,
}

fn subject<'a>(call: &'a Call, selector: Option<&'a LabelSelector>) -> Result<BackupSubject<'a>> {
    let volume = call.optional("volume").map(BackupSubject::Volume);
    let named = volume.or(call.optional("pool").map(BackupSubject::Pool));
    let subject = named.xor(selector.map(|selector| BackupSubject::Selector(&selector.0)));
    subject.ok_or_else(|| Failure::invalid("give either a volume or a pool in the path, or `selector`"))
}

async fn set(call: Call, new: NewBackupSchedule) -> Result<Json<Vec<BackupScheduleInfo>>> {
    let schedule = BackupSchedule {
        every_seconds: new.every_seconds.0,
        at: new
            .at
            .as_deref()
            .map(str::parse)
            .transpose()
            .map_err(|error: String| Failure::invalid(error))?,
        max_bytes_per_second: new.max_bytes_per_second.map_or(0, |rate| rate.0),
        retention: new.retention.rules(),
        verify_every_seconds: new
            .verify_every_seconds
            .map_or(BackupSchedule::VERIFY_EVERY_SECONDS_DEFAULT, |every| every.0),
    };
    Ok(Json(
        call.client()
            .set_backup_schedule(
                subject(&call, new.selector.as_ref())?,
                &new.repository.0,
                schedule,
                new.new_repository,
            )
            .await?,
    ))
}

async fn remove(call: Call, _: Nothing) -> Result<Json<Vec<BackupScheduleInfo>>> {
    Ok(Json(
        call.client()
            .remove_backup_schedule(subject(&call, None)?, &call["repository"])
            .await?,
    ))
}
