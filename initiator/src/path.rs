//! One path to a namespace, which reconnects for as long as the path exists.
//!
//! A task connects, handles the controller's events, and reconnects with back-off when the association ends. The controller
//! and the namespace are replaced together. A handle to the former namespace keeps failing as its lost connection does. A
//! path never registers, acquires a reservation or writes by itself.
//!
//! When the link supersedes an association, the path replaces the association without losing a command: new operations are
//! held, operations in flight complete, and the held operations start on the next association. The next association cannot
//! be opened first, because a drive ends a host's association when that host connects again.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::sync::{Notify, watch};
use weft_proto::nvme::command::LogPageId;
use weft_proto::nvme::event::AsyncEvent;
use weft_proto::nvme::log::{AnaState, ReservationNotification, ReservationNotificationType};
use zerocopy::FromBytes as _;

use crate::association::Events;
use crate::controller::Controller;
use crate::namespace::Namespace;
use crate::options::{AdminError, ConnectError, ConnectOptions};
use crate::qpair::CloseReason;

/// The first and the longest pause between attempts to connect. A peer that was reset is back within milliseconds, and a
/// peer that is down costs one attempt per second.
const BACKOFF_MIN: Duration = Duration::from_millis(10);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// The interval at which the ANA log page is polled while the namespace is not accessible. Guessed: a controller that sends
/// ANA change events reports a change sooner anyway.
const UNSETTLED_POLL: Duration = Duration::from_millis(100);

/// The connection state of a path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PathState {
    /// The first attempt to connect has not finished.
    Connecting,
    /// Commands can be submitted.
    Connected,
    /// Commands fail at once with Not Ready, while the path keeps trying to connect.
    Disconnected(DisconnectReason),
}

/// Why a path is not connected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DisconnectReason {
    /// The association ended.
    #[error(transparent)]
    Closed(#[from] CloseReason),
    /// The last attempt to connect failed.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The controller responded, but the namespace is missing, unusable or has been replaced.
    #[error(transparent)]
    Namespace(#[from] AdminError),
}

/// The controller and the namespace of the current association.
#[derive(Clone, Debug)]
pub(crate) struct Live {
    pub(crate) controller: Rc<Controller>,
    pub(crate) namespace: Rc<Namespace>,
}

/// An operation that waits for the next association. The operation is dropped if the attempt to connect fails.
pub(crate) type Held = Box<dyn FnOnce(&Live)>;

/// The UUID and the block size on which all paths to one namespace must agree. The first path that connects sets them.
#[derive(Debug, Default)]
pub(crate) struct Identity(Cell<Option<(Option<[u8; 16]>, u32)>>);

impl Identity {
    fn accepts(&self, namespace: &Namespace) -> bool {
        use weft_block::BlockDevice as _;
        let found = (namespace.uuid(), namespace.info().block_bytes);
        match self.0.get() {
            None => {
                self.0.set(Some(found));
                true
            }
            Some(known) => known == found,
        }
    }
}

/// The handle of a path. Dropping the handle ends the path's task and its association.
pub(crate) struct Path {
    shared: Rc<Shared>,
    task: tokio::task::AbortHandle,
}

/// The state that a path's handle shares with the path's task.
struct Shared {
    options: ConnectOptions,
    nsid: u32,
    /// `None` if the user of the path checks the namespace's identity itself.
    identity: Option<Rc<Identity>>,
    live: RefCell<Option<Live>>,
    state: watch::Sender<PathState>,
    /// The namespace's ANA state on this path. Optimized if the controller does not report ANA states.
    ana: Cell<AnaState>,
    /// The Command Quiesce Time of the controller that was connected last.
    command_quiesce: Cell<Duration>,
    /// A command has failed on this path, and the ANA state has not been read since.
    in_doubt: Cell<bool>,
    /// The operations that wait for the next association. `Some` while the association is being replaced.
    held: RefCell<Option<Vec<Held>>>,
    /// Wakes the task to read the ANA state.
    poll_ana: Notify,
    /// Called after any change that may make a path usable or unusable.
    changed: Rc<dyn Fn()>,
    /// Called for each reservation notification. With `None`, the notification log page is not read.
    notified: RefCell<Option<Notified>>,
}

/// A callback for reservation notifications.
pub(crate) type Notified = Rc<dyn Fn(ReservationNotificationType)>;

impl std::fmt::Debug for Path {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Path")
            .field("address", &self.shared.options.address)
            .field("state", &*self.shared.state.borrow())
            .field("ana", &self.shared.ana.get())
            .finish_non_exhaustive()
    }
}

