//! Connect: who may join what.
//!
//! A Connect of queue 0 makes a controller; of any other queue it joins one. Both wait until what dropped
//! connections of the same host still have in a device is done (see [`crate::outstanding`]).
//!
//! At a single-path drive, a Connect of queue 0 first ends the host's former association. So a host that is served
//! knows that none of its earlier writes can land any more (`docs/design/fencing.md`, "Writes in doubt").
//!
//! A host that has to authenticate does so before any of this happens (see [`crate::authenticate`]).
//!
//! NVM Express Base Specification 2.0, "Connect Command and Response".

use std::rc::Rc;
use std::time::Instant;

use weft_proto::fabrics::TransportType;
use weft_proto::fabrics::command::{
    CNTLID_DYNAMIC, Connect, ConnectData, FabricsCommand, InvalidConnectParameter,
};
use weft_proto::id::HostId;
use weft_proto::nqn::Nqn;
use weft_proto::nvme::status::Status;
use zerocopy::FromBytes;

use crate::admission::Exceeded;
use crate::authenticate::{Denied, Exchange};
use crate::controller::{Controller, IoRequest, Transport, kato};
use crate::io::gather;
use crate::namespace::Association;
use crate::outstanding::CONNECT_WAIT_MAX;
use crate::registry::{NoCntlid, Registry, Subsystem};
use crate::request::Completion;

/// The keep-alive timeout that Linux before 5.13 states for its default of 5 s, which is also what Weft's `nvme connect`
/// lines ask for. The rules of [`crate::silence`] do not cover such a host.
const OLD_LINUX_KATO_MS: u32 = 15_000;

/// A Connect that succeeded.
pub(crate) struct Connected {
    pub(crate) controller: Rc<Controller>,
    pub(crate) connect: Connect,
    pub(crate) completion: Completion,
}

/// Why a Connect failed, as the host is told.
struct Refusal {
    status: Status,
    dw0: u32,
    /// For the log, where the status does not say it.
    reason: Option<NoCntlid>,
}

impl From<Status> for Refusal {
    fn from(status: Status) -> Self {
        Self {
            status,
            dw0: 0,
            reason: None,
        }
    }
}

impl From<InvalidConnectParameter> for Refusal {
    fn from(parameter: InvalidConnectParameter) -> Self {
        Self {
            status: Status::CONNECT_INVALID_PARAMETERS.dnr(),
            dw0: parameter.to_dw0(),
            reason: None,
        }
    }
}

impl From<NoCntlid> for Refusal {
    fn from(reason: NoCntlid) -> Self {
        Self {
            status: Status::CONNECT_CONTROLLER_BUSY,
            dw0: 0,
            reason: Some(reason),
        }
    }
}

/// The limit has been logged. Without Do Not Retry, so that the host comes back.
impl From<Exceeded> for Refusal {
    fn from(_: Exceeded) -> Self {
        Status::CONNECT_CONTROLLER_BUSY.into()
    }
}

/// The controller that an I/O queue wants to join has ended since the admin queue's Connect: for silence, or with the
/// process that had it. Without Do Not Retry, since a new association is served: Linux from 6.10 on takes that bit for
/// a verdict on the path, and removes it until somebody connects it by hand.
fn association_gone() -> Refusal {
    Refusal {
        status: Status::CONNECT_INVALID_PARAMETERS,
        ..InvalidConnectParameter::CNTLID.into()
    }
}

/// Executes a Connect. `is_abandoned` says that the host has already closed the connection.
pub(crate) async fn connect(
    registry: Rc<Registry>,
    transport: TransportType,
    request: IoRequest,
    is_abandoned: bool,
    mut exchange: Exchange,
) -> Result<Connected, Completion> {
    match try_connect(&registry, transport, &request, is_abandoned, &mut exchange).await {
        Ok((controller, connect)) => {
            let cntlid = controller.association().cntlid;
            let completion = request.complete(Status::SUCCESS).with_result(u64::from(cntlid));
            Ok(Connected {
                controller,
                connect,
                completion: exchange.conclude(completion),
            })
        }
        Err(Refusal { status, dw0, reason }) => {
            // The exchange has reported its own failure.
            if status != Status::AUTHENTICATION_REQUIRED {
                log_refusal(&registry, &request, status, reason);
            }
            Err(exchange.conclude(request.complete(status).with_result(u64::from(dw0))))
        }
    }
}

