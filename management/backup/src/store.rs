//! The files of a repository, in a directory or in S3.

mod directory;
mod mounts;
mod s3;

use std::sync::Arc;
use std::time::SystemTime;

use object_store::path::Path;
use weft_message::message;

use crate::{Error, Location, Result};
use directory::Directory;
use s3::Bucket;
pub(crate) use s3::without_secrets;

/// Most paths in one call of [`Store::delete`], which is one request to S3.
pub(crate) const DELETE_BATCH: usize = 1000;

/// A file in a listing.
pub(crate) struct File {
    pub(crate) name: String,
    pub(crate) bytes: u64,
    /// By the store's clock.
    pub(crate) modified: SystemTime,
}

impl File {
    /// Whether [`Store::withdraw`] has left it.
    pub(crate) fn is_withdrawn(&self) -> bool {
        self.bytes > 0
    }

    /// Whether a write is in flight in it, or was killed. Every release calls those `NAME#NUMBER`.
    pub(crate) fn is_temporary(&self) -> bool {
        self.name
            .split_once('#')
            .is_some_and(|(_, number)| number.parse::<u64>().is_ok())
    }
}

/// Cheap to clone.
#[derive(Clone)]
pub(crate) enum Store {
    Directory(Arc<Directory>),
    S3(Arc<Bucket>),
}

/// Runs `work` on a blocking thread.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down.
        Err(_) => std::future::pending().await,
    }
}

impl Store {
    /// With `create` a missing directory is made, but not its parent: that may be a mount point.
    pub(crate) async fn open(location: &Location, create: bool) -> Result<Self> {
        match location.clone() {
            Location::Directory(path) => {
                let opened = blocking(move || Directory::open(path, create)).await?;
                Ok(Self::Directory(Arc::new(
                    opened.ok_or_else(|| location.has_no_repository())?,
                )))
            }
            Location::S3 { bucket, prefix } => {
                Ok(Self::S3(Arc::new(Bucket::open(location, &bucket, prefix)?)))
            }
        }
    }

    /// Returns how many chunks should be in flight. At 100 ms a request, S3 needs 40 for 200 MB/s.
    pub(crate) fn depth(&self) -> usize {
        match self {
            Self::Directory(_) => 16,
            Self::S3(_) => s3::TRANSFERS_MAX,
        }
    }

    /// Reads a file, if it exists.
    pub(crate) async fn read(&self, path: &Path, bytes_max: usize) -> Result<Option<Vec<u8>>> {
        let bytes = match self {
            Self::Directory(directory) => {
                let read = move |_: &_, file: &_| match directory::read(file, bytes_max + 1) {
                    Err(error) if directory::is_media_error(&error) => Ok(None),
                    read => read.map(Some),
                };
                let read = directory.run("read", path, read).await?;
                read.ok_or_else(|| Error::damaged(path, "cannot be read from its disk"))?
            }
            Self::S3(bucket) => bucket.read(path, bytes_max).await?,
        };
        match bytes {
            Some(bytes) if bytes.len() > bytes_max => Err(Error::damaged(path, "is too large")),
            bytes => Ok(bytes),
        }
    }

    /// Returns the length of a file, if it exists.
    pub(crate) async fn length(&self, path: &Path) -> Result<Option<u64>> {
        match self {
            Self::Directory(directory) => {
                directory
                    .run("find", path, |_, file| directory::length(file))
                    .await
            }
            Self::S3(bucket) => bucket.length(path).await,
        }
    }

    /// Creates or replaces a file, atomically and durably.
    pub(crate) async fn write(&self, path: &Path, bytes: Vec<u8>) -> Result<()> {
        match self {
            Self::Directory(directory) => {
                directory
                    .run("write", path, move |this, file| this.write(file, &bytes))
                    .await
            }
            Self::S3(bucket) => bucket.write(path, bytes).await,
        }
    }

