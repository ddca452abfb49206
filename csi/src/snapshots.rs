//! Snapshots. The ID of one is `VOLUME@SNAPSHOT`, with the name that its volume had when it was taken.

use std::collections::BTreeSet;
use std::time::Duration;

use tonic::Status;
use weft_client::{Client, Scope, SnapshotInfo, VolumeRecord, poll_interval};

use crate::proto::{self, SnapshotEntry, Timestamp};
use crate::request::{Result, status, unless_gone};
use crate::{deletion, names, volumes};

/// For how long a deletion waits for the snapshot's clones to become independent. The caller then repeats it.
const FLATTEN_WAIT: Duration = Duration::from_secs(8);

fn source_id(snapshot: &SnapshotInfo) -> &str {
    names::before_deletion(&snapshot.volume).unwrap_or(&snapshot.volume)
}

/// Chooses the volumes behind these IDs of volumes or snapshots, also if they are only kept for their snapshots.
pub(crate) fn scope<'a>(ids: impl IntoIterator<Item = &'a str>) -> Scope {
    ids.into_iter().fold(Scope::default(), |scope, id| {
        let volume = id.split_once('@').map_or(id, |(volume, _)| volume);
        scope.and_named(volume).and_named(&names::kept(volume))
    })
}

/// Returns the snapshots that Kubernetes may know.
pub(crate) fn all(volumes: &[VolumeRecord]) -> impl Iterator<Item = &SnapshotInfo> {
    let volumes = volumes.iter().filter(|volume| volume.is_provisioned);
    volumes
        .flat_map(|volume| &volume.snapshots)
        .filter(|snapshot| !snapshot.name.starts_with(names::BASE_PREFIX))
}

pub(crate) fn find<'a>(volumes: &'a [VolumeRecord], id: &str) -> Option<&'a SnapshotInfo> {
    let wanted = id.split_once('@')?;
    all(volumes).find(|snapshot| (source_id(snapshot), snapshot.name.as_str()) == wanted)
}

pub(crate) fn describe(snapshot: &SnapshotInfo) -> proto::Snapshot {
    let group = Some(&snapshot.name).filter(|name| name.starts_with(names::GROUP_PREFIX));
    proto::Snapshot {
        size_bytes: snapshot.size_bytes as i64,
        snapshot_id: format!("{}@{}", source_id(snapshot), snapshot.name),
        source_volume_id: source_id(snapshot).to_owned(),
        creation_time: Some(Timestamp {
            seconds: snapshot.created_at as i64,
        }),
        ready_to_use: snapshot.ready,
        group_snapshot_id: group.cloned().unwrap_or_default(),
    }
}

pub(crate) async fn create(client: &Client, volume: &str, name: &str) -> Result<SnapshotEntry> {
    let (scope, id) = (scope([volume]).and_snapshot(name), format!("{volume}@{name}"));
    let mut known = client.records(Some(&scope)).await.map_err(status)?;
    if find(&known, &id).is_none() {
        if let Some(other) = all(&known).find(|snapshot| snapshot.name == name) {
            return Err(Status::already_exists(format!(
                "snapshot {name} exists, of volume {}",
                source_id(other)
            )));
        }
        volumes::find(&known, volume)?;
        client
            .create_snapshots_if_not_exist(&[volume], name)
            .await
            .map_err(status)?;
        known = client.records(Some(&scope)).await.map_err(status)?;
    }
    let found =
        find(&known, &id).ok_or_else(|| Status::aborted(format!("snapshot {id} was deleted meanwhile")))?;
    Ok(SnapshotEntry {
        snapshot: Some(describe(found)),
    })
}

/// Deletes snapshots, and none of them while one is in use. Makes the volumes that read from them independent first.
pub(crate) async fn delete(client: &Client, ids: &[&str]) -> Result<()> {
    let started = tokio::time::Instant::now();
    let scope = scope(ids.iter().copied()).and_clones();
    loop {
        let known = client.records(Some(&scope)).await.map_err(status)?;
        let found = Vec::from_iter(ids.iter().filter_map(|id| find(&known, id)));
        found.iter().copied().try_for_each(check_unused)?;
        let clones = BTreeSet::from_iter(found.iter().flat_map(|snapshot| &snapshot.clones));
        let Some(first) = clones.first() else {
            for snapshot in found {
                unless_gone(
                    client
                        .delete_snapshot(&snapshot.volume, &snapshot.name, false)
                        .await,
                )?;
            }
            break;
        };
        if started.elapsed() > FLATTEN_WAIT {
            return Err(Status::failed_precondition(format!(
                "snapshot {} is in use until volume {first} has copied its data",
                ids.join(", ")
            )));
        }
        for clone in known
            .iter()
            .filter(|clone| clone.stays_clone && clones.contains(&clone.name))
        {
            unless_gone(client.flatten_volume(&clone.name).await)?;
        }
        tokio::time::sleep(poll_interval(started.elapsed())).await;
    }
    deletion::release_kept(client, Some(scope)).await
}

fn check_unused(snapshot: &SnapshotInfo) -> Result<()> {
    let name = format!("{}@{}", snapshot.volume, snapshot.name);
    let problem = match (snapshot.holds.first(), snapshot.allowed_hosts.first()) {
        (Some(hold), _) => format!("has the hold {hold}; `weft snapshot release {name} {hold}` removes that"),
        (None, Some(host)) => {
            format!("is in use by {host}; run `weft volume detach {name} --host {host}` first")
        }
        (None, None) => return Ok(()),
    };
    Err(Status::failed_precondition(format!("snapshot {name} {problem}")))
}
