//! External drives: namespaces of NVMe-oF targets other than Weft, which are tested before they are trusted.
//!
//! Safety depends on the target rejecting writes from a preempted host. So before any cluster data is written, a test
//! with two host IDs verifies that it does. A target without working reservations is rejected, and no flag overrides
//! that. See `docs/design/overview.md`.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use anyhow::{Context as _, anyhow, bail, ensure};
use weft_block::label::{self, Label, LabelError};
use weft_block::{BlockError, Device, Durability};
use weft_buffer::Bytes;
use weft_client::view;
use weft_common::secrets::chap_keys;
use weft_incarnation::local_drive::RESERVATION;
use weft_initiator::{ConnectError, ConnectOptions, Controller, HostIdentity, Keyring, ReservationError};
use weft_message::message;
use weft_metadata::client::MetadataClient;
use weft_proto::band::DriveClass;
use weft_proto::fabrics::TransportType;
use weft_proto::grpc::admin::ExternalNamespace;
use weft_proto::id::{DriveId, DriveUuid, HostId};
use weft_proto::media::IndirectionUnit;
use weft_proto::nqn::Nqn;
use weft_proto::nvme::reservation::{
    AcquireAction, PersistChange, RegisterAction, ReleaseAction, ReservationStatus,
};
use weft_proto::nvme::status::Status;
use weft_proto::units::Lba;
use weft_rdma::{Fabric, Verbs};
use weft_state::command::NewDrive;
use weft_state::map::{Cluster, ClusterMap, DriveHome};
use weft_state::secrets::{Held, Holder};

use super::claims::describe_home;
use super::in_use::expect_idle_namespace;
use super::local::{ensure_label, foreign_data};
use super::media::GivenMedia;
use crate::data::random_reservation_key;

/// Reservation registrants assumed for an external target. Targets do not report their limit, and some allow only 16.
const REGISTRANTS_MAX: u32 = 16;

/// Tests fencing on an external namespace, then labels and reserves it. Returns the drive to add to the cluster.
///
/// # Errors
/// The error names the target, the namespace and the failed requirement. Nothing has been written then, except for the
/// one block that the fencing test uses.
pub(crate) async fn verify_and_label(
    source: ExternalNamespace,
    given: GivenMedia,
    map: &ClusterMap,
    cluster: &Cluster,
    host: HostIdentity,
    keyring: Option<Keyring>,
    force: bool,
) -> anyhow::Result<NewDrive> {
    let ExternalNamespace {
        address,
        subnqn,
        nsid,
        target_name,
        rdma,
    } = source;
    let transport = if rdma {
        TransportType::Rdma
    } else {
        TransportType::Tcp
    };
    if rdma {
        Verbs::check(None)?;
    }
    let name = format!("target {address}, subsystem {subnqn}, namespace {nsid}");
    let (stored, address) = super::target_names::first_address(&address).await?;
    let subnqn: Nqn = subnqn.parse().with_context(|| format!("subsystem `{subnqn}`"))?;
    let target = Target {
        address,
        rdma: Verbs::for_transport(transport),
        subnqn: subnqn.clone(),
        nsid,
        hostnqn: host.hostnqn,
        keyring,
    };
    let (label, unit) = target
        .verify_and_label(given.label_class(), map, cluster, host.hostid, force)
        .await
        .context(name)?;
    let media = given.for_new_drive(label.class, false, unit);
    Ok(NewDrive {
        uuid: label.drive_uuid,
        name: format!("{target_name}-{nsid}"),
        home: DriveHome::External {
            address: stored,
            transport,
            subnqn,
            nsid,
            target_name,
        },
        class: media.class,
        indirection_unit: media.unit,
        start_mib: label.chunks_start_mib,
        end_mib: label.chunks_end_mib,
        registrants_max: REGISTRANTS_MAX,
        zones: None,
    })
}

/// Returns the secrets of `source`, which the client has just stored. The agent's own copy may not have them yet.
pub(super) async fn keyring_of(
    client: &MetadataClient,
    map: &ClusterMap,
    source: &ExternalNamespace,
) -> anyhow::Result<Option<Keyring>> {
    let target = source
        .subnqn
        .parse()
        .map(|subnqn| Holder::target(&source.address, &subnqn));
    let Some(target) = target.ok().filter(|target| map.secrets.contains_key(target)) else {
        return Ok(None);
    };
    let secrets = client.host_secrets().await.context("read the target's secrets")?;
    let sets = secrets.get(&target).map(Held::valid_sets).unwrap_or_default();
    Ok(Some(Keyring::fixed(sets.iter().filter_map(chap_keys).collect())))
}

