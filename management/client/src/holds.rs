//! Holds, which keep snapshots from being deleted. Operators set holds, and so do running exports and backups.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use weft_proto::id::{SnapshotId, VolumeId};
use weft_state::Command;
use weft_state::Scope;
use weft_state::map::Volume;
use weft_state::model::SourceRole;
use weft_state::services::HoldCommand;

use crate::lease::Renewer;
use crate::snapshot::snapshot_named;
use crate::volume::volume_named;
use crate::{Client, Contents, Error, ErrorKind, Result, SnapshotInfo, validate};

impl Client {
    /// Keeps a snapshot and its volume from being deleted, until the hold called `hold` is released.
    ///
    /// # Errors
    /// `Invalid` for a malformed name. `Refused` at the limit of holds.
    pub async fn hold_snapshot(&self, volume: &str, snapshot: &str, hold: &str) -> Result<SnapshotInfo> {
        validate::name("hold name", hold)?;
        let map = self.map_of(&Scope::named(volume).and_clones()).await?;
        let volume = volume_named(&map, volume)?;
        let (id, snapshot) = snapshot_named(volume, snapshot)?;
        self.propose(
            HoldCommand::Add {
                volume: volume.id,
                snapshot: id,
                name: hold.to_owned(),
                by_administrator: false,
            }
            .into(),
        )
        .await?;
        let mut info = SnapshotInfo::new(&map, volume, id, snapshot);
        if let Err(index) = info.holds.binary_search(&hold.to_owned()) {
            info.holds.insert(index, hold.to_owned());
        }
        Ok(info)
    }

    /// Takes the snapshots from which several volumes are backed up, at one point in time. It is for agents.
    pub async fn cut_for_backups(&self, volumes: &[VolumeId], name: &str) -> Result<()> {
        let reader = format!("backup-{:08x}", rand::random::<u32>());
        let create = |new| {
            let reader = reader.clone();
            HoldCommand::Create {
                new,
                reader,
                is_temporary: false,
            }
            .into()
        };
        let retire = |volume, snapshot| HoldCommand::Retire { volume, snapshot }.into();
        let taken = self.take_snapshots(volumes, name, create, retire).await;
        let close = |volume: &VolumeId| {
            self.propose(
                HoldCommand::Close {
                    volume: *volume,
                    reader: reader.clone(),
                    expired: None,
                }
                .into(),
            )
        };
        // A hold that stays expires.
        futures_util::future::join_all(volumes.iter().map(close)).await;
        taken.map(drop)
    }

    /// Tells the cluster to delete the snapshot of a backup as soon as nothing uses it. It is for agents.
    pub async fn retire_snapshot(&self, volume: VolumeId, snapshot: SnapshotId) -> Result<()> {
        self.propose(HoldCommand::Retire { volume, snapshot }.into())
            .await
            .map(drop)
    }

    /// Removes a hold. If the hold belongs to a running export or backup, that export or backup fails.
    pub async fn release_snapshot(&self, volume: &str, snapshot: &str, hold: &str) -> Result<SnapshotInfo> {
        let map = self.map_of(&Scope::named(volume).and_clones()).await?;
        let volume = volume_named(&map, volume)?;
        let (id, snapshot) = snapshot_named(volume, snapshot)?;
        if !snapshot.holds.contains_key(hold) {
            return Err(Error::not_found("hold", hold, snapshot.holds.keys()));
        }
        self.propose(
            HoldCommand::Remove {
                volume: volume.id,
                snapshot: id,
                name: hold.to_owned(),
                by_administrator: false,
            }
            .into(),
        )
        .await?;
        let mut info = SnapshotInfo::new(&map, volume, id, snapshot);
        info.holds.retain(|other| other != hold);
        Ok(info)
    }
}

/// Reads snapshots of one volume, and holds them until the reader is closed or dropped.
#[derive(Debug)]
pub struct SnapshotReader {
    client: Client,
    holds: Arc<Holds>,
    /// Renews the lease of the holds.
    renewer: Renewer,
}

#[derive(Debug)]
struct Holds {
    volume: VolumeId,
    reader: String,
    snapshots: Mutex<Vec<SnapshotId>>,
}

impl Holds {
    fn snapshots(&self) -> MutexGuard<'_, Vec<SnapshotId>> {
        self.snapshots.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn renewal(&self) -> Command {
        HoldCommand::Renew {
            volume: self.volume,
            snapshots: self.snapshots().clone(),
            reader: self.reader.clone(),
        }
        .into()
    }
}

fn deleted(what: &str) -> Error {
    Error::new(ErrorKind::NotFound, format!("the {what} has been deleted"))
}

