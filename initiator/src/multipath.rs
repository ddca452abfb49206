//! A namespace over several paths, as a host without any knowledge of Weft has it.
//!
//! Commands go to an optimized path, or a non-optimized one where there is none. What a path could not answer (Not
//! Ready, Unknown) is sent again on another one, and waits while no path is usable, until
//! [`MultipathOptions::retry_timeout`] has passed. The host only sees latency.
//!
//! # What the caller has to see to
//!
//! A write whose outcome is Unknown is sent again, and may then take effect twice. That is the same bytes, unless the
//! caller has sent newer ones to the same block in between: **no write may be started to a block while an older one to
//! it has no answer**, as a kernel's block layer sees to for its file systems. Dropping the future of an operation ends
//! its retries, not its effects.
//!
//! And so that the first attempt is over when the second one is answered, a write without an answer is sent again only
//! after the Command Quiesce Time of the controller that it was lost with.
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

/// Pause before an operation is sent to a path that refused it before, from one refusal to the next. A guess: the
/// access states say when a path is back; this bounds what a controller costs that contradicts itself.
const AGAIN_MIN: Duration = Duration::from_millis(2);
const AGAIN_MAX: Duration = Duration::from_millis(100);

/// For how long the preferred path is one among others after it has failed an operation. A guess: longer than a failover.
const PREFERENCE_PAUSE: Duration = Duration::from_secs(5);

/// How a multipath device is made.
#[derive(Clone, Debug)]
pub struct MultipathOptions {
    /// What all paths have in common; its address is not used.
    pub connect: ConnectOptions,
    /// Where the subsystem is reached: one path each.
    pub addresses: Vec<SocketAddr>,
    /// The namespace.
    pub nsid: u32,
    /// How long an operation is retried and waits for a path before it fails.
    pub retry_timeout: Duration,
}

impl MultipathOptions {
    /// Retry timeout where nothing else is said.
    pub const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

    /// Paths to `nsid` of the subsystem of `connect`, at `addresses`.
    #[must_use]
    pub fn new(connect: ConnectOptions, addresses: Vec<SocketAddr>, nsid: u32) -> Self {
        Self {
            connect,
            addresses,
            nsid,
            retry_timeout: Self::RETRY_TIMEOUT,
        }
    }

    /// The same, with the addresses that the discovery service at `service` knows for the subsystem.
    ///
    /// # Errors
    /// [`DiscoverError`]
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

/// One path, as an operator sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathStatus {
    /// Where to.
    pub address: SocketAddr,
    /// Connected or not.
    pub state: PathState,
    /// Access state; `None` while it is in doubt.
    pub ana: Option<AnaState>,
    /// Commands without an answer.
    pub outstanding: usize,
}

/// A namespace over several paths. Cheap to clone; the paths end with the last clone.
#[derive(Clone, Debug)]
pub struct Multipath(Rc<Paths>, Option<Weak<()>>);

struct Paths {
    paths: RefCell<Vec<Rc<Path>>>,
    connect: ConnectOptions,
    nsid: u32,
    identity: Rc<Identity>,
    /// The path used last, which is kept as long as it is among the best.
    current: Cell<Option<SocketAddr>>,
    /// The path that is used whenever it is accessible.
    preferred: Cell<Option<SocketAddr>>,
    /// When it has last failed an operation.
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

/// A device of [`Multipath::session`].
struct Session {
    multipath: Multipath,
    _alive: Rc<()>,
}

impl Multipath {
    /// Opens every path and waits for the first. Runs on a `LocalRuntime`.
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

    /// Completes when a path comes or goes, changes its access state, or reports another size.
    pub fn changed(&self) -> impl Future<Output = ()> {
        self.0.changed.notified()
    }

    /// Opens the paths that are new, and ends the others once their commands have ended.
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
            // Every path reports it.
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

    /// Uses this path whenever it is accessible, even if another one is optimized.
    pub fn set_preferred(&self, address: Option<SocketAddr>) {
        self.0.preferred.set(address);
    }

    /// Calls `notified` for each reservation notification.
    pub fn on_notification(&self, notified: impl Fn(ReservationNotificationType) + 'static) {
        self.0.notified.replace(Some(Rc::new(notified)));
    }

    /// Returns a device for one user. Once it is dropped, its operations are not sent again.
    #[must_use]
    pub fn session(&self) -> weft_block::Device {
        let alive = Rc::new(());
        let multipath = Self(Rc::clone(&self.0), Some(Rc::downgrade(&alive)));
        Rc::new(Session {
            multipath,
            _alive: alive,
        })
    }

    /// Operations that were sent again after a path failed.
    #[must_use]
    pub fn host_retries(&self) -> u64 {
        self.0.retries.get()
    }

    /// Operations that failed for their caller.
    #[must_use]
    pub fn io_errors(&self) -> u64 {
        self.0.errors.get()
    }

    /// Operations without an answer, waiting ones included.
    #[must_use]
    pub fn outstanding(&self) -> usize {
        self.0.outstanding.get()
    }

    /// Every path.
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

    /// The state of each path, to wait for one.
    #[must_use]
    pub fn watch_paths(&self) -> Vec<watch::Receiver<PathState>> {
        self.0.paths.borrow().iter().map(|path| path.watch()).collect()
    }

    /// Starts an operation on the best path, and sees it through.
    fn run<T: 'static>(&self, operation: impl Fn(&Namespace) -> Io<T> + 'static) -> Io<T> {
        self.run_with(true, operation)
    }

    /// The same for an operation that is not sent again after an unknown outcome, unless it `may_be_repeated`.
    fn run_with<T: 'static>(
        &self,
        may_be_repeated: bool,
        operation: impl Fn(&Namespace) -> Io<T> + 'static,
    ) -> Io<T> {
        let (paths, user) = (self.0.clone(), self.1.clone());
        // At once, as the contract has it, where a path is usable.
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
    /// The preferred path if it is usable, or else the usable one with the best access state; the current one among equals.
    fn best(&self) -> Option<(Rc<Path>, Rc<Namespace>)> {
        self.preferred_failed
            .update(|failed| failed.filter(|at| at.elapsed() < PREFERENCE_PAUSE));
        let preferred = self
            .preferred
            .get()
            .filter(|_| self.preferred_failed.get().is_none());
        let paths = self.paths.borrow();
        // An association that is being replaced has to drain.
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

    /// `goes_on` is given what is known of the operation, and says whether to send it again.
    async fn see_through<T>(
        &self,
        mut attempt: Option<(Rc<Path>, Io<T>)>,
        operation: impl Fn(&Namespace) -> Io<T>,
        goes_on: impl Fn(&BlockError) -> bool,
    ) -> Result<T, BlockError> {
        let deadline = Instant::now() + self.retry_timeout;
        // What is known of the operation so far: once an attempt may have happened, that is what a failure means.
        let mut known = BlockError::NotReady;
        let mut pause = AGAIN_MIN;
        let mut refused_by = None;
        loop {
            if let Some((path, answer)) = attempt.take() {
                match answer.await {
                    // After Gone the namespace has left this path; others may still have it.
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
                    // An earlier attempt may still take effect, whatever this one was told.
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
            // An error is the deadline, which the next round sees.
            let _ = tokio::time::timeout_at(deadline, changed).await;
        }
    }
}

/// Counts an operation while it has no answer, or until its future is dropped.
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
        // Asked for with every command. Operations keep it up to date, and so does `Multipath::info`.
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
