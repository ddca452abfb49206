//! A data thread: one `LocalRuntime` that runs connections, guests, drives and engines.
//!
//! Other threads send it closures to run, and receive their results.

use std::rc::Rc;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use futures_util::future::LocalBoxFuture;
use tokio::runtime::LocalRuntime;
use tokio::sync::{mpsc, oneshot};
use weft_block::jobs::{Crew, Policy};
use weft_block::polling::keep_awake;

type Work<S> = Box<dyn FnOnce(Rc<S>) -> LocalBoxFuture<'static, ()> + Send>;

/// What the data threads of a process have in common.
#[derive(Clone)]
pub struct ThreadOptions {
    /// How long a thread polls after each activity.
    pub polling: Duration,
    /// It has a place for each thread.
    pub crew: Arc<Crew>,
    /// Which jobs a thread hands to the others.
    pub policy: Policy,
}

/// A handle to the data thread, which owns an `S`. The thread exits when the last handle is dropped.
pub struct DataThread<S> {
    work: mpsc::UnboundedSender<Work<S>>,
}

impl<S> Clone for DataThread<S> {
    fn clone(&self) -> Self {
        Self {
            work: self.work.clone(),
        }
    }
}

/// The work that has been sent to a [`DataThread`].
pub struct Inbox<S>(mpsc::UnboundedReceiver<Work<S>>);

impl<S> Inbox<S> {
    /// Runs it on the calling thread, until the last handle is dropped.
    pub async fn serve(mut self, state: Rc<S>) {
        while let Some(work) = self.0.recv().await {
            tokio::task::spawn_local(work(state.clone()));
        }
    }
}

/// The join handle of the data thread.
pub struct DataThreadJoin(JoinHandle<()>);

impl DataThreadJoin {
    /// Waits up to `limit` for the thread to exit. Returns whether it did.
    pub fn joined_within(self, limit: Duration) -> bool {
        const POLL_INTERVAL: Duration = Duration::from_millis(1);
        let deadline = Instant::now() + limit;
        while !self.0.is_finished() {
            if Instant::now() >= deadline {
                return false;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        if self.0.join().is_err() {
            tracing::error!("data thread panicked; drives and connections were not closed cleanly");
        }
        true
    }
}

/// The data thread has exited and accepts no more work.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the data thread has stopped")]
pub struct DataThreadStopped;

impl<S: 'static> DataThread<S> {
    /// Starts the thread and builds its state there with `make`.
    pub fn spawn(
        index: usize,
        options: &ThreadOptions,
        make: impl FnOnce() -> S + Send + 'static,
    ) -> std::io::Result<(Self, DataThreadJoin)> {
        let ThreadOptions {
            polling,
            crew,
            policy,
        } = options.clone();
        let (handle, inbox) = Self::unstarted();
        let (started, has_started) = std::sync::mpsc::channel();
        let thread = std::thread::Builder::new()
            .name(if index == 0 {
                "weft-data".to_owned()
            } else {
                format!("weft-data-{index}")
            })
            .spawn(move || {
                crate::metrics::enter_data_thread(index);
                let runtime = match LocalRuntime::new() {
                    Ok(runtime) => runtime,
                    Err(error) => return drop(started.send(Err(error))),
                };
                drop(started.send(Ok(())));
                runtime.block_on(async {
                    tokio::task::spawn_local(keep_awake(polling));
                    crew.join(index, policy);
                    inbox.serve(Rc::new(make())).await;
                });
                drop(runtime);
                crew.leave();
            })?;
        has_started.recv().map_err(std::io::Error::other)??;
        Ok((handle, DataThreadJoin(thread)))
    }

    /// Returns a handle whose work waits until a thread serves the inbox.
    pub fn unstarted() -> (Self, Inbox<S>) {
        let (work, receiver) = mpsc::unbounded_channel();
        (Self { work }, Inbox(receiver))
    }

    /// Has `work` run on the data thread, unless that has exited. Work starts in the order in which it was sent.
    pub fn send(&self, work: impl FnOnce(Rc<S>) + Send + 'static) {
        let _ = self.work.send(Box::new(move |state| {
            work(state);
            Box::pin(std::future::ready(()))
        }));
    }

    /// Runs `work` on the data thread and returns its result.
    pub async fn call<T: Send + 'static, F: Future<Output = T> + 'static>(
        &self,
        work: impl FnOnce(Rc<S>) -> F + Send + 'static,
    ) -> Result<T, DataThreadStopped> {
        let (sender, receiver) = oneshot::channel();
        let work: Work<S> = Box::new(move |state| {
            Box::pin(async move {
                // The work runs to completion even if the caller has stopped waiting.
                let _ = sender.send(work(state).await);
            })
        });
        self.work.send(work).map_err(|_| DataThreadStopped)?;
        receiver.await.map_err(|_| DataThreadStopped)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    fn alone() -> ThreadOptions {
        ThreadOptions {
            polling: Duration::ZERO,
            crew: Crew::new(1),
            policy: Policy::Never,
        }
    }

    #[tokio::test]
    async fn calls_share_the_state_of_the_thread() {
        let (data, thread) = DataThread::spawn(0, &alone(), || Cell::new(6)).unwrap();
        let previous = data
            .call(async |state| state.replace(state.get() + 1))
            .await
            .unwrap();
        assert_eq!(previous, 6);
        assert_eq!(data.call(async |state| state.get()).await.unwrap(), 7);
        drop(data);
        assert!(thread.joined_within(Duration::from_secs(20)));
    }

    #[tokio::test]
    async fn joining_times_out_while_a_handle_exists() {
        let (_data, thread) = DataThread::spawn(0, &alone(), || ()).unwrap();
        assert!(!thread.joined_within(Duration::from_millis(5)));
    }
}
