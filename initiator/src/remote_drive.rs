//! A drive of another machine, for whoever decides about redundancy itself.
//!
//! Connected or not, it completes commands at once: without a connection every operation is Not Ready, and nothing
//! waits for a dead drive. The connection is made again for ever, with back-off. A reconnect never registers: a
//! registration that is missing says that this incarnation was fenced (`docs/design/overview.md`, "Registration"). Nor
//! does it compare identifiers: a namespace may have another one after its target has started again, and what a drive
//! is known by is its label.
//!
//! The one exception is an association that its [`Link`](crate::dial::Link) has superseded: operations wait while it is
//! replaced, which takes one attempt to connect at most.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::{oneshot, watch};
use weft_block::gather::Gaps;
use weft_block::{BlockDevice, BlockError, DeviceInfo, Durability, Io};
use weft_buffer::{Bytes, List};
use weft_proto::nvme::reservation::{PersistChange, RegisterAction, ReservationStatus, ReservationType};
use weft_proto::units::{Lba, LbaRange};

use crate::controller::Controller;
use crate::namespace::Namespace;
use crate::options::ConnectOptions;
use crate::path::{Path, PathState};
use crate::qpair::TRANSFER_BYTES_MAX;
use crate::reservation::ReservationError;

/// What a drive that was never reached says of itself: nothing can be read from it.
const UNKNOWN: DeviceInfo = DeviceInfo {
    block_bytes: 4096,
    blocks: 0,
    transfer_bytes_max: TRANSFER_BYTES_MAX,
    volatile_write_cache: true,
    deallocated_reads_zero: false,
};

/// One namespace over one path.
#[derive(Debug)]
pub struct RemoteDrive {
    path: Path,
    nsid: u32,
    /// As last seen, so that it survives a disconnection.
    info: Cell<Option<DeviceInfo>>,
}

impl RemoteDrive {
    /// Starts to connect. Runs on a `LocalRuntime`; the task ends with the drive.
    #[must_use]
    pub fn open(options: ConnectOptions, nsid: u32) -> Rc<Self> {
        let path = Path::open(options, nsid, None, Rc::new(|| {}));
        Rc::new(Self {
            path,
            nsid,
            info: Cell::new(None),
        })
    }

