//! Limits on the resources that the peers of the NVMe/TCP target may use, so that no peer starves another.
//!
//! Each connection has a [`Ticket`]. The connection counts against its source address ([`unauthenticated`]) until it is a
//! queue of a subsystem with namespaces and has passed any authentication. From then on it counts against its host NQN
//! ([`hosts`]). Queues of subsystems that serve other agents drop their tickets. Only their controllers are limited.
//!
//! Connections and controllers beyond a limit are refused or replaced. The target stops reading for a while from a connection
//! that exceeds its share of [`memory`] or of the thread's time ([`pace`]). The peer sees TCP back-pressure.

mod hosts;
mod limits;
mod memory;
mod pace;
mod unauthenticated;

use std::cell::{Cell, RefCell};
use std::net::IpAddr;
use std::rc::Rc;
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

use weft_proto::nqn::Nqn;

use crate::controller::Controller;
use crate::metrics;
use crate::registry::{Registry, Subsystem};
use hosts::{HostQueue, Hosts};
use memory::{Memory, MemoryShare};
use pace::Pace;
use unauthenticated::{Entry, Unauthenticated};

pub(crate) use limits::Exceeded;
pub use limits::Limits;
pub(crate) use memory::Usage;

/// Interval at which a waiting connection checks for room.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Minimum time between two log lines about refusals for the same limit.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The resource accounts of one registry's peers.
#[derive(Default)]
pub(crate) struct Admission {
    limits: Cell<Limits>,
    unauthenticated: RefCell<Unauthenticated>,
    /// Shared by all unauthenticated connections, which need no more than the minimum that [`memory`] guarantees.
    unauthenticated_memory: Rc<Memory>,
    hosts: Rc<Hosts>,
    /// When each of [`Exceeded::LABELS`] was last logged.
    logged_at: [Cell<Option<Instant>>; Exceeded::LABELS.len()],
}

/// The part of a connection's state through which other connections wake it.
struct Waiter {
    waker: RefCell<Waker>,
    /// Whether this is an admin or unauthenticated connection. Such a connection carries little data, but Keep Alives and
    /// handshakes have deadlines.
    is_urgent: Cell<bool>,
    is_evicted: Cell<bool>,
    /// Work that [`Pace`] has granted to this connection alone.
    grant: Cell<u32>,
    awaits_grant: Cell<bool>,
    awaits_memory: Cell<bool>,
    /// Whether the connection may exceed the limit of its [`Memory`].
    has_overdraft: Cell<bool>,
}

impl Waiter {
    fn new() -> Rc<Self> {
        Rc::new(Self {
            waker: RefCell::new(Waker::noop().clone()),
            is_urgent: Cell::new(true),
            is_evicted: Cell::new(false),
            grant: Cell::new(0),
            awaits_grant: Cell::new(false),
            awaits_memory: Cell::new(false),
            has_overdraft: Cell::new(false),
        })
    }

    fn wake(&self) {
        self.waker.borrow().wake_by_ref();
    }
}

/// Counts a connection towards its limits until the ticket is dropped.
pub(crate) struct Ticket {
    admission: Rc<Admission>,
    waiter: Rc<Waiter>,
    account: Account,
    deadline: Instant,
    pace: Rc<Pace>,
    memory: MemoryShare,
}

/// The account that a connection counts against.
enum Account {
    Unauthenticated(Entry),
    Host(#[expect(dead_code, reason = "held for its destructor")] HostQueue),
    /// The socket is closed, and only commands in a device are left.
    Closed,
}

impl Registry {
    /// Sets the limits for NVMe/TCP peers. Call this before [`serve`](crate::serve).
    pub fn set_limits(&self, limits: Limits) {
        self.admission.limits.set(limits);
        for label in Exceeded::LABELS {
            metrics::limit_exceeded(label, 0);
        }
    }

    /// Checks that an authenticated host has room for another controller. `subsystem` is `None` for discovery.
    ///
    /// A forwarding agent connects with its host's NQN, so the host's controllers on all servers add up at the owner.
    pub(crate) fn admit_controller(
        &self,
        hostnqn: &Nqn,
        subsystem: Option<&Rc<Subsystem>>,
    ) -> Result<(), Exceeded> {
        let Some(subsystem) = subsystem.filter(|subsystem| subsystem.serves_agents()) else {
            return self.admission.check_host(hostnqn, subsystem.map(Rc::as_ref), 0);
        };
        let most = self.admission.limits().forwarded_controllers;
        let mut controllers = self.controllers_of(subsystem);
        controllers.retain(|controller| controller.association().hostnqn == *hostnqn);
        if controllers.len() < most {
            return Ok(());
        }
        let exceeded = Exceeded::ForwardedControllers(most);
        self.admission.note(exceeded, hostnqn);
        Err(exceeded)
    }
}

impl Admission {
    pub(crate) fn limits(&self) -> Limits {
        self.limits.get()
    }

    /// Returns how many I/O queues a new controller of a host may have.
    ///
    /// More than [`Limits::NARROW_IO_QUEUES`] are granted only from the first quarter of the host's connection limit, so that
    /// a host with many volumes can connect to all its volumes.
    pub(crate) fn io_queues_for(&self, hostnqn: &Nqn) -> u16 {
        let limits = self.limits();
        let left = (limits.host_connections_max() / 4).saturating_sub(self.hosts.connections(hostnqn));
        let room = u16::try_from(left)
            .unwrap_or(u16::MAX)
            .max(Limits::NARROW_IO_QUEUES);
        limits.host_io_queues.clamp(1, room)
    }

