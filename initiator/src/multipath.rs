//! A block device that reaches one namespace over several paths. It uses standard NVMe only, and nothing specific to Weft.
//!
//! Commands go to an optimized path, or to a non-optimized path if none is optimized. An operation that fails on a path with
//! `NotReady`, `Unknown` or `Gone` is retried on the best usable path, and waits while no path is usable, until
//! [`MultipathOptions::retry_timeout`] has passed. Until then the caller sees only latency.
//!
//! # What the caller must ensure
//!
//! A write of unknown outcome is retried, and may then take effect twice. That writes the same bytes again, which is
//! harmless unless the caller has written newer bytes to the block in between. So **the caller must not start a write to a
//! block while an older write to that block has not completed**, as a kernel's block layer ensures for its file systems.
//! Dropping the future of an operation stops its retries, but not its effects.
//!
//! The first attempt must be over when the retry completes. So a write of unknown outcome is retried only after the Command
//! Quiesce Time of the controller on which it was lost.
//!
//! NVM Express Base Specification 2.0, "Asymmetric Namespace Access Reporting"; 2.1, "Command Quiesce Time".

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use weft_block::{BlockDevice, BlockError, DeviceInfo, Durability, Extended, Io, Response};
use weft_buffer::{Bytes, List};
use weft_proto::nvme::log::{AnaState, ReservationNotificationType};
use weft_proto::units::{Lba, LbaRange};

use crate::discovery::{DiscoverError, discover};
use crate::metrics;
use crate::namespace::Namespace;
use crate::options::{ConnectError, ConnectOptions};
use crate::path::{Identity, Notified, Path, PathState};

/// Bounds of the pause before an operation is retried on the path on which it has just failed.
///
/// The pause doubles each time. Guessed: ANA states normally show when a path is back, and the pause limits the cost of a
/// controller that contradicts them.
const AGAIN_MIN: Duration = Duration::from_millis(2);
const AGAIN_MAX: Duration = Duration::from_millis(100);

/// How long the preferred path loses its preference after an operation has failed there. Guessed: longer than a failover.
const PREFERENCE_PAUSE: Duration = Duration::from_secs(5);

/// The options of a multipath device.
#[derive(Clone, Debug)]
pub struct MultipathOptions {
    /// The options that all paths share. Their address is replaced by the address of each path.
    pub connect: ConnectOptions,
    /// The addresses of the subsystem. Each gets one path.
    pub addresses: Vec<SocketAddr>,
    /// The namespace.
    pub nsid: u32,
    /// How long an operation is retried and waits for a path before it fails.
    pub retry_timeout: Duration,
}

impl MultipathOptions {
    /// The default retry timeout.
    pub const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

    /// Returns options for paths to namespace `nsid` of the subsystem that `connect` names, at `addresses`.
    #[must_use]
    pub fn new(connect: ConnectOptions, addresses: Vec<SocketAddr>, nsid: u32) -> Self {
        Self {
            connect,
            addresses,
            nsid,
            retry_timeout: Self::RETRY_TIMEOUT,
        }
    }

    /// Adds the addresses that the discovery service at `service` lists for the subsystem.
    pub async fn discovered(mut self, service: SocketAddr) -> Result<Self, DiscoverError> {
        let entries = discover(service, self.connect.host.clone()).await?;
        let subnqn = &self.connect.subnqn;
        let known: BTreeSet<SocketAddr> = entries
            .iter()
            .filter(|entry| entry.subnqn().as_ref() == Some(subnqn))
            .filter_map(|entry| entry.socket_addr())
            .chain(self.addresses)
            .collect();
        self.addresses = known.into_iter().collect();
        Ok(self)
    }
}

/// The status of one path, for an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathStatus {
    /// The address that the path connects to.
    pub address: SocketAddr,
    /// Whether the path is connected.
    pub state: PathState,
    /// The ANA state, or `None` after a failed command, until the state has been read again.
    pub ana: Option<AnaState>,
    /// The number of commands that have not completed.
    pub outstanding: usize,
}

/// A namespace over several paths. Cloning is cheap. The paths are closed when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct Multipath(Rc<Paths>, Option<Weak<()>>);

struct Paths {
    paths: RefCell<Vec<Rc<Path>>>,
    connect: ConnectOptions,
    nsid: u32,
    identity: Rc<Identity>,
    /// The path that was used last. It stays in use until another path ranks higher.
    current: Cell<Option<SocketAddr>>,
    /// The path that is used whenever it is accessible.
    preferred: Cell<Option<SocketAddr>>,
    /// When the preferred path last failed an operation.
    preferred_failed: Cell<Option<Instant>>,
    changed: Rc<Notify>,
    notified: RefCell<Option<Notified>>,
    info: Cell<DeviceInfo>,
    retry_timeout: Duration,
    retries: Cell<u64>,
    errors: Cell<u64>,
    outstanding: Cell<usize>,
}

