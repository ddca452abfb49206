//! This incarnation's access to the cluster's drives: it registers with each drive, checks the registration for the lease,
//! and fences dead incarnations.
//!
//! One task attends each drive. The task registers the incarnation as soon as the drive is reachable, has Raft commit the
//! registration, and from then on only reads the Reservation Report, every `LEASE_CHECK`. If the registration is missing
//! while the reservation is in force, this incarnation has been fenced. A fenced incarnation never registers again, and the
//! agent comes back as a new incarnation. `docs/design/overview.md`, "Ownership and fencing".
//!
//! An agent's drive on which no lease depends *rests*: the task checks that drive less often.
//!
//! An external drive may lose its reservation and all registrations when its power fails. A missing registration then proves
//! nothing: the reservation is put back in force, and the live incarnations register again (`docs/design/fencing.md`,
//! "Drives that lose their reservations").

mod confirmation;
mod demand;
mod follower;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, mpsc, oneshot};
use weft_block::Device;
use weft_proto::deliberate::{Bug, planted};
use weft_proto::id::{DriveId, HostId, IncarnationId};
use weft_proto::nvme::status::Status;
use weft_state::{ClusterMap, Command, Refusal};
use weft_volume::seams::{Drives, Env, LEASE, Lease, Timestamp};

use crate::marks::Marks;
use crate::metadata::{Metadata, insist};
use crate::time::{sleep, within};
use crate::transport::{DriveTransport, FenceError, ReservationKey};
pub use confirmation::Confirmation;
use demand::{CONNECT_POLL, CONNECT_WAIT};
pub use follower::FabricLink;
pub(crate) use follower::Request;

/// How often an incarnation checks its registration on each drive (`docs/design/overview.md`, "The owner's lease").
pub(crate) const LEASE_CHECK: Duration = Duration::from_millis(300);
const _: () = assert!(LEASE_CHECK.as_millis() < LEASE.as_millis());

/// A drive rests when no engine has asked about its lease for this long. An engine with an open band there asks every
/// second.
const REST_AFTER: Duration = Duration::from_secs(5);

/// A resting drive is checked once in this many lease checks. With many drives the interval grows, so that there are on
/// average about [`RESTING_PER_CHECK`] resting drives for each lease check.
const REST_CHECKS_MIN: u32 = 5;
const RESTING_PER_CHECK: usize = 30;

/// A drive that does not complete a reservation command within this time counts as unreachable for now
/// (`docs/design/overview.md`, "Fencing").
pub const FENCE_TIMEOUT: Duration = Duration::from_millis(500);

/// The pause between attempts to commit a registration with a drive that has no room for another registrant.
const REGISTRANTS_RETRY: Duration = Duration::from_secs(5);

/// How long a drive's lost reservation is left unrestored. An incarnation that missed the loss would see the restored
/// reservation without its own registration, and conclude that it was fenced. Every live incarnation reads the reservation
/// report each [`LEASE_CHECK`], and reconnects within a second or two.
const RESTORE_AFTER: Duration = Duration::from_secs(10);

/// The timeout for putting a reservation back in force. It allows for a new association with a target that has just started.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(5);

/// The identity of this incarnation towards drives.
#[derive(Clone, Copy, Debug)]
pub struct IncarnationIdentity {
    /// The incarnation's ID.
    pub incarnation: IncarnationId,
    /// The NVMe Host Identifier, drawn at random for this incarnation.
    pub host_id: HostId,
    /// The reservation key with which the incarnation registers on drives. Drawn at random, and never 0.
    pub key: ReservationKey,
}

/// The state of this incarnation's registration with one drive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Standing {
    /// The drive has not been reachable since it was added.
    Unregistered,
    /// The incarnation is registered. A report without the registration means that the incarnation has been fenced.
    Registered,
    /// The drive has lost its reservation, as first seen at this time. The drive is not trusted.
    Forgot(Timestamp),
    /// The incarnation registered again at this time, with a drive that may have lost its registrations. An earlier fence
    /// would have found nothing to remove there. So the drive is not trusted until Raft has confirmed, after this time, that
    /// the incarnation is live and was not fenced on the drive.
    Returning(Timestamp),
    /// The registration was missing at this time from a target that may have restarted with an older list of registrants.
    /// The incarnation registers again once Raft has confirmed, after this time, that it is live and so was not fenced.
    Missing(Timestamp),
}