/// Returns the drive of the cluster that was added at the address of `source`.
pub(super) fn drive_at(map: &ClusterMap, source: &ExternalNamespace) -> Option<DriveId> {
    let is_there = |home: &DriveHome| {
        matches!(home, DriveHome::External { address, subnqn, nsid, .. }
            if *address == source.address && subnqn.as_str() == source.subnqn && *nsid == source.nsid)
    };
    let drives = view::drives(map).filter(|drive| is_there(&drive.home));
    // The earlier ones were replaced.
    drives.map(|drive| drive.id).max()
}

/// The location of an external namespace, and the host NQN and secrets to connect with.
#[derive(Clone)]
pub(crate) struct Target {
    pub(crate) address: SocketAddr,
    pub(crate) rdma: Option<Arc<dyn Fabric>>,
    pub(crate) subnqn: Nqn,
    pub(crate) nsid: u32,
    pub(crate) hostnqn: Nqn,
    pub(crate) keyring: Option<Keyring>,
}

/// Restores the cluster's reservation on the external drive `uuid`, which has lost it since it was added.
///
/// # Errors
/// The target is unreachable or fails a command, or the namespace holds another drive.
pub(crate) async fn restore_reservation(
    target: Target,
    cluster: &Cluster,
    uuid: DriveUuid,
) -> anyhow::Result<()> {
    let own = target.connect(cluster.fencing_host_id).await?;
    let found = label::read(&own.device).await?;
    ensure!(
        found.label.drive_uuid == uuid,
        "the namespace now holds another drive, with label {}",
        found.label.drive_uuid
    );
    own.register(cluster.fencing_key).await?;
    own.acquire(cluster.fencing_key).await?;
    own.controller.disconnect().await;
    Ok(())
}

/// Connects to an external drive for `weft recover`: to read it, or with `cluster` to take it from all its registrants.
///
/// # Errors
/// The target is unreachable or fails a command, or the namespace holds another drive than `uuid`.
pub(super) async fn open_for_recovery(
    target: &Target,
    uuid: DriveUuid,
    cluster: Option<&Cluster>,
) -> anyhow::Result<(Rc<Controller>, Device)> {
    let own = target
        .connect(cluster.map_or_else(|| HostId(rand::random()), |cluster| cluster.fencing_host_id))
        .await?;
    let found = label::read(&own.device).await?.label.drive_uuid;
    ensure!(
        found == uuid,
        "the namespace now holds another drive, with label {found}"
    );
    if let Some(cluster) = cluster {
        own.register(cluster.fencing_key).await?;
        let report = own.acquire(cluster.fencing_key).await?;
        own.preempt_others(cluster.fencing_key, &report).await?;
    }
    Ok((own.controller, own.device))
}

/// One host's connection to the namespace.
pub(super) struct Connected {
    pub(super) controller: Rc<Controller>,
    pub(super) device: Device,
    pub(super) nsid: u32,
}

impl Target {
    /// Tests fencing on the namespace, and labels it. Returns the label, and the indirection unit that it states.
    async fn verify_and_label(
        &self,
        class: DriveClass,
        map: &ClusterMap,
        cluster: &Cluster,
        hostid: HostId,
        force: bool,
    ) -> anyhow::Result<(Label, IndirectionUnit)> {
        let own = self.connect(hostid).await?;
        own.expect_reservations().await?;
        let identity = own.controller.identify_namespace(self.nsid).await?;
        let blocks = identity.preferred_write_blocks().unwrap_or(1);
        let unit = IndirectionUnit::stated(u64::from(blocks) * u64::from(own.device.info().block_bytes));
        let found = label::read(&own.device).await;
        if let Ok(found) = &found
            && let Some(known) = view::drives(map).find(|drive| drive.uuid == found.label.drive_uuid)
        {
            // The test writes to the drive, and clears all registrations if it fails.
            ensure!(
                foreign_data(&own.device, found).await?.is_some(),
                "it is already drive {} of this cluster, on {}",
                known.name,
                describe_home(map, known)
            );
            let reclaimed = ensure_label(&own.device, Some(found.clone()), cluster, class, force).await?;
            own.controller.disconnect().await;
            return Ok((reclaimed.label, unit));
        }
        match &found {
            Ok(found) if !force => {
                found.label.expect_cluster(cluster.id).map_err(needs_force)?;
                super::absent::expect_not_awaited(map, &found.label)?;
                let checked = label::expect_no_foreign_data(&own.device, found).await;
                checked.map_err(needs_force)?;
            }
            // Before the fencing test, which writes a block.
            Err(LabelError::Absent) if !force => {
                label::expect_empty(&own.device).await.map_err(needs_force)?
            }
            Ok(_) | Err(LabelError::Absent) => {}
            Err(error) if force => {
                tracing::warn!(
                    %error,
                    "external drive has an unusable label; overwriting it because of --force"
                )
            }
            Err(error) => bail!("{error}"),
        }
        let is_own = found
            .as_ref()
            .is_ok_and(|found| found.label.cluster == cluster.id);
        if !is_own {
            expect_idle_namespace(&own).await?;
        }
        let key = cluster.fencing_key;
        own.register(key).await?;
        let report = own.acquire(key).await?;
        // A removed drive keeps its registrations, and the cluster no longer knows which hosts have writes in doubt.
        if force || found.is_ok() {
            own.preempt_others(key, &report).await?;
        }
        if let Err(error) = verify_fencing(self, &own, key).await {
            // Leave the drive as it was found.
            let _ = own
                .controller
                .reservation_release(self.nsid, ReleaseAction::Clear, RESERVATION, key)
                .await;
            return Err(error);
        }
        if !report.ptpl {
            tracing::warn!(
                address = %self.address,
                subsystem = %self.subnqn,
                nsid = self.nsid,
                "external target does not persist reservations (PTPL); after a power loss the drive is \
                 unused until they are restored"
            );
        }
        let found = ensure_label(&own.device, found.ok(), cluster, class, force).await?;
        own.controller.disconnect().await;
        Ok((found.label, unit))
    }

