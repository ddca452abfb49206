//! A device under reservations. It checks and submits a command in one step, and counts each host's commands in execution.
//!
//! ```text
//! command path: admit(host) ── data arrives ── Admission::write ─┐
//!                                                                 ├─ check table ─ count ─ device
//! local caller: local(host) ───────────────── BlockDevice::write ─┘
//! ```
//!
//! Nothing is awaited between the check and the call of the device, so no preempt can come between them. On its own thread,
//! a preempt takes effect before anything is awaited. From that instant the victim's commands are refused, including those
//! that were admitted earlier and still wait for their data. Other threads that have [joined](ReservedNamespace::join) do
//! the same when they learn of the preempt. Preempt and Abort completes when every thread has applied it, and no command
//! that any thread submitted for the victim is left in the device.
//!
//! If a caller drops a future, the I/O continues (block contract, point 3). So the namespace keeps such futures as orphans,
//! and still counts them.
//!
//! NVM Express Base Specification 2.0, "Preempting a Reservation or Registration".

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::path::PathBuf;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, Wake, Waker};

use futures_util::StreamExt;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::sync::Notify;
use weft_block::gather::Gaps;
use weft_block::{BlockDevice, BlockError, Device, DeviceInfo, Durability, Io};
use weft_buffer::{Bytes, List};
use weft_proto::deliberate::{Bug, planted};
use weft_proto::id::HostId;
use weft_proto::nvme::reservation::{PersistChange, RegisterAction, ReservationStatus, ReservationType};
use weft_proto::units::{Lba, LbaRange};

use super::file::ReservationFileError;
use super::shared::{SharedReservations, Stage};
use super::table::{Access, Effects, Notice, Refused, ReservationTable};
use crate::metrics;

/// The number of tracked hosts at which the idle hosts are forgotten.
const HOSTS_MAX: usize = 1024;

/// Why a reservation command failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReservationError {
    /// The rules of NVMe reservations refuse the command. Nothing has changed.
    #[error(transparent)]
    Refused(#[from] Refused),
    /// The change is in force but could not be made to survive power loss.
    #[error("reservation change not persisted: {0}")]
    NotPersisted(Arc<str>),
}

/// A namespace with reservations. Cloning is cheap, and clones refer to the same namespace.
#[derive(Clone)]
pub struct ReservedNamespace(Rc<Inner>);

struct Inner {
    device: Device,
    shared: Arc<SharedReservations>,
    /// The index of this thread's copy of the table. `applied` is the copy's version, and `drained` is the last version up
    /// to which all aborted commands have left the device.
    copy: usize,
    table: RefCell<ReservationTable>,
    applied: Cell<u64>,
    drained: Cell<u64>,
    hosts: RefCell<BTreeMap<HostId, Rc<Execution>>>,
    orphans: Rc<Orphans>,
    subscribers: RefCell<Vec<Subscriber>>,
}

type Subscriber = Box<dyn Fn(Notice) -> bool>;

impl Drop for Inner {
    fn drop(&mut self) {
        self.shared.close_copy(self.copy);
    }
}

/// The counts of the operations that one host has in the device.
struct Execution {
    progress: Arc<Progress>,
    /// The number of Preempt and Aborts against the host.
    generation: Cell<u64>,
    /// The operations in flight that were submitted in this generation.
    current: Cell<u32>,
    /// The operations in flight that were submitted in an earlier generation.
    older: Cell<u32>,
}

impl Execution {
    fn new(progress: &Arc<Progress>) -> Self {
        Self {
            progress: Arc::clone(progress),
            generation: Cell::new(0),
            current: Cell::new(0),
            older: Cell::new(0),
        }
    }
}

/// Notified when a count that a drain waits for has changed, or when an orphan can make progress.
#[derive(Default)]
struct Progress(Notify);

impl Wake for Progress {
    fn wake(self: Arc<Self>) {
        self.0.notify_waiters();
    }
}

