//! Following background work: polling it, showing its progress, and ending at a timeout or a signal.

use std::collections::VecDeque;
use std::io::IsTerminal as _;
use std::time::Duration;

use clap::Args;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use tokio::time::Instant;
use weft_client::{format_bytes, format_duration, poll_interval};
use weft_common::signals::Signals;
use weft_message::Reason;

use super::exit::Exit;
use super::output::Output;
use super::values::parse_duration;
use super::{Failure, Result};

/// Whether and how long a command waits for the work that it starts.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct WaitArgs {
    /// Show progress until the work has finished. Ctrl-C ends only the wait.
    #[arg(long)]
    pub(crate) wait: bool,
    /// End the wait after this time, such as 30m, with exit code 4. The work continues.
    #[arg(long, value_name = "DURATION", requires = "wait", value_parser = parse_duration)]
    pub(crate) timeout: Option<Duration>,
}

/// Interval between two lines of progress where there is no terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(2);
/// The rate is the average over this time. Guessed: several reports of each agent.
const RATE_WINDOW: Duration = Duration::from_secs(15);

/// One poll of unfinished work.
pub(super) struct Progress {
    remaining_bytes: u64,
    /// What else is left.
    detail: Option<String>,
    /// Why the work does not advance.
    blocked: Option<String>,
}

impl Progress {
    pub(super) fn bytes(remaining_bytes: u64) -> Self {
        Self {
            remaining_bytes,
            detail: None,
            blocked: None,
        }
    }

    pub(super) fn detail(self, detail: Option<String>) -> Self {
        Self { detail, ..self }
    }

    pub(super) fn blocked(self, blocked: Option<String>) -> Self {
        Self { blocked, ..self }
    }
}

/// A wait for work that continues without this process. Dropping it removes its progress bar.
pub(super) struct Wait {
    output: Output,
    /// Names the work in messages, as in "the drain of node a".
    work: String,
    signals: Signals,
    started: Instant,
    timeout: Option<Duration>,
    next_poll: Instant,
    meter: Meter,
    /// Created with the first progress, and only for text on a terminal.
    bar: Option<ProgressBar>,
    /// The last line of progress that was printed, and when.
    last_line: Option<(String, Instant)>,
    /// The reason that was last given for a standstill.
    blocked: Option<String>,
}

impl Wait {
    pub(super) fn start(output: Output, work: &str, timeout: Option<Duration>) -> Result<Self> {
        let signals = Signals::listen().map_err(|error| Failure::new(Exit::Failed, format!("{error:#}")))?;
        let now = Instant::now();
        Ok(Self {
            output,
            work: work.to_owned(),
            signals,
            started: now,
            timeout,
            next_poll: now,
            meter: Meter::default(),
            bar: None,
            last_line: None,
            blocked: None,
        })
    }

    /// Calls `query` once the next poll is due, and again for as long as the cluster is unreachable.
    ///
    /// # Errors
    /// Any other error of `query`, the timeout, or a signal.
    pub(super) async fn poll<T>(&mut self, query: impl AsyncFn() -> weft_client::Result<T>) -> Result<T> {
        loop {
            match self.poll_once(query()).await {
                Err(failure) if let Ok((Exit::Unreachable, message)) = failure.error() => {
                    self.set_blocked(Some(format!("waiting for the cluster: {message}")));
                }
                result => return result,
            }
        }
    }

    /// Runs `query` once the next poll is due.
    pub(super) async fn poll_once<T>(
        &mut self,
        query: impl Future<Output = weft_client::Result<T>>,
    ) -> Result<T> {
        let attempt = async {
            tokio::time::sleep_until(self.next_poll).await;
            query.await
        };
        let left = self
            .timeout
            .map(|timeout| timeout.saturating_sub(self.started.elapsed()));
        let result = tokio::select! {
            biased;
            signal = self.signals.next() => {
                let message = format!("interrupted by {signal}; {} continues in the cluster", self.work);
                return Err(Failure::new(Exit::Interrupted, message));
            }
            () = tokio::time::sleep(left.unwrap_or(Duration::MAX)) => return Err(self.timed_out()),
            result = attempt => result,
        };
        self.next_poll = Instant::now() + poll_interval(self.started.elapsed());
        Ok(result?)
    }

    fn timed_out(&self) -> Failure {
        let timeout = format_duration(self.timeout.unwrap_or_default());
        let mut message = format!(
            "{} did not finish within {timeout}, and continues in the cluster",
            self.work
        );
        message.extend(self.blocked.iter().map(|reason| format!("; {reason}")));
        weft_client::Error::refused(message)
            .because(Reason::InProgress)
            .into()
    }