    /// Tests fencing, and leaves the namespace without registrants. Returns whether its reservations survive a power loss.
    pub(super) async fn test_fencing(&self, own: &Connected) -> anyhow::Result<bool> {
        let key = random_reservation_key().0;
        own.register(key).await?;
        let tested = async {
            let report = own.acquire(key).await?;
            verify_fencing(self, own, key).await.map(|()| report.ptpl)
        };
        let tested = tested.await;
        let cleared = own
            .controller
            .reservation_release(self.nsid, ReleaseAction::Clear, RESERVATION, key)
            .await;
        let persists = tested?;
        cleared.context("clear the test's reservation").map(|()| persists)
    }

    /// Adds the way out to a refusal of the host.
    fn explain_connect(&self, error: ConnectError) -> anyhow::Error {
        let host = &self.hostnqn;
        match error {
            ConnectError::AuthenticationRequired => {
                anyhow!(message!("{error}; give its secret with --dhchap-secret-file"))
            }
            ConnectError::HostRejected(_) | ConnectError::ControllerRejected(_) | ConnectError::NotMutual => {
                anyhow!("{error}; check the secrets that the target has for host {host}")
            }
            ConnectError::Refused(status) if status.code() == Status::CONNECT_INVALID_HOST => {
                anyhow!(message!(
                    "{error}; allow host {host} at the target, and the others that `weft drive secret hosts` lists"
                ))
            }
            error => error.into(),
        }
    }

    pub(super) async fn connect(&self, hostid: HostId) -> anyhow::Result<Connected> {
        let host = HostIdentity {
            hostnqn: self.hostnqn.clone(),
            hostid,
        };
        let mut options = ConnectOptions::new(self.address, self.subnqn.clone(), host);
        // Nothing reconnects or fails over here, so a short timeout would only turn a pause into a failure.
        options.kato = ConnectOptions::COMMAND_TIMEOUT;
        options.keyring.clone_from(&self.keyring);
        options.rdma.clone_from(&self.rdma);
        options.distrusts_fua = true;
        let controller = Controller::connect(options)
            .await
            .map_err(|error| self.explain_connect(error))?;
        let device: Device = controller
            .namespace(self.nsid)
            .await
            .with_context(|| format!("no namespace {}", self.nsid))?;
        Ok(Connected {
            controller,
            device,
            nsid: self.nsid,
        })
    }
}

impl Connected {
    /// Rejects a target that does not advertise the required reservation type.
    pub(super) async fn expect_reservations(&self) -> anyhow::Result<()> {
        let identify = self.controller.identify_namespace(self.nsid).await?;
        let needed = 1 << RESERVATION.to_wire();
        ensure!(
            self.controller.info().reservations && identify.rescap & needed != 0,
            "it does not support reservations (RESCAP {:#04x}); the cluster could not fence a failed node \
             there",
            identify.rescap
        );
        Ok(())
    }