    /// Makes room for a new connection, which takes a second at most. Returns `None` if `address` has too many connections.
    pub(crate) async fn admit(self: &Rc<Self>, address: IpAddr) -> Option<Ticket> {
        let (address, limits) = (address.to_canonical(), self.limits());
        let (total_max, address_max) = limits.unauthenticated_max();
        if self.unauthenticated.borrow().count_of(address) >= address_max {
            if !self.unauthenticated.borrow_mut().evict_from(address) {
                self.note(Exceeded::AddressConnections(address_max), &address);
                return None;
            }
            // Lets the evicted connection close its socket.
            tokio::task::yield_now().await;
        }
        while self.unauthenticated.borrow().count() >= total_max {
            if self.unauthenticated.borrow_mut().evict_from_greediest() {
                tokio::task::yield_now().await;
            } else {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        let waiter = Waiter::new();
        let (entry, pace) = self.unauthenticated.borrow_mut().insert(address, &waiter);
        Some(Ticket {
            admission: Rc::clone(self),
            account: Account::Unauthenticated(entry),
            deadline: Instant::now() + limits.handshake_timeout,
            pace,
            memory: MemoryShare::new(
                &self.unauthenticated_memory,
                limits.unauthenticated_bytes,
                &waiter,
            ),
            waiter,
        })
    }

    /// Checks that an authenticated host has room for another queue. `subsystem` is `None` for discovery.
    pub(crate) fn check_host(
        &self,
        hostnqn: &Nqn,
        subsystem: Option<&Subsystem>,
        qid: u16,
    ) -> Result<(), Exceeded> {
        let Some(subsystem) = subsystem.filter(|subsystem| !subsystem.serves_agents()) else {
            return Ok(());
        };
        let checked = self
            .hosts
            .check(&self.limits(), hostnqn, &subsystem.config.nqn, qid);
        checked.inspect_err(|exceeded| self.note(*exceeded, hostnqn))
    }

    /// Frees a controller ID of the discovery subsystem, if an address has more than its share.
    pub(crate) fn evict_discovery_controller(&self) {
        let evicted = self.unauthenticated.borrow_mut().evict_discovery_controller();
        if let Some(controller) = evicted {
            controller.close("its controller ID is needed");
        }
    }

    /// Counts and logs a refusal.
    fn note(&self, exceeded: Exceeded, peer: &dyn std::fmt::Display) {
        metrics::limit_exceeded(Exceeded::LABELS[exceeded.index()], 1);
        let logged_at = &self.logged_at[exceeded.index()];
        if logged_at.get().is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            logged_at.set(Some(Instant::now()));
            tracing::warn!(%peer, "connection refused: {exceeded}; repeats are not logged for 10 s");
        }
    }
}

impl Ticket {
    /// Whether the connection has to close now. Call this on every poll, because the call also registers the task's waker.
    pub(crate) fn is_evicted(&self, cx: &Context<'_>) -> bool {
        self.waiter.waker.borrow_mut().clone_from(cx.waker());
        self.waiter.is_evicted.get()
    }

    /// Returns the time by which TLS, the Connect and authentication have to be complete.
    pub(crate) fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Records that the Connect and any authentication have succeeded. Call this in the same poll as
    /// [`Admission::check_host`]. Returns `None` for a queue of another agent, which has no limits.
    pub(crate) fn connected(mut self, controller: &Rc<Controller>, qid: u16) -> Option<Self> {
        let Some(subsystem) = controller.subsystem() else {
            if let Account::Unauthenticated(entry) = &mut self.account {
                let mut unauthenticated = self.admission.unauthenticated.borrow_mut();
                unauthenticated.set_discovery(entry, controller);
            }
            return Some(self);
        };
        if subsystem.serves_agents() {
            return None;
        }
        let hostnqn = &controller.association().hostnqn;
        let queue = self.admission.hosts.add(hostnqn, &subsystem.config.nqn, qid);
        self.waiter.is_urgent.set(qid == 0);
        self.pace = Rc::clone(queue.pace());
        self.memory = MemoryShare::new(queue.memory(), self.admission.limits().host_bytes, &self.waiter);
        self.set_account(Account::Host(queue));
        Some(self)
    }

    /// Whether the connection has to stop taking PDUs. If so, the ticket wakes the connection when it may continue, unless
    /// the connection is waiting for its own commands or replies.
    #[inline]
    pub(crate) fn must_wait(&mut self, usage: Usage) -> bool {
        self.memory.must_wait(usage) || self.pace.must_wait(&self.waiter)
    }

    /// Charges the thread's time for a PDU, or for a command that moves `bytes`.
    #[inline]
    pub(crate) fn charge(&self, bytes: usize) {
        self.pace.charge(&self.waiter, bytes);
    }

    /// Records the connection's memory usage at the end of a poll, and wakes a connection that can use the freed memory.
    pub(crate) fn settle(&mut self, usage: Usage) {
        self.memory.settle(usage);
    }

    /// Records that the connection has ended. The host may open a replacement at once, but the `bytes` of the old
    /// connection's writes in flight count until the ticket is dropped.
    pub(crate) fn close(&mut self, bytes: usize) {
        self.memory.close(bytes);
        if matches!(self.account, Account::Host(_)) {
            self.set_account(Account::Closed);
        }
    }

    fn set_account(&mut self, account: Account) {
        if let Account::Unauthenticated(entry) = std::mem::replace(&mut self.account, account) {
            self.admission.unauthenticated.borrow_mut().remove(entry);
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.set_account(Account::Closed);
    }
}