    /// Does [`Self::write`] unless the file exists. The caller reads it to learn whose it is, since a write that was
    /// repeated finds its own result.
    pub(crate) async fn write_new(&self, path: &Path, bytes: Vec<u8>) -> Result<()> {
        match self {
            Self::Directory(directory) => {
                directory
                    .run("write", path, move |this, file| this.write_new(file, &bytes))
                    .await
            }
            Self::S3(bucket) => bucket.write_new(path, bytes).await,
        }
    }

    /// Deletes those of `paths` that exist.
    pub(crate) async fn delete(&self, paths: Vec<Path>) -> Result<()> {
        match self {
            _ if paths.is_empty() => Ok(()),
            Self::Directory(directory) => {
                directory
                    .run("delete files in", &Path::default(), move |this, _| {
                        this.delete(&paths)
                    })
                    .await
            }
            Self::S3(bucket) => bucket.delete(paths).await,
        }
    }

    /// Deletes an empty file whose existence means something, such as a lock. Credentials that cannot delete fill it instead.
    pub(crate) async fn withdraw(&self, path: &Path) -> Result<()> {
        match self.delete(vec![path.clone()]).await {
            Err(Error::Store(_)) => self.write(path, vec![1]).await,
            deleted => deleted,
        }
    }

    /// Lists the files directly in `folder`, as `keep` converts and chooses them.
    pub(crate) async fn files<T: Send + 'static>(
        &self,
        folder: &Path,
        keep: fn(File) -> Option<T>,
    ) -> Result<Vec<T>> {
        match self {
            Self::Directory(directory) => {
                directory
                    .run("list", folder, move |_, path| directory::files(path, keep))
                    .await
            }
            Self::S3(bucket) => bucket.files(folder, keep).await,
        }
    }

    /// Lists the names of the files and folders directly in `folder`.
    pub(crate) async fn names(&self, folder: &Path) -> Result<Vec<String>> {
        match self {
            Self::Directory(directory) => {
                directory
                    .run("list", folder, |_, path| directory::names(path))
                    .await
            }
            Self::S3(bucket) => bucket.names(folder).await,
        }
    }

    /// Checks that [`Self::write_new`] leaves an existing file as it is. Some S3 servers ignore the condition.
    pub(crate) async fn check_conditional_writes(&self, location: &Location, probe: Path) -> Result<()> {
        if matches!(self, Self::Directory(_)) {
            return Ok(());
        }
        self.write_new(&probe, vec![1]).await?;
        self.write_new(&probe, vec![2]).await?;
        let kept = self.read(&probe, 1).await?;
        // The credentials may not allow deleting, and a probe that stays does no harm.
        let _ = self.delete(vec![probe]).await;
        if kept != Some(vec![1]) {
            return Err(Error::Refused(message!(
                "the server of {location} ignores conditional writes (If-None-Match), so two commands could overwrite each \
                 other's backups; update that server, or use a directory"
            )));
        }
        Ok(())
    }

    /// Checks that a new repository would not end up below a mount point that is not mounted.
    pub(crate) fn check_mounted(&self) -> Result<()> {
        match self {
            Self::Directory(directory) => mounts::check(directory.root()),
            Self::S3(_) => Ok(()),
        }
    }

    /// Prepares a directory for a backup. A failure shows again when the backup writes.
    pub(crate) async fn prepare(&self) {
        if let Self::Directory(directory) = self {
            let _ = directory
                .run("prepare", &Path::default(), |this, _| this.prepare())
                .await;
        }
    }

    /// Frees the little space that a prune needs on a full disk.
    pub(crate) async fn use_reserve(&self) -> Result<()> {
        match self {
            Self::Directory(_) => self.delete(vec![directory::RESERVE.into()]).await,
            Self::S3(_) => Ok(()),
        }
    }
}

/// Returns the path of a name from a listing of `folder`.
pub(crate) fn listed(folder: &Path, name: &str) -> Option<Path> {
    Path::parse(format!("{folder}/{name}")).ok()
}
