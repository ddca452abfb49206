//! The NVMe/TCP transport to a drive of another node, or to an external drive.
//!
//! The subsystem NQN identifies a drive of a Weft node. An external target, however, may come back from a restart with
//! another drive at the same NSID, or with the same drive under another namespace identifier. So an external drive's
//! label is read after each connect, before any other use.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use weft_block::label::{self, LabelError};
use weft_block::{BlockDevice as _, Device};
use weft_incarnation::fabric::FENCE_TIMEOUT;
use weft_incarnation::local_drive::{RESERVATION, reservation_report};
use weft_incarnation::transport::{DriveTransport, FenceError, ReservationKey, ReservationReport};
use weft_initiator::{ConnectOptions, Controller, RemoteDrive, ReservationError};
use weft_proto::id::{DriveId, DriveUuid, IncarnationId};
use weft_proto::units::MIB;
use weft_state::map::{Cluster, ClusterMap};
use weft_state::report::LeftOutDevice;

use super::external::{Target, restore_reservation};
use super::external_fence::{Fence, Fences};
use super::in_doubt::WatchedDevice;
use super::local::foreign_data;

/// How long a Preempt and Abort on an external target is awaited. SPDK gives up after ten seconds.
const EXTERNAL_PREEMPT_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval at which an external namespace that was refused is checked again. An operator may have repaired it.
const REFUSAL_RECHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Implements [`DriveTransport`] for a drive over NVMe/TCP.
pub(crate) struct RemoteTransport {
    connection: RefCell<Rc<Connection>>,
    external: Option<ExternalDrive>,
    /// A write to the external drive has ended with an unknown outcome, at any of its addresses.
    in_doubt: Rc<Cell<bool>>,
    /// The end of the chunk area in the last map, in MiB.
    end_mib: Cell<u32>,
    /// Used for an external drive only.
    fences: Rc<Fences>,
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
    verified: RefCell<Verified>,
}

/// The result of the last check of an external drive's label.
#[derive(Default)]
struct Verified {
    /// The controller through which the label was read.
    controller: Weak<Controller>,
    /// Counts the controllers of this drive, at any of its addresses.
    number: u64,
    /// When and why the namespace was refused.
    refusal: Option<(Instant, String)>,
}

impl Connection {
    /// `number` is that of the drive's previous controller.
    fn new(options: ConnectOptions, nsid: u32, uuid: Option<DriveUuid>, number: u64) -> Rc<Self> {
        Rc::new(Self {
            target: Target {
                address: options.address,
                rdma: options.rdma.clone(),
                subnqn: options.subnqn.clone(),
                nsid,
                hostnqn: options.host.hostnqn.clone(),
                keyring: options.keyring.clone(),
            },
            drive: RemoteDrive::open(options, nsid),
            uuid,
            verified: RefCell::new(Verified {
                number,
                ..Verified::default()
            }),
        })
    }

    /// Whether the expected drive is connected. `None` if the label has not been read on the current controller yet.
    fn is_expected_drive(&self) -> Option<bool> {
        let Some(controller) = self.drive.controller() else {
            return Some(self.uuid.is_none() && self.drive.is_replacing());
        };
        if self.uuid.is_none() {
            return Some(true);
        }
        let verified = self.verified.borrow();
        let is_recent = |(at, _): &(Instant, String)| at.elapsed() < REFUSAL_RECHECK_INTERVAL;
        let is_current = std::ptr::eq(verified.controller.as_ptr(), Rc::as_ptr(&controller))
            && verified.refusal.as_ref().is_none_or(is_recent);
        is_current.then_some(verified.refusal.is_none())
    }

    /// Reads the label. Returns why the namespace must not be used, if there is a reason.
    async fn find_refusal(&self) -> Result<Option<String>, LabelError> {
        const OTHER: &str = "does not have the expected drive label";
        let device: Device = Rc::<RemoteDrive>::clone(&self.drive);
        Ok(match label::read(&device).await {
            Ok(found) if Some(found.label.drive_uuid) == self.uuid => {
                let foreign = foreign_data(&device, &found).await?;
                foreign.map(|data| {
                    format!("holds foreign data ({data}); if that is not needed, `weft drive add --force` overwrites it")
                })
            }
            Ok(found) => Some(format!("{OTHER}, but label {}", found.label.drive_uuid)),
            Err(error @ LabelError::Io(_)) => return Err(error),
            Err(error) => Some(format!("{OTHER}: {error}")),
        })
    }

    /// Returns the drive if it is connected and is the expected one. Reads the label first if necessary.
    async fn drive(&self) -> Result<Rc<RemoteDrive>, FenceError> {
        if self.is_expected_drive().is_none()
            && let Some(controller) = self.drive.controller()
        {
            let Target {
                address,
                subnqn,
                nsid,
                ..
            } = &self.target;
            let refusal = self.find_refusal().await.map_err(|error| {
                tracing::debug!(%address, %error, "cannot read the external drive's label; drive stays unused for now");
                FenceError::Unreachable
            })?;
            let mut verified = self.verified.borrow_mut();
            if let Some(reason) = &refusal
                && verified
                    .refusal
                    .as_ref()
                    .is_none_or(|(_, logged)| logged != reason)
            {
                tracing::error!(%address, subsystem = %subnqn, nsid, "external namespace left out: it {reason}");
            }
            let controller = Rc::downgrade(&controller);
            *verified = Verified {
                number: verified.number + u64::from(!verified.controller.ptr_eq(&controller)),
                controller,
                refusal: refusal.map(|reason| (Instant::now(), reason)),
            };
        }
        match self.is_expected_drive() {
            Some(true) => Ok(Rc::clone(&self.drive)),
            _ => Err(FenceError::Unreachable),
        }
    }
}