impl Standing {
    /// Returns the text that `weft node show` prints.
    fn label(self) -> &'static str {
        match self {
            Self::Unregistered => "unregistered",
            Self::Registered => "registered",
            Self::Forgot(_) => "forgot its reservation",
            Self::Returning(_) => "registered again, not trusted yet",
            Self::Missing(_) => "lost its registration",
        }
    }
}

struct Entry {
    transport: Rc<dyn DriveTransport>,
    standing: Cell<Standing>,
    confirmation: Arc<Confirmation>,
    /// On a follower (a data thread after the first), when `connection` was first seen.
    connected_at: Cell<Option<Timestamp>>,
    /// The drive's grant mark has been read, or the cluster uses no grant marks. Only then is the registration committed,
    /// which allows grants on the drive.
    is_admitted: Cell<bool>,
    /// The [`DriveTransport::connection_number`] for which `standing` holds.
    connection: Cell<Option<u64>>,
    /// This incarnation has reached the drive through another `DriveTransport` before, and may have been fenced on the
    /// drive since.
    is_known: bool,
    /// The victims whose fence ended with Command Interrupted: the target timed out waiting for their commands.
    interrupted: RefCell<BTreeSet<ReservationKey>>,
}

impl Entry {
    fn new(transport: Rc<dyn DriveTransport>, confirmation: Arc<Confirmation>, is_known: bool) -> Self {
        Self {
            transport,
            standing: Cell::new(Standing::Unregistered),
            confirmation,
            connected_at: Cell::new(None),
            is_admitted: Cell::new(false),
            connection: Cell::new(None),
            is_known,
            interrupted: RefCell::default(),
        }
    }

    fn set_standing(&self, standing: Standing) {
        self.standing.set(standing);
        self.confirmation.set_trusted(standing == Standing::Registered);
    }
}

/// One data thread's view of all drives. It is shared within that thread by `Rc`.
pub struct Fabric {
    identity: IncarnationIdentity,
    env: Rc<dyn Env>,
    began: Timestamp,
    /// The reading at `began` of the clock that periodic work follows.
    phase: Duration,
    entries: RefCell<BTreeMap<DriveId, Rc<Entry>>>,
    ever_added: RefCell<BTreeSet<DriveId>>,
    /// The drives whose registration Raft has not committed yet.
    to_record: RefCell<BTreeSet<DriveId>>,
    record: Notify,
    fenced: Notify,
    is_fenced: Cell<bool>,
    pub(crate) marks: Marks,
    /// The drives that this incarnation needs, each with the time of the first demand.
    wanted: RefCell<BTreeMap<DriveId, Timestamp>>,
    wanted_more: Notify,
    /// On a follower, the channel to the first data thread.
    first: Option<mpsc::UnboundedSender<Request>>,
}

impl Fabric {
    /// The fabric of the first data thread, with no drives yet.
    pub fn new(identity: IncarnationIdentity, env: Rc<dyn Env>) -> Rc<Self> {
        Self::with_phase(identity, env, Duration::ZERO)
    }

    /// Like [`Self::new`], with periodic work at round readings of a clock that reads `phase` now. Incarnations that follow
    /// the same clock check each other's drives at the same moments. Leases do not depend on that clock.
    pub fn with_phase(identity: IncarnationIdentity, env: Rc<dyn Env>, phase: Duration) -> Rc<Self> {
        let began = env.now();
        let marks = Marks::new(Rc::clone(&env), began, Arc::default());
        Self::with_parts(identity, env, began, phase, marks, None)
    }

    fn with_parts(
        identity: IncarnationIdentity,
        env: Rc<dyn Env>,
        began: Timestamp,
        phase: Duration,
        marks: Marks,
        first: Option<mpsc::UnboundedSender<Request>>,
    ) -> Rc<Self> {
        Rc::new(Self {
            identity,
            began,
            phase,
            marks,
            env,
            entries: RefCell::default(),
            ever_added: RefCell::default(),
            to_record: RefCell::default(),
            record: Notify::new(),
            fenced: Notify::new(),
            is_fenced: Cell::new(false),
            wanted: RefCell::default(),
            wanted_more: Notify::new(),
            first,
        })
    }

    /// Returns this incarnation's identity.
    pub fn identity(&self) -> IncarnationIdentity {
        self.identity
    }