impl std::fmt::Debug for Paths {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.paths.fmt(f)
    }
}

/// The device that [`Multipath::session`] returns.
struct Session {
    multipath: Multipath,
    _alive: Rc<()>,
}

impl Multipath {
    /// Opens every path, and waits until one path is up. Runs on a `LocalRuntime`.
    ///
    /// # Errors
    /// [`ConnectError::Timeout`] if no path is up within the retry timeout.
    pub async fn connect(options: MultipathOptions) -> Result<Self, ConnectError> {
        let address = options
            .addresses
            .first()
            .copied()
            .unwrap_or(options.connect.address);
        let unknown = DeviceInfo {
            block_bytes: 512,
            blocks: 0,
            transfer_bytes_max: 512,
            volatile_write_cache: true,
            deallocated_reads_zero: false,
        };
        let (timeout, multipath) = (options.retry_timeout, Self::open(options, unknown));
        match tokio::time::timeout(timeout, multipath.connected()).await {
            Ok(()) => Ok(multipath),
            Err(_) => Err(ConnectError::Timeout { address }),
        }
    }

    /// Opens every path and returns at once. The device reports `info` until a path is up.
    #[must_use]
    pub fn open(options: MultipathOptions, info: DeviceInfo) -> Self {
        let paths = Paths {
            paths: RefCell::default(),
            connect: options.connect,
            nsid: options.nsid,
            identity: Rc::default(),
            current: Cell::new(options.addresses.first().copied()),
            preferred: Cell::new(None),
            preferred_failed: Cell::new(None),
            changed: Rc::default(),
            notified: RefCell::default(),
            info: Cell::new(info),
            retry_timeout: options.retry_timeout,
            retries: Cell::new(0),
            errors: Cell::new(0),
            outstanding: Cell::new(0),
        };
        let multipath = Self(Rc::new(paths), None);
        multipath.set_addresses(&options.addresses);
        multipath
    }

    /// Waits until a path is up.
    pub async fn connected(&self) {
        loop {
            let changed = self.0.changed.notified();
            let live = self.0.paths.borrow().iter().find_map(|path| path.live());
            if let Some(live) = live {
                return self.0.info.set(live.namespace.info());
            }
            changed.await;
        }
    }

    /// Completes when a path connects or disconnects, changes its ANA state, or reports another size.
    pub fn changed(&self) -> impl Future<Output = ()> {
        self.0.changed.notified()
    }

    /// Opens a path to each new address. Closes the paths that are no longer listed, once their commands have ended.
    pub fn set_addresses(&self, addresses: &[SocketAddr]) {
        let known = self.0.paths.take();
        let path = |address: &SocketAddr| match known.iter().find(|path| path.options().address == *address) {
            Some(path) => Rc::clone(path),
            None => Rc::new(self.open_path(*address)),
        };
        self.0.paths.replace(addresses.iter().map(path).collect());
    }

    fn open_path(&self, address: SocketAddr) -> Path {
        let Paths {
            connect,
            nsid,
            identity,
            changed,
            ..
        } = &*self.0;
        let (connect, changed) = (
            ConnectOptions {
                address,
                ..connect.clone()
            },
            Rc::clone(changed),
        );
        let path = Path::open(
            connect,
            *nsid,
            Some(Rc::clone(identity)),
            Rc::new(move || changed.notify_waiters()),
        );
        let paths = Rc::downgrade(&self.0);
        path.set_notified(Rc::new(move |kind| {
            // Every path reports the same notification, so only the best path's copy is passed on.
            let paths = paths.upgrade().filter(|paths| {
                paths
                    .best()
                    .is_some_and(|(best, _)| best.options().address == address)
            });
            if let Some(notified) = paths.and_then(|paths| paths.notified.borrow().clone()) {
                notified(kind);
            }
        }));
        path
    }

    /// Uses the path to `address` whenever it is accessible, even if another path is optimized.
    pub fn set_preferred(&self, address: Option<SocketAddr>) {
        self.0.preferred.set(address);
    }

    /// Calls `notified` for each reservation notification.
    pub fn on_notification(&self, notified: impl Fn(ReservationNotificationType) + 'static) {
        self.0.notified.replace(Some(Rc::new(notified)));
    }