impl RemoteTransport {
    /// Starts connecting. `external` is set for an external drive.
    pub(crate) fn new(
        options: ConnectOptions,
        nsid: u32,
        end_mib: u32,
        external: Option<ExternalDrive>,
    ) -> Rc<Self> {
        let uuid = external.as_ref().map(|external| external.uuid);
        let connection = RefCell::new(Connection::new(options, nsid, uuid, 0));
        Rc::new(Self {
            connection,
            external,
            in_doubt: Rc::default(),
            end_mib: Cell::new(end_mib),
            fences: Rc::default(),
        })
    }

    /// Reconnects if `options` has a new address, or if the drive has grown to `end_mib` and its target has not announced
    /// that. The incarnation stays registered.
    pub(crate) fn follow(&self, options: ConnectOptions, nsid: u32, end_mib: u32) {
        let previous = self.connection();
        let has_grown = self.end_mib.replace(end_mib) < end_mib;
        let change = if previous.target.address != options.address {
            "address"
        } else if has_grown && previous.drive.info().bytes() < u64::from(end_mib) * MIB {
            "size"
        } else {
            return;
        };
        tracing::info!(
            address = %options.address,
            subsystem = %options.subnqn,
            "drive {change} changed; reconnecting"
        );
        let number = previous.verified.borrow().number;
        *self.connection.borrow_mut() = Connection::new(options, nsid, previous.uuid, number + 1);
    }

    /// Notes the fences that are due on an external drive. `own` is this incarnation.
    pub(super) fn follow_fences(&self, map: &ClusterMap, drive: DriveId, own: IncarnationId) {
        if self.external.is_some() {
            self.fences.follow(map, drive, own);
        }
    }

    /// Identifies an external drive's namespace anew, so that it has its present size. Its writes are not tracked as
    /// writes in doubt, and must not go to chunks.
    pub(super) async fn external_namespace(&self) -> Option<Device> {
        let connection = self.external.as_ref().map(|_| self.connection())?;
        let controller = connection.drive().await.ok()?.controller()?;
        Some(controller.namespace(connection.target.nsid).await.ok()?)
    }

    /// Returns why the namespace of the external drive `drive` is not used, if it was refused.
    pub(super) fn left_out(&self, drive: DriveId) -> Option<LeftOutDevice> {
        let connection = self.connection();
        let (_, reason) = connection.verified.borrow().refusal.clone()?;
        let Target { address, nsid, .. } = &connection.target;
        Some(LeftOutDevice {
            path: format!("namespace {nsid} of {address}"),
            drive: Some(drive),
            reason,
        })
    }

    /// Sends one Preempt and Abort.
    pub(super) fn preempt_once(&self, own: ReservationKey, victim: ReservationKey) -> Fence {
        let connection = self.connection();
        let timeout = self
            .external
            .as_ref()
            .map_or(FENCE_TIMEOUT, |_| EXTERNAL_PREEMPT_TIMEOUT);
        async move {
            connection
                .drive()
                .await?
                .reservation_preempt_and_abort(RESERVATION, own.0, victim.0, timeout)
                .await
                .map_err(fence_error)
        }
        .boxed_local()
    }

    fn connection(&self) -> Rc<Connection> {
        Rc::clone(&self.connection.borrow())
    }
}

impl DriveTransport for RemoteTransport {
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
        self.fences.join_or_start(victim, self.preempt_once(own, victim))
    }

    fn connection_number(&self) -> Option<u64> {
        self.external
            .as_ref()
            .map(|_| self.connection.borrow().verified.borrow().number)
    }

    /// Registers the victim's Host Identifier under another key and preempts that, which makes the target wait for the
    /// host's commands once more.
    fn confirm_fence(&self, own: ReservationKey, victim: ReservationKey) -> Option<Fence> {
        self.external.as_ref()?;
        let Some(host) = self.fences.unconfirmed_host(victim) else {
            return Some(std::future::ready(Err(FenceError::Conflict)).boxed_local());
        };
        // With its own key the victim would take itself for registered. Key 0 would preempt every host.
        let key = ReservationKey((!victim.0).max(1));
        let (target, fences) = (self.connection().target.clone(), Rc::clone(&self.fences));
        let preempt = self.preempt_once(own, key);
        let confirm = async move {
            let failed = |error| {
                tracing::warn!(address = %target.address, "cannot confirm a fence; will retry: {error:#}");
                FenceError::Unreachable
            };
            let stand_in = target.connect(host).await.map_err(failed)?;
            let confirmed = async {
                if fences.is_due(victim) {
                    stand_in.register(key.0).await.map_err(failed)?;
                    preempt.await?;
                }
                Ok(())
            };
            let confirmed = confirmed.await;
            stand_in.controller.disconnect().await;
            confirmed
        };
        Some(self.fences.join_or_start(victim, confirm.boxed_local()))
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
