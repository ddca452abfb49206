//! Snapshots: taking, listing, attaching and deleting them, reverts and schedules.

use std::collections::BTreeMap;
use std::time::Duration;

use schemars::JsonSchema;
use serde::Serialize;
use tokio::time::Instant;
use weft_message::{Reason, message};
use weft_proto::grpc::admin::CountSnapshotsRequest;
use weft_proto::id::{SnapshotId, VolumeId};
use weft_proto::nqn::Nqn;
use weft_state::map::Volume;
use weft_state::model::Operation;
use weft_state::services::{NewSnapshot, ServiceCommand, Snapshot};
use weft_state::{ClusterMap, Command, Scope};

use crate::selection::selector_of_schedule;
use crate::volume::volume_named;
use crate::{Client, Detachment, Error, Result, host, unix_now, validate};

/// How long to wait for the owner to count each snapshot's exclusive data.
const COUNT_TIMEOUT: Duration = Duration::from_secs(5);

/// A parsed name of the form `VOLUME` or `VOLUME@SNAPSHOT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reference<'a> {
    /// The volume's name.
    pub volume: &'a str,
    /// The snapshot's name.
    pub snapshot: Option<&'a str>,
}

impl<'a> Reference<'a> {
    /// Splits `text` at the `@`.
    pub fn parse(text: &'a str) -> Result<Self> {
        let (volume, snapshot) = text
            .split_once('@')
            .map_or((text, None), |(volume, name)| (volume, Some(name)));
        if volume.is_empty() || snapshot == Some("") {
            return Err(Error::invalid(format!(
                "`{text}` is neither VOLUME nor VOLUME@SNAPSHOT"
            )));
        }
        Ok(Self { volume, snapshot })
    }

    /// Looks up the volume and the snapshot, for a caller that will read their contents.
    pub fn resolve<'m>(&self, map: &'m ClusterMap) -> Result<(&'m Volume, Option<SnapshotId>)> {
        let volume = volume_named(map, self.volume)?;
        let snapshot = self
            .snapshot
            .map(|name| snapshot_named(volume, name))
            .transpose()?;
        Ok((volume, snapshot.map(|(id, _)| id)))
    }
}

/// A snapshot in its documented JSON shape.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct SnapshotInfo {
    /// The name of the snapshot's volume.
    pub volume: String,
    /// The snapshot's name.
    pub name: String,
    /// When the snapshot was requested, in seconds since 1970.
    pub created_at: u64,
    /// The size of the volume at the time of the snapshot.
    pub size_bytes: u64,
    /// Whether the snapshot has been taken. False while it is only requested.
    pub ready: bool,
    /// The data that only this snapshot holds; `None` if the owner has not counted it.
    pub exclusive_bytes: Option<u64>,
    /// A number shared by snapshots that were taken together, at one point in time.
    pub group: Option<u64>,
    /// The interval of the schedule that took the snapshot.
    pub schedule_seconds: Option<u64>,
    /// The clones that read from the snapshot.
    pub clones: Vec<String>,
    /// The hosts that may read the snapshot.
    #[schemars(with = "Vec<String>")]
    pub allowed_hosts: Vec<Nqn>,
    /// The holds that keep the snapshot from being deleted, set by operators or by running exports and backups.
    pub holds: Vec<String>,
    /// Whether Weft took the snapshot for an export, a backup or a replication.
    pub internal: bool,
    /// Whether the snapshot may go with its volume without asking: no user has taken it, holds it or has attached it.
    pub disposable: bool,
    /// The UUID of the snapshot's namespace.
    #[serde(skip)]
    pub uuid: [u8; 16],
    /// The snapshot's subsystem NQN.
    #[serde(skip)]
    pub subnqn: Option<Nqn>,
}

impl SnapshotInfo {
    pub(crate) fn new(map: &ClusterMap, volume: &Volume, id: SnapshotId, snapshot: &Snapshot) -> Self {
        Clones::of(map).describe(volume, id, snapshot)
    }
}

/// The clones of all snapshots of a map, so that a list need not search the volumes for each snapshot.
pub(crate) struct Clones<'a> {
    map: &'a ClusterMap,
    names: BTreeMap<(VolumeId, SnapshotId), Vec<String>>,
}

impl<'a> Clones<'a> {
    pub(crate) fn of(map: &'a ClusterMap) -> Self {
        let mut names = BTreeMap::<_, Vec<_>>::new();
        for clone in map.existing_volumes() {
            if let Some(base) = clone.services.cloned_from() {
                names
                    .entry((base.volume, base.snapshot))
                    .or_default()
                    .push(clone.name.clone());
            }
        }
        Self { map, names }
    }

