//! Congestion control that never holds back the close of a connection.
//!
//! quinn 0.11 counts a CONNECTION_CLOSE against the congestion window while stream data is pending, and a closed
//! connection processes no acknowledgements. So a client that gives up on a paused server, with a full window, would
//! never say so, and the server would execute the commands in its socket. A closed connection sends nothing but its
//! close, so lifting the window then is harmless.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Instant;

use quinn::congestion::{Controller, ControllerFactory, CubicConfig};
use quinn_proto::RttEstimator;

/// Above the bytes in flight, and above 2³², where quinn stops pacing.
const UNLIMITED_BYTES: u64 = 1 << 40;

/// Makes the controller of one connection, and lifts its window.
#[derive(Debug, Default)]
pub(super) struct Window {
    is_lifted: AtomicBool,
}

impl Window {
    /// The connection must be closed before its driver runs again.
    pub(super) fn lift(&self) {
        self.is_lifted.store(true, Relaxed);
    }
}

impl ControllerFactory for Window {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        Box::new(Liftable {
            cubic: Arc::new(CubicConfig::default()).build(now, mtu),
            window: self,
        })
    }
}

struct Liftable {
    cubic: Box<dyn Controller>,
    window: Arc<Window>,
}

impl Controller for Liftable {
    fn window(&self) -> u64 {
        match self.window.is_lifted.load(Relaxed) {
            true => UNLIMITED_BYTES,
            false => self.cubic.window(),
        }
    }

    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet: u64) {
        self.cubic.on_sent(now, bytes, last_packet);
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, largest_acked: Option<u64>) {
        self.cubic.on_end_acks(now, in_flight, app_limited, largest_acked);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        self.cubic
            .on_congestion_event(now, sent, is_persistent, lost_bytes);
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.cubic.on_mtu_update(mtu);
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self {
            cubic: self.cubic.clone_box(),
            window: Arc::clone(&self.window),
        })
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
