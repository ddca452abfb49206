//! Snapshots and their schedules.

use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_client::{ByteRange, Error, SnapshotInfo};

use super::Force;
use crate::Failure;
use crate::failure::Result;
use crate::operation::{Call, Created, Json, Nothing, Operation};
use crate::paging::Paging;
use crate::values::{Bounded, INTEGER_MAX, LabelSelector, Name};

pub(super) fn operations() -> Vec<Operation> {
    let list = async |call: Call, paging: Paging| {
        let snapshots = call.client().snapshots(call.optional("volume")).await?;
        Ok(paging.of(snapshots, |snapshot| {
            format!("{}@{}", snapshot.volume, snapshot.name)
        }))
    };
    let schedules = async |call: Call, paging: Paging| {
        let schedules = call.client().schedules(call.optional("volume")).await?;
        Ok(paging.of(schedules, |schedule| {
            format!("{} {:020}", schedule.volume, schedule.every_seconds)
        }))
    };
    vec![
        Operation::new(
            "GET /snapshots",
            "listAllSnapshots",
            &["snapshot list"],
            "List the snapshots of all volumes",
            list,
        ),
        Operation::new(
            "GET /volumes/{volume}/snapshots",
            "listSnapshots",
            &["snapshot list"],
            "List a volume's snapshots, with the data that each alone holds",
            list,
        ),
        Operation::new(
            "POST /volumes/{volume}/snapshots",
            "createSnapshot",
            &["snapshot create"],
            "Take a snapshot",
            async |call, new: NewSnapshot| {
                let (mut taken, existed) = call
                    .client()
                    .create_snapshots_if_not_exist(&[&call["volume"]], &new.name.0)
                    .await?;
                Ok(Created {
                    object: taken.remove(0),
                    existed,
                })
            },
        ),
        Operation::new(
            "POST /snapshot-groups",
            "createSnapshotGroup",
            &["snapshot group"],
            "Take snapshots of several volumes at one point",
            async |call, new: NewGroup| {
                let volumes: Vec<String> = match (new.volumes, new.selector) {
                    (Some(volumes), None) => volumes.into_iter().map(|name| name.0).collect(),
                    (None, Some(selector)) => call.client().select(&selector.0).await?,
                    _ => return Err(Failure::invalid("give either `volumes` or `selector`")),
                };
                let (object, existed) = call
                    .client()
                    .create_snapshots_if_not_exist(&volumes, &new.name.0)
                    .await?;
                Ok(Created { object, existed })
            },
        ),
        Operation::new(
            "GET /volumes/{volume}/snapshots/{snapshot}",
            "getSnapshot",
            &["snapshot list"],
            "One snapshot",
            get,
        ),
        Operation::new(
            "DELETE /volumes/{volume}/snapshots/{snapshot}",
            "deleteSnapshot",
            &["snapshot delete"],
            "Delete a snapshot; with force even if it has hosts",
            async |call, given: Force| {
                Ok(Json(
                    call.client()
                        .delete_snapshot(&call["volume"], &call["snapshot"], given.force)
                        .await?,
                ))
            },
        ),
        Operation::new(
            "POST /volumes/{volume}/snapshot-deletions",
            "deleteSnapshots",
            &["snapshot delete"],
            "Delete several snapshots, or with dry_run count the data that only they hold",
            async |call, given: Deletion| {
                let names = Vec::from_iter(given.snapshots.iter().map(|name| name.0.as_str()));
                Ok(Json(
                    call.client()
                        .delete_snapshots(&call["volume"], &names, given.force, given.dry_run)
                        .await?,
                ))
            },
        ),
        Operation::new(
            "POST /volumes/{volume}/snapshots/{snapshot}/revert",
            "revertVolume",
            &["snapshot revert"],
            "Give a detached volume the contents of its snapshot",
            async |call, _: Nothing| {
                Ok(Json(
                    call.client()
                        .revert_volume(&call["volume"], &call["snapshot"])
                        .await?,
                ))
            },
        ),
        Operation::new(
            "POST /volumes/{volume}/snapshots/{snapshot}/holds",
            "holdSnapshot",
            &["snapshot hold"],
            "Keep a snapshot and its volume from being deleted",
            async |call, new: NewHold| {
                Ok(Json(
                    call.client()
                        .hold_snapshot(&call["volume"], &call["snapshot"], &new.name.0)
                        .await?,
                ))
            },
        ),
        Operation::new(
            "DELETE /volumes/{volume}/snapshots/{snapshot}/holds/{hold}",
            "releaseSnapshot",
            &["snapshot release"],
            "Remove a hold",
            async |call, _: Nothing| {
                Ok(Json(
                    call.client()
                        .release_snapshot(&call["volume"], &call["snapshot"], &call["hold"])
                        .await?,
                ))
            },
        ),
        Operation::new(
            "GET /volumes/{volume}/snapshots/{snapshot}/changes",
            "listChanges",
            &["snapshot diff"],
            "The ranges that were written or trimmed since a snapshot",
            changes,
        ),
        Operation::new(
            "GET /schedules",
            "listAllSchedules",
            &["snapshot schedule list"],
            "List the snapshot schedules of all volumes",
            schedules,
        ),
        Operation::new(
            "GET /volumes/{volume}/schedules",
            "listSchedules",
            &["snapshot schedule list"],
            "List a volume's snapshot schedules",
            schedules,
        ),
        Operation::new(
            "POST /volumes/{volume}/schedules",
            "setSchedule",
            &["snapshot schedule set"],
            "Add a schedule, or change the one with this interval",
            async |call, new: Schedule| {
                Ok(Json(
                    call.client()
                        .set_schedule(&call["volume"], new.every_seconds.seconds(), new.keep.0 as u32)
                        .await?,
                ))
            },
        ),
        Operation::new(
            "DELETE /volumes/{volume}/schedules/{every_seconds}",
            "removeSchedule",
            &["snapshot schedule remove"],
            "Remove a schedule; its snapshots stay",
            async |call, _: Nothing| {
                let every = call["every_seconds"]
                    .parse()
                    .map_err(|_| Failure::not_found("a schedule is named by its interval in seconds"))?;
                Ok(Json(
                    call.client()
                        .set_schedule(&call["volume"], Duration::from_secs(every), 0)
                        .await?,
                ))
            },
        ),
        Operation::new(
            "GET /selector-schedules",
            "listSelectorSchedules",
            &["snapshot schedule list"],
            "List the snapshot schedules that select volumes by their labels",
            async |call, paging: Paging| {
                Ok(paging.of(call.client().selector_schedules().await?, |schedule| {
                    format!("{} {:020}", schedule.selector, schedule.every_seconds)
                }))
            },
        ),
        Operation::new(
            "POST /selector-schedules",
            "setSelectorSchedule",
            &["snapshot schedule set"],
            "Add or change a schedule for every volume with some labels",
            async |call, new: SelectorSchedule| {
                let every = new.every_seconds.seconds();
                Ok(Json(
                    call.client()
                        .set_selector_schedule(&new.selector.0, every, new.keep.0 as u32)
                        .await?,
                ))
            },
        ),
        Operation::new(
            "DELETE /selector-schedules",
            "removeSelectorSchedule",
            &["snapshot schedule remove"],
            "Remove a selector's schedule; its snapshots stay",
            async |call, given: SelectorInterval| {
                let every = given.every_seconds.seconds();
                Ok(Json(
                    call.client()
                        .set_selector_schedule(&given.selector.0, every, 0)
                        .await?,
                ))
            },
        ),
    ]
}

