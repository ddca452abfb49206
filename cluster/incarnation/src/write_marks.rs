//! Notices a drive that has come back as an older version of itself (`docs/design/drives.md`, "Outdated drives").
//!
//! Each mark is durable on the drive before the metadata service records it. So a drive whose mark is below the recorded
//! one has lost writes.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use weft_block::label::write_mark;
use weft_block::{BlockError, Device};
use weft_proto::deliberate::{Bug, planted};
use weft_proto::id::DriveId;
use weft_state::command::DriveCommand;
use weft_state::{ClusterMap, Command, Refusal, Reply};
use weft_volume::seams::{Env, Timestamp};

use crate::metadata::{Metadata, insist};

/// Marks that a busy cluster records in a second, at most. A guess at what the metadata service does not notice.
const MARKS_PER_SECOND_MAX: u32 = 16;

/// A drive hangs once a read or write of its mark has taken this long. Drives that share a busy disk stall for seconds.
const HUNG_AFTER: Duration = Duration::from_secs(10);

/// Returns the shortest time between two marks of a drive.
#[must_use]
pub fn interval(map: &ClusterMap) -> Duration {
    let drives = u32::try_from(map.drives.len()).unwrap_or(u32::MAX);
    (Duration::from_secs(1) * drives / MARKS_PER_SECOND_MAX).max(Duration::from_secs(1))
}

/// Why a drive's mark was not checked or advanced.
#[derive(Debug, thiserror::Error)]
pub enum MarkError {
    /// The drive failed a read or a write.
    #[error(transparent)]
    Io(#[from] BlockError),
    /// The drive has been removed.
    #[error(transparent)]
    Refused(#[from] Refusal),
}

/// Tells whether a drive hangs. A mark follows every write of any agent, and takes no network.
#[derive(Clone)]
pub struct HangWatch {
    env: Rc<dyn Env>,
    waiting_since: Rc<Cell<Option<Timestamp>>>,
}

impl HangWatch {
    /// Whether the drive has not completed a read or write of its mark for a long time.
    #[must_use]
    pub fn is_hung(&self) -> bool {
        let since = self.waiting_since.get();
        since.is_some_and(|since| self.env.now().since(since) >= HUNG_AFTER)
    }

    async fn time<T>(&self, io: impl Future<Output = T>) -> T {
        self.waiting_since.set(Some(self.env.now()));
        let output = io.await;
        self.waiting_since.set(None);
        output
    }
}

/// Keeps the write mark of one drive.
pub struct WriteMarks {
    drive: DriveId,
    env: Rc<dyn Env>,
    metadata: Rc<dyn Metadata>,
    /// The recorded mark, once it is known.
    recorded: Option<u64>,
    watch: HangWatch,
}

impl WriteMarks {
    /// Creates the keeper. It does nothing by itself.
    pub fn new(drive: DriveId, env: Rc<dyn Env>, metadata: Rc<dyn Metadata>) -> Self {
        Self {
            drive,
            watch: HangWatch {
                env: Rc::clone(&env),
                waiting_since: Rc::default(),
            },
            env,
            metadata,
            recorded: None,
        }
    }

    /// Returns the watch on the drive's part of [`Self::advance`].
    #[must_use]
    pub fn watch(&self) -> HangWatch {
        self.watch.clone()
    }

    /// Whether `device` is an older version of the drive. Changes nothing.
    pub async fn is_outdated(&self, device: &Device) -> Result<bool, MarkError> {
        let recorded = self.record(0).await?;
        Ok(write_mark::read(device).await? < recorded)
    }

    /// Reports the drive if it is outdated, then writes and records a higher mark. `unix_now` counts seconds since 1970.
    ///
    /// # Errors
    /// [`MarkError`]. The call may be repeated.
    pub async fn advance(&mut self, device: &Device, unix_now: u64) -> Result<(), MarkError> {
        let (recorded, step) = match self.recorded {
            Some(recorded) => (recorded, 1),
            // Another version of the drive may have a mark that was written and never recorded.
            None => (self.record(0).await?, 2),
        };
        let found = self.watch.time(write_mark::read(device)).await?;
        // Before the new mark is written, which removes the evidence.
        if found < recorded && !planted(Bug::TrustOutdatedDrive) {
            tracing::error!(
                drive = %self.drive, found, recorded,
                "drive is an older version of itself and lacks recent writes; scrubbing its volumes to repair it"
            );
            let (drive, at) = (self.drive, unix_now);
            self.propose(DriveCommand::SetOutdated { drive, at }).await?;
        }
        // The metadata may be outdated. Then the drive must stay as it is.
        let is_ahead = self.recorded.is_none() && found > recorded + step;
        let mut mark = found;
        if !is_ahead {
            mark = found.max(recorded).saturating_add(step);
            self.watch.time(write_mark::write(device, mark)).await?;
        }
        self.record(mark).await?;
        self.recorded = Some(mark);
        Ok(())
    }

    /// Returns the highest mark that has been recorded.
    async fn record(&self, mark: u64) -> Result<u64, Refusal> {
        let drive = self.drive;
        match self
            .propose(DriveCommand::RecordWriteMark { drive, mark })
            .await?
        {
            Reply::WriteMark(recorded) => Ok(recorded),
            _ => Ok(mark),
        }
    }

    async fn propose(&self, command: DriveCommand) -> Result<Reply, Refusal> {
        insist(&*self.env, || {
            self.metadata.propose(Command::Drive(command.clone()))
        })
        .await
    }
}
