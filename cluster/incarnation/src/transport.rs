//! The transport to one drive, and the NVMe reservation commands that an incarnation sends there for leases and fences.

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use weft_block::Device;
use weft_proto::id::HostId;

/// One incarnation's transport to one drive: local, or over the fabric. On both routes, every command is checked against the
/// drive's reservation.
///
/// Drives hold a *Write Exclusive – All Registrants* reservation, which persists through power loss if the drive supports
/// that.
pub trait DriveTransport {
    /// Returns the device for I/O, or `None` while the drive is unreachable.
    fn device(&self) -> Option<Device>;

    /// Registers this incarnation with the key `own`.
    ///
    /// Called once per drive, and again only after the drive has lost its reservation. A registration that is missing while
    /// the reservation is in force means that the incarnation has been fenced.
    fn register(&self, own: ReservationKey) -> LocalBoxFuture<'static, Result<(), FenceError>>;

    /// Returns the registrants, and whether the reservation is in force.
    fn report(&self) -> LocalBoxFuture<'static, Result<ReservationReport, FenceError>>;

    /// Removes the registration of `victim`. Completes only when none of the victim's commands is left in execution on the
    /// drive.
    fn preempt_and_abort(
        &self,
        own: ReservationKey,
        victim: ReservationKey,
    ) -> LocalBoxFuture<'static, Result<(), FenceError>>;

    /// Puts the cluster's reservation back in force on an external drive that does not persist reservations. Does nothing
    /// for an agent's drive, whose agent restores the reservation.
    fn restore_reservation(&self) -> LocalBoxFuture<'static, Result<(), FenceError>> {
        async { Ok(()) }.boxed_local()
    }

    /// Whether it is proven that no write in doubt on this transport can still land.
    ///
    /// The proof covers the writes that completed with an unknown outcome before this call, and not the writes still in
    /// flight. The passing of time is never a proof.
    fn unknown_writes_ended(&self) -> LocalBoxFuture<'static, bool> {
        async { false }.boxed_local()
    }

    /// For a target that may restart with an older list of registrants: a number that changes with every connection.
    /// `None` for a target that persists the list before it completes a command, as agents do.
    fn connection_number(&self) -> Option<u64> {
        None
    }

    /// Proves that no command of `victim` is still executing, after Preempt and Abort has completed with a conflict.
    ///
    /// Needed for a target that may report the conflict while such commands are executing. `None` for a target that waits
    /// for these commands before it reports the conflict, as agents do.
    fn confirm_fence(
        &self,
        _own: ReservationKey,
        _victim: ReservationKey,
    ) -> Option<LocalBoxFuture<'static, Result<(), FenceError>>> {
        None
    }
}

/// A reservation key: one per incarnation, drawn at random, never 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReservationKey(pub u64);

/// A drive's reservation as a Reservation Report gives it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReservationReport {
    /// Whether Write Exclusive – All Registrants is held.
    pub in_force: bool,
    /// Registered identities and keys.
    pub registrants: Vec<(HostId, ReservationKey)>,
}

/// Why a reservation command failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FenceError {
    /// The command timed out, or the drive is not connected. The drive counts as unreachable for this takeover.
    #[error("drive unreachable")]
    Unreachable,
    /// This incarnation is not registered: it has been fenced, or the drive has lost the registration.
    #[error("not registered")]
    NotRegistered,
    /// The drive has lost its reservation, and is not trusted until the reservation is in force again.
    #[error("reservation not in force")]
    NotInForce,
    /// NVMe's "Reservation Conflict": the sender or the victim is not registered.
    #[error("reservation conflict")]
    Conflict,
    /// The drive failed the command with another status.
    #[error("drive refused with status {status:#06x}")]
    Refused {
        /// NVMe status, type and code as in the completion queue entry's bits 15:1.
        status: u16,
    },
}