/// Returns `VOLUME` or `VOLUME@SNAPSHOT` of the path.
pub(super) fn reference(call: &Call) -> Result<String> {
    match (&call["volume"], call.optional("snapshot")) {
        (volume, _) if volume.contains('@') => Err(Error::missing("volume", volume)
            .with_hint("a snapshot is under /snapshots of its volume")
            .into()),
        (volume, Some(snapshot)) => Ok(format!("{volume}@{snapshot}")),
        (volume, None) => Ok(volume.to_owned()),
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NewHold {
    /// The name of the hold, such as its reason.
    name: Name,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NewSnapshot {
    name: Name,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NewGroup {
    /// The name of the snapshot on each volume.
    name: Name,
    /// 1 to 64 volumes.
    volumes: Option<Vec<Name>>,
    /// Instead of `volumes`: those with these labels.
    selector: Option<LabelSelector>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Schedule {
    /// The interval. Intervals count from midnight UTC.
    every_seconds: Bounded<1, INTEGER_MAX>,
    /// The number of its snapshots that stay.
    keep: Keep,
}

type Keep = Bounded<1, { weft_client::values::SCHEDULE_KEEP_MAX }>;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct SelectorSchedule {
    selector: LabelSelector,
    /// The interval. Intervals count from midnight UTC.
    every_seconds: Bounded<1, INTEGER_MAX>,
    /// The number of its snapshots that stay on each volume.
    keep: Keep,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct SelectorInterval {
    selector: LabelSelector,
    /// The schedule's interval.
    every_seconds: Bounded<1, INTEGER_MAX>,
}

async fn get(call: Call, _: Nothing) -> Result<Json<SnapshotInfo>> {
    let all = call.client().snapshots(Some(&call["volume"])).await?;
    let found = all.into_iter().find(|snapshot| snapshot.name == call["snapshot"]);
    let name = reference(&call)?;
    Ok(Json(found.ok_or_else(|| Error::missing("snapshot", &name))?))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct ChangeSelection {
    /// Another snapshot. Default: the volume as it is.
    to: Option<Name>,
    /// The field `next` of the page before.
    after: Option<Bounded<0, { 1 << 50 }, 4096>>,
}

#[derive(Serialize, JsonSchema)]
struct ChangePage {
    /// Ascending.
    items: Vec<ByteRange>,
    /// The value of `after` for the next page; `None` on the last one.
    next: Option<u64>,
}

async fn changes(call: Call, selection: ChangeSelection) -> Result<Json<ChangePage>> {
    let (client, volume) = (call.client(), &call["volume"]);
    let since = client.contents(&reference(&call)?).await?;
    let until = client
        .contents(
            &selection
                .to
                .map_or(volume.to_owned(), |to| format!("{volume}@{}", to.0)),
        )
        .await?;
    let (items, next) = until
        .changes(Some(&since), selection.after.map_or(0, |after| after.0))
        .await?;
    Ok(Json(ChangePage { items, next }))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Deletion {
    /// The names of the snapshots.
    #[schemars(length(min = 1))]
    snapshots: Vec<Name>,
    /// Delete the snapshots even if they have hosts.
    #[serde(default)]
    force: bool,
    /// Delete nothing, and count the data that only these snapshots hold.
    #[serde(default)]
    dry_run: bool,
}
