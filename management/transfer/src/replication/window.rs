//! Limits the batches that are on their way from a peer.
//!
//! A long, fast link needs many batches in flight. On a slow link the same batches would time out, and delay every other call.
//! So the window follows the time that a batch takes.

use std::cell::Cell;
use std::time::{Duration, Instant};

use tokio::sync::{Semaphore, SemaphorePermit};

/// The most batches in flight. Each has up to 1 MiB, which allows 640 MiB/s at a round trip of 50 ms.
pub(super) const BATCHES_MAX: usize = 32;

/// The window grows while a batch takes less than the first time, and shrinks while a batch takes more than the second.
const QUICK: Duration = Duration::from_millis(500);
const SLOW: Duration = Duration::from_secs(1);

pub(super) struct Window {
    slots: Semaphore,
    size: Cell<usize>,
}

/// The place of one batch in the window.
pub(super) struct Slot<'a> {
    window: &'a Window,
    permit: SemaphorePermit<'a>,
    started: Instant,
}

impl Window {
    pub(super) fn new() -> Self {
        Self {
            slots: Semaphore::new(1),
            size: Cell::new(1),
        }
    }

    pub(super) async fn slot(&self) -> Slot<'_> {
        Slot {
            window: self,
            permit: self.slots.acquire().await.expect("the semaphore is never closed"),
            started: Instant::now(),
        }
    }
}

impl Slot<'_> {
    /// Frees the slot of a batch that has arrived. Only a large batch shows that the link has room for more.
    pub(super) fn complete(self, is_large: bool) {
        let took = self.started.elapsed();
        self.complete_after(took, is_large);
    }

    fn complete_after(self, took: Duration, is_large: bool) {
        let size = self.window.size.get();
        if took > SLOW && size > 1 {
            self.permit.forget();
            self.window.size.set(size - 1);
        } else if took < QUICK && is_large && size < BATCHES_MAX {
            self.window.slots.add_permits(1);
            self.window.size.set(size + 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn the_window_grows_on_a_quick_link_and_shrinks_to_one_batch_on_a_slow_link() {
        let window = Window::new();
        let run = |took, is_large| {
            for _ in 0..100 {
                window
                    .slot()
                    .now_or_never()
                    .unwrap()
                    .complete_after(took, is_large);
            }
            window.slots.available_permits()
        };
        assert_eq!(run(QUICK / 10, false), 1);
        assert_eq!(run(QUICK / 10, true), BATCHES_MAX);
        assert_eq!(run(SLOW, true), BATCHES_MAX);
        assert_eq!(run(SLOW * 2, false), 1);
    }
}
