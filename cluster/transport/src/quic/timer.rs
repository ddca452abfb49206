//! A timer for a connection that moves between threads.
//!
//! A `Sleep` of tokio belongs to the runtime that made it, and panics when it is polled after that has ended. quinn polls
//! it with the connection's lock held, so every destructor of the connection would then panic too, and abort the process.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Instant;

use quinn::AsyncTimer;
use tokio::runtime::{Handle, Id};
use tokio::time::{Sleep, sleep_until};

/// Waits on the runtime that polled it last.
#[derive(Debug)]
pub(super) struct Timer {
    deadline: Instant,
    sleep: Option<(Id, Pin<Box<Sleep>>)>,
}

impl Timer {
    pub(super) fn new(deadline: Instant) -> Self {
        Self {
            deadline,
            sleep: None,
        }
    }
}

impl AsyncTimer for Timer {
    fn reset(mut self: Pin<&mut Self>, deadline: Instant) {
        self.deadline = deadline;
        if let Some((_, sleep)) = &mut self.sleep {
            sleep.as_mut().reset(deadline.into());
        }
    }

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        // A connection may be dropped, and so closed, after its runtime has ended.
        let Ok(current) = Handle::try_current().map(|runtime| runtime.id()) else {
            return Poll::Pending;
        };
        let Self { deadline, sleep } = self.get_mut();
        sleep.take_if(|(runtime, _)| *runtime != current);
        let (_, sleep) = sleep.get_or_insert_with(|| (current, Box::pin(sleep_until((*deadline).into()))));
        Future::poll(sleep.as_mut(), cx)
    }
}
