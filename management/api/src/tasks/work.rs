//! The tasks of work that the cluster does by itself. They are views of its state, so any agent reports them.

use axum::http::StatusCode;
use serde_json::Value;
use weft_client::{Client, ScrubStatus, Target, WorkKind};

use super::{Task, TaskState};
use crate::Failure;
use crate::failure::Result;
use crate::operation::{Call, Warned};

const ALL: [WorkKind; 8] = [
    WorkKind::DrainNode,
    WorkKind::DrainDrive,
    WorkKind::Flatten,
    WorkKind::Reencode,
    WorkKind::PoolMove,
    WorkKind::Scrub,
    WorkKind::RotateKey,
    WorkKind::Dedup,
];

fn kind(work: WorkKind) -> &'static str {
    match work {
        WorkKind::DrainNode => "drain-node",
        WorkKind::DrainDrive => "drain-drive",
        WorkKind::Flatten => "flatten",
        WorkKind::Reencode => "reencode",
        WorkKind::PoolMove => "pool-move",
        WorkKind::Scrub => "scrub",
        WorkKind::RotateKey => "rotate-key",
        WorkKind::Dedup => "dedup",
    }
}

/// Returns the work and the subject that the ID of a task names.
pub(crate) fn parse(id: &str) -> Option<(WorkKind, &str)> {
    let (name, subject) = id.split_once(':')?;
    Some((ALL.into_iter().find(|work| kind(*work) == name)?, subject))
}

pub(crate) fn task_id(work: WorkKind, subject: &str) -> String {
    format!("{}:{subject}", kind(work))
}

/// Returns the node or drive that is drained, or `None` if this work is not a drain.
pub(crate) fn drained(work: WorkKind, subject: &str) -> Option<Target<'_>> {
    match work {
        WorkKind::DrainNode => Some(Target::Node(subject)),
        WorkKind::DrainDrive => Some(Target::Drive(subject)),
        _ => None,
    }
}

/// Returns the task of this work on `subject`, with its current progress.
pub(crate) async fn task(work: WorkKind, client: &Client, subject: &str) -> Result<Task> {
    let mut task = Task::new(task_id(work, subject), kind(work), subject);
    let is_done;
    (is_done, task.remaining_bytes, task.message) = match work {
        WorkKind::DrainNode | WorkKind::DrainDrive => {
            let progress = client
                .drain_progress(drained(work, subject).expect("a drain"))
                .await;
            let progress = progress.map_err(|error| match Failure::from(error) {
                // A drain that was cancelled has no task.
                failure if failure.status == StatusCode::CONFLICT => Failure::not_found(failure.error),
                failure => failure,
            })?;
            (progress.done, Some(progress.remaining_bytes), progress.blocked)
        }
        WorkKind::Flatten => {
            let progress = client.flatten_progress(subject).await?;
            (progress.done, Some(progress.remaining_bytes), progress.blocked)
        }
        WorkKind::Reencode | WorkKind::PoolMove => {
            let progress = client.reencode_progress(subject).await?;
            (progress.done, Some(progress.remaining_bytes), progress.blocked)
        }
        WorkKind::Scrub => {
            let statuses = client.scrub_status(&[subject.to_owned()]).await?;
            let running = statuses.iter().filter_map(|status| status.scrub.running);
            let remaining_bytes = running
                .map(|pass| pass.progress.remaining_bytes)
                .reduce(u64::saturating_add);
            task.result = scrub_result(subject, &statuses).filter(|_| remaining_bytes.is_none());
            (remaining_bytes.is_none(), remaining_bytes, None)
        }
        WorkKind::Dedup => {
            let status = client.dedup_status(Some(subject)).await?.remove(0);
            task.result = status.is_done().then(|| serde_json::json!(status));
            (status.is_done(), Some(status.remaining_bytes), status.blocked)
        }
        WorkKind::RotateKey => (client.is_key_rotated().await?, None, None),
    };
    task.state = if is_done {
        TaskState::Done
    } else {
        TaskState::Running
    };
    Ok(task)
}

/// Returns the task of the work that a change has just started, together with the change's `warnings`.
pub(crate) async fn started(
    work: WorkKind,
    call: &Call,
    subject: &str,
    warnings: Vec<String>,
) -> Result<Warned<Task>> {
    let reply = task(work, call.client(), subject).await?;
    Ok(Warned { reply, warnings })
}

/// Returns the IDs of the cluster's tasks that follow the ID `after`: at least the first `limit`, in any order.
pub(crate) async fn current(client: &Client, after: &str, limit: usize) -> Result<Vec<String>> {
    let mut ids = Vec::new();
    for work in ALL {
        let prefix = task_id(work, "");
        let subject = after.strip_prefix(&prefix);
        if subject.is_some() || *after < *prefix {
            let subjects = client.work_in_progress(work, subject, limit).await?;
            ids.extend(subjects.iter().map(|subject| task_id(work, subject)));
        }
    }
    Ok(ids)
}

/// Returns the scrub status of `volume`, with the statuses of its bases and stores in the field `sources`.
fn scrub_result(volume: &str, statuses: &[ScrubStatus]) -> Option<Value> {
    let mut result = serde_json::json!(statuses.iter().find(|status| status.volume == volume)?);
    let sources = statuses.iter().filter(|status| status.volume != volume);
    result["sources"] = serde_json::json!(Vec::from_iter(sources));
    Some(result)
}