/// With the names, where the command has any.
fn log_refusal(registry: &Registry, request: &IoRequest, status: Status, reason: Option<NoCntlid>) {
    let reason = reason.map(tracing::field::display);
    let names = ConnectData::read_from_bytes(&gather(&request.data))
        .ok()
        .and_then(|data| {
            Some((
                Nqn::from_field(&data.hostnqn).ok()?.public(),
                Nqn::from_field(&data.subnqn).ok()?,
            ))
        });
    match names {
        Some((host, subsystem))
            if registry
                .refusals
                .is_news(&host, &subsystem, status, Instant::now()) =>
        {
            tracing::warn!(
                %status, reason, %host, %subsystem,
                "connect refused; repeats are not logged for a minute"
            );
        }
        Some(_) => tracing::debug!(%status, "connect refused"),
        None => tracing::debug!(%status, "malformed Connect refused"),
    }
}

async fn try_connect(
    registry: &Rc<Registry>,
    transport: TransportType,
    request: &IoRequest,
    is_abandoned: bool,
    exchange: &mut Exchange,
) -> Result<(Rc<Controller>, Connect), Refusal> {
    let FabricsCommand::Connect(connect) = FabricsCommand::parse(&request.sqe)? else {
        return Err(Status::COMMAND_SEQUENCE_ERROR.dnr().into());
    };
    let data =
        ConnectData::read_from_bytes(&gather(&request.data)).map_err(|_| Status::INVALID_SGL_LENGTH.dnr())?;
    let entries_max = registry.config().queue_entries_max;
    // A queue of one entry could never be used.
    if connect.sqsize_z == 0 || connect.sqsize_z >= entries_max {
        return Err(InvalidConnectParameter::SQSIZE.into());
    }
    let subnqn = Nqn::from_field(&data.subnqn).map_err(|_| InvalidConnectParameter::SUBNQN)?;
    let sent = Nqn::from_field(&data.hostnqn).map_err(|_| InvalidConnectParameter::HOSTNQN)?;
    let hostnqn = sent.public();
    exchange.set_sent_name(sent);
    let hostid = HostId(data.hostid);
    let subsystem = if subnqn == Nqn::discovery() {
        None
    } else {
        let subsystem = registry
            .subsystem(&subnqn)
            .ok_or(InvalidConnectParameter::SUBNQN)?;
        if !subsystem.allows(&hostnqn) {
            exchange.report(registry, &subnqn, &hostnqn, Denied::NotAllowed);
            return Err(Status::CONNECT_INVALID_HOST.dnr().into());
        }
        Some(subsystem)
    };
    let cntlid = data.cntlid.get();
    // The dynamic model: the host takes the controller it is given.
    if connect.qid == 0 && cntlid != CNTLID_DYNAMIC {
        return Err(InvalidConnectParameter::CNTLID.into());
    }
    let find = || {
        let controller = registry.controller(&subnqn, cntlid)?;
        let own = controller.association();
        let is_same_transport = controller.transport() == Transport::Fabrics(transport);
        (own.hostnqn == hostnqn && own.hostid == hostid && is_same_transport).then_some(controller)
    };
    // The ID that an authenticating host is told. It is not reserved, or strangers could use up all of them.
    let mut offered = None;
    if exchange.is_required(registry, &subnqn, &hostnqn)? {
        let cntlid = match connect.qid {
            0 => *offered.insert(registry.free_cntlid(&subnqn)?),
            _ => find().map(|_| cntlid).ok_or_else(association_gone)?,
        };
        exchange.challenge(request, connect, cntlid);
        exchange.run(registry, &subnqn, &hostnqn).await?;
    }
    let is_abandoned = is_abandoned || exchange.is_abandoned();
    if connect.qid == 0 {
        match subsystem.as_ref().filter(|subsystem| subsystem.is_single_path()) {
            // An attempt that the host has given up must not end the association of a later one.
            Some(_) if is_abandoned => return Err(Status::CONNECT_CONTROLLER_BUSY.into()),
            Some(subsystem) => replace_associations(registry, subsystem, &hostnqn, hostid).await?,
            None => wait_for_dropped(subsystem.as_ref(), &hostnqn, hostid).await?,
        }
        // While this waited the host or the subsystem may have been removed.
        if let Some(subsystem) = &subsystem {
            if !subsystem.allows(&hostnqn) {
                return Err(Status::CONNECT_INVALID_HOST.dnr().into());
            }
            if registry
                .subsystem(&subnqn)
                .is_none_or(|now| !Rc::ptr_eq(&now, subsystem))
            {
                return Err(Status::CONNECT_CONTROLLER_BUSY.into());
            }
        }
        registry.admit_controller(&hostnqn, subsystem.as_ref())?;
        let cntlid = match offered {
            None => registry.free_cntlid(&subnqn)?,
            // IDs are offered in rotation, so all of them have been offered since, and another host was faster.
            Some(cntlid) if registry.controller(&subnqn, cntlid).is_some() => {
                return Err(Status::CONNECT_CONTROLLER_BUSY.into());
            }
            Some(cntlid) => cntlid,
        };
        let association = Association {
            hostnqn,
            hostid,
            cntlid,
            subsystem: subnqn,
            kato: kato(connect.kato_ms, subsystem.is_none()),
        };
        // Hosts poll the discovery log.
        if subsystem.is_some() {
            tracing::info!(cntlid, %transport, subsystem = %association.subsystem, host = %association.hostnqn, "host connected");
        } else {
            tracing::debug!(cntlid, host = %association.hostnqn, "host connected for discovery");
        }
        if connect.kato_ms == OLD_LINUX_KATO_MS && subsystem.is_some() {
            tracing::warn!(
                host = %association.hostnqn,
                "host states a keep-alive timeout of 15 s, as Linux before 5.13 does when it waits for only 5 s; \
                 if it has such a kernel, a delayed write can overwrite newer data: upgrade it or use a single path"
            );
        }
        let controller = Controller::new(
            Rc::clone(registry),
            Transport::Fabrics(transport),
            association,
            subsystem,
            Instant::now(),
        );
        registry.insert_controller(Rc::clone(&controller));
        return Ok((controller, connect));
    }
    let controller = find().ok_or_else(association_gone)?;
    if controller.is_discovery() {
        return Err(InvalidConnectParameter::QID.into());
    }
    wait_for_dropped(subsystem.as_ref(), &hostnqn, hostid).await?;
    let controller = find().filter(|found| Rc::ptr_eq(found, &controller));
    let controller = controller.ok_or_else(association_gone)?;
    if !controller.is_ready() {
        return Err(Status::COMMAND_SEQUENCE_ERROR.into());
    }
    registry
        .admission
        .check_host(&hostnqn, subsystem.as_deref(), connect.qid)?;
    if connect.qid > controller.io_queues() || !controller.add_queue(connect.qid) {
        return Err(InvalidConnectParameter::QID.into());
    }
    Ok((controller, connect))
}

