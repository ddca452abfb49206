//! A controller: one host's association with a subsystem, or with the discovery subsystem.
//!
//! A controller holds the state of its properties, features and events, executes admin commands, and opens namespaces. Its
//! queue pairs come and go, on any [`Transport`]. Methods take the current time as an argument.
//!
//! Lifetime: a Connect on an admin queue creates a controller. The controller ends when that connection ends, or when the
//! host is silent past its keep-alive timeout, and all its connections close then. A controller in a guest lives as long as
//! the guest's virtual machine monitor is connected.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::task::Waker;
use std::time::Instant;

use futures_util::future::LocalBoxFuture;
use weft_buffer::Bytes;
use weft_proto::fabrics::TransportType;
use weft_proto::fabrics::command::FabricsCommand;
use weft_proto::fabrics::property::{
    Capabilities, Configuration, ControllerStatus, Property, ShutdownNotification,
};
use weft_proto::nvme::command::{AdminCommand, Cns};
use weft_proto::nvme::event::AsyncEvent;
use weft_proto::nvme::identify::IDENTIFY_BYTES;
use weft_proto::nvme::log::ReservationNotificationType;
use weft_proto::nvme::sqe::Sqe;
use weft_proto::nvme::status::Status;

use crate::connection::TIMER_LAG_MAX;
use crate::metrics;
use crate::namespace::{Admitted, Association, OpenNamespace};
use crate::outstanding::Outstanding;
use crate::proof::Proof;
use crate::registry::{Registry, Subsystem};
use crate::request::{Completion, Pieces, Request, TRANSFER_BYTES_MAX};
use crate::silence::{Heard, ReadEmpty, Silence};

pub(crate) use feature::kato;
pub(crate) use image::ControllerImage;

mod event;
mod feature;
mod identify;
mod image;
mod log_page;

/// The PCI vendor ID. The PCI-SIG assigns these IDs, and Weft has none. This value is unassigned, and drivers find an NVMe
/// controller by its class.
pub(crate) const PCI_VENDOR: u16 = 0x5746;

/// NVM Express 2.0.
pub(crate) const VERSION: u32 = 0x0002_0000;

/// Timeout for a change of CSTS.RDY, in units of 500 ms. The bit changes at once, but hosts need a value other than 0.
const READY_TIMEOUT_500MS: u8 = 15;

/// Granularity of the keep-alive timer (KAS), in units of 100 ms.
const KEEP_ALIVE_GRANULARITY_100MS: u16 = 1;

/// How a host reaches a controller. The controller's Identify data and the valid commands depend on the transport.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Transport {
    /// NVMe over Fabrics: properties instead of registers, and Connect instead of queues in memory.
    Fabrics(TransportType),
    /// A PCI Express function, with queues in the host's memory.
    Memory {
        /// Whether the doorbells may be in the host's memory too (Doorbell Buffer Config).
        doorbell_buffer: bool,
    },
}

/// A request from a connection, with its admission to a namespace. The admission is `None` if the namespace does not exist.
pub(crate) type IoRequest = Request<Option<Admitted>>;

