//! Following and cancelling long operations.

use axum::http::StatusCode;

use crate::Failure;
use crate::failure::Result;
use crate::operation::{Call, Json, Nothing, Operation};
use crate::paging::{Page, Paging};
use crate::tasks::{Task, work};

pub(super) fn operations() -> Vec<Operation> {
    vec![
        Operation::new(
            "GET /tasks",
            "listTasks",
            &[],
            "List the cluster's work in progress, and this agent's own tasks",
            list,
        ),
        Operation::new("GET /tasks/{task}", "getTask", &[], "How far a task is", get),
        Operation::new(
            "DELETE /tasks/{task}",
            "cancelTask",
            &["node drain", "drive drain"],
            "Cancel a drain, or stop and forget one of this agent's own tasks",
            cancel,
        ),
    ]
}

fn unknown(id: &str) -> Failure {
    let error = weft_client::Error::missing("task", id);
    error
        .with_hint("if this agent was restarted, repeat the request that began the task")
        .into()
}

async fn find(call: &Call, id: &str) -> Result<Task> {
    match work::parse(id) {
        Some((kind, subject)) => work::task(kind, call.client(), subject).await,
        None => {
            let found = call
                .service
                .jobs
                .tasks(&call.caller)
                .into_iter()
                .find(|task| task.id == id);
            found.ok_or_else(|| unknown(id))
        }
    }
}

async fn list(call: Call, paging: Paging) -> Result<Json<Page<Task>>> {
    let after = paging.after.as_deref().unwrap_or_default();
    let of_cluster = work::current(call.client(), after, paging.read_limit())
        .await?
        .into_iter();
    let of_agent = call
        .service
        .jobs
        .tasks(&call.caller)
        .into_iter()
        .map(|task| task.id);
    // Progress is read for this page only.
    let (Json(Page { items: ids, next }), mut items) =
        (paging.of(of_cluster.chain(of_agent), String::clone), Vec::new());
    for id in ids {
        match find(&call, &id).await {
            Err(gone) if gone.status == StatusCode::NOT_FOUND => {}
            task => items.push(task?),
        }
    }
    Ok(Json(Page { items, next }))
}

async fn get(call: Call, _: Nothing) -> Result<Json<Task>> {
    find(&call, &call["task"]).await.map(Json)
}

async fn cancel(call: Call, _: Nothing) -> Result<()> {
    let id = &call["task"];
    match work::parse(id).map(|(kind, subject)| work::drained(kind, subject)) {
        Some(Some(target)) => Ok(call.client().cancel_drain(target).await.map(drop)?),
        Some(None) => Err(Failure::conflict("work of this kind cannot be cancelled")),
        None => call
            .service
            .jobs
            .remove(&call.caller, id)
            .then_some(())
            .ok_or_else(|| unknown(id)),
    }
}