/// The futures that callers have dropped while their I/O continues. Any task that polls them does so for all waiters.
struct Orphans {
    incoming: RefCell<Vec<LocalBoxFuture<'static, ()>>>,
    polled: Cell<FuturesUnordered<LocalBoxFuture<'static, ()>>>,
    progress: Arc<Progress>,
}

impl ReservedNamespace {
    /// Puts `device` under the reservations that `file` holds. Without a file, reservations do not persist, and hosts are
    /// told so. `uuid` is the namespace's UUID, which the file has to contain.
    pub fn open(device: Device, uuid: [u8; 16], file: Option<PathBuf>) -> Result<Self, ReservationFileError> {
        Ok(Self::join(device, SharedReservations::open(uuid, file)?))
    }

    /// Returns the reservations, for other threads to [join](Self::join).
    #[must_use]
    pub fn share(&self) -> Arc<SharedReservations> {
        Arc::clone(&self.0.shared)
    }

    /// Opens the same namespace on another thread, which reaches the medium through `device`. From now on, reservation
    /// commands complete only while [`Self::finish_dropped`] runs on every thread, and fail once a thread has dropped its
    /// namespace.
    #[must_use]
    pub fn join(device: Device, shared: Arc<SharedReservations>) -> Self {
        let orphans = Rc::new(Orphans::new());
        let (copy, version, table) = shared.add_copy(Waker::from(Arc::clone(&orphans.progress)));
        Self(Rc::new(Inner {
            device,
            shared,
            copy,
            table: RefCell::new(table),
            applied: Cell::new(version),
            drained: Cell::new(version),
            hosts: RefCell::default(),
            orphans,
            subscribers: RefCell::default(),
        }))
    }

    /// Returns the size and properties of the device.
    #[must_use]
    pub fn info(&self) -> DeviceInfo {
        self.0.device.info()
    }

    /// Returns the UUID that was given to [`Self::open`].
    #[must_use]
    pub fn uuid(&self) -> [u8; 16] {
        self.0.shared.uuid
    }

    /// Whether registrations can persist through power loss.
    #[must_use]
    pub fn can_persist(&self) -> bool {
        self.0.shared.can_persist()
    }

    /// Declares that each host reaches this namespace over one path. A Connect to its subsystem then ends the host's former
    /// association, and completes only when that association's writes have left the device. Call this before the namespace
    /// is presented.
    pub fn set_single_path(&self) {
        self.0.shared.is_single_path.store(true, Relaxed);
    }

    pub(crate) fn is_single_path(&self) -> bool {
        self.0.shared.is_single_path.load(Relaxed)
    }

    /// Returns the handle through which `host` uses the namespace.
    #[must_use]
    pub fn of_host(&self, host: HostId) -> HostNamespace {
        HostNamespace(Rc::new(OfHost {
            namespace: self.clone(),
            host,
            execution: self.execution(host),
        }))
    }

    /// Returns a device for `host` that needs no socket. Every operation passes the same check as that of a remote host.
    #[must_use]
    pub fn local(&self, host: HostId) -> Device {
        Rc::new(self.of_host(host))
    }

    /// Calls `subscriber` for every notice, until it returns `false`.
    pub fn subscribe(&self, subscriber: impl Fn(Notice) -> bool + 'static) {
        self.0.subscribers.borrow_mut().push(Box::new(subscriber));
    }

    /// Executes Reservation Report.
    #[must_use]
    pub fn report(&self) -> ReservationStatus {
        self.0.shared.read(ReservationTable::status)
    }

    /// Executes Reservation Register. If the table persists, the change is durable when this returns.
    pub async fn register(
        &self,
        host: HostId,
        action: RegisterAction,
        ignore_existing_key: bool,
        current_key: u64,
        new_key: u64,
        persist: PersistChange,
    ) -> Result<(), ReservationError> {
        if persist == PersistChange::Set && !self.can_persist() {
            return Err(Refused::InvalidField.into());
        }
        self.apply(|table| table.register(host, action, ignore_existing_key, current_key, new_key, persist))
            .await
    }