/// How an admin command completes.
pub(crate) enum AdminOutcome {
    /// The command is complete.
    Now(Completion),
    /// The future returns the command's completion.
    Later(LocalBoxFuture<'static, Completion>),
    /// The command waits for an event. Its completion comes from [`Controller::poll_event`].
    Parked,
}

/// One host's association with a subsystem.
pub(crate) struct Controller {
    registry: Rc<Registry>,
    transport: Transport,
    association: Association,
    /// `None` for a discovery controller.
    subsystem: Option<Rc<Subsystem>>,
    cc: Cell<Configuration>,
    csts: Cell<ControllerStatus>,
    silence: Silence,
    features: RefCell<feature::Features>,
    events: RefCell<event::Events>,
    namespaces: RefCell<BTreeMap<u32, Rc<OpenNamespace>>>,
    /// The waker of each connection, by QID. A connection whose QID is missing here has to close.
    queues: RefCell<BTreeMap<u16, Option<Waker>>>,
    /// The commands that the host's dropped connections still have in devices. `None` for a discovery controller.
    outstanding: Option<Rc<Outstanding>>,
    /// The secrets that the host has proved on each queue's connection, by QID.
    proofs: RefCell<BTreeMap<u16, Proof>>,
    closed: Cell<Option<&'static str>>,
    is_draining: Cell<bool>,
    /// The limit on in-capsule data that Identify states in place of the transport's limit.
    pub(crate) capsule_bytes_preferred: Cell<Option<u32>>,
    _open: metrics::Open,
}

impl Controller {
    /// Creates a controller for an admin queue that has just connected, or for a PCI Express function.
    pub(crate) fn new(
        registry: Rc<Registry>,
        transport: Transport,
        association: Association,
        subsystem: Option<Rc<Subsystem>>,
        now: Instant,
    ) -> Rc<Self> {
        let outstanding = subsystem
            .as_ref()
            .map(|subsystem| subsystem.outstanding(&association.hostnqn, association.hostid));
        Rc::new(Self {
            registry,
            transport,
            outstanding,
            silence: Silence::new(association.kato, now),
            association,
            subsystem,
            cc: Cell::default(),
            csts: Cell::default(),
            features: RefCell::default(),
            events: RefCell::default(),
            namespaces: RefCell::default(),
            queues: RefCell::new(BTreeMap::from([(0, None)])),
            proofs: RefCell::default(),
            closed: Cell::new(None),
            is_draining: Cell::new(false),
            capsule_bytes_preferred: Cell::new(None),
            _open: metrics::Open::controller(),
        })
    }

    pub(crate) fn association(&self) -> &Association {
        &self.association
    }

    pub(crate) fn transport(&self) -> Transport {
        self.transport
    }

    pub(crate) fn is_discovery(&self) -> bool {
        self.subsystem.is_none()
    }

    pub(crate) fn is_of(&self, subsystem: &Rc<Subsystem>) -> bool {
        self.subsystem
            .as_ref()
            .is_some_and(|own| Rc::ptr_eq(own, subsystem))
    }

    pub(crate) fn subsystem(&self) -> Option<&Rc<Subsystem>> {
        self.subsystem.as_ref()
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.csts.get().ready()
    }

    pub(crate) fn status(&self) -> ControllerStatus {
        self.csts.get()
    }

    /// Sets Controller Fatal Status (CFS): the controller cannot continue until it is reset.
    pub(crate) fn set_fatal(&self) {
        let csts = self.csts.get().0 | ControllerStatus::FATAL;
        self.csts.set(ControllerStatus(csts));
    }

    /// Returns the number of I/O queues that the host may connect.
    pub(crate) fn io_queues(&self) -> u16 {
        let granted = self.features.borrow().io_queues;
        granted.unwrap_or_else(|| self.io_queues_max())
    }

    // Lifetime of the association and its queues.

    /// Ends the association, and tells all its connections to close.
    pub(crate) fn close(&self, reason: &'static str) {
        if self.closed.get().is_none() {
            let Association {
                subsystem, cntlid, ..
            } = &self.association;
            if self.is_discovery() {
                tracing::debug!(cntlid, reason, "discovery association closed");
            } else {
                tracing::info!(cntlid, %subsystem, reason, "association closed");
            }
            self.closed.set(Some(reason));
            self.registry.remove_controller(&self.association);
            // Close the devices now, not only when the last connection has drained.
            for open in self.namespaces.take().into_values() {
                open.close();
            }
            self.proofs.take();
            self.end_queues(0);
        }
    }

    /// Records the secret that a queue has proved, or ends the association if the secret was withdrawn after the Connect's
    /// check.
    pub(crate) fn add_proof(&self, qid: u16, proof: Proof) {
        if proof.holds(&self.registry, &self.association) {
            self.proofs.borrow_mut().insert(qid, proof);
        } else {
            self.close("its secret has been withdrawn");
        }
    }

    /// Ends the association if a queue has proved a secret that is no longer valid.
    pub(crate) fn check_proofs(&self) {
        for (qid, proof) in self.proofs.take() {
            self.add_proof(qid, proof);
        }
    }