    /// Updates the progress bar or prints a line. With JSON output it only reports a standstill, on standard error.
    pub(super) fn show(&mut self, progress: Progress) {
        let now = Instant::now();
        self.set_blocked(progress.blocked);
        self.meter.record(now, progress.remaining_bytes);
        let parts: Vec<String> = self.meter.text().into_iter().chain(progress.detail).collect();
        let line = parts.join("; ");
        if line.is_empty() {
            return;
        }
        if !self.output.json && std::io::stdout().is_terminal() {
            let bar = self.bar.get_or_insert_with(progress_bar);
            bar.set_length((self.meter.done_bytes + self.meter.remaining_bytes).max(1));
            bar.set_position(self.meter.done_bytes);
            bar.set_message(line);
        } else if self
            .last_line
            .as_ref()
            .is_none_or(|(last, at)| *last != line && now >= *at + LINE_INTERVAL)
        {
            self.output.note(&format!("{line}\n"));
            self.last_line = Some((line, now));
        }
    }

    /// Prints the reason for a standstill when it changes.
    fn set_blocked(&mut self, reason: Option<String>) {
        if let Some(reason) = reason
            .as_ref()
            .filter(|reason| self.blocked.as_ref() != Some(reason))
        {
            match &self.bar {
                Some(bar) => bar.println(reason),
                None if self.output.json => eprintln!("weft: {reason}"),
                None => self.output.note(&format!("{reason}\n")),
            }
        }
        self.blocked = reason;
    }
}

fn progress_bar() -> ProgressBar {
    let style = ProgressStyle::with_template("[{bar:20}] {wide_msg}").expect("the template is valid");
    ProgressBar::with_draw_target(None, ProgressDrawTarget::stdout()).with_style(style.progress_chars("=> "))
}

impl Drop for Wait {
    fn drop(&mut self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

/// Derives the share done and the rate from the remaining bytes, which grow when more work is found.
#[derive(Default)]
struct Meter {
    remaining_bytes: u64,
    done_bytes: u64,
    /// Recent values of `done_bytes`, oldest first.
    samples: VecDeque<(Instant, u64)>,
}

impl Meter {
    fn record(&mut self, now: Instant, remaining_bytes: u64) {
        if self.remaining_bytes == 0 {
            // The time without work does not lower the rate.
            self.samples.clear();
        }
        self.done_bytes += self.remaining_bytes.saturating_sub(remaining_bytes);
        self.remaining_bytes = remaining_bytes;
        self.samples.retain(|(at, _)| now - *at <= RATE_WINDOW);
        self.samples.push_back((now, self.done_bytes));
    }

    fn bytes_per_second(&self) -> Option<u64> {
        let (first, last) = (self.samples.front()?, self.samples.back()?);
        let millis = u64::try_from((last.0 - first.0).as_millis()).ok()?;
        ((last.1 - first.1) * 1000)
            .checked_div(millis)
            .filter(|rate| *rate > 0)
    }

    fn text(&self) -> Option<String> {
        let (done, remaining) = (self.done_bytes, self.remaining_bytes);
        if remaining == 0 {
            return None;
        }
        let mut text = format!(
            "{} % done, {} left",
            done * 100 / (done + remaining),
            format_bytes(remaining)
        );
        if let Some(rate) = self.bytes_per_second() {
            let time = format_duration(Duration::from_secs(remaining.div_ceil(rate)));
            text += &format!(", {}/s, about {time} to go", format_bytes(rate));
        }
        Some(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_meter_counts_only_decreases_and_forgets_old_rates() {
        let (mut meter, start) = (Meter::default(), Instant::now());
        let mut record = |seconds, mib: u64| {
            meter.record(start + Duration::from_secs(seconds), mib << 20);
            meter.text()
        };
        assert_eq!(record(0, 0), None);
        assert_eq!(record(5, 100).unwrap(), "0 % done, 100 MiB left");
        assert_eq!(
            record(7, 80).unwrap(),
            "20 % done, 80 MiB left, 10 MiB/s, about 8s to go"
        );
        assert_eq!(
            record(9, 180).unwrap(),
            "10 % done, 180 MiB left, 5 MiB/s, about 36s to go"
        );
        assert_eq!(record(23, 180).unwrap(), "10 % done, 180 MiB left");
    }
}
