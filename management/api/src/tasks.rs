//! Long-running operations, which the API reports as tasks.
//!
//! Most operations run in the cluster. Their task is a view of the cluster's state, so any agent can report the task, even
//! after a restart. The other operations are *jobs*: this agent runs them, and no other agent knows them.

pub(crate) mod work;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use axum::http::StatusCode;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;
use tokio::task::AbortHandle;
use weft_client::Client;
use weft_client::values::{lesser_share, oldest_of_busiest};
use weft_transfer::Observer;

use crate::failure::Result;
use crate::operation::Call;
use crate::{Caller, Failure};

/// The most jobs that run at once.
const RUNNING_MAX: usize = 8;

/// The most jobs that are remembered. The credential with the most finished jobs loses its oldest first.
const JOBS_MAX: usize = 256;

/// Whether a task has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub(crate) enum TaskState {
    Running,
    Done,
    Failed,
}

/// Work that goes on after the request that has started the work.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub(crate) struct Task {
    /// Names the task under `/tasks`.
    pub(crate) id: String,
    /// `drain-node`, `drain-drive`, `flatten`, `reencode`, `pool-move`, `scrub`, `dedup` or `rotate-key`, which any agent reports; or `erase`, `dedup-estimate`,
    /// `salvage`, `backup`, `restore`, `verify` or `prune`, which only the agent that runs the task knows.
    kind: String,
    /// The name of the object that the task works on.
    subject: String,
    state: TaskState,
    /// What is left to do, if that is known.
    remaining_bytes: Option<u64>,
    /// Why the task does not advance, or what else the user should know.
    message: Option<String>,
    /// What the corresponding command prints with `--json`, for the kinds that have a result.
    result: Option<Value>,
    /// Why the task has failed.
    failure: Option<Failure>,
}

impl Task {
    fn new(id: String, kind: &str, subject: &str) -> Self {
        Self {
            id,
            kind: kind.to_owned(),
            subject: subject.to_owned(),
            state: TaskState::Running,
            remaining_bytes: None,
            message: None,
            result: None,
            failure: None,
        }
    }
}

/// The handle through which a job updates its task.
#[derive(Clone)]
pub(crate) struct Progress(Arc<Mutex<Task>>);

impl Progress {
    fn task(&self) -> MutexGuard<'_, Task> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_running(&self) -> bool {
        self.task().state == TaskState::Running
    }

    fn end(&self, outcome: Result<Value>) {
        let mut task = self.task();
        task.remaining_bytes = None;
        (task.state, task.result, task.failure) = match outcome {
            Ok(result) => (TaskState::Done, Some(result), None),
            Err(failure) => {
                tracing::warn!(task = task.id, subject = ?task.subject, "task failed: {}", failure.error);
                (TaskState::Failed, None, Some(failure))
            }
        };
    }
}

impl Observer for Progress {
    fn progress(&self, position: u64, total: Option<u64>) {
        self.task().remaining_bytes = total.map(|total| total.saturating_sub(position));
    }

    fn note(&self, message: &str) {
        self.task().message = Some(message.to_owned());
    }
}

struct Job {
    /// The name of the credential that started the job.
    owner: Option<String>,
    /// The job's kind, subject and arguments as text, to recognise a repeated request.
    request: String,
    progress: Progress,
    abort: AbortHandle,
}

/// Checks that a caller may start a job, and forgets a finished job if `jobs` is full.
fn make_room(jobs: &mut Vec<Job>, is_administrator: bool) -> Result<()> {
    let running = jobs.iter().filter(|job| job.progress.is_running()).count();
    let max = if is_administrator {
        RUNNING_MAX
    } else {
        lesser_share(RUNNING_MAX)
    };
    if running >= max {
        return Err(Failure::new(
            StatusCode::TOO_MANY_REQUESTS,
            format!("this agent runs {running} tasks; wait for a task to end, or use another agent"),
        ));
    }
    let finished = jobs
        .iter()
        .enumerate()
        .filter(|(_, job)| !job.progress.is_running());
    let oldest = oldest_of_busiest(finished.map(|(index, job)| (&job.owner, index)));
    if let Some(index) = oldest.filter(|_| jobs.len() >= JOBS_MAX) {
        jobs.remove(index);
    }
    Ok(())
}