/// Ends the host's associations and waits for their writes. The caller must create the new controller without another
/// await, so that it is the host's only one.
async fn replace_associations(
    registry: &Registry,
    subsystem: &Rc<Subsystem>,
    hostnqn: &Nqn,
    hostid: HostId,
) -> Result<(), Refusal> {
    let outstanding = subsystem.outstanding(hostnqn, hostid);
    let superseded = outstanding.count_connect();
    registry.close_associations(subsystem, hostnqn, hostid);
    tokio::select! {
        // First: of several Connects that wait, only the latest may succeed.
        biased;
        () = superseded => Err(Status::CONNECT_CONTROLLER_BUSY.into()),
        drained = wait_for_dropped(Some(subsystem), hostnqn, hostid) => drained,
    }
}

/// Waits for what former connections of the host still change.
async fn wait_for_dropped(
    subsystem: Option<&Rc<Subsystem>>,
    hostnqn: &Nqn,
    hostid: HostId,
) -> Result<(), Refusal> {
    let Some(subsystem) = subsystem else { return Ok(()) };
    let left = subsystem.dropped_max();
    let outstanding = subsystem.outstanding(hostnqn, hostid);
    if outstanding
        .wait_until_at_most(left, tokio::time::sleep(CONNECT_WAIT_MAX))
        .await
    {
        Ok(())
    } else {
        Err(Status::CONNECT_CONTROLLER_BUSY.into())
    }
}
