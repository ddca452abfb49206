//! Counts SIGINT, SIGTERM and SIGHUP, so that a run can clean up before it ends.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::Context as _;
use tokio::signal::unix::{SignalKind, signal};

/// The signals that have arrived. None of them ends the process any more.
#[derive(Clone, Debug)]
pub(crate) struct Interrupts(Arc<AtomicU32>);

/// A signal has ended the run.
#[derive(Debug)]
pub(crate) struct Interrupted;

impl std::fmt::Display for Interrupted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("interrupted")
    }
}

impl std::error::Error for Interrupted {}

impl Interrupts {
    pub(crate) fn listen() -> anyhow::Result<Self> {
        let count = Arc::new(AtomicU32::new(0));
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_io()
            .build()?;
        for kind in [
            SignalKind::interrupt(),
            SignalKind::terminate(),
            SignalKind::hangup(),
        ] {
            let _context = runtime.enter();
            let mut signals = signal(kind).context("install a signal handler")?;
            let count = count.clone();
            runtime.spawn(async move {
                while signals.recv().await.is_some() {
                    count.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        std::thread::spawn(move || runtime.block_on(std::future::pending::<()>()));
        Ok(Self(count))
    }

    pub(crate) fn count(&self) -> u32 {
        self.0.load(Ordering::Relaxed)
    }

    /// Fails once a signal has arrived.
    pub(crate) fn check(&self) -> Result<(), Interrupted> {
        if self.count() == 0 {
            Ok(())
        } else {
            Err(Interrupted)
        }
    }
}