impl Path {
    /// Spawns the task that keeps the path connected. Runs on a `LocalRuntime`.
    pub(crate) fn open(
        options: ConnectOptions,
        nsid: u32,
        identity: Option<Rc<Identity>>,
        changed: Rc<dyn Fn()>,
    ) -> Self {
        let shared = Rc::new(Shared {
            options,
            nsid,
            identity,
            live: RefCell::default(),
            state: watch::Sender::new(PathState::Connecting),
            ana: Cell::new(AnaState::OPTIMIZED),
            command_quiesce: Cell::default(),
            in_doubt: Cell::new(false),
            held: RefCell::default(),
            poll_ana: Notify::new(),
            changed,
            notified: RefCell::default(),
        });
        let task = tokio::task::spawn_local(keep(shared.clone())).abort_handle();
        Self { shared, task }
    }

    pub(crate) fn options(&self) -> &ConnectOptions {
        &self.shared.options
    }

    pub(crate) fn set_notified(&self, notified: Notified) {
        self.shared.notified.replace(Some(notified));
    }

    /// Returns the controller and the namespace, or `None` unless the association is open.
    pub(crate) fn live(&self) -> Option<Live> {
        let live = self.shared.live.borrow().clone()?;
        live.controller.closed_reason().is_none().then_some(live)
    }

    /// Whether the association is being replaced. Meanwhile, new operations should go to [`Self::hold`].
    pub(crate) fn is_replacing(&self) -> bool {
        self.shared.held.borrow().is_some()
    }

    /// Starts `operation` once the next association is up. Drops `operation` unless a replacement is in progress.
    pub(crate) fn hold(&self, operation: Held) {
        if let Some(held) = &mut *self.shared.held.borrow_mut() {
            held.push(operation);
        }
    }

    /// Returns the current state. The receivers from `watch` see the end of an association a moment later.
    pub(crate) fn state(&self) -> PathState {
        let live = self.shared.live.borrow();
        let closed = live.as_ref().and_then(|live| live.controller.closed_reason());
        closed.map_or_else(
            || self.shared.state.borrow().clone(),
            |reason| PathState::Disconnected(reason.into()),
        )
    }

    pub(crate) fn watch(&self) -> watch::Receiver<PathState> {
        self.shared.state.subscribe()
    }

    /// Returns the ANA state on this path, or `None` while the state is in doubt.
    pub(crate) fn ana(&self) -> Option<AnaState> {
        (!self.shared.in_doubt.get()).then(|| self.shared.ana.get())
    }

    /// Returns how long a command that was lost on this path may still take effect, as the last controller reported.
    pub(crate) fn command_quiesce(&self) -> Duration {
        self.shared.command_quiesce.get()
    }

    /// Marks the ANA state as in doubt after a failed command, so that the path is not chosen until the state is read again.
    pub(crate) fn doubt(&self) {
        self.shared.in_doubt.set(true);
        self.shared.poll_ana.notify_one();
    }
}

impl Drop for Path {
    fn drop(&mut self) {
        self.task.abort();
        self.shared.live.replace(None);
        self.shared.held.take();
    }
}

impl Shared {
    async fn connect(&self) -> Result<(Live, Events), DisconnectReason> {
        let controller = Controller::connect(self.options.clone()).await?;
        // Subscribe before identifying the namespace. After an event that was missed, the controller would report no further
        // change.
        let events = controller.events();
        let namespace = controller.namespace(self.nsid).await?;
        if self
            .identity
            .as_ref()
            .is_some_and(|identity| !identity.accepts(&namespace))
        {
            return Err(AdminError::Replaced { nsid: self.nsid }.into());
        }
        let live = Live {
            controller,
            namespace,
        };
        Ok((live, events))
    }

    fn set_state(&self, state: PathState) {
        self.state.send_replace(state);
        (self.changed)();
    }

    /// Reads one reservation notification. The controller raises the event again if more notifications are queued.
    async fn read_notification(&self, live: &Live) {
        let Some(notified) = self.notified.borrow().clone() else {
            return;
        };
        let bytes = size_of::<ReservationNotification>() as u32;
        if let Ok(page) = live
            .controller
            .log_page(LogPageId::RESERVATION_NOTIFICATION, 0, bytes)
            .await
            && let Ok(page) = ReservationNotification::read_from_bytes(&page)
            && page.nsid.get() == self.nsid
        {
            notified(page.notification);
        }
    }

