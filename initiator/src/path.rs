//! One way to a namespace, kept open for ever.
//!
//! A task connects, watches, and connects again with back-off when the association ends. What is live is replaced as a
//! whole; a handle that was taken before answers as its lost connection does. A path never registers, acquires or
//! writes anything by itself.
//!
//! An association that its link has superseded is replaced without a lost command: new operations are held, those in
//! flight complete, and the held ones start on the next association. Opening that first would not do, since a drive
//! ends a host's association when the host connects again.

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

/// First and longest pause between attempts to connect. A reset peer is back within milliseconds; one that is down
/// costs an attempt a second.
const BACKOFF_MIN: Duration = Duration::from_millis(10);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// While access states are unsettled they are read again this often, events or not. A guess: an event tells sooner,
/// where the controller sends any.
const UNSETTLED_POLL: Duration = Duration::from_millis(100);

/// Where a path stands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PathState {
    /// The first attempt is not finished.
    Connecting,
    /// Commands can be submitted.
    Connected,
    /// Commands are answered Not Ready at once; attempts go on.
    Disconnected(DisconnectReason),
}

/// Why a path is not connected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DisconnectReason {
    /// The association ended.
    #[error(transparent)]
    Closed(#[from] CloseReason),
    /// The last attempt failed.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The controller is there, the namespace is not.
    #[error(transparent)]
    Namespace(#[from] AdminError),
}

/// What is connected now.
#[derive(Clone, Debug)]
pub(crate) struct Live {
    pub(crate) controller: Rc<Controller>,
    pub(crate) namespace: Rc<Namespace>,
}

/// An operation that waits for the next association. It is dropped if there is none.
pub(crate) type Held = Box<dyn FnOnce(&Live)>;

/// What every path to one namespace has to agree on. Set by the first that connects.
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

/// A path. Dropping it ends its task and its association.
pub(crate) struct Path {
    shared: Rc<Shared>,
    task: tokio::task::AbortHandle,
}

/// What a path's handle and its task both look at.
struct Shared {
    options: ConnectOptions,
    nsid: u32,
    /// `None` where whoever uses the path looks himself which namespace it is.
    identity: Option<Rc<Identity>>,
    live: RefCell<Option<Live>>,
    state: watch::Sender<PathState>,
    /// Of the namespace on this path; optimized where the controller has no such states.
    ana: Cell<AnaState>,
    /// Of the controller that was connected last.
    command_quiesce: Cell<Duration>,
    /// The access state is in doubt: a command was refused, and the log has not been read since.
    in_doubt: Cell<bool>,
    /// `Some` while the association is being replaced.
    held: RefCell<Option<Vec<Held>>>,
    /// Wakes the task to look at the access state.
    look: Notify,
    /// Called after any change that may make a path usable or unusable.
    changed: Rc<dyn Fn()>,
    /// Called for each reservation notification. Without it they are not read.
    notified: RefCell<Option<Notified>>,
}

/// Takes a reservation notification.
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
    /// Starts to keep a path. Runs on a `LocalRuntime`.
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
            look: Notify::new(),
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

    /// What is connected, if anything is.
    pub(crate) fn live(&self) -> Option<Live> {
        let live = self.shared.live.borrow().clone()?;
        live.controller.closed_reason().is_none().then_some(live)
    }

    /// Whether the association is being replaced. New operations should go to [`Self::hold`] then.
    pub(crate) fn is_replacing(&self) -> bool {
        self.shared.held.borrow().is_some()
    }

    /// Starts `operation` when the replacement has succeeded.
    pub(crate) fn hold(&self, operation: Held) {
        if let Some(held) = &mut *self.shared.held.borrow_mut() {
            held.push(operation);
        }
    }

    /// Where it stands now, which its watchers hear of a moment later.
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

    /// Access state on this path; `None` while it is in doubt.
    pub(crate) fn ana(&self) -> Option<AnaState> {
        (!self.shared.in_doubt.get()).then(|| self.shared.ana.get())
    }

    /// How long what was lost on this path may still take effect, by what its controller said last.
    pub(crate) fn command_quiesce(&self) -> Duration {
        self.shared.command_quiesce.get()
    }

    /// A command was refused on this path: nothing is sent there until the access state has been read again.
    pub(crate) fn doubt(&self) {
        self.shared.in_doubt.set(true);
        self.shared.look.notify_one();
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
        // From before the namespace is looked at: a change that nobody heard of would be the last one told.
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

    /// Reads one reservation notification. The controller raises the event again if it has more.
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

    /// Reads the access state. Answers whether it is one that stays by itself.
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

/// Keeps a path until it is aborted.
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
                // Some take every connection and end it, as a proxy before a target that is down.
                if begun.elapsed() > BACKOFF_MAX {
                    backoff = BACKOFF_MIN;
                }
            }
            Err(reason) => {
                path.held.take();
                // Told once: an address that is down would fill the log.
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
        // Jitter, so that many paths to a node that returns do not come at once.
        let pause = backoff.mul_f64(random.random_range(0.75..1.25));
        tokio::time::sleep(pause).await;
        backoff = (backoff * 2).min(BACKOFF_MAX);
    }
}

/// Watches a connected path until it ends. Returns `None` if it was ended in order to be replaced.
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
            () = path.look.notified() => Some(AsyncEvent::ANA_CHANGE),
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
                // Which ones does not matter: this one is looked at. Reading the list clears the event.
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
