//! What the checks of one drive have shown, for all data threads. Only the first thread writes it, but for the request to
//! keep it fresh.

use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};

use tokio::sync::Notify;
use weft_volume::seams::Timestamp;

/// The state of an incarnation's registration with one drive, as it was reached in one way.
#[derive(Debug, Default)]
pub struct Confirmation {
    is_trusted: AtomicBool,
    /// When the last check that succeeded was sent, plus one. 0 before the first.
    confirmed_at: AtomicU64,
    /// Until when the drive has been left unchecked on purpose. The maximum while that lasts.
    rested_until: AtomicU64,
    is_needed: AtomicBool,
    needed: Notify,
}

impl Confirmation {
    pub(super) fn is_trusted(&self) -> bool {
        self.is_trusted.load(Acquire)
    }

    pub(super) fn set_trusted(&self, is_trusted: bool) {
        self.is_trusted.store(is_trusted, Release);
    }

    pub(super) fn confirmed_at(&self) -> Option<Timestamp> {
        self.confirmed_at.load(Acquire).checked_sub(1).map(Timestamp)
    }

    pub(super) fn confirm(&self, sent_at: Timestamp) {
        self.confirmed_at.store(sent_at.0 + 1, Release);
    }

    /// The drive is no longer reached in this way, so no thread may use it or rest a lease on it.
    pub(super) fn withdraw(&self) {
        self.set_trusted(false);
        self.confirmed_at.store(0, Release);
    }

    /// Like [`Self::confirmed_at`], but the time in which the drive was not checked does not count against it.
    pub(super) fn heard_at(&self, now: Timestamp) -> Option<Timestamp> {
        let rested_until = Timestamp(self.rested_until.load(Relaxed)).min(now);
        Some(self.confirmed_at()?.max(rested_until))
    }

    pub(super) fn rest_until(&self, until: Timestamp) {
        self.rested_until.store(until.0, Relaxed);
    }

    /// Says that a lease may rest on the drive. If it is checked rarely, it is checked at once.
    pub(super) fn need(&self) {
        if !self.is_needed.load(Relaxed) && !self.is_needed.swap(true, Relaxed) {
            self.needed.notify_one();
        }
    }

    pub(super) fn take_needed(&self) -> bool {
        self.is_needed.swap(false, Relaxed)
    }

    pub(super) async fn wait_until_needed(&self) {
        while !self.is_needed.load(Relaxed) {
            self.needed.notified().await;
        }
    }
}