    /// Reads and stores the ANA state. Returns whether the namespace is accessible, so that the state needs no polling.
    async fn read_ana(&self, live: &Live) -> bool {
        let state = if live.controller.info().ana {
            match live.controller.ana_log().await {
                Ok(log) => log
                    .groups
                    .iter()
                    .find(|group| group.nsids.contains(&self.nsid))
                    .map_or(AnaState::INACCESSIBLE, |group| group.state),
                Err(error) => {
                    tracing::debug!(
                        %error,
                        "cannot read the ANA log page; treating the path as inaccessible"
                    );
                    AnaState::INACCESSIBLE
                }
            }
        } else {
            AnaState::OPTIMIZED
        };
        self.ana.set(state);
        self.in_doubt.set(false);
        state.is_accessible()
    }
}

/// Connects the path, and reconnects it, until the task is aborted.
async fn keep(path: Rc<Shared>) {
    let mut backoff = BACKOFF_MIN;
    let mut random = SmallRng::from_os_rng();
    loop {
        match path.connect().await {
            Ok((live, events)) => {
                let begun = Instant::now();
                let reason = serve(&path, live, events).await;
                path.live.replace(None);
                let Some(reason) = reason else {
                    tracing::info!(address = %path.options.address, nsid = path.nsid, "replacing the association");
                    continue;
                };
                tracing::warn!(
                    address = %path.options.address, nsid = path.nsid, %reason,
                    "path lost; reconnecting"
                );
                path.set_state(PathState::Disconnected(reason));
                // Reset the back-off only after an association that lasted. Some peers accept every connection and then
                // close it, such as a proxy in front of a target that is down.
                if begun.elapsed() > BACKOFF_MAX {
                    backoff = BACKOFF_MIN;
                }
            }
            Err(reason) => {
                path.held.take();
                // Log a repeated reason only once, or an address that is down would fill the log.
                let told = *path.state.borrow() == PathState::Disconnected(reason.clone());
                if !told {
                    tracing::warn!(
                        address = %path.options.address, nsid = path.nsid, %reason,
                        "cannot connect the path; retrying"
                    );
                    path.set_state(PathState::Disconnected(reason));
                }
            }
        }
        // Add jitter, so that the many paths to a restarted node do not all connect at once.
        let pause = backoff.mul_f64(random.random_range(0.75..1.25));
        tokio::time::sleep(pause).await;
        backoff = (backoff * 2).min(BACKOFF_MAX);
    }
}

/// Handles the events of an association until it ends. Returns `None` if the association was ended to be replaced.
async fn serve(path: &Shared, live: Live, mut events: Events) -> Option<DisconnectReason> {
    let mut superseded = pin!(live.controller.superseded());
    let mut closed = pin!(live.controller.closed());
    let mut settled = path.read_ana(&live).await;
    path.command_quiesce.set(live.controller.info().command_quiesce);
    path.live.replace(Some(live.clone()));
    for operation in path.held.take().into_iter().flatten() {
        operation(&live);
    }
    tracing::info!(address = %path.options.address, nsid = path.nsid, ana = ?path.ana.get(), "path up");
    path.set_state(PathState::Connected);
    loop {
        let event = tokio::select! {
            reason = &mut closed => return Some(reason.into()),
            () = &mut superseded => {
                path.held.replace(Some(Vec::new()));
                live.controller.drained().await;
                live.controller.abandon(CloseReason::Disconnected);
                return None;
            }
            () = path.poll_ana.notified() => Some(AsyncEvent::ANA_CHANGE),
            () = tokio::time::sleep(UNSETTLED_POLL), if !settled => Some(AsyncEvent::ANA_CHANGE),
            event = events.next() => event,
        };
        match event {
            None => return Some(closed.await.into()),
            Some(AsyncEvent::ANA_CHANGE) => {
                settled = path.read_ana(&live).await;
                (path.changed)();
            }
            Some(AsyncEvent::NAMESPACE_CHANGED) => {
                // Reading the list clears the event. The list's contents do not matter, because this namespace is refreshed
                // in any case.
                let _ = live.controller.changed_namespaces().await;
                match live.namespace.refresh().await {
                    Ok(_) => (path.changed)(),
                    Err(AdminError::Lost { .. }) => {}
                    Err(error) => {
                        live.controller.abandon(CloseReason::GivenUp);
                        return Some(error.into());
                    }
                }
            }
            Some(AsyncEvent::RESERVATION_LOG) => path.read_notification(&live).await,
            Some(_) => {}
        }
    }
}