    /// Ends the association as a shutdown does: each queue stops accepting commands, completes its commands in flight, and
    /// closes.
    pub(crate) fn drain(&self, reason: &'static str) {
        if !self.is_draining.replace(true) {
            let Association {
                subsystem, cntlid, ..
            } = &self.association;
            tracing::info!(cntlid, %subsystem, reason, "ending the association; the host will reconnect");
            self.queues
                .borrow()
                .values()
                .flatten()
                .for_each(Waker::wake_by_ref);
        }
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.is_draining.get()
    }

    /// Whether a queue's connection is to be closed.
    pub(crate) fn is_closed_for(&self, qid: u16) -> bool {
        !self.queues.borrow().contains_key(&qid)
    }

    /// Returns the count of commands that the host's dropped connections still have in devices.
    pub(crate) fn outstanding(&self) -> Option<&Rc<Outstanding>> {
        self.outstanding.as_ref()
    }

    /// Ends the queues from QID `first` on.
    ///
    /// Each queue counts as outstanding until its connection has reported the commands that are still in devices
    /// ([`Self::leave`]), because the host's next Connect may arrive before the connection's task runs.
    fn end_queues(&self, first: u16) {
        let ended = self.queues.borrow_mut().split_off(&first);
        if let Some(outstanding) = &self.outstanding {
            outstanding.add(ended.len());
        }
        for waker in ended.into_values().flatten() {
            waker.wake();
        }
    }

    /// Ends one I/O queue from the target's side (Disconnect).
    pub(crate) fn end_queue(&self, qid: u16) {
        let ended = self.queues.borrow_mut().remove(&qid);
        if ended.is_some()
            && let Some(outstanding) = &self.outstanding
        {
            outstanding.add(1);
        }
        if let Some(Some(waker)) = ended {
            waker.wake();
        }
    }

    /// Adds an I/O queue. Returns `false` if the queue is already connected.
    pub(crate) fn add_queue(&self, qid: u16) -> bool {
        let mut queues = self.queues.borrow_mut();
        if queues.contains_key(&qid) {
            return false;
        }
        queues.insert(qid, None);
        true
    }

    /// Records that a queue's connection has ended, with `running` commands still in a device. The end of the admin queue
    /// ends the controller.
    pub(crate) fn leave(&self, qid: u16, running: usize) {
        if let Some(outstanding) = &self.outstanding {
            outstanding.add(running);
        }
        if self.queues.borrow_mut().remove(&qid).is_none() {
            // The target has ended this queue, and has counted it as outstanding since then.
            if let Some(outstanding) = &self.outstanding {
                outstanding.finish_one();
            }
        } else if qid == 0 {
            self.close("admin queue closed");
        } else {
            self.wake_admin();
        }
    }

    pub(crate) fn has_io_queues(&self) -> bool {
        self.queues.borrow().range(1..).next().is_some()
    }

    /// Sets the waker of a queue's connection.
    pub(crate) fn set_waker(&self, qid: u16, waker: &Waker) {
        if let Some(slot) = self.queues.borrow_mut().get_mut(&qid)
            && !slot.as_ref().is_some_and(|known| known.will_wake(waker))
        {
            *slot = Some(waker.clone());
        }
    }

    pub(crate) fn wake_admin(&self) {
        if let Some(Some(waker)) = self.queues.borrow().get(&0) {
            waker.wake_by_ref();
        }
    }

    /// Records traffic from the host, which arrived no earlier than `arrived`, on a queue that was last drained at
    /// `read_empty`.
    ///
    /// If the host was silent past its keep-alive timeout, the association ends regardless of this traffic.
    pub(crate) fn handle_traffic(&self, arrived: Instant, now: Instant, read_empty: ReadEmpty) -> Heard {
        if self.silence.duration(now) > TIMER_LAG_MAX {
            // The admin queue's task owns the keep-alive timer, and has to move the timer's deadline.
            self.wake_admin();
        }
        let heard = self.silence.hear_delayed(arrived, now, read_empty);
        if heard == Heard::Expired {
            self.handle_timeout(now);
        }
        heard
    }

    /// Returns whether commands that were received earlier may still be executed `now`.
    pub(crate) fn judge(&self, now: Instant, read_empty: ReadEmpty) -> Heard {
        self.silence.judge(now, read_empty)
    }

    /// Returns the mark for a queue whose socket has just been drained.
    pub(crate) fn read_empty(&self) -> ReadEmpty {
        self.silence.read_empty()
    }