    pub(crate) fn describe(&self, volume: &Volume, id: SnapshotId, snapshot: &Snapshot) -> SnapshotInfo {
        let is_wanted = snapshot.purpose().is_wanted()
            || snapshot.operator_holds().next().is_some()
            || !snapshot.allowed_hosts.is_empty();
        SnapshotInfo {
            volume: volume.name.clone(),
            name: snapshot.name.clone(),
            created_at: snapshot.created_at,
            size_bytes: snapshot.size_bytes,
            ready: snapshot.is_ready(),
            exclusive_bytes: None,
            group: snapshot.group,
            schedule_seconds: snapshot.schedule(),
            clones: self.names.get(&(volume.id, id)).cloned().unwrap_or_default(),
            allowed_hosts: snapshot.allowed_hosts.iter().cloned().collect(),
            holds: snapshot.holds.keys().cloned().collect(),
            internal: snapshot.purpose().is_internal(),
            disposable: !is_wanted,
            uuid: snapshot.uuid,
            subnqn: self
                .map
                .cluster
                .as_ref()
                .map(|cluster| snapshot.subnqn(cluster.id)),
        }
    }
}

/// A schedule of snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct ScheduleInfo {
    /// The name of the schedule's volume.
    pub volume: String,
    /// The interval between snapshots.
    pub every_seconds: u64,
    /// How many of the schedule's snapshots are kept.
    pub keep: u32,
    /// When the schedule last requested a snapshot, in seconds since 1970.
    pub last_at: Option<u64>,
    /// The label selector through which the volume has this schedule; `None` for the volume's own schedule.
    pub selector: Option<String>,
}

/// The snapshots that were deleted, or would be.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct DeletedSnapshots {
    /// The snapshots, oldest first.
    pub snapshots: Vec<SnapshotInfo>,
    /// Whether the snapshots were left as they are.
    pub dry_run: bool,
    /// In a dry run: the data that only these snapshots hold, after compression and without parity and shared blocks.
    pub freed_bytes: Option<u64>,
}

/// Checks that no host and no replication uses `snapshot`, unless the deletion is forced.
fn check_unused(volume_record: &Volume, snapshot: &Snapshot, force: bool) -> Result<()> {
    let volume = &volume_record.name;
    let name = &snapshot.name;
    let hosts = Vec::from_iter(snapshot.allowed_hosts.iter().map(ToString::to_string));
    let mut obstacles = Vec::new();
    let mut hint = message!("delete it with --force");
    if let Some(host) = hosts.first() {
        obstacles.push(format!("is in use by {}", crate::format_names(&hosts)));
        hint = message!("run `weft volume detach {volume}@{name} --host {host}` first, or {hint}");
    }
    if snapshot.point().is_some() && volume_record.services.replica().is_none() {
        let point = "is a point of a replication, and without it the other site may have to copy everything";
        obstacles.push(point.to_owned());
    }
    if !force && !obstacles.is_empty() {
        let message = format!("snapshot {volume}@{name} {}", obstacles.join(", and "));
        let reason = Reason::InUse {
            noun: "snapshot".into(),
            name: format!("{volume}@{name}"),
        };
        return Err(Error::refused(message).because(reason).with_hint(hint));
    }
    Ok(())
}

impl Client {
    /// Takes a snapshot called `name` of each of `volumes`, all at one point in time, and waits until the snapshots
    /// exist. Retries if an owner aborts the attempt because one of the owners has changed or is slow.
    ///
    /// # Errors
    /// `Invalid` for a malformed name. `Refused` if the name is taken, at a limit, or if the snapshots could not be taken
    /// within the timeout. None of the snapshots exists then.
    pub async fn create_snapshots(
        &self,
        volumes: &[impl AsRef<str> + Sync],
        name: &str,
    ) -> Result<Vec<SnapshotInfo>> {
        validate::name("snapshot name", name)?;
        let map = self.map_of(&scope_of(volumes).with_only_snapshot(name)).await?;
        let ids = volumes
            .iter()
            .map(|volume| Ok(volume_named(&map, volume.as_ref())?.id));
        let ids: Vec<VolumeId> = ids.collect::<Result<_>>()?;
        let taken = self.snapshot_volumes(&ids, name).await?;
        Ok(taken.into_iter().map(|(_, info)| info).collect())
    }

