//! Keeps a prune from deleting objects that a running backup relies on.
//!
//! Each command stores its lock and then lists all locks, so of two concurrent commands at least one sees the other's lock.
//! A lock is renewed while the command runs, and otherwise expires by the store's clock.
//!
//! A command on the same machine as a killed holder need not wait for that expiry. The holder binds an abstract socket that
//! is named after the lock, and the kernel frees the name when the process ends.
#![expect(
    clippy::disallowed_methods,
    reason = "other machines judge a lock by the time of day"
)]

use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::{Duration, Instant, SystemTime};

use object_store::path::Path;
use tokio::sync::{oneshot, watch};
use weft_message::{Reason, message};

use crate::store::{DELETE_BATCH, File, Store, listed};
use crate::{Error, Repository, Result};

const LOCKS: &str = "locks";
const RENEWAL: Duration = Duration::from_secs(30);

/// The age at which other commands ignore a lock. The holder stops at half that age, which leaves time for its last requests.
const EXPIRY: Duration = Duration::from_secs(600);

/// Time for S3 to finish the last request of a prune that was killed. Guessed.
const LAST_REQUEST: Duration = Duration::from_secs(30);

/// The kind of command that holds a lock. Backups may run concurrently, but a prune runs alone. A restore counts as a backup.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Holder {
    Backup,
    Prune,
}

/// The time of a renewal by two clocks. The monotonic clock stops while the machine is suspended, and the time of day can
/// jump back, so the greater of the two ages counts.
#[derive(Clone, Copy)]
struct Renewed(SystemTime, Instant);

impl Renewed {
    fn now() -> Self {
        Self(SystemTime::now(), Instant::now())
    }

    fn is_recent(&self) -> bool {
        self.0.elapsed().unwrap_or_default().max(self.1.elapsed()) < EXPIRY / 2
    }
}

/// A held lock, which is released when the last clone is dropped.
#[derive(Clone)]
pub(crate) struct Lock {
    store: Store,
    renewed: watch::Receiver<Renewed>,
}

impl Lock {
    /// Fails if the last renewal is so old that another command may soon consider the lock expired.
    pub(crate) fn check(&self) -> Result<()> {
        if self.renewed.borrow().is_recent() {
            return Ok(());
        }
        Err(Error::Refused(
            "the lock of the repository was not renewed in time; run the command again".into(),
        ))
    }

    /// Deletes files. The lock stays held until each request has ended, even if this future is dropped.
    pub(crate) async fn delete(&self, paths: &[Path]) -> Result<()> {
        for batch in paths.chunks(DELETE_BATCH).map(<[Path]>::to_vec) {
            self.check()?;
            let lock = self.clone();
            let request = tokio::spawn(async move {
                let result = lock.store.delete(batch).await;
                drop(lock);
                result
            });
            request
                .await
                .map_err(|error| Error::Refused(error.to_string().into()))??;
        }
        Ok(())
    }
}

/// Returns the prefix of the names of this machine's locks: a hash of the boot ID and the network namespace.
fn machine() -> Option<String> {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let namespace = std::fs::read_link("/proc/thread-self/ns/net").ok()?;
    let hash = blake3::hash(format!("{boot}{}", namespace.display()).as_bytes());
    Some(format!("{}-", &hash.to_hex()[..16]))
}

/// Binds the abstract socket of the lock `name`. Returns `None` if that fails, as it does while the lock's holder is alive.
/// The socket receives nothing.
fn claim(name: &str) -> Option<UnixDatagram> {
    let socket =
        UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(format!("weft-lock-{name}")).ok()?).ok()?;
    let _ = socket.shutdown(std::net::Shutdown::Both);
    Some(socket)
}

/// Writes the lock file, renews the file until the last `Lock` is dropped, and then deletes the file. The file is empty, so a
/// full disk can still be locked.
async fn keep(
    store: Store,
    path: Path,
    renewed: watch::Sender<Renewed>,
    written: oneshot::Sender<Result<()>>,
) {
    let _ = written.send(store.write(&path, Vec::new()).await);
    while tokio::time::timeout(RENEWAL, renewed.closed()).await.is_err() {
        let now = Renewed::now();
        if store.write(&path, Vec::new()).await.is_ok() && renewed.borrow().is_recent() {
            renewed.send_replace(now);
        }
    }
    // If the deletion fails, the lock expires.
    let _ = tokio::time::timeout(RENEWAL / 3, store.withdraw(&path)).await;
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
        let unique = format!("{:016x}.{kind}", rand::random::<u64>());
        let socket = claim(&unique);
        let name = machine().filter(|_| socket.is_some()).unwrap_or_default() + &unique;
        let (renewals, renewed) = watch::channel(Renewed::now());
        let (written, is_written) = oneshot::channel();
        let keeping = keep(
            self.store.clone(),
            Path::from_iter([LOCKS, &name]),
            renewals,
            written,
        );
        let counted = self.locks.subscribe();
        let keeper = tokio::spawn(async move {
            keeping.await;
            drop(socket);
            drop(counted);
        });
        let lock = Lock {
            store: self.store.clone(),
            renewed,
        };
        let result = async {
            is_written
                .await
                .map_err(|error| Error::Refused(error.to_string().into()))??;
            self.check_alone(&name, holder).await?;
            work(&lock).await
        }
        .await;
        drop(lock);
        let _ = keeper.await;
        result
    }

    /// Waits until the locks of operations whose futures were dropped have been deleted.
    pub async fn unlocked(&self) {
        self.locks.closed().await;
    }

    async fn check_alone(&self, own: &str, holder: Holder) -> Result<()> {
        let is_lock = |file: File| {
            let is_named =
                file.is_temporary() || file.name.ends_with(".prune") || file.name.ends_with(".backup");
            (is_named && !file.name.starts_with('.')).then_some(file)
        };
        let locks = self.store.files(&LOCKS.into(), is_lock).await?;
        let now = locks
            .iter()
            .find(|lock| lock.name == own)
            .map(|lock| lock.modified);
        let now = now.ok_or_else(|| Error::Refused("the repository does not list a file that was just written; use a store with consistent listings".into()))?;
        let machine = machine();
        let mut may_delete = true;
        for other in locks.iter().filter(|other| other.name != own) {
            let age = now.duration_since(other.modified).unwrap_or_default();
            let is_prune = other.name.ends_with(".prune");
            let local = machine
                .as_ref()
                .and_then(|machine| other.name.split('#').next()?.strip_prefix(machine));
            if age >= EXPIRY || other.is_withdrawn() || local.and_then(claim).is_some() {
                if is_prune && matches!(self.store, Store::S3(_)) && age < EXPIRY && !other.is_withdrawn() {
                    tokio::time::sleep(LAST_REQUEST).await;
                }
                // The store's credentials may not allow deleting, and all former locks are then still there.
                let path = Vec::from_iter(listed(&LOCKS.into(), &other.name));
                may_delete = may_delete && self.store.delete(path).await.is_ok();
            } else if !other.is_temporary() && (holder == Holder::Prune || is_prune) {
                return Err(Error::Refused(
                    message!(
                        "a {} is using the repository; if it was killed, its lock {LOCKS}/{} expires in {} s",
                        if is_prune { "prune" } else { "restore or a backup" },
                        other.name.escape_debug(),
                        (EXPIRY - age).as_secs()
                    )
                    .because(Reason::RepositoryLocked),
                ));
            }
        }
        Ok(())
    }
}
