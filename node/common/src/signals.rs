//! Shutdown signals: SIGTERM, and SIGINT from a terminal.

use std::time::Duration;

use anyhow::Context as _;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// How long to wait after a failure for a signal that explains it. A terminal signals the whole process group, so a
/// child may die before this process sees its own signal.
const SIGNAL_GRACE_PERIOD: Duration = Duration::from_millis(100);

/// The name that [`Signals::next`] returns for SIGTERM.
pub const SIGTERM: &str = "SIGTERM";

/// A signal arrived before the work finished.
#[derive(Debug, thiserror::Error)]
#[error("interrupted by {0}")]
pub struct Interrupted(&'static str);

/// Handlers for SIGTERM and SIGINT. Once they are installed, neither signal terminates the process by itself.
pub struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    /// Installs the handlers.
    ///
    /// # Errors
    /// A handler cannot be installed.
    pub fn listen() -> anyhow::Result<Self> {
        let listen = |kind| signal(kind).context("install the signal handlers");
        Ok(Self {
            terminate: listen(SignalKind::terminate())?,
            interrupt: listen(SignalKind::interrupt())?,
        })
    }

    /// Waits for the next signal and returns its name.
    pub async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => SIGTERM,
            _ = self.interrupt.recv() => "SIGINT",
        }
    }

    /// Runs `work` until it finishes or a signal arrives.
    ///
    /// # Errors
    /// The error of `work`, or [`Interrupted`].
    pub async fn interrupt<T>(&mut self, work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
        let outcome = tokio::select! {
            biased;
            name = self.next() => return Err(Interrupted(name).into()),
            outcome = work => outcome,
        };
        if outcome.is_err()
            && let Ok(name) = tokio::time::timeout(SIGNAL_GRACE_PERIOD, self.next()).await
        {
            return Err(Interrupted(name).into());
        }
        outcome
    }
}