    /// Connected or not, and why not.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<PathState> {
        self.path.watch()
    }

    /// Waits until it is connected.
    pub async fn connected(&self) {
        let mut state = self.path.watch();
        // An error would say that the path is gone, which this drive holds.
        let _ = state.wait_for(|state| *state == PathState::Connected).await;
    }

    /// The controller, while it is connected.
    #[must_use]
    pub fn controller(&self) -> Option<Rc<Controller>> {
        Some(self.path.live()?.controller)
    }

    /// Whether operations are being held for an association that replaces the last one.
    #[must_use]
    pub fn is_replacing(&self) -> bool {
        self.path.is_replacing()
    }

    /// Registers `key` for this host, replacing whatever key it had, to persist through power loss where the drive
    /// can. Never done without being asked for.
    pub async fn reservation_register(&self, key: u64, deadline: Duration) -> Result<(), ReservationError> {
        let namespace = self.namespace().ok_or(ReservationError::NotConnected)?;
        let persist = if namespace.reservations_persist() {
            PersistChange::Set
        } else {
            PersistChange::Keep
        };
        self.within(deadline, async |controller| {
            let action = RegisterAction::Register;
            controller
                .reservation_register(self.nsid, action, 0, key, true, persist)
                .await
        })
        .await
    }

    /// Preempt and Abort: complete when none of the victim's commands is left in execution.
    ///
    /// # Errors
    /// [`ReservationError`]; Unknown after `deadline`: the victim may be fenced, or may be later.
    pub async fn reservation_preempt_and_abort(
        &self,
        rtype: ReservationType,
        key: u64,
        victim: u64,
        deadline: Duration,
    ) -> Result<(), ReservationError> {
        self.within(deadline, async |controller| {
            controller
                .reservation_preempt_and_abort(self.nsid, rtype, key, victim)
                .await
        })
        .await
    }

    /// Who is registered, and what is held.
    pub async fn reservation_report(
        &self,
        deadline: Duration,
    ) -> Result<ReservationStatus, ReservationError> {
        self.within(deadline, async |controller| {
            controller.reservation_report(self.nsid).await
        })
        .await
    }

    /// Whether the present association completes a command within `deadline`, and has lost none. If so, every command
    /// that was lost before this call belonged to an earlier association.
    pub async fn confirm_association(&self, deadline: Duration) -> bool {
        let confirmed = self.within(deadline, async |controller| {
            controller.reservation_report(self.nsid).await?;
            Ok(controller.is_intact())
        });
        confirmed.await == Ok(true)
    }

    /// Asks the controller and waits no longer than `deadline`. The command stays in flight: giving up on the
    /// completion is no reason to end the association.
    async fn within<T>(
        &self,
        deadline: Duration,
        ask: impl AsyncFnOnce(Rc<Controller>) -> Result<T, ReservationError>,
    ) -> Result<T, ReservationError> {
        let asked = async {
            let controller = match self.controller() {
                Some(controller) => controller,
                None => {
                    let (sender, replaced) = oneshot::channel();
                    self.path
                        .hold(Box::new(|live| drop(sender.send(Rc::clone(&live.controller)))));
                    replaced.await.map_err(|_| ReservationError::NotConnected)?
                }
            };
            ask(controller).await
        };
        match tokio::time::timeout(deadline, asked).await {
            Ok(outcome) => outcome,
            Err(_) => Err(ReservationError::Unknown),
        }
    }

    fn namespace(&self) -> Option<Rc<Namespace>> {
        let namespace = self.path.live()?.namespace;
        self.info.set(Some(namespace.info()));
        Some(namespace)
    }

    fn start<T: 'static>(&self, operation: impl FnOnce(&Namespace) -> Io<T> + 'static) -> Io<T> {
        if !self.is_replacing() {
            return self.start_now(operation);
        }
        let (sender, started) = oneshot::channel();
        self.path
            .hold(Box::new(|live| drop(sender.send(operation(&live.namespace)))));
        Io::running(async move { started.await.map_err(|_| BlockError::NotReady)?.await })
    }

    fn start_now<T: 'static>(&self, operation: impl FnOnce(&Namespace) -> Io<T>) -> Io<T> {
        match self.namespace() {
            Some(namespace) => operation(&namespace),
            None => Io::ready(Err(BlockError::NotReady)),
        }
    }
}

impl BlockDevice for RemoteDrive {
    /// As last seen; no blocks before it was first reached.
    fn info(&self) -> DeviceInfo {
        match self.namespace() {
            Some(namespace) => namespace.info(),
            None => self.info.get().unwrap_or(UNKNOWN),
        }
    }

    fn read(&self, range: LbaRange) -> Io<Bytes> {
        self.start(move |namespace| namespace.read(range))
    }

    fn read_gathered(&self, ranges: &[LbaRange], gaps: Gaps) -> Io<List<Bytes>> {
        let ranges = List::from(ranges);
        self.start(move |namespace| namespace.read_gathered(&ranges, gaps))
    }

    fn write(&self, start: Lba, data: &[Bytes], durability: Durability) -> Io<()> {
        if self.is_replacing() {
            let data = List::from(data);
            return self.start(move |namespace| namespace.write(start, &data, durability));
        }
        self.start_now(|namespace| namespace.write(start, data, durability))
    }

    fn write_zeroes(&self, range: LbaRange, deallocate: bool, durability: Durability) -> Io<()> {
        self.start(move |namespace| namespace.write_zeroes(range, deallocate, durability))
    }

    fn deallocate(&self, ranges: Vec<LbaRange>) -> Io<()> {
        self.start(|namespace| namespace.deallocate(ranges))
    }

    fn flush(&self) -> Io<()> {
        self.start(Namespace::flush)
    }
}
