//! A drive of another server, or of a third party, reached over NVMe/TCP.
//!
//! Of a drive of ours, the subsystem's name says which it is. A third party's target may have another drive at the same
//! place once it has started again, or the same one under another identifier. So its label is read after each connect,
//! before anything else is made of it.

use std::cell::RefCell;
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

/// See the module.
pub(crate) struct RemoteReach {
    way: RefCell<Rc<Way>>,
    foreign: Option<Foreign>,
}

/// What is known of a third party's drive.
#[derive(Clone)]
pub(crate) struct Foreign {
    /// Whose reservation it has to hold.
    pub(crate) cluster: Cluster,
    /// On its label.
    pub(crate) uuid: DriveUuid,
}

struct Way {
    target: Target,
    drive: Rc<RemoteDrive>,
    /// Of a third party's drive.
    uuid: Option<DriveUuid>,
    /// The connection on which the label was read last, and whether it was this drive's.
    seen: RefCell<(Weak<Controller>, bool)>,
}

impl Way {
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
            seen: RefCell::default(),
        })
    }

    /// Whether this drive is there, if it is known.
    fn is_there(&self) -> Option<bool> {
        let Some(controller) = self.drive.controller() else {
            return Some(false);
        };
        if self.uuid.is_none() {
            return Some(true);
        }
        let (seen, is_this) = &*self.seen.borrow();
        std::ptr::eq(seen.as_ptr(), Rc::as_ptr(&controller)).then_some(*is_this)
    }

    /// The drive, once it is known to be there.
    async fn drive(&self) -> Result<Rc<RemoteDrive>, FenceError> {
        if self.is_there().is_none()
            && let Some(controller) = self.drive.controller()
        {
            let device: Device = Rc::<RemoteDrive>::clone(&self.drive);
            let found = match label::read(&device).await {
                Ok(found) => Some(found.label.drive_uuid),
                Err(LabelError::Io(error)) => {
                    tracing::debug!(address = %self.target.address, %error, "the label is not read yet");
                    return Err(FenceError::Unreachable);
                }
                Err(_) => None,
            };
            let is_this = found == self.uuid;
            if !is_this {
                let Target {
                    address,
                    subnqn,
                    nsid,
                    ..
                } = &self.target;
                tracing::error!(%address, subsystem = %subnqn, nsid, ?found, "another drive is in the place of one of the cluster");
            }
            *self.seen.borrow_mut() = (Rc::downgrade(&controller), is_this);
        }
        match self.is_there() {
            Some(true) => Ok(Rc::clone(&self.drive)),
            _ => Err(FenceError::Unreachable),
        }
    }
}

impl RemoteReach {
    /// Starts to connect. `foreign` is given for a third party's drive.
    pub(crate) fn new(options: ConnectOptions, nsid: u32, foreign: Option<Foreign>) -> Rc<Self> {
        let uuid = foreign.as_ref().map(|foreign| foreign.uuid);
        let way = RefCell::new(Way::new(options, nsid, uuid));
        Rc::new(Self { way, foreign })
    }

    /// The drive is at the address of `options` from now on. Whether this incarnation is registered there is a matter
    /// of the drive, and not of the way to it.
    pub(crate) fn follow(&self, options: ConnectOptions, nsid: u32) {
        let former = self.way();
        if former.target.address != options.address {
            tracing::info!(address = %options.address, subsystem = %options.subnqn, "a drive is reached elsewhere");
            *self.way.borrow_mut() = Way::new(options, nsid, former.uuid);
        }
    }

    fn way(&self) -> Rc<Way> {
        Rc::clone(&self.way.borrow())
    }
}

impl Reach for RemoteReach {
    fn device(&self) -> Option<Device> {
        let way = self.way.borrow();
        (way.is_there() == Some(true)).then(|| Rc::<RemoteDrive>::clone(&way.drive) as Device)
    }

    fn restore_reservation(&self) -> LocalBoxFuture<'static, Result<(), FenceError>> {
        let target = self.way().target.clone();
        let foreign = self.foreign.clone();
        async move {
            let Some(Foreign { cluster, uuid }) = foreign else {
                return Ok(());
            };
            let restored = restore_reservation(target, &cluster, uuid).await;
            restored.map_err(|error| {
                tracing::warn!("a drive's reservation is not back in force: {error:#}");
                FenceError::Unreachable
            })
        }
        .boxed_local()
    }

    fn register(&self, own: ReservationKey) -> LocalBoxFuture<'static, Result<(), FenceError>> {
        let way = self.way();
        async move {
            let registered = way
                .drive()
                .await?
                .reservation_register(own.0, FENCE_TIMEOUT)
                .await;
            registered.map_err(fence_error)
        }
        .boxed_local()
    }

    fn report(&self) -> LocalBoxFuture<'static, Result<ReservationReport, FenceError>> {
        let way = self.way();
        async move {
            let status = way.drive().await?.reservation_report(FENCE_TIMEOUT).await;
            Ok(reservation_report(&status.map_err(fence_error)?))
        }
        .boxed_local()
    }

    fn preempt_and_abort(
        &self,
        own: ReservationKey,
        victim: ReservationKey,
    ) -> LocalBoxFuture<'static, Result<(), FenceError>> {
        let way = self.way();
        async move {
            way.drive()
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