    /// Returns when the keep-alive timeout expires, unless traffic arrives first.
    pub(crate) fn keep_alive_deadline(&self) -> Option<Instant> {
        self.silence.deadline()
    }

    /// Ends the association if its keep-alive timeout has expired at `now`.
    pub(crate) fn handle_timeout(&self, now: Instant) {
        if self.closed.get().is_none() && self.keep_alive_deadline().is_some_and(|deadline| now >= deadline) {
            metrics::keep_alive_expired();
            self.close("keep-alive timeout");
        }
    }

    // Namespaces.

    /// Returns a namespace, and opens it at its first use.
    pub(crate) fn namespace(&self, nsid: u32) -> Option<Rc<OpenNamespace>> {
        if let Some(open) = self.namespaces.borrow().get(&nsid) {
            return Some(Rc::clone(open));
        }
        if self.closed.get().is_some() {
            return None;
        }
        let namespace = self.subsystem.as_ref()?.namespaces.borrow().get(&nsid).cloned()?;
        // No borrow is held here, because a device factory may access the registry.
        let open = Rc::new(OpenNamespace::open(namespace, &self.association));
        self.namespaces.borrow_mut().insert(nsid, Rc::clone(&open));
        Some(open)
    }

    pub(crate) fn forget_namespace(&self, nsid: u32) {
        let forgotten = self.namespaces.borrow_mut().remove(&nsid);
        if let Some(open) = forgotten {
            open.close();
        }
    }

    /// Admits an I/O command to its namespace. Call this as soon as the command arrives.
    pub(crate) fn admit(&self, sqe: &Sqe) -> Option<Admitted> {
        self.namespace(sqe.nsid.get()).map(|open| open.admit())
    }

    // Events.

    /// Raises an asynchronous event, which is reported if the host has enabled that event.
    pub(crate) fn raise(&self, event: AsyncEvent) {
        if self.events.borrow_mut().raise(event) {
            self.wake_admin();
        }
    }

    pub(crate) fn namespace_changed(&self, nsid: u32) {
        self.events.borrow_mut().namespace_changed(nsid);
        self.raise(AsyncEvent::NAMESPACE_CHANGED);
    }

    pub(crate) fn reservation_notice(&self, nsid: u32, kind: ReservationNotificationType) {
        if self.features.borrow().masks_reservation_notice(nsid, kind) {
            return;
        }
        self.events.borrow_mut().reservation_notice(nsid, kind);
        self.raise(AsyncEvent::RESERVATION_LOG);
    }

    /// Returns the completion of an Asynchronous Event Request, if one is ready.
    pub(crate) fn poll_event(&self) -> Option<Completion> {
        let mut events = self.events.borrow_mut();
        let (cid, status, result) = match events.poll_ended() {
            Some(cid) => (cid, Status::ABORT_REQUESTED, 0),
            None => {
                let (cid, event) = events.poll()?;
                (cid, Status::SUCCESS, u64::from(event.0))
            }
        };
        Some(Completion {
            cid,
            status,
            result,
            data: Pieces::new(),
        })
    }

    // Commands of the admin queue.

