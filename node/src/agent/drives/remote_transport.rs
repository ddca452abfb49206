//! The NVMe/TCP transport to a drive of another node, or to an external drive.
//!
//! The subsystem NQN identifies a drive of a Weft node. An external target, however, may come back from a restart with
//! another drive at the same NSID, or with the same drive under another namespace identifier. So an external drive's
//! label is read after each connect, before any other use.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use weft_block::Device;
use weft_block::label::{self, LabelError};
use weft_incarnation::fabric::FENCE_TIMEOUT;
use weft_incarnation::local_drive::{RESERVATION, reservation_report};
use weft_incarnation::reach::{FenceError, Reach, ReservationKey, ReservationReport};
use weft_initiator::{ConnectOptions, Controller, RemoteDrive, ReservationError};
use weft_proto::id::DriveUuid;
use weft_state::map::Cluster;

use super::external::{Target, restore_reservation};
use super::in_doubt::WatchedDevice;

/// Implements [`Reach`] for a drive over NVMe/TCP.
pub(crate) struct RemoteTransport {
    connection: RefCell<Rc<Connection>>,
    external: Option<ExternalDrive>,
    /// A write to the external drive has ended with an unknown outcome, at any of its addresses.
    in_doubt: Rc<Cell<bool>>,
}

/// The expected identity of an external drive.
#[derive(Clone)]
pub(crate) struct ExternalDrive {
    /// The cluster whose reservation the drive has to hold.
    pub(crate) cluster: Cluster,
    /// The UUID in the drive's label.
    pub(crate) uuid: DriveUuid,
}

/// The connection to a drive at one address. It is replaced when the address changes.
struct Connection {
    target: Target,
    drive: Rc<RemoteDrive>,
    /// The expected label UUID of an external drive.
    uuid: Option<DriveUuid>,
    /// The controller through which the label was last read, and whether the label matched.
    verified: RefCell<(Weak<Controller>, bool)>,
}

impl Connection {
    fn new(options: ConnectOptions, nsid: u32, uuid: Option<DriveUuid>) -> Rc<Self> {
        Rc::new(Self {
            target: Target {
                address: options.address,
                subnqn: options.subnqn.clone(),
                nsid,
                hostnqn: options.host.hostnqn.clone(),
            },
            drive: RemoteDrive::open(options, nsid),
            uuid,
            verified: RefCell::default(),
        })
    }

    /// Whether the expected drive is connected. `None` if the label has not been read on the current controller yet.
    fn is_expected_drive(&self) -> Option<bool> {
        let Some(controller) = self.drive.controller() else {
            return Some(false);
        };
        if self.uuid.is_none() {
            return Some(true);
        }
        let (verified, matches) = &*self.verified.borrow();
        std::ptr::eq(verified.as_ptr(), Rc::as_ptr(&controller)).then_some(*matches)
    }

    /// Returns the drive if it is connected and is the expected one. Reads the label first if necessary.
    async fn drive(&self) -> Result<Rc<RemoteDrive>, FenceError> {
        if self.is_expected_drive().is_none()
            && let Some(controller) = self.drive.controller()
        {
            let device: Device = Rc::<RemoteDrive>::clone(&self.drive);
            let found = match label::read(&device).await {
                Ok(found) => Some(found.label.drive_uuid),
                Err(LabelError::Io(error)) => {
                    tracing::debug!(
                        address = %self.target.address,
                        %error,
                        "cannot read the external drive's label; drive stays unused for now"
                    );
                    return Err(FenceError::Unreachable);
                }
                Err(_) => None,
            };
            let matches = found == self.uuid;
            if !matches {
                let Target {
                    address,
                    subnqn,
                    nsid,
                    ..
                } = &self.target;
                tracing::error!(
                    %address,
                    subsystem = %subnqn,
                    nsid,
                    ?found,
                    "external namespace does not have the expected drive label; not using it"
                );
            }
            *self.verified.borrow_mut() = (Rc::downgrade(&controller), matches);
        }
        match self.is_expected_drive() {
            Some(true) => Ok(Rc::clone(&self.drive)),
            _ => Err(FenceError::Unreachable),
        }
    }
}

