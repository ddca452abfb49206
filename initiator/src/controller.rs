//! The host's handle to a controller that has been connected, enabled and identified, and that is kept alive.
//!
//! A controller lives until its association ends, which [`Controller::closed`] reports, or until the last handle to it and
//! to its namespaces is dropped. It never reconnects: [`crate::RemoteDrive`] and [`crate::Multipath`] connect a new
//! controller.
//!
//! NVM Express Base Specification 2.0, "Controller Initialization" (message-based) and "Fabrics Command Set".

mod authenticate;
mod establish;

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use weft_buffer::{Bytes, BytesMut};
use weft_proto::fabrics::command::FabricsCommand;
use weft_proto::fabrics::property::{Configuration, ControllerStatus, Property};
use weft_proto::nvme::NSID_ALL;
use weft_proto::nvme::command::{Cns, LogPageId, submit};
use weft_proto::nvme::identify::{self, IDENTIFY_BYTES, IdentifyNamespace};
use weft_proto::nvme::log::AnaLog;
use weft_proto::nvme::sqe::Sqe;
use weft_proto::nvme::status::Status;
use zerocopy::FromBytes;

use crate::association::{Association, Events};
use crate::connection::{Connection, PendingCompletion};
use crate::metrics::{self, Recorder};
use crate::namespace::Namespace;
use crate::options::{AdminError, ConnectError, ConnectOptions};
use crate::qpair::{CloseReason, Command, CommandError, Completion, Payload};

/// Longest ANA log page that the host reads. It bounds how much a controller can make the host fetch.
const LOG_BYTES_MAX: u32 = 4 << 20;

/// The capabilities and limits that a controller has reported.
#[derive(Clone, Debug)]
pub struct ControllerInfo {
    /// Longest transfer of one command, in bytes: MDTS, at most `TRANSFER_BYTES_MAX`.
    pub transfer_bytes_max: u32,
    /// Whether a completed write can be lost with power.
    pub volatile_write_cache: bool,
    /// Whether the controller reports ANA states for its namespaces.
    pub ana: bool,
    /// Whether the controller supports Write Zeroes.
    pub write_zeroes: bool,
    /// Whether the controller supports Dataset Management.
    pub dataset_management: bool,
    /// Whether the controller supports reservations.
    pub reservations: bool,
    /// Whether the controller supports fused Compare and Write.
    pub compare_and_write: bool,
    /// Whether the controller supports Copy.
    pub copy: bool,
    /// Whether the controller supports Weft's Gather Read.
    pub gather_read: bool,
    /// Most in-capsule data of an I/O command, in bytes.
    pub capsule_bytes_max: u32,
    /// Most ranges in one Dataset Management command.
    pub dsm_ranges_max: u16,
    /// Most blocks in one range of a Dataset Management command.
    pub dsm_range_blocks_max: u32,
    /// Command Quiesce Time: how long after the loss of an association the controller may still start its commands.
    pub command_quiesce: Duration,
    /// The number of I/O queues that the controller has granted.
    pub io_queues: u16,
    /// Whether one of the I/O queues carries only reservation commands.
    pub reservation_queue: bool,
    /// Most outstanding commands per I/O queue.
    pub queue_depth: u16,
}

/// A connected controller.
pub struct Controller {
    info: ControllerInfo,
    options: ConnectOptions,
    admin: Rc<Connection>,
    io: Vec<Rc<Connection>>,
    /// The dedicated I/O queue for reservation commands, if any. Not part of `io`.
    reservations: Option<Rc<Connection>>,
    next_io: Cell<usize>,
    association: Rc<Association>,
    pub(crate) recorder: Recorder,
}

impl std::fmt::Debug for Controller {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Controller")
            .field("info", &self.info)
            .field("closed", &self.closed_reason())
            .finish_non_exhaustive()
    }
}

impl Controller {
    /// Connects, enables the controller and opens its I/O queues. Runs on a `LocalRuntime`.
    pub async fn connect(options: ConnectOptions) -> Result<Rc<Self>, ConnectError> {
        let result = authenticate::connect(options).await;
        metrics::connect_finished(result.is_ok());
        result.map(Rc::new)
    }

    /// Returns the controller's capabilities and limits.
    #[must_use]
    pub fn info(&self) -> &ControllerInfo {
        &self.info
    }

    /// Returns the options with which the controller was connected.
    #[must_use]
    pub fn options(&self) -> &ConnectOptions {
        &self.options
    }

    /// Returns why the association ended, or `None` while it lasts.
    #[must_use]
    pub fn closed_reason(&self) -> Option<CloseReason> {
        self.association.closed()
    }

    /// Waits until the association has ended. The future does not keep the controller alive.
    pub fn closed(&self) -> impl Future<Output = CloseReason> + use<> {
        let mut closed = self.association.watch_closed();
        async move {
            match closed.wait_for(Option::is_some).await {
                Ok(reason) => reason.unwrap_or(CloseReason::Disconnected),
                Err(_) => CloseReason::Disconnected,
            }
        }
    }