    /// Returns the drives that have been added.
    pub fn known(&self) -> BTreeSet<DriveId> {
        self.entries.borrow().keys().copied().collect()
    }

    /// Adds a drive and starts the task that checks it. Pass the result to [`Self::add_confirmed`] on the other threads.
    pub fn add(self: &Rc<Self>, drive: DriveId, transport: Rc<dyn DriveTransport>) -> Arc<Confirmation> {
        self.remove(drive);
        let (confirmation, is_new) = (Arc::default(), self.ever_added.borrow_mut().insert(drive));
        let entry = Rc::new(Entry::new(transport, Arc::clone(&confirmation), !is_new));
        let attendant = Self::attend(Rc::downgrade(self), drive, Rc::downgrade(&entry));
        self.entries.borrow_mut().insert(drive, entry);
        self.env.spawn(Box::pin(attendant));
        confirmation
    }

    /// Forgets a drive that the cluster no longer has.
    pub fn remove(&self, drive: DriveId) {
        let removed = self.entries.borrow_mut().remove(&drive);
        if let Some(entry) = removed.filter(|_| self.first.is_none()) {
            entry.confirmation.withdraw();
        }
    }

    /// Has Raft commit this incarnation's registrations, for as long as the incarnation lives. Bands are granted only on
    /// drives with a committed registration.
    pub async fn keep_registrations_on_record(self: Rc<Self>, metadata: Rc<dyn Metadata>) {
        let incarnation = self.identity.incarnation;
        let record = async |drives: BTreeSet<DriveId>| {
            let asked_at = self.env.now();
            let record = Command::RecordRegistrations {
                incarnation,
                drives: drives.clone(),
            };
            insist(&*self.env, || metadata.propose(record.clone()))
                .await
                .map(|_| self.trust_again(&drives, asked_at))
        };
        loop {
            let drives = self.registrations_to_record().await;
            self.marks.check(&*metadata, &drives).await;
            if record(drives.clone()).await.is_ok() {
                continue;
            }
            // Retry each drive separately, so that one refused drive does not hold up the others.
            for drive in drives {
                if let Err(refusal) = record(BTreeSet::from([drive])).await {
                    tracing::error!(
                        %drive, %refusal,
                        "the metadata service refused the drive registration; this incarnation gets no \
                         space on the drive"
                    );
                    if matches!(refusal, Refusal::TooManyRegistrants { .. }) {
                        self.env
                            .spawn(Box::pin(Self::record_later(Rc::downgrade(&self), drive)));
                    }
                }
            }
        }
    }

    /// Advances the standing of `drives`, after Raft has accepted their registrations in a request sent at `asked_at`.
    fn trust_again(&self, drives: &BTreeSet<DriveId>, asked_at: Timestamp) {
        for drive in drives {
            if let Some(entry) = self.entry(*drive)
                && let Standing::Missing(since) = entry.standing.get()
                && since <= asked_at
            {
                entry.set_standing(Standing::Forgot(since));
            }
            if let Some(entry) = self.entry(*drive)
                && let Standing::Returning(registered_at) = entry.standing.get()
                && registered_at <= asked_at
            {
                tracing::info!(
                    %drive,
                    "drive registration restored and committed; the drive is trusted again"
                );
                entry.set_standing(Standing::Registered);
            }
        }
    }

    /// Queues a refused registration again after a pause, since fencing a dead incarnation makes room for a registrant.
    async fn record_later(fabric: Weak<Self>, drive: DriveId) {
        let Some(env) = fabric.upgrade().map(|this| Rc::clone(&this.env)) else {
            return;
        };
        sleep(&*env, REGISTRANTS_RETRY).await;
        if let Some(this) = fabric.upgrade() {
            this.to_record.borrow_mut().insert(drive);
            this.record.notify_one();
        }
    }

    /// Waits for registrations that Raft has not committed yet, and takes them from the queue.
    async fn registrations_to_record(&self) -> BTreeSet<DriveId> {
        loop {
            let notified = self.record.notified();
            let drives = std::mem::take(&mut *self.to_record.borrow_mut());
            if !drives.is_empty() {
                return drives;
            }
            notified.await;
        }
    }

    /// Ends this incarnation, as if it had been fenced.
    pub fn give_up(&self) {
        self.delegate(|| Request::GiveUp);
        self.is_fenced.set(true);
        self.fenced.notify_waiters();
        self.fenced.notify_one();
    }