    /// Executes a command of the admin queue other than Connect.
    pub(crate) fn handle_admin(self: &Rc<Self>, request: &IoRequest) -> AdminOutcome {
        if matches!(self.transport, Transport::Fabrics(_)) && FabricsCommand::is_fabrics(&request.sqe) {
            return AdminOutcome::Now(self.handle_fabrics(request));
        }
        if !self.is_ready() {
            return AdminOutcome::Now(request.complete(Status::COMMAND_SEQUENCE_ERROR));
        }
        let command = match AdminCommand::parse(&request.sqe) {
            Ok(command) => command,
            Err(status) => return AdminOutcome::Now(request.complete(status)),
        };
        let reply = match command {
            // Check the length first, because reading the page may clear it.
            AdminCommand::GetLogPage(page)
                if page.bytes > request.reply_bytes_max.into() && page.bytes <= TRANSFER_BYTES_MAX.into() =>
            {
                Err(Status::INVALID_SGL_LENGTH.dnr())
            }
            AdminCommand::Identify {
                cns: Cns::NAMESPACE,
                nsid,
                ..
            } if request.reply_bytes_max as usize >= IDENTIFY_BYTES
                && let Some(open) = self.volume(nsid) =>
            {
                return AdminOutcome::Later(Box::pin(identify::identify_volume(open, request.cid())));
            }
            AdminCommand::GetLogPage(page) => self.log_page(&page),
            AdminCommand::Identify { cns, csi, nsid, .. } => self.identify(cns, csi, nsid),
            // Abort is best effort, and never aborts here: a command is in a device or complete. Bit 0 says "not aborted".
            AdminCommand::Abort { .. } => {
                return AdminOutcome::Now(request.complete(Status::SUCCESS).with_result(1));
            }
            AdminCommand::SetFeatures {
                fid,
                save,
                nsid,
                value,
            } => {
                return self.set_feature(request, fid, save, nsid, value);
            }
            AdminCommand::GetFeatures { fid, sel, nsid, .. } => {
                return AdminOutcome::Now(self.get_feature(request, fid, sel, nsid));
            }
            AdminCommand::AsyncEventRequest => {
                return if self.events.borrow_mut().park(request.cid()) {
                    AdminOutcome::Parked
                } else {
                    AdminOutcome::Now(request.complete(Status::ASYNC_EVENT_LIMIT_EXCEEDED.dnr()))
                };
            }
            AdminCommand::KeepAlive => Ok(Vec::new()),
        };
        AdminOutcome::Now(with_data(request, reply))
    }

    /// Adds an I/O command that has failed to the error log.
    #[inline]
    pub(crate) fn note_completion(&self, sqid: u16, completion: &Completion) {
        if !completion.status.is_success()
            && let Some(subsystem) = &self.subsystem
        {
            subsystem.health.log(sqid, completion);
        }
    }

    fn handle_fabrics(&self, request: &IoRequest) -> Completion {
        let reply = FabricsCommand::parse(&request.sqe).and_then(|command| match command {
            FabricsCommand::PropertyGet { property, wide } => self.property(property, wide),
            FabricsCommand::PropertySet {
                property,
                wide: false,
                value,
            } if property == Property::CC => {
                self.configure(Configuration(value as u32));
                Ok(0)
            }
            FabricsCommand::PropertySet { .. } => Err(Status::INVALID_FIELD.dnr()),
            FabricsCommand::Connect(_) => Err(Status::COMMAND_SEQUENCE_ERROR.dnr()),
            // Disconnect is valid only on an I/O queue.
            FabricsCommand::Disconnect => Err(Status::INVALID_QUEUE_TYPE.dnr()),
        });
        match reply {
            Ok(value) => request.complete(Status::SUCCESS).with_result(value),
            Err(status) => request.complete(status),
        }
    }

    fn property(&self, property: Property, wide: bool) -> Result<u64, Status> {
        match (property, wide) {
            (Property::CAP, true) => {
                let mqes_z = self.registry.config().queue_entries_max - 1;
                Ok(Capabilities::new(mqes_z, READY_TIMEOUT_500MS)
                    .with_ready_timeouts()
                    .0)
            }
            (Property::CRTO, false) => Ok(READY_TIMEOUT_500MS.into()),
            (Property::VS, false) => Ok(u64::from(VERSION)),
            (Property::CC, false) => Ok(u64::from(self.cc.get().0)),
            (Property::CSTS, false) => Ok(u64::from(self.csts.get().0)),
            // Subsystem reset is not supported and reads as 0.
            (Property::NSSR, false) => Ok(0),
            _ => Err(Status::INVALID_FIELD.dnr()),
        }
    }

    /// Applies a new Controller Configuration (CC).
    pub(crate) fn configure(&self, cc: Configuration) {
        let before = self.cc.replace(cc);
        if cc.enabled() && !before.enabled() {
            // Only the NVM command set and 4 KiB pages are supported.
            let supported = matches!(cc.command_set(), 0 | 0b110) && cc.page_shift() == 0;
            self.csts.set(ControllerStatus(if supported {
                ControllerStatus::READY
            } else {
                ControllerStatus::FATAL
            }));
        }
        if !cc.enabled() && before.enabled() {
            self.reset();
        }
        // This also applies if a host has left the shutdown notification in CC when it enabled the controller again.
        if cc.shutdown() == ShutdownNotification::Requested && !self.csts.get().shutdown_complete() {
            self.end_queues(1);
            self.csts.set(ControllerStatus(
                self.csts.get().0 | ControllerStatus::SHUTDOWN_COMPLETE,
            ));
        }
    }