    /// Reservation Acquire, action Acquire.
    pub async fn acquire(
        &self,
        host: HostId,
        current_key: u64,
        rtype: ReservationType,
    ) -> Result<(), ReservationError> {
        self.apply(|table| table.acquire(host, current_key, rtype)).await
    }

    /// Reservation Acquire, action Preempt: commands already submitted may still complete afterwards.
    pub async fn preempt(
        &self,
        host: HostId,
        current_key: u64,
        preempt_key: u64,
        rtype: ReservationType,
    ) -> Result<(), ReservationError> {
        self.apply(|table| table.preempt(host, current_key, preempt_key, rtype))
            .await
    }

    /// Reservation Acquire, action Preempt and Abort: when this returns, no command of a preempted host is in execution, and
    /// none that was admitted earlier will start.
    ///
    /// # Errors
    /// [`ReservationError`]. [`ReservationError::NotPersisted`] is reported after the wait: the victim is fenced now, but
    /// might be registered again after a power loss. A conflict is reported only after [`Self::drain_preempted`] has
    /// succeeded, because the caller concludes from "no host has this key" that the victim is fenced.
    pub async fn preempt_and_abort(
        &self,
        host: HostId,
        current_key: u64,
        preempt_key: u64,
        rtype: ReservationType,
    ) -> Result<(), ReservationError> {
        let changed = self.change(true, |table| table.preempt(host, current_key, preempt_key, rtype));
        let (version, victims) = match changed {
            Err(Refused::Conflict) => {
                return self.drain_preempted().await.and(Err(Refused::Conflict.into()));
            }
            changed => changed?,
        };
        let victims = Vec::from_iter(victims.into_iter().map(|victim| self.execution(victim)));
        let persisted = self.0.shared.persist().await;
        // Drain even if the change could not be persisted. The victims' commands are aborted either way, and a caller that
        // gets the error must not find them still in execution.
        self.drain(&victims).await;
        self.drain_others(version).await.and(persisted)
    }

    /// Reservation Release, action Release.
    pub async fn release(
        &self,
        host: HostId,
        current_key: u64,
        rtype: Option<ReservationType>,
    ) -> Result<(), ReservationError> {
        self.apply(|table| table.release(host, current_key, rtype)).await
    }

    /// Reservation Release, action Clear.
    pub async fn clear(&self, host: HostId, current_key: u64) -> Result<(), ReservationError> {
        self.apply(|table| table.clear(host, current_key)).await
    }

    /// Sets the feature Reservation Persistence.
    pub async fn set_ptpl(&self, ptpl: bool) -> Result<(), ReservationError> {
        if ptpl && !self.can_persist() {
            return Err(Refused::InvalidField.into());
        }
        self.apply(|table| {
            table.set_ptpl(ptpl);
            Ok(Effects::default())
        })
        .await
    }

    /// Changes the table in memory at once, and waits until the change is stored and all threads have applied it.
    async fn apply(
        &self,
        change: impl FnOnce(&mut ReservationTable) -> Result<Effects, Refused>,
    ) -> Result<(), ReservationError> {
        let (version, _) = self.change(false, change)?;
        let Inner { shared, copy, .. } = &*self.0;
        let persisted = shared.persist().await;
        shared
            .wait_for_others(*copy, version, Stage::Applied)
            .await
            .and(persisted)
    }

    fn change(
        &self,
        aborts: bool,
        change: impl FnOnce(&mut ReservationTable) -> Result<Effects, Refused>,
    ) -> Result<(u64, Vec<HostId>), Refused> {
        let changed = self.0.shared.change(aborts, change);
        if changed == Err(Refused::Conflict) {
            metrics::reservation_conflict();
        }
        self.catch_up();
        changed
    }