    /// Returns the number of I/O commands that have not completed.
    #[must_use]
    pub fn outstanding(&self) -> usize {
        self.io_queues().map(|connection| connection.outstanding()).sum()
    }

    /// Whether no I/O command has been lost. The queues are checked too, because a connection fails its commands a moment
    /// before it ends the association.
    pub(crate) fn is_intact(&self) -> bool {
        self.closed_reason().is_none() && self.io_queues().all(|connection| connection.closed().is_none())
    }

    fn io_queues(&self) -> impl Iterator<Item = &Rc<Connection>> {
        self.io.iter().chain(&self.reservations)
    }

    /// Completes when the [`Link`](crate::dial::Link) asks for a new association to replace the current association.
    pub fn superseded(&self) -> impl Future<Output = ()> + use<> {
        let superseded = self.association.link().map(|link| link.superseded());
        async move {
            match superseded {
                Some(superseded) => superseded.await,
                None => std::future::pending().await,
            }
        }
    }

    /// Completes when no I/O is in flight any more, or the association has ended. The caller must submit no new I/O.
    pub async fn drained(&self) {
        const POLL_INTERVAL: Duration = Duration::from_millis(1);
        // Two idle polls in a row are needed, because a long operation has no command in flight between two of its parts.
        let mut idle_polls = 0;
        while idle_polls < 2 && self.closed_reason().is_none() {
            tokio::time::sleep(POLL_INTERVAL).await;
            idle_polls = if self.outstanding() == 0 {
                idle_polls + 1
            } else {
                0
            };
        }
    }

    /// Returns a listener for the asynchronous events from now on.
    #[must_use]
    pub fn events(&self) -> Events {
        self.association.events()
    }

    /// Ends the association without a shutdown, as a network failure would. Commands in flight are lost.
    pub fn abandon(&self, reason: CloseReason) {
        self.association.close(reason);
    }

    /// Performs an orderly shutdown of the controller (CC.SHN) and ends the association. Commands in flight are completed by
    /// the controller or lost. Takes at most the connect timeout.
    pub async fn disconnect(&self) {
        self.association.set_ending();
        let shutdown = async {
            let sqe = FabricsCommand::PropertySet {
                property: Property::CC,
                wide: false,
                value: u64::from(Configuration::SHUTDOWN.0),
            };
            let command = Command::new(sqe.to_sqe(), Payload::None);
            if !matches!(self.admin.submit(command).await, Ok(done) if done.status.is_success()) {
                return;
            }
            while let Ok(csts) = establish::property(&self.admin, Property::CSTS, false).await {
                if ControllerStatus(csts as u32).shutdown_complete() {
                    return;
                }
                tokio::time::sleep(establish::READY_POLL).await;
            }
        };
        // The association ends even if the shutdown fails. An orderly shutdown is only a courtesy to the controller.
        let _ = tokio::time::timeout(self.options.connect_timeout, shutdown).await;
        self.association.close(CloseReason::Disconnected);
    }

    /// Opens a namespace as a block device. The namespace keeps the controller alive.
    ///
    /// # Errors
    /// If the namespace does not exist, or has a format that this host does not support.
    pub async fn namespace(self: &Rc<Self>, nsid: u32) -> Result<Rc<Namespace>, AdminError> {
        let identity = self.identify_namespace(nsid).await?;
        let uuid = self.namespace_uuid(nsid).await?;
        Namespace::new(self.clone(), nsid, &identity, uuid).ok_or(AdminError::Malformed {
            command: "Identify Namespace",
        })
    }

    /// Sends Identify Namespace, and returns its data.
    pub async fn identify_namespace(&self, nsid: u32) -> Result<IdentifyNamespace, AdminError> {
        const COMMAND: &str = "Identify Namespace";
        let data = self.identify(COMMAND, Cns::NAMESPACE, nsid).await?;
        IdentifyNamespace::read_from_bytes(&data).map_err(|_| AdminError::Malformed { command: COMMAND })
    }

