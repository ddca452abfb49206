//! Measures one kind of background work beside hosts and without them, in real or in simulated time.

use std::time::Duration;

use anyhow::ensure;

use super::super::figures::quantile;
use super::{Reading, Readings};
use crate::load::standard::Standard;
use crate::measure::latency::Latencies;
use crate::report::Goal;

/// Work has ended once it has not advanced in so many windows.
const STILL_WINDOWS: u32 = 15;

/// The longest wait for work to start. An idle volume starts to compact after 5 s.
const START_TIMEOUT: Duration = Duration::from_secs(7);

/// An agent may learn this late that the hosts of the cluster have stopped.
const BUSY_HOSTS_LINGER: Duration = Duration::from_secs(13);

/// A measurement ends when it has so many windows, and the commands that [`Pace`] asks for.
const WINDOWS: usize = 20;

/// A measurement that runs out of time gives a row only with so many windows, and half of those commands.
const WINDOWS_MIN: usize = 4;

/// The kinds of background work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Work {
    Compaction,
    Scrub,
    Export,
    Rebuild,
}

impl Work {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Compaction => "compaction",
            Self::Scrub => "scrub",
            Self::Export => "export",
            Self::Rebuild => "rebuild",
        }
    }

    /// The most windows between two advances of work that runs throughout. Rebuilds count whole chunks, and scrub whole bands.
    fn stride(self) -> usize {
        match self {
            Self::Compaction | Self::Export => 3,
            Self::Scrub | Self::Rebuild => 10,
        }
    }
}

/// A system that does one kind of work on demand.
pub(super) trait Subject {
    /// Starts the work, or gives the system a reason for it.
    fn start(&mut self) -> anyhow::Result<()>;
    /// Ends what [`Self::start`] began, and returns once the system has no work left.
    fn finish(&mut self) -> anyhow::Result<()>;
    /// Returns the bytes that the work has handled so far.
    fn progress(&self) -> anyhow::Result<f64>;
    /// Lets `length` pass under `load`, and returns the latencies of its commands.
    fn window(&mut self, load: Option<Standard>, length: Duration) -> anyhow::Result<Latencies>;
    /// Returns the time on the system's clock.
    fn now(&self) -> Duration;
}

/// The extent of a measurement.
#[derive(Clone, Copy)]
pub(super) struct Pace {
    pub(super) window: Duration,
    /// The commands behind a p99.
    pub(super) commands: u64,
    /// The work is repeated for at most this long.
    pub(super) limit: Duration,
}

/// One window, and what the work did in it.
struct Sample {
    latency: Latencies,
    bytes: f64,
    time: Duration,
}

/// The sum of the windows that count.
#[derive(Clone, Default)]
struct Total {
    latency: Latencies,
    bytes: f64,
    time: Duration,
    windows: usize,
}

impl Total {
    fn add(&mut self, sample: &Sample) {
        self.latency.merge(&sample.latency);
        self.bytes += sample.bytes;
        self.time += sample.time;
        self.windows += 1;
    }

    fn has(&self, windows: usize, commands: u64) -> bool {
        self.windows >= windows && self.latency.count() >= commands
    }

    /// Fails if too little was measured for a row.
    fn checked(self, commands: u64, when: &str) -> anyhow::Result<Self> {
        ensure!(
            self.has(WINDOWS_MIN, commands / 2),
            "only {} windows with {} commands {when}",
            self.windows,
            self.latency.count()
        );
        Ok(self)
    }
}

/// Returns once the work has stood still for `still` without hosts.
pub(super) fn settle(subject: &mut impl Subject, still: Duration) -> anyhow::Result<()> {
    const TIMEOUT: Duration = Duration::from_mins(10);
    let started = subject.now();
    let mut advanced_at = started;
    while subject.now() < advanced_at + still {
        ensure!(
            subject.now() < started + TIMEOUT,
            "the work has not ended after {TIMEOUT:?}"
        );
        let before = subject.progress()?;
        subject.window(None, still / 5)?;
        if subject.progress()? > before {
            advanced_at = subject.now();
        }
    }
    Ok(())
}