    /// Whether a drive has responded to this incarnation before, but not within the last `silence`.
    pub fn has_lost(&self, drive: DriveId, silence: Duration) -> bool {
        let now = self.env.now();
        self.heard_at(drive).is_some_and(|at| now > at.after(silence))
    }

    /// When a drive was last known to respond. Not for leases: a resting drive counts as responding.
    pub(crate) fn heard_at(&self, drive: DriveId) -> Option<Timestamp> {
        self.entry(drive)?.confirmation.heard_at(self.env.now())
    }

    /// Completes when this incarnation has been fenced, or has ended itself with `give_up`.
    pub async fn wait_until_fenced(&self) {
        while !self.is_fenced.get() {
            self.fenced.notified().await;
        }
    }

    /// Returns the state of each drive, as `weft node show` prints it.
    pub fn inspect(&self) -> serde_json::Value {
        let now = self.env.now();
        let entries = self.entries.borrow();
        let drives = entries.iter().map(|(drive, entry)| {
            let age = entry
                .confirmation
                .confirmed_at()
                .map(|at| now.since(at).as_millis() as u64);
            (
                drive.to_string(),
                serde_json::json!({
                    "standing": entry.standing.get().label(),
                    "reachable": entry.transport.device().is_some(),
                    "confirmed_ms_ago": age,
                }),
            )
        });
        serde_json::Value::Object(drives.collect())
    }

    /// Checks a drive periodically, until `entry` is removed or replaced.
    async fn attend(fabric: Weak<Self>, drive: DriveId, entry: Weak<Entry>) {
        let Some(env) = fabric.upgrade().map(|this| Rc::clone(&this.env)) else {
            return;
        };
        let (added_at, mut needed_at) = (env.now(), env.now());
        while let Some((this, entry)) = fabric.upgrade().zip(entry.upgrade()) {
            let (confirmation, started) = (Arc::clone(&entry.confirmation), env.now());
            this.check(drive, &entry).await;
            this.admit(drive, &entry).await;
            let now = env.now();
            if confirmation.take_needed() {
                needed_at = now;
            }
            // An external drive never rests: its target may lose the reservation, and every registrant has to see the loss
            // in time.
            let rests = now.since(needed_at) >= REST_AFTER
                && confirmation.confirmed_at() >= Some(started)
                && entry.is_admitted.get()
                && entry.transport.connection_number().is_none();
            let is_connecting = entry.standing.get() == Standing::Unregistered
                && this.wanted.borrow().contains_key(&drive)
                && now.since(added_at) < CONNECT_WAIT;
            let rest_checks = (this.entries.borrow().len() / RESTING_PER_CHECK) as u32;
            // Checks are aligned to common times, so an idle thread wakes once for all drives.
            let next = match (rests, is_connecting) {
                (true, _) => this.next_multiple(LEASE_CHECK * rest_checks.max(REST_CHECKS_MIN)),
                (_, true) => now.after(CONNECT_POLL),
                _ => this.next_multiple(LEASE_CHECK),
            };
            drop((this, entry));
            if rests {
                confirmation.rest_until(Timestamp(u64::MAX));
                within(&*env, next.since(now), confirmation.wait_until_needed()).await;
                confirmation.rest_until(env.now());
            } else {
                env.sleep_until(next).await;
            }
        }
    }

    /// Returns the next time at which the clock of periodic work reads a multiple of `interval`.
    pub(crate) fn next_multiple(&self, interval: Duration) -> Timestamp {
        let now = self.env.now();
        let into = (now.since(self.began) + self.phase).as_nanos() % interval.as_nanos();
        now.after(interval.saturating_sub(Duration::from_nanos(into as u64)))
    }