    /// Returns the namespace's UUID, or else its NGUID. Returns `None` if the namespace has neither, or if the controller
    /// does not support the command.
    ///
    /// # Errors
    /// [`AdminError`]: the identifier could not be read. A later call may succeed.
    pub async fn namespace_uuid(&self, nsid: u32) -> Result<Option<[u8; 16]>, AdminError> {
        const COMMAND: &str = "Identify Namespace Descriptors";
        match self.identify(COMMAND, Cns::NAMESPACE_DESCRIPTORS, nsid).await {
            Ok(data) => Ok(identify::uuid_of_descriptors(&data)),
            Err(AdminError::Status { status, .. })
                if status.is_dnr()
                    || matches!(status.code(), Status::INVALID_FIELD | Status::INVALID_OPCODE) =>
            {
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the namespaces whose Identify data has changed since the last call, or `None` if the list has overflowed.
    /// Clears the asynchronous event.
    pub async fn changed_namespaces(&self) -> Result<Option<Vec<u32>>, AdminError> {
        let page = self
            .log_page(LogPageId::CHANGED_NAMESPACES, NSID_ALL, IDENTIFY_BYTES as u32)
            .await?;
        let nsids: Vec<u32> = identify::namespaces_of_list(&page).collect();
        Ok((nsids.first() != Some(&NSID_ALL)).then_some(nsids))
    }

    /// Reads the ANA log page, which clears the asynchronous event.
    pub async fn ana_log(&self) -> Result<AnaLog, AdminError> {
        const COMMAND: &str = "Get Log Page (ANA)";
        // The page's length follows from the counts in the page, so read longer prefixes until the page is complete.
        let mut bytes = IDENTIFY_BYTES as u32;
        loop {
            let page = self.log_page(LogPageId::ANA, NSID_ALL, bytes).await?;
            if let Some(log) = AnaLog::parse(&page) {
                return Ok(log);
            }
            bytes *= 4;
            if bytes > LOG_BYTES_MAX {
                return Err(AdminError::Malformed { command: COMMAND });
            }
        }
    }

    /// Reads the first `bytes` of a log page, in as many commands as the controller's transfer size requires.
    pub async fn log_page(&self, lid: LogPageId, nsid: u32, bytes: u32) -> Result<Bytes, AdminError> {
        const COMMAND: &str = "Get Log Page";
        let mut page = BytesMut::new();
        while (page.len() as u32) < bytes {
            let at = page.len() as u32;
            let piece = (bytes - at).min(self.info.transfer_bytes_max);
            let more = at + piece < bytes;
            let sqe = submit::get_log_page(lid, nsid, 0, more, u64::from(at), piece);
            let data = self.admin(COMMAND, sqe, Payload::In(piece)).await?.data;
            let short = data.len() < piece as usize;
            if at == 0 && !more {
                return Ok(data);
            }
            page.extend_from_slice(&data);
            if short {
                break;
            }
        }
        Ok(page.freeze())
    }

    /// Sends an Identify command, and checks that its data has the full length.
    async fn identify(&self, command: &'static str, cns: Cns, nsid: u32) -> Result<Bytes, AdminError> {
        let payload = Payload::In(IDENTIFY_BYTES as u32);
        let data = self
            .admin(command, submit::identify(cns, nsid), payload)
            .await?
            .data;
        if data.len() == IDENTIFY_BYTES {
            Ok(data)
        } else {
            Err(AdminError::Malformed { command })
        }
    }

    /// Sends any admin command, and returns its completion if it succeeded.
    pub async fn admin(
        &self,
        command: &'static str,
        sqe: Sqe,
        payload: Payload,
    ) -> Result<Completion, AdminError> {
        check_completion(command, self.admin.submit(Command::new(sqe, payload)).await)
    }

    /// Submits a reservation command, on the reservation queue if there is one.
    pub(crate) fn submit_reservation(&self, command: Command) -> PendingCompletion {
        match &self.reservations {
            Some(connection) => connection.submit(command),
            None => self.submit_io(command, Instant::now()),
        }
    }

    /// See [`Association::postpone_keep_alive`].
    pub(crate) fn postpone_keep_alive(&self) {
        self.association.postpone_keep_alive();
    }

    /// Submits an I/O command on the next queue, round robin.
    pub(crate) fn submit_io(&self, command: Command, now: Instant) -> PendingCompletion {
        self.next_queue().submit_at(command, now)
    }

    /// Submits a fused pair on the next queue.
    pub(crate) fn submit_pair(&self, first: Command, second: Command) -> [PendingCompletion; 2] {
        self.next_queue().submit_pair(first, second)
    }

    #[inline]
    fn next_queue(&self) -> &Connection {
        let index = self.next_io.get();
        self.next_io.set((index + 1) % self.io.len().max(1));
        // A discovery controller has no I/O queue. The command goes to its admin queue, which refuses the opcode.
        self.io.get(index).unwrap_or(&self.admin)
    }
}

impl Drop for Controller {
    fn drop(&mut self) {
        let reason = match self.closed_reason() {
            None | Some(CloseReason::Disconnected | CloseReason::GivenUp) => "disconnected",
            Some(CloseReason::PeerClosed) => "peer_closed",
            Some(CloseReason::Socket(_)) => "socket",
            Some(CloseReason::PeerTerminated(_)) => "peer_terminated",
            Some(CloseReason::Protocol(_)) => "protocol",
            Some(CloseReason::CommandTimeout) => "command_timeout",
            Some(CloseReason::KeepAliveTimeout | CloseReason::KeepAliveRefused(_)) => "keep_alive",
        };
        metrics::controller_removed(reason);
    }
}

fn check_completion(
    command: &'static str,
    outcome: Result<Completion, CommandError>,
) -> Result<Completion, AdminError> {
    match outcome {
        Ok(completion) if completion.status.is_success() => Ok(completion),
        Ok(completion) => Err(AdminError::Status {
            command,
            status: completion.status,
        }),
        Err(error) => Err(AdminError::Lost { command, error }),
    }
}
