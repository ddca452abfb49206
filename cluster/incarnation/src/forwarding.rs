//! The forwarding rule: whether a host's command goes to the local engine, goes to the volume's owner, waits, or is
//! refused. It prevents ghost writes (`docs/design/multipath.md`).
//!
//! A host that abandons a path retries its commands on another path. If the first copy of a write reached the owner after
//! the retry, that copy would overwrite newer data. A forwarder therefore holds no command for long:
//!
//! - A command has a [`Deadline`], counted from its arrival, because the process may be paused at any instruction.
//! - After its deadline, or once the host's association has ended, a command is refused even if a route exists. The
//!   error is [`BlockError::NotReady`], which the host's multipath retries.
//! - A command is retried only if the engine or the owner reports that the command was not executed. An unknown outcome goes
//!   to the host, which waits for [`COMMAND_QUIESCE`] before it retries.
//! - A forwarded command is never forwarded again, so forwarding cannot loop.
//!
//! This module does no I/O and reads no clock. The agent and the simulator pass the time in and execute the decisions.
//! Where the fast path does not need the time, the argument is a closure, which is then not called.

use std::cell::Cell;
use std::time::{Duration, Instant};

use weft_block::BlockError;
use weft_proto::deliberate::{Bug, planted};
use weft_proto::id::NodeId;
use weft_state::map::Phase;

/// How long a command may wait for a route: long enough for a planned move, and far below any host's timeout.
pub const ROUTE_WAIT: Duration = Duration::from_millis(150);

/// Longest pause before the retry of a command that the engine or the owner did not execute.
pub const RETRY_PAUSE: Duration = Duration::from_millis(2);

/// Pause after a failed attempt to connect to the owner.
pub const RECONNECT_PAUSE: Duration = Duration::from_millis(5);

/// Timeout of one attempt to connect to the owner.
pub const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Longest keep-alive timeout (KATO) of a forwarder's association with the owner.
pub const FORWARD_KATO: Duration = Duration::from_secs(1);

/// The Command Quiesce Time that agents report to hosts. The kernel of a dead forwarder may still deliver a command,
/// but the owner accepts none once the forwarder's keep-alive timeout has expired.
pub const COMMAND_QUIESCE: Duration = FORWARD_KATO;

/// Where a volume is served, as far as this node knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Served<Engine, Owner> {
    /// Nowhere: the volume is between owners, or the local engine has lost its lease.
    Nowhere,
    /// By an engine of this node.
    Here(Engine),
    /// By another node.
    By(Owner),
}

/// The time from which a command is no longer forwarded or retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Deadline(Instant);

impl Deadline {
    #[inline]
    fn has_passed(self, now: Instant) -> bool {
        now >= self.0
    }
}

/// What to do with a host's command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action<Engine, Owner, Connection> {
    /// Submit the command to the local engine.
    Serve(Engine),
    /// Submit the command to the owner.
    Forward {
        /// The open connection to the owner.
        connection: Connection,
        /// A write that is still waiting for a queue slot at this time must fail with [`BlockError::NotReady`].
        submit_deadline: Option<Instant>,
    },
    /// Connect to the owner, pause for [`RECONNECT_PAUSE`] if that fails, and call [`Policy::route_waiting`].
    Connect {
        /// The node to connect to.
        owner: Owner,
        /// When the command stops waiting. The connection attempt continues, for the benefit of later commands.
        until: Instant,
    },
    /// Wait for a change of [`Served`], and call [`Policy::route_waiting`].
    Wait {
        /// When the command stops waiting.
        until: Instant,
    },
    /// Complete the command with this error.
    Refuse(BlockError),
}

/// What to do with a command that the local engine or the owner has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OnError {
    /// Pause, and call [`Policy::route_waiting`].
    Retry {
        /// A change of [`Served`] ends the pause early.
        pause: Duration,
    },
    /// Read the volume's size from the owner again, pause, and call [`Policy::route_waiting`].
    RefreshSizeAndRetry {
        /// Time for the new size to reach the owner.
        pause: Duration,
    },
    /// Complete the command with this error.
    Fail(BlockError),
}

/// The forwarding rule for one host association.
#[derive(Debug)]
pub struct Policy {
    /// A host without a KATO, such as a guest, never abandons a path, so the age of its commands does not matter.
    host_has_kato: bool,
    forward_kato: Duration,
    route_wait: Duration,
    closed: Cell<bool>,
}

impl Policy {
    /// Returns the rule for a host that asked for the keep-alive timeout `host_kato`.
    #[must_use]
    pub fn new(host_kato: Option<Duration>) -> Self {
        let forward_kato = host_kato.map_or(FORWARD_KATO, |kato| kato.min(FORWARD_KATO));
        Self {
            host_has_kato: host_kato.is_some(),
            forward_kato,
            // The target accepts commands during three quarters of the KATO, which leaves one quarter for routing.
            route_wait: ROUTE_WAIT.min(forward_kato / 4),
            closed: Cell::new(false),
        }
    }

