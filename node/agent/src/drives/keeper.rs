//! The periodic work on an external drive: its write mark, its growth and its registrants. The oldest live incarnation
//! that is registered on the drive does it.

use std::rc::{Rc, Weak};
use std::time::Duration;

use weft_block::label::{self, Overwrite};
use weft_incarnation::fabric::Fabric;
use weft_incarnation::transport::DriveTransport as _;
use weft_incarnation::write_marks;
use weft_proto::id::{DriveId, HostId};
use weft_security::unix_now;
use weft_state::map::{ClusterMap, Registration};
use weft_volume::seams::Drives as _;

use super::growth::{Growable, GrowthRetry, grow};
use super::records::DriveRecords;
use super::remote_transport::RemoteTransport;

/// Shortest interval between two visits of an external drive.
const EXTERNAL_INTERVAL: Duration = Duration::from_secs(5);

/// Keeps an external drive whenever that is this incarnation's turn, until the drive is removed.
pub(super) async fn keep_external(
    records: Rc<DriveRecords>,
    fabric: Rc<Fabric>,
    id: DriveId,
    transport: Weak<RemoteTransport>,
) {
    let mut marks = records.write_marks(id);
    let mut growth = GrowthRetry::default();
    let mut repaired_on = None;
    loop {
        let interval = write_marks::interval(&records.map()).max(EXTERNAL_INTERVAL);
        tokio::time::sleep(interval).await;
        let Some(transport) = transport.upgrade() else {
            return;
        };
        let map = records.map();
        if !records.is_keeper(&map, id) || fabric.device(id).is_none() {
            continue;
        }
        if let Err(error) = remove_stale_registrants(&records, id, &transport).await {
            tracing::debug!(drive = %id, "cannot remove former registrants; will retry: {error:#}");
        }
        // A write of the previous keeper may still land.
        if map.fences_due(id).next().is_some() {
            continue;
        }
        let Some(device) = transport.external_namespace().await else {
            continue;
        };
        let connection = transport.connection_number();
        if repaired_on != connection && label::open(&device, records.cluster.id).await.is_ok() {
            repaired_on = connection;
        }
        if let Err(error) = marks.advance(&device, unix_now()).await {
            tracing::debug!(drive = %id, %error, "cannot advance the write mark; will retry");
        }
        growth
            .attempt(id, grow_external(&records, id, &transport, Overwrite::Refused))
            .await;
    }
}

/// Preempts the registrants that are neither alive nor due for a fence. A target that restarts with an older list
/// has such, and they take its few slots.
async fn remove_stale_registrants(
    records: &DriveRecords,
    id: DriveId,
    transport: &RemoteTransport,
) -> anyhow::Result<()> {
    let is_expected = |map: &ClusterMap, host: HostId| {
        let record = |incarnation| map.drives.get(&id)?.registrations.get(&incarnation).copied();
        let mut same = map.incarnations.values().filter(|found| found.host_id == host);
        host == records.cluster.fencing_host_id
            || same.any(|found| map.is_live(found.id) || record(found.id) == Some(Registration::Registered))
    };
    let mut stale = transport.report().await?.registrants;
    stale.retain(|(host, _)| !is_expected(&records.map(), *host));
    if stale.is_empty() {
        return Ok(());
    }
    // An incarnation is committed before it registers, so a map from after the report has every live registrant.
    let map = records.current_map().await?;
    for (host, key) in stale.into_iter().filter(|(host, _)| !is_expected(&map, *host)) {
        transport.preempt_once(records.identity.key, key).await?;
        tracing::warn!(drive = %id, %host, "removed a former incarnation's registration from the external drive");
    }
    Ok(())
}

/// Extends an external drive if its namespace has grown. Does nothing while it is disconnected.
pub(super) async fn grow_external(
    records: &DriveRecords,
    id: DriveId,
    transport: &RemoteTransport,
    overwrite: Overwrite,
) -> anyhow::Result<()> {
    match transport.external_namespace().await {
        Some(device) => grow(records, id, Growable::External(device), overwrite).await,
        None => Ok(()),
    }
}