    /// Checks a drive once: registers if the incarnation is not registered yet, and reads the Reservation Report. A
    /// completion is ignored if `entry` has been removed or replaced in the meantime.
    async fn check(&self, drive: DriveId, entry: &Rc<Entry>) {
        let transport = &entry.transport;
        let before = entry.standing.get();
        let first = |at| match entry.is_known {
            true => Standing::Returning(at),
            false => Standing::Registered,
        };
        if before == Standing::Unregistered && !self.register(drive, entry, first).await {
            return;
        }
        let sent_at = self.env.now();
        let report = self.in_time(transport.report()).await;
        if !self.is_current(drive, entry) {
            return;
        }
        match report {
            Ok(report) if !report.in_force => {
                let Standing::Forgot(since) = before else {
                    tracing::error!(
                        %drive,
                        "the drive has lost its reservation and is not trusted until the reservation is \
                         restored"
                    );
                    return entry.set_standing(Standing::Forgot(sent_at));
                };
                // Every incarnation tries to restore the reservation, and one success is enough.
                if sent_at >= since.after(RESTORE_AFTER) {
                    let restored = within(&*self.env, RESTORE_TIMEOUT, transport.restore_reservation()).await;
                    if !matches!(restored, Some(Ok(()))) && self.is_current(drive, entry) {
                        tracing::debug!(%drive, "cannot restore the drive's reservation; retrying");
                        entry.set_standing(Standing::Forgot(self.env.now()));
                    }
                }
            }
            Ok(report) => {
                let own = (self.identity.host_id, self.identity.key);
                let connection = transport.connection_number();
                let may_have_restarted = entry.connection.replace(connection) != connection;
                match (report.registrants.contains(&own), entry.standing.get()) {
                    // An older list of registrants may include an incarnation that was fenced since.
                    (true, _) if may_have_restarted => self.registered(drive, entry, Standing::Returning),
                    (true, Standing::Returning(_)) => {}
                    // A Register command succeeded, but its completion arrived after the timeout.
                    (true, Standing::Forgot(_) | Standing::Missing(_)) => {
                        self.registered(drive, entry, Standing::Returning)
                    }
                    (true, _) => {
                        entry.set_standing(Standing::Registered);
                        entry.confirmation.confirm(sent_at);
                    }
                    (false, _) if planted(Bug::RegisterAgain) => entry.set_standing(Standing::Unregistered),
                    (false, Standing::Forgot(_)) => {
                        self.register(drive, entry, Standing::Returning).await;
                    }
                    (false, Standing::Missing(_)) => {}
                    (false, _) if may_have_restarted => {
                        tracing::warn!(
                            %drive,
                            "the drive's target lacks this incarnation's registration after a reconnect; \
                             restoring it unless the incarnation is dead"
                        );
                        self.registered(drive, entry, Standing::Missing);
                    }
                    (false, _) => {
                        tracing::error!(
                            %drive, incarnation = %self.identity.incarnation,
                            "this incarnation has been fenced; ending it"
                        );
                        self.give_up();
                    }
                }
            }
            Err(error) => {
                tracing::debug!(%drive, %error, "Reservation Report failed; the drive does not renew the lease")
            }
        }
    }

    /// Registers with a drive. On success, sets `standing`, has the registration committed, and returns `true`.
    async fn register(
        &self,
        drive: DriveId,
        entry: &Rc<Entry>,
        standing: impl FnOnce(Timestamp) -> Standing,
    ) -> bool {
        let registered = self.in_time(entry.transport.register(self.identity.key)).await;
        if !self.is_current(drive, entry) {
            return false;
        }
        if let Err(error) = registered {
            tracing::debug!(%drive, %error, "cannot register with the drive; retrying");
            return false;
        }
        entry.connection.set(entry.transport.connection_number());
        self.registered(drive, entry, standing);
        true
    }

    /// Sets the drive's standing, and queues the registration for Raft if the drive is admitted.
    fn registered(&self, drive: DriveId, entry: &Entry, standing: impl FnOnce(Timestamp) -> Standing) {
        entry.set_standing(standing(self.env.now()));
        if !self.marks.are_used() {
            entry.is_admitted.set(true);
        }
        if entry.is_admitted.get() {
            self.to_record.borrow_mut().insert(drive);
            self.record.notify_one();
        }
    }

    /// Reads the grant mark of a drive that this incarnation has registered with, and then has the registration
    /// committed.
    async fn admit(&self, drive: DriveId, entry: &Rc<Entry>) {
        if entry.is_admitted.get() || entry.standing.get() == Standing::Unregistered {
            return;
        }
        let Some(device) = entry.transport.device() else {
            return;
        };
        let read = within(&*self.env, FENCE_TIMEOUT, self.marks.read(drive, &device)).await;
        if read == Some(true) && self.is_current(drive, entry) {
            entry.is_admitted.set(true);
            self.to_record.borrow_mut().insert(drive);
            self.record.notify_one();
        }
    }