    /// Returns a device for one user of the namespace. Once that device is dropped, its operations are no longer retried.
    #[must_use]
    pub fn session(&self) -> weft_block::Device {
        let alive = Rc::new(());
        let multipath = Self(Rc::clone(&self.0), Some(Rc::downgrade(&alive)));
        Rc::new(Session {
            multipath,
            _alive: alive,
        })
    }

    /// Returns the number of attempts that have failed because of their path, and so needed a retry.
    #[must_use]
    pub fn host_retries(&self) -> u64 {
        self.0.retries.get()
    }

    /// Returns the number of operations that have returned an error to their caller.
    #[must_use]
    pub fn io_errors(&self) -> u64 {
        self.0.errors.get()
    }

    /// Returns the number of operations that have not completed, including those that wait for a path.
    #[must_use]
    pub fn outstanding(&self) -> usize {
        self.0.outstanding.get()
    }

    /// Returns the status of every path.
    #[must_use]
    pub fn paths(&self) -> Vec<PathStatus> {
        let status = |path: &Rc<Path>| PathStatus {
            address: path.options().address,
            state: path.state(),
            ana: path.ana(),
            outstanding: path.live().map_or(0, |live| live.controller.outstanding()),
        };
        self.0.paths.borrow().iter().map(status).collect()
    }

    /// Returns a receiver for the state of each path, so that a caller can wait for a change.
    #[must_use]
    pub fn watch_paths(&self) -> Vec<watch::Receiver<PathState>> {
        self.0.paths.borrow().iter().map(|path| path.watch()).collect()
    }

    /// Starts an operation on the best path, and retries it if the path fails.
    fn run<T: 'static>(&self, operation: impl Fn(&Namespace) -> Io<T> + 'static) -> Io<T> {
        self.run_with(true, operation)
    }

    /// Like `run`, but retries after an unknown outcome only if the operation `may_be_repeated`.
    fn run_with<T: 'static>(
        &self,
        may_be_repeated: bool,
        operation: impl Fn(&Namespace) -> Io<T> + 'static,
    ) -> Io<T> {
        let (paths, user) = (self.0.clone(), self.1.clone());
        // The block-device contract requires that the I/O starts now and not at the first poll, if a path is usable.
        let first = paths
            .best()
            .map(|(path, namespace)| (path, operation(&namespace)));
        let counted = Outstanding::new(paths.clone());
        Io::running(async move {
            let is_wanted = || user.as_ref().is_none_or(|user| user.strong_count() > 0);
            let goes_on =
                |known: &BlockError| is_wanted() && (may_be_repeated || *known != BlockError::Unknown);
            let outcome = paths.see_through(first, operation, goes_on).await;
            drop(counted);
            if outcome.is_err() && is_wanted() {
                paths.errors.set(paths.errors.get() + 1);
                metrics::host_error();
            }
            outcome
        })
    }
}

impl Paths {
    /// Returns the preferred path if it is usable, else the usable path with the best ANA state. The current path wins ties.
    fn best(&self) -> Option<(Rc<Path>, Rc<Namespace>)> {
        self.preferred_failed
            .update(|failed| failed.filter(|at| at.elapsed() < PREFERENCE_PAUSE));
        let preferred = self
            .preferred
            .get()
            .filter(|_| self.preferred_failed.get().is_none());
        let paths = self.paths.borrow();
        // An association that is being replaced gets no new commands, so that it drains.
        let usable = paths
            .iter()
            .filter(|path| !path.is_replacing())
            .filter_map(|path| {
                let state = path.ana().filter(|state| state.is_accessible())?;
                let address = Some(path.options().address);
                let rank = (
                    address != preferred,
                    state != AnaState::OPTIMIZED,
                    address != self.current.get(),
                );
                Some((rank, path, path.live()?.namespace))
            });
        let (_, path, namespace) = usable.min_by_key(|(rank, ..)| *rank)?;
        self.current.set(Some(path.options().address));
        self.info.set(namespace.info());
        Some((Rc::clone(path), namespace))
    }