    /// Performs a controller reset. The association stays, but its I/O queues end and its features return to their defaults.
    fn reset(&self) {
        self.end_queues(1);
        self.csts.set(ControllerStatus::default());
        self.features.take();
        match self.transport {
            // The admin queue's connection stays, so its pending Asynchronous Event Requests have to be completed.
            Transport::Fabrics(_) => self.events.borrow_mut().reset(),
            Transport::Memory { .. } => _ = self.events.take(),
        }
    }
}

/// Completes a command with data for the host. The data has to fit the command's SGL.
fn with_data(request: &IoRequest, reply: Result<Vec<u8>, Status>) -> Completion {
    match reply {
        Ok(data) if data.is_empty() => request.complete(Status::SUCCESS),
        Ok(data) if data.len() > request.reply_bytes_max as usize => {
            request.complete(Status::INVALID_SGL_LENGTH.dnr())
        }
        Ok(data) => request.complete(Status::SUCCESS).with_data([Bytes::from(data)]),
        Err(status) => request.complete(status),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use weft_proto::id::HostId;

    use super::*;
    use crate::registry::RegistryConfig;

    fn controller(kato: Option<Duration>, now: Instant) -> Rc<Controller> {
        let registry = Registry::new(RegistryConfig::default());
        let association = Association {
            hostnqn: "nqn.host".parse().unwrap(),
            hostid: HostId([1; 16]),
            cntlid: 1,
            subsystem: "nqn.subsystem".parse().unwrap(),
            kato,
        };
        Controller::new(
            registry,
            Transport::Fabrics(TransportType::Tcp),
            association,
            None,
            now,
        )
    }

    #[test]
    fn a_host_is_given_up_exactly_at_its_timeout_and_traffic_moves_it() {
        let start = Instant::now();
        let kato = Duration::from_secs(15);
        let controller = controller(Some(kato), start);
        controller.handle_timeout(start + kato - Duration::from_millis(1));
        assert!(!controller.is_closed_for(0));
        let heard = start + Duration::from_secs(10);
        assert_eq!(
            controller.handle_traffic(heard, heard, controller.read_empty()),
            Heard::InTime
        );
        controller.handle_timeout(start + kato);
        assert!(!controller.is_closed_for(0));
        assert_eq!(controller.keep_alive_deadline(), Some(heard + kato));
        controller.handle_timeout(heard + kato);
        assert!(controller.is_closed_for(0));
    }

    #[test]
    fn without_a_timeout_a_host_may_be_silent_for_ever() {
        let start = Instant::now();
        let controller = controller(None, start);
        controller.handle_timeout(start + Duration::from_secs(1 << 20));
        assert!(!controller.is_closed_for(0));
    }

    #[test]
    fn queues_that_a_close_ends_are_outstanding_until_their_connections_have_left() {
        let registry = Registry::new(RegistryConfig::default());
        let subnqn: weft_proto::nqn::Nqn = "nqn.subsystem".parse().unwrap();
        registry
            .add_subsystem(crate::SubsystemConfig {
                nqn: subnqn.clone(),
                serial: "1".into(),
                model: "1".into(),
                hosts: crate::AllowedHosts::Any,
                namespaces_max: 1,
                traffic_keeps_alive: false,
            })
            .unwrap();
        let subsystem = registry.subsystem(&subnqn);
        let association = controller(None, Instant::now()).association().clone();
        let controller = Controller::new(
            registry,
            Transport::Fabrics(TransportType::Tcp),
            association,
            subsystem,
            Instant::now(),
        );
        let dropped = || controller.outstanding().unwrap().dropped();
        assert!(controller.add_queue(1) && controller.add_queue(2));
        controller.leave(2, 0);
        assert_eq!(dropped(), 0, "it ended by itself, with nothing in a device");
        controller.leave(0, 0);
        assert_eq!(dropped(), 1, "queue 1 has not said anything yet");
        controller.leave(1, 3);
        assert_eq!(dropped(), 3, "its commands");
    }
}
