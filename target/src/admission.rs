//! Bounds the NVMe/TCP connections that serve no namespace: those without a Connect yet, and discovery controllers.
//!
//! Anybody can open these. Together they may take a quarter of the process's file descriptors. Beyond that, a new
//! connection replaces the oldest one without a Connect, or else the oldest discovery controller.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

use rustix::process::{Resource, getrlimit};

use crate::metrics;

/// These connections may take one file descriptor in this many.
const DESCRIPTOR_SHARE: u64 = 4;

/// Time for which a connection is safe from being replaced. Linux opens all queues of a controller before it sends their
/// Connects, so in a burst of hosts the new connections have to wait instead.
const GRACE: Duration = Duration::from_secs(1);

/// Interval at which a waiting connection checks for room.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Whether a connection is a discovery controller, and its number: the order in which connections are replaced.
type Rank = (bool, u64);

/// The connections of one registry that serve no namespace.
#[derive(Default)]
pub(crate) struct Admission {
    connections: RefCell<BTreeMap<Rank, Rc<Eviction>>>,
    admitted: Cell<u64>,
}

struct Eviction {
    not_before: Instant,
    is_ordered: Cell<bool>,
    waker: RefCell<Waker>,
}

/// Counts a connection towards the limit until it is dropped.
pub(crate) struct Ticket {
    admission: Rc<Admission>,
    rank: Rank,
    eviction: Rc<Eviction>,
}

impl Admission {
    /// Makes room for a new connection, which takes [`GRACE`] at most.
    pub(crate) async fn admit(self: &Rc<Self>) -> Ticket {
        // Read each time, because an operator may raise it while the process runs.
        let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        while self.connections.borrow().len() as u64 >= (descriptors / DESCRIPTOR_SHARE).max(1) {
            if self.evict_one() {
                // Lets the evicted connection close its socket.
                tokio::task::yield_now().await;
            } else {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        let rank = (false, self.admitted.replace(self.admitted.get() + 1));
        let eviction = Rc::new(Eviction {
            not_before: Instant::now() + GRACE,
            is_ordered: Cell::new(false),
            waker: RefCell::new(Waker::noop().clone()),
        });
        self.connections.borrow_mut().insert(rank, Rc::clone(&eviction));
        Ticket {
            admission: Rc::clone(self),
            rank,
            eviction,
        }
    }

    fn evict_one(&self) -> bool {
        let mut connections = self.connections.borrow_mut();
        // A discovery controller goes before a young connection, or the queues of one host would replace each other.
        let oldest = [false, true].map(|is_discovery| connections.range((is_discovery, 0)..).next());
        let victim = oldest
            .into_iter()
            .flatten()
            .find(|(_, eviction)| Instant::now() >= eviction.not_before);
        let rank = victim.map(|(rank, _)| *rank);
        let Some(eviction) = rank.and_then(|rank| connections.remove(&rank)) else {
            return false;
        };
        eviction.is_ordered.set(true);
        eviction.waker.borrow().wake_by_ref();
        metrics::connection_evicted();
        true
    }
}

impl Ticket {
    /// Whether the connection has to close now. If not, its task is woken when it has to.
    pub(crate) fn is_evicted(&self, cx: &Context<'_>) -> bool {
        self.eviction.waker.borrow_mut().clone_from(cx.waker());
        self.eviction.is_ordered.get()
    }

    /// Notes that the connection has become a discovery controller.
    pub(crate) fn set_discovery(&mut self) {
        let mut connections = self.admission.connections.borrow_mut();
        if let Some(eviction) = connections.remove(&self.rank) {
            self.rank.0 = true;
            connections.insert(self.rank, eviction);
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.admission.connections.borrow_mut().remove(&self.rank);
    }
}