    /// Awaits `attempt`, and retries the operation until it has a final result or the retry timeout has passed. `goes_on`
    /// gets the error that the operation would now fail with, and decides whether to retry.
    async fn see_through<T>(
        &self,
        mut attempt: Option<(Rc<Path>, Io<T>)>,
        operation: impl Fn(&Namespace) -> Io<T>,
        goes_on: impl Fn(&BlockError) -> bool,
    ) -> Result<T, BlockError> {
        let deadline = Instant::now() + self.retry_timeout;
        // The error to return if the retries stop. Becomes `Unknown` as soon as an attempt may have taken effect.
        let mut known = BlockError::NotReady;
        let mut pause = AGAIN_MIN;
        let mut refused_by = None;
        loop {
            if let Some((path, pending)) = attempt.take() {
                match pending.await {
                    // `Gone` means that this path has lost the namespace. Other paths may still have it.
                    Err(error @ (BlockError::NotReady | BlockError::Unknown | BlockError::Gone)) => {
                        path.doubt();
                        refused_by = Some(path.options().address);
                        if refused_by == self.preferred.get() {
                            self.preferred_failed.set(Some(Instant::now()));
                        }
                        if error == BlockError::Unknown {
                            known = BlockError::Unknown;
                            let quiet = Instant::now() + path.command_quiesce();
                            tokio::time::sleep_until(quiet.min(deadline)).await;
                        }
                    }
                    Ok(value) => return Ok(value),
                    // An earlier attempt may still take effect, whatever error this attempt got.
                    Err(_) if known == BlockError::Unknown => return Err(known),
                    Err(error) => return Err(error),
                }
                self.retries.set(self.retries.get() + 1);
                metrics::host_retry();
            }
            if Instant::now() >= deadline || !goes_on(&known) {
                return Err(known);
            }
            let changed = self.changed.notified();
            if let Some((path, namespace)) = self.best() {
                if refused_by == Some(path.options().address) {
                    refused_by = None;
                    tokio::time::sleep(pause).await;
                    pause = (pause * 2).min(AGAIN_MAX);
                    continue;
                }
                attempt = Some((path, operation(&namespace)));
                continue;
            }
            // An error means that the deadline has passed, which the next iteration detects.
            let _ = tokio::time::timeout_at(deadline, changed).await;
        }
    }
}

/// Counts an operation as outstanding until it completes or its future is dropped.
struct Outstanding(Rc<Paths>);

impl Outstanding {
    fn new(paths: Rc<Paths>) -> Self {
        paths.outstanding.set(paths.outstanding.get() + 1);
        Self(paths)
    }
}

impl Drop for Outstanding {
    fn drop(&mut self) {
        self.0.outstanding.set(self.0.outstanding.get() - 1);
    }
}

impl BlockDevice for Multipath {
    fn info(&self) -> DeviceInfo {
        self.0.best();
        self.0.info.get()
    }

    fn read(&self, range: LbaRange) -> Io<Bytes> {
        self.run(move |namespace| namespace.read(range))
    }

    fn write(&self, start: Lba, data: &[Bytes], durability: Durability) -> Io<()> {
        let data = List::from(data);
        self.run(move |namespace| namespace.write(start, &data, durability))
    }

    fn write_zeroes(&self, range: LbaRange, deallocate: bool, durability: Durability) -> Io<()> {
        self.run(move |namespace| namespace.write_zeroes(range, deallocate, durability))
    }

    fn deallocate(&self, ranges: Vec<LbaRange>) -> Io<()> {
        self.run(move |namespace| namespace.deallocate(ranges.clone()))
    }

    fn flush(&self) -> Io<()> {
        self.run(Namespace::flush)
    }

    fn extended(&self, command: &Extended) -> Io<Response> {
        let command = command.clone();
        self.run_with(command.may_be_repeated(), move |namespace| {
            namespace.extended(&command)
        })
    }
}

impl Drop for Session {
    /// Wakes the operations that wait for a path.
    fn drop(&mut self) {
        self.multipath.0.changed.notify_waiters();
    }
}

impl BlockDevice for Session {
    fn info(&self) -> DeviceInfo {
        // `info` is called for every command, so return a cached value. Operations and `Multipath::info` refresh the cache.
        self.multipath.0.info.get()
    }

    fn read(&self, range: LbaRange) -> Io<Bytes> {
        self.multipath.read(range)
    }

    fn write(&self, start: Lba, data: &[Bytes], durability: Durability) -> Io<()> {
        self.multipath.write(start, data, durability)
    }

    fn write_zeroes(&self, range: LbaRange, deallocate: bool, durability: Durability) -> Io<()> {
        self.multipath.write_zeroes(range, deallocate, durability)
    }

    fn deallocate(&self, ranges: Vec<LbaRange>) -> Io<()> {
        self.multipath.deallocate(ranges)
    }

    fn flush(&self) -> Io<()> {
        self.multipath.flush()
    }

    fn extended(&self, command: &Extended) -> Io<Response> {
        self.multipath.extended(command)
    }
}