    /// Returns the KATO for the association with the owner. This KATO never exceeds the host's, so the owner stops accepting
    /// commands from a stalled forwarder before the host abandons that path.
    #[must_use]
    pub fn forward_kato(&self) -> Duration {
        self.forward_kato
    }

    /// Records that the host's association has ended, so that waiting commands are refused. The caller must also reset the
    /// connection to the owner, which discards the commands queued there.
    pub fn close(&self) {
        self.closed.set(true);
    }

    /// Returns the deadline of a command that is being submitted. The deadline counts from `arrived`, or from `now` for a
    /// host without a KATO.
    #[inline]
    pub fn deadline(&self, arrived: Instant, now: impl FnOnce() -> Instant) -> Deadline {
        let start = if self.host_has_kato { arrived } else { now() };
        Deadline(start + self.route_wait)
    }

    /// Routes a command that the host's association is submitting. `connection` returns the open connection to an owner, if
    /// any.
    ///
    /// The local engine takes a new command at any age: the host's retry reaches that engine after the first copy, and
    /// the engine accepts nothing once there is another owner.
    #[inline]
    pub fn route_new<Engine, Owner, Connection>(
        &self,
        deadline: Deadline,
        served: Served<Engine, Owner>,
        connection: impl FnOnce(&Owner) -> Option<Connection>,
        now: impl FnOnce() -> Instant,
    ) -> Action<Engine, Owner, Connection> {
        match served {
            Served::Here(engine) => Action::Serve(engine),
            served => self.route_waiting(deadline, served, connection, now()),
        }
    }

    /// Routes a command that has waited or is being retried. `connection` returns the open connection to an owner, if any.
    ///
    /// The host's retry may have overtaken the command, so the deadline applies to the local engine too.
    #[inline]
    pub fn route_waiting<Engine, Owner, Connection>(
        &self,
        deadline: Deadline,
        served: Served<Engine, Owner>,
        connection: impl FnOnce(&Owner) -> Option<Connection>,
        now: Instant,
    ) -> Action<Engine, Owner, Connection> {
        if deadline.has_passed(now) || self.closed.get() {
            return Action::Refuse(BlockError::NotReady);
        }
        let until = deadline.0;
        match served {
            Served::Nowhere => Action::Wait { until },
            Served::Here(engine) => Action::Serve(engine),
            Served::By(owner) => match connection(&owner) {
                Some(connection) => Action::Forward {
                    connection,
                    submit_deadline: self.host_has_kato.then_some(until),
                },
                None => Action::Connect { owner, until },
            },
        }
    }
}

/// Routes a command that another node has forwarded. Only the local engine may take such a command.
///
/// # Errors
/// [`BlockError::NotReady`] if this node does not serve the volume. The forwarder retries within its own deadline.
#[inline]
pub fn route_forwarded<Engine, Owner>(served: Served<Engine, Owner>) -> Result<Engine, BlockError> {
    match served {
        Served::Here(engine) => Ok(engine),
        Served::Nowhere | Served::By(_) => Err(BlockError::NotReady),
    }
}

/// Decides what follows an attempt that failed with `error`. The command's range must have been checked against the
/// volume's size as this node knows it.
pub fn on_error(error: BlockError, deadline: Deadline, now: impl FnOnce() -> Instant) -> OnError {
    let retry = match error {
        BlockError::NotReady => OnError::Retry { pause: RETRY_PAUSE },
        BlockError::Unknown if planted(Bug::UnknownAsNotReady) => OnError::Retry { pause: RETRY_PAUSE },
        // The volume has grown, and the engine or the connection to the owner still has the old size.
        BlockError::OutOfRange { .. } => OnError::RefreshSizeAndRetry { pause: RETRY_PAUSE },
        // This includes an unknown outcome, as after a lost connection: the first copy may still take effect.
        error => return OnError::Fail(error),
    };
    if deadline.has_passed(now()) {
        OnError::Fail(BlockError::NotReady)
    } else {
        retry
    }
}

/// Returns the node to which `local` forwards the commands of a volume in `phase`. Returns `None` unless another node serves
/// the volume: an owner that is still recovering gets no commands.
#[must_use]
pub fn remote_owner(phase: Phase, local: NodeId) -> Option<NodeId> {
    match phase {
        Phase::Serving { owner } if owner.node != local => Some(owner.node),
        _ => None,
    }
}

/// Limits the rate of connection attempts. Otherwise every command that waits for an unreachable owner would start its own
/// attempt.
#[derive(Debug, Default)]
pub struct ConnectBackoff {
    failed_at: Cell<Option<Instant>>,
}

impl ConnectBackoff {
    /// Whether an attempt may start at `now`.
    #[must_use]
    pub fn allows_attempt(&self, now: Instant) -> bool {
        self.failed_at.get().is_none_or(|at| now >= at + RECONNECT_PAUSE)
    }

    /// Records that an attempt failed at `now`.
    pub fn record_failure(&self, now: Instant) {
        self.failed_at.set(Some(now));
    }
}

#[cfg(test)]
mod tests;