    /// Like [`Self::create_snapshots`], for a long operation, during which another volume may get a volume's name.
    pub async fn snapshot_volumes(
        &self,
        ids: &[VolumeId],
        name: &str,
    ) -> Result<Vec<(SnapshotId, SnapshotInfo)>> {
        let create = |new| ServiceCommand::CreateSnapshot(new).into();
        let delete = |volume, snapshot| ServiceCommand::DeleteSnapshot { volume, snapshot }.into();
        self.take_snapshots(ids, name, create, delete).await
    }

    /// Implements [`Self::create_snapshots`]. `create` and `delete` build the commands; `delete` is used after a timeout.
    pub(crate) async fn take_snapshots(
        &self,
        ids: &[VolumeId],
        name: &str,
        create: impl Fn(NewSnapshot) -> Command,
        delete: impl Fn(VolumeId, SnapshotId) -> Command,
    ) -> Result<Vec<(SnapshotId, SnapshotInfo)>> {
        let started = Instant::now();
        let scope = Scope::of(ids.iter().copied()).with_only_snapshot(name);
        loop {
            let uuids: BTreeMap<VolumeId, [u8; 16]> = ids.iter().map(|id| (*id, rand::random())).collect();
            let new = NewSnapshot {
                name: name.to_owned(),
                volumes: uuids.clone(),
                at: unix_now(),
                schedule: None,
            };
            self.propose(create(new)).await?;
            let is_own = |volume: &Volume, snapshot: &Snapshot| uuids.get(&volume.id) == Some(&snapshot.uuid);
            let is_over = |map: &ClusterMap| {
                map.snapshots()
                    .all(|(volume, _, one)| !is_own(volume, one) || one.is_ready())
            };
            let (is_over, map, loss) = tokio::select! {
                waited = self.wait_until(Some(&scope), is_over) => waited.map(|(is_over, map)| (is_over, map, None))?,
                loss = Box::pin(self.until_lost(ids)) => (false, self.map_of(&scope).await?, Some(loss)),
            };
            let own: Vec<_> = map
                .snapshots()
                .filter(|(volume, _, snapshot)| is_own(volume, snapshot))
                .collect();
            if is_over && !own.is_empty() {
                return Ok(own
                    .iter()
                    .map(|(volume, id, one)| (*id, SnapshotInfo::new(&map, volume, *id, one)))
                    .collect());
            }
            if loss.is_some() || started.elapsed() >= self.timeout {
                let deletions = Vec::from_iter(own.iter().map(|(volume, id, _)| delete(volume.id, *id)));
                self.propose_all(deletions).await?;
                loss.map_or(Ok(()), Err)?;
                let seconds = self.timeout.as_secs();
                return Err(Error::refused(format!(
                    "snapshot {name} could not be taken within {seconds} s, and was given up"
                ))
                .because(Reason::TimedOut)
                .with_hint(message!(
                    "check with `weft health` that each volume serves and its pool has space"
                )));
            }
        }
    }

    /// Lists the snapshots of `volume`, or of all volumes for `None`. Each volume's snapshots go from oldest to newest.
    /// `exclusive_bytes` is counted only if a volume is given.
    pub async fn snapshots(&self, volume: Option<&str>) -> Result<Vec<SnapshotInfo>> {
        let map = self
            .read_map(volume.map(|name| Scope::named(name).and_clones()).as_ref())
            .await?;
        let named = volume.map(|name| volume_named(&map, name)).transpose()?;
        let count = async {
            let volume = named.filter(|volume| !volume.services.snapshots.is_empty())?;
            let address = &map.nodes.get(&volume.phase.owner()?.node)?.control_address;
            let request = CountSnapshotsRequest {
                volume_id: volume.id.0,
                deleted: Vec::new(),
            };
            Some(
                self.data(address)
                    .await
                    .ok()?
                    .count_snapshots(request)
                    .await
                    .ok()?
                    .into_inner(),
            )
        };
        let counted = tokio::time::timeout(COUNT_TIMEOUT, count)
            .await
            .ok()
            .flatten()
            .unwrap_or_default();
        let listed = map.snapshots().filter(|(volume, ..)| {
            named.map_or(volume.allows(Operation::Count), |named| named.id == volume.id)
        });
        let clones = Clones::of(&map);
        let info = |(volume, id, snapshot): (&Volume, SnapshotId, &Snapshot)| SnapshotInfo {
            exclusive_bytes: counted.exclusive_bytes.get(&id.0).copied(),
            ..clones.describe(volume, id, snapshot)
        };
        Ok(listed.map(info).collect())
    }