    /// Applies the changes that any thread has made, and reports this thread's progress to the other threads.
    fn catch_up(&self) {
        let this = &*self.0;
        if let Some((version, table, news)) = this.shared.take_news(this.copy, this.applied.get()) {
            this.table.replace(table);
            this.applied.set(version);
            for execution in news.aborted.into_iter().map(|victim| self.execution(victim)) {
                execution.generation.update(|generation| generation + 1);
                execution.older.update(|older| older + execution.current.take());
            }
            news.notices.into_iter().for_each(|notice| self.notify(notice));
        }
        if this.drained.get() < this.applied.get() {
            let is_drained = this
                .hosts
                .borrow()
                .values()
                .all(|execution| execution.older.get() == 0);
            this.shared.acknowledge(this.copy, this.applied.get(), is_drained);
            if is_drained {
                this.drained.set(this.applied.get());
            }
        }
    }

    async fn drain_others(&self, version: u64) -> Result<(), ReservationError> {
        let skips = planted(Bug::AbortSkipsOtherThreads) || planted(Bug::AbortDoesNotWait);
        let stage = if skips { Stage::Applied } else { Stage::Drained };
        self.0.shared.wait_for_others(self.0.copy, version, stage).await
    }

    fn notify(&self, notice: Notice) {
        // The list is taken out during the calls, because a subscriber may access this namespace.
        let mut subscribers = self.0.subscribers.take();
        subscribers.retain(|subscriber| subscriber(notice));
        let mut current = self.0.subscribers.borrow_mut();
        subscribers.append(&mut current);
        *current = subscribers;
    }

    fn execution(&self, host: HostId) -> Rc<Execution> {
        let mut hosts = self.0.hosts.borrow_mut();
        if let Some(execution) = hosts.get(&host) {
            return Rc::clone(execution);
        }
        if hosts.len() >= HOSTS_MAX {
            // An entry without other references has no association, no admitted command and nothing in execution.
            hosts.retain(|_, execution| Rc::strong_count(execution) > 1);
        }
        let new = || Rc::new(Execution::new(&self.0.orphans.progress));
        Rc::clone(hosts.entry(host).or_insert_with(new))
    }

    /// Finishes the work of every Preempt and Abort so far: no command of a victim is left in the device, and the victims
    /// stay fenced after a power loss. Another caller's Preempt and Abort may still wait for either, or may have failed to
    /// store the table.
    ///
    /// # Errors
    /// [`ReservationError::NotPersisted`]: the victims might be registered again after a power loss.
    pub async fn drain_preempted(&self) -> Result<(), ReservationError> {
        self.drain_all_threads().await?;
        self.0.shared.persist().await
    }

    async fn drain_all_threads(&self) -> Result<(), ReservationError> {
        if planted(Bug::ConflictRunsAhead) {
            return Ok(());
        }
        self.catch_up();
        let version = self.0.applied.get();
        let victims: Vec<Rc<Execution>> = {
            let hosts = self.0.hosts.borrow();
            let preempted = hosts.values().filter(|execution| execution.older.get() > 0);
            preempted.cloned().collect()
        };
        self.drain(&victims).await;
        self.drain_others(version).await
    }

    /// Waits until the device has no operation left that `victims` submitted in an earlier generation.
    async fn drain(&self, victims: &[Rc<Execution>]) {
        let orphans = &self.0.orphans;
        loop {
            let mut progress = pin!(orphans.progress.0.notified());
            progress.as_mut().enable();
            orphans.poll();
            let done = victims.iter().all(|execution| execution.older.get() == 0);
            if done || planted(Bug::AbortDoesNotWait) {
                return;
            }
            progress.await;
        }
    }

