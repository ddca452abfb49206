//! Access to the drives of this server, and the upkeep of their reservations.
//!
//! The local incarnation uses a drive without a socket, but passes the same reservation check as remote hosts. With the
//! cluster's own registration, the server also puts the reservation in force and fences dead incarnations.

use futures_util::FutureExt as _;
use futures_util::future::{LocalBoxFuture, join_all};
use weft_block::Device;
use weft_proto::deliberate::{Bug, planted};
use weft_proto::id::{DriveId, HostId};
use weft_proto::nvme::reservation::{PersistChange, RegisterAction, ReservationStatus, ReservationType};
use weft_state::map::{Cluster, ClusterMap, DriveHome, Incarnation, Registration};
use weft_target::reservation::table::Refused;
use weft_target::reservation::{ReservationError, ReservedNamespace};

use crate::transport::{DriveTransport, FenceError, ReservationKey, ReservationReport};

/// The reservation every drive of a cluster holds (`docs/design/overview.md`, "Registration").
pub const RESERVATION: ReservationType = ReservationType::WriteExclusiveAllRegistrants;

/// This incarnation's access to a drive of its own server.
pub struct LocalTransport {
    /// The drive, behind its reservation check.
    pub namespace: ReservedNamespace,
    /// This incarnation's NVMe Host Identifier.
    pub host: HostId,
}

impl DriveTransport for LocalTransport {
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

    /// Always true: a local write completes only after the kernel has completed it, whatever the outcome. A fence gives no
    /// stronger guarantee.
    fn unknown_writes_ended(&self) -> LocalBoxFuture<'static, bool> {
        async { true }.boxed_local()
    }
}

/// Puts the cluster's reservation in force on a drive of this server.
///
/// The reservation is acquired with the cluster's own registration, which is never removed. So the reservation never lapses,
/// whichever incarnation is preempted. `persist` is [`PersistChange::Set`], unless the drive's reservation table has no
/// file.
///
/// # Errors
/// The drive has a conflicting reservation, or the reservation table could not be persisted.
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

/// Whether `report` lists the cluster's own registration, which a drive gets when it first goes into service.
fn has_cluster_registration(report: &ReservationStatus, cluster: &Cluster) -> bool {
    let (host, key) = (cluster.fencing_host_id, cluster.fencing_key);
    let mut registrants = report.registrants.iter();
    registrants.any(|found| found.hostid == host && found.key == key)
}

/// Reconciles the reservation table of a local drive with the map, because the table may have been lost or restored from an
/// older copy.
///
/// Registers the live incarnations, and removes the registrants that the map shows as fenced or no longer lists. Dead
/// incarnations whose fence is due are left to [`fence_dead`].
///
/// Call this function before [`enforce`], and before the drive serves: an incarnation that finds its registration missing
/// while the reservation is in force concludes that it has been fenced.
///
/// `map` must be from after the drive last served. An incarnation is fenced only after its death is committed, so no
/// incarnation that is live in such a map was fenced on this drive.
pub async fn restore_registrations(
    namespace: &ReservedNamespace,
    cluster: &Cluster,
    map: &ClusterMap,
    drive: DriveId,
) -> Result<(), ReservationError> {
    let report = namespace.report();
    let Some(known) = map.drives.get(&drive) else {
        return Ok(());
    };
    let is_listed = |incarnation: &Incarnation| {
        let mut registrants = report.registrants.iter();
        registrants.any(|found| found.hostid == incarnation.host_id)
    };
    let record = |incarnation: &Incarnation| known.registrations.get(&incarnation.id).copied();
    let is_own = |incarnation: &Incarnation| known.home == DriveHome::Node(incarnation.node);
    let live = map.incarnations.values();
    let live: Vec<&Incarnation> = live
        .filter(|found| map.is_live(found.id) && record(found) != Some(Registration::Fenced))
        .collect();
    // If the table lists this node's live incarnation, that incarnation has served the drive before. The table is then
    // current, and may contain a fence that is newer than `map`.
    let is_current = live.iter().any(|found| is_own(found) && is_listed(found));
    // A registration may not be committed yet, so incarnations without a committed registration are restored too. The
    // exception is a cluster that registers on demand, where most incarnations never use this drive. There, the rare
    // incarnation with an uncommitted registration is left out, and concludes that it has been fenced.
    let missing = live.iter().copied();
    let missing = missing.filter(|found| !map.registers_on_demand() || record(found).is_some());
    let missing: Vec<&Incarnation> = missing
        .filter(|found| !is_current && !is_own(found) && !is_listed(found))
        .collect();
    let is_expected = |host: HostId| {
        let mut expected = live.iter().copied().chain(map.fences_due(drive));
        host == cluster.fencing_host_id || expected.any(|found| found.host_id == host)
    };
    let stale = report.registrants.iter().map(|found| found.hostid);
    let stale: Vec<HostId> = stale
        .filter(|host| !is_expected(*host) && !planted(Bug::KeepFencedRegistrants))
        .collect();
    let lost = missing.iter().filter(|found| record(found).is_some()).count();
    if lost > 0 {
        tracing::warn!(
            drive = known.name,
            restored = lost,
            removed = stale.len(),
            "the drive's reservation table was lost or outdated; correcting it from the cluster map"
        );
    } else if !stale.is_empty() {
        tracing::info!(
            drive = known.name,
            removed = stale.len(),
            "removing former incarnations from the drive's reservation table"
        );
    }
    let removals = stale.iter().map(|host| (*host, RegisterAction::Unregister, 0));
    let additions = missing
        .iter()
        .map(|found| (found.host_id, RegisterAction::Register, found.key));
    // Concurrent changes share one write of the table's file.
    let changes = removals
        .chain(additions)
        .map(|(host, action, key)| namespace.register(host, action, true, 0, key, PersistChange::Keep));
    join_all(changes)
        .await
        .into_iter()
        .try_for_each(|changed| match changed {
            // The change is in effect in memory, and the agent's next start repeats the reconciliation.
            Err(ReservationError::NotPersisted(_)) => Ok(()),
            changed => changed,
        })
}

/// Fences a dead incarnation on a drive of this server. Completes once none of that incarnation's commands is left in
/// execution on the drive.
///
/// # Errors
/// The dead incarnation's registration could not be removed durably.
pub async fn fence_dead(
    namespace: &ReservedNamespace,
    cluster: &Cluster,
    dead: ReservationKey,
) -> Result<(), ReservationError> {
    let report = namespace.report();
    if report.registrants.iter().any(|found| found.key == dead.0) {
        // Preempt with the cluster's own registration, which every drive in service has.
        let (host, key) = (cluster.fencing_host_id, cluster.fencing_key);
        namespace.preempt_and_abort(host, key, dead.0, RESERVATION).await
    } else {
        namespace.drain_preempted().await
    }
}

/// Converts NVMe's reservation status into the report that leases and fences use.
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
        // The victim is unregistered now, but might be registered again after a power loss. A fence cannot rely on that.
        ReservationError::NotPersisted(reason) => {
            tracing::error!(
                %reason,
                "cannot persist a drive's reservation table; the reservation command counts as failed"
            );
            FenceError::Unreachable
        }
    }
}