    /// Deletes a snapshot. Its space is freed in the background.
    ///
    /// # Errors
    /// `Refused` if the snapshot has clones or holds, or if it has hosts or is a point of a replication and
    /// `force` is not set.
    pub async fn delete_snapshot(&self, volume: &str, name: &str, force: bool) -> Result<SnapshotInfo> {
        let scope = Scope::named(volume).and_clones();
        let mut map = self.map_of(&scope.clone().with_only_snapshot(name)).await?;
        if volume_named(&map, volume)?.services.snapshots.is_empty() {
            // The error names the volume's other snapshots.
            map = self.map_of(&scope).await?;
        }
        let found = volume_named(&map, volume)?;
        let (id, snapshot) = snapshot_named(found, name)?;
        check_unused(found, snapshot, force)?;
        let delete = ServiceCommand::DeleteSnapshot {
            volume: found.id,
            snapshot: id,
        };
        self.propose(delete.into()).await?;
        Ok(SnapshotInfo::new(&map, found, id, snapshot))
    }

    /// Deletes several snapshots of one volume, after checking all of them. With `dry_run` it deletes nothing, and counts the data
    /// that only these snapshots hold.
    ///
    /// # Errors
    /// As [`Self::delete_snapshot`].
    pub async fn delete_snapshots(
        &self,
        volume: &str,
        names: &[&str],
        force: bool,
        dry_run: bool,
    ) -> Result<DeletedSnapshots> {
        let map = self.map_of(&Scope::named(volume).and_clones()).await?;
        let found = volume_named(&map, volume)?;
        let named = names.iter().map(|name| snapshot_named(found, name));
        let named = named.collect::<Result<BTreeMap<_, _>>>()?;
        if named.is_empty() {
            return Err(Error::invalid("name at least one snapshot"));
        }
        let clones = Clones::of(&map);
        let mut snapshots = Vec::new();
        for (id, snapshot) in &named {
            check_unused(found, snapshot, force)?;
            let info = clones.describe(found, *id, snapshot);
            let keepers = [("clones", &info.clones), ("holds", &info.holds)];
            if let Some((kind, names)) = keepers.into_iter().find(|(_, names)| !names.is_empty()) {
                let name = format!("{volume}@{}", snapshot.name);
                let message = format!("snapshot {name} has {kind}: {}", crate::format_names(names));
                let noun = "snapshot".into();
                let error = Error::refused(message).because(Reason::InUse { noun, name });
                return Err(error.with_hint("leave that snapshot out; nothing was deleted"));
            }
            snapshots.push(info);
        }
        if dry_run {
            let request = &CountSnapshotsRequest {
                volume_id: found.id.0,
                deleted: named.keys().map(|id| id.0).collect(),
            };
            let owner = crate::Contents::new(self, found, None);
            let counted = owner.call(|mut owner| async move { owner.count_snapshots(request.clone()).await });
            let too_old = || Error::refused("the volume's owner cannot count that; upgrade its agent");
            let freed_bytes = Some(counted.await?.freed_bytes.ok_or_else(too_old)?);
            return Ok(DeletedSnapshots {
                snapshots,
                dry_run,
                freed_bytes,
            });
        }
        let delete = |snapshot: &SnapshotId| ServiceCommand::DeleteSnapshot {
            volume: found.id,
            snapshot: *snapshot,
        };
        self.propose_all(named.keys().map(|id| delete(id).into()).collect())
            .await?;
        Ok(DeletedSnapshots {
            snapshots,
            dry_run,
            freed_bytes: None,
        })
    }

    /// Reverts a volume to one of its snapshots, and waits until the volume serves those contents. All snapshots are kept.
    ///
    /// # Errors
    /// `Refused` if the volume is attached, or if the revert has not finished at the timeout.
    pub async fn revert_volume(&self, volume: &str, name: &str) -> Result<SnapshotInfo> {
        let map = self.map_of(&Scope::named(volume).and_clones()).await?;
        let found = volume_named(&map, volume)?;
        let ((snapshot, known), id) = (snapshot_named(found, name)?, found.id);
        let revert = ServiceCommand::Revert {
            volume: id,
            snapshot,
            request: rand::random_range(1..1 << 53),
        };
        self.propose(revert.into()).await?;
        let is_done = |map: &ClusterMap| {
            map.volumes
                .get(&id)
                .is_none_or(|found| found.services.pending_revert().is_none())
        };
        let (is_done, latest) = self.wait_until(Some(&Scope::of([id])), is_done).await?;
        if !latest.volumes.contains_key(&id) {
            return Err(Error::refused(format!(
                "volume {volume} was deleted during the revert"
            )));
        }
        if !is_done {
            let seconds = self.timeout.as_secs();
            return Err(Error::refused(format!(
                "the revert of volume {volume} did not finish within {seconds} s and is still in progress"
            ))
            .because(Reason::InProgress)
            .with_hint(message!("see `weft health`")));
        }
        Ok(SnapshotInfo::new(&map, found, snapshot, known))
    }