    /// Returns a task that collects the results of I/O whose futures were dropped, and so frees their memory. Without this
    /// task, the next Preempt and Abort collects them. The task also applies the reservation commands of other threads, and
    /// runs until the namespace is dropped.
    pub fn finish_dropped(&self) -> impl Future<Output = ()> + use<> {
        let progress = Arc::clone(&self.0.orphans.progress);
        let (orphans, namespace) = (Rc::downgrade(&self.0.orphans), Rc::downgrade(&self.0));
        async move {
            loop {
                let mut progress = pin!(progress.0.notified());
                progress.as_mut().enable();
                match orphans.upgrade() {
                    Some(orphans) => orphans.poll(),
                    None => return,
                }
                namespace
                    .upgrade()
                    .into_iter()
                    .for_each(|inner| Self(inner).catch_up());
                progress.await;
            }
        }
    }
}

impl Orphans {
    fn new() -> Self {
        Self {
            incoming: RefCell::default(),
            polled: Cell::default(),
            progress: Arc::default(),
        }
    }

    fn add(&self, io: LocalBoxFuture<'static, ()>) {
        self.incoming.borrow_mut().push(io);
        self.progress.0.notify_waiters();
    }

    /// Polls the dropped futures. No borrow is held while a future runs, because it may drop another future.
    fn poll(&self) {
        let waker = Waker::from(Arc::clone(&self.progress));
        let mut context = Context::from_waker(&waker);
        let mut polled = self.polled.take();
        loop {
            polled.extend(self.incoming.take());
            while let Poll::Ready(Some(())) = polled.poll_next_unpin(&mut context) {}
            if self.incoming.borrow().is_empty() {
                break;
            }
        }
        self.polled.set(polled);
    }
}

impl Drop for Orphans {
    fn drop(&mut self) {
        self.progress.0.notify_waiters();
    }
}

/// One host's handle to a namespace. It is cheap to clone, is looked up once, and admits many commands.
#[derive(Clone)]
pub struct HostNamespace(Rc<OfHost>);

struct OfHost {
    namespace: ReservedNamespace,
    host: HostId,
    execution: Rc<Execution>,
}

impl HostNamespace {
    /// Returns the namespace and the host.
    #[must_use]
    pub fn parts(&self) -> (&ReservedNamespace, HostId) {
        (&self.0.namespace, self.0.host)
    }

    /// Admits one command. A later Preempt and Abort against the host ends the command, even if the host has registered
    /// again by the time the command's data arrives.
    #[must_use]
    pub fn admit(&self) -> Admission {
        self.admitted_in(self.generation())
    }

    /// Returns the number of Preempt and Aborts against the host so far. A command is aborted if this number has changed
    /// since its admission.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.0.execution.generation.get()
    }

    /// Returns the admission of a command that was admitted in `generation`.
    #[must_use]
    pub fn admitted_in(&self, generation: u64) -> Admission {
        Admission {
            generation,
            host: self.clone(),
        }
    }
}

/// A command that was admitted, before or during its execution. Each of its operations is checked against the reservations
/// when it is submitted.
#[derive(Clone)]
pub struct Admission {
    host: HostNamespace,
    generation: u64,
}

impl Admission {
    /// Whether a Preempt and Abort has come since the command was admitted.
    #[must_use]
    pub fn is_aborted(&self) -> bool {
        self.host.generation() != self.generation
    }

    /// Whether the command may access the blocks now.
    fn is_allowed(&self, access: Access) -> bool {
        let OfHost { namespace, host, .. } = &*self.host.0;
        planted(Bug::WritesUnchecked)
            || !self.is_aborted() && namespace.0.table.borrow().allows(*host, access)
    }

