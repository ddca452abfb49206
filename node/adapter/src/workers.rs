//! The threads that serve the attachments. Each attachment stays on the one that had the fewest when it came.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::mpsc;
use std::time::Duration;

use anyhow::Context as _;
use futures_util::future::try_join_all;
use tokio::sync::oneshot;
use weft_block::jobs::{Crew, Policy};
use weft_block::polling::SPAN_DEFAULT;
use weft_common::data_thread::{DataThread, DataThreadJoin, ThreadOptions};

use super::attachment::Attachment;

/// Most threads of an adapter.
pub const THREADS_MAX: u8 = 16;

/// How long an adapter that exits waits for a thread to remove its sockets.
const EXIT_WAIT: Duration = Duration::from_secs(5);

/// The attachments of one thread, by their sockets.
type Attachments = RefCell<BTreeMap<PathBuf, Rc<Attachment>>>;

pub(super) struct Workers {
    threads: Vec<DataThread<Attachments>>,
    joins: Vec<DataThreadJoin>,
    /// The thread of each attachment, by its socket.
    places: RefCell<BTreeMap<PathBuf, usize>>,
}

/// The threads that [`Workers::freeze`] has stopped. They go on when this is dropped.
#[derive(Default)]
pub(super) struct Frozen(Vec<mpsc::Sender<()>>);

impl Workers {
    pub(super) fn start(count: usize) -> anyhow::Result<Self> {
        let options = ThreadOptions {
            polling: SPAN_DEFAULT,
            crew: Crew::new(count),
            policy: Policy::Saturated,
        };
        let started = (0..count).map(|index| DataThread::spawn(index, &options, Attachments::default));
        let (threads, joins) = started.collect::<Result<_, _>>().context("start a thread")?;
        Ok(Self {
            threads,
            joins,
            places: RefCell::default(),
        })
    }

    pub(super) fn threads(&self) -> usize {
        self.threads.len()
    }

    pub(super) fn attachments(&self) -> usize {
        self.places.borrow().len()
    }

    pub(super) fn thread_of(&self, socket: &Path) -> Option<usize> {
        self.places.borrow().get(socket).copied()
    }

    /// Adds the attachment that `make` returns on its thread, and returns what comes with it.
    pub(super) async fn add<T: Send + 'static>(
        &self,
        make: impl AsyncFnOnce() -> anyhow::Result<(Rc<Attachment>, T)> + Send + 'static,
    ) -> anyhow::Result<T> {
        let count = |index: &usize| {
            self.places
                .borrow()
                .values()
                .filter(|place| *place == index)
                .count()
        };
        let index = (0..self.threads()).min_by_key(count).unwrap_or(0);
        let added = self.threads[index].call(async |attachments| {
            let (attachment, result) = make().await?;
            let socket = attachment.record().socket;
            attachments.borrow_mut().insert(socket.clone(), attachment);
            anyhow::Ok((socket, result))
        });
        let (socket, result) = added.await??;
        self.places.borrow_mut().insert(socket, index);
        Ok(result)
    }

    /// Stops the attachment at `socket`, and returns the name of its volume if there was one.
    pub(super) async fn remove(&self, socket: &Path) -> anyhow::Result<Option<String>> {
        let Some(index) = self.places.borrow_mut().remove(socket) else {
            return Ok(None);
        };
        let socket = socket.to_owned();
        let removed = self.threads[index].call(async move |attachments| {
            let attachment = attachments.borrow_mut().remove(&socket)?;
            attachment.stop().await;
            Some(attachment.record().volume)
        });
        Ok(removed.await?)
    }

    /// Runs `work` with the attachment at `socket`, on its thread.
    pub(super) async fn with<T: Send + 'static>(
        &self,
        socket: &Path,
        work: impl AsyncFnOnce(Rc<Attachment>) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let index = self.thread_of(socket);
        let index = index.with_context(|| format!("{} is not attached", socket.display()))?;
        let socket = socket.to_owned();
        let done = self.threads[index].call(async move |attachments| {
            let attachment = attachments.borrow().get(&socket).cloned();
            work(attachment.context("it has been detached")?).await
        });
        done.await?
    }

    /// Returns what `visit` gives for each attachment, in the order of their sockets. It may replace the attachment.
    pub(super) async fn each<T: Send + 'static>(
        &self,
        visit: impl Fn(&mut Rc<Attachment>) -> T + Clone + Send + 'static,
    ) -> anyhow::Result<Vec<T>> {
        let calls = self.threads.iter().map(|thread| {
            let visit = visit.clone();
            thread.call(async move |attachments| {
                let mut attachments = attachments.borrow_mut();
                let results = attachments
                    .iter_mut()
                    .map(|(socket, one)| (socket.clone(), visit(one)));
                results.collect::<Vec<_>>()
            })
        });
        let results = try_join_all(calls).await?.into_iter().flatten();
        Ok(BTreeMap::from_iter(results).into_values().collect())
    }

    /// Passes `state` through `visit` for every attachment, one thread after another. Each thread then blocks.
    pub(super) async fn freeze<S: Send + 'static>(
        &self,
        mut state: S,
        visit: fn(&mut S, &Attachment),
    ) -> anyhow::Result<(S, Frozen)> {
        let mut frozen = Frozen::default();
        for thread in &self.threads {
            let (reply, replied) = oneshot::channel();
            let (thaw, thawed) = mpsc::channel();
            thread.send(move |attachments| {
                for attachment in attachments.borrow().values() {
                    visit(&mut state, attachment);
                }
                let _ = reply.send(state);
                let _ = thawed.recv();
            });
            frozen.0.push(thaw);
            state = replied.await.context("a thread has stopped")?;
        }
        Ok((state, frozen))
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        self.threads.clear();
        if !self.joins.drain(..).all(|join| join.joined_within(EXIT_WAIT)) {
            tracing::warn!("a thread did not stop in time; exiting without it");
        }
    }
}
