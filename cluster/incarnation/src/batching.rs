//! Lets the commands of many volumes share entries of the Raft log.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;

use futures_util::future::join_all;
use tokio::sync::oneshot;
use weft_state::{Command, Reply};
use weft_volume::seams::Env;

use crate::metadata::{Metadata, MetadataError, ReplyFuture};

/// Proposals in flight at once. Commands are combined only beyond that, so a lone one never waits.
const IN_FLIGHT_MAX: usize = 4;

/// Commands in one entry.
const BATCH_MAX: usize = 64;

type Waiting = (Command, oneshot::Sender<Result<Reply, MetadataError>>);

/// Proposes commands that do not depend on each other's order.
pub(crate) struct Batcher {
    metadata: Rc<dyn Metadata>,
    env: Rc<dyn Env>,
    queue: RefCell<VecDeque<Waiting>>,
    senders: Cell<usize>,
}

impl Batcher {
    pub(crate) fn new(metadata: Rc<dyn Metadata>, env: Rc<dyn Env>) -> Rc<Self> {
        Rc::new(Self {
            metadata,
            env,
            queue: RefCell::default(),
            senders: Cell::new(0),
        })
    }

    /// As [`Metadata::propose`].
    pub(crate) fn propose(self: &Rc<Self>, command: Command) -> ReplyFuture<Reply> {
        let (sender, reply) = oneshot::channel();
        self.queue.borrow_mut().push_back((command, sender));
        if self.senders.get() < IN_FLIGHT_MAX {
            self.senders.update(|count| count + 1);
            self.env.spawn(Box::pin(Rc::clone(self).send_queued()));
        }
        Box::pin(async {
            reply
                .await
                .unwrap_or_else(|_| Err(MetadataError::NoReply("the agent is stopping".into())))
        })
    }

    async fn send_queued(self: Rc<Self>) {
        loop {
            let queued = std::iter::from_fn(|| self.queue.borrow_mut().pop_front());
            let batch: Vec<Waiting> = queued
                .filter(|(_, caller)| !caller.is_closed())
                .take(BATCH_MAX)
                .collect();
            if batch.is_empty() {
                return self.senders.update(|count| count - 1);
            }
            self.send(batch).await;
        }
    }

    async fn send(&self, batch: Vec<Waiting>) {
        if batch.len() > 1 {
            let commands = batch.iter().map(|(command, _)| command.clone()).collect();
            if let Ok(Reply::Batch(replies)) = self.metadata.propose(Command::Batch(commands)).await {
                for ((_, caller), reply) in batch.into_iter().zip(replies) {
                    let _ = caller.send(reply.accepted().map_err(MetadataError::Refused));
                }
                return;
            }
        }
        // A batch fails as a whole if it is too long, or if one command lacks a right or a level.
        let alone = async |(command, caller): Waiting| _ = caller.send(self.metadata.propose(command).await);
        join_all(batch.into_iter().map(alone)).await;
    }
}