    fn submit<T: 'static>(&self, access: Access, start: impl FnOnce(&Device) -> Io<T>) -> Io<T> {
        if !self.is_allowed(access) {
            metrics::reservation_conflict();
            return Io::ready(Err(BlockError::ReservationConflict));
        }
        let OfHost {
            namespace, execution, ..
        } = &*self.host.0;
        let io = start(&namespace.0.device);
        // An operation that has already completed need not be counted, because no preempt can find it in execution.
        if io.is_ready() {
            return io;
        }
        let running = InExecution {
            execution: Rc::clone(execution),
            generation: self.generation,
        };
        execution.current.set(execution.current.get() + 1);
        Io::running(Tracked {
            io: Some((io, running)),
            orphans: Rc::clone(&namespace.0.orphans),
        })
    }

    /// As [`BlockDevice::read`].
    pub fn read(&self, range: LbaRange) -> Io<Bytes> {
        self.submit(Access::Read, |device| device.read(range))
    }

    /// As [`BlockDevice::read_gathered`].
    pub(crate) fn read_gathered(&self, ranges: &[LbaRange], gaps: Gaps) -> Io<List<Bytes>> {
        self.submit(Access::Read, |device| device.read_gathered(ranges, gaps))
    }

    /// As [`BlockDevice::write`].
    pub fn write(&self, start: Lba, data: &[Bytes], durability: Durability) -> Io<()> {
        self.submit(Access::Write, |device| device.write(start, data, durability))
    }

    /// As [`BlockDevice::write_zeroes`].
    pub fn write_zeroes(&self, range: LbaRange, deallocate: bool, durability: Durability) -> Io<()> {
        self.submit(Access::Write, |device| {
            device.write_zeroes(range, deallocate, durability)
        })
    }

    /// As [`BlockDevice::deallocate`].
    pub fn deallocate(&self, ranges: Vec<LbaRange>) -> Io<()> {
        self.submit(Access::Write, |device| device.deallocate(ranges))
    }

    /// As [`BlockDevice::flush`].
    pub fn flush(&self) -> Io<()> {
        self.submit(Access::Write, |device| device.flush())
    }
}

/// Counts one operation as in the device. It is dropped when the I/O has completed.
struct InExecution {
    execution: Rc<Execution>,
    generation: u64,
}

impl Drop for InExecution {
    fn drop(&mut self) {
        let execution = &self.execution;
        if self.generation == execution.generation.get() {
            execution.current.set(execution.current.get() - 1);
        } else {
            execution.older.set(execution.older.get() - 1);
            if execution.older.get() == 0 {
                execution.progress.0.notify_waiters();
            }
        }
    }
}

/// The future of an operation, which stays counted if its caller drops the future.
struct Tracked<T: 'static> {
    io: Option<(Io<T>, InExecution)>,
    orphans: Rc<Orphans>,
}

impl<T> Future for Tracked<T> {
    type Output = Result<T, BlockError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let (io, _) = self.io.as_mut().expect("not polled after it was ready");
        let result = std::task::ready!(Pin::new(io).poll(cx));
        self.io = None;
        Poll::Ready(result)
    }
}

impl<T: 'static> Drop for Tracked<T> {
    fn drop(&mut self) {
        let Some((io, running)) = self.io.take() else {
            return;
        };
        self.orphans.add(Box::pin(async move {
            let _ = io.await;
            drop(running);
        }));
    }
}

/// The device that [`ReservedNamespace::local`] returns.
impl BlockDevice for HostNamespace {
    fn info(&self) -> DeviceInfo {
        self.0.namespace.info()
    }

    fn read(&self, range: LbaRange) -> Io<Bytes> {
        self.admit().read(range)
    }

    fn read_gathered(&self, ranges: &[LbaRange], gaps: Gaps) -> Io<List<Bytes>> {
        self.admit().read_gathered(ranges, gaps)
    }

    fn write(&self, start: Lba, data: &[Bytes], durability: Durability) -> Io<()> {
        self.admit().write(start, data, durability)
    }

    fn write_zeroes(&self, range: LbaRange, deallocate: bool, durability: Durability) -> Io<()> {
        self.admit().write_zeroes(range, deallocate, durability)
    }

    fn deallocate(&self, ranges: Vec<LbaRange>) -> Io<()> {
        self.admit().deallocate(ranges)
    }

    fn flush(&self) -> Io<()> {
        self.admit().flush()
    }
}
