//! The sled database that holds the [parts](super::parts), and its directory.
//!
//! sled 0.34.7 never removes some of the files that it makes for large values, so a database grows for as long as it is
//! written. It is therefore replaced from time to time. Each gets a directory of its own, since sled removes files by
//! their paths, also after it was closed. Only the latest counts, so one that is half removed is never read.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

const TREE: &str = "state";

/// Another one for each time the machine has started.
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// A former member on the same files may still be closing them.
const LOCK_PATIENCE: Duration = Duration::from_secs(5);

/// The current database. As long as one of these lives, no other member is started on the same files.
#[derive(Clone, Debug)]
pub(super) struct Files(Arc<Directory>);

#[derive(Debug)]
struct Directory {
    current: Mutex<Database>,
    names: Names,
    _lock: File,
}

/// Only one thread at a time may use it, and it has no flusher thread. sled 0.34.7 loads its log buffer without protecting
/// it (`IoBufs::current_iobuf`), and concurrent flushes can hang every database of the process (spacejam/sled#1357).
#[derive(Debug)]
struct Database {
    number: u64,
    tree: sled::Tree,
    _database: sled::Db,
}

impl Files {
    /// Opens the latest database that `directory` has from this start of the machine, or a new one, and removes all others.
    pub(super) fn open(directory: &Path) -> io::Result<Self> {
        fs::create_dir_all(directory)?;
        let lock = File::open(directory)?;
        with_patience(|| match lock.try_lock() {
            Err(TryLockError::WouldBlock) => Err(io::Error::other("another member uses the stored state")),
            locked => Ok(locked?),
        })?;
        let names = Names {
            directory: directory.to_owned(),
            boot: fs::read_to_string(BOOT_ID)?.trim().to_owned(),
        };
        let latest = names.latest()?;
        let database = match names.open(latest) {
            Err(error) if is_damage(&error) => {
                warn_of_damage(&error);
                names.open(latest + 1)?
            }
            opened => opened?,
        };
        names.remove_all_but(database.number)?;
        Ok(Self(Arc::new(Directory {
            current: Mutex::new(database),
            names,
            _lock: lock,
        })))
    }

    pub(super) fn tree(&self) -> sled::Tree {
        self.current().tree.clone()
    }

    /// Replaces the database with an empty one.
    pub(super) fn replace(&self) -> io::Result<()> {
        let mut current = self.current();
        *current = self.0.names.open(current.number + 1)?;
        self.0.names.remove_all_but(current.number)
    }

    fn current(&self) -> MutexGuard<'_, Database> {
        self.0.current.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The directories of the databases: `<boot id>`, then `<boot id>.1` and so on.
#[derive(Debug)]
struct Names {
    directory: PathBuf,
    boot: String,
}

impl Names {
    fn path(&self, number: u64) -> PathBuf {
        match number {
            0 => self.directory.join(&self.boot),
            _ => self.directory.join(format!("{}.{number}", self.boot)),
        }
    }

    fn latest(&self) -> io::Result<u64> {
        let prefix = format!("{}.", self.boot);
        let mut latest = 0;
        for entry in fs::read_dir(&self.directory)? {
            let name = entry?.file_name();
            let number = name
                .to_str()
                .and_then(|name| name.strip_prefix(&prefix)?.parse::<u32>().ok());
            latest = latest.max(number.unwrap_or(0));
        }
        Ok(latest.into())
    }

    fn open(&self, number: u64) -> io::Result<Database> {
        let open = || {
            let database = sled::Config::new()
                .path(self.path(number))
                .cache_capacity(16 << 20)
                .flush_every_ms(None)
                .open()?;
            Ok(Database {
                number,
                tree: database.open_tree(TREE)?,
                _database: database,
            })
        };
        with_patience(|| {
            open().map_err(|error| match error {
                sled::Error::Io(error) => error,
                error => io::Error::new(io::ErrorKind::InvalidData, error),
            })
        })
    }

    fn remove_all_but(&self, number: u64) -> io::Result<()> {
        let kept = self.path(number);
        for entry in fs::read_dir(&self.directory)? {
            let entry = entry?;
            if entry.path() == kept {
                continue;
            }
            if entry.file_type()?.is_dir() {
                fs::remove_dir_all(entry.path())?;
            } else {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }
}

/// Repeats `attempt` while it may fail for a lock of a former member.
fn with_patience<T>(attempt: impl Fn() -> io::Result<T>) -> io::Result<T> {
    let began = Instant::now();
    loop {
        match attempt() {
            Err(error) if !is_damage(&error) && began.elapsed() < LOCK_PATIENCE => {
                std::thread::sleep(LOCK_PATIENCE / 100);
            }
            result => return result,
        }
    }
}

/// Whether an error says that something is missing or wrong, and not that it cannot be had now.
pub(super) fn is_damage(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidData, NotFound, UnexpectedEof};
    matches!(error.kind(), InvalidData | NotFound | UnexpectedEof)
}

pub(super) fn warn_of_damage(error: &io::Error) {
    tracing::warn!(%error, "discarding the cached metadata state; rebuilding it from snapshot and log");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_database_whose_replacement_has_begun_is_not_read_again() {
        let directory = tempfile::tempdir().unwrap();
        let files = Files::open(directory.path()).unwrap();
        files.tree().insert("key", "value").unwrap();
        // The process ends before it has removed the former one.
        drop(files.0.names.open(1).unwrap());
        drop(files);
        let files = Files::open(directory.path()).unwrap();
        assert!(files.tree().is_empty());
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }
}