    pub(super) async fn register(&self, key: u64) -> anyhow::Result<()> {
        let register = |persist| {
            self.controller
                .reservation_register(self.nsid, RegisterAction::Register, 0, key, true, persist)
        };
        match register(PersistChange::Set).await {
            // Not all targets support PTPL. The caller sees that in the reservation report, and warns.
            Err(ReservationError::Refused(_)) => register(PersistChange::Keep).await,
            result => result,
        }
        .context("Reservation Register")
    }

    /// Fences every registrant of `report` whose key is not `key`.
    async fn preempt_others(&self, key: u64, report: &ReservationStatus) -> anyhow::Result<()> {
        for former in report.registrants.iter().filter(|found| found.key != key) {
            let preempt =
                self.controller
                    .reservation_preempt_and_abort(self.nsid, RESERVATION, key, former.key);
            match preempt.await {
                // A conflict says that the key has gone with an earlier registrant that shared it.
                Ok(()) | Err(ReservationError::Conflict) => {}
                Err(error) => {
                    return Err(explain_preempt(error)).context("Preempt and Abort of a former host");
                }
            }
        }
        Ok(())
    }

    async fn acquire(&self, key: u64) -> anyhow::Result<ReservationStatus> {
        let report = self
            .controller
            .reservation_report(self.nsid)
            .await
            .context("Reservation Report")?;
        if report.rtype != Some(RESERVATION) {
            self.controller
                .reservation_acquire(self.nsid, AcquireAction::Acquire, RESERVATION, key, 0)
                .await
                .context("Reservation Acquire (Write Exclusive - All Registrants)")?;
        }
        let report = self
            .controller
            .reservation_report(self.nsid)
            .await
            .context("Reservation Report")?;
        ensure!(
            report.rtype == Some(RESERVATION),
            "Reservation Acquire succeeded, but the reservation report shows type {:?}; the target cannot \
             be used",
            report.rtype
        );
        Ok(report)
    }
}

fn needs_force(error: LabelError) -> anyhow::Error {
    anyhow!(message!("{error}; use --force to overwrite it"))
}

/// Adds the likely cause to the failure of a Preempt and Abort.
fn explain_preempt(error: ReservationError) -> anyhow::Error {
    match error {
        ReservationError::Refused(status) if status.code() == Status::INVALID_FIELD => anyhow!(
            "{error}; the target does not implement Preempt and Abort, so it cannot fence a failed node; if it \
             is SPDK, upgrade it to 26.01 or later"
        ),
        error => error.into(),
    }
}

/// Verifies fencing: a test host must be able to write while it is registered, but not before, and not after it was
/// preempted.
async fn verify_fencing(target: &Target, own: &Connected, key: u64) -> anyhow::Result<()> {
    let victim = target
        .connect(HostId(rand::random()))
        .await
        .context("connect as a test host")?;
    let victim_key = random_reservation_key().0;
    let info = own.device.info();
    // The block before the last MiB. The label copies are in the first and the last MiB, and no chunk is allocated yet.
    let scratch = Lba((info.bytes() - (1 << 20)) / u64::from(info.block_bytes) - 1);
    let block = Bytes::from(vec![0; info.block_bytes as usize]);
    let write = |device: &Device| device.write(scratch, std::slice::from_ref(&block), Durability::Durable);
    let before = write(&victim.device).await;
    ensure!(
        before == Err(BlockError::ReservationConflict),
        "an unregistered host's write returned {before:?} instead of a reservation conflict; the target \
         cannot fence"
    );
    victim
        .register(victim_key)
        .await
        .context("register a test host")?;
    write(&victim.device)
        .await
        .context("write as a registered test host")?;
    own.controller
        .reservation_preempt_and_abort(own.nsid, RESERVATION, key, victim_key)
        .await
        .map_err(explain_preempt)
        .context("Preempt and Abort of a test host")?;
    let after = write(&victim.device).await;
    ensure!(
        after == Err(BlockError::ReservationConflict),
        "a preempted host's write returned {after:?} instead of a reservation conflict; the target cannot \
         fence"
    );
    let report = own
        .controller
        .reservation_report(own.nsid)
        .await
        .context("Reservation Report")?;
    ensure!(
        report.registrants.iter().all(|found| found.key != victim_key) && report.rtype == Some(RESERVATION),
        "Preempt and Abort left the test host registered or released the reservation; the target cannot fence"
    );
    victim.controller.disconnect().await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_without_preempt_and_abort_is_told_which_spdk_has_it() {
        let explained = |status| explain_preempt(ReservationError::Refused(status)).to_string();
        // Invalid Field in Command, and Internal Error.
        weft_message::assert_says!(explained(Status(0x002)), "26.01");
        assert!(!explained(Status(0x006)).contains("SPDK"));
    }
}