/// Adds the rows of `work` without hosts, and beside each of the named `loads`. The rows' names begin with `label`.
pub(super) fn measure(
    subject: &mut impl Subject,
    work: Work,
    label: &str,
    loads: &[(&str, Standard)],
    pace: Pace,
    readings: &mut Readings,
) {
    let rate = |name: &str, total: &Total, least| Reading {
        name: format!("{name}: rate"),
        unit: "MB/s",
        goal: Goal::RatioAtLeast(least),
        value: total.bytes / total.time.as_secs_f64() / 1e6,
    };
    let name = format!("{label}, no hosts");
    readings.attempt(&name, |readings| {
        if matches!(work, Work::Scrub | Work::Rebuild) {
            subject.window(None, BUSY_HOSTS_LINGER)?;
        }
        let pace = Pace {
            window: pace.window / 2,
            commands: 0,
            ..pace
        };
        let alone = with_work(subject, work, None, pace)?;
        readings.rows.push(rate(&name, &alone, 0.97));
        Ok(())
    });
    for &(hosts, load) in loads {
        let name = format!("{label}, {hosts}");
        readings.attempt(&name, |readings| {
            let busy = with_work(subject, work, Some(load), pace)?;
            readings.rows.push(rate(&name, &busy, 0.5));
            let quiet = without_work(subject, load, pace)?;
            readings.rows.push(Reading {
                name: format!("{name}: p99 ÷ usual"),
                unit: "×",
                goal: Goal::ValueAtMost(1.5),
                value: quantile(&busy.latency, 0.99) / quantile(&quiet.latency, 0.99),
            });
            Ok(())
        });
    }
}

/// Runs windows one after the other, so that no progress and no time falls between two samples.
struct Sampler {
    bytes: f64,
    at: Duration,
}

impl Sampler {
    fn new(subject: &impl Subject) -> anyhow::Result<Self> {
        Ok(Self {
            bytes: subject.progress()?,
            at: subject.now(),
        })
    }

    fn next(
        &mut self,
        subject: &mut impl Subject,
        load: Option<Standard>,
        pace: Pace,
    ) -> anyhow::Result<Sample> {
        let latency = subject.window(load, pace.window)?;
        let before = std::mem::replace(self, Self::new(subject)?);
        Ok(Sample {
            latency,
            bytes: self.bytes - before.bytes,
            time: self.at.saturating_sub(before.at),
        })
    }
}

/// Repeats the work until enough windows have passed in which it ran throughout.
fn with_work(
    subject: &mut impl Subject,
    work: Work,
    load: Option<Standard>,
    pace: Pace,
) -> anyhow::Result<Total> {
    let deadline = subject.now() + pace.limit;
    let mut total = Total::default();
    while !total.has(WINDOWS, pace.commands) && subject.now() < deadline {
        subject.start()?;
        let followed = follow(subject, work, load, pace, &mut total);
        subject.finish()?;
        followed?;
    }
    total.checked(pace.commands, "while the work advanced")
}

/// Adds windows to `total` until it has enough or the work ends. A window counts only if the work advanced shortly before and
/// after it, so the windows in which the work starts, pauses or ends are left out.
fn follow(
    subject: &mut impl Subject,
    work: Work,
    load: Option<Standard>,
    pace: Pace,
    total: &mut Total,
) -> anyhow::Result<()> {
    let mut sampler = Sampler::new(subject)?;
    let last = sampler.at + START_TIMEOUT + pace.limit;
    let mut end = sampler.at + START_TIMEOUT;
    // The windows since the last advance, and those that count if the work advances again in time.
    let (mut recent, mut pending) = (Vec::new(), Vec::new());
    let mut has_advanced = false;
    while !total.has(WINDOWS, pace.commands) && sampler.at < end.min(last) {
        let sample = sampler.next(subject, load, pace)?;
        let advances = sample.bytes > 0.0;
        recent.push(sample);
        if recent.len() > work.stride() {
            recent.clear();
            pending.clear();
            has_advanced = false;
        }
        if advances {
            for sample in &pending {
                total.add(sample);
            }
            pending = std::mem::take(&mut recent);
            if !std::mem::replace(&mut has_advanced, true) {
                pending.clear();
            }
            end = sampler.at + pace.window * STILL_WINDOWS;
        }
    }
    Ok(())
}

/// Measures the hosts in windows in which the work stands still.
fn without_work(subject: &mut impl Subject, load: Standard, pace: Pace) -> anyhow::Result<Total> {
    let deadline = subject.now() + pace.limit;
    let mut total = Total::default();
    let mut sampler = Sampler::new(subject)?;
    while !total.has(WINDOWS, pace.commands) && sampler.at < deadline {
        let sample = sampler.next(subject, Some(load), pace)?;
        if sample.bytes > 0.0 {
            subject.finish()?;
            sampler = Sampler::new(subject)?;
        } else {
            total.add(&sample);
        }
    }
    total.checked(pace.commands, "while the work stood still")
}
