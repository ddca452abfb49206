//! A drive of this server, reached without a socket: through the same reservation check as everybody. And what its
//! server does in the cluster's own name: the reservation is put in force, and what is dead is fenced.

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use weft_block::Device;
use weft_proto::id::{DriveId, HostId};
use weft_proto::nvme::reservation::{PersistChange, RegisterAction, ReservationStatus, ReservationType};
use weft_state::map::{Cluster, ClusterMap, Registration};
use weft_target::reservation::table::Refused;
use weft_target::reservation::{ReservationError, ReservedNamespace};

use crate::reach::{FenceError, Reach, ReservationKey, ReservationReport};

/// The reservation every drive of a cluster holds (`docs/design/overview.md`, "Registration").
pub const RESERVATION: ReservationType = ReservationType::WriteExclusiveAllRegistrants;

/// See the module.
pub struct LocalReach {
    /// The drive under its reservations.
    pub namespace: ReservedNamespace,
    /// Who this incarnation is to it.
    pub host: HostId,
}

impl Reach for LocalReach {
    fn device(&self) -> Option<Device> {
        Some(self.namespace.local(self.host))
    }

    fn register(&self, own: ReservationKey) -> LocalBoxFuture<'static, Result<(), FenceError>> {
        let (namespace, host) = (self.namespace.clone(), self.host);
        async move {
            namespace
                .register(
                    host,
                    RegisterAction::Register,
                    false,
                    0,
                    own.0,
                    PersistChange::Keep,
                )
                .await
                .map_err(fence_error)
        }
        .boxed_local()
    }

    fn report(&self) -> LocalBoxFuture<'static, Result<ReservationReport, FenceError>> {
        let report = reservation_report(&self.namespace.report());
        async move { Ok(report) }.boxed_local()
    }

    fn preempt_and_abort(
        &self,
        own: ReservationKey,
        victim: ReservationKey,
    ) -> LocalBoxFuture<'static, Result<(), FenceError>> {
        let (namespace, host) = (self.namespace.clone(), self.host);
        async move {
            namespace
                .preempt_and_abort(host, own.0, victim.0, RESERVATION)
                .await
                .map_err(fence_error)
        }
        .boxed_local()
    }

    /// A local write completes only when the kernel has completed it, whatever its outcome. A fence waits for no more.
    fn unknown_writes_ended(&self) -> LocalBoxFuture<'static, bool> {
        async { true }.boxed_local()
    }
}

/// Puts the cluster's reservation in force on a drive of this server, with the cluster's own registration, which is
/// never removed: so the reservation never lapses, whoever is preempted. `persist` is [`PersistChange::Set`] but where
/// the table of a drive has no file.
///
/// # Errors
/// Somebody else holds a reservation on the drive, or it could not be made to survive power loss.
pub async fn enforce(
    namespace: &ReservedNamespace,
    cluster: &Cluster,
    persist: PersistChange,
) -> Result<(), ReservationError> {
    let report = namespace.report();
    let (host, key) = (cluster.fencing_host_id, cluster.fencing_key);
    if !has_cluster_registration(&report, cluster) {
        namespace
            .register(host, RegisterAction::Register, true, 0, key, persist)
            .await?;
    }
    if report.rtype != Some(RESERVATION) {
        namespace.acquire(host, key, RESERVATION).await?;
    }
    Ok(())
}

/// Whether the cluster's own registration is there, as it is from a drive's first day on.
fn has_cluster_registration(report: &ReservationStatus, cluster: &Cluster) -> bool {
    let (host, key) = (cluster.fencing_host_id, cluster.fencing_key);
    let mut registrants = report.registrants.iter();
    registrants.any(|found| found.hostid == host && found.key == key)
}

/// Registers the living again who are on record as registered on a drive of this server, if its table was lost with the
/// server's data folder. To be called before [`enforce`]: once the reservation is in force, whoever misses its
/// registration holds itself to be fenced.
///
/// `map` is from after the start of this agent. Only the dead are fenced, and after they are on record as such, so
/// nobody who lives in `map` was fenced on this drive before.
///
/// # Errors
/// They could not be made to survive power loss.
pub async fn restore_registrations(
    namespace: &ReservedNamespace,
    cluster: &Cluster,
    map: &ClusterMap,
    drive: DriveId,
) -> Result<(), ReservationError> {
    if has_cluster_registration(&namespace.report(), cluster) {
        return Ok(());
    }
    let on_record = map.drives.get(&drive).into_iter();
    let registered = on_record
        .flat_map(|drive| &drive.registrations)
        .filter(|(id, registration)| **registration == Registration::Registered && map.is_live(**id))
        .filter_map(|(id, _)| map.incarnations.get(id));
    for living in registered {
        let (register, keep) = (RegisterAction::Register, PersistChange::Keep);
        namespace
            .register(living.host_id, register, true, 0, living.key, keep)
            .await?;
    }
    Ok(())
}

/// Fences an incarnation that has died on a drive of this server. Done when nothing of it is left in execution there.
///
/// # Errors
/// Its registration could not be removed for good.
pub async fn fence_dead(
    namespace: &ReservedNamespace,
    cluster: &Cluster,
    dead: ReservationKey,
) -> Result<(), ReservationError> {
    let report = namespace.report();
    if report.registrants.iter().any(|found| found.key == dead.0) {
        // In the cluster's own name, which is registered on every drive from its first day.
        let (host, key) = (cluster.fencing_host_id, cluster.fencing_key);
        namespace.preempt_and_abort(host, key, dead.0, RESERVATION).await
    } else {
        namespace.settle_preempted().await
    }
}

/// A Reservation Report as the fencing contract has it.
#[must_use]
pub fn reservation_report(status: &ReservationStatus) -> ReservationReport {
    ReservationReport {
        in_force: status.rtype == Some(RESERVATION),
        registrants: status
            .registrants
            .iter()
            .map(|registrant| (registrant.hostid, ReservationKey(registrant.key)))
            .collect(),
    }
}

fn fence_error(error: ReservationError) -> FenceError {
    match error {
        ReservationError::Refused(Refused::Conflict) => FenceError::Conflict,
        ReservationError::Refused(_) => FenceError::NotRegistered,
        // The victim is out now and might be back after power loss: not good enough to build on.
        ReservationError::NotPersisted(reason) => {
            tracing::error!(
                %reason,
                "cannot persist a drive's reservation table; the reservation command counts as failed"
            );
            FenceError::Unreachable
        }
    }
}