    /// Revokes a host's access to a snapshot, and closes the host's connections.
    pub async fn detach_snapshot(&self, volume: &str, name: &str, host: &str) -> Result<Detachment> {
        let map = self.map_with(volume).await?;
        let found = volume_named(&map, volume)?;
        let (id, snapshot) = snapshot_named(found, name)?;
        let Some(host) = host::find_host(&snapshot.allowed_hosts, host) else {
            return Err(Error::not_found(
                "attached host",
                host,
                snapshot.allowed_hosts.iter().map(Nqn::to_string),
            ));
        };
        let command = ServiceCommand::SetSnapshotHost {
            volume: found.id,
            snapshot: id,
            host: host.clone(),
            allowed: false,
        };
        self.propose(command.into()).await?;
        Ok(Detachment {
            host: host.clone(),
            kept: None,
            volume: format!("{volume}@{name}"),
            disconnected_from: Vec::new(),
            connections_unknown: Vec::new(),
        })
    }

    /// Makes the cluster take a snapshot once per interval `every`, and keep the last `keep` snapshots. A `keep` of 0
    /// removes the schedule, but not its snapshots. Returns the volume's schedules.
    ///
    /// # Errors
    /// `Refused` for values out of range. `NotFound` if there is no schedule to remove.
    pub async fn set_schedule(&self, volume: &str, every: Duration, keep: u32) -> Result<Vec<ScheduleInfo>> {
        let map = self.map_with(volume).await?;
        let (found, every_seconds) = (volume_named(&map, volume)?, every.as_secs());
        let schedules = &found.services.schedules;
        if let Some(selector) = selector_of_schedule(&map, found, every_seconds).filter(|_| keep == 0) {
            return Err(Error::refused(format!(
                "volume {volume} has this schedule from the selector {selector}"
            ))
            .with_hint("change the volume's labels, or remove the selector's schedule"));
        }
        if keep == 0 && !schedules.contains_key(&every_seconds) {
            let format = weft_state::services::format_interval;
            return Err(Error::not_found(
                "schedule",
                &format(every_seconds),
                schedules.keys().copied().map(format),
            ));
        }
        let command = ServiceCommand::SetSchedule {
            volume: found.id,
            every_seconds,
            keep,
        };
        self.propose(command.into()).await?;
        self.schedules(Some(volume)).await
    }

    /// Lists the schedules of `volume`, or of all volumes for `None`.
    pub async fn schedules(&self, volume: Option<&str>) -> Result<Vec<ScheduleInfo>> {
        let map = self.read_map(volume.map(Scope::named).as_ref()).await?;
        let named = volume.map(|name| volume_named(&map, name)).transpose()?;
        let volumes = map
            .existing_volumes()
            .filter(|volume| named.is_none_or(|named| named.id == volume.id));
        let schedules = volumes.flat_map(|volume| {
            volume
                .services
                .schedules
                .iter()
                .map(|(every, schedule)| ScheduleInfo {
                    volume: volume.name.clone(),
                    every_seconds: *every,
                    keep: schedule.keep,
                    last_at: Some(schedule.last_at).filter(|at| *at > 0),
                    selector: selector_of_schedule(&map, volume, *every),
                })
        });
        Ok(schedules.collect())
    }
}

pub(crate) fn scope_of(volumes: &[impl AsRef<str>]) -> Scope {
    let names = volumes.iter().map(AsRef::as_ref);
    names.fold(Scope::default(), Scope::and_named)
}

pub(crate) fn snapshot_named<'a>(volume: &'a Volume, name: &str) -> Result<(SnapshotId, &'a Snapshot)> {
    volume.services.snapshot_named(name).ok_or_else(|| {
        // The newest names are enough for the user to spot a typing error.
        let newest = volume.services.snapshots.values().rev().take(20);
        Error::not_found(
            "snapshot",
            &format!("{}@{name}", volume.name),
            newest.map(|snapshot| &snapshot.name),
        )
    })
}
