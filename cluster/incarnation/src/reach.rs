//! How one drive is reached, and what ownership needs of it: NVMe reservations, in the name of one incarnation.

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use weft_block::Device;
use weft_proto::id::HostId;

/// One drive, reached through its own server's guard or over the fabric. Both check every command against its
/// reservations.
///
/// Drives hold a *Write Exclusive – All Registrants* reservation, persistent through power loss where they can.
pub trait Reach {
    /// `None` while it cannot be reached.
    fn device(&self) -> Option<Device>;

    /// Registers this incarnation. Called once per drive, and again only after the drive has forgotten its reservation:
    /// a registration that is missing while the reservation is in force means fenced.
    fn register(&self, own: ReservationKey) -> LocalBoxFuture<'static, Result<(), FenceError>>;

    /// Who is registered, and whether the reservation is in force.
    fn report(&self) -> LocalBoxFuture<'static, Result<ReservationReport, FenceError>>;

    /// Removes `victim` and completes only when none of its commands is left in execution on the drive.
    fn preempt_and_abort(
        &self,
        own: ReservationKey,
        victim: ReservationKey,
    ) -> LocalBoxFuture<'static, Result<(), FenceError>>;

    /// Puts the cluster's reservation back in force where the drive has forgotten it, as third parties' do that do not
    /// persist it. On our own servers' drives that is their own agent's part, and there is nothing to do here.
    fn restore_reservation(&self) -> LocalBoxFuture<'static, Result<(), FenceError>> {
        async { Ok(()) }.boxed_local()
    }

    /// Whether it is proven that no write can land any more that was sent through this transport and completed with an
    /// unknown outcome before this call. The passing of time is never a proof. It says nothing about writes that are
    /// still outstanding.
    fn unknown_writes_ended(&self) -> LocalBoxFuture<'static, bool> {
        async { false }.boxed_local()
    }

    /// For a target that may restart with an older list of registrants: a number that changes with every connection.
    /// `None` for a target that persists the list before it completes a command, as agents do.
    fn connection_number(&self) -> Option<u64> {
        None
    }

    /// For a target that may answer Preempt and Abort with a conflict while commands of `victim` are still executing:
    /// proves in another way that none is. `None` for a target whose conflict waits for them, as that of agents does.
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

/// Why a drive could not be asked or did not comply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FenceError {
    /// No answer in time, or not connected: the drive is unreachable for this takeover.
    #[error("drive unreachable")]
    Unreachable,
    /// This incarnation is not registered: it has been fenced, or the drive forgot.
    #[error("not registered")]
    NotRegistered,
    /// The reservation is not in force: the drive forgot it, and is not trusted before it is back.
    #[error("reservation not in force")]
    NotInForce,
    /// NVMe's "Reservation Conflict": whoever asks is not registered, or the victim is not.
    #[error("reservation conflict")]
    Conflict,
    /// The drive refused in another way.
    #[error("drive refused with status {status:#06x}")]
    Refused {
        /// NVMe status, type and code as in the completion queue entry's bits 15:1.
        status: u16,
    },
}
