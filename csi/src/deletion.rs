//! Deleting volumes, and what is kept of them.
//!
//! For Kubernetes a snapshot outlives its volume, and in Weft it belongs to it. So a deleted volume with snapshots is
//! renamed, and goes with its last snapshot. The snapshots of schedules and backups do not count.

use std::convert::Infallible;
use std::time::Duration;

use tonic::Status;
use weft_client::{Client, Scope, VolumeRecord};

use crate::request::{Result, status, unless_gone};
use crate::{names, snapshots};

/// How often garbage is collected without a call; a guess. A hold, a backup or the trash may have delayed it.
const COLLECTION_INTERVAL: Duration = Duration::from_secs(600);

/// The clone of a younger snapshot may be about to be created.
const CREATION_SECONDS: u64 = 3600;

fn has_wanted_snapshots(volume: &VolumeRecord) -> bool {
    volume.snapshots.iter().any(|snapshot| !snapshot.disposable)
}

/// Deletes a volume without hosts and wanted snapshots. Clones and running backups keep it in the trash until they end.
async fn discard(client: &Client, volume: &VolumeRecord) -> Result<()> {
    if volume
        .snapshots
        .iter()
        .any(|snapshot| !snapshot.clones.is_empty())
    {
        client.prune_snapshots(&volume.name).await.map_err(status)?;
    }
    unless_gone(
        client
            .delete_volume(&volume.name, !volume.snapshots.is_empty())
            .await,
    )
}

pub(crate) async fn delete(client: &Client, id: &str) -> Result<()> {
    let known = client
        .records(Some(&Scope::named(id).and_clones()))
        .await
        .map_err(status)?;
    if let Some(volume) = known.iter().find(|volume| volume.name == id)
        && names::before_deletion(id).is_none()
    {
        let hosts = volume.allowed_hosts.iter().filter(|_| !volume.is_share);
        if let Some(host) = hosts.chain(&volume.share_nodes).next() {
            return Err(Status::failed_precondition(format!(
                "volume {id} is in use by {host}"
            )));
        }
        if has_wanted_snapshots(volume) {
            client.retire_volume(id, names::kept(id)).await.map_err(status)?;
        } else {
            discard(client, volume).await?;
        }
    }
    collect_after(client, id, &known).await
}

/// Deletes the snapshots that were taken for clones which are gone, as far as they are `due`.
async fn delete_bases(
    client: &Client,
    volumes: &[VolumeRecord],
    is_due: impl Fn(&str, u64) -> bool,
) -> Result<()> {
    for snapshot in volumes.iter().flat_map(|volume| &volume.snapshots) {
        let is_unused = snapshot.holds.is_empty() && snapshot.clones.is_empty();
        if snapshot.name.starts_with(names::BASE_PREFIX)
            && is_unused
            && is_due(&snapshot.name, snapshot.created_at)
        {
            unless_gone(
                client
                    .delete_snapshot(&snapshot.volume, &snapshot.name, false)
                    .await,
            )?;
        }
    }
    Ok(())
}

/// Deletes what only the deleted volume `id` has needed. `related` has the volumes that it has read from.
async fn collect_after(client: &Client, id: &str, related: &[VolumeRecord]) -> Result<()> {
    let base = names::base(id);
    let mut scope = snapshots::scope([id]).and_snapshot(&base).and_clones();
    let known = client.records(Some(&scope)).await.map_err(status)?;
    delete_bases(client, &known, |name, _| name == base).await?;
    let names = known.iter().chain(related).map(|volume| &volume.name);
    scope.names.extend(
        names
            .filter(|name| names::before_deletion(name).is_some())
            .cloned(),
    );
    release_kept(client, Some(scope)).await
}

/// Deletes what the deleted volumes that `scope` names no longer have to keep. `None` means all volumes.
pub(crate) async fn release_kept(client: &Client, scope: Option<Scope>) -> Result<()> {
    let known = client.records(scope.as_ref()).await.map_err(status)?;
    let is_named = |volume: &&VolumeRecord| {
        scope
            .as_ref()
            .is_none_or(|scope| scope.names.contains(&volume.name))
    };
    for volume in known.iter().filter(is_named) {
        let Some(former) = names::before_deletion(&volume.name).filter(|_| volume.is_provisioned) else {
            continue;
        };
        if has_wanted_snapshots(volume) || !volume.allowed_hosts.is_empty() {
            client.prune_snapshots(&volume.name).await.map_err(status)?;
        } else {
            discard(client, volume).await?;
            // It may have been a clone itself.
            Box::pin(collect_after(client, former, &[])).await?;
        }
    }
    Ok(())
}

/// Deletes all that no call has deleted, because a hold, a backup or the trash was in the way.
async fn collect_garbage(client: &Client) -> Result<()> {
    let volumes = client.records(None).await.map_err(status)?;
    let now = client.cluster_time().await.map_err(status)?;
    delete_bases(client, &volumes, |_, created_at| {
        created_at.saturating_add(CREATION_SECONDS) < now
    })
    .await?;
    release_kept(client, None).await
}

/// Collects garbage at once, and then at intervals. Several controllers may do so at the same time.
pub(crate) async fn keep_collecting(client: Client) -> Infallible {
    loop {
        if let Err(error) = collect_garbage(&client).await {
            tracing::warn!(
                error = error.message(),
                "cannot free the space of deleted volumes; will retry"
            );
        }
        tokio::time::sleep(COLLECTION_INTERVAL).await;
    }
}
