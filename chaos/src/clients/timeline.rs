//! When the multipath hosts' commands were submitted and completed. Times count from the start of the run.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// A command that takes at least this long is part of a pause.
pub(crate) const PAUSE_MIN: Duration = Duration::from_millis(250);

/// The commands of a run. Hosts add to it while other threads read it.
#[derive(Debug)]
pub struct Timeline {
    began: Instant,
    commands: Mutex<Commands>,
}

#[derive(Debug, Default)]
struct Commands {
    tickets: u64,
    /// By ticket, and so in order of submission.
    in_flight: BTreeMap<u64, Command>,
    /// In order of completion.
    completed: Vec<(Command, Duration)>,
    /// The pauses of each volume, in order. They do not overlap.
    pauses: BTreeMap<u16, Vec<Range<Duration>>>,
    failed: u64,
}

#[derive(Clone, Copy, Debug)]
struct Command {
    volume: u16,
    is_write: bool,
    submitted: Duration,
}

impl Timeline {
    pub(super) fn new(began: Instant) -> Self {
        Self {
            began,
            commands: Mutex::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Commands> {
        self.commands.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a submission, and returns the ticket for [`Self::complete`].
    pub(super) fn submit(&self, volume: u16, is_write: bool) -> u64 {
        let mut commands = self.lock();
        commands.submit(volume, is_write, self.began.elapsed())
    }

    pub(super) fn complete(&self, ticket: u64, succeeded: bool) {
        let mut commands = self.lock();
        commands.failed += u64::from(!succeeded);
        commands.complete(ticket, self.began.elapsed());
    }

    /// Counts the commands that failed, or whose bulk data was wrong.
    pub(crate) fn failed(&self) -> u64 {
        self.lock().failed
    }

    /// Returns when the oldest command in flight to `volume` was submitted.
    pub(crate) fn oldest_in_flight(&self, volume: u16) -> Option<Duration> {
        self.lock().oldest_in_flight(volume)
    }

    /// Returns when the first write to `volume` completed that was submitted after `time`.
    pub(crate) fn first_write_after(&self, volume: u16, time: Duration) -> Option<Duration> {
        let commands = self.lock();
        let mut later = commands.completed_after(time).iter();
        let first = later
            .find(|(command, _)| command.volume == volume && command.is_write && command.submitted >= time);
        first.map(|(_, completed)| *completed)
    }

    /// Returns the latencies of the completed commands that were submitted in `window`.
    pub(crate) fn latencies(&self, window: &Range<Duration>) -> Vec<Duration> {
        let commands = self.lock();
        let later = commands.completed_after(window.start).iter();
        let within = later.filter(|(command, _)| window.contains(&command.submitted));
        within
            .map(|(command, completed)| *completed - command.submitted)
            .collect()
    }

    /// Returns the longest latency among the completed commands that were in flight at some time in `window`.
    pub(crate) fn longest_wait(&self, window: &Range<Duration>) -> Option<Duration> {
        let commands = self.lock();
        let later = commands.completed_after(window.start).iter();
        let overlapping = later.filter(|(command, _)| command.submitted < window.end);
        overlapping
            .map(|(command, completed)| *completed - command.submitted)
            .max()
    }

    /// Returns the pauses of `volume` that are over: the stretches that its slow commands cover without a gap.
    pub(crate) fn pauses(&self, volume: u16) -> Vec<Range<Duration>> {
        self.lock().ended_pauses(volume)
    }
}

impl Commands {
    fn submit(&mut self, volume: u16, is_write: bool, submitted: Duration) -> u64 {
        self.tickets += 1;
        let command = Command {
            volume,
            is_write,
            submitted,
        };
        self.in_flight.insert(self.tickets, command);
        self.tickets
    }

    fn complete(&mut self, ticket: u64, now: Duration) {
        let command = self.in_flight.remove(&ticket).expect("a command completes once");
        self.completed.push((command, now));
        if now - command.submitted >= PAUSE_MIN {
            let pauses = self.pauses.entry(command.volume).or_default();
            let mut start = command.submitted;
            while let Some(overlapping) = pauses.pop_if(|last| last.end >= start) {
                start = start.min(overlapping.start);
            }
            pauses.push(start..now);
        }
    }

    fn oldest_in_flight(&self, volume: u16) -> Option<Duration> {
        let oldest = self.in_flight.values().find(|command| command.volume == volume);
        oldest.map(|command| command.submitted)
    }

    fn completed_after(&self, time: Duration) -> &[(Command, Duration)] {
        &self.completed[self.completed.partition_point(|(_, completed)| *completed < time)..]
    }

    fn ended_pauses(&self, volume: u16) -> Vec<Range<Duration>> {
        let oldest = self.oldest_in_flight(volume).unwrap_or(Duration::MAX);
        let pauses = self.pauses.get(&volume).into_iter().flatten();
        pauses.filter(|pause| pause.end < oldest).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    #[test]
    fn overlapping_slow_commands_are_one_pause_that_ends_with_the_last() {
        let mut commands = Commands::default();
        let [first, second, third] = [0, 100, 200].map(|at| commands.submit(0, true, ms(at)));
        commands.complete(second, ms(500));
        commands.complete(first, ms(600));
        let quick = commands.submit(0, false, ms(610));
        commands.complete(quick, ms(620));
        assert_eq!(commands.ended_pauses(0), []);
        commands.complete(third, ms(900));
        let later = commands.submit(0, false, ms(1000));
        commands.complete(later, ms(1300));
        assert_eq!(commands.ended_pauses(0), [ms(0)..ms(900), ms(1000)..ms(1300)]);
        assert_eq!(commands.ended_pauses(1), []);
    }

    #[test]
    fn a_command_from_before_a_window_counts_for_its_longest_wait_only() {
        let timeline = Timeline::new(Instant::now());
        let mut commands = timeline.lock();
        let [early, read, write] =
            [(0, true), (110, false), (120, true)].map(|(at, is_write)| commands.submit(0, is_write, ms(at)));
        for (ticket, at) in [(early, 130), (read, 140), (write, 160)] {
            commands.complete(ticket, ms(at));
        }
        drop(commands);
        let window = ms(100)..ms(115);
        assert_eq!(timeline.latencies(&window), [ms(30)]);
        assert_eq!(timeline.longest_wait(&window), Some(ms(130)));
        assert_eq!(timeline.first_write_after(0, ms(100)), Some(ms(160)));
        assert_eq!(timeline.first_write_after(1, ms(100)), None);
    }
}
