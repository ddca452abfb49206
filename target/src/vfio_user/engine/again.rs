//! Commands that are tried again: a guest has one path only, and must not see an error for what passes.

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use weft_proto::nvme::sqe::Sqe;
use weft_proto::nvme::status::Status;

use crate::controller::{Controller, IoRequest};
use crate::io::{self as nvm, Finished};
use crate::metrics;
use crate::request::{Completion, Pieces, Request};

/// Between two attempts of a command that the volume cannot serve at the moment.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// Whether a command can be served later: its volume moves, or is being taken over. A host with several paths would try
/// another; this one has no other, and must not see an error for what passes.
pub(super) fn is_passing(completion: &Completion) -> bool {
    completion.status.is_path_related()
}

/// Whether a command is tried again. A fused pair is only if it has written nothing: it would fail on its own data.
pub(super) fn is_repeated(finished: &Finished) -> bool {
    match &finished.first {
        None => is_passing(&finished.completion),
        Some(first) => is_passing(first) && finished.completion.status.code() == Status::ABORTED_FAILED_FUSED,
    }
}

/// A command that may have to be tried again.
pub(super) struct Again {
    sqe: Sqe,
    /// Mostly one piece, or none: kept for every command, and hardly ever needed.
    data: Pieces,
    reply_bytes_max: u32,
    arrived: Instant,
    /// The first half of a fused pair.
    first: Option<Box<(Sqe, Pieces)>>,
    controller: Rc<Controller>,
    life: Rc<Cell<u64>>,
    born: u64,
}

impl Again {
    pub(super) fn new(request: &IoRequest, controller: Rc<Controller>, life: Rc<Cell<u64>>) -> Self {
        Self {
            sqe: request.sqe,
            data: request.data.clone(),
            reply_bytes_max: request.reply_bytes_max,
            arrived: request.arrived,
            first: request
                .fused_first
                .as_ref()
                .map(|first| Box::new((first.sqe, first.data.clone()))),
            controller,
            born: life.get(),
            life,
        }
    }

    /// Tries until the command is served or fails for good, or nobody waits for it any more.
    pub(super) async fn until_served(self, mut finished: Finished) -> Finished {
        while is_repeated(&finished) && !self.is_over() {
            let halves = 0..=usize::from(self.first.is_some());
            halves.clone().for_each(|_| metrics::command_started());
            tokio::time::sleep(RETRY_PAUSE).await;
            if self.is_over() {
                halves.for_each(|_| metrics::command_dropped());
                break;
            }
            let request = |sqe: &Sqe, data: &Pieces| {
                Request::new(
                    sqe,
                    data.clone(),
                    self.reply_bytes_max,
                    self.controller.admit(sqe),
                    self.arrived,
                )
            };
            let again = Request {
                fused_first: self
                    .first
                    .as_deref()
                    .map(|(sqe, data)| Box::new(request(sqe, data))),
                ..request(&self.sqe, &self.data)
            };
            let attempt = nvm::start(again, None);
            finished = match attempt {
                nvm::Execution::Finished(completion) => completion.into(),
                nvm::Execution::Running(running) => running.await,
            };
        }
        finished
    }

    fn is_over(&self) -> bool {
        self.life.get() != self.born || self.controller.is_closed_for(0)
    }
}