impl RemoteTransport {
    /// Starts connecting. `external` is set for an external drive.
    pub(crate) fn new(options: ConnectOptions, nsid: u32, external: Option<ExternalDrive>) -> Rc<Self> {
        let uuid = external.as_ref().map(|external| external.uuid);
        let connection = RefCell::new(Connection::new(options, nsid, uuid));
        Rc::new(Self {
            connection,
            external,
            in_doubt: Rc::default(),
        })
    }

    /// Reconnects if `options` has a new address. The incarnation's registration is stored on the drive, so it is not
    /// affected.
    pub(crate) fn follow(&self, options: ConnectOptions, nsid: u32) {
        let previous = self.connection();
        if previous.target.address != options.address {
            tracing::info!(
                address = %options.address,
                subsystem = %options.subnqn,
                "drive address changed; reconnecting"
            );
            *self.connection.borrow_mut() = Connection::new(options, nsid, previous.uuid);
        }
    }

    fn connection(&self) -> Rc<Connection> {
        Rc::clone(&self.connection.borrow())
    }
}

impl Reach for RemoteTransport {
    fn device(&self) -> Option<Device> {
        let connection = self.connection.borrow();
        if connection.is_expected_drive() != Some(true) {
            return None;
        }
        let device: Device = Rc::<RemoteDrive>::clone(&connection.drive);
        if self.external.is_none() {
            return Some(device);
        }
        let in_doubt = Rc::clone(&self.in_doubt);
        Some(Rc::new(WatchedDevice { device, in_doubt }))
    }

    fn unknown_writes_ended(&self) -> LocalBoxFuture<'static, bool> {
        if self.external.is_some() {
            return std::future::ready(!self.in_doubt.get()).boxed_local();
        }
        // An agent serves an association only when the writes of the host's earlier ones have ended.
        let drive = Rc::clone(&self.connection().drive);
        async move { drive.confirm_association(FENCE_TIMEOUT).await }.boxed_local()
    }

    fn restore_reservation(&self) -> LocalBoxFuture<'static, Result<(), FenceError>> {
        let target = self.connection().target.clone();
        let external = self.external.clone();
        async move {
            let Some(ExternalDrive { cluster, uuid }) = external else {
                return Ok(());
            };
            let restored = restore_reservation(target, &cluster, uuid).await;
            restored.map_err(|error| {
                tracing::warn!(
                    "cannot restore the external drive's reservation; drive stays unused: {error:#}"
                );
                FenceError::Unreachable
            })
        }
        .boxed_local()
    }

    fn register(&self, own: ReservationKey) -> LocalBoxFuture<'static, Result<(), FenceError>> {
        let connection = self.connection();
        async move {
            let registered = connection
                .drive()
                .await?
                .reservation_register(own.0, FENCE_TIMEOUT)
                .await;
            registered.map_err(fence_error)
        }
        .boxed_local()
    }

    fn report(&self) -> LocalBoxFuture<'static, Result<ReservationReport, FenceError>> {
        let connection = self.connection();
        async move {
            let status = connection.drive().await?.reservation_report(FENCE_TIMEOUT).await;
            Ok(reservation_report(&status.map_err(fence_error)?))
        }
        .boxed_local()
    }

    fn preempt_and_abort(
        &self,
        own: ReservationKey,
        victim: ReservationKey,
    ) -> LocalBoxFuture<'static, Result<(), FenceError>> {
        let connection = self.connection();
        async move {
            connection
                .drive()
                .await?
                .reservation_preempt_and_abort(RESERVATION, own.0, victim.0, FENCE_TIMEOUT)
                .await
                .map_err(fence_error)
        }
        .boxed_local()
    }
}

fn fence_error(error: ReservationError) -> FenceError {
    match error {
        ReservationError::Conflict => FenceError::Conflict,
        ReservationError::Refused(status) => FenceError::Refused { status: status.0 },
        ReservationError::NotConnected | ReservationError::Unknown | ReservationError::Malformed => {
            FenceError::Unreachable
        }
    }
}