    /// Whether the grant marks of all drives that respond have shown that `map` is not outdated.
    pub fn has_checked_metadata(&self, map: &ClusterMap) -> bool {
        self.marks.trust(map, |unchecked| unchecked.is_empty())
    }

    /// Whether `drive` has been added, and is still part of the cluster.
    pub(crate) fn knows(&self, drive: DriveId) -> bool {
        self.entry(drive).is_some()
    }

    fn entry(&self, drive: DriveId) -> Option<Rc<Entry>> {
        self.entries.borrow().get(&drive).cloned()
    }

    fn is_current(&self, drive: DriveId, entry: &Rc<Entry>) -> bool {
        self.entries
            .borrow()
            .get(&drive)
            .is_some_and(|found| Rc::ptr_eq(found, entry))
    }

    async fn in_time<T>(
        &self,
        completion: impl Future<Output = Result<T, FenceError>>,
    ) -> Result<T, FenceError> {
        within(&*self.env, FENCE_TIMEOUT, completion)
            .await
            .unwrap_or(Err(FenceError::Unreachable))
    }

    /// Whether it is proven that none of this incarnation's writes in doubt can still land on `drive`.
    ///
    /// The proof covers the writes that completed with an unknown outcome before this call. `false` means "not proven yet",
    /// and the caller may ask again. Returns within [`FENCE_TIMEOUT`].
    ///
    /// It holds because every agent's target ends a host's former associations
    /// (`docs/design/fencing.md`, "Writes in doubt").
    pub async fn unknown_writes_ended(&self, drive: DriveId) -> bool {
        let Some(entry) = self.entry(drive) else {
            return false;
        };
        let ended = within(&*self.env, FENCE_TIMEOUT, entry.transport.unknown_writes_ended()).await;
        ended == Some(true) && self.is_current(drive, &entry)
    }

    /// Fences `victim` on `drive`. Succeeds once none of the victim's commands is left in execution there.
    ///
    /// # Errors
    /// The victim may still be registered, or its registration may come back: the drive is unreachable, does not know this
    /// incarnation, or has no reservation in force.
    pub async fn fence(&self, drive: DriveId, victim: ReservationKey) -> Result<(), FenceError> {
        let (reply, fenced) = oneshot::channel();
        if self.delegate(|| Request::Fence(drive, victim, reply)) {
            return fenced.await.unwrap_or(Err(FenceError::Unreachable));
        }
        let entry = self.entry(drive).ok_or(FenceError::Unreachable)?;
        if entry.standing.get() != Standing::Registered {
            return Err(FenceError::NotRegistered);
        }
        let transport = &entry.transport;
        self.in_time(async {
            match transport.preempt_and_abort(self.identity.key, victim).await {
                Ok(()) => Ok(()),
                // "Key not found" counts as fenced, but only if the reservation is in force. After any other refusal the key
                // may be gone and yet return when the target restarts, so the caller has to try again.
                Err(FenceError::Conflict) => {
                    let report = transport.report().await?;
                    let absent = report.registrants.iter().all(|(_, key)| *key != victim);
                    match (report.in_force, absent) {
                        (false, _) => Err(FenceError::NotInForce),
                        (true, true) => match transport.confirm_fence(self.identity.key, victim) {
                            Some(confirmed) => confirmed.await,
                            None if entry.interrupted.borrow().contains(&victim) => Err(FenceError::Conflict),
                            None => Ok(()),
                        },
                        (true, false) => Err(FenceError::NotRegistered),
                    }
                }
                Err(error) => {
                    if matches!(error, FenceError::Refused { status } if Status(status).code() == Status::COMMAND_INTERRUPTED)
                    {
                        entry.interrupted.borrow_mut().insert(victim);
                    }
                    Err(error)
                }
            }
        })
        .await
    }
}

impl Drives for Fabric {
    fn device(&self, drive: DriveId) -> Option<Device> {
        let entry = self.entry(drive)?;
        let is_checked = entry.connection.get() == entry.transport.connection_number()
            && entry
                .connected_at
                .get()
                .is_none_or(|at| entry.confirmation.confirmed_at() >= Some(at));
        if is_checked && entry.confirmation.is_trusted() {
            entry.transport.device()
        } else {
            None
        }
    }
}

impl Lease for Fabric {
    fn confirmed_at(&self, drive: DriveId) -> Option<Timestamp> {
        let entry = self.entry(drive)?;
        entry.confirmation.need();
        entry.confirmation.confirmed_at()
    }
}
