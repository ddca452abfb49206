//! The keep-alive timer of an association, and the rule that rejects stale commands.
//!
//! A host whose Keep Alive does not complete within its timeout abandons the association, and retries its commands on
//! another path. The commands that it sent before may still wait in a socket, because the target's process was stopped or
//! the network was cut for a while. Executing them later would undo the host's newer writes (a ghost write). So:
//!
//! - Silence for a whole timeout ends the association, before any bytes that arrived since are parsed.
//! - Silence for three quarters of the timeout is a *lapse*. After a lapse, each queue refuses its commands as not started
//!   until its socket has been drained once, and the host sends them again. The last quarter is a margin for the time that a
//!   command takes from this check to its device, or to the volume's owner.
//!
//! An idle host sends a Keep Alive every half of its timeout, so a host whose traffic arrives never has a lapse. Without a
//! timeout, silence has no consequences.
//!
//! NVM Express Base Specification 2.0, "Keep Alive".

use std::cell::Cell;
use std::time::{Duration, Instant};

use weft_proto::deliberate::{Bug, planted};

/// Tracks when a host last sent traffic, on any queue of its association.
#[derive(Debug)]
pub struct Silence {
    kato: Cell<Option<Duration>>,
    heard: Cell<Instant>,
    /// The number of lapses: silences so long that the host's commands may be stale.
    lapses: Cell<u64>,
}

/// Whether the commands that were just read may be executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Heard {
    /// The commands may be executed.
    InTime,
    /// The host may have abandoned the commands, so none of them may take effect.
    Late,
    /// The keep-alive timeout has expired, and the association is over.
    Expired,
}

/// The number of lapses at the time a queue's socket was last drained. After a later lapse, the queue's commands are stale.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadEmpty(u64);

impl Silence {
    /// Starts the timer of a host whose last traffic was `now`, with this Keep Alive Timeout.
    #[must_use]
    pub fn new(kato: Option<Duration>, now: Instant) -> Self {
        Self {
            kato: Cell::new(kato),
            heard: Cell::new(now),
            lapses: Cell::new(0),
        }
    }

    /// Returns the Keep Alive Timeout, or `None` if the association has none.
    #[must_use]
    pub fn kato(&self) -> Option<Duration> {
        self.kato.get()
    }

    /// Sets the Keep Alive Timeout.
    pub fn set_kato(&self, kato: Option<Duration>) {
        self.kato.set(kato);
    }

    /// Returns when the keep-alive timeout expires, unless traffic arrives first.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        if planted(Bug::ForgiveSilence) {
            return None;
        }
        self.kato().map(|kato| self.heard.get() + kato)
    }

    /// Records traffic on a queue that was last drained at `read_empty` (Traffic Based Keep Alive), and judges its commands.
    pub fn hear(&self, now: Instant, read_empty: ReadEmpty) -> Heard {
        self.hear_delayed(now, now, read_empty)
    }

    /// Like [`Self::hear`], for traffic that may have `arrived` earlier. It proves only that the host was alive then.
    pub(crate) fn hear_delayed(&self, arrived: Instant, now: Instant, read_empty: ReadEmpty) -> Heard {
        let heard = self.judge(now, read_empty);
        if heard == Heard::Expired {
            return heard;
        }
        if self.is_lapse(now) {
            self.lapses.set(self.lapses.get() + 1);
            self.heard.set(now);
        } else {
            self.heard.set(arrived.max(self.heard.get()));
        }
        heard
    }

    /// Returns whether commands that were received earlier may be executed `now`, on a queue that was last drained at
    /// `read_empty`.
    pub fn judge(&self, now: Instant, read_empty: ReadEmpty) -> Heard {
        if self.deadline().is_some_and(|deadline| now >= deadline) {
            Heard::Expired
        } else if self.is_lapse(now) || read_empty.0 != self.lapses.get() {
            Heard::Late
        } else {
            Heard::InTime
        }
    }

    /// Returns the time since the host's last traffic.
    pub(crate) fn duration(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.heard.get())
    }

    /// Whether the host has been silent for so long that it may have abandoned the commands that it sent before.
    fn is_lapse(&self, now: Instant) -> bool {
        let silence = self.duration(now);
        !planted(Bug::ForgiveSilence) && self.kato().is_some_and(|kato| silence >= kato * 3 / 4)
    }

    /// Returns the mark for a queue that is new, or whose socket has just been drained.
    #[must_use]
    pub fn read_empty(&self) -> ReadEmpty {
        ReadEmpty(self.lapses.get())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_host_that_keeps_alive_is_always_in_time() {
        let mut now = Instant::now();
        let silence = Silence::new(Some(SECOND), now);
        for _ in 0..10 {
            now += SECOND / 2;
            assert_eq!(silence.hear(now, silence.read_empty()), Heard::InTime);
            assert_eq!(silence.deadline(), Some(now + SECOND));
        }
    }

    #[test]
    fn what_waited_on_any_queue_is_late_until_that_queue_was_read_empty() {
        let start = Instant::now();
        let silence = Silence::new(Some(SECOND), start);
        let (admin, io) = (silence.read_empty(), silence.read_empty());
        let resumed = start + SECOND * 4 / 5;
        assert_eq!(silence.hear(resumed, admin), Heard::Late);
        let admin = silence.read_empty();
        assert_eq!(silence.hear(resumed, admin), Heard::InTime);
        assert_eq!(
            silence.hear(resumed, io),
            Heard::Late,
            "heard on another queue meanwhile"
        );
        assert_eq!(silence.hear(resumed, io), Heard::Late, "there is more of it");
        let io = silence.read_empty();
        assert_eq!(silence.hear(resumed + SECOND / 2, io), Heard::InTime);
    }

    #[test]
    fn what_was_received_and_left_for_later_is_judged_by_then() {
        let start = Instant::now();
        let silence = Silence::new(Some(SECOND), start);
        let queue = silence.read_empty();
        assert_eq!(silence.judge(start + SECOND / 2, queue), Heard::InTime);
        assert_eq!(silence.judge(start + SECOND * 4 / 5, queue), Heard::Late);
        assert_eq!(silence.judge(start + SECOND, queue), Heard::Expired);
        assert_eq!(silence.deadline(), Some(start + SECOND), "nothing was heard");
    }

    #[test]
    fn silence_of_the_whole_timeout_is_the_end_whatever_comes_then() {
        let start = Instant::now();
        let silence = Silence::new(Some(SECOND), start);
        let queue = silence.read_empty();
        assert_eq!(silence.hear(start + SECOND, queue), Heard::Expired);
        assert_eq!(
            silence.hear(start + SECOND, queue),
            Heard::Expired,
            "and stays it"
        );
    }

    #[test]
    fn nothing_follows_from_silence_without_a_timeout() {
        let start = Instant::now();
        let silence = Silence::new(None, start);
        let queue = silence.read_empty();
        assert_eq!(silence.hear(start + SECOND * 1000, queue), Heard::InTime);
        assert_eq!(silence.deadline(), None);
    }
}
