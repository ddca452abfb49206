//! Keeps a prune from deleting objects that a running backup relies on.
//!
//! Each side stores its lock and then lists all locks, so at least one of two sees the other. A lock is renewed while its
//! work runs. One that is not renewed expires by the store's clock, so a killed process blocks nothing for long.
#![expect(
    clippy::disallowed_methods,
    reason = "other machines judge a lock by the time of day"
)]

use std::cell::Cell;
use std::pin::pin;
use std::time::{Duration, SystemTime};

use futures_util::TryStreamExt as _;
use futures_util::future::{Either, select};
use object_store::path::Path;
use object_store::{ObjectStoreExt as _, PutPayload};

use crate::error::if_exists;
use crate::{Error, Repository, Result};

const LOCKS: &str = "locks";
const RENEWAL: Duration = Duration::from_secs(30);

/// Age at which others ignore a lock. Its holder stops at half of that, which leaves time for its last requests.
const EXPIRY: Duration = Duration::from_secs(600);

/// Who holds a lock. Backups run beside each other, and a prune alone.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Holder {
    Backup,
    Prune,
}

/// A lock that is held.
pub(crate) struct Lock {
    /// By the time of day, which also counts the time for which the machine was suspended.
    renewed_at: Cell<SystemTime>,
}

impl Lock {
    /// Checks that nobody can have taken it for expired.
    pub(crate) fn check(&self) -> Result<()> {
        match self.renewed_at.get().elapsed().unwrap_or_default() < EXPIRY / 2 {
            true => Ok(()),
            false => Err(Error::Refused(
                "the lock of the repository was not renewed in time; run the command again".into(),
            )),
        }
    }
}

impl Repository {
    /// Runs `work` under a lock.
    pub(crate) async fn locked<T>(
        &self,
        holder: Holder,
        work: impl AsyncFnOnce(&Lock) -> Result<T>,
    ) -> Result<T> {
        let kind = if holder == Holder::Prune {
            "prune"
        } else {
            "backup"
        };
        let path = Path::from(format!("{LOCKS}/{:016x}.{kind}", rand::random::<u64>()));
        let lock = Lock {
            renewed_at: Cell::new(SystemTime::now()),
        };
        self.store.put(&path, PutPayload::from(kind)).await?;
        let renew = async {
            loop {
                tokio::time::sleep(RENEWAL).await;
                let now = SystemTime::now();
                if let Err(error) = lock.check() {
                    return error;
                }
                if self.store.put(&path, PutPayload::from(kind)).await.is_ok() {
                    lock.renewed_at.set(now);
                }
            }
        };
        let work = async {
            self.check_alone(&path, holder).await?;
            work(&lock).await
        };
        let result = match select(pin!(work), pin!(renew)).await {
            Either::Left((result, _)) => result,
            Either::Right((error, _)) => Err(error),
        };
        // One that stays expires.
        let _ = self.store.delete(&path).await;
        result
    }

    async fn check_alone(&self, own: &Path, holder: Holder) -> Result<()> {
        let now = self.store.head(own).await?.last_modified;
        let locks: Vec<_> = self.store.list(Some(&LOCKS.into())).try_collect().await?;
        for other in locks.iter().filter(|other| other.location != *own) {
            let (path, age) = (
                &other.location,
                (now - other.last_modified).to_std().unwrap_or_default(),
            );
            if age >= EXPIRY {
                if_exists(self.store.delete(path).await)?;
            } else if holder == Holder::Prune || path.extension() == Some("prune") {
                return Err(Error::Refused(format!(
                    "a {} is using the repository; if it was killed, its lock {path} expires in {} s",
                    path.extension().unwrap_or("command"),
                    (EXPIRY - age).as_secs()
                )));
            }
        }
        Ok(())
    }
}