/// The jobs of this agent, oldest first.
#[derive(Default)]
pub(crate) struct Jobs(Mutex<Vec<Job>>);

impl Jobs {
    fn all(&self) -> MutexGuard<'_, Vec<Job>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts a job, and returns its task. If a job for the same `request` and caller is running, returns that job's task
    /// instead.
    pub(crate) fn start<T: Serialize>(
        &self,
        call: &Call,
        (kind, subject): (&str, &str),
        request: &impl std::fmt::Debug,
        work: impl AsyncFnOnce(&Client, &Progress) -> Result<T> + 'static,
    ) -> Result<Task> {
        let caller = &call.caller;
        let operation = Arc::clone(&call.operation);
        let (mut all, request) = (self.all(), format!("{kind} {subject:?} {request:?}"));
        let running = || all.iter().filter(|job| job.progress.is_running());
        if let Some(same) =
            running().find(|job| job.request == request && job.owner.as_deref() == caller.name())
        {
            return Ok(same.progress.task().clone());
        }
        make_room(&mut all, caller.is_administrator())?;
        let task = Task::new(format!("{kind}:{:016x}", rand::random::<u64>()), kind, subject);
        let progress = Progress(Arc::new(Mutex::new(task.clone())));
        let (client, reported, ended) = (caller.client.clone(), progress.clone(), progress.clone());
        let job =
            tokio::task::spawn_local(async move { Ok(serde_json::json!(work(&client, &reported).await?)) });
        all.push(Job {
            owner: caller.name().map(str::to_owned),
            request,
            progress,
            abort: job.abort_handle(),
        });
        tokio::task::spawn_local(async move {
            let outcome: Result<Value> = job
                .await
                .unwrap_or_else(|error| Err(Failure::conflict(error.to_string())));
            ended.end(outcome.map_err(|failure| failure.of_request(&operation)));
        });
        Ok(task)
    }

    /// Returns the tasks of the jobs that `caller` may see.
    pub(crate) fn tasks(&self, caller: &Caller) -> Vec<Task> {
        let all = self.all();
        let own = all.iter().filter(|job| caller.may_manage(job.owner.as_deref()));
        own.map(|job| job.progress.task().clone()).collect()
    }

    /// Aborts the job `id` and forgets it. Returns `false` if there is no such job that `caller` may see.
    pub(crate) fn remove(&self, caller: &Caller, id: &str) -> bool {
        let is_named =
            |job: &mut Job| caller.may_manage(job.owner.as_deref()) && job.progress.task().id == id;
        self.all()
            .extract_if(.., is_named)
            .map(|job| job.abort.abort())
            .count()
            > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(owner: &str, state: TaskState) -> Job {
        let task = Task {
            state,
            ..Task::new(String::new(), "verify", "v")
        };
        Job {
            owner: Some(owner.to_owned()),
            request: String::new(),
            progress: Progress(Arc::new(Mutex::new(task))),
            abort: tokio::spawn(async {}).abort_handle(),
        }
    }

    #[tokio::test]
    async fn a_lesser_role_neither_displaces_results_nor_takes_the_last_slot() {
        let mut jobs = vec![job("admin", TaskState::Done)];
        for _ in 0..2 * JOBS_MAX {
            assert!(make_room(&mut jobs, false).is_ok());
            jobs.push(job("monitoring", TaskState::Failed));
        }
        assert_eq!((jobs.len(), jobs[0].owner.as_deref()), (JOBS_MAX, Some("admin")));
        while make_room(&mut jobs, false).is_ok() {
            jobs.push(job("monitoring", TaskState::Running));
        }
        assert!(make_room(&mut jobs, true).is_ok());
        jobs.push(job("admin", TaskState::Running));
        assert!(make_room(&mut jobs, true).is_err());
    }
}