impl SnapshotReader {
    /// Starts a reader of `volume`. The name of the reader's holds begins with `purpose`.
    #[must_use]
    pub fn new(client: &Client, volume: VolumeId, purpose: &str) -> Self {
        let reader = format!("{purpose}-{:08x}", rand::random::<u32>());
        let close = HoldCommand::Close {
            volume,
            reader: reader.clone(),
            expired: None,
        };
        let holds = Arc::new(Holds {
            volume,
            reader,
            snapshots: Mutex::default(),
        });
        let renewed = Arc::clone(&holds);
        Self {
            client: client.clone(),
            renewer: Renewer::start(client, move || renewed.renewal(), close.into()),
            holds,
        }
    }

    /// Returns the volume's current entry in the cluster map, even if the volume has been renamed.
    pub async fn volume(&self) -> Result<Volume> {
        let map = self.client.map_of(&Scope::of([self.holds.volume])).await?;
        let found = map
            .existing_volumes()
            .find(|volume| volume.id == self.holds.volume);
        let found = found.ok_or_else(|| deleted("volume"))?;
        self.client.check_bases(&map, found).await?;
        // The owner of a clone serves while the base does not, and a read of an inherited block then waits without a limit.
        if map.sources(found).any(|source| source.role == SourceRole::Base) {
            self.client.check_served(&found.subnqn).await?;
        }
        Ok(found.clone())
    }

    /// Takes a snapshot that is held from the start. Without `name` it is temporary, and is deleted when the reader is
    /// closed.
    pub async fn take(&self, name: Option<&str>) -> Result<SnapshotId> {
        let is_temporary = name.is_none();
        let name = name.unwrap_or(&self.holds.reader);
        let create = |new| {
            let reader = self.holds.reader.clone();
            HoldCommand::Create {
                new,
                reader,
                is_temporary,
            }
            .into()
        };
        let taken = self
            .client
            .take_snapshots(&[self.holds.volume], name, create, |_, id| self.retirement(id))
            .await?;
        taken
            .first()
            .map(|(id, _)| *id)
            .ok_or_else(|| deleted("snapshot"))
    }

    /// Holds a snapshot, and opens it.
    ///
    /// # Errors
    /// `Refused` if the snapshot has been deleted or is still being taken, or at the limit of holds.
    pub async fn open(&self, snapshot: SnapshotId) -> Result<Contents> {
        let open = HoldCommand::Open {
            volume: self.holds.volume,
            snapshot,
            reader: self.holds.reader.clone(),
        };
        self.client.propose(open.into()).await?;
        self.holds.snapshots().push(snapshot);
        let volume = self.volume().await?;
        let found = volume
            .services
            .snapshots
            .get(&snapshot)
            .ok_or_else(|| deleted("snapshot"))?;
        Ok(Contents::new(&self.client, &volume, Some((snapshot, found))).under(Some(&self.renewer), 0))
    }

    /// Whether the volume differs from `snapshot`.
    pub async fn has_changed_since(&self, snapshot: SnapshotId) -> Result<bool> {
        let since = self.open(snapshot).await?;
        let volume = self.volume().await?;
        let now = Contents::new(&self.client, &volume, None);
        Ok(now.differs_from(&since).await?
            || now.size_bytes() != since.size_bytes()
            || volume.services.is_in_flux())
    }

    /// Checks that every opened snapshot is still held. Call this before publishing the data that was read.
    ///
    /// # Errors
    /// `Refused` if a hold has expired or was released.
    pub async fn confirm(&self) -> Result<()> {
        self.client.propose(self.holds.renewal()).await.map(drop)
    }

    /// Tells the cluster to delete a snapshot as soon as nothing uses it.
    pub async fn retire(&self, snapshot: SnapshotId) -> Result<()> {
        self.client.retire_snapshot(self.holds.volume, snapshot).await
    }

    /// Reports a backup of `snapshot` that the volume has gone back behind. The volume is then in doubt.
    pub async fn report_rollback(&self, snapshot: SnapshotId) -> Result<()> {
        let volume = self.holds.volume;
        let command = HoldCommand::WentBack { volume, snapshot };
        self.client.propose(command.into()).await.map(drop)
    }

    fn retirement(&self, snapshot: SnapshotId) -> Command {
        let volume = self.holds.volume;
        HoldCommand::Retire { volume, snapshot }.into()
    }

    /// Releases the holds, and deletes the temporary snapshot. If this call fails, the cluster does both later.
    pub async fn close(self) {
        let _ = self.renewer.end().await;
    }
}
