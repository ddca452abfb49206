//! Watches a transfer: shows its progress, and tells it of signals.

use std::cell::{Cell, OnceCell};
use std::io::{IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

use futures_util::future::LocalBoxFuture;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use tokio::sync::SetOnce;
use weft_client::format_bytes;
use weft_common::signals::Signals;
use weft_transfer::Observer;

use super::exit::Exit;
use super::{Failure, Result};

/// How long an interrupted transfer may clean up. Locks and leases expire if that is not enough.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(20);

/// Interval between two lines of progress where there is no terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(5);

/// Shows on standard error how far a transfer has come. Dropping it removes its bar.
#[derive(Default)]
pub(super) struct Meter {
    bar: OnceCell<ProgressBar>,
    /// When the last line was printed.
    line_at: Cell<Option<Instant>>,
    signal: SetOnce<&'static str>,
}

impl Observer for Meter {
    fn progress(&self, position: u64, total: Option<u64>) {
        let bar = self.bar.get_or_init(|| {
            let template = match total {
                Some(_) => "[{bar:20}] {bytes} of {total_bytes}, {bytes_per_sec}",
                None => "{bytes}, {bytes_per_sec}",
            };
            let style = ProgressStyle::with_template(template).expect("the template is valid");
            let bar = total.map_or_else(ProgressBar::no_length, ProgressBar::new);
            bar.with_style(style.progress_chars("=> "))
                .with_finish(ProgressFinish::AndClear)
        });
        bar.set_position(position);
        let since_line = self.line_at.get().map_or(bar.elapsed(), |at| at.elapsed());
        if !std::io::stderr().is_terminal() && since_line >= LINE_INTERVAL {
            let total = total.map(|total| format!(" of {}", format_bytes(total)));
            let _ = writeln!(
                std::io::stderr(),
                "weft: {}{}",
                format_bytes(position),
                total.unwrap_or_default()
            );
            self.line_at.set(Some(Instant::now()));
        }
    }

    fn note(&self, message: &str) {
        self.bar.get().inspect(|bar| bar.finish_and_clear());
        // After a hangup the terminal is gone, and the clean-up has to go on.
        let _ = writeln!(std::io::stderr(), "weft: {message}");
    }

    fn interrupted(&self) -> LocalBoxFuture<'_, ()> {
        Box::pin(async { _ = self.signal.wait().await })
    }
}

/// Runs a transfer. The first signal has it clean up, and a second one ends it at once.
pub(super) async fn watch<T>(transfer: impl AsyncFnOnce(&Meter) -> weft_client::Result<T>) -> Result<T> {
    let meter = Meter::default();
    let mut signals = Signals::listen()?;
    let abort = async {
        let _ = meter.signal.set(signals.next().await);
        let _ = tokio::time::timeout(CLEANUP_TIMEOUT, signals.next()).await;
    };
    let result = tokio::select! {
        biased;
        () = abort => None,
        result = Box::pin(transfer(&meter)) => Some(result),
    };
    match result {
        Some(result) if result.is_ok() || !meter.signal.initialized() => Ok(result?),
        _ => Err(Failure::new(
            Exit::Interrupted,
            format!("interrupted by {}", meter.signal.wait().await),
        )),
    }
}
